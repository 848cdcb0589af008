//! Chunks: consecutive payloads of one log in a contiguous buffer. The encoding is the same in
//! memory and in sorted segments. A chunk does not identify its log, and its payloads are
//! immutable.
//!
//! ```text
//! frames = frame+
//! frame  = length*2          varint; one offset, same timestamp as the previous payload
//!          payload
//!        | length*2+1        varint
//!          count             varint, at least 1: the number of offsets
//!          time              signed varint: milliseconds since the previous payload
//!          payload
//!        | length*2+1
//!          0                 the payload is stored in a data object of a cluster journal
//!          size              varint: its size in that object
//!          count time        as above
//!          location          `length` bytes; see `objects.rs`
//! ```
//!
//! The first frame's timestamp is relative to the chunk's base time. In memory, the location may
//! also be a [`WalRef`].

pub(crate) mod budget;
pub(crate) mod frames;
pub(crate) mod thin_vec;
pub(crate) mod threshold;

use std::ops::Range;

use self::budget::LogBudget;
use self::frames::{
    ChunkPayloadIter, Frame, FramedPayload, LONG_FRAME_FLAG, MAX_FRAME_HEADER_BYTES, OwnedFrames,
    Payload, put_long_frame_header, read_frame,
};
use self::thin_vec::ThinVec;
use self::threshold::{PayloadMatch, SearchThreshold};
use crate::bytes::{ByteReader, VARINT_CONTINUES, put_varint};
use crate::offset::{Offset, Position};

/// The maximum size of a chunk's frames, unless the chunk is a single oversized payload. It is
/// small enough that reading a whole chunk from disk for one payload is cheap.
pub(crate) const MAX_CHUNK_BYTES: usize = 32 * 1024;

/// The spacing of a chunk's sparse index. An offset lookup scans forward from the nearest preceding
/// index entry.
const INDEX_INTERVAL_BYTES: u32 = 128;

/// An upper bound on the size of most frame headers.
const SHORT_FRAME_HEADER_BYTES: usize = 5;

/// The size below which a chunk grows by only one payload at a time. With a million logs, most
/// chunks stay small.
const SMALL_CHUNK_BYTES: usize = 128;

/// Heap allocations are multiples of this size, including [`ALLOCATOR_OVERHEAD_BYTES`].
const ALLOCATION_STEP_BYTES: usize = 16;
const ALLOCATOR_OVERHEAD_BYTES: usize = 8;

/// Zero or more consecutive payloads of one log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Chunk {
    first_offset: Offset,
    /// The total size of the log's payloads before this chunk.
    start_bytes: u64,
    base_time_ms: u64,
    /// The cursor at the end of `frames`. Invariant: `end.pos` is the length of `frames`.
    end: ChunkCursor,
    frames: Vec<u8>,
    /// A sparse index: cursors to some of the frames. Invariant: ascending, and before `end`.
    index: ThinVec<ChunkCursor>,
}

/// A frame boundary in a chunk, with running totals over the preceding frames.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ChunkCursor {
    /// The byte position in the chunk's frames.
    pub(crate) pos: u32,
    pub(crate) offsets: u32,
    pub(crate) payloads: u32,
    /// The total size of the payloads, wherever they are stored.
    pub(crate) bytes: u32,
    /// The timestamp of the preceding payload, in Unix milliseconds.
    pub(crate) time_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkCounts {
    pub(crate) offsets: u32,
    pub(crate) payloads: u32,
    pub(crate) bytes: u32,
}

/// The location of a payload's bytes at the time of the append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PayloadLocation {
    /// Only in memory.
    Memory,
    /// In memory and in the active WAL segment.
    Wal(WalLocation),
    /// Only in the active WAL segment. Memory holds the reference.
    WalOnly(WalRef),
    /// In a data object, with this size in bytes. Memory holds only the encoded object location.
    Object(u32),
}

/// The location of a large payload in a WAL segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WalLocation {
    /// The byte position in the segment.
    pub(crate) pos: u32,
    /// The checksum of the position and the payload, computed while the payload is still in the CPU
    /// cache.
    pub(crate) crc: u32,
}

/// What a frame in memory holds instead of a payload that is only in a WAL segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WalRef {
    /// The first position of the segment.
    pub(crate) segment: Position,
    pub(crate) location: WalLocation,
}

impl WalRef {
    pub(crate) fn encode(&self) -> [u8; 16] {
        let WalLocation { pos, crc } = self.location;
        // The segment (8), the position (4) and the checksum (4), each little-endian.
        (u128::from(self.segment) | u128::from(pos) << 64 | u128::from(crc) << 96).to_le_bytes()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = ByteReader(bytes);
        let segment = reader.u64()?;
        Some(Self { segment, location: WalLocation { pos: reader.u32()?, crc: reader.u32()? } })
    }
}

impl Chunk {
    /// Creates an empty chunk that starts at `first_offset`. `start_bytes` is the total size of the
    /// log's earlier payloads.
    pub(crate) fn new(first_offset: Offset, start_bytes: u64) -> Self {
        Self { first_offset, start_bytes, ..Self::default() }
    }

    /// Creates a chunk from frames and counts that were read from a file, or returns `None` if the
    /// counts are inconsistent. The counts are not verified against the frames, which have already
    /// passed a checksum.
    pub(crate) fn from_frames(
        first_offset: Offset,
        start_bytes: u64,
        base_time_ms: u64,
        counts: ChunkCounts,
        frames: &[u8],
    ) -> Option<Self> {
        let ChunkCounts { offsets, payloads, bytes } = counts;
        let pos = u32::try_from(frames.len()).ok()?;
        let is_valid = (1..=offsets).contains(&payloads);
        let end = ChunkCursor { pos, offsets, payloads, bytes, time_ms: base_time_ms };
        is_valid.then(|| Self {
            first_offset,
            start_bytes,
            base_time_ms,
            end,
            frames: frames.to_vec(),
            index: ThinVec::default(),
        })
    }

    /// Creates a chunk with a single payload of `payload_bytes`, which `read` fills in.
    #[expect(
        clippy::expect_used,
        reason = "larger sizes are rejected as corrupt when they are read"
    )]
    pub(crate) fn from_single_payload<E>(
        first_offset: Offset,
        start_bytes: u64,
        count: u32,
        time_ms: u64,
        payload_bytes: u32,
        read: impl FnOnce(&mut [u8]) -> Result<(), E>,
    ) -> Result<Self, E> {
        let mut frames = Vec::with_capacity(MAX_FRAME_HEADER_BYTES + payload_bytes as usize);
        if count == 1 {
            put_varint(u64::from(payload_bytes) << 1, &mut frames);
        } else {
            put_long_frame_header(
                payload_bytes as usize,
                None,
                count,
                time_ms,
                time_ms,
                &mut frames,
            );
        }
        let start = frames.len();
        frames.resize(start + payload_bytes as usize, 0);
        read(&mut frames[start..])?;
        let end = ChunkCursor {
            pos: u32::try_from(frames.len()).expect("a payload is at most 1 GiB"),
            offsets: count,
            payloads: 1,
            bytes: payload_bytes,
            time_ms,
        };
        let index = ThinVec::default();
        Ok(Self { first_offset, start_bytes, base_time_ms: time_ms, end, frames, index })
    }

    /// Returns the counts that are stored alongside the frames.
    pub(crate) fn counts(&self) -> ChunkCounts {
        let ChunkCursor { offsets, payloads, bytes, .. } = self.end;
        ChunkCounts { offsets, payloads, bytes }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// Returns whether a payload fits. An empty chunk accepts any payload.
    pub(crate) fn can_fit(&self, payload_bytes: usize, count: u32) -> bool {
        let fits = self.frames.len() + MAX_FRAME_HEADER_BYTES + payload_bytes <= MAX_CHUNK_BYTES;
        self.is_empty() || (fits && self.end.offsets.checked_add(count).is_some())
    }

    /// Returns whether a reference to a payload of `size_bytes` in a data object fits. The chunk's
    /// byte count must keep room for the inline payloads that may follow.
    pub(crate) fn can_fit_object_ref(&self, size_bytes: u32) -> bool {
        u64::from(self.end.bytes) + u64::from(size_bytes) + MAX_CHUNK_BYTES as u64
            <= u32::MAX.into()
    }

    /// Appends a payload of at most [`crate::command::MAX_PAYLOAD_BYTES`], which must fit. For a
    /// payload in a data object, `object_size` is its size and `payload` is its encoded location.
    #[inline]
    #[expect(
        clippy::cast_possible_truncation,
        reason = "a chunk is one payload or at most `MAX_CHUNK_BYTES`"
    )]
    pub(crate) fn push(
        &mut self,
        payload: &[u8],
        object_size: Option<u32>,
        count: u32,
        time_ms: u64,
    ) {
        debug_assert!(count > 0, "a count of 0 marks a reference in the encoding");
        debug_assert!(self.can_fit(payload.len(), count));
        debug_assert_eq!(self.end.pos as usize, self.frames.len());
        if self.is_empty() {
            self.base_time_ms = time_ms;
            self.end.time_ms = time_ms;
        }
        if self.end.pos - self.index.last().map_or(0, |entry| entry.pos) >= INDEX_INTERVAL_BYTES {
            self.index.push(self.end);
        }
        if self.frames.capacity() - self.frames.len() < SHORT_FRAME_HEADER_BYTES + payload.len() {
            self.reserve_for_payload(payload.len());
        }
        if count == 1 && time_ms == self.end.time_ms && object_size.is_none() {
            put_varint((payload.len() as u64) << 1, &mut self.frames);
        } else {
            let previous_ms = self.end.time_ms;
            put_long_frame_header(
                payload.len(),
                object_size,
                count,
                previous_ms,
                time_ms,
                &mut self.frames,
            );
        }
        self.frames.extend_from_slice(payload);
        self.end = ChunkCursor {
            pos: self.frames.len() as u32,
            offsets: self.end.offsets + count,
            payloads: self.end.payloads + 1,
            bytes: self.end.bytes + object_size.unwrap_or(payload.len() as u32),
            time_ms,
        };
    }

    /// Appends a payload. If it does not fit, starts the next chunk, and returns the full one.
    pub(crate) fn push_or_roll(&mut self, framed: &FramedPayload<'_>) -> Option<Self> {
        let FramedPayload { payload, object_size } = framed;
        let fits = self.can_fit(payload.bytes.len(), payload.count)
            && object_size.is_none_or(|size_bytes| self.can_fit_object_ref(size_bytes));
        let full = (!fits).then(|| {
            let next = Self::new(self.next_offset(), self.log_byte_range().end);
            std::mem::replace(self, next)
        });
        self.push(payload.bytes, *object_size, payload.count, payload.time_ms);
        full
    }

    /// Returns whether the payloads are larger than their frames, as only references can be.
    pub(crate) fn is_mostly_external(&self) -> bool {
        self.end.bytes > self.end.pos
    }

    /// Reserves memory for a payload. A small chunk grows just enough; a larger one doubles.
    #[cold]
    fn reserve_for_payload(&mut self, payload_bytes: usize) {
        let length = self.frames.len();
        let header_bytes = if payload_bytes < SMALL_CHUNK_BYTES {
            SHORT_FRAME_HEADER_BYTES
        } else {
            MAX_FRAME_HEADER_BYTES
        };
        let required = length + header_bytes + payload_bytes;
        let capacity = if length == 0 || required < SMALL_CHUNK_BYTES {
            // Use all of the allocation that `required` bytes take anyway.
            (required + ALLOCATOR_OVERHEAD_BYTES).next_multiple_of(ALLOCATION_STEP_BYTES)
                - ALLOCATOR_OVERHEAD_BYTES
        } else {
            required.next_power_of_two()
        };
        self.frames.reserve_exact(capacity - length);
    }

    /// Releases the unused capacity of a full chunk.
    pub(crate) fn shrink(&mut self) {
        // Keep a little capacity, because the allocator cannot reuse a smaller remainder.
        self.frames.shrink_to(self.frames.len() + 2 * MAX_FRAME_HEADER_BYTES);
        self.index.shrink_to_fit();
    }

    pub(crate) fn first_offset(&self) -> Offset {
        self.first_offset
    }

    /// Returns the offset after the last payload.
    pub(crate) fn next_offset(&self) -> Offset {
        self.first_offset + u64::from(self.end.offsets)
    }

    /// Returns the total size of the log's payloads at the start and at the end of this chunk.
    pub(crate) fn log_byte_range(&self) -> Range<u64> {
        self.start_bytes..self.start_bytes + u64::from(self.end.bytes)
    }

    pub(crate) fn base_time_ms(&self) -> u64 {
        self.base_time_ms
    }

    pub(crate) fn frames(&self) -> &[u8] {
        &self.frames
    }

    /// For a journal on disk: returns the reference, if the chunk holds one instead of a payload.
    /// A reference is always alone in its chunk.
    pub(crate) fn wal_ref(&self) -> Option<WalRef> {
        let mut payloads = self.payloads(&self.start_cursor(), &self.end);
        let framed = payloads.next_framed()?;
        framed.object_size.and_then(|_| WalRef::decode(framed.payload.bytes))
    }

    pub(crate) fn offset_at(&self, cursor: &ChunkCursor) -> Offset {
        self.first_offset + u64::from(cursor.offsets)
    }

    /// Copies the payloads between two cursors.
    pub(crate) fn copy_frames(&self, from: &ChunkCursor, to: &ChunkCursor) -> OwnedFrames {
        OwnedFrames {
            first_offset: self.offset_at(from),
            next_offset: self.offset_at(to),
            base_time_ms: from.time_ms,
            last_time_ms: to.time_ms,
            size_bytes: u64::from(to.bytes.saturating_sub(from.bytes)),
            bytes: self.frames[from.pos as usize..to.pos as usize].to_vec(),
        }
    }

    /// Returns an iterator over the payloads between two cursors.
    pub(crate) fn payloads(&self, from: &ChunkCursor, to: &ChunkCursor) -> ChunkPayloadIter<'_> {
        ChunkPayloadIter {
            frames: ByteReader(
                self.frames.get(from.pos as usize..to.pos as usize).unwrap_or_default(),
            ),
            offset: self.first_offset + u64::from(from.offsets),
            time_ms: from.time_ms,
        }
    }

    /// Returns the maximum payload timestamp, or 0 if the chunk is empty.
    pub(crate) fn max_time_ms(&self) -> u64 {
        self.max_time_ms_from(self.first_offset)
    }

    /// Like [`max_time_ms`](Self::max_time_ms), starting at the payload that contains `from`.
    pub(crate) fn max_time_ms_from(&self, from: Offset) -> u64 {
        let mut cursor = self.seek(from);
        let mut max_time_ms = 0;
        while let Some(payload) = self.next_payload(&mut cursor) {
            max_time_ms = max_time_ms.max(payload.time_ms);
            // A short frame repeats the timestamp before it, so it cannot raise the maximum.
            self.skip_short_frames(&mut cursor, u64::MAX);
        }
        max_time_ms
    }

    /// Returns an upper bound on the size of a payload. It is exact if it exceeds
    /// [`MAX_CHUNK_BYTES`].
    pub(crate) fn max_payload_bytes(&self) -> u32 {
        if self.end.payloads == 1 || self.end.bytes as usize <= MAX_CHUNK_BYTES {
            return self.end.bytes;
        }
        let mut cursor = self.start_cursor();
        let mut max_bytes = 0;
        loop {
            let bytes_before = cursor.bytes;
            if self.next_payload(&mut cursor).is_none() {
                return max_bytes;
            }
            max_bytes = max_bytes.max(cursor.bytes - bytes_before);
        }
    }

    pub(crate) fn start_cursor(&self) -> ChunkCursor {
        ChunkCursor { time_ms: self.base_time_ms, ..ChunkCursor::default() }
    }

    pub(crate) fn end_cursor(&self) -> ChunkCursor {
        self.end
    }

    /// Returns the first payload that reaches `threshold`, starting at the one that contains offset
    /// `from`.
    pub(crate) fn search(&self, from: Offset, threshold: SearchThreshold) -> Option<PayloadMatch> {
        let mut next = self.seek(from);
        loop {
            let bytes_before = self.log_bytes_before(&next);
            let payload = self.next_payload(&mut next)?;
            if threshold.is_reached(self.log_bytes_before(&next), payload.time_ms) {
                let offset = payload.offset;
                let time_ms = payload.time_ms;
                return Some(PayloadMatch { offset, time_ms, bytes_before });
            }
        }
    }

    /// Returns a cursor to the payload that contains `offset`, clamped to the chunk.
    pub(crate) fn seek(&self, offset: Offset) -> ChunkCursor {
        let target = offset.saturating_sub(self.first_offset);
        let is_before = |entry: &ChunkCursor| u64::from(entry.offsets) <= target;
        let mut cursor = match self.index.last() {
            None => self.start_cursor(),
            Some(last) if is_before(last) => *last, // Most reads are at the tail.
            Some(_) => match self.index.partition_point(is_before) {
                0 => self.start_cursor(),
                after => self.index[after - 1],
            },
        };
        loop {
            self.skip_short_frames(&mut cursor, target);
            let mut next = cursor;
            let is_at_target =
                u64::from(cursor.offsets) >= target || self.next_payload(&mut next).is_none();
            if is_at_target || u64::from(next.offsets) > target {
                return cursor;
            }
            cursor = next;
        }
    }

    /// Advances a cursor over frames with a one-byte header, up to the relative offset `target`.
    /// These are short payloads with one offset and an unchanged timestamp, which is the common
    /// case.
    #[expect(clippy::cast_possible_truncation, reason = "bounded by the chunk size")]
    fn skip_short_frames(&self, cursor: &mut ChunkCursor, target: u64) {
        let mut pos = cursor.pos as usize;
        let mut remaining = target.saturating_sub(cursor.offsets.into());
        let before = remaining;
        while remaining > 0
            && let Some(header) = self.frames.get(pos)
            && header & (VARINT_CONTINUES | LONG_FRAME_FLAG) == 0
        {
            pos += 1 + usize::from(header >> 1);
            remaining -= 1;
        }
        let payloads = (before - remaining) as u32;
        cursor.offsets += payloads;
        cursor.payloads += payloads;
        // Each skipped frame is one header byte and its payload.
        cursor.bytes += pos as u32 - cursor.pos - payloads;
        cursor.pos = pos as u32;
    }

    /// Returns a cursor to the frame that starts at byte `pos`.
    pub(crate) fn cursor_at_byte(&self, pos: u32) -> ChunkCursor {
        let mut cursor = self.start_cursor();
        while cursor.pos < pos && self.next_payload(&mut cursor).is_some() {}
        debug_assert_eq!(cursor.pos, pos);
        cursor
    }

    pub(crate) fn log_bytes_before(&self, cursor: &ChunkCursor) -> u64 {
        self.start_bytes + u64::from(cursor.bytes)
    }

    /// Returns the payload at `cursor` and advances the cursor past it. Returns `None` at the end.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "bounded by the chunk size")]
    pub(crate) fn next_payload(&self, cursor: &mut ChunkCursor) -> Option<Payload<'_>> {
        let mut reader = ByteReader(self.frames.get(cursor.pos as usize..self.end.pos as usize)?);
        let frame = read_frame(&mut reader, cursor.time_ms)?;
        let size_bytes = frame.size_bytes();
        let Frame { count, time_ms, payload, .. } = frame;
        let offset = self.first_offset + u64::from(cursor.offsets);
        *cursor = ChunkCursor {
            pos: self.end.pos - reader.remaining().len() as u32,
            offsets: cursor.offsets.checked_add(count)?,
            payloads: cursor.payloads + 1,
            bytes: cursor.bytes.saturating_add(size_bytes),
            time_ms,
        };
        Some(Payload { offset, count, time_ms, bytes: payload })
    }

    /// Advances from `from` toward `to` as far as the budget allows, and returns the resulting
    /// cursor.
    pub(crate) fn advance_within_budget(
        &self,
        from: ChunkCursor,
        to: ChunkCursor,
        budget: &mut LogBudget,
    ) -> ChunkCursor {
        if from.pos >= to.pos {
            return from;
        }
        let payloads = to.payloads.saturating_sub(from.payloads);
        let bytes = to.bytes.saturating_sub(from.bytes);
        if budget.try_charge_all(payloads.into(), bytes.into()) {
            return to;
        }
        let mut end = from;
        let mut next = from;
        while end.pos < to.pos
            && self.next_payload(&mut next).is_some()
            && budget.try_charge((next.bytes - end.bytes).into())
        {
            end = next;
        }
        end
    }

    /// Copies the payloads between two cursors into a new chunk without an index.
    pub(crate) fn copy_to_chunk(&self, from: ChunkCursor, to: ChunkCursor) -> Self {
        Self {
            first_offset: self.first_offset + u64::from(from.offsets),
            start_bytes: self.start_bytes + u64::from(from.bytes),
            base_time_ms: from.time_ms,
            end: to.relative_to(&from),
            frames: self.frames[from.pos as usize..to.pos as usize].to_vec(),
            index: ThinVec::default(),
        }
    }

    /// Removes the payloads before `cursor`.
    pub(crate) fn truncate_before(&mut self, cursor: ChunkCursor) {
        if cursor.pos == 0 {
            return;
        }
        self.index.remove_first(self.index.partition_point(|entry| entry.pos <= cursor.pos));
        self.index.iter_mut().for_each(|entry| *entry = entry.relative_to(&cursor));
        self.frames.drain(..cursor.pos as usize);
        self.frames.shrink_to(2 * self.frames.len());
        self.first_offset += u64::from(cursor.offsets);
        self.start_bytes += u64::from(cursor.bytes);
        self.base_time_ms = cursor.time_ms;
        self.end = self.end.relative_to(&cursor);
        debug_assert_eq!(self.end.pos as usize, self.frames.len());
        debug_assert!(self.index.last().is_none_or(|last| last.pos < self.end.pos));
    }
}

impl ChunkCursor {
    fn relative_to(&self, start: &Self) -> Self {
        Self {
            pos: self.pos - start.pos,
            offsets: self.offsets - start.offsets,
            payloads: self.payloads - start.payloads,
            bytes: self.bytes - start.bytes,
            time_ms: self.time_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a chunk with varied payload sizes and offset counts, and non-monotonic timestamps.
    fn sample_chunk(payloads: u32) -> Chunk {
        let mut chunk = Chunk::new(100, 7_000);
        for n in 0..payloads {
            let payload = vec![n.to_le_bytes()[0]; (n * 37 % 130) as usize];
            chunk.push(&payload, None, 1 + n % 3, u64::from(1_000 + n * 13 % 50));
        }
        chunk
    }

    fn payloads(chunk: &Chunk) -> Vec<Payload<'_>> {
        let mut cursor = chunk.start_cursor();
        std::iter::from_fn(|| chunk.next_payload(&mut cursor)).collect()
    }

    #[test]
    fn seek_finds_payload_at_each_of_its_offsets() {
        let chunk = sample_chunk(300);
        assert!(chunk.index.len() > 10);
        let mut next = 100;
        for payload in payloads(&chunk) {
            assert_eq!(payload.offset, next);
            next += u64::from(payload.count);
            for offset in payload.offset..next {
                assert_eq!(chunk.next_payload(&mut chunk.seek(offset)), Some(payload));
            }
        }
        assert_eq!(next, chunk.next_offset());
        assert_eq!(chunk.seek(0), chunk.start_cursor());
    }

    #[test]
    fn copy_range_and_truncate_preserve_payloads() {
        let whole = sample_chunk(301);
        let all = payloads(&whole);
        for first in [0, 1, 150, 300] {
            let from = whole.seek(all[first].offset);
            let to = whole.end_cursor();
            let part = whole.copy_to_chunk(from, to);
            assert_eq!(payloads(&part), all[first..]);
            let times = all[first..].iter().map(|payload| payload.time_ms);
            assert_eq!(Some(part.max_time_ms()), times.max());
            let mut truncated = whole.clone();
            truncated.truncate_before(from);
            assert_eq!(payloads(&truncated), all[first..]);
            assert_eq!(truncated.log_byte_range(), part.log_byte_range());
            for payload in &all[first..] {
                assert_eq!(
                    truncated.next_payload(&mut truncated.seek(payload.offset)),
                    Some(*payload)
                );
            }
            let first_offset = part.first_offset;
            let counts = part.counts();
            let start_bytes = part.start_bytes;
            let base_time_ms = part.base_time_ms;
            let decoded =
                Chunk::from_frames(first_offset, start_bytes, base_time_ms, counts, &part.frames);
            let decoded = decoded.unwrap();
            assert_eq!((payloads(&decoded), decoded.counts()), (all[first..].to_vec(), counts));
        }
    }

    #[test]
    fn small_payload_adds_one_header_byte_and_no_index_entry() {
        let mut chunk = Chunk::new(0, 0);
        for _ in 0..10 {
            chunk.push(b"0123456789", None, 1, 5);
        }
        assert_eq!((chunk.frames.len(), chunk.index.len()), (110, 0));
    }

    #[test]
    fn capacity_is_tight_when_small_and_never_exceeds_max_chunk_size() {
        let mut chunk = Chunk::new(0, 0);
        while chunk.can_fit(10, 1) {
            chunk.push(b"0123456789", None, 1, chunk.end.time_ms + 300);
            let length = chunk.frames.len();
            let capacity = chunk.frames.capacity();
            assert!(
                capacity <= if length < 100 { length + 24 } else { MAX_CHUNK_BYTES },
                "{length}"
            );
        }
    }

    /// With corrupt frames or counts, reading must terminate and stay in bounds.
    #[test]
    fn corrupt_frames_end_iteration() {
        let chunk = sample_chunk(9);
        for length in 0..=chunk.frames.len() {
            let mut frames = chunk.frames[..length].to_vec();
            if let Some(last) = frames.last_mut() {
                *last = 0xff;
            }
            let counts = ChunkCounts { bytes: 0, ..chunk.counts() };
            let Some(decoded) = Chunk::from_frames(100, 0, 0, counts, &frames) else { continue };
            assert!(payloads(&decoded).len() <= 9);
            let mut budget = LogBudget::strict(50, 24);
            let to =
                decoded.advance_within_budget(decoded.seek(103), decoded.end_cursor(), &mut budget);
            assert!(decoded.payloads(&decoded.start_cursor(), &to).count() <= 9);
        }
        assert!(
            Chunk::from_frames(0, 0, 0, ChunkCounts { payloads: 0, ..chunk.counts() }, &[1])
                .is_none()
        );
    }

    #[test]
    fn budget_is_charged_per_payload_when_range_does_not_fit() {
        let chunk = sample_chunk(20);
        let all = payloads(&chunk);
        let cost = |payload: &Payload<'_>| payload.bytes.len() as u64 + 24;
        for count in 0..=all.len() {
            let cost: u64 = all[..count].iter().map(cost).sum();
            let end = chunk.advance_within_budget(
                chunk.start_cursor(),
                chunk.end_cursor(),
                &mut LogBudget::strict(cost, 24),
            );
            assert_eq!(end.payloads as usize, count);
        }
        let end = chunk.advance_within_budget(
            chunk.start_cursor(),
            chunk.end_cursor(),
            &mut LogBudget::lenient(0, 24),
        );
        assert_eq!(end.payloads, 1);
    }
}
