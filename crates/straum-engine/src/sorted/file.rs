//! Reads a sorted segment where it is. It never reads all of it, and checks all that it reads.

use std::io;
use std::iter;
use std::ops::Range;
use std::sync::Arc;

use super::format::{
    BLOCK_SLOTS, CHUNK_ROW_BYTES, ChunkRow, HEADER_BYTES, Header, INDEX_ENTRY_BYTES, LogRow,
    LogRows, StoredChunk, TRAILER_BYTES, Trailer, WalChunk, block_crc, read_chunk,
    read_index_entry,
};
use super::kept::KeptRecords;
use super::state_items::restore_items;
use crate::chunk::Chunk;
use crate::chunk::threshold::{FoundRecord, Threshold};
use crate::errors::ReadError;
use crate::files::header::HeaderError;
use crate::files::names::{segment_name, sorted_name};
use crate::files::open_error::OpenError;
use crate::files::{File, Files, Folder, ReadFile};
use crate::offset::Offset;
use crate::read::located::StoredRecord;
use crate::state::State;
use crate::state::log::LogSummary;

/// The size of a read when a whole file is checked, in bytes.
const CHECK_BYTES: u64 = 1024 * 1024;

/// The largest number of chunks that are read at once.
const MOST_CHUNKS: u32 = 128;

/// A sorted segment: its header and its trailer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SortedSegment {
    pub(crate) header: Header,
    pub(crate) trailer: Trailer,
}

impl SortedSegment {
    pub(crate) fn name(&self) -> String {
        sorted_name(self.header.first_position, self.trailer.generation)
    }

    /// The name of the write-ahead log's segment in which its large records stay, if there is one.
    pub(super) fn kept_name(&self) -> Option<String> {
        (self.header.kept_bytes > 0).then(|| segment_name(self.header.first_position))
    }

    /// Whether a start from another segment needs the producers of this one. A rewritten one has none.
    pub(crate) fn is_base_of(&self, other: &Self) -> bool {
        other.header.base == Some(self.header.first_position) && self.trailer.generation == 0
    }

    /// The names of its files, in the order in which they may be removed.
    pub(crate) fn names(&self) -> impl Iterator<Item = String> {
        iter::once(self.name()).chain(self.kept_name())
    }

    /// The least size of its records, wherever they are, removed ones included, in bytes.
    pub(crate) fn records_bytes(&self) -> u64 {
        self.trailer.records_bytes.max(self.header.kept_bytes.into())
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.trailer.size_bytes + u64::from(self.header.kept_bytes)
    }

    pub(crate) fn open<F: Folder>(
        self: &Arc<Self>,
        files: &F,
    ) -> Result<SegmentReader<F::File>, ReadError> {
        self.open_with(files, KeptRecords::open(files, self, &Arc::default())?)
    }

    /// Opens it for reading all but large records.
    pub(crate) fn open_rows<F: Folder>(
        &self,
        files: &F,
    ) -> Result<SegmentReader<F::File>, ReadError> {
        self.open_with(files, None)
    }

    /// Opens it, with its large records.
    pub(super) fn open_with<F: Folder>(
        &self,
        files: &F,
        kept: Option<Arc<KeptRecords<F::File>>>,
    ) -> Result<SegmentReader<F::File>, ReadError> {
        Ok(SegmentReader { sorted: *self, file: NamedFile::open(files, self.name())?, kept })
    }

    /// Reads the header and the trailer of a file, and checks its name and its size by them.
    pub(crate) fn read(files: &impl Files, name: &str) -> Result<Self, OpenError> {
        let file = files.open(name).map_err(OpenError::at(name))?;
        let file_bytes = file.size_bytes().map_err(OpenError::at(name))?;
        Self::read_from(&file, file_bytes, name)
    }

    /// Reads the header and the trailer of an open file, like [`read`](Self::read).
    pub(crate) fn read_from(
        file: &impl ReadFile,
        file_bytes: u64,
        name: &str,
    ) -> Result<Self, OpenError> {
        let damaged = |byte| OpenError::Damaged { file: name.into(), byte };
        if file_bytes < (HEADER_BYTES + TRAILER_BYTES) as u64 {
            return Err(damaged(file_bytes));
        }
        let mut bytes = [0; HEADER_BYTES];
        file.read_at(0, &mut bytes).map_err(OpenError::at(name))?;
        let header = match Header::read(&bytes) {
            Ok(header) => header,
            Err(HeaderError::Version(version)) => {
                return Err(OpenError::Version { file: name.into(), version });
            }
            Err(HeaderError::Damaged) => return Err(damaged(0)),
        };
        let trailer_at = file_bytes - TRAILER_BYTES as u64;
        let mut bytes = [0; TRAILER_BYTES];
        file.read_at(trailer_at, &mut bytes).map_err(OpenError::at(name))?;
        let trailer = Trailer::read(&bytes, &header).ok_or_else(|| damaged(trailer_at))?;
        let sorted = Self { header, trailer };
        match sorted.name() {
            own if own != name => Err(damaged(0)),
            _ if trailer.size_bytes != file_bytes => Err(damaged(trailer_at)),
            _ => Ok(sorted),
        }
    }
}

/// A log in a sorted segment, with the place of its records.
#[derive(Clone, Debug)]
pub(crate) struct LogInSegment {
    pub(crate) summary: LogSummary,
    /// The log's next offset before this segment.
    pub(crate) first_offset: Offset,
    pub(crate) records: Range<u64>,
    pub(crate) chunks: u32,
    /// The size of its records that stay in the write-ahead log.
    kept_bytes: u64,
}

/// A sorted segment that is open for reading.
#[derive(Debug)]
pub(crate) struct SegmentReader<T> {
    pub(crate) sorted: SortedSegment,
    file: NamedFile<T>,
    /// Its large records, if it has any.
    kept: Option<Arc<KeptRecords<T>>>,
}

#[derive(Debug)]
pub(super) struct NamedFile<T> {
    name: String,
    file: T,
}

impl<T: ReadFile> NamedFile<T> {
    pub(super) fn open(files: &impl Folder<File = T>, name: String) -> Result<Self, ReadError> {
        match files.open(&name) {
            Ok(file) => Ok(Self { name, file }),
            Err(error) => Err(ReadError::Io { file: name, error }),
        }
    }

    pub(super) fn fill(&self, at: u64, bytes: &mut [u8]) -> Result<(), ReadError> {
        self.file.read_at(at, bytes).map_err(|error| self.io(error))
    }

    /// Like [`fill`](Self::fill), but returns false if the disk would have to be waited for.
    pub(super) fn fill_from_cache(&self, at: u64, bytes: &mut [u8]) -> Result<bool, ReadError> {
        self.file.read_cached_at(at, bytes).map_err(|error| self.io(error))
    }

    pub(super) fn prefetch(&self, place: Range<u64>) {
        self.file.prefetch(place);
    }

    fn append(&self, at: u64, size_bytes: usize, bytes: &mut Vec<u8>) -> Result<(), ReadError> {
        self.file.append_at(at, size_bytes, bytes).map_err(|error| self.io(error))
    }

    pub(super) fn io(&self, error: io::Error) -> ReadError {
        ReadError::Io { file: self.name.clone(), error }
    }

    pub(super) fn damaged(&self, byte: u64) -> ReadError {
        ReadError::Damaged { file: self.name.clone(), byte }
    }
}

#[derive(Debug)]
pub(crate) struct RowBlock {
    number: u32,
    at: u64,
    bytes: Vec<u8>,
}

impl<T: ReadFile> SegmentReader<T> {
    /// Reads a block of rows. None if there is no such block.
    pub(crate) fn block(&self, number: u32) -> Result<Option<RowBlock>, ReadError> {
        let SortedSegment { header, trailer } = &self.sorted;
        if number >= trailer.blocks() {
            return Ok(None);
        }
        let entry_at = trailer.index_at + u64::from(number) * INDEX_ENTRY_BYTES as u64;
        let mut entry = [0; INDEX_ENTRY_BYTES];
        self.fill(entry_at, &mut entry)?;
        let (at, size_bytes) = read_index_entry(&entry).ok_or_else(|| self.damaged(entry_at))?;
        if size_bytes < 4 || at.saturating_add(size_bytes.into()) > trailer.state_at {
            return Err(self.damaged(entry_at));
        }
        let mut bytes = self.read(at..at + u64::from(size_bytes))?;
        let rows = bytes.split_off(4);
        if bytes != block_crc(header, number, &rows).to_le_bytes() {
            return Err(self.damaged(at));
        }
        Ok(Some(RowBlock { number, at, bytes: rows }))
    }

    /// The rows of a block: the key, the slot and the records of each log.
    pub(crate) fn rows(
        &self,
        block: &RowBlock,
    ) -> Result<Vec<(String, u32, LogInSegment)>, ReadError> {
        let broken = || self.damaged(block.at);
        let rows: Vec<LogRow<'_>> = LogRows::new(block.number, &block.bytes, self.sorted.header)
            .collect::<Option<_>>()
            .ok_or_else(broken)?;
        let all_bytes: u64 = rows.iter().map(|row| row.records_bytes).sum();
        let mut at = block.at.checked_sub(all_bytes).ok_or_else(broken)?;
        let located = |row: LogRow<'_>| {
            let records = at..at + row.records_bytes;
            at = records.end;
            (row.key.to_owned(), row.slot, LogInSegment::of(&row, records))
        };
        Ok(rows.into_iter().map(located).collect())
    }

    /// Finds a log. None if it began to exist later.
    pub(crate) fn find(&self, slot: u32, id: u64) -> Result<Option<LogInSegment>, ReadError> {
        let Some(block) = self.block(slot / BLOCK_SLOTS)? else { return Ok(None) };
        let mut found = None;
        let mut behind_bytes = 0;
        for row in LogRows::new(block.number, &block.bytes, self.sorted.header) {
            let row = row.ok_or_else(|| self.damaged(block.at))?;
            behind_bytes += row.records_bytes;
            if row.slot == slot && row.summary.id == id {
                behind_bytes = 0;
                found = Some(row);
            }
        }
        let Some(row) = found else { return Ok(None) };
        let end = block.at.checked_sub(behind_bytes);
        let start = end.and_then(|end| end.checked_sub(row.records_bytes));
        let records = start.zip(end).ok_or_else(|| self.damaged(block.at))?;
        Ok(Some(LogInSegment::of(&row, records.0..records.1)))
    }

    /// The chunks of a log, from the one that holds an offset on, or from the first after it. They have about
    /// `most_bytes`, and there is at least one, if the log has one.
    pub(crate) fn chunks(
        &self,
        log: &LogInSegment,
        from: Offset,
        most_bytes: u64,
    ) -> Result<Vec<Chunk>, ReadError> {
        let stored = self.stored_chunks(log, from, most_bytes)?.into_iter();
        stored.map(|chunk| self.in_memory(chunk)).collect()
    }

    /// The chunk, with its record if that is in the write-ahead log's segment.
    pub(crate) fn in_memory(&self, chunk: StoredChunk) -> Result<Chunk, ReadError> {
        match chunk {
            StoredChunk::Here(chunk) => Ok(chunk),
            StoredChunk::InWal(record) => self.stored(&record)?.chunk(),
        }
    }

    /// Like [`chunks`](Self::chunks), but leaves large records where they are.
    pub(crate) fn stored_chunks(
        &self,
        log: &LogInSegment,
        from: Offset,
        most_bytes: u64,
    ) -> Result<Vec<StoredChunk>, ReadError> {
        let places = self.chunk_places(log, from, most_bytes)?;
        let (Some(first), Some(last)) = (places.first(), places.last()) else {
            return Ok(Vec::new());
        };
        let bytes = self.read(first.start..last.end)?;
        let (mut chunks, mut read_bytes) = (Vec::new(), 0);
        for place in &places {
            let of = |at: u64| usize::try_from(at.checked_sub(first.start)?).ok();
            let bytes = || bytes.get(of(place.start)?..of(place.end)?);
            let stored =
                bytes().and_then(|bytes| read_chunk(bytes, &self.sorted.header, log.summary.id));
            let chunk = stored.ok_or_else(|| self.damaged(place.start))?;
            read_bytes += u64::from(chunk.record_bytes());
            chunks.push(chunk);
            if read_bytes >= most_bytes {
                break;
            }
        }
        Ok(chunks)
    }

    /// The record of a chunk that is in the write-ahead log's segment.
    pub(crate) fn stored(&self, chunk: &WalChunk) -> Result<StoredRecord, ReadError> {
        let Some(kept) = &self.kept else { return Err(self.damaged(0)) };
        let WalChunk { first_offset, start_bytes, time_ms, count, at, record_bytes, crc } = *chunk;
        Ok(StoredRecord {
            first_offset,
            start_bytes,
            time_ms,
            count,
            size_bytes: record_bytes,
            at,
            crc,
            file: Arc::clone(kept) as _,
        })
    }

    /// The places of the chunks that [`chunks`](Self::chunks) reads, [`MOST_CHUNKS`] at most.
    fn chunk_places(
        &self,
        log: &LogInSegment,
        from: Offset,
        most_bytes: u64,
    ) -> Result<Vec<Range<u64>>, ReadError> {
        let Some(rows_at) = log.chunk_rows_at() else {
            let has_it = log.chunks == 1 && from < log.summary.next_offset;
            return Ok(if has_it { vec![log.records.clone()] } else { Vec::new() });
        };
        let first = self.search_chunk(log, rows_at, from)?;
        let end = log.chunks.min(first + MOST_CHUNKS);
        let mut starts = self.chunk_rows(log, rows_at, first..log.chunks.min(end + 1))?;
        if end == log.chunks {
            starts.push(ChunkPlace { at: rows_at, ..ChunkPlace::default() });
        }
        let start = starts.first().map_or(0, |first| first.at);
        let places = starts.windows(2).map(|pair| pair[0].at..pair[1].at);
        Ok(places
            .take_while(|place| place.start == start || place.start - start < most_bytes)
            .collect())
    }

    /// The number of the last chunk that begins at or before an offset. The first one if none does.
    fn search_chunk(
        &self,
        log: &LogInSegment,
        rows_at: u64,
        from: Offset,
    ) -> Result<u32, ReadError> {
        if from <= log.first_offset {
            return Ok(0);
        }
        let begins = |number| Ok(self.chunk_row(log, rows_at, number)?.first_offset <= from);
        Ok(first_without(log.chunks, begins)?.saturating_sub(1))
    }

    /// The first record of a log that reaches the threshold, from an offset on.
    pub(crate) fn search(
        &self,
        log: &LogInSegment,
        from: Offset,
        threshold: Threshold,
    ) -> Result<Option<FoundRecord>, ReadError> {
        let mut from = from.max(log.first_offset);
        if let Some(rows_at) = log.chunk_rows_at() {
            let row = |number| self.chunk_row(log, rows_at, number);
            let is_before = |number| match threshold {
                Threshold::Time(time_ms) => Ok(row(number)?.max_time_ms < time_ms),
                Threshold::BytesThrough(bytes) => {
                    let chunk = self.chunk_at(log, row(number)?.first_offset)?;
                    Ok(chunk.is_some_and(|chunk| chunk.log_bytes().end <= bytes))
                }
            };
            match first_without(log.chunks, is_before)? {
                none if none == log.chunks => return Ok(None),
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
        }
        Ok(None)
    }

    /// The chunk that holds an offset of a log, or the first one after it.
    fn chunk_at(&self, log: &LogInSegment, offset: Offset) -> Result<Option<Chunk>, ReadError> {
        if offset >= log.summary.next_offset {
            return Ok(None);
        }
        Ok(self.chunks(log, offset, 1)?.pop())
    }

    fn chunk_row(
        &self,
        log: &LogInSegment,
        rows_at: u64,
        number: u32,
    ) -> Result<ChunkPlace, ReadError> {
        let mut rows = self.chunk_rows(log, rows_at, number..number + 1)?;
        rows.pop().ok_or_else(|| self.damaged(rows_at))
    }

    fn chunk_rows(
        &self,
        log: &LogInSegment,
        rows_at: u64,
        numbers: Range<u32>,
    ) -> Result<Vec<ChunkPlace>, ReadError> {
        let at = |number| rows_at + u64::from(number) * CHUNK_ROW_BYTES as u64;
        let bytes = self.read(at(numbers.start)..at(numbers.end))?;
        let place = |bytes| {
            let row = ChunkRow::read(bytes, &self.sorted.header, log.summary.id)?;
            let ChunkRow { first_offset, max_time_ms, .. } = row;
            let at = log.records.start + u64::from(row.at);
            (at < rows_at).then_some(ChunkPlace { first_offset, max_time_ms, at })
        };
        let places = bytes.as_chunks().0.iter().map(place).collect::<Option<_>>();
        places.ok_or_else(|| self.damaged(at(numbers.start)))
    }

    /// Restores the state at the end of this segment into an empty state.
    pub(crate) fn restore(&self, state: &mut State) -> Result<(), ReadError> {
        let SortedSegment { header, trailer } = &self.sorted;
        for number in 0..trailer.blocks() {
            let Some(block) = self.block(number)? else { break };
            for row in LogRows::new(number, &block.bytes, *header) {
                let row = row.filter(|row| {
                    let is_known = row.summary.id < trailer.next_log_id && row.slot < trailer.slots;
                    is_known && state.logs.restore(row.slot, row.key, row.summary)
                });
                row.ok_or_else(|| self.damaged(block.at))?;
            }
        }
        state.logs.restored(trailer.next_log_id);
        state.last_version = trailer.last_version;
        state.set_time(trailer.newest_time_ms);
        self.restore_items(state)?;
        state.transactions_restored();
        state.topics_restored();
        Ok(())
    }

    fn restore_items(&self, state: &mut State) -> Result<(), ReadError> {
        let SortedSegment { header, trailer } = &self.sorted;
        let mut at = trailer.state_at;
        while at < trailer.index_at {
            let mut head = [0; 8];
            self.fill(at, &mut head)?;
            let (length, crc) = head.split_at(4);
            let length = length.first_chunk().copied().map_or(0, u32::from_le_bytes);
            let end = (at + 8).saturating_add(length.into());
            if end > trailer.index_at {
                return Err(self.damaged(at));
            }
            let items = self.read(at + 8..end)?;
            let is_whole =
                crc == header.identity.checksum(&[header.first_position], &items).to_le_bytes();
            if !is_whole || restore_items(&items, header.base_time_ms, state).is_none() {
                return Err(self.damaged(at));
            }
            at = end;
        }
        Ok(())
    }

    /// Whether the file is as it was written, to the last byte.
    pub(crate) fn is_whole(&self) -> Result<bool, ReadError> {
        let body_end = self.sorted.trailer.size_bytes - TRAILER_BYTES as u64;
        let mut crc = crc32fast::Hasher::new();
        let mut at = 0;
        while at < body_end {
            let end = body_end.min(at + CHECK_BYTES);
            crc.update(&self.read(at..end)?);
            at = end;
        }
        Ok(crc.finalize() == self.sorted.trailer.body_crc)
    }

    /// Reads bytes of the file, which are not checked yet. Never reserves memory for more than there is.
    fn read(&self, place: Range<u64>) -> Result<Vec<u8>, ReadError> {
        let size_bytes =
            place.end.checked_sub(place.start).and_then(|size| usize::try_from(size).ok());
        let within = place.end <= self.sorted.trailer.size_bytes;
        let Some(size_bytes) = size_bytes.filter(|_| within) else {
            return Err(self.damaged(place.start));
        };
        let mut bytes = Vec::new();
        self.file.append(place.start, size_bytes, &mut bytes)?;
        Ok(bytes)
    }

    fn fill(&self, at: u64, bytes: &mut [u8]) -> Result<(), ReadError> {
        self.file.fill(at, bytes)
    }

    fn damaged(&self, byte: u64) -> ReadError {
        self.file.damaged(byte)
    }
}

/// The first number below `count` for which `is_so` is false. It must be true of all numbers before, and false of all
/// after.
fn first_without(
    count: u32,
    is_so: impl Fn(u32) -> Result<bool, ReadError>,
) -> Result<u32, ReadError> {
    let (mut low, mut high) = (0, count);
    while low < high {
        let middle = low.midpoint(high);
        if is_so(middle)? {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}

#[derive(Default)]
struct ChunkPlace {
    first_offset: Offset,
    /// The latest time of the records in it and in the chunks before it in the file, in milliseconds since 1970.
    max_time_ms: u64,
    at: u64,
}

impl LogInSegment {
    fn of(row: &LogRow<'_>, records: Range<u64>) -> Self {
        let first_offset = row.summary.next_offset.saturating_sub(row.offsets);
        let LogRow { summary, chunks, kept_bytes, .. } = *row;
        Self { summary, first_offset, records, chunks, kept_bytes }
    }

    /// The place of the rows of its chunks. None if it has one chunk or none, which needs no row.
    fn chunk_rows_at(&self) -> Option<u64> {
        let rows_bytes = u64::from(self.chunks) * CHUNK_ROW_BYTES as u64;
        (self.chunks > 1).then(|| self.records.end.saturating_sub(rows_bytes))
    }

    /// The approximate size of its records, in bytes. Some of them may lie in objects, and only their places here.
    pub(crate) fn record_bytes(&self) -> u64 {
        let LogSummary { start_offset, start_bytes, next_offset, end_bytes, .. } = self.summary;
        let offsets = next_offset - self.first_offset.max(start_offset);
        let left_bytes = u128::from(end_bytes - start_bytes) * u128::from(offsets);
        let bytes = left_bytes / u128::from((next_offset - start_offset).max(1));
        u64::try_from(bytes).unwrap_or(0).max(self.records.end - self.records.start)
    }

    /// The size of its records, wherever they are, in bytes.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.records.end - self.records.start + self.kept_bytes
    }

    /// The approximate size of the records before an offset, in bytes.
    pub(crate) fn bytes_before(&self, offset: Offset) -> u64 {
        let offsets = self.summary.next_offset - self.first_offset;
        let before = offset.clamp(self.first_offset, self.summary.next_offset) - self.first_offset;
        let bytes = u128::from(self.size_bytes()) * u128::from(before);
        u64::try_from(bytes / u128::from(offsets.max(1))).unwrap_or(0)
    }
}
