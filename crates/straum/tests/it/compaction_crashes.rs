//! Injects a disk failure at every step of a compaction, then discards all data that was not
//! fsynced.

use std::collections::BTreeMap;
use std::env;
use std::io::{self, ErrorKind};

use straum_broker::background::cleaner::compaction::pass::{
    CompactableLog, LogSlice, PassPlan, run_pass,
};
use straum_broker::background::cleaner::compaction::rewrite::CompactedBatch;
use straum_engine::files::simulated::{DiskFault, SimulatedFileSystem};
use straum_engine::{
    Append, COMPACTED_PREFIX, Command, Engine, JournalId, Now, Options, ReadBudget, Rejection,
};
use straum_protocol::batch::{base_offset, put_prefix};

use crate::common::{DecodedRecord, NON_IDEMPOTENT, batch, decode_fetched};

const NOW: Now = Now { time_ms: 1_000, elapsed_ms: 0 };

const KEYS: [&str; 3] = ["a", "b", "c"];

struct SimulatedLog {
    engine: Engine<SimulatedFileSystem>,
    prefix_name: String,
}

fn open(files: &SimulatedFileSystem) -> Option<SimulatedLog> {
    let options = Options::default().create(true).segment_bytes(900);
    let opened =
        options.open_with_file_system(files.clone(), JournalId::new(*b"identity of test"), NOW);
    Some(SimulatedLog { engine: opened.ok()?.0, prefix_name: String::new() })
}

impl CompactableLog for SimulatedLog {
    fn read(&mut self, from: u64) -> io::Result<Option<LogSlice>> {
        let read = self.engine.read("l", from, 200, &mut ReadBudget::new(200, 0));
        let payloads = read.map(|read| read.fetch().map_err(io::Error::other)).transpose()?;
        Ok(payloads.map(|payloads| LogSlice { records: payloads, aborted: Vec::new() }))
    }

    fn append(&mut self, batches: Vec<CompactedBatch>) -> io::Result<()> {
        for CompactedBatch { bytes, count, .. } in batches {
            let append = Append { count, ..Append::new(&self.prefix_name, &bytes) };
            self.engine.apply(&Command::Append(append)).map_err(io::Error::other)?;
            self.engine.sync(NOW).map_err(io::Error::other)?;
        }
        Ok(())
    }
}

impl SimulatedLog {
    /// Appends the record for `offset`. The value is the offset, and the key cycles through `KEYS`.
    fn append_record(&mut self, offset: usize) -> Option<()> {
        let record = batch(NON_IDEMPOTENT, &[(1, Some(KEYS[offset % 3]), &offset.to_string())]);
        self.engine.append("l", &record).ok()?;
        self.engine.sync(NOW).ok().map(|_| ())
    }

    fn compact(&mut self, pass: usize) -> Option<()> {
        self.prefix_name = format!("l{COMPACTED_PREFIX}{pass}");
        let end = self.engine.bounds("l")?.high_watermark;
        let prefix_end = self.engine.compacted_prefix("l").map_or(0, |prefix| prefix.end);
        let plan = PassPlan {
            end,
            prefix_end,
            tombstone_horizon: 0,
            retained_times: None,
            temp_dir: env::temp_dir(),
        };
        let end = run_pass(self, &plan).ok()?.end?;
        loop {
            let id = self.engine.bounds("l").map_or(0, |bounds| bounds.id);
            let compact =
                Command::Compact { log: "l", id, prefix: &self.prefix_name, end, checkpoint: b"" };
            let compacted = self.engine.apply(&compact);
            self.engine.sync(NOW).ok()?;
            match compacted {
                Err(Rejection::Busy) => {}
                compacted => return compacted.ok().map(|_| ()),
            }
        }
    }

    /// Returns the last offset of each key and the number of records, after checking every record's
    /// value.
    fn last_offset_per_key(&mut self) -> (BTreeMap<String, usize>, usize) {
        let mut fetched = Vec::new();
        let mut next = 0;
        while let Some(read) =
            self.engine.read("l", next, u64::MAX, &mut ReadBudget::new(u64::MAX, 0))
        {
            let payloads = read.fetch().unwrap();
            for stored in &payloads {
                let rest = put_prefix(stored.bytes, base_offset(&stored), &mut fetched);
                fetched.extend_from_slice(rest);
            }
            next = payloads.next_offset().unwrap();
        }
        let mut last = BTreeMap::new();
        let records = decode_fetched(&fetched);
        for DecodedRecord { offset, key, value, .. } in &records {
            assert_eq!(value.as_deref(), Some(&*offset.to_string()));
            last.insert(key.clone().unwrap(), usize::try_from(*offset).unwrap());
        }
        (last, records.len())
    }
}

/// Runs three rounds of appending and compacting. Counts acknowledged records in `written`.
fn run_workload(files: &SimulatedFileSystem, written: &mut usize) -> Option<()> {
    let mut log = open(files)?;
    for pass in 0..3 {
        for _ in 0..7 {
            log.append_record(*written)?;
            *written += 1;
        }
        log.compact(pass)?;
    }
    Some(())
}

fn expected_offsets(written: usize) -> BTreeMap<String, usize> {
    let last = (written.saturating_sub(3)..written).map(|offset| (KEYS[offset % 3].into(), offset));
    last.collect()
}

/// Injects `failure` at the given step, simulates a power loss once the workload stops, and
/// verifies recovery.
fn check_failure_at(step: u64, failure: DiskFault) {
    let files = SimulatedFileSystem::new(step);
    files.fail_step(step, failure);
    let mut written = 0;
    run_workload(&files, &mut written);
    files.crash();
    let mut log = open(&files).unwrap();
    let (last, _) = log.last_offset_per_key();
    assert!(
        [written, written + 1].map(expected_offsets).contains(&last),
        "{step} {written} {last:?}"
    );
    let next = last.values().max().map_or(0, |offset| offset + 1);
    log.append_record(next).unwrap();
    log.compact(9).unwrap();
    assert_eq!(log.last_offset_per_key(), (expected_offsets(next + 1), 3.min(next + 1)), "{step}");
}

#[test]
#[ignore = "slow"]
fn interrupted_pass_retains_latest_values_and_next_pass_succeeds() {
    let files = SimulatedFileSystem::new(1);
    run_workload(&files, &mut 0).unwrap();
    assert!(files.step_count() > 100);
    for step in 0..files.step_count() {
        for kind in [ErrorKind::StorageFull, ErrorKind::Other] {
            check_failure_at(step, DiskFault::Error(kind));
        }
        check_failure_at(step, DiskFault::Crash);
    }
}
