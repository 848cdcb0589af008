//! Tests of inter-broker connections: propagation of journal entries, and peer authentication.

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use kafka_protocol::messages::{ApiVersionsRequest, MetadataRequest};
use object_store::memory::InMemory;
use straum_broker::broker::{Broker, BrokerOptions};
use straum_broker::cluster::handshake::{self, ChannelBinding, ClusterSecret};
use straum_broker::cluster::peer_connections::{FIRST_MAC, PEER_API_KEY, PEER_API_VERSION};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use crate::clustered::{ClusteredBroker, run_scenario};
use crate::common::{Client, encode_frame};
use crate::faulty_store::FaultyStore;
use crate::tls::CertificateAuthority;

async fn cluster_secret(broker: &ClusteredBroker) -> Option<ClusterSecret> {
    broker.server.broker.read(|broker| handshake::read_secret(broker.engine())).await.unwrap()
}

/// Waits until a record from `sender` reaches `receiver` while `receiver` is cut off from object
/// storage. The record can then only have come over an inter-broker connection.
async fn wait_for_propagation(receiver: &mut ClusteredBroker, sender: &mut ClusteredBroker) {
    loop {
        receiver.set_store_unreachable(true);
        let offset = sender.append("t", "update").await;
        let read = timeout(Duration::from_secs(1), receiver.read_values("t", offset, 1)).await;
        receiver.set_store_unreachable(false);
        if read.is_ok() {
            return;
        }
        receiver.client = Client::new(&receiver.server); // The peers may not be connected yet.
        receiver.server.broker.read_barrier().await.unwrap();
    }
}

/// Stops the group coordinator, and returns the other two brokers once one has taken over.
async fn fail_over_coordinator(brokers: [ClusteredBroker; 3]) -> [ClusteredBroker; 2] {
    let mut brokers = Vec::from(brokers);
    let index = loop {
        let mut index = 0;
        while index < brokers.len() && !brokers[index].is_coordinator().await {
            index += 1;
        }
        if index < brokers.len() {
            break index;
        }
        sleep(Duration::from_millis(20)).await;
    };
    let coordinator = brokers.remove(index);
    let old_secret = cluster_secret(&coordinator).await;
    coordinator.server.shut_down().await;
    for broker in &brokers {
        while cluster_secret(broker).await == old_secret {
            sleep(Duration::from_millis(20)).await;
        }
    }
    brokers.try_into().ok().unwrap()
}

/// A stopping broker still writes for some seconds. Handing over the first shard rotates the secret.
#[tokio::test(flavor = "multi_thread")]
async fn stopping_broker_reconnects_with_the_new_secret() {
    run_scenario(async {
        let [mut first, mut second] = ClusteredBroker::start_cluster([None; 2], true).await;
        first.append("t", "first").await;
        assert!(first.server.broker.read(Broker::runs_maintenance).await.unwrap());
        let old_secret = cluster_secret(&first).await;
        let stopping = Arc::clone(&first.server);
        tokio::spawn(async move { stopping.shut_down().await });
        while cluster_secret(&second).await == old_secret {
            sleep(Duration::from_millis(20)).await;
        }
        wait_for_propagation(&mut second, &mut first).await;
    })
    .await;
}

/// Without entries from its peers, the last writes of a broker would lose their races.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn stopping_broker_gets_entries_until_its_last_response_is_written() {
    run_scenario(async {
        let [mut other, mut stopping] = ClusteredBroker::start_cluster([None; 2], true).await;
        other.append("t", "first").await;
        wait_for_propagation(&mut stopping, &mut other).await;
        // This client never reads its responses, and so keeps the shutdown from finishing.
        let mut stalled = Client::new(&stopping.server);
        let request = encode_frame(&ApiVersionsRequest::default(), 0, 0);
        tokio::spawn(async move { stalled.flood(&request).await });
        let server = Arc::clone(&stopping.server);
        tokio::spawn(async move { server.shut_down().await });
        assert_eq!(stopping.client.receive().await, None);

        stopping.set_store_unreachable(true);
        other.client.create_topic("late", 1, &[]).await;
        while stopping.server.broker.image().topic("late").is_none() {
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_propagate_before_and_after_coordinator_failover() {
    run_scenario(async {
        let mut brokers = ClusteredBroker::start_cluster([None; 3], true).await;
        brokers[0].append("t", "first").await;
        let [a, b, _] = &mut brokers;
        b.read_values("t", 0, 1).await;
        wait_for_propagation(a, b).await;
        wait_for_propagation(b, a).await;
        let [mut a, mut b] = fail_over_coordinator(brokers).await;
        wait_for_propagation(&mut a, &mut b).await;
        wait_for_propagation(&mut b, &mut a).await;
    })
    .await;
}

/// The listener requires client certificates, which brokers do not have.
#[tokio::test(flavor = "multi_thread")]
async fn entries_propagate_over_mutual_tls_listener() {
    run_scenario(async {
        let authority = CertificateAuthority::new();
        let dir = TempDir::new().unwrap();
        let tls = authority.create_server_acceptor(dir.path(), true);
        let bucket = Arc::new(InMemory::new());
        let start = || {
            let store = FaultyStore { inner: Arc::clone(&bucket), ..FaultyStore::default() };
            ClusteredBroker::start_with_options(
                store,
                None,
                true,
                Some(Arc::clone(&tls)),
                BrokerOptions::default(),
            )
        };
        let mut a = start().await;
        let mut b = start().await;
        wait_for_propagation(&mut a, &mut b).await;
        wait_for_propagation(&mut b, &mut a).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_limits_lock_out_clients_but_not_brokers() {
    run_scenario(async {
        let bucket = Arc::new(InMemory::new());
        let start = || {
            let store = FaultyStore { inner: Arc::clone(&bucket), ..FaultyStore::default() };
            let configs = [("max.connections.per.ip.overrides".into(), "127.0.0.1:0".into())];
            let options = BrokerOptions { configs: configs.into(), ..BrokerOptions::default() };
            ClusteredBroker::start_with_options(store, None, true, None, options)
        };
        let mut a = start().await;
        let mut b = start().await;
        wait_for_propagation(&mut a, &mut b).await;
        let stream = tokio::net::TcpStream::connect(("127.0.0.1", a.port)).await.unwrap();
        let request = MetadataRequest::default();
        assert!(Client::from_stream(stream).try_call(&request, 9).await.is_none());
    })
    .await;
}

/// With slow object storage, a joining broker rarely wins a journal write against active writers
/// unless they push new entries to it. They then also write the proposals that it forwards.
#[tokio::test(flavor = "multi_thread")]
async fn broker_whose_puts_fail_joins_by_forwarding() {
    run_scenario(async {
        let [mut a] = ClusteredBroker::start_cluster([None], true).await;
        let inner = Arc::clone(&a.store.inner);
        let store = FaultyStore { inner, is_read_only: true.into(), ..FaultyStore::default() };
        let _newcomer = ClusteredBroker::start_with_store(store, None, true).await;
        while a.live_node_count().await < 2 {
            a.append("t", "update").await;
        }
    })
    .await;
}

/// A broker started on a copy of the bucket has the same journal identity and knows its peers'
/// addresses, but its records are not in the real journal.
#[tokio::test(flavor = "multi_thread")]
async fn broker_on_stale_bucket_copy_is_not_trusted() {
    run_scenario(async {
        let mut brokers = ClusteredBroker::start_cluster([None; 3], true).await;
        brokers[0].append("t", "genuine").await;
        let copy = Arc::new(brokers[0].store.inner.fork());
        let [mut a, mut b] = fail_over_coordinator(brokers).await;
        let mut stale = ClusteredBroker::start(&copy, None, true).await;
        for count in 2..10 {
            stale.append("t", "forged").await;
            a.append("t", "genuine").await;
            assert_eq!(b.read_values("t", 0, count).await, vec!["genuine"; count]);
        }
    })
    .await;
}

/// Encodes an inter-broker message as a frame.
fn peer_frame(version: i16, body: &[u8]) -> BytesMut {
    let mut frame = BytesMut::new();
    frame.put_u32(10 + u32::try_from(body.len()).unwrap());
    frame.put_i16(PEER_API_KEY);
    frame.put_i16(version);
    frame.put_i32(0);
    frame.put_i16(-1);
    frame.put_slice(body);
    frame
}

#[tokio::test(flavor = "multi_thread")]
async fn client_impersonating_broker_is_disconnected() {
    run_scenario(async {
        let [a] = ClusteredBroker::start_cluster([None], true).await;
        while cluster_secret(&a).await.is_none() {
            sleep(Duration::from_millis(20)).await;
        }
        let address = br#"{"host":"127.0.0.1","port":9}"#;
        let introduction = [&7_i32.to_be_bytes()[..], address].concat();
        for version in [0, 1, PEER_API_VERSION] {
            let mut client = Client::new(&a.server);
            client.send(&peer_frame(version, &introduction)).await;
            assert_eq!(client.receive().await, None);
        }

        let instance_id = a.server.broker.read(Broker::instance_id).await.unwrap();
        let mut client = Client::new(&a.server);
        client.send(&peer_frame(PEER_API_VERSION, &handshake::build_hello(7, instance_id))).await;
        assert_eq!(client.receive().await.unwrap().len(), 4 + 64); // A nonce and a MAC.
        client.send(&peer_frame(PEER_API_VERSION, &[&[0; 32], &address[..]].concat())).await;
        assert_eq!(client.receive().await, None);

        let peers = |broker: &Broker| broker.membership().unwrap().peers(broker.now()).len();
        assert_eq!(a.server.broker.read(peers).await.unwrap(), 0); // The broker only connects to known peers.
    })
    .await;
}

/// Brokers authenticate with their own handshake, which grants no access to the Kafka API.
#[tokio::test(flavor = "multi_thread")]
async fn peer_connection_skips_sasl_and_rejects_kafka_requests() {
    run_scenario(async {
        let [a] = ClusteredBroker::start_cluster([None], true).await;
        let secret = loop {
            match cluster_secret(&a).await {
                Some(secret) => break secret,
                None => sleep(Duration::from_millis(20)).await,
            }
        };
        let instance_id = a.server.broker.read(Broker::instance_id).await.unwrap();
        let mut client = Client::unauthenticated(&a.server);
        let hello = handshake::build_hello(7, instance_id);
        client.send(&peer_frame(PEER_API_VERSION, &hello)).await;
        let response = client.receive().await.unwrap();
        let response = response[4..].try_into().unwrap();
        let mut signer =
            handshake::verify_response(&secret, &hello, &response, &ChannelBinding::default())
                .unwrap();
        let large_message = vec![0; 100_000]; // Exceeds the unauthenticated frame size limit.
        for message in [&br#"{"host":"127.0.0.1","port":9}"#[..], &large_message] {
            client
                .send(&peer_frame(
                    PEER_API_VERSION,
                    &[&signer.sign(FIRST_MAC, message)[..], message].concat(),
                ))
                .await;
        }
        let peers = |broker: &Broker| broker.membership().unwrap().peers(broker.now()).len();
        while a.server.broker.read(peers).await.unwrap() == 0 {
            sleep(Duration::from_millis(5)).await;
        }
        assert!(client.try_call(&MetadataRequest::default(), 9).await.is_none());
    })
    .await;
}
