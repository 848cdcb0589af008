//! Simulation of the consumer protocol (KIP-848), in which the broker assigns partitions.
//! Heartbeats and their responses can be lost, and members take time to revoke partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fastrand::Rng;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicName,
};
use kafka_protocol::protocol::StrBytes;
use straum_broker::groups::OffsetCommitter;
use straum_broker::metadata::configs::TopicConfigs;
use straum_broker::metadata::image::MetadataImage;
use straum_broker::metadata::topics;
use straum_engine::{Engine, WriteBatch};
use straum_protocol::batch::StaticApiError;
use uuid::Uuid;

use super::{DurableGroups, client_info, empty_image, now_at, seeds_to_run, unused_instance_id};
use crate::common::str_bytes;

const SESSION_TIMEOUT_MS: u64 = 45_000;
const REBALANCE_TIMEOUT_MS: i32 = 20_000;

type PartitionSet = BTreeSet<(Uuid, i32)>;

struct Member {
    id: StrBytes,
    instance_id: Option<StrBytes>,
    epoch: i32,
    owned: PartitionSet,
    /// The latest assignment from the broker.
    assigned: PartitionSet,
    /// The time at which the member finishes revoking or acquiring partitions.
    ready_ms: u64,
    /// Whether the next heartbeat must list the owned partitions.
    must_report_owned: bool,
    next_ms: u64,
    consecutive_errors: u32,
}

pub(crate) struct Simulation {
    pub(crate) broker: DurableGroups,
    engine: Engine,
    pub(crate) topics: Arc<MetadataImage>,
    members: Vec<Member>,
    last_id: u32,
    now_ms: u64,
    /// The percentage of heartbeats, and of responses, that are lost.
    loss_percent: u32,
    /// Whether all members use this protocol. Topic changes and restarts are only injected if so.
    pub(crate) is_single_protocol: bool,
}

impl Simulation {
    pub(crate) fn new(seed: u64, loss_percent: u32) -> Self {
        Self {
            broker: DurableGroups::new(seed),
            engine: Engine::in_memory(),
            topics: empty_image(),
            members: Vec::new(),
            last_id: 0,
            now_ms: 0,
            loss_percent,
            is_single_protocol: true,
        }
    }

    fn add_member(&mut self, instance_id: Option<StrBytes>, next_ms: u64) {
        self.last_id += 1;
        self.members.push(Member {
            id: str_bytes(&self.last_id.to_string()),
            instance_id,
            epoch: 0,
            owned: PartitionSet::new(),
            assigned: PartitionSet::new(),
            ready_ms: 0,
            must_report_owned: true,
            next_ms,
            consecutive_errors: 0,
        });
    }

    pub(crate) fn put_topic(&mut self, name: &str, partitions: u32) {
        let id = name.bytes().fold(0, |id, byte| id << 8 | u128::from(byte));
        let mut batch = WriteBatch::default();
        topics::push_upsert_command(
            &mut batch,
            name,
            Uuid::from_u128(id),
            partitions,
            &TopicConfigs::default(),
            &topics::ReplicaPlacement::default(),
        );
        self.engine.write(&batch).unwrap();
        MetadataImage::update(&mut self.topics, &self.engine, &topics::register_name(name))
            .unwrap();
    }

    fn heartbeat(
        &mut self,
        member: usize,
    ) -> Result<ConsumerGroupHeartbeatResponse, StaticApiError> {
        let member = &self.members[member];
        let mut owned: BTreeMap<Uuid, Vec<i32>> = BTreeMap::new();
        for (topic, number) in &member.owned {
            owned.entry(*topic).or_default().push(*number);
        }
        let owned = owned.into_iter().map(|(topic, numbers)| {
            TopicPartitions::default().with_topic_id(topic).with_partitions(numbers)
        });
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(self.broker.id.clone())
            .with_member_id(member.id.clone())
            .with_member_epoch(member.epoch)
            .with_instance_id(member.instance_id.clone())
            .with_rebalance_timeout_ms(REBALANCE_TIMEOUT_MS)
            .with_subscribed_topic_names(
                (member.epoch == 0).then(|| vec![TopicName(str_bytes("a"))]),
            )
            .with_subscribed_topic_regex((member.epoch == 0).then(|| str_bytes("b+")))
            .with_topic_partitions(member.must_report_owned.then(|| owned.collect()));
        let groups = &mut self.broker.groups;
        let now = now_at(self.now_ms);
        let response = groups.consumer_heartbeat(&request, client_info(), &self.topics, now);
        self.broker.save();
        response
    }

    fn step_member(&mut self, index: usize, rng: &mut Rng) {
        let now_ms = self.now_ms;
        let member = &mut self.members[index];
        member.next_ms = now_ms + 5_000;
        if member.owned != member.assigned && member.ready_ms <= now_ms {
            // Revoke partitions first, then acquire the new ones.
            let retained: PartitionSet =
                member.owned.intersection(&member.assigned).copied().collect();
            member.owned =
                if retained == member.owned { member.assigned.clone() } else { retained };
            member.must_report_owned = true;
            member.ready_ms = now_ms + rng.u64(0..3_000);
        }
        if rng.u32(0..100) < self.loss_percent {
            member.must_report_owned = true;
            return;
        }
        let result = self.heartbeat(index);
        let member = &mut self.members[index];
        if rng.u32(0..100) < self.loss_percent {
            member.must_report_owned = true;
            return;
        }
        match result {
            Ok(response) => {
                member.consecutive_errors = 0;
                let previous_epoch = std::mem::replace(&mut member.epoch, response.member_epoch);
                member.must_report_owned = false;
                if let Some(assignment) = response.assignment {
                    let partitions = assignment.topic_partitions.into_iter().flat_map(|topic| {
                        topic.partitions.into_iter().map(move |number| (topic.topic_id, number))
                    });
                    member.assigned = partitions.collect();
                    member.ready_ms = now_ms + rng.u64(0..3_000);
                }
                if member.owned != member.assigned {
                    member.next_ms = member.next_ms.min(member.ready_ms.max(now_ms + 1));
                }
                if previous_epoch < response.member_epoch {
                    self.check_stale_epoch(index, previous_epoch);
                }
            }
            Err((ResponseError::CoordinatorLoadInProgress, _)) => member.next_ms = now_ms + 100,
            Err((error, reason)) => {
                member.consecutive_errors += 1;
                assert!(
                    member.consecutive_errors < 4,
                    "a member must be able to rejoin: {error:?} {reason}"
                );
                assert!(
                    [ResponseError::UnknownMemberId, ResponseError::FencedMemberEpoch]
                        .contains(&error),
                    "{error:?} {reason}"
                );
                member.epoch = 0;
                member.must_report_owned = true;
                member.next_ms = now_ms + 10;
                member.owned.clear();
                member.assigned.clear();
            }
        }
    }

    /// Sends an offset commit and a heartbeat with stale epochs. The heartbeat must fail, as must
    /// commits for other members' partitions.
    fn check_stale_epoch(&mut self, member: usize, epoch: i32) {
        let owned = self.owned_partitions();
        let current_epoch = std::mem::replace(&mut self.members[member].epoch, epoch);
        for partition in owned.difference(&self.members[member].owned.clone()) {
            assert!(
                !self.may_commit(member, *partition),
                "commit from epoch {epoch} accepted in {current_epoch}"
            );
        }
        self.members[member].epoch = epoch - 1;
        assert!(
            epoch < 2 || self.heartbeat(member).is_err(),
            "epoch {epoch} accepted in {current_epoch}"
        );
        self.members[member].epoch = current_epoch;
    }

    fn may_commit(&mut self, member: usize, partition: (Uuid, i32)) -> bool {
        let Member { id, epoch, .. } = &self.members[member];
        let committer = OffsetCommitter { member_id: id, instance_id: None, generation: *epoch };
        let DurableGroups { groups, id, .. } = &mut self.broker;
        *epoch > 0
            && groups.offset_commit_validator(id, &committer, now_at(self.now_ms))(partition)
                .is_ok()
    }

    /// Returns the owned partitions whose owners may commit, and checks that none has two owners.
    pub(crate) fn owned_partitions(&mut self) -> PartitionSet {
        let mut partitions = PartitionSet::new();
        for member in 0..self.members.len() {
            for partition in self.members[member].owned.clone() {
                if self.may_commit(member, partition) {
                    assert!(partitions.insert(partition), "two members own {partition:?}");
                }
            }
        }
        partitions
    }

    pub(crate) fn run(&mut self, until_ms: u64, rng: &mut Rng) {
        while self.now_ms < until_ms {
            let next_ms = self.members.iter().map(|member| member.next_ms).min();
            let next_ms = next_ms.unwrap_or(until_ms).min(until_ms);
            self.now_ms = self.broker.advance_to_next_timer(&self.topics, self.now_ms, next_ms);
            for member in 0..self.members.len() {
                if self.members[member].next_ms <= self.now_ms {
                    self.members[member].next_ms = self.now_ms + 1;
                    self.step_member(member, rng);
                    self.owned_partitions();
                }
            }
        }
    }

    pub(crate) fn inject_random_event(&mut self, rng: &mut Rng) {
        if self.is_single_protocol && rng.u8(0..8) == 0 {
            return self.broker.restart(self.now_ms);
        }
        let soon = self.now_ms + rng.u64(0..500);
        if self.members.is_empty() || (self.members.len() < 6 && rng.u8(0..3) == 0) {
            let taken = self.members.iter().filter_map(|member| member.instance_id.as_ref());
            let instance = Some(unused_instance_id("s", taken));
            // A member that crashed without leaving holds its instance id until its session
            // expires.
            let instance = instance.filter(|_| self.loss_percent == 0 && rng.u8(0..3) == 0);
            return self.add_member(instance, soon);
        }
        let chosen = rng.usize(0..self.members.len());
        match rng.u8(0..5) {
            0 | 1 => {
                let mut member = self.members.swap_remove(chosen);
                let will_rejoin = member.instance_id.is_some() && rng.bool();
                member.epoch = if will_rejoin { -2 } else { -1 };
                let instance = member.instance_id.clone();
                self.members.push(member);
                self.heartbeat(self.members.len() - 1).ok();
                self.members.pop();
                if will_rejoin {
                    self.add_member(instance, soon);
                }
            }
            2 if self.members[chosen].instance_id.is_none() => _ = self.members.swap_remove(chosen),
            3 if self.is_single_protocol => {
                self.put_topic(["a", "b", "bb"][rng.usize(0..3)], rng.u32(1..9));
            }
            _ => self.members[chosen].next_ms = self.now_ms + rng.u64(0..2 * SESSION_TIMEOUT_MS),
        }
    }

    fn check_stable(&mut self) {
        let count: usize = self.topics.topics_from("").map(|topic| topic.logs.len()).sum();
        let expected = if self.members.is_empty() { 0 } else { count };
        assert_eq!(self.owned_partitions().len(), expected, "every partition must have an owner");
    }
}

fn simulate(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let mut simulation = Simulation::new(seed, if rng.bool() { 0 } else { 20 });
    simulation.put_topic("a", 4);
    simulation.put_topic("b", 3);
    let loss_percent = simulation.loss_percent;
    for _ in 0..3 {
        simulation.loss_percent = loss_percent;
        for _ in 0..rng.usize(1..12) {
            simulation.inject_random_event(&mut rng);
            let pause_ms = if rng.bool() { 100 } else { 2 * SESSION_TIMEOUT_MS };
            let until_ms = simulation.now_ms + rng.u64(0..pause_ms);
            simulation.run(until_ms, &mut rng);
        }
        simulation.loss_percent = 0;
        simulation.run(simulation.now_ms + 6 * SESSION_TIMEOUT_MS, &mut rng);
        simulation.check_stable();
    }
}

#[test]
fn consumer_protocol_never_assigns_partition_twice() {
    for seed in seeds_to_run() {
        let result = std::panic::catch_unwind(|| simulate(seed));
        assert!(result.is_ok(), "seed {seed}");
    }
}
