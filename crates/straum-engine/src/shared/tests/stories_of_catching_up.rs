//! Coming late, falling behind, and reading what others wrote.

use super::world::{Flight, HOP_NS, World};
use crate::identity::Identity;
use crate::objects::place::StorePlace;
use crate::shared::format::{PeerMessage, read_entry, write_entry, write_run};
use crate::shared::{MILLISECOND_NS, Peer};

#[test]
fn a_replica_is_ready_when_it_has_all_that_was_there_when_it_started() {
    let mut world = World::new(1);
    world.fill(1);
    let replica = world.start(1);
    world.replicas[0] = replica;
    assert!(!world.replicas[0].is_ready());
    world.send(0, 1, "mine");
    world.pass_ms(100);
    assert!(world.replicas[0].is_ready());
    assert_eq!(world.log(0), ["0", "mine"]);
}

/// Thousands of entries are read by runs, many at a time: some tens of round trips and not thousands.
#[test]
fn who_comes_late_reads_runs() {
    let mut world = World::new(1);
    world.fill(64 * 100 + 20);
    let replica = world.start(1);
    world.replicas[0] = replica;
    let began_ns = world.now_ns;
    while !world.replicas[0].is_ready() {
        world.pass_ms(1);
    }
    assert_eq!(world.log(0).len(), 64 * 100 + 20);
    let round_trips = (world.now_ns - began_ns) / (2 * HOP_NS);
    assert!(round_trips <= 24, "{round_trips} round trips");
    assert!(world.count(Flight::is_get) <= 100 + 200, "{}", world.count(Flight::is_get));
}

#[test]
fn a_run_that_nobody_has_written_is_read_one_by_one_and_written() {
    let mut world = World::new(1);
    world.fill(64 * 4 + 1);
    let missing = world.store.remove(&StorePlace::Run(1)).unwrap();
    let replica = world.start(1);
    world.replicas[0] = replica;
    world.pass_ms(200);
    assert_eq!(world.log(0).len(), 64 * 4 + 1);
    assert_eq!(world.store[&StorePlace::Run(1)], missing);
}

#[test]
fn who_completes_a_run_writes_it() {
    let mut world = World::new(2);
    for token in 0..130 {
        world.send(usize::from(token % 3 == 0), token, "m");
        world.pass_ms(100);
    }
    let entries = world.store.keys().filter(|place| matches!(place, StorePlace::Entry(_))).count();
    assert_eq!((entries, world.store.len()), (130, 132));
}

#[test]
fn who_was_halted_for_long_catches_up() {
    let mut world = World::new(2);
    world.fill(1_000);
    // n0 stumbles over what has been put meanwhile, and tells n1 of what it puts after it.
    world.send(0, 1, "a");
    world.pass_ms(200);
    for replica in 0..2 {
        assert_eq!(world.log(replica).len(), 1_000 + 1);
        assert_eq!(world.log(replica)[1_000], "a");
    }
}

#[test]
fn who_asks_to_be_up_to_date_sees_what_nobody_told_it_of() {
    let mut world = World::new(2);
    world.lose = Box::new(Flight::is_tell);
    world.send(0, 1, "a");
    world.pass_ms(10);
    assert!(world.log(1).is_empty());
    let now_ns = world.now_ns;
    world.replicas[1].read_barrier(now_ns, 2);
    world.pass_ms(10);
    assert_eq!(world.log(1), ["a"]);
    assert_eq!(world.read_barriers, [(1, 2)]);
}

/// While others write, each question is about an entry that somebody tells of before the store's answer is here.
#[test]
fn who_is_far_from_the_store_is_up_to_date_though_others_are_always_faster() {
    let mut world = World::new(2);
    world.lose = Box::new(Flight::is_get);
    let asked_at_ns = world.now_ns;
    world.replicas[1].read_barrier(asked_at_ns, 2);
    world.pass_ms(1);
    assert_eq!(world.count(Flight::is_get), 1);
    world.send(0, 1, "a");
    world.pass_ms(20);
    assert_eq!(world.log(1), ["a"]);
    assert_eq!(world.read_barriers, []);
    let place = StorePlace::Entry(0);
    world.deliver(Flight::GetAnswer { to: 1, place, asked_at_ns, found: None });
    world.pass_ms(0);
    assert_eq!(world.read_barriers, [(1, 2)]);
}

/// Reading much at once is for those who are behind.
#[test]
fn who_is_always_asked_to_be_up_to_date_reads_little_once_it_is() {
    let mut world = World::new(2);
    world.fill(63);
    for token in 0..300 {
        let now_ns = world.now_ns;
        world.replicas[1].read_barrier(now_ns, token);
        world.pass_ms(1);
        if token == 100 {
            assert_eq!(world.log(1).len(), 63);
            world.sent.clear();
        }
    }
    let asked = world.count(Flight::is_get);
    assert!(asked < 300, "{asked}");
}

#[test]
fn who_is_read_from_and_has_heard_nothing_looks_for_the_next_reader() {
    let mut world = World::new(2);
    world.lose = Box::new(Flight::is_tell);
    world.send(0, 1, "a");
    world.pass_ms(10);
    let now_ns = world.now_ns;
    world.replicas[1].handle_local_read(now_ns);
    world.pass_ms(10);
    assert!(world.log(1).is_empty(), "it has heard something a moment ago");
    world.pass_ms(300);
    let now_ns = world.now_ns;
    world.replicas[1].handle_local_read(now_ns);
    world.pass_ms(10);
    assert_eq!(world.log(1), ["a"]);
}

/// The first of two tells was on its way for as long as the replica was halted, and the second is lost.
#[test]
fn who_hears_old_news_after_a_long_silence_does_not_take_it_for_all_there_is() {
    let mut world = World::new(2);
    world.lose = Box::new(Flight::is_tell);
    world.send(0, 1, "a");
    world.pass_ms(100);
    let old_news = world.sent.iter().find(|flight| flight.is_tell()).unwrap().clone();
    world.send(0, 2, "b");
    world.pass_ms(60_000);
    world.deliver(old_news);
    assert_eq!(world.log(1), ["a"]);
    world.pass_ms(300);
    let now_ns = world.now_ns;
    assert!(world.replicas[1].known_at_ns() < now_ns - 59_000 * MILLISECOND_NS);
    world.replicas[1].handle_local_read(now_ns);
    world.pass_ms(10);
    assert_eq!(world.log(1), ["a", "b"]);
    assert!(world.replicas[1].known_at_ns() >= now_ns);
}

/// The run that holds the position is asked for, and never answered.
#[test]
fn an_unknown_outcome_is_read_even_if_a_run_is_asked_for() {
    let later_run = |flight: &Flight| match flight {
        Flight::Get { place: StorePlace::Run(run), .. } => *run >= 4,
        _ => false,
    };
    let mut world = World::new(1);
    world.fill(64 * 3 + 63);
    world.lose = Box::new(later_run);
    world.replicas[0] = world.start(1);
    world.pass_ms(100);
    assert!(world.replicas[0].is_ready());
    world.send(0, 1, "a");
    world.pass_ms(50);
    let mut lost = false;
    world.lose = Box::new(move |flight| match flight {
        Flight::Put { place: StorePlace::Entry(_), .. } => !std::mem::replace(&mut lost, true),
        flight => later_run(flight),
    });
    world.send(0, 2, "b");
    world.pass_ms(2_000);
    world.lose = Box::new(|_| false);
    world.pass_ms(10_000);
    assert!(world.sent_after(2, 0).is_some());
}

#[test]
fn a_run_that_has_not_all_its_entries_ends_the_replica() {
    let mut world = World::new(1);
    world.fill(64 * 2);
    let empty = write_run(&Identity::new([77; 16]), 1, []);
    world.store.insert(StorePlace::Run(1), empty.into());
    world.replicas[0] = world.start(1);
    world.pass_ms(1_000);
    let failure = world.replicas[0].poll().failure.unwrap().to_string();
    assert_eq!(failure, "run 1 of the journal has 0 entries");
}

/// Somebody tells of an entry that there is not, and cannot be for long.
#[test]
fn who_is_told_of_what_does_not_exist_finds_out_and_goes_on() {
    let mut world = World::new(2);
    world.send(0, 1, "a");
    world.pass_ms(100);
    world.send(0, 3, "b");
    world.pass_ms(100);
    let entry = world.store[&StorePlace::Entry(0)].clone();
    let (identity, read) = read_entry(&entry, 0).unwrap();
    let entry = write_entry(&identity, 1 << 40, 5, [&*read.batches[0].to_bytes()]);
    let wrong = PeerMessage::Tell { position: 1 << 40, entry: &entry }.to_bytes(&identity);
    let now_ns = world.now_ns;
    world.replicas[1].handle_message(now_ns, Peer(0), &wrong).unwrap();
    world.pass_ms(2_000);
    let asked = world.count(Flight::is_get);
    assert!(asked < 200, "{asked}");
    world.send(1, 2, "c");
    world.pass_ms(2_000);
    assert_eq!(world.log(0), ["a", "b", "c"]);
}
