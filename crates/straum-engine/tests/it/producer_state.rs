//! Incremental producer state: a sorted segment stores only the producers that changed since an
//! older sorted segment, its base.

use std::fs;
use std::path::{Path, PathBuf};

use fastrand::Rng;
use straum_engine::files::simulated::SimulatedFileSystem;
use straum_engine::files::{Directory, File, FileSystem, ReadFile};
use straum_engine::{Command, Engine, OpenError, Outcome};
use straum_test_scale::scaled;

use crate::common::{OwnedCommand, SimulatedEngine, now, open, options, try_open};

const SEGMENT_BYTES: u32 = 2_048;
const PRODUCERS: u64 = 30;
const BASE: &str = "00000000000000000000-0000000000.sorted";

fn produce<F: FileSystem>(
    engine: &mut Engine<F>,
    log: &str,
    id: u64,
    first_sequence: u32,
) -> Outcome {
    engine
        .apply(&OwnedCommand::Produce { log: log.into(), id, first_sequence }.as_command())
        .unwrap()
}

/// Rolls the active segment and runs the resulting background work to completion.
fn roll_segment(engine: &mut SimulatedEngine) {
    engine.append("filler", &[0; 1_850]).unwrap();
    (0..1_000).for_each(|_| _ = engine.sync(now(1_000)).unwrap());
}

fn read_all_files(files: &SimulatedFileSystem) -> Vec<(String, Vec<u8>)> {
    let mut names = files.list_files().unwrap();
    names.retain(|name| name != crate::common::RESERVE_FILE);
    names.sort_unstable();
    let read = |name: String| {
        let file = files.open(&name).unwrap();
        let mut bytes = vec![0; file.size_bytes().unwrap().try_into().unwrap()];
        file.read_at(0, &mut bytes).unwrap();
        (name, bytes)
    };
    names.into_iter().map(read).collect()
}

/// Returns the base of the newest sorted segment, decoded per `internals/formats.md`.
fn newest_segment_base(files: &SimulatedFileSystem) -> Option<u64> {
    let (_, newest) =
        read_all_files(files).into_iter().rfind(|(name, _)| name.ends_with("sorted"))?;
    u64::from_le_bytes(newest[48..56].try_into().unwrap()).checked_sub(1)
}

/// Builds a journal in which every producer appends to the first segment and one appends to the
/// second. The payloads in the first segment are then truncated.
fn journal_with_base() -> (SimulatedFileSystem, SimulatedEngine) {
    let files = SimulatedFileSystem::new(1);
    let mut engine = open(&files, options(SEGMENT_BYTES));
    (0..PRODUCERS).for_each(|id| _ = produce(&mut engine, "a", id, 0));
    roll_segment(&mut engine);
    produce(&mut engine, "a", 0, 1);
    engine
        .apply(&OwnedCommand::Truncate { log: "a".into(), before: PRODUCERS }.as_command())
        .unwrap();
    roll_segment(&mut engine);
    assert_eq!(newest_segment_base(&files), Some(0));
    (files, engine)
}

fn assert_retries_are_deduplicated(files: &SimulatedFileSystem) {
    let mut engine = open(files, options(SEGMENT_BYTES));
    assert_eq!(produce(&mut engine, "a", 0, 1), Outcome::Duplicate(PRODUCERS));
    for id in 0..PRODUCERS {
        assert_eq!(produce(&mut engine, "a", id, 0), Outcome::Duplicate(id));
    }
}

fn fixture_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/base")
}

/// Regenerates the fixtures. Run this only before the format version is released.
#[test]
#[ignore = "writes the fixtures"]
fn regenerate_fixtures() {
    for (name, bytes) in read_all_files(&journal_with_base().0) {
        fs::write(fixture_dir().join(name), bytes).unwrap();
    }
}

#[test]
fn bytes_match_fixtures_and_recovery_restores_producers_from_both_segments() {
    let (files, _) = journal_with_base();
    for (name, bytes) in read_all_files(&files) {
        assert!(bytes == fs::read(fixture_dir().join(&name)).unwrap(), "{name}");
    }
    assert_retries_are_deduplicated(&files);
}

#[test]
fn recovery_rejects_corrupt_or_missing_base() {
    let (files, _) = journal_with_base();
    let open_error = || try_open(&files, options(SEGMENT_BYTES)).unwrap_err();
    assert!(files.flip_bit(BASE, read_all_files(&files)[0].1.len() - 150));
    assert!(matches!(open_error(), OpenError::Corrupt { .. }));
    files.remove(BASE).unwrap();
    assert!(matches!(open_error(), OpenError::Missing { .. }));
}

#[test]
fn base_is_reclaimed_only_after_new_base_is_written() {
    let (files, mut engine) = journal_with_base();
    for _ in 0..64 {
        roll_segment(&mut engine);
        assert_eq!(files.open(BASE).is_ok(), newest_segment_base(&files) == Some(0));
    }
    assert!(files.open(BASE).is_err());
    drop(engine);
    assert_retries_are_deduplicated(&files);
}

#[test]
fn small_base_is_merged_once_the_second_newest_segment_no_longer_needs_it() {
    let files = SimulatedFileSystem::new(1);
    let mut engine = open(&files, options(SEGMENT_BYTES));
    (0..PRODUCERS).for_each(|id| _ = produce(&mut engine, "a", id, 0));
    let mut bases = Vec::new();
    for _ in 0..64 {
        for value in [Some(&[0; 1_850][..]), None] {
            engine.apply(&Command::SetRegister { name: "filler", value }).unwrap();
        }
        (0..1_000).for_each(|_| _ = engine.sync(now(1_000)).unwrap());
        produce(&mut engine, "a", 0, 1); // Only the first of these changes the producer.
        bases.push(newest_segment_base(&files));
        if bases.contains(&Some(0)) {
            let is_needed = bases.iter().rev().take(2).any(|base| *base == Some(0));
            assert_eq!(files.open(BASE).is_ok(), is_needed, "{bases:?}");
        }
    }
    assert!(bases.contains(&Some(0)) && files.open(BASE).is_err(), "{bases:?}");
}

/// A base pins its segment until a replacement is written, for which a full disk has no space.
#[test]
fn nearly_full_disk_writes_producer_state_without_base() {
    let (files, mut engine) = journal_with_base();
    files.set_capacity(16 * u64::from(SEGMENT_BYTES));
    roll_segment(&mut engine);
    assert_eq!(newest_segment_base(&files), None);
}

#[test]
#[ignore = "slow"]
fn producer_state_survives_truncation_deletion_and_crashes() {
    let mut recoveries_with_base = 0;
    for seed in 0..u64::from(scaled(40)) {
        let files = SimulatedFileSystem::new(seed);
        let mut rng = Rng::with_seed(seed);
        let mut disk = open(&files, options(400));
        let mut memory = Engine::in_memory();
        memory.set_time(now(1_000));
        for _ in 0..2_000 {
            let log = ["a", "b"][rng.usize(..2)].to_owned();
            let id = rng.u64(..PRODUCERS);
            let state = memory.producers(&log).find(|state| state.producer.id == id);
            let next = state.map_or(0, |state| state.last_sequence + 1);
            let command = match rng.u32(..300) {
                0 => OwnedCommand::DeleteLog { log },
                1..20 => OwnedCommand::Truncate { log, before: 10_000 },
                _ => OwnedCommand::Produce {
                    log,
                    id,
                    first_sequence: next.saturating_sub(rng.u32(..2)),
                },
            };
            let expected = memory.apply(&command.as_command()).unwrap();
            assert_eq!(disk.apply(&command.as_command()).unwrap(), expected, "seed {seed}");
            disk.sync(now(1_000)).unwrap();
            if rng.u32(..60) == 0 {
                files.crash();
                disk = open(&files, options(400));
                recoveries_with_base += usize::from(newest_segment_base(&files).is_some());
                let is_same = |log| disk.producers(log).eq(memory.producers(log));
                assert!(is_same("a") && is_same("b"), "seed {seed}");
            }
        }
    }
    assert!(recoveries_with_base > scaled(100) as usize, "{recoveries_with_base}");
}
