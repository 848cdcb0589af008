//! Fuzzes a Kafka client connection. The broker must never panic and must still serve another
//! client afterwards.
//!
//! The input is a sequence of requests, each with one byte for the API, one for the version and one
//! for the body length, followed by the body. This gets the fuzzer past the request header
//! immediately. If the first byte is 0, the rest is sent verbatim.

#![no_main]

use std::sync::{Arc, LazyLock};

use libfuzzer_sys::fuzz_target;
use straum_broker::api::APIS;
use straum_broker::api::server::ServerState;
use straum_broker::api::session::Session;
use straum_broker::broker::handle::BrokerHandle;
use straum_broker::broker::{Broker, BrokerOptions};
use straum_broker::metrics::Metrics;
use straum_broker::net::connection::serve;
use straum_broker::net::listener::{ListenerConfig, anonymous_client};
use straum_engine::{Engine, system};
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex, split};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_current_thread().enable_all().build().expect("failed to build the runtime")
});

/// An `ApiVersions` v0 request without a client ID.
const API_VERSIONS_REQUEST: &[u8] = b"\0\0\0\x0a\0\x12\0\0\0\0\0\x01\xff\xff";

fuzz_target!(|input: &[u8]| {
    let Some((first, rest)) = input.split_first() else { return };
    let sent = if *first == 0 { rest.to_vec() } else { encode_requests(rest) };
    let broker = Broker::standalone(Engine::in_memory(), BrokerOptions::default(), system::now());
    let metrics = Metrics::default();
    let (broker, broker_exit) =
        BrokerHandle::start(broker.expect("failed to create the broker"), metrics.clone())
            .expect("failed to spawn the broker thread");
    let server = Arc::new(ServerState::new(broker, metrics, 10));
    RUNTIME.block_on(async {
        exchange(&server, &sent).await;
        let response = exchange(&server, API_VERSIONS_REQUEST).await;
        assert!(response.len() > 20, "the next client was not served");
        drop(server);
        broker_exit
            .await
            .expect("the broker thread panicked")
            .expect("the in-memory engine failed");
    });
});

/// Sends bytes and returns everything received until the connection closes.
async fn exchange(server: &Arc<ServerState>, sent: &[u8]) -> Vec<u8> {
    let (mut client_end, server_end) = duplex(1 << 22);
    let address = ([127, 0, 0, 1], 9092).into();
    let session = Session::new(anonymous_client(&ListenerConfig::default(), address, address));
    client_end.write_all(sent).await.expect("failed to write the requests");
    client_end.shutdown().await.expect("failed to shut down the stream");
    let served = async { serve(server, split(server_end), session).await.ok() };
    let mut response = Vec::new();
    let read = async { client_end.read_to_end(&mut response).await.ok() };
    // A fetch may wait up to a minute for records that never arrive.
    timeout(std::time::Duration::from_millis(20), async { tokio::join!(served, read) }).await.ok();
    response
}

fn encode_requests(mut input: &[u8]) -> Vec<u8> {
    let mut sent = Vec::new();
    while let [kind, version, length, rest @ ..] = input {
        let api = &APIS[usize::from(*kind) % APIS.len()];
        let (first, last) = api.versions.clone().into_inner();
        let version = first + i16::from(*version) % (last - first + 1);
        let (body, rest) = rest.split_at(usize::from(*length).min(rest.len()));
        let mut request = Vec::new();
        request.extend((api.key as i16).to_be_bytes());
        request.extend(version.to_be_bytes());
        request.extend(b"\0\0\0\x01\xff\xff");
        request.extend((version >= api.first_flexible_version).then_some(0)); // No tagged fields.
        request.extend(body);
        sent.extend(
            u32::try_from(request.len()).expect("request length fits in u32").to_be_bytes(),
        );
        sent.extend(request);
        input = rest;
    }
    sent
}
