//! The limits of groups: memory and its fairness, the size of writes, and the work of one step.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use kafka_protocol::error::ResponseError::{self, GroupMaxSizeReached};
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, JoinGroupRequest,
    JoinGroupResponse, SyncGroupRequest,
};
use straum_broker::groups::coordinator::GroupCoordinator;
use straum_broker::groups::{AnyGroup, ClientInfo, Groups};
use straum_broker::limits::allotments::MemoryAllotments;
use straum_broker::metadata::acls::AclOptions;
use straum_broker::metadata::clients::ANONYMOUS;
use straum_broker::metadata::configs::TopicConfigs;
use straum_broker::metadata::image::MetadataImage;
use straum_broker::metadata::shards::Shard;
use straum_broker::metadata::topics;
use straum_engine::{Engine, WriteBatch};
use uuid::Uuid;

use super::{MEMORY_BYTES, now_at};
use crate::common::{group_id, str_bytes, topic_name};
use crate::simulated::Simulation;

/// A coordinator that owns all shards, on a clock that the test advances.
struct Fixture {
    coordinator: GroupCoordinator,
    engine: Engine,
    image: Arc<MetadataImage>,
    now_ms: u64,
    /// The host of the anonymous client that sends the requests.
    host: &'static str,
}

impl Fixture {
    fn new(memory_bytes: usize) -> Self {
        let coordinator = GroupCoordinator::new(memory_bytes);
        let engine = Engine::in_memory();
        let image = MetadataImage::load(&engine, AclOptions::default()).unwrap();
        let mut fixture = Self { coordinator, engine, image, now_ms: 0, host: "/10.0.0.1" };
        fixture.create_topics("orders", 1, 50);
        fixture.reconcile(true);
        fixture
    }

    fn reconcile(&mut self, owns: bool) {
        let Self { coordinator, engine, image, now_ms, .. } = self;
        coordinator.reconcile(engine, image, |_| owns, now_at(*now_ms)).unwrap();
    }

    fn create_topics(&mut self, prefix: &str, count: usize, partitions: u32) {
        for name in (0..count).map(|number| format!("{prefix}{number}")) {
            let mut batch = WriteBatch::default();
            let configs = TopicConfigs::default();
            topics::push_upsert_command(
                &mut batch,
                &name,
                self.image.topic(&name).map_or_else(Uuid::new_v4, |topic| topic.id),
                partitions,
                &configs,
                &topics::ReplicaPlacement::default(),
            );
            self.engine.write(&batch).unwrap();
            let register = topics::register_name(&name);
            MetadataImage::update(&mut self.image, &self.engine, &register).unwrap();
        }
    }

    fn groups(&mut self) -> &mut Groups {
        self.coordinator.groups_mut()
    }

    fn client(&self) -> ClientInfo {
        ClientInfo { id: str_bytes("consumer-1"), host: str_bytes(self.host), principal: ANONYMOUS }
    }

    /// Applies the pending writes, and returns the size of their names and values.
    fn save(&mut self) -> usize {
        let mut bytes = 0;
        for (shard, batch) in self.coordinator.take_writes(&self.engine) {
            self.engine.write(&batch).unwrap();
            self.coordinator.on_write_completed(shard, true);
            let value_bytes = |name| self.engine.register(name).map_or(0, |(_, value)| value.len());
            bytes +=
                batch.target_registers().map(|name| name.len() + value_bytes(name)).sum::<usize>();
        }
        bytes
    }

    /// Runs the timers and the background assignor after `delay_ms`. Returns the number of jobs.
    fn advance(&mut self, delay_ms: u64) -> usize {
        self.now_ms += delay_ms;
        let groups = self.coordinator.groups_mut();
        let now = now_at(self.now_ms);
        groups.tick(&self.image, now);
        let mut jobs = 0;
        while let Some(job) = groups.start_job(&self.image) {
            groups.finish_job(job.run(), now);
            jobs += 1;
        }
        jobs
    }

    /// Sends a heartbeat with the whole subscription: a pattern, and a rack id of `padding` bytes.
    fn heartbeat(
        &mut self,
        (group, member, epoch): (&str, &str, i32),
        pattern: &str,
        padding: usize,
    ) -> Result<ConsumerGroupHeartbeatResponse, ResponseError> {
        let is_pattern = pattern.contains('*');
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group_id(group))
            .with_member_id(str_bytes(member))
            .with_member_epoch(epoch)
            .with_rack_id(Some(str_bytes(&"r".repeat(padding))))
            .with_rebalance_timeout_ms(30_000)
            .with_subscribed_topic_names((!is_pattern).then(|| vec![topic_name(pattern)]))
            .with_subscribed_topic_regex(is_pattern.then(|| str_bytes(pattern)))
            .with_topic_partitions(Some(Vec::new()));
        let client = self.client();
        let now = now_at(self.now_ms);
        let groups = self.coordinator.groups_mut();
        groups.consumer_heartbeat(&request, client, &self.image, now).map_err(|(error, _)| error)
    }

    /// Starts groups until one is rejected. Returns their number.
    fn fill(&mut self, prefix: &str, padding: usize) -> usize {
        let mut join = |n| self.heartbeat((&format!("{prefix}{n}"), "m", 0), "orders0", padding);
        let (count, error) = (0..).find_map(|n| Some((n, join(n).err()?))).unwrap();
        assert_eq!(error, GroupMaxSizeReached);
        count
    }

    /// Takes the only member of a classic group through a rebalance.
    fn rebalance(&mut self, request: &JoinGroupRequest, assignment: &[u8]) -> JoinGroupResponse {
        let client = self.client();
        let now = now_at(self.now_ms);
        let joined = self.coordinator.groups_mut().join(request, 3, client, &self.image, now);
        self.advance(200);
        let joined = joined.unwrap().try_recv().unwrap();
        let assigned = SyncGroupRequestAssignment::default()
            .with_member_id(joined.member_id.clone())
            .with_assignment(Bytes::copy_from_slice(assignment));
        let sync = SyncGroupRequest::default()
            .with_group_id(request.group_id.clone())
            .with_member_id(joined.member_id.clone())
            .with_generation_id(joined.generation_id)
            .with_assignments(vec![assigned]);
        self.coordinator.groups_mut().sync(&sync, &self.image, now).unwrap();
        joined
    }
}

fn join_request(group: &str, metadata: Bytes) -> JoinGroupRequest {
    let protocol = JoinGroupRequestProtocol::default().with_name(str_bytes("range"));
    JoinGroupRequest::default()
        .with_group_id(group_id(group))
        .with_session_timeout_ms(30_000)
        .with_protocol_type(str_bytes("consumer"))
        .with_protocols(vec![protocol.with_metadata(metadata)])
}

/// Starts a classic group `g` whose only member owns these partitions of a topic.
fn start_classic_consumer(fixture: &mut Fixture, topic: &str, partitions: &[i32]) {
    let mut prefix = vec![0, 0, 0, 0, 0, 1, 0, topic.len().try_into().unwrap()];
    prefix.extend(topic.bytes());
    let subscription = [&prefix[..], &[0xFF; 4]].concat();
    let mut assignment = prefix;
    assignment.put_u32(partitions.len().try_into().unwrap());
    assignment.extend(partitions.iter().flat_map(|number| number.to_be_bytes()));
    assignment.put_i32(-1);
    fixture.rebalance(&join_request("g", subscription.into()), &assignment);
}

fn assigned_count(response: &ConsumerGroupHeartbeatResponse) -> usize {
    let topics = response.assignment.iter().flat_map(|assignment| &assignment.topic_partitions);
    topics.map(|topic| topic.partitions.len()).sum()
}

#[test]
fn small_groups_with_patterns_cost_about_two_kilobytes() {
    let mut fixture = Fixture::new(MEMORY_BYTES);
    for number in 0..600 {
        let joined = fixture.heartbeat((&format!("app-{number}"), "m", 0), "orders.*", 0);
        assert_eq!(assigned_count(&joined.unwrap()), 50);
    }
    let bytes = fixture.groups().memory().used_bytes() / 600;
    assert!((1_000..2_400).contains(&bytes), "{bytes}");
}

#[test]
fn one_tenant_may_take_seven_eighths_of_the_memory() {
    const LIMIT_BYTES: usize = 2 << 20;
    let mut fixture = Fixture::new(LIMIT_BYTES);
    let request = join_request("old", Bytes::new());
    let member_id = fixture.rebalance(&request, b"").member_id;
    fixture.fill("large", 50_000);
    fixture.fill("small", 0);
    let used_bytes = fixture.groups().memory().used_bytes();
    assert!(used_bytes.abs_diff(LIMIT_BYTES / 8 * 7) < 4_000, "{used_bytes}");

    fixture.rebalance(&request.with_member_id(member_id), b"a small assignment");
    fixture.heartbeat(("large0", "m", 2), "orders0", 50_000).unwrap();
    fixture.heartbeat(("large0", "m", 0), "orders0", 50_000).unwrap();
    fixture.host = "/10.0.0.2";
    assert!(fixture.fill("other", 0) > 100);
    assert!(fixture.groups().memory().used_bytes().abs_diff(LIMIT_BYTES) < 4_000);
}

/// Returns a subscription to `count` topics whose names have 50 bytes.
fn subscription_to_topics(count: u32) -> Bytes {
    let mut subscription = vec![0, 0];
    subscription.put_u32(count);
    for number in 0..count {
        subscription.put_u16(50);
        subscription.extend(format!("{number:050}").bytes());
    }
    subscription.put_i32(-1);
    subscription.into()
}

/// Takes a classic group `g` through its first rebalance, and reloads it from its registers. Like
/// Java's consumer, each member offers two assignors.
fn start_large_group(member_count: usize, topic_count: u32, assignment_bytes: usize) -> Fixture {
    let mut fixture = Fixture::new(MemoryAllotments::default().groups_bytes);
    let mut request = join_request("g", subscription_to_topics(topic_count));
    request.protocols.push(request.protocols[0].clone().with_name(str_bytes("sticky")));
    let mut pending = Vec::new();
    for _ in 0..member_count {
        let client = fixture.client();
        let groups = fixture.coordinator.groups_mut();
        pending.push(groups.join(&request, 3, client, &fixture.image, now_at(0)).unwrap());
        fixture.save();
    }
    fixture.advance(200);
    let responses = pending.iter_mut().map(|response| response.try_recv().unwrap());
    let leader = responses.max_by_key(|response| response.members.len()).unwrap();
    assert_eq!(leader.members.len(), member_count);

    let assignments = leader.members.iter().map(|member| {
        SyncGroupRequestAssignment::default()
            .with_member_id(member.member_id.clone())
            .with_assignment(vec![0; assignment_bytes].into())
    });
    let sync = SyncGroupRequest::default()
        .with_group_id(request.group_id.clone())
        .with_member_id(leader.member_id.clone())
        .with_generation_id(leader.generation_id)
        .with_assignments(assignments.collect());
    fixture.coordinator.groups_mut().sync(&sync, &fixture.image, now_at(200)).unwrap();
    fixture.save();

    fixture.reconcile(false);
    fixture.advance(0);
    fixture.reconcile(true);
    let group = fixture.groups().get(&request.group_id).unwrap();
    assert_eq!((group.state(), group.member_count()), ("Stable", member_count));
    fixture
}

#[test]
#[ignore = "slow"]
fn large_groups_fit_in_the_default_budget() {
    start_large_group(100, 2_000, 100_000);
    start_large_group(2_500, 1, 100);
    start_large_group(2, 50_000, 100);
}

#[test]
#[ignore = "slow"]
fn group_with_large_subscriptions_can_be_upgraded() {
    let mut fixture = start_large_group(30, 2_000, 0);
    fixture.heartbeat(("g", "new", 0), "orders0", 0).unwrap();
    assert!(matches!(fixture.groups().get(&group_id("g")), Some(AnyGroup::Consumer(_))));
}

#[test]
#[ignore = "slow"]
fn largest_member_and_assignment_fit_in_a_cluster_journal() {
    Simulation::run_on_each_journal(1, |simulation| {
        let joined = simulation.call(1, join_request("g", vec![0; 8_000_000].into()), 3).unwrap();
        assert_eq!(joined.error_code, 0);
        let assignment = SyncGroupRequestAssignment::default()
            .with_member_id(joined.member_id.clone())
            .with_assignment(vec![0; 16_000_000].into());
        let sync = SyncGroupRequest::default()
            .with_group_id(group_id("g"))
            .with_member_id(joined.member_id)
            .with_generation_id(joined.generation_id)
            .with_assignments(vec![assignment]);
        let synced = simulation.call(1, sync, 3).unwrap();
        assert_eq!((synced.error_code, synced.assignment.len()), (0, 16_000_000));
    });
}

#[test]
fn group_that_grew_with_room_rebalances_without() {
    let mut fixture = Fixture::new(2 << 20);
    fixture.create_topics("t", 100, 1);
    for (member, pattern) in [("a", "x.*"), ("b", "x.*"), ("a", "t.*")] {
        fixture.heartbeat(("g", member, 0), pattern, 0).unwrap();
    }
    for host in ["/10.0.0.1", "/10.0.0.2", "/10.0.0.3"] {
        fixture.host = host;
        fixture.fill(host, 0);
    }
    fixture.heartbeat(("g", "b", 0), "t.*", 0).unwrap();
    fixture.heartbeat(("g", "a", -1), "t.*", 0).unwrap();
    fixture.advance(1_000);
    assert_eq!(assigned_count(&fixture.heartbeat(("g", "b", 0), "t.*", 0).unwrap()), 100);
}

#[test]
#[ignore = "slow"]
fn splits_that_need_no_room_do_not_add_up() {
    let mut fixture = Fixture::new(2 << 20);
    fixture.create_topics("t", 100, 150);
    for member in 0..400 {
        let pattern = if member == 0 { "t.*" } else { "x.*" };
        fixture.heartbeat(("g", &member.to_string(), 0), pattern, 0).unwrap();
    }
    fixture.advance(1_000);
    fixture.fill("small", 0);
    for member in 1..150 {
        // An idle member's departure pays for the ranges of another's new subscription.
        fixture.heartbeat(("g", &(400 - member).to_string(), -1), "x.*", 0).unwrap();
        fixture.heartbeat(("g", &member.to_string(), 0), "t.*", 0).ok();
        fixture.advance(250);
    }
    let memory = fixture.groups().memory();
    assert!(memory.used_bytes() <= memory.limit_bytes() / 16 * 17, "{}", memory.used_bytes());
}

#[test]
fn writes_cover_only_what_a_request_changes() {
    let mut fixture = Fixture::new(MEMORY_BYTES);
    let request = join_request("classic", vec![7; 100_000].into());
    let member_id = fixture.rebalance(&request, b"first").member_id;
    assert!(fixture.save() < 101_000);
    fixture.rebalance(&request.with_member_id(member_id), b"second");
    assert!(fixture.save() < 1_000, "the subscription is unchanged");

    let group = "g".repeat(30_000);
    let epoch = fixture.heartbeat((&group, "large", 0), "orders0", 100_000).unwrap().member_epoch;
    assert!(fixture.save() < 131_000, "the group id is stored once");
    fixture.heartbeat((&group, "small", 0), "orders0", 0).unwrap();
    fixture.save();
    assert!(
        fixture.heartbeat((&group, "large", epoch), "orders0", 0).unwrap().member_epoch > epoch
    );
    assert!(fixture.save() < 1_000, "a new epoch rewrites only the assignment");
}

#[test]
fn groups_keep_no_slice_of_a_request() {
    let mut fixture = Fixture::new(MEMORY_BYTES);
    let frame = Bytes::from(b"text".to_vec());
    let text = || kafka_protocol::protocol::StrBytes::from_utf8(frame.clone()).unwrap();
    let protocol = JoinGroupRequestProtocol::default().with_name(text());
    let request = join_request("", Bytes::new())
        .with_group_id(text().into())
        .with_group_instance_id(Some(text()))
        .with_protocol_type(text())
        .with_protocols(vec![protocol.with_metadata(frame.clone())]);
    fixture.rebalance(&request, b"");
    let heartbeat = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group_id("consumer"))
        .with_member_id(text())
        .with_instance_id(Some(text()))
        .with_rack_id(Some(text()))
        .with_subscribed_topic_names(Some(vec![text().into()]))
        .with_subscribed_topic_regex(Some(text()));
    let client = fixture.client();
    let groups = fixture.coordinator.groups_mut();
    groups.consumer_heartbeat(&heartbeat, client, &fixture.image, now_at(0)).unwrap();
    drop((request, heartbeat));
    assert!(frame.is_unique());
}

#[test]
fn expensive_assignment_runs_in_the_background_once_for_many_joins() {
    let mut fixture = Fixture::new(MEMORY_BYTES);
    fixture.create_topics("t", 1_000, 2);
    let members: Vec<_> = (0..20).map(|number| format!("m{number}")).collect();
    for member in &members {
        let joined = fixture.heartbeat(("g", member, 0), "t.*", 0).unwrap();
        let summary = (joined.member_epoch, assigned_count(&joined), joined.heartbeat_interval_ms);
        assert_eq!(summary, (1, 0, 500));
    }
    assert_eq!(fixture.advance(0), 1);
    for member in &members {
        let response = fixture.heartbeat(("g", member, 1), "t.*", 0).unwrap();
        assert_eq!((assigned_count(&response), response.heartbeat_interval_ms), (100, 5_000));
    }
}

#[test]
fn group_whose_topics_outgrow_its_memory_keeps_its_partitions() {
    let mut fixture = Fixture::new(64 << 10);
    fixture.heartbeat(("g", "first", 0), "orders.*", 0).unwrap();
    fixture.heartbeat(("g", "second", 0), "orders.*", 0).unwrap();
    fixture.create_topics("orders-", 1_000, 1);
    fixture.heartbeat(("g", "first", 2), "orders.*", 0).unwrap();
    fixture.heartbeat(("new", "m", 0), "orders.*", 0).unwrap();
    assert_eq!(fixture.advance(0), 2);
    assert_eq!(fixture.heartbeat(("new", "m", 1), "orders.*", 0), Err(GroupMaxSizeReached));
    assert_eq!(assigned_count(&fixture.heartbeat(("g", "first", 3), "orders.*", 0).unwrap()), 25);

    fixture.heartbeat(("g", "second", -1), "orders.*", 0).unwrap();
    fixture.advance(10_000);
    assert_eq!(assigned_count(&fixture.heartbeat(("g", "first", 3), "orders.*", 0).unwrap()), 50);

    fixture.heartbeat(("g", "restarted", 0), "orders.*", 0).unwrap();
    fixture.advance(10_000);
    fixture.advance(10_000);
    fixture.heartbeat(("g", "first", 4), "orders.*", 0).unwrap();
    let restarted = fixture.heartbeat(("g", "restarted", 4), "orders.*", 0).unwrap();
    assert_eq!(assigned_count(&restarted), 25);
}

#[test]
fn new_topics_do_not_take_groups_beyond_their_share() {
    let mut fixture = Fixture::new(128 << 10);
    let names = (0..).map(|number: u32| number.to_string());
    let join = |name: String| Some((fixture.heartbeat((&name, "m", 0), "p.*", 0).ok()?, name));
    let mut members: Vec<_> = names.map_while(join).collect();
    for round in 0..15 {
        fixture.create_topics(&format!("p{round}-"), 1, 1);
        for (last, name) in &mut members {
            *last = fixture.heartbeat((name, "m", last.member_epoch), "p.*", 0).unwrap();
        }
    }
    fixture.host = "/10.0.0.2";
    fixture.heartbeat(("other", "m", 0), "orders0", 0).unwrap();
}

#[test]
fn new_partitions_do_not_take_groups_beyond_their_share() {
    let mut fixture = Fixture::new(128 << 10);
    let mut epochs = vec![2; fixture.fill("g", 0)];
    for partitions in 51..90 {
        fixture.create_topics("orders", 1, partitions);
        for (number, epoch) in epochs.iter_mut().enumerate() {
            let response = fixture.heartbeat((&format!("g{number}"), "m", *epoch), "orders0", 0);
            *epoch = response.as_ref().unwrap().member_epoch;
            assert_eq!(assigned_count(&response.unwrap()), partitions as usize);
        }
    }
    fixture.host = "/10.0.0.2";
    fixture.heartbeat(("other", "m", 0), "orders0", 0).unwrap();
}

#[test]
fn groups_of_other_brokers_limit_heavy_tenants_only() {
    let mut fixture = Fixture::new(1 << 20);
    fixture.groups().set_total_register_bytes(2 << 20);
    fixture.fill("heavy", 5_000);
    assert!(fixture.groups().memory().used_bytes() < 1 << 17);
    fixture.host = "/10.0.0.2";
    assert!(fixture.fill("light", 0) > 10);
}

#[test]
fn classic_member_keeps_its_partitions_through_a_downgrade_and_an_upgrade() {
    let mut fixture = Fixture::new(MEMORY_BYTES);
    start_classic_consumer(&mut fixture, "orders0", &(0..50).collect::<Vec<_>>());
    for member in ["first", "second"] {
        assert_eq!(assigned_count(&fixture.heartbeat(("g", member, 0), "orders0", 0).unwrap()), 0);
        fixture.heartbeat(("g", member, -1), "orders0", 0).unwrap();
        assert!(matches!(fixture.groups().get(&group_id("g")), Some(AnyGroup::Classic(_))));
    }
}

/// Otherwise, switching back and forth would let a group grow by half each time.
#[test]
fn upgrade_needs_room_even_if_the_group_shrinks() {
    let mut fixture = Fixture::new(1 << 20);
    let mut subscription = vec![0; 2_000];
    subscription[6..10].fill(0xFF);
    let join = join_request("g", subscription.into()).with_group_instance_id(Some(str_bytes("i")));
    fixture.rebalance(&join, &[0; 2_000]);
    fixture.fill("small", 0);
    fixture.groups().set_total_register_bytes(2 << 20);
    let request = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group_id("g"))
        .with_instance_id(join.group_instance_id)
        .with_rebalance_timeout_ms(30_000)
        .with_subscribed_topic_names(Some(Vec::new()));
    let client = fixture.client();
    let image = Arc::clone(&fixture.image);
    let now = now_at(fixture.now_ms);
    let rejected = fixture.groups().consumer_heartbeat(&request, client, &image, now).unwrap_err();
    assert_eq!(rejected, (GroupMaxSizeReached, "the upgraded group would exceed the memory limit"));
}

#[test]
fn upgrade_must_fit_in_memory() {
    let scattered: Vec<_> = (0..10_000).step_by(2).collect();
    for (partitions, expected) in [(10_000, Err(GroupMaxSizeReached)), (2, Ok(()))] {
        let mut fixture = Fixture::new(256 << 10);
        fixture.create_topics("t", 1, partitions);
        start_classic_consumer(&mut fixture, "t0", &scattered);
        assert_eq!(fixture.heartbeat(("g", "m", 0), "t0", 0).map(drop), expected);
    }
}

#[test]
#[ignore = "slow"]
fn loading_expiring_and_unloading_many_groups_take_several_steps() {
    const GROUPS: usize = 1_500;
    let mut fixture = Fixture::new(MEMORY_BYTES);
    for number in 0..GROUPS {
        fixture.heartbeat((&number.to_string(), "m", 0), "orders0", 0).unwrap();
    }
    fixture.save();
    let used_bytes = fixture.groups().memory().used_bytes();
    let count_steps = |fixture: &mut Fixture, step: &dyn Fn(&mut Fixture) -> bool| {
        let steps = (1..100).find(|_| step(fixture));
        assert!(steps > Some(2), "{steps:?}");
    };

    fixture.reconcile(false);
    count_steps(&mut fixture, &|fixture| {
        fixture.advance(0);
        fixture.groups().memory().used_bytes() == 0
    });
    count_steps(&mut fixture, &|fixture| {
        fixture.reconcile(true);
        !fixture.coordinator.is_loading()
    });
    assert!(Shard::all().all(|shard| fixture.coordinator.loaded_shard(shard).is_some()));
    assert_eq!((fixture.save(), fixture.groups().memory().used_bytes()), (0, used_bytes));
    let registers = fixture.engine.registers("group");
    let stored_bytes: usize =
        registers.map(|(name, _, value)| 100 + name.len() + value.len()).sum();
    assert!(fixture.groups().register_bytes().abs_diff(stored_bytes) < stored_bytes / 10);
    assert!(fixture.groups().iter().map(|(id, _)| id).is_sorted());
    assert_eq!(fixture.groups().iter().count(), GROUPS);

    fixture.now_ms = 45_000;
    count_steps(&mut fixture, &|fixture| {
        fixture.advance(0);
        fixture.save();
        fixture.groups().iter().all(|(_, group)| !group.has_members())
    });
    for number in 0..GROUPS {
        fixture.groups().remove_if_empty(&group_id(&number.to_string()));
    }
    fixture.save();
    assert_eq!(fixture.engine.registers("group").count(), 0);
    assert_eq!(fixture.groups().memory().used_bytes(), 0);
    assert_eq!(fixture.groups().register_bytes(), 0);
    assert_eq!(fixture.coordinator.next_deadline_ms(), None);
}
