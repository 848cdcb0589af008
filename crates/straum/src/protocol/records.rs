//! The single records of a batch: their number, their times, and whether they have keys. Compressed ones are
//! decompressed for that, up to a limit, as Java's consumers do it. Never changes a batch.

use std::borrow::Cow;
use std::io::{self, Read};
use std::ops::Range;

use ruzstd::decoding::errors::FrameDecoderError;
use ruzstd::decoding::errors::ReadFrameHeaderError::SkipFrame;
use ruzstd::decoding::{FrameDecoder, StreamingDecoder};

use super::batch::{HEADER_BYTES, Header};

use crate::convert::lossless;

/// The largest size of a batch's records when decompressed, in bytes.
const MAX_BYTES: u64 = 100 * 1024 * 1024;

/// The largest number of bytes that snappy makes of one.
const MAX_SNAPPY_FACTOR: usize = 64;

/// The start of a stream of the Java library for snappy. Two version numbers of 4 bytes each follow, then blocks behind
/// their lengths. Other clients write one bare block.
const SNAPPY_MAGIC: &[u8] = b"\x82SNAPPY\0";

/// The parts of a record that the broker needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The difference between its offset and that of the batch's first record.
    pub delta: u32,
    /// The time in milliseconds since 1970; -1 if it has none.
    pub time_ms: i64,
    /// The key; `None` if it has none.
    pub key: Option<&'a [u8]>,
    /// Whether it has a value. One with a key alone says that the key is gone.
    pub has_value: bool,
    /// Its key, its value and its headers, as they are in the batch.
    pub content: &'a [u8],
}

/// The bytes of a batch's records, decompressed.
///
/// # Errors
/// The bytes cannot be decompressed, or there are too many.
pub fn decompress<'a>(header: &Header, batch: &'a [u8]) -> io::Result<Cow<'a, [u8]>> {
    let packed = batch.get(HEADER_BYTES..).unwrap_or_default();
    match header.compression {
        0 => return Ok(Cow::Borrowed(packed)),
        1 => read_all(flate2::read::MultiGzDecoder::new(packed)),
        2 => snappy(packed),
        3 => read_all(lz4_flex::frame::FrameDecoder::new(packed)), // Only the first frame, as in Java.
        _ => zstd(packed),
    }
    .map(Cow::Owned)
}

fn read_all(packed: impl Read) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    read_into(&mut body, packed)?;
    Ok(body)
}

fn read_into(body: &mut Vec<u8>, packed: impl Read) -> io::Result<()> {
    packed.take(MAX_BYTES + 1 - body.len() as u64).read_to_end(body)?;
    if body.len() as u64 > MAX_BYTES { Err(too_large()) } else { Ok(()) }
}

fn too_large() -> io::Error {
    io::Error::other("the records are too large")
}

/// Decompresses one frame after the other. Skippable frames hold something else than records.
fn zstd(mut packed: &[u8]) -> io::Result<Vec<u8>> {
    let (mut body, mut decoder) = (Vec::new(), FrameDecoder::new());
    while !packed.is_empty() {
        let skipped = match StreamingDecoder::new_with_decoder(&mut packed, &mut decoder) {
            Ok(frame) => read_into(&mut body, frame).map(|()| 0)?,
            Err(FrameDecoderError::ReadFrameHeaderError(SkipFrame { length, .. })) => length,
            Err(error) => return Err(io::Error::other(error)),
        };
        packed = packed.get(skipped as usize..).ok_or(io::ErrorKind::UnexpectedEof)?;
    }
    Ok(body)
}

/// Decompresses one bare block, or one stream of Java's library after the other.
fn snappy(mut packed: &[u8]) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    if !packed.starts_with(SNAPPY_MAGIC) {
        put_snappy_block(packed, &mut body)?;
        return Ok(body);
    }
    while !packed.is_empty() {
        if let Some(stream) = packed.strip_prefix(SNAPPY_MAGIC) {
            packed = stream.get(8..).ok_or(io::ErrorKind::UnexpectedEof)?;
            continue;
        }
        let (length, rest) = packed.split_first_chunk().ok_or(io::ErrorKind::UnexpectedEof)?;
        let block = rest.split_at_checked(u32::from_be_bytes(*length) as usize);
        let (block, rest) = block.ok_or(io::ErrorKind::UnexpectedEof)?;
        put_snappy_block(block, &mut body)?;
        packed = rest;
    }
    Ok(body)
}

fn put_snappy_block(block: &[u8], body: &mut Vec<u8>) -> io::Result<()> {
    let start = body.len();
    let size = snap::raw::decompress_len(block)?;
    let is_possible = size <= block.len().saturating_mul(MAX_SNAPPY_FACTOR);
    if !is_possible || (start + size) as u64 > MAX_BYTES {
        return Err(too_large());
    }
    body.resize(start + size, 0);
    snap::raw::Decoder::new().decompress(block, &mut body[start..])?;
    Ok(())
}

/// The facts about all records of a batch together, which are those that its header announces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified {
    /// The ranges of the indexes of records without a key.
    pub keyless: Vec<Range<u32>>,
    /// The earliest time of a record, in milliseconds since 1970; `None` if none has a time.
    pub min_time_ms: Option<i64>,
    /// The latest time of a record, in milliseconds since 1970; -1 if none has a time.
    pub max_time_ms: i64,
}

/// Verifies that decompressed bytes are exactly the records that the header announces; `None` if they are others.
pub fn verify(header: &Header, body: &[u8]) -> Option<Verified> {
    let mut records = Records::new(*header, body);
    let mut max_time_ms = -1;
    let mut keyless: Vec<Range<u32>> = Vec::new();
    let mut min_time_ms = i64::MAX;
    for index in 0..header.count {
        let record = records.next().filter(|record| record.delta == index)?;
        max_time_ms = record.time_ms.max(max_time_ms);
        if record.time_ms != -1 {
            min_time_ms = min_time_ms.min(record.time_ms);
        }
        if record.key.is_some() {
            continue;
        }
        match keyless.last_mut() {
            Some(range) if range.end == index => range.end += 1,
            _ => keyless.push(index..index + 1),
        }
    }
    let min_time_ms = (min_time_ms != i64::MAX).then_some(min_time_ms);
    records.rest.is_empty().then_some(Verified { keyless, min_time_ms, max_time_ms })
}

/// Iterates over the records of a batch, up to the first one that is broken. There may be gaps between their offsets.
#[derive(Debug)]
pub struct Records<'a> {
    header: Header,
    rest: &'a [u8],
    /// The lowest delta that the next record can have.
    next: u32,
}

impl<'a> Records<'a> {
    /// The records in the decompressed bytes of a batch.
    pub fn new(header: Header, body: &'a [u8]) -> Self {
        Self { header, rest: body, next: 0 }
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Record<'a>;

    #[inline]
    fn next(&mut self) -> Option<Record<'a>> {
        let length = varint(&mut self.rest)?;
        let (mut record, rest) = self.rest.split_at_checked(usize::try_from(length).ok()?)?;
        let (_attributes, fields) = record.split_first()?;
        record = fields;
        let time = varint(&mut record)?;
        let delta = u32::try_from(varint(&mut record)?).ok().filter(|delta| *delta >= self.next)?;
        let content = record;
        let key = take_bytes(&mut record).ok()?;
        let has_value = take_bytes(&mut record).ok()?.is_some();
        for _ in 0..varint(&mut record)? {
            take_bytes(&mut record).ok()??; // The name of a record header, which is never null.
            take_bytes(&mut record).ok()?;
        }
        if !record.is_empty() {
            return None;
        }
        self.rest = rest;
        self.next = delta.checked_add(1)?;
        let time_ms = if self.header.has_append_time {
            self.header.max_time_ms
        } else {
            self.header.base_time_ms.saturating_add(time)
        };
        Some(Record { delta, time_ms, key, has_value, content })
    }
}

/// The bytes of a record are not those of a record.
pub(super) struct Broken;

/// Takes bytes with their length before them; `None` if they are null.
#[inline]
pub(super) fn take_bytes<'a>(rest: &mut &'a [u8]) -> Result<Option<&'a [u8]>, Broken> {
    let length = varint(rest).ok_or(Broken)?;
    if length == -1 {
        return Ok(None);
    }
    let length = usize::try_from(length).map_err(|_| Broken)?;
    let (bytes, after) = rest.split_at_checked(length).ok_or(Broken)?;
    *rest = after;
    Ok(Some(bytes))
}

/// Appends a record to those of a batch without compression. `time` and `delta` are its distances from the batch's first record, in
/// milliseconds and in offsets.
pub fn put_record(time: i64, delta: u32, content: &[u8], body: &mut Vec<u8>) {
    let bytes = 1 + varint_bytes(time) + varint_bytes(delta.into()) + content.len();
    put_varint(lossless(bytes), body);
    body.push(0); // No attribute has a meaning yet.
    put_varint(time, body);
    put_varint(delta.into(), body);
    body.extend_from_slice(content);
}

fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)).cast_unsigned()
}

fn varint_bytes(value: i64) -> usize {
    (zigzag(value) | 1).ilog2() as usize / 7 + 1
}

pub(super) fn put_varint(value: i64, out: &mut Vec<u8>) {
    let mut rest = zigzag(value);
    while rest >= 0x80 {
        out.push(rest.to_le_bytes()[0] | 0x80);
        rest >>= 7;
    }
    out.push(rest.to_le_bytes()[0]);
}

/// A signed varint (zigzag) of at most 64 bits.
#[inline]
pub(super) fn varint(rest: &mut &[u8]) -> Option<i64> {
    let value;
    (value, *rest) = match **rest {
        [low @ ..0x80, ref left @ ..] => (low.into(), left),
        [low, high @ ..0x80, ref left @ ..] => (u64::from(low & 0x7F) | u64::from(high) << 7, left),
        _ => long_varint(rest)?,
    };
    let magnitude = (value >> 1).cast_signed();
    Some(if value & 1 == 0 { magnitude } else { !magnitude })
}

/// An unsigned varint of any length, and the bytes behind it.
#[cold]
fn long_varint(mut rest: &[u8]) -> Option<(u64, &[u8])> {
    let mut value = 0_u64;
    for shift in (0..64).step_by(7) {
        let (byte, left) = rest.split_first()?;
        rest = left;
        value |= u64::from(byte & 0x7F) << shift;
        if byte & 0x80 == 0 {
            return Some((value, rest));
        }
    }
    None
}
