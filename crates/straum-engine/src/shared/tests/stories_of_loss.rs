//! Lost, late and repeated messages change nothing but the time it takes.

use super::world::{Flight, World};
use crate::command::{Append, Command, OffsetCommitMode, Outcome};
use crate::objects::place::StorePlace;
use crate::shared::{
    GetAnswer, MAX_REQUEST_BYTES, MILLISECOND_NS, Peer, PutAnswer, ReplicaFailure,
};

#[test]
fn what_one_sends_all_have() {
    let mut world = World::new(3);
    world.send(0, 1, "a");
    world.pass_ms(20);
    for replica in 0..3 {
        assert_eq!(world.log(replica), ["a"]);
    }
    assert_eq!(world.sent_after(1, 0).unwrap().0, 0);
}

#[test]
fn two_who_propose_at_once_are_both_served_and_in_one_order() {
    let mut world = World::new(2);
    world.send(0, 1, "a");
    world.send(1, 2, "b");
    world.pass_ms(50);
    assert_eq!(world.log(0), ["a", "b"]);
    assert_eq!(world.log(1), ["a", "b"]);
    assert_eq!(world.count(Flight::is_get), 0, "who lost was told what had won");
}

#[test]
fn a_put_whose_answer_is_lost_is_found_by_reading_and_not_put_again() {
    let mut world = World::new(1);
    world.lose = Box::new(|flight| matches!(flight, Flight::PutAnswer { .. }));
    world.send(0, 1, "a");
    world.pass_ms(1_000);
    assert_eq!(world.log(0), ["a"]);
    assert_eq!((world.count(Flight::is_put), world.store.len()), (1, 1));
}

#[test]
fn a_put_that_is_lost_is_read_and_put_again() {
    let mut world = World::new(1);
    let mut lost = false;
    world.lose = Box::new(move |flight| flight.is_put() && !std::mem::replace(&mut lost, true));
    world.send(0, 1, "a");
    world.pass_ms(1_000);
    assert_eq!(world.log(0), ["a"]);
    let puts: Vec<_> = world.sent.iter().filter(|flight| flight.is_put()).collect();
    assert_eq!(puts.len(), 2);
    assert_eq!(puts[0], puts[1], "what is put at a position never changes");
}

/// The network may carry a put twice. The second one is answered "taken", perhaps before the answer to the first one
/// arrives, and the entry is ours all the same.
#[test]
fn taken_by_ourselves_is_not_taken_for_another() {
    let mut world = World::new(1);
    world.lose = Box::new(|flight| matches!(flight, Flight::PutAnswer { .. }));
    world.send(0, 1, "a");
    world.pass_ms(1);
    let now_ns = world.now_ns;
    world.replicas[0].handle_put(now_ns, StorePlace::Entry(0), PutAnswer::Taken);
    world.pass_ms(10);
    world.replicas[0].handle_put(now_ns, StorePlace::Entry(0), PutAnswer::Created);
    world.pass_ms(10);
    assert_eq!(world.log(0), ["a"]);
    assert_eq!(world.outcomes.len(), 1);
}

#[test]
fn a_forwarded_batch_whose_entry_nobody_hears_of_takes_effect_once() {
    let mut world = World::new(2);
    world.send(0, 1, "a");
    world.pass_ms(10);
    // n1 has heard of n0, forwards, and hears nothing more.
    world.lose = Box::new(Flight::is_tell);
    world.send(1, 2, "b");
    world.pass_ms(2_000);
    assert_eq!(world.count(Flight::is_forward), 1);
    assert_eq!(world.log(0), ["a", "b"]);
    assert_eq!(world.log(1), ["a", "b"]);
    assert_eq!(world.sent_after(2, 0).unwrap().0, 1);
}

#[test]
fn a_forward_that_comes_twice_or_late_takes_effect_once() {
    let mut world = World::new(2);
    world.send(0, 1, "a");
    world.pass_ms(10);
    world.send(1, 2, "b");
    world.pass_ms(50);
    let forward = world.sent.iter().find(|flight| flight.is_forward()).unwrap();
    let Flight::PeerMessage { bytes, .. } = forward.clone() else { unreachable!() };
    let now_ns = world.now_ns;
    world.replicas[0].handle_message(now_ns, Peer(0), &bytes).unwrap();
    world.pass_ms(1_000);
    assert_eq!(world.log(0), ["a", "b"]);
    assert_eq!(world.store.len(), 2);
}

#[test]
fn a_batch_whose_forward_is_lost_is_put_by_its_own_replica() {
    let mut world = World::new(2);
    world.send(0, 1, "a");
    world.pass_ms(10);
    world.lose = Box::new(Flight::is_forward);
    world.send(1, 2, "b");
    world.pass_ms(1_000);
    assert_eq!(world.log(1), ["a", "b"]);
}

/// A lost forward of a client's batch is made good by its replica. Nobody would put a lost list again.
#[test]
fn a_list_of_segments_is_not_forwarded() {
    let mut world = World::with_linger(2, Some(100 * MILLISECOND_NS));
    world.send(0, 1, "a");
    world.pass_ms(5);
    world.lose = Box::new(Flight::is_forward);
    let mut list = world.replicas[1].applied.segments().unwrap().list.clone();
    list.epoch += 1;
    world.replicas[1].put_own_list(&list);
    world.send(1, 2, "b");
    world.pass_ms(1_000);
    assert_eq!(world.replicas[0].applied.segments().unwrap().list.epoch, list.epoch);
}

#[test]
fn an_entry_is_not_exposed_before_its_predecessor() {
    let mut world = World::new(2);
    // n1 never hears of "a", and cannot read for a while.
    world.lose = Box::new(|flight| match flight {
        Flight::Get { from: 1, .. } => true,
        flight => flight.is_tell(),
    });
    world.send(0, 1, "a");
    world.pass_ms(50);
    world.lose = Box::new(Flight::is_get);
    world.send(0, 2, "b");
    world.pass_ms(50);
    assert_eq!(world.log(0), ["a", "b"]);
    assert!(world.log(1).is_empty());
    world.lose = Box::new(|_| false);
    world.pass_ms(1_000);
    assert_eq!(world.log(1), ["a", "b"]);
}

#[test]
fn a_store_that_is_silent_for_a_minute_delays_and_is_not_asked_all_the_time() {
    let mut world = World::new(2);
    world.lose = Box::new(|flight| matches!(flight, Flight::Put { .. } | Flight::Get { .. }));
    world.send(0, 1, "a");
    world.pass_ms(60_000);
    assert!(world.sent.len() < 200, "{}", world.sent.len());
    world.lose = Box::new(|_| false);
    world.pass_ms(3_000);
    assert_eq!(world.log(1), ["a"]);
}

#[test]
fn a_store_that_answers_with_errors_is_asked_again() {
    let mut world = World::new(1);
    world.lose = Box::new(|flight| matches!(flight, Flight::Put { .. } | Flight::Get { .. }));
    world.send(0, 1, "a");
    let now_ns = world.now_ns;
    world.replicas[0].handle_put(now_ns, StorePlace::Entry(0), PutAnswer::Unknown);
    world.pass_ms(400);
    let now_ns = world.now_ns;
    world.replicas[0].handle_get(now_ns, StorePlace::Entry(0), 0, GetAnswer::Unknown);
    world.lose = Box::new(|_| false);
    world.pass_ms(2_000);
    assert_eq!(world.log(0), ["a"]);
}

#[test]
fn a_request_that_nobody_waits_for_any_more_is_not_put_later() {
    let mut world = World::new(1);
    world.lose = Box::new(|flight| matches!(flight, Flight::Put { .. } | Flight::Get { .. }));
    world.send(0, 1, "a");
    world.send(0, 2, "b");
    world.pass_ms(5_000);
    world.replicas[0].forget(1);
    world.replicas[0].forget(2);
    world.lose = Box::new(|_| false);
    world.pass_ms(3_000);
    assert_eq!(world.log(0), ["a"], "only what was under way already");
}

#[test]
fn garbage_is_refused_when_told_and_ends_the_replica_when_stored() {
    let mut world = World::new(2);
    for garbage in
        [&b""[..], b"\x02", b"\x01\x03", b"\x02\x04\0\0\0\0\0\0\0\0\x01\xff", b"\x02\x09"]
    {
        assert!(world.replicas[0].handle_message(0, Peer(0), garbage).is_err());
    }
    let now_ns = world.now_ns;
    world.replicas[0].handle_get(now_ns, StorePlace::Entry(0), 0, GetAnswer::Found(b"\x09"));
    let failure = world.replicas[0].poll().failure.unwrap().to_string();
    assert!(failure.starts_with("entry 0 of the journal: it has format version 9,"), "{failure}");
    assert_eq!(world.replicas[0].poll().timeout_at_ns, None);
}

#[test]
fn what_is_too_large_for_a_value_is_refused_and_the_largest_is_stored() {
    let mut world = World::new(2);
    let message = vec![b'x'; MAX_REQUEST_BYTES + 1];
    let append = |record| crate::WriteBatch::from(Command::Append(Append::record("k", record)));
    let largest = &message[8..]; // The command has its kind, its key and its length, too.
    assert!(world.replicas[0].propose(0, 1, &append(&message)).is_err());
    world.replicas[0].propose(0, 2, &append(largest)).unwrap();
    world.replicas[0].propose(0, 3, &append(b"small")).unwrap();
    world.pass_ms(100);
    assert_eq!(world.log(1).iter().map(String::len).collect::<Vec<_>>(), [largest.len(), 5]);
    assert_eq!(world.store.len(), 2, "a large request is an entry of its own");
}

#[test]
fn a_commit_is_in_the_journal_unless_it_changes_nothing() {
    let mut world = World::new(2);
    world.send(0, 1, "a");
    world.pass_ms(20);
    let now_ns = world.now_ns;
    let commit = Command::Commit {
        group: "",
        log: "k",
        offset: 0,
        metadata: b"",
        mode: OffsetCommitMode::Raise,
    };
    world.replicas[1].propose(now_ns, 2, &commit.into()).unwrap();
    world.pass_ms(1_000);
    assert_eq!(world.replicas[0].engine().committed("", "k").unwrap().offset, 0);
    assert_eq!(world.store.len(), 2);
    let now_ns = world.now_ns;
    world.replicas[0].propose(now_ns, 3, &commit.into()).unwrap();
    world.pass_ms(20);
    assert_eq!(world.store.len(), 2);
    let mut outcomes = world.outcomes.iter();
    assert!(
        outcomes.any(|(_, replica, token, one)| (*replica, *token, *one) == (0, 3, Outcome::Done))
    );
}

/// A replica is halted with its put at 5 on the way. The others go on, and something becomes of the entries before 64. Then
/// the replica goes on.
fn a_replica_is_halted_while_entries_go(world: &mut World, go: impl FnOnce(&mut World)) {
    for token in 0..5 {
        world.send(0, token, "before");
        world.pass_ms(100);
    }
    // The halted replica is n1: nothing that it sends arrives for now, and it hears nothing.
    world.lose = Box::new(|flight| match flight {
        Flight::Put { from, .. } | Flight::Get { from, .. } | Flight::PeerMessage { from, .. } => {
            *from == 1
        }
        _ => false,
    });
    world.send(1, 1_000, "halted");
    let put = world.sent.iter().rfind(|flight| flight.is_put()).cloned().unwrap();
    assert!(matches!(&put, Flight::Put { from: 1, place: StorePlace::Entry(5), .. }), "{put:?}");
    let substitute = world.start(2);
    let halted = std::mem::replace(&mut world.replicas[1], substitute);
    for token in 5..70 {
        world.send(0, token, "meanwhile");
        world.pass_ms(100);
    }
    go(world);
    world.pass_ms(100);
    world.replicas[1] = halted;
    world.lose = Box::new(|flight| flight.is_tell() || flight.is_forward());
    world.deliver(put);
    world.pass_ms(5_000);
}

#[test]
fn who_was_halted_while_entries_made_room_for_others_acknowledges_nothing_that_nobody_reads() {
    let mut world = World::new(2);
    a_replica_is_halted_while_entries_go(&mut world, |world| {
        world.store.retain(|place, _| matches!(place, StorePlace::Entry(64..)));
        world.gone_before = 64;
    });
    assert_eq!(world.sent_after(1_000, 0), None);
    let cut_off = ReplicaFailure::CutOff { position: 5 };
    assert_eq!(world.replicas[1].poll().failure, Some(cut_off));
    assert!(!world.log(0).contains(&"halted".to_owned()));
    // A replica that starts finds that it cannot begin at the beginning.
    world.replicas[1] = world.start(2);
    world.pass_ms(1_000);
    assert_eq!(world.replicas[1].poll().failure, Some(ReplicaFailure::CutOff { position: 0 }));
}

/// A position must stay taken: if entries are deleted, the story before ends with a message that was acknowledged and
/// that nobody else ever sees.
#[test]
fn if_entries_were_deleted_something_would_be_acknowledged_that_nobody_reads() {
    let mut world = World::new(2);
    a_replica_is_halted_while_entries_go(&mut world, |world| {
        world.store.retain(|place, _| *place >= StorePlace::Entry(64));
    });
    assert!(world.sent_after(1_000, 0).is_some());
    assert!(!world.log(0).contains(&"halted".to_owned()));
}
