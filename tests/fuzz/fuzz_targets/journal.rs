//! Fuzzes journal recovery. Opening must never panic. If it succeeds, the recovered state plus one
//! more payload must survive a crash.
//!
//! The first byte selects what the rest is: a WAL segment (0), a sorted segment followed by an
//! empty WAL segment (1), or a sorted segment whose large payloads are in a retained WAL segment
//! (3). Each input is tried as is, and again with all checksums fixed up, since the fuzzer would
//! rarely get past them otherwise. The files in `crates/straum-engine/tests/fixtures` are good
//! seeds when prefixed with that byte.

#![no_main]

use libfuzzer_sys::fuzz_target;
use straum_engine::files::simulated::SimulatedFileSystem;
use straum_engine::files::{File, FileSystem};
use straum_engine::{Engine, JournalId, Now, Options, ReadBudget};

const JOURNAL_ID: [u8; 16] = *b"identity of test";
const WAL: &str = "00000000000000000000.wal";
const SORTED: &str = "00000000000000000000-0000000000.sorted";
const RETAINED_WAL: &[u8] = include_bytes!(
    "../../../crates/straum-engine/tests/fixtures/retained/00000000000000000000.wal"
);

fuzz_target!(|input: &[u8]| {
    let Some((kind, bytes)) = input.split_first() else { return };
    let retained = if kind & 2 == 2 { RETAINED_WAL } else { &[] };
    if kind & 1 == 1 {
        check_recovery(Some(retained), bytes.to_vec());
        check_recovery(Some(retained), fix_up_sorted(bytes.to_vec(), retained.len()));
    } else {
        check_recovery(None, bytes.to_vec());
        check_recovery(None, fix_up_wal(bytes.to_vec()));
    }
});

/// Recovers from `bytes`, which is a sorted segment if `retained` is `Some` and a WAL segment
/// otherwise. An empty `retained` means that there is no retained WAL segment.
fn check_recovery(retained: Option<&[u8]>, bytes: Vec<u8>) {
    let files = SimulatedFileSystem::new(1);
    if let Some(retained) = retained {
        if !retained.is_empty() {
            write_file(&files, WAL, retained);
        }
        let end = bytes.len().checked_sub(96).and_then(|at| read_u64(&bytes, at));
        write_file(&files, SORTED, &bytes);
        if let Some(end) = end {
            write_file(&files, &format!("{end:020}.wal"), &fix_up_wal(empty_wal(end)));
        }
    } else {
        write_file(&files, WAL, &bytes);
    }
    let Some(mut engine) = open(&files) else { return };
    let before = summarize_logs(&engine);
    let log = engine.log_names().next().map_or("k".to_owned(), ToOwned::to_owned);
    if engine.append(&log, b"one more").is_err() || engine.sync(Now::default()).is_err() {
        return;
    }
    files.crash();
    let engine = open(&files).expect("a recovered journal failed to reopen");
    let mut expected = before;
    let after = summarize_logs(&engine);
    match expected.iter_mut().find(|(name, ..)| *name == log) {
        Some((_, _, end, _)) => *end += 1,
        None => expected.push((log, 0, 1, None)),
    }
    for ((name, start, end, first), (actual_name, actual_start, actual_end, actual_first)) in
        expected.iter().zip(&after)
    {
        assert_eq!((name, start, end), (actual_name, actual_start, actual_end));
        assert!(first.is_none() || first == actual_first);
    }
}

fn open(files: &SimulatedFileSystem) -> Option<Engine<SimulatedFileSystem>> {
    let options = Options::default().segment_bytes(4096);
    options
        .open_with_file_system(files.clone(), JournalId::new(JOURNAL_ID), Now::default())
        .ok()
        .map(|opened| opened.0)
}

type LogSummaries = Vec<(String, u64, u64, Option<Vec<u8>>)>;

/// Reads every log and returns its name, start offset, high watermark and first payload.
fn summarize_logs(engine: &Engine<SimulatedFileSystem>) -> LogSummaries {
    let mut summaries: LogSummaries = Vec::new();
    for name in engine.log_names() {
        let bounds = engine.bounds(name).expect("a listed log has bounds");
        let mut budget = ReadBudget::new(1 << 20, 0);
        let read = engine.read(name, 0, u64::MAX, &mut budget);
        let payloads = read.and_then(|read| read.fetch().ok());
        let first = payloads.as_ref().and_then(|payloads| payloads.iter().next());
        let first = first.map(|payload| payload.bytes.to_vec());
        if let Some(payloads) = &payloads {
            assert!(payloads.iter().count() < 1 << 20);
        }
        summaries.push((name.to_owned(), bounds.start_offset, bounds.high_watermark, first));
    }
    summaries.sort();
    summaries
}

fn write_file(files: &SimulatedFileSystem, name: &str, bytes: &[u8]) {
    if let Ok(file) = files.create(name, bytes.len() as u64) {
        file.write_at(0, bytes).expect("simulated write failed");
        file.sync().expect("simulated fsync failed");
    }
    files.sync_dir().expect("simulated fsync failed");
}

fn read_u64(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.get(at..)?.first_chunk().copied().map(u64::from_le_bytes)
}

fn empty_wal(first_position: u64) -> Vec<u8> {
    let mut wal = vec![0; 4096];
    wal[32..40].copy_from_slice(&first_position.to_le_bytes());
    wal
}

fn set_crc(bytes: &mut [u8], at: usize, parts: &[&[u8]]) {
    let mut crc = crc32fast::Hasher::new();
    parts.iter().for_each(|part| crc.update(part));
    bytes[at..at + 4].copy_from_slice(&crc.finalize().to_le_bytes());
}

fn fix_up_header(bytes: &mut [u8], magic: &[u8], size: usize) {
    bytes[..8].copy_from_slice(magic);
    bytes[8..12].copy_from_slice(&RETAINED_WAL[8..12]); // The format version.
    bytes[12..16].copy_from_slice(&u32::try_from(size).unwrap_or(0).to_le_bytes());
    bytes[16..32].copy_from_slice(&JOURNAL_ID);
    let head = bytes[..60].to_vec();
    set_crc(bytes, 60, &[&head]);
}

/// Fixes up the header, and the position and both checksums of each consecutive entry.
fn fix_up_wal(mut bytes: Vec<u8>) -> Vec<u8> {
    if bytes.len() < 88 {
        return bytes;
    }
    let size = bytes.len();
    fix_up_header(&mut bytes, b"STRAUMW\n", size);
    let mut position = read_u64(&bytes, 32).unwrap_or(0);
    let mut at = 64;
    let mut previous_crc = [0; 4];
    while at + 24 <= size {
        let length = u32::from_le_bytes([bytes[at], bytes[at + 1], 0, 0]) as usize;
        if length < 4 || at + 24 + length > size {
            break;
        }
        bytes[at + 2..at + 4].fill(0);
        bytes[at + 8..at + 16].copy_from_slice(&position.to_le_bytes());
        bytes[at + 24..at + 28].copy_from_slice(&previous_crc);
        let entry = bytes[at..at + 24 + length].to_vec();
        set_crc(&mut bytes, at + 4, &[&JOURNAL_ID, &entry[..4], &entry[8..]]);
        previous_crc.copy_from_slice(&bytes[at + 4..at + 8]);
        position = position.wrapping_add(1);
        at += 24 + length;
    }
    bytes
}

/// Fixes up the header, the first row block, the state blocks and the trailer.
fn fix_up_sorted(mut bytes: Vec<u8>, retained_bytes: usize) -> Vec<u8> {
    if bytes.len() < 200 {
        return bytes;
    }
    fix_up_header(&mut bytes, b"STRAUMS\n", retained_bytes);
    bytes[32..40].fill(0);
    let size = bytes.len();
    let trailer = size - 96;
    bytes[trailer + 8..trailer + 16].copy_from_slice(&(size as u64).to_le_bytes());
    bytes[trailer + 64..trailer + 68].copy_from_slice(&2_u32.to_le_bytes());
    let index = trailer - 12;
    bytes[trailer + 32..trailer + 40].copy_from_slice(&(index as u64).to_le_bytes());
    let first = 0_u64.to_le_bytes();
    let state =
        read_u64(&bytes, trailer + 24).map_or(index, |at| usize::try_from(at).unwrap_or(index));
    let mut at = state.clamp(64, index);
    bytes[trailer + 24..trailer + 32].copy_from_slice(&(at as u64).to_le_bytes());
    let block =
        read_u64(&bytes, index).map_or(64, |at| usize::try_from(at).unwrap_or(64)).clamp(64, at);
    bytes[index..index + 8].copy_from_slice(&(block as u64).to_le_bytes());
    bytes[index + 8..index + 12]
        .copy_from_slice(&u32::try_from(at - block).unwrap_or(0).to_le_bytes());
    if at - block >= 4 {
        let rows = bytes[block + 4..at].to_vec();
        set_crc(&mut bytes, block, &[&JOURNAL_ID, &first, &first, &rows]);
    }
    while at + 8 <= index {
        let length = usize::from(bytes[at]).min(index - at - 8);
        bytes[at..at + 4].copy_from_slice(&u32::try_from(length).unwrap_or(0).to_le_bytes());
        let items = bytes[at + 8..at + 8 + length].to_vec();
        set_crc(&mut bytes, at + 4, &[&JOURNAL_ID, &first, &items]);
        at += 8 + length;
    }
    let body = bytes[..trailer].to_vec();
    set_crc(&mut bytes, trailer + 68, &[&body]);
    let trailer_bytes = bytes[trailer..size - 4].to_vec();
    set_crc(&mut bytes, size - 4, &[&JOURNAL_ID, &first, &trailer_bytes]);
    bytes
}
