//! Tests of `admin`, on real directories and on buckets in memory. This file has their helpers.

#![allow(clippy::print_stdout, reason = "a failing test shows the last case that it printed")]

mod campaign;
mod copy;
mod interruption;
mod journal;
mod lost;
mod repair;

use journal::{Files, Journal, Location, Workload, format};
use straum_engine::admin::{self, AdminError, Quarantine, Report};
use straum_engine::{
    Append, COMPACTED_PREFIX, Command, ProducerEpoch, ProducerSequence, TransactionEnd,
    TransactionalProducer,
};

fn verify(location: &Location) -> Report {
    admin::verify(&location.storage(), &format(), &|_, _| ()).unwrap().report()
}

fn try_repair(location: &Location) -> Result<Quarantine, AdminError> {
    admin::verify(&location.storage(), &format(), &|_, _| ())?.repair(&|_, _| ())
}

fn repair(location: &Location) -> Quarantine {
    try_repair(location).unwrap()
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

/// Returns a copy of a storage in which a file is corrupt at the first occurrence of `marker`.
fn corrupt_at(location: &Location, name: &str, marker: &[u8]) -> Location {
    let mut files = location.files();
    let bytes = files.get_mut(name).unwrap();
    let pos = bytes.windows(marker.len()).position(|window| window == marker).unwrap();
    bytes[pos] ^= 1;
    Location::new(location.is_bucket(), &files)
}

/// Flips a bit of the newest segment of a directory.
fn with_corrupt_trailer(location: &Location, from_end: usize) -> Location {
    let mut files = location.files();
    files.retain(|name, _| !name.starts_with("quarantine"));
    let (_, newest) = files.iter_mut().rfind(|(name, _)| name.contains(".sorted")).unwrap();
    *newest.iter_mut().nth_back(from_end - 1).unwrap() ^= 1;
    Location::new(false, &files)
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

/// Returns the losses of a report as text, such as `t1-0 1..3`.
fn losses(report: &Report) -> Vec<String> {
    report.losses.iter().map(|loss| format!("{} {:?}", loss.log, loss.offsets)).collect()
}
