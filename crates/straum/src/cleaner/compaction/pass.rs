//! A compaction pass: two scans of a log, which produce its compacted prefix. The caller supplies
//! the I/O.

use std::io;
use std::path::PathBuf;

use straum_engine::{AbortedTransaction, Offset, Records};

use super::aborted::Aborted;
use super::copying::{BatchCopy, Copying};
use super::looking::{Found, Looking, records_in};

/// Some records of a log, and the aborted transactions among them.
#[derive(Debug)]
pub struct Part {
    /// The records.
    pub records: Records,
    /// The aborted transactions, in any order.
    pub aborted: Vec<AbortedTransaction>,
}

/// A log that is compacted.
pub trait Log {
    /// Reads some records, starting at the first one at or after an offset. `None` at the end.
    ///
    /// # Errors
    /// Any error aborts the pass.
    fn read(&mut self, from: Offset) -> io::Result<Option<Part>>;

    /// Appends batches to the compacted prefix.
    ///
    /// # Errors
    /// Any error aborts the pass.
    fn append(&mut self, copies: Vec<BatchCopy>) -> io::Result<()>;
}

/// The work of a pass.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The end of the range to scan.
    pub end: Offset,
    /// The end of the previous compacted prefix; 0 if there is none.
    pub copies_end: Offset,
    /// Tombstones below this offset are deleted.
    pub deletes_before: Offset,
    /// The directory for temporary files.
    pub folder: PathBuf,
}

/// The outcome of a pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The end of the compacted prefix, which replaces the log before it. `None` if no record is
    /// retained; then the log is unchanged.
    pub end: Option<Offset>,
    /// The number of records before the pass.
    pub records: u64,
    /// The number of retained records.
    pub kept: u64,
    /// The number of keyless records. They are deleted.
    pub keyless: u64,
    /// The number of unreadable records. They are retained.
    pub unreadable: u64,
}

/// The first record of a read: its offset, and its number in the pass.
type Place = (Offset, u64);

/// Runs a pass.
///
/// # Errors
/// An error of the log or of a temporary file. The prefix is incomplete.
pub fn run(log: &mut impl Log, plan: &Plan) -> io::Result<Outcome> {
    let (found, places) = look(log, plan)?;
    let Found { mut marks, records, keyless, unreadable } = found;
    let kept = marks.count(0..records);
    let outcome = Outcome { end: None, records, kept, keyless, unreadable };
    let Some(last) = marks.last() else { return Ok(outcome) };
    let mut copying = Copying::default();
    for places in places.windows(2) {
        let &[(from, first), (to, next)] = places else { continue };
        if first > last {
            break;
        }
        if marks.count(first..next) == 0 {
            continue;
        }
        let parts = read_between(log, from, to)?;
        let all = || parts.iter().flatten();
        // The start of the log may have been truncated since, so count from the end.
        let count: u64 = all().map(|stored| records_in(&stored).1).sum();
        let mut number = next.checked_sub(count).ok_or(io::ErrorKind::InvalidData)?;
        for stored in all() {
            let next = number + records_in(&stored).1;
            if (number..next).contains(&last) {
                marks.set(next - 1); // So the prefix ends at a batch boundary.
            }
            copying.copy(&stored, &marks, number)?;
            number = next;
        }
        log.append(copying.take())?;
    }
    copying.close()?;
    log.append(copying.take())?;
    Ok(Outcome { end: Some(copying.end()), ..outcome })
}

/// The first scan. Returns the position of each read, and that of the end.
fn look(log: &mut impl Log, plan: &Plan) -> io::Result<(Found, Vec<Place>)> {
    let mut looking = Looking::new(plan.folder.clone(), plan.deletes_before, plan.copies_end);
    let (mut places, mut next) = (Vec::new(), 0);
    while next < plan.end
        && let Some(Part { mut records, aborted }) = log.read(next)?
    {
        records.end_before(plan.end);
        let Some(end) = records.next_offset() else { break };
        places.extend(records.iter().next().map(|first| (first.offset, looking.next_number())));
        let mut aborted = Aborted::new(aborted);
        for stored in &records {
            looking.look_at(&stored, aborted.has(&stored))?;
        }
        next = end;
    }
    places.push((next, looking.next_number()));
    Ok((looking.finish()?, places))
}

/// Reads all remaining records between two offsets.
fn read_between(log: &mut impl Log, from: Offset, to: Offset) -> io::Result<Vec<Records>> {
    let (mut parts, mut next) = (Vec::new(), from);
    while next < to
        && let Some(Part { mut records, .. }) = log.read(next)?
    {
        records.end_before(to);
        let Some(end) = records.next_offset() else { break };
        if records.iter().next().is_some_and(|first| first.offset > next) {
            parts.clear(); // They were deleted meanwhile.
        }
        next = end;
        parts.push(records);
    }
    Ok(parts)
}
