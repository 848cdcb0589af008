//! Disk usage: truncating and deleting logs reclaims space, and reads and recovery do a bounded
//! amount of I/O regardless of how much is stored.

use crate::common::{self, SimulatedEngine, open, options, read_from};
use straum_engine::files::simulated::SimulatedFileSystem;
use straum_engine::files::{Directory, File, FileSystem};
use straum_engine::{Append, Command, LocatedPart, Offset, OffsetCommitMode, ReadBudget};

fn disk_usage_bytes(files: &SimulatedFileSystem) -> u64 {
    let names = files.list_files().unwrap();
    let names = names.iter().filter(|name| *name != common::RESERVE_FILE);
    names.map(|name| files.open(name).unwrap().size_bytes().unwrap()).sum()
}

fn append(engine: &mut SimulatedEngine, log: &str, payload_count: u64, time_ms: u64) {
    for n in 0..payload_count {
        engine.append(log, &[n.to_le_bytes()[0]; 40]).unwrap();
        engine.sync(common::now(time_ms)).unwrap();
    }
}

fn truncate_and_rewrite(engine: &mut SimulatedEngine, log: &str, before: Offset) {
    engine.apply(&Command::Truncate { log, before }).unwrap();
    for _ in 0..3_000 {
        engine.sync(common::now(1_000)).unwrap();
    }
}

#[test]
fn truncating_a_few_large_payloads_before_many_small_ones_reclaims_disk_space() {
    // Payloads of 1,000 bytes stay in the WAL. The others share a chunk with the small ones.
    for (count, payload_bytes) in [(4, 1_000), (40, 100)] {
        let files = SimulatedFileSystem::new(1);
        let mut engine = open(&files, options(64 * 1024));
        let logs: Vec<_> = (0..200).map(|n| format!("{n}")).collect();
        for log in &logs {
            (0..count).for_each(|_| _ = engine.append(log, &vec![7; payload_bytes]).unwrap());
            let small = Append { count: 1_000, ..Append::new(log, &[7; 100]) };
            (0..17).for_each(|_| _ = engine.apply(&Command::Append(small)).unwrap());
            (0..5).for_each(|_| _ = engine.sync(common::now(1_000)).unwrap());
        }
        let before_bytes = disk_usage_bytes(&files);
        for log in &logs {
            engine.apply(&Command::Truncate { log, before: count }).unwrap();
        }
        engine.sync(common::now(1_000)).unwrap();
        drop(engine);

        let mut engine = open(&files, options(64 * 1024)); // Starts a pass.
        (0..3_000).for_each(|_| _ = engine.sync(common::now(1_000)).unwrap());

        let after_bytes = disk_usage_bytes(&files);
        assert!(after_bytes < before_bytes * 2 / 3, "{after_bytes} of {before_bytes}");
    }
}

#[test]
fn passes_do_not_reread_logs_that_have_not_changed() {
    let files = SimulatedFileSystem::new(1);
    let mut engine = open(&files, options(64 * 1024));
    for log in (0..100).map(|n| n.to_string()) {
        append(&mut engine, &log, 200, 1_000);
        engine.apply(&Command::Truncate { log: &log, before: 1 }).unwrap();
    }
    let [_, _, read_bytes] = [1, 2, 3].map(|round| {
        append(&mut engine, "other", 1_000, 1_000);
        truncate_and_rewrite(&mut engine, "0", 1); // Lets sorting finish.
        let before_bytes = files.total_bytes_read();
        truncate_and_rewrite(&mut engine, "other", round * 1_000);
        files.total_bytes_read() - before_bytes
    });
    assert!((1..300_000).contains(&read_bytes), "{read_bytes} bytes, and 800,000 are live");
}

/// The documented guarantee is that dead payloads take at most as much disk space as live ones,
/// plus half a segment and the newest segment.
#[test]
fn truncation_and_deletion_reclaim_disk_space() {
    const SEGMENT_BYTES: u32 = 2_048;
    let log = common::PARTITIONS[1];
    for command in
        [Command::Truncate { log, before: 990 }, Command::DeleteLog { log }, common::DELETE_TOPIC]
    {
        let files = SimulatedFileSystem::new(1);
        let mut engine = open(&files, options(SEGMENT_BYTES));
        engine.apply(&common::PUT_TOPIC).unwrap();
        for _ in 0..10 {
            append(&mut engine, "alive", 4, 1_000);
            append(&mut engine, log, 100, 1_000);
        }
        // Let background work finish, so that only the command can trigger a rewrite.
        for _ in 0..3_000 {
            engine.sync(common::now(2_000)).unwrap();
        }
        let before_bytes = disk_usage_bytes(&files);
        engine.apply(&command).unwrap();
        for _ in 0..3_000 {
            engine.sync(common::now(2_000)).unwrap();
        }
        assert_eq!(read_from(&engine, "alive", 0, u64::MAX).unwrap().len(), 40);
        let after_bytes = disk_usage_bytes(&files);
        let live_bytes = 40 * 50;
        let max_bytes = 2 * live_bytes + 5 * u64::from(SEGMENT_BYTES);
        assert!(
            after_bytes < max_bytes && before_bytes > 3 * max_bytes,
            "{before_bytes} {after_bytes}"
        );
        files.crash();
        let engine = open(&files, options(SEGMENT_BYTES));
        assert_eq!(read_from(&engine, "alive", 0, u64::MAX).unwrap().len(), 40);
        assert_eq!(engine.bounds(log).map_or(990, |bounds| bounds.start_offset), 990);
    }
}

/// Clients commit offsets every few seconds, even when nothing is appended.
#[test]
fn offset_commits_alone_do_not_fill_disk() {
    let files = SimulatedFileSystem::new(1);
    let mut engine = open(&files, options(2_048));
    append(&mut engine, "k", 10, 1_000);
    let mut commit = |times| {
        for offset in 0..times {
            let group = "g";
            let log = "k";
            let mode = OffsetCommitMode::Overwrite;
            let commit = Command::CommitOffset { group, log, offset, metadata: b"", mode };
            engine.apply(&commit).unwrap();
            engine.sync(common::now(1_000)).unwrap();
        }
        disk_usage_bytes(&files)
    };
    let before_bytes = commit(1_000);
    let after_bytes = commit(10_000);
    assert!(after_bytes < 2 * before_bytes, "{before_bytes} {after_bytes}");
}

/// Returns the generations of the sorted segments, oldest first. Only generation 0 has a snapshot.
fn generations(files: &SimulatedFileSystem) -> Vec<u32> {
    let mut names = files.list_files().unwrap();
    names.sort_unstable();
    let stems = names.iter().filter_map(|name| name.strip_suffix(".sorted"));
    stems.map(|stem| stem.split_once('-').unwrap().1.parse().unwrap()).collect()
}

#[test]
fn second_newest_segment_is_rewritten_for_its_garbage_but_not_for_being_small() {
    let files = SimulatedFileSystem::new(1);
    let mut engine = open(&files, options(2_048));
    for _ in 0..5 {
        append(&mut engine, "k", 2, 1_000);
        for value in [Some(&[0; 1_700][..]), None] {
            engine.apply(&Command::SetRegister { name: "filler", value }).unwrap();
        }
        engine.sync(common::now(1_000)).unwrap();
    }
    let generations_after_pass = |engine: SimulatedEngine| {
        drop(engine);
        let mut engine = open(&files, options(2_048)); // Starts a pass.
        (0..3_000).for_each(|_| _ = engine.sync(common::now(1_000)).unwrap());
        generations(&files)
    };
    let kept = generations_after_pass(engine);
    assert!(matches!(kept[..], [(1..), 0, 0]), "{kept:?}");

    let mut engine = open(&files, options(2_048));
    truncate_and_rewrite(&mut engine, "k", 10);
    let rewritten = generations_after_pass(engine);
    assert!(matches!(rewritten[..], [.., (1..), 0]), "{rewritten:?}");
}

/// A segment is rewritten incrementally, and logs may be truncated between two steps.
#[test]
fn truncation_during_rewrite_does_not_corrupt_segment() {
    let logs: Vec<_> = (0..9).map(|n| format!("goes-{n}")).collect();
    for syncs in 0..40 {
        let files = SimulatedFileSystem::new(1);
        let mut engine = open(&files, options(4_096));
        append(&mut engine, "alive", 5, 1_000);
        for log in &logs {
            append(&mut engine, log, 2, 1_000);
        }
        append(&mut engine, "filler", 200, 1_000);
        engine.apply(&Command::DeleteLog { log: "filler" }).unwrap();
        for _ in 0..syncs {
            engine.sync(common::now(1_000)).unwrap();
        }
        for log in &logs {
            engine.apply(&Command::Truncate { log, before: 2 }).unwrap();
        }
        for _ in 0..200 {
            engine.sync(common::now(1_000)).unwrap();
        }
        let read = read_from(&engine, "alive", 0, u64::MAX);
        assert_eq!(
            read.map(|payloads| payloads.len()).ok(),
            Some(5),
            "truncated after {syncs} fsyncs"
        );
    }
}

/// A planned read completes even if its data is deleted in the meantime. The files are deleted
/// afterwards.
#[test]
fn planned_read_survives_deletion_of_its_data() {
    let files = SimulatedFileSystem::new(1);
    let mut engine = open(&files, options(512));
    append(&mut engine, "k", 300, 1_000);
    let read = engine.read("k", 0, u64::MAX, &mut ReadBudget::new(u64::MAX, 0)).unwrap();
    assert!(read.needs_io());
    truncate_and_rewrite(&mut engine, "k", 300);
    let before_bytes = disk_usage_bytes(&files);
    let payloads = std::thread::spawn(move || read.fetch().unwrap()).join().unwrap();
    assert_eq!(payloads.iter().next().unwrap().offset, 0);
    append(&mut engine, "k", 1, 1_000);
    assert!(disk_usage_bytes(&files) < before_bytes / 2);
}

/// If it pinned the file, a reader that forwards payloads slowly would keep the disk full.
#[test]
fn located_large_payload_is_read_lazily_without_pinning_its_file() {
    let files = SimulatedFileSystem::new(1);
    let mut engine = open(&files, options(512));
    for n in 0..20 {
        engine.append("k", &[n; 100]).unwrap();
        engine.sync(common::now(1_000)).unwrap();
    }
    let located =
        engine.read("k", 0, 1_000, &mut ReadBudget::new(1_000, 0)).unwrap().locate().unwrap();
    let file_payload = |part: &LocatedPart| match part {
        LocatedPart::InFile(payload) => Some(payload.clone()),
        LocatedPart::InMemory(_) => None,
    };
    let stored: Vec<_> = located.parts().iter().filter_map(file_payload).collect();
    assert!(stored.len() > 1, "{located:?}");
    let mut buffer = [0; 100];
    for payload in &stored {
        assert!(payload.read(true, &mut buffer).unwrap());
        assert_eq!(u64::from(buffer[0]) + 1, payload.next_offset());
    }
    truncate_and_rewrite(&mut engine, "k", 20);
    assert!(stored[0].read(true, &mut buffer).unwrap_err().is_deleted());
}

/// With one descriptor per payload, a slow consumer of thousands of partitions would exhaust the
/// process's file descriptors.
#[cfg(target_os = "linux")]
#[test]
fn located_payloads_share_one_file_descriptor_per_segment() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = options(64 * 1024).open(dir.path()).unwrap().0;
    let logs: Vec<_> = (0..100).map(|n| format!("log-{n}")).collect();
    for _ in 0..10 {
        for log in &logs {
            engine.append(log, &[7; 200]).unwrap();
        }
        for _ in 0..100 {
            engine.sync(common::now(1_000)).unwrap();
        }
    }
    let locate = |log| engine.read(log, 0, 1_000, &mut ReadBudget::new(1_000, 0)).unwrap().locate();
    let located: Vec<_> = logs.iter().map(|log| locate(log).unwrap()).collect();
    assert!(
        located.iter().all(|payloads| matches!(payloads.parts(), [LocatedPart::InFile(_), ..]))
    );
    let open = std::fs::read_dir("/proc/self/fd").unwrap();
    let open = open.filter_map(|file| std::fs::read_link(file.unwrap().path()).ok());
    let open = open.filter(|path| path.starts_with(dir.path())).count();
    assert!(open < 10, "{open} files are open");
}

#[test]
fn located_payloads_keep_a_bounded_number_of_segments_open() {
    let mut engine = open(&SimulatedFileSystem::new(1), options(512));
    for n in 0..200 {
        engine.append("k", &[n; 300]).unwrap();
        (0..10).for_each(|_| _ = engine.sync(common::now(1_000)).unwrap());
    }
    let plan = engine.read("k", 0, 1 << 20, &mut ReadBudget::new(1 << 20, 0)).unwrap();
    let located = plan.locate().unwrap();
    let in_files = located.parts().iter().filter(|part| matches!(part, LocatedPart::InFile(_)));
    assert_eq!(in_files.count(), 64);
}

/// Creates a journal with hundreds of chunks of one log per file, so that reading all their index
/// rows would be noticeable.
fn large_journal(payload_count: u64) -> (SimulatedFileSystem, SimulatedEngine) {
    let files = SimulatedFileSystem::new(1);
    let mut engine = open(&files, options(8 << 20));
    for n in 0..payload_count {
        engine.append("k", &n.to_le_bytes().repeat(16)).unwrap();
        if n % 1_000 == 0 {
            engine.sync(common::now(1_000)).unwrap();
        }
    }
    engine.sync(common::now(1_000)).unwrap();
    (files, engine)
}

#[test]
#[ignore = "slow"]
fn single_payload_read_costs_one_chunk_and_few_rows() {
    let (files, engine) = large_journal(200_000);
    for from in (0..100_000).step_by(9_999) {
        let before_bytes = files.total_bytes_read();
        let read = engine.read("k", from, 1, &mut ReadBudget::new(1, 0)).unwrap();
        assert_eq!(files.total_bytes_read(), before_bytes, "planning a read must not do I/O");
        let payloads = read.fetch().unwrap();
        assert_eq!(payloads.iter().next().unwrap().bytes[..8], from.to_le_bytes());
        let read_bytes = files.total_bytes_read() - before_bytes;
        assert!(read_bytes < 40_000, "{read_bytes} bytes from {from}");
    }
}

#[test]
#[ignore = "slow"]
fn recovery_io_is_independent_of_stored_size() {
    let mut read_bytes = Vec::new();
    for payload_count in [130_000, 520_000] {
        let (files, engine) = large_journal(payload_count);
        drop(engine);
        files.kill();
        let before_bytes = files.total_bytes_read();
        open(&files, options(8 << 20));
        read_bytes.push(files.total_bytes_read() - before_bytes);
    }
    let max_bytes = 2 * (8 << 20) + 100_000;
    assert!(read_bytes.iter().all(|bytes| *bytes < max_bytes), "{read_bytes:?}");
}

/// Each entry that is waiting for the disk holds a large buffer.
#[test]
fn appends_rejected_on_full_disk_do_not_split_entries() {
    let files = SimulatedFileSystem::new(1);
    let mut engine = open(&files, options(4_096));
    engine.append("a", b"first").unwrap();
    files.set_capacity(4_096);
    for _ in 0..50 {
        engine.append("a", &[0; 4_096]).unwrap_err();
        engine.append("a", b"fits").unwrap();
    }
    assert!(engine.unsynced_bytes() > 50 * b"fits".len());
}
