//! A repair has one commit point. These tests stop it at each of its writes.

use std::fs;

use straum_engine::admin::{self, Report, Storage};

use super::journal::{Contents, Files, Location, format};
use super::{populate, repair, try_repair, verify};

/// A harmed storage, and what an uninterrupted repair makes of it.
struct Case {
    is_bucket: bool,
    files: Files,
    report: Report,
    repaired_files: Files,
    repaired: Contents,
    /// What a broker serves before the repair, if it starts.
    served: Option<Contents>,
}

impl Case {
    /// Returns a case for each file among the last of its kind, and for the first segment: once
    /// with a flipped bit, and once without the file.
    fn all(is_bucket: bool) -> Vec<Self> {
        let (location, mut journal, _) = populate(is_bucket, 6, 50);
        journal.shut_down();
        let intact = location.files();
        let of_kind = |kind| intact.keys().filter(move |name| name.contains(kind));
        let segment = if is_bucket { "segment/" } else { ".sorted" };
        let newest = [".wal", segment, "data/"].map(|kind| of_kind(kind).next_back());
        let entries = of_kind("entry/").rev().take(3);
        let names = newest.into_iter().flatten().chain(entries).chain(of_kind(segment).take(1));
        let mut cases = Vec::new();
        for name in names {
            let mut files = intact.clone();
            let bytes = files.get_mut(name).unwrap();
            let pos = bytes.iter().rposition(|byte| *byte != 0).unwrap() / 2;
            bytes[pos] ^= 1;
            cases.extend(Self::new(is_bucket, files.clone()));
            files.remove(name);
            cases.extend(Self::new(is_bucket, files));
        }
        assert!(cases.iter().any(|case| case.report.rollback.is_some()));
        assert!(cases.iter().any(|case| case.served.is_some()));
        cases
    }

    fn new(is_bucket: bool, files: Files) -> Option<Self> {
        let location = Location::new(is_bucket, &files);
        let served = serve(&location);
        let report = Some(verify(&location)).filter(|report| !report.damage.is_empty())?;
        repair(&location);
        let repaired_files = location.files();
        let repaired = location.start(false).unwrap().contents();
        Some(Self { is_bucket, files, report, repaired_files, repaired, served })
    }

    /// Checks a storage whose repair has not committed. Returns whether brokers now refuse it.
    fn check_uncommitted(&self, location: &Location) -> bool {
        let storage = match location {
            Location::Directory(_) => Storage::read_directory(&location.dir()).unwrap(),
            Location::Bucket(_) => location.storage(),
        };
        let report = admin::verify(&storage, &format(), &|_, _| ()).unwrap().report();
        assert_ne!(report.damage, []);
        assert_eq!(report.losses, self.report.losses);
        assert_eq!(report.rollback, self.report.rollback);
        let served = serve(location);
        assert!(served.is_none() || served == self.served);

        repair(location);

        self.check_committed(location);
        served.is_none() && self.served.is_some()
    }

    fn check_committed(&self, location: &Location) {
        assert_eq!(verify(location).damage, []);
        assert!(serve(location).as_ref() == Some(&self.repaired));
    }
}

/// Returns what a broker on a duplicate of the storage serves, if it starts.
fn serve(location: &Location) -> Option<Contents> {
    let duplicate = location.duplicate();
    duplicate.start(false).ok().map(|journal| journal.contents())
}

#[test]
#[ignore = "slow"]
fn repair_of_a_bucket_is_stopped_at_each_write() {
    for case in Case::all(true) {
        let mut refusals = 0;
        for writes in 0.. {
            println!("{writes} writes of {:?}", case.report);
            let location = Location::new(case.is_bucket, &case.files);
            location.fail_after_writes(writes);
            let is_committed = try_repair(&location).is_ok();
            if !location.has_failed_a_write() {
                break;
            }
            location.fail_after_writes(i64::MAX);
            if is_committed {
                case.check_committed(&location);
            } else {
                refusals += u32::from(case.check_uncommitted(&location));
            }
        }
        assert!(refusals <= 1, "brokers are locked out only between the anchor and the commit");
    }
}

#[test]
fn interrupted_repair_of_a_halted_journal_still_warns_of_a_fork() {
    let (intact, ..) = populate(true, 6, 10);
    for writes in 0.. {
        let location = intact.duplicate();
        let Location::Bucket(bucket) = &location else { unreachable!() };
        *bucket.halt_reason.lock().unwrap() = Some("entry 7 differs".into());
        location.fail_after_writes(writes);
        if try_repair(&location).is_ok() {
            break;
        }
        assert!(verify(&location).rollback.unwrap().may_have_forked, "after {writes} writes");
    }
}

/// A directory in the place of a file makes the write of that file fail.
#[test]
#[ignore = "slow"]
fn repair_of_a_directory_is_stopped_at_each_write() {
    for case in Case::all(false) {
        let new = case.repaired_files.keys().filter(|name| !case.files.contains_key(*name));
        let names = new.cloned().chain(["straum.undo".into()]);
        for name in names.flat_map(|name| [format!("{name}.new"), name]) {
            println!("before {name} of {:?}", case.report);
            let location = Location::new(case.is_bucket, &case.files);
            let assessment = admin::verify(&location.storage(), &format(), &|_, _| ()).unwrap();
            let obstacle = location.dir().join(&name);
            fs::create_dir_all(&obstacle).unwrap();
            let is_committed = assessment.repair(&|_, _| ()).is_ok();
            fs::remove_dir(&obstacle).unwrap();
            if is_committed {
                case.check_committed(&location);
            } else {
                case.check_uncommitted(&location);
            }
        }

        // After the commit, the repair only deletes what it has superseded.
        let mut files = case.repaired_files.clone();
        files.retain(|name, _| !name.starts_with("quarantine/"));
        for (name, bytes) in &case.files {
            if files.insert(name.clone(), bytes.clone()).is_none() {
                case.check_committed(&Location::new(case.is_bucket, &files));
            }
        }
    }
}

#[test]
fn repair_rewrites_only_what_is_corrupt() {
    for is_bucket in [false, true] {
        let (location, mut journal, _) = populate(is_bucket, 6, 100);
        journal.shut_down();
        let before = location.files();
        let location = location.duplicate();

        repair(&location);

        let is_segment = |name: &&String| name.contains("segment/") || name.contains(".sorted");
        let after = location.files();
        let added = after.keys().filter(is_segment).filter(|name| !before.contains_key(*name));
        assert_eq!(added.count(), 3, "the tail and two snapshots");
    }
}
