//! Writes a sorted segment one slice at a time, and verifies it by reading it back before it goes
//! live.
//!
//! Logs are written in slot order, each with its chunks, followed by the state items. Output is
//! buffered until [`SegmentWriter::flush`], which lets the caller spread the I/O over time.

use std::io;

use super::format::{
    ChunkRow, IndexEntry, LogRow, PreviousRow, SLOTS_PER_BLOCK, SortedHeader, SortedTrailer,
    TRAILER_BYTES, block_crc, put_chunk, put_row,
};
use crate::chunk::{Chunk, WalLocation};
use crate::files::names::{TEMP_SUFFIX, sorted_segment_name};
use crate::files::{File, FileSystem};
use crate::predecessor::JournalEnd;
use crate::state::State;
use crate::state::log::LogSummary;

/// The size at which a state block ends. Its last item may extend beyond that.
const STATE_BLOCK_BYTES: usize = 32 * 1024;

/// The read size for verification. It is small enough that the data stays in the CPU cache until it
/// is checksummed.
const VERIFY_READ_BYTES: usize = 64 * 1024;

/// A writer of a sorted segment, to a file or to memory.
#[derive(Debug)]
pub(crate) struct SegmentWriter<T> {
    file: T,
    pub(crate) header: SortedHeader,
    pub(crate) generation: u32,
    /// The number of bytes written to the file so far. `body_crc` covers them.
    written_bytes: u64,
    body_crc: crc32fast::Hasher,
    buffer: Vec<u8>,
    /// The log between `begin_log` and `end_log`.
    log: Option<OpenLog>,
    block: OpenRowBlock,
    index: Vec<u8>,
    payload_section_bytes: u64,
    max_payload_bytes: u32,
    /// The start of the state section, once the log section has ended. Invariant: no log is written
    /// after that, and no state item before.
    state_pos: Option<u64>,
    state_block: Vec<u8>,
}

/// The log whose chunks are being written.
#[derive(Debug)]
struct OpenLog {
    slot: u32,
    name: Box<str>,
    summary: LogSummary,
    offset_count: u64,
    start_pos: u64,
    chunk_count: u32,
    retained_wal_bytes: u64,
    max_time_ms: u64,
    chunk_rows: Vec<u8>,
}

/// The rows of the current block.
#[derive(Debug, Default)]
struct OpenRowBlock {
    number: u32,
    rows: Vec<u8>,
    previous: Option<PreviousRow>,
}

/// The segment-wide values that go into the trailer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentTotals {
    pub(crate) end_position: u64,
    pub(crate) newest_time_ms: u64,
    pub(crate) next_log_id: u64,
    pub(crate) last_version: u64,
    pub(crate) slot_count: u32,
    pub(crate) last_checksum: u32,
    pub(crate) is_incomplete: bool,
}

impl SegmentTotals {
    #[expect(clippy::cast_possible_truncation, reason = "2^32 slots do not fit in memory")]
    pub(crate) fn new(state: &State, end: JournalEnd) -> Self {
        Self {
            end_position: end.position,
            newest_time_ms: state.time_ms,
            next_log_id: state.logs.next_id,
            last_version: state.last_version,
            slot_count: state.logs.slot_count() as u32,
            last_checksum: end.checksum,
            is_incomplete: false,
        }
    }
}

impl<T> SegmentWriter<T> {
    fn new(file: T, header: SortedHeader, generation: u32) -> Self {
        Self {
            file,
            header,
            generation,
            written_bytes: 0,
            body_crc: crc32fast::Hasher::new(),
            buffer: header.encode().to_vec(),
            log: None,
            block: OpenRowBlock::default(),
            index: Vec::new(),
            payload_section_bytes: 0,
            max_payload_bytes: 0,
            state_pos: None,
            state_block: Vec::new(),
        }
    }

    /// Returns the number of buffered bytes awaiting [`flush`](Self::flush).
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    fn current_pos(&self) -> u64 {
        self.written_bytes + self.buffer.len() as u64
    }

    /// Starts the next log, whose chunks follow. `offset_count` is the number of offsets that this
    /// segment's entries appended to it.
    pub(crate) fn begin_log(
        &mut self,
        slot: u32,
        name: &str,
        summary: LogSummary,
        offset_count: u64,
    ) {
        assert!(self.log.is_none(), "the previous log must be ended");
        assert!(self.state_pos.is_none(), "logs precede the state section");
        self.end_blocks_before(slot / SLOTS_PER_BLOCK);
        debug_assert!(self.block.previous.is_none_or(|previous| previous.slot < slot));
        self.log = Some(OpenLog {
            slot,
            name: name.into(),
            summary,
            offset_count,
            start_pos: self.current_pos(),
            chunk_count: 0,
            retained_wal_bytes: 0,
            max_time_ms: 0,
            chunk_rows: Vec::new(),
        });
    }

    /// Adds a chunk to the current log. If its payload is in a retained WAL segment, only the
    /// location is written.
    #[expect(clippy::cast_possible_truncation, reason = "a segment is smaller than 4 GiB")]
    pub(crate) fn push_chunk(&mut self, chunk: &Chunk, wal_location: Option<WalLocation>) {
        let retained_location = wal_location.filter(|_| self.header.retained_wal_bytes > 0);
        let pos = self.current_pos();
        let Some(log) = &mut self.log else { return };
        self.max_payload_bytes = self.max_payload_bytes.max(chunk.max_payload_bytes());
        let own_max_time_ms = chunk.max_time_ms();
        log.max_time_ms = log.max_time_ms.max(own_max_time_ms);
        log.chunk_count += 1;
        let row = ChunkRow {
            first_offset: chunk.first_offset(),
            pos: (pos - log.start_pos) as u32,
            max_time_ms: log.max_time_ms,
            own_max_time_ms,
        };
        row.encode(&self.header, log.summary.id, &mut log.chunk_rows);
        if retained_location.is_some() {
            log.retained_wal_bytes += u64::from(chunk.counts().bytes);
        }
        put_chunk(chunk, retained_location, &self.header, log.summary.id, &mut self.buffer);
    }

    /// Replaces what [`begin_log`](Self::begin_log) was told about the current log.
    pub(crate) fn update_log(&mut self, summary: LogSummary, offset_count: u64) {
        if let Some(log) = &mut self.log {
            log.summary = summary;
            log.offset_count = offset_count;
        }
    }

    /// Ends the current log, if there is one.
    pub(crate) fn end_log(&mut self) {
        let Some(log) = self.log.take() else { return };
        if log.chunk_count > 1 {
            self.buffer.extend_from_slice(&log.chunk_rows);
        }
        let payload_section_bytes = self.current_pos() - log.start_pos;
        let OpenLog { slot, name, summary, offset_count, chunk_count, retained_wal_bytes, .. } =
            log;
        self.payload_section_bytes += payload_section_bytes + retained_wal_bytes;
        let row = LogRow {
            slot,
            name: &name,
            summary,
            offset_count,
            payload_section_bytes,
            chunk_count,
            retained_wal_bytes,
        };
        let OpenRowBlock { rows, previous, .. } = &mut self.block;
        put_row(&row, *previous, &self.header, rows);
        *previous = Some(PreviousRow { slot, log_id: summary.id });
    }

    fn end_blocks_before(&mut self, block: u32) {
        while self.block.number < block {
            self.end_block();
        }
    }

    fn end_block(&mut self) {
        let OpenRowBlock { number, rows, .. } = std::mem::take(&mut self.block);
        let pos = self.current_pos();
        let crc = block_crc(&self.header, number, &rows);
        self.buffer.extend_from_slice(&crc.to_le_bytes());
        self.buffer.extend_from_slice(&rows);
        #[expect(
            clippy::cast_possible_truncation,
            reason = "64 rows of at most 64 KiB and 100 bytes"
        )]
        let size_bytes = (self.current_pos() - pos) as u32;
        IndexEntry { pos, size_bytes }.encode(&mut self.index);
        self.block.number = number + 1;
    }

    /// Ends the log section. `slot_count` includes free slots.
    pub(crate) fn end_log_section(&mut self, slot_count: u32) {
        assert!(self.log.is_none(), "the last log must be ended");
        self.end_blocks_before(slot_count.div_ceil(SLOTS_PER_BLOCK));
        self.state_pos = Some(self.current_pos());
    }

    /// Adds the item that `put` encodes to the state section. Returns whether that filled a block.
    pub(crate) fn push_state_item(&mut self, put: impl FnOnce(u64, &mut Vec<u8>)) -> bool {
        debug_assert!(self.state_pos.is_some(), "state items follow the log section");
        put(self.header.base_time_ms, &mut self.state_block);
        let is_full = self.state_block.len() >= STATE_BLOCK_BYTES;
        if is_full {
            self.end_state_block();
        }
        is_full
    }

    #[expect(clippy::cast_possible_truncation, reason = "32 KiB and an item of a few MiB")]
    fn end_state_block(&mut self) {
        let items = std::mem::take(&mut self.state_block);
        let crc = self.header.journal_id.checksum(&[self.header.first_position], &items);
        self.buffer.extend_from_slice(&(items.len() as u32).to_le_bytes());
        self.buffer.extend_from_slice(&crc.to_le_bytes());
        self.buffer.extend_from_slice(&items);
    }

    pub(crate) fn finish(&mut self, totals: SegmentTotals) -> SortedTrailer {
        if !self.state_block.is_empty() {
            self.end_state_block();
        }
        let index_pos = self.current_pos();
        self.buffer.append(&mut self.index);
        let mut body_crc = self.body_crc.clone();
        body_crc.update(&self.buffer);
        let SegmentTotals { end_position, newest_time_ms, next_log_id, last_version, .. } = totals;
        let trailer = SortedTrailer {
            end_position,
            size_bytes: self.current_pos() + TRAILER_BYTES as u64,
            newest_time_ms,
            state_pos: self.state_pos.unwrap_or(index_pos),
            index_pos,
            next_log_id,
            last_version,
            payload_section_bytes: self.payload_section_bytes,
            slot_count: totals.slot_count,
            last_checksum: totals.last_checksum,
            is_incomplete: totals.is_incomplete,
            max_payload_bytes: self.max_payload_bytes,
            body_crc: body_crc.finalize(),
            generation: self.generation,
        };
        self.buffer.extend_from_slice(&trailer.encode(&self.header));
        trailer
    }
}

impl SegmentWriter<()> {
    pub(crate) fn in_memory(header: SortedHeader, generation: u32) -> Self {
        Self::new((), header, generation)
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.buffer
    }

    /// Allocates memory for `size_bytes` of further output.
    pub(crate) fn reserve(&mut self, size_bytes: usize) {
        self.buffer.reserve(size_bytes);
    }

    /// Takes the bytes that were written since the last call.
    pub(crate) fn take_buffered(&mut self) -> Vec<u8> {
        self.body_crc.update(&self.buffer);
        self.written_bytes = self.current_pos();
        std::mem::take(&mut self.buffer)
    }
}

impl<T: File> SegmentWriter<T> {
    /// Creates the segment's file under a temporary name.
    ///
    /// # Errors
    /// Same as [`FileSystem::create`].
    pub(crate) fn create<F: FileSystem<File = T>>(
        files: &F,
        header: SortedHeader,
        generation: u32,
    ) -> io::Result<Self> {
        let name = temp_name(&header, generation);
        Ok(Self::new(files.create(&name, 0)?, header, generation))
    }

    /// Writes the buffered bytes and starts their writeback. Changes nothing if the disk is full.
    ///
    /// # Errors
    /// Returns any file system error.
    pub(crate) fn flush(&mut self) -> io::Result<usize> {
        let size_bytes = self.buffer.len();
        self.file.extend(self.current_pos())?;
        let written = self.file.write_at(self.written_bytes, &self.buffer);
        // The space is preallocated, so hide the error kind: this is not a recoverable full disk.
        written.and_then(|()| self.file.evict_from_cache()).map_err(io::Error::other)?;
        self.body_crc.update(&self.buffer);
        self.written_bytes = self.current_pos();
        self.buffer.clear();
        Ok(size_bytes)
    }

    /// Fsyncs the file and starts reading it back.
    ///
    /// # Errors
    /// Returns any file system error.
    pub(crate) fn start_verification(self) -> io::Result<ReadBackVerifier<T>> {
        assert!(self.buffer.is_empty(), "the whole file must be flushed before it is verified");
        // As in `flush`, an error here is not a recoverable full disk.
        self.file.sync().and_then(|()| self.file.evict_from_cache()).map_err(io::Error::other)?;
        Ok(ReadBackVerifier {
            file: self.file,
            size_bytes: self.written_bytes,
            expected_crc: self.body_crc.finalize(),
            read_bytes: 0,
            crc: crc32fast::Hasher::new(),
            buffer: vec![0; VERIFY_READ_BYTES].into(),
        })
    }
}

/// Returns the temporary name of an unfinished sorted segment.
pub(crate) fn temp_name(header: &SortedHeader, generation: u32) -> String {
    format!("{}{TEMP_SUFFIX}", sorted_segment_name(header.first_position, generation))
}

/// A verifier that reads a complete file back, to check that the disk holds what was written.
#[derive(Debug)]
pub(crate) struct ReadBackVerifier<T> {
    file: T,
    size_bytes: u64,
    expected_crc: u32,
    read_bytes: u64,
    crc: crc32fast::Hasher,
    buffer: Box<[u8]>,
}

impl<T: File> ReadBackVerifier<T> {
    /// Reads about `slice_bytes` more. Returns `true` once the whole file has been read and its
    /// checksum matches.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::InvalidData`] on a checksum mismatch, or any file system error.
    #[expect(clippy::cast_possible_truncation, reason = "at most the buffer's size")]
    pub(crate) fn verify_slice(&mut self, slice_bytes: usize) -> io::Result<bool> {
        let end = self.size_bytes.min(self.read_bytes + slice_bytes as u64);
        while self.read_bytes < end {
            let max_bytes = (end - self.read_bytes).min(self.buffer.len() as u64) as usize;
            let buffer = &mut self.buffer[..max_bytes];
            self.file.read_at(self.read_bytes, buffer)?;
            self.crc.update(buffer);
            self.read_bytes += max_bytes as u64;
        }
        if self.read_bytes < self.size_bytes {
            return Ok(false);
        }
        if self.crc.clone().finalize() != self.expected_crc {
            let reason = "checksum mismatch when reading the segment back from disk";
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        Ok(true)
    }
}
