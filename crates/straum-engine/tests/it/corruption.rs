//! Byte-by-byte corruption of journal files. Recovery either restores what was acknowledged before
//! the corrupt byte, or fails with an error that names the file and byte offset. It never panics
//! and never returns a wrong payload.

use std::fs;
use std::path::Path;

use crate::common::{IDENTITY, ReadPayload, now, options, read_from};
use straum_engine::files::real::RealFileSystem;
use straum_engine::{Engine, JournalId, OpenError, OpenReport, Options, ReadError, TornTail};
use tempfile::TempDir;

const SEGMENT_BYTES: u32 = 512;
const FIRST_WAL: &str = "00000000000000000000.wal";
const FIRST_SORTED: &str = "00000000000000000000-0000000000.sorted";

/// The size of an entry's header and its reference to a predecessor that appended to one short log.
const ENTRY_OVERHEAD_BYTES: usize = 24 + 12;

type OpenResult = Result<(Engine, OpenReport), OpenError>;

fn open_with(dir: &Path, options: Options) -> OpenResult {
    let files = RealFileSystem::open(dir).unwrap();
    options.open_with_file_system(files, JournalId::new(IDENTITY), now(1_000))
}

fn open(dir: &Path) -> OpenResult {
    open_with(dir, options(SEGMENT_BYTES))
}

/// Creates a journal of small payloads, one per entry, spanning one or more segments.
fn small_payload_journal(payload_count: usize) -> TempDir {
    create_journal((0..payload_count).map(|n| format!("record {n}")))
}

/// Creates a journal of large payloads, which remain in retained WAL segments after sorting.
fn large_payload_journal(payload_count: usize) -> TempDir {
    create_journal((0..payload_count).map(large_payload))
}

fn large_payload(n: usize) -> String {
    format!("record {n}, and {}", "more ".repeat(10))
}

fn create_journal(payloads: impl Iterator<Item = String>) -> TempDir {
    let dir = TempDir::new().unwrap();
    let (mut engine, report) = open(dir.path()).unwrap();
    assert!(report.created);
    for payload in payloads {
        engine.append("k", payload.as_bytes()).unwrap();
        engine.sync(now(1_000)).unwrap();
    }
    dir
}

fn read_log(engine: &Engine) -> Result<Vec<ReadPayload>, ReadError> {
    read_from(engine, "k", 0, u64::MAX)
}

/// Returns the name and contents of every file, sorted by name.
fn read_files(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let mut files: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap())
        .filter(|entry| entry.file_name() != crate::common::RESERVE_FILE)
        .map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap()))
        .collect();
    files.sort();
    files
}

fn has_suffix(name: &str, suffix: &str) -> bool {
    name.ends_with(suffix)
}

/// Replaces the contents of the directory with `saved`.
fn restore_files(dir: &Path, saved: &[(String, Vec<u8>)]) {
    for (name, _) in read_files(dir) {
        fs::remove_file(dir.join(name)).unwrap();
    }
    for (name, content) in saved {
        fs::write(dir.join(name), content).unwrap();
    }
}

/// Opens a corrupt journal and checks that it recovers a prefix of `payloads`. Returns the error if
/// recovery fails, or if a read fails because the corruption is in data that recovery does not
/// read.
fn check_recovery(dir: &Path, payloads: &[ReadPayload], context: &str) -> Option<OpenError> {
    let before = read_files(dir);
    let (engine, report) = match open(dir) {
        Ok(opened) => opened,
        Err(error) => {
            assert_eq!(read_files(dir), before, "{context}: failed recovery modified files");
            return Some(error);
        }
    };
    let recovered = match read_log(&engine) {
        Ok(recovered) => recovered,
        Err(ReadError::Corrupt { file, byte }) => return Some(OpenError::Corrupt { file, byte }),
        Err(error) => panic!("{context}: {error}"),
    };
    assert!(payloads.starts_with(&recovered), "{context}: {recovered:?}");
    let is_complete = recovered.len() == payloads.len();
    assert!(is_complete || report.torn_tail.is_some(), "{context}: data was lost silently");
    drop(engine);
    let (reopened, report) = open(dir).unwrap();
    assert_eq!(
        (read_log(&reopened).unwrap(), report.torn_tail),
        (recovered, None),
        "{context}: second recovery differs"
    );
    None
}

/// Creates a journal with sorted segments, a segment that is being sorted, and the active segment.
fn journal_while_sorting(create: impl Fn(usize) -> TempDir) -> (TempDir, Vec<ReadPayload>) {
    let is_sorting = |dir: &TempDir| {
        let saved = read_files(dir.path());
        let newest = saved
            .iter()
            .rfind(|(name, _)| has_suffix(name, ".sorted"))
            .map(|(name, _)| &name[..20]);
        saved
            .iter()
            .filter(|(name, _)| has_suffix(name, ".wal") && Some(&name[..20]) > newest)
            .count()
            == 2
    };
    let dir = (60..90).map(create).find(is_sorting).unwrap();
    let saved = read_files(dir.path());
    let payloads = read_log(&open(dir.path()).unwrap().0).unwrap();
    restore_files(dir.path(), &saved);
    (dir, payloads)
}

#[test]
#[ignore = "slow"]
fn every_flipped_byte_is_detected() {
    let (dir, payloads) = journal_while_sorting(small_payload_journal);
    let saved = read_files(dir.path());
    assert!(saved.len() > 5, "{}", saved.len());
    for (index, (name, original)) in saved.iter().enumerate() {
        if has_suffix(name, ".new") {
            continue; // Recovery recreates this file.
        }
        let mut undetected = Vec::new();
        for byte in 0..original.len() {
            restore_files(dir.path(), &saved);
            let mut corrupt = original.clone();
            corrupt[byte] ^= 0x55;
            fs::write(dir.path().join(name), &corrupt).unwrap();
            match check_recovery(dir.path(), &payloads, &format!("{name}, byte {byte}")) {
                Some(OpenError::Corrupt { file, byte: reported_byte }) => {
                    assert_eq!(file, *name, "byte {byte}: error names {file} at {reported_byte}");
                }
                None => undetected.push(byte),
                Some(_) => {}
            }
        }
        // In the last segment, a flipped byte looks like a torn tail and is truncated. The state
        // section of an older sorted segment is never read.
        let is_last = index + 1 == saved.len();
        assert!(is_last || undetected.is_empty(), "{name}: {undetected:?} not detected");
    }
}

/// In a retained WAL segment, only the header and the payloads are read.
#[test]
#[ignore = "slow"]
fn every_flipped_byte_of_retained_payload_is_detected() {
    let (dir, payloads) = journal_while_sorting(large_payload_journal);
    let saved = read_files(dir.path());
    let (name, original) = &saved[1];
    assert_eq!((saved[0].0.as_str(), name.as_str()), (FIRST_SORTED, FIRST_WAL));
    let payload = large_payload(3);
    let payload_start =
        original.windows(payload.len()).position(|bytes| bytes == payload.as_bytes()).unwrap();
    for byte in (0..64).chain(payload_start..payload_start + payload.len()) {
        restore_files(dir.path(), &saved);
        let mut corrupt = original.clone();
        corrupt[byte] ^= 0x55;
        fs::write(dir.path().join(name), &corrupt).unwrap();
        let error = check_recovery(dir.path(), &payloads, &format!("byte {byte}"));
        assert!(matches!(error, Some(OpenError::Corrupt { file, .. }) if file == *name), "{byte}");
    }
}

/// Payloads far from the corruption remain readable, as do other logs.
#[test]
fn corrupt_chunk_fails_only_its_own_reads() {
    let dir = small_payload_journal(60);
    let sorted = dir.path().join(FIRST_SORTED);
    let mut bytes = fs::read(&sorted).unwrap();
    bytes[80] ^= 1;
    fs::write(&sorted, bytes).unwrap();
    let (mut engine, _) = open(dir.path()).unwrap();
    assert!(
        matches!(read_log(&engine), Err(ReadError::Corrupt { file, .. }) if file == FIRST_SORTED)
    );
    let later = read_from(&engine, "k", 55, u64::MAX).unwrap();
    assert_eq!(later[0], (55, 1, b"record 55".to_vec()));
    engine.append("other", b"m").unwrap();
    engine.sync(now(1_000)).unwrap();
    assert_eq!(read_from(&engine, "other", 0, u64::MAX).unwrap().len(), 1);
}

#[test]
fn resized_file_is_reported_as_corrupt() {
    for dir in [small_payload_journal(60), large_payload_journal(60)] {
        assert_resized_files_are_corrupt(&dir);
    }
}

fn assert_resized_files_are_corrupt(dir: &TempDir) {
    let saved = read_files(dir.path());
    for (name, original) in saved.iter().filter(|(name, _)| !has_suffix(name, ".new")) {
        for length in [0, 1, 63, 64, 100, original.len() - 1, original.len() + 1] {
            restore_files(dir.path(), &saved);
            let mut corrupt = original.clone();
            corrupt.resize(length, 0);
            fs::write(dir.path().join(name), corrupt).unwrap();
            let error = open(dir.path()).err();
            let names_file =
                matches!(&error, Some(OpenError::Corrupt { file, .. }) if file == name);
            assert!(names_file, "{name} of {length} bytes: {error:?}");
        }
    }
}

#[test]
fn recovery_truncates_last_entry_torn_at_any_byte() {
    let dir = small_payload_journal(3);
    let path = dir.path().join(FIRST_WAL);
    let original = fs::read(&path).unwrap();
    let end = original.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    let last_entry_start = end - (ENTRY_OVERHEAD_BYTES + 4 + "record 2".len());
    for tear_start in last_entry_start..end {
        let mut corrupt = original.clone();
        corrupt[tear_start..end].fill(0);
        fs::write(&path, &corrupt).unwrap();
        let (engine, report) = open(dir.path()).unwrap();
        let expected_truncation = if tear_start == last_entry_start {
            None
        } else {
            Some(TornTail { file: FIRST_WAL.to_owned(), byte: last_entry_start as u64 })
        };
        assert_eq!(
            (read_log(&engine).unwrap().len(), report.torn_tail),
            (2, expected_truncation),
            "{tear_start}"
        );
    }
}

/// A torn entry holds a payload with the bytes of the next entry. The forgery fails only because a
/// client does not know the journal's identity.
#[test]
fn client_bytes_cannot_forge_later_entry() {
    let dir = torn_journal_with_forgery([7; 16]);
    let (engine, report) = open_with(dir.path(), options(8192)).unwrap();
    assert!(report.torn_tail.is_some());
    assert_eq!(read_log(&engine).unwrap().len(), 1);
    let dir = torn_journal_with_forgery(IDENTITY);
    assert!(matches!(open_with(dir.path(), options(8192)), Err(OpenError::Corrupt { .. })));
}

fn torn_journal_with_forgery(guessed_identity: [u8; 16]) -> TempDir {
    let other_dir = TempDir::new().unwrap();
    let files = RealFileSystem::open(other_dir.path()).unwrap();
    let (mut engine, _) = options(8192)
        .open_with_file_system(files, JournalId::new(guessed_identity), now(1_000))
        .unwrap();
    for _ in 0..3 {
        engine.append("k", b"m").unwrap();
        engine.sync(now(1_000)).unwrap();
    }
    drop(engine);
    let bytes = fs::read(other_dir.path().join(FIRST_WAL)).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    let forged_entry = &bytes[end - ENTRY_OVERHEAD_BYTES - 5..end]; // The entry at position 2.

    let log_name = String::from_utf8_lossy(forged_entry).into_owned();
    let dir = TempDir::new().unwrap();
    let (mut engine, _) = open_with(dir.path(), options(8192)).unwrap();
    engine.append("k", b"acknowledged").unwrap();
    engine.sync(now(1_000)).unwrap();
    engine.append(&log_name, forged_entry).unwrap();
    engine.append("k", &[b'x'; 2_000]).unwrap();
    engine.sync(now(1_000)).unwrap();
    drop(engine);
    let path = dir.path().join(FIRST_WAL);
    let mut bytes = fs::read(&path).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    bytes[end - 1_000..end].fill(0);
    fs::write(&path, bytes).unwrap();
    dir
}

#[test]
fn torn_entry_followed_by_valid_entry_is_corruption() {
    let dir = small_payload_journal(3);
    let path = dir.path().join(FIRST_WAL);
    let mut bytes = fs::read(&path).unwrap();
    bytes[64 + 30] ^= 1; // In the first entry.
    fs::write(&path, bytes).unwrap();
    let error = open(dir.path()).unwrap_err();
    assert!(matches!(error, OpenError::Corrupt { byte: 64, .. }), "{error}");
}

#[test]
fn file_from_another_journal_is_rejected() {
    for make_payload in [|n| format!("record {n}"), large_payload] {
        assert_files_from_another_journal_are_rejected(make_payload);
    }
}

fn assert_files_from_another_journal_are_rejected(make_payload: fn(usize) -> String) {
    let dir = create_journal((0..60).map(make_payload));
    let other_dir = TempDir::new().unwrap();
    {
        let files = RealFileSystem::open(other_dir.path()).unwrap();
        let other_identity = JournalId::new([7; 16]);
        let (mut engine, _) = options(SEGMENT_BYTES)
            .open_with_file_system(files, other_identity, now(1_000))
            .unwrap();
        for n in 0..60 {
            engine.append("k", make_payload(n).as_bytes()).unwrap();
            engine.sync(now(1_000)).unwrap();
        }
    }
    let saved = read_files(dir.path());
    for (name, _) in saved.iter().filter(|(name, _)| !has_suffix(name, ".new")) {
        restore_files(dir.path(), &saved);
        fs::copy(other_dir.path().join(name), dir.path().join(name)).unwrap();
        let error = open(dir.path()).unwrap_err();
        assert!(matches!(error, OpenError::JournalIdMismatch { .. }), "{name}: {error}");
    }
}

#[test]
fn error_names_missing_retained_segment() {
    let dir = large_payload_journal(60);
    fs::remove_file(dir.path().join(FIRST_WAL)).unwrap();
    let error = open(dir.path()).unwrap_err();
    assert!(matches!(&error, OpenError::Missing { file } if file == FIRST_WAL), "{error}");
}

#[test]
fn error_names_missing_file() {
    let dir = small_payload_journal(60);
    let saved = read_files(dir.path());
    let required_files: Vec<_> =
        saved.iter().filter(|(name, _)| !has_suffix(name, ".new")).collect();
    for (index, (name, _)) in required_files.iter().enumerate() {
        restore_files(dir.path(), &saved);
        fs::remove_file(dir.path().join(name)).unwrap();
        let opened = open(dir.path());
        // A missing last WAL segment cannot be detected if there is another one before it.
        let is_undetectable =
            index + 1 == required_files.len() && has_suffix(&required_files[index - 1].0, ".wal");
        assert!(
            is_undetectable || matches!(opened, Err(OpenError::Missing { .. })),
            "{name}: {opened:?}"
        );
    }
}

#[test]
fn foreign_files_are_ignored_and_retained() {
    let dir = small_payload_journal(60);
    let foreign = [".DS_Store", ".nfs0001", "7.wal", "00000000000000000000-7.sorted", "x.new"];
    for name in foreign {
        fs::write(dir.path().join(name), "").unwrap();
    }
    assert_eq!(read_log(&open(dir.path()).unwrap().0).unwrap().len(), 60);
    assert!(foreign.iter().all(|name| dir.path().join(name).exists()));
}

#[test]
fn other_format_version_is_rejected_without_modifying_files() {
    let dir = small_payload_journal(60);
    let with_version = |(name, mut bytes): (String, Vec<u8>), version: u8| {
        if !has_suffix(&name, ".new") {
            bytes[8] = version;
            let crc = crc32fast::hash(&bytes[..60]);
            bytes[60..64].copy_from_slice(&crc.to_le_bytes());
        }
        (name, bytes)
    };
    let mut sorted_and_wal = read_files(dir.path());
    // A successful recovery would remove this file.
    sorted_and_wal.push(("00000000000000009999.wal.new".into(), vec![1]));
    let only_wal = read_files(small_payload_journal(2).path());
    let mut cases = vec![(1, vec![("00000000000000000000.segment".to_owned(), vec![1])])];
    for version in [2, 10, 12] {
        for saved in [&sorted_and_wal, &only_wal] {
            cases.push((
                version,
                saved.iter().map(|file| with_version(file.clone(), version)).collect(),
            ));
        }
    }
    for (version, saved) in cases {
        restore_files(dir.path(), &saved);
        let message = open(dir.path()).unwrap_err().to_string();
        let cause = format!("{} has format version {version},", saved[0].0);
        let advice = if version < 11 { "start with an empty directory" } else { "newer build" };
        assert!(message.starts_with(&cause) && message.contains(advice), "{message}");
        assert!(read_files(dir.path()) == saved, "version {version}");
    }
}

#[test]
fn journal_is_created_only_on_request() {
    let dir = TempDir::new().unwrap();
    let open_existing = Options::default();
    assert!(matches!(open_existing.open(dir.path()), Err(OpenError::NoJournal)));
    let missing_dir = dir.path().join("not mounted");
    assert!(matches!(open_existing.open(&missing_dir), Err(OpenError::NoJournal)));
    assert!(!missing_dir.exists());
    let (mut engine, report) = open_existing.create(true).open(&missing_dir).unwrap();
    assert!(report.created);
    engine.append("k", b"m").unwrap();
    engine.sync(now(1_000)).unwrap();
    drop(engine);
    assert!(!open_existing.open(&missing_dir).unwrap().1.created);
}

#[test]
fn invalid_options_are_rejected() {
    let dir = TempDir::new().unwrap();
    for segment_bytes in [0, 255, (1 << 30) + 1, u32::MAX] {
        let error = options(segment_bytes).open(dir.path()).unwrap_err();
        assert!(matches!(error, OpenError::InvalidOptions(_)), "{error}");
    }
}

/// A crash between renaming a sorted segment and deleting its source WAL segment leaves both files.
/// If the sorted segment is corrupt, recovery uses the source.
#[test]
fn corrupt_sorted_segment_falls_back_to_source_wal() {
    let candidate = (5..40).map(small_payload_journal).find(|dir| {
        let saved = read_files(dir.path());
        saved.iter().filter(|(name, _)| has_suffix(name, ".wal")).count() == 2
            && saved.iter().all(|(name, _)| !has_suffix(name, ".sorted"))
    });
    let dir = candidate.unwrap();
    let sources = read_files(dir.path());
    let (mut engine, _) = open(dir.path()).unwrap();
    let payloads = read_log(&engine).unwrap();
    for _ in 0..500 {
        engine.sync(now(1_000)).unwrap();
    }
    drop(engine);
    let sorted = read_files(dir.path()).into_iter().find(|(name, _)| name == FIRST_SORTED).unwrap();
    for is_corrupt in [false, true] {
        restore_files(dir.path(), &sources);
        let mut bytes = sorted.1.clone();
        bytes[100] ^= u8::from(is_corrupt);
        fs::write(dir.path().join(FIRST_SORTED), bytes).unwrap();
        let (mut engine, _) = open(dir.path()).unwrap();
        assert_eq!(read_log(&engine).unwrap(), payloads);
        let warnings = engine.take_warnings();
        assert_eq!(warnings.len(), usize::from(is_corrupt), "{warnings:?}");
        drop(engine);
        let names: Vec<_> = read_files(dir.path()).into_iter().map(|(name, _)| name).collect();
        assert_eq!(names.contains(&FIRST_SORTED.to_owned()), !is_corrupt, "{names:?}");
        assert_eq!(names.contains(&FIRST_WAL.to_owned()), is_corrupt, "{names:?}");
    }
}

#[test]
fn oversized_append_gets_larger_segment_and_survives_restart() {
    let dir = TempDir::new().unwrap();
    let (mut engine, _) = open(dir.path()).unwrap();
    // Subtract the headers, the command kind, the log name and two lengths.
    let full_bytes = SEGMENT_BYTES as usize - 64 - ENTRY_OVERHEAD_BYTES - 1 - 2 - 2;
    let sizes = [full_bytes, full_bytes + 1, 1, 100 * full_bytes, 1, full_bytes, 10 * full_bytes];
    for (offset, size) in (0..).zip(sizes) {
        assert_eq!(engine.append("k", &vec![7; size]).unwrap(), offset);
        engine.sync(now(1_000)).unwrap();
    }
    let payload_sizes = |engine: &Engine| {
        read_log(engine).unwrap().iter().map(|payload| payload.2.len()).collect::<Vec<_>>()
    };
    assert_eq!(payload_sizes(&engine), sizes);
    drop(engine);
    let (engine, _) = open(dir.path()).unwrap();
    assert_eq!(payload_sizes(&engine), sizes);
}
