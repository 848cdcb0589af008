//! Writes a sorted segment a slice at a time, and reads it back before it counts.
//!
//! Logs come in the order of their slots, each with its chunks, then the items of the state section. They are written
//! to the disk by [`SegmentWriter::flush`], so that nobody has to wait for all of it.

use std::io;

use super::format::{
    BLOCK_SLOTS, ChunkRow, Header, LogRow, TRAILER_BYTES, Trailer, block_crc, put_chunk,
    put_index_entry, put_row,
};
use crate::chunk::{Chunk, WalPlace};
use crate::files::names::{NEW_SUFFIX, sorted_name};
use crate::files::{File, Files};
use crate::state::log::LogSummary;

const STATE_BLOCK_BYTES: usize = 32 * 1024;

/// The size of a read when a file is read back, in bytes: small enough to stay in the processor's cache until it is
/// checked.
const READ_BYTES: usize = 64 * 1024;

/// A sorted segment that is being written, to a file or to memory.
#[derive(Debug)]
pub(crate) struct SegmentWriter<T> {
    file: T,
    header: Header,
    pub(crate) generation: u32,
    /// The size of the part that was written to the file, and its checksum.
    written_bytes: u64,
    body_crc: crc32fast::Hasher,
    buffer: Vec<u8>,
    log: Option<OpenLog>,
    block: OpenBlock,
    index: Vec<u8>,
    records_bytes: u64,
    state_at: Option<u64>,
    state_block: Vec<u8>,
}

/// The log whose chunks are being written.
#[derive(Debug)]
struct OpenLog {
    slot: u32,
    key: Box<str>,
    summary: LogSummary,
    offsets: u64,
    start_at: u64,
    chunks: u32,
    kept_bytes: u64,
    max_time_ms: u64,
    chunk_rows: Vec<u8>,
}

/// The rows of the current block.
#[derive(Debug, Default)]
struct OpenBlock {
    number: u32,
    rows: Vec<u8>,
    /// The slot and the id of the last row.
    previous: Option<(u32, u64)>,
}

/// The numbers of a whole segment that go into its trailer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentTotals {
    pub(crate) end_position: u64,
    pub(crate) newest_time_ms: u64,
    pub(crate) next_log_id: u64,
    pub(crate) last_version: u64,
    pub(crate) slots: u32,
}

impl<T> SegmentWriter<T> {
    fn to(file: T, header: Header, generation: u32) -> Self {
        Self {
            file,
            header,
            generation,
            written_bytes: 0,
            body_crc: crc32fast::Hasher::new(),
            buffer: header.write().to_vec(),
            log: None,
            block: OpenBlock::default(),
            index: Vec::new(),
            records_bytes: 0,
            state_at: None,
            state_block: Vec::new(),
        }
    }

    /// The size of the bytes that wait for [`flush`](Self::flush).
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.buffer.len()
    }

    fn at(&self) -> u64 {
        self.written_bytes + self.buffer.len() as u64
    }

    /// Begins the next log, whose chunks follow. `offsets` is the number of offsets that the entries of this segment
    /// appended.
    pub(crate) fn begin_log(&mut self, slot: u32, key: &str, summary: LogSummary, offsets: u64) {
        self.end_blocks_before(slot / BLOCK_SLOTS);
        debug_assert!(self.block.previous.is_none_or(|(last, _)| last < slot));
        self.log = Some(OpenLog {
            slot,
            key: key.into(),
            summary,
            offsets,
            start_at: self.at(),
            chunks: 0,
            kept_bytes: 0,
            max_time_ms: 0,
            chunk_rows: Vec::new(),
        });
    }

    /// Adds a chunk of the log. Its record stays in the write-ahead log, if it lies in a segment that is kept.
    #[expect(clippy::cast_possible_truncation, reason = "a segment has at most 1 GiB of records")]
    pub(crate) fn push_chunk(&mut self, chunk: &Chunk, wal_at: Option<WalPlace>) {
        let kept_at = wal_at.filter(|_| self.header.kept_bytes > 0);
        let at = self.at();
        let Some(log) = &mut self.log else { return };
        log.max_time_ms = log.max_time_ms.max(chunk.max_time_ms());
        log.chunks += 1;
        ChunkRow {
            first_offset: chunk.first_offset(),
            at: (at - log.start_at) as u32,
            max_time_ms: log.max_time_ms,
        }
        .put(&self.header, log.summary.id, &mut log.chunk_rows);
        if kept_at.is_some() {
            log.kept_bytes += u64::from(chunk.counts().bytes);
        }
        put_chunk(chunk, kept_at, &self.header, log.summary.id, &mut self.buffer);
    }

    /// Ends the current log, if there is one.
    pub(crate) fn end_log(&mut self) {
        let Some(log) = self.log.take() else { return };
        if log.chunks > 1 {
            self.buffer.extend_from_slice(&log.chunk_rows);
        }
        let records_bytes = self.at() - log.start_at;
        let OpenLog { slot, key, summary, offsets, chunks, kept_bytes, .. } = log;
        self.records_bytes += records_bytes + kept_bytes;
        let row = LogRow { slot, key: &key, summary, offsets, records_bytes, chunks, kept_bytes };
        let OpenBlock { rows, previous, .. } = &mut self.block;
        put_row(&row, *previous, &self.header, rows);
        *previous = Some((slot, summary.id));
    }

    fn end_blocks_before(&mut self, block: u32) {
        while self.block.number < block {
            self.end_block();
        }
    }

    fn end_block(&mut self) {
        let OpenBlock { number, rows, .. } = std::mem::take(&mut self.block);
        let at = self.at();
        let crc = block_crc(&self.header, number, &rows);
        self.buffer.extend_from_slice(&crc.to_le_bytes());
        self.buffer.extend_from_slice(&rows);
        #[expect(
            clippy::cast_possible_truncation,
            reason = "64 rows of at most 64 KiB and 100 bytes"
        )]
        put_index_entry(at, (self.at() - at) as u32, &mut self.index);
        self.block.number = number + 1;
    }

    /// Ends the logs. `slots` is the number of all slots.
    pub(crate) fn end_logs(&mut self, slots: u32) {
        self.end_blocks_before(slots.div_ceil(BLOCK_SLOTS));
        self.state_at = Some(self.at());
    }

    /// Adds an item to the state section, which `put` appends. Returns whether a block is full.
    pub(crate) fn push_item(&mut self, put: impl FnOnce(u64, &mut Vec<u8>)) -> bool {
        put(self.header.base_time_ms, &mut self.state_block);
        let is_full = self.state_block.len() >= STATE_BLOCK_BYTES;
        if is_full {
            self.end_state_block();
        }
        is_full
    }

    #[expect(clippy::cast_possible_truncation, reason = "32 KiB and an item of at most 1 MiB")]
    fn end_state_block(&mut self) {
        let items = std::mem::take(&mut self.state_block);
        let crc = self.header.identity.checksum(&[self.header.first_position], &items);
        self.buffer.extend_from_slice(&(items.len() as u32).to_le_bytes());
        self.buffer.extend_from_slice(&crc.to_le_bytes());
        self.buffer.extend_from_slice(&items);
    }

    pub(crate) fn finish(&mut self, totals: SegmentTotals) -> Trailer {
        if !self.state_block.is_empty() {
            self.end_state_block();
        }
        let index_at = self.at();
        self.buffer.append(&mut self.index);
        let mut body_crc = self.body_crc.clone();
        body_crc.update(&self.buffer);
        let SegmentTotals { end_position, newest_time_ms, next_log_id, last_version, slots } =
            totals;
        let trailer = Trailer {
            end_position,
            size_bytes: self.at() + TRAILER_BYTES as u64,
            newest_time_ms,
            state_at: self.state_at.unwrap_or(index_at),
            index_at,
            next_log_id,
            last_version,
            records_bytes: self.records_bytes,
            slots,
            body_crc: body_crc.finalize(),
            generation: self.generation,
        };
        self.buffer.extend_from_slice(&trailer.write(&self.header));
        trailer
    }
}

impl SegmentWriter<()> {
    pub(crate) fn in_memory(header: Header, generation: u32) -> Self {
        Self::to((), header, generation)
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.buffer
    }

    /// Takes the bytes that were written since the last call.
    pub(crate) fn take(&mut self) -> Vec<u8> {
        self.body_crc.update(&self.buffer);
        self.written_bytes = self.at();
        std::mem::take(&mut self.buffer)
    }
}

impl<T: File> SegmentWriter<T> {
    /// Begins a file, under the name of an unfinished one.
    ///
    /// # Errors
    /// The errors of [`Files::create`].
    pub(crate) fn begin<F: Files<File = T>>(
        files: &F,
        header: Header,
        generation: u32,
    ) -> io::Result<Self> {
        let name = new_name(&header, generation);
        Ok(Self::to(files.create(&name, 0)?, header, generation))
    }

    /// Writes the bytes that wait, which the system then brings to the disk. If there is no room for them, nothing has
    /// changed.
    ///
    /// # Errors
    /// Errors of the file system.
    pub(crate) fn flush(&mut self) -> io::Result<usize> {
        let size_bytes = self.buffer.len();
        self.file.extend(self.at())?;
        let written = self.file.write_at(self.written_bytes, &self.buffer);
        // No error here is a lack of room, since that was reserved.
        written.and_then(|()| self.file.forget_cached()).map_err(io::Error::other)?;
        self.body_crc.update(&self.buffer);
        self.written_bytes = self.at();
        self.buffer.clear();
        Ok(size_bytes)
    }

    /// Syncs the whole file, and begins to read it back.
    ///
    /// # Errors
    /// Errors of the file system.
    pub(crate) fn check(self) -> io::Result<ReadBack<T>> {
        debug_assert!(self.buffer.is_empty());
        // No error here is a lack of room, either.
        self.file.sync().and_then(|()| self.file.forget_cached()).map_err(io::Error::other)?;
        Ok(ReadBack {
            file: self.file,
            size_bytes: self.written_bytes,
            expected: self.body_crc.finalize(),
            read_bytes: 0,
            crc: crc32fast::Hasher::new(),
            buffer: vec![0; READ_BYTES].into(),
        })
    }
}

/// The name of a file that is not finished.
pub(crate) fn new_name(header: &Header, generation: u32) -> String {
    format!("{}{NEW_SUFFIX}", sorted_name(header.first_position, generation))
}

/// A whole file that is being read back, to see whether the disk has what was written.
#[derive(Debug)]
pub(crate) struct ReadBack<T> {
    file: T,
    size_bytes: u64,
    expected: u32,
    read_bytes: u64,
    crc: crc32fast::Hasher,
    buffer: Box<[u8]>,
}

impl<T: File> ReadBack<T> {
    /// Reads about `slice_bytes` more. Returns whether all was read, and is right.
    ///
    /// # Errors
    /// Errors of the file system. [`io::ErrorKind::InvalidData`] if the bytes are not those that were written.
    #[expect(clippy::cast_possible_truncation, reason = "at most the buffer's size")]
    pub(crate) fn read_slice(&mut self, slice_bytes: usize) -> io::Result<bool> {
        let end = self.size_bytes.min(self.read_bytes + slice_bytes as u64);
        while self.read_bytes < end {
            let most_bytes = (end - self.read_bytes).min(self.buffer.len() as u64) as usize;
            let buffer = &mut self.buffer[..most_bytes];
            self.file.read_at(self.read_bytes, buffer)?;
            self.crc.update(buffer);
            self.read_bytes += most_bytes as u64;
        }
        if self.read_bytes < self.size_bytes {
            return Ok(false);
        }
        if self.crc.clone().finalize() != self.expected {
            let reason = "the disk does not hold what was written to it";
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        Ok(true)
    }
}
