//! Sorted segments. Each holds the payloads of full WAL segments, sorted by log, and a snapshot of
//! the state at their end. Payloads are read from them in place.

mod bookmarks;
pub(crate) mod file;
pub(crate) mod format;
pub(crate) mod inference;
pub(crate) mod merging;
mod retained_wal;
pub(crate) mod state_items;
pub(crate) mod state_writer;
pub(crate) mod transaction_item;
pub(crate) mod writer;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use self::bookmarks::ReadBookmarks;
use self::file::{LogInSegment, SegmentReader, SortedSegment};
use self::format::{SortedHeader, StoredChunk};
use self::retained_wal::RetainedWalCache;
use crate::chunk::Chunk;
use crate::chunk::budget::LogBudget;
use crate::chunk::threshold::{PayloadMatch, SearchThreshold};
use crate::errors::{ReadError, SearchError};
use crate::files::Directory;
use crate::offset::{Offset, Position};
use crate::predecessor::JournalEnd;
use crate::read::located::{LocatedPayloads, StoredPayload};
use crate::read::{ChunkSlice, ColdLogId, ColdStorage};
use crate::state::log::LogSummary;

/// The approximate maximum size of a single file read.
const MAX_READ_BYTES: u64 = 4 * 1024 * 1024;

/// An open segment, and a log's row in it.
struct OpenLog<T> {
    reader: SegmentReader<T>,
    row: LogInSegment,
}

/// Where a scan of a log's sorted segments starts.
struct ScanStart {
    segment_index: usize,
    /// The log's first live offset in that segment or a later one.
    offset: Offset,
}

/// A snapshot of the list of sorted segments. A read holds a snapshot, and no file is deleted while
/// a snapshot refers to it.
#[derive(Debug)]
pub(crate) struct SortedSegments<F: Directory> {
    files: Arc<F>,
    retained_wal: Arc<RetainedWalCache<F::File>>,
    bookmarks: Arc<ReadBookmarks>,
    /// Whether payloads were read recently, through this snapshot or an older one.
    was_read: Arc<AtomicBool>,
    /// Invariant: each segment starts at the position where the previous segment ends.
    segments: Vec<Arc<SortedSegment>>,
    /// An upper bound on the size of a payload in any of the segments.
    max_payload_bytes: u32,
    /// The maximum [`SortedSegment::payload_section_bytes`].
    max_section_bytes: u64,
}

impl<F: Directory> Clone for SortedSegments<F> {
    fn clone(&self) -> Self {
        let files = Arc::clone(&self.files);
        let retained_wal = Arc::clone(&self.retained_wal);
        Self {
            files,
            retained_wal,
            bookmarks: Arc::clone(&self.bookmarks),
            was_read: Arc::clone(&self.was_read),
            segments: self.segments.clone(),
            max_payload_bytes: self.max_payload_bytes,
            max_section_bytes: self.max_section_bytes,
        }
    }
}

impl<F: Directory> SortedSegments<F> {
    pub(crate) fn new(files: Arc<F>) -> Self {
        Self {
            files,
            retained_wal: Arc::default(),
            bookmarks: Arc::default(),
            was_read: Arc::default(),
            segments: Vec::new(),
            max_payload_bytes: 0,
            max_section_bytes: 0,
        }
    }

    pub(crate) fn segments(&self) -> &[Arc<SortedSegment>] {
        &self.segments
    }

    /// Returns the most payload bytes that a rewrite of one segment may have to copy.
    pub(crate) fn max_section_bytes(&self) -> u64 {
        self.max_section_bytes
    }

    /// Returns whether any payloads were read since the last call.
    pub(crate) fn take_read_flag(&self) -> bool {
        self.was_read.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn push(&mut self, sorted: SortedSegment) {
        assert!(
            self.end_position().is_none_or(|end| end == sorted.header.first_position),
            "sorted segments must be contiguous"
        );
        self.max_payload_bytes = self.max_payload_bytes.max(sorted.trailer.max_payload_bytes);
        self.max_section_bytes = self.max_section_bytes.max(sorted.payload_section_bytes());
        self.segments.push(Arc::new(sorted));
    }

    /// Returns the position after the last sorted entry, or `None` if there are no sorted segments.
    pub(crate) fn end_position(&self) -> Option<Position> {
        self.segments.last().map(|sorted| sorted.trailer.end_position)
    }

    /// Returns the end of the sorted entries.
    pub(crate) fn end(&self) -> JournalEnd {
        self.segments.last().map_or_else(JournalEnd::default, |sorted| sorted.end())
    }

    /// Returns the headers of the sorted segments that refer to a retained WAL segment.
    pub(crate) fn headers_with_retained_wal(&self) -> impl Iterator<Item = SortedHeader> {
        let headers = self.segments.iter().map(|sorted| sorted.header);
        headers.filter(|header| header.retained_wal_bytes > 0)
    }

    /// Replaces a range of segments with at most one, and returns the replaced segments.
    pub(crate) fn replace(
        &mut self,
        range: std::ops::Range<usize>,
        replacement: Option<SortedSegment>,
    ) -> Vec<Arc<SortedSegment>> {
        let replaced = self.segments.splice(range, replacement.map(Arc::new)).collect();
        debug_assert!(
            self.segments.is_sorted_by(|a, b| a.trailer.end_position == b.header.first_position),
            "sorted segments must be contiguous"
        );
        let sections = self.segments.iter().map(|sorted| sorted.payload_section_bytes());
        self.max_section_bytes = sections.max().unwrap_or(0);
        let sizes = self.segments.iter().map(|sorted| sorted.trailer.max_payload_bytes);
        self.max_payload_bytes = sizes.max().unwrap_or(0);
        replaced
    }

    /// Returns the log's row in a segment, or `None` if the log has no live payloads up to there.
    fn find_log(
        &self,
        sorted: &SortedSegment,
        log: &ColdLogId,
    ) -> Result<Option<LogInSegment>, ReadError> {
        if log.id >= sorted.trailer.next_log_id {
            return Ok(None);
        }
        sorted.open_without_wal(&*self.files)?.find_log(log.slot, log.id)
    }

    /// Finds the first segment in which the log's summary may satisfy `predicate`. The predicate
    /// must also hold for all later segments. A corrupt segment is assumed to satisfy it, unless a
    /// later segment does not.
    fn first_segment_matching(
        &self,
        log: &ColdLogId,
        predicate: impl Fn(&LogSummary) -> bool,
    ) -> Result<ScanStart, ReadError> {
        let mut low = 0;
        let mut high = self.segments.len();
        let mut offset = log.start_offset;
        while low < high {
            let middle = low.midpoint(high);
            // Probe the first segment from the middle on that is not corrupt.
            let probe = (middle..high)
                .map(|index| Ok((index, self.find_log(&self.segments[index], log)?)))
                .find(|probe| !probe.as_ref().is_err_and(ReadError::is_corruption));
            match probe.transpose()? {
                Some((index, None)) => low = index + 1,
                Some((index, Some(row))) if !predicate(&row.summary) => {
                    low = index + 1;
                    offset = offset.max(row.summary.next_offset);
                }
                _ => high = middle,
            }
        }
        Ok(ScanStart { segment_index: low, offset })
    }

    /// Opens the next segment in `segments` that has a row of the log. Steps over corrupt segments
    /// only if a later segment shows that they have no offset from `from` on.
    fn open_next(
        &self,
        segments: &mut std::slice::Iter<'_, Arc<SortedSegment>>,
        log: &ColdLogId,
        from: Offset,
    ) -> Result<Option<OpenLog<F::File>>, ReadError> {
        let mut corruption = None;
        for sorted in segments.filter(|sorted| log.id < sorted.trailer.next_log_id) {
            let open = || -> Result<_, ReadError> {
                let retained_wal = self.retained_wal.open(&*self.files, sorted)?;
                let reader = sorted.open_with_wal(&*self.files, retained_wal)?;
                Ok(reader.find_log(log.slot, log.id)?.map(|row| OpenLog { reader, row }))
            };
            match open() {
                Ok(Some(found)) if corruption.is_some() && found.row.first_offset > from => break,
                Ok(Some(found)) => return Ok(Some(found)),
                Ok(None) => corruption = None,
                Err(error) if error.is_corruption() => _ = corruption.get_or_insert(error),
                Err(error) => return Err(error),
            }
        }
        corruption.map_or(Ok(None), Err)
    }

    /// Adds the log's payloads from offset `from` on to `payloads`, as far as the budget allows.
    fn locate_into(
        &self,
        log: &ColdLogId,
        mut from: Offset,
        mut budget: LogBudget,
        payloads: &mut LocatedPayloads,
    ) -> Result<(), ReadError> {
        let first = match self.bookmarks.take(log.id, from) {
            Some(position) => {
                self.segments.partition_point(|segment| segment.trailer.end_position <= position)
            }
            None => {
                self.first_segment_matching(log, |summary| summary.next_offset > from)?
                    .segment_index
            }
        };
        let mut segments = self.segments[first..].iter();
        while let Some(OpenLog { reader, row }) = self.open_next(&mut segments, log, from)? {
            let is_eager = self.retained_wal.requires_eager_read(&reader.sorted);
            while from < row.summary.next_offset && !budget.is_exhausted() {
                let max_bytes = budget.remaining_bytes().min(MAX_READ_BYTES);
                let initial_from = from;
                let max_bytes = row.scale_to_stored_bytes(max_bytes);
                for chunk in reader.read_stored_chunks(&row, from, max_bytes)? {
                    from = match chunk {
                        StoredChunk::InWal(payload) if !is_eager => {
                            let payload = reader.stored_payload(&payload)?;
                            push_stored_payload(payload, from, &mut budget, payloads)
                        }
                        chunk => push_chunk(reader.load_chunk(chunk)?, from, &mut budget, payloads),
                    };
                }
                if from == initial_from {
                    break;
                }
            }
            if budget.is_exhausted() {
                if (row.first_offset..row.summary.next_offset).contains(&from) {
                    self.bookmarks.put(log.id, from, reader.sorted.header.first_position);
                }
                break;
            }
        }
        Ok(())
    }
}

impl<F: Directory> ColdStorage for SortedSegments<F> {
    fn locate(
        &self,
        log: &ColdLogId,
        from: Offset,
        budget: LogBudget,
    ) -> Result<LocatedPayloads, ReadError> {
        self.was_read.store(true, Ordering::Relaxed);
        let mut payloads = LocatedPayloads::default();
        match self.locate_into(log, from.max(log.start_offset), budget, &mut payloads) {
            Err(error) if payloads.next_offset().is_none() => Err(error),
            _ => Ok(payloads), // The next read hits the error, if there was one.
        }
    }

    fn search(
        &self,
        log: &ColdLogId,
        threshold: SearchThreshold,
    ) -> Result<Option<PayloadMatch>, SearchError> {
        let ScanStart { segment_index: first, offset: mut from } = self
            .first_segment_matching(log, |summary| {
                summary.next_offset > log.start_offset
                    && threshold.is_reached(summary.end_bytes, summary.max_time_ms)
            })
            .map_err(|error| SearchError { error, searched_to: log.start_offset })?;
        let mut segments = self.segments[first..].iter();
        loop {
            let failed = |error| SearchError { error, searched_to: from };
            let next = self.open_next(&mut segments, log, from).map_err(failed)?;
            let Some(OpenLog { reader, row }) = next else { return Ok(None) };
            if row.summary.next_offset > from
                && let Some(found) = reader.search(&row, from, threshold).map_err(failed)?
            {
                return Ok(Some(found));
            }
            from = from.max(row.summary.next_offset);
        }
    }

    fn max_time_ms(&self, log: &ColdLogId) -> Result<u64, ReadError> {
        let ScanStart { segment_index: first, offset: mut from } =
            self.first_segment_matching(log, |summary| summary.next_offset > log.start_offset)?;
        let mut segments = self.segments[first..].iter();
        let mut max_time_ms = 0;
        while let Some(OpenLog { reader, row }) = self.open_next(&mut segments, log, from)? {
            max_time_ms = max_time_ms.max(reader.max_time_ms(&row, from)?);
            from = from.max(row.summary.next_offset);
        }
        Ok(max_time_ms)
    }

    fn max_payload_bytes(&self) -> u64 {
        self.max_payload_bytes.into()
    }
}

/// Adds the chunk's payloads from offset `from` on, as far as the budget allows, provided that they
/// directly follow `payloads`. Returns the next offset to read.
fn push_chunk(
    chunk: Chunk,
    from: Offset,
    budget: &mut LogBudget,
    payloads: &mut LocatedPayloads,
) -> Offset {
    let is_contiguous = payloads.next_offset().is_none_or(|next| next == chunk.first_offset());
    if chunk.next_offset() <= from || !is_contiguous {
        return from;
    }
    let start = chunk.seek(from);
    let to = chunk.advance_within_budget(start, chunk.end_cursor(), budget);
    if to.pos == start.pos {
        return from;
    }
    let next = chunk.offset_at(&to);
    payloads.push(ChunkSlice::new(Arc::new(chunk), start, to));
    next
}

/// Like [`push_chunk`], but for a payload that has not been read yet.
fn push_stored_payload(
    payload: StoredPayload,
    from: Offset,
    budget: &mut LogBudget,
    payloads: &mut LocatedPayloads,
) -> Offset {
    let is_contiguous = payloads.next_offset().is_none_or(|next| next == payload.first_offset);
    if payload.next_offset() <= from
        || !is_contiguous
        || !budget.try_charge(payload.size_bytes.into())
    {
        return from;
    }
    let next = payload.next_offset();
    payloads.push_stored(payload);
    next
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_that_is_truncated_within_its_first_payload_is_empty() {
        let mut chunk = Chunk::new(0, 0);
        let mut payloads = LocatedPayloads::default();
        chunk.push(b"placeholder", None, 2, 0);
        push_chunk(chunk, 0, &mut LogBudget::unlimited(), &mut payloads);
        let mut payloads = payloads.read_all().unwrap();
        payloads.truncate_from(1);
        assert_eq!(payloads.next_offset(), None);
    }

    #[test]
    fn small_read_does_not_keep_its_chunk_in_memory() {
        for max_bytes in [100, 9_000] {
            let mut chunk = Chunk::new(0, 0);
            let mut payloads = LocatedPayloads::default();
            (0..100).for_each(|number| chunk.push(&[number; 100], None, 1, 0));
            let next = push_chunk(chunk, 7, &mut LogBudget::strict(max_bytes, 0), &mut payloads);
            assert_eq!(next, 7 + max_bytes / 100);
            payloads.truncate_from(8);
            let payloads = payloads.read_all().unwrap();
            let read = payloads.iter().map(|payload| (payload.offset, payload.bytes));
            assert!(read.eq([(7, &[7; 100][..])]));
            assert!(payloads.chunk_slices().all(|slice| matches!(slice, ChunkSlice::Copied(_))));
        }
    }
}
