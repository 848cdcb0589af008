//! The frames of a chunk: each has one record.

use crate::bytes::{ByteReader, put_difference, put_varint};
use crate::offset::Offset;

/// The largest size of a frame without its record, in bytes: four varints and a zero.
pub(super) const FRAME_BYTES: usize = 5 + 1 + 5 + 5 + 10;

/// A record, as it is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The first offset that it takes.
    pub offset: Offset,
    /// How many offsets it takes, at least 1.
    pub count: u32,
    /// The record's time, in milliseconds since 1970.
    pub time_ms: u64,
    /// The bytes, as they were appended.
    pub bytes: &'a [u8],
}

pub(super) struct Frame<'a> {
    pub(super) count: u32,
    pub(super) time_ms: u64,
    /// The size of the record, in bytes, if it lies in an object: `record` says where.
    in_object: Option<u32>,
    pub(super) record: &'a [u8],
}

impl Frame<'_> {
    #[expect(clippy::cast_possible_truncation, reason = "a record has at most 1 GiB")]
    pub(super) fn size_bytes(&self) -> u32 {
        self.in_object.unwrap_or(self.record.len() as u32)
    }
}

#[inline]
pub(super) fn take_frame<'a>(
    reader: &mut ByteReader<'a>,
    time_before_ms: u64,
) -> Option<Frame<'a>> {
    let head = reader.size()?;
    if head & 1 == 0 {
        let record = reader.take(head >> 1)?;
        return Some(Frame { count: 1, time_ms: time_before_ms, in_object: None, record });
    }
    let (mut count, mut in_object) = (reader.varint32()?, None);
    if count == 0 {
        in_object = Some(reader.varint32()?);
        count = reader.varint32().filter(|count| *count > 0)?;
    }
    let time_ms = reader.difference(time_before_ms)?;
    Some(Frame { count, time_ms, in_object, record: reader.take(head >> 1)? })
}

/// Appends the long form of a frame's head: for a record that takes several offsets, has another time than the record
/// before, or lies in an object.
pub(super) fn put_long_head(
    here_bytes: usize,
    in_object: Option<u32>,
    count: u32,
    times_ms: [u64; 2],
    frames: &mut Vec<u8>,
) {
    put_varint((here_bytes as u64) << 1 | 1, frames);
    if let Some(size_bytes) = in_object {
        frames.push(0);
        put_varint(size_bytes.into(), frames);
    }
    put_varint(count.into(), frames);
    put_difference(times_ms[0], times_ms[1], frames);
}

/// A copy of some frames.
#[derive(Clone, Debug)]
pub(crate) struct Frames {
    pub(crate) first_offset: Offset,
    pub(crate) next_offset: Offset,
    pub(super) base_time_ms: u64,
    pub(super) last_time_ms: u64,
    /// The size of the records, in bytes, or a little more.
    pub(super) size_bytes: u64,
    pub(super) bytes: Vec<u8>,
}

impl Frames {
    /// An empty copy, with memory for a few records of `size_bytes` together.
    #[expect(clippy::cast_possible_truncation, reason = "it is no more than a read takes")]
    pub(crate) fn of(first_offset: Offset, size_bytes: u64) -> Self {
        let bytes = Vec::with_capacity(size_bytes as usize + 16 * FRAME_BYTES);
        let (next_offset, base_time_ms, last_time_ms) = (first_offset, 0, 0);
        Self { first_offset, next_offset, base_time_ms, last_time_ms, size_bytes, bytes }
    }

    pub(crate) fn push(&mut self, count: u32, time_ms: u64, record: &[u8]) {
        put_long_head(record.len(), None, count, [self.last_time_ms, time_ms], &mut self.bytes);
        self.bytes.extend_from_slice(record);
        self.last_time_ms = time_ms;
        self.next_offset += u64::from(count);
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn records(&self) -> ChunkRecords<'_> {
        ChunkRecords {
            frames: ByteReader(&self.bytes),
            offset: self.first_offset,
            time_ms: self.base_time_ms,
        }
    }

    /// Removes all records at or after an offset.
    pub(crate) fn end_before(&mut self, end: Offset) {
        let mut records = self.records();
        let mut kept = (self.first_offset, self.bytes.len());
        while let Some(record) = records.next()
            && record.offset + u64::from(record.count) <= end
        {
            kept = (records.offset, records.frames.0.len());
        }
        let (next_offset, rest_bytes) = kept;
        self.next_offset = next_offset;
        self.bytes.truncate(self.bytes.len() - rest_bytes);
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ChunkRecords<'a> {
    pub(super) frames: ByteReader<'a>,
    pub(super) offset: Offset,
    pub(super) time_ms: u64,
}

impl<'a> Iterator for ChunkRecords<'a> {
    type Item = Record<'a>;

    #[inline]
    fn next(&mut self) -> Option<Record<'a>> {
        self.next_with_size().map(|(record, _)| record)
    }
}

impl<'a> ChunkRecords<'a> {
    /// The next record. If it lies in an object, its bytes say where, and its size there is returned, too.
    #[inline]
    pub(crate) fn next_with_size(&mut self) -> Option<(Record<'a>, Option<u32>)> {
        let frame = take_frame(&mut self.frames, self.time_ms)?;
        let Frame { count, time_ms, in_object, record } = frame;
        let offset = self.offset;
        self.offset = offset.checked_add(count.into())?;
        self.time_ms = time_ms;
        Some((Record { offset, count, time_ms, bytes: record }, in_object))
    }
}
