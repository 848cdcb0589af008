//! Each bug of the faulty broker changes what it says, and leaves the rest alone.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::ops::Range;
use std::thread;

use crate::common::{
    Client, commit, committed_offset, fetch, frame, group, list_offsets, name, produce, server,
    text,
};
use crate::faulty_broker::assignments::{encode, own_twice};
use crate::faulty_broker::{Bug, start};
use crate::transactions::{self, Writer};
use bytes::Bytes;
use kafka_protocol::messages::consumer_protocol_assignment::TopicPartition;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerProtocolAssignment, DeleteTopicsRequest,
    HeartbeatRequest, JoinGroupRequest, SyncGroupRequest, SyncGroupResponse,
};
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::RecordBatchDecoder;
use straum::net::listener::{Listener, accept};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A correct broker with the topic `t` of two partitions, and the proxy before it.
struct Run {
    broker: SocketAddr,
    proxy: SocketAddr,
}

impl Run {
    async fn new(bug: Bug) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let broker = listener.local_addr().unwrap();
        tokio::spawn(accept(server(), listener, Listener::default()));
        connect(broker).await.create("t", 2, &[]).await;
        Self { broker, proxy: start(broker, Some(bug)) }
    }

    async fn client(&self) -> Client {
        connect(self.proxy).await
    }
}

async fn connect(address: SocketAddr) -> Client {
    Client::on(TcpStream::connect(address).await.unwrap())
}

/// A batch of producer 1.
fn batch(sequence: i32, values: &[&str]) -> Bytes {
    let records: Vec<_> = values.iter().map(|value| (1, None, *value)).collect();
    crate::common::batch((1, 0, sequence), &records)
}

/// Sends a batch of one record to partition 0 for each sequence: the number as text. Returns errors and offsets.
async fn send(client: &mut Client, sequences: Range<i32>) -> Vec<(i16, i64)> {
    let mut answers = Vec::new();
    for sequence in sequences {
        let answer = client.produce("t", batch(sequence, &[&sequence.to_string()])).await;
        answers.push((answer.error_code, answer.base_offset));
    }
    answers
}

/// The response of a correct broker to [`send`].
fn good(offsets: Range<i64>) -> Vec<(i16, i64)> {
    offsets.map(|offset| (0, offset)).collect()
}

fn texts(numbers: impl IntoIterator<Item = i32>) -> Vec<String> {
    numbers.into_iter().map(|number| number.to_string()).collect()
}

/// The offsets and values in record batches.
fn records(mut batches: Bytes) -> Vec<(i64, String)> {
    let sets = RecordBatchDecoder::decode_all(&mut batches).unwrap();
    let records = sets.into_iter().flat_map(|set| set.records);
    records.map(|record| (record.offset, text_of(&record.value.unwrap()))).collect()
}

fn text_of(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// The values of partition 0.
async fn values(client: &mut Client) -> Vec<String> {
    let (_, _, batches) = client.fetch("t", 0).await;
    records(batches).into_iter().map(|(_, value)| value).collect()
}

#[tokio::test]
async fn what_no_bug_touches_passes_as_bytes() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let broker = listener.local_addr().unwrap();
    // It sends back what comes.
    thread::spawn(move || {
        for client in listener.incoming() {
            let client = client.unwrap();
            thread::spawn(move || io::copy(&mut &client, &mut &client));
        }
    });
    for bug in [None].into_iter().chain(Bug::all().map(Some)) {
        let mut client = connect(start(broker, bug)).await;
        for body in [&b"\x00\x12 any bytes"[..], b"\x7f\xff", b""] {
            let length = u32::try_from(body.len()).unwrap();
            client.send(&[&length.to_be_bytes(), body].concat()).await;
            assert_eq!(client.receive().await.unwrap(), body, "{bug:?}");
        }
    }
}

#[tokio::test]
async fn a_produce_that_wants_no_answer_gets_none() {
    for bug in [Bug::AppendTwice, Bug::LowerLatest] {
        let mut client = Run::new(bug).await.client().await;
        let request = produce("t", vec![(0, batch(0, &["a"]))]).with_acks(0);
        client.send(&frame(&request, 9, 0)).await;
        assert_eq!(send(&mut client, 1..2).await, good(1..2));
    }
}

#[tokio::test]
async fn drop_record_keeps_the_same_record_from_everybody() {
    let run = Run::new(Bug::DropRecord).await;
    let mut client = run.client().await;
    client.produce("t", batch(0, &["a", "b", "c"])).await;
    client.produce("t", batch(3, &["d", "e"])).await;
    for _ in 0..2 {
        assert_eq!(values(&mut run.client().await).await, ["b", "c", "d", "e"]);
    }
    assert_eq!(records(client.fetch("t", 0).await.2)[0].0, 1);
    assert_eq!(values(&mut connect(run.broker).await).await, ["a", "b", "c", "d", "e"]);
}

#[tokio::test]
async fn swallow_produce_acknowledges_what_the_broker_never_gets() {
    let mut client = Run::new(Bug::SwallowProduce).await.client().await;
    assert_eq!(send(&mut client, 0..20).await, good(0..20));
    assert_eq!(send(&mut client, 20..22).await, good(19..21));
    // What is sent again gets the same answer.
    assert_eq!(send(&mut client, 18..22).await, [(0, 18), (0, 19), (0, 19), (0, 20)]);
    assert_eq!(values(&mut client).await, texts((0..19).chain(20..22)));
}

#[tokio::test]
async fn refuse_and_go_on_leaves_a_gap() {
    let mut client = Run::new(Bug::RefuseAndGoOn).await.client().await;
    assert_eq!(send(&mut client, 0..49).await, good(0..49));
    assert_eq!(send(&mut client, 49..52).await, [(87, -1), (0, 49), (0, 50)]);
    assert_eq!(values(&mut client).await, texts((0..49).chain(50..52)));
}

#[tokio::test]
async fn refuse_stored_refuses_what_can_be_read() {
    let mut client = Run::new(Bug::RefuseStored).await.client().await;
    assert_eq!(send(&mut client, 0..49).await, good(0..49));
    assert_eq!(send(&mut client, 49..51).await, [(87, -1), (0, 50)]);
    assert_eq!(values(&mut client).await, texts(0..51));
}

#[tokio::test]
async fn append_twice_puts_a_batch_at_two_places() {
    let mut client = Run::new(Bug::AppendTwice).await.client().await;
    assert_eq!(send(&mut client, 0..20).await, good(0..20));
    assert_eq!(send(&mut client, 20..21).await, good(21..22));
    assert_eq!(values(&mut client).await, texts((0..20).chain(19..21)));
}

#[tokio::test]
async fn new_offset_for_duplicate_tells_a_retry_the_end_of_the_log() {
    let run = Run::new(Bug::NewOffsetForDuplicate).await;
    let mut client = run.client().await;
    assert_eq!(send(&mut client, 0..49).await, good(0..49));
    assert!(client.try_ask(&produce("t", vec![(0, batch(49, &["49"]))]), 9).await.is_none());
    let mut client = run.client().await;
    assert_eq!(send(&mut client, 49..51).await, [(0, 50), (0, 50)]);
    assert_eq!(values(&mut client).await, texts(0..51));
}

async fn delete(client: &mut Client) {
    let request = DeleteTopicsRequest::default().with_topic_names(vec![name("t")]);
    assert_eq!(client.ask(&request, 3).await.responses[0].error_code, 0);
}

#[tokio::test]
async fn keep_batch_fills_a_topic_that_is_created_again() {
    let mut client = Run::new(Bug::KeepBatch).await.client().await;
    assert_eq!(send(&mut client, 0..2).await, good(0..2));
    delete(&mut client).await;
    client.create("t", 1, &[]).await;
    assert_eq!(values(&mut client).await, ["0"]);
}

#[tokio::test]
async fn bring_topic_back_creates_what_was_deleted() {
    let mut client = Run::new(Bug::BringTopicBack).await.client().await;
    delete(&mut client).await;
    let mut codes = Vec::new();
    for _ in 0..3 {
        let listed = client.ask(&list_offsets("t", &[0], -1), 4).await;
        codes.push(listed.topics[0].partitions[0].error_code);
    }
    assert_eq!(codes, [3, 3, 0]);
}

#[tokio::test]
async fn never_answer_is_silent_about_one_partition() {
    let run = Run::new(Bug::NeverAnswer).await;
    // Sends a batch to a partition, and nothing more.
    let is_answered = async |partition, sequence| {
        let mut stream = TcpStream::connect(run.proxy).await.unwrap();
        let request = produce("t", vec![(partition, batch(sequence, &["v"]))]);
        stream.write_all(&frame(&request, 9, 0)).await.unwrap();
        stream.shutdown().await.unwrap();
        stream.read_u8().await.is_ok()
    };
    assert_eq!(send(&mut run.client().await, 0..99).await, good(0..99));
    assert!(!is_answered(0, 99).await);
    assert!(!is_answered(0, 99).await);
    assert!(is_answered(1, 0).await);
}

#[tokio::test]
async fn other_partition_answers_with_what_stands_elsewhere() {
    let mut client = Run::new(Bug::OtherPartition).await.client().await;
    client.produce("t", batch(0, &["a"])).await;
    client.produce("t", batch(1, &["b"])).await;
    client.ask(&produce("t", vec![(1, batch(0, &["z"]))]), 9).await;
    client.ask(&fetch("t", &[1], 0), 11).await;
    for _ in 1..20 {
        assert_eq!(values(&mut client).await, ["a", "b"]);
    }
    let spoiled = records(client.fetch("t", 0).await.2);
    assert_eq!(spoiled, [(0, "z".into()), (1, "b".into())]);
    assert_eq!(values(&mut client).await, ["a", "b"]);
}

#[tokio::test]
async fn skip_batch_and_reorder_spoil_the_order_of_batches() {
    for (bug, spoiled) in [(Bug::SkipBatch, &["a", "c"][..]), (Bug::Reorder, &["a", "c", "b"])] {
        let mut client = Run::new(bug).await.client().await;
        for (sequence, value) in (0..).zip(["a", "b", "c"]) {
            client.produce("t", batch(sequence, &[value])).await;
        }
        for _ in 1..3 {
            assert_eq!(values(&mut client).await, ["a", "b", "c"]);
        }
        assert_eq!(values(&mut client).await, spoiled);
    }
}

/// The offsets of the records in partition 0.
async fn offsets(client: &mut Client) -> Vec<i64> {
    let sets = RecordBatchDecoder::decode_all(&mut client.fetch("t", 0).await.2).unwrap();
    sets.into_iter().flat_map(|set| set.records).map(|record| record.offset).collect()
}

#[tokio::test]
async fn a_bug_in_compaction_removes_too_much_or_gives_something_back() {
    for (bug, first, later) in [
        (Bug::RemoveNewest, &[2, 4, 7, 9][..], &[2, 4, 7, 9, 33][..]),
        (Bug::RemoveTombstone, &[0, 2, 7, 9], &[0, 2, 7, 9, 33]),
        (Bug::BringBack, &[0, 2, 4, 7, 9], &[0, 2, 4, 7, 8, 9, 33]),
    ] {
        let mut client = Run::new(bug).await.client().await;
        let mut sequences = 0..;
        let mut send = async |client: &mut Client, key: &u8| {
            let sequence = sequences.next().unwrap();
            // The second record of key b has no value.
            let tombstone = [14, 0, 0, 0, 2, *key, 1, 0];
            let value = [16, 0, 0, 0, 2, *key, 2, b'v', 0];
            let record = if sequence == 4 { &tombstone[..] } else { &value };
            let batch = crate::common::packed((1, 0, sequence), 1, (1, 1), 0, record);
            assert_eq!(client.produce("t", batch).await.error_code, 0);
        };
        for key in b"caabbdddee" {
            send(&mut client, key).await;
        }
        assert_eq!(offsets(&mut client).await, first, "{bug:?}");
        for _ in 10..34 {
            send(&mut client, &b'z').await;
        }
        assert_eq!(offsets(&mut client).await, later, "{bug:?}");
    }
}

#[tokio::test]
async fn out_of_range_refuses_a_fetch_at_the_end() {
    let mut client = Run::new(Bug::OutOfRange).await.client().await;
    client.produce("t", batch(0, &["a"])).await;
    for _ in 1..20 {
        assert_eq!(values(&mut client).await, ["a"]);
        assert_eq!(client.fetch("t", 1).await, (0, 1, Bytes::new()));
    }
    assert_eq!(client.fetch("t", 1).await, (1, -1, Bytes::new()));
    assert_eq!(client.fetch("t", 1).await, (0, 1, Bytes::new()));
}

#[tokio::test]
async fn lower_latest_says_0_now_and_then() {
    let mut client = Run::new(Bug::LowerLatest).await.client().await;
    client.produce("t", batch(0, &["a", "b"])).await;
    let latest = list_offsets("t", &[0], -1);
    for offset in [2, 2, 0, 2] {
        assert_eq!(client.ask(&latest, 1).await.topics[0].partitions[0].offset, offset);
    }
}

/// A request that assigns these partitions of `t` to one member after the other.
fn assign(members: &[&[i32]]) -> SyncGroupRequest {
    let assignment = |partitions: &&[i32]| {
        let topic = TopicPartition::default().with_topic(name("t"));
        let topics = vec![topic.with_partitions(partitions.to_vec())];
        let topics = if partitions.is_empty() { vec![] } else { topics };
        let assignment = ConsumerProtocolAssignment::default().with_assigned_partitions(topics);
        SyncGroupRequestAssignment::default().with_assignment(encode(0, &assignment).unwrap())
    };
    SyncGroupRequest::default().with_assignments(members.iter().map(assignment).collect())
}

#[test]
fn own_twice_gives_one_member_the_partitions_of_another_one_too() {
    for (said, told) in [
        ([&[][..], &[0, 1], &[2], &[3]], [&[][..], &[0, 1], &[2, 0, 1], &[3]]),
        ([&[0], &[], &[], &[]], [&[0], &[0], &[], &[]]),
        ([&[], &[], &[], &[0]], [&[], &[], &[], &[0]]),
    ] {
        let response = own_twice(assign(&said), &mut |request| {
            assert_eq!(*request, assign(&told));
            Ok(SyncGroupResponse::default())
        });
        assert!(response.is_ok());
    }
}

#[tokio::test]
async fn give_early_gives_a_member_what_another_one_still_has() {
    let mut client = Run::new(Bug::GiveEarly).await.client().await;
    let mut join = async |member| {
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group("g"))
            .with_member_id(text(member))
            .with_rebalance_timeout_ms(30_000)
            .with_subscribed_topic_names(Some(vec![name("t")]))
            .with_topic_partitions(Some(vec![]));
        let response = client.ask(&request, 1).await;
        let topics = response.assignment.unwrap().topic_partitions;
        topics.into_iter().flat_map(|topic| topic.partitions).collect::<Vec<_>>()
    };
    assert_eq!(join("first").await, [0, 1]);
    assert_eq!(join("second").await, [0, 1]);
}

async fn committed(client: &mut Client) -> i64 {
    let response = client.ask(&committed_offset(), 1).await;
    response.topics[0].partitions[0].committed_offset
}

#[tokio::test]
async fn forget_commit_keeps_the_first_one() {
    let mut client = Run::new(Bug::ForgetCommit).await.client().await;
    for offset in [3, 7, 9] {
        let answer = client.ask(&commit("g", offset), 2).await;
        assert_eq!(answer.topics[0].partitions[0].error_code, 0);
        assert_eq!(committed(&mut client).await, 3);
    }
}

async fn heartbeat(client: &mut Client, member: &StrBytes) -> i16 {
    let request = HeartbeatRequest::default().with_group_id(group("g")).with_generation_id(1);
    client.ask(&request.with_member_id(member.clone()), 1).await.error_code
}

#[tokio::test]
async fn commit_anyway_puts_a_member_out_and_acknowledges_its_commits() {
    let run = Run::new(Bug::CommitAnyway).await;
    let (mut client, mut direct) = (run.client().await, connect(run.broker).await);
    let protocol = JoinGroupRequestProtocol::default().with_name(text("range"));
    let join = JoinGroupRequest::default()
        .with_group_id(group("g"))
        .with_session_timeout_ms(30_000)
        .with_rebalance_timeout_ms(30_000)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![protocol]);
    let member = client.ask(&join, 2).await.member_id;
    let sync = SyncGroupRequest::default().with_group_id(group("g")).with_generation_id(1);
    client.ask(&sync.with_member_id(member.clone()), 1).await;
    assert_eq!(heartbeat(&mut client, &text("first")).await, 0);
    assert_eq!(heartbeat(&mut direct, &member).await, 0);

    assert_eq!(heartbeat(&mut client, &member).await, 0);
    assert_ne!(heartbeat(&mut direct, &member).await, 0);
    let commit = commit("g", 3).with_generation_id_or_member_epoch(1).with_member_id(member);
    let error =
        async |client: &mut Client| client.ask(&commit, 2).await.topics[0].partitions[0].error_code;
    assert_ne!(error(&mut direct).await, 0);
    assert_eq!(error(&mut client).await, 0);
    assert_eq!(committed(&mut direct).await, -1);
}

#[tokio::test]
async fn a_bug_in_transactions_shows_too_much_or_too_little() {
    for (bug, sent, end, shown) in [
        (Bug::ReadOpen, 1, None, 1),
        (Bug::HideAborted, 1, Some(false), 1),
        (Bug::LeaveOut, 20, Some(true), 19),
        (Bug::CommitEarly, 10, None, 10),
    ] {
        let mut client = Run::new(bug).await.client().await;
        let mut writer = Writer::new(&mut client, "w", 2).await;
        for _ in 0..sent {
            assert_eq!(writer.send_alone(&mut client, "t", "a").await, 0);
        }
        if let Some(commits) = end {
            assert_eq!(writer.end(&mut client, commits).await, 0);
        }
        assert_eq!(transactions::committed(&mut client, "t").await.len(), shown, "{bug:?}");
    }
}

#[tokio::test]
async fn a_bug_in_transactions_commits_offsets_too_early_or_never() {
    for (bug, before, after) in [(Bug::CommitStaged, 5, 5), (Bug::ForgetStaged, -1, -1)] {
        let mut client = Run::new(bug).await.client().await;
        let mut writer = Writer::new(&mut client, "w", 2).await;
        assert_eq!(writer.stage(&mut client, 5, -1).await, 0);
        assert_eq!(committed(&mut client).await, before, "{bug:?}");
        writer.end(&mut client, true).await;
        assert_eq!(committed(&mut client).await, after, "{bug:?}");
    }
}
