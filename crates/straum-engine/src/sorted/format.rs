//! The bytes of a sorted segment, as `docs/format.md` draws them.
//!
//! ```text
//! sorted segment = header  group*  state block*  index entry*  trailer
//! header         = magic (8) version (4) kept size (4) identity (16) first position (8) base time (8) base + 1 (8)
//!                  zero (4) crc (4)
//! group          = records of 64 slots, in order; then their row block
//! records        = chunk, or at least two chunks and a chunk row for each; nothing if there are none
//! chunk          = crc (4) first offset, offsets, records, bytes, start bytes: varints; base time: signed varint;
//!                  frame+, or 0 (1) place: varint, crc (4): a large record, kept in the write-ahead log
//! chunk row      = first offset (8) at (4) max time (8) crc (4)
//! row block      = crc (4) row*
//! row            = skipped slots: varint; id: signed varint; key; start offset, offsets left, offsets
//!                  here, start bytes, bytes left: varints; max time: signed varint; records size, chunks: varints;
//!                  only if a segment is kept, the size of the records there: varint
//! state block    = length (4) crc (4) item+
//! index entry    = row block at (8) row block size (4)
//! trailer        = 96 bytes, see `Trailer`
//! ```
//!
//! Numbers of a fixed width are little-endian. Signed varints of times are differences from the base time.

use crate::bytes::{ByteReader, put_bytes, put_difference, put_varint};
use crate::chunk::{Chunk, ChunkCounts, WalPlace};
use crate::command::MAX_RECORD_BYTES;
use crate::files::header::{HeaderError, SEGMENT_HEADER_BYTES, VERSION, checked_header};
use crate::identity::{IDENTITY_BYTES, Identity};
use crate::offset::{MAX_OFFSET, Offset, Position};
use crate::state::log::LogSummary;

const MAGIC: [u8; 8] = *b"STRAUMS\n";

pub(crate) const HEADER_BYTES: usize = SEGMENT_HEADER_BYTES;

pub(crate) const TRAILER_BYTES: usize = 96;

pub(crate) const CHUNK_ROW_BYTES: usize = 24;

pub(crate) const INDEX_ENTRY_BYTES: usize = 12;

/// The number of slots that have their rows in one block.
pub(crate) const BLOCK_SLOTS: u32 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) identity: Identity,
    /// The size of the write-ahead log's segment with the same first position, if it is kept because large records lie
    /// there; else 0. In bytes.
    pub(crate) kept_bytes: u32,
    /// The first position of an older sorted segment with all producers, if this one has only those that have changed since.
    pub(crate) base: Option<Position>,
    /// The position of the first entry whose records are here.
    pub(crate) first_position: Position,
    /// The time that others are differences from, in milliseconds since 1970.
    pub(crate) base_time_ms: u64,
}

impl Header {
    pub(crate) fn write(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&u32::from(VERSION).to_le_bytes());
        bytes[12..16].copy_from_slice(&self.kept_bytes.to_le_bytes());
        bytes[16..32].copy_from_slice(self.identity.bytes());
        bytes[32..40].copy_from_slice(&self.first_position.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.base_time_ms.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.base.map_or(0, |base| base + 1).to_le_bytes());
        let crc = crc32fast::hash(&bytes[..60]);
        bytes[60..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// # Errors
    /// [`HeaderError`].
    pub(crate) fn read(bytes: &[u8; HEADER_BYTES]) -> Result<Self, HeaderError> {
        let mut reader = checked_header(bytes, MAGIC)?;
        let mut header = || {
            Some(Self {
                kept_bytes: reader.u32()?,
                identity: Identity::new(reader.array::<IDENTITY_BYTES>()?),
                first_position: reader.u64()?,
                base_time_ms: reader.u64()?,
                base: reader.u64()?.checked_sub(1),
            })
        };
        header().ok_or(HeaderError::Damaged)
    }
}

/// The trailer of a sorted segment.
///
/// ```text
/// end position (8) file size (8) newest time (8) state at (8) index at (8) next log id (8) last version (8)
/// records size (8) slots (4) crc of all before the trailer (4) generation (4) zero (16) crc (4)
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Trailer {
    /// The position after the last entry whose records are here.
    pub(crate) end_position: Position,
    pub(crate) size_bytes: u64,
    /// The time of the last command, in milliseconds since 1970.
    pub(crate) newest_time_ms: u64,
    /// The place of the state blocks, in bytes from the beginning of the file.
    pub(crate) state_at: u64,
    /// The place of the index, behind the state blocks.
    pub(crate) index_at: u64,
    pub(crate) next_log_id: u64,
    pub(crate) last_version: u64,
    /// The size of the records of all logs, with their chunk rows, and with the records that stay in the write-ahead
    /// log.
    pub(crate) records_bytes: u64,
    /// The number of slots, free ones included.
    pub(crate) slots: u32,
    /// The checksum of everything before the trailer.
    pub(crate) body_crc: u32,
    /// The generation. Of two sorted segments with the same entries, the one with the higher generation counts.
    pub(crate) generation: u32,
}

impl Trailer {
    pub(crate) fn write(&self, header: &Header) -> [u8; TRAILER_BYTES] {
        let mut bytes = [0; TRAILER_BYTES];
        let numbers = [
            self.end_position,
            self.size_bytes,
            self.newest_time_ms,
            self.state_at,
            self.index_at,
            self.next_log_id,
            self.last_version,
            self.records_bytes,
        ];
        for (place, number) in bytes.chunks_exact_mut(8).zip(numbers) {
            place.copy_from_slice(&number.to_le_bytes());
        }
        bytes[64..68].copy_from_slice(&self.slots.to_le_bytes());
        bytes[68..72].copy_from_slice(&self.body_crc.to_le_bytes());
        bytes[72..76].copy_from_slice(&self.generation.to_le_bytes());
        let crc = header.identity.checksum(&[header.first_position], &bytes[..92]);
        bytes[92..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// None if the bytes are not the trailer of this file.
    pub(crate) fn read(bytes: &[u8; TRAILER_BYTES], header: &Header) -> Option<Self> {
        let crc = header.identity.checksum(&[header.first_position], &bytes[..92]);
        let mut reader = ByteReader(bytes);
        let trailer = Self {
            end_position: reader.u64()?,
            size_bytes: reader.u64()?,
            newest_time_ms: reader.u64()?,
            state_at: reader.u64()?,
            index_at: reader.u64()?,
            next_log_id: reader.u64()?,
            last_version: reader.u64()?,
            records_bytes: reader.u64()?,
            slots: reader.u32()?,
            body_crc: reader.u32()?,
            generation: reader.u32()?,
        };
        let index_bytes = u64::from(trailer.blocks()) * INDEX_ENTRY_BYTES as u64;
        let numbers = [
            trailer.end_position,
            trailer.size_bytes,
            trailer.next_log_id,
            trailer.last_version,
            trailer.records_bytes,
        ];
        let sane = header.first_position < trailer.end_position
            && numbers.iter().all(|number| *number < MAX_OFFSET)
            && trailer.generation < u32::MAX
            && trailer.state_at >= HEADER_BYTES as u64
            && trailer.state_at <= trailer.index_at
            && trailer.index_at.checked_add(index_bytes + TRAILER_BYTES as u64)
                == Some(trailer.size_bytes);
        (bytes[92..] == crc.to_le_bytes() && sane).then_some(trailer)
    }

    pub(crate) fn blocks(&self) -> u32 {
        self.slots.div_ceil(BLOCK_SLOTS)
    }
}

/// A log at the end of a sorted segment, with the size of its records here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogRow<'a> {
    pub(crate) slot: u32,
    pub(crate) key: &'a str,
    pub(crate) summary: LogSummary,
    /// The number of offsets that were appended by the entries of this segment, whether they are left or not.
    pub(crate) offsets: u64,
    /// The size of its records in the file, with their chunk rows.
    pub(crate) records_bytes: u64,
    pub(crate) chunks: u32,
    /// The size of its records that stay in the write-ahead log.
    pub(crate) kept_bytes: u64,
}

/// Appends a row to its block. `previous` are the slot and the id of the row before it.
pub(crate) fn put_row(
    row: &LogRow<'_>,
    previous: Option<(u32, u64)>,
    header: &Header,
    out: &mut Vec<u8>,
) {
    let (next_slot, previous_id) = match previous {
        Some((slot, id)) => (slot + 1, id),
        None => (row.slot - row.slot % BLOCK_SLOTS, 0),
    };
    let LogSummary { id, start_offset, start_bytes, next_offset, end_bytes, max_time_ms } =
        row.summary;
    put_varint((row.slot - next_slot).into(), out);
    put_difference(previous_id, id, out);
    put_bytes(row.key.as_bytes(), out);
    put_varint(start_offset, out);
    put_varint(next_offset - start_offset, out);
    put_varint(row.offsets, out);
    put_varint(start_bytes, out);
    put_varint(end_bytes - start_bytes, out);
    put_difference(header.base_time_ms, max_time_ms, out);
    put_varint(row.records_bytes, out);
    put_varint(row.chunks.into(), out);
    if header.kept_bytes > 0 {
        put_varint(row.kept_bytes, out);
    }
}

/// The rows of a block, in order. The last item is none if the block is damaged there.
#[derive(Debug)]
pub(crate) struct LogRows<'a> {
    reader: ByteReader<'a>,
    next_slot: u64,
    end_slot: u64,
    id: u64,
    header: Header,
    is_broken: bool,
}

impl<'a> LogRows<'a> {
    pub(crate) fn new(block: u32, rows: &'a [u8], header: Header) -> Self {
        let next_slot = u64::from(block) * u64::from(BLOCK_SLOTS);
        let end_slot = next_slot + u64::from(BLOCK_SLOTS);
        Self { reader: ByteReader(rows), next_slot, end_slot, id: 0, header, is_broken: false }
    }

    fn take(&mut self) -> Option<LogRow<'a>> {
        let reader = &mut self.reader;
        let slot =
            self.next_slot.checked_add(reader.varint()?).filter(|slot| *slot < self.end_slot)?;
        let id = reader.difference(self.id)?;
        let key = reader.text()?;
        let (start_offset, left_offsets) = (reader.varint()?, reader.varint()?);
        let offsets = reader.varint()?;
        let (start_bytes, bytes) = (reader.varint()?, reader.varint()?);
        let max_time_ms = reader.difference(self.header.base_time_ms)?;
        let (records_bytes, chunks) = (reader.varint()?, reader.varint32()?);
        let kept_bytes = if self.header.kept_bytes > 0 { reader.varint()? } else { 0 };
        let limited = |number: u64| (number <= MAX_OFFSET).then_some(number);
        let summary = LogSummary {
            id,
            start_offset,
            start_bytes,
            next_offset: limited(start_offset.checked_add(left_offsets)?)?,
            end_bytes: limited(start_bytes.checked_add(bytes)?)?,
            max_time_ms,
        };
        let index_bytes = if chunks > 1 { u64::from(chunks) * CHUNK_ROW_BYTES as u64 } else { 0 };
        if (records_bytes == 0) != (chunks == 0) || limited(records_bytes)? < index_bytes {
            return None;
        }
        if kept_bytes > self.header.kept_bytes.into() {
            return None;
        }
        if offsets > summary.next_offset {
            return None;
        }
        self.next_slot = slot + 1;
        self.id = id;
        let slot = u32::try_from(slot).ok()?;
        Some(LogRow { slot, key, summary, offsets, records_bytes, chunks, kept_bytes })
    }
}

impl<'a> Iterator for LogRows<'a> {
    type Item = Option<LogRow<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_broken || self.reader.is_empty() {
            return None;
        }
        let row = self.take();
        self.is_broken = row.is_none();
        Some(row)
    }
}

/// The checksum of a row block.
pub(crate) fn block_crc(header: &Header, block: u32, rows: &[u8]) -> u32 {
    header.identity.checksum(&[header.first_position, block.into()], rows)
}

/// Appends an entry of the index: the place and the size of a row block, in bytes.
pub(crate) fn put_index_entry(at: u64, size_bytes: u32, out: &mut Vec<u8>) {
    out.extend_from_slice(&at.to_le_bytes());
    out.extend_from_slice(&size_bytes.to_le_bytes());
}

pub(crate) fn read_index_entry(bytes: &[u8; INDEX_ENTRY_BYTES]) -> Option<(u64, u32)> {
    let mut reader = ByteReader(bytes);
    Some((reader.u64()?, reader.u32()?))
}

/// The place of a chunk among the records of its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkRow {
    pub(crate) first_offset: Offset,
    /// The place, in bytes from the beginning of the log's records in this file.
    pub(crate) at: u32,
    /// The latest time of the records in this chunk and those before it in this file, in milliseconds since 1970.
    pub(crate) max_time_ms: u64,
}

impl ChunkRow {
    pub(crate) fn put(&self, header: &Header, log_id: u64, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&self.first_offset.to_le_bytes());
        out.extend_from_slice(&self.at.to_le_bytes());
        out.extend_from_slice(&self.max_time_ms.to_le_bytes());
        let crc = header.identity.checksum(&[header.first_position, log_id], &out[start..]);
        out.extend_from_slice(&crc.to_le_bytes());
    }

    /// Reads a row. None if the bytes are no row of this log in this file.
    pub(crate) fn read(
        bytes: &[u8; CHUNK_ROW_BYTES],
        header: &Header,
        log_id: u64,
    ) -> Option<Self> {
        let crc = header.identity.checksum(&[header.first_position, log_id], &bytes[..20]);
        let mut reader = ByteReader(bytes);
        let row =
            Self { first_offset: reader.u64()?, at: reader.u32()?, max_time_ms: reader.u64()? };
        (bytes[20..] == crc.to_le_bytes()).then_some(row)
    }
}

/// Appends a chunk, or the place of its record, if that stays in the write-ahead log.
pub(crate) fn put_chunk(
    chunk: &Chunk,
    kept_at: Option<WalPlace>,
    header: &Header,
    log_id: u64,
    out: &mut Vec<u8>,
) {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    let ChunkCounts { offsets, records, bytes } = chunk.counts();
    put_varint(chunk.first_offset(), out);
    put_varint(offsets.into(), out);
    put_varint(if kept_at.is_some() { 0 } else { records.into() }, out);
    put_varint(bytes.into(), out);
    put_varint(chunk.log_bytes().start, out);
    put_difference(header.base_time_ms, chunk.base_time_ms(), out);
    if let Some(WalPlace { at, crc }) = kept_at {
        put_varint(at.into(), out);
        out.extend_from_slice(&crc.to_le_bytes());
    } else {
        out.extend_from_slice(chunk.frames());
    }
    let crc = header.identity.checksum(&[log_id], &out[start + 4..]);
    out[start..start + 4].copy_from_slice(&crc.to_le_bytes());
}

#[derive(Debug)]
pub(crate) enum StoredChunk {
    Here(Chunk),
    InWal(WalChunk),
}

/// A chunk whose one record stays in the write-ahead log.
#[derive(Debug)]
pub(crate) struct WalChunk {
    pub(crate) first_offset: Offset,
    pub(crate) start_bytes: u64,
    pub(crate) time_ms: u64,
    pub(crate) count: u32,
    /// The place of the record in the segment, in bytes.
    pub(crate) at: u64,
    pub(crate) record_bytes: u32,
    pub(crate) crc: u32,
}

impl StoredChunk {
    /// The size of its records, in bytes.
    pub(crate) fn record_bytes(&self) -> u32 {
        match self {
            Self::Here(chunk) => chunk.counts().bytes,
            Self::InWal(record) => record.record_bytes,
        }
    }
}

/// Decodes a chunk of a log. None if the bytes are damaged or belong to another log.
pub(crate) fn read_chunk(bytes: &[u8], header: &Header, log_id: u64) -> Option<StoredChunk> {
    let (crc, content) = bytes.split_first_chunk()?;
    if u32::from_le_bytes(*crc) != header.identity.checksum(&[log_id], content) {
        return None;
    }
    let mut reader = ByteReader(content);
    let first_offset = reader.varint().filter(|first| *first < MAX_OFFSET)?;
    let counts = ChunkCounts {
        offsets: reader.varint32()?,
        records: reader.varint32()?,
        bytes: reader.varint32()?,
    };
    let start_bytes = reader.varint().filter(|start| *start < MAX_OFFSET)?;
    let time_ms = reader.difference(header.base_time_ms)?;
    let ChunkCounts { offsets: count, records, bytes: record_bytes } = counts;
    if records > 0 {
        return Chunk::of_frames(first_offset, start_bytes, time_ms, counts, reader.0)
            .map(StoredChunk::Here);
    }
    let (at, crc) = (reader.varint32()?, reader.u32()?);
    let end = at.checked_add(record_bytes).filter(|end| *end <= header.kept_bytes);
    let is_valid = count > 0 && end.is_some() && record_bytes as usize <= MAX_RECORD_BYTES;
    is_valid.then_some(StoredChunk::InWal(WalChunk {
        first_offset,
        start_bytes,
        time_ms,
        count,
        at: at.into(),
        record_bytes,
        crc,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fuzzer gave a journal an id after which there is none.
    #[test]
    fn a_trailer_whose_numbers_leave_no_room_for_the_next_is_none() {
        let identity = Identity::new(*b"0123456789abcdef");
        let header =
            Header { identity, kept_bytes: 0, base: None, first_position: 0, base_time_ms: 0 };
        let end = (HEADER_BYTES + TRAILER_BYTES) as u64;
        let good = Trailer {
            end_position: 1,
            size_bytes: end,
            newest_time_ms: 0,
            state_at: HEADER_BYTES as u64,
            index_at: HEADER_BYTES as u64,
            next_log_id: 1,
            last_version: 1,
            records_bytes: 0,
            slots: 0,
            body_crc: 0,
            generation: 1,
        };
        let is_read = |trailer: Trailer| Trailer::read(&trailer.write(&header), &header).is_some();
        assert!(is_read(good));
        assert!(!is_read(Trailer { next_log_id: u64::MAX, ..good }));
        assert!(!is_read(Trailer { last_version: u64::MAX, ..good }));
        assert!(!is_read(Trailer { end_position: u64::MAX, ..good }));
        assert!(!is_read(Trailer { generation: u32::MAX, ..good }));
    }
}
