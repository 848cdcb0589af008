//! Large payloads that are not kept in memory, because nobody is reading their log.

use straum_engine::files::simulated::SimulatedFileSystem;
use straum_engine::files::{Directory, File, FileSystem, ReadFile};
use straum_engine::{Command, ReadBudget, ReadPlan};

use crate::common::{SimulatedEngine, now, open, options, read_from};

const SEGMENT_BYTES: u32 = 16 * 1024;

fn large(number: u8) -> Vec<u8> {
    vec![number; 1_000]
}

fn append(engine: &mut SimulatedEngine, log: &str, payload: &[u8], time_ms: u64) {
    engine.append(log, payload).unwrap();
    engine.sync(now(time_ms)).unwrap();
}

fn plan(engine: &SimulatedEngine, from: u64) -> ReadPlan {
    engine.read("a", from, u64::MAX, &mut ReadBudget::new(u64::MAX, 0)).unwrap()
}

fn fetch(plan: ReadPlan) -> Vec<Vec<u8>> {
    plan.fetch().unwrap().iter().map(|payload| payload.bytes.to_vec()).collect()
}

/// Returns an engine whose log `a` has three large payloads, of which the last two are not in memory.
fn engine_with_refs(files: &SimulatedFileSystem) -> SimulatedEngine {
    let mut engine = open(files, options(SEGMENT_BYTES));
    (0..3).for_each(|number| append(&mut engine, "a", &large(number), 1_000));
    engine
}

#[test]
fn large_payloads_stay_in_memory_only_while_the_log_is_being_read() {
    let mut engine = engine_with_refs(&SimulatedFileSystem::new(0));
    assert!(plan(&engine, 2).needs_io());
    append(&mut engine, "a", &large(3), 100_000);
    append(&mut engine, "a", &large(4), 100_000);
    assert!(plan(&engine, 4).needs_io(), "the last read was long ago");
    append(&mut engine, "a", &large(5), 100_000);
    assert!(!plan(&engine, 5).needs_io());
    assert_eq!(fetch(plan(&engine, 0)), (0..6).map(large).collect::<Vec<_>>());
}

#[test]
fn plan_outlives_the_sorting_and_the_deletion_of_its_segment() {
    // The segment is retained if it fills up with large payloads, and otherwise copied.
    for filler_bytes in [1_000, 20] {
        let files = SimulatedFileSystem::new(0);
        let mut engine = engine_with_refs(&files);
        let pending = plan(&engine, 0);
        let expected = [0, 1, 2].map(large);
        let fill = |engine: &mut SimulatedEngine| {
            for _ in 0..4 * SEGMENT_BYTES as usize / filler_bytes {
                append(engine, "b", &vec![9; filler_bytes], 1_000);
            }
        };
        fill(&mut engine);
        let sorted = read_from(&engine, "a", 0, u64::MAX).unwrap();
        assert!(sorted.into_iter().map(|(_, _, payload)| payload).eq(expected.clone()));

        for log in ["a", "b"] {
            engine.apply(&Command::DeleteLog { log }).unwrap();
        }
        fill(&mut engine);
        let file_count = files.list_files().unwrap().len();
        assert_eq!(fetch(pending), expected);
        engine.sync(now(1_000)).unwrap();
        assert!(files.list_files().unwrap().len() < file_count, "the deletions were only delayed");
    }
}

#[test]
fn only_a_read_that_starts_at_a_corrupt_payload_fails() {
    let files = SimulatedFileSystem::new(0);
    let engine = engine_with_refs(&files);
    let names = files.list_files().unwrap();
    let file = files.open(names.iter().find(|name| name.contains(".wal")).unwrap()).unwrap();
    let mut bytes = vec![0; SEGMENT_BYTES as usize];
    file.read_at(0, &mut bytes).unwrap();
    let pos = bytes.windows(1_000).position(|window| window == large(1)).unwrap();
    file.write_at(pos as u64 + 500, &[7]).unwrap();

    assert_eq!(fetch(plan(&engine, 0)), [large(0)]);
    assert!(plan(&engine, 1).fetch().unwrap_err().is_corruption());
    assert_eq!(fetch(plan(&engine, 2)), [large(2)]);
}

#[test]
fn sort_does_not_read_a_payload_before_it_is_written() {
    let mut engine = engine_with_refs(&SimulatedFileSystem::new(0));
    engine.append("a", &large(3)).unwrap();
    for _ in 0..SEGMENT_BYTES / 20 {
        engine.append("b", &[9; 20]).unwrap();
    }
    let _queued_for_the_disk_thread = engine.begin_sync().unwrap();
    engine.run_maintenance().unwrap();
    for _ in 0..2 * SEGMENT_BYTES / 20 {
        engine.append("b", &[9; 20]).unwrap(); // The next segment needs the sort to finish.
    }
    engine.finish_sync(now(1_000)).unwrap();
    let stored = read_from(&engine, "a", 0, u64::MAX).unwrap();
    assert!(stored.into_iter().map(|(_, _, payload)| payload).eq((0..4).map(large)));
}
