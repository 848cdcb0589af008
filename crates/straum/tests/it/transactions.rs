//! Transactions as clients see them, in both versions of the protocol: with one epoch for all of them, and with a new epoch for each
//! (KIP-890). Many of these stories went wrong in other brokers.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::error::ResponseError::{self, *};
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, ApiVersionsRequest,
    ConsumerGroupHeartbeatRequest, EndTxnRequest, InitProducerIdRequest, ProducerId,
    TransactionalId, TxnOffsetCommitRequest,
};
use straum::api::server::Server;
use straum::transactions::abort_timed_out;
use straum_engine::{Now, Outcome};

use crate::common::{
    ANYONE, Client, OnDisk, batch, batches, commit, committed_offset, fetch, group, list_offsets,
    name, open, packed, produce, server, text, unpacked,
};
use crate::compaction::{COMPACTED, compact_after};
use crate::process::SmallDisk;

const TRANSACTIONAL: i16 = 0x10;

/// A producer with a transactional id.
pub(crate) struct Writer {
    pub(crate) id: &'static str,
    /// The version of the protocol: 1 or 2.
    pub(crate) version: u8,
    pub(crate) producer: (i64, i16),
    /// The number of records that it has sent to the topic in this epoch.
    pub(crate) sent: i32,
}

impl Writer {
    pub(crate) async fn new(client: &mut Client, id: &'static str, version: u8) -> Self {
        let mut writer = Self { id, version, producer: (-1, -1), sent: 0 };
        assert_eq!(writer.initialize(client).await, 0);
        writer
    }

    fn id(&self) -> TransactionalId {
        TransactionalId(text(self.id))
    }

    /// Asks for the next epoch of this producer, or for one if it has none.
    pub(crate) async fn initialize(&mut self, client: &mut Client) -> i16 {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(self.id()))
            .with_transaction_timeout_ms(60_000)
            .with_producer_id(ProducerId(self.producer.0))
            .with_producer_epoch(self.producer.1);
        let answer = client.ask(&request, 5).await;
        if answer.error_code == 0 {
            (self.producer, self.sent) = ((*answer.producer_id, answer.producer_epoch), 0);
        }
        answer.error_code
    }

    pub(crate) async fn join(&self, client: &mut Client, topic: &str) -> i16 {
        let topic = AddPartitionsToTxnTopic::default().with_name(name(topic));
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(self.id())
            .with_v3_and_below_producer_id(ProducerId(self.producer.0))
            .with_v3_and_below_producer_epoch(self.producer.1)
            .with_v3_and_below_topics(vec![topic.with_partitions(vec![0])]);
        let answer = client.ask(&request, 3).await;
        answer.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
    }

    /// Sends a record, without announcing the partition. Its key is the part of its value before a colon.
    pub(crate) async fn send_alone(
        &mut self,
        client: &mut Client,
        topic: &str,
        value: &str,
    ) -> i16 {
        let (times, body) = unpacked(&[(1, value.split(':').next(), value)]);
        let sender = (self.producer.0, self.producer.1, self.sent);
        let batch = packed(sender, 1, times, TRANSACTIONAL, &body);
        let request = produce(topic, vec![(0, batch)]).with_transactional_id(Some(self.id()));
        let version = if self.version == 1 { 10 } else { 12 };
        let answer = client.ask(&request, version).await;
        let code = answer.responses[0].partition_responses[0].error_code;
        self.sent += i32::from(code == 0);
        code
    }

    async fn send(&mut self, client: &mut Client, topic: &str, value: &str) {
        if self.version == 1 {
            assert_eq!(self.join(client, topic).await, 0);
        }
        assert_eq!(self.send_alone(client, topic, value).await, 0);
    }

    fn end_request(&self, commits: bool) -> EndTxnRequest {
        EndTxnRequest::default()
            .with_transactional_id(self.id())
            .with_producer_id(ProducerId(self.producer.0))
            .with_producer_epoch(self.producer.1)
            .with_committed(commits)
    }

    pub(crate) async fn end(&mut self, client: &mut Client, commits: bool) -> i16 {
        let version = if self.version == 1 { 4 } else { 5 };
        let mut answer = client.ask(&self.end_request(commits), version).await;
        while is(answer.error_code, ConcurrentTransactions) {
            answer = client.ask(&self.end_request(commits), version).await;
        }
        if self.version == 2 && answer.error_code == 0 {
            (self.producer, self.sent) = ((*answer.producer_id, answer.producer_epoch), 0);
        }
        answer.error_code
    }

    /// Stages an offset of the topic `t` for the group `g`.
    pub(crate) async fn stage(&self, client: &mut Client, offset: i64, generation: i32) -> i16 {
        self.stage_as(client, offset, "", generation).await
    }

    /// Does the same as a member of the group.
    async fn stage_as(&self, client: &mut Client, offset: i64, member: &str, epoch: i32) -> i16 {
        if self.version == 1 {
            let request = AddOffsetsToTxnRequest::default()
                .with_transactional_id(self.id())
                .with_producer_id(ProducerId(self.producer.0))
                .with_producer_epoch(self.producer.1)
                .with_group_id(group("g"));
            let joined = client.ask(&request, 4).await.error_code;
            if joined != 0 {
                return joined;
            }
        }
        let partition = TxnOffsetCommitRequestPartition::default().with_committed_offset(offset);
        let topic = TxnOffsetCommitRequestTopic::default().with_name(name("t"));
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(self.id())
            .with_group_id(group("g"))
            .with_producer_id(ProducerId(self.producer.0))
            .with_producer_epoch(self.producer.1)
            .with_generation_id(epoch)
            .with_member_id(text(member))
            .with_topics(vec![topic.with_partitions(vec![partition])]);
        let answer = client.ask(&request, if self.version == 1 { 4 } else { 5 }).await;
        answer.topics[0].partitions[0].error_code
    }
}

async fn read(client: &mut Client, topic: &str, isolation: i8, from: i64) -> PartitionData {
    let request = fetch(topic, &[0], from).with_isolation_level(isolation);
    client.ask(&request, 11).await.responses.remove(0).partitions.remove(0)
}

/// The values that a `read_committed` consumer shows, which leaves out aborted transactions as Kafka's does.
pub(crate) async fn committed(client: &mut Client, topic: &str) -> Vec<String> {
    let (mut values, mut next) = (Vec::new(), 0);
    loop {
        let found = read(client, topic, 1, next).await;
        if next == found.last_stable_offset {
            return values;
        }
        let mut aborted = found.aborted_transactions.unwrap_or_default();
        let mut left_out = Vec::new();
        for batch in batches(&found.records.unwrap_or_default()) {
            let long = |at: usize| i64::from_be_bytes(batch[at..at + 8].try_into().unwrap());
            let (offset, producer) = (long(0), long(43));
            let begun = aborted.extract_if(.., |it| it.first_offset <= offset);
            left_out.extend(begun.map(|it| *it.producer_id));
            let attributes = i16::from_be_bytes(batch[21..23].try_into().unwrap());
            if attributes & 0x20 != 0 {
                left_out.retain(|id| *id != producer);
            } else if !left_out.contains(&producer) || attributes & TRANSACTIONAL == 0 {
                let records = crate::common::records_of(batch).into_iter();
                values.extend(records.map(|it| it.1.2.unwrap()));
            }
            next = offset + 1 + i64::from(i32::from_be_bytes(batch[23..27].try_into().unwrap()));
        }
    }
}

/// The end of a topic for `read_committed` consumers, and for others.
async fn ends(client: &mut Client, topic: &str) -> (i64, i64) {
    let mut found = [0; 2];
    for (isolation, found) in [1, 0].into_iter().zip(&mut found) {
        let request = list_offsets(topic, &[0], -1).with_isolation_level(isolation);
        *found = client.ask(&request, 7).await.topics[0].partitions[0].offset;
    }
    found.into()
}

pub(crate) fn is(code: i16, error: ResponseError) -> bool {
    code == error.code()
}

#[tokio::test]
async fn consumers_get_what_was_committed_and_nothing_before_that() {
    for version in [1, 2] {
        let mut broker = OnDisk::new();
        let client = &mut broker.client;
        client.create("t", 1, &[]).await;
        client.create("u", 1, &[]).await;
        let mut writer = Writer::new(client, "a", version).await;
        writer.send(client, "t", "aborted").await;
        assert_eq!(ends(client, "t").await, (0, 1));
        for time in [0, -3] {
            let request = list_offsets("t", &[0], time).with_isolation_level(1);
            let found = client.ask(&request, 7).await;
            assert_eq!(found.topics[0].partitions[0].offset, -1, "it is not committed yet");
        }
        assert_eq!(writer.end(client, false).await, 0);
        writer.send(client, "t", "1").await;
        if version == 1 {
            writer.sent = 0; // Each partition has a sequence of its own.
        }
        writer.sent = 0;
        writer.send(client, "u", "2").await;
        client.produce("t", batch(ANYONE, &[(1, None, "of another producer")])).await;
        assert_eq!(committed(client, "t").await, [""; 0]);
        assert_eq!(ends(client, "t").await, (2, 4));
        broker.restart().await;
        let client = &mut broker.client;
        assert_eq!(ends(client, "t").await, (2, 4), "it is still open");
        assert_eq!(writer.end(client, true).await, 0);
        assert_eq!(committed(client, "t").await, ["1", "of another producer"]);
        assert_eq!(committed(client, "u").await, ["2"]);
        assert_eq!(ends(client, "t").await, (5, 5), "the last one is a control record");
        broker.restart().await;
        assert_eq!(committed(&mut broker.client, "t").await, ["1", "of another producer"]);
        let all = read(&mut broker.client, "t", 0, 0).await;
        assert_eq!(
            all.aborted_transactions.unwrap_or_default(),
            [],
            "some clients would drop these"
        );
        assert_eq!(batches(&all.records.unwrap()).count(), 5);
    }
}

#[tokio::test]
async fn an_end_whose_answer_was_lost_is_sent_again_and_has_the_same_result() {
    for (version, commits) in [(1, true), (1, false), (2, true), (2, false)] {
        let mut client = Client::new(&server());
        client.create("t", 1, &[]).await;
        let mut writer = Writer::new(&mut client, "a", version).await;
        writer.send(&mut client, "t", "1").await;
        let request = writer.end_request(commits);
        let api_version = if version == 1 { 4 } else { 5 };
        let first = client.ask(&request, api_version).await;
        assert_eq!(first.error_code, 0);
        assert_eq!(client.ask(&request, api_version).await, first);
        let other = request.with_committed(!commits);
        assert!(is(client.ask(&other, api_version).await.error_code, InvalidTxnState));
    }
}

#[tokio::test]
async fn whoever_comes_back_after_another_took_its_id_is_fenced_and_disturbs_nothing() {
    for version in [1, 2] {
        let mut client = Client::new(&server());
        client.create("t", 1, &[]).await;
        let mut old = Writer::new(&mut client, "a", version).await;
        old.send(&mut client, "t", "old").await;
        let mut new = Writer::new(&mut client, "a", version).await;
        assert_eq!(ends(&mut client, "t").await, (2, 2), "the open transaction was aborted");
        new.send(&mut client, "t", "new").await;
        assert!(is(old.send_alone(&mut client, "t", "late").await, InvalidProducerEpoch));
        assert!(is(old.end(&mut client, false).await, ProducerFenced));
        assert!(is(old.initialize(&mut client).await, ProducerFenced));
        assert_eq!(new.end(&mut client, true).await, 0);
        assert_eq!(committed(&mut client, "t").await, ["new"]);
    }
}

/// The client has given up waiting, and goes on with a new connection.
#[tokio::test]
async fn a_commit_that_was_held_up_on_an_old_connection_does_not_commit_the_next_transaction() {
    let server = server();
    let (mut old, mut new) = (Client::new(&server), Client::new(&server));
    old.create("t", 1, &[]).await;
    let mut writer = Writer::new(&mut old, "a", 1).await;
    writer.send(&mut old, "t", "1").await;
    assert_eq!(writer.end(&mut new, true).await, 0);
    writer.send(&mut new, "t", "2").await;
    let late = old.ask(&writer.end_request(true), 4).await;
    assert!(is(late.error_code, ConcurrentTransactions));
    assert_eq!(writer.end(&mut new, false).await, 0);
    assert_eq!(committed(&mut new, "t").await, ["1"]);
    writer.send(&mut new, "t", "3").await;
    assert_eq!(writer.end(&mut new, true).await, 0, "and it goes on");
}

#[tokio::test]
async fn a_record_that_comes_after_the_end_of_its_transaction_is_refused() {
    let mut client = Client::new(&server());
    client.create("t", 1, &[]).await;
    let mut old = Writer::new(&mut client, "a", 1).await;
    old.send(&mut client, "t", "1").await;
    assert_eq!(old.end(&mut client, true).await, 0);
    assert!(is(old.send_alone(&mut client, "t", "late").await, InvalidTxnState));
    let mut new = Writer::new(&mut client, "b", 2).await;
    new.send(&mut client, "t", "2").await;
    let producer = new.producer;
    assert_eq!(new.end(&mut client, true).await, 0);
    let next = std::mem::replace(&mut new.producer, producer);
    assert!(is(new.send_alone(&mut client, "t", "late").await, InvalidProducerEpoch));
    assert_ne!(next, producer);
    assert_eq!(ends(&mut client, "t").await, (4, 4));
}

/// Proposes at once the aborts of the transactions that will have timed out after `passed_ms`.
pub(crate) fn abort_after(
    server: &Server,
    passed_ms: u64,
) -> impl Future<Output = Vec<Outcome>> + use<> {
    let proposed = server.broker.propose_with(move |broker| {
        let now = broker.now();
        let (since, later) =
            (Now { time_ms: 0, ..now }, Now { time_ms: now.time_ms + passed_ms, ..now });
        (abort_timed_out(broker.engine(), later, |_| Some(since)), ())
    });
    async { proposed.await.unwrap().1.unwrap() }
}

#[tokio::test]
async fn a_transaction_that_takes_too_long_is_aborted_and_its_producer_is_told() {
    for version in [1, 2] {
        let server = server();
        let mut client = Client::new(&server);
        client.create("t", 1, &[]).await;
        let mut writer = Writer::new(&mut client, "a", version).await;
        writer.send(&mut client, "t", "1").await;
        assert_eq!(writer.stage(&mut client, 5, -1).await, 0);
        let stable_offset = committed_offset().with_require_stable(true);
        let found = client.ask(&stable_offset, 7).await.topics[0].partitions[0].error_code;
        assert!(is(found, UnstableOffsetCommit));
        abort_after(&server, 59_000).await;
        assert_eq!(ends(&mut client, "t").await, (0, 1));
        abort_after(&server, 60_000).await;
        assert_eq!(ends(&mut client, "t").await, (2, 2));
        let found = client.ask(&stable_offset, 7).await.topics[0].partitions[0].error_code;
        assert_eq!(found, 0, "the group goes on, though the program comes back under another id");
        assert!(is(writer.send_alone(&mut client, "t", "2").await, InvalidProducerEpoch));
        if version == 2 {
            assert_eq!(writer.end(&mut client, false).await, 0, "it goes on");
        } else {
            assert!(is(writer.end(&mut client, false).await, ProducerFenced));
            assert_eq!(writer.initialize(&mut client).await, 0, "it goes on");
        }
        writer.send(&mut client, "t", "3").await;
        assert_eq!(writer.end(&mut client, true).await, 0);
        assert_eq!(committed(&mut client, "t").await, ["3"]);
    }
}

#[tokio::test]
async fn offsets_are_committed_with_their_transaction_or_not_at_all() {
    for version in [1, 2] {
        let mut client = Client::new(&server());
        client.create("t", 1, &[]).await;
        client.ask(&commit("g", 3), 9).await;
        let mut writer = Writer::new(&mut client, "a", version).await;
        let offset = async |client: &mut Client, is_stable| {
            let request = committed_offset().with_require_stable(is_stable);
            let found = client.ask(&request, 7).await;
            let partition = &found.topics[0].partitions[0];
            (partition.error_code, partition.committed_offset)
        };
        assert_eq!(writer.stage(&mut client, 5, -1).await, 0);
        assert_eq!(offset(&mut client, true).await, (UnstableOffsetCommit.code(), -1));
        assert_eq!(offset(&mut client, false).await, (0, 3));
        assert_eq!(writer.end(&mut client, false).await, 0);
        assert_eq!(offset(&mut client, true).await, (0, 3));
        assert_eq!(writer.stage(&mut client, 7, -1).await, 0);
        assert_eq!(writer.end(&mut client, true).await, 0);
        assert_eq!(offset(&mut client, true).await, (0, 7));
        assert!(
            is(writer.stage(&mut client, 8, 4).await, IllegalGeneration),
            "a group has no members"
        );
    }
}

#[tokio::test]
async fn a_fetch_that_waits_behind_an_open_transaction_is_woken_by_its_end() {
    let server = server();
    let mut client = Client::new(&server);
    client.create("t", 1, &[]).await;
    let mut writer = Writer::new(&mut client, "a", 2).await;
    writer.send(&mut client, "t", &"x".repeat(10_000)).await;
    let mut consumer = Client::new(&server);
    let waiting = tokio::spawn(async move {
        let request = fetch("t", &[0], 0).with_isolation_level(1);
        let request = request.with_min_bytes(10_000).with_max_wait_ms(60_000);
        consumer.ask(&request, 11).await.responses[0].partitions[0].last_stable_offset
    });
    while server.broker.read(|broker| broker.delayed_fetches().is_empty()).await.unwrap() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(writer.end(&mut client, true).await, 0);
    assert_eq!(waiting.await.unwrap(), 2);
}

#[tokio::test]
async fn bad_requests_of_transactions_are_refused_as_kafka_does() {
    let mut client = Client::new(&server());
    client.create("t", 1, &[]).await;
    let initialize = InitProducerIdRequest::default().with_transaction_timeout_ms(60_000);
    let with_id = initialize.clone().with_transactional_id(Some(TransactionalId(text("a"))));
    let empty = initialize.with_transactional_id(Some(TransactionalId(text(""))));
    for (request, error) in [
        (empty, InvalidRequest),
        (with_id.clone().with_producer_id(ProducerId(5)), InvalidRequest),
        (with_id.clone().with_transaction_timeout_ms(0), InvalidTransactionTimeout),
        (with_id.with_transaction_timeout_ms(900_001), InvalidTransactionTimeout),
    ] {
        assert!(is(client.ask(&request, 5).await.error_code, error), "{request:?}");
    }
    let mut nobody = Writer { id: "a", version: 1, producer: (7, 0), sent: 0 };
    assert!(is(nobody.join(&mut client, "t").await, InvalidProducerIdMapping));
    assert!(is(nobody.end(&mut client, true).await, InvalidProducerIdMapping));
    assert!(is(nobody.send_alone(&mut client, "t", "1").await, InvalidProducerIdMapping));
    let mut writer = Writer::new(&mut client, "a", 1).await;
    assert!(is(writer.join(&mut client, "unknown").await, UnknownTopicOrPartition));
    assert!(is(writer.end(&mut client, true).await, InvalidTxnState));
    assert!(is(writer.send_alone(&mut client, "t", "1").await, InvalidTxnState));
    let (times, body) = unpacked(&[(1, None, "1")]);
    let plain = packed((writer.producer.0, 0, 0), 1, times, 0, &body);
    assert!(is(client.produce("t", plain).await.error_code, InvalidTxnState));
    let batch = packed((writer.producer.0, 0, 0), 1, times, TRANSACTIONAL, &body);
    let refused = client.produce("t", batch).await.error_code;
    assert!(is(refused, TransactionalIdAuthorizationFailed));
    let control: Bytes = packed((writer.producer.0, 0, 0), 1, times, 0x30, &body);
    assert!(is(client.produce("t", control).await.error_code, InvalidRecord));
}

/// The last value of each key that consumers get.
async fn last_values(client: &mut Client) -> BTreeMap<String, String> {
    let values = committed(client, "t").await.into_iter();
    values.map(|value| (value.split(':').next().unwrap().to_owned(), value)).collect()
}

#[tokio::test]
async fn compaction_keeps_the_last_committed_value_of_each_key_and_brings_back_no_aborted_one() {
    for seed in 0..3 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut broker = OnDisk::with_segments(4 * 1024);
        broker.client.create("t", 1, &COMPACTED).await;
        let mut writers = Vec::new();
        for (id, version) in [("a", 2), ("b", 2), ("c", 1)] {
            writers.push(Writer::new(&mut broker.client, id, version).await);
        }
        let mut aborted = Vec::new();
        let mut written = vec![Vec::new(); 3];
        for number in 0..100 {
            let index = random.usize(..3);
            let (writer, written) = (&mut writers[index], &mut written[index]);
            match random.u8(..10) {
                0..6 => {
                    let value = format!("{}:{number}", random.u8(..4));
                    writer.send(&mut broker.client, "t", &value).await;
                    written.push(value);
                }
                6..9 if !written.is_empty() => {
                    let commits = random.bool();
                    assert_eq!(writer.end(&mut broker.client, commits).await, 0);
                    let ended = std::mem::take(written);
                    aborted.extend(ended.into_iter().filter(|_| !commits));
                }
                _ => {
                    let before = last_values(&mut broker.client).await;
                    compact_after(&broker, 10).await;
                    assert_eq!(last_values(&mut broker.client).await, before, "seed {seed}");
                }
            }
            let values = committed(&mut broker.client, "t").await;
            assert!(!values.iter().any(|value| aborted.contains(value)), "seed {seed}: {values:?}");
        }
    }
}

#[tokio::test]
async fn a_member_that_leaves_its_group_amid_a_transaction_still_commits_and_stages_no_more() {
    let mut client = Client::new(&server());
    client.create("t", 1, &[]).await;
    let member = |epoch| {
        ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group("g"))
            .with_member_id(text("m"))
            .with_member_epoch(epoch)
            .with_rebalance_timeout_ms(10_000)
            .with_topic_partitions(Some(Vec::new()))
            .with_subscribed_topic_names(Some(vec![name("t")]))
    };
    let epoch = client.ask(&member(0), 1).await.member_epoch;
    let mut writer = Writer::new(&mut client, "a", 2).await;
    assert_eq!(writer.stage_as(&mut client, 5, "m", epoch).await, 0);
    assert_eq!(client.ask(&member(-1), 1).await.error_code, 0);
    assert!(is(writer.stage_as(&mut client, 6, "m", epoch).await, UnknownMemberId));
    assert_eq!(writer.end(&mut client, true).await, 0);
    let found = client.ask(&committed_offset().with_require_stable(true), 7).await;
    assert_eq!(found.topics[0].partitions[0].committed_offset, 5);
}

#[tokio::test]
async fn clients_are_told_of_transactions_in_a_way_that_all_of_them_understand() {
    let mut client = Client::new(&server());
    let request = ApiVersionsRequest::default().with_client_software_name(text("test"));
    for version in [3, 4] {
        let answer = client.ask(&request, version).await;
        let finalized = &answer.finalized_features[0];
        assert_eq!((&*finalized.name, finalized.max_version_level), ("transaction.version", 2));
        assert!(answer.finalized_features_epoch >= 0, "else Java thinks that nothing is known");
        let supported = answer.supported_features.len();
        assert_eq!(supported, usize::from(version > 3), "Java 3.3 to 3.7 would not connect");
    }
}

#[tokio::test]
async fn on_a_full_disk_a_client_asks_for_the_end_of_its_transaction_until_there_is_room() {
    let Some(disk) = SmallDisk::mount(150) else {
        println!("skipped: nothing may be mounted here");
        return;
    };
    let (server, ended) = open(disk.0.path(), 32 * 1024 * 1024);
    let mut client = Client::new(&server);
    client.create("t", 1, &[]).await;
    let mut writer = Writer::new(&mut client, "a", 2).await;
    writer.send(&mut client, "t", "1").await;
    for size in [1_000_000, 30_000, 1_000, 1] {
        let record = batch(ANYONE, &[(1, None, &"x".repeat(size))]);
        while client.produce("full", record.clone()).await.error_code == 0 {}
    }
    assert!(is(writer.end(&mut client, true).await, CoordinatorNotAvailable));
    assert_eq!(committed(&mut client, "t").await, [""; 0]);
    disk.grow(400);
    assert_eq!(writer.end(&mut client, true).await, 0);
    assert_eq!(committed(&mut client, "t").await, ["1"]);
    drop(client);
    server.stop().await;
    drop(server);
    ended.await.unwrap().unwrap(); // Nothing is open any more where the disk is mounted.
}
