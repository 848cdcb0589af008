//! Frame encoding. Each frame of a chunk holds one payload.

use crate::bytes::{ByteReader, put_timestamp_delta, put_varint};
use crate::offset::Offset;

/// The maximum size of a frame header: four varints and a zero byte.
pub(super) const MAX_FRAME_HEADER_BYTES: usize = 5 + 1 + 5 + 5 + 10;

/// The lowest bit of a frame's first varint. If it is set, the header has further fields.
pub(super) const LONG_FRAME_FLAG: u8 = 1;

/// A payload that was read from a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Payload<'a> {
    /// The first offset that the payload occupies.
    pub offset: Offset,
    /// The number of offsets that the payload occupies, at least 1.
    pub count: u32,
    /// The timestamp, in Unix milliseconds.
    pub time_ms: u64,
    /// The bytes, exactly as they were appended.
    pub bytes: &'a [u8],
}

/// A payload as its frame holds it, which may be as a reference.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FramedPayload<'a> {
    pub(crate) payload: Payload<'a>,
    /// The payload's size, if it is stored elsewhere. `payload.bytes` is then its encoded location.
    pub(crate) object_size: Option<u32>,
}

pub(super) struct Frame<'a> {
    pub(super) count: u32,
    pub(super) time_ms: u64,
    /// The payload's size, if it is stored in a data object. In that case `payload` is its encoded
    /// location.
    object_size: Option<u32>,
    pub(super) payload: &'a [u8],
}

impl Frame<'_> {
    #[expect(clippy::cast_possible_truncation, reason = "a payload is at most 1 GiB")]
    pub(super) fn size_bytes(&self) -> u32 {
        self.object_size.unwrap_or(self.payload.len() as u32)
    }
}

#[inline]
pub(super) fn read_frame<'a>(
    reader: &mut ByteReader<'a>,
    previous_time_ms: u64,
) -> Option<Frame<'a>> {
    let header = reader.varint_usize()?;
    if header & usize::from(LONG_FRAME_FLAG) == 0 {
        let payload = reader.take(header >> 1)?;
        return Some(Frame { count: 1, time_ms: previous_time_ms, object_size: None, payload });
    }
    let mut count = reader.varint32()?;
    let mut object_size = None;
    if count == 0 {
        object_size = Some(reader.varint32()?);
        count = reader.varint32().filter(|count| *count > 0)?;
    }
    let time_ms = reader.timestamp_from_delta(previous_time_ms)?;
    Some(Frame { count, time_ms, object_size, payload: reader.take(header >> 1)? })
}

/// Appends a long-form frame header. It is needed if the payload occupies several offsets, has a
/// different timestamp than the previous one, or is stored in a data object.
pub(super) fn put_long_frame_header(
    inline_bytes: usize,
    object_size: Option<u32>,
    count: u32,
    previous_time_ms: u64,
    time_ms: u64,
    frames: &mut Vec<u8>,
) {
    put_varint((inline_bytes as u64) << 1 | u64::from(LONG_FRAME_FLAG), frames);
    if let Some(size_bytes) = object_size {
        frames.push(0);
        put_varint(size_bytes.into(), frames);
    }
    put_varint(count.into(), frames);
    put_timestamp_delta(previous_time_ms, time_ms, frames);
}

/// An owned copy of a range of frames.
#[derive(Clone, Debug)]
pub(crate) struct OwnedFrames {
    pub(crate) first_offset: Offset,
    pub(crate) next_offset: Offset,
    pub(super) base_time_ms: u64,
    pub(super) last_time_ms: u64,
    /// The total size of the payloads. It may be a slight overestimate.
    pub(super) size_bytes: u64,
    pub(super) bytes: Vec<u8>,
}

impl OwnedFrames {
    /// Creates an empty buffer with capacity for `count` payloads that total `size_bytes`.
    #[expect(clippy::cast_possible_truncation, reason = "bounded by the size of a read")]
    pub(crate) fn with_capacity(first_offset: Offset, count: usize, size_bytes: u64) -> Self {
        let capacity = size_bytes as usize + count * MAX_FRAME_HEADER_BYTES;
        Self {
            first_offset,
            next_offset: first_offset,
            base_time_ms: 0,
            last_time_ms: 0,
            size_bytes,
            bytes: Vec::with_capacity(capacity),
        }
    }

    pub(crate) fn push(&mut self, count: u32, time_ms: u64, payload: &[u8]) {
        put_long_frame_header(
            payload.len(),
            None,
            count,
            self.last_time_ms,
            time_ms,
            &mut self.bytes,
        );
        self.bytes.extend_from_slice(payload);
        self.last_time_ms = time_ms;
        self.next_offset += u64::from(count);
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn payloads(&self) -> ChunkPayloadIter<'_> {
        ChunkPayloadIter {
            frames: ByteReader(&self.bytes),
            offset: self.first_offset,
            time_ms: self.base_time_ms,
        }
    }

    /// Removes all payloads at or after offset `end`, and frees their memory.
    pub(crate) fn truncate_from(&mut self, end: Offset) {
        let mut payloads = self.payloads();
        let mut next_offset = self.first_offset;
        let mut removed_bytes = self.bytes.len();
        while let Some(payload) = payloads.next()
            && payload.offset + u64::from(payload.count) <= end
        {
            next_offset = payloads.offset;
            removed_bytes = payloads.frames.remaining().len();
        }
        self.next_offset = next_offset;
        self.bytes.truncate(self.bytes.len() - removed_bytes);
        self.bytes.shrink_to_fit();
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ChunkPayloadIter<'a> {
    pub(super) frames: ByteReader<'a>,
    pub(super) offset: Offset,
    pub(super) time_ms: u64,
}

impl<'a> Iterator for ChunkPayloadIter<'a> {
    type Item = Payload<'a>;

    #[inline]
    fn next(&mut self) -> Option<Payload<'a>> {
        self.next_framed().map(|framed| framed.payload)
    }
}

impl<'a> ChunkPayloadIter<'a> {
    /// Like [`next`](Iterator::next), but also tells a reference from a payload.
    #[expect(clippy::inline_always, reason = "a call adds 35 % to a poll of small messages")]
    #[inline(always)]
    pub(crate) fn next_framed(&mut self) -> Option<FramedPayload<'a>> {
        let frame = read_frame(&mut self.frames, self.time_ms)?;
        let Frame { count, time_ms, object_size, payload } = frame;
        let offset = self.offset;
        self.offset = offset.checked_add(count.into())?;
        self.time_ms = time_ms;
        Some(FramedPayload {
            payload: Payload { offset, count, time_ms, bytes: payload },
            object_size,
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::chunk::Chunk;

    #[test]
    fn truncation_frees_the_removed_payloads() {
        let mut chunk = Chunk::new(0, 0);
        (0..10).for_each(|_| chunk.push(&[7; 1_000], None, 1, 0));
        let mut frames = chunk.copy_frames(&chunk.start_cursor(), &chunk.end_cursor());
        frames.truncate_from(1);
        assert_eq!(frames.payloads().count(), 1);
        assert!(frames.bytes.capacity() < 2_000);
    }
}
