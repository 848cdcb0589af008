//! Model-based test of compaction. After any sequence of appends and passes, the log must match a
//! map from each key to its latest record.

use std::collections::{BTreeMap, BTreeSet};
use std::{env, io};

use bytes::Bytes;
use proptest::prelude::*;
use straum_broker::background::cleaner::compaction::checkpoint::CleanerCheckpoint;
use straum_broker::background::cleaner::compaction::pass::{
    CompactableLog, LogSlice, PassPlan, run_pass,
};
use straum_broker::background::cleaner::compaction::rewrite::CompactedBatch;
use straum_engine::{
    Append, COMPACTED_PREFIX, Command, Engine, Now, Outcome, Payloads, ReadBudget,
};
use straum_protocol::batch::{base_offset, put_prefix, with_append_time};
use straum_test_scale::scaled;

use crate::common::{DecodedRecord, compressed_batch, decode_fetched};

const NOW: Now = Now { time_ms: 1_000, elapsed_ms: 0 };

/// The tombstone retention time, in milliseconds.
const RETENTION_MS: u64 = 80;

/// An in-memory log that can be truncated in the middle of a pass.
struct MemoryLog {
    engine: Engine,
    /// The log name of the compacted prefix being written.
    prefix_name: String,
    /// The number of reads left before the truncation, and the offset to truncate before.
    truncation: Option<(u32, u64)>,
    read_bytes: u64,
    /// The size of each append to a compacted prefix.
    appended_bytes: Vec<usize>,
}

fn append(engine: &mut Engine, log: &str, payload: &[u8], count: u32, time_ms: u64) {
    let append = Append { count, time_ms: Some(time_ms), ..Append::new(log, payload) };
    engine.apply(&Command::Append(append)).unwrap();
    engine.sync(NOW).unwrap();
}

fn read(engine: &Engine, from: u64, max_bytes: u64) -> Option<Payloads> {
    Some(engine.read("l", from, max_bytes, &mut ReadBudget::new(max_bytes, 0))?.fetch().unwrap())
}

impl CompactableLog for MemoryLog {
    fn read(&mut self, from: u64) -> io::Result<Option<LogSlice>> {
        match &mut self.truncation {
            Some((0, before)) => {
                self.engine.apply(&Command::Truncate { log: "l", before: *before }).unwrap();
            }
            Some((reads, _)) => *reads -= 1,
            None => {}
        }
        let payloads = read(&self.engine, from, self.read_bytes);
        Ok(payloads.map(|payloads| LogSlice { records: payloads, aborted: Vec::new() }))
    }

    fn append(&mut self, batches: Vec<CompactedBatch>) -> io::Result<()> {
        self.appended_bytes.push(batches.iter().map(|batch| batch.bytes.len()).sum());
        for batch in batches {
            append(&mut self.engine, &self.prefix_name, &batch.bytes, batch.count, batch.time_ms);
        }
        Ok(())
    }
}

impl MemoryLog {
    fn new(read_bytes: u64) -> Self {
        Self {
            engine: Engine::in_memory(),
            prefix_name: format!("l{COMPACTED_PREFIX}0"),
            truncation: None,
            read_bytes,
            appended_bytes: Vec::new(),
        }
    }

    /// Replaces the records before `end` with the compacted prefix. Returns whether it was
    /// installed.
    fn install_prefix(&mut self, end: u64) -> bool {
        let id = self.engine.bounds("l").map_or(0, |bounds| bounds.id);
        let compact =
            Command::Compact { log: "l", id, prefix: &self.prefix_name, end, checkpoint: b"" };
        let outcome = self.engine.apply(&compact).unwrap();
        let rest = read(&self.engine, end, u64::MAX);
        let first = rest.iter().flatten().next().map_or(end, |stored| stored.offset);
        assert!(
            outcome == Outcome::NotFound || first == end,
            "the prefix must end at a batch boundary"
        );
        outcome == Outcome::Done
    }

    fn start_offset(&self) -> u64 {
        self.engine.bounds("l").map_or(0, |bounds| bounds.start_offset)
    }

    /// Returns all records from the log start offset, as a consumer sees them.
    fn records(&self) -> Vec<DecodedRecord> {
        let mut fetched = Vec::new();
        let mut next = 0;
        while let Some(stored) = read(&self.engine, next, u64::MAX) {
            for stored in &stored {
                let rest = put_prefix(stored.bytes, base_offset(&stored), &mut fetched);
                fetched.extend_from_slice(rest);
            }
            next = stored.next_offset().unwrap();
        }
        let mut records = decode_fetched(&fetched);
        let start = self.start_offset();
        records.retain(|record| record.offset >= start);
        records
    }
}

#[derive(Clone, Debug)]
enum Step {
    Append {
        /// The codec number. Values of 5 and above select codec `codec - 5` with `LogAppendTime`.
        codec: i16,
        /// A key number and an approximate value size in bytes per record. 0 means null in both.
        records: Vec<(u8, u16)>,
    },
    Pass {
        /// The percentage of records at the end of the log that are too recent to compact.
        recent_percent: u64,
        elapsed_ms: u64,
        /// The number of reads before the log is truncated, and the percentage of records to
        /// delete.
        truncation: Option<(u32, u64)>,
    },
}

fn step_strategy() -> impl Strategy<Value = Step> {
    let size = prop_oneof![2 => Just(0), 4 => 1..40_u16, 1 => 2_000..8_000_u16];
    let records = prop::collection::vec((0..7_u8, size), 1..12);
    let truncation = prop::option::weighted(0.2, (0..12_u32, 0..100_u64));
    let recent_percent = prop_oneof![Just(0), 0..100_u64];
    prop_oneof![
        3 => (0..10_i16, records).prop_map(|(codec, records)| Step::Append { codec, records }),
        2 => (recent_percent, 1..120_u64, truncation)
            .prop_map(|(recent_percent, elapsed_ms, truncation)| Step::Pass { recent_percent, elapsed_ms, truncation }),
    ]
}

fn build_batch(codec: i16, records: &[(u8, u16)], base_offset: u64) -> (Bytes, Vec<DecodedRecord>) {
    let record = |(offset, (key, size)): (u64, &(u8, u16))| {
        let key = (*key > 0).then(|| "k".repeat(usize::from(*key) - 1)); // One key is empty.
        let value = (*size > 0).then(|| format!("{offset} ").repeat(usize::from(*size) / 5));
        let time_ms = i64::try_from(1_000 + offset * 7 % 50).unwrap();
        DecodedRecord { offset, time_ms, key, value }
    };
    let mut records: Vec<_> = (base_offset..).zip(records).map(record).collect();
    let parts = records
        .iter()
        .map(|record| (record.time_ms, record.key.as_deref(), record.value.as_deref()));
    let batch = compressed_batch(codec % 5, &parts.collect::<Vec<_>>());
    if codec < 5 {
        return (batch, records);
    }
    let append_ms = 2_000 + base_offset / 30; // Some batches share a timestamp.
    for record in &mut records {
        record.time_ms = append_ms.cast_signed();
    }
    (with_append_time(&batch, append_ms).into(), records)
}

/// Returns the offsets below `end` that compaction must retain.
fn expected_retained_offsets(
    records: &[DecodedRecord],
    end: u64,
    tombstone_horizon: u64,
) -> BTreeSet<u64> {
    let mut last = BTreeMap::new();
    for DecodedRecord { offset, key, value, .. } in
        records.iter().filter(|record| record.offset < end)
    {
        if let Some(key) = key {
            last.insert(key, (*offset, value));
        }
    }
    let is_retained =
        |(offset, value): &(u64, &Option<String>)| value.is_some() || *offset >= tombstone_horizon;
    last.into_values().filter(is_retained).map(|(offset, _)| offset).collect()
}

fn check_steps(steps: Vec<Step>) {
    let mut log = MemoryLog::new(3_000);
    let mut appended = Vec::new();
    let mut checkpoint = CleanerCheckpoint::default();
    let mut prefix_end = 0;
    let mut now_ms = 5_000;
    for step in steps {
        match step {
            Step::Append { codec, records } => {
                let (batch, records) = build_batch(codec, &records, appended.len() as u64);
                let count = records.len().try_into().unwrap();
                append(&mut log.engine, "l", &batch, count, 1_050);
                appended.extend(records);
            }
            Step::Pass { recent_percent, elapsed_ms, truncation } => {
                now_ms += elapsed_ms;
                let next = appended.len() as u64;
                // Like a timestamp lookup, round the end down to a batch boundary. It is never
                // inside the compacted prefix.
                let end = (next - next * recent_percent / 100).max(prefix_end);
                let first = read(&log.engine, end, 0);
                let end = first.map_or(end, |first| first.iter().next().unwrap().offset);
                log.truncation = truncation.map(|(reads, before)| (reads, next * before / 100));
                let tombstone_horizon = checkpoint.tombstone_horizon(now_ms, RETENTION_MS);
                let plan = PassPlan {
                    end,
                    prefix_end,
                    tombstone_horizon,
                    retained_times: Some(100..=300),
                    temp_dir: env::temp_dir(),
                };
                let before = log.records();
                log.prefix_name = format!("l{COMPACTED_PREFIX}{now_ms}");
                let outcome = run_pass(&mut log, &plan).unwrap();
                let start = log.start_offset();
                let Some(rewritten_end) = outcome.end.filter(|end| *end > start) else { continue };
                assert!(log.install_prefix(rewritten_end));
                assert!(rewritten_end >= prefix_end && rewritten_end <= end);
                let after = log.records();
                let old_end = prefix_end;
                prefix_end = rewritten_end;
                checkpoint = checkpoint.advance(end, now_ms, RETENTION_MS);
                let offsets = after.iter().map(|record| record.offset);
                let actual: BTreeSet<_> =
                    offsets.filter(|offset| (start..rewritten_end).contains(offset)).collect();
                let mut expected = expected_retained_offsets(&before, end, tombstone_horizon);
                expected.retain(|offset| *offset >= start);
                let difference: Vec<_> = actual.symmetric_difference(&expected).copied().collect();
                assert!(
                    difference.is_empty(),
                    "{difference:?} of {actual:?} and {expected:?}, {old_end} {rewritten_end} {plan:?}"
                );
            }
        }
        check_records(&log, &appended);
    }
}

/// Checks that a consumer reading from the start sees the latest value of every key, and that no
/// record was altered.
fn check_records(log: &MemoryLog, appended: &[DecodedRecord]) {
    let start = log.start_offset();
    let values = |records: &[DecodedRecord]| {
        let mut values = BTreeMap::new();
        for DecodedRecord { offset, key, value, .. } in
            records.iter().filter(|record| record.offset >= start)
        {
            if let Some(key) = key {
                values.insert(key.clone(), value.clone().map(|value| (*offset, value)));
            }
        }
        values.retain(|_, value| value.is_some());
        values
    };
    let records = log.records();
    assert_eq!(values(&records), values(appended));
    for record in &records {
        assert_eq!(*record, appended[usize::try_from(record.offset).unwrap()]);
    }
}

/// Compacts zstd batches of nine records with the same random value, `step_ms` apart, of which the
/// first is superseded. Returns the size of the log, and of each append to its compacted prefix.
fn compact_similar_records(batches: u64, step_ms: i64) -> (usize, Vec<usize>) {
    let mut rng = fastrand::Rng::with_seed(0);
    let value: String = (0..100_000).map(|_| rng.alphanumeric()).collect();
    let mut log = MemoryLog::new(u64::MAX);
    let mut log_bytes = 0;
    for number in 0..batches {
        let keys = [1, 1, 2, 3, 4, 5, 6, 7, 8].map(|key| format!("{number}-{key}"));
        let records = (0..).zip(&keys).map(|(i, key)| (i * step_ms, Some(&**key), Some(&*value)));
        let batch = compressed_batch(4, &records.collect::<Vec<_>>());
        append(&mut log.engine, "l", &batch, 9, 8 * step_ms.cast_unsigned());
        log_bytes += batch.len();
    }
    let plan = PassPlan {
        end: 9 * batches,
        prefix_end: 0,
        tombstone_horizon: 0,
        retained_times: Some(0..=800),
        temp_dir: env::temp_dir(),
    };
    run_pass(&mut log, &plan).unwrap();
    assert!(log.install_prefix(plan.end));
    assert_eq!(log.records().len() as u64, 8 * batches);
    (log_bytes, log.appended_bytes)
}

#[test]
fn truncation_between_two_short_reads_does_not_retain_an_obsolete_record() {
    /// Ends each read at the next of these offsets.
    struct ShortReads(MemoryLog, std::array::IntoIter<u64, 3>);
    impl CompactableLog for ShortReads {
        fn read(&mut self, from: u64) -> io::Result<Option<LogSlice>> {
            let mut slice = self.0.read(from)?.unwrap();
            slice.records.truncate_from(self.1.next().unwrap_or(u64::MAX));
            Ok(Some(slice))
        }

        fn append(&mut self, batches: Vec<CompactedBatch>) -> io::Result<()> {
            self.0.append(batches)
        }
    }
    let mut log = MemoryLog { truncation: Some((3, 2)), ..MemoryLog::new(u64::MAX) };
    for (offset, key) in (0..).zip([1, 1, 2]) {
        append(&mut log.engine, "l", &build_batch(0, &[(key, 5)], offset).0, 1, 0);
    }
    let plan = PassPlan {
        end: 3,
        prefix_end: 0,
        tombstone_horizon: 0,
        retained_times: None,
        temp_dir: env::temp_dir(),
    };
    let mut log = ShortReads(log, [2, 3, 1].into_iter());
    run_pass(&mut log, &plan).unwrap();
    assert!(log.0.install_prefix(3));
    let stored = read(&log.0.engine, 2, u64::MAX).unwrap();
    assert_eq!(base_offset(&stored.iter().next().unwrap()), 2);
}

#[test]
fn record_without_timestamp_does_not_expire_with_an_older_one_that_it_is_merged_with() {
    let mut log = MemoryLog::new(u64::MAX);
    let mixed = compressed_batch(0, &[(-1, Some("fresh"), Some("v")), (900, Some("k"), Some("v"))]);
    append(&mut log.engine, "l", &mixed, 2, 900);
    append(&mut log.engine, "l", &compressed_batch(0, &[(5, Some("k"), Some("v"))]), 1, 5);
    let plan = PassPlan {
        end: 3,
        prefix_end: 0,
        tombstone_horizon: 0,
        retained_times: Some(100..=900),
        temp_dir: env::temp_dir(),
    };
    run_pass(&mut log, &plan).unwrap();
    assert!(log.install_prefix(3));
    assert_eq!(read(&log.engine, 0, u64::MAX).unwrap().iter().next().unwrap().time_ms, 900);
}

#[test]
fn similar_records_stay_compressed_together() {
    let (before, after) = compact_similar_records(2, 0);
    assert!(after.iter().sum::<usize>() < before * 11 / 10, "{before} became {after:?}");
}

#[test]
fn read_that_grows_when_rewritten_is_appended_in_parts() {
    const MAX_BYTES: usize = 5_000_000;
    let (_, appends) = compact_similar_records(10, 101); // Retention separates the records.
    assert!(appends.iter().sum::<usize>() > MAX_BYTES, "{appends:?}");
    assert!(appends.iter().all(|bytes| *bytes < MAX_BYTES), "{appends:?}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scaled(40)))]

    #[test]
    fn compaction_retains_latest_record_of_each_key(
        steps in prop::collection::vec(step_strategy(), 1..30)
    ) {
        check_steps(steps);
    }
}
