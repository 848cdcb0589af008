//! Stories of brokers that coordinate groups together.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::join_all;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::{
    DescribeGroupsRequest, GroupId, JoinGroupRequest, ListGroupsRequest,
};
use object_store::ObjectStore;
use straum::broker::Broker;

use super::member::{PARTITIONS, Protocol};
use super::{GROUPS, World, create};
use crate::common::{commit, group, text};

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// A world with so many brokers that have settled, and with groups of two members each, which consume.
fn with_groups(brokers: usize, groups: usize) -> World {
    let mut world = World::new(brokers);
    world.eventually(World::agree);
    let mut client = world.client(1);
    world.wait_for(async move { client.create("t", PARTITIONS, &[]).await });
    for (number, group) in GROUPS.iter().take(groups).enumerate() {
        for _ in 0..2 {
            world.join(group, Protocol::of(number));
        }
    }
    world.pass(seconds(90));
    world.forget_silences();
    world
}

#[test]
fn brokers_that_start_at_once_agree_within_seconds_and_then_share_the_groups() {
    let mut world = World::new(3);
    assert!(world.eventually(World::agree) < seconds(10));
    world.pass(seconds(90));
    assert!(world.agree());
    for port in 1..=3 {
        let share = world.share(port);
        assert!((20..=22).contains(&share), "{share}");
    }
}

#[test]
fn a_broker_that_comes_gets_its_part_one_by_one_and_no_group_rebalances() {
    let mut world = with_groups(3, 12);
    let (before, generations) = (world.coordinators(1), world.generations());
    let new = world.start();
    let mut shares = Vec::new();
    for _ in 0..90 {
        world.pass(seconds(1));
        shares.push(world.share(new));
    }
    assert_eq!(shares[89], 16, "{shares:?}");
    // Each of the others gives one away a second, or two in the time between two looks of this test.
    assert!(shares.windows(2).all(|two| two[1] <= two[0] + 6), "{shares:?}");
    let now = world.coordinators(1);
    assert!(now.iter().zip(&before).filter(|(now, before)| now != before).count() <= 24);
    assert_eq!(world.generations(), generations);
    assert!(world.longest_silence() < seconds(5), "{:?}", world.longest_silence());
}

#[test]
fn when_a_broker_dies_its_groups_alone_notice_and_go_on_in_their_generation() {
    let mut world = with_groups(3, 12);
    let (before, generations) = (world.coordinators(1), world.generations());
    world.kill(3);
    world.pass(seconds(30));
    assert_eq!(world.generations(), generations);
    let silences = world.silences();
    for (group, coordinator) in GROUPS.iter().zip(before).take(12) {
        let limit = if coordinator == 3 { 12 } else { 3 };
        assert!(silences[group] < seconds(limit), "{group} of {coordinator}: {silences:?}");
    }
}

#[test]
fn when_a_broker_leaves_no_group_waits_for_longer_than_a_connection_takes() {
    let mut world = with_groups(3, 12);
    let generations = world.generations();
    world.stop(3);
    world.pass(seconds(30));
    assert_eq!(world.generations(), generations);
    assert!(world.longest_silence() < seconds(3), "{:?}", world.longest_silence());
}

/// It does not know yet that others have its groups.
#[test]
fn a_broker_that_was_paused_takes_no_commit_and_no_group_of_another() {
    let mut world = with_groups(3, 12);
    let (before, generations) = (world.coordinators(1), world.generations());
    let paused = before.iter().position(|port| *port == 3).unwrap();
    let group = GROUPS[paused].clone();
    world.pause(3, seconds(30));
    world.pass(seconds(30));
    let refused = world.ask(3, commit(&group, 1_000), 8).unwrap();
    let error = refused.topics[0].partitions[0].error_code;
    assert_eq!(error, ResponseError::NotCoordinator.code());
    world.pass(seconds(2));
    for (now, before) in world.coordinators(1).into_iter().zip(before) {
        assert!(now == before || before == 3);
    }
    assert_eq!(world.generations(), generations);
}

#[test]
fn a_broker_without_the_store_sends_its_members_to_others_and_they_go_on() {
    let mut world = with_groups(3, 12);
    let generations = world.generations();
    world.cut(3, true);
    world.pass(seconds(40));
    assert_eq!(world.generations(), generations);
    assert!(world.longest_silence() < seconds(20), "{:?}", world.longest_silence());
    world.cut(3, false);
    world.pass(seconds(90));
    assert!(world.agree() && world.share(3) > 0);
    assert_eq!(world.generations(), generations);
}

#[test]
fn groups_go_on_in_their_generation_when_no_broker_reached_the_store_for_a_minute() {
    let mut world = with_groups(3, 12);
    let (generations, commits) = (world.generations(), world.each(|group| group.commits));
    for is_cut in [true, false] {
        (1..=3).for_each(|port| world.cut(port, is_cut));
        world.pass(seconds(60));
    }
    assert_eq!(world.generations(), generations);
    assert!(world.agree());
    assert!(world.history().iter().all(|(group, history)| history.commits > commits[group]));
}

#[test]
fn who_waits_for_other_members_while_the_group_moves_joins_again_and_all_get_one_generation() {
    let mut world = with_groups(2, 0);
    for (group, port) in GROUPS.iter().zip(world.coordinators(1)) {
        if port != 2 {
            continue;
        }
        world.join(group, Protocol::Classic);
        world.pass(seconds(5));
        let generation = world.generations()[group];
        let first = world.join(group, Protocol::Classic);
        world.pass(seconds(5));
        assert!(world.generations()[group] > generation);
        first.abort(); // The next one waits for it.
        world.join(group, Protocol::Classic);
        world.pass(seconds(2));
        world.stop(2);
        world.pass(seconds(30));
        assert_eq!(world.history()[group].owners().len(), 2);
        return;
    }
    panic!("broker 2 coordinates nothing");
}

/// The client learns of it from another broker. A refusal would cost it a second look, and sarama's members their generation.
#[test]
fn a_broker_takes_the_first_commit_of_a_group_that_it_was_just_given() {
    let mut world = with_groups(2, 0);
    let new = world.start();
    let mut moved = 0;
    for _ in 0..600 {
        world.pass(Duration::from_millis(100));
        let given: Vec<_> = world.coordinators(1).iter().map(|port| *port == new).collect();
        let given: Vec<_> = (0..GROUPS.len()).filter(|shard| given[*shard]).collect();
        for shard in given.iter().skip(moved) {
            let committed = world.ask(new, commit(&GROUPS[*shard], 1), 8).unwrap();
            assert_eq!(committed.topics[0].partitions[0].error_code, 0);
        }
        moved = given.len();
    }
    assert!(moved >= 10, "{moved}");
}

#[test]
fn all_brokers_together_list_each_group_once_and_describe_their_own() {
    let mut world = with_groups(3, 12);
    let (mut listed, mut described) = (Vec::new(), Vec::new());
    let all: Vec<_> = GROUPS.iter().take(12).map(|name| group(name)).collect();
    for port in 1..=3 {
        let list = world.ask(port, ListGroupsRequest::default(), 4).unwrap();
        listed.extend(list.groups.into_iter().map(|group| group.group_id));
        let request = DescribeGroupsRequest::default().with_groups(all.clone());
        for group in world.ask(port, request, 5).unwrap().groups {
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
    world.kill(3);
    let complete = world.eventually(|world| {
        let lists = [1, 2].map(|port| world.ask(port, ListGroupsRequest::default(), 4).unwrap());
        lists.iter().map(|list| list.groups.len()).sum::<usize>() == 12
    });
    assert!(complete < seconds(12), "{complete:?}");
}

#[test]
fn one_broker_does_what_is_to_be_done_once_and_another_one_when_that_is_gone() {
    let mut world = with_groups(3, 0);
    let who = |world: &mut World| {
        let ports: Vec<_> = world.brokers.keys().copied().collect();
        let does = |port: &u16| world.read(*port, Broker::runs_maintenance);
        ports.iter().copied().filter(does).collect::<Vec<_>>()
    };
    let first = who(&mut world);
    assert_eq!(first.len(), 1);
    world.kill(first[0]);
    world.pass(seconds(12));
    let next = who(&mut world);
    assert_eq!((next.len(), next != first), (1, true));
}

#[test]
fn offsets_expire_at_the_coordinator_of_their_group_if_that_has_no_members() {
    let mut world = with_groups(3, 6);
    let coordinators = world.coordinators(1);
    for shard in 6..12 {
        world.ask(coordinators[shard], commit(&GROUPS[shard], 1), 8);
    }
    world.pass(seconds(63));
    for port in 1..=3 {
        let expired =
            world.server(port).broker.coordinate(straum::broker::coordination::expire_offsets);
        world.wait_for(expired).unwrap();
        world.pass(seconds(3));
    }
    let left: BTreeSet<_> =
        world.read(1, |broker| broker.engine().groups().map(str::to_owned).collect());
    assert_eq!(left, GROUPS[..6].iter().cloned().collect());
}

/// Others take a broker for dead that cannot write. It still reads, so it hears of that while its own changes wait.
#[test]
fn who_joined_at_a_broker_that_cannot_write_is_no_member_if_the_group_has_moved_meanwhile() {
    let mut world = with_groups(3, 0);
    let coordinators = world.coordinators(1);
    let of_third = GROUPS.iter().zip(coordinators).filter(|(_, port)| *port == 3);
    let groups: Vec<_> = of_third.map(|(group, _)| group).collect();
    world.forbid_writes(3, true);
    world.pass(seconds(4)); // Its next heartbeat is on its way.
    for group in &groups {
        world.join(group, Protocol::Classic);
    }
    world.eventually(|world| !world.coordinators(1).contains(&3));
    for group in &groups {
        world.join(group, Protocol::Classic);
    }
    world.pass(seconds(2));
    world.forbid_writes(3, false);
    world.pass(seconds(20));
    let generations = world.generations();
    world.stop(1); // Others read its groups from the journal. If there are members that nobody hears, their sessions end.
    world.pass(seconds(60));
    assert_eq!(world.generations(), generations);
}

fn join(number: usize, metadata: usize) -> JoinGroupRequest {
    let protocol = JoinGroupRequestProtocol::default().with_name(text("p"));
    JoinGroupRequest::default()
        .with_group_id(group(&number.to_string()))
        .with_session_timeout_ms(45_000)
        .with_protocol_type(text("test"))
        .with_protocols(vec![protocol.with_metadata(vec![0; metadata].into())])
}

/// An entry of the journal is also a message to each broker.
#[test]
fn what_many_members_bring_at_once_is_written_in_parts() {
    let mut world = with_groups(1, 0);
    let ask = |number| {
        let mut client = world.client(1);
        let answer = async move { client.ask(&join(number, 200_000), 3).await.error_code };
        world.runtime.spawn(answer)
    };
    let joined: Vec<_> = (0..60).map(ask).collect();
    let joined = world.wait_for(join_all(joined));
    assert!(joined.iter().all(|error| matches!(error, Ok(0))));
    let store = Arc::clone(&world.store);
    let list = async move { store.list(Some(&"entry".into())).try_collect::<Vec<_>>().await };
    let largest = world.wait_for(list).unwrap().iter().map(|entry| entry.size).max();
    assert!(largest < Some(6 << 20), "{largest:?}");
}

/// Java's clients would wait for more than five minutes.
#[test]
fn who_cannot_join_since_the_store_takes_nothing_is_told_so() {
    let mut world = with_groups(1, 0);
    world.forbid_writes(1, true);
    let refused = world.ask(1, join(0, 0), 3).unwrap();
    assert_eq!(refused.error_code, ResponseError::CoordinatorNotAvailable.code());
    world.forbid_writes(1, false);
    world.pass(seconds(5));
    assert_eq!(world.ask(1, join(1, 0), 3).unwrap().error_code, 0);
}

/// Each time, all but one of them have to begin anew.
#[test]
fn members_join_while_several_brokers_create_topics_all_the_time() {
    let mut world = with_groups(3, 0);
    for port in 1..=3 {
        let mut client = world.client(port);
        world.runtime.spawn(async move {
            for number in 0.. {
                client.ask(&create(10_000 * u32::from(port) + number), 7).await;
            }
        });
    }
    for _ in 0..2 {
        for group in GROUPS.iter().take(16) {
            world.join(group, Protocol::Classic);
        }
        world.pass(seconds(10));
    }
    world.eventually(|world| world.history().values().all(|group| group.owners().len() == 2));
}
