//! Deterministic simulation of a cluster journal with data objects, on one thread and a virtual
//! clock. It injects lost responses, requests delayed by minutes, duplicates, errors, pauses and
//! crashes. Every acknowledged write must appear exactly once, at its offset, on every replica.
//!
//! A failing seed is printed. `STRAUM_SEED=n` runs only that seed.

mod simulation;
pub(crate) mod store;

use std::panic::{AssertUnwindSafe, catch_unwind};

use simulation::{FaultRates, Simulation};
use store::InjectedBug;
use straum_engine::replica::{JournalProfile, ObjectLocation, ReplicaFailure};
use straum_engine::{Append, Command, WriteBatch};
use straum_test_scale::{scaled, scaled_up};

use crate::common::{DELETE_TOPIC, PARTITIONS, PUT_TOPIC};

/// Returns the first `count` seeds, or only the seed that `STRAUM_SEED` names.
fn seeds_to_run(count: u32) -> std::ops::Range<u64> {
    match std::env::var("STRAUM_SEED").map(|text| text.parse::<u64>().unwrap()) {
        Ok(seed) => seed..seed + 1,
        Err(_) => 0..count.into(),
    }
}

fn run_simulation(seed: u64, profile: JournalProfile, bug: Option<InjectedBug>) -> Simulation {
    let mut sim = Simulation::new(seed, FaultRates { profile, bug, ..FaultRates::all() });
    sim.run_for_ms(200_000);
    sim.heal_and_settle();
    sim
}

#[test]
#[ignore = "slow"]
fn acknowledged_writes_survive_faults_and_replicas_agree() {
    let mut segments = 0;
    let mut ring_wraps = 0;
    let mut removed = 0;
    let mut packed = 0;
    let mut passes = 0;
    let mut wasted_passes = 0;
    let mut ended = [0; 2];
    let mut rejections = [0; 3];
    for seed in seeds_to_run(scaled_up(10)) {
        println!("seed {seed}");
        let sim = run_simulation(seed, JournalProfile::Bucket, None);
        sim.check_final_state().unwrap_or_else(|error| panic!("STRAUM_SEED={seed}: {error}"));
        segments += sim.segment_count();
        ring_wraps += sim.ring_wrap_count();
        removed += sim.deleted_object_count();
        packed += sim.packed_object_count();
        passes += sim.compaction_passes;
        wasted_passes += sim.wasted_compaction_passes;
        ended.iter_mut().zip(sim.transaction_counts()).for_each(|(total, count)| *total += count);
        rejections
            .iter_mut()
            .zip(sim.topic_rejection_counts())
            .for_each(|(total, count)| *total += count);
    }
    println!(
        "{segments} segments, {ring_wraps} ring wraps, {removed} objects deleted, {packed} packed"
    );
    println!("{passes} compaction passes, {wasted_passes} wasted");
    let [committed, aborted] = ended;
    println!("{committed} transactions were committed, {aborted} aborted");
    println!("{rejections:?} conflicts, unknown partitions, and topics over the limit");
    let counts = [segments, removed, packed, passes, wasted_passes, committed, aborted];
    let counts = [&counts[..], &rejections].concat();
    assert!(ring_wraps > 0 && !counts.contains(&0), "the seeds did not cover every case");
}

/// Each log has payloads in entries and in data tables, and failovers keep losing uploads.
#[test]
#[ignore = "slow"]
fn acknowledged_writes_survive_faults_with_data_tables() {
    for seed in seeds_to_run(scaled_up(4)) {
        println!("seed {seed}");
        let sim = run_simulation(seed, JournalProfile::Database, None);
        sim.check_final_state().unwrap_or_else(|error| panic!("STRAUM_SEED={seed}: {error}"));
        assert!(sim.store.contents().rejected_entries > 0, "no upload was lost");
    }
}

#[test]
#[ignore = "slow"]
fn replicas_with_a_small_segment_list_survive_faults() {
    for seed in seeds_to_run(scaled(1)) {
        let faults = FaultRates { segment_list_bytes: 12_000, ..FaultRates::all() };
        let mut sim = Simulation::new(seed, faults);
        sim.run_for_ms(200_000);
        sim.heal_and_settle();
        sim.check_final_state().unwrap_or_else(|error| panic!("STRAUM_SEED={seed}: {error}"));
    }
}

const SET_REGISTER: Command<'_> = Command::SetRegister { name: "r", value: Some(b"") };

/// Appends to the log `a` until that is rejected. Returns the number of payloads, and the reason.
fn append_until_rejected(sim: &mut Simulation) -> (u64, String) {
    for count in 0..200 {
        let message = format!("{}:", 1_000 + count);
        let append = Command::Append(Append::new("a", message.as_bytes()));
        sim.run_for_ms(200);
        if let Err(rejection) = sim.try_propose(0, &append.into()) {
            return (count, rejection.to_string());
        }
    }
    panic!("no append was rejected");
}

#[test]
#[ignore = "slow"]
fn full_segment_list_stops_only_appends_until_it_is_shortened() {
    let faults = FaultRates { segment_list_bytes: 4_000, ..FaultRates::none() };
    let mut sim = Simulation::new(1, faults);
    let (count, reason) = append_until_rejected(&mut sim);
    assert!(reason.contains("the segment list is full"), "{reason}");
    for _ in 0..store::RETAINED_ENTRIES {
        sim.propose(0, SET_REGISTER);
        sim.run_for_ms(200);
    }
    (0..3).for_each(|node| sim.start_replica(node));
    sim.run_for_ms(60_000);
    assert_eq!(append_until_rejected(&mut sim), (0, reason));
    sim.truncate_before(0, "a", count - 1);
    sim.heal_and_settle();
    assert_eq!(sim.message_numbers(1, "a").len(), 1 + 3, "one is left, and each replica adds one");
}

#[test]
fn sorting_backlog_admits_deletions_and_writes_that_may_use_the_reserve() {
    let mut sim = Simulation::new(1, FaultRates { has_segment_outage: true, ..FaultRates::none() });
    let (count, _) = append_until_rejected(&mut sim);
    let mut heartbeat = WriteBatch::from(SET_REGISTER);
    sim.try_propose(0, &heartbeat).unwrap_err();
    heartbeat.allow_reserve();
    sim.try_propose(0, &heartbeat).unwrap();
    sim.truncate_before(0, "a", count - 1);
    sim.run_for_ms(1_000);
    assert_eq!(sim.message_numbers(1, "a").len(), 1);
}

/// Shows that the checker can fail. A higher test scale looks for more seeds that detect each bug.
/// At scale 100, the test prints how many of all 100 seeds do.
#[test]
#[ignore = "slow"]
fn injected_bugs_are_detected() {
    for bug in [
        InjectedBug::OverwritesEntry,
        InjectedBug::ReportsExistingAsCreated,
        InjectedBug::ForgetsEntries,
        InjectedBug::AcknowledgesEarly,
        InjectedBug::DeletesLiveObjects,
        InjectedBug::ReadsStale,
        InjectedBug::ReusesInstanceId,
        InjectedBug::IgnoresMissingObjects,
    ] {
        let profile = match bug {
            InjectedBug::IgnoresMissingObjects => JournalProfile::Database,
            _ => JournalProfile::Bucket,
        };
        let is_detected = |seed: &u64| {
            let result = catch_unwind(AssertUnwindSafe(|| {
                run_simulation(*seed, profile, Some(bug)).check_final_state()
            }));
            !matches!(result, Ok(Ok(())))
        };
        let limit = scaled(1) as usize;
        let found = seeds_to_run(100).filter(is_detected).take(limit).count();
        println!("{bug:?} detected in {found} seeds");
        assert!(found > 0, "{bug:?} was not detected");
    }
}

/// Pauses a replica after it has uploaded a large payload but before the payload is in the journal.
fn pause_between_upload_and_entry(profile: JournalProfile, duration_ms: u64) -> Simulation {
    let mut sim = Simulation::new(1, FaultRates { profile, ..FaultRates::none() });
    sim.run_for_ms(1_000);
    sim.append(0, "a", 100_000);
    while sim.data_object_count() == 0 {
        sim.run_for_ms(1);
    }
    sim.pause(0, duration_ms);
    sim
}

#[test]
fn pause_after_upload_causes_no_offset_gap_or_overlap() {
    let mut sim = pause_between_upload_and_entry(JournalProfile::Bucket, 10_000);
    sim.append(1, "a", 100_000);
    sim.run_for_ms(5_000);
    assert_eq!((sim.acknowledged_offset(1), sim.acknowledged_offset(2)), (None, Some(0)));
    assert_eq!(sim.message_numbers(2, "a"), [2], "the paused write is not visible yet");
    sim.run_for_ms(10_000);
    assert_eq!((sim.acknowledged_offset(1), sim.acknowledged_offset(2)), (Some(1), Some(0)));
    for node in 0..3 {
        assert_eq!(sim.message_numbers(node, "a"), [2, 1]);
    }
}

#[test]
fn paused_replica_fails_without_ack_after_its_object_is_collected() {
    for profile in [JournalProfile::Bucket, JournalProfile::Database] {
        let mut sim = pause_between_upload_and_entry(profile, 400_000);
        for _ in 0..3 {
            sim.run_for_ms(100_000);
            sim.run_maintenance(1);
        }
        assert_eq!(sim.data_object_count(), 0);
        sim.run_for_ms(200_000);
        assert_eq!(sim.failures, [ReplicaFailure::DeclaredDead]);
        assert_eq!(sim.acknowledged_offset(1), None);
        sim.append(0, "a", 100_000);
        sim.run_for_ms(1_000);
        assert_eq!(sim.acknowledged_offset(2), Some(0), "the replica has restarted");
        for node in 0..3 {
            assert_eq!(sim.message_numbers(node, "a"), [2]);
        }
    }
}

/// Returns a simulation in which a replica is in the middle of a compaction pass.
fn start_compaction() -> Simulation {
    let mut sim = Simulation::new(1, FaultRates::none());
    sim.run_for_ms(1_000);
    for _ in 0..20 {
        sim.append(0, "c", 100_000);
        sim.run_for_ms(100);
    }
    while sim.compacted_prefix_count() == 0 {
        sim.step_compaction(0);
        sim.run_for_ms(100);
    }
    sim
}

/// Runs replica 0 until its current or next compaction pass ends, while replica 1 collects garbage.
fn finish_compaction(sim: &mut Simulation) {
    let before = (sim.compaction_passes, sim.wasted_compaction_passes);
    while (sim.compaction_passes, sim.wasted_compaction_passes) == before {
        sim.step_compaction(0);
        sim.delete_orphaned_prefixes(1);
        sim.run_maintenance(1);
        sim.run_for_ms(50_000);
    }
}

/// The messages that survive compaction: the last one for each of the seven keys.
const SURVIVING_MESSAGES: std::ops::RangeInclusive<u64> = 14..=20;

#[test]
fn slow_compaction_pass_takes_effect() {
    let mut sim = start_compaction();
    finish_compaction(&mut sim);
    sim.start_replica(2);
    sim.run_for_ms(1_000);
    assert_eq!((sim.compaction_passes, sim.wasted_compaction_passes), (1, 0));
    for node in 0..3 {
        assert!(sim.message_numbers(node, "c").into_iter().eq(SURVIVING_MESSAGES));
    }
}

#[test]
fn long_pause_invalidates_compaction_pass_and_next_succeeds() {
    let mut sim = start_compaction();
    sim.pause(0, 400_000);
    for _ in 0..8 {
        sim.delete_orphaned_prefixes(1);
        sim.run_maintenance(1);
        sim.run_for_ms(50_000);
    }
    finish_compaction(&mut sim);
    assert_eq!((sim.compaction_passes, sim.wasted_compaction_passes), (0, 1));
    for node in 0..3 {
        assert_eq!(sim.message_numbers(node, "c"), (1..=20).collect::<Vec<_>>());
    }
    finish_compaction(&mut sim);
    assert_eq!((sim.compaction_passes, sim.wasted_compaction_passes), (1, 1));
    for node in 0..3 {
        assert!(sim.message_numbers(node, "c").into_iter().eq(SURVIVING_MESSAGES));
    }
}

/// The instance table is bounded. Terminated instances evict others, which may still have live
/// payloads.
#[test]
#[ignore = "slow"]
fn orphans_of_many_dead_replicas_do_not_cause_data_loss() {
    for payloads in 1..=2 {
        let mut sim = Simulation::new(1, FaultRates::none());
        sim.add_orphaned_objects(5_000);
        sim.run_for_ms(100_000);
        for _ in 0..payloads {
            sim.append(0, "a", 100_000);
            sim.run_for_ms(1_000);
        }
        for _ in 0..12 {
            sim.run_maintenance(1);
            sim.run_for_ms(100_000);
        }
        for node in 0..3 {
            assert_eq!(sim.message_numbers(node, "a"), (1..=payloads).collect::<Vec<_>>());
        }
        assert!(sim.data_object_count() < 10, "the orphaned objects are deleted");
    }
}

/// Segments that are empty or mostly truncated must not be rewritten over and over.
#[test]
fn rewriting_stops_when_nothing_changes() {
    let mut sim = Simulation::new(1, FaultRates::none());
    sim.run_for_ms(1_000);
    let count_rewrites = |sim: &mut Simulation, rounds: u64| {
        let rewrites = (0..rounds).filter(|_| {
            sim.run_for_ms(1_000);
            sim.rewrite_segments(0)
        });
        rewrites.count()
    };
    for _ in 0..40 {
        sim.append(0, "a", 30_000);
        sim.run_for_ms(100);
        sim.truncate_before(0, "b", 0); // A no-op that uses up an entry.
        sim.run_for_ms(100);
    }
    assert!(count_rewrites(&mut sim, 1_000) > 0);
    sim.truncate_before(0, "a", 37);
    assert!(count_rewrites(&mut sim, 1_000) > 0);
    assert_eq!(count_rewrites(&mut sim, 100), 0);
}

/// Truncated payloads share objects and segments with those of a log that retains everything.
#[test]
fn space_amplification_is_bounded_after_truncation() {
    const ROUNDS: u64 = 20;
    for (retained, retained_bytes, truncated_bytes) in
        [(100, 200, 1_500_000), (1, 270_000, 600_000)]
    {
        let mut sim = Simulation::new(1, FaultRates::none());
        sim.run_for_ms(1_000);
        for round in 1..=ROUNDS {
            (0..retained).for_each(|_| sim.append(0, "a", retained_bytes));
            sim.append(0, "b", truncated_bytes);
            sim.run_for_ms(100);
            sim.truncate_before(0, "b", round.saturating_sub(10));
            sim.run_for_ms(100);
            sim.rewrite_segments(0);
        }
        sim.truncate_before(0, "b", ROUNDS);
        assert_bounded_space_amplification(&mut sim);
        assert_eq!(sim.message_numbers(1, "a").len() as u64, retained * ROUNDS);
    }
}

#[test]
fn objects_of_deleted_topic_are_garbage_collected() {
    let mut sim = Simulation::new(1, FaultRates::none());
    sim.run_for_ms(1_000);
    sim.propose(0, PUT_TOPIC);
    for _ in 0..20 {
        sim.append(0, "a", 100_000);
        sim.append(0, PARTITIONS[0], 1_000_000);
        sim.run_for_ms(100);
    }
    assert!(sim.stored_bytes() > 10 * sim.live_bytes());
    sim.propose(0, DELETE_TOPIC);
    assert_bounded_space_amplification(&mut sim);
    assert_eq!(sim.message_numbers(1, "a").len(), 20);
}

/// The oldest segment stays live, so the corrupt one cannot simply be dropped from the front.
#[test]
fn rewriting_steps_over_corrupt_object_and_drops_it_once_dead() {
    type Damage = fn(&[u8]) -> Option<Vec<u8>>;
    let damages: [Damage; 3] =
        [|_| None, |bytes| Some(bytes[..70].to_vec()), |bytes| Some(vec![0; bytes.len()])];
    for (is_segment, damage) in
        damages.into_iter().flat_map(|damage| [(true, damage), (false, damage)])
    {
        let mut sim = Simulation::new(1, FaultRates::none());
        sim.run_for_ms(1_000);
        sim.append(0, "b", 100);
        for _ in 0..40 {
            sim.run_for_ms(200);
            sim.append(0, "a", 70_000);
        }
        sim.run_for_ms(1_000);
        let store = sim.store.clone();
        let (location, intact) = {
            let objects = &mut store.contents().objects;
            let is_kind = |location: &ObjectLocation| {
                matches!(location, ObjectLocation::Segment { .. }) == is_segment
            };
            let index = if is_segment { 1 } else { 6 };
            let location = objects.keys().copied().filter(is_kind).nth(index).unwrap();
            (location, objects[&location].clone())
        };
        let replace = |bytes: Option<Vec<u8>>| match bytes {
            Some(bytes) => _ = store.contents().objects.insert(location, bytes.into()),
            None => _ = store.contents().objects.remove(&location),
        };
        replace(damage(&intact));
        for _ in 0..30 {
            sim.rewrite_segments(0);
            sim.run_for_ms(1_000);
        }
        assert!(sim.packed_object_count() > 0, "other segments are packed");
        replace(Some(intact.to_vec()));
        assert_eq!(sim.message_numbers(1, "a").len(), 40, "live offsets are never dropped");

        replace(damage(&intact));
        sim.truncate_before(0, "a", 32);
        assert_bounded_space_amplification(&mut sim);
        assert!(!store.contents().objects.contains_key(&location), "{location:?}");
        assert_eq!(["a", "b"].map(|log| sim.message_numbers(1, log).len()), [8, 1]);
    }
}

/// Asserts that, after enough maintenance, at most three times the live bytes are stored.
fn assert_bounded_space_amplification(sim: &mut Simulation) {
    for _ in 0..100 {
        sim.rewrite_segments(0);
        sim.run_for_ms(1_000);
    }
    for _ in 0..3 {
        sim.run_maintenance(0);
        sim.run_for_ms(100_000);
    }
    let stored = sim.stored_bytes();
    let live = sim.live_bytes();
    assert!(stored <= 3 * live, "{stored} bytes are stored for {live} live bytes");
}

#[test]
#[ignore = "slow"]
fn space_amplification_is_bounded_after_compaction() {
    let mut sim = Simulation::new(1, FaultRates::none());
    sim.run_for_ms(1_000);
    for passes in 1..=10 {
        for _ in 0..10 {
            sim.append(0, "a", 20_000);
            sim.append(0, "c", 100_000);
            sim.run_for_ms(100);
        }
        finish_compaction(&mut sim);
        assert_eq!((sim.compaction_passes, sim.wasted_compaction_passes), (passes, 0));
    }
    assert_bounded_space_amplification(&mut sim);
    assert_eq!([sim.message_numbers(1, "a").len(), sim.message_numbers(1, "c").len()], [100, 7]);
}
