//! Compacted prefixes, which replace the first payloads of a log, as seen through the engine's API.

use crate::common::{now, open, options, read_from};
use straum_engine::files::FileSystem;
use straum_engine::files::simulated::SimulatedFileSystem;
use straum_engine::{
    Append, Command, Engine, Offset, Outcome, ReadBudget, Rejection, SearchTarget,
};

const PREFIX_LOG: &str = "k\0copies/1";

/// Appends a 10-byte payload with the given timestamp.
fn append<F: FileSystem>(engine: &mut Engine<F>, log: &str, count: u32, time_ms: u64) {
    let payload = [u8::try_from(time_ms).unwrap(); 10];
    let time_ms = Some(time_ms);
    engine
        .apply(&Command::Append(Append { count, time_ms, ..Append::new(log, &payload) }))
        .unwrap();
}

/// Builds a log of 10 payloads whose first 6 are replaced by a compacted prefix that retains
/// offsets 2 and 5. Each payload's timestamp is ten times its offset.
fn build_compacted_log<F: FileSystem>(engine: &mut Engine<F>) {
    for offset in 0..10 {
        append(engine, "k", 1, 10 * offset);
    }
    append(engine, PREFIX_LOG, 3, 20);
    append(engine, PREFIX_LOG, 3, 50);
    engine.sync(now(1_000)).unwrap();
    assert_eq!(compact(engine, 6), Ok(Outcome::Done));
    engine.sync(now(1_000)).unwrap();
}

fn compact<F: FileSystem>(engine: &mut Engine<F>, end: Offset) -> Result<Outcome, Rejection> {
    let id = engine.bounds("k").unwrap().id;
    let compact = Command::Compact { log: "k", id, prefix: PREFIX_LOG, end, checkpoint: b"n" };
    loop {
        match engine.apply(&compact) {
            Err(Rejection::Busy) => _ = engine.sync(now(1_000)).unwrap(),
            outcome => return outcome,
        }
    }
}

#[test]
fn read_from_compacted_offset_returns_next_payload() {
    let mut engine = Engine::in_memory();
    build_compacted_log(&mut engine);
    for from in 0..10 {
        let read = read_from(&engine, "k", from, u64::MAX).unwrap();
        let offsets: Vec<_> = read.iter().map(|(_, _, payload)| payload[0] / 10).collect();
        let expected: Vec<_> =
            [2, 5, 6, 7, 8, 9].into_iter().filter(|offset| u64::from(*offset) >= from).collect();
        assert_eq!(offsets, expected, "from {from}");
    }
}

#[test]
fn bounds_and_size_reflect_readable_payloads() {
    let mut engine = Engine::in_memory();
    build_compacted_log(&mut engine);
    let bounds = engine.bounds("k").unwrap();
    assert_eq!((bounds.start_offset, bounds.next_offset, bounds.size_bytes), (0, 10, 60));
    let prefix = engine.compacted_prefix("k").unwrap();
    assert_eq!(
        (prefix.log_name, prefix.end, prefix.size_bytes, prefix.checkpoint),
        (PREFIX_LOG, 6, 20, &b"n"[..])
    );
    assert_eq!(engine.compacted_prefix(PREFIX_LOG), None);
}

#[test]
fn search_checks_compacted_prefix_first() {
    let mut engine = Engine::in_memory();
    build_compacted_log(&mut engine);
    let find =
        |target| engine.search("k", target).unwrap().execute().unwrap().map(|found| found.time_ms);
    for (time_ms, expected) in [(0, 20), (21, 50), (51, 60), (90, 90)] {
        assert_eq!(find(SearchTarget::Time(time_ms)), Some(expected), "{time_ms}");
    }
    assert_eq!(find(SearchTarget::Time(91)), None);
    for (bytes, expected) in [(5, 90), (40, 60), (45, 50), (60, 20), (1_000, 20)] {
        assert_eq!(find(SearchTarget::BytesFromEnd(bytes)), Some(expected), "{bytes}");
    }
}

#[test]
fn size_of_compacted_prefix_does_not_depend_on_offsets_deleted_earlier() {
    let files = SimulatedFileSystem::new(1);
    let mut engine = open(&files, options(4_096));
    append(&mut engine, "k", 1_000, 0);
    (0..4).for_each(|_| append(&mut engine, "k", 1, 0));
    engine.apply(&Command::Truncate { log: "k", before: 1_000 }).unwrap();
    append(&mut engine, PREFIX_LOG, 1_001, 0);
    (0..3).for_each(|_| append(&mut engine, PREFIX_LOG, 1, 0));
    for _ in 0..100 {
        engine.append("evicts the others from memory", &[0; 200]).unwrap();
        engine.sync(now(1_000)).unwrap();
    }
    assert_eq!(compact(&mut engine, 1_004), Ok(Outcome::Done));
    assert_eq!(engine.compacted_prefix("k").unwrap().size_bytes, 40);
}

#[test]
fn truncation_during_compaction_is_preserved() {
    let mut engine = Engine::in_memory();
    for _ in 0..10 {
        append(&mut engine, "k", 1, 0);
    }
    append(&mut engine, PREFIX_LOG, 3, 20);
    append(&mut engine, PREFIX_LOG, 3, 50);
    engine.apply(&Command::Truncate { log: "k", before: 4 }).unwrap();
    engine.sync(now(1_000)).unwrap();
    compact(&mut engine, 6).unwrap();
    assert_eq!(engine.bounds("k").unwrap().start_offset, 4);
    assert_eq!(read_from(&engine, "k", 0, u64::MAX).unwrap()[0].2[0], 50);
    let truncated = engine.apply(&Command::Truncate { log: "k", before: 8 });
    assert_eq!((truncated, engine.compacted_prefix("k")), (Ok(Outcome::Truncated(8)), None));
    assert_eq!(engine.bounds(PREFIX_LOG), None);
}

#[test]
fn attached_prefix_is_deleted_only_with_its_log() {
    let mut engine = Engine::in_memory();
    build_compacted_log(&mut engine);
    assert_eq!(engine.apply(&Command::DeleteLog { log: PREFIX_LOG }), Ok(Outcome::NotFound));
    assert_eq!(engine.apply(&Command::DeleteLog { log: "k" }), Ok(Outcome::Done));
    assert_eq!(engine.log_names().count(), 0);
}

#[test]
fn mismatched_prefix_changes_nothing() {
    let mut engine = Engine::in_memory();
    build_compacted_log(&mut engine);
    append(&mut engine, "k\0copies/2", 5, 1);
    for (log, id, prefix, end) in [
        ("k", 0, PREFIX_LOG, 5),
        ("k", 0, "k\0copies/2", 5),
        ("k", 0, "k\0copies/3", 9),
        ("k", 1, PREFIX_LOG, 6),
        ("l", 0, "l\0copies/1", 6),
    ] {
        let compact = Command::Compact { log, id, prefix, end, checkpoint: b"" };
        assert_eq!(engine.apply(&compact), Ok(Outcome::NotFound), "{compact:?}");
    }
    for prefix in ["k", "l", "l\0copies/1", "k\0copies/\0copies/1"] {
        let compact = Command::Compact { log: "k", id: 0, prefix, end: 6, checkpoint: b"" };
        assert!(matches!(engine.apply(&compact), Err(Rejection::Invalid(_))), "{compact:?}");
    }
    assert_eq!(engine.compacted_prefix("k").unwrap().log_name, PREFIX_LOG);
}

#[test]
fn pending_read_survives_prefix_replacement() {
    let files = SimulatedFileSystem::new(1);
    let mut engine = open(&files, options(300));
    build_compacted_log(&mut engine);
    for _ in 0..200 {
        append(&mut engine, "other", 1, 1);
        engine.sync(now(1_000)).unwrap();
    }
    let read = engine.read("k", 0, u64::MAX, &mut ReadBudget::new(u64::MAX, 0)).unwrap();
    assert!(read.needs_io());
    append(&mut engine, "k\0copies/2", 8, 70);
    engine.sync(now(1_000)).unwrap();
    let recompact =
        Command::Compact { log: "k", id: 0, prefix: "k\0copies/2", end: 8, checkpoint: b"" };
    while engine.apply(&recompact) == Err(Rejection::Busy) {
        engine.sync(now(1_000)).unwrap();
    }
    for _ in 0..200 {
        append(&mut engine, "other", 1, 1);
        engine.sync(now(1_000)).unwrap();
    }
    assert_eq!(read.fetch().unwrap().iter().count(), 2);
    assert_eq!(read_from(&engine, "k", 0, u64::MAX).unwrap().len(), 3);
}

/// A sorted segment stores a log's start offset as of the time the log is written out, while
/// recovery replays every command since the segment was created.
#[test]
fn prefix_with_reused_log_name_survives_recovery() {
    fn run_scenario<F: FileSystem>(engine: &mut Engine<F>, filler_appends: u32) {
        let sync = |engine: &mut Engine<F>| _ = engine.sync(now(1_000)).unwrap();
        build_compacted_log(engine);
        for _ in 0..60 {
            append(engine, "other", 1, 1);
            sync(engine);
        }
        // For some counts, a new segment has just been created and the previous one is not sorted
        // yet.
        (0..filler_appends).for_each(|_| append(engine, "other", 1, 1));
        engine.apply(&Command::Truncate { log: "k", before: 7 }).unwrap();
        append(engine, PREFIX_LOG, 9, 80);
        engine.apply(&Command::Truncate { log: "k", before: 8 }).unwrap();
        (0..100).for_each(|_| sync(engine));
        assert_eq!(compact(engine, 9), Ok(Outcome::Done));
        sync(engine);
    }
    for filler_appends in 0..40 {
        let files = SimulatedFileSystem::new(1);
        run_scenario(&mut open(&files, options(600)), filler_appends);
        files.crash();
        let mut memory = Engine::in_memory();
        run_scenario(&mut memory, filler_appends);
        let read = read_from(&open(&files, options(600)), "k", 0, u64::MAX).unwrap();
        assert_eq!(
            read,
            read_from(&memory, "k", 0, u64::MAX).unwrap(),
            "{filler_appends} filler appends"
        );
    }
}
