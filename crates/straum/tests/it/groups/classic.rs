//! Members that share out the partitions themselves, eagerly (they give up all before they join) or cooperatively (KIP-429).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use fastrand::Rng;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_protocol_assignment as assignment;
use kafka_protocol::messages::consumer_protocol_subscription as subscription;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerProtocolAssignment, ConsumerProtocolSubscription, HeartbeatRequest, JoinGroupRequest,
    JoinGroupResponse, SyncGroupRequest, SyncGroupResponse, TopicName,
};
use kafka_protocol::protocol::{Decodable, Encodable, StrBytes};
use straum::groups::{Committer, Pending};
use straum::metadata::image::MetadataImage;
use tokio::sync::oneshot::error::TryRecvError;
use uuid::Uuid;

use super::{Durable, at, client, empty_image, free_instance, seeds, text};

const PARTITIONS: i32 = 7;
const SESSION_MS: u64 = 10_000;
const REBALANCE_MS: u64 = 30_000;
const HEARTBEAT_MS: u64 = 3_000;

/// The next step of a member.
enum Phase {
    Joins,
    WaitsToJoin(Pending<JoinGroupResponse>),
    WaitsToSync(Pending<SyncGroupResponse>),
    Consumes,
}

struct Member {
    id: StrBytes,
    instance: Option<StrBytes>,
    generation: i32,
    phase: Phase,
    owned: BTreeSet<i32>,
    /// The time of its next step.
    next_ms: u64,
    /// The number of responses in a row that say that it is unknown.
    unknown: u32,
}

impl Member {
    fn new(instance: Option<StrBytes>, next_ms: u64) -> Self {
        let (id, owned) = (StrBytes::default(), BTreeSet::new());
        Self { id, instance, generation: -1, phase: Phase::Joins, owned, next_ms, unknown: 0 }
    }
}

fn topic() -> TopicName {
    TopicName(text("a"))
}

/// A message from member to member, as Kafka's clients write it: behind its version.
fn written(message: &impl Encodable, version: i16) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_i16(version);
    message.encode(&mut bytes, version).unwrap();
    bytes.freeze()
}

fn owned(metadata: &Bytes) -> Vec<i32> {
    let read = ConsumerProtocolSubscription::decode(&mut metadata.slice(2..), 1).unwrap();
    read.owned_partitions[0].partitions.clone()
}

/// A member that the leader did not know is assigned nothing.
fn assigned(assignment: &Bytes) -> BTreeSet<i32> {
    if assignment.is_empty() {
        return BTreeSet::new();
    }
    let read = ConsumerProtocolAssignment::decode(&mut assignment.slice(2..), 1).unwrap();
    read.assigned_partitions.into_iter().flat_map(|topic| topic.partitions).collect()
}

/// The answer, if it is there. It must come some time.
fn take<T>(waiting: &mut Pending<T>) -> Option<T> {
    let answer = waiting.try_recv();
    assert_ne!(answer.as_ref().err(), Some(&TryRecvError::Closed), "it is never answered");
    answer.ok()
}

pub(crate) struct World {
    random: Rng,
    pub(crate) broker: Durable,
    pub(crate) topics: Arc<MetadataImage>,
    members: Vec<Member>,
    is_cooperative: bool,
    version: i16,
    now_ms: u64,
    /// The owner of each partition in each generation.
    owners: BTreeMap<(i32, i32), StrBytes>,
    generation: i32,
    /// There are no members of the other protocol, which change the generation, too.
    pub(crate) is_alone: bool,
}

impl World {
    pub(crate) fn new(seed: u64, random: &mut Rng) -> Self {
        Self {
            random: random.fork(),
            broker: Durable::new(seed),
            topics: empty_image(),
            members: Vec::new(),
            is_cooperative: random.bool(),
            version: if random.bool() { 9 } else { 3 },
            now_ms: 0,
            owners: BTreeMap::new(),
            generation: 0,
            is_alone: true,
        }
    }

    fn join(&mut self, at_member: usize) {
        let member = &mut self.members[at_member];
        if !self.is_cooperative {
            member.owned.clear();
        }
        let owned = member.owned.iter().copied().collect();
        let owned =
            subscription::TopicPartition::default().with_topic(topic()).with_partitions(owned);
        let subscription =
            ConsumerProtocolSubscription::default().with_owned_partitions(vec![owned]);
        let metadata = written(&subscription, 1);
        let protocol =
            JoinGroupRequestProtocol::default().with_name(text("p")).with_metadata(metadata);
        let request = JoinGroupRequest::default()
            .with_group_id(self.broker.id.clone())
            .with_session_timeout_ms(i32::try_from(SESSION_MS).unwrap())
            .with_rebalance_timeout_ms(i32::try_from(REBALANCE_MS).unwrap())
            .with_member_id(member.id.clone())
            .with_group_instance_id(member.instance.clone())
            .with_protocol_type(text("consumer"))
            .with_protocols(vec![protocol]);
        match self.broker.groups.join(
            &request,
            self.version,
            client(),
            &self.topics,
            at(self.now_ms),
        ) {
            Ok(joined) => member.phase = Phase::WaitsToJoin(joined),
            Err(error) => self.fail(at_member, error),
        }
    }

    /// Reacts to an error, as a client does.
    fn fail(&mut self, at_member: usize, error: ResponseError) {
        let member = &mut self.members[at_member];
        member.phase = Phase::Joins;
        member.unknown += u32::from(error == ResponseError::UnknownMemberId);
        assert!(member.unknown < 3, "a member that nobody knows gets in");
        if error != ResponseError::RebalanceInProgress {
            // No two members have the same instance here, so nobody is fenced.
            let lost = [ResponseError::UnknownMemberId, ResponseError::IllegalGeneration];
            assert!(lost.contains(&error), "{error:?}");
            member.owned.clear();
            member.id = StrBytes::default();
        }
    }

    fn joined(&mut self, at_member: usize, joined: &JoinGroupResponse) {
        let member = &mut self.members[at_member];
        if joined.error_code == ResponseError::MemberIdRequired.code() {
            member.id = joined.member_id.clone();
            member.phase = Phase::Joins;
            return;
        }
        if let Some(error) = ResponseError::try_from_code(joined.error_code) {
            return self.fail(at_member, error);
        }
        member.id = joined.member_id.clone();
        let before = std::mem::replace(&mut member.generation, joined.generation_id);
        self.generation = self.generation.max(joined.generation_id);
        if (0..joined.generation_id).contains(&before) {
            // A commit from a moment ago may arrive only now.
            let late = self.commit(at_member, before);
            assert!(late.is_err(), "a commit of generation {before} lands in {}", self.generation);
        }
        let assignments = if joined.leader == joined.member_id && !joined.skip_assignment {
            Self::assign(joined)
        } else {
            Vec::new()
        };
        let member = &mut self.members[at_member];
        let request = SyncGroupRequest::default()
            .with_group_id(self.broker.id.clone())
            .with_generation_id(member.generation)
            .with_member_id(member.id.clone())
            .with_group_instance_id(member.instance.clone())
            .with_assignments(assignments);
        match self.broker.groups.sync(&request, &self.topics, at(self.now_ms)) {
            Ok(synced) => member.phase = Phase::WaitsToSync(synced),
            Err(error) => self.fail(at_member, error),
        }
    }

    /// The assignment of a leader: an equal share for each member. A partition that another member still owns is left out.
    fn assign(joined: &JoinGroupResponse) -> Vec<SyncGroupRequestAssignment> {
        let share = |at_member: usize| {
            let count = i32::try_from(joined.members.len()).unwrap();
            let is_own = |partition: &i32| usize::try_from(*partition % count) == Ok(at_member);
            let is_free = |partition: &i32| {
                let others =
                    joined.members.iter().enumerate().filter(|(other, _)| *other != at_member);
                others.into_iter().all(|(_, other)| !owned(&other.metadata).contains(partition))
            };
            let partitions = (0..PARTITIONS).filter(is_own).filter(is_free).collect();
            let assigned = assignment::TopicPartition::default().with_topic(topic());
            let assigned = vec![assigned.with_partitions(partitions)];
            written(&ConsumerProtocolAssignment::default().with_assigned_partitions(assigned), 1)
        };
        let members = joined.members.iter().enumerate().map(|(at_member, member)| {
            SyncGroupRequestAssignment::default()
                .with_member_id(member.member_id.clone())
                .with_assignment(share(at_member))
        });
        members.collect()
    }

    fn synced(&mut self, at_member: usize, synced: &SyncGroupResponse) {
        if let Some(error) = ResponseError::try_from_code(synced.error_code) {
            return self.fail(at_member, error);
        }
        let member = &mut self.members[at_member];
        let assigned = assigned(&synced.assignment);
        for partition in &assigned {
            let owner =
                self.owners.entry((member.generation, *partition)).or_insert(member.id.clone());
            let is_same_instance = member.instance.is_some(); // Another life of it, with another id.
            assert!(
                *owner == member.id || is_same_instance,
                "two members own a partition in one generation"
            );
        }
        let has_lost = !member.owned.is_subset(&assigned);
        member.owned = assigned;
        member.unknown = 0;
        // A member that lost a partition joins again, so that the next owner can get it.
        member.phase = if has_lost { Phase::Joins } else { Phase::Consumes };
    }

    fn commit(&mut self, at_member: usize, generation: i32) -> Result<(), ResponseError> {
        let member = &self.members[at_member];
        let by =
            Committer { member_id: &member.id, instance_id: member.instance.as_ref(), generation };
        self.broker.groups.check_commit(
            &self.broker.id.clone(),
            &by,
            (Uuid::nil(), 0),
            at(self.now_ms),
        )
    }

    fn heartbeat(&mut self, at_member: usize) -> Result<(), ResponseError> {
        let member = &self.members[at_member];
        let request = HeartbeatRequest::default()
            .with_group_id(self.broker.id.clone())
            .with_generation_id(member.generation)
            .with_member_id(member.id.clone())
            .with_group_instance_id(member.instance.clone());
        self.broker.groups.heartbeat(&request, &self.topics, at(self.now_ms))
    }

    fn wait(&mut self, at_member: usize, phase: Phase) {
        self.members[at_member].phase = phase;
        self.members[at_member].next_ms = self.now_ms + self.random.u64(10..2_000);
    }

    /// Lets a member take its next step.
    fn act(&mut self, at_member: usize) {
        let phase = std::mem::replace(&mut self.members[at_member].phase, Phase::Joins);
        match phase {
            Phase::Joins => self.join(at_member),
            Phase::WaitsToJoin(mut joined) => match take(&mut joined) {
                Some(joined) => self.joined(at_member, &joined),
                None => self.wait(at_member, Phase::WaitsToJoin(joined)),
            },
            Phase::WaitsToSync(mut synced) => match take(&mut synced) {
                Some(synced) => self.synced(at_member, &synced),
                None => self.wait(at_member, Phase::WaitsToSync(synced)),
            },
            Phase::Consumes => {
                self.members[at_member].phase = Phase::Consumes;
                self.members[at_member].next_ms = self.now_ms + HEARTBEAT_MS;
                let generation = self.members[at_member].generation;
                let committed = self.commit(at_member, generation);
                let is_current = !self.is_alone || generation == self.generation;
                assert!(committed.is_err() || is_current);
                let told = committed.and_then(|()| self.heartbeat(at_member));
                if let Err(error) = told {
                    self.fail(at_member, error);
                }
            }
        }
    }

    /// Runs the simulation until a time.
    pub(crate) fn run(&mut self, until_ms: u64) {
        while self.now_ms < until_ms {
            let next_ms = self.members.iter().map(|member| member.next_ms).min();
            let next_ms = next_ms.unwrap_or(until_ms).min(until_ms);
            self.now_ms = self.broker.tick(&self.topics, self.now_ms, next_ms);
            for at_member in 0..self.members.len() {
                if self.members[at_member].next_ms <= self.now_ms {
                    let thinks_ms = if self.random.bool() { 1 } else { 300 };
                    self.members[at_member].next_ms = self.now_ms + thinks_ms;
                    self.act(at_member);
                    self.broker.save();
                }
            }
        }
    }

    /// Lets something happen to a random member, or restarts the broker.
    pub(crate) fn disturb(&mut self) {
        let random = &mut self.random;
        if random.u8(0..8) == 0 {
            self.broker.restart(self.now_ms);
            for member in &mut self.members {
                member.unknown = 0;
                if let Phase::WaitsToJoin(_) | Phase::WaitsToSync(_) = member.phase {
                    member.phase = Phase::Joins; // Nobody answers any more.
                }
            }
            return;
        }
        let soon = self.now_ms + random.u64(0..500);
        let is_full = self.members.len() >= 6;
        if self.members.is_empty() || (!is_full && random.u8(0..3) == 0) {
            let taken = self.members.iter().filter_map(|member| member.instance.as_ref());
            let instance = Some(free_instance("i", taken)).filter(|_| random.u8(0..3) == 0);
            self.members.push(Member::new(instance, soon));
            return;
        }
        let chosen = random.usize(0..self.members.len());
        match random.u8(0..4) {
            0 => {
                let Member { id, instance, .. } = self.members.swap_remove(chosen);
                self.broker
                    .groups
                    .leave(
                        &self.broker.id.clone(),
                        &id,
                        instance.as_ref(),
                        &self.topics,
                        at(self.now_ms),
                    )
                    .ok();
            }
            // The member dies: for good, or it comes back at once, without its memory.
            1 => _ = self.members.swap_remove(chosen),
            2 => {
                let instance = self.members[chosen].instance.clone();
                self.members[chosen] = Member::new(instance, soon);
            }
            // The member is halted, perhaps for longer than its session, and then goes on.
            _ => {
                self.members[chosen].next_ms = self.now_ms + random.u64(0..3 * SESSION_MS);
                self.members[chosen].unknown = 0;
            }
        }
    }

    /// The partitions that members own when no rebalance goes on. All are of one generation, and no partition has two owners.
    pub(crate) fn check_quiet(&self) -> BTreeSet<i32> {
        let mut owned = BTreeSet::new();
        for member in &self.members {
            assert!(matches!(member.phase, Phase::Consumes), "a member does not come to rest");
            assert_eq!(member.generation, self.generation);
            assert!(member.owned.iter().all(|partition| owned.insert(*partition)));
        }
        owned
    }
}

fn live(seed: u64) {
    let mut random = Rng::with_seed(seed);
    let mut world = World::new(seed, &mut random);
    for _ in 0..3 {
        for _ in 0..random.usize(1..12) {
            world.disturb();
            let pause_ms = if random.bool() { 100 } else { 2 * SESSION_MS };
            world.run(world.now_ms + random.u64(0..pause_ms));
        }
        world.run(world.now_ms + 4 * (SESSION_MS + REBALANCE_MS));
        let owned = world.check_quiet();
        assert!(world.members.is_empty() || owned.len() == 7, "{owned:?}");
    }
}

#[test]
fn members_that_share_out_partitions_never_share_one() {
    for seed in seeds() {
        let lived = std::panic::catch_unwind(|| live(seed));
        assert!(lived.is_ok(), "seed {seed}");
    }
}
