//! Sorted segments that have only those producers that have changed since an older one, their base.

use std::fs;
use std::path::{Path, PathBuf};

use fastrand::Rng;
use straum_engine::files::simulated::SimulatedFiles;
use straum_engine::files::{File, Files, Folder, ReadFile};
use straum_engine::{Engine, OpenError, Outcome};

use crate::common::{Disk, Owned, now, open, options, try_open};

const SEGMENT_BYTES: u32 = 2_048;
const PRODUCERS: u64 = 30;
const BASE: &str = "00000000000000000000-0000000000.sorted";

fn produce<F: Files>(engine: &mut Engine<F>, log: &str, id: u64, first_sequence: u32) -> Outcome {
    engine.apply(&Owned::Produce { log: log.into(), id, first_sequence }.command()).unwrap()
}

/// Ends the segment, and does all work that follows from it.
fn next_segment(engine: &mut Disk) {
    engine.append("filler", &[0; 1_900]).unwrap();
    (0..1_000).for_each(|_| _ = engine.sync(now(1_000)).unwrap());
}

fn contents(files: &SimulatedFiles) -> Vec<(String, Vec<u8>)> {
    let mut names = files.names().unwrap();
    names.sort_unstable();
    let read = |name: String| {
        let file = files.open(&name).unwrap();
        let mut bytes = vec![0; file.size_bytes().unwrap().try_into().unwrap()];
        file.read_at(0, &mut bytes).unwrap();
        (name, bytes)
    };
    names.into_iter().map(read).collect()
}

/// The base of the newest sorted segment, by `docs/format.md`.
fn base(files: &SimulatedFiles) -> Option<u64> {
    let (_, newest) = contents(files).into_iter().rfind(|(name, _)| name.ends_with("sorted"))?;
    u64::from_le_bytes(newest[48..56].try_into().unwrap()).checked_sub(1)
}

/// All producers append in the first segment, and one of them in the second. Their records are dead.
fn with_base() -> (SimulatedFiles, Disk) {
    let files = SimulatedFiles::new(1);
    let mut engine = open(&files, options(SEGMENT_BYTES));
    (0..PRODUCERS).for_each(|id| _ = produce(&mut engine, "a", id, 0));
    next_segment(&mut engine);
    produce(&mut engine, "a", 0, 1);
    engine.apply(&Owned::Cut { log: "a".into(), before: PRODUCERS }.command()).unwrap();
    next_segment(&mut engine);
    assert_eq!(base(&files), Some(0));
    (files, engine)
}

fn assert_retries_are_known(files: &SimulatedFiles) {
    let mut engine = open(files, options(SEGMENT_BYTES));
    assert_eq!(produce(&mut engine, "a", 0, 1), Outcome::Duplicate(PRODUCERS));
    for id in 0..PRODUCERS {
        assert_eq!(produce(&mut engine, "a", id, 0), Outcome::Duplicate(id));
    }
}

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/base")
}

/// Makes the fixtures anew: only before a version is released.
#[test]
#[ignore = "writes the fixtures"]
fn make_the_fixtures() {
    for (name, bytes) in contents(&with_base().0) {
        fs::write(fixtures().join(name), bytes).unwrap();
    }
}

#[test]
fn the_bytes_are_those_of_the_fixtures_and_a_start_knows_the_producers_of_both_segments() {
    let (files, _) = with_base();
    for (name, bytes) in contents(&files) {
        assert!(bytes == fs::read(fixtures().join(&name)).unwrap(), "{name}");
    }
    assert_retries_are_known(&files);
}

#[test]
fn a_start_refuses_a_journal_whose_base_is_damaged_or_missing() {
    let (files, _) = with_base();
    let refusal = || try_open(&files, options(SEGMENT_BYTES)).unwrap_err();
    assert!(files.rot(BASE, contents(&files)[0].1.len() - 150));
    assert!(matches!(refusal(), OpenError::Damaged { .. }));
    files.remove(BASE).unwrap();
    assert!(matches!(refusal(), OpenError::Missing { .. }));
}

#[test]
fn dead_records_of_a_base_go_when_there_is_another_and_not_before() {
    let (files, mut engine) = with_base();
    for _ in 0..64 {
        next_segment(&mut engine);
        assert_eq!(files.open(BASE).is_ok(), base(&files) == Some(0));
    }
    assert!(files.open(BASE).is_err());
    drop(engine);
    assert_retries_are_known(&files);
}

/// On a full disk no segment is begun, so no other base could be written.
#[test]
fn a_disk_that_is_nearly_full_needs_no_base() {
    let (files, mut engine) = with_base();
    files.set_capacity(10 * u64::from(SEGMENT_BYTES));
    next_segment(&mut engine);
    assert_eq!(base(&files), None);
}

#[test]
fn producers_are_those_of_an_engine_in_memory_after_any_cuts_drops_and_crashes() {
    let mut starts_with_base = 0;
    for seed in 0..40 {
        let (files, mut rng) = (SimulatedFiles::new(seed), Rng::with_seed(seed));
        let (mut disk, mut memory) = (open(&files, options(400)), Engine::in_memory());
        memory.set_time(now(1_000));
        for _ in 0..2_000 {
            let (log, id) = (["a", "b"][rng.usize(..2)].to_owned(), rng.u64(..PRODUCERS));
            let known = memory.producers(&log).find(|known| known.producer.id == id);
            let next = known.map_or(0, |known| known.last_sequence + 1);
            let command = match rng.u32(..300) {
                0 => Owned::Drop { log },
                1..20 => Owned::Cut { log, before: 10_000 },
                _ => Owned::Produce { log, id, first_sequence: next.saturating_sub(rng.u32(..2)) },
            };
            let right = memory.apply(&command.command()).unwrap();
            assert_eq!(disk.apply(&command.command()).unwrap(), right, "seed {seed}");
            disk.sync(now(1_000)).unwrap();
            if rng.u32(..60) == 0 {
                files.crash();
                disk = open(&files, options(400));
                starts_with_base += usize::from(base(&files).is_some());
                let is_same = |log| disk.producers(log).eq(memory.producers(log));
                assert!(is_same("a") && is_same("b"), "seed {seed}");
            }
        }
    }
    assert!(starts_with_base > 100, "{starts_with_base}");
}
