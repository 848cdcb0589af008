//! The state that the broker holds during an attack. The first topic, group and transaction are by
//! far the largest. Requests that could destroy the fixture name spare ones instead.

use std::collections::HashSet;

use bytes::{BufMut, Bytes};
use futures_util::future::join_all;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, CreateTopicsRequest, DeleteTopicsRequest,
    JoinGroupRequest, ListGroupsRequest, MetadataRequest, OffsetCommitRequest, ProducerId,
    SyncGroupRequest, TransactionalId,
};
use uuid::Uuid;

use super::batches::{bombs, crowded_batch, plain_batch};
use crate::common::{
    Client, NON_IDEMPOTENT, ProducerFields, group_id, init_producer_id_request, metadata_request,
    str_bytes, topic_name,
};

/// The name of the well-behaved client's topic and group, which no generated request names.
pub(super) const BYSTANDER: &str = "bystander";

/// The longest session timeout, which the fixture's members need because they send no heartbeats.
const SESSION_TIMEOUT_MS: i32 = 1_800_000;

/// Topic configs that make Produce and the cleaner do more work. The first topic has none.
const CONFIGS: [&[(&str, &str)]; 4] = [
    &[],
    &[("compression.type", "uncompressed")],
    &[("compression.type", "zstd")],
    &[("cleanup.policy", "compact")],
];

/// The topics that accept the largest batch. In an uncompressed topic, bombs would fill the disk.
const TOPICS_WITH_LARGEST_BATCH: [usize; 2] = [2, 3];

/// More than the size of a batch of one record, apart from that record's value, in bytes.
const BATCH_OVERHEAD_BYTES: usize = 100;

/// The size of a fixture.
#[derive(Clone, Copy)]
pub(super) struct Scale {
    pub(super) groups: usize,
    /// A fifth of them are in the first topic, and the others in topics of 100.
    pub(super) partitions: usize,
    /// The size of a large batch, and of the first group's member metadata.
    pub(super) large_bytes: usize,
    /// The size of the largest batch that some topics accept, compressed or not.
    pub(super) max_batch_bytes: usize,
}

pub(super) struct Topic {
    pub(super) name: String,
    pub(super) id: Uuid,
    pub(super) partitions: usize,
}

/// A classic group with one member.
pub(super) struct Group {
    pub(super) id: String,
    pub(super) member_id: String,
    pub(super) generation: i32,
}

pub(super) struct Transaction {
    pub(super) id: String,
    pub(super) producer_id: i64,
    pub(super) epoch: i16,
}

pub(super) struct Fixture {
    pub(super) topics: Vec<Topic>,
    pub(super) groups: Vec<Group>,
    pub(super) transactions: Vec<Transaction>,
    pub(super) spare_topics: Vec<Topic>,
    /// Every other one still waits for its assignment.
    pub(super) spare_groups: Vec<Group>,
    pub(super) spare_transactions: Vec<Transaction>,
    pub(super) small_batch: Bytes,
    pub(super) large_batches: Vec<Bytes>,
    pub(super) bombs: Vec<Bytes>,
}

impl Fixture {
    pub(super) async fn create(scale: Scale, connect: impl AsyncFn() -> Client) -> Self {
        let Scale { groups, partitions, large_bytes, max_batch_bytes } = scale;
        let client = &mut connect().await;
        let topic = |name, partitions| Topic { name, id: Uuid::nil(), partitions };
        let mut topics = vec![topic("t0".into(), partitions / 5)];
        topics.extend((1..=partitions * 4 / 500).map(|n| topic(format!("t{n}"), 100)));
        let max_message_bytes = max_batch_bytes.to_string();
        for (n, topic) in topics.iter().enumerate() {
            let mut configs = CONFIGS.get(n).copied().unwrap_or_default().to_vec();
            if TOPICS_WITH_LARGEST_BATCH.contains(&n) {
                configs.push(("max.message.bytes", &max_message_bytes));
            }
            client.create_topic(&topic.name, topic.partitions.try_into().unwrap(), &configs).await;
        }
        look_up_ids(client, &mut topics).await.unwrap();
        let spare_topics = (0..10).map(|n| topic(format!("spare{n}"), partitions / 250));
        let max_value_bytes = max_batch_bytes - BATCH_OVERHEAD_BYTES;
        let bomb_sizes = [1, 4, 15, 100].map(|factor| large_bytes * factor);
        let mut fixture = Self {
            groups: create_groups("g", groups, &topics, large_bytes, &connect).await,
            spare_groups: create_groups("spare", groups.div_ceil(25), &topics, 0, &connect).await,
            topics,
            transactions: Vec::new(),
            spare_topics: spare_topics.collect(),
            spare_transactions: Vec::new(),
            small_batch: plain_batch(NON_IDEMPOTENT, 10),
            large_batches: vec![
                plain_batch(NON_IDEMPOTENT, large_bytes / 16),
                plain_batch(NON_IDEMPOTENT, large_bytes),
                crowded_batch((large_bytes / 10).try_into().unwrap()),
                plain_batch(NON_IDEMPOTENT, max_value_bytes),
            ],
            bombs: bomb_sizes.into_iter().chain([max_value_bytes]).flat_map(bombs).collect(),
        };
        fixture.write_records(client).await;
        fixture.open_transactions(client).await;
        fixture.restore_spare_topics(client).await.unwrap();
        fixture.restore_spare_transaction(client).await.unwrap();
        fixture
    }

    /// Writes a batch to each partition of the first topic. Its first partition also gets large
    /// batches, and batches from many producers.
    async fn write_records(&self, client: &mut Client) {
        let partitions = 0..i32::try_from(self.topics[0].partitions).unwrap();
        let batches: Vec<_> = partitions.map(|index| (index, self.small_batch.clone())).collect();
        for batches in batches.chunks(500) {
            let produced = client.produce_batches("t0", batches.to_vec()).await;
            assert!(produced.responses[0].partition_responses.iter().all(|p| p.error_code == 0));
        }
        for _ in 0..20 {
            assert_eq!(client.produce("t0", self.large_batches[1].clone()).await.error_code, 0);
        }
        for _ in 0..100 {
            let producer = ProducerFields::first_epoch(client.init_producer_id().await, 0);
            assert_eq!(client.produce("t0", plain_batch(producer, 10)).await.error_code, 0);
        }
    }

    async fn open_transactions(&mut self, client: &mut Client) {
        for n in 0..self.groups.len().div_ceil(50) {
            let transaction = init_transaction(client, format!("x{n}")).await.unwrap();
            let count = if n == 0 { self.topics[0].partitions.min(1_000) } else { 1 };
            let topic = AddPartitionsToTxnTopic::default()
                .with_name(topic_name("t0"))
                .with_partitions((0..).take(count).collect());
            let request = AddPartitionsToTxnRequest::default()
                .with_v3_and_below_transactional_id(TransactionalId(str_bytes(&transaction.id)))
                .with_v3_and_below_producer_id(ProducerId(transaction.producer_id))
                .with_v3_and_below_producer_epoch(transaction.epoch)
                .with_v3_and_below_topics(vec![topic]);
            let added = client.call(&request, 3).await.results_by_topic_v3_and_below;
            assert_eq!(added[0].results_by_partition[0].partition_error_code, 0);
            self.transactions.push(transaction);
        }
    }

    /// Recreates the spare topics that were deleted. Returns `None` if the connection is closed.
    pub(super) async fn restore_spare_topics(&mut self, client: &mut Client) -> Option<()> {
        let topics = self.spare_topics.iter().map(|topic| {
            CreatableTopic::default()
                .with_name(topic_name(&topic.name))
                .with_num_partitions(topic.partitions.try_into().unwrap())
                .with_replication_factor(-1)
        });
        let request = CreateTopicsRequest::default().with_topics(topics.collect());
        let created = client.try_call(&request, 7).await?.topics;
        for (topic, created) in self.spare_topics.iter_mut().zip(created) {
            if created.error_code == 0 {
                topic.id = created.topic_id;
            }
        }
        Some(())
    }

    /// Starts a new spare transaction. Returns `None` if the broker refuses.
    pub(super) async fn restore_spare_transaction(&mut self, client: &mut Client) -> Option<()> {
        let transaction = init_transaction(client, "spare".into()).await?;
        let request = AddOffsetsToTxnRequest::default()
            .with_transactional_id(TransactionalId(str_bytes(&transaction.id)))
            .with_producer_id(ProducerId(transaction.producer_id))
            .with_producer_epoch(transaction.epoch)
            .with_group_id(group_id("spare0"));
        self.spare_transactions = vec![transaction];
        client.try_call(&request, 3).await.map(drop)
    }

    /// Deletes the spare topics and those that the attack has created, so that it can create more.
    /// Returns `None` if the connection is closed.
    pub(super) async fn delete_other_topics(&self, client: &mut Client) -> Option<()> {
        let kept: HashSet<_> = self.topics.iter().map(|topic| topic.name.as_str()).collect();
        let listed = client.try_call(&MetadataRequest::default().with_topics(None), 1).await?;
        let names = listed.topics.into_iter().filter_map(|topic| topic.name);
        let names: Vec<_> = names
            .filter(|name| name.as_str() != BYSTANDER && !kept.contains(name.as_str()))
            .collect();
        for names in names.chunks(1_000) {
            client
                .try_call(&DeleteTopicsRequest::default().with_topic_names(names.into()), 5)
                .await?;
        }
        Some(())
    }

    /// Returns whether the broker still has the fixture's topics, and its groups their members.
    pub(super) async fn is_intact(&mut self, client: &mut Client) -> Option<bool> {
        let request = ListGroupsRequest::default().with_states_filter(vec![str_bytes("Stable")]);
        let listed = client.try_call(&request, 4).await?.groups;
        let groups = listed.iter().filter(|group| group.group_id.starts_with('g')).count();
        look_up_ids(client, &mut self.topics).await?;
        Some(groups == self.groups.len() && self.topics.iter().all(|topic| !topic.id.is_nil()))
    }
}

async fn look_up_ids(client: &mut Client, topics: &mut [Topic]) -> Option<()> {
    for topic in topics {
        let request = metadata_request(&topic.name, false);
        topic.id = client.try_call(&request, 12).await?.topics[0].topic_id;
    }
    Some(())
}

async fn init_transaction(client: &mut Client, id: String) -> Option<Transaction> {
    let request = init_producer_id_request(&id).with_transaction_timeout_ms(900_000);
    let response =
        client.try_call(&request, 4).await.filter(|response| response.error_code == 0)?;
    Some(Transaction { id, producer_id: response.producer_id.0, epoch: response.producer_epoch })
}

/// Creates groups with a member and five offsets each, on many connections because each first
/// rebalance waits for more members.
async fn create_groups(
    prefix: &str,
    count: usize,
    topics: &[Topic],
    large_bytes: usize,
    connect: &impl AsyncFn() -> Client,
) -> Vec<Group> {
    let numbers: Vec<_> = (0..count).collect();
    let create_some = async |numbers: &[usize]| {
        let client = &mut connect().await;
        let mut groups = Vec::new();
        for &n in numbers {
            let topic = &topics[n % topics.len()..][..1];
            let (user_data_bytes, offsets) =
                if n == 0 { (large_bytes, topic[0].partitions) } else { (0, 5) };
            let subscription = subscription(topic, user_data_bytes);
            let group = join(client, format!("{prefix}{n}"), subscription).await;
            if prefix != "spare" || n % 2 == 0 {
                sync(client, &group).await;
                for first in (0..offsets).step_by(1_000) {
                    let partitions = first..offsets.min(first + 1_000);
                    let request = commit_request(&group, &topic[0].name, partitions, 1);
                    let committed = client.call(&request, 8).await;
                    assert_eq!(committed.topics[0].partitions[0].error_code, 0, "{}", group.id);
                }
            }
            groups.push(group);
        }
        groups
    };
    let groups = join_all(numbers.chunks(count.div_ceil(500)).map(create_some)).await;
    groups.into_iter().flatten().collect()
}

/// Encodes a consumer's subscription, in version 0.
pub(super) fn subscription(topics: &[Topic], user_data_bytes: usize) -> Vec<u8> {
    let mut out = vec![0, 0];
    out.put_u32(topics.len().try_into().unwrap());
    for topic in topics {
        out.put_u16(topic.name.len().try_into().unwrap());
        out.put_slice(topic.name.as_bytes());
    }
    out.put_u32(user_data_bytes.try_into().unwrap());
    out.put_bytes(0, user_data_bytes);
    out
}

pub(super) async fn join(client: &mut Client, id: String, subscription: Vec<u8>) -> Group {
    let protocol = JoinGroupRequestProtocol::default()
        .with_name(str_bytes("range"))
        .with_metadata(subscription.into());
    let request = JoinGroupRequest::default()
        .with_group_id(group_id(&id))
        .with_session_timeout_ms(SESSION_TIMEOUT_MS)
        .with_rebalance_timeout_ms(SESSION_TIMEOUT_MS)
        .with_protocol_type(str_bytes("consumer"))
        .with_protocols(vec![protocol]);
    let joined = client.call(&request, 3).await;
    assert_eq!(joined.error_code, 0, "{id}");
    Group { id, member_id: joined.member_id.to_string(), generation: joined.generation_id }
}

pub(super) async fn sync(client: &mut Client, group: &Group) {
    let assignment = SyncGroupRequestAssignment::default()
        .with_member_id(str_bytes(&group.member_id))
        .with_assignment(subscription(&[], 0).into());
    let request = SyncGroupRequest::default()
        .with_group_id(group_id(&group.id))
        .with_generation_id(group.generation)
        .with_member_id(str_bytes(&group.member_id))
        .with_assignments(vec![assignment]);
    assert_eq!(client.call(&request, 3).await.error_code, 0, "{}", group.id);
}

pub(super) fn commit_request(
    group: &Group,
    topic: &str,
    partitions: std::ops::Range<usize>,
    offset: i64,
) -> OffsetCommitRequest {
    let partitions = partitions.map(|index| {
        OffsetCommitRequestPartition::default()
            .with_partition_index(index.try_into().unwrap())
            .with_committed_offset(offset)
    });
    let topic = OffsetCommitRequestTopic::default()
        .with_name(topic_name(topic))
        .with_partitions(partitions.collect());
    OffsetCommitRequest::default()
        .with_group_id(group_id(&group.id))
        .with_generation_id_or_member_epoch(group.generation)
        .with_member_id(str_bytes(&group.member_id))
        .with_topics(vec![topic])
}
