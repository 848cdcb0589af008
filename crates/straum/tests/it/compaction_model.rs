//! Any records, and passes of compaction one after the other: what stays is what a map of the last record of each key says.

use std::collections::{BTreeMap, BTreeSet};
use std::{env, io};

use bytes::Bytes;
use proptest::prelude::*;
use straum::cleaner::compaction::copying::BatchCopy;
use straum::cleaner::compaction::note::Note;
use straum::cleaner::compaction::pass::{Log, Part, Plan, run};
use straum::protocol::batch::{base_offset, put_prefix, with_append_time};
use straum_engine::{Append, Budget, COPIES, Command, Engine, Now, Outcome, Records};

use crate::common::{Found, compressed, records_of};

const NOW: Now = Now { time_ms: 1_000, elapsed_ms: 0 };

/// The time for which records without a value stay, in milliseconds.
const RETENTION_MS: u64 = 80;

/// A log in memory. Records are removed from its beginning when it has been read so often.
struct Memory {
    engine: Engine,
    /// The key of the copies that are made.
    copies: String,
    cut: Option<(u32, u64)>,
}

fn append(engine: &mut Engine, log: &str, record: &[u8], count: u32, time_ms: u64) {
    let append = Append { count, time_ms: Some(time_ms), ..Append::record(log, record) };
    engine.apply(&Command::Append(append)).unwrap();
    engine.sync(NOW).unwrap();
}

fn read(engine: &Engine, from: u64, max_bytes: u64) -> Option<Records> {
    Some(engine.read("l", from, max_bytes, &mut Budget::new(max_bytes, 0))?.fetch().unwrap())
}

impl Log for Memory {
    fn read(&mut self, from: u64) -> io::Result<Option<Part>> {
        match &mut self.cut {
            Some((0, before)) => {
                self.engine.apply(&Command::Cut { log: "l", before: *before }).unwrap();
            }
            Some((reads, _)) => *reads -= 1,
            None => {}
        }
        let records = read(&self.engine, from, 3_000);
        Ok(records.map(|records| Part { records, aborted: Vec::new() }))
    }

    fn append(&mut self, copies: Vec<BatchCopy>) -> io::Result<()> {
        for copy in copies {
            append(&mut self.engine, &self.copies, &copy.bytes, copy.count, copy.time_ms);
        }
        Ok(())
    }
}

impl Memory {
    /// Puts the copies in the place of the records before `end`. Returns whether they count.
    fn switch(&mut self, end: u64) -> bool {
        let id = self.engine.bounds("l").map_or(0, |bounds| bounds.id);
        let compact = Command::Compact { log: "l", id, copies: &self.copies, end, note: b"" };
        let outcome = self.engine.apply(&compact).unwrap();
        let rest = read(&self.engine, end, u64::MAX);
        let first = rest.iter().flatten().next().map_or(end, |stored| stored.offset);
        assert!(outcome == Outcome::Absent || first == end, "the log goes on with a whole batch");
        outcome == Outcome::Done
    }

    fn start(&self) -> u64 {
        self.engine.bounds("l").map_or(0, |bounds| bounds.start_offset)
    }

    /// All records from the start on, as a consumer sees them.
    fn records(&self) -> Found {
        let mut fetched = Vec::new();
        let mut next = 0;
        while let Some(stored) = read(&self.engine, next, u64::MAX) {
            for stored in &stored {
                let rest = put_prefix(stored.bytes, base_offset(&stored), &mut fetched);
                fetched.extend_from_slice(rest);
            }
            next = stored.next_offset().unwrap();
        }
        let (mut records, start) = (records_of(&fetched), self.start());
        records.retain(|(offset, _)| *offset >= start);
        records
    }
}

#[derive(Clone, Debug)]
enum Step {
    Append {
        /// From 5 on, records have the time at which they are appended.
        codec: i16,
        /// Keys from 1 on, or none for 0. The value for 0 is none; others have this many bytes.
        records: Vec<(u8, u16)>,
    },
    Pass {
        /// The records at the end that are left alone, out of 100.
        young: u64,
        passed_ms: u64,
        /// The number of reads before records are removed, and how many of them, out of 100.
        cut: Option<(u32, u64)>,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let size = prop_oneof![2 => Just(0), 4 => 1..40_u16, 1 => 2_000..8_000_u16];
    let records = prop::collection::vec((0..7_u8, size), 1..12);
    let cut = prop::option::weighted(0.2, (0..12_u32, 0..100_u64));
    let young = prop_oneof![Just(0), 0..100_u64];
    prop_oneof![
        3 => (0..10_i16, records).prop_map(|(codec, records)| Step::Append { codec, records }),
        2 => (young, 1..120_u64, cut)
            .prop_map(|(young, passed_ms, cut)| Step::Pass { young, passed_ms, cut }),
    ]
}

fn batch_of(codec: i16, records: &[(u8, u16)], first: u64) -> (Bytes, Found) {
    let record = |(offset, (key, size)): (u64, &(u8, u16))| {
        let key = (*key > 0).then(|| "k".repeat(usize::from(*key) - 1)); // One key is empty.
        let value = (*size > 0).then(|| format!("{offset} ").repeat(usize::from(*size) / 5));
        let time_ms = i64::try_from(1_000 + offset * 7 % 50).unwrap();
        (offset, (time_ms, key, value))
    };
    let mut records: Found = (first..).zip(records).map(record).collect();
    let parts =
        records.iter().map(|(_, (time, key, value))| (*time, key.as_deref(), value.as_deref()));
    let batch = compressed(codec % 5, &parts.collect::<Vec<_>>());
    if codec < 5 {
        return (batch, records);
    }
    let append_ms = 2_000 + first / 30; // Some batches share it.
    for (_, record) in &mut records {
        record.0 = append_ms.cast_signed();
    }
    (with_append_time(&batch, append_ms).into(), records)
}

/// The offsets of the records that stay of those below `end`.
fn expected(all: &Found, end: u64, deletes_before: u64) -> BTreeSet<u64> {
    let mut last = BTreeMap::new();
    for (offset, (_, key, value)) in all.iter().filter(|(offset, _)| *offset < end) {
        if let Some(key) = key {
            last.insert(key, (*offset, value));
        }
    }
    let stays =
        |(offset, value): &(u64, &Option<String>)| value.is_some() || *offset >= deletes_before;
    last.into_values().filter(stays).map(|(offset, _)| offset).collect()
}

fn check(steps: Vec<Step>) {
    let mut log = Memory { engine: Engine::in_memory(), copies: String::new(), cut: None };
    let (mut all, mut note, mut copies_end, mut now_ms) = (Found::new(), Note::default(), 0, 5_000);
    for step in steps {
        match step {
            Step::Append { codec, records } => {
                let (batch, records) = batch_of(codec, &records, all.len() as u64);
                let count = records.len().try_into().unwrap();
                append(&mut log.engine, "l", &batch, count, 1_050);
                all.extend(records);
            }
            Step::Pass { young, passed_ms, cut } => {
                now_ms += passed_ms;
                let next = all.len() as u64;
                // A pass ends before a whole batch, as the search for a time finds it, and never before the copies.
                let end = (next - next * young / 100).max(copies_end);
                let first = read(&log.engine, end, 0);
                let end = first.map_or(end, |first| first.iter().next().unwrap().offset);
                log.cut = cut.map(|(reads, before)| (reads, next * before / 100));
                let deletes_before = note.deletes_before(now_ms, RETENTION_MS);
                let plan = Plan { end, copies_end, deletes_before, folder: env::temp_dir() };
                let before = log.records();
                log.copies = format!("l{COPIES}{now_ms}");
                let outcome = run(&mut log, &plan).unwrap();
                let start = log.start();
                let Some(copied) = outcome.end.filter(|end| *end > start) else { continue };
                assert!(log.switch(copied));
                assert!(copied >= copies_end && copied <= end);
                let (after, old_end) = (log.records(), copies_end);
                copies_end = copied;
                note = note.next(end, now_ms, RETENTION_MS);
                let there = |(offset, _): &&_| *offset >= start && *offset < copied;
                let found: BTreeSet<_> = after.iter().filter(there).map(|it| it.0).collect();
                let mut wanted = expected(&before, end, deletes_before);
                wanted.retain(|offset| *offset >= start);
                let extra: Vec<_> = found.symmetric_difference(&wanted).copied().collect();
                assert!(
                    extra.is_empty() || extra == [copied - 1],
                    "{extra:?} of {found:?} and {wanted:?}, {old_end} {copied} {plan:?}"
                );
            }
        }
        check_records(&log, &all);
    }
}

/// Whoever reads from the beginning knows the last value of each key, and gets each record as it was.
fn check_records(log: &Memory, all: &Found) {
    let start = log.start();
    let values = |records: &Found| {
        let mut values = BTreeMap::new();
        for (offset, (_, key, value)) in records.iter().filter(|(offset, _)| *offset >= start) {
            if let Some(key) = key {
                values.insert(key.clone(), value.clone().map(|value| (*offset, value)));
            }
        }
        values.retain(|_, value| value.is_some());
        values
    };
    let records = log.records();
    assert_eq!(values(&records), values(all));
    for record in &records {
        assert_eq!(*record, all[usize::try_from(record.0).unwrap()]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    fn passes_leave_the_last_record_of_each_key_and_whoever_reads_them_knows_its_value(
        steps in prop::collection::vec(step(), 1..30)
    ) {
        check(steps);
    }
}
