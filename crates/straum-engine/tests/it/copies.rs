//! Copies in the place of a log's first records, as clients of the engine see them.

use crate::common::{now, open, options, read_from};
use straum_engine::files::Files;
use straum_engine::files::simulated::SimulatedFiles;
use straum_engine::{Append, Budget, Command, Engine, Offset, Outcome, Refused, SearchTarget};

const COPIES: &str = "k\0copies/1";

/// Appends a record of 10 bytes with this time.
fn append<F: Files>(engine: &mut Engine<F>, log: &str, count: u32, time_ms: u64) {
    let record = [u8::try_from(time_ms).unwrap(); 10];
    let time_ms = Some(time_ms);
    engine
        .apply(&Command::Append(Append { count, time_ms, ..Append::record(log, &record) }))
        .unwrap();
}

/// A log of 10 records, with copies of those at 2 and 5 in the place of the first 6. The time of each is ten times its
/// offset.
fn compacted<F: Files>(engine: &mut Engine<F>) {
    for offset in 0..10 {
        append(engine, "k", 1, 10 * offset);
    }
    append(engine, COPIES, 3, 20);
    append(engine, COPIES, 3, 50);
    engine.sync(now(1_000)).unwrap();
    assert_eq!(compact(engine, 6), Ok(Outcome::Done));
    engine.sync(now(1_000)).unwrap();
}

fn compact<F: Files>(engine: &mut Engine<F>, end: Offset) -> Result<Outcome, Refused> {
    let id = engine.bounds("k").unwrap().id;
    let compact = Command::Compact { log: "k", id, copies: COPIES, end, note: b"n" };
    loop {
        match engine.apply(&compact) {
            Err(Refused::Busy) => _ = engine.sync(now(1_000)).unwrap(),
            outcome => return outcome,
        }
    }
}

#[test]
fn whoever_reads_from_an_offset_that_is_gone_gets_the_next_record() {
    let mut engine = Engine::in_memory();
    compacted(&mut engine);
    for from in 0..10 {
        let read = read_from(&engine, "k", from, u64::MAX).unwrap();
        let found: Vec<_> = read.iter().map(|(_, _, record)| record[0] / 10).collect();
        let expected: Vec<_> =
            [2, 5, 6, 7, 8, 9].into_iter().filter(|offset| u64::from(*offset) >= from).collect();
        assert_eq!(found, expected, "from {from}");
    }
}

#[test]
fn the_bounds_and_the_size_are_those_of_what_can_be_read() {
    let mut engine = Engine::in_memory();
    compacted(&mut engine);
    let bounds = engine.bounds("k").unwrap();
    assert_eq!((bounds.start_offset, bounds.next_offset, bounds.size_bytes), (0, 10, 60));
    let copies = engine.copies("k").unwrap();
    assert_eq!(
        (copies.key, copies.end, copies.size_bytes, copies.note),
        (COPIES, 6, 20, &b"n"[..])
    );
    assert_eq!(engine.copies(COPIES), None);
}

#[test]
fn a_search_looks_into_the_copies_first() {
    let mut engine = Engine::in_memory();
    compacted(&mut engine);
    let find = |target| engine.search("k", target).unwrap().find().unwrap().map(|it| it.time_ms);
    for (time_ms, found) in [(0, 20), (21, 50), (51, 60), (90, 90)] {
        assert_eq!(find(SearchTarget::Time(time_ms)), Some(found), "{time_ms}");
    }
    assert_eq!(find(SearchTarget::Time(91)), None);
    for (bytes, found) in [(5, 90), (40, 60), (45, 50), (60, 20), (1_000, 20)] {
        assert_eq!(find(SearchTarget::LastBytes(bytes)), Some(found), "{bytes}");
    }
}

#[test]
fn what_was_cut_while_the_copies_were_made_does_not_come_back() {
    let mut engine = Engine::in_memory();
    for _ in 0..10 {
        append(&mut engine, "k", 1, 0);
    }
    append(&mut engine, COPIES, 3, 20);
    append(&mut engine, COPIES, 3, 50);
    engine.apply(&Command::Cut { log: "k", before: 4 }).unwrap();
    engine.sync(now(1_000)).unwrap();
    compact(&mut engine, 6).unwrap();
    assert_eq!(engine.bounds("k").unwrap().start_offset, 4);
    assert_eq!(read_from(&engine, "k", 0, u64::MAX).unwrap()[0].2[0], 50);
    let cut = engine.apply(&Command::Cut { log: "k", before: 8 });
    assert_eq!((cut, engine.copies("k")), (Ok(Outcome::Cut(8)), None));
    assert_eq!(engine.bounds(COPIES), None);
}

#[test]
fn copies_that_are_needed_cannot_be_dropped_and_go_with_their_log() {
    let mut engine = Engine::in_memory();
    compacted(&mut engine);
    assert_eq!(engine.apply(&Command::Drop { log: COPIES }), Ok(Outcome::Absent));
    assert_eq!(engine.apply(&Command::Drop { log: "k" }), Ok(Outcome::Done));
    assert_eq!(engine.keys().count(), 0);
}

#[test]
fn copies_that_do_not_fit_change_nothing() {
    let mut engine = Engine::in_memory();
    compacted(&mut engine);
    append(&mut engine, "k\0copies/2", 5, 1);
    for (log, id, copies, end) in [
        ("k", 0, COPIES, 5),
        ("k", 0, "k\0copies/2", 5),
        ("k", 0, "k\0copies/3", 9),
        ("k", 1, COPIES, 6),
        ("l", 0, "l\0copies/1", 6),
    ] {
        let compact = Command::Compact { log, id, copies, end, note: b"" };
        assert_eq!(engine.apply(&compact), Ok(Outcome::Absent), "{compact:?}");
    }
    for copies in ["k", "l", "l\0copies/1", "k\0copies/\0copies/1"] {
        let compact = Command::Compact { log: "k", id: 0, copies, end: 6, note: b"" };
        assert!(matches!(engine.apply(&compact), Err(Refused::Malformed(_))), "{compact:?}");
    }
    assert_eq!(engine.copies("k").unwrap().key, COPIES);
}

#[test]
fn a_reader_that_has_copies_reads_on_when_they_are_replaced() {
    let files = SimulatedFiles::new(1);
    let mut engine = open(&files, options(300));
    compacted(&mut engine);
    for _ in 0..200 {
        append(&mut engine, "other", 1, 1);
        engine.sync(now(1_000)).unwrap();
    }
    let read = engine.read("k", 0, u64::MAX, &mut Budget::new(u64::MAX, 0)).unwrap();
    assert!(read.is_on_disk());
    append(&mut engine, "k\0copies/2", 8, 70);
    engine.sync(now(1_000)).unwrap();
    let other = Command::Compact { log: "k", id: 0, copies: "k\0copies/2", end: 8, note: b"" };
    while engine.apply(&other) == Err(Refused::Busy) {
        engine.sync(now(1_000)).unwrap();
    }
    for _ in 0..200 {
        append(&mut engine, "other", 1, 1);
        engine.sync(now(1_000)).unwrap();
    }
    assert_eq!(read.fetch().unwrap().iter().count(), 2);
    assert_eq!(read_from(&engine, "k", 0, u64::MAX).unwrap().len(), 3);
}

/// A sorted segment says where a log begins when the log is written, and a start repeats all commands since the segment was begun.
#[test]
fn copies_stay_whose_key_others_had_when_the_last_segment_was_begun() {
    fn tell<F: Files>(engine: &mut Engine<F>, others: u32) {
        let sync = |engine: &mut Engine<F>| _ = engine.sync(now(1_000)).unwrap();
        compacted(engine);
        for _ in 0..60 {
            append(engine, "other", 1, 1);
            sync(engine);
        }
        // After some of these numbers, a segment has just been begun, and the one before it is not sorted yet.
        (0..others).for_each(|_| append(engine, "other", 1, 1));
        engine.apply(&Command::Cut { log: "k", before: 7 }).unwrap();
        append(engine, COPIES, 9, 80);
        engine.apply(&Command::Cut { log: "k", before: 8 }).unwrap();
        (0..100).for_each(|_| sync(engine));
        assert_eq!(compact(engine, 9), Ok(Outcome::Done));
        sync(engine);
    }
    for others in 0..40 {
        let files = SimulatedFiles::new(1);
        tell(&mut open(&files, options(600)), others);
        files.crash();
        let mut memory = Engine::in_memory();
        tell(&mut memory, others);
        let read = read_from(&open(&files, options(600)), "k", 0, u64::MAX).unwrap();
        assert_eq!(read, read_from(&memory, "k", 0, u64::MAX).unwrap(), "{others} others");
    }
}
