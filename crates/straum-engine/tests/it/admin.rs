//! Tests of `admin`: a campaign that damages every file of a journal in every way, and copies
//! between directories and buckets. The test scale sets the number of journals in the campaign.

#![allow(clippy::print_stdout, reason = "a failing test shows the last case that it printed")]

mod journal;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Mutex, OnceLock};

use journal::{Contents, Files, Journal, Key, Location, Workload, format, topic_log};
use straum_engine::admin::{self, AdminError, DumpItem, Report};
use straum_engine::{
    Append, COMPACTED_PREFIX, Command, DeadLetters, DeliveryRules, OffsetCommitMode, OpenError,
    Outcome, ProducerEpoch, ProducerSequence, ReadBudget, ShareAction, ShareCommand, ShareRanges,
    TransactionEnd, TransactionalProducer, Transition, system,
};
use straum_test_scale::scaled;

use crate::shares;

const TRAILER_BYTES: usize = 96;
const WAL_HEADER_BYTES: usize = 64;

fn verify(location: &Location) -> Report {
    admin::verify(&location.storage(), &format(), &|_, _| ()).unwrap().report()
}

fn try_repair(location: &Location) -> Result<String, AdminError> {
    admin::verify(&location.storage(), &format(), &|_, _| ())?.repair(&|_, _| ())
}

fn repair(location: &Location) {
    try_repair(location).unwrap();
}

/// Repairs a storage. In a bucket, the first run is often interrupted, and `report` then also gets
/// the losses that the second one reports.
fn repair_unreliably(location: &Location, report: &mut Report) {
    if !location.is_bucket() {
        return repair(location);
    }
    let writes = i64::from(format!("{report:?}").bytes().fold(0, u8::wrapping_add) % 10);
    location.fail_after_writes(writes);
    let result = try_repair(location);
    location.fail_after_writes(i64::MAX);
    if result.is_err() {
        let second = verify(location);
        println!("interrupted after {writes} writes: {second:?}");
        report.losses.extend(second.losses);
        repair(location);
    }
}

fn copy(from: &Location, to: &Location) -> Result<u64, AdminError> {
    let report = admin::copy(&from.storage(), &to.storage(), &format(), &["broker/"], &|_, _| ())?;
    Ok(report.copied_bytes)
}

/// A journal with its workload, at a location.
fn populate(is_bucket: bool, seed: u64, entries: usize) -> (Location, Journal, Workload) {
    let location = Location::new(is_bucket, &Files::new());
    let mut journal = location.start(true).unwrap();
    let mut workload = Workload::new(seed);
    workload.run(&mut journal, entries);
    (location, journal, workload)
}

/// Returns the corrupt versions of a file. `None` stands for removing it.
fn harms(
    bytes: &[u8],
    older: Option<&Vec<u8>>,
    rng: &mut fastrand::Rng,
) -> Vec<(String, Option<Vec<u8>>)> {
    let used = bytes.iter().rposition(|byte| *byte != 0).map_or(1, |last| last + 1);
    let mut harms = vec![("removed".to_owned(), None)];
    for length in [rng.usize(..used), bytes.len() - 1] {
        harms.push((format!("truncated to {length}"), Some(bytes[..length].to_vec())));
    }
    let trailer = used.saturating_sub(TRAILER_BYTES)..used;
    for pos in
        [rng.usize(..used), rng.usize(..used), rng.usize(used * 3 / 4..used), rng.usize(trailer)]
    {
        let mut flipped = bytes.to_vec();
        flipped[pos] ^= 1 << rng.u8(..8);
        harms.push((format!("flipped at {pos}"), Some(flipped)));
    }
    let mut zeroed = bytes.to_vec();
    let pos = rng.usize(..used);
    zeroed[pos..used.min(pos + 300)].fill(0);
    harms.push((format!("zeroed from {pos}"), Some(zeroed)));
    harms.extend(older.map(|older| ("rolled back".to_owned(), Some(older.clone()))));
    harms.retain(|(_, harmed)| harmed.as_deref() != Some(bytes));
    harms
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    NoEffect,
    /// The journal lost its last entries, and nothing shows that.
    Undetectable,
    RepairedWithoutLoss,
    RepairedWithExactLoss,
    RepairedWithUnknownLoss,
}

/// Checks everything that is promised about a corrupt journal. With `may_stay_open`, a
/// transaction that a lost entry had ended may hide later records, as it does until it times out.
fn check_corrupt(
    location: &Location,
    expected: &Contents,
    is_last_file: bool,
    may_stay_open: bool,
) -> Verdict {
    let before = location.files();
    let mut report = verify(location);
    assert!(location.files() == before, "verifying has modified the storage");
    let trial = Location::new(location.is_bucket(), &before);
    let served = trial.start(false).map(|journal| journal.contents());
    if let Ok(served) = &served {
        served.assert_subset_of(expected);
    }
    if report.damage.is_empty() {
        let served = served.expect("a start fails on what verifies as intact");
        assert!(!served.has_read_errors, "a read fails on what verifies as intact");
        assert!(served == *expected || is_last_file, "data is lost silently");
        return if served == *expected { Verdict::NoEffect } else { Verdict::Undetectable };
    }
    if let Ok(served) = served.as_ref().map(|served| &served.ends) {
        assert!(
            *served == expected.ends || is_last_file,
            "a start succeeds with other end offsets"
        );
    }

    repair_unreliably(location, &mut report);
    let after: BTreeSet<_> = location.files().into_values().collect();
    assert!(before.values().all(|bytes| after.contains(bytes)), "the repair has deleted a file");
    assert_eq!(verify(location).damage, [], "after the repair of {report:?}");
    let mut journal = location.start(false).unwrap();
    let repaired = journal.contents();
    assert!(!repaired.has_read_errors);
    repaired.assert_subset_of(expected);
    let is_reported = |log: &str, offset: u64| {
        let offset = offset.max(expected.starts[log]); // A payload can straddle the start offset.
        let mut losses = report.losses.iter().filter(|(_, offsets)| offsets.contains(&offset));
        losses.any(|(name, _)| journal::is_named(log, name))
    };
    for (key @ (log, offset), _) in expected.records() {
        let is_beyond_end = *offset >= repaired.ends.get(log).copied().unwrap_or(0);
        if is_beyond_end {
            assert!(report.has_unknown_losses, "{key:?} will be assigned again: {report:?}");
        } else {
            let is_lost = !repaired.payloads.contains_key(key);
            assert_eq!(is_lost, is_reported(log, *offset), "{key:?} in {report:?}");
            let is_hidden = expected.committed.contains(key) && !repaired.committed.contains(key);
            let is_delayed = may_stay_open
                && !report.lost_entries.is_empty()
                && journal
                    .engine()
                    .bounds(log)
                    .is_some_and(|bounds| bounds.last_stable_offset <= *offset);
            assert!(is_lost || !is_hidden || is_delayed, "{key:?} is hidden: {report:?}");
        }
    }
    if report.lost_entries.is_empty() && !report.has_unknown_losses {
        assert_eq!(repaired.metadata, expected.metadata, "{report:?}");
    }
    // The journal is usable, also for rewriting the repaired segments.
    journal.append_to_all_logs(12);
    let continued = journal.contents();
    drop(journal);
    assert_eq!(verify(location).damage, []);
    assert!(location.start(false).unwrap().contents() == continued);
    match () {
        () if report.has_unknown_losses => Verdict::RepairedWithUnknownLoss,
        () if report.losses.is_empty() => Verdict::RepairedWithoutLoss,
        () => Verdict::RepairedWithExactLoss,
    }
}

fn run_campaign(is_bucket: bool) {
    let seeds = u64::from(scaled(1));
    let mut verdicts = BTreeMap::new();
    for seed in 0..seeds {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (location, mut journal, mut workload) = populate(is_bucket, seed, 40 + rng.usize(..30));
        let older = location.files();
        workload.run(&mut journal, 5);
        journal.shut_down();
        let expected = journal.contents();
        let files = location.files();
        drop(journal);
        assert_eq!(verify(&location).damage, []);
        let is_journal = |name: &&String| name.starts_with("entry/") || name.contains(".wal");
        let last_file = files.keys().rfind(is_journal).unwrap();
        for (index, (name, bytes)) in files.iter().enumerate() {
            // Most entries of a bucket are in a segment, and needed by nobody.
            if name.starts_with("entry/")
                && index % 8 != 0
                && files.range(name.clone()..last_file.clone()).count() > 12
            {
                continue;
            }
            for (harm, harmed) in harms(bytes, older.get(name), &mut rng) {
                println!("seed {seed}: {name} {harm}");
                let mut files = files.clone();
                match harmed {
                    Some(harmed) => files.insert(name.clone(), harmed),
                    None => files.remove(name),
                };
                let verdict = check_corrupt(
                    &Location::new(is_bucket, &files),
                    &expected,
                    name == last_file,
                    false,
                );
                *verdicts.entry(verdict).or_insert(0) += 1;
            }
        }
    }
    println!("verdicts: {verdicts:?}");
    for verdict in [Verdict::NoEffect, Verdict::RepairedWithoutLoss, Verdict::RepairedWithExactLoss]
    {
        assert!(verdicts.contains_key(&verdict), "no case was {verdict:?}");
    }
}

#[test]
#[ignore = "slow"]
fn campaign_on_directory() {
    run_campaign(false);
}

#[test]
#[ignore = "slow"]
fn campaign_on_bucket() {
    run_campaign(true);
}

/// Several files are corrupt at once, so that the journal cannot make up for a segment.
#[test]
#[ignore = "slow"]
fn campaign_with_several_corrupt_files() {
    let seeds = u64::from(scaled(1));
    for (seed, is_bucket) in (0..seeds).flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (location, mut journal, _) = populate(is_bucket, seed, 40 + rng.usize(..30));
        journal.shut_down();
        let expected = journal.contents();
        let intact = location.files();
        drop(journal);
        let last_file = intact
            .keys()
            .rfind(|name| name.starts_with("entry/") || name.contains(".wal"))
            .unwrap();
        for _ in 0..15 {
            let mut files = intact.clone();
            for (name, bytes) in intact.iter().filter(|(name, _)| *name != last_file) {
                if rng.u8(..5) == 0 {
                    let (harm, harmed) = rng
                        .choice(harms(bytes, None, &mut fastrand::Rng::with_seed(seed)))
                        .unwrap();
                    println!("seed {seed}: {name} {harm}");
                    files.remove(name);
                    files.extend(harmed.map(|harmed| (name.clone(), harmed)));
                }
            }
            println!("checking");
            check_corrupt(&Location::new(is_bucket, &files), &expected, false, false);
        }
    }
}

#[test]
fn campaign_with_retries_and_lost_entries() {
    let seeds = u64::from(scaled(10));
    for seed in 0..seeds {
        let (location, mut journal, mut workload) = populate(true, seed, 0);
        workload.run_with_retries(&mut journal, 12);
        let expected = journal.contents();
        let intact = location.files();
        let entries: Vec<_> = intact.keys().filter(|name| name.starts_with("entry/")).collect();
        let entries = &entries[entries.len() - 14..entries.len() - 2];
        // Nothing confirms an entry between two lost ones.
        let around = entries.windows(3).map(|three| vec![three[0], three[2]]);
        for lost in entries.windows(1).chain(entries.windows(2)).map(<[_]>::to_vec).chain(around) {
            println!("seed {seed}: {lost:?}");
            let mut files = intact.clone();
            files.retain(|name, _| !lost.contains(&name));
            check_corrupt(&Location::new(true, &files), &expected, false, true);
        }
    }
}

/// Compactions and truncations take effect in segments before those that their entries belong to.
#[test]
#[ignore = "slow"]
fn campaign_with_compaction() {
    let seeds = u64::from(scaled(1));
    // Seed 96 loses the end of a transaction, and only a rewritten segment shows that.
    for seed in (0..seeds + 2).chain([96]).collect::<BTreeSet<_>>() {
        let mut rng = fastrand::Rng::with_seed(seed);
        let is_bucket = seed % 3 == 2;
        let (location, mut journal, mut workload) = populate(is_bucket, seed, 0);
        // Every record so far, and whether it is committed.
        let mut history = BTreeMap::new();
        for step in 0..30 {
            workload.run(&mut journal, rng.usize(..5));
            let contents = journal.contents();
            let log = &workload.random_log();
            history.extend(contents.records().map(|(key, payload)| {
                (key.clone(), (payload.clone(), contents.is_committed(key)))
            }));
            if rng.u8(..3) == 0 {
                let before = rng.u64(..=contents.ends.get(log).copied().unwrap_or(0));
                journal.write(&[Command::Truncate { log, before }]);
            } else {
                journal.compact(log, step);
            }
            journal.finish_maintenance();
            journal.shut_down();
            let expected = journal.contents();
            let intact = location.files();
            let newest = |kind, count| {
                intact.iter().rev().filter(move |(name, _)| name.contains(kind)).take(count)
            };
            let newest = (newest(".wal", 1).chain(newest(".sorted", 1)))
                .chain(newest("entry/", 5).skip(1).chain(newest("segment/", 1)));
            for (name, bytes) in newest.filter(|_| step > 4) {
                let harms = harms(bytes, None, &mut rng);
                for (harm, harmed) in rng.choose_multiple(harms, if is_bucket { 1 } else { 4 }) {
                    println!("seed {seed}, step {step}: {name} {harm}");
                    let mut files = intact.clone();
                    files.remove(name);
                    files.extend(harmed.map(|harmed| (name.clone(), harmed)));
                    check_compacted(
                        &Location::new(is_bucket, &files),
                        &expected,
                        &history,
                        name.contains(".wal"),
                    );
                }
            }
        }
    }
}

/// A backup loses its newest segments, whether or not its last run has completed. A mirror of it
/// also has the files that this run has deleted.
#[test]
#[ignore = "slow"]
fn campaign_on_backups() {
    let seeds = u64::from(scaled(1));
    for seed in 0..seeds {
        let (source, mut journal, mut workload) = populate(false, seed, 0);
        let mut files = Files::new();
        let mut previous = Contents::default();
        for run in 0..3 {
            workload.run(&mut journal, 10);
            journal.compact(&topic_log(1, 0), run);
            for writes in 2.. {
                let backup = Location::new(true, &files);
                backup.fail_after_writes(writes);
                let is_complete = copy(&source, &backup).is_ok();
                let current = journal.contents();
                let versions = [&current, if is_complete { &current } else { &previous }];
                println!("seed {seed}, run {run}, {writes} writes");
                check_loss_of_newest_segments(&backup, 4, versions);
                if is_complete {
                    files.extend(backup.files());
                    check_loss_of_newest_segments(&Location::new(true, &files), 7, versions);
                    files = backup.files();
                    previous = current;
                    break;
                }
            }
        }
    }
}

/// The mirror has also caught the files that the second run deletes at its end.
#[test]
fn mirrored_directory_shows_that_it_has_lost_the_segments_of_its_last_run() {
    let (source, mut journal, mut workload) = populate(false, 3, 10);
    let backup = Location::new(false, &Files::new());
    copy(&source, &backup).unwrap();
    let mut mirror = backup.files();
    workload.run(&mut journal, 10);
    let completed = Location::new(false, &mirror);
    copy(&source, &completed).unwrap();
    // A directory in place of its last snapshot stops the same run before it deletes anything.
    let last = completed.files().into_keys().rfind(|name| name.contains(".sorted")).unwrap();
    std::fs::create_dir(backup.dir().join(last)).unwrap();
    copy(&source, &backup).unwrap_err();
    mirror.extend(backup.files().into_iter().filter(|(name, _)| name.contains(".wal")));

    check_backup(&Location::new(false, &mirror), [&journal.contents(); 2]);
}

#[test]
fn interrupted_run_does_not_hide_that_a_mirror_has_lost_the_snapshots_before_it() {
    let (source, mut journal, mut workload) = populate(false, 3, 0);
    let backup = Location::new(true, &Files::new());
    let mut mirror = Files::new();
    for _ in 0..2 {
        workload.run(&mut journal, 10);
        copy(&source, &backup).unwrap();
        mirror.extend(backup.files());
    }
    let segments = mirror.keys().filter(|name| name.starts_with("segment/"));
    let snapshots: Vec<_> = segments.rev().take(2).cloned().collect();

    // Before the run is interrupted, neither snapshot is lost, or one, or both.
    for lost in [&snapshots[..0], &snapshots[..1], &snapshots[1..], &snapshots] {
        let mut files = mirror.clone();
        files.retain(|name, _| !lost.contains(name));
        let destination = Location::new(true, &files);
        destination.fail_after_writes(2);
        copy(&source, &destination).unwrap_err();
        let mut files = mirror.clone();
        files.extend(destination.files());
        files.retain(|name, _| !snapshots.contains(name));

        check_backup(&Location::new(true, &files), [&journal.contents(); 2]);
    }
}

#[test]
fn repair_of_a_backup_without_readable_snapshots_can_be_resumed() {
    let (source, mut journal, _) = populate(false, 14, 0);
    journal.append(&topic_log(1, 0), b"p0");
    let backup = Location::new(true, &Files::new());
    copy(&source, &backup).unwrap();
    let mut files = backup.files();
    let segments = files.iter_mut().filter(|(name, _)| name.starts_with("segment/"));
    segments.rev().take(2).for_each(|(_, bytes)| bytes.truncate(9));
    for writes in 0..6 {
        let corrupt = Location::new(true, &files);
        corrupt.fail_after_writes(writes);
        assert!(try_repair(&corrupt).is_err());
        corrupt.fail_after_writes(i64::MAX);
        repair(&corrupt);
        let repaired = corrupt.start(false).unwrap().contents();
        assert!(repaired.records().eq(journal.contents().records()), "{writes} writes");
    }
}

/// Removes fewer than `count` segments from a backup, and truncates up to three more, or the newest.
fn check_loss_of_newest_segments(backup: &Location, count: usize, versions: [&Contents; 2]) {
    for (removed, truncated) in (1..4 * count).map(|case| (case / 4, case % 4)) {
        println!("{removed} removed, {truncated} truncated");
        let mut files = without_newest_segments(backup, removed).files();
        let segments = files.iter_mut().filter(|(name, _)| name.starts_with("segment/"));
        segments.rev().take(truncated).for_each(|(_, bytes)| bytes.truncate(9));
        check_backup(&Location::new(true, &files), versions);
        if removed > 1 && truncated == 0 {
            let newest = backup.files().into_iter().rfind(|(name, _)| name.starts_with("segment/"));
            files.extend(newest.map(|(name, bytes)| (name, bytes[..9].to_vec())));
            check_backup(&Location::new(true, &files), versions);
        }
    }
}

/// Checks that the repair of a backup keeps one of two versions, apart from what it reports.
fn check_backup(location: &Location, versions: [&Contents; 2]) {
    let report = match admin::verify(&location.storage(), &format(), &|_, _| ()) {
        Err(AdminError::Storage(OpenError::Incomplete)) => return,
        assessment => assessment.unwrap().report(),
    };
    repair(location);
    let journal = location.start(false).unwrap();
    let repaired = journal.contents();
    let is_kept = |expected: &Contents| {
        let mut lost = expected.committed.difference(&repaired.committed);
        lost.all(|key| is_reported_loss(key, expected, &journal, &report))
    };
    assert!(versions.into_iter().any(is_kept), "{report:?}");
}

/// Checks the repair of a journal in which deleted records may reappear.
fn check_compacted(
    location: &Location,
    expected: &Contents,
    history: &BTreeMap<Key, (Vec<u8>, bool)>,
    is_last_file: bool,
) {
    let mut report = match admin::verify(&location.storage(), &format(), &|_, _| ()) {
        Err(AdminError::Storage(OpenError::NoJournal)) => return, // Its only file is gone.
        assessment => assessment.unwrap().report(),
    };
    let trial = Location::new(location.is_bucket(), &location.files());
    match trial.start(false).map(|mut journal| journal.finish_maintenance()) {
        Ok(()) if is_last_file => {} // It may look like a torn write.
        Ok(()) => {
            let served = trial.start(false).unwrap().contents();
            assert!(served == *expected || served.has_read_errors, "data is lost silently");
        }
        Err(error) => assert_ne!(report.damage, [], "{error}"),
    }
    if report.damage.is_empty() {
        return;
    }
    repair_unreliably(location, &mut report);
    assert_eq!(verify(location).damage, [], "after the repair of {report:?}");
    let journal = location.start(false).unwrap();
    let repaired = journal.contents();
    assert!(!repaired.has_read_errors);
    for (key, (payload, is_committed)) in history {
        assert!(repaired.payloads.get(key).is_none_or(|kept| kept == payload), "{key:?} has moved");
        assert!(
            *is_committed || !repaired.committed.contains(key),
            "{key:?} is aborted: {report:?}"
        );
    }
    for key in expected.committed.difference(&repaired.committed) {
        assert!(is_reported_loss(key, expected, &journal, &report), "{key:?} is lost: {report:?}");
    }
}

/// Returns whether a report accounts for a committed record that the repaired journal lacks.
fn is_reported_loss((log, offset): &Key, old: &Contents, new: &Journal, report: &Report) -> bool {
    let offset = old.starts[log].max(*offset);
    let mut losses = report.losses.iter().filter(|(_, offsets)| offsets.contains(&offset));
    let is_excused = match new.engine().bounds(log) {
        Some(bounds) if offset < bounds.start_offset => report.may_lack_compacted_records,
        Some(bounds) if offset < bounds.last_stable_offset => false,
        Some(bounds) if offset < bounds.next_offset => !report.lost_entries.is_empty(),
        _ => report.has_unknown_losses,
    };
    is_excused || losses.any(|(name, _)| journal::is_named(log, name))
}

#[test]
fn lost_entry_costs_only_its_own_records() {
    for is_bucket in [false, true] {
        let (location, mut journal, _) = populate(is_bucket, 1, 0);
        for payload in ["p0 before", "p0 THE LOST ONE", "p0 after"] {
            journal.append(&topic_log(1, 0), payload.as_bytes());
            journal.append(&topic_log(1, 1), b"p0 other");
        }
        journal.shut_down();
        drop(journal);
        let mut files = location.files();
        let marker = |bytes: &Vec<u8>| bytes.windows(4).position(|window| window == b"LOST");
        for bytes in files.values_mut() {
            marker(bytes).inspect(|pos| bytes[*pos] ^= 1);
        }
        files.retain(|name, _| !name.starts_with("segment/"));
        let location = Location::new(is_bucket, &files);
        assert!(location.start(false).is_err());
        let report = verify(&location);
        let losses: Vec<_> =
            report.losses.iter().map(|(log, offsets)| format!("{log} {offsets:?}")).collect();
        assert_eq!((losses, report.has_unknown_losses), (vec!["t1-0 1..2".to_owned()], false));
        repair(&location);
        let mut journal = location.start(false).unwrap();
        assert_eq!(journal.contents().payloads[&(topic_log(1, 0), 2)], b"p0 after");
        assert_eq!(journal.append(&topic_log(1, 0), b"p0 next"), 3);
    }
}

#[test]
fn recovered_topic_gets_an_unused_name() {
    let name = format!("recovered-{:032x}", 8);
    let other = (&*format!("topic/{name}"), 7);
    let lost = ("topic/LOST", 8);
    for topics in [[other, lost], [lost, other]] {
        let (location, mut journal, _) = populate(true, 1, 0);
        for (register, id) in topics {
            journal.write(&[Command::PutTopic {
                register,
                id: u128::from(id),
                partitions: 1,
                max_total_partitions: 99,
                metadata: b"m",
            }]);
            (0..3).for_each(|_| _ = journal.append(&topic_log(id, 0), b"p0"));
        }
        let location = destroy(&without_newest_segments(&location, 99), "entry/", b"topic/LOST");

        assert_eq!(verify(&location).recovered_topics, [format!("{name}-2")]);
        repair(&location);
        assert_eq!(location.start(false).unwrap().append(&topic_log(8, 0), b"p0"), 3);
    }
}

#[test]
fn lost_acquisition_costs_neither_later_acknowledgements_nor_dead_letters() {
    let (location, mut journal, _) = populate(false, 1, 0);
    let log = &topic_log(1, 0);
    let queue = &topic_log(1, 1);
    let mut buffer = Vec::new();
    (0..2).for_each(|_| _ = journal.append(log, b"p0"));
    let rules = DeliveryRules { delivery_limit: 5, has_dead_letter_queue: true, max_in_flight: 9 };
    let share = |action| Command::Share(ShareCommand { group: "g", log, action });
    journal.write(&[share(ShareAction::Seek { offset: 0, if_absent: true })]);
    for (member, offset, transition) in [
        ("LOST", 0, Transition::Acquire(0)),
        ("m", 1, Transition::Acquire(0)),
        ("m", 1, Transition::Reject),
        ("m", 1, Transition::Archive),
    ] {
        let ranges = ShareRanges::encode(&[(offset..offset + 1, transition)], &mut buffer);
        let dead_letters = Some(DeadLetters { log: queue, payload: b"p0 letter", count: 1 });
        let action = match transition {
            Transition::Archive => ShareAction::Archive { ranges, dead_letters },
            _ => ShareAction::Update { member, session: 1, rules, budget: 99, ranges },
        };
        journal.write(&[Command::Share(ShareCommand { group: "g", log, action })]);
    }
    journal.shut_down();
    drop(journal);
    let mut files = location.files();
    for bytes in files.values_mut() {
        bytes.windows(4).position(|window| window == b"LOST").inspect(|pos| bytes[*pos] ^= 1);
    }
    let location = Location::new(false, &files);
    repair(&location);
    let journal = location.start(false).unwrap();
    assert_eq!(journal.contents().payloads[&(queue.clone(), 0)], b"p0 letter");
    let share = journal.engine().share_partition("g", log).unwrap();
    assert_eq!((share.start_offset(0), share.in_flight_count(), share.next_offset()), (0, 1, 2));
}

#[test]
fn records_before_the_first_known_acquisition_are_offered_again_if_the_seek_is_lost() {
    let (location, mut journal, _) = populate(false, 1, 0);
    let log = &topic_log(1, 0);
    let mut buffer = Vec::new();
    (0..8).for_each(|_| _ = journal.append(log, b"p0"));
    let rules = DeliveryRules { delivery_limit: 5, has_dead_letter_queue: false, max_in_flight: 9 };
    for (member, offsets) in [("LOST", 0..7), ("m", 7..8)] {
        let ranges = ShareRanges::encode(&[(offsets, Transition::Acquire(0))], &mut buffer);
        let update = ShareAction::Update { member, session: 1, rules, budget: 99, ranges };
        let seek = (member == "LOST").then_some(ShareAction::Seek { offset: 0, if_absent: true });
        let share = |action| Command::Share(ShareCommand { group: "g", log, action });
        journal.write(&seek.into_iter().chain([update]).map(share).collect::<Vec<_>>());
    }
    journal.shut_down();
    drop(journal);
    let location = destroy(&location, ".wal", b"LOST");
    repair(&location);
    let journal = location.start(false).unwrap();
    let share = journal.engine().share_partition("g", log).unwrap();
    assert_eq!((share.start_offset(0), share.available_count(), share.next_offset()), (0, 7, 8));
}

/// Two copies of one journal diverge, and a restore mixes their files.
#[test]
fn files_of_a_diverged_copy_are_rejected() {
    for is_bucket in [false, true] {
        let (location, journal, _) = populate(is_bucket, 2, 10);
        drop(journal);
        let [ours, theirs] = ["p0 ours  ", "p0 theirs"].map(|payload| {
            let location = Location::new(is_bucket, &location.files());
            let mut journal = location.start(false).unwrap();
            (0..100).for_each(|_| _ = journal.append(&topic_log(1, 0), payload.as_bytes()));
            drop(journal);
            location.files()
        });
        let newest = |kind: &str| ours.keys().rfind(|name| name.contains(kind)).unwrap();
        let name = newest(if is_bucket { "entry/" } else { ".wal" });
        let mut mixed = ours.clone();
        assert_ne!(mixed.insert(name.clone(), theirs[name].clone()).as_ref(), Some(&theirs[name]));
        let location = Location::new(is_bucket, &mixed);
        let error = location.start(false).err().unwrap();
        assert!(error.contains("different"), "{error}");
        assert!(verify(&location).may_have_forked);
        repair(&location);
        let contents = location.start(false).unwrap().contents();
        assert!(contents.payloads.values().all(|payload| payload != b"p0 theirs"));
    }
}

#[test]
#[ignore = "slow"]
fn copies_are_equal_and_incremental_between_all_kinds_of_storage() {
    for (from_bucket, to_bucket) in [(false, false), (false, true), (true, false), (true, true)] {
        let (source, mut journal, mut workload) = populate(from_bucket, 3, 0);
        let backup = Location::new(to_bucket, &Files::new());
        for entries in [60, 0, 1, 25] {
            let appended_bytes = workload.run(&mut journal, entries);
            let copied_bytes = copy(&source, &backup).unwrap();
            assert!(copied_bytes <= appended_bytes, "{copied_bytes} of {appended_bytes}");
            assert_eq!(verify(&backup).damage, []);
            let restored = Location::new(from_bucket, &Files::new());
            copy(&backup, &restored).unwrap();
            for location in [Location::new(to_bucket, &backup.files()), restored] {
                let mut started = location.start(false).unwrap();
                assert!(started.contents() == journal.contents());
                // Producers and open transactions continue in the copy.
                workload.clone().run(&mut started, 15);
                drop(started);
                assert_eq!(verify(&location).damage, []);
                assert!(matches!(copy(&source, &location), Err(AdminError::ForeignDestination)));
            }
        }
    }
}

#[test]
fn share_partitions_survive_snapshots_copies_and_repairs() {
    for is_bucket in [false, true] {
        let (source, mut journal, mut workload) = populate(is_bucket, 3, 0);
        let mut rng = fastrand::Rng::with_seed(1);
        let mut buffer = Vec::new();
        let log = topic_log(1, 0);
        for _ in 0..150 {
            let command = shares::random_command(&mut rng, journal.engine(), &log, &mut buffer);
            journal.write(&[command]);
        }
        workload.run(&mut journal, 25);
        journal.shut_down();
        let expected = shares::observe(journal.engine());
        assert_ne!(expected.1[1], 0, "records are in flight");
        let restarted = Location::new(is_bucket, &source.files());
        let backup = Location::new(!is_bucket, &Files::new());
        copy(&source, &backup).unwrap();
        let repaired = Location::new(is_bucket, &source.files());
        repair(&repaired);
        for location in [restarted, backup, repaired] {
            assert_eq!(verify(&location).damage, []);
            assert_eq!(shares::observe(location.start(false).unwrap().engine()), expected);
        }
    }
}

#[test]
fn groups_of_a_topic_whose_deletion_is_lost_skip_no_new_records() {
    let (location, mut journal, _) = populate(false, 1, 0);
    let log = &topic_log(1, 0);
    let action = ShareAction::Seek { offset: 1 << 40, if_absent: false };
    (0..3).for_each(|_| _ = journal.append(log, b"p0"));
    let mode = OffsetCommitMode::Overwrite;
    for (group, offset) in [("c", 3), ("unset", u64::MAX)] {
        journal.write(&[Command::CommitOffset { group, log, offset, metadata: b"", mode }]);
    }
    let seek = Command::Share(ShareCommand { group: "g", log, action });
    let newest_segment = || location.files().into_keys().rfind(|name| name.contains(".sorted"));
    for command in [seek, Command::DeleteTopic { register: "topic/t1" }] {
        let before = newest_segment();
        journal.write(&[command]);
        while newest_segment() == before {
            journal.append(&topic_log(2, 0), &[b'p'; 100]);
            journal.finish_maintenance();
        }
    }
    journal.shut_down();
    let mut files = location.files();
    let name = newest_segment().unwrap();
    files.remove(&format!("{}.wal", &name[..20]));
    let bytes = files.get_mut(&name).unwrap();
    let pos = bytes.windows(7).rposition(|window| window == b"topic/t").unwrap();
    bytes[pos] ^= 1;
    let corrupt = Location::new(false, &files);

    repair(&corrupt);

    assert_eq!(verify(&corrupt).damage, []);
    let mut journal = corrupt.start(false).unwrap();
    let offset = journal.append(log, b"p0");
    assert_eq!(journal.engine().share_partition("g", log).unwrap().next_offset(), offset);
    assert_eq!(journal.engine().committed_offset("c", log).unwrap().offset, offset);
    assert_eq!(journal.engine().committed_offset("unset", log).unwrap().offset, u64::MAX);
}

#[test]
fn copy_reclaims_deleted_payloads_and_omits_registers() {
    for to_bucket in [false, true] {
        let (source, mut journal, _) = populate(false, 4, 60);
        journal.write(&[Command::SetRegister { name: "broker/1", value: Some(b"") }]);
        let backup = Location::new(to_bucket, &Files::new());
        copy(&source, &backup).unwrap();
        let segment_bytes = || {
            let files = backup
                .files()
                .into_iter()
                .filter(|(name, _)| name.contains("segment/") || name.contains(".sorted"));
            files.map(|(_, bytes)| bytes.len()).sum::<usize>()
        };
        let before_bytes = segment_bytes();
        for register in ["topic/t1", "topic/t2", "topic/t3"] {
            journal.write(&[Command::DeleteTopic { register }]);
        }
        copy(&source, &backup).unwrap();
        assert!(segment_bytes() < before_bytes / 3, "{} of {before_bytes}", segment_bytes());
        assert!(backup.start(false).unwrap().engine().register("broker/1").is_none());
    }
}

#[test]
#[ignore = "slow"]
fn interrupted_copy_is_refused_and_can_be_resumed_or_rolled_back() {
    let (source, mut journal, mut workload) = populate(false, 5, 30);
    let first = Location::new(true, &Files::new());
    copy(&source, &first).unwrap();
    let old = journal.contents();
    workload.run(&mut journal, 30);
    let new = journal.contents();
    let mut refusals = 0;
    let clone = Location::new(false, &Files::new());
    copy(&source, &clone).unwrap();
    for (files, previous) in [(Files::new(), None), (first.files(), Some(&old))] {
        for writes in 2.. {
            let backup = Location::new(true, &files);
            backup.fail_after_writes(writes);
            if copy(&source, &backup).is_ok() {
                break;
            }
            let [started, resumed, repaired] =
                [(); 3].map(|()| Location::new(true, &backup.files()));
            match started.start(false) {
                Ok(started) => assert!(started.contents() == new, "after {writes} writes"),
                // It was interrupted between its two snapshots.
                Err(error) if error.contains("different history") => {
                    repair(&repaired);
                    assert!(repaired.start(false).unwrap().contents() == new);
                }
                Err(error) => {
                    assert_eq!(error, OpenError::Incomplete.to_string());
                    let result = copy(&started, &Location::new(true, &Files::new()));
                    assert!(matches!(result, Err(AdminError::Storage(OpenError::Incomplete))));
                    refusals += 1;
                    if let Some(previous) = previous {
                        repair(&repaired);
                        assert!(repaired.start(false).unwrap().contents() == *previous);
                    }
                }
            }
            assert!(matches!(copy(&clone, &resumed), Err(AdminError::ForeignDestination)));
            // An anchor and a marker come before the anchor and the segment with the payloads.
            assert_eq!(copy(&source, &resumed).unwrap() > 0, writes < 4);
            assert!(resumed.start(false).unwrap().contents() == new);
        }
    }
    assert!(refusals >= 4, "{refusals}");
}

#[test]
fn ring_of_corrupt_entries_is_read_for_one_lap() {
    let (location, ..) = populate(true, 5, 10);
    let Location::Bucket(bucket) = &location else { unreachable!() };
    bucket.corrupt_ring_entries.set(1_000).unwrap();
    assert_eq!(verify(&location).damage.len(), 1_000 + 1, "a lap, and the last sorted entry");
}

#[test]
fn copy_does_not_end_at_an_entry_that_was_absent_once() {
    let (source, mut journal, _) = populate(true, 5, 0);
    (0..3).for_each(|_| _ = journal.append(&topic_log(1, 0), b"p0"));
    let Location::Bucket(bucket) = &source else { unreachable!() };
    let entries =
        source.files().into_keys().filter_map(|name| name.strip_prefix("entry/")?.parse().ok());
    let last: u64 = entries.max().unwrap();
    for position in last - 2..last {
        *bucket.hidden_entry.lock().unwrap() = Some(position);
        let backup = Location::new(true, &Files::new());
        copy(&source, &backup).unwrap();
        assert!(backup.start(false).unwrap().contents() == journal.contents(), "{position}");
    }
}

#[test]
fn either_snapshot_of_a_copy_or_a_repair_leads_to_the_same_register_versions() {
    let (source, ..) = populate(true, 5, 10);
    let write = |journal: &mut Journal| {
        journal.write(&[Command::SetRegister { name: "config", value: Some(b"") }]);
        journal.engine().register("config").unwrap().0
    };
    for is_repaired in [false, true] {
        let mut restored = Location::new(true, &Files::new());
        copy(&source, &restored).unwrap();
        let lose_last_snapshot = |location: &Location| {
            let mut files = location.files();
            let last = files.keys().rfind(|name| name.starts_with("segment/")).unwrap().clone();
            files.insert(last, vec![0; 100]);
            let corrupt = Location::new(true, &files);
            repair(&corrupt);
            corrupt
        };
        if is_repaired {
            restored = lose_last_snapshot(&restored);
        }
        let version = write(&mut restored.start(false).unwrap());

        let journal = lose_last_snapshot(&restored).start(false).unwrap();

        assert_eq!(journal.engine().register("config").unwrap().0, version);
    }
}

#[test]
fn late_upload_of_an_overtaken_copy_does_no_harm() {
    let (source, mut journal, mut workload) = populate(false, 5, 10);
    let first = Location::new(true, &Files::new());
    copy(&source, &first).unwrap();
    workload.run(&mut journal, 10);
    let mut before = first.files();
    for writes in 1.. {
        let slow = Location::new(true, &first.files());
        slow.fail_after_writes(writes);
        if copy(&source, &slow).is_ok() {
            break;
        }
        let mut late = slow.files();
        late.retain(|name, _| name.starts_with("segment/") && !before.contains_key(name));
        before = slow.files();
        let mut files = slow.files();
        files.retain(|name, _| !late.contains_key(name));

        let overtaking = Location::new(true, &files);
        copy(&source, &overtaking).unwrap();
        let backup = Location::new(true, &overtaking.files().into_iter().chain(late).collect());

        assert_eq!(verify(&backup).damage, [], "after {writes} writes");
        assert!(backup.start(false).unwrap().contents() == journal.contents());
    }
}

#[test]
fn overlapping_repairs_do_not_upload_to_the_same_key() {
    let (location, mut journal, _) = populate(true, 12, 0);
    journal.append(&topic_log(1, 0), b"p0 LOST");
    while journal.listed_segments().len() < 3 {
        journal.append(&topic_log(1, 0), &vec![b'p'; 30_000]);
    }
    let mut files = destroy(&location, "segment/", b"LOST").files();
    // Brokers give merged segments a random generation.
    files.insert(format!("segment/{:020}-3000000000", 0), Vec::new());
    let slow = Location::new(true, &files);
    slow.fail_after_writes(2); // An anchor and a segment.
    try_repair(&slow).unwrap_err();
    let is_late = |name: &String| name.starts_with("segment/") && !files.contains_key(name);
    let (late, stored): (Files, Files) =
        slow.files().into_iter().partition(|(name, _)| is_late(name));

    let overtaking = Location::new(true, &stored);
    repair(&overtaking);

    assert_eq!(late.keys().filter(|name| !overtaking.files().contains_key(*name)).count(), 1);
    let repaired = Location::new(true, &overtaking.files().into_iter().chain(late).collect());
    assert_eq!(verify(&repaired).damage, []);
}

#[test]
fn copy_reports_corruption_although_its_source_keeps_growing() {
    let (source, mut journal, _) = populate(false, 5, 0);
    // Each attempt copies the growing log first, since it is the older one.
    journal.append(&topic_log(1, 0), b"p0");
    journal.append(&topic_log(2, 1), b"p0 corrupt");
    (0..150).for_each(|_| _ = journal.append(&topic_log(1, 0), b"p0"));
    let (name, mut bytes, pos) =
        (source.files().into_iter().filter(|(name, _)| name.contains(".sorted")))
            .find_map(|(name, bytes)| {
                let pos = bytes.windows(7).position(|window| window == b"corrupt")?;
                Some((name, bytes, pos))
            })
            .unwrap();
    bytes[pos] ^= 1;
    std::fs::write(source.dir().join(name), bytes).unwrap();
    let writer = Mutex::new((journal, 0));
    let append = |_, _| {
        let (journal, appends) = &mut *writer.lock().unwrap();
        *appends += 1;
        assert!(*appends < 50, "the copy does not end");
        journal.append(&topic_log(1, 0), b"p0");
    };

    let backup = Location::new(true, &Files::new());
    let result = admin::copy(&source.storage(), &backup.storage(), &format(), &[], &append);

    assert!(matches!(result, Err(AdminError::CorruptSource(_))), "{result:?}");
}

#[test]
fn broker_that_has_loaded_a_copy_stops_once_the_next_run_has_written() {
    let (source, mut journal, mut workload) = populate(false, 5, 10);
    let first = Location::new(true, &Files::new());
    copy(&source, &first).unwrap();
    workload.run(&mut journal, 10);
    for writes in 1.. {
        let backup = Location::new(true, &first.files());
        let mut broker = backup.start(false).unwrap();
        backup.fail_after_writes(writes);
        let is_complete = copy(&source, &backup).is_ok();
        backup.fail_after_writes(i64::MAX);
        let result = broker.try_write(&[Command::Append(Append::new(&topic_log(1, 0), b"p0"))]);
        assert!(result.is_err(), "after {writes} writes: {result:?}");
        copy(&source, &backup).unwrap();
        assert!(backup.start(false).unwrap().contents() == journal.contents());
        if is_complete {
            break;
        }
    }
}

#[test]
fn first_copy_without_a_segment_does_not_pass_for_an_empty_journal() {
    let (source, journal, _) = populate(false, 5, 10);
    // In a directory, an anchor takes two WAL segments.
    for (is_bucket, file_count) in [(true, 1), (false, 1), (false, 2)] {
        let backup = Location::new(is_bucket, &Files::new());
        let marked = OnceLock::new();
        let progress = |_, _| _ = marked.get_or_init(|| backup.files());
        admin::copy(&source.storage(), &backup.storage(), &format(), &[], &progress).unwrap();
        let mut files = marked.into_inner().unwrap();
        files.retain(|name, _| name.starts_with("entry/") || name.contains(".wal"));
        let interrupted = Location::new(is_bucket, &files.into_iter().take(file_count).collect());

        let error = interrupted.start(false).err().unwrap();
        assert!(is_bucket || error == OpenError::Incomplete.to_string(), "{error}");
        let verified = admin::verify(&interrupted.storage(), &format(), &|_, _| ()).err();
        let copied = copy(&interrupted, &Location::new(true, &Files::new())).err();
        for error in [verified, copied] {
            assert!(matches!(error, Some(AdminError::Storage(OpenError::Incomplete))), "{error:?}");
        }
        copy(&source, &interrupted).unwrap();
        assert_eq!(verify(&interrupted).damage, []);
        assert!(interrupted.start(false).unwrap().contents() == journal.contents());
    }
}

#[test]
fn copy_of_a_copy_catches_up_after_the_two_have_overlapped() {
    let (source, mut journal, mut workload) = populate(false, 5, 10);
    let [backup, second] = [true, false].map(|is_bucket| Location::new(is_bucket, &Files::new()));
    copy(&source, &backup).unwrap();
    let old = journal.contents();
    let mut overlapped = backup.files();
    workload.run(&mut journal, 10);
    copy(&source, &backup).unwrap();
    // The segments were listed before this run, and the entries are read after it.
    overlapped.extend(backup.files().into_iter().filter(|(name, _)| name.starts_with("entry/")));
    // If they show that it has completed, its segments are lost, unless the next listing has them.
    let refused = copy(&Location::new(true, &overlapped), &second);
    assert!(matches!(refused, Err(AdminError::CorruptSource(_))), "{refused:?}");
    for _ in 0..2 {
        let last = overlapped.keys().rfind(|name| name.starts_with("entry/")).unwrap().clone();
        overlapped.remove(&last);
    }
    copy(&Location::new(true, &overlapped), &second).unwrap();
    assert!(Location::new(false, &second.files()).start(false).unwrap().contents() == old);
    copy(&backup, &second).unwrap();
    assert!(second.start(false).unwrap().contents() == journal.contents());
}

#[test]
fn run_that_completes_after_the_listing_does_not_make_a_backup_look_corrupt() {
    let (source, ..) = populate(false, 5, 10);
    let backup = Location::new(true, &Files::new());
    copy(&source, &backup).unwrap();
    let Location::Bucket(bucket) = &backup else { unreachable!() };
    *bucket.hidden_segments.lock().unwrap() = 2;

    let refused = copy(&source, &backup);

    assert!(matches!(refused, Err(AdminError::InUse)), "{refused:?}");
}

#[test]
fn interrupted_repair_can_be_run_again() {
    let (location, mut journal, _) = populate(true, 6, 50);
    journal.shut_down();
    let mut files = location.files();
    files.remove(&files.keys().find(|name| name.starts_with("data/")).unwrap().clone());
    files.remove(
        &files.keys().filter(|name| name.starts_with("entry/")).nth_back(2).unwrap().clone(),
    );
    check_interrupted_repairs(&files);
}

/// A segment that a repair rewrites has no row for a log without payloads.
#[test]
fn interrupted_repair_keeps_the_end_of_an_empty_log() {
    let (location, mut journal, _) = populate(true, 12, 0);
    let log = &topic_log(1, 0);
    let filler = &topic_log(2, 0);
    journal.append(log, b"p0 LOST");
    journal.write(&[Command::Truncate { log, before: 1 }]);
    while !location.files().keys().any(|name| name.starts_with("segment/")) {
        journal.append(filler, b"p0");
    }
    let segment = location.files().into_keys().find(|name| name.starts_with("segment/")).unwrap();
    let mut files =
        corrupt_at(&destroy(&location, "entry/", b"LOST"), &segment, b"topic/t1").files();
    // The entry that lists the segment.
    files.remove(&files.keys().rfind(|name| name.starts_with("entry/")).unwrap().clone());
    let before = location.files();
    journal.append(filler, b"p0");
    files.extend(location.files().into_iter().filter(|(name, _)| !before.contains_key(name)));
    check_interrupted_repairs(&files);
}

#[test]
fn interrupted_repair_replays_the_entries_of_corrupt_segments_again() {
    let (location, mut journal, _) = populate(true, 12, 0);
    while journal.listed_segments().len() < 2 {
        journal.append(&topic_log(1, 0), b"p0");
    }
    let mut files = location.files();
    files
        .iter_mut()
        .filter(|(name, _)| name.starts_with("segment/"))
        .for_each(|(_, bytes)| bytes.truncate(100));
    check_interrupted_repairs(&files);
}

#[test]
fn interrupted_repair_keeps_the_snapshot_of_a_segment_with_a_corrupt_trailer() {
    let (location, journal, _) = populate(true, 14, 50);
    let mut files = location.files();
    let newest = journal.listed_segments().pop().unwrap();
    *files.get_mut(&newest).unwrap().last_mut().unwrap() ^= 1;
    files.remove(&newest.replace("segment", "entry")[..26]).unwrap();
    check_interrupted_repairs(&files);
}

#[test]
fn entries_make_up_for_a_truncated_segment_that_had_the_only_snapshot() {
    let (location, mut journal, _) = populate(true, 14, 0);
    while journal.listed_segments().len() < 2 {
        journal.append(&topic_log(1, 0), b"p0");
    }
    let mut files = location.files();
    let listed = journal.listed_segments();
    let older = files.get_mut(&listed[0]).unwrap();
    let snapshot = older.windows(8).rposition(|window| window == b"topic/t1").unwrap();
    older[snapshot] ^= 1;
    files.get_mut(&listed[1]).unwrap().truncate(100);
    files.remove("entry/00000000000000000001").unwrap();
    let corrupt = Location::new(true, &files);

    repair(&corrupt);

    assert!(corrupt.start(false).unwrap().contents().records().eq(journal.contents().records()));
}

#[test]
fn interrupted_repair_keeps_the_segments_of_a_restore() {
    let source = populate(false, 12, 10).0;
    let restored = Location::new(true, &Files::new());
    copy(&source, &restored).unwrap();
    restored.start(false).unwrap().shut_down();
    check_interrupted_repairs(&without_newest_segments(&restored, 2).files());
}

/// Checks that the repair of a bucket has the same result wherever its first run is interrupted.
fn check_interrupted_repairs(files: &Files) {
    let uninterrupted = Location::new(true, files);
    repair(&uninterrupted);
    let expected = uninterrupted.start(false).unwrap().contents();
    for writes in 0.. {
        let location = Location::new(true, files);
        location.fail_after_writes(writes);
        if try_repair(&location).is_ok() {
            break;
        }
        let location = Location::new(true, &location.files());
        repair(&location);
        assert!(location.start(false).unwrap().contents() == expected, "after {writes} writes");
    }
}

/// A repair reads the storage several times, and a failing disk need not respond the same each time.
#[test]
#[ignore = "slow"]
fn transient_read_error_does_not_change_the_result_of_a_repair() {
    let (source, mut journal, _) = populate(false, 12, 0);
    let log = &topic_log(1, 0);
    let backup = Location::new(true, &Files::new());
    for is_commit in [false, true, true] {
        let issuer = current_issuer(&journal);
        journal.append(&topic_log(2, 0), b"p0");
        journal
            .write(&[first_append(issuer, log, b"d\x01 LOST"), end_transaction(issuer, is_commit)]);
        copy(&source, &backup).unwrap();
    }
    let has_marker = |bytes: &[u8]| bytes.windows(4).any(|window| window == b"LOST");
    let (oldest, _) = backup.files().into_iter().find(|(_, bytes)| has_marker(bytes)).unwrap();
    let reliable = corrupt_at(&backup, &oldest, b"LOST");
    let files = reliable.files();
    repair(&reliable);
    let expected = reliable.start(false).unwrap().contents();
    for reads in 0.. {
        let location = Location::new(true, &files);
        let Location::Bucket(bucket) = &location else { unreachable!() };
        bucket.reads_before_fault.store(reads, Ordering::Relaxed);
        try_repair(&location).or_else(|_| try_repair(&location)).unwrap();
        if bucket.reads_before_fault.load(Ordering::Relaxed) >= 0 {
            break;
        }
        assert!(location.start(false).unwrap().contents() == expected, "after {reads} reads");
    }
}

#[test]
fn repair_of_a_directory_is_atomic() {
    let (location, mut journal, _) = populate(false, 6, 30);
    let newest = sort_active_segment(&location, &mut journal, &topic_log(2, 0));
    compact(&mut journal, &topic_log(1, 0));
    journal.shut_down();
    let uninterrupted = corrupt_at(&location, &newest, b"topic/t1");
    let before = uninterrupted.files();
    let report = verify(&uninterrupted);
    repair(&uninterrupted);
    let after = uninterrupted.files();
    for name in after.keys().filter(|name| !before.contains_key(*name) && !name.contains('/')) {
        let location = Location::new(false, &before);
        let obstacle = location.dir().join(name);
        std::fs::create_dir(&obstacle).unwrap();
        try_repair(&location).unwrap_err();
        std::fs::remove_dir(&obstacle).unwrap();
        assert_eq!(location.start(false).err(), Some(OpenError::Incomplete.to_string()));
        let read_only = admin::Storage::read_directory(&location.dir()).unwrap();
        let mut again = admin::verify(&read_only, &format(), &|_, _| ()).unwrap().report();
        assert_eq!(again.damage.remove(0).file, "straum.undo");
        assert_eq!(again, report);

        repair(&location);

        let mut files = location.files();
        files.retain(|name, _| !name.starts_with("quarantine/interrupted"));
        assert!(files == after, "before {name}");
    }
}

#[test]
fn repair_refuses_a_bucket_that_a_broker_writes_to() {
    let (location, mut journal, _) = populate(true, 7, 20);
    let assessment = admin::verify(&location.storage(), &format(), &|_, _| ()).unwrap();
    journal.append(&topic_log(1, 0), b"p0");
    let before = location.files();
    assert!(matches!(assessment.repair(&|_, _| ()), Err(AdminError::InUse)));
    assert!(location.files() == before);
}

#[test]
fn copy_refuses_a_source_that_was_rolled_back_or_has_lost_data() {
    let (source, journal, _) = populate(false, 8, 40);
    drop(journal);
    let backup = Location::new(false, &Files::new());
    for (payload, appends) in [("p0 first", 3), ("p0 other", 1), ("p0 other", 9)] {
        let source = Location::new(false, &source.files());
        let mut journal = source.start(false).unwrap();
        (0..appends).for_each(|_| _ = journal.append(&topic_log(1, 0), payload.as_bytes()));
        match copy(&source, &backup) {
            Ok(_) => assert_eq!(payload, "p0 first"),
            Err(error) => assert!(matches!(error, AdminError::DivergedSource), "{error}"),
        }
    }
    let mut files = source.files();
    files
        .remove(&files.keys().filter(|name| name.contains(".sorted")).nth_back(1).unwrap().clone());
    let result = copy(&Location::new(false, &files), &Location::new(true, &Files::new()));
    assert!(matches!(result, Err(AdminError::CorruptSource(_))), "{result:?}");
}

#[test]
fn backup_is_continued_only_until_the_next_repair_of_its_source() {
    for is_bucket in [false, true] {
        let (source, journal, _) = populate(is_bucket, 8, 10);
        drop(journal);
        for _ in 0..2 {
            let backup = Location::new(is_bucket, &Files::new());
            (0..2).for_each(|_| _ = copy(&source, &backup).unwrap());
            let before = backup.files();

            repair(&source);

            let result = copy(&source, &backup);
            assert!(matches!(result, Err(AdminError::DivergedSource)), "{result:?}");
            assert!(backup.files() == before);
        }
    }
}

#[test]
fn copy_refuses_a_placeholder_that_spans_the_end_of_the_backup() {
    let (base, journal, _) = populate(false, 8, 10);
    drop(journal);
    let log = &topic_log(1, 0);
    let placeholder = format().placeholder;
    for is_truncated in [false, true] {
        let [source, repaired] = [(); 2].map(|()| Location::new(false, &base.files()));
        let backup = Location::new(false, &Files::new());
        let first = source.start(false).unwrap().append(log, b"p0");
        copy(&source, &backup).unwrap();
        let mut journal = repaired.start(false).unwrap();
        journal.write(&[Command::Append(Append { count: 3, ..Append::new(log, &placeholder) })]);
        if is_truncated {
            // Nothing is left to compare beforehand.
            journal.write(&[Command::Truncate { log, before: first + 2 }]);
        }
        let before = backup.files();

        let result = copy(&repaired, &backup);

        assert!(matches!(result, Err(AdminError::DivergedSource)), "{result:?}");
        assert!(is_truncated || backup.files() == before);
    }
}

/// Removes the first file whose name contains `kind` and whose content contains `marker`, or
/// corrupts it there if it is a WAL segment.
fn destroy(location: &Location, kind: &str, marker: &[u8]) -> Location {
    let mut files = location.files();
    files.retain(|name, _| !name.starts_with("quarantine"));
    let find = |bytes: &[u8]| bytes.windows(marker.len()).position(|window| window == marker);
    let found = files.iter().find_map(|(name, bytes)| {
        Some((name.clone(), find(bytes).filter(|_| name.contains(kind))?))
    });
    let (name, pos) = found.unwrap();
    if kind == ".wal" {
        files.get_mut(&name).unwrap()[pos] ^= 1;
    } else {
        files.remove(&name);
    }
    Location::new(location.is_bucket(), &files)
}

fn without_newest_segments(location: &Location, count: usize) -> Location {
    let mut files = location.files();
    files.retain(|name, _| !name.starts_with("quarantine"));
    let segments =
        files.keys().filter(|name| name.starts_with("segment/") || name.contains(".sorted"));
    for name in segments.rev().take(count).cloned().collect::<Vec<_>>() {
        files.remove(&name);
    }
    Location::new(location.is_bucket(), &files)
}

#[test]
fn copy_and_repair_survive_the_loss_of_their_snapshots() {
    for is_bucket in [false, true] {
        let (source, journal, _) = populate(false, 11, 40);
        let backup = Location::new(is_bucket, &Files::new());
        copy(&source, &backup).unwrap();
        let corrupt = without_newest_segments(&backup, 1);
        repair(&corrupt);
        let mut repaired = corrupt.start(false).unwrap();
        assert!(repaired.contents() == journal.contents());
        repaired.append(&topic_log(1, 0), b"p0 after the repair");
        repaired.shut_down();
        let expected = repaired.contents();
        drop(repaired);
        for count in [1, 2] {
            let corrupt = without_newest_segments(&corrupt, count);
            repair(&corrupt);
            let contents = corrupt.start(false).unwrap().contents();
            let is_plain = |(_, payload): &(_, &Vec<u8>)| payload[0] == b'p';
            assert!(contents.records().filter(is_plain).eq(expected.records().filter(is_plain)));
        }
    }
}

/// Replaces all payloads of a log by one.
fn compact(journal: &mut Journal, log: &str) {
    let bounds = journal.engine().bounds(log).unwrap();
    let id = bounds.id;
    let end = bounds.next_offset;
    let prefix = &format!("{log}{COMPACTED_PREFIX}{end}");
    let count = end.try_into().unwrap();
    journal.write(&[Command::Append(Append { count, ..Append::new(prefix, b"p0 compacted") })]);
    journal.write(&[Command::Compact { log, id, prefix, end, checkpoint: b"COMPACT" }]);
}

/// A rewritten segment has start offsets from after the compactions in the segments that follow it.
#[test]
#[ignore = "slow"]
fn compacted_records_survive_the_loss_of_the_newest_segment_or_are_reported() {
    let (location, mut journal, _) = populate(false, 14, 0);
    let log = &topic_log(1, 0);
    let filler = &topic_log(2, 0);
    let mut kept = 0;
    let mut reported = 0;
    for step in 0..90 {
        let offset = journal.append(filler, &[b'p'; 200]);
        journal.write(&[Command::Truncate { log: filler, before: offset }]);
        match step % 30 {
            0 | 20 => _ = journal.append(log, b"p0 superseded"),
            10 | 21 => compact(&mut journal, log),
            _ => {}
        }
        journal.finish_maintenance();
        if step < 10 || step % 2 == 0 {
            continue;
        }
        let with_wal = without_newest_segments(&location, 1);
        let mut files = with_wal.files();
        let active = files.keys().rfind(|name| name.contains(".wal")).unwrap().clone();
        files.retain(|name, _| !name.contains(".wal") || *name == active);
        for corrupt in [with_wal, Location::new(false, &files)] {
            let report = verify(&corrupt);
            repair(&corrupt);
            let contents = corrupt.start(false).unwrap().contents();
            if contents.payloads.contains_key(&(log.clone(), 0)) {
                kept += 1;
            } else {
                let is_listed = report.losses.iter().any(|(name, _)| journal::is_named(log, name));
                assert!(is_listed || report.may_lack_compacted_records, "step {step}: {report:?}");
                reported += 1;
            }
        }
    }
    assert!(kept > 0 && reported > 0, "{kept} {reported}");
}

#[test]
fn lost_compaction_does_not_cost_the_records_that_it_has_kept() {
    let (location, mut journal, _) = populate(false, 14, 0);
    let log = &topic_log(1, 0);
    (0..60).for_each(|_| _ = journal.append(log, &[b'p'; 200]));
    compact(&mut journal, log);
    journal.finish_maintenance();
    journal.append(log, b"p0");
    let corrupt = destroy(&location, ".wal", b"COMPACT");
    let report = verify(&corrupt);
    assert_eq!((&*report.losses, &report.compactions[0].1), (&[][..], &(0..60)));

    repair(&corrupt);

    assert!(corrupt.start(false).unwrap().contents().records().eq(journal.contents().records()));
}

/// A register, the version that it must have, and its new value.
type ConditionalWrite = (&'static str, u64, Option<&'static [u8]>);

/// Writes the entries, loses the one that names the register `LOST`, and returns the value of `b`
/// after a repair. Versions count from 1.
fn repaired_register(entries: &[&[ConditionalWrite]]) -> Option<Vec<u8>> {
    let (location, mut journal, _) = populate(true, 14, 0);
    let base = journal.engine().last_version();
    for entry in entries {
        journal.write_batches(entry.iter().map(|&(name, version, value)| {
            let mut batch = straum_engine::WriteBatch::from(Command::SetRegister { name, value });
            batch.require_version(name, if version == 0 { 0 } else { base + version });
            batch
        }));
    }
    let corrupt = destroy(&location, "entry/", b"LOST");
    repair(&corrupt);
    corrupt.start(false).unwrap().engine().register("b").map(|(_, value)| value.to_vec())
}

#[test]
fn write_that_only_the_replay_rejects_does_not_undo_unrelated_ones() {
    let value = repaired_register(&[
        &[("a", 0, Some(b""))],
        &[("a", 1, None), ("LOST", 0, None)],
        &[("a", 0, Some(b"")), ("b", 0, Some(b"old")), ("c", 0, Some(b""))],
        &[("b", 5, Some(b"new"))],
    ]);
    assert_eq!(value.unwrap(), b"new");
}

#[test]
fn write_that_only_the_replay_accepts_does_not_undo_unrelated_ones() {
    let value = repaired_register(&[
        &[("a", 0, Some(b"")), ("LOST", 0, Some(b""))],
        &[("a", 0, Some(b"")), ("b", 0, Some(b"old"))],
        &[("b", 3, Some(b"new"))],
    ]);
    assert_eq!(value.unwrap(), b"new");
}

#[test]
fn write_that_conflicted_with_a_deletion_stays_rejected() {
    let value = repaired_register(&[
        &[("b", 0, Some(b"")), ("LOST", 0, Some(b""))],
        &[("b", 1, None)],
        &[("b", 1, Some(b"stale"))],
    ]);
    assert_eq!(value, None);
}

#[test]
fn deletion_that_conflicted_with_a_lost_entry_is_reported() {
    let register = "topic/kept";
    let log = &topic_log(8, 0);
    let prefix = &format!("{log}{COMPACTED_PREFIX}1");
    let put_topic = |metadata| {
        [Command::PutTopic { register, id: 8, partitions: 1, max_total_partitions: 99, metadata }]
    };
    for deletion in [
        Command::Truncate { log, before: 1 },
        Command::Compact { log, id: 0, prefix, end: 1, checkpoint: b"" },
        Command::DeleteTopic { register },
    ] {
        let (location, mut journal, _) = populate(true, 14, 0);
        journal.write(&put_topic(b"m"));
        let mut batch = straum_engine::WriteBatch::from(deletion);
        batch.require_version(register, journal.engine().last_version());
        journal.append(log, b"p0");
        journal.write(&put_topic(b"LOST"));
        journal.write_batches([batch].into_iter());

        assert_eq!(verify(&location).doubtful_deletions, [""; 0]);
        assert_eq!(verify(&destroy(&location, "entry/", b"LOST")).doubtful_deletions, ["kept"]);
    }
}

#[test]
fn journal_that_ends_inside_an_unreadable_segment_has_unknown_losses() {
    let original = populate(true, 14, 0).0;
    let restored = Location::new(true, &Files::new());
    copy(&original, &restored).unwrap();
    let check_with_all_entries = |mut files: Files| {
        files.iter_mut().rfind(|(name, _)| name.starts_with("segment/")).unwrap().1.truncate(9);
        assert!(!verify(&Location::new(true, &files)).has_unknown_losses);
    };
    check_with_all_entries(restored.files());
    for location in [original, restored] {
        let mut journal = location.start(false).unwrap();
        let mut files = location.files();
        (0..20).for_each(|_| _ = journal.append(&topic_log(1, 0), b"p0"));
        journal.wait_a_minute();
        let is_new = |name: &String| name.starts_with("segment/") && !files.contains_key(name);
        let name = location.files().into_keys().find(is_new).unwrap();
        check_with_all_entries(location.files());
        // With PostgreSQL, generations are random.
        files.insert(name.replace("-0", "-1"), vec![0; 9]);

        assert!(verify(&Location::new(true, &files)).has_unknown_losses);
    }
}

#[test]
fn compacted_log_survives_the_loss_of_both_snapshots_of_a_restore() {
    let (source, mut journal, _) = populate(false, 14, 0);
    let log = &topic_log(1, 0);
    let restored = Location::new(true, &Files::new());
    journal.append(log, b"p0");
    compact(&mut journal, log);
    copy(&source, &restored).unwrap();
    restored.start(false).unwrap().shut_down();
    let corrupt = without_newest_segments(&restored, 2);

    repair(&corrupt);

    let mut repaired = corrupt.start(false).unwrap();
    assert!(repaired.contents().records().eq(journal.contents().records()));
    assert_eq!(repaired.append(log, b"p0"), 1);
}

#[test]
fn interrupted_repair_still_reports_that_the_end_of_the_journal_is_lost() {
    let (location, mut journal, _) = populate(true, 14, 0);
    while journal.listed_segments().is_empty() {
        journal.append(&topic_log(1, 0), b"p0");
    }
    let mut files = location.files();
    files.retain(|name, _| !name.starts_with("entry/"));
    let corrupt = Location::new(true, &files);
    assert!(verify(&corrupt).has_unknown_losses);

    corrupt.fail_after_writes(1);
    assert!(try_repair(&corrupt).is_err());

    assert!(verify(&corrupt).has_unknown_losses);
}

#[test]
fn abandoned_compaction_does_not_replace_a_log_with_a_lost_payload() {
    let (location, mut journal, _) = populate(true, 14, 0);
    let log = &topic_log(1, 0);
    journal.append(log, b"p0 superseded");
    journal.append(log, &b"p0 LOST".repeat(50_000));
    let prefix = &format!("{log}{COMPACTED_PREFIX}2");
    journal.write(&[Command::Append(Append { count: 2, ..Append::new(prefix, b"p0 compacted") })]);
    let corrupt = destroy(&location, "data/", b"LOST");
    assert_eq!(verify(&corrupt).losses[0].1, 1..2);

    repair(&corrupt);

    let repaired = corrupt.start(false).unwrap().contents();
    assert_eq!(repaired.payloads[&(log.clone(), 0)], b"p0 superseded");
}

#[test]
fn lost_truncation_does_not_expose_aborted_records() {
    let (location, mut journal, _) = populate(true, 12, 0);
    let log = &topic_log(1, 0);
    let transactional_id = "x";
    let producer = journal.engine().transaction(transactional_id).unwrap().producer;
    let sequence = ProducerSequence { id: producer.id, epoch: producer.epoch, first_sequence: 0 };
    let append = Append::new(log, b"d\x01 aborted");
    journal.write(&[
        Command::Append(Append { producer: Some(sequence), transaction: Some(0), ..append }),
        Command::EndTransaction(TransactionEnd {
            issuer: TransactionalProducer { transactional_id, producer, transaction: 0 },
            is_commit: false,
            bumps_epoch: true,
            new_producer_id: 9,
            control_record: b"a\x01",
        }),
    ]);
    let lost = Command::SetRegister { name: "LOST", value: None };
    journal.write(&[Command::Truncate { log, before: 2 }, lost]);
    journal.write(&[Command::Truncate { log: &format!("{log}\0aborted"), before: 1 }]);
    journal.append(log, b"p0");

    let losses = verify(&destroy(&location, "entry/", b"LOST")).losses;

    assert_eq!(losses.into_iter().map(|(_, offsets)| offsets.start).collect::<Vec<_>>(), [0]);
}

#[test]
fn transaction_that_may_have_ended_after_the_surviving_entries_is_reported() {
    let (location, mut journal, _) = populate(false, 12, 0);
    let log = &topic_log(1, 0);
    let producer = journal.engine().transaction("x").unwrap().producer;
    let producer =
        Some(ProducerSequence { id: producer.id, epoch: producer.epoch, first_sequence: 0 });
    let append = Append { producer, transaction: Some(0), ..Append::new(log, b"d\x01") };
    journal.write(&[Command::Append(append)]);
    (0..60).for_each(|_| _ = journal.append(log, b"p0 plain"));
    drop(journal);
    let mut files = location.files();
    files.remove(&files.keys().rfind(|name| name.contains(".wal")).unwrap().clone());
    let report = verify(&Location::new(false, &files));
    assert!(report.losses.iter().any(|(_, offsets)| *offsets == (0..1)), "{report:?}");
}

#[test]
fn last_append_that_a_lost_entry_invalidates_is_reported() {
    let (location, mut journal, _) = populate(false, 12, 0);
    let log = &topic_log(1, 0);
    let init = Command::InitProducer {
        transactional_id: "LOST",
        timeout_ms: 1,
        new_producer_id: 3,
        expected: None,
        observed: None,
    };
    journal.write(&[init]);
    journal.append(log, b"p0 plain");
    let producer = Some(ProducerSequence { id: 3, epoch: 0, first_sequence: 0 });
    let append = Append { producer, transaction: Some(0), ..Append::new(log, b"d\x03") };
    assert_eq!(journal.write(&[Command::Append(append)])[0].offset(), Some(1));
    drop(journal);
    assert!(verify(&destroy(&location, ".wal", b"LOST")).has_unknown_losses);
}

#[test]
fn second_repair_does_not_restore_aborted_records() {
    for commits_later in [false, true] {
        let (location, mut journal, _) = populate(true, 12, 0);
        let log = &topic_log(1, 0);
        let issuer = current_issuer(&journal);
        journal.write(&[first_append(issuer, log, b"d\x01 aborted")]);
        (0..12).for_each(|_| _ = journal.append(log, b"p0 plain"));
        if commits_later {
            // The abort is replayed, but the offset of its control record is unknown.
            journal.append(log, b"p0 LOST");
            journal.append(&topic_log(2, 0), b"p0 LOST");
            journal.write(&[end_transaction(issuer, false)]);
            let next = current_issuer(&journal);
            journal.write(&[first_append(next, log, b"d\x01"), end_transaction(next, true)]);
        } else {
            let lost = Command::SetRegister { name: "LOST", value: None };
            journal.write(&[end_transaction(issuer, false), lost]);
        }
        journal.shut_down();
        let mut location = destroy(&location, "entry/", b"LOST");
        if commits_later {
            location = destroy(&location, "entry/", b"LOST");
        }
        repair(&location);
        let location = destroy(&location, "segment/", b"p0 plain");
        repair(&location);
        location.start(false).unwrap().contents().assert_subset_of(&journal.contents());
    }
}

/// A lost transaction shifts the numbers of the later ones.
#[test]
fn abort_that_the_replay_rejects_does_not_leave_its_transaction_open() {
    let (location, mut journal, _) = populate(false, 12, 0);
    let issuer = current_issuer(&journal);
    journal.write(&[first_append(issuer, &topic_log(2, 0), b"d\x01 LOST")]);
    journal.write(&[end_transaction(issuer, false)]);
    let issuer = current_issuer(&journal);
    journal.write(&[first_append(issuer, &topic_log(1, 0), b"d\x01 timed out")]);
    let transaction = journal.engine().transaction("x").unwrap().number;
    journal.write(&[end_transaction(TransactionalProducer { transaction, ..issuer }, false)]);
    journal.shut_down();
    let corrupt = destroy(&location, ".wal", b"LOST");

    repair(&corrupt);

    let mut repaired = corrupt.start(false).unwrap();
    repaired.write(&[end_transaction(issuer, true)]);
    assert_eq!(repaired.contents().committed, [].into());
}

#[test]
fn start_does_not_need_the_data_object_of_a_deleted_payload() {
    let (location, mut journal, _) = populate(true, 12, 0);
    let log = &topic_log(1, 0);
    journal.append(log, &vec![b'p'; 70_000]);
    journal.append(log, b"p0");
    assert!(destroy(&location, "data/", b"p").start(false).is_err());
    journal.write(&[Command::Truncate { log, before: 1 }]);
    assert!(destroy(&location, "data/", b"p").start(false).is_ok());
}

/// Returns a backup whose third copy was interrupted, its source, and the contents of its second.
fn interrupted_backup(is_bucket: bool) -> (Location, Location, Contents) {
    let (source, mut journal, _) = populate(false, 12, 0);
    let backup = Location::new(is_bucket, &Files::new());
    let files = OnceLock::new();
    for _ in 0..2 {
        journal.append(&topic_log(1, 0), b"p0");
        copy(&source, &backup).unwrap();
    }
    let copied = journal.contents();
    journal.append(&topic_log(1, 0), b"p0");
    let progress = |_, _| _ = files.get_or_init(|| backup.files());
    admin::copy(&source.storage(), &backup.storage(), &format(), &[], &progress).unwrap();
    (Location::new(is_bucket, files.get().unwrap()), source, copied)
}

#[test]
fn rollback_keeps_a_transaction_that_spans_the_loss_of_an_earlier_repair() {
    for is_bucket in [false, true] {
        let (source, mut journal, _) = populate(false, 12, 0);
        let log = &topic_log(1, 0);
        let issuer = current_issuer(&journal);
        journal.write(&[first_append(issuer, log, b"d\x01"), end_transaction(issuer, false)]);
        let index = &format!("{log}\0aborted");
        journal.write(&[
            Command::Truncate { log, before: 2 },
            Command::Truncate { log: index, before: 1 },
        ]);
        let issuer = current_issuer(&journal);
        journal.write(&[first_append(issuer, log, b"d\x01 committed")]);
        journal.append(log, &format().placeholder);
        journal.write(&[end_transaction(issuer, true)]);
        let backup = Location::new(is_bucket, &Files::new());
        let files = OnceLock::new();
        copy(&source, &backup).unwrap();
        journal.append(log, b"p0");
        let progress = |_, _| _ = files.get_or_init(|| backup.files());
        admin::copy(&source.storage(), &backup.storage(), &format(), &[], &progress).unwrap();

        let report = verify(&Location::new(is_bucket, files.get().unwrap()));

        assert!(!report.damage.is_empty() && report.losses.is_empty(), "{report:?}");
    }
}

#[test]
fn corrupt_trailer_does_not_hide_that_a_copy_is_incomplete() {
    let (backup, _, copied) = interrupted_backup(false);
    let corrupt = with_corrupt_trailer(&backup, 1);
    assert!(copy(&corrupt, &Location::new(false, &Files::new())).is_err());

    repair(&corrupt);

    assert!(corrupt.start(false).unwrap().contents() == copied);
}

#[test]
fn copy_is_not_resumed_without_its_first_segment() {
    let (backup, source, _) = interrupted_backup(true);
    let resumed = copy(&source, &destroy(&backup, "segment/", b"STRAUM"));
    assert!(matches!(resumed, Err(AdminError::CorruptDestination(_))), "{resumed:?}");
}

#[test]
fn placeholder_does_not_span_the_last_stable_offset() {
    let (location, mut journal, _) = populate(false, 12, 0);
    let log = &topic_log(1, 0);
    let ProducerEpoch { id, epoch } = journal.engine().transaction("x").unwrap().producer;
    let producer = Some(ProducerSequence { id, epoch, first_sequence: 0 });
    let open = Append { producer, transaction: Some(0), ..Append::new(log, b"d\x01") };
    journal.write(&[Command::Append(Append::new(log, b"p0 LOST")), Command::Append(open)]);
    (0..150).for_each(|_| _ = journal.append(log, b"p0"));
    journal.finish_maintenance();
    let mut files = location.files();
    for bytes in files.values_mut() {
        if let Some(pos) = bytes.windows(4).position(|window| window == b"LOST") {
            bytes[pos] ^= 1;
        }
    }
    let corrupt = Location::new(false, &files);

    repair(&corrupt);

    let repaired = corrupt.start(false).unwrap();
    assert_eq!(repaired.engine().bounds(log).unwrap().last_stable_offset, 1);
    let plan = repaired.engine().read(log, 1, 1, &mut ReadBudget::new(1 << 20, 0)).unwrap();
    assert_eq!(plan.fetch().unwrap().iter().next().unwrap().offset, 1);
}

#[test]
fn fenced_commit_does_not_replace_a_lost_abort() {
    for lost_entries in [1, 2] {
        let (mut location, mut journal, _) = populate(true, 12, 0);
        let log = &topic_log(1, 0);
        let other = &topic_log(2, 1);
        let transactional_id = "x";
        let producer = journal.engine().transaction(transactional_id).unwrap().producer;
        let sequence =
            ProducerSequence { id: producer.id, epoch: producer.epoch, first_sequence: 0 };
        let append = Append::new(log, b"d\x01 aborted");
        let issuer = TransactionalProducer { transactional_id, producer, transaction: 0 };
        journal.write(&[
            Command::Append(Append { producer: Some(sequence), transaction: Some(0), ..append }),
            Command::StageOffset { issuer, group: "g", log, offset: 1, metadata: b"" },
        ]);
        let end = |is_commit, control_record| {
            let end = TransactionEnd {
                issuer,
                is_commit,
                bumps_epoch: true,
                new_producer_id: 9,
                control_record,
            };
            Command::EndTransaction(end)
        };
        let lost = Command::SetRegister { name: "LOST", value: None };
        journal.write(&[end(false, b"a\x01"), lost]);
        if lost_entries == 2 {
            journal.write(&[lost]);
        }
        assert_eq!(journal.write(&[end(true, b"c\x01")]), [Outcome::NotInTransaction]);
        journal.append(other, b"p0");
        for _ in 0..lost_entries {
            location = destroy(&location, "entry/", b"LOST");
        }

        repair(&location);

        let repaired = location.start(false).unwrap();
        repaired.contents().assert_subset_of(&journal.contents());
        assert!(repaired.engine().committed_offset("g", log).is_none(), "{lost_entries} lost");
    }
}

/// Without its only append, a transaction does not count, so the replay rejects a later timeout.
#[test]
fn fenced_commit_does_not_commit_offsets_after_an_earlier_transaction_is_lost() {
    let (location, mut journal, _) = populate(true, 12, 0);
    let log = &topic_log(1, 0);
    let other = &topic_log(2, 1);
    let issuer = current_issuer(&journal);
    journal.write(&[first_append(issuer, other, b"d\x01 LOST")]);
    journal.write(&[end_transaction(issuer, false)]);
    let issuer = current_issuer(&journal);
    let transaction = journal.engine().transaction("x").unwrap().number;
    let stage = Command::StageOffset { issuer, group: "g", log, offset: 1, metadata: b"" };
    journal.write(&[first_append(issuer, log, b"d\x01 timed out"), stage]);
    journal.write(&[end_transaction(TransactionalProducer { transaction, ..issuer }, false)]);
    assert_eq!(journal.write(&[end_transaction(issuer, true)]), [Outcome::NotInTransaction]);
    journal.shut_down();
    let corrupt = destroy(&location, "entry/", b"LOST");

    repair(&corrupt);

    let repaired = corrupt.start(false).unwrap();
    repaired.contents().assert_subset_of(&journal.contents());
    assert!(repaired.engine().committed_offset("g", log).is_none());
}

#[test]
fn fenced_commit_does_not_commit_offsets_after_its_only_append_is_discarded() {
    let (location, mut journal, _) = populate(true, 12, 0);
    let log = &topic_log(1, 0);
    let transactional_id = "x";
    let producer = journal.engine().transaction(transactional_id).unwrap().producer;
    let issuer = TransactionalProducer { transactional_id, producer, transaction: 0 };
    let end = |is_commit, control_record| {
        let bumps_epoch = true;
        let new_producer_id = 9;
        let end =
            TransactionEnd { issuer, is_commit, bumps_epoch, new_producer_id, control_record };
        Command::EndTransaction(end)
    };
    journal.write(&[end(false, b"a\x01 LOST")]);
    let sequence = ProducerSequence { id: producer.id, epoch: producer.epoch, first_sequence: 0 };
    let producer = Some(sequence);
    let transaction = Some(0);
    journal.write(&[Command::Append(Append {
        producer,
        transaction,
        ..Append::new(log, b"d\x01")
    })]);
    journal.write(&[Command::StageOffset { issuer, group: "g", log, offset: 1, metadata: b"" }]);
    journal.write(&[end(true, b"c\x01")]);
    journal.shut_down();
    assert!(journal.engine().committed_offset("g", log).is_none());
    let corrupt = destroy(&location, "entry/", b"LOST");

    repair(&corrupt);

    assert!(corrupt.start(false).unwrap().engine().committed_offset("g", log).is_none());
}

#[test]
fn discarded_entry_does_not_set_the_first_offset_of_a_transaction() {
    let (location, mut journal, _) = populate(true, 12, 0);
    let log = &topic_log(1, 0);
    let transactional_id = "x";
    let producer = journal.engine().transaction(transactional_id).unwrap().producer;
    let append = |id, first_sequence, payload| Append {
        producer: Some(ProducerSequence { id, epoch: producer.epoch, first_sequence }),
        transaction: (id == producer.id).then_some(0),
        ..Append::new(log, payload)
    };
    let retried = Command::Append(Append { count: 5, ..append(77, 0, b"p0") });
    journal.write(&[retried]);
    journal.append(log, b"p0 LOST");
    journal.write(&[retried, Command::Append(append(producer.id, 0, b"d\x01"))]);
    journal.write(&[Command::Append(append(producer.id, 1, b"d\x01"))]);
    journal.write(&[Command::EndTransaction(TransactionEnd {
        issuer: TransactionalProducer { transactional_id, producer, transaction: 0 },
        is_commit: false,
        bumps_epoch: true,
        new_producer_id: 9,
        control_record: b"a\x01",
    })]);
    journal.shut_down();

    check_corrupt(&destroy(&location, "entry/", b"LOST"), &journal.contents(), false, false);
}

#[test]
fn fenced_append_in_the_last_entry_does_not_move_a_payload() {
    let (location, mut journal, _) = populate(true, 12, 0);
    let log = &topic_log(1, 0);
    let transactional_id = "x";
    let state = journal.engine().transaction(transactional_id).unwrap();
    let zombie = state.producer;
    let fence = Command::InitProducer {
        transactional_id,
        timeout_ms: 1,
        new_producer_id: 9,
        expected: None,
        observed: Some((zombie, state.number)),
    };
    journal.write(&[fence, Command::SetRegister { name: "LOST", value: None }]);
    let producer = Some(ProducerSequence { id: zombie.id, epoch: zombie.epoch, first_sequence: 0 });
    let fenced = Append { producer, transaction: Some(0), ..Append::new(log, b"d\x01") };
    let outcomes = journal.write(&[fenced, Append::new(log, b"p0")].map(Command::Append));
    assert_eq!(outcomes, [Outcome::Fenced, Outcome::Appended(0)]);

    check_corrupt(&destroy(&location, "entry/", b"LOST"), &journal.contents(), false, true);
}

#[test]
fn retry_does_not_take_the_offset_of_a_payload_that_a_lost_entry_invalidates() {
    let (location, mut journal, _) = populate(true, 12, 0);
    let log = &topic_log(1, 0);
    let transactional_id = "x";
    let idempotent = Command::Append(Append {
        producer: Some(ProducerSequence { id: 77, epoch: 0, first_sequence: 0 }),
        ..Append::new(log, b"p0 once")
    });
    let transactional = |producer: ProducerEpoch, payload| {
        let sequence =
            ProducerSequence { id: producer.id, epoch: producer.epoch, first_sequence: 0 };
        let append = Append::new(log, payload);
        Command::Append(Append { producer: Some(sequence), transaction: Some(0), ..append })
    };
    let commit = |producer| {
        Command::EndTransaction(TransactionEnd {
            issuer: TransactionalProducer { transactional_id, producer, transaction: 0 },
            is_commit: true,
            bumps_epoch: true,
            new_producer_id: 9,
            control_record: b"c\x01",
        })
    };
    let first = journal.engine().transaction(transactional_id).unwrap().producer;
    journal.write(&[idempotent, transactional(first, b"d\x01 first")]);
    journal.write(&[commit(first), Command::SetRegister { name: "LOST", value: None }]);
    let second = journal.engine().transaction(transactional_id).unwrap().producer;
    journal.write(&[idempotent, transactional(second, b"d\x01 second")]);
    journal.write(&[commit(second)]);
    journal.append(log, b"p0");
    let corrupt = destroy(&location, "entry/", b"LOST");

    repair(&corrupt);

    corrupt.start(false).unwrap().contents().assert_subset_of(&journal.contents());
}

#[test]
fn retry_does_not_make_up_for_a_control_record_or_for_the_earlier_of_two_lost_entries() {
    for is_transaction in [true, false] {
        let (location, mut journal, _) = populate(true, 12, 0);
        let log = &topic_log(1, 0);
        let other = &topic_log(2, 1);
        let transactional_id = "x";
        let producer = journal.engine().transaction(transactional_id).unwrap().producer;
        let sequence = |id, epoch| Some(ProducerSequence { id, epoch, first_sequence: 0 });
        let retried =
            Command::Append(Append { producer: sequence(77, 0), ..Append::new(log, b"p0 once") });
        let transactional = |log| {
            let producer = sequence(producer.id, producer.epoch);
            let append = Append::new(log, b"d\x01");
            Command::Append(Append { producer, transaction: Some(0), ..append })
        };
        let lost = Command::SetRegister { name: "LOST", value: None };
        let mut next = vec![Command::Append(Append::new(log, b"p0 displaced")), retried];
        if is_transaction {
            journal.write(&[retried, transactional(other)]);
            journal.write(&[transactional(log), lost]);
            let commit = TransactionEnd {
                issuer: TransactionalProducer { transactional_id, producer, transaction: 0 },
                is_commit: true,
                bumps_epoch: true,
                new_producer_id: 9,
                control_record: b"c\x01",
            };
            next.insert(0, Command::EndTransaction(commit));
        } else {
            journal.write(&[retried, lost]);
            journal.write(&[lost]);
        }
        journal.write(&next);
        journal.append(log, b"p0");
        let mut files = location.files();
        files.retain(|_, bytes| !bytes.windows(4).any(|window| window == b"LOST"));
        let corrupt = Location::new(true, &files);

        repair(&corrupt);

        corrupt.start(false).unwrap().contents().assert_subset_of(&journal.contents());
    }
}

#[test]
fn append_that_only_the_replay_accepts_does_not_stay_in_its_producers_state() {
    let (location, mut journal, _) = populate(true, 12, 0);
    let log = &topic_log(1, 0);
    let append = |first_sequence| {
        let producer = Some(ProducerSequence { id: 77, epoch: 0, first_sequence });
        Command::Append(Append { producer, ..Append::new(log, b"p0") })
    };
    journal.write(&[append(0)]);
    journal.append(log, b"p0 LOST");
    assert_eq!(journal.write(&[append(2)])[0].offset(), None);
    journal.append(log, b"p0");
    let corrupt = destroy(&location, "entry/", b"LOST");

    repair(&corrupt);

    let outcomes = corrupt.start(false).unwrap().write(&[append(1), append(2)]);
    assert_eq!(outcomes, [Outcome::Appended(3), Outcome::Appended(4)]);
}

#[test]
fn rejected_append_does_not_make_its_predecessor_a_duplicate() {
    let (location, mut journal, _) = populate(true, 12, 0);
    let log = &topic_log(1, 0);
    let append = |first_sequence, transaction| {
        let producer = Some(ProducerSequence { id: 77, epoch: 0, first_sequence });
        Command::Append(Append { producer, transaction, ..Append::new(log, b"p0") })
    };
    journal.append(log, b"p0 LOST");
    assert_eq!(journal.write(&[append(1, Some(0))])[0].offset(), None);
    journal.shut_down();
    let corrupt = destroy(&location, "entry/", b"LOST");

    repair(&corrupt);

    assert_eq!(corrupt.start(false).unwrap().write(&[append(0, None)]), [Outcome::Appended(1)]);
}

#[test]
fn repeated_commit_does_not_make_up_for_another_transactions_control_record() {
    let (location, mut journal, _) = populate(true, 12, 0);
    let log = &topic_log(1, 0);
    let transactions = [("x", b"d\x01", b"c\x01"), ("y", b"d\x02", b"c\x02")];
    let [(x_append, x_commit), (y_append, y_commit)] =
        transactions.map(|(transactional_id, payload, control_record)| {
            let producer = journal.engine().transaction(transactional_id).unwrap().producer;
            let sequence =
                ProducerSequence { id: producer.id, epoch: producer.epoch, first_sequence: 0 };
            let append = Append {
                producer: Some(sequence),
                transaction: Some(0),
                ..Append::new(log, payload)
            };
            let commit = TransactionEnd {
                issuer: TransactionalProducer { transactional_id, producer, transaction: 0 },
                is_commit: true,
                bumps_epoch: true,
                new_producer_id: 9,
                control_record,
            };
            (Command::Append(append), Command::EndTransaction(commit))
        });
    journal.write(&[x_append]);
    journal.write(&[x_commit, y_append, Command::SetRegister { name: "LOST", value: None }]);
    journal.write(&[y_commit, Command::Append(Append::new(log, b"p0 displaced")), x_commit]);
    journal.append(log, b"p0");
    let corrupt = destroy(&location, "entry/", b"LOST");

    repair(&corrupt);

    corrupt.start(false).unwrap().contents().assert_subset_of(&journal.contents());
}

#[test]
fn missing_segment_adds_nothing_to_what_a_corrupt_copied_one_loses() {
    let (source, mut journal, _) = populate(false, 12, 0);
    let log = &topic_log(1, 0);
    journal.append(log, b"p0 MARKED");
    (0..5).for_each(|_| _ = journal.append(&topic_log(2, 1), b"p0"));
    let restored = Location::new(true, &Files::new());
    copy(&source, &restored).unwrap();
    let copied = restored.files();
    let mut journal = restored.start(false).unwrap();
    for _ in 0..60 {
        journal.append(&topic_log(2, 1), b"p0");
        journal.wait_a_minute();
    }
    let mut files = restored.files();
    for bytes in files.values_mut() {
        if let Some(pos) = bytes.windows(6).position(|window| window == b"MARKED") {
            bytes[pos] ^= 1;
        }
    }
    let losses = verify(&Location::new(true, &files)).losses;
    assert_eq!(losses.len(), 1);

    files
        .remove(journal.listed_segments().iter().find(|name| !copied.contains_key(*name)).unwrap());

    assert_eq!(verify(&Location::new(true, &files)).losses, losses);
}

#[test]
fn corrupt_trailer_loses_nothing_although_no_register_has_the_last_version() {
    let (location, mut journal, _) = populate(false, 12, 0);
    journal.write(&[Command::SetRegister { name: "deleted", value: None }]);
    (0..150).for_each(|_| _ = journal.append(&topic_log(1, 0), b"p0"));
    for from_end in [1, TRAILER_BYTES] {
        let report = verify(&with_corrupt_trailer(&location, from_end));

        assert_eq!((report.damage.len(), report.has_unknown_losses), (1, false), "{report:?}");
    }
}

/// A lock expires only once the last version has reached its id.
#[test]
fn corrupt_trailer_does_not_take_the_last_version_below_a_lock() {
    let (location, mut journal, _) = populate(false, 1, 0);
    let log = &topic_log(1, 0);
    let mut buffer = Vec::new();
    let share = |action| Command::Share(ShareCommand { group: "g", log, action });
    let rules = DeliveryRules { delivery_limit: 5, has_dead_letter_queue: false, max_in_flight: 9 };
    let ranges = ShareRanges::encode(&[(0..1, Transition::Acquire(0))], &mut buffer);
    let acquire = share(ShareAction::Update { member: "m", session: 1, rules, budget: 99, ranges });
    journal.append(log, b"p0 LOST");
    journal.write(&[Command::SetRegister { name: "deleted", value: None }; 20]); // These take versions.
    journal.write(&[share(ShareAction::Seek { offset: 0, if_absent: true }), acquire]);
    let lock_id = journal.engine().last_version();
    journal.shut_down();
    drop(journal);
    let sorted = destroy(&location, ".wal", b"LOST");
    repair(&sorted); // Leaves no entry after the snapshot.
    let corrupt = with_corrupt_trailer(&sorted, 1);

    repair(&corrupt);

    assert!(corrupt.start(false).unwrap().engine().last_version() >= lock_id);
}

/// Flips a bit of the newest segment of a directory.
fn with_corrupt_trailer(location: &Location, from_end: usize) -> Location {
    let mut files = location.files();
    files.retain(|name, _| !name.starts_with("quarantine"));
    let (_, newest) = files.iter_mut().rfind(|(name, _)| name.contains(".sorted")).unwrap();
    *newest.iter_mut().nth_back(from_end - 1).unwrap() ^= 1;
    Location::new(false, &files)
}

#[test]
fn corrupt_trailer_does_not_hide_that_the_next_segment_is_missing() {
    let (location, mut journal, _) = populate(false, 12, 0);
    let segments = || location.files().into_keys().filter(|name| name.contains(".sorted")).count();
    while segments() < 2 {
        journal.append(&topic_log(1, 0), b"p0");
    }
    let mut files = without_newest_segments(&location, 1).files();
    // The entries that follow could show the gap.
    let (last_name, mut last) = files.pop_last().unwrap();
    last[WAL_HEADER_BYTES..].fill(0);
    files.retain(|name, _| name.contains(".sorted"));
    files.insert(last_name, last);
    let corrupt = with_corrupt_trailer(&Location::new(false, &files), 1);

    assert!(verify(&corrupt).has_unknown_losses);
    let copied = copy(&corrupt, &Location::new(true, &Files::new()));
    assert!(matches!(copied, Err(AdminError::CorruptSource(_))), "{copied:?}");
}

#[test]
fn corrupt_trailer_does_not_hide_that_the_last_wal_segment_is_missing() {
    let (location, mut journal, _) = populate(false, 12, 0);
    while !location.files().keys().any(|name| name.contains(".sorted")) {
        journal.append(&topic_log(1, 0), &[b'p'; 300]);
    }
    let mut files = location.files();
    files.pop_last();
    assert!(files.keys().any(|name| name.contains(".wal")), "large payloads retain their segment");

    let report = verify(&with_corrupt_trailer(&Location::new(false, &files), 1));

    assert!(report.has_unknown_losses, "{report:?}");
}

#[test]
fn compaction_of_a_new_log_survives_damage_to_the_segment_before_it() {
    let (location, mut journal, _) = populate(false, 12, 0);
    while location.files().keys().filter(|name| name.contains(".wal")).count() < 2 {
        journal.append(&topic_log(1, 0), &[b'p'; 300]);
    }
    journal.append(&topic_log(2, 0), b"p0 superseded");
    compact(&mut journal, &topic_log(2, 0));
    for corrupt in [with_corrupt_trailer(&location, 1), without_newest_segments(&location, 1)] {
        assert!(corrupt.start(false).is_err());
        let verdict = check_corrupt(&corrupt, &journal.contents(), false, false);
        assert_eq!(verdict, Verdict::RepairedWithoutLoss);
    }
}

#[test]
fn compacted_prefix_makes_up_for_the_lost_end_of_its_log() {
    let (location, mut journal, _) = populate(false, 12, 0);
    let log = &topic_log(1, 0);
    for count in [1, 2] {
        journal.append(log, b"p0 superseded");
        while location.files().keys().filter(|name| name.contains(".sorted")).count() < count {
            journal.append(&topic_log(2, 0), b"p0");
        }
    }
    compact(&mut journal, log);
    journal.shut_down();
    let corrupt = without_newest_segments(&location, 1);

    repair(&corrupt);

    let repaired = corrupt.start(false).unwrap().contents();
    assert_eq!(
        (&*repaired.payloads[&(log.clone(), 0)], repaired.ends[log]),
        (&b"p0 compacted"[..], 2)
    );
}

#[test]
fn offsets_of_a_lost_compacted_prefix_are_not_assigned_again() {
    let (location, mut journal, _) = populate(false, 12, 0);
    let log = &topic_log(1, 0);
    journal.append(log, b"p0");
    journal.append(log, b"p0 LOST");
    compact(&mut journal, log);
    journal.shut_down();
    let corrupt = destroy(&destroy(&location, ".wal", b"LOST"), ".wal", b"compacted");

    repair(&corrupt);

    assert_eq!(corrupt.start(false).unwrap().append(log, b"p0"), 2);
}

#[test]
fn payload_whose_truncation_is_lost_is_not_garbage() {
    let (location, mut journal, _) = populate(true, 12, 0);
    let log = &topic_log(1, 0);
    journal.append(log, &vec![b'p'; 70_000]);
    while journal.listed_segments().len() < 2 {
        journal.append(&topic_log(2, 0), &vec![b'p'; 30_000]);
    }
    let lost = Command::SetRegister { name: "LOST", value: None };
    journal.write(&[Command::Truncate { log, before: 1 }, lost]);
    journal.rewrite_segment();
    let corrupt = destroy(&location, "entry/", b"LOST");

    repair(&corrupt);

    let mut repaired = corrupt.start(false).unwrap();
    repaired.collect_garbage();
    assert!(repaired.contents().payloads.contains_key(&(log.clone(), 0)));
}

/// Creates more logs than fit into one row block of a segment.
fn fill_row_block(journal: &mut Journal) {
    journal.write(&[Command::PutTopic {
        register: "topic/t3",
        id: 3,
        partitions: 100,
        max_total_partitions: 999,
        metadata: b"",
    }]);
    (0..100).for_each(|partition| _ = journal.append(&topic_log(3, partition), b"p0"));
}

/// Appends to a log until the active WAL segment is sorted, and returns the new segment's name.
fn sort_active_segment(location: &Location, journal: &mut Journal, log: &str) -> String {
    let wal = location.files().into_keys().rfind(|name| name.contains(".wal")).unwrap();
    let is_successor = |name: &String| name.contains(".sorted") && name[..20] == wal[..20];
    loop {
        journal.append(log, b"p0 too small to stay in the WAL");
        journal.finish_maintenance();
        if let Some(name) = location.files().into_keys().find(is_successor) {
            return name;
        }
    }
}

/// Returns a copy of a storage in which a file is corrupt at the first occurrence of `marker`.
fn corrupt_at(location: &Location, name: &str, marker: &[u8]) -> Location {
    let mut files = location.files();
    let bytes = files.get_mut(name).unwrap();
    let pos = bytes.windows(marker.len()).position(|window| window == marker).unwrap();
    bytes[pos] ^= 1;
    Location::new(location.is_bucket(), &files)
}

/// Returns the producer with the transactional id `x`.
fn current_issuer(journal: &Journal) -> TransactionalProducer<'static> {
    let producer = journal.engine().transaction("x").unwrap().producer;
    TransactionalProducer { transactional_id: "x", producer, transaction: 0 }
}

/// Returns the first append of a transaction to a log.
fn first_append<'a>(
    issuer: TransactionalProducer<'_>,
    log: &'a str,
    payload: &'a [u8],
) -> Command<'a> {
    let ProducerEpoch { id, epoch } = issuer.producer;
    let producer = Some(ProducerSequence { id, epoch, first_sequence: 0 });
    Command::Append(Append { producer, transaction: Some(0), ..Append::new(log, payload) })
}

fn end_transaction(issuer: TransactionalProducer<'_>, is_commit: bool) -> Command<'_> {
    let control_record = if is_commit { b"c\x01" } else { b"a\x01" };
    let bumps_epoch = true;
    let new_producer_id = 9;
    Command::EndTransaction(TransactionEnd {
        issuer,
        is_commit,
        bumps_epoch,
        new_producer_id,
        control_record,
    })
}

/// An index entry beyond the end of its log would end the search for later aborts.
#[test]
fn log_does_not_end_before_its_last_indexed_abort() {
    let (location, mut journal, _) = populate(false, 12, 0);
    let log = &topic_log(1, 0);
    let filler = &topic_log(2, 0);
    let issuer = current_issuer(&journal);
    journal.append(log, b"p0");
    fill_row_block(&mut journal);
    sort_active_segment(&location, &mut journal, filler);
    journal.write(&[first_append(issuer, log, b"d\x01"), end_transaction(issuer, false)]);
    let newest = sort_active_segment(&location, &mut journal, filler);
    let corrupt = corrupt_at(&location, &newest, log.as_bytes());

    repair(&corrupt);

    assert_eq!(corrupt.start(false).unwrap().append(log, b"p0"), 3);
}

#[test]
fn offsets_of_a_transaction_survive_the_loss_of_producer_state() {
    let (location, mut journal, _) = populate(false, 12, 0);
    let log = &topic_log(1, 0);
    let issuer = current_issuer(&journal);
    for id in 10..20 {
        let producer = Some(ProducerSequence { id, epoch: 0, first_sequence: 0 });
        journal.write(&[Command::Append(Append { producer, ..Append::new(log, b"p0") })]);
    }
    let base = sort_active_segment(&location, &mut journal, log);
    journal.write(&[Command::StageOffset { issuer, group: "g", log, offset: 1, metadata: b"" }]);
    sort_active_segment(&location, &mut journal, log);
    journal.write(&[end_transaction(issuer, true)]);
    journal.shut_down();
    let corrupt = corrupt_at(&location, &base, b"topic/t1");

    repair(&corrupt);

    assert!(corrupt.start(false).unwrap().engine().committed_offset("g", log).is_some());
}

#[test]
fn offsets_that_are_lost_with_producer_state_are_reported() {
    let (location, mut journal, _) = populate(false, 12, 0);
    let log = &topic_log(1, 0);
    let issuer = current_issuer(&journal);
    let append = |id| {
        let producer = Some(ProducerSequence { id, epoch: 0, first_sequence: 0 });
        Command::Append(Append { producer, ..Append::new(log, b"p0") })
    };
    (10..20).for_each(|id| _ = journal.write(&[append(id)]));
    let base = sort_active_segment(&location, &mut journal, log);
    sort_active_segment(&location, &mut journal, log);
    // The replay does not recognize the retry, so it cannot confirm the transaction's offsets.
    journal.write(&[append(10), first_append(issuer, log, b"d\x01")]);
    journal.write(&[Command::StageOffset { issuer, group: "g", log, offset: 1, metadata: b"" }]);
    journal.write(&[end_transaction(issuer, true)]);
    journal.shut_down();
    let corrupt = corrupt_at(&location, &base, b"topic/t1");

    let report = verify(&corrupt);
    repair(&corrupt);

    assert!(corrupt.start(false).unwrap().engine().committed_offset("g", log).is_none());
    assert_eq!(report.lost_entries.len(), 1, "{report:?}");
}

#[test]
fn deletion_that_a_segment_reflects_is_not_taken_for_a_torn_write() {
    let (location, mut journal, _) = populate(false, 12, 0);
    let log = &topic_log(1, 0);
    (0..3).for_each(|_| _ = sort_active_segment(&location, &mut journal, log));
    compact(&mut journal, log);
    journal.finish_maintenance();
    let corrupt = destroy(&location, ".wal", b"COMPACT");
    assert!(corrupt.start(false).is_err());

    repair(&corrupt);

    assert!(corrupt.start(false).unwrap().contents() == journal.contents());
}

#[test]
fn logs_survive_the_loss_of_their_part_of_the_newest_index() {
    let (location, mut journal, _) = populate(false, 12, 0);
    fill_row_block(&mut journal);
    (0..200).for_each(|_| _ = journal.append(&topic_log(3, 0), b"p0"));
    journal.finish_maintenance();
    let mut files = location.files();
    let (_, newest) = files.iter_mut().rfind(|(name, _)| name.contains(".sorted")).unwrap();
    newest.truncate(newest.len() - TRAILER_BYTES - 4);
    let corrupt = Location::new(false, &files);

    repair(&corrupt);

    assert_eq!(corrupt.start(false).unwrap().contents().ends, journal.contents().ends);
}

#[test]
fn missing_segment_is_repaired_from_its_previous_generation() {
    let (location, mut journal, _) = populate(true, 12, 60);
    (0..30).for_each(|_| journal.append_to_all_logs(1));
    let mut files = location.files();
    files.remove(journal.listed_segments().iter().find(|name| !name.ends_with('0')).unwrap());

    let verdict = check_corrupt(&Location::new(true, &files), &journal.contents(), false, false);

    assert_eq!(verdict, Verdict::RepairedWithoutLoss);
}

#[test]
fn packed_payloads_survive_the_loss_of_the_only_snapshot() {
    let (location, mut journal, _) = populate(true, 12, 0);
    let log = &topic_log(1, 0);
    (0..4).for_each(|_| _ = journal.append(log, &vec![b'p'; 100_000]));
    (0..40).for_each(|_| _ = journal.append(log, b"p0"));
    let originals = location.files();
    (0..10).for_each(|_| journal.append_to_all_logs(1));
    let listed = journal.listed_segments();
    let mut files = location.files();
    files.retain(|name, _| {
        name.starts_with("entry/") || listed.contains(name) || !originals.contains_key(name)
    });
    assert_eq!(verify(&Location::new(true, &files)).damage, []);
    for name in &listed {
        let bytes = files.get_mut(name).unwrap();
        if let Some(pos) = bytes.windows(8).rposition(|window| window == b"topic/t1") {
            bytes[pos] ^= 1;
        }
    }
    let corrupt = Location::new(true, &files);
    assert_eq!(verify(&corrupt).losses, []);

    repair(&corrupt);

    assert!(corrupt.start(false).unwrap().contents() == journal.contents());
}

/// The replay is degraded after the first repair, and recreates the deleted topic.
#[test]
fn logs_do_not_swap_payloads_if_a_replay_shifts_their_ids() {
    let (location, ..) = populate(true, 12, 0);
    repair(&location);
    let mut journal = location.start(false).unwrap();
    journal.write(&[Command::DeleteTopic { register: "topic/t2" }]);
    journal.write(&[Command::Append(Append::new(&topic_log(2, 0), b"p0 rejected"))]);
    journal.append(&topic_log(1, 0), b"p0 first");
    journal.append(&topic_log(1, 1), b"p0 second");
    for _ in 0..150 {
        journal.append_to_all_logs(1);
        journal.wait_a_minute();
    }
    let listed = journal.listed_segments();
    let mut files = location.files();
    files.retain(|name, _| !name.starts_with("segment/") || listed.contains(name));
    for (_, bytes) in files.iter_mut().filter(|(name, _)| listed.contains(name)) {
        bytes.windows(8).rposition(|window| window == b"topic/t1").inspect(|pos| bytes[*pos] ^= 1);
    }
    let corrupt = Location::new(true, &files);

    repair(&corrupt);

    corrupt.start(false).unwrap().contents().assert_subset_of(&journal.contents());
}

#[test]
fn entries_after_a_lost_one_are_used_as_evidence() {
    let lost = Command::SetRegister { name: "LOST", value: None };
    let log = &topic_log(1, 0);
    let prefix = &format!("{}{COMPACTED_PREFIX}1", topic_log(1, 0));
    let append = |log, payload| Command::Append(Append::new(log, payload));
    let recreate = Command::PutTopic {
        register: "topic/t1",
        id: 7,
        partitions: 1,
        max_total_partitions: 9,
        metadata: b"",
    };
    let run = |entries: &[&[Command<'_>]]| {
        let (mut location, mut journal, _) = populate(false, 13, 0);
        journal.write(&[append(log, b"p0 first"), append(log, b"p0 second")]);
        for commands in entries {
            journal.write(commands);
        }
        journal.shut_down();
        drop(journal);
        for _ in entries.iter().filter(|commands| commands.contains(&lost)) {
            location = destroy(&location, ".wal", b"LOST");
        }
        repair(&location);
        (location.start(false).unwrap(), location)
    };

    let (journal, _dir) =
        run(&[&[lost, Command::DeleteTopic { register: "topic/t1" }], &[recreate]]);
    assert_eq!(journal.engine().topic("topic/t1").unwrap().id, 7);

    let truncate = Command::Truncate { log, before: 3 };
    let (mut journal, _dir) = run(&[&[lost, append(log, b"p0 third")], &[lost], &[truncate]]);
    assert_eq!(journal.append(log, b"p0 fourth"), 3);

    let compact = Command::Compact { log, id: 0, prefix, end: 2, checkpoint: b"" };
    let (journal, _dir) =
        run(&[&[lost, append(prefix, b"p0 first")], &[append(prefix, b"p0 second")], &[compact]]);
    assert_eq!(journal.contents().payloads.len(), 2);
}

/// A broker that lists the segments just before the last one is uploaded finds the same.
#[test]
fn broker_does_not_start_from_the_first_snapshot_of_a_finished_copy() {
    let (source, mut journal, mut workload) = populate(false, 15, 20);
    let backup = Location::new(true, &Files::new());
    copy(&source, &backup).unwrap();
    workload.run(&mut journal, 20);
    copy(&source, &backup).unwrap();
    let corrupt = without_newest_segments(&backup, 1);
    assert!(corrupt.start(false).is_err());
    assert!(!verify(&corrupt).has_unknown_losses);
    repair(&corrupt);
    assert!(corrupt.start(false).unwrap().contents() == journal.contents());
}

#[test]
fn dump_lists_segments_and_then_entries() {
    for is_bucket in [false, true] {
        let (location, mut journal, _) = populate(is_bucket, 9, 40);
        journal.write(&[Command::Truncate { log: &topic_log(1, 1), before: 1 }]);
        let mut next = 0;
        let mut last_command = String::new();
        admin::dump(&location.storage(), &format(), &mut |item| {
            match item {
                DumpItem::Segment { positions, .. } => {
                    assert_eq!(std::mem::replace(&mut next, positions.end), positions.start);
                }
                DumpItem::Entry { position, .. } => {
                    assert_eq!(std::mem::replace(&mut next, position + 1), position);
                }
                DumpItem::Command { kind, log: Some(log), .. } => {
                    last_command = format!("{kind} {log}");
                }
                _ => {}
            }
            Ok(())
        })
        .unwrap();
        assert_eq!(last_command, "truncate t1-1");
    }
}

#[test]
fn running_engine_notices_that_its_directory_has_changed() {
    for harm in ["removed", "rolled back", "moved"] {
        let (location, mut journal, _) = populate(false, 10, 0);
        let older = location.files();
        let dir = location.dir();
        journal.append(&topic_log(1, 0), b"p0");
        let Journal::Disk(engine) = &mut journal else { unreachable!() };
        engine.verify_end().unwrap();
        let (name, bytes) = older.last_key_value().unwrap();
        match harm {
            "removed" => std::fs::remove_file(dir.join(name)).unwrap(),
            "rolled back" => std::fs::write(dir.join(name), bytes).unwrap(),
            _ => std::fs::rename(&dir, dir.with_extension("old")).unwrap(),
        }
        engine.append("log", b"hides the damage").unwrap();
        engine.sync(system::now()).unwrap();
        assert!(engine.verify_end().unwrap_err().is_data_loss(), "{harm}");
        assert!(engine.append("log", b"lost").is_err());
    }
}
