//! How many messages it takes, and how long.

use super::world::{Flight, HOP_NS, World};
use crate::shared::MILLISECOND_NS;
use crate::shared::Token;

/// Clients of all replicas, each of which sends its next message when the last one was answered.
fn busy_clients(world: &mut World, per_replica: u64, span_ms: u64) -> usize {
    let replicas = world.replicas.len();
    let mut token: Token = 1_000;
    for replica in 0..replicas {
        for _ in 0..per_replica {
            token += 1;
            world.send(replica, token, "m");
        }
    }
    let end_ns = world.now_ns + span_ms * MILLISECOND_NS;
    let mut answered = 0;
    while world.now_ns < end_ns {
        world.pass_ms(1);
        for (_, replica, ..) in world.outcomes.split_off(0) {
            answered += 1;
            token += 1;
            world.send(replica, token, "m");
        }
    }
    answered
}

#[test]
fn an_idle_cluster_is_silent() {
    let mut world = World::new(5);
    world.send(0, 1, "a");
    world.pass_ms(5_000);
    world.sent.clear();
    world.pass_ms(60_000);
    assert!(world.sent.is_empty(), "{:?}", world.sent);
}

#[test]
fn after_a_pause_a_send_takes_one_round_trip() {
    let mut world = World::new(2);
    for token in 0..10 {
        world.pass_ms(200);
        let began_ns = world.now_ns;
        world.send(usize::from(token % 2 == 0), token, "m");
        world.pass_ms(10);
        assert_eq!(world.sent_after(token, began_ns).unwrap().1, 2 * HOP_NS);
    }
    // A put, its answer, and a tell.
    assert_eq!(world.sent.len(), 30);
}

/// Two replicas with two clients each: all four commands in an entry, for a forward, a put, its answer and a
/// tell.
#[test]
fn under_load_an_entry_carries_what_all_have() {
    let mut world = World::new(2);
    let answered = busy_clients(&mut world, 2, 2_000);
    let sent = world.sent.len();
    assert!(10 * sent < 11 * answered, "{sent} messages for {answered} commands");
    assert!(answered > 4 * 100, "{answered} answers in 2 s");
}

#[test]
fn five_that_compete_forward_instead_and_none_starves() {
    let mut world = World::new(5);
    busy_clients(&mut world, 1, 2_000);
    let puts = world.count(Flight::is_put);
    assert!(world.count(Flight::is_forward) > 3 * puts, "{puts} puts");
    let by = |replica: usize| world.replicas[replica].applied.next();
    assert!((1..5).all(|replica| by(replica).abs_diff(by(0)) <= 1));
}

/// Else two replicas that both have batches of others compete for each position, and who loses is a round trip late.
#[test]
fn what_comes_to_a_replica_that_creates_no_entries_now_goes_on_to_the_one_that_does() {
    let mut world = World::new(3);
    world.send(0, 1, "a");
    world.pass_ms(5);
    world.lose = Box::new(Flight::is_forward);
    world.send(1, 2, "b");
    world.pass_ms(5);
    world.lose = Box::new(|_| false);
    let forward = world.sent.iter().find(|flight| flight.is_forward()).unwrap();
    let Flight::PeerMessage { bytes, .. } = forward.clone() else { unreachable!() };
    // As if n2 had created the entry before.
    world.deliver(Flight::PeerMessage { from: 1, to: 2, bytes });
    world.pass_ms(30);
    assert_eq!(world.log(1), ["a", "b"]);
    assert_eq!(world.count(|flight| matches!(flight, Flight::Put { from: 2, .. })), 0);
}

/// Replicas that cannot reach each other put their batches themselves, and who wins leaves room.
#[test]
fn replicas_that_cannot_reach_each_other_do_not_starve() {
    let mut world = World::new(3);
    world.lose = Box::new(|flight| matches!(flight, Flight::PeerMessage { .. }));
    let mut slowest_ns = [0; 3];
    let mut asked_ns = [(0, world.now_ns), (1, world.now_ns), (2, world.now_ns)];
    for (token, _) in asked_ns {
        world.send(usize::try_from(token).unwrap(), token, "m");
    }
    let mut next = 3;
    for _ in 0..30_000 {
        world.pass_ms(1);
        for (at_ns, replica, ..) in world.outcomes.split_off(0) {
            let (_, began_ns) = asked_ns[replica];
            slowest_ns[replica] = slowest_ns[replica].max(at_ns - began_ns);
            asked_ns[replica] = (next, at_ns);
            world.send(replica, next, "m");
            next += 1;
        }
    }
    for (replica, slowest_ns) in slowest_ns.into_iter().enumerate() {
        assert!(slowest_ns > 0, "n{replica} was never answered");
        assert!(slowest_ns < 2_000 * MILLISECOND_NS, "n{replica} waited {slowest_ns} ns");
    }
}

#[test]
fn who_only_listens_says_now_and_then_that_it_lives() {
    let mut world = World::new(2);
    for token in 0..500 {
        world.send(0, token, "m");
        world.pass_ms(20);
    }
    // Ten seconds, and twice a second.
    assert!(
        (15..=20).contains(&world.count(Flight::is_alive)),
        "{}",
        world.count(Flight::is_alive)
    );
}

/// Each request to an object store costs money.
#[test]
fn replicas_that_gather_put_one_entry_together_for_each_time() {
    let mut world = World::with_linger(3, Some(100 * MILLISECOND_NS));
    for token in 0..300 {
        world.send(usize::try_from(token % 3).unwrap(), token, "m");
        world.pass_ms(25 + token * 7 % 13);
    }
    let rounds = usize::try_from(world.now_ns / (100 * MILLISECOND_NS)).unwrap();
    let (puts, gets) = (world.count(Flight::is_put), world.count(Flight::is_get));
    assert!(
        puts <= rounds && gets <= rounds / 10,
        "{puts} puts and {gets} gets in {rounds} rounds"
    );
}

/// Brokers have one request with changes of groups on its way at a time.
#[test]
fn replicas_that_gather_answer_each_in_every_round() {
    let mut world = World::with_linger(3, Some(100 * MILLISECOND_NS));
    let answered = busy_clients(&mut world, 1, 10_000);
    assert!(answered >= 3 * 90, "{answered} in 100 rounds of 3 replicas");
}

/// Replicas are some milliseconds apart, and the store is far away: who is late for an entry waits for a whole round trip.
#[test]
fn the_farther_the_store_the_longer_an_entry_waits_for_those_who_forward() {
    let mut world = World::with_linger(3, Some(100 * MILLISECOND_NS));
    world.hop_ns = |flight| match flight {
        Flight::PeerMessage { .. } => 4 * MILLISECOND_NS,
        _ => 75 * MILLISECOND_NS,
    };
    let answered = busy_clients(&mut world, 1, 60_000);
    let puts = world.count(Flight::is_put);
    assert!(2 * answered > 5 * puts, "{answered} answers of 3 replicas in {puts} entries");
}
