//! A chunk: consecutive records of one log in one piece of bytes, the same in memory and in sorted segments. It does
//! not know its log, and its records never change.
//!
//! ```text
//! frames = frame+
//! frame  = length*2          varint; the record takes one offset, at the time of the one before
//!          record
//!        | length*2+1        varint
//!          count             varint, at least 1: how many offsets it takes
//!          time              signed varint: milliseconds after the record before
//!          record
//!        | length*2+1
//!          0                 the record lies in an object of a shared journal
//!          size              varint: how many bytes it has there
//!          count time        as above
//!          where it lies     `length` bytes, as `objects.rs` draws them
//! ```
//!
//! The time before the first frame is the chunk's base time.

pub(crate) mod budget;
pub(crate) mod frames;
pub(crate) mod rare;
pub(crate) mod threshold;

use std::ops::Range;

use self::budget::LogBudget;
use self::frames::{ChunkRecords, FRAME_BYTES, Frame, Frames, Record, put_long_head, take_frame};
use self::rare::RareVec;
use self::threshold::{FoundRecord, Threshold};
use crate::bytes::{ByteReader, put_varint};
use crate::offset::Offset;

/// The largest size of a chunk's frames, in bytes, unless it has only one record, which is larger. Small enough that
/// reading a chunk from a file for a single record is cheap.
pub(crate) const CHUNK_BYTES: usize = 32 * 1024;

/// The distance between entries of a chunk's index, in bytes: a record is found by its offset from the nearest entry
/// before it.
const INDEX_INTERVAL_BYTES: u32 = 128;

/// The largest size of most frames without their records, in bytes.
const SHORT_HEAD_BYTES: usize = 5;

/// A chunk of fewer bytes reserves room for one more record only: of a million logs, most stay small.
const SMALL_BYTES: usize = 128;

/// Consecutive records of one log; perhaps none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Chunk {
    first_offset: Offset,
    /// The size of all records of the log before this chunk, in bytes.
    start_bytes: u64,
    base_time_ms: u64,
    /// The cursor at the end of `frames`.
    end: Cursor,
    frames: Vec<u8>,
    /// Cursors to some of the frames, in order.
    index: RareVec<Cursor>,
}

/// A place between two frames of a chunk, with the sums over the frames before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub(crate) at: u32,
    pub(crate) offsets: u32,
    pub(crate) records: u32,
    pub(crate) bytes: u32,
    /// The time of the last record, in milliseconds since 1970.
    pub(crate) time_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkCounts {
    pub(crate) offsets: u32,
    pub(crate) records: u32,
    pub(crate) bytes: u32,
}

/// The place of a record's bytes when it is appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordLocation {
    /// Only in memory.
    Memory,
    /// In memory, and in the active segment of the write-ahead log.
    Segment(WalPlace),
    /// In an object, with this size in bytes. The bytes in memory say where.
    Object(u32),
}

/// The place of a large record in a segment of the write-ahead log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WalPlace {
    /// Its first byte.
    pub(crate) at: u32,
    /// The checksum of the place and the record. It is computed while the processor has the record in its cache.
    pub(crate) crc: u32,
}

impl Chunk {
    /// An empty chunk whose first record will have this offset. All records of the log before it have `start_bytes`.
    pub(crate) fn new(first_offset: Offset, start_bytes: u64) -> Self {
        Self { first_offset, start_bytes, ..Self::default() }
    }

    /// A chunk of frames that were read from a file, with the numbers that the file says of them. None if the numbers
    /// are impossible. They are not compared with the frames, whose checksum was right.
    pub(crate) fn of_frames(
        first_offset: Offset,
        start_bytes: u64,
        base_time_ms: u64,
        counts: ChunkCounts,
        frames: &[u8],
    ) -> Option<Self> {
        let ChunkCounts { offsets, records, bytes } = counts;
        let at = u32::try_from(frames.len()).ok()?;
        let is_possible = (1..=offsets).contains(&records);
        let end = Cursor { at, offsets, records, bytes, time_ms: base_time_ms };
        is_possible.then(|| Self {
            first_offset,
            start_bytes,
            base_time_ms,
            end,
            frames: frames.to_vec(),
            index: RareVec::default(),
        })
    }

    /// A chunk of one record of `record_bytes`, which `read` fills in.
    #[expect(
        clippy::expect_used,
        reason = "larger sizes are rejected as corrupt when they are read"
    )]
    pub(crate) fn of_one<E>(
        first_offset: Offset,
        start_bytes: u64,
        (count, time_ms): (u32, u64),
        record_bytes: u32,
        read: impl FnOnce(&mut [u8]) -> Result<(), E>,
    ) -> Result<Self, E> {
        let mut frames = Vec::with_capacity(FRAME_BYTES + record_bytes as usize);
        if count == 1 {
            put_varint(u64::from(record_bytes) << 1, &mut frames);
        } else {
            put_long_head(record_bytes as usize, None, count, [time_ms; 2], &mut frames);
        }
        let start = frames.len();
        frames.resize(start + record_bytes as usize, 0);
        read(&mut frames[start..])?;
        let end = Cursor {
            at: u32::try_from(frames.len()).expect("a record has at most 1 GiB"),
            offsets: count,
            records: 1,
            bytes: record_bytes,
            time_ms,
        };
        let index = RareVec::default();
        Ok(Self { first_offset, start_bytes, base_time_ms: time_ms, end, frames, index })
    }

    /// The numbers that are written with the frames.
    pub(crate) fn counts(&self) -> ChunkCounts {
        let Cursor { offsets, records, bytes, .. } = self.end;
        ChunkCounts { offsets, records, bytes }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// Whether there is room for a record. An empty chunk takes any.
    pub(crate) fn has_room(&self, record_bytes: usize, count: u32) -> bool {
        let fits = self.frames.len() + FRAME_BYTES + record_bytes <= CHUNK_BYTES;
        self.is_empty() || (fits && self.end.offsets.checked_add(count).is_some())
    }

    /// Whether there is room for a record of `size_bytes` that lies in an object.
    pub(crate) fn has_room_for(&self, size_bytes: u32) -> bool {
        self.end.bytes.checked_add(size_bytes).is_some()
    }

    /// Adds a record of at most [`crate::command::MAX_RECORD_BYTES`], for which there must be room. If the record lies
    /// in an object, `in_object` is its size there, and `record` says where it is.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "a chunk is one record, or `CHUNK_BYTES`")]
    pub(crate) fn push(&mut self, record: &[u8], in_object: Option<u32>, count: u32, time_ms: u64) {
        debug_assert!(self.has_room(record.len(), count));
        debug_assert_eq!(self.end.at as usize, self.frames.len());
        if self.is_empty() {
            self.base_time_ms = time_ms;
            self.end.time_ms = time_ms;
        }
        if self.end.at - self.index.last().map_or(0, |entry| entry.at) >= INDEX_INTERVAL_BYTES {
            self.index.push(self.end);
        }
        if self.frames.capacity() - self.frames.len() < SHORT_HEAD_BYTES + record.len() {
            self.grow(record.len());
        }
        if count == 1 && time_ms == self.end.time_ms && in_object.is_none() {
            put_varint((record.len() as u64) << 1, &mut self.frames);
        } else {
            let times = [self.end.time_ms, time_ms];
            put_long_head(record.len(), in_object, count, times, &mut self.frames);
        }
        self.frames.extend_from_slice(record);
        self.end = Cursor {
            at: self.frames.len() as u32,
            offsets: self.end.offsets + count,
            records: self.end.records + 1,
            bytes: self.end.bytes + in_object.unwrap_or(record.len() as u32),
            time_ms,
        };
    }

    /// Reserves memory for a record: in a small chunk for no more than that, and in a larger one for as much again.
    #[cold]
    fn grow(&mut self, record_bytes: usize) {
        let length = self.frames.len();
        let head_bytes = if record_bytes < SMALL_BYTES { SHORT_HEAD_BYTES } else { FRAME_BYTES };
        let wanted = length + head_bytes + record_bytes;
        let room = if length == 0 || wanted < SMALL_BYTES {
            (wanted + 7) / 16 * 16 + 8 // Allocations take a multiple of 16 bytes, and 8 are the allocator's.
        } else {
            wanted.next_power_of_two()
        };
        self.frames.reserve_exact(room - length);
    }

    /// Gives back the memory that a full chunk has reserved and will not use.
    pub(crate) fn close(&mut self) {
        self.frames.shrink_to(self.frames.len() + 2 * FRAME_BYTES); // Less is of no use to the allocator.
        self.index.shrink_to_fit();
    }

    pub(crate) fn first_offset(&self) -> Offset {
        self.first_offset
    }

    /// The offset after its last record.
    pub(crate) fn next_offset(&self) -> Offset {
        self.first_offset + u64::from(self.end.offsets)
    }

    /// The size of all records of the log before this chunk, and with it, in bytes.
    pub(crate) fn log_bytes(&self) -> Range<u64> {
        self.start_bytes..self.start_bytes + u64::from(self.end.bytes)
    }

    pub(crate) fn base_time_ms(&self) -> u64 {
        self.base_time_ms
    }

    pub(crate) fn frames(&self) -> &[u8] {
        &self.frames
    }

    pub(crate) fn offset_at(&self, cursor: &Cursor) -> Offset {
        self.first_offset + u64::from(cursor.offsets)
    }

    /// A copy of the records between two cursors.
    pub(crate) fn copy(&self, from: &Cursor, to: &Cursor) -> Frames {
        Frames {
            first_offset: self.offset_at(from),
            next_offset: self.offset_at(to),
            base_time_ms: from.time_ms,
            last_time_ms: to.time_ms,
            size_bytes: u64::from(to.bytes.saturating_sub(from.bytes)),
            bytes: self.frames[from.at as usize..to.at as usize].to_vec(),
        }
    }

    /// The records between two cursors.
    pub(crate) fn records(&self, from: &Cursor, to: &Cursor) -> ChunkRecords<'_> {
        ChunkRecords {
            frames: ByteReader(
                self.frames.get(from.at as usize..to.at as usize).unwrap_or_default(),
            ),
            offset: self.first_offset + u64::from(from.offsets),
            time_ms: from.time_ms,
        }
    }

    /// The latest time of a record; 0 if there is none.
    pub(crate) fn max_time_ms(&self) -> u64 {
        let (mut cursor, mut max_time_ms) = (self.start(), 0);
        while let Some(record) = self.step(&mut cursor) {
            max_time_ms = max_time_ms.max(record.time_ms);
            self.skip_plain(&mut cursor, u64::MAX); // They have the same time.
        }
        max_time_ms
    }

    pub(crate) fn start(&self) -> Cursor {
        Cursor { time_ms: self.base_time_ms, ..Cursor::default() }
    }

    pub(crate) fn end(&self) -> Cursor {
        self.end
    }

    /// The first record that reaches the threshold, from the record that holds an offset on.
    pub(crate) fn search(&self, from: Offset, threshold: Threshold) -> Option<FoundRecord> {
        let mut next = self.find(from);
        loop {
            let record = self.step(&mut next)?;
            if threshold.is_reached(self.log_bytes_before(&next), record.time_ms) {
                return Some(FoundRecord { offset: record.offset, time_ms: record.time_ms });
            }
        }
    }

    /// A cursor to the record that holds an offset, or to the first one.
    pub(crate) fn find(&self, offset: Offset) -> Cursor {
        let wanted = offset.saturating_sub(self.first_offset);
        let is_before = |entry: &Cursor| u64::from(entry.offsets) <= wanted;
        let mut cursor = match self.index.last() {
            None => self.start(),
            Some(last) if is_before(last) => *last, // The tail, which most reads want.
            Some(_) => match self.index.partition_point(is_before) {
                0 => self.start(),
                after => self.index[after - 1],
            },
        };
        loop {
            self.skip_plain(&mut cursor, wanted);
            let mut next = cursor;
            let is_there = u64::from(cursor.offsets) >= wanted || self.step(&mut next).is_none();
            if is_there || u64::from(next.offsets) > wanted {
                return cursor;
            }
            cursor = next;
        }
    }

    /// Moves a cursor on, at most to an offset, while the records there are short, take one offset and have the time
    /// of the record before. Most records are like that, and then one byte of each is enough.
    #[expect(clippy::cast_possible_truncation, reason = "as much as the chunk holds, or less")]
    fn skip_plain(&self, cursor: &mut Cursor, wanted: u64) {
        let (mut at, mut left) = (cursor.at as usize, wanted.saturating_sub(cursor.offsets.into()));
        let before = left;
        while left > 0
            && let Some(head) = self.frames.get(at)
            && head & 0x81 == 0
        {
            at += 1 + usize::from(head >> 1);
            left -= 1;
        }
        let records = (before - left) as u32;
        cursor.offsets += records;
        cursor.records += records;
        cursor.bytes += at as u32 - cursor.at - records;
        cursor.at = at as u32;
    }

    /// A cursor to the frame that begins at this byte.
    pub(crate) fn cursor_at(&self, at: u32) -> Cursor {
        let mut cursor = self.start();
        while cursor.at < at && self.step(&mut cursor).is_some() {}
        debug_assert_eq!(cursor.at, at);
        cursor
    }

    pub(crate) fn log_bytes_before(&self, cursor: &Cursor) -> u64 {
        self.start_bytes + u64::from(cursor.bytes)
    }

    /// The record at a cursor, which moves on behind it. None at the end.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "as much as the chunk holds, or less")]
    pub(crate) fn step(&self, cursor: &mut Cursor) -> Option<Record<'_>> {
        let mut reader = ByteReader(self.frames.get(cursor.at as usize..self.end.at as usize)?);
        let frame = take_frame(&mut reader, cursor.time_ms)?;
        let (size_bytes, Frame { count, time_ms, record, .. }) = (frame.size_bytes(), frame);
        let offset = self.first_offset + u64::from(cursor.offsets);
        *cursor = Cursor {
            at: self.end.at - reader.0.len() as u32,
            offsets: cursor.offsets.checked_add(count)?,
            records: cursor.records + 1,
            bytes: cursor.bytes.saturating_add(size_bytes),
            time_ms,
        };
        Some(Record { offset, count, time_ms, bytes: record })
    }

    /// The end of the records that the budget allows, from one cursor to another at most.
    pub(crate) fn allowed(&self, from: Cursor, to: Cursor, budget: &mut LogBudget) -> Cursor {
        if from.at >= to.at {
            return from;
        }
        let records = to.records.saturating_sub(from.records);
        let bytes = to.bytes.saturating_sub(from.bytes);
        if budget.takes_all(records.into(), bytes.into()) {
            return to;
        }
        let (mut end, mut next) = (from, from);
        while end.at < to.at
            && self.step(&mut next).is_some()
            && budget.take((next.bytes - end.bytes).into())
        {
            end = next;
        }
        end
    }

    /// The records between two cursors, as a chunk of their own without an index.
    pub(crate) fn cut_out(&self, from: Cursor, to: Cursor) -> Self {
        Self {
            first_offset: self.first_offset + u64::from(from.offsets),
            start_bytes: self.start_bytes + u64::from(from.bytes),
            base_time_ms: from.time_ms,
            end: to.since(&from),
            frames: self.frames[from.at as usize..to.at as usize].to_vec(),
            index: RareVec::default(),
        }
    }

    pub(crate) fn drop_before(&mut self, cursor: Cursor) {
        if cursor.at == 0 {
            return;
        }
        self.index.remove_first(self.index.partition_point(|entry| entry.at <= cursor.at));
        self.index.iter_mut().for_each(|entry| *entry = entry.since(&cursor));
        self.frames.drain(..cursor.at as usize);
        self.frames.shrink_to(2 * self.frames.len());
        self.first_offset += u64::from(cursor.offsets);
        self.start_bytes += u64::from(cursor.bytes);
        self.base_time_ms = cursor.time_ms;
        self.end = self.end.since(&cursor);
    }
}

impl Cursor {
    fn since(&self, start: &Self) -> Self {
        Self {
            at: self.at - start.at,
            offsets: self.offsets - start.offsets,
            records: self.records - start.records,
            bytes: self.bytes - start.bytes,
            time_ms: self.time_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records of all sizes and counts, at times that go forth and back.
    fn chunk(records: u32) -> Chunk {
        let mut chunk = Chunk::new(100, 7_000);
        for n in 0..records {
            let record = vec![n.to_le_bytes()[0]; (n * 37 % 130) as usize];
            chunk.push(&record, None, 1 + n % 3, u64::from(1_000 + n * 13 % 50));
        }
        chunk
    }

    fn records(chunk: &Chunk) -> Vec<Record<'_>> {
        let mut cursor = chunk.start();
        std::iter::from_fn(|| chunk.step(&mut cursor)).collect()
    }

    #[test]
    fn every_record_is_found_at_each_of_its_offsets() {
        let chunk = chunk(300);
        assert!(chunk.index.len() > 10);
        let mut next = 100;
        for record in records(&chunk) {
            assert_eq!(record.offset, next);
            next += u64::from(record.count);
            for offset in record.offset..next {
                assert_eq!(chunk.step(&mut chunk.find(offset)), Some(record));
            }
        }
        assert_eq!(next, chunk.next_offset());
        assert_eq!(chunk.find(0), chunk.start());
    }

    #[test]
    fn a_part_is_the_same_records_and_so_is_what_is_left() {
        let whole = chunk(301);
        let all = records(&whole);
        for first in [0, 1, 150, 300] {
            let (from, to) = (whole.find(all[first].offset), whole.end());
            let part = whole.cut_out(from, to);
            assert_eq!(records(&part), all[first..]);
            let times = all[first..].iter().map(|record| record.time_ms);
            assert_eq!(Some(part.max_time_ms()), times.max());
            let mut left = whole.clone();
            left.drop_before(from);
            assert_eq!(records(&left), all[first..]);
            assert_eq!(left.log_bytes(), part.log_bytes());
            for record in &all[first..] {
                assert_eq!(left.step(&mut left.find(record.offset)), Some(*record));
            }
            let (first_offset, counts) = (part.first_offset, part.counts());
            let (start_bytes, base_time_ms) = (part.start_bytes, part.base_time_ms);
            let again =
                Chunk::of_frames(first_offset, start_bytes, base_time_ms, counts, &part.frames);
            let again = again.unwrap();
            assert_eq!((records(&again), again.counts()), (all[first..].to_vec(), counts));
        }
    }

    #[test]
    fn a_small_record_costs_one_byte_more_and_no_mark() {
        let mut chunk = Chunk::new(0, 0);
        for _ in 0..10 {
            chunk.push(b"0123456789", None, 1, 5);
        }
        assert_eq!((chunk.frames.len(), chunk.index.len()), (110, 0));
    }

    #[test]
    fn a_small_chunk_has_room_for_one_record_more_and_a_large_one_never_for_more_than_a_chunk() {
        let mut chunk = Chunk::new(0, 0);
        while chunk.has_room(10, 1) {
            chunk.push(b"0123456789", None, 1, chunk.end.time_ms + 300);
            let (length, room) = (chunk.frames.len(), chunk.frames.capacity());
            assert!(room <= if length < 100 { length + 24 } else { CHUNK_BYTES }, "{length}");
        }
    }

    /// Damaged frames or numbers: reading ends, and stays within the frames.
    #[test]
    fn frames_that_are_none_end_the_records() {
        let chunk = chunk(9);
        for length in 0..=chunk.frames.len() {
            let mut frames = chunk.frames[..length].to_vec();
            if let Some(last) = frames.last_mut() {
                *last = 0xff;
            }
            let counts = ChunkCounts { bytes: 0, ..chunk.counts() };
            let Some(read) = Chunk::of_frames(100, 0, 0, counts, &frames) else { continue };
            assert!(records(&read).len() <= 9);
            let mut budget = LogBudget::strict(50, 24);
            let to = read.allowed(read.find(103), read.end(), &mut budget);
            assert!(read.records(&read.start(), &to).count() <= 9);
        }
        assert!(
            Chunk::of_frames(0, 0, 0, ChunkCounts { records: 0, ..chunk.counts() }, &[1]).is_none()
        );
    }

    #[test]
    fn what_is_allowed_is_counted_record_by_record_where_not_all_is() {
        let chunk = chunk(20);
        let all = records(&chunk);
        let cost = |record: &Record<'_>| record.bytes.len() as u64 + 24;
        for wanted in 0..=all.len() {
            let cost: u64 = all[..wanted].iter().map(cost).sum();
            let end = chunk.allowed(chunk.start(), chunk.end(), &mut LogBudget::strict(cost, 24));
            assert_eq!(end.records as usize, wanted);
        }
        let end = chunk.allowed(chunk.start(), chunk.end(), &mut LogBudget::with_first(0, 24));
        assert_eq!(end.records, 1);
    }
}
