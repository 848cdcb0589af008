//! Tests of the simulated file system's crash and failure behavior.

use std::collections::BTreeSet;

use super::*;

const SEEDS: std::ops::Range<u64> = 0..400;

fn contents(files: &SimulatedFileSystem, name: &str) -> Vec<u8> {
    let file = files.open(name).unwrap();
    let mut bytes = vec![0; usize::try_from(file.size_bytes().unwrap()).unwrap()];
    file.read_at(0, &mut bytes).unwrap();
    bytes
}

/// Creates a directory with one durable, zero-filled file named `a`.
fn file_system_with_file(seed: u64, size_bytes: u64) -> (SimulatedFileSystem, SimulatedFile) {
    let files = SimulatedFileSystem::new(seed);
    let file = files.create("a", size_bytes).unwrap();
    file.sync().unwrap();
    files.sync_dir().unwrap();
    (files, file)
}

/// Runs `write` and crashes, once per seed. Returns the distinct resulting contents of `a`.
fn contents_after_crashes(
    size_bytes: u64,
    write: impl Fn(&mut SimulatedFile),
) -> BTreeSet<Vec<u8>> {
    let crash = |seed| {
        let (files, mut file) = file_system_with_file(seed, size_bytes);
        write(&mut file);
        files.crash();
        contents(&files, "a")
    };
    SEEDS.map(crash).collect()
}

/// Runs `change` and crashes, once per seed. Returns the distinct resulting directory listings.
fn names_after_crashes(change: impl Fn(&SimulatedFileSystem)) -> BTreeSet<Vec<String>> {
    let crash = |seed| {
        let (files, _) = file_system_with_file(seed, 1);
        change(&files);
        files.crash();
        files.list_files().unwrap()
    };
    SEEDS.map(crash).collect()
}

fn name_sets<const N: usize>(sets: [&[&str]; N]) -> BTreeSet<Vec<String>> {
    sets.map(|names| names.iter().map(ToString::to_string).collect()).into()
}

#[test]
fn synced_writes_survive_every_crash() {
    let survived = contents_after_crashes(8, |file| {
        file.write_at(1, b"abc").unwrap();
        file.write_at(2, b"xy").unwrap();
        file.sync().unwrap();
    });
    assert_eq!(survived, [b"\0axy\0\0\0\0".to_vec()].into());
}

#[test]
fn unsynced_write_may_survive_as_any_prefix() {
    let survived = contents_after_crashes(4, |file| file.write_at(0, b"abcd").unwrap());
    let possible = [b"\0\0\0\0", b"a\0\0\0", b"ab\0\0", b"abc\0", b"abcd"];
    assert_eq!(survived, possible.map(|bytes| bytes.to_vec()).into());
}

#[test]
fn unsynced_write_may_survive_as_any_subset_of_sectors() {
    let survived = contents_after_crashes(2048, |file| file.write_at(256, &[1; 1536]).unwrap());
    // The write covers half of the first sector, two whole sectors, and half of the last.
    let sectors = |bytes: &Vec<u8>| [300, 600, 1100, 1600].map(|pos| bytes[pos]);
    let observed: BTreeSet<[u8; 4]> = survived.iter().map(sectors).collect();
    assert_eq!(observed.len(), 16, "{observed:?}");
    assert!(survived.iter().all(|bytes| bytes[..256] == [0; 256] && bytes[1792..] == [0; 256]));
}

#[test]
fn unsynced_writes_may_be_reordered() {
    let survived = contents_after_crashes(2, |file| {
        file.write_at(0, b"a").unwrap();
        file.write_at(1, b"b").unwrap();
    });
    assert_eq!(survived, [b"\0\0", b"a\0", b"\0b", b"ab"].map(|bytes| bytes.to_vec()).into());

    let survived = contents_after_crashes(1, |file| {
        file.write_at(0, b"a").unwrap();
        file.write_at(0, b"b").unwrap();
    });
    assert_eq!(survived, [b"\0", b"a", b"b"].map(|bytes| bytes.to_vec()).into());

    let survived = contents_after_crashes(3, |file| {
        file.write_at(0, b"ab").unwrap();
        file.write_at(1, b"cd").unwrap();
    });
    assert!(
        survived.contains(b"acd".as_slice()) && survived.contains(b"abd".as_slice()),
        "{survived:?}"
    );
}

#[test]
fn writes_may_be_reordered_across_files() {
    let crash = |seed| {
        let (files, first) = file_system_with_file(seed, 1);
        let second = files.create("b", 1).unwrap();
        second.sync().unwrap();
        files.sync_dir().unwrap();
        first.write_at(0, b"1").unwrap();
        second.write_at(0, b"2").unwrap();
        files.crash();
        (contents(&files, "a"), contents(&files, "b"))
    };
    assert!(SEEDS.map(crash).any(|survived| survived == (b"\0".to_vec(), b"2".to_vec())));
}

#[test]
fn synced_file_may_vanish_without_directory_fsync() {
    let survived = names_after_crashes(|files| {
        files.create("b", 1).unwrap().sync().unwrap();
    });
    assert_eq!(survived, name_sets([&["a"], &["a", "b"]]));

    let survived = names_after_crashes(|files| {
        files.create("b", 1).unwrap();
        files.sync_dir().unwrap();
    });
    assert_eq!(survived, name_sets([&["a", "b"]]));
}

#[test]
fn unsynced_file_may_be_short_despite_directory_fsync() {
    let crash = |seed| {
        let files = SimulatedFileSystem::new(seed);
        files.create("a", 3).unwrap();
        files.sync_dir().unwrap();
        files.crash();
        contents(&files, "a").len()
    };
    assert_eq!(SEEDS.map(crash).collect::<BTreeSet<_>>(), [0, 1, 2, 3].into());
}

#[test]
fn directory_changes_may_be_reordered_but_rename_is_atomic() {
    let survived = names_after_crashes(|files| files.rename("a", "b").unwrap());
    assert_eq!(survived, name_sets([&["a"], &["b"]]));

    let survived = names_after_crashes(|files| {
        files.create("b", 1).unwrap();
        files.remove("a").unwrap();
    });
    assert_eq!(survived, name_sets([&[], &["a"], &["b"], &["a", "b"]]));
}

#[test]
fn rename_replaces_target_atomically() {
    let crash = |seed| {
        let (files, old) = file_system_with_file(seed, 1);
        old.write_at(0, b"o").unwrap();
        old.sync().unwrap();
        let new = files.create("b", 1).unwrap();
        new.write_at(0, b"n").unwrap();
        new.sync().unwrap();
        files.sync_dir().unwrap();
        files.rename("b", "a").unwrap();
        assert_eq!(
            (files.list_files().unwrap(), contents(&files, "a")),
            (vec!["a".into()], b"n".into())
        );
        files.crash();
        (files.list_files().unwrap().len(), contents(&files, "a"))
    };
    assert_eq!(
        SEEDS.map(crash).collect::<BTreeSet<_>>(),
        [(1, b"n".into()), (2, b"o".into())].into()
    );
}

#[test]
fn failed_fsync_may_lose_writes_despite_successful_retry() {
    let run = |seed| {
        let (files, file) = file_system_with_file(seed, 1);
        files.fail_step(files.step_count() + 1, DiskFault::Error(ErrorKind::Other));
        file.write_at(0, b"a").unwrap();
        assert_eq!(file.sync().unwrap_err().kind(), ErrorKind::Other);
        let read = contents(&files, "a");
        file.sync().unwrap();
        files.crash();
        (read, contents(&files, "a"))
    };
    let observed: BTreeSet<_> = SEEDS.map(run).collect();
    // The write is lost immediately, lost at the crash, or retained.
    let possible = [(b"\0", b"\0"), (b"a", b"\0"), (b"a", b"a")];
    assert_eq!(
        observed,
        possible.map(|(read, survived)| (read.to_vec(), survived.to_vec())).into()
    );
}

#[test]
fn failed_directory_fsync_may_lose_changes_despite_successful_retry() {
    let run = |seed| {
        let (files, _) = file_system_with_file(seed, 1);
        files.create("b", 1).unwrap();
        files.fail_step(files.step_count(), DiskFault::Error(ErrorKind::Other));
        files.sync_dir().unwrap_err();
        files.sync_dir().unwrap();
        let has_lost_changes = files.has_lost_dir_changes();
        files.crash();
        assert_eq!(has_lost_changes, files.list_files().unwrap() == ["a"]);
        has_lost_changes
    };
    assert_eq!(SEEDS.map(run).collect::<BTreeSet<_>>(), [false, true].into());
}

#[test]
fn failed_write_may_be_partially_applied() {
    let survived = contents_after_crashes(2, |file| {
        let files = SimulatedFileSystem { disk: Arc::clone(&file.disk), boot: AtomicU64::new(0) };
        files.fail_step(files.step_count(), DiskFault::Error(ErrorKind::StorageFull));
        assert_eq!(file.write_at(0, b"ab").unwrap_err().kind(), ErrorKind::StorageFull);
        file.sync().unwrap();
    });
    assert_eq!(survived, [b"\0\0", b"a\0", b"ab"].map(|bytes| bytes.to_vec()).into());
}

#[test]
fn create_fails_until_space_is_available() {
    let (files, _) = file_system_with_file(0, 6);
    files.set_capacity(10);
    assert_eq!(files.create("b", 5).unwrap_err().kind(), ErrorKind::StorageFull);
    assert_eq!(files.list_files().unwrap(), ["a"]);
    files.create("b", 4).unwrap();
    files.remove("a").unwrap();
    files.create("c", 6).unwrap();
}

#[test]
fn failed_create_may_leave_empty_file_after_crash() {
    let survived = names_after_crashes(|files| {
        files.set_capacity(1);
        files.create("b", 1).unwrap_err();
    });
    assert_eq!(survived, name_sets([&["a"], &["a", "b"]]));
}

#[test]
fn failed_rename_or_delete_has_no_effect() {
    let (files, _) = file_system_with_file(0, 1);
    files.fail_step(files.step_count(), DiskFault::Error(ErrorKind::Other));
    files.fail_step(files.step_count() + 1, DiskFault::Error(ErrorKind::Other));
    files.rename("a", "b").unwrap_err();
    files.remove("a").unwrap_err();
    files.crash();
    assert_eq!(files.list_files().unwrap(), ["a"]);
}

#[test]
fn all_calls_fail_between_crash_and_reboot() {
    let (files, file) = file_system_with_file(0, 1);
    let other = files.clone();
    files.fail_step(files.step_count(), DiskFault::Crash);
    file.write_at(0, b"a").unwrap_err();
    assert!(files.list_files().is_err() && files.open("a").is_err() && file.size_bytes().is_err());
    let steps = files.step_count();
    files.sync_dir().unwrap_err();
    assert_eq!(files.step_count(), steps);

    files.crash();
    files.open("a").unwrap().sync().unwrap();
    assert!(
        file.read_at(0, &mut [0]).is_err() && file.sync().is_err() && other.list_files().is_err()
    );
    files.clone().list_files().unwrap();
}

/// Creates two files and renames the second over the first. Returns the number of completed steps.
fn run_workload(files: &SimulatedFileSystem) -> u64 {
    let steps = || -> io::Result<()> {
        let first = files.create("a", 600)?;
        first.write_at(0, &[1; 600])?;
        first.sync()?;
        files.sync_dir()?;
        let second = files.create("b", 600)?;
        second.write_at(0, &[2; 600])?;
        second.sync()?;
        files.sync_dir()?;
        files.rename("b", "a")?;
        files.sync_dir()
    };
    let all_done = steps().is_ok();
    files.step_count() - u64::from(!all_done)
}

#[test]
fn crash_at_any_step_preserves_durable_data() {
    let baseline = SimulatedFileSystem::new(0);
    assert_eq!(run_workload(&baseline), 10);
    for (seed, step) in
        SEEDS.flat_map(|seed| (0..baseline.step_count()).map(move |step| (seed, step)))
    {
        let files = SimulatedFileSystem::new(seed);
        files.fail_step(step, DiskFault::Crash);
        assert_eq!(run_workload(&files), step);
        files.crash();
        if step > 3 {
            let survived = contents(&files, "a");
            assert!(
                survived == [1; 600] || (step > 7 && survived == [2; 600]),
                "seed {seed}, step {step}"
            );
        }
    }
}

#[test]
fn step_interrupted_by_power_loss_may_or_may_not_apply() {
    let crash = |seed| {
        let (files, file) = file_system_with_file(seed, 1);
        file.write_at(0, b"a").unwrap();
        files.fail_step(files.step_count(), DiskFault::Crash);
        file.sync().unwrap_err();
        files.crash();
        contents(&files, "a")
    };
    assert_eq!(SEEDS.map(crash).collect::<BTreeSet<_>>(), [b"\0".to_vec(), b"a".to_vec()].into());
}

#[test]
fn same_seed_gives_same_result() {
    let run = |seed| {
        let (files, file) = file_system_with_file(seed, 4096);
        for pos in 0..16 {
            file.write_at(pos * 200, &[7; 1000]).unwrap();
        }
        files.crash();
        contents(&files, "a")
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

#[test]
fn access_past_end_of_file_fails() {
    let (_files, file) = file_system_with_file(0, 4);
    assert_eq!(file.write_at(2, b"abc").unwrap_err().kind(), ErrorKind::InvalidInput);
    assert_eq!(file.write_at(u64::MAX, b"a").unwrap_err().kind(), ErrorKind::InvalidInput);
    assert_eq!(file.read_at(2, &mut [0; 3]).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    file.read_at(4, &mut []).unwrap();
}

#[test]
fn unsynced_extend_may_be_lost() {
    let crash = |seed| {
        let (files, mut file) = file_system_with_file(seed, 2);
        file.extend(4).unwrap();
        file.write_at(3, b"x").unwrap();
        files.crash();
        contents(&files, "a")
    };
    let survived: BTreeSet<_> = SEEDS.map(crash).collect();
    assert!(survived.contains(&b"\0\0"[..]) && survived.contains(&b"\0\0\0x"[..]), "{survived:?}");
    let (files, mut file) = file_system_with_file(0, 2);
    files.set_capacity(3);
    assert_eq!(file.extend(4).unwrap_err().kind(), ErrorKind::StorageFull);
    assert_eq!(file.size_bytes().unwrap(), 2);
}

#[test]
fn ignored_fsync_is_detected_by_reading_back() {
    let (files, file) = file_system_with_file(0, 1);
    files.ignore_syncs();
    file.write_at(0, b"a").unwrap();
    file.sync().unwrap();
    assert_eq!(contents(&files, "a"), b"a");
    file.evict_from_cache().unwrap();
    assert_eq!(contents(&files, "a"), b"\0");
}

#[test]
fn unsynced_write_is_readable_after_cache_eviction() {
    let (files, file) = file_system_with_file(0, 1);
    file.write_at(0, b"a").unwrap();
    file.evict_from_cache().unwrap();
    assert_eq!(contents(&files, "a"), b"a");
}

#[test]
fn read_faults_are_transient_and_bit_flips_are_permanent() {
    let (files, file) = file_system_with_file(0, 4);
    files.fail_read(0, ReadFault::Error(ErrorKind::Other));
    files.fail_read(1, ReadFault::BitFlip);
    let read = || {
        let mut bytes = [0; 4];
        file.read_at(0, &mut bytes).map(|()| bytes.iter().map(|byte| byte.count_ones()).sum())
    };
    assert_eq!(read().unwrap_err().kind(), ErrorKind::Other);
    assert_eq!((read().unwrap(), read().unwrap()), (1, 0_u32));
    assert!(files.flip_bit("a", 3) && !files.flip_bit("a", 4) && !files.flip_bit("b", 0));
    files.crash();
    assert_eq!(contents(&files, "a")[3].count_ones(), 1);
}

#[test]
fn suffix_failures_persist_until_cleared() {
    let (files, _file) = file_system_with_file(0, 1);
    files.fail_files_with_suffix("a", ErrorKind::PermissionDenied);
    assert!(
        files.open("a").is_err() && files.remove("a").is_err() && files.create("aa", 1).is_err()
    );
    files.create("b", 1).unwrap();
    assert!(files.rename("b", "aa").is_err());
    files.clear_suffix_failures();
    files.open("a").unwrap();
}
