//! Crashes, kills, errors and rot at every single step of a workload, on simulated files that lose, tear and reorder
//! whatever was not synced: what was acknowledged is there again, and nothing that was not asked. The engine in memory
//! says what is right.

use std::io::ErrorKind;

use crate::common::{
    self, Disk, GROUPS, Owned, Shown, now, open, options, states, try_open, try_shown,
};
use straum_engine::files::simulated::{Failure, ReadFailure, SimulatedFiles};
use straum_engine::{Command, Options, Refused};

/// Small, so that the workload fills many, which are sorted, rewritten and merged.
const SEGMENT_BYTES: u32 = 400;

/// Commands of every kind, and after some of them a sync: what a node does with what comes in.
fn workload() -> Vec<(Owned, bool)> {
    let command = |n: u32| {
        let log = ["a", "b", "c"][(n % 3) as usize].to_owned();
        // In the second half they are so large that their segments are kept.
        let more_bytes = if n < 55 { 0 } else { 80 };
        let record = vec![n.to_le_bytes()[0]; (n * 7 % 40 + more_bytes) as usize];
        match n % 12 {
            3 => Owned::Commit { log, offset: u64::from(n) },
            5 => Owned::Raise { log, offset: u64::from(n / 5) },
            7 => Owned::Set { name: format!("r{}", n % 2), value: record },
            9 => Owned::Produce { log, id: 7, first_sequence: n / 36 },
            11 if n % 24 == 11 => Owned::Cut { log: "a".into(), before: u64::from(n / 3) },
            11 if n % 48 == 35 => Owned::Drop { log: "b".into() },
            10 => Owned::Cut { log: "c".into(), before: u64::from(n / 4) },
            _ => Owned::Append { log, record, count: 1 + n % 2 },
        }
    };
    let with_others = |n: u32| compaction(n).into_iter().chain(transactions(n)).chain([command(n)]);
    let all = (0..110).flat_map(with_others).zip(0..);
    all.map(|(command, n)| (command, n % 3 == 0 || n % 7 == 0)).collect()
}

/// The commands of a transaction that is committed, of one that is aborted, and of one that stays open.
fn transactions(n: u32) -> Option<Owned> {
    let transact = |log: &str, epoch, first_sequence| Owned::Transact {
        log: log.into(),
        epoch,
        first_sequence,
    };
    match n {
        5 => Some(Owned::Initialize),
        7 => Some(transact("e", 0, 0)),
        9 | 33 => {
            Some(Owned::Stage { log: "e".into(), epoch: u16::from(n > 30), offset: n.into() })
        }
        11 => Some(transact("f", 0, 0)),
        13 => Some(transact("e", 0, 1)),
        29 => Some(Owned::End { epoch: 0, commits: true }),
        31 => Some(transact("f", 1, 0)),
        37 => Some(transact("e", 1, 0)),
        57 => Some(Owned::End { epoch: 1, commits: false }),
        70 => Some(transact("f", 2, 0)),
        _ => None,
    }
}

/// The commands of two passes of compaction, one after the other, among those of others.
fn compaction(n: u32) -> Option<Owned> {
    let record = vec![7; if n < 55 { 30 } else { 110 }];
    let append =
        |log: &str, count| Owned::Append { log: log.into(), record: record.clone(), count };
    let compact =
        |copies: &str, end| Owned::Compact { log: "d".into(), id: 0, copies: copies.into(), end };
    match n {
        0..40 if n.is_multiple_of(4) => Some(append("d", 2)),
        42 | 45 => Some(append("d\0copies/1", 5)),
        50 => Some(compact("d\0copies/1", 10)),
        60 => Some(Owned::Cut { log: "d".into(), before: 3 }),
        62 | 64 => Some(append("d\0copies/2", 8)),
        75 => Some(compact("d\0copies/2", 16)),
        100 => Some(Owned::Cut { log: "d".into(), before: 17 }),
        _ => None,
    }
}

fn commands() -> Vec<Owned> {
    workload().into_iter().map(|(command, _)| command).collect()
}

/// How far a run came: how many commands were taken, and how many of them were acknowledged.
#[derive(Clone, Copy, Debug, Default)]
struct Run {
    taken: usize,
    acknowledged: usize,
}

/// Runs the workload until it is over or something fails.
fn run(engine: &mut Disk) -> Run {
    let mut run = Run::default();
    run_on(engine, &mut run).ok();
    run
}

/// Every other sync is finished only when another command was taken.
fn run_on(engine: &mut Disk, run: &mut Run) -> Result<(), Refused> {
    let mut begun = None;
    for (command, sync) in workload() {
        // A command that fails may have been the reason for a sync of those before it.
        let now = now(1_000 + run.taken as u64);
        while let Err(refused) = engine.apply(&command.command()) {
            if refused != Refused::Busy {
                return Err(refused);
            }
            begun = None;
            engine.sync(now)?;
            run.acknowledged = run.taken;
        }
        run.taken += 1;
        if let Some(taken) = begun.take() {
            engine.finish_sync(now)?;
            run.acknowledged = taken;
            engine.work()?;
        }
        if sync && run.taken.is_multiple_of(2) {
            // Here it is done by who finishes the sync.
            if let Some(flush) = engine.begin_sync()?.filter(|_| run.taken.is_multiple_of(4)) {
                flush.run();
            }
            begun = Some(run.taken);
        } else if sync {
            engine.sync(now)?;
            run.acknowledged = run.taken;
        }
    }
    Ok(())
}

fn small() -> Options {
    options(SEGMENT_BYTES)
}

/// After a crash there is everything that was acknowledged, and of the rest a first part.
fn is_right(run: Run, states: &[Shown], recovered: &Shown) -> bool {
    states[run.acknowledged..=run.taken].contains(recovered)
}

fn check(run: Run, states: &[Shown], engine: &Disk, told: &str) {
    let recovered = try_shown(engine, &GROUPS, u64::MAX).unwrap();
    assert!(is_right(run, states, &recovered), "{told}: after {run:?}: {recovered:?}");
}

fn steps_of_workload() -> u64 {
    let files = SimulatedFiles::new(0);
    let run = run(&mut open(&files, small()));
    assert_eq!(run.taken, workload().len());
    files.steps()
}

/// Runs the workload with a failure at a step, as far as it goes.
fn run_until(files: &SimulatedFiles, step: u64, failure: Failure) -> Run {
    files.fail_at(step, failure);
    try_open(files, small()).map(|(mut engine, _)| run(&mut engine)).unwrap_or_default()
}

#[test]
fn the_workload_sorts_rewrites_and_removes() {
    let files = SimulatedFiles::new(0);
    let mut engine = open(&files, small());
    run(&mut engine);
    for _ in 0..200 {
        engine.sync(now(5_000)).unwrap();
    }
    let names = straum_engine::files::Files::names(&files).unwrap();
    let rewritten =
        names.iter().filter(|name| name.contains(".sorted") && !name.contains("-0000000000."));
    assert!(rewritten.count() > 0, "{names:?}");
    assert!(names.iter().filter(|name| name.ends_with(".sorted")).count() < 25, "{names:?}");
    let segments = names.iter().filter(|name| name.contains(".wal"));
    assert!(segments.count() > 5, "none is kept: {names:?}");
}

#[test]
fn a_crash_at_any_step_loses_nothing_that_was_acknowledged() {
    let states = states(&commands());
    for step in 0..steps_of_workload() {
        let files = SimulatedFiles::new(step);
        let run = run_until(&files, step, Failure::Crash);
        files.crash();
        check(run, &states, &open(&files, small()), &format!("crash in step {step}"));
    }
}

#[test]
fn a_power_cut_after_a_kill_at_any_step_loses_nothing() {
    let states = states(&commands());
    for step in 0..steps_of_workload() {
        let files = SimulatedFiles::new(step);
        let run = run_until(&files, step, Failure::Crash);
        files.kill();
        // What was read may not be on the disk: it is written once more before anybody sees it.
        let engine = open(&files, small());
        let seen = try_shown(&engine, &GROUPS, u64::MAX).unwrap();
        assert!(is_right(run, &states, &seen), "kill in step {step}");
        files.crash();
        let again = try_shown(&open(&files, small()), &GROUPS, u64::MAX).unwrap();
        assert_eq!(again, seen, "power cut after a kill in step {step}");
    }
}

#[test]
fn a_crash_during_the_recovery_from_a_crash_is_harmless() {
    let states = states(&commands());
    for step in (0..steps_of_workload()).step_by(3) {
        for more in 0..12 {
            let files = SimulatedFiles::new(step);
            let run = run_until(&files, step, Failure::Crash);
            files.crash();
            files.fail_at(files.steps() + more, Failure::Crash);
            if try_open(&files, small()).is_ok() {
                break; // There are no more steps in which it could have crashed.
            }
            files.crash();
            check(
                run,
                &states,
                &open(&files, small()),
                &format!("crash in {step}, and {more} later"),
            );
        }
    }
}

#[test]
fn an_error_at_any_step_loses_nothing_that_was_acknowledged_and_a_failed_journal_does_nothing_more()
{
    let states = states(&commands());
    for kind in [ErrorKind::StorageFull, ErrorKind::Other] {
        for step in 0..steps_of_workload() {
            let files = SimulatedFiles::new(step);
            files.fail_at(step, Failure::Error(kind));
            let Ok((mut engine, _)) = try_open(&files, small()) else { continue };
            let run = run(&mut engine);
            if matches!(engine.apply(&commands()[0].command()), Err(Refused::Failed(_))) {
                let steps = files.steps();
                engine.sync(now(9_000)).unwrap_err();
                assert_eq!(files.steps(), steps, "{kind} in step {step}");
            }
            files.crash();
            check(run, &states, &open(&files, small()), &format!("{kind} in step {step}"));
        }
    }
}

#[test]
fn a_full_disk_refuses_until_there_is_room_and_can_be_read_all_the_time() {
    let files = SimulatedFiles::new(1);
    let mut engine = open(&files, small());
    files.set_capacity(3_000);
    let record = [7; 50];
    let mut stored = 0;
    let refused = loop {
        match engine.append("k", &record) {
            Ok(_) => stored += 1,
            Err(refused) => break refused,
        }
        engine.sync(now(2_000)).unwrap();
    };
    assert!(matches!(refused, Refused::Full(_)) && stored > 10, "{refused} {stored}");
    assert_eq!(common::read_from(&engine, "k", 0, 100).unwrap().len(), stored);
    engine.sync(now(3_000)).unwrap();
    files.set_capacity(u64::MAX);
    engine.append("k", &record).unwrap();
    engine.sync(now(4_000)).unwrap();
    assert_eq!(common::read_from(&engine, "k", 0, 100).unwrap().len(), stored + 1);
}

#[test]
fn a_full_disk_is_emptied_by_dropping_logs_also_after_a_restart() {
    empty_a_full_disk(&Command::Drop { log: common::PARTITIONS[0] });
}

#[test]
fn a_full_disk_is_emptied_by_deleting_a_topic_also_after_a_restart() {
    empty_a_full_disk(&common::DELETE_TOPIC);
}

fn empty_a_full_disk(command: &Command<'_>) {
    let files = SimulatedFiles::new(1);
    let options = || small().segment_bytes(64 * 1024);
    let mut engine = open(&files, options());
    files.set_capacity(300_000);
    engine.apply(&common::PUT_TOPIC).unwrap();
    for (log, record_bytes) in [(common::PARTITIONS[0], 1_000), ("log", 1)] {
        while engine.append(log, &vec![7; record_bytes]).is_ok() {
            engine.sync(now(2_000)).unwrap();
        }
    }
    drop(engine);
    files.kill();
    let mut engine = open(&files, options());
    assert!(matches!(engine.append("log", b""), Err(Refused::Full(_))));
    engine.apply(command).unwrap();
    for _ in 0..100 {
        engine.sync(now(3_000)).unwrap();
    }
    engine.append("log", &[7; 1_000]).unwrap();
}

/// The living records of a segment are written to another file before the segment goes, and that takes room.
#[test]
fn a_full_disk_is_emptied_by_dropping_logs_though_others_stay() {
    for capacity in (280_000..420_000).step_by(2_000) {
        let files = SimulatedFiles::new(1);
        let mut engine = open(&files, small().segment_bytes(64 * 1024));
        files.set_capacity(capacity);
        for log in ["stays", "a", "b", "c", "d", "e", "f", "g"].iter().cycle() {
            if engine.append(log, &[7; 100]).is_err() {
                break;
            }
            engine.sync(now(2_000)).unwrap();
        }
        for log in ["a", "b", "c", "d", "e", "f", "g"] {
            engine.apply(&Command::Drop { log }).unwrap();
        }
        for _ in 0..3_000 {
            engine.sync(now(3_000)).unwrap();
        }
        assert!(engine.append("log", &[7; 1_000]).is_ok(), "a disk of {capacity} bytes");
    }
}

/// A read that fails is an error, and one that is rotten is noticed: a start, or a read of records, is right or is
/// refused.
#[test]
fn any_read_may_fail_or_rot_and_nothing_wrong_is_shown() {
    let (states, files) = (states(&commands()), SimulatedFiles::new(1));
    run(&mut open(&files, small()));
    files.kill();
    let before = files.reads();
    let engine = open(&files, small());
    let mut right = try_shown(&engine, &GROUPS, 500).unwrap();
    assert!(states.contains(&right));
    drop(engine);
    let reads = files.reads() - before;
    assert!(reads > 50, "{reads}");
    let mut refused = 0;
    for read in 0..reads {
        for failure in [ReadFailure::Error(ErrorKind::Other), ReadFailure::Rot] {
            files.kill();
            files.fail_read_at(files.reads() + read, failure);
            let Ok((engine, report)) = try_open(&files, small()) else {
                refused += 1;
                continue;
            };
            match try_shown(&engine, &GROUPS, 500) {
                // Damage that reaches the end of all entries looks like a torn end, and the start says so.
                Ok(shown) if report.cut.is_some() => {
                    assert!(states.contains(&shown));
                    right = shown;
                }
                Ok(shown) => assert_eq!(shown, right, "{failure:?} of read {read}"),
                Err(_) => refused += 1,
            }
        }
    }
    assert!(refused > reads, "{refused} of {}", 2 * reads);
    files.kill();
    assert_eq!(try_shown(&open(&files, small()), &GROUPS, 500).unwrap(), right);
}

/// The copy is read back before its source goes: a disk that does not keep what it was given is found out in time.
#[test]
fn a_disk_that_does_not_sync_is_found_out_before_a_source_is_removed() {
    let files = SimulatedFiles::new(1);
    let mut engine = open(&files, small());
    let half = workload().len() / 2;
    let mut failed = false;
    for (n, (command, _)) in workload().into_iter().enumerate() {
        if n == half {
            files.ignore_syncs();
        }
        failed |= engine.apply(&command.command()).is_err() || engine.sync(now(2_000)).is_err();
    }
    assert!(failed);
}

/// A start that may not remove or rename some files says so, and loses nothing.
#[test]
fn a_store_that_refuses_some_places_loses_nothing() {
    let states = states(&commands());
    for suffix in [".wal", ".sorted", ".new", "-0000000001.sorted"] {
        let files = SimulatedFiles::new(3);
        let Ok((mut engine, _)) = try_open(&files, small()) else {
            panic!("nothing is refused yet")
        };
        let mut run = Run::default();
        for (n, (command, _)) in workload().into_iter().enumerate() {
            if n == 30 {
                files.refuse(suffix, ErrorKind::PermissionDenied);
            }
            if engine.apply(&command.command()).is_err() {
                break;
            }
            run.taken += 1;
            if engine.sync(now(2_000)).is_err() {
                break;
            }
            run.acknowledged = run.taken;
        }
        files.crash();
        files.refuse_nothing();
        check(run, &states, &open(&files, small()), suffix);
    }
}

/// Sorting writes down what is in memory, and then removes what it was made of.
#[test]
fn a_crash_after_work_on_segments_undoes_no_part_of_what_is_not_synced() {
    for records in 0..60 {
        let files = SimulatedFiles::new(records);
        let mut engine = open(&files, small());
        for record in 0..records {
            engine.append("a", &[record.to_le_bytes()[0]; 20]).unwrap();
            engine.begin_sync().unwrap();
            engine.finish_sync(now(2_000)).unwrap();
        }
        let before = try_shown(&engine, &GROUPS, u64::MAX).unwrap();
        engine.apply(&Command::Set { name: "r", value: Some(b"first") }).unwrap();
        engine.apply(&Command::Drop { log: "a" }).unwrap();
        engine.work().unwrap();
        files.crash();
        let seen = try_shown(&open(&files, small()), &GROUPS, u64::MAX).unwrap();
        let is_after = seen.logs.is_empty() && seen.registers.len() == 1;
        assert!(seen == before || is_after, "{records} records: {seen:?}");
    }
}

/// Rewriting leaves out what was dropped, and so it must not be lost that it was.
#[test]
fn a_crash_while_segments_are_rewritten_brings_no_half_of_a_dropped_log_back() {
    for rounds in (1..2_000).step_by(40) {
        let files = SimulatedFiles::new(rounds);
        let mut engine = open(&files, small());
        for round in 0..200_u8 {
            engine.append(if round.is_multiple_of(4) { "a" } else { "b" }, &[round; 20]).unwrap();
            engine.sync(now(2_000)).unwrap();
        }
        engine.apply(&Command::Drop { log: "b" }).unwrap();
        (0..rounds).for_each(|_| _ = engine.sync(now(2_000)).unwrap());
        let before = try_shown(&engine, &GROUPS, u64::MAX).unwrap();
        engine.apply(&Command::Drop { log: "a" }).unwrap();
        for _ in 0..500 {
            engine.begin_sync().unwrap(); // Nobody runs it.
            engine.work().unwrap();
        }
        files.crash();
        let seen = try_shown(&open(&files, small()), &GROUPS, u64::MAX).unwrap();
        assert!(seen == before || seen.logs.is_empty(), "{rounds} rounds: {seen:?}");
    }
}

/// Numbers that go up look like the headers of later entries.
#[test]
fn a_torn_record_full_of_numbers_is_not_taken_for_damage() {
    let numbers = |n: u64| n.to_le_bytes();
    let rows = |n: u64| [n, n + 1, 1_000_000_000_000 + n, 1 + n % 15].map(u64::to_le_bytes);
    let records = [
        (0..60_000).flat_map(numbers).collect::<Vec<_>>(),
        (0..15_000).flat_map(rows).flatten().collect(),
    ];
    for record in records {
        let files = SimulatedFiles::new(1);
        let mut engine = open(&files, options(1 << 20));
        engine.append("a", b"acknowledged").unwrap();
        engine.sync(now(2_000)).unwrap();
        engine.append("a", &record).unwrap();
        engine.sync(now(2_000)).unwrap();
        drop(engine);
        assert!(files.rot("00000000000000000000.wal", 200)); // As if this sector had not arrived.
        let (engine, report) = try_open(&files, options(1 << 20)).unwrap();
        assert!(report.cut.is_some());
        assert_eq!(common::read_from(&engine, "a", 0, 100).unwrap().len(), 1);
    }
}
