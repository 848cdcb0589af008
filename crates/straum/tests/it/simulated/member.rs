//! A member of a consumer group. It finds its coordinator, joins, and sends heartbeats and commits. What it sees must fit to what the
//! other members of its group saw.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, FindCoordinatorRequest, HeartbeatRequest, JoinGroupRequest,
    JoinGroupResponse, OffsetCommitRequest, OffsetFetchRequest, SyncGroupRequest,
};
use kafka_protocol::protocol::{Request, StrBytes};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::{History, Network};
use crate::common::{Client, group, name, text};

/// The number of partitions of the topic `t`, which all groups consume.
pub(super) const PARTITIONS: i32 = 4;

/// The time between two heartbeats of a member.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The time after which a member asks another broker.
const PATIENCE: Duration = Duration::from_secs(15);

#[derive(Clone, Copy)]
pub(crate) enum Protocol {
    /// The members share out the partitions.
    Classic,
    /// The coordinator does (KIP-848).
    Consumer,
}

impl Protocol {
    /// The protocol of a group: half of them have each.
    pub(crate) fn of(group: usize) -> Self {
        if group.is_multiple_of(2) { Self::Classic } else { Self::Consumer }
    }
}

/// The history of a group, as its members saw it.
#[derive(Debug, Default)]
pub(super) struct GroupHistory {
    /// The owner of each partition in each generation.
    owners: BTreeMap<(i32, i32), StrBytes>,
    /// The acknowledged commits with the latest generation and offset, by partition.
    committed: BTreeMap<i32, (i32, i64)>,
    pub(super) generation: i32,
    pub(super) commits: u64,
    heard: Option<Instant>,
    /// The longest time without an answer that was no error.
    pub(super) silence: Duration,
}

impl GroupHistory {
    fn own(&mut self, generation: i32, partition: i32, member: &StrBytes) {
        self.generation = self.generation.max(generation);
        let owner = self.owners.entry((generation, partition)).or_insert_with(|| member.clone());
        assert_eq!(owner, member, "two own partition {partition} in generation {generation}");
    }

    /// The members that own something in the latest generation.
    pub(super) fn owners(&self) -> BTreeSet<StrBytes> {
        let latest = self.owners.range((self.generation, 0)..);
        latest.map(|(_, owner)| owner.clone()).collect()
    }

    pub(super) fn forget_silence(&mut self) {
        self.silence = Duration::ZERO;
    }

    fn hear(&mut self) {
        let now = Instant::now();
        let heard = self.heard.replace(now).unwrap_or(now);
        self.silence = self.silence.max(now - heard);
    }
}

/// A client that asks the coordinator of a group, wherever that is.
pub(super) struct Coordinator {
    network: Network,
    group: String,
    client: Option<Client>,
    /// The port of the client's broker.
    pub(super) port: u16,
}

impl Coordinator {
    /// The coordinator of a group or a transactional id.
    pub(super) fn new(network: Network, group: &str) -> Self {
        Self { network, group: group.into(), client: None, port: 0 }
    }

    /// The answer of the coordinator. This asks until there is one.
    pub(super) async fn ask<Q: Request>(
        &mut self,
        request: &Q,
        version: i16,
        error: fn(&Q::Response) -> i16,
    ) -> Q::Response {
        loop {
            if let Some(client) = &mut self.client
                && let Ok(Some(answer)) = timeout(PATIENCE, client.try_ask(request, version)).await
                && !is_elsewhere(error(&answer))
            {
                return answer;
            }
            sleep(Duration::from_millis(100)).await;
            self.client = self.find().await;
        }
    }

    async fn find(&mut self) -> Option<Client> {
        let brokers: Vec<_> = self.network.lock().unwrap().values().map(Arc::clone).collect();
        let broker = &brokers.get(fastrand::usize(..brokers.len().max(1)))?;
        let request = FindCoordinatorRequest::default().with_key(text(&self.group));
        let mut client = Client::new(broker);
        let found = timeout(PATIENCE, client.try_ask(&request, 3)).await.ok()??;
        self.port = u16::try_from(found.port).ok()?;
        let found = self.network.lock().unwrap().get(&self.port).cloned();
        found.map(|broker| Client::new(&broker))
    }
}

fn is_elsewhere(error: i16) -> bool {
    use ResponseError::{CoordinatorNotAvailable, NotCoordinator};
    [NotCoordinator, CoordinatorNotAvailable].iter().any(|it| it.code() == error)
}

struct Member {
    coordinator: Coordinator,
    history: History,
    group: String,
    id: StrBytes,
    generation: i32,
    /// The next offset to commit, by partition.
    owned: BTreeMap<i32, i64>,
}

/// Takes part in a group for ever.
pub(super) async fn work(network: Network, history: History, group: String, protocol: Protocol) {
    let coordinator = Coordinator::new(network, &group);
    let (id, owned) = (StrBytes::default(), BTreeMap::new());
    let mut member = Member { coordinator, history, group, id, generation: 0, owned };
    match protocol {
        Protocol::Classic => loop {
            let is_known = member.consume_as_assigned_by_members().await;
            if !is_known {
                member.id = StrBytes::default();
            }
        },
        Protocol::Consumer => loop {
            member.consume_as_assigned_by_coordinator().await;
        },
    }
}

impl Member {
    /// Takes part in one generation. Returns whether the coordinator still knows this member.
    async fn consume_as_assigned_by_members(&mut self) -> bool {
        let protocol = JoinGroupRequestProtocol::default().with_name(text("p"));
        let join = JoinGroupRequest::default()
            .with_group_id(group(&self.group))
            .with_session_timeout_ms(45_000)
            .with_rebalance_timeout_ms(10_000)
            .with_member_id(self.id.clone())
            .with_protocol_type(text("test"))
            .with_protocols(vec![protocol]);
        let joined = self.coordinator.ask(&join, 5, |it| it.error_code).await;
        if joined.error_code != 0 {
            self.id = joined.member_id;
            return joined.error_code == ResponseError::MemberIdRequired.code();
        }
        (self.id, self.generation) = (joined.member_id.clone(), joined.generation_id);
        let sync = SyncGroupRequest::default()
            .with_group_id(group(&self.group))
            .with_generation_id(self.generation)
            .with_member_id(self.id.clone())
            .with_assignments(assignments(&joined));
        let synced = self.coordinator.ask(&sync, 3, |it| it.error_code).await;
        if synced.error_code == 0 {
            self.own(synced.assignment.iter().map(|partition| i32::from(*partition))).await;
        }
        let mut error = synced.error_code;
        while error == 0 {
            self.commit().await;
            sleep(HEARTBEAT_INTERVAL).await;
            let heartbeat = HeartbeatRequest::default()
                .with_group_id(group(&self.group))
                .with_generation_id(self.generation)
                .with_member_id(self.id.clone());
            error = self.coordinator.ask(&heartbeat, 3, |it| it.error_code).await.error_code;
            self.hear(error);
        }
        self.owned.clear();
        error != ResponseError::UnknownMemberId.code()
    }

    /// Takes part until the coordinator no longer knows this member.
    async fn consume_as_assigned_by_coordinator(&mut self) {
        self.id = text(&Uuid::new_v4().to_string());
        (self.generation, self.owned) = (0, BTreeMap::new());
        let mut topic_id = Uuid::nil();
        loop {
            let heartbeat = ConsumerGroupHeartbeatRequest::default()
                .with_group_id(group(&self.group))
                .with_member_id(self.id.clone())
                .with_member_epoch(self.generation)
                .with_rebalance_timeout_ms(10_000)
                .with_subscribed_topic_names(Some(vec![name("t")]))
                .with_topic_partitions(Some(self.owned_of(topic_id)));
            let told = self.coordinator.ask(&heartbeat, 1, |it| it.error_code).await;
            self.hear(told.error_code);
            if told.error_code != 0 {
                return;
            }
            self.generation = told.member_epoch;
            let assigned = told.assignment.map(|assigned| assigned.topic_partitions);
            let assigned = assigned.map(|topics| {
                topic_id = topics.first().map_or(topic_id, |topic| topic.topic_id);
                topics.into_iter().flat_map(|topic| topic.partitions).collect()
            });
            let assigned: Vec<i32> = assigned.unwrap_or_else(|| self.partitions());
            self.own(assigned.into_iter()).await;
            self.commit().await;
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    fn partitions(&self) -> Vec<i32> {
        self.owned.keys().copied().collect()
    }

    fn owned_of(&self, topic_id: Uuid) -> Vec<TopicPartitions> {
        if self.owned.is_empty() {
            return Vec::new();
        }
        let topic = TopicPartitions::default().with_topic_id(topic_id);
        vec![topic.with_partitions(self.partitions())]
    }

    fn hear(&self, error: i16) {
        if error == 0 {
            self.history.lock().unwrap().entry(self.group.clone()).or_default().hear();
        }
    }

    /// Gives up all other partitions, and goes on in new ones behind what was committed.
    async fn own(&mut self, partitions: impl Iterator<Item = i32>) {
        let partitions: BTreeSet<_> = partitions.collect();
        self.owned.retain(|partition, _| partitions.contains(partition));
        let new = partitions.iter().copied().filter(|it| !self.owned.contains_key(it));
        let new: Vec<_> = new.collect();
        let known = {
            let mut history = self.history.lock().unwrap();
            let history = history.entry(self.group.clone()).or_default();
            for partition in partitions {
                history.own(self.generation, partition, &self.id);
            }
            history.committed.clone()
        };
        if new.is_empty() {
            return;
        }
        let topic = OffsetFetchRequestTopic::default().with_name(name("t"));
        let topics = vec![topic.with_partition_indexes(new)];
        let fetch = OffsetFetchRequest::default().with_group_id(group(&self.group));
        let fetch = fetch.with_topics(Some(topics));
        let mut fetched = self.coordinator.ask(&fetch, 7, |it| it.error_code).await;
        for found in fetched.topics.remove(0).partitions {
            let by = found.metadata.unwrap_or_default();
            let committed = (by.parse().unwrap_or(0), found.committed_offset);
            let known = known.get(&found.partition_index).copied().unwrap_or((0, -1));
            assert!(committed.0 >= known.0, "{committed:?} is committed, and was {known:?}");
            assert!(committed.1 >= known.1, "{committed:?} is committed, and was {known:?}");
            self.owned.insert(found.partition_index, found.committed_offset + 1);
        }
    }

    async fn commit(&mut self) {
        let generation = text(&self.generation.to_string());
        let partitions = self.owned.iter().map(|(partition, offset)| {
            OffsetCommitRequestPartition::default()
                .with_partition_index(*partition)
                .with_committed_offset(*offset)
                .with_committed_metadata(Some(generation.clone()))
        });
        let topic = OffsetCommitRequestTopic::default().with_name(name("t"));
        let topic = topic.with_partitions(partitions.collect());
        let commit = OffsetCommitRequest::default()
            .with_group_id(group(&self.group))
            .with_member_id(self.id.clone())
            .with_generation_id_or_member_epoch(self.generation)
            .with_topics(vec![topic]);
        let error = |partitions: &kafka_protocol::messages::OffsetCommitResponse| {
            partitions.topics[0].partitions.first().map_or(0, |partition| partition.error_code)
        };
        if self.owned.is_empty() || error(&self.coordinator.ask(&commit, 9, error).await) != 0 {
            return; // The next heartbeat says what is wrong.
        }
        let mut history = self.history.lock().unwrap();
        let history = history.entry(self.group.clone()).or_default();
        history.commits += 1;
        for (partition, offset) in &mut self.owned {
            let latest = history.committed.entry(*partition).or_default();
            *latest = (*latest).max((self.generation, *offset));
            *offset += 1;
        }
    }
}

/// The shares that the leader gives to all members: the numbers of their partitions.
fn assignments(joined: &JoinGroupResponse) -> Vec<SyncGroupRequestAssignment> {
    let count = i32::try_from(joined.members.len()).unwrap();
    let share = |number: i32| {
        let partitions = (0..PARTITIONS).filter(|partition| partition % count == number);
        partitions.map(|partition| u8::try_from(partition).unwrap()).collect::<Bytes>()
    };
    let members = (0..).zip(&joined.members).map(|(number, member)| {
        SyncGroupRequestAssignment::default()
            .with_member_id(member.member_id.clone())
            .with_assignment(share(number))
    });
    members.collect()
}
