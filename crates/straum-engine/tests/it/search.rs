//! Searches by timestamp and by trailing size agree with a linear scan, in memory and on disk.

use crate::common::{SimulatedEngine, now, open, options};
use straum_engine::files::simulated::SimulatedFileSystem;
use straum_engine::{Append, Command, Offset, ReadBudget, SearchPlan, SearchTarget};
use straum_test_scale::scaled;

/// Returns the offset, timestamp and size of every payload of a log.
fn payload_summaries(engine: &SimulatedEngine, log: &str) -> Vec<(Offset, u64, u64)> {
    let mut summaries = Vec::new();
    let mut next = 0;
    while let Some(read) = engine.read(log, next, u64::MAX, &mut ReadBudget::new(u64::MAX, 0)) {
        let payloads = read.fetch().unwrap();
        summaries.extend(
            payloads
                .iter()
                .map(|payload| (payload.offset, payload.time_ms, payload.bytes.len() as u64)),
        );
        next = payloads.next_offset().unwrap();
    }
    summaries
}

fn linear_search(payloads: &[(Offset, u64, u64)], target: SearchTarget) -> Option<(Offset, u64)> {
    let mut remaining_bytes: u64 = payloads.iter().map(|(_, _, bytes)| bytes).sum();
    let max_time_ms = payloads.iter().map(|(_, time_ms, _)| *time_ms).max();
    for (offset, time_ms, bytes) in payloads {
        let is_match = match target {
            SearchTarget::Time(target_ms) => *time_ms >= target_ms,
            SearchTarget::MaxTime => Some(*time_ms) == max_time_ms,
            SearchTarget::BytesFromEnd(target_bytes) => remaining_bytes - bytes < target_bytes,
        };
        if is_match {
            return Some((*offset, *time_ms));
        }
        remaining_bytes -= bytes;
    }
    None
}

fn execute(search: SearchPlan) -> Option<(Offset, u64)> {
    search.execute().unwrap().map(|found| (found.offset, found.time_ms))
}

/// Replaces the older half of a log with a prefix. If the cut is in a segment, the engine can only
/// estimate the size of the other half.
fn compact_first_half(engine: &mut SimulatedEngine, log: &str) {
    let bounds = engine.bounds(log).unwrap();
    let prefix = &format!("{log}\0copies/1");
    let offsets = payload_summaries(engine, log).into_iter().map(|(offset, ..)| offset);
    let end = offsets.take_while(|offset| *offset < bounds.next_offset / 2).last().unwrap();
    for _ in 0..end {
        engine.append(prefix, &[7; 40]).unwrap();
    }
    let compact = Command::Compact { log, id: bounds.id, prefix, end, checkpoint: b"" };
    while engine.apply(&compact).is_err() {
        engine.sync(now(6_000)).unwrap();
    }
    engine.sync(now(6_000)).unwrap();
    assert!(engine.compacted_prefix(log).is_some());
}

#[test]
fn search_matches_linear_scan() {
    let mut rng = fastrand::Rng::with_seed(7);
    let mut on_disk = 0;
    for seed in 0..u64::from(scaled(12)) {
        let files = SimulatedFileSystem::new(seed);
        // One chunk per log in each file, or many.
        let segment_bytes = if seed % 2 == 0 { 60_000 } else { 600_000 };
        let mut engine = open(&files, options(segment_bytes));
        for step in 0..6_000_u64 {
            let log = ["a", "b", "c"][rng.usize(..3)];
            let payload = vec![7; rng.usize(1..300 - 80 * (step / 1_500) as usize)];
            let time_ms = Some(5_000 + step - rng.u64(..1_000).min(step));
            let append = Append { time_ms, count: rng.u32(1..4), ..Append::new(log, &payload) };
            engine.apply(&Command::Append(append)).unwrap();
            if rng.u32(..2_000) == 0 {
                let next = engine.bounds("a").map_or(0, |bounds| bounds.next_offset);
                engine.apply(&Command::Truncate { log: "a", before: rng.u64(..=next) }).unwrap();
            }
            if rng.u32(..20) == 0 {
                engine.sync(now(step)).unwrap();
            }
        }
        compact_first_half(&mut engine, "b");
        for log in ["a", "b", "c"] {
            let summaries = payload_summaries(&engine, log);
            for _ in 0..60 {
                let target = if rng.bool() {
                    SearchTarget::Time(rng.u64(3_000..12_000))
                } else {
                    SearchTarget::BytesFromEnd(rng.u64(..500_000))
                };
                let search = engine.search(log, target).unwrap();
                on_disk += u32::from(search.needs_io());
                assert_eq!(execute(search), linear_search(&summaries, target), "{log} {target:?}");
            }
            for _ in 0..10 {
                let rest = &summaries[rng.usize(..=summaries.len())..];
                let from = rest.first().map_or(Offset::MAX, |(offset, ..)| *offset);
                for target in [SearchTarget::MaxTime, SearchTarget::Time(rng.u64(3_000..12_000))] {
                    let found = execute(engine.search_from(log, from, target).unwrap());
                    assert_eq!(found, linear_search(rest, target), "{log} {from} {target:?}");
                }
            }
        }
    }
    assert!(on_disk > scaled(1_000), "{on_disk}");
}

/// The size of truncated payloads in a segment is interpolated, and here that is far too much.
#[test]
fn reads_from_a_truncated_segment_stay_within_their_budget() {
    let mut engine = open(&SimulatedFileSystem::new(1), options(60_000));
    let small = Append { count: 1_000_000, ..Append::new("a", b"small") };
    engine.apply(&Command::Append(small)).unwrap();
    for step in 0..1_000 {
        engine.append(if step < 50 { "a" } else { "filler" }, &[7; 1_000]).unwrap();
        engine.sync(now(step)).unwrap();
    }
    engine.apply(&Command::Truncate { log: "a", before: 1_000_000 }).unwrap();

    let mut budget = ReadBudget::new(100_000, 0);
    let plans: Vec<_> = (0..100).filter_map(|_| engine.read("a", 0, 50_000, &mut budget)).collect();

    assert!(plans[0].needs_io());
    let payloads: usize = plans.into_iter().map(|plan| plan.fetch().unwrap().iter().count()).sum();
    assert_eq!(payloads, 100);
}

#[test]
fn read_from_a_segment_is_limited_to_what_it_is_charged() {
    let mut engine = open(&SimulatedFileSystem::new(1), options(60_000));
    for step in 0..1_000 {
        engine.append(if step == 0 { "a" } else { "filler" }, &[7; 1_000]).unwrap();
        engine.sync(now(step)).unwrap();
    }
    let mut budget = ReadBudget::new(100_000, 0);
    let plan = engine.read("a", 0, 50_000, &mut budget).unwrap();
    assert!(plan.needs_io());
    assert_eq!((plan.size_bytes(), budget.remaining_bytes()), (1_000, 99_000));
}

#[test]
fn search_of_missing_log_returns_none() {
    let engine = open(&SimulatedFileSystem::new(1), options(512));
    assert!(engine.search("k", SearchTarget::Time(0)).is_none());
}
