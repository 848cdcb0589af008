//! Replicas of a shared journal on a store with objects, in one thread on a clock that jumps, with everything that can go
//! wrong: answers lost, requests late by minutes or done twice, errors, halts, kills. What was acknowledged is there, once,
//! at its offset, and every replica says so.
//!
//! A seed that fails is printed; `STRAUM_SEED=n` runs it alone, `STRAUM_SEEDS=n` so many.

pub(crate) mod store;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};

use store::Mistake;
use straum_engine::shared::ReplicaFailure;
use world::{Faults, World};

use crate::common::{DELETE_TOPIC, PARTITIONS, PUT_TOPIC};

fn seeds(default: u64) -> std::ops::Range<u64> {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    match (number("STRAUM_SEED"), number("STRAUM_SEEDS")) {
        (Some(seed), _) => seed..seed + 1,
        (None, count) => 0..count.unwrap_or(default),
    }
}

fn run(seed: u64, mistake: Option<Mistake>) -> World {
    let mut world = World::new(seed, Faults { mistake, ..Faults::all() });
    world.live_ms(200_000);
    world.heal_and_settle();
    world
}

#[test]
fn whatever_goes_wrong_what_was_acknowledged_is_there_once_and_all_replicas_agree() {
    let (mut segments, mut laps, mut removed, mut packed) = (0, 0, 0, 0);
    let (mut passes, mut vain_passes, mut ended) = (0, 0, [0; 2]);
    let mut rejections = [0; 3];
    for seed in seeds(10) {
        println!("seed {seed}");
        let world = run(seed, None);
        world.judge().unwrap_or_else(|error| panic!("STRAUM_SEED={seed}: {error}"));
        segments += world.segments();
        laps += world.laps();
        removed += world.removed();
        packed += world.packed_objects();
        passes += world.passes;
        vain_passes += world.vain_passes;
        ended.iter_mut().zip(world.transactions()).for_each(|(all, its)| *all += its);
        rejections.iter_mut().zip(world.topic_rejections()).for_each(|(all, its)| *all += its);
    }
    println!("{segments} segments, {laps} laps, {removed} objects removed, {packed} of many");
    println!("{passes} passes of compaction, {vain_passes} in vain");
    let [committed, aborted] = ended;
    println!("{committed} transactions were committed, {aborted} aborted");
    println!("{rejections:?} conflicts, unknown partitions, and topics over the limit");
    let counts = [segments, removed, packed, passes, vain_passes, committed, aborted];
    let counts = [&counts[..], &rejections].concat();
    assert!(laps > 0 && !counts.contains(&0), "not everything happened that can go wrong");
}

/// So it means something that nothing is found otherwise. With `STRAUM_SEEDS=n` it tells in how many of these.
#[test]
fn a_promise_that_is_not_kept_is_found_out() {
    for mistake in [
        Mistake::OverwritesEntry,
        Mistake::CallsTakenCreated,
        Mistake::ForgetsEntries,
        Mistake::AnswersTooEarly,
        Mistake::RemovesAllOld,
        Mistake::ReadsStale,
        Mistake::ReusesLife,
    ] {
        let is_found = |seed: &u64| {
            let judged = catch_unwind(AssertUnwindSafe(|| run(*seed, Some(mistake)).judge()));
            !matches!(judged, Ok(Ok(())))
        };
        let enough = if std::env::var_os("STRAUM_SEEDS").is_some() { usize::MAX } else { 1 };
        let found = seeds(100).filter(is_found).take(enough).count();
        println!("{mistake:?} is found in {found}");
        assert!(found > 0, "{mistake:?} is not found");
    }
}

/// A replica whose large record is in the store, but not in the journal yet.
fn halted_before_its_entry(span_ms: u64) -> World {
    let mut world = World::new(1, Faults::none());
    world.live_ms(1_000);
    world.append(0, "a", 100_000);
    while world.data_objects() == 0 {
        world.live_ms(1);
    }
    world.halt(0, span_ms);
    world
}

#[test]
fn who_is_halted_between_its_object_and_its_entry_leaves_no_hole_and_overlaps_nobody() {
    let mut world = halted_before_its_entry(10_000);
    world.append(1, "a", 100_000);
    world.live_ms(5_000);
    assert_eq!((world.acknowledged(1), world.acknowledged(2)), (None, Some(0)));
    assert_eq!(world.messages(2, "a"), [2], "nothing is read early");
    world.live_ms(10_000);
    assert_eq!((world.acknowledged(1), world.acknowledged(2)), (Some(1), Some(0)));
    for seat in 0..3 {
        assert_eq!(world.messages(seat, "a"), [2, 1]);
    }
}

#[test]
fn who_is_halted_for_so_long_that_its_object_went_finds_that_out_before_it_acknowledges_anything() {
    let mut world = halted_before_its_entry(400_000);
    for _ in 0..3 {
        world.live_ms(100_000);
        world.clean_up(1);
    }
    assert_eq!(world.data_objects(), 0);
    world.live_ms(200_000);
    assert_eq!(world.failures, [ReplicaFailure::TakenForDead]);
    assert_eq!(world.acknowledged(1), None);
    world.append(0, "a", 100_000);
    world.live_ms(1_000);
    assert_eq!(world.acknowledged(2), Some(0), "it has started again");
    for seat in 0..3 {
        assert_eq!(world.messages(seat, "a"), [2]);
    }
}

/// A replica with some records of a log, in the midst of a pass of compaction.
fn compacting() -> World {
    let mut world = World::new(1, Faults::none());
    world.live_ms(1_000);
    for _ in 0..20 {
        world.append(0, "c", 100_000);
        world.live_ms(100);
    }
    while world.copies() == 0 {
        world.compact(0);
        world.live_ms(100);
    }
    world
}

/// Ends the passes that a replica is in, or begins one; one of the others cleans up all the time.
fn compact(world: &mut World) {
    let before = (world.passes, world.vain_passes);
    while (world.passes, world.vain_passes) == before {
        world.compact(0);
        world.drop_lost_copies(1);
        world.clean_up(1);
        world.live_ms(50_000);
    }
}

/// The last ones of seven keys.
const COMPACTED: std::ops::RangeInclusive<u64> = 14..=20;

#[test]
fn a_pass_of_compaction_counts_however_long_it_takes() {
    let mut world = compacting();
    compact(&mut world);
    world.start(2);
    world.live_ms(1_000);
    assert_eq!((world.passes, world.vain_passes), (1, 0));
    for seat in 0..3 {
        assert!(world.messages(seat, "c").into_iter().eq(COMPACTED));
    }
}

#[test]
fn who_is_halted_for_hours_in_a_pass_of_compaction_changes_nothing_by_it_but_by_the_next() {
    let mut world = compacting();
    world.halt(0, 400_000);
    for _ in 0..8 {
        world.drop_lost_copies(1);
        world.clean_up(1);
        world.live_ms(50_000);
    }
    compact(&mut world);
    assert_eq!((world.passes, world.vain_passes), (0, 1));
    for seat in 0..3 {
        assert_eq!(world.messages(seat, "c"), (1..=20).collect::<Vec<_>>());
    }
    compact(&mut world);
    assert_eq!((world.passes, world.vain_passes), (1, 1));
    for seat in 0..3 {
        assert!(world.messages(seat, "c").into_iter().eq(COMPACTED));
    }
}

/// A replica remembers a limited number of others. Those that are ended take the places of others, which may have records.
#[test]
fn however_many_dead_replicas_leave_objects_the_records_of_all_others_stay() {
    for records in 1..=2 {
        let mut world = World::new(1, Faults::none());
        world.leave_objects(5_000);
        world.live_ms(100_000);
        for _ in 0..records {
            world.append(0, "a", 100_000);
            world.live_ms(1_000);
        }
        for _ in 0..12 {
            world.clean_up(1);
            world.live_ms(100_000);
        }
        for seat in 0..3 {
            assert_eq!(world.messages(seat, "a"), (1..=records).collect::<Vec<_>>());
        }
        assert!(world.data_objects() < 10, "the others are gone");
    }
}

/// Some segments have no records, and of some most are cut off: that is no reason to make them anew again and again.
#[test]
fn upkeep_comes_to_an_end_when_nothing_changes() {
    let mut world = World::new(1, Faults::none());
    world.live_ms(1_000);
    let work = |world: &mut World, minutes: u64| {
        let worked = (0..minutes).filter(|_| {
            world.live_ms(1_000);
            world.keep_up(0)
        });
        worked.count()
    };
    for _ in 0..40 {
        world.append(0, "a", 30_000);
        world.live_ms(100);
        world.cut_before(0, "b", 0); // Which does nothing, and takes an entry.
        world.live_ms(100);
    }
    assert!(work(&mut world, 1_000) > 0);
    world.cut_before(0, "a", 37);
    assert!(work(&mut world, 1_000) > 0);
    assert_eq!(work(&mut world, 100), 0);
}

/// Dead records lie in the same objects and segments as those that are left.
#[test]
fn after_many_cuts_beside_a_log_that_keeps_everything_at_most_three_times_what_is_left_is_stored() {
    const ROUNDS: u64 = 20;
    for (kept, kept_bytes, cut_bytes) in [(100, 200, 1_500_000), (1, 270_000, 600_000)] {
        let mut world = World::new(1, Faults::none());
        world.live_ms(1_000);
        for round in 1..=ROUNDS {
            (0..kept).for_each(|_| world.append(0, "a", kept_bytes));
            world.append(0, "b", cut_bytes);
            world.live_ms(100);
            world.cut_before(0, "b", round.saturating_sub(10));
            world.live_ms(100);
            world.keep_up(0);
        }
        world.cut_before(0, "b", ROUNDS);
        assert_little_is_dead(&mut world);
        assert_eq!(world.messages(1, "a").len() as u64, kept * ROUNDS);
    }
}

#[test]
fn the_objects_of_a_deleted_topic_are_garbage_collected() {
    let mut world = World::new(1, Faults::none());
    world.live_ms(1_000);
    world.propose(0, PUT_TOPIC);
    for _ in 0..20 {
        world.append(0, "a", 100_000);
        world.append(0, PARTITIONS[0], 1_000_000);
        world.live_ms(100);
    }
    assert!(world.stored_bytes() > 10 * world.left_bytes());
    world.propose(0, DELETE_TOPIC);
    assert_little_is_dead(&mut world);
    assert_eq!(world.messages(1, "a").len(), 20);
}

/// After enough upkeep, at most three times the bytes are stored that are left.
fn assert_little_is_dead(world: &mut World) {
    for _ in 0..100 {
        world.keep_up(0);
        world.live_ms(1_000);
    }
    for _ in 0..3 {
        world.clean_up(0);
        world.live_ms(100_000);
    }
    let (stored, left) = (world.stored_bytes(), world.left_bytes());
    assert!(stored <= 3 * left, "{stored} bytes are stored for {left}");
}

#[test]
fn after_ten_passes_of_compaction_beside_a_log_that_keeps_everything_little_is_dead() {
    let mut world = World::new(1, Faults::none());
    world.live_ms(1_000);
    for passes in 1..=10 {
        for _ in 0..10 {
            world.append(0, "a", 20_000);
            world.append(0, "c", 100_000);
            world.live_ms(100);
        }
        compact(&mut world);
        assert_eq!((world.passes, world.vain_passes), (passes, 0));
    }
    assert_little_is_dead(&mut world);
    assert_eq!([world.messages(1, "a").len(), world.messages(1, "c").len()], [100, 7]);
}
