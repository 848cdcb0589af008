//! A partition on a disk that fails at every step of its compaction, and loses all that was not synced.

use std::collections::BTreeMap;
use std::env;
use std::io::{self, ErrorKind};

use straum::cleaner::compaction::copying::BatchCopy;
use straum::cleaner::compaction::pass::{Log, Part, Plan, run};
use straum::protocol::batch::{base_offset, put_prefix};
use straum_engine::files::simulated::{Failure, SimulatedFiles};
use straum_engine::{Append, Budget, COPIES, Command, Engine, Identity, Now, Options, Refused};

use crate::common::{ANYONE, batch, records_of};

const NOW: Now = Now { time_ms: 1_000, elapsed_ms: 0 };

const KEYS: [&str; 3] = ["a", "b", "c"];

struct Disk {
    engine: Engine<SimulatedFiles>,
    copies: String,
}

fn open(files: &SimulatedFiles) -> Option<Disk> {
    let options = Options::default().create(true).segment_bytes(900);
    let opened = options.open_files(files.clone(), Identity::new(*b"identity of test"), NOW);
    Some(Disk { engine: opened.ok()?.0, copies: String::new() })
}

impl Log for Disk {
    fn read(&mut self, from: u64) -> io::Result<Option<Part>> {
        let read = self.engine.read("l", from, 200, &mut Budget::new(200, 0));
        let records = read.map(|read| read.fetch().map_err(io::Error::other)).transpose()?;
        Ok(records.map(|records| Part { records, aborted: Vec::new() }))
    }

    fn append(&mut self, copies: Vec<BatchCopy>) -> io::Result<()> {
        for BatchCopy { bytes, count, .. } in copies {
            let append = Append { count, ..Append::record(&self.copies, &bytes) };
            self.engine.apply(&Command::Append(append)).map_err(io::Error::other)?;
            self.engine.sync(NOW).map_err(io::Error::other)?;
        }
        Ok(())
    }
}

impl Disk {
    /// Appends the record that has this offset. Its value is its offset, and its key comes round.
    fn write(&mut self, offset: usize) -> Option<()> {
        let record = batch(ANYONE, &[(1, Some(KEYS[offset % 3]), &offset.to_string())]);
        self.engine.append("l", &record).ok()?;
        self.engine.sync(NOW).ok().map(|_| ())
    }

    fn compact(&mut self, copies: usize) -> Option<()> {
        self.copies = format!("l{COPIES}{copies}");
        let end = self.engine.bounds("l")?.high_watermark;
        let copies_end = self.engine.copies("l").map_or(0, |copies| copies.end);
        let plan = Plan { end, copies_end, deletes_before: 0, folder: env::temp_dir() };
        let end = run(self, &plan).ok()?.end?;
        loop {
            let id = self.engine.bounds("l").map_or(0, |bounds| bounds.id);
            let compact = Command::Compact { log: "l", id, copies: &self.copies, end, note: b"" };
            let compacted = self.engine.apply(&compact);
            self.engine.sync(NOW).ok()?;
            match compacted {
                Err(Refused::Busy) => {}
                compacted => return compacted.ok().map(|_| ()),
            }
        }
    }

    /// The last offset of each key, and the number of records. They must be as they were written.
    fn last(&mut self) -> (BTreeMap<String, usize>, usize) {
        let (mut fetched, mut next) = (Vec::new(), 0);
        while let Some(read) = self.engine.read("l", next, u64::MAX, &mut Budget::new(u64::MAX, 0))
        {
            let records = read.fetch().unwrap();
            for stored in &records {
                let rest = put_prefix(stored.bytes, base_offset(&stored), &mut fetched);
                fetched.extend_from_slice(rest);
            }
            next = records.next_offset().unwrap();
        }
        let (mut last, records) = (BTreeMap::new(), records_of(&fetched));
        for (offset, (_, key, value)) in &records {
            assert_eq!(value.as_deref(), Some(&*offset.to_string()));
            last.insert(key.clone().unwrap(), usize::try_from(*offset).unwrap());
        }
        (last, records.len())
    }
}

/// Writes records, and compacts them three times. Counts those that are acknowledged.
fn story(files: &SimulatedFiles, written: &mut usize) -> Option<()> {
    let mut disk = open(files)?;
    for pass in 0..3 {
        for _ in 0..7 {
            disk.write(*written)?;
            *written += 1;
        }
        disk.compact(pass)?;
    }
    Some(())
}

fn expected(written: usize) -> BTreeMap<String, usize> {
    let last = (written.saturating_sub(3)..written).map(|offset| (KEYS[offset % 3].into(), offset));
    last.collect()
}

/// The failure comes at this step, and the power goes off when the program has noticed it.
fn interrupt(at: u64, failure: Failure) {
    let files = SimulatedFiles::new(at);
    files.fail_at(at, failure);
    let mut written = 0;
    story(&files, &mut written);
    files.crash();
    let mut disk = open(&files).unwrap();
    let (last, _) = disk.last();
    assert!([written, written + 1].map(expected).contains(&last), "{at} {written} {last:?}");
    let next = last.values().max().map_or(0, |offset| offset + 1);
    disk.write(next).unwrap();
    disk.compact(9).unwrap();
    assert_eq!(disk.last(), (expected(next + 1), 3.min(next + 1)), "{at}");
}

#[test]
fn wherever_a_pass_is_interrupted_the_last_record_of_each_key_is_there_and_the_next_pass_counts() {
    let files = SimulatedFiles::new(1);
    story(&files, &mut 0).unwrap();
    assert!(files.steps() > 100);
    for at in 0..files.steps() {
        for kind in [ErrorKind::StorageFull, ErrorKind::Other] {
            interrupt(at, Failure::Error(kind));
        }
        interrupt(at, Failure::Crash);
    }
}
