//! Stories of the links between brokers on one store: who is told what is new, and who is believed.

use std::sync::Arc;
use std::time::Duration;

use crate::common::Client;
use crate::faulty_store::FaultyStore;
use crate::shared::{Running, story};
use crate::tls::Authority;
use bytes::{BufMut, BytesMut};
use kafka_protocol::messages::MetadataRequest;
use object_store::memory::InMemory;
use straum::broker::{Broker, BrokerOptions};
use straum::cluster::handshake::{self, Binding, Secret};
use straum::cluster::links::{PEER_MESSAGE, VERSION};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

async fn secret(broker: &Running) -> Option<Secret> {
    broker.server.broker.read(|broker| handshake::secret(broker.engine())).await.unwrap()
}

/// Returns when a record has reached a broker whose way to the store was cut before: another one has told it.
async fn is_told(told: &mut Running, teller: &mut Running) {
    loop {
        told.cut(true);
        let offset = teller.append("t", "news").await;
        let read = timeout(Duration::from_secs(1), told.read("t", offset, 1)).await;
        told.cut(false);
        if read.is_ok() {
            return;
        }
        told.client = Client::new(&told.server); // The link may not have been there yet.
        told.server.broker.barrier().await.unwrap();
    }
}

/// Stops the coordinator of groups. Returns the two others when one of them has taken its place.
async fn without_coordinator(brokers: [Running; 3]) -> [Running; 2] {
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
    let old = secret(&coordinator).await;
    coordinator.server.stop().await;
    for broker in &brokers {
        while secret(broker).await == old {
            sleep(Duration::from_millis(20)).await;
        }
    }
    brokers.try_into().ok().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn brokers_tell_each_other_what_is_new_also_when_the_coordinator_has_gone() {
    story(async {
        let mut all = Running::start_all([None; 3], true).await;
        all[0].append("t", "first").await;
        let [a, b, _] = &mut all;
        b.read("t", 0, 1).await;
        is_told(a, b).await;
        is_told(b, a).await;
        let [mut a, mut b] = without_coordinator(all).await;
        is_told(&mut a, &mut b).await;
        is_told(&mut b, &mut a).await;
    })
    .await;
}

/// Clients need a certificate there, and brokers have none.
#[tokio::test(flavor = "multi_thread")]
async fn brokers_tell_each_other_what_is_new_by_tls_where_clients_need_a_certificate() {
    story(async {
        let (authority, folder) = (Authority::new(), TempDir::new().unwrap());
        let tls = authority.serve(folder.path(), true);
        let inner = Arc::new(InMemory::new());
        let start = || {
            let store = FaultyStore { inner: Arc::clone(&inner), ..FaultyStore::default() };
            Running::start_with(store, None, true, Some(Arc::clone(&tls)), BrokerOptions::default())
        };
        let (mut a, mut b) = (start().await, start().await);
        is_told(&mut a, &mut b).await;
        is_told(&mut b, &mut a).await;
    })
    .await;
}

/// On a slow store a newcomer hardly gets anything into the journal while others write, unless they tell it what is new. Then they
/// also write what it forwards.
#[tokio::test(flavor = "multi_thread")]
async fn a_newcomer_whose_puts_all_fail_gets_into_the_journal_by_the_others() {
    story(async {
        let [mut a] = Running::start_all([None], true).await;
        let inner = Arc::clone(&a.store.inner);
        let store = FaultyStore { inner, is_read_only: true.into(), ..FaultyStore::default() };
        let _newcomer = Running::start_on(store, None, true).await;
        while a.nodes().await < 2 {
            a.append("t", "news").await;
        }
    })
    .await;
}

/// A broker on a copy has the identity of the journal and the addresses of the others. Its records are nowhere else.
#[tokio::test(flavor = "multi_thread")]
async fn a_broker_on_an_old_copy_of_the_store_is_not_believed() {
    story(async {
        let mut all = Running::start_all([None; 3], true).await;
        all[0].append("t", "true").await;
        let copy = Arc::new(all[0].store.inner.fork());
        let [mut a, mut b] = without_coordinator(all).await;
        let mut old = Running::start(&copy, None, true).await;
        for count in 2..10 {
            old.append("t", "forged").await;
            a.append("t", "true").await;
            assert_eq!(b.read("t", 0, count).await, vec!["true"; count]);
        }
    })
    .await;
}

/// The frame of a message between brokers.
fn frame(version: i16, body: &[u8]) -> BytesMut {
    let mut frame = BytesMut::new();
    frame.put_u32(10 + u32::try_from(body.len()).unwrap());
    frame.put_i16(PEER_MESSAGE);
    frame.put_i16(version);
    frame.put_i32(0);
    frame.put_i16(-1);
    frame.put_slice(body);
    frame
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_plays_a_broker_learns_nothing_and_changes_nothing() {
    story(async {
        let [a] = Running::start_all([None], true).await;
        while secret(&a).await.is_none() {
            sleep(Duration::from_millis(20)).await;
        }
        let address = br#"{"host":"127.0.0.1","port":9}"#;
        let introduction = [&7_i32.to_be_bytes()[..], address].concat();
        for version in [0, 1, VERSION] {
            let mut client = Client::new(&a.server);
            client.send(&frame(version, &introduction)).await;
            assert_eq!(client.receive().await, None);
        }

        let own_id = a.server.broker.read(Broker::instance_id).await.unwrap();
        let mut client = Client::new(&a.server);
        client.send(&frame(VERSION, &handshake::hello(7, own_id))).await;
        assert_eq!(client.receive().await.unwrap().len(), 4 + 64); // A random value and a code.
        client.send(&frame(VERSION, &[&[0; 32], &address[..]].concat())).await;
        assert_eq!(client.receive().await, None);

        let peers = |broker: &Broker| broker.membership().unwrap().peers(broker.now()).len();
        assert_eq!(a.server.broker.read(peers).await.unwrap(), 0); // It connects to these only.
    })
    .await;
}

/// A broker proves who it is in a way of its own, and gets nothing by it that a user would.
#[tokio::test(flavor = "multi_thread")]
async fn a_broker_needs_no_login_and_its_connection_has_only_messages_between_brokers() {
    story(async {
        let [a] = Running::start_all([None], true).await;
        let secret = loop {
            match secret(&a).await {
                Some(secret) => break secret,
                None => sleep(Duration::from_millis(20)).await,
            }
        };
        let own_id = a.server.broker.read(Broker::instance_id).await.unwrap();
        let mut client = Client::stranger(&a.server);
        let hello = handshake::hello(7, own_id);
        client.send(&frame(VERSION, &hello)).await;
        let answer = client.receive().await.unwrap();
        let answer = answer[4..].try_into().unwrap();
        let mut link = handshake::check(&secret, &hello, &answer, &Binding::default()).unwrap();
        let news = vec![0; 100_000]; // More than a stranger may send.
        for message in [&br#"{"host":"127.0.0.1","port":9}"#[..], &news] {
            client.send(&frame(VERSION, &[&link.sign(message)[..], message].concat())).await;
        }
        let peers = |broker: &Broker| broker.membership().unwrap().peers(broker.now()).len();
        while a.server.broker.read(peers).await.unwrap() == 0 {
            sleep(Duration::from_millis(5)).await;
        }
        assert!(client.try_ask(&MetadataRequest::default(), 9).await.is_none());
    })
    .await;
}
