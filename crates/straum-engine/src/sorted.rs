//! Sorted segments: the records of the write-ahead log's full segments, sorted by log, and the state at their end.
//! Records are read from them where they are.

mod bookmarks;
pub(crate) mod file;
pub(crate) mod format;
mod kept;
pub(crate) mod merging;
pub(crate) mod state_items;
pub(crate) mod state_writer;
pub(crate) mod transaction_item;
pub(crate) mod writer;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use self::bookmarks::Bookmarks;
use self::file::{SegmentReader, SortedSegment};
use self::format::{Header, StoredChunk};
use self::kept::KeptFiles;
use crate::chunk::Chunk;
use crate::chunk::budget::LogBudget;
use crate::chunk::threshold::{FoundRecord, Threshold};
use crate::errors::ReadError;
use crate::files::Folder;
use crate::offset::{Offset, Position};
use crate::read::located::{LocatedRecords, StoredRecord};
use crate::read::{ColdLogId, ColdStorage, Piece};
use crate::state::log::LogSummary;

/// The largest read from a file, about, in bytes.
const MOST_READ_BYTES: u64 = 4 * 1024 * 1024;

/// The list of sorted segments at one time. A read holds those that it may need: their files stay as long as anybody
/// does.
#[derive(Debug)]
pub(crate) struct SortedSegments<F: Folder> {
    files: Arc<F>,
    kept: Arc<KeptFiles<F::File>>,
    bookmarks: Arc<Bookmarks>,
    /// Whether records were read lately, from this list or an older one.
    was_read: Arc<AtomicBool>,
    /// In the order of their positions.
    segments: Vec<Arc<SortedSegment>>,
}

impl<F: Folder> Clone for SortedSegments<F> {
    fn clone(&self) -> Self {
        let (files, kept) = (Arc::clone(&self.files), Arc::clone(&self.kept));
        Self {
            files,
            kept,
            bookmarks: Arc::clone(&self.bookmarks),
            was_read: Arc::clone(&self.was_read),
            segments: self.segments.clone(),
        }
    }
}

impl<F: Folder> SortedSegments<F> {
    pub(crate) fn new(files: Arc<F>) -> Self {
        Self {
            files,
            kept: Arc::default(),
            bookmarks: Arc::default(),
            was_read: Arc::default(),
            segments: Vec::new(),
        }
    }

    pub(crate) fn all(&self) -> &[Arc<SortedSegment>] {
        &self.segments
    }

    /// Whether records were read since the last call.
    pub(crate) fn take_was_read(&self) -> bool {
        self.was_read.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn push(&mut self, sorted: SortedSegment) {
        assert!(
            self.end_position().is_none_or(|end| end == sorted.header.first_position),
            "a sorted segment begins where the one before ends"
        );
        self.segments.push(Arc::new(sorted));
    }

    /// The position after the last sorted entry; none if there is no sorted segment.
    pub(crate) fn end_position(&self) -> Option<Position> {
        self.segments.last().map(|sorted| sorted.trailer.end_position)
    }

    /// The headers of the sorted segments that refer to a segment of the write-ahead log.
    pub(crate) fn kept(&self) -> impl Iterator<Item = Header> {
        let headers = self.segments.iter().map(|sorted| sorted.header);
        headers.filter(|header| header.kept_bytes > 0)
    }

    /// Replaces some segments by one or none, and returns them.
    pub(crate) fn replace(
        &mut self,
        range: std::ops::Range<usize>,
        by: Option<SortedSegment>,
    ) -> Vec<Arc<SortedSegment>> {
        let replaced = self.segments.splice(range, by.map(Arc::new)).collect();
        debug_assert!(
            self.segments.is_sorted_by(|a, b| a.trailer.end_position == b.header.first_position),
            "a sorted segment begins where the one before ends"
        );
        replaced
    }

    fn open(&self, index: usize) -> Result<Option<SegmentReader<F::File>>, ReadError> {
        let Some(sorted) = self.segments.get(index) else { return Ok(None) };
        let kept = self.kept.open(&*self.files, sorted)?;
        sorted.open_with(&*self.files, kept).map(Some)
    }

    /// The index of the first segment at whose end `has_come` is true of a log. It must be true of all later ones,
    /// too.
    fn first_with(
        &self,
        log: &ColdLogId,
        has_come: impl Fn(&LogSummary) -> bool,
    ) -> Result<usize, ReadError> {
        let (mut low, mut high) = (0, self.segments.len());
        while low < high {
            let middle = low.midpoint(high);
            let Some(sorted) = self.segments.get(middle) else { break };
            match sorted.open_rows(&*self.files)?.find(log.slot, log.id)? {
                Some(located) if has_come(&located.summary) => high = middle,
                _ => low = middle + 1,
            }
        }
        Ok(low)
    }
}

impl<F: Folder> ColdStorage for SortedSegments<F> {
    fn locate(
        &self,
        log: &ColdLogId,
        from: Offset,
        mut budget: LogBudget,
    ) -> Result<LocatedRecords, ReadError> {
        self.was_read.store(true, Ordering::Relaxed);
        let mut from = from.max(log.start_offset);
        let mut records = LocatedRecords::default();
        let first = match self.bookmarks.take(log.id, from) {
            Some(position) => {
                self.segments.partition_point(|it| it.trailer.end_position <= position)
            }
            None => self.first_with(log, |summary| summary.next_offset > from)?,
        };
        for index in first..self.segments.len() {
            let Some(open) = self.open(index)? else { break };
            let Some(located) = open.find(log.slot, log.id)? else { continue };
            let is_suspect = self.kept.is_suspect(&open.sorted);
            while from < located.summary.next_offset && !budget.is_spent() {
                let most_bytes = budget.left_bytes().min(MOST_READ_BYTES);
                let before = from;
                for chunk in open.stored_chunks(&located, from, most_bytes)? {
                    let chunk = if is_suspect {
                        open.in_memory(chunk).map(StoredChunk::Here)
                    } else {
                        Ok(chunk)
                    };
                    from = match chunk {
                        Ok(StoredChunk::Here(chunk)) => {
                            push_chunk(chunk, from, &mut budget, &mut records)
                        }
                        Ok(StoredChunk::InWal(record)) => {
                            push_record(open.stored(&record)?, from, &mut budget, &mut records)
                        }
                        Err(error) if records.next_offset().is_none() => return Err(error),
                        Err(_) => return Ok(records), // The next read begins there.
                    };
                }
                if from == before {
                    break;
                }
            }
            if budget.is_spent() {
                if (located.first_offset..located.summary.next_offset).contains(&from) {
                    self.bookmarks.put(log.id, from, open.sorted.header.first_position);
                }
                break;
            }
        }
        Ok(records)
    }

    fn search(
        &self,
        log: &ColdLogId,
        threshold: Threshold,
    ) -> Result<Option<FoundRecord>, ReadError> {
        let first = self.first_with(log, |summary| match threshold {
            Threshold::Time(time_ms) => summary.max_time_ms >= time_ms,
            Threshold::BytesThrough(bytes) => summary.end_bytes > bytes,
        })?;
        for index in first..self.segments.len() {
            let Some(open) = self.open(index)? else { break };
            let Some(located) = open.find(log.slot, log.id)? else { continue };
            if let Some(found) = open.search(&located, log.start_offset, threshold)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }
}

/// Adds the records of a chunk from an offset on that the budget allows, if they follow those that are there. Returns
/// the next offset.
fn push_chunk(
    chunk: Chunk,
    from: Offset,
    budget: &mut LogBudget,
    records: &mut LocatedRecords,
) -> Offset {
    let follows = records.next_offset().is_none_or(|next| next == chunk.first_offset());
    if chunk.next_offset() <= from || !follows {
        return from;
    }
    let start = chunk.find(from);
    let to = chunk.allowed(start, chunk.end(), budget);
    if to.at == start.at {
        return from;
    }
    let next = chunk.offset_at(&to);
    records.push(Piece::Shared { chunk: Arc::new(chunk), from: start, to });
    next
}

/// Like [`push_chunk`], for a record that is not read yet.
fn push_record(
    record: StoredRecord,
    from: Offset,
    budget: &mut LogBudget,
    records: &mut LocatedRecords,
) -> Offset {
    let follows = records.next_offset().is_none_or(|next| next == record.first_offset);
    if record.next_offset() <= from || !follows || !budget.take(record.size_bytes.into()) {
        return from;
    }
    let next = record.next_offset();
    records.push_stored(record);
    next
}
