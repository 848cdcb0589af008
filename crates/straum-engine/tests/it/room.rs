//! Disk space: what truncated and dropped logs give back, and how little a read or a start reads, however much is
//! stored.

use crate::common::{self, Disk, open, options, read_from};
use straum_engine::files::simulated::SimulatedFiles;
use straum_engine::files::{File, Files, Folder};
use straum_engine::{Budget, Command, Located, Offset, OffsetCommitMode};

fn size_bytes(files: &SimulatedFiles) -> u64 {
    let names = files.names().unwrap();
    names.iter().map(|name| files.open(name).unwrap().size_bytes().unwrap()).sum()
}

fn append(engine: &mut Disk, log: &str, records: u64, time_ms: u64) {
    for n in 0..records {
        engine.append(log, &[n.to_le_bytes()[0]; 40]).unwrap();
        engine.sync(common::now(time_ms)).unwrap();
    }
}

fn truncate_and_rewrite(engine: &mut Disk, log: &str, before: Offset) {
    engine.apply(&Command::Cut { log, before }).unwrap();
    for _ in 0..3_000 {
        engine.sync(common::now(1_000)).unwrap();
    }
}

/// `docs/operating.md` promises that dead records take at most as much room as the others, and half a segment and the newest
/// one.
#[test]
fn what_is_cut_or_dropped_gives_its_room_back() {
    const SEGMENT_BYTES: u32 = 2_048;
    let log = common::PARTITIONS[1];
    for command in [Command::Cut { log, before: 990 }, Command::Drop { log }, common::DELETE_TOPIC]
    {
        let files = SimulatedFiles::new(1);
        let mut engine = open(&files, options(SEGMENT_BYTES));
        engine.apply(&common::PUT_TOPIC).unwrap();
        for _ in 0..10 {
            append(&mut engine, "stays", 4, 1_000);
            append(&mut engine, log, 100, 1_000);
        }
        // Until nothing else is left to start a rewrite.
        for _ in 0..3_000 {
            engine.sync(common::now(2_000)).unwrap();
        }
        let before_bytes = size_bytes(&files);
        engine.apply(&command).unwrap();
        for _ in 0..3_000 {
            engine.sync(common::now(2_000)).unwrap();
        }
        assert_eq!(read_from(&engine, "stays", 0, u64::MAX).unwrap().len(), 40);
        let left_bytes = size_bytes(&files);
        let living_bytes = 40 * 50;
        let most_bytes = 2 * living_bytes + 5 * u64::from(SEGMENT_BYTES);
        assert!(
            left_bytes < most_bytes && before_bytes > 3 * most_bytes,
            "{before_bytes} {left_bytes}"
        );
        files.crash();
        let engine = open(&files, options(SEGMENT_BYTES));
        assert_eq!(read_from(&engine, "stays", 0, u64::MAX).unwrap().len(), 40);
        assert_eq!(engine.bounds(log).map_or(990, |bounds| bounds.start_offset), 990);
    }
}

/// Clients commit every few seconds, whether records come or not.
#[test]
fn commits_do_not_fill_the_disk_though_no_record_comes_or_goes() {
    let files = SimulatedFiles::new(1);
    let mut engine = open(&files, options(2_048));
    append(&mut engine, "k", 10, 1_000);
    let mut commit = |times| {
        for offset in 0..times {
            let (group, log, mode) = ("g", "k", OffsetCommitMode::Set);
            let commit = Command::Commit { group, log, offset, metadata: b"", mode };
            engine.apply(&commit).unwrap();
            engine.sync(common::now(1_000)).unwrap();
        }
        size_bytes(&files)
    };
    let (before_bytes, after_bytes) = (commit(1_000), commit(10_000));
    assert!(after_bytes < 2 * before_bytes, "{before_bytes} {after_bytes}");
}

/// A segment is rewritten in slices, and logs may be cut between two of them.
#[test]
fn logs_that_are_cut_while_a_segment_is_rewritten_do_not_damage_it() {
    let logs: Vec<_> = (0..9).map(|n| format!("goes-{n}")).collect();
    for syncs in 0..40 {
        let files = SimulatedFiles::new(1);
        let mut engine = open(&files, options(4_096));
        append(&mut engine, "stays", 5, 1_000);
        for log in &logs {
            append(&mut engine, log, 2, 1_000);
        }
        append(&mut engine, "filler", 200, 1_000);
        engine.apply(&Command::Drop { log: "filler" }).unwrap();
        for _ in 0..syncs {
            engine.sync(common::now(1_000)).unwrap();
        }
        for log in &logs {
            engine.apply(&Command::Cut { log, before: 2 }).unwrap();
        }
        for _ in 0..200 {
            engine.sync(common::now(1_000)).unwrap();
        }
        let read = read_from(&engine, "stays", 0, u64::MAX);
        assert_eq!(read.map(|records| records.len()).ok(), Some(5), "cut after {syncs} syncs");
    }
}

/// A read goes on as it was planned, whatever is removed meanwhile; the files go when it is done.
#[test]
fn a_read_that_was_planned_is_carried_out_though_what_it_reads_is_removed() {
    let files = SimulatedFiles::new(1);
    let mut engine = open(&files, options(512));
    append(&mut engine, "k", 300, 1_000);
    let read = engine.read("k", 0, u64::MAX, &mut Budget::new(u64::MAX, 0)).unwrap();
    assert!(read.is_on_disk());
    truncate_and_rewrite(&mut engine, "k", 300);
    let before_bytes = size_bytes(&files);
    let records = std::thread::spawn(move || read.fetch().unwrap()).join().unwrap();
    assert_eq!(records.iter().next().unwrap().offset, 0);
    append(&mut engine, "k", 1, 1_000);
    assert!(size_bytes(&files) < before_bytes / 2);
}

/// Whoever sends records on slowly would else keep the disk full.
#[test]
fn a_large_record_that_was_located_is_read_later_and_does_not_keep_its_file() {
    let files = SimulatedFiles::new(1);
    let mut engine = open(&files, options(512));
    for n in 0..20 {
        engine.append("k", &[n; 100]).unwrap();
        engine.sync(common::now(1_000)).unwrap();
    }
    let located = engine.read("k", 0, 1_000, &mut Budget::new(1_000, 0)).unwrap().locate().unwrap();
    let stored = |part: &Located| match part {
        Located::InFile(record) => Some(record.clone()),
        Located::InMemory(_) => None,
    };
    let stored: Vec<_> = located.parts().iter().filter_map(stored).collect();
    assert!(stored.len() > 1, "{located:?}");
    let mut buffer = [0; 100];
    for record in &stored {
        assert!(record.read(true, &mut buffer).unwrap());
        assert_eq!(u64::from(buffer[0]) + 1, record.next_offset());
    }
    truncate_and_rewrite(&mut engine, "k", 20);
    assert!(stored[0].read(true, &mut buffer).unwrap_err().is_removal());
}

/// A consumer may want thousands of partitions, and take its time: the files that a process may open would run out.
#[test]
fn large_records_of_many_logs_that_are_still_to_be_read_take_one_open_file_for_each_segment() {
    let folder = tempfile::tempdir().unwrap();
    let mut engine = options(64 * 1024).open(folder.path()).unwrap().0;
    let logs: Vec<_> = (0..100).map(|n| format!("log-{n}")).collect();
    for _ in 0..10 {
        for log in &logs {
            engine.append(log, &[7; 200]).unwrap();
        }
        for _ in 0..100 {
            engine.sync(common::now(1_000)).unwrap();
        }
    }
    let locate = |log| engine.read(log, 0, 1_000, &mut Budget::new(1_000, 0)).unwrap().locate();
    let located: Vec<_> = logs.iter().map(|log| locate(log).unwrap()).collect();
    assert!(located.iter().all(|found| matches!(found.parts(), [Located::InFile(_), ..])));
    let open = std::fs::read_dir("/proc/self/fd").unwrap();
    let open = open.filter_map(|file| std::fs::read_link(file.unwrap().path()).ok());
    let open = open.filter(|path| path.starts_with(folder.path())).count();
    assert!(open < 10, "{open} files are open");
}

/// Hundreds of chunks of one log in one file, so that what is read of their rows would show.
fn large_journal(records: u64) -> (SimulatedFiles, Disk) {
    let files = SimulatedFiles::new(1);
    let mut engine = open(&files, options(8 << 20));
    for n in 0..records {
        engine.append("k", &n.to_le_bytes().repeat(16)).unwrap();
        if n % 1_000 == 0 {
            engine.sync(common::now(1_000)).unwrap();
        }
    }
    engine.sync(common::now(1_000)).unwrap();
    (files, engine)
}

#[test]
fn a_read_of_one_record_reads_a_chunk_and_a_few_rows_wherever_it_begins() {
    let (files, engine) = large_journal(200_000);
    for from in (0..100_000).step_by(9_999) {
        let before_bytes = files.read_bytes();
        let read = engine.read("k", from, 1, &mut Budget::new(1, 0)).unwrap();
        assert_eq!(files.read_bytes(), before_bytes, "making the plan reads nothing");
        let records = read.fetch().unwrap();
        assert_eq!(records.iter().next().unwrap().bytes[..8], from.to_le_bytes());
        let read_bytes = files.read_bytes() - before_bytes;
        assert!(read_bytes < 40_000, "{read_bytes} bytes from {from}");
    }
}

#[test]
fn a_start_reads_the_write_ahead_log_and_the_newest_rows_however_much_is_stored() {
    let mut read_bytes = Vec::new();
    for records in [130_000, 520_000] {
        let (files, engine) = large_journal(records);
        drop(engine);
        files.kill();
        let before_bytes = files.read_bytes();
        open(&files, options(8 << 20));
        read_bytes.push(files.read_bytes() - before_bytes);
    }
    let most_bytes = 2 * (8 << 20) + 100_000;
    assert!(read_bytes.iter().all(|bytes| *bytes < most_bytes), "{read_bytes:?}");
}

/// Each entry that waits for the disk holds a large buffer.
#[test]
fn records_that_a_full_disk_refuses_do_not_split_the_others_into_entries() {
    let files = SimulatedFiles::new(1);
    let mut engine = open(&files, options(4_096));
    engine.append("a", b"first").unwrap();
    files.set_capacity(4_096);
    for _ in 0..50 {
        engine.append("a", &[0; 4_096]).unwrap_err();
        engine.append("a", b"fits").unwrap();
    }
    assert!(engine.unsynced_bytes() > 50 * b"fits".len());
}
