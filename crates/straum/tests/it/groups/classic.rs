//! Simulation of the classic protocol, in which the group leader assigns partitions. Rebalancing is
//! either eager (members revoke all partitions before they rejoin) or cooperative (KIP-429).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use fastrand::Rng;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerProtocolAssignment, ConsumerProtocolSubscription, HeartbeatRequest, JoinGroupRequest,
    JoinGroupResponse, SyncGroupRequest, SyncGroupResponse, TopicName,
    consumer_protocol_assignment as assignment, consumer_protocol_subscription as subscription,
};
use kafka_protocol::protocol::{Decodable, Encodable, StrBytes};
use straum_broker::groups::{DelayedResponse, OffsetCommitter};
use straum_broker::metadata::image::MetadataImage;
use tokio::sync::oneshot::error::TryRecvError;
use uuid::Uuid;

use super::{DurableGroups, client_info, empty_image, now_at, seeds_to_run, unused_instance_id};
use crate::common::str_bytes;

const PARTITIONS: i32 = 7;
const SESSION_TIMEOUT_MS: u64 = 10_000;
const REBALANCE_TIMEOUT_MS: u64 = 30_000;
const HEARTBEAT_INTERVAL_MS: u64 = 3_000;

/// The state of a simulated member, which determines its next step.
enum MemberPhase {
    Joining,
    AwaitingJoin(DelayedResponse<JoinGroupResponse>),
    AwaitingSync(DelayedResponse<SyncGroupResponse>),
    Consuming,
}

struct Member {
    id: StrBytes,
    instance_id: Option<StrBytes>,
    generation: i32,
    phase: MemberPhase,
    owned: BTreeSet<i32>,
    /// The time of the member's next step.
    next_ms: u64,
    /// The number of consecutive `UNKNOWN_MEMBER_ID` errors.
    unknown_id_errors: u32,
}

impl Member {
    fn new(instance_id: Option<StrBytes>, next_ms: u64) -> Self {
        let id = StrBytes::default();
        let owned = BTreeSet::new();
        Self {
            id,
            instance_id,
            generation: -1,
            phase: MemberPhase::Joining,
            owned,
            next_ms,
            unknown_id_errors: 0,
        }
    }
}

fn topic() -> TopicName {
    TopicName(str_bytes("a"))
}

/// Encodes a consumer protocol message with a version prefix, as Kafka clients do.
fn encode_versioned(message: &impl Encodable, version: i16) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_i16(version);
    message.encode(&mut bytes, version).unwrap();
    bytes.freeze()
}

fn decode_owned_partitions(metadata: &Bytes) -> Vec<i32> {
    let decoded = ConsumerProtocolSubscription::decode(&mut metadata.slice(2..), 1).unwrap();
    decoded.owned_partitions[0].partitions.clone()
}

/// Decodes an assignment. It is empty for a member that the leader did not know about.
fn decode_assignment(assignment: &Bytes) -> BTreeSet<i32> {
    if assignment.is_empty() {
        return BTreeSet::new();
    }
    let decoded = ConsumerProtocolAssignment::decode(&mut assignment.slice(2..), 1).unwrap();
    decoded.assigned_partitions.into_iter().flat_map(|topic| topic.partitions).collect()
}

/// Returns the response if it has arrived. Panics if the request was dropped without one.
fn poll_response<T>(pending: &mut DelayedResponse<T>) -> Option<T> {
    let response = pending.try_recv();
    assert_ne!(
        response.as_ref().err(),
        Some(&TryRecvError::Closed),
        "the request was dropped without a response"
    );
    response.ok()
}

pub(crate) struct Simulation {
    rng: Rng,
    pub(crate) broker: DurableGroups,
    pub(crate) topics: Arc<MetadataImage>,
    members: Vec<Member>,
    is_cooperative: bool,
    version: i16,
    now_ms: u64,
    /// The owner of each partition in each generation.
    owners: BTreeMap<(i32, i32), StrBytes>,
    generation: i32,
    /// Whether all members use this protocol. Consumer protocol members also bump the generation.
    pub(crate) is_single_protocol: bool,
}

impl Simulation {
    pub(crate) fn new(seed: u64, rng: &mut Rng) -> Self {
        Self {
            rng: rng.fork(),
            broker: DurableGroups::new(seed),
            topics: empty_image(),
            members: Vec::new(),
            is_cooperative: rng.bool(),
            version: if rng.bool() { 9 } else { 3 },
            now_ms: 0,
            owners: BTreeMap::new(),
            generation: 0,
            is_single_protocol: true,
        }
    }

    fn join(&mut self, index: usize) {
        let member = &mut self.members[index];
        if !self.is_cooperative {
            member.owned.clear();
        }
        let owned = member.owned.iter().copied().collect();
        let owned =
            subscription::TopicPartition::default().with_topic(topic()).with_partitions(owned);
        let subscription =
            ConsumerProtocolSubscription::default().with_owned_partitions(vec![owned]);
        let metadata = encode_versioned(&subscription, 1);
        let protocol =
            JoinGroupRequestProtocol::default().with_name(str_bytes("p")).with_metadata(metadata);
        let request = JoinGroupRequest::default()
            .with_group_id(self.broker.id.clone())
            .with_session_timeout_ms(i32::try_from(SESSION_TIMEOUT_MS).unwrap())
            .with_rebalance_timeout_ms(i32::try_from(REBALANCE_TIMEOUT_MS).unwrap())
            .with_member_id(member.id.clone())
            .with_group_instance_id(member.instance_id.clone())
            .with_protocol_type(str_bytes("consumer"))
            .with_protocols(vec![protocol]);
        match self.broker.groups.join(
            &request,
            self.version,
            client_info(),
            &self.topics,
            now_at(self.now_ms),
        ) {
            Ok(joined) => member.phase = MemberPhase::AwaitingJoin(joined),
            Err(error) => self.handle_error(index, error),
        }
    }

    /// Handles an error as a client would.
    fn handle_error(&mut self, index: usize, error: ResponseError) {
        let member = &mut self.members[index];
        member.phase = MemberPhase::Joining;
        member.unknown_id_errors += u32::from(error == ResponseError::UnknownMemberId);
        assert!(member.unknown_id_errors < 3, "an unknown member must be able to rejoin");
        if error != ResponseError::RebalanceInProgress {
            // Instance ids are unique in this simulation, so no member is ever fenced.
            let lost = [ResponseError::UnknownMemberId, ResponseError::IllegalGeneration];
            assert!(lost.contains(&error), "{error:?}");
            member.owned.clear();
            member.id = StrBytes::default();
        }
    }

    fn handle_join_response(&mut self, index: usize, joined: &JoinGroupResponse) {
        let member = &mut self.members[index];
        if joined.error_code == ResponseError::MemberIdRequired.code() {
            member.id = joined.member_id.clone();
            member.phase = MemberPhase::Joining;
            return;
        }
        if let Some(error) = ResponseError::try_from_code(joined.error_code) {
            return self.handle_error(index, error);
        }
        member.id = joined.member_id.clone();
        let previous_generation = std::mem::replace(&mut member.generation, joined.generation_id);
        self.generation = self.generation.max(joined.generation_id);
        if (0..joined.generation_id).contains(&previous_generation) {
            // A delayed offset commit from the previous generation may arrive now.
            let late = self.commit(index, previous_generation);
            assert!(
                late.is_err(),
                "commit from generation {previous_generation} accepted in {}",
                self.generation
            );
        }
        let assignments = if joined.leader == joined.member_id && !joined.skip_assignment {
            Self::assign(joined)
        } else {
            Vec::new()
        };
        let member = &mut self.members[index];
        let request = SyncGroupRequest::default()
            .with_group_id(self.broker.id.clone())
            .with_generation_id(member.generation)
            .with_member_id(member.id.clone())
            .with_group_instance_id(member.instance_id.clone())
            .with_assignments(assignments);
        match self.broker.groups.sync(&request, &self.topics, now_at(self.now_ms)) {
            Ok(synced) => member.phase = MemberPhase::AwaitingSync(synced),
            Err(error) => self.handle_error(index, error),
        }
    }

    /// Computes the leader's round-robin assignment, withholding partitions that another member
    /// still owns.
    fn assign(joined: &JoinGroupResponse) -> Vec<SyncGroupRequestAssignment> {
        let assignment_for = |index: usize| {
            let count = i32::try_from(joined.members.len()).unwrap();
            let is_assigned = |partition: &i32| usize::try_from(*partition % count) == Ok(index);
            let is_free = |partition: &i32| {
                let others = joined.members.iter().enumerate().filter(|(other, _)| *other != index);
                others
                    .into_iter()
                    .all(|(_, other)| !decode_owned_partitions(&other.metadata).contains(partition))
            };
            let partitions = (0..PARTITIONS).filter(is_assigned).filter(is_free).collect();
            let assigned = assignment::TopicPartition::default().with_topic(topic());
            let assigned = vec![assigned.with_partitions(partitions)];
            encode_versioned(
                &ConsumerProtocolAssignment::default().with_assigned_partitions(assigned),
                1,
            )
        };
        let members = joined.members.iter().enumerate().map(|(index, member)| {
            SyncGroupRequestAssignment::default()
                .with_member_id(member.member_id.clone())
                .with_assignment(assignment_for(index))
        });
        members.collect()
    }

    fn handle_sync_response(&mut self, index: usize, synced: &SyncGroupResponse) {
        if let Some(error) = ResponseError::try_from_code(synced.error_code) {
            return self.handle_error(index, error);
        }
        let member = &mut self.members[index];
        let assigned = decode_assignment(&synced.assignment);
        for partition in &assigned {
            let owner =
                self.owners.entry((member.generation, *partition)).or_insert(member.id.clone());
            let is_same_instance = member.instance_id.is_some(); // A restarted static member has a new member id.
            assert!(
                *owner == member.id || is_same_instance,
                "two members own a partition in one generation"
            );
        }
        let has_lost = !member.owned.is_subset(&assigned);
        member.owned = assigned;
        member.unknown_id_errors = 0;
        // A member that lost a partition rejoins, so that the partition can be reassigned.
        member.phase = if has_lost { MemberPhase::Joining } else { MemberPhase::Consuming };
    }

    fn commit(&mut self, index: usize, generation: i32) -> Result<(), ResponseError> {
        let member = &self.members[index];
        let committer = OffsetCommitter {
            member_id: &member.id,
            instance_id: member.instance_id.as_ref(),
            generation,
        };
        let DurableGroups { groups, id, .. } = &mut self.broker;
        groups.offset_commit_validator(id, &committer, now_at(self.now_ms))((Uuid::nil(), 0))
    }

    fn heartbeat(&mut self, index: usize) -> Result<(), ResponseError> {
        let member = &self.members[index];
        let request = HeartbeatRequest::default()
            .with_group_id(self.broker.id.clone())
            .with_generation_id(member.generation)
            .with_member_id(member.id.clone())
            .with_group_instance_id(member.instance_id.clone());
        self.broker.groups.heartbeat(&request, &self.topics, now_at(self.now_ms))
    }

    fn schedule_poll(&mut self, index: usize, phase: MemberPhase) {
        self.members[index].phase = phase;
        self.members[index].next_ms = self.now_ms + self.rng.u64(10..2_000);
    }

    /// Runs a member's next step.
    fn step_member(&mut self, index: usize) {
        let phase = std::mem::replace(&mut self.members[index].phase, MemberPhase::Joining);
        match phase {
            MemberPhase::Joining => self.join(index),
            MemberPhase::AwaitingJoin(mut joined) => match poll_response(&mut joined) {
                Some(joined) => self.handle_join_response(index, &joined),
                None => self.schedule_poll(index, MemberPhase::AwaitingJoin(joined)),
            },
            MemberPhase::AwaitingSync(mut synced) => match poll_response(&mut synced) {
                Some(synced) => self.handle_sync_response(index, &synced),
                None => self.schedule_poll(index, MemberPhase::AwaitingSync(synced)),
            },
            MemberPhase::Consuming => {
                self.members[index].phase = MemberPhase::Consuming;
                self.members[index].next_ms = self.now_ms + HEARTBEAT_INTERVAL_MS;
                let generation = self.members[index].generation;
                let committed = self.commit(index, generation);
                let is_current = !self.is_single_protocol || generation == self.generation;
                assert!(committed.is_err() || is_current);
                let result = committed.and_then(|()| self.heartbeat(index));
                if let Err(error) = result {
                    self.handle_error(index, error);
                }
            }
        }
    }

    /// Runs the simulation until `until_ms`.
    pub(crate) fn run(&mut self, until_ms: u64) {
        while self.now_ms < until_ms {
            let next_ms = self.members.iter().map(|member| member.next_ms).min();
            let next_ms = next_ms.unwrap_or(until_ms).min(until_ms);
            self.now_ms = self.broker.advance_to_next_timer(&self.topics, self.now_ms, next_ms);
            for index in 0..self.members.len() {
                if self.members[index].next_ms <= self.now_ms {
                    let delay_ms = if self.rng.bool() { 1 } else { 300 };
                    self.members[index].next_ms = self.now_ms + delay_ms;
                    self.step_member(index);
                    self.broker.save();
                }
            }
        }
    }

    /// Adds, removes, crashes or pauses a random member, or restarts the broker.
    pub(crate) fn inject_random_event(&mut self) {
        let rng = &mut self.rng;
        if rng.u8(0..8) == 0 {
            self.broker.restart(self.now_ms);
            for member in &mut self.members {
                member.unknown_id_errors = 0;
                if let MemberPhase::AwaitingJoin(_) | MemberPhase::AwaitingSync(_) = member.phase {
                    member.phase = MemberPhase::Joining; // The pending response is lost.
                }
            }
            return;
        }
        let soon = self.now_ms + rng.u64(0..500);
        let is_full = self.members.len() >= 6;
        if self.members.is_empty() || (!is_full && rng.u8(0..3) == 0) {
            let taken = self.members.iter().filter_map(|member| member.instance_id.as_ref());
            let instance = Some(unused_instance_id("i", taken)).filter(|_| rng.u8(0..3) == 0);
            self.members.push(Member::new(instance, soon));
            return;
        }
        let chosen = rng.usize(0..self.members.len());
        match rng.u8(0..4) {
            0 => {
                let Member { id, instance_id, .. } = self.members.swap_remove(chosen);
                let member = MemberIdentity::default().with_member_id(id);
                let leaving = [member.with_group_instance_id(instance_id)];
                self.broker.groups.leave(&self.broker.id, &leaving, now_at(self.now_ms));
            }
            // The member crashes, and either stays down or restarts immediately with no state.
            1 => _ = self.members.swap_remove(chosen),
            2 => {
                let instance = self.members[chosen].instance_id.clone();
                self.members[chosen] = Member::new(instance, soon);
            }
            // The member pauses, possibly for longer than its session timeout.
            _ => {
                self.members[chosen].next_ms = self.now_ms + rng.u64(0..3 * SESSION_TIMEOUT_MS);
                self.members[chosen].unknown_id_errors = 0;
            }
        }
    }

    /// Checks that the group is stable: all members are in one generation and no partition has two
    /// owners. Returns the owned partitions.
    pub(crate) fn check_stable(&self) -> BTreeSet<i32> {
        let mut owned = BTreeSet::new();
        for member in &self.members {
            assert!(
                matches!(member.phase, MemberPhase::Consuming),
                "a member is still rebalancing"
            );
            assert_eq!(member.generation, self.generation);
            assert!(member.owned.iter().all(|partition| owned.insert(*partition)));
        }
        owned
    }
}

fn simulate(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let mut simulation = Simulation::new(seed, &mut rng);
    for _ in 0..3 {
        for _ in 0..rng.usize(1..12) {
            simulation.inject_random_event();
            let pause_ms = if rng.bool() { 100 } else { 2 * SESSION_TIMEOUT_MS };
            simulation.run(simulation.now_ms + rng.u64(0..pause_ms));
        }
        simulation.run(simulation.now_ms + 4 * (SESSION_TIMEOUT_MS + REBALANCE_TIMEOUT_MS));
        let owned = simulation.check_stable();
        assert!(simulation.members.is_empty() || owned.len() == 7, "{owned:?}");
    }
}

#[test]
fn classic_protocol_never_assigns_partition_twice() {
    for seed in seeds_to_run() {
        let result = std::panic::catch_unwind(|| simulate(seed));
        assert!(result.is_ok(), "seed {seed}");
    }
}
