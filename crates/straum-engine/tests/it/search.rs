//! Records are found by their time and by how much comes after them, wherever they are, as by looking at all of them.

use crate::common::{Disk, now, open, options};
use straum_engine::files::simulated::SimulatedFiles;
use straum_engine::{Append, Budget, Command, FoundRecord, Offset, SearchTarget};

/// Offset, time and size of all records of a log.
fn records(engine: &Disk, log: &str) -> Vec<(Offset, u64, u64)> {
    let mut all = Vec::new();
    let mut next = 0;
    while let Some(read) = engine.read(log, next, u64::MAX, &mut Budget::new(u64::MAX, 0)) {
        let records = read.fetch().unwrap();
        all.extend(records.iter().map(|one| (one.offset, one.time_ms, one.bytes.len() as u64)));
        next = records.next_offset().unwrap();
    }
    all
}

fn by_looking(records: &[(Offset, u64, u64)], wanted: SearchTarget) -> Option<FoundRecord> {
    let mut left_bytes: u64 = records.iter().map(|(_, _, bytes)| bytes).sum();
    for (offset, time_ms, bytes) in records {
        let is_it = match wanted {
            SearchTarget::Time(wanted_ms) => *time_ms >= wanted_ms,
            SearchTarget::LastBytes(wanted_bytes) => left_bytes - bytes < wanted_bytes,
        };
        if is_it {
            return Some(FoundRecord { offset: *offset, time_ms: *time_ms });
        }
        left_bytes -= bytes;
    }
    None
}

#[test]
fn a_record_is_found_as_by_looking_at_all() {
    let mut random = fastrand::Rng::with_seed(7);
    let mut on_disk = 0;
    for seed in 0..12 {
        let files = SimulatedFiles::new(seed);
        let segment_bytes = if seed % 2 == 0 { 60_000 } else { 600_000 }; // One chunk of a log in a file, or many.
        let mut engine = open(&files, options(segment_bytes));
        for step in 0..6_000_u64 {
            let log = ["a", "b", "c"][random.usize(..3)];
            let record = vec![7; random.usize(1..300)];
            let time_ms = Some(5_000 + step - random.u64(..1_000).min(step));
            let append =
                Append { time_ms, count: random.u32(1..4), ..Append::record(log, &record) };
            engine.apply(&Command::Append(append)).unwrap();
            if random.u32(..2_000) == 0 {
                let next = engine.bounds("a").map_or(0, |bounds| bounds.next_offset);
                engine.apply(&Command::Cut { log: "a", before: random.u64(..=next) }).unwrap();
            }
            if random.u32(..20) == 0 {
                engine.sync(now(step)).unwrap();
            }
        }
        engine.sync(now(6_000)).unwrap();
        for log in ["a", "b", "c"] {
            let all = records(&engine, log);
            for _ in 0..60 {
                let wanted = if random.bool() {
                    SearchTarget::Time(random.u64(3_000..12_000))
                } else {
                    SearchTarget::LastBytes(random.u64(..500_000))
                };
                let search = engine.search(log, wanted).unwrap();
                on_disk += u32::from(search.is_on_disk());
                assert_eq!(search.find().unwrap(), by_looking(&all, wanted), "{log} {wanted:?}");
            }
        }
    }
    assert!(on_disk > 1_000, "{on_disk}");
}

#[test]
fn a_log_that_is_not_there_cannot_be_searched() {
    let engine = open(&SimulatedFiles::new(1), options(512));
    assert!(engine.search("k", SearchTarget::Time(0)).is_none());
}
