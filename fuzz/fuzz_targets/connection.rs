//! Any bytes as what a Kafka client sends: the broker never panics, and serves another client afterwards. The input is a
//! row of requests, each a byte that says which kind it is, one for its version, one for its length, and its body; so that
//! the fuzzer gets behind the header at once. If its first byte is 0, the rest is sent as it is.

#![no_main]

use std::sync::{Arc, LazyLock};

use libfuzzer_sys::fuzz_target;
use straum::api::APIS;
use straum::api::server::Server;
use straum::api::session::Session;
use straum::broker::handle::BrokerHandle;
use straum::broker::{Broker, BrokerOptions};
use straum::metrics::Metrics;
use straum::net::connection::serve;
use straum::net::listener::{Listener, client};
use straum_engine::{Engine, system};
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex, split};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_current_thread().enable_all().build().expect("there is room for a runtime")
});

/// `ApiVersions` in version 0, without a client id.
const VERSIONS: &[u8] = b"\0\0\0\x0a\0\x12\0\0\0\0\0\x01\xff\xff";

fuzz_target!(|input: &[u8]| {
    let Some((first, rest)) = input.split_first() else { return };
    let sent = if *first == 0 { rest.to_vec() } else { requests(rest) };
    let broker = Broker::standalone(Engine::in_memory(), BrokerOptions::default(), system::now());
    let metrics = Metrics::default();
    let (shard, ended) =
        BrokerHandle::start(broker.expect("an empty engine is fine"), metrics.clone())
            .expect("there is room for a thread");
    let server = Arc::new(Server::new(shard, metrics, 10));
    RUNTIME.block_on(async {
        exchange(&server, &sent).await;
        let answer = exchange(&server, VERSIONS).await;
        assert!(answer.len() > 20, "the next client is served");
        drop(server);
        ended.await.expect("the broker's thread did not panic").expect("memory does not fail");
    });
});

/// Sends bytes and returns everything that comes back until the connection ends.
async fn exchange(server: &Arc<Server>, sent: &[u8]) -> Vec<u8> {
    let (mut ours, theirs) = duplex(1 << 22);
    let address = ([127, 0, 0, 1], 9092).into();
    let session = Session::new(client(&Listener::default(), address, address));
    ours.write_all(sent).await.expect("there is room for all of it");
    ours.shutdown().await.expect("a pipe can be ended");
    let served = async { serve(server, split(theirs), session).await.ok() };
    let mut answer = Vec::new();
    let read = async { ours.read_to_end(&mut answer).await.ok() };
    // A fetch may want to wait for a minute, and has nobody to wait for.
    timeout(std::time::Duration::from_millis(20), async { tokio::join!(served, read) }).await.ok();
    answer
}

fn requests(mut input: &[u8]) -> Vec<u8> {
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
        request.extend((version >= api.flexible).then_some(0)); // No tagged fields.
        request.extend(body);
        sent.extend(u32::try_from(request.len()).expect("it is short").to_be_bytes());
        sent.extend(request);
        input = rest;
    }
    sent
}
