//! A compaction pass: two scans of a log, which produce its compacted prefix. The caller supplies
//! the I/O.

use std::borrow::Cow;
use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use straum_engine::{AbortedTransaction, Offset, Payloads};
use straum_protocol::aborted::AbortedBatchFilter;
use straum_protocol::batch::BatchHeader;
use straum_protocol::records::decompress;

use super::rewrite::{BatchRewriter, CompactedBatch};
use super::scan::{BatchSummary, KeyScanResult, KeyScanner};

/// Rewritten batches are appended once they exceed this many bytes. They can be much larger than
/// what was read, if their producer compressed them better.
const MAX_BUFFERED_BYTES: usize = 4 * 1024 * 1024;

/// Consecutive batches of a log, and the aborted transactions that overlap them.
#[derive(Debug)]
pub struct LogSlice {
    /// The record batches.
    pub records: Payloads,
    /// The aborted transactions, in any order.
    pub aborted: Vec<AbortedTransaction>,
}

/// The I/O interface of a log under compaction.
pub trait CompactableLog {
    /// Reads batches starting at the first one at or after `from`. Returns `None` at the end of the
    /// log.
    ///
    /// # Errors
    /// Any error aborts the pass.
    fn read(&mut self, from: Offset) -> io::Result<Option<LogSlice>>;

    /// Appends batches to the compacted prefix.
    ///
    /// # Errors
    /// Any error aborts the pass.
    fn append(&mut self, batches: Vec<CompactedBatch>) -> io::Result<()>;

    /// Returns the decompressed records of a batch, or `None` if the batch is unreadable.
    ///
    /// # Errors
    /// Any error aborts the pass.
    fn decompress<'a>(
        &self,
        header: BatchHeader,
        batch: &'a [u8],
    ) -> io::Result<Option<Cow<'a, [u8]>>> {
        Ok(decompress(&header, batch).ok())
    }
}

/// The parameters of a compaction pass.
#[derive(Clone, Debug)]
pub struct PassPlan {
    /// The end of the range to scan.
    pub end: Offset,
    /// The end of the previous compacted prefix, or 0 before the first compaction.
    pub prefix_end: Offset,
    /// Tombstones below this offset are deleted.
    pub tombstone_horizon: Offset,
    /// The times from the start of the topic's retention until now, in Unix milliseconds; `None` if
    /// it has no retention time.
    pub retained_times: Option<RangeInclusive<u64>>,
    /// The directory for temporary files.
    pub temp_dir: PathBuf,
}

/// The outcome of a compaction pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PassOutcome {
    /// The end of the compacted prefix, which replaces the log before it. `None` if no record has
    /// had a key; then the log is unchanged.
    pub end: Option<Offset>,
    /// The offset after the last retained record, if the prefix ends with deleted ones.
    pub(crate) trailing_gap: Option<Offset>,
    /// No retained tombstone precedes this offset, unless an unreadable batch keeps it.
    pub(crate) first_tombstone: Option<Offset>,
    /// The number of records before the pass.
    pub(crate) records: u64,
    /// The number of retained records.
    pub(crate) retained: u64,
    /// The number of keyless records. They are deleted.
    pub(crate) keyless: u64,
    /// The number of unreadable records. They are retained.
    pub(crate) unreadable: u64,
}

/// The first record of a read.
#[derive(Clone, Copy, Debug)]
struct ReadPosition {
    offset: Offset,
    record_number: u64,
}

/// The result of the first scan, and where the second scan finds the records again.
struct FirstScan {
    result: KeyScanResult,
    /// The start of each read, followed by the end of the last read.
    positions: Vec<ReadPosition>,
}

/// Runs a compaction pass.
///
/// # Errors
/// Fails on an I/O error in the log or a temporary file. The compacted prefix is then incomplete.
pub fn run_pass(log: &mut impl CompactableLog, plan: &PassPlan) -> io::Result<PassOutcome> {
    let FirstScan { result: scan, positions } = scan_keys(log, plan)?;
    let KeyScanResult {
        retained: bitmap,
        first_tombstone,
        keyed_end,
        records,
        keyless,
        unreadable,
    } = scan;
    let retained = bitmap.len();
    let outcome = PassOutcome {
        end: None,
        trailing_gap: None,
        first_tombstone,
        records,
        retained,
        keyless,
        unreadable,
    };
    let end = keyed_end.max(plan.prefix_end);
    if end == 0 {
        return Ok(outcome);
    }

    let mut rewriter = BatchRewriter::new(plan.retained_times.clone());
    for window in positions.windows(2) {
        let &[from, to] = window else { continue };
        if bitmap.range_cardinality(from.record_number..to.record_number) == 0 {
            continue;
        }
        let slices = read_between(log, from.offset, to.offset)?;
        let batches = || slices.iter().flatten();
        // The start of the log may have been truncated since, so count from the end.
        let count: u64 = batches().map(|payload| BatchSummary::of(&payload).record_count).sum();
        let mut number = to.record_number.checked_sub(count).ok_or(io::ErrorKind::InvalidData)?;
        for payload in batches() {
            rewriter.rewrite_batch(log, &payload, &bitmap, number)?;
            number += BatchSummary::of(&payload).record_count;
            if rewriter.finished_bytes() > MAX_BUFFERED_BYTES {
                log.append(rewriter.take_batches())?;
            }
        }
        log.append(rewriter.take_batches())?;
    }

    let trailing_gap = rewriter.finish(end)?;
    log.append(rewriter.take_batches())?;
    Ok(PassOutcome { end: Some(end), trailing_gap, ..outcome })
}

/// Runs the first scan.
fn scan_keys(log: &mut impl CompactableLog, plan: &PassPlan) -> io::Result<FirstScan> {
    let mut scanner = KeyScanner::new(plan.temp_dir.clone(), plan.tombstone_horizon);
    let mut positions = Vec::new();
    let mut next = 0;
    while next < plan.end
        && let Some(LogSlice { mut records, aborted }) = log.read(next)?
    {
        records.truncate_from(plan.end);
        let Some(end) = records.next_offset() else { break };
        if let Some(first) = records.iter().next() {
            let record_number = scanner.next_record_number();
            positions.push(ReadPosition { offset: first.offset, record_number });
        }
        let mut aborted = AbortedBatchFilter::new(aborted);
        for payload in &records {
            scanner.scan_batch(log, &payload, aborted.is_aborted(&payload))?;
        }
        next = end;
    }
    positions.push(ReadPosition { offset: next, record_number: scanner.next_record_number() });
    Ok(FirstScan { result: scanner.finish()?, positions })
}

/// Reads the batches that still exist between two offsets.
fn read_between(
    log: &mut impl CompactableLog,
    from: Offset,
    to: Offset,
) -> io::Result<Vec<Payloads>> {
    let mut slices = Vec::new();
    let mut next = from;
    while next < to
        && let Some(LogSlice { mut records, .. }) = log.read(next)?
    {
        if records.iter().next().is_some_and(|first| first.offset > next) {
            slices.clear(); // The earlier batches were deleted in the meantime.
        }
        records.truncate_from(to);
        let Some(end) = records.next_offset() else { break };
        next = end;
        slices.push(records);
    }
    Ok(slices)
}
