//! Reads a sorted segment in place. It reads only the parts that it needs, and verifies their
//! checksums.

use std::io;
use std::iter;
use std::ops::Range;
use std::sync::Arc;

use super::format::{
    CHUNK_ROW_BYTES, ChunkRow, HEADER_BYTES, INDEX_ENTRY_BYTES, IndexEntry, LogRow, LogRowIter,
    SLOTS_PER_BLOCK, STATE_BLOCK_HEADER_BYTES, SortedHeader, SortedTrailer, StoredChunk,
    TRAILER_BYTES, WalChunk, block_crc, read_chunk,
};
use super::retained_wal::RetainedWalSegment;
use super::state_items::restore_items;
use crate::chunk::threshold::{PayloadMatch, SearchThreshold};
use crate::chunk::{Chunk, MAX_CHUNK_BYTES};
use crate::errors::ReadError;
use crate::files::header::{CRC_BYTES, HeaderError};
use crate::files::names::{sorted_segment_name, wal_segment_name};
use crate::files::open_error::OpenError;
use crate::files::{Directory, File, FileSystem, ReadFile};
use crate::offset::{Offset, Position};
use crate::predecessor::JournalEnd;
use crate::read::located::StoredPayload;
use crate::state::State;
use crate::state::log::LogSummary;

/// The read size used when verifying a whole file.
const VERIFY_READ_BYTES: u64 = 1024 * 1024;

/// How much of the end of a file is searched for its index: enough for five million logs.
const SALVAGE_SEARCH_BYTES: u64 = 1024 * 1024;

/// An upper bound on the size of a row: twice the longest log name.
const MAX_ROW_BYTES: u32 = 128 * 1024;

/// An upper bound on the size of a row block.
const MAX_ROW_BLOCK_BYTES: u32 = SLOTS_PER_BLOCK * MAX_ROW_BYTES;

/// The maximum number of chunks per read.
const MAX_CHUNKS_PER_READ: u32 = 128;

/// The maximum number of chunk rows that a search reads at once.
const MAX_ROWS_PER_READ: u32 = 2_048;

/// The metadata of a sorted segment: its header and trailer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SortedSegment {
    pub(crate) header: SortedHeader,
    pub(crate) trailer: SortedTrailer,
}

impl SortedSegment {
    /// Returns whether the segment holds a snapshot of the state. Rewriting drops it.
    pub(crate) fn has_snapshot(&self) -> bool {
        let trailer = &self.trailer;
        let has_state_items = trailer.state_pos < trailer.index_pos;
        // A segment that was never rewritten has a snapshot even if the state has no items.
        has_state_items || trailer.generation == 0 && !trailer.is_incomplete
    }

    pub(crate) fn name(&self) -> String {
        sorted_segment_name(self.header.first_position, self.trailer.generation)
    }

    /// Returns the name of the retained WAL segment that holds this segment's large payloads, if
    /// there is one.
    pub(crate) fn retained_wal_name(&self) -> Option<String> {
        (self.header.retained_wal_bytes > 0).then(|| wal_segment_name(self.header.first_position))
    }

    /// Returns whether recovering from `other` needs this segment's producers. A rewritten segment
    /// has no producers.
    pub(crate) fn is_base_of(&self, other: &Self) -> bool {
        other.header.base == Some(self.header.first_position) && self.trailer.generation == 0
    }

    /// Returns the names of the segment's files, in a safe deletion order.
    pub(crate) fn file_names(&self) -> impl Iterator<Item = String> {
        iter::once(self.name()).chain(self.retained_wal_name())
    }

    /// Returns a lower bound on the size of the segment's payloads, including dead ones and those
    /// in the retained WAL segment.
    pub(crate) fn payload_section_bytes(&self) -> u64 {
        self.trailer.payload_section_bytes.max(self.header.retained_wal_bytes.into())
    }

    pub(crate) fn end(&self) -> JournalEnd {
        JournalEnd { position: self.trailer.end_position, checksum: self.trailer.last_checksum }
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.trailer.size_bytes + u64::from(self.header.retained_wal_bytes)
    }

    pub(crate) fn open<F: Directory>(
        self: &Arc<Self>,
        files: &F,
    ) -> Result<SegmentReader<F::File>, ReadError> {
        self.open_with_wal(files, RetainedWalSegment::open(files, self, &Arc::default())?)
    }

    /// Opens the segment without access to its large payloads.
    pub(crate) fn open_without_wal<F: Directory>(
        &self,
        files: &F,
    ) -> Result<SegmentReader<F::File>, ReadError> {
        self.open_with_wal(files, None)
    }

    /// Opens the segment with the given source of large payloads.
    pub(super) fn open_with_wal<F: Directory>(
        &self,
        files: &F,
        retained_wal: Option<Arc<RetainedWalSegment<F::File>>>,
    ) -> Result<SegmentReader<F::File>, ReadError> {
        Ok(SegmentReader {
            sorted: *self,
            file: NamedFile::open(files, &self.name())?,
            retained_wal,
        })
    }

    /// Reads the header and trailer of a file, and validates the file's name and size against them.
    pub(crate) fn read(files: &impl FileSystem, name: &str) -> Result<Self, OpenError> {
        let file = files.open(name).map_err(OpenError::io_error_mapper(name))?;
        let file_bytes = file.size_bytes().map_err(OpenError::io_error_mapper(name))?;
        Self::read_and_validate(&file, file_bytes, name, name)
    }

    /// Reconstructs the trailer of a file whose end is corrupt or cut off, by searching for its
    /// index. The fields that cannot be derived from the rest of the file are 0.
    pub(crate) fn salvage(
        file: &impl ReadFile,
        file_bytes: u64,
        end_position: Position,
        generation: u32,
    ) -> Option<Self> {
        let mut bytes = [0; HEADER_BYTES];
        let mut tail = Vec::new();
        file.read_at(0, &mut bytes).ok()?;
        let header = SortedHeader::decode(&bytes).ok()?;
        let tail_pos = file_bytes.saturating_sub(SALVAGE_SEARCH_BYTES);
        file.append_at(tail_pos, usize::try_from(file_bytes - tail_pos).ok()?, &mut tail).ok()?;

        // Returns the end of a row block, if the index entry at `at` in the tail points to it.
        let block_end = |at: usize, number: u32| {
            let IndexEntry { pos, size_bytes } =
                IndexEntry::decode(tail.get(at..)?.first_chunk()?)?;
            let end =
                pos.checked_add(size_bytes.into()).filter(|end| *end <= tail_pos + at as u64)?;
            let mut block = Vec::new();
            let is_plausible = pos >= HEADER_BYTES as u64 && size_bytes <= MAX_ROW_BLOCK_BYTES;
            file.append_at(pos, is_plausible.then_some(size_bytes as usize)?, &mut block).ok()?;
            let (crc, rows) = block.split_first_chunk()?;
            (u32::from_le_bytes(*crc) == block_crc(&header, number, rows)).then_some(end)
        };
        let index = (0..tail.len()).rev().find(|at| block_end(*at, 0).is_some())?;
        let entries = (index..).step_by(INDEX_ENTRY_BYTES).zip(0..);
        let blocks = entries.map_while(|(at, number)| Some((number + 1, block_end(at, number)?)));
        let (block_count, state_pos) = blocks.last()?;

        let index_pos = tail_pos + index as u64;
        let index_bytes = u64::from(block_count) * INDEX_ENTRY_BYTES as u64;
        let trailer = SortedTrailer {
            end_position,
            size_bytes: index_pos + index_bytes + TRAILER_BYTES as u64,
            newest_time_ms: header.base_time_ms,
            state_pos,
            index_pos,
            slot_count: block_count * SLOTS_PER_BLOCK,
            generation,
            ..SortedTrailer::default()
        };
        Some(Self { header, trailer })
    }

    /// Like [`read`](Self::read), but for a file whose size is known from a listing.
    pub(crate) fn read_listed(
        files: &impl Directory,
        name: &str,
        file_bytes: u64,
    ) -> Result<Self, OpenError> {
        let display_name = files.display_name(name);
        let file = files.open(name).map_err(OpenError::io_error_mapper(&display_name))?;
        Self::read_and_validate(&file, file_bytes, name, &display_name)
    }

    fn read_and_validate(
        file: &impl ReadFile,
        file_bytes: u64,
        name: &str,
        display_name: &str,
    ) -> Result<Self, OpenError> {
        let corruption_error = |byte| OpenError::Corrupt { file: display_name.into(), byte };
        let io_error = OpenError::io_error_mapper(display_name);
        if file_bytes < (HEADER_BYTES + TRAILER_BYTES) as u64 {
            return Err(corruption_error(file_bytes));
        }

        let mut bytes = [0; HEADER_BYTES];
        file.read_at(0, &mut bytes).map_err(&io_error)?;
        let header = match SortedHeader::decode(&bytes) {
            Ok(header) => header,
            Err(HeaderError::UnsupportedVersion(version)) => {
                return Err(OpenError::UnsupportedVersion { file: display_name.into(), version });
            }
            Err(HeaderError::Corrupt) => return Err(corruption_error(0)),
        };

        let trailer_pos = file_bytes - TRAILER_BYTES as u64;
        let mut bytes = [0; TRAILER_BYTES];
        file.read_at(trailer_pos, &mut bytes).map_err(&io_error)?;
        let trailer =
            SortedTrailer::decode(&bytes, &header).ok_or_else(|| corruption_error(trailer_pos))?;
        let sorted = Self { header, trailer };
        match sorted.name() {
            expected if expected != name => Err(corruption_error(0)),
            _ if trailer.size_bytes != file_bytes => Err(corruption_error(trailer_pos)),
            _ => Ok(sorted),
        }
    }
}

/// A log's metadata in a sorted segment, and the location of its payloads.
#[derive(Clone, Debug)]
pub(crate) struct LogInSegment {
    pub(crate) summary: LogSummary,
    /// The log's next offset before this segment.
    pub(crate) first_offset: Offset,
    pub(crate) byte_range: Range<u64>,
    pub(crate) chunk_count: u32,
    /// The size of the log's payloads in the retained WAL segment.
    retained_wal_bytes: u64,
}

/// A decoded row of a row block.
#[derive(Clone, Debug)]
pub(crate) struct NamedRow {
    pub(crate) name: String,
    pub(crate) slot: u32,
    pub(crate) log: LogInSegment,
}

/// The rows of a row block, in slot order.
pub(crate) type Rows = Vec<NamedRow>;

/// A sorted segment that is open for reading.
#[derive(Debug)]
pub(crate) struct SegmentReader<T> {
    pub(crate) sorted: SortedSegment,
    file: NamedFile<T>,
    /// The retained WAL segment with the large payloads, if any.
    retained_wal: Option<Arc<RetainedWalSegment<T>>>,
}

#[derive(Debug)]
pub(super) struct NamedFile<T> {
    /// The file's [display name](Directory::display_name).
    name: String,
    file: T,
}

impl<T: ReadFile> NamedFile<T> {
    pub(super) fn open(files: &impl Directory<File = T>, name: &str) -> Result<Self, ReadError> {
        let file = files.open(name);
        let name = files.display_name(name);
        match file {
            Ok(file) => Ok(Self { name, file }),
            Err(error) => Err(ReadError::Io { file: name, error }),
        }
    }

    pub(super) fn read_at(&self, pos: u64, bytes: &mut [u8]) -> Result<(), ReadError> {
        self.file.read_at(pos, bytes).map_err(|error| self.io_error(error))
    }

    /// Like [`read_at`](Self::read_at), but returns `false` instead of blocking on the disk.
    pub(super) fn read_cached_at(&self, pos: u64, bytes: &mut [u8]) -> Result<bool, ReadError> {
        self.file.read_cached_at(pos, bytes).map_err(|error| self.io_error(error))
    }

    pub(super) fn prefetch(&self, range: Range<u64>) {
        self.file.prefetch(range);
    }

    fn append_at(&self, pos: u64, size_bytes: usize, bytes: &mut Vec<u8>) -> Result<(), ReadError> {
        self.file.append_at(pos, size_bytes, bytes).map_err(|error| self.io_error(error))
    }

    pub(super) fn io_error(&self, error: io::Error) -> ReadError {
        ReadError::Io { file: self.name.clone(), error }
    }

    pub(super) fn corruption_error(&self, byte: u64) -> ReadError {
        ReadError::Corrupt { file: self.name.clone(), byte }
    }
}

#[derive(Debug)]
pub(crate) struct RowBlock {
    number: u32,
    pos: u64,
    bytes: Vec<u8>,
}

impl<T: ReadFile> SegmentReader<T> {
    /// Reads a row block, or returns `None` if it does not exist.
    pub(crate) fn read_row_block(&self, number: u32) -> Result<Option<RowBlock>, ReadError> {
        let SortedSegment { header, trailer } = &self.sorted;
        if number >= trailer.block_count() {
            return Ok(None);
        }
        let entry_pos = trailer.index_pos + u64::from(number) * INDEX_ENTRY_BYTES as u64;
        let mut entry = [0; INDEX_ENTRY_BYTES];
        self.read_at(entry_pos, &mut entry)?;
        let IndexEntry { pos, size_bytes } =
            IndexEntry::decode(&entry).ok_or_else(|| self.corruption_error(entry_pos))?;
        let end = pos.saturating_add(size_bytes.into());
        if (size_bytes as usize) < CRC_BYTES || end > trailer.state_pos {
            return Err(self.corruption_error(entry_pos));
        }

        let mut stored_crc = self.read(pos..end)?;
        let rows = stored_crc.split_off(CRC_BYTES);
        if stored_crc != block_crc(header, number, &rows).to_le_bytes() {
            return Err(self.corruption_error(pos));
        }
        Ok(Some(RowBlock { number, pos, bytes: rows }))
    }

    /// Decodes a row block into the name, slot and location of each log.
    pub(crate) fn decode_rows(&self, block: &RowBlock) -> Result<Rows, ReadError> {
        let corruption_error = || self.corruption_error(block.pos);
        let rows: Vec<LogRow<'_>> = LogRowIter::new(block.number, &block.bytes, self.sorted.header)
            .collect::<Option<_>>()
            .ok_or_else(corruption_error)?;
        // The payloads of the block's logs directly precede it, in the order of the rows.
        let total_bytes: u64 = rows.iter().map(|row| row.payload_section_bytes).sum();
        let mut pos = block.pos.checked_sub(total_bytes).ok_or_else(corruption_error)?;
        let locate_log = |row: LogRow<'_>| {
            let byte_range = pos..pos + row.payload_section_bytes;
            pos = byte_range.end;
            let log = LogInSegment::from_row(&row, byte_range);
            NamedRow { name: row.name.to_owned(), slot: row.slot, log }
        };
        Ok(rows.into_iter().map(locate_log).collect())
    }

    /// Reads and decodes a row block. A block that does not exist has no rows.
    pub(crate) fn read_rows(&self, number: u32) -> Result<Rows, ReadError> {
        self.read_row_block(number)?.map_or(Ok(Vec::new()), |block| self.decode_rows(&block))
    }

    /// Looks up a log. Returns `None` if it was created after this segment.
    pub(crate) fn find_log(&self, slot: u32, id: u64) -> Result<Option<LogInSegment>, ReadError> {
        let Some(block) = self.read_row_block(slot / SLOTS_PER_BLOCK)? else { return Ok(None) };
        let mut found = None;
        // The size of the payloads between those of the log and the row block.
        let mut trailing_bytes = 0;
        for row in LogRowIter::new(block.number, &block.bytes, self.sorted.header) {
            let row = row.ok_or_else(|| self.corruption_error(block.pos))?;
            trailing_bytes += row.payload_section_bytes;
            if row.slot == slot && row.summary.id == id {
                trailing_bytes = 0;
                found = Some(row);
            }
        }
        let Some(row) = found else { return Ok(None) };
        let end = block.pos.checked_sub(trailing_bytes);
        let start = end.and_then(|end| end.checked_sub(row.payload_section_bytes));
        let (start, end) = start.zip(end).ok_or_else(|| self.corruption_error(block.pos))?;
        Ok(Some(LogInSegment::from_row(&row, start..end)))
    }

    /// Reads about `max_bytes` of a log's chunks, starting at the one that contains offset `from`,
    /// or at the first one after it. Returns at least one chunk if there is any.
    pub(crate) fn read_chunks(
        &self,
        log: &LogInSegment,
        from: Offset,
        max_bytes: u64,
    ) -> Result<Vec<Chunk>, ReadError> {
        let stored = self.read_stored_chunks(log, from, max_bytes)?.into_iter();
        stored.map(|chunk| self.load_chunk(chunk)).collect()
    }

    /// Loads a chunk, reading its payload from the retained WAL segment if necessary.
    pub(crate) fn load_chunk(&self, chunk: StoredChunk) -> Result<Chunk, ReadError> {
        match chunk {
            StoredChunk::Inline(chunk) => Ok(chunk),
            StoredChunk::InWal(payload) => self.stored_payload(&payload)?.read_chunk(),
        }
    }

    /// Like [`read_chunks`](Self::read_chunks), but does not read large payloads.
    pub(crate) fn read_stored_chunks(
        &self,
        log: &LogInSegment,
        from: Offset,
        max_bytes: u64,
    ) -> Result<Vec<StoredChunk>, ReadError> {
        let ranges = self.chunk_ranges(log, from, max_bytes)?;
        let (Some(first), Some(last)) = (ranges.first(), ranges.last()) else {
            return Ok(Vec::new());
        };
        let bytes = self.read(first.start..last.end)?;
        let mut chunks = Vec::new();
        let mut read_bytes = 0;
        for range in &ranges {
            let relative_pos = |pos: u64| usize::try_from(pos.checked_sub(first.start)?).ok();
            let bytes = || bytes.get(relative_pos(range.start)?..relative_pos(range.end)?);
            let stored =
                bytes().and_then(|bytes| read_chunk(bytes, &self.sorted.header, log.summary.id));
            let chunk = match stored {
                Some(chunk) => chunk,
                None if chunks.is_empty() => return Err(self.corruption_error(range.start)),
                None => break, // The next read hits the error.
            };
            read_bytes += u64::from(chunk.payload_bytes());
            chunks.push(chunk);
            if read_bytes >= max_bytes {
                break;
            }
        }
        Ok(chunks)
    }

    /// Reads the chunk with this index. It depends only on its own chunk row and the next one.
    pub(crate) fn read_stored_chunk(
        &self,
        log: &LogInSegment,
        number: u32,
    ) -> Result<StoredChunk, ReadError> {
        let range = match log.chunk_rows_pos() {
            None => log.byte_range.clone(),
            Some(rows_pos) => {
                let pos = |number| match number {
                    0 => Ok(log.byte_range.start),
                    _ if number == log.chunk_count => Ok(rows_pos),
                    _ => self.read_chunk_location(log, rows_pos, number).map(|row| row.pos),
                };
                pos(number)?..pos(number + 1)?
            }
        };
        read_chunk(&self.read(range.clone())?, &self.sorted.header, log.summary.id)
            .ok_or_else(|| self.corruption_error(range.start))
    }

    /// Returns a handle to a payload in the retained WAL segment.
    pub(crate) fn stored_payload(&self, chunk: &WalChunk) -> Result<StoredPayload, ReadError> {
        let Some(retained_wal) = &self.retained_wal else {
            return Err(ReadError::missing(wal_segment_name(self.sorted.header.first_position)));
        };
        let WalChunk { first_offset, start_bytes, time_ms, count, pos, payload_bytes, crc } =
            *chunk;
        Ok(StoredPayload {
            first_offset,
            start_bytes,
            time_ms,
            count,
            size_bytes: payload_bytes,
            pos,
            crc,
            file: Arc::clone(retained_wal) as _,
        })
    }

    /// Returns the stored size of a log's payloads from offset `start` on. Reads at most the chunk
    /// that contains `start`.
    pub(crate) fn live_bytes(&self, log: &LogInSegment, start: Offset) -> Result<u64, ReadError> {
        if start >= log.summary.next_offset {
            return Ok(0);
        }
        if start <= log.first_offset {
            return Ok(log.size_bytes());
        }
        let range = self.chunk_ranges(log, start, 0)?.pop();
        let Some(range) = range.filter(|range| !range.is_empty()) else { return Ok(0) };

        if log.retained_wal_bytes == 0 && range.end - range.start > 2 * MAX_CHUNK_BYTES as u64 {
            return Ok(log.byte_range.end - range.start); // The chunk has only one payload.
        }
        let chunk = read_chunk(&self.read(range.clone())?, &self.sorted.header, log.summary.id);
        let (dead_frame_bytes, start_bytes) = match chunk {
            Some(StoredChunk::Inline(chunk)) => {
                let cursor = chunk.seek(start);
                (u64::from(cursor.pos), chunk.log_bytes_before(&cursor))
            }
            Some(StoredChunk::InWal(payload)) => (0, payload.start_bytes),
            None => return Err(self.corruption_error(range.start)),
        };

        let inline_bytes = log.byte_range.end.saturating_sub(range.start + dead_frame_bytes);
        // This is too low by the framing of the inline payloads.
        let wal_bytes = log.summary.end_bytes.saturating_sub(start_bytes + inline_bytes);
        Ok(inline_bytes + wal_bytes.min(log.retained_wal_bytes))
    }

    /// Returns the byte ranges of the chunks that [`read_chunks`](Self::read_chunks) reads, at most
    /// [`MAX_CHUNKS_PER_READ`].
    fn chunk_ranges(
        &self,
        log: &LogInSegment,
        from: Offset,
        max_bytes: u64,
    ) -> Result<Vec<Range<u64>>, ReadError> {
        let Some(rows_pos) = log.chunk_rows_pos() else {
            let contains_offset = log.chunk_count == 1 && from < log.summary.next_offset;
            return Ok(if contains_offset { vec![log.byte_range.clone()] } else { Vec::new() });
        };
        let first = self.find_chunk_index(log, rows_pos, from)?;
        let end = log.chunk_count.min(first + MAX_CHUNKS_PER_READ);
        let mut starts =
            self.read_chunk_locations(log, rows_pos, first..log.chunk_count.min(end + 1))?;
        if end == log.chunk_count {
            starts.push(ChunkLocation { pos: rows_pos, ..ChunkLocation::default() });
        }
        let start = starts.first().map_or(0, |first| first.pos);
        let ranges = starts.windows(2).map(|pair| pair[0].pos..pair[1].pos);
        Ok(ranges
            .take_while(|range| range.start == start || range.start - start < max_bytes)
            .collect())
    }

    /// Returns the index of the last chunk that starts at or before offset `from`, or 0 if there is
    /// none.
    fn find_chunk_index(
        &self,
        log: &LogInSegment,
        rows_pos: u64,
        from: Offset,
    ) -> Result<u32, ReadError> {
        if from <= log.first_offset {
            return Ok(0);
        }
        let starts_before =
            |number| Ok(self.read_chunk_location(log, rows_pos, number)?.first_offset <= from);
        Ok(partition_point(log.chunk_count, starts_before)?.saturating_sub(1))
    }

    /// Returns the first payload of a log that reaches `threshold`, starting at offset `from`.
    pub(crate) fn search(
        &self,
        log: &LogInSegment,
        from: Offset,
        threshold: SearchThreshold,
    ) -> Result<Option<PayloadMatch>, ReadError> {
        let mut from = from.max(log.first_offset);
        if let Some(rows_pos) = log.chunk_rows_pos() {
            let row = |number| self.read_chunk_location(log, rows_pos, number);
            let is_before = |number| match threshold {
                SearchThreshold::Time(time_ms) => Ok(row(number)?.max_time_ms < time_ms),
                SearchThreshold::CumulativeBytes(bytes) => {
                    let chunk = self.chunk_at(log, row(number)?.first_offset.max(from))?;
                    Ok(chunk.is_some_and(|chunk| chunk.log_byte_range().end <= bytes))
                }
            };
            match partition_point(log.chunk_count, is_before)? {
                index if index == log.chunk_count => return Ok(None),
                first => from = from.max(row(first)?.first_offset),
            }
        }

        while let Some(chunk) = self.chunk_at(log, from)? {
            if let Some(found) = chunk.search(from, threshold) {
                return Ok(Some(found));
            }
            if chunk.next_offset() <= from {
                break;
            }
            from = chunk.next_offset();
            if let SearchThreshold::Time(time_ms) = threshold {
                let reaches = |row: &ChunkLocation| row.own_max_time_ms >= time_ms;
                let Some(row) = self.find_chunk_row(log, from, reaches)? else { break };
                from = row.first_offset;
            }
        }
        Ok(None)
    }

    /// Returns the maximum timestamp of a log's payloads from offset `from` on, or 0 if there are
    /// none. Reads at most one chunk.
    pub(crate) fn max_time_ms(&self, log: &LogInSegment, from: Offset) -> Result<u64, ReadError> {
        if let Some(rows_pos) = log.chunk_rows_pos().filter(|_| from <= log.first_offset) {
            return Ok(self.read_chunk_location(log, rows_pos, log.chunk_count - 1)?.max_time_ms);
        }
        let from = from.max(log.first_offset);
        let Some(chunk) = self.chunk_at(log, from)? else { return Ok(0) };
        let mut max_time_ms = chunk.max_time_ms_from(from);
        self.find_chunk_row(log, chunk.next_offset(), |row| {
            max_time_ms = max_time_ms.max(row.own_max_time_ms);
            false
        })?;
        Ok(max_time_ms)
    }

    /// Returns the first row that `predicate` accepts, among the chunks that start at or after
    /// offset `from`.
    fn find_chunk_row(
        &self,
        log: &LogInSegment,
        from: Offset,
        mut predicate: impl FnMut(&ChunkLocation) -> bool,
    ) -> Result<Option<ChunkLocation>, ReadError> {
        let Some(rows_pos) = log.chunk_rows_pos() else { return Ok(None) };
        let mut first = self.find_chunk_index(log, rows_pos, from)?;
        while first < log.chunk_count {
            let end = log.chunk_count.min(first + MAX_ROWS_PER_READ);
            let mut rows = self.read_chunk_locations(log, rows_pos, first..end)?.into_iter();
            if let Some(row) = rows.find(|row| row.first_offset >= from && predicate(row)) {
                return Ok(Some(row));
            }
            first = end;
        }
        Ok(None)
    }

    /// Returns the chunk that contains `offset`, or the first one after it.
    fn chunk_at(&self, log: &LogInSegment, offset: Offset) -> Result<Option<Chunk>, ReadError> {
        if offset >= log.summary.next_offset {
            return Ok(None);
        }
        Ok(self.read_chunks(log, offset, 1)?.pop())
    }

    fn read_chunk_location(
        &self,
        log: &LogInSegment,
        rows_pos: u64,
        number: u32,
    ) -> Result<ChunkLocation, ReadError> {
        let mut rows = self.read_chunk_locations(log, rows_pos, number..number + 1)?;
        rows.pop().ok_or_else(|| self.corruption_error(rows_pos))
    }

    fn read_chunk_locations(
        &self,
        log: &LogInSegment,
        rows_pos: u64,
        numbers: Range<u32>,
    ) -> Result<Vec<ChunkLocation>, ReadError> {
        let pos = |number| rows_pos + u64::from(number) * CHUNK_ROW_BYTES as u64;
        let bytes = self.read(pos(numbers.start)..pos(numbers.end))?;
        let decode_row = |bytes| {
            let row = ChunkRow::decode(bytes, &self.sorted.header, log.summary.id)?;
            let ChunkRow { first_offset, max_time_ms, own_max_time_ms, .. } = row;
            let pos = log.byte_range.start + u64::from(row.pos);
            (pos < rows_pos).then_some(ChunkLocation {
                first_offset,
                max_time_ms,
                own_max_time_ms,
                pos,
            })
        };
        let (rows, _) = bytes.as_chunks();
        let locations = rows.iter().map(decode_row).collect::<Option<_>>();
        locations.ok_or_else(|| self.corruption_error(pos(numbers.start)))
    }

    /// Restores the state as of the end of this segment. `state` must be empty, except for the
    /// producers of the base segment.
    pub(crate) fn restore(&self, state: &mut State) -> Result<(), ReadError> {
        let SortedSegment { header, trailer } = &self.sorted;
        for number in 0..trailer.block_count() {
            let Some(block) = self.read_row_block(number)? else { break };
            for row in LogRowIter::new(number, &block.bytes, *header) {
                let is_restored = row.is_some_and(|row| {
                    let is_in_range =
                        row.summary.id < trailer.next_log_id && row.slot < trailer.slot_count;
                    is_in_range && state.logs.restore(row.slot, row.name, row.summary)
                });
                if !is_restored {
                    return Err(self.corruption_error(block.pos));
                }
            }
        }

        state.logs.finish_restore(trailer.next_log_id);
        state.last_version = trailer.last_version;
        state.set_time(trailer.newest_time_ms);
        self.restore_state_items(state)?;
        state.rebuild_producer_index();
        state.rebuild_transaction_indexes();
        state.rebuild_topic_indexes();
        Ok(())
    }

    pub(crate) fn restore_state_items(&self, state: &mut State) -> Result<(), ReadError> {
        let SortedSegment { header, trailer } = &self.sorted;
        let mut pos = trailer.state_pos;
        while pos < trailer.index_pos {
            let mut block_header = [0; STATE_BLOCK_HEADER_BYTES];
            self.read_at(pos, &mut block_header)?;
            let (length, crc) = block_header.split_at(size_of::<u32>());
            let length = length.first_chunk().copied().map_or(0, u32::from_le_bytes);
            let start = pos + STATE_BLOCK_HEADER_BYTES as u64;
            let end = start.saturating_add(length.into());
            if end > trailer.index_pos {
                return Err(self.corruption_error(pos));
            }
            let items = self.read(start..end)?;
            let is_intact =
                crc == header.journal_id.checksum(&[header.first_position], &items).to_le_bytes();
            if !is_intact || restore_items(&items, header.base_time_ms, state).is_none() {
                return Err(self.corruption_error(pos));
            }
            pos = end;
        }
        Ok(())
    }

    /// Verifies the checksum of the whole file.
    pub(crate) fn verify_checksum(&self) -> Result<bool, ReadError> {
        let body_end = self.sorted.trailer.size_bytes - TRAILER_BYTES as u64;
        let mut crc = crc32fast::Hasher::new();
        let mut pos = 0;
        while pos < body_end {
            let end = body_end.min(pos + VERIFY_READ_BYTES);
            crc.update(&self.read(pos..end)?);
            pos = end;
        }
        Ok(crc.finalize() == self.sorted.trailer.body_crc)
    }

    /// Reads a byte range without verifying it. Never allocates more than the file size.
    fn read(&self, range: Range<u64>) -> Result<Vec<u8>, ReadError> {
        let size_bytes =
            range.end.checked_sub(range.start).and_then(|size| usize::try_from(size).ok());
        let is_in_bounds = range.end <= self.sorted.trailer.size_bytes;
        let Some(size_bytes) = size_bytes.filter(|_| is_in_bounds) else {
            return Err(self.corruption_error(range.start));
        };
        let mut bytes = Vec::new();
        self.file.append_at(range.start, size_bytes, &mut bytes)?;
        Ok(bytes)
    }

    fn read_at(&self, pos: u64, bytes: &mut [u8]) -> Result<(), ReadError> {
        self.file.read_at(pos, bytes)
    }

    fn corruption_error(&self, byte: u64) -> ReadError {
        self.file.corruption_error(byte)
    }
}

/// Returns the first number below `count` for which `predicate` is false, or `count` if there is
/// none. The predicate must be true for all lower numbers and false for all higher ones.
fn partition_point(
    count: u32,
    predicate: impl Fn(u32) -> Result<bool, ReadError>,
) -> Result<u32, ReadError> {
    let mut low = 0;
    let mut high = count;
    while low < high {
        let middle = low.midpoint(high);
        if predicate(middle)? {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}

#[derive(Default)]
struct ChunkLocation {
    first_offset: Offset,
    /// The maximum timestamp in this chunk and the log's earlier chunks in the file, in Unix
    /// milliseconds.
    max_time_ms: u64,
    own_max_time_ms: u64,
    pos: u64,
}

impl LogInSegment {
    fn from_row(row: &LogRow<'_>, byte_range: Range<u64>) -> Self {
        let first_offset = row.summary.next_offset.saturating_sub(row.offset_count);
        let LogRow { summary, chunk_count, retained_wal_bytes, .. } = *row;
        Self { summary, first_offset, byte_range, chunk_count, retained_wal_bytes }
    }

    /// Returns the log's row in a following segment that has no payloads of it.
    pub(super) fn without_payloads(&self) -> Self {
        let summary = self.summary;
        let first_offset = self.summary.next_offset;
        Self { summary, first_offset, byte_range: 0..0, chunk_count: 0, retained_wal_bytes: 0 }
    }

    /// Returns the byte position of the chunk rows. A log with fewer than two chunks has none.
    fn chunk_rows_pos(&self) -> Option<u64> {
        let rows_bytes = u64::from(self.chunk_count) * CHUNK_ROW_BYTES as u64;
        (self.chunk_count > 1).then(|| self.byte_range.end.saturating_sub(rows_bytes))
    }

    /// Estimates the logical size of the payloads, including those that are stored here only as
    /// references to data objects.
    pub(crate) fn estimated_payload_bytes(&self) -> u64 {
        let LogSummary { start_offset, start_bytes, next_offset, end_bytes, .. } = self.summary;
        let offsets = next_offset - self.first_offset.max(start_offset);
        let scaled_bytes = u128::from(end_bytes - start_bytes) * u128::from(offsets);
        let bytes = scaled_bytes / u128::from((next_offset - start_offset).max(1));
        u64::try_from(bytes).unwrap_or(0).max(self.byte_range.end - self.byte_range.start)
    }

    /// Returns the stored size of the payloads, including those in the retained WAL segment.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.byte_range.end - self.byte_range.start + self.retained_wal_bytes
    }

    /// Estimates the stored size of payloads with this logical size. It is far less for references.
    pub(crate) fn scale_to_stored_bytes(&self, payload_bytes: u64) -> u64 {
        let ratio = self.estimated_payload_bytes() / self.size_bytes().max(1);
        payload_bytes / ratio.max(1)
    }

    /// Estimates the size of the payloads before `offset`.
    pub(crate) fn bytes_before(&self, offset: Offset) -> u64 {
        let offsets = self.summary.next_offset - self.first_offset;
        let before = offset.clamp(self.first_offset, self.summary.next_offset) - self.first_offset;
        let bytes = u128::from(self.size_bytes()) * u128::from(before);
        u64::try_from(bytes / u128::from(offsets.max(1))).unwrap_or(0)
    }
}
