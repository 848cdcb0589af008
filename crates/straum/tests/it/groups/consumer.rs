//! Members to which the broker assigns partitions (KIP-848). Heartbeats and their responses get lost, and members take time to
//! give up a partition.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fastrand::Rng;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicName,
};
use kafka_protocol::protocol::StrBytes;
use straum::groups::Committer;
use straum::metadata::configs::Configs;
use straum::metadata::image::MetadataImage;
use straum::metadata::topics;
use straum::protocol::batch::Refusal;
use straum_engine::{Engine, WriteBatch};
use uuid::Uuid;

use super::{Durable, at, client, empty_image, free_instance, seeds, text};

const SESSION_MS: u64 = 45_000;
const REBALANCE_MS: i32 = 20_000;

type Owned = BTreeSet<(Uuid, i32)>;

struct Member {
    id: StrBytes,
    instance: Option<StrBytes>,
    epoch: i32,
    owned: Owned,
    /// The partitions that it is to own.
    assigned: Owned,
    /// The time at which it has given up or begun with partitions.
    ready_ms: u64,
    /// The next heartbeat must list the partitions that it owns.
    must_tell: bool,
    next_ms: u64,
    refused: u32,
}

pub(crate) struct World {
    pub(crate) broker: Durable,
    engine: Engine,
    pub(crate) topics: Arc<MetadataImage>,
    members: Vec<Member>,
    last_id: u32,
    now_ms: u64,
    /// The percentage of heartbeats that get lost, and of responses.
    losses: u32,
    /// There are no members of the other protocol. Then topics change, too.
    pub(crate) is_alone: bool,
}

impl World {
    pub(crate) fn new(seed: u64, losses: u32) -> Self {
        Self {
            broker: Durable::new(seed),
            engine: Engine::in_memory(),
            topics: empty_image(),
            members: Vec::new(),
            last_id: 0,
            now_ms: 0,
            losses,
            is_alone: true,
        }
    }

    fn add(&mut self, instance: Option<StrBytes>, next_ms: u64) {
        self.last_id += 1;
        self.members.push(Member {
            id: text(&self.last_id.to_string()),
            instance,
            epoch: 0,
            owned: Owned::new(),
            assigned: Owned::new(),
            ready_ms: 0,
            must_tell: true,
            next_ms,
            refused: 0,
        });
    }

    pub(crate) fn put_topic(&mut self, name: &str, partitions: u32) {
        let id = name.bytes().fold(0, |id, byte| id << 8 | u128::from(byte));
        let mut batch = WriteBatch::default();
        topics::put(&mut batch, name, Uuid::from_u128(id), partitions, &Configs::default());
        self.engine.write(&batch).unwrap();
        MetadataImage::update(&mut self.topics, &self.engine, &topics::register(name)).unwrap();
    }

    fn heartbeat(&mut self, member: usize) -> Result<ConsumerGroupHeartbeatResponse, Refusal> {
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
            .with_instance_id(member.instance.clone())
            .with_rebalance_timeout_ms(REBALANCE_MS)
            .with_subscribed_topic_names((member.epoch == 0).then(|| vec![TopicName(text("a"))]))
            .with_subscribed_topic_regex((member.epoch == 0).then(|| text("b+")))
            .with_topic_partitions(member.must_tell.then(|| owned.collect()));
        let (groups, now) = (&mut self.broker.groups, at(self.now_ms));
        let heard = groups.consumer_heartbeat(&request, client(), &self.topics, now);
        self.broker.save();
        heard
    }

    fn act(&mut self, at_member: usize, random: &mut Rng) {
        let now_ms = self.now_ms;
        let member = &mut self.members[at_member];
        member.next_ms = now_ms + 5_000;
        if member.owned != member.assigned && member.ready_ms <= now_ms {
            // First it gives up partitions, then it begins with others.
            let kept: Owned = member.owned.intersection(&member.assigned).copied().collect();
            member.owned = if kept == member.owned { member.assigned.clone() } else { kept };
            member.must_tell = true;
            member.ready_ms = now_ms + random.u64(0..3_000);
        }
        if random.u32(0..100) < self.losses {
            member.must_tell = true;
            return;
        }
        let heard = self.heartbeat(at_member);
        let member = &mut self.members[at_member];
        if random.u32(0..100) < self.losses {
            member.must_tell = true;
            return;
        }
        match heard {
            Ok(response) => {
                member.refused = 0;
                let before = std::mem::replace(&mut member.epoch, response.member_epoch);
                member.must_tell = false;
                if let Some(assignment) = response.assignment {
                    let partitions = assignment.topic_partitions.into_iter().flat_map(|topic| {
                        topic.partitions.into_iter().map(move |number| (topic.topic_id, number))
                    });
                    member.assigned = partitions.collect();
                    member.ready_ms = now_ms + random.u64(0..3_000);
                }
                if member.owned != member.assigned {
                    member.next_ms = member.next_ms.min(member.ready_ms.max(now_ms + 1));
                }
                if before < response.member_epoch {
                    self.check_late(at_member, before);
                }
            }
            Err((ResponseError::CoordinatorLoadInProgress, _)) => member.next_ms = now_ms + 100,
            Err((error, reason)) => {
                member.refused += 1;
                assert!(member.refused < 4, "a member gets in: {error:?} {reason}");
                assert!(
                    [ResponseError::UnknownMemberId, ResponseError::FencedMemberEpoch]
                        .contains(&error),
                    "{error:?} {reason}"
                );
                (member.epoch, member.must_tell, member.next_ms) = (0, true, now_ms + 10);
                member.owned.clear();
                member.assigned.clear();
            }
        }
    }

    /// Sends an old commit and an old heartbeat of a member: these must fail for partitions of other owners.
    fn check_late(&mut self, member: usize, epoch: i32) {
        let owned = self.owned();
        let now = std::mem::replace(&mut self.members[member].epoch, epoch);
        for partition in owned.difference(&self.members[member].owned.clone()) {
            assert!(
                !self.may_commit(member, *partition),
                "a commit of epoch {epoch} lands in {now}"
            );
        }
        self.members[member].epoch = epoch - 1;
        assert!(epoch < 2 || self.heartbeat(member).is_err(), "epoch {epoch} counts in {now}");
        self.members[member].epoch = now;
    }

    fn may_commit(&mut self, member: usize, partition: (Uuid, i32)) -> bool {
        let Member { id, epoch, .. } = &self.members[member];
        let by = Committer { member_id: id, instance_id: None, generation: *epoch };
        let Durable { groups, id, .. } = &mut self.broker;
        *epoch > 0 && groups.check_commit(id, &by, partition, at(self.now_ms)).is_ok()
    }

    /// The partitions of all members that may commit. None has two owners.
    pub(crate) fn owned(&mut self) -> Owned {
        let mut all = Owned::new();
        for member in 0..self.members.len() {
            for partition in self.members[member].owned.clone() {
                if self.may_commit(member, partition) {
                    assert!(all.insert(partition), "two members own {partition:?}");
                }
            }
        }
        all
    }

    pub(crate) fn run(&mut self, until_ms: u64, random: &mut Rng) {
        while self.now_ms < until_ms {
            let next_ms = self.members.iter().map(|member| member.next_ms).min();
            let next_ms = next_ms.unwrap_or(until_ms).min(until_ms);
            self.now_ms = self.broker.tick(&self.topics, self.now_ms, next_ms);
            for member in 0..self.members.len() {
                if self.members[member].next_ms <= self.now_ms {
                    self.members[member].next_ms = self.now_ms + 1;
                    self.act(member, random);
                    self.owned();
                }
            }
        }
    }

    pub(crate) fn disturb(&mut self, random: &mut Rng) {
        if self.is_alone && random.u8(0..8) == 0 {
            return self.broker.restart(self.now_ms);
        }
        let soon = self.now_ms + random.u64(0..500);
        if self.members.is_empty() || (self.members.len() < 6 && random.u8(0..3) == 0) {
            let taken = self.members.iter().filter_map(|member| member.instance.as_ref());
            let instance = Some(free_instance("s", taken));
            // A member that died without leaving keeps its instance until its session ends.
            let instance = instance.filter(|_| self.losses == 0 && random.u8(0..3) == 0);
            return self.add(instance, soon);
        }
        let chosen = random.usize(0..self.members.len());
        match random.u8(0..5) {
            0 | 1 => {
                let mut member = self.members.swap_remove(chosen);
                let comes_back = member.instance.is_some() && random.bool();
                member.epoch = if comes_back { -2 } else { -1 };
                let instance = member.instance.clone();
                self.members.push(member);
                self.heartbeat(self.members.len() - 1).ok();
                self.members.pop();
                if comes_back {
                    self.add(instance, soon);
                }
            }
            2 if self.members[chosen].instance.is_none() => _ = self.members.swap_remove(chosen),
            3 if self.is_alone => {
                self.put_topic(["a", "b", "bb"][random.usize(0..3)], random.u32(1..9));
            }
            _ => self.members[chosen].next_ms = self.now_ms + random.u64(0..2 * SESSION_MS),
        }
    }

    fn check_quiet(&mut self) {
        let count: usize = self.topics.topics_from("").map(|topic| topic.logs.len()).sum();
        let wanted = if self.members.is_empty() { 0 } else { count };
        assert_eq!(self.owned().len(), wanted, "every partition has an owner");
    }
}

fn live(seed: u64) {
    let mut random = Rng::with_seed(seed);
    let mut world = World::new(seed, if random.bool() { 0 } else { 20 });
    world.put_topic("a", 4);
    world.put_topic("b", 3);
    let losses = world.losses;
    for _ in 0..3 {
        world.losses = losses;
        for _ in 0..random.usize(1..12) {
            world.disturb(&mut random);
            let pause_ms = if random.bool() { 100 } else { 2 * SESSION_MS };
            let until_ms = world.now_ms + random.u64(0..pause_ms);
            world.run(until_ms, &mut random);
        }
        world.losses = 0;
        world.run(world.now_ms + 6 * SESSION_MS, &mut random);
        world.check_quiet();
    }
}

#[test]
fn members_that_are_given_partitions_never_share_one() {
    for seed in seeds() {
        let lived = std::panic::catch_unwind(|| live(seed));
        assert!(lived.is_ok(), "seed {seed}");
    }
}
