//! Lost, delayed and duplicated messages affect only latency.

use super::simulation::{Packet, Simulation};
use crate::command::{Append, Command, OffsetCommitMode, Outcome};
use crate::objects::location::ObjectLocation;
use crate::replica::{
    GetResponse, MAX_REQUEST_BYTES, MILLISECOND_NS, Peer, PutResponse, ReplicaFailure,
};

#[test]
fn append_reaches_all_replicas() {
    let mut sim = Simulation::new(3);
    sim.append(0, 1, "a");
    sim.advance_ms(20);
    for replica in 0..3 {
        assert_eq!(sim.read_log(replica), ["a"]);
    }
    assert_eq!(sim.append_result(1, 0).unwrap().offset, 0);
}

#[test]
fn concurrent_proposals_are_applied_in_same_order() {
    let mut sim = Simulation::new(2);
    sim.append(0, 1, "a");
    sim.append(1, 2, "b");
    sim.advance_ms(50);
    assert_eq!(sim.read_log(0), ["a", "b"]);
    assert_eq!(sim.read_log(1), ["a", "b"]);
    assert_eq!(sim.count_sent(Packet::is_get), 0, "the winning entry was announced to the loser");
}

#[test]
fn lost_put_response_is_resolved_by_reading() {
    let mut sim = Simulation::new(1);
    sim.should_drop = Box::new(|packet| matches!(packet, Packet::PutResponse { .. }));
    sim.append(0, 1, "a");
    sim.advance_ms(1_000);
    assert_eq!(sim.read_log(0), ["a"]);
    assert_eq!((sim.count_sent(Packet::is_put), sim.store.len()), (1, 1));
}

#[test]
fn lost_put_is_retried() {
    let mut sim = Simulation::new(1);
    let mut lost = false;
    sim.should_drop =
        Box::new(move |packet| packet.is_put() && !std::mem::replace(&mut lost, true));
    sim.append(0, 1, "a");
    sim.advance_ms(1_000);
    assert_eq!(sim.read_log(0), ["a"]);
    let puts: Vec<_> = sim.sent.iter().filter(|packet| packet.is_put()).collect();
    assert_eq!(puts.len(), 2);
    assert_eq!(puts[0], puts[1], "a retry puts the same entry");
}

/// The network may duplicate a put. The duplicate gets `AlreadyExists`, possibly before the
/// response to the original arrives, but the entry is still this replica's.
#[test]
fn duplicated_put_takes_effect_once() {
    let mut sim = Simulation::new(1);
    sim.should_drop = Box::new(|packet| matches!(packet, Packet::PutResponse { .. }));
    sim.append(0, 1, "a");
    sim.advance_ms(1);
    let now_ns = sim.now_ns;
    sim.replicas[0].handle_put(now_ns, ObjectLocation::Entry(0), PutResponse::AlreadyExists);
    sim.advance_ms(10);
    sim.replicas[0].handle_put(now_ns, ObjectLocation::Entry(0), PutResponse::Created);
    sim.advance_ms(10);
    assert_eq!(sim.read_log(0), ["a"]);
    assert_eq!(sim.outcomes.len(), 1);
}

#[test]
fn forwarded_group_takes_effect_once_when_announcement_is_lost() {
    let mut sim = Simulation::new(2);
    sim.append(0, 1, "a");
    sim.advance_ms(10);
    // n1 knows that n0 is the combiner and forwards to it, but receives no further announcements.
    sim.should_drop = Box::new(Packet::is_announcement);
    sim.append(1, 2, "b");
    sim.advance_ms(2_000);
    assert_eq!(sim.count_sent(Packet::is_forward), 1);
    assert_eq!(sim.read_log(0), ["a", "b"]);
    assert_eq!(sim.read_log(1), ["a", "b"]);
    assert_eq!(sim.append_result(2, 0).unwrap().offset, 1);
}

#[test]
fn duplicate_forward_takes_effect_once() {
    let mut sim = Simulation::new(2);
    sim.append(0, 1, "a");
    sim.advance_ms(10);
    sim.append(1, 2, "b");
    sim.advance_ms(50);
    let forward = sim.sent.iter().find(|packet| packet.is_forward()).unwrap();
    let Packet::PeerMessage { bytes, .. } = forward.clone() else { unreachable!() };
    let now_ns = sim.now_ns;
    sim.replicas[0].handle_message(now_ns, Peer(0), &bytes).unwrap();
    sim.advance_ms(1_000);
    assert_eq!(sim.read_log(0), ["a", "b"]);
    assert_eq!(sim.store.len(), 2);
}

#[test]
fn lost_forward_falls_back_to_direct_put() {
    let mut sim = Simulation::new(2);
    sim.append(0, 1, "a");
    sim.advance_ms(10);
    sim.should_drop = Box::new(Packet::is_forward);
    sim.append(1, 2, "b");
    sim.advance_ms(1_000);
    assert_eq!(sim.read_log(1), ["a", "b"]);
}

/// A replica retries a client's commit group if the forward is lost, but nothing would retry a lost
/// list update.
#[test]
fn segment_list_update_is_not_forwarded() {
    let mut sim = Simulation::new_with_linger(2, Some(100 * MILLISECOND_NS));
    sim.append(0, 1, "a");
    sim.advance_ms(5);
    sim.should_drop = Box::new(Packet::is_forward);
    let mut list = sim.replicas[1].applied.segment_tracker().unwrap().list.clone();
    list.epoch += 1;
    sim.replicas[1].propose_segment_list(&list);
    sim.append(1, 2, "b");
    sim.advance_ms(1_000);
    assert_eq!(sim.replicas[0].applied.segment_tracker().unwrap().list.epoch, list.epoch);
}

#[test]
fn entry_is_not_exposed_before_its_predecessor() {
    let mut sim = Simulation::new(2);
    // n1 misses the announcement of "a", and its reads are lost for a while.
    sim.should_drop = Box::new(|packet| match packet {
        Packet::Get { from: 1, .. } => true,
        packet => packet.is_announcement(),
    });
    sim.append(0, 1, "a");
    sim.advance_ms(50);
    sim.should_drop = Box::new(Packet::is_get);
    sim.append(0, 2, "b");
    sim.advance_ms(50);
    assert_eq!(sim.read_log(0), ["a", "b"]);
    assert!(sim.read_log(1).is_empty());
    sim.should_drop = Box::new(|_| false);
    sim.advance_ms(1_000);
    assert_eq!(sim.read_log(1), ["a", "b"]);
}

#[test]
fn retries_back_off_during_store_outage() {
    let mut sim = Simulation::new(2);
    sim.should_drop = Box::new(|packet| matches!(packet, Packet::Put { .. } | Packet::Get { .. }));
    sim.append(0, 1, "a");
    sim.advance_ms(60_000);
    assert!(sim.sent.len() < 200, "{}", sim.sent.len());
    sim.should_drop = Box::new(|_| false);
    sim.advance_ms(3_000);
    assert_eq!(sim.read_log(1), ["a"]);
}

#[test]
fn store_errors_are_retried() {
    let mut sim = Simulation::new(1);
    sim.should_drop = Box::new(|packet| matches!(packet, Packet::Put { .. } | Packet::Get { .. }));
    sim.append(0, 1, "a");
    let now_ns = sim.now_ns;
    sim.replicas[0].handle_put(now_ns, ObjectLocation::Entry(0), PutResponse::Unknown);
    sim.advance_ms(400);
    let now_ns = sim.now_ns;
    sim.replicas[0].handle_get(now_ns, ObjectLocation::Entry(0), 0, GetResponse::Unknown);
    sim.should_drop = Box::new(|_| false);
    sim.advance_ms(2_000);
    assert_eq!(sim.read_log(0), ["a"]);
}

#[test]
fn canceled_request_is_not_put() {
    let mut sim = Simulation::new(1);
    sim.should_drop = Box::new(|packet| matches!(packet, Packet::Put { .. } | Packet::Get { .. }));
    sim.append(0, 1, "a");
    sim.append(0, 2, "b");
    sim.advance_ms(5_000);
    sim.replicas[0].cancel(1);
    sim.replicas[0].cancel(2);
    sim.should_drop = Box::new(|_| false);
    sim.advance_ms(3_000);
    assert_eq!(sim.read_log(0), ["a"], "only the request that was already in flight");
}

#[test]
fn garbage_is_rejected_from_peer_and_fatal_from_store() {
    let mut sim = Simulation::new(2);
    for garbage in
        [&b""[..], b"\x02", b"\x01\x03", b"\x02\x04\0\0\0\0\0\0\0\0\x01\xff", b"\x02\x09"]
    {
        assert!(sim.replicas[0].handle_message(0, Peer(0), garbage).is_err());
    }
    let now_ns = sim.now_ns;
    sim.replicas[0].handle_get(now_ns, ObjectLocation::Entry(0), 0, GetResponse::Found(b"\x0c"));
    let failure = sim.replicas[0].poll().failure.unwrap().to_string();
    assert!(failure.starts_with("entry 0 of the journal: it has format version 12,"), "{failure}");
    assert_eq!(sim.replicas[0].poll().timeout_at_ns, None);
}

#[test]
fn request_size_limit_is_exact() {
    let mut sim = Simulation::new(2);
    let message = vec![b'x'; MAX_REQUEST_BYTES + 1];
    let append = |payload| crate::WriteBatch::from(Command::Append(Append::new("k", payload)));
    let largest = &message[8..]; // Leaves space for the command's kind, log name and length.
    assert!(sim.replicas[0].propose(0, 1, &append(&message)).is_err());
    sim.replicas[0].propose(0, 2, &append(largest)).unwrap();
    sim.replicas[0].propose(0, 3, &append(b"small")).unwrap();
    sim.advance_ms(100);
    assert_eq!(sim.read_log(1).iter().map(String::len).collect::<Vec<_>>(), [largest.len(), 5]);
    assert_eq!(sim.store.len(), 2, "a large request gets its own entry");
}

#[test]
fn offset_commit_is_journaled_unless_redundant() {
    let mut sim = Simulation::new(2);
    sim.append(0, 1, "a");
    sim.advance_ms(20);
    let now_ns = sim.now_ns;
    let commit = Command::CommitOffset {
        group: "",
        log: "k",
        offset: 0,
        metadata: b"",
        mode: OffsetCommitMode::Advance,
    };
    sim.replicas[1].propose(now_ns, 2, &commit.into()).unwrap();
    sim.advance_ms(1_000);
    assert_eq!(sim.replicas[0].engine().committed_offset("", "k").unwrap().offset, 0);
    assert_eq!(sim.store.len(), 2);
    let now_ns = sim.now_ns;
    sim.replicas[0].propose(now_ns, 3, &commit.into()).unwrap();
    sim.advance_ms(20);
    assert_eq!(sim.store.len(), 2);
    let mut outcomes = sim.outcomes.iter();
    assert!(
        outcomes
            .any(|(_, replica, token, outcome)| (*replica, *token, *outcome)
                == (0, 3, Outcome::Done))
    );
}

/// Pauses a replica while its put at position 5 is in flight. The other replica continues, `evict`
/// disposes of the entries before 64, and then the paused replica resumes.
fn pause_replica_while_evicting_entries(sim: &mut Simulation, evict: impl FnOnce(&mut Simulation)) {
    for token in 0..5 {
        sim.append(0, token, "before");
        sim.advance_ms(100);
    }
    // Pause n1: its packets are lost for now, and it receives nothing.
    sim.should_drop = Box::new(|packet| match packet {
        Packet::Put { from, .. } | Packet::Get { from, .. } | Packet::PeerMessage { from, .. } => {
            *from == 1
        }
        _ => false,
    });
    sim.append(1, 1_000, "paused");
    let put = sim.sent.iter().rfind(|packet| packet.is_put()).cloned().unwrap();
    assert!(
        matches!(&put, Packet::Put { from: 1, location: ObjectLocation::Entry(5), .. }),
        "{put:?}"
    );
    let substitute = sim.new_replica(2);
    let paused = std::mem::replace(&mut sim.replicas[1], substitute);
    for token in 5..70 {
        sim.append(0, token, "meanwhile");
        sim.advance_ms(100);
    }
    evict(sim);
    sim.advance_ms(100);
    sim.replicas[1] = paused;
    sim.should_drop = Box::new(|packet| packet.is_announcement() || packet.is_forward());
    sim.deliver(put);
    sim.advance_ms(5_000);
}

#[test]
fn paused_replica_fails_without_ack_when_entries_are_overwritten() {
    let mut sim = Simulation::new(2);
    pause_replica_while_evicting_entries(&mut sim, |sim| {
        sim.store.retain(|location, _| matches!(location, ObjectLocation::Entry(64..)));
        sim.overwritten_before = 64;
    });
    assert_eq!(sim.append_result(1_000, 0), None);
    let overwritten = ReplicaFailure::EntryOverwritten { position: 5 };
    assert_eq!(sim.replicas[1].poll().failure, Some(overwritten));
    assert!(!sim.read_log(0).contains(&"paused".to_owned()));
    // A new replica finds that the start of the journal was overwritten.
    sim.replicas[1] = sim.new_replica(2);
    sim.advance_ms(1_000);
    assert_eq!(
        sim.replicas[1].poll().failure,
        Some(ReplicaFailure::EntryOverwritten { position: 0 })
    );
}

/// Shows why a position must stay occupied. If entries are deleted instead of overwritten, the
/// previous scenario acknowledges a message that no other replica ever sees.
#[test]
fn deleting_entries_would_lose_acknowledged_write() {
    let mut sim = Simulation::new(2);
    pause_replica_while_evicting_entries(&mut sim, |sim| {
        sim.store.retain(|location, _| *location >= ObjectLocation::Entry(64));
    });
    assert!(sim.append_result(1_000, 0).is_some());
    assert!(!sim.read_log(0).contains(&"paused".to_owned()));
}
