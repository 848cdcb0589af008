//! Malicious requests. The sender gets an error or is disconnected, memory use stays bounded, and
//! other clients are unaffected.

use std::io::Write;
use std::time::Duration;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, FetchRequest, InitProducerIdRequest, JoinGroupRequest,
    ListTransactionsRequest, MetadataRequest,
};
use straum_broker::api::APIS;
use straum_broker::broker::Broker;
use straum_engine::ReadBudget;
use straum_protocol::schema::{self, SchemaError};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::common::{
    BatchTimes, Client, EncodedRecords, NON_IDEMPOTENT, OnDiskBroker, batch, batch_from_body,
    encode_frame, encode_records, fetch_request, group_id, in_memory_server, produce_request,
    str_bytes, topic_name,
};

#[tokio::test]
async fn malformed_frame_closes_only_its_own_connection() {
    let server = in_memory_server();
    let mut other = Client::new(&server);
    let long: Vec<u8> = [vec![0x7f, 0xff, 0xff, 0xff], vec![0; 100]].concat();
    let malformed: [&[u8]; 8] = [
        &long,                                                   // 2 GiB.
        b"\xff\xff\xff\xff",                                     // A negative length.
        b"\0\0\0\0",                                             // No header.
        b"\0\0\0\x05\0\x03\0\0\0",                               // A truncated header.
        b"\0\0\0\x0a\0\x03\0\0\0\0\0\0\x7f\xff",                 // A truncated client id.
        b"\0\0\0\x0a\x03\xe7\0\0\0\0\0\0\xff\xff",               // An unknown API key.
        b"\0\0\0\x0a\0\x03\0\x63\0\0\0\0\xff\xff",               // An unknown version.
        b"\0\0\0\x0e\0\x03\0\0\0\0\0\0\xff\xff\x7f\xff\xff\xff", // 2³¹ topics.
    ];
    for bytes in malformed {
        let mut client = Client::new(&server);
        client.send(bytes).await;
        assert_eq!(client.receive().await, None, "{bytes:?}");
        other.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "v")])).await;
    }
}

/// An 8-byte request must not make the decoder allocate a million elements.
#[test]
fn array_length_beyond_request_size_is_rejected_before_decoding() {
    let metadata = APIS.iter().find(|api| api.key as i16 == 3).unwrap();
    let check =
        |body: &[u8]| schema::validate(body, metadata.schema, 0, metadata.first_flexible_version);
    assert_eq!(check(b"\x7f\xff\xff\xff\0\0\0\0"), Err(SchemaError::LimitExceeded));
    assert_eq!(check(b"\0\x01\0\0\0\0\0\0"), Err(SchemaError::Truncated));
    assert_eq!(check(b"\0\0\0\x01\0\x01t").unwrap().elements, 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn request_for_million_topics_closes_connection() {
    let server = in_memory_server();
    let mut client = Client::new(&server);
    let topic = MetadataRequestTopic::default().with_name(Some(topic_name("")));
    let request = MetadataRequest::default().with_topics(Some(vec![topic; 1_000_000]));
    let frame = encode_frame(&request, 4, 1);
    client.send(&frame[..1_000]).await; // The broker may disconnect before reading the rest.
    client.send_ignoring_errors(&frame[1_000..]).await;
    assert_eq!(client.receive().await, None);
    Client::new(&server).call(&FetchRequest::default(), 11).await;
}

#[tokio::test]
async fn decompression_bombs_and_invalid_streams_are_rejected() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[("cleanup.policy", "compact")]).await;
    // The Snappy header declares 4 GiB, and the first record declares 1 GiB.
    let snappy = b"\xff\xff\xff\xff\x0f\x00\x80\x80\x80\x80\x08";
    for (codec, body) in [(2, &snappy[..]), (1, b"no gzip"), (3, b"no lz4"), (4, b"no zstd")] {
        let produced = client
            .produce("t", batch_from_body(NON_IDEMPOTENT, 1, BatchTimes::at(1), codec, body))
            .await;
        assert_eq!(produced.error_code, 87, "codec {codec}");
    }
}

#[tokio::test]
async fn stalled_clients_do_not_block_others() {
    let server = in_memory_server();
    let mut good = Client::new(&server);
    good.produce("t", batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(500_000))])).await;
    let mut bad = Vec::new();
    for n in 0..40 {
        let mut client = Client::new(&server);
        let request = fetch_request("t", &[0], 0);
        let frames: Vec<u8> = (0..20).flat_map(|id| encode_frame(&request, 11, id)).collect();
        client.send(if n % 2 == 0 { &frames } else { &frames[..frames.len() - 5] }).await;
        client.send(b"\0\x10\0\0half").await;
        bad.push(client);
    }
    for n in 0..50 {
        let produced = good.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "v")])).await;
        assert_eq!(produced.base_offset, n + 1);
    }
    assert_eq!(bad.len(), 40);
}

/// The timeout for a request that must not be blocked. It is shorter than the idle connection
/// timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Three clients that each send only a 4-byte length must not exhaust the memory pool for large
/// requests.
#[tokio::test]
async fn length_prefix_without_body_does_not_block_others() {
    let server = in_memory_server();
    let mut bad = Vec::new();
    for _ in 0..3 {
        let mut client = Client::new(&server);
        client.send(&(100 * 1024 * 1024_i32).to_be_bytes()).await;
        bad.push(client);
    }
    let mut good = Client::new(&server);
    let large = batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(500_000))]);
    let produced = timeout(REQUEST_TIMEOUT, good.produce("t", large)).await;
    assert!(produced.is_ok(), "{} clients that sent 4 bytes blocked all others", bad.len());
}

/// Long member ids would exhaust the metadata limit that all groups share.
#[tokio::test]
async fn member_id_is_short_regardless_of_instance_id_length() {
    let request = JoinGroupRequest::default()
        .with_group_id(group_id("g"))
        .with_session_timeout_ms(10_000)
        .with_group_instance_id(Some(str_bytes(&"é".repeat(15_000))))
        .with_protocol_type(str_bytes("consumer"))
        .with_protocols(vec![JoinGroupRequestProtocol::default().with_name(str_bytes("range"))]);
    let joined = Client::new(&in_memory_server()).call(&request, 5).await;
    assert!((1..200).contains(&joined.member_id.len()), "{}", joined.member_id.len());
}

#[tokio::test]
async fn slow_readers_of_large_responses_do_not_block_others() {
    let server = in_memory_server();
    let mut good = Client::new(&server);
    let large = batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(1_000_000))]);
    for _ in 0..20 {
        good.produce("t", large.clone()).await;
    }
    let mut request = fetch_request("t", &[0], 0).with_max_bytes(1 << 24);
    request.topics[0].partitions[0].partition_max_bytes = 1 << 24;
    let mut bad = JoinSet::new();
    for n in 0..16 {
        let mut client = Client::new(&server);
        client.send(&encode_frame(&request, 11, 1)).await;
        assert!(client.discard_bytes(1).await); // The response has started.
        bad.spawn(async move {
            while n % 2 == 0 || client.discard_bytes(1_000).await {
                sleep(Duration::from_secs(1)).await;
            }
        });
    }
    let fetched = timeout(REQUEST_TIMEOUT, good.call(&request, 11)).await;
    assert!(fetched.is_ok(), "slow readers blocked all others");
}

/// Otherwise only one consumer at a time could read old records from a topic with a large
/// `max.message.bytes`.
#[tokio::test]
async fn fetch_reserves_actual_batch_size_not_max_message_bytes() {
    const BATCH_BYTES: usize = 1_500_000; // More than the pipe's buffer.
    let mut broker = OnDiskBroker::with_segment_bytes(1 << 21);
    broker.client.create_topic("t", 1, &[("max.message.bytes", "104857600")]).await;
    let batch = batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(BATCH_BYTES))]);
    let is_on_disk = |broker: &Broker| {
        let log = broker.image().topic("t")?.log_name(0)?;
        Some(broker.engine().read(log, 0, 1, &mut ReadBudget::new(1, 0))?.needs_io())
    };
    while broker.server().broker.read(is_on_disk).await.unwrap() != Some(true) {
        broker.client.produce("t", batch.clone()).await;
    }
    let mut slow = Client::new(broker.server());
    slow.send(&encode_frame(&fetch_request("t", &[0], 0), 11, 1)).await;
    assert!(slow.discard_bytes(1).await);
    assert_eq!(broker.client.fetch("t", 0).await.records.len(), batch.len());
    assert!(slow.discard_bytes(BATCH_BYTES).await, "the slow reader was evicted to free memory");
}

/// One broker thread serves all clients, so a 100 kB batch that expands to millions of records must
/// not occupy it.
#[test]
fn record_validation_does_not_block_other_clients() {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.enable_all().max_blocking_threads(1).build().unwrap().block_on(async {
        let server = in_memory_server();
        let mut bad = Client::new(&server);
        bad.create_topic("t", 1, &[("cleanup.policy", "compact")]).await;
        bad.create_topic("other", 1, &[]).await;
        let EncodedRecords { times, body: record } = encode_records(&[(1, Some(""), "")]);
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        let count = 1_000_000;
        gzip.write_all(&record.repeat(count)).unwrap();
        let bomb = batch_from_body(NON_IDEMPOTENT, count, times, 1, &gzip.finish().unwrap());
        let bombs = produce_request("t", vec![(0, bomb); 20]);
        // The validation cannot end while this occupies the only blocking thread.
        let (_release, released) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || released.recv());
        bad.send(&encode_frame(&bombs, 9, 1)).await;
        sleep(Duration::from_millis(50)).await;
        let record = batch(NON_IDEMPOTENT, &[(1, None, "v")]);
        assert_eq!(Client::new(&server).produce_to_existing("other", record).await.error_code, 0);
        let is_waiting = timeout(Duration::ZERO, bad.receive()).await.is_err();
        assert!(is_waiting, "the other client had to wait for the decompression");
    });
}

#[tokio::test]
async fn oversized_member_metadata_is_rejected() {
    let mut client = Client::new(&in_memory_server());
    let protocol = JoinGroupRequestProtocol::default().with_name(str_bytes("range"));
    for (bytes, code) in [(8_000_000, 0), (9_000_000, ResponseError::GroupMaxSizeReached.code())] {
        let request = JoinGroupRequest::default()
            .with_group_id(group_id(&bytes.to_string()))
            .with_session_timeout_ms(10_000)
            .with_protocol_type(str_bytes("consumer"))
            .with_protocols(vec![protocol.clone().with_metadata(vec![0; bytes].into())]);
        assert_eq!(client.call(&request, 0).await.error_code, code);
    }
    client.create_topic("t", 1, &[]).await;
}

#[tokio::test]
async fn expensive_regex_is_rejected() {
    let mut client = Client::new(&in_memory_server());
    for pattern in ["(", r"\w{1000}{1000}", &"a|".repeat(10_000)] {
        let request = ListTransactionsRequest::default();
        let request = request.with_transactional_id_pattern(Some(str_bytes(pattern)));
        let response = client.call(&request, 2).await;
        assert_eq!(response.error_code, ResponseError::InvalidRegularExpression.code());
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group_id("g"))
            .with_member_id(str_bytes("m"))
            .with_rebalance_timeout_ms(10_000)
            .with_subscribed_topic_regex(Some(str_bytes(pattern)))
            .with_topic_partitions(Some(Vec::new()));
        let response = client.call(&request, 1).await;
        assert_eq!(response.error_code, ResponseError::InvalidRegularExpression.code());
    }
}

#[tokio::test]
async fn regex_that_is_expensive_to_match_is_rejected() {
    let mut client = Client::new(&in_memory_server());
    let mut rng = fastrand::Rng::with_seed(1);
    let id: String = (0..32_000).map(|_| if rng.bool() { 'a' } else { 'b' }).collect();
    let init = InitProducerIdRequest::default().with_transaction_timeout_ms(60_000);
    let init = init.with_transactional_id(Some(str_bytes(&id).into()));
    assert_eq!(client.call(&init, 5).await.error_code, 0);
    let rejected = (ResponseError::InvalidRegularExpression.code(), 0);
    for (pattern, expected) in
        [("[ab]*a[ab]{30}(c{1000}){5}", rejected), ("[ab]*|(c{1000}){5}", (0, 1))]
    {
        let request = ListTransactionsRequest::default();
        let request = request.with_transactional_id_pattern(Some(str_bytes(pattern)));
        let response = client.call(&request, 2).await;
        assert_eq!((response.error_code, response.transaction_states.len()), expected);
    }
}

#[tokio::test]
async fn string_too_long_for_old_versions_closes_connection() {
    let mut client = Client::new(&in_memory_server());
    let heartbeat =
        ConsumerGroupHeartbeatRequest::default().with_group_id(group_id(&"g".repeat(40_000)));
    assert!(client.try_call(&heartbeat, 1).await.is_none());
}

/// Producers that outpace the disk must get backpressure rather than be disconnected.
#[tokio::test]
#[ignore = "slow"]
async fn large_requests_waiting_for_slow_disk_eventually_succeed() {
    let server = in_memory_server();
    Client::new(&server).create_topic("t", 1, &[]).await;
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    let blocked = server.broker.read(move |_| resumed.recv().is_ok());
    let large = batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(900_000))]);
    let producers = (0..100).map(|_| {
        let mut client = Client::new(&server);
        let large = large.clone();
        tokio::spawn(async move { client.produce("t", large).await.error_code })
    });
    let producers: Vec<_> = producers.collect();
    sleep(Duration::from_millis(500)).await; // The broker has now read all it will accept.
    tokio::time::pause();
    for _ in 0..60 {
        tokio::time::advance(Duration::from_secs(5)).await;
        tokio::task::yield_now().await;
    }
    tokio::time::resume();
    resume.send(()).unwrap();
    assert!(blocked.await.unwrap());
    for producer in producers {
        assert_eq!(producer.await.unwrap(), 0);
    }
}
