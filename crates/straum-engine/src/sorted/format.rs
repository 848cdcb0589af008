//! The encoding of sorted segments. See `internals/formats.md`.
//!
//! ```text
//! sorted segment = header  group*  state block*  index entry*  trailer
//! header         = magic (8) version (4) retained WAL size (4) journal id (16) first position (8)
//!                  base time (8) base + 1 (8) previous checksum (4) crc (4)
//! group          = the payloads of 64 slots, in order; then their row block
//! payloads       = nothing, one chunk, or several chunks followed by a chunk row for each
//! chunk          = crc (4)
//!                  first offset, offsets, payloads, bytes, start bytes: varints
//!                  base time: signed varint
//!                  frame+, or if payloads is 0: position in the WAL segment: varint, crc (4)
//! chunk row      = first offset (8) byte position (4) max time (8) own max time (8) crc (4)
//! row block      = crc (4) row*
//! row            = skipped slots: varint; id: signed varint; log name;
//!                  start offset, live offsets, offsets in this segment, start bytes,
//!                  live bytes: varints; max time: signed varint; payloads size, chunks: varints;
//!                  if a WAL segment is retained, the size of the payloads in it: varint
//! state block    = length (4) crc (4) item+
//! index entry    = row block position (8) row block size (4)
//! trailer        = 96 bytes, see `SortedTrailer`
//! ```
//!
//! Fixed-width integers are little-endian. Timestamps in signed varints are deltas from the base
//! time.

use crate::bytes::{ByteReader, put_bytes, put_timestamp_delta, put_varint, write_fields};
use crate::chunk::{Chunk, ChunkCounts, WalLocation};
use crate::command::MAX_PAYLOAD_BYTES;
use crate::files::header::{
    CRC_BYTES, HeaderError, SEGMENT_HEADER_BYTES, encode_header, validate_header,
};
use crate::identity::{JOURNAL_ID_BYTES, JournalId};
use crate::offset::{MAX_OFFSET, Offset, Position};
use crate::state::log::LogSummary;

const MAGIC: [u8; 8] = *b"STRAUMS\n";

pub(crate) const HEADER_BYTES: usize = SEGMENT_HEADER_BYTES;

pub(crate) const TRAILER_BYTES: usize = 96;
const TRAILER_CRC_POS: usize = TRAILER_BYTES - CRC_BYTES;

pub(crate) const CHUNK_ROW_BYTES: usize = 32;
const CHUNK_ROW_CRC_POS: usize = CHUNK_ROW_BYTES - CRC_BYTES;

pub(crate) const INDEX_ENTRY_BYTES: usize = 12;

/// The size of a state block's length and checksum.
pub(crate) const STATE_BLOCK_HEADER_BYTES: usize = size_of::<u32>() + CRC_BYTES;

/// The number of slots per row block.
pub(crate) const SLOTS_PER_BLOCK: u32 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SortedHeader {
    pub(crate) journal_id: JournalId,
    /// The size of the WAL segment with the same first position, if it is retained for its large
    /// payloads. Otherwise 0.
    pub(crate) retained_wal_bytes: u32,
    /// The first position of the base segment, which has all producers. If set, this segment has
    /// only the producers that changed since the base.
    pub(crate) base: Option<Position>,
    /// The position of the first entry that this segment covers.
    pub(crate) first_position: Position,
    /// The reference time for timestamp deltas, in Unix milliseconds.
    pub(crate) base_time_ms: u64,
    /// The checksum of the entry before `first_position`.
    pub(crate) previous_checksum: u32,
}

impl SortedHeader {
    pub(crate) fn encode(&self) -> [u8; HEADER_BYTES] {
        let fields: [&[u8]; _] = [
            &self.retained_wal_bytes.to_le_bytes(),
            self.journal_id.bytes(),
            &self.first_position.to_le_bytes(),
            &self.base_time_ms.to_le_bytes(),
            &self.base.map_or(0, |base| base + 1).to_le_bytes(),
            &self.previous_checksum.to_le_bytes(),
        ];
        encode_header(MAGIC, &fields)
    }

    /// # Errors
    /// Returns [`HeaderError`] if the header is corrupt or has an unsupported version.
    pub(crate) fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, HeaderError> {
        let mut reader = validate_header(bytes, MAGIC)?;
        let mut decode_fields = || {
            Some(Self {
                retained_wal_bytes: reader.u32()?,
                journal_id: JournalId::new(reader.array::<JOURNAL_ID_BYTES>()?),
                first_position: reader.u64()?,
                base_time_ms: reader.u64()?,
                base: reader.u64()?.checked_sub(1),
                previous_checksum: reader.u32()?,
            })
        };
        decode_fields().ok_or(HeaderError::Corrupt)
    }
}

/// The trailer of a sorted segment.
///
/// ```text
/// end position (8) file size (8) newest time (8) state position (8) index position (8)
/// next log id (8) last version (8) payloads size (8) slots (4) body crc (4) generation (4)
/// last checksum (4) incomplete (4) max payload size (4) zero (4) crc (4)
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SortedTrailer {
    /// The position after the last entry that this segment covers.
    pub(crate) end_position: Position,
    pub(crate) size_bytes: u64,
    /// The time of the last command, in Unix milliseconds.
    pub(crate) newest_time_ms: u64,
    /// The byte position of the state blocks.
    pub(crate) state_pos: u64,
    /// The byte position of the index, which follows the state blocks.
    pub(crate) index_pos: u64,
    pub(crate) next_log_id: u64,
    pub(crate) last_version: u64,
    /// The size of the payloads of all logs, including chunk rows and payloads in the retained WAL
    /// segment.
    pub(crate) payload_section_bytes: u64,
    /// The number of slots, including free ones.
    pub(crate) slot_count: u32,
    /// The checksum of everything before the trailer.
    pub(crate) body_crc: u32,
    /// The rewrite generation. If two sorted segments cover the same entries, the higher generation
    /// wins.
    pub(crate) generation: u32,
    /// The checksum of the last entry that this segment covers.
    pub(crate) last_checksum: u32,
    /// Whether a copy or a repair wrote this segment and had more to write. A journal whose newest
    /// segment has this flag is unusable.
    pub(crate) is_incomplete: bool,
    /// An upper bound on the size of any payload, wherever it is stored.
    pub(crate) max_payload_bytes: u32,
}

impl SortedTrailer {
    pub(crate) fn encode(&self, header: &SortedHeader) -> [u8; TRAILER_BYTES] {
        let fields: [&[u8]; _] = [
            &self.end_position.to_le_bytes(),
            &self.size_bytes.to_le_bytes(),
            &self.newest_time_ms.to_le_bytes(),
            &self.state_pos.to_le_bytes(),
            &self.index_pos.to_le_bytes(),
            &self.next_log_id.to_le_bytes(),
            &self.last_version.to_le_bytes(),
            &self.payload_section_bytes.to_le_bytes(),
            &self.slot_count.to_le_bytes(),
            &self.body_crc.to_le_bytes(),
            &self.generation.to_le_bytes(),
            &self.last_checksum.to_le_bytes(),
            &u32::from(self.is_incomplete).to_le_bytes(),
            &self.max_payload_bytes.to_le_bytes(),
        ];
        let mut bytes = [0; TRAILER_BYTES];
        write_fields(&fields, &mut bytes[..TRAILER_CRC_POS]);
        let crc = header.journal_id.checksum(&[header.first_position], &bytes[..TRAILER_CRC_POS]);
        bytes[TRAILER_CRC_POS..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes a trailer. Returns `None` if it is corrupt or belongs to another file.
    pub(crate) fn decode(bytes: &[u8; TRAILER_BYTES], header: &SortedHeader) -> Option<Self> {
        let crc = header.journal_id.checksum(&[header.first_position], &bytes[..TRAILER_CRC_POS]);
        let mut reader = ByteReader(bytes);
        let trailer = Self {
            end_position: reader.u64()?,
            size_bytes: reader.u64()?,
            newest_time_ms: reader.u64()?,
            state_pos: reader.u64()?,
            index_pos: reader.u64()?,
            next_log_id: reader.u64()?,
            last_version: reader.u64()?,
            payload_section_bytes: reader.u64()?,
            slot_count: reader.u32()?,
            body_crc: reader.u32()?,
            generation: reader.u32()?,
            last_checksum: reader.u32()?,
            is_incomplete: reader.u32()? != 0,
            max_payload_bytes: reader.u32()?,
        };

        let index_bytes = u64::from(trailer.block_count()) * INDEX_ENTRY_BYTES as u64;
        let numbers = [
            trailer.end_position,
            trailer.size_bytes,
            trailer.next_log_id,
            trailer.last_version,
            trailer.payload_section_bytes,
        ];
        let is_valid = header.first_position < trailer.end_position
            && numbers.iter().all(|number| *number < MAX_OFFSET)
            && trailer.generation < u32::MAX
            && trailer.state_pos >= HEADER_BYTES as u64
            && trailer.state_pos <= trailer.index_pos
            && trailer.index_pos.checked_add(index_bytes + TRAILER_BYTES as u64)
                == Some(trailer.size_bytes);
        (bytes[TRAILER_CRC_POS..] == crc.to_le_bytes() && is_valid).then_some(trailer)
    }

    pub(crate) fn block_count(&self) -> u32 {
        self.slot_count.div_ceil(SLOTS_PER_BLOCK)
    }
}

/// A log's metadata as of the end of a sorted segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogRow<'a> {
    pub(crate) slot: u32,
    pub(crate) name: &'a str,
    pub(crate) summary: LogSummary,
    /// The number of offsets that this segment's entries appended, including truncated ones.
    pub(crate) offset_count: u64,
    /// The size of the log's payloads in this file, including chunk rows.
    pub(crate) payload_section_bytes: u64,
    pub(crate) chunk_count: u32,
    /// The size of the log's payloads in the retained WAL segment.
    pub(crate) retained_wal_bytes: u64,
}

/// The preceding row of a block. A row's slot and log id are encoded relative to it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PreviousRow {
    pub(crate) slot: u32,
    pub(crate) log_id: u64,
}

/// Appends a row to its block.
pub(crate) fn put_row(
    row: &LogRow<'_>,
    previous: Option<PreviousRow>,
    header: &SortedHeader,
    out: &mut Vec<u8>,
) {
    let first_slot_of_block = row.slot - row.slot % SLOTS_PER_BLOCK;
    let next_slot = previous.map_or(first_slot_of_block, |previous| previous.slot + 1);
    let previous_id = previous.map_or(0, |previous| previous.log_id);
    let LogSummary { id, start_offset, start_bytes, next_offset, end_bytes, max_time_ms } =
        row.summary;

    put_varint((row.slot - next_slot).into(), out);
    put_timestamp_delta(previous_id, id, out);
    put_bytes(row.name.as_bytes(), out);
    put_varint(start_offset, out);
    put_varint(next_offset - start_offset, out);
    put_varint(row.offset_count, out);
    put_varint(start_bytes, out);
    put_varint(end_bytes - start_bytes, out);
    put_timestamp_delta(header.base_time_ms, max_time_ms, out);
    put_varint(row.payload_section_bytes, out);
    put_varint(row.chunk_count.into(), out);
    if header.retained_wal_bytes > 0 {
        put_varint(row.retained_wal_bytes, out);
    }
}

/// An iterator over the rows of a block. It yields a final `None` item if it hits corruption.
#[derive(Debug)]
pub(crate) struct LogRowIter<'a> {
    reader: ByteReader<'a>,
    next_slot: u64,
    end_slot: u64,
    id: u64,
    header: SortedHeader,
    is_corrupt: bool,
}

impl<'a> LogRowIter<'a> {
    pub(crate) fn new(block: u32, rows: &'a [u8], header: SortedHeader) -> Self {
        let next_slot = u64::from(block) * u64::from(SLOTS_PER_BLOCK);
        let end_slot = next_slot + u64::from(SLOTS_PER_BLOCK);
        Self { reader: ByteReader(rows), next_slot, end_slot, id: 0, header, is_corrupt: false }
    }

    fn decode_row(&mut self) -> Option<LogRow<'a>> {
        let reader = &mut self.reader;
        let slot =
            self.next_slot.checked_add(reader.varint()?).filter(|slot| *slot < self.end_slot)?;
        let id = reader.timestamp_from_delta(self.id)?;
        let name = reader.string()?;
        let start_offset = reader.varint()?;
        let live_offsets = reader.varint()?;
        let offset_count = reader.varint()?;
        let start_bytes = reader.varint()?;
        let live_bytes = reader.varint()?;
        let max_time_ms = reader.timestamp_from_delta(self.header.base_time_ms)?;
        let payload_section_bytes = reader.varint()?;
        let chunk_count = reader.varint32()?;
        let retained_wal_bytes =
            if self.header.retained_wal_bytes > 0 { reader.varint()? } else { 0 };

        let check_limit = |number: u64| (number <= MAX_OFFSET).then_some(number);
        let summary = LogSummary {
            id,
            start_offset,
            start_bytes,
            next_offset: check_limit(start_offset.checked_add(live_offsets)?)?,
            end_bytes: check_limit(start_bytes.checked_add(live_bytes)?)?,
            max_time_ms,
        };
        let index_bytes =
            if chunk_count > 1 { u64::from(chunk_count) * CHUNK_ROW_BYTES as u64 } else { 0 };
        if (payload_section_bytes == 0) != (chunk_count == 0)
            || check_limit(payload_section_bytes)? < index_bytes
        {
            return None;
        }
        if retained_wal_bytes > self.header.retained_wal_bytes.into() {
            return None;
        }
        if offset_count > summary.next_offset {
            return None;
        }

        self.next_slot = slot + 1;
        self.id = id;
        let slot = u32::try_from(slot).ok()?;
        Some(LogRow {
            slot,
            name,
            summary,
            offset_count,
            payload_section_bytes,
            chunk_count,
            retained_wal_bytes,
        })
    }
}

impl<'a> Iterator for LogRowIter<'a> {
    type Item = Option<LogRow<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_corrupt || self.reader.is_empty() {
            return None;
        }
        let row = self.decode_row();
        self.is_corrupt = row.is_none();
        Some(row)
    }
}

/// Computes the checksum of a row block.
pub(crate) fn block_crc(header: &SortedHeader, block: u32, rows: &[u8]) -> u32 {
    header.journal_id.checksum(&[header.first_position, block.into()], rows)
}

/// The location of a row block in its file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexEntry {
    pub(crate) pos: u64,
    pub(crate) size_bytes: u32,
}

impl IndexEntry {
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.pos.to_le_bytes());
        out.extend_from_slice(&self.size_bytes.to_le_bytes());
    }

    pub(crate) fn decode(bytes: &[u8; INDEX_ENTRY_BYTES]) -> Option<Self> {
        let mut reader = ByteReader(bytes);
        Some(Self { pos: reader.u64()?, size_bytes: reader.u32()? })
    }
}

/// An entry of a log's chunk index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkRow {
    pub(crate) first_offset: Offset,
    /// The chunk's byte position, relative to the start of the log's payloads in this file.
    pub(crate) pos: u32,
    /// The maximum timestamp in this chunk and the log's earlier chunks in the file, in Unix
    /// milliseconds.
    pub(crate) max_time_ms: u64,
    /// The maximum timestamp in this chunk alone. A search needs it if it starts after a chunk with
    /// a higher timestamp.
    pub(crate) own_max_time_ms: u64,
}

impl ChunkRow {
    pub(crate) fn encode(&self, header: &SortedHeader, log_id: u64, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&self.first_offset.to_le_bytes());
        out.extend_from_slice(&self.pos.to_le_bytes());
        out.extend_from_slice(&self.max_time_ms.to_le_bytes());
        out.extend_from_slice(&self.own_max_time_ms.to_le_bytes());
        let crc = header.journal_id.checksum(&[header.first_position, log_id], &out[start..]);
        out.extend_from_slice(&crc.to_le_bytes());
    }

    /// Decodes a row. Returns `None` if it is corrupt or belongs to another log or file.
    pub(crate) fn decode(
        bytes: &[u8; CHUNK_ROW_BYTES],
        header: &SortedHeader,
        log_id: u64,
    ) -> Option<Self> {
        let checksummed = &bytes[..CHUNK_ROW_CRC_POS];
        let crc = header.journal_id.checksum(&[header.first_position, log_id], checksummed);
        let mut reader = ByteReader(bytes);
        let row = Self {
            first_offset: reader.u64()?,
            pos: reader.u32()?,
            max_time_ms: reader.u64()?,
            own_max_time_ms: reader.u64()?,
        };
        (bytes[CHUNK_ROW_CRC_POS..] == crc.to_le_bytes()).then_some(row)
    }
}

/// Appends a chunk, or only the location of its payload if that stays in the retained WAL segment.
pub(crate) fn put_chunk(
    chunk: &Chunk,
    wal_location: Option<WalLocation>,
    header: &SortedHeader,
    log_id: u64,
    out: &mut Vec<u8>,
) {
    let start = out.len();
    out.extend_from_slice(&[0; CRC_BYTES]);
    let ChunkCounts { offsets, payloads, bytes } = chunk.counts();
    put_varint(chunk.first_offset(), out);
    put_varint(offsets.into(), out);
    put_varint(if wal_location.is_some() { 0 } else { payloads.into() }, out);
    put_varint(bytes.into(), out);
    put_varint(chunk.log_byte_range().start, out);
    put_timestamp_delta(header.base_time_ms, chunk.base_time_ms(), out);
    if let Some(WalLocation { pos, crc }) = wal_location {
        put_varint(pos.into(), out);
        out.extend_from_slice(&crc.to_le_bytes());
    } else {
        out.extend_from_slice(chunk.frames());
    }
    let (stored_crc, content) = out[start..].split_at_mut(CRC_BYTES);
    stored_crc.copy_from_slice(&header.journal_id.checksum(&[log_id], content).to_le_bytes());
}

#[derive(Debug)]
pub(crate) enum StoredChunk {
    Inline(Chunk),
    InWal(WalChunk),
}

/// A chunk whose single payload is in the retained WAL segment.
#[derive(Debug)]
pub(crate) struct WalChunk {
    pub(crate) first_offset: Offset,
    pub(crate) start_bytes: u64,
    pub(crate) time_ms: u64,
    pub(crate) count: u32,
    /// The byte position of the payload in the WAL segment.
    pub(crate) pos: u64,
    pub(crate) payload_bytes: u32,
    pub(crate) crc: u32,
}

impl StoredChunk {
    /// Returns the total size of the chunk's payloads.
    pub(crate) fn payload_bytes(&self) -> u32 {
        match self {
            Self::Inline(chunk) => chunk.counts().bytes,
            Self::InWal(payload) => payload.payload_bytes,
        }
    }
}

/// Decodes a chunk. Returns `None` if it is corrupt or belongs to another log.
pub(crate) fn read_chunk(bytes: &[u8], header: &SortedHeader, log_id: u64) -> Option<StoredChunk> {
    let (crc, content) = bytes.split_first_chunk()?;
    if u32::from_le_bytes(*crc) != header.journal_id.checksum(&[log_id], content) {
        return None;
    }
    let mut reader = ByteReader(content);
    let first_offset = reader.varint().filter(|first| *first < MAX_OFFSET)?;
    let counts = ChunkCounts {
        offsets: reader.varint32()?,
        payloads: reader.varint32()?,
        bytes: reader.varint32()?,
    };
    let start_bytes = reader.varint().filter(|start| *start < MAX_OFFSET)?;
    let time_ms = reader.timestamp_from_delta(header.base_time_ms)?;
    let ChunkCounts { offsets: count, payloads, bytes: payload_bytes } = counts;
    if payloads > 0 {
        return Chunk::from_frames(first_offset, start_bytes, time_ms, counts, reader.remaining())
            .map(StoredChunk::Inline);
    }

    let pos = reader.varint32()?;
    let crc = reader.u32()?;
    let end = pos.checked_add(payload_bytes).filter(|end| *end <= header.retained_wal_bytes);
    let is_valid = count > 0 && end.is_some() && payload_bytes as usize <= MAX_PAYLOAD_BYTES;
    is_valid.then_some(StoredChunk::InWal(WalChunk {
        first_offset,
        start_bytes,
        time_ms,
        count,
        pos: pos.into(),
        payload_bytes,
        crc,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: the fuzzer produced a trailer whose next log id overflowed when
    /// incremented.
    #[test]
    fn trailer_with_counters_at_maximum_is_rejected() {
        let journal_id = JournalId::new(*b"0123456789abcdef");
        let header = SortedHeader {
            journal_id,
            retained_wal_bytes: 0,
            base: None,
            first_position: 0,
            base_time_ms: 0,
            previous_checksum: 0,
        };
        let end = (HEADER_BYTES + TRAILER_BYTES) as u64;
        let good = SortedTrailer {
            end_position: 1,
            size_bytes: end,
            newest_time_ms: 0,
            state_pos: HEADER_BYTES as u64,
            index_pos: HEADER_BYTES as u64,
            next_log_id: 1,
            last_version: 1,
            generation: 1,
            ..SortedTrailer::default()
        };
        let is_accepted = |trailer: SortedTrailer| {
            SortedTrailer::decode(&trailer.encode(&header), &header).is_some()
        };
        assert!(is_accepted(good));
        assert!(!is_accepted(SortedTrailer { next_log_id: u64::MAX, ..good }));
        assert!(!is_accepted(SortedTrailer { last_version: u64::MAX, ..good }));
        assert!(!is_accepted(SortedTrailer { end_position: u64::MAX, ..good }));
        assert!(!is_accepted(SortedTrailer { generation: u32::MAX, ..good }));
    }
}
