//! Hostile requests. Their clients get an error or a closed connection, within bounded memory, and all others are served.

use std::io::Write;
use std::time::Duration;

use crate::common::{
    ANYONE, Client, OnDisk, batch, frame, group, name, packed, produce, server, text,
};
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, FetchRequest, JoinGroupRequest, ListTransactionsRequest,
    MetadataRequest,
};
use straum::api::APIS;
use straum::broker::Broker;
use straum::protocol::shape::{self, ShapeError};
use straum_engine::Budget;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

#[tokio::test]
async fn what_is_no_request_closes_its_connection_and_no_other() {
    let server = server();
    let mut other = Client::new(&server);
    let long: Vec<u8> = [vec![0x7f, 0xff, 0xff, 0xff], vec![0; 100]].concat();
    let nonsense: [&[u8]; 8] = [
        &long,                                                   // 2 GiB.
        b"\xff\xff\xff\xff",                                     // A negative length.
        b"\0\0\0\0",                                             // No header.
        b"\0\0\0\x05\0\x03\0\0\0",                               // Half a header.
        b"\0\0\0\x0a\0\x03\0\0\0\0\0\0\x7f\xff",                 // A client id that is not there.
        b"\0\0\0\x0a\x03\xe7\0\0\0\0\0\0\xff\xff",               // A key that does not exist.
        b"\0\0\0\x0a\0\x03\0\x63\0\0\0\0\xff\xff",               // A version that does not exist.
        b"\0\0\0\x0e\0\x03\0\0\0\0\0\0\xff\xff\x7f\xff\xff\xff", // 2³¹ topics.
    ];
    for bytes in nonsense {
        let mut client = Client::new(&server);
        client.send(bytes).await;
        assert_eq!(client.receive().await, None, "{bytes:?}");
        other.produce("t", batch(ANYONE, &[(1, None, "v")])).await;
    }
}

/// A request of 8 bytes must not make its decoder allocate memory for a million elements.
#[test]
fn a_count_that_the_bytes_do_not_bear_out_is_refused_before_anything_is_decoded() {
    let metadata = APIS.iter().find(|api| api.key as i16 == 3).unwrap();
    let check = |body: &[u8]| shape::check(body, metadata.shape, 0, metadata.flexible);
    assert_eq!(check(b"\x7f\xff\xff\xff\0\0\0\0"), Err(ShapeError::TooMany));
    assert_eq!(check(b"\0\x01\0\0\0\0\0\0"), Err(ShapeError::TooShort));
    assert_eq!(check(b"\0\0\0\x01\0\x01t"), Ok(()));
}

#[tokio::test]
async fn a_request_for_a_million_partitions_closes_its_connection() {
    let server = server();
    let mut client = Client::new(&server);
    let topic = MetadataRequestTopic::default().with_name(Some(name("")));
    let request = MetadataRequest::default().with_topics(Some(vec![topic; 1_000_000]));
    let frame = frame(&request, 4, 1);
    client.send(&frame[..1_000]).await; // The connection may be closed before the rest.
    client.send_some(&frame[1_000..]).await;
    assert_eq!(client.receive().await, None);
    Client::new(&server).ask(&FetchRequest::default(), 11).await;
}

#[tokio::test]
async fn a_batch_that_would_become_enormous_is_not_decompressed_further_than_a_limit() {
    let mut client = Client::new(&server());
    client.create("t", 1, &[("cleanup.policy", "compact")]).await;
    // The header announces 4 GiB, and one record of 1 GiB.
    let snappy = b"\xff\xff\xff\xff\x0f\x00\x80\x80\x80\x80\x08";
    for (codec, body) in [(2, &snappy[..]), (1, b"no gzip"), (3, b"no lz4"), (4, b"no zstd")] {
        let produced = client.produce("t", packed(ANYONE, 1, (1, 1), codec, body)).await;
        assert_eq!(produced.error_code, 87, "codec {codec}");
    }
}

#[tokio::test]
async fn clients_that_never_read_or_never_finish_hold_nobody_up() {
    let server = server();
    let mut good = Client::new(&server);
    good.produce("t", batch(ANYONE, &[(1, None, &"x".repeat(500_000))])).await;
    let mut bad = Vec::new();
    for n in 0..40 {
        let mut client = Client::new(&server);
        let request = crate::common::fetch("t", &[0], 0);
        let all: Vec<u8> = (0..20).flat_map(|id| frame(&request, 11, id)).collect();
        client.send(if n % 2 == 0 { &all } else { &all[..all.len() - 5] }).await;
        client.send(b"\0\x10\0\0half").await;
        bad.push(client);
    }
    for n in 0..50 {
        let produced = good.produce("t", batch(ANYONE, &[(1, None, "v")])).await;
        assert_eq!(produced.base_offset, n + 1);
    }
    assert_eq!(bad.len(), 40);
}

/// The time-out of a request that must not be held up. It is shorter than the time that idle clients get.
const PATIENCE: Duration = Duration::from_secs(20);

/// Four bytes from each of three clients must not take the memory that all large requests share.
#[tokio::test]
async fn large_requests_that_are_announced_and_never_come_hold_no_other_up() {
    let server = server();
    let mut bad = Vec::new();
    for _ in 0..3 {
        let mut client = Client::new(&server);
        client.send(&(100 * 1024 * 1024_i32).to_be_bytes()).await;
        bad.push(client);
    }
    let mut good = Client::new(&server);
    let large = batch(ANYONE, &[(1, None, &"x".repeat(500_000))]);
    let produced = timeout(PATIENCE, good.produce("t", large)).await;
    assert!(produced.is_ok(), "{} clients that sent 4 bytes hold all others up", bad.len());
}

/// They would keep the memory of all for as long as the request before them waits.
#[tokio::test]
async fn large_requests_behind_one_that_waits_hold_no_other_up() {
    let server = server();
    let mut bad = Client::new(&server);
    let waits = FetchRequest::default().with_max_wait_ms(60_000).with_min_bytes(1);
    bad.send(&frame(&waits.with_max_bytes(9), 11, 1)).await;
    let large = produce("none", vec![(0, vec![0; 40 * 1024 * 1024].into())]);
    let sending = tokio::spawn(async move {
        for _ in 0..2 {
            bad.send_some(&frame(&large, 9, 2)).await;
        }
        bad
    });
    let mut good = Client::new(&server);
    let large = batch(ANYONE, &[(1, None, &"x".repeat(30_000_000))]);
    let produced = timeout(PATIENCE, good.produce("t", large)).await;
    assert!(produced.is_ok(), "a client that waits holds all others up");
    assert!(sending.await.unwrap().receive().await.is_none());
}

/// Such names would fill the room that all groups share.
#[tokio::test]
async fn a_new_member_has_a_short_id_however_long_its_own_name_is() {
    let request = JoinGroupRequest::default()
        .with_group_id(group("g"))
        .with_session_timeout_ms(10_000)
        .with_group_instance_id(Some(text(&"é".repeat(15_000))))
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![JoinGroupRequestProtocol::default().with_name(text("range"))]);
    let joined = Client::new(&server()).ask(&request, 5).await;
    assert!((1..200).contains(&joined.member_id.len()), "{}", joined.member_id.len());
}

#[tokio::test]
async fn clients_that_take_little_of_their_large_answers_hold_no_other_up() {
    let server = server();
    let mut good = Client::new(&server);
    let large = batch(ANYONE, &[(1, None, &"x".repeat(1_000_000))]);
    for _ in 0..20 {
        good.produce("t", large.clone()).await;
    }
    let mut request = crate::common::fetch("t", &[0], 0).with_max_bytes(1 << 24);
    request.topics[0].partitions[0].partition_max_bytes = 1 << 24;
    let mut bad = JoinSet::new();
    for n in 0..16 {
        let mut client = Client::new(&server);
        client.send(&frame(&request, 11, 1)).await;
        assert!(client.receive_some(1).await); // The answer has begun.
        bad.spawn(async move {
            while n % 2 == 0 || client.receive_some(1_000).await {
                sleep(Duration::from_secs(1)).await;
            }
        });
    }
    let fetched = timeout(PATIENCE, good.ask(&request, 11)).await;
    assert!(fetched.is_ok(), "clients that read little or nothing hold all others up");
}

/// Else a single consumer of old records could read from such a topic at a time, and all others would wait behind it.
#[tokio::test]
async fn a_topic_that_may_have_large_batches_takes_the_memory_of_those_that_it_has() {
    const BATCH_BYTES: usize = 1_500_000; // More than a pipe holds.
    let mut disk = OnDisk::with_segments(1 << 21);
    disk.client.create("t", 1, &[("max.message.bytes", "104857600")]).await;
    let batch = batch(ANYONE, &[(1, None, &"x".repeat(BATCH_BYTES))]);
    let is_on_disk = |broker: &Broker| {
        let log = broker.image().topic("t")?.log(0)?;
        Some(broker.engine().read(log, 0, 1, &mut Budget::new(1, 0))?.is_on_disk())
    };
    while disk.server().broker.read(is_on_disk).await.unwrap() != Some(true) {
        disk.client.produce("t", batch.clone()).await;
    }
    let mut slow = Client::new(disk.server());
    slow.send(&frame(&crate::common::fetch("t", &[0], 0), 11, 1)).await;
    assert!(slow.receive_some(1).await);
    assert_eq!(disk.client.fetch("t", 0).await.2.len(), batch.len());
    assert!(slow.receive_some(BATCH_BYTES).await, "it was cut off, since another one waited");
}

/// The broker's thread serves all clients. A batch of 100 kB that becomes millions of records must not keep it busy.
#[tokio::test(flavor = "multi_thread")]
async fn records_that_are_looked_into_hold_no_other_up() {
    let server = server();
    let mut bad = Client::new(&server);
    bad.create("t", 1, &[("cleanup.policy", "compact")]).await;
    let (times, one) = crate::common::unpacked(&[(1, Some(""), "")]);
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    let count = 1_000_000;
    gzip.write_all(&one.repeat(count)).unwrap();
    let bomb = packed(ANYONE, count, times, 1, &gzip.finish().unwrap());
    let bombs = produce("t", vec![(0, bomb); 20]);
    bad.send(&frame(&bombs, 9, 1)).await;
    sleep(Duration::from_millis(50)).await;
    Client::new(&server).produce("other", batch(ANYONE, &[(1, None, "v")])).await;
    let is_waiting = timeout(Duration::ZERO, bad.receive()).await.is_err();
    assert!(is_waiting, "the other client waited until all was decompressed");
}

#[tokio::test]
async fn members_that_say_too_much_are_refused_and_all_others_go_on() {
    let mut client = Client::new(&server());
    let protocol = JoinGroupRequestProtocol::default().with_name(text("range"));
    for (bytes, code) in [(2_000_000, 0), (3_000_000, ResponseError::GroupMaxSizeReached.code())] {
        let request = JoinGroupRequest::default()
            .with_group_id(group(&bytes.to_string()))
            .with_session_timeout_ms(10_000)
            .with_protocol_type(text("consumer"))
            .with_protocols(vec![protocol.clone().with_metadata(vec![0; bytes].into())]);
        assert_eq!(client.ask(&request, 0).await.error_code, code);
    }
    client.create("t", 1, &[]).await;
}

#[tokio::test]
async fn a_pattern_that_would_take_long_is_refused() {
    let mut client = Client::new(&server());
    let unicode = r"(?i:[\pL&&a])".repeat(400);
    for pattern in ["(", r"\w{1000}{1000}", &"a|".repeat(10_000), &unicode] {
        let request = ListTransactionsRequest::default();
        let request = request.with_transactional_id_pattern(Some(text(pattern)));
        let told = client.ask(&request, 2).await;
        assert_eq!(told.error_code, ResponseError::InvalidRegularExpression.code());
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group("g"))
            .with_member_id(text("m"))
            .with_rebalance_timeout_ms(10_000)
            .with_subscribed_topic_regex(Some(text(pattern)))
            .with_topic_partitions(Some(Vec::new()));
        let told = client.ask(&request, 1).await;
        assert_eq!(told.error_code, ResponseError::InvalidRegularExpression.code());
    }
}

#[tokio::test]
async fn no_name_is_longer_than_old_versions_can_write() {
    let mut client = Client::new(&server());
    let heartbeat =
        ConsumerGroupHeartbeatRequest::default().with_group_id(group(&"g".repeat(40_000)));
    assert!(client.try_ask(&heartbeat, 1).await.is_none());
}

/// Producers that send more than the disk can take must wait, and not be cut off.
#[tokio::test]
async fn large_requests_that_wait_for_a_slow_disk_are_carried_out_in_the_end() {
    let server = server();
    Client::new(&server).create("t", 1, &[]).await;
    let (goes_on, slow) = std::sync::mpsc::channel::<()>();
    let disk = server.broker.read(move |_| slow.recv().is_ok());
    let large = batch(ANYONE, &[(1, None, &"x".repeat(900_000))]);
    let producers = (0..100).map(|_| {
        let (mut client, large) = (Client::new(&server), large.clone());
        tokio::spawn(async move { client.produce("t", large).await.error_code })
    });
    let producers: Vec<_> = producers.collect();
    sleep(Duration::from_millis(500)).await; // All have sent what is taken.
    tokio::time::pause();
    for _ in 0..60 {
        tokio::time::advance(Duration::from_secs(5)).await;
        tokio::task::yield_now().await;
    }
    tokio::time::resume();
    goes_on.send(()).unwrap();
    assert!(disk.await.unwrap());
    for producer in producers {
        assert_eq!(producer.await.unwrap(), 0);
    }
}
