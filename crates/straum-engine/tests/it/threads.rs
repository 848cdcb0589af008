//! Other threads that write for the engine, and wait for the disk. They may come too late, or after a failure.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::sync::mpsc;
use std::thread;

use crate::common::{GROUPS, now, open, options, read_from, try_shown};
use straum_engine::files::simulated::{Failure, SimulatedFiles};
use straum_engine::{Flush, Options, Refused};

/// Small, so that the records fill many, which are sorted.
fn small() -> Options {
    options(400)
}

/// A thread that has to write a batch gets to it only when the journal was opened again.
#[test]
fn a_batch_that_comes_too_late_is_never_written() {
    let files = SimulatedFiles::new(0);
    let mut engine = open(&files, small());
    engine.append("a", b"given up").unwrap();
    let late = engine.begin_sync().unwrap().unwrap();
    engine.append("a", b"too").unwrap();
    let later = engine.begin_sync().unwrap().unwrap();
    drop(engine);

    let mut engine = open(&files, small());
    engine.append("a", b"there").unwrap();
    engine.sync(now(2_000)).unwrap();
    let seen = try_shown(&engine, &GROUPS, u64::MAX).unwrap();
    later.run();
    late.run();
    files.crash();
    assert_eq!(try_shown(&open(&files, small()), &GROUPS, u64::MAX).unwrap(), seen);
}

/// The same on a real disk, where a folder belongs to one journal at a time.
#[test]
fn who_still_has_a_batch_of_a_journal_that_has_ended_keeps_nobody_out() {
    let folder = tempfile::tempdir().unwrap();
    let open = || small().open(folder.path()).unwrap().0;
    let mut engine = open();
    engine.append("a", b"given up").unwrap();
    let late = engine.begin_sync().unwrap();
    drop(engine);
    drop(open());
    drop(late);
}

/// The clock stands still, so all segments but the first fill fast, and bypass the page cache if the file system can.
#[test]
fn entries_of_any_size_that_share_blocks_of_a_real_disk_are_all_there() {
    let folder = tempfile::tempdir().unwrap();
    let open = || options(64 * 1024).open(folder.path()).unwrap().0;
    let records: Vec<_> = (0..=255).map(|n| vec![n; usize::from(n).pow(3) % 9_001]).collect();
    for life in records.chunks(100) {
        let mut engine = open();
        for record in life {
            engine.append("a", record).unwrap();
            engine.sync(now(2_000)).unwrap();
        }
    }
    let found = read_from(&open(), "a", 0, 100_000).unwrap();
    assert!(found.into_iter().map(|(_, _, record)| record).eq(records));
}

/// Other threads may still have steps of several syncs.
#[test]
fn nobody_writes_anything_after_a_failure() {
    let mut failures = 0;
    for step in 0..300 {
        let files = SimulatedFiles::new(step);
        let mut engine = open(&files, small());
        files.fail_at(files.steps() + step, Failure::Error(ErrorKind::Other));
        let mut flushes = Vec::new();
        let mut live = || -> Result<(), Refused> {
            for n in 0..60 {
                engine.append("a", &[n; 20])?;
                flushes.extend(engine.begin_sync()?);
                engine.append("a", &[n; 20])?;
                flushes.extend(engine.begin_sync()?);
                engine.work()?;
                engine.finish_sync(now(2_000))?;
            }
            Ok(())
        };
        if live().is_err() {
            failures += 1;
            let steps = files.steps();
            flushes.into_iter().for_each(Flush::run);
            assert_eq!(files.steps(), steps, "after an error in step {step}");
        }
    }
    assert!(failures > 100, "{failures}");
}

/// Threads wait for the disk, in any order, and this one goes on until each has a sync.
#[test]
fn a_crash_under_threads_that_write_at_once_loses_nothing_that_was_acknowledged() {
    for seed in 0..300 {
        let files = SimulatedFiles::new(seed);
        let mut engine = open(&files, small());
        files.fail_at(files.steps() + seed, Failure::Crash);
        let (flushes, threads): (Vec<_>, Vec<_>) = (0..3)
            .map(|_| {
                let (flushes, to_run) = mpsc::channel::<Flush<_>>();
                (flushes, thread::spawn(move || to_run.into_iter().for_each(Flush::run)))
            })
            .unzip();
        let (mut taken, mut acknowledged) = (0_u8, 0);
        let mut begun = VecDeque::new();
        let mut live = || -> Result<(), Refused> {
            loop {
                engine.append("a", &[taken; 30])?;
                taken += 1;
                let flush = engine.begin_sync()?.unwrap();
                flushes[usize::from(taken) % flushes.len()].send(flush).unwrap();
                begun.push_back(taken);
                engine.work()?;
                if begun.len() == threads.len() {
                    engine.finish_sync(now(2_000))?;
                    acknowledged = begun.pop_front().unwrap();
                }
            }
        };
        live().unwrap_err();
        drop((engine, flushes));
        for thread in threads {
            thread.join().unwrap();
        }
        files.crash();
        let left = read_from(&open(&files, small()), "a", 0, 1_000).unwrap();
        let left: Vec<_> = left.into_iter().map(|(_, _, record)| record).collect();
        let count = u8::try_from(left.len()).unwrap();
        assert!((acknowledged..=taken).contains(&count), "seed {seed}: {count}");
        assert_eq!(left, (0..count).map(|n| vec![n; 30]).collect::<Vec<_>>(), "seed {seed}");
    }
}
