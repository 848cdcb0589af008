//! Flushes that run on other threads, including ones that run too late or after a failure.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::sync::mpsc;
use std::thread;

use crate::common::{GROUPS, now, open, options, read_from, try_observe};
use straum_engine::files::simulated::{DiskFault, SimulatedFileSystem};
use straum_engine::{Options, Rejection, WalFlush};
use straum_test_scale::scaled_stride;

/// Returns options with small segments, so that the payloads fill many and they get sorted.
fn small_segment_options() -> Options {
    options(400)
}

/// A thread runs its flush only after the journal has been reopened.
#[test]
fn stale_flush_writes_nothing_after_reopen() {
    let files = SimulatedFileSystem::new(0);
    let mut engine = open(&files, small_segment_options());
    engine.append("a", b"abandoned").unwrap();
    let first_flush = engine.begin_sync().unwrap().unwrap();
    engine.append("a", b"too").unwrap();
    let second_flush = engine.begin_sync().unwrap().unwrap();
    drop(engine);

    let mut engine = open(&files, small_segment_options());
    engine.append("a", b"there").unwrap();
    engine.sync(now(2_000)).unwrap();
    let expected = try_observe(&engine, &GROUPS, u64::MAX).unwrap();
    second_flush.run();
    first_flush.run();
    files.crash();
    assert_eq!(
        try_observe(&open(&files, small_segment_options()), &GROUPS, u64::MAX).unwrap(),
        expected
    );
}

/// On a real disk, only one engine at a time can lock the directory.
#[test]
fn stale_flush_does_not_hold_directory_lock() {
    let dir = tempfile::tempdir().unwrap();
    let open = || small_segment_options().open(dir.path()).unwrap().0;
    let mut engine = open();
    engine.append("a", b"abandoned").unwrap();
    let stale_flush = engine.begin_sync().unwrap();
    drop(engine);
    drop(open());
    drop(stale_flush);
}

/// The clock is frozen, so every segment after the first appears to fill quickly and bypasses the
/// page cache if the file system supports it.
#[test]
fn entries_sharing_disk_blocks_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let open = || options(64 * 1024).open(dir.path()).unwrap().0;
    let payloads: Vec<_> = (0..=255).map(|n| vec![n; usize::from(n).pow(3) % 9_001]).collect();
    for chunk in payloads.chunks(100) {
        let mut engine = open();
        for payload in chunk {
            engine.append("a", payload).unwrap();
            engine.sync(now(2_000)).unwrap();
        }
    }
    let recovered = read_from(&open(), "a", 0, 100_000).unwrap();
    assert!(recovered.into_iter().map(|(_, _, payload)| payload).eq(payloads));
}

/// Other threads may still hold the flushes of several fsyncs.
#[test]
#[ignore = "slow"]
fn pending_flushes_write_nothing_after_failure() {
    let mut failures = 0;
    for step in 0..300 {
        let files = SimulatedFileSystem::new(step);
        let mut engine = open(&files, small_segment_options());
        files.fail_step(files.step_count() + step, DiskFault::Error(ErrorKind::Other));
        let mut flushes = Vec::new();
        let mut run_workload = || -> Result<(), Rejection> {
            for n in 0..60 {
                engine.append("a", &[n; 20])?;
                flushes.extend(engine.begin_sync()?);
                engine.append("a", &[n; 20])?;
                flushes.extend(engine.begin_sync()?);
                engine.run_maintenance()?;
                engine.finish_sync(now(2_000))?;
            }
            Ok(())
        };
        if run_workload().is_err() {
            failures += 1;
            let steps = files.step_count();
            flushes.into_iter().for_each(WalFlush::run);
            assert_eq!(files.step_count(), steps, "after an error in step {step}");
        }
    }
    assert!(failures > 100, "{failures}");
}

/// Worker threads run flushes in any order, while this thread keeps appending until each worker has
/// one in flight.
#[test]
fn crash_during_concurrent_flushes_preserves_acknowledged_writes() {
    // The seed is also the step at which the disk crashes.
    for seed in (0..300).step_by(scaled_stride(1)) {
        let files = SimulatedFileSystem::new(seed);
        let mut engine = open(&files, small_segment_options());
        files.fail_step(files.step_count() + seed, DiskFault::Crash);
        let (senders, threads): (Vec<_>, Vec<_>) = (0..3)
            .map(|_| {
                let (sender, receiver) = mpsc::channel::<WalFlush<_>>();
                (sender, thread::spawn(move || receiver.into_iter().for_each(WalFlush::run)))
            })
            .unzip();
        let mut applied = 0_u8;
        let mut acknowledged = 0;
        let mut pending_syncs = VecDeque::new();
        let mut run_workload = || -> Result<(), Rejection> {
            loop {
                engine.append("a", &[applied; 30])?;
                applied += 1;
                let flush = engine.begin_sync()?.unwrap();
                senders[usize::from(applied) % senders.len()].send(flush).unwrap();
                pending_syncs.push_back(applied);
                engine.run_maintenance()?;
                if pending_syncs.len() == threads.len() {
                    engine.finish_sync(now(2_000))?;
                    acknowledged = pending_syncs.pop_front().unwrap();
                }
            }
        };
        run_workload().unwrap_err();
        drop((engine, senders));
        for thread in threads {
            thread.join().unwrap();
        }
        files.crash();
        let recovered = read_from(&open(&files, small_segment_options()), "a", 0, 1_000).unwrap();
        let recovered: Vec<_> = recovered.into_iter().map(|(_, _, payload)| payload).collect();
        let count = u8::try_from(recovered.len()).unwrap();
        assert!((acknowledged..=applied).contains(&count), "seed {seed}: {count}");
        assert_eq!(recovered, (0..count).map(|n| vec![n; 30]).collect::<Vec<_>>(), "seed {seed}");
    }
}
