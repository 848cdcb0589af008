//! Verifies that each bug of the faulty broker has its documented effect and no other.

use std::net::{SocketAddr, TcpListener};
use std::ops::Range;
use std::{io, thread};

use bytes::Bytes;
use kafka_protocol::messages::consumer_protocol_assignment::TopicPartition;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerProtocolAssignment, JoinGroupRequest, SyncGroupRequest, SyncGroupResponse,
};
use kafka_protocol::records::RecordBatchDecoder;
use straum_broker::net::listener::{ListenerConfig, accept_connections};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::common::{
    BatchTimes, Client, Fetched, ProducerFields, TxnProducer, batch, batch_from_body,
    consumer_heartbeat_request, encode_frame, fetch_request, group_id, in_memory_server,
    list_offsets_request, offset_commit_request, produce_request, str_bytes, topic_name,
};
use crate::faulty_broker::assignments::{assign_twice, encode_assignment};
use crate::faulty_broker::{Bug, start_proxy};

/// A correct broker with a two-partition topic `t`, and the faulty proxy in front of it.
struct ProxiedBroker {
    broker: SocketAddr,
    proxy: SocketAddr,
}

impl ProxiedBroker {
    async fn new(bug: Bug) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let broker = listener.local_addr().unwrap();
        tokio::spawn(accept_connections(in_memory_server(), listener, ListenerConfig::default()));
        Client::connect(broker).await.create_topic("t", 2, &[]).await;
        Self { broker, proxy: start_proxy(broker, Some(bug)) }
    }

    async fn client(&self) -> Client {
        Client::connect(self.proxy).await
    }
}

/// Builds a batch from producer ID 1.
fn idempotent_batch(sequence: i32, values: &[&str]) -> Bytes {
    let records: Vec<_> = values.iter().map(|value| (1, None, *value)).collect();
    batch(ProducerFields::first_epoch(1, sequence), &records)
}

/// Produces one single-record batch per sequence number to partition 0, with the number as its
/// value. Returns the error codes and base offsets.
async fn produce_sequences(client: &mut Client, sequences: Range<i32>) -> Vec<(i16, i64)> {
    let mut responses = Vec::new();
    for sequence in sequences {
        let response =
            client.produce("t", idempotent_batch(sequence, &[&sequence.to_string()])).await;
        responses.push((response.error_code, response.base_offset));
    }
    responses
}

/// Returns what [`produce_sequences`] yields against a correct broker.
fn expected_acks(offsets: Range<i64>) -> Vec<(i16, i64)> {
    offsets.map(|offset| (0, offset)).collect()
}

fn to_strings(numbers: impl IntoIterator<Item = i32>) -> Vec<String> {
    numbers.into_iter().map(|number| number.to_string()).collect()
}

/// Decodes record batches into offsets and values.
fn decode_values(mut batches: Bytes) -> Vec<(i64, String)> {
    let sets = RecordBatchDecoder::decode_all(&mut batches).unwrap();
    let records = sets.into_iter().flat_map(|set| set.records);
    records.map(|record| (record.offset, decode_utf8(&record.value.unwrap()))).collect()
}

fn decode_utf8(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Fetches the values in partition 0.
async fn fetch_values(client: &mut Client) -> Vec<String> {
    let batches = client.fetch("t", 0).await.records;
    decode_values(batches).into_iter().map(|(_, value)| value).collect()
}

#[tokio::test]
async fn unaffected_requests_are_forwarded_verbatim() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let broker = listener.local_addr().unwrap();
    // An echo server stands in for the broker.
    thread::spawn(move || {
        for client in listener.incoming() {
            let client = client.unwrap();
            thread::spawn(move || io::copy(&mut &client, &mut &client));
        }
    });
    for bug in [None].into_iter().chain(Bug::all().map(Some)) {
        let mut client = Client::connect(start_proxy(broker, bug)).await;
        for body in [&b"\x00\x12 any bytes"[..], b"\x7f\xff", b""] {
            let length = u32::try_from(body.len()).unwrap();
            client.send(&[&length.to_be_bytes(), body].concat()).await;
            assert_eq!(client.receive().await.unwrap(), body, "{bug:?}");
        }
    }
}

#[tokio::test]
async fn produce_with_acks_0_gets_no_response() {
    for bug in [Bug::AppendTwice, Bug::ZeroLatestOffset] {
        let mut client = ProxiedBroker::new(bug).await.client().await;
        let request = produce_request("t", vec![(0, idempotent_batch(0, &["a"]))]).with_acks(0);
        client.send(&encode_frame(&request, 9, 0)).await;
        assert_eq!(produce_sequences(&mut client, 1..2).await, expected_acks(1..2));
    }
}

#[tokio::test]
async fn drop_record_hides_same_record_from_all_clients() {
    let proxied = ProxiedBroker::new(Bug::DropRecord).await;
    let mut client = proxied.client().await;
    client.produce("t", idempotent_batch(0, &["a", "b", "c"])).await;
    client.produce("t", idempotent_batch(3, &["d", "e"])).await;
    for _ in 0..2 {
        assert_eq!(fetch_values(&mut proxied.client().await).await, ["b", "c", "d", "e"]);
    }
    assert_eq!(decode_values(client.fetch("t", 0).await.records)[0].0, 1);
    assert_eq!(
        fetch_values(&mut Client::connect(proxied.broker).await).await,
        ["a", "b", "c", "d", "e"]
    );
}

#[tokio::test]
async fn swallow_produce_acknowledges_unwritten_batch() {
    let mut client = ProxiedBroker::new(Bug::SwallowProduce).await.client().await;
    assert_eq!(produce_sequences(&mut client, 0..20).await, expected_acks(0..20));
    assert_eq!(produce_sequences(&mut client, 20..22).await, expected_acks(19..21));
    // A retry gets the same response.
    assert_eq!(produce_sequences(&mut client, 18..22).await, [(0, 18), (0, 19), (0, 19), (0, 20)]);
    assert_eq!(fetch_values(&mut client).await, to_strings((0..19).chain(20..22)));
}

#[tokio::test]
async fn reject_and_continue_leaves_sequence_gap() {
    let mut client = ProxiedBroker::new(Bug::RejectAndContinue).await.client().await;
    assert_eq!(produce_sequences(&mut client, 0..49).await, expected_acks(0..49));
    assert_eq!(produce_sequences(&mut client, 49..52).await, [(87, -1), (0, 49), (0, 50)]);
    assert_eq!(fetch_values(&mut client).await, to_strings((0..49).chain(50..52)));
}

#[tokio::test]
async fn reject_appended_leaves_rejected_batch_readable() {
    let mut client = ProxiedBroker::new(Bug::RejectAppended).await.client().await;
    assert_eq!(produce_sequences(&mut client, 0..49).await, expected_acks(0..49));
    assert_eq!(produce_sequences(&mut client, 49..51).await, [(87, -1), (0, 50)]);
    assert_eq!(fetch_values(&mut client).await, to_strings(0..51));
}

#[tokio::test]
async fn append_twice_duplicates_batch() {
    let mut client = ProxiedBroker::new(Bug::AppendTwice).await.client().await;
    assert_eq!(produce_sequences(&mut client, 0..20).await, expected_acks(0..20));
    assert_eq!(produce_sequences(&mut client, 20..21).await, expected_acks(21..22));
    assert_eq!(fetch_values(&mut client).await, to_strings((0..20).chain(19..21)));
}

#[tokio::test]
async fn new_offset_for_duplicate_acknowledges_retry_at_log_end() {
    let proxied = ProxiedBroker::new(Bug::NewOffsetForDuplicate).await;
    let mut client = proxied.client().await;
    assert_eq!(produce_sequences(&mut client, 0..49).await, expected_acks(0..49));
    assert!(
        client
            .try_call(&produce_request("t", vec![(0, idempotent_batch(49, &["49"]))]), 9)
            .await
            .is_none()
    );
    let mut client = proxied.client().await;
    assert_eq!(produce_sequences(&mut client, 49..51).await, [(0, 50), (0, 50)]);
    assert_eq!(fetch_values(&mut client).await, to_strings(0..51));
}

#[tokio::test]
async fn leak_deleted_batch_populates_recreated_topic() {
    let mut client = ProxiedBroker::new(Bug::LeakDeletedBatch).await.client().await;
    assert_eq!(produce_sequences(&mut client, 0..2).await, expected_acks(0..2));
    assert_eq!(client.at_version(3).delete_topic("t").await, 0);
    client.create_topic("t", 1, &[]).await;
    assert_eq!(fetch_values(&mut client).await, ["0"]);
}

#[tokio::test]
async fn resurrect_topic_recreates_deleted_topic() {
    let mut client = ProxiedBroker::new(Bug::ResurrectTopic).await.client().await;
    assert_eq!(client.at_version(3).delete_topic("t").await, 0);
    let mut codes = Vec::new();
    for _ in 0..3 {
        let listed = client.call(&list_offsets_request("t", &[0], -1), 4).await;
        codes.push(listed.topics[0].partitions[0].error_code);
    }
    assert_eq!(codes, [3, 3, 0]);
}

#[tokio::test]
async fn never_respond_stalls_one_partition() {
    let proxied = ProxiedBroker::new(Bug::NeverRespond).await;
    // Produces one batch, half-closes the connection, and reports whether a response arrives.
    let gets_response = async |partition, sequence| {
        let mut stream = TcpStream::connect(proxied.proxy).await.unwrap();
        let request = produce_request("t", vec![(partition, idempotent_batch(sequence, &["v"]))]);
        stream.write_all(&encode_frame(&request, 9, 0)).await.unwrap();
        stream.shutdown().await.unwrap();
        stream.read_u8().await.is_ok()
    };
    assert_eq!(produce_sequences(&mut proxied.client().await, 0..99).await, expected_acks(0..99));
    assert!(!gets_response(0, 99).await);
    assert!(!gets_response(0, 99).await);
    assert!(gets_response(1, 0).await);
}

#[tokio::test]
async fn wrong_partition_returns_batch_of_another_partition() {
    let mut client = ProxiedBroker::new(Bug::WrongPartition).await.client().await;
    client.produce("t", idempotent_batch(0, &["a"])).await;
    client.produce("t", idempotent_batch(1, &["b"])).await;
    client.produce_batches("t", vec![(1, idempotent_batch(0, &["z"]))]).await;
    client.call(&fetch_request("t", &[1], 0), 11).await;
    for _ in 1..20 {
        assert_eq!(fetch_values(&mut client).await, ["a", "b"]);
    }
    let tampered = decode_values(client.fetch("t", 0).await.records);
    assert_eq!(tampered, [(0, "z".into()), (1, "b".into())]);
    assert_eq!(fetch_values(&mut client).await, ["a", "b"]);
}

#[tokio::test]
async fn skip_batch_and_reorder_batches_break_fetch_order() {
    for (bug, tampered) in
        [(Bug::SkipBatch, &["a", "c"][..]), (Bug::ReorderBatches, &["a", "c", "b"])]
    {
        let mut client = ProxiedBroker::new(bug).await.client().await;
        for (sequence, value) in (0..).zip(["a", "b", "c"]) {
            client.produce("t", idempotent_batch(sequence, &[value])).await;
        }
        for _ in 1..3 {
            assert_eq!(fetch_values(&mut client).await, ["a", "b", "c"]);
        }
        assert_eq!(fetch_values(&mut client).await, tampered);
    }
}

/// Fetches the offsets of the records in partition 0.
async fn fetch_offsets(client: &mut Client) -> Vec<i64> {
    let sets = RecordBatchDecoder::decode_all(&mut client.fetch("t", 0).await.records).unwrap();
    sets.into_iter().flat_map(|set| set.records).map(|record| record.offset).collect()
}

#[tokio::test]
async fn compaction_bugs_lose_or_resurrect_records() {
    for (bug, first, later) in [
        (Bug::RemoveNewest, &[2, 4, 7, 9][..], &[2, 4, 7, 9, 33][..]),
        (Bug::RemoveTombstone, &[0, 2, 7, 9], &[0, 2, 7, 9, 33]),
        (Bug::ResurrectRecord, &[0, 2, 4, 7, 9], &[0, 2, 4, 7, 8, 9, 33]),
    ] {
        let mut client = ProxiedBroker::new(bug).await.client().await;
        let mut sequences = 0..;
        let mut send = async |client: &mut Client, key: &u8| {
            let sequence = sequences.next().unwrap();
            // The second record with key `b` is a tombstone.
            let tombstone = [14, 0, 0, 0, 2, *key, 1, 0];
            let value = [16, 0, 0, 0, 2, *key, 2, b'v', 0];
            let record = if sequence == 4 { &tombstone[..] } else { &value };
            let batch = batch_from_body(
                ProducerFields::first_epoch(1, sequence),
                1,
                BatchTimes::at(1),
                0,
                record,
            );
            assert_eq!(client.produce("t", batch).await.error_code, 0);
        };
        for key in b"caabbdddee" {
            send(&mut client, key).await;
        }
        assert_eq!(fetch_offsets(&mut client).await, first, "{bug:?}");
        for _ in 10..34 {
            send(&mut client, &b'z').await;
        }
        assert_eq!(fetch_offsets(&mut client).await, later, "{bug:?}");
    }
}

#[tokio::test]
async fn out_of_range_rejects_fetch_at_log_end() {
    let mut client = ProxiedBroker::new(Bug::OutOfRange).await.client().await;
    client.produce("t", idempotent_batch(0, &["a"])).await;
    for _ in 1..20 {
        assert_eq!(fetch_values(&mut client).await, ["a"]);
        assert_eq!(
            client.fetch("t", 1).await,
            Fetched { error_code: 0, high_watermark: 1, records: Bytes::new() }
        );
    }
    assert_eq!(
        client.fetch("t", 1).await,
        Fetched { error_code: 1, high_watermark: -1, records: Bytes::new() }
    );
    assert_eq!(
        client.fetch("t", 1).await,
        Fetched { error_code: 0, high_watermark: 1, records: Bytes::new() }
    );
}

#[tokio::test]
async fn zero_latest_offset_affects_every_third_lookup() {
    let mut client = ProxiedBroker::new(Bug::ZeroLatestOffset).await.client().await;
    client.produce("t", idempotent_batch(0, &["a", "b"])).await;
    let latest = list_offsets_request("t", &[0], -1);
    for offset in [2, 2, 0, 2] {
        assert_eq!(client.call(&latest, 1).await.topics[0].partitions[0].offset, offset);
    }
}

/// Builds a `SyncGroup` request that assigns each member the listed partitions of `t`.
fn sync_group_request(members: &[&[i32]]) -> SyncGroupRequest {
    let assignment = |partitions: &&[i32]| {
        let topic = TopicPartition::default().with_topic(topic_name("t"));
        let topics = vec![topic.with_partitions(partitions.to_vec())];
        let topics = if partitions.is_empty() { vec![] } else { topics };
        let assignment = ConsumerProtocolAssignment::default().with_assigned_partitions(topics);
        SyncGroupRequestAssignment::default()
            .with_assignment(encode_assignment(0, &assignment).unwrap())
    };
    SyncGroupRequest::default().with_assignments(members.iter().map(assignment).collect())
}

#[test]
fn assign_twice_gives_partitions_two_owners() {
    for (original, forwarded) in [
        ([&[][..], &[0, 1], &[2], &[3]], [&[][..], &[0, 1], &[2, 0, 1], &[3]]),
        ([&[0], &[], &[], &[]], [&[0], &[0], &[], &[]]),
        ([&[], &[], &[], &[0]], [&[], &[], &[], &[0]]),
    ] {
        let response = assign_twice(sync_group_request(&original), &mut |request| {
            assert_eq!(*request, sync_group_request(&forwarded));
            Ok(SyncGroupResponse::default())
        });
        assert!(response.is_ok());
    }
}

#[tokio::test]
async fn assign_before_revoke_gives_partitions_two_owners() {
    let mut client = ProxiedBroker::new(Bug::AssignBeforeRevoke).await.client().await;
    let mut join = async |member| {
        let request = consumer_heartbeat_request("g", member, 0).with_rebalance_timeout_ms(30_000);
        let response = client.call(&request, 1).await;
        let topics = response.assignment.unwrap().topic_partitions;
        topics.into_iter().flat_map(|topic| topic.partitions).collect::<Vec<_>>()
    };
    assert_eq!(join("first").await, [0, 1]);
    assert_eq!(join("second").await, [0, 1]);
}

#[tokio::test]
async fn lose_offset_commit_stores_only_first_commit() {
    let mut client = ProxiedBroker::new(Bug::LoseOffsetCommit).await.client().await;
    for offset in [3, 7, 9] {
        assert_eq!(client.at_version(2).commit_offset("g", offset).await, 0);
        assert_eq!(client.at_version(1).committed_offset("g").await.offset, 3);
    }
}

#[tokio::test]
async fn accept_zombie_commit_acknowledges_evicted_member() {
    let proxied = ProxiedBroker::new(Bug::AcceptZombieCommit).await;
    let mut client = proxied.client().await;
    let mut direct = Client::connect(proxied.broker).await;
    let protocol = JoinGroupRequestProtocol::default().with_name(str_bytes("range"));
    let join = JoinGroupRequest::default()
        .with_group_id(group_id("g"))
        .with_session_timeout_ms(30_000)
        .with_rebalance_timeout_ms(30_000)
        .with_protocol_type(str_bytes("consumer"))
        .with_protocols(vec![protocol]);
    let joined = client.call(&join, 2).await.with_generation_id(1);
    let member = joined.member_id.clone();
    let first = joined.clone().with_member_id(str_bytes("first"));
    let sync = SyncGroupRequest::default().with_group_id(group_id("g")).with_generation_id(1);
    client.call(&sync.with_member_id(member.clone()), 1).await;
    assert_eq!(client.at_version(1).heartbeat("g", &first, None).await, 0);
    assert_eq!(direct.at_version(1).heartbeat("g", &joined, None).await, 0);

    assert_eq!(client.at_version(1).heartbeat("g", &joined, None).await, 0);
    assert_ne!(direct.at_version(1).heartbeat("g", &joined, None).await, 0);
    let commit =
        offset_commit_request("g", 3).with_generation_id_or_member_epoch(1).with_member_id(member);
    let error = async |client: &mut Client| {
        client.call(&commit, 2).await.topics[0].partitions[0].error_code
    };
    assert_ne!(error(&mut direct).await, 0);
    assert_eq!(error(&mut client).await, 0);
    assert_eq!(direct.at_version(1).committed_offset("g").await.offset, -1);
}

#[tokio::test]
async fn transaction_bugs_expose_or_hide_records() {
    for (bug, sent, end, visible) in [
        (Bug::ExposeOpenTransactions, 1, None, 1),
        (Bug::OmitAbortedList, 1, Some(false), 1),
        (Bug::AbortInOnePartition, 20, Some(true), 19),
        (Bug::CommitEarly, 10, None, 10),
    ] {
        let mut client = ProxiedBroker::new(bug).await.client().await;
        let mut producer = TxnProducer::new(&mut client, "w", 2).await;
        for _ in 0..sent {
            assert_eq!(producer.produce_record(&mut client, "t", "a").await, 0);
        }
        if let Some(is_commit) = end {
            assert_eq!(producer.end_txn(&mut client, is_commit).await, 0);
        }
        assert_eq!(client.read_committed("t").await.len(), visible, "{bug:?}");
    }
}

#[tokio::test]
async fn transaction_bugs_commit_offsets_early_or_never() {
    for (bug, before, after) in [(Bug::CommitStagedOffsets, 5, 5), (Bug::LoseStagedOffsets, -1, -1)]
    {
        let mut client = ProxiedBroker::new(bug).await.client().await;
        let mut producer = TxnProducer::new(&mut client, "w", 2).await;
        assert_eq!(producer.stage_offset(&mut client, 5, -1).await, 0);
        assert_eq!(client.at_version(1).committed_offset("g").await.offset, before, "{bug:?}");
        producer.end_txn(&mut client, true).await;
        assert_eq!(client.at_version(1).committed_offset("g").await.offset, after, "{bug:?}");
    }
}
