//! Scenarios of group coordination across brokers: rebalancing of shards, failover and object
//! storage outages.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::join_all;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::{
    DescribeGroupsRequest, GroupId, JoinGroupRequest, ListGroupsRequest, MetadataRequest,
};
use object_store::ObjectStore;
use straum_broker::broker::Broker;
use straum_broker::metadata::registers::set_register;
use straum_engine::WriteBatch;
use tokio::time::sleep;

use super::member::{PARTITIONS, RebalanceProtocol};
use super::{GROUPS, Simulation, numbered_topic_request};
use crate::common::{
    NON_IDEMPOTENT, batch, group_id, offset_commit_request, produce_request, str_bytes,
};

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Starts a balanced cluster with `groups` consuming groups of two members each.
fn cluster_with_groups(brokers: usize, groups: usize) -> Simulation {
    let mut simulation = Simulation::start_balanced(brokers);
    let mut client = simulation.client(1);
    simulation.wait_for(async move { client.create_topic("t", PARTITIONS, &[]).await });
    for (number, group) in GROUPS.iter().take(groups).enumerate() {
        for _ in 0..2 {
            simulation.spawn_member(group, RebalanceProtocol::for_group(number));
        }
    }
    simulation.advance(seconds(20));
    simulation.reset_heartbeat_gaps();
    simulation
}

#[test]
#[ignore = "slow"]
fn concurrently_started_brokers_converge_and_balance_shards() {
    let mut simulation = Simulation::new(3);
    assert!(simulation.advance_until(Simulation::agrees_on_coordinators) < seconds(10));
    simulation.advance(seconds(90));
    assert!(simulation.agrees_on_coordinators());
    for port in 1..=3 {
        let share = simulation.coordinated_shard_count(port);
        assert!((20..=22).contains(&share), "{share}");
    }
}

#[test]
#[ignore = "slow"]
fn new_broker_gains_shards_gradually_without_group_rebalances() {
    let mut simulation = cluster_with_groups(3, 12);
    let before = simulation.coordinators(1);
    let generations = simulation.generations();
    let new = simulation.start_broker();
    let mut shares = Vec::new();
    for _ in 0..90 {
        simulation.advance(seconds(1));
        shares.push(simulation.coordinated_shard_count(new));
    }
    assert_eq!(shares[89], 16, "{shares:?}");
    // Each of the three other brokers hands over one shard per second, so at most two per sample.
    assert!(shares.windows(2).all(|pair| pair[1] <= pair[0] + 6), "{shares:?}");
    let after = simulation.coordinators(1);
    assert!(after.iter().zip(&before).filter(|(after, before)| after != before).count() <= 24);
    assert_eq!(simulation.generations(), generations);
    assert!(simulation.max_heartbeat_gap() < seconds(5), "{:?}", simulation.max_heartbeat_gap());
}

#[test]
#[ignore = "slow"]
fn broker_crash_affects_only_its_groups_and_preserves_generations() {
    let mut simulation = cluster_with_groups(3, 12);
    let before = simulation.coordinators(1);
    let generations = simulation.generations();
    simulation.kill(3);
    simulation.advance(seconds(30));
    assert_eq!(simulation.generations(), generations);
    let gaps = simulation.heartbeat_gaps();
    for (group, coordinator) in GROUPS.iter().zip(before).take(12) {
        let limit = if coordinator == 3 { 12 } else { 3 };
        assert!(gaps[group] < seconds(limit), "{group} of {coordinator}: {gaps:?}");
    }
}

#[test]
#[ignore = "slow"]
fn graceful_shutdown_costs_groups_only_a_reconnect() {
    let mut simulation = cluster_with_groups(3, 12);
    let generations = simulation.generations();
    simulation.stop(3);
    simulation.advance(seconds(30));
    assert_eq!(simulation.generations(), generations);
    assert!(simulation.max_heartbeat_gap() < seconds(3), "{:?}", simulation.max_heartbeat_gap());
}

/// The resumed broker does not know yet that its groups have moved.
#[test]
#[ignore = "slow"]
fn resumed_broker_rejects_commits_and_does_not_steal_shards() {
    let mut simulation = cluster_with_groups(3, 12);
    let before = simulation.coordinators(1);
    let generations = simulation.generations();
    let paused_shard = before.iter().position(|port| *port == 3).unwrap();
    let group = GROUPS[paused_shard].clone();
    simulation.pause(3, seconds(30));
    simulation.advance(seconds(30));
    let rejected = simulation.call(3, offset_commit_request(&group, 1_000), 8).unwrap();
    let error = rejected.topics[0].partitions[0].error_code;
    assert_eq!(error, ResponseError::NotCoordinator.code());
    simulation.advance(seconds(2));
    for (after, before) in simulation.coordinators(1).into_iter().zip(before) {
        assert!(after == before || before == 3);
    }
    assert_eq!(simulation.generations(), generations);
}

/// Its client has retried it elsewhere, and a later record with the same key would be overwritten.
#[test]
fn resumed_broker_does_not_append_a_record_that_waited_for_it() {
    let mut simulation = cluster_with_groups(2, 0);
    let produce = |simulation: &mut Simulation| {
        let request = produce_request("t", vec![(0, batch(NON_IDEMPOTENT, &[(1, None, "v")]))]);
        simulation.call(2, request, 9).unwrap().responses[0].partition_responses[0].base_offset
    };
    // After a longer pause, the broker would also reject the write as it does in an outage.
    simulation.pause(2, seconds(4));
    assert_eq!(produce(&mut simulation), -1);
    simulation.advance(seconds(2));
    assert_eq!(produce(&mut simulation), 0);
}

/// By default, sarama retries three times, 100 ms apart and on the same connection.
#[test]
fn producer_with_few_and_quick_retries_outlasts_a_pause() {
    const PAUSE: Duration = seconds(6);
    const RETRIES: usize = 3;
    const BACKOFF: Duration = Duration::from_millis(100);
    // A paused process reads a request only when it resumes. A simulated broker reads it at once.
    for first_attempt_after in [Duration::ZERO, PAUSE] {
        Simulation::run_on_each_journal(2, |simulation| {
            let mut client = simulation.client(2);
            let mut client = simulation.wait_for(async move {
                client.create_topic("t", 1, &[]).await;
                client
            });
            simulation.pause(2, PAUSE);
            simulation.advance(first_attempt_after);

            let offset = simulation.wait_for(async move {
                let record = batch(NON_IDEMPOTENT, &[(1, None, "v")]);
                for _ in 0..=RETRIES {
                    let produced = client.produce_to_existing("t", record.clone()).await;
                    let Some(error) = ResponseError::try_from_code(produced.error_code) else {
                        return Some(produced.base_offset);
                    };
                    assert!(error.is_retriable(), "{error}");
                    sleep(BACKOFF).await;
                }
                None
            });

            assert_eq!(offset, Some(0), "first attempt after {first_attempt_after:?}");
        });
    }
}

#[test]
#[ignore = "slow"]
fn groups_fail_over_when_coordinator_loses_object_storage() {
    let mut simulation = cluster_with_groups(3, 12);
    let generations = simulation.generations();
    simulation.set_store_unreachable(3, true);
    simulation.advance(seconds(40));
    assert_eq!(simulation.generations(), generations);
    assert!(simulation.max_heartbeat_gap() < seconds(20), "{:?}", simulation.max_heartbeat_gap());
    simulation.set_store_unreachable(3, false);
    simulation.advance(seconds(90));
    assert!(simulation.agrees_on_coordinators() && simulation.coordinated_shard_count(3) > 0);
    assert_eq!(simulation.generations(), generations);
}

#[test]
#[ignore = "slow"]
fn generations_survive_cluster_wide_object_storage_outage() {
    let mut simulation = cluster_with_groups(3, 12);
    let generations = simulation.generations();
    let commits = simulation.map_group_histories(|group| group.commits);
    for is_unreachable in [true, false] {
        (1..=3).for_each(|port| simulation.set_store_unreachable(port, is_unreachable));
        simulation.advance(seconds(60));
    }
    assert_eq!(simulation.generations(), generations);
    assert!(simulation.agrees_on_coordinators());
    assert!(
        simulation
            .group_histories()
            .iter()
            .all(|(group, history)| history.commits > commits[group])
    );
}

#[test]
#[ignore = "slow"]
fn first_requests_after_object_storage_outage_succeed() {
    let mut simulation = cluster_with_groups(1, 0);
    let server = simulation.server(1);
    let write = || server.broker.propose(WriteBatch::from(set_register("test", b"value")));
    // The outages end at different points of the journal's backoff.
    for outage_ms in (26_000..29_000).step_by(200) {
        simulation.set_store_unreachable(1, true);
        drop(write());
        simulation.advance(Duration::from_millis(outage_ms));
        // The interrupted write is still pending when reads succeed again.
        simulation.set_store_read_only(1, true);
        simulation.set_store_unreachable(1, false);
        simulation.read_broker_state(1, |_| ());
        let written = write();
        simulation.advance(seconds(1));
        simulation.set_store_read_only(1, false);
        simulation.wait_for(written).unwrap();
    }
}

#[test]
#[ignore = "slow"]
fn rebalance_completes_when_coordinator_moves_midway() {
    let mut simulation = cluster_with_groups(2, 0);
    for (group, port) in GROUPS.iter().zip(simulation.coordinators(1)) {
        if port != 2 {
            continue;
        }
        simulation.spawn_member(group, RebalanceProtocol::Classic);
        simulation.advance(seconds(5));
        let generation = simulation.generations()[group];
        let first = simulation.spawn_member(group, RebalanceProtocol::Classic);
        simulation.advance(seconds(5));
        assert!(simulation.generations()[group] > generation);
        first.abort(); // The next member's join waits for this one.
        simulation.spawn_member(group, RebalanceProtocol::Classic);
        simulation.advance(seconds(2));
        simulation.stop(2);
        simulation.advance(seconds(30));
        assert_eq!(simulation.group_histories()[group].owners().len(), 2);
        return;
    }
    panic!("broker 2 coordinates no group");
}

/// The client learns of the move from another broker. A rejection would cost it another coordinator
/// lookup, and would make sarama members lose their generation.
#[test]
#[ignore = "slow"]
fn new_coordinator_accepts_first_commit() {
    let mut simulation = cluster_with_groups(2, 0);
    let new = simulation.start_broker();
    let mut moved = 0;
    for _ in 0..600 {
        simulation.advance(Duration::from_millis(100));
        let is_moved: Vec<_> = simulation.coordinators(1).iter().map(|port| *port == new).collect();
        let moved_shards: Vec<_> = (0..GROUPS.len()).filter(|shard| is_moved[*shard]).collect();
        for shard in moved_shards.iter().skip(moved) {
            let committed =
                simulation.call(new, offset_commit_request(&GROUPS[*shard], 1), 8).unwrap();
            assert_eq!(committed.topics[0].partitions[0].error_code, 0);
        }
        moved = moved_shards.len();
    }
    assert!(moved >= 10, "{moved}");
}

#[test]
#[ignore = "slow"]
fn each_group_is_listed_and_described_by_exactly_one_broker() {
    let mut simulation = cluster_with_groups(3, 12);
    let mut listed = Vec::new();
    let mut described = Vec::new();
    let all: Vec<_> = GROUPS.iter().take(12).map(|name| group_id(name)).collect();
    for port in 1..=3 {
        let list = simulation.call(port, ListGroupsRequest::default(), 4).unwrap();
        listed.extend(list.groups.into_iter().map(|group| group.group_id));
        let request = DescribeGroupsRequest::default().with_groups(all.clone());
        for group in simulation.call(port, request, 5).unwrap().groups {
            match ResponseError::try_from_code(group.error_code) {
                Some(ResponseError::NotCoordinator) => {}
                _ => described.push(group.group_id),
            }
        }
    }
    let sorted = |mut groups: Vec<GroupId>| {
        groups.sort();
        groups
    };
    assert_eq!(sorted(listed), sorted(all.clone()));
    assert_eq!(sorted(described), sorted(all));
    simulation.kill(3);
    let elapsed = simulation.advance_until(|simulation| {
        let lists =
            [1, 2].map(|port| simulation.call(port, ListGroupsRequest::default(), 4).unwrap());
        lists.iter().map(|list| list.groups.len()).sum::<usize>() == 12
    });
    assert!(elapsed < seconds(12), "{elapsed:?}");
}

#[test]
#[ignore = "slow"]
fn maintenance_runs_on_one_broker_and_fails_over() {
    let mut simulation = cluster_with_groups(3, 0);
    let maintainers = |simulation: &mut Simulation| {
        let ports: Vec<_> = simulation.brokers.keys().copied().collect();
        let is_maintainer =
            |port: &u16| simulation.read_broker_state(*port, Broker::runs_maintenance);
        ports.iter().copied().filter(is_maintainer).collect::<Vec<_>>()
    };
    let first = maintainers(&mut simulation);
    assert_eq!(first.len(), 1);
    simulation.kill(first[0]);
    simulation.advance(seconds(12));
    let next = maintainers(&mut simulation);
    assert_eq!((next.len(), next != first), (1, true));
}

#[test]
#[ignore = "slow"]
fn coordinator_expires_offsets_of_empty_groups() {
    let mut simulation = cluster_with_groups(3, 6);
    let coordinators = simulation.coordinators(1);
    for shard in 6..12 {
        simulation.call(coordinators[shard], offset_commit_request(&GROUPS[shard], 1), 8);
    }
    simulation.advance(seconds(63));
    for port in 1..=3 {
        let expired = simulation.server(port).broker.run_in_coordinator(|context| {
            drop(straum_broker::broker::offset_expiry::ExpirySweep::default().step(context));
        });
        simulation.wait_for(expired).unwrap();
        simulation.advance(seconds(3));
    }
    let remaining: BTreeSet<_> = simulation
        .read_broker_state(1, |broker| broker.engine().groups().map(str::to_owned).collect());
    assert_eq!(remaining, GROUPS[..6].iter().cloned().collect());
}

/// A broker that cannot write is presumed dead. It can still read, so it sees its groups move while
/// its own writes are pending.
#[test]
#[ignore = "slow"]
fn pending_join_is_discarded_when_group_moves() {
    let mut simulation = cluster_with_groups(3, 0);
    let coordinators = simulation.coordinators(1);
    let on_third_broker = GROUPS.iter().zip(coordinators).filter(|(_, port)| *port == 3);
    let groups: Vec<_> = on_third_broker.map(|(group, _)| group).collect();
    simulation.set_store_read_only(3, true);
    simulation.advance(seconds(4)); // Its next heartbeat is now pending.
    for group in &groups {
        simulation.spawn_member(group, RebalanceProtocol::Classic);
    }
    simulation.advance_until(|simulation| !simulation.coordinators(1).contains(&3));
    for group in &groups {
        simulation.spawn_member(group, RebalanceProtocol::Classic);
    }
    simulation.advance(seconds(2));
    simulation.set_store_read_only(3, false);
    simulation.advance(seconds(20));
    let generations = simulation.generations();
    simulation.stop(1); // Other brokers reload its groups; a phantom member would time out.
    simulation.advance(seconds(60));
    assert_eq!(simulation.generations(), generations);
}

fn join_request(number: usize, metadata_bytes: usize) -> JoinGroupRequest {
    let protocol = JoinGroupRequestProtocol::default().with_name(str_bytes("p"));
    JoinGroupRequest::default()
        .with_group_id(group_id(&number.to_string()))
        .with_session_timeout_ms(45_000)
        .with_protocol_type(str_bytes("test"))
        .with_protocols(vec![protocol.with_metadata(vec![0; metadata_bytes].into())])
}

/// Each journal entry is also sent to every broker, so its size must be bounded.
#[test]
fn burst_of_member_metadata_is_split_across_entries() {
    let mut simulation = cluster_with_groups(1, 0);
    let spawn_join = |number| {
        let mut client = simulation.client(1);
        let response =
            async move { client.call(&join_request(number, 200_000), 3).await.error_code };
        simulation.runtime.spawn(response)
    };
    let joined: Vec<_> = (0..60).map(spawn_join).collect();
    let joined = simulation.wait_for(join_all(joined));
    assert!(joined.iter().all(|error| matches!(error, Ok(0))));
    let bucket = Arc::clone(&simulation.bucket);
    let list = async move { bucket.list(Some(&"entry".into())).try_collect::<Vec<_>>().await };
    let largest = simulation.wait_for(list).unwrap().iter().map(|entry| entry.size).max();
    assert!(largest < Some(6 << 20), "{largest:?}");
}

/// Without an error, the Java client would wait for more than five minutes.
#[test]
fn join_fails_with_coordinator_not_available_when_writes_fail() {
    let mut simulation = cluster_with_groups(1, 0);
    simulation.set_store_read_only(1, true);
    let rejected = simulation.call(1, join_request(0, 0), 3).unwrap();
    assert_eq!(rejected.error_code, ResponseError::CoordinatorNotAvailable.code());
    simulation.advance(seconds(25));
    assert!(simulation.server(1).broker.health().write_failure().is_some());
    simulation.set_store_read_only(1, false);
    simulation.advance(seconds(5));
    assert_eq!(simulation.call(1, join_request(1, 0), 3).unwrap().error_code, 0);
    assert_eq!(simulation.server(1).broker.health().write_failure(), None);
}

/// In every round, all brokers but one lose the race and must retry.
#[test]
#[ignore = "slow"]
fn members_join_during_continuous_topic_creation() {
    let mut simulation = cluster_with_groups(3, 0);
    for port in 1..=3 {
        let mut client = simulation.client(port);
        simulation.runtime.spawn(async move {
            for number in 0.. {
                client.call(&numbered_topic_request(10_000 * u32::from(port) + number), 7).await;
            }
        });
    }
    for _ in 0..2 {
        for group in GROUPS.iter().take(16) {
            simulation.spawn_member(group, RebalanceProtocol::Classic);
        }
        simulation.advance(seconds(10));
    }
    simulation.advance_until(|simulation| {
        simulation.group_histories().values().all(|group| group.owners().len() == 2)
    });
}

#[test]
fn list_of_brokers_does_not_wait_for_the_storage() {
    let mut simulation = Simulation::start_balanced(2);
    simulation.store(1).hangs_on_get.store(true, Ordering::Relaxed);
    simulation.store(1).hangs_on_put.store(true, Ordering::Relaxed);
    let request = MetadataRequest::default().with_topics(Some(Vec::new()));
    assert_eq!(simulation.call(1, request, 12).unwrap().brokers.len(), 2);
}
