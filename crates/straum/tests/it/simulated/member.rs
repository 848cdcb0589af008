//! A simulated consumer group member. It finds its coordinator, joins, heartbeats and commits
//! offsets, and asserts that its observations are consistent with those of the other members.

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

use super::{BrokersByPort, GroupHistories};
use crate::common::{Client, group_id, str_bytes, topic_name};

/// The partition count of topic `t`, which all groups consume.
pub(super) const PARTITIONS: i32 = 4;

/// The interval between a member's heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The time after which a member abandons a request and looks up its coordinator again.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Copy)]
pub(crate) enum RebalanceProtocol {
    /// The group leader assigns the partitions.
    Classic,
    /// The coordinator assigns the partitions (KIP-848).
    Consumer,
}

impl RebalanceProtocol {
    /// Returns the protocol for a group index, alternating between the two.
    pub(crate) fn for_group(group: usize) -> Self {
        if group.is_multiple_of(2) { Self::Classic } else { Self::Consumer }
    }
}

/// The history of a group, as its members observed it.
#[derive(Debug, Default)]
pub(super) struct GroupHistory {
    /// The owner of each partition in each generation.
    owners: BTreeMap<(i32, i32), StrBytes>,
    /// The generation and offset of the latest acknowledged commit, by partition.
    committed: BTreeMap<i32, (i32, i64)>,
    pub(super) generation: i32,
    pub(super) commits: u64,
    last_heartbeat_at: Option<Instant>,
    /// The longest gap between successful heartbeats.
    pub(super) max_heartbeat_gap: Duration,
}

impl GroupHistory {
    fn record_owner(&mut self, generation: i32, partition: i32, member: &StrBytes) {
        self.generation = self.generation.max(generation);
        let owner = self.owners.entry((generation, partition)).or_insert_with(|| member.clone());
        assert_eq!(
            owner, member,
            "partition {partition} has two owners in generation {generation}"
        );
    }

    /// Returns the members that own a partition in the latest generation.
    pub(super) fn owners(&self) -> BTreeSet<StrBytes> {
        let latest = self.owners.range((self.generation, 0)..);
        latest.map(|(_, owner)| owner.clone()).collect()
    }

    pub(super) fn reset_heartbeat_gap(&mut self) {
        self.max_heartbeat_gap = Duration::ZERO;
    }

    fn record_heartbeat(&mut self) {
        let now = Instant::now();
        let previous = self.last_heartbeat_at.replace(now).unwrap_or(now);
        self.max_heartbeat_gap = self.max_heartbeat_gap.max(now - previous);
    }
}

/// A client that follows a group's coordinator from broker to broker.
pub(super) struct CoordinatorClient {
    network: BrokersByPort,
    group: String,
    client: Option<Client>,
    /// The port of the broker that the client is connected to.
    pub(super) port: u16,
}

impl CoordinatorClient {
    /// Creates a client for the coordinator of a group or a transactional ID.
    pub(super) fn new(network: BrokersByPort, group: &str) -> Self {
        Self { network, group: group.into(), client: None, port: 0 }
    }

    /// Sends a request to the coordinator, rediscovering it and retrying until it responds.
    pub(super) async fn call<Q: Request>(
        &mut self,
        request: &Q,
        version: i16,
        error_code: fn(&Q::Response) -> i16,
    ) -> Q::Response {
        loop {
            if let Some(client) = &mut self.client
                && let Ok(Some(response)) =
                    timeout(REQUEST_TIMEOUT, client.try_call(request, version)).await
                && !is_coordinator_error(error_code(&response))
            {
                return response;
            }
            sleep(Duration::from_millis(100)).await;
            self.client = self.find_coordinator().await;
        }
    }

    async fn find_coordinator(&mut self) -> Option<Client> {
        let brokers: Vec<_> = self.network.lock().unwrap().values().map(Arc::clone).collect();
        let broker = &brokers.get(fastrand::usize(..brokers.len().max(1)))?;
        let request = FindCoordinatorRequest::default().with_key(str_bytes(&self.group));
        let mut client = Client::new(broker);
        let response = timeout(REQUEST_TIMEOUT, client.try_call(&request, 3)).await.ok()??;
        self.port = u16::try_from(response.port).ok()?;
        let coordinator = self.network.lock().unwrap().get(&self.port).cloned();
        coordinator.map(|broker| Client::new(&broker))
    }
}

fn is_coordinator_error(error: i16) -> bool {
    use ResponseError::{CoordinatorNotAvailable, NotCoordinator};
    [NotCoordinator, CoordinatorNotAvailable].iter().any(|candidate| candidate.code() == error)
}

struct Member {
    coordinator: CoordinatorClient,
    history: GroupHistories,
    group: String,
    id: StrBytes,
    generation: i32,
    /// The next offset to commit, by partition.
    owned: BTreeMap<i32, i64>,
}

/// Runs a group member forever.
pub(super) async fn run_member(
    network: BrokersByPort,
    history: GroupHistories,
    group: String,
    protocol: RebalanceProtocol,
) {
    let coordinator = CoordinatorClient::new(network, &group);
    let id = StrBytes::default();
    let owned = BTreeMap::new();
    let mut member = Member { coordinator, history, group, id, generation: 0, owned };
    match protocol {
        RebalanceProtocol::Classic => loop {
            let is_known = member.run_classic_generation().await;
            if !is_known {
                member.id = StrBytes::default();
            }
        },
        RebalanceProtocol::Consumer => loop {
            member.run_consumer_protocol().await;
        },
    }
}

impl Member {
    /// Participates in one generation with the classic protocol. Returns whether the coordinator
    /// still knows this member.
    async fn run_classic_generation(&mut self) -> bool {
        let protocol = JoinGroupRequestProtocol::default().with_name(str_bytes("p"));
        let join = JoinGroupRequest::default()
            .with_group_id(group_id(&self.group))
            .with_session_timeout_ms(45_000)
            .with_rebalance_timeout_ms(10_000)
            .with_member_id(self.id.clone())
            .with_protocol_type(str_bytes("test"))
            .with_protocols(vec![protocol]);
        let joined = self.coordinator.call(&join, 5, |response| response.error_code).await;
        if joined.error_code != 0 {
            self.id = joined.member_id;
            return joined.error_code == ResponseError::MemberIdRequired.code();
        }
        self.id = joined.member_id.clone();
        self.generation = joined.generation_id;
        let sync = SyncGroupRequest::default()
            .with_group_id(group_id(&self.group))
            .with_generation_id(self.generation)
            .with_member_id(self.id.clone())
            .with_assignments(round_robin_assignments(&joined));
        let synced = self.coordinator.call(&sync, 3, |response| response.error_code).await;
        if synced.error_code == 0 {
            self.apply_assignment(synced.assignment.iter().map(|partition| i32::from(*partition)))
                .await;
        }
        let mut error = synced.error_code;
        while error == 0 {
            self.commit().await;
            sleep(HEARTBEAT_INTERVAL).await;
            let heartbeat = HeartbeatRequest::default()
                .with_group_id(group_id(&self.group))
                .with_generation_id(self.generation)
                .with_member_id(self.id.clone());
            error = self
                .coordinator
                .call(&heartbeat, 3, |response| response.error_code)
                .await
                .error_code;
            self.record_heartbeat(error);
        }
        self.owned.clear();
        error != ResponseError::UnknownMemberId.code()
    }

    /// Participates with the consumer protocol until the coordinator returns an error.
    async fn run_consumer_protocol(&mut self) {
        self.id = str_bytes(&Uuid::new_v4().to_string());
        self.generation = 0;
        self.owned = BTreeMap::new();
        let mut topic_id = Uuid::nil();
        loop {
            let heartbeat = ConsumerGroupHeartbeatRequest::default()
                .with_group_id(group_id(&self.group))
                .with_member_id(self.id.clone())
                .with_member_epoch(self.generation)
                .with_rebalance_timeout_ms(10_000)
                .with_subscribed_topic_names(Some(vec![topic_name("t")]))
                .with_topic_partitions(Some(self.owned_topic_partitions(topic_id)));
            let response =
                self.coordinator.call(&heartbeat, 1, |response| response.error_code).await;
            self.record_heartbeat(response.error_code);
            if response.error_code != 0 {
                return;
            }
            self.generation = response.member_epoch;
            let assigned = response.assignment.map(|assigned| assigned.topic_partitions);
            let assigned = assigned.map(|topics| {
                topic_id = topics.first().map_or(topic_id, |topic| topic.topic_id);
                topics.into_iter().flat_map(|topic| topic.partitions).collect()
            });
            let assigned: Vec<i32> = assigned.unwrap_or_else(|| self.partitions());
            self.apply_assignment(assigned.into_iter()).await;
            self.commit().await;
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    fn partitions(&self) -> Vec<i32> {
        self.owned.keys().copied().collect()
    }

    fn owned_topic_partitions(&self, topic_id: Uuid) -> Vec<TopicPartitions> {
        if self.owned.is_empty() {
            return Vec::new();
        }
        let topic = TopicPartitions::default().with_topic_id(topic_id);
        vec![topic.with_partitions(self.partitions())]
    }

    fn record_heartbeat(&self, error: i16) {
        if error == 0 {
            self.history.lock().unwrap().entry(self.group.clone()).or_default().record_heartbeat();
        }
    }

    /// Applies an assignment: revokes all other partitions, and resumes new ones after their
    /// committed offset.
    async fn apply_assignment(&mut self, partitions: impl Iterator<Item = i32>) {
        let partitions: BTreeSet<_> = partitions.collect();
        self.owned.retain(|partition, _| partitions.contains(partition));
        let new =
            partitions.iter().copied().filter(|partition| !self.owned.contains_key(partition));
        let new: Vec<_> = new.collect();
        let acknowledged = {
            let mut history = self.history.lock().unwrap();
            let history = history.entry(self.group.clone()).or_default();
            for partition in partitions {
                history.record_owner(self.generation, partition, &self.id);
            }
            history.committed.clone()
        };
        if new.is_empty() {
            return;
        }
        let topic = OffsetFetchRequestTopic::default().with_name(topic_name("t"));
        let topics = vec![topic.with_partition_indexes(new)];
        let fetch = OffsetFetchRequest::default().with_group_id(group_id(&self.group));
        let fetch = fetch.with_topics(Some(topics));
        let mut fetched = self.coordinator.call(&fetch, 7, |response| response.error_code).await;
        for partition in fetched.topics.remove(0).partitions {
            let generation = partition.metadata.unwrap_or_default();
            let committed = (generation.parse().unwrap_or(0), partition.committed_offset);
            let previous = acknowledged.get(&partition.partition_index).copied().unwrap_or((0, -1));
            assert!(
                committed.0 >= previous.0,
                "committed offset regressed from {previous:?} to {committed:?}"
            );
            assert!(
                committed.1 >= previous.1,
                "committed offset regressed from {previous:?} to {committed:?}"
            );
            self.owned.insert(partition.partition_index, partition.committed_offset + 1);
        }
    }

    async fn commit(&mut self) {
        let generation = str_bytes(&self.generation.to_string());
        let partitions = self.owned.iter().map(|(partition, offset)| {
            OffsetCommitRequestPartition::default()
                .with_partition_index(*partition)
                .with_committed_offset(*offset)
                .with_committed_metadata(Some(generation.clone()))
        });
        let topic = OffsetCommitRequestTopic::default().with_name(topic_name("t"));
        let topic = topic.with_partitions(partitions.collect());
        let commit = OffsetCommitRequest::default()
            .with_group_id(group_id(&self.group))
            .with_member_id(self.id.clone())
            .with_generation_id_or_member_epoch(self.generation)
            .with_topics(vec![topic]);
        let error_code = |response: &kafka_protocol::messages::OffsetCommitResponse| {
            response.topics[0].partitions.first().map_or(0, |partition| partition.error_code)
        };
        if self.owned.is_empty()
            || error_code(&self.coordinator.call(&commit, 9, error_code).await) != 0
        {
            return; // The next heartbeat reports the error.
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

/// Builds the leader's round-robin assignment, encoded as one byte per partition index.
fn round_robin_assignments(joined: &JoinGroupResponse) -> Vec<SyncGroupRequestAssignment> {
    let count = i32::try_from(joined.members.len()).unwrap();
    let partitions_for = |number: i32| {
        let partitions = (0..PARTITIONS).filter(|partition| partition % count == number);
        partitions.map(|partition| u8::try_from(partition).unwrap()).collect::<Bytes>()
    };
    let members = (0..).zip(&joined.members).map(|(number, member)| {
        SyncGroupRequestAssignment::default()
            .with_member_id(member.member_id.clone())
            .with_assignment(partitions_for(number))
    });
    members.collect()
}
