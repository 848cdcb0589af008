//! Infers the contents of an unreadable row block from the same block in neighboring segments, so
//! that a corrupt or missing segment can be dropped unread once nothing in it is live.
//!
//! Every segment has a row for each log that has live payloads in it or before it. The offsets of a
//! log in a gap therefore lie between the end of its row before the gap and the start of its row
//! after the gap.

use std::sync::Arc;

use super::file::{NamedRow, Rows, SortedSegment};
use super::merging::LogStartLookup;
use crate::errors::ReadError;
use crate::files::Directory;

/// Returns rows without payloads that can replace row block `block` of `segments[index]`. Returns
/// `None` unless the neighbors prove that the block has no live offsets.
pub(crate) fn infer_dead_rows(
    files: &impl Directory,
    segments: &[Arc<SortedSegment>],
    index: usize,
    block: u32,
    starts: &LogStartLookup<'_>,
) -> Option<Rows> {
    let (earlier, [unreadable, later @ ..]) = segments.split_at_checked(index)? else {
        return None;
    };
    let after = nearest_rows(files, later.iter(), block)?;
    // Without an earlier row, the gap extends back to the log's start offset. It is then dead only
    // if the log has nothing live before it either, and so needs no row.
    let before = nearest_rows(files, earlier.iter().rev(), block).unwrap_or_default();
    for NamedRow { slot, log, .. } in &after {
        let id = log.summary.id;
        let Some(start) = starts(*slot, id) else { continue };
        let previous = before.iter().find(|previous| previous.log.summary.id == id);
        let gap_start = previous.map_or(0, |previous| previous.log.summary.next_offset);
        if id < unreadable.trailer.next_log_id && log.first_offset > gap_start.max(start.offset) {
            return None;
        }
    }
    Some(
        before.into_iter().map(|row| NamedRow { log: row.log.without_payloads(), ..row }).collect(),
    )
}

/// Returns the rows of the first segment in which the block is not corrupt.
fn nearest_rows<'a>(
    files: &impl Directory,
    segments: impl Iterator<Item = &'a Arc<SortedSegment>>,
    block: u32,
) -> Option<Rows> {
    segments
        .map(|sorted| sorted.open_without_wal(files)?.read_rows(block))
        .find(|rows| !rows.as_ref().is_err_and(ReadError::is_corruption))?
        .ok()
}
