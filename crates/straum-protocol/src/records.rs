//! Parses and encodes the individual records of a batch. Never modifies a batch.
//!
//! The layout is that of "Record" under "Message Format" in Kafka's documentation
//! (<https://kafka.apache.org/documentation/#record>). Varints are zigzag-encoded, as in Protobuf.
//!
//! ```text
//! length          varint   The size of all other fields.
//! attributes      int8     Unused.
//! timestampDelta  varint
//! offsetDelta     varint
//! key             bytes    ┐ The content. "Bytes" are a varint length, or -1 for null, and then
//! value           bytes    │ that many bytes.
//! headersCount    varint   │
//! headers                  ┘ A name and a value each, both as bytes.
//! ```
//!
//! A batch that one client cannot read blocks that client's consumers forever, so parsing and
//! decompression are as strict as the strictest client. `tests/clients/java-reader` fuzzes them.

#![expect(clippy::inline_always, reason = "saves a Produce request about 1 % of its instructions")]

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::io::{self, Cursor, Read};
use std::mem;
use std::ops::Range;
use std::sync::{Arc, Weak};

use flate2::bufread::GzDecoder;
use zstd::zstd_safe::{self, DCtx};

use super::batch::{BatchHeader, HEADER_BYTES, NO_TIMESTAMP, codec_id};
use super::lz4;
use crate::convert::lossless_cast;

/// The maximum decompressed size of a batch's records, in bytes.
pub const MAX_DECOMPRESSED_BYTES: usize = 100 * 1024 * 1024;

/// The output that a decoder may have produced in the block at which it failed, in bytes.
const FAILED_BLOCK_BYTES: usize = 128 * 1024;

/// An upper bound on snappy's compression ratio.
const MAX_SNAPPY_RATIO: usize = 64;

/// The magic number of a snappy-java stream. It is followed by two 4-byte version numbers and then
/// length-prefixed blocks. Other clients write a single raw block.
const SNAPPY_MAGIC: &[u8] = b"\x82SNAPPY\0";

/// The size of the header of a snappy-java stream, in bytes.
const SNAPPY_HEADER_BYTES: usize = SNAPPY_MAGIC.len() + 8;

/// The maximum length of the file name or comment in a gzip header that Go reads, in bytes.
const MAX_GZIP_TEXT_BYTES: usize = 511;

/// The length of a null key, value or header value.
pub(super) const NULL_LENGTH: i64 = -1;

/// Set in each byte of a varint but the last. The other bits hold the value, lowest first.
pub(super) const VARINT_CONTINUES: u8 = 0x80;
pub(super) const VARINT_VALUE_MASK: u8 = !VARINT_CONTINUES;
pub(super) const VARINT_VALUE_BITS: usize = 7;

/// The parts of a record that the broker needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The offset relative to the batch's base offset.
    pub offset_delta: u32,
    /// The timestamp in Unix milliseconds, or [`NO_TIMESTAMP`].
    pub time_ms: i64,
    /// The key; `None` if null.
    pub key: Option<&'a [u8]>,
    /// Whether the value is not null. A record with a key and no value is a tombstone.
    pub has_value: bool,
    /// The encoded key, value and headers.
    pub content: &'a [u8],
}

/// Returns the decompressed records of a batch, up to [`MAX_DECOMPRESSED_BYTES`].
///
/// # Errors
/// Fails like [`Decompressor::decompress`].
pub fn decompress<'a>(header: &BatchHeader, batch: &'a [u8]) -> io::Result<Cow<'a, [u8]>> {
    Decompressor::new(MAX_DECOMPRESSED_BYTES).decompress(header, batch)
}

/// Decompresses batches up to a size limit, and remembers whether a batch exceeded the limit.
#[derive(Debug)]
pub struct Decompressor {
    max_bytes: usize,
    /// The output so far, in bytes, including that of failed batches.
    total_bytes: Cell<usize>,
    /// The size that was checked last, in bytes: how far a failed batch got.
    checked_bytes: Cell<usize>,
    has_hit_limit: Cell<bool>,
    /// The work is canceled once this can no longer be upgraded.
    requester: Option<Weak<()>>,
}

impl Decompressor {
    /// Creates a decompressor for up to `max_bytes` of records per batch. It takes up to three
    /// times that much memory.
    pub fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            total_bytes: Cell::new(0),
            checked_bytes: Cell::new(0),
            has_hit_limit: Cell::new(false),
            requester: None,
        }
    }

    /// Makes all further work fail once `requester` has been dropped.
    #[must_use]
    pub fn cancel_with(self, requester: &Arc<()>) -> Self {
        Self { requester: Some(Arc::downgrade(requester)), ..self }
    }

    /// Returns whether nobody waits for the result any more.
    pub fn is_canceled(&self) -> bool {
        self.requester.as_ref().is_some_and(|requester| requester.strong_count() == 0)
    }

    /// Returns whether anything has exceeded the size limit.
    pub fn has_hit_limit(&self) -> bool {
        self.has_hit_limit.get()
    }

    /// Returns the output so far, in bytes, including that of failed batches. It is a measure of the
    /// time that the decompressor has taken.
    pub fn total_bytes(&self) -> usize {
        self.total_bytes.get()
    }

    /// Checks a size against the limit.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::FileTooLarge`] if it exceeds the limit, or the work is canceled.
    pub fn check_size(&self, bytes: usize) -> io::Result<()> {
        self.checked_bytes.set(bytes);
        if bytes <= self.max_bytes && !self.is_canceled() {
            return Ok(());
        }
        self.has_hit_limit.set(true);
        Err(io::ErrorKind::FileTooLarge.into())
    }

    /// Returns the decompressed records of a batch.
    ///
    /// # Errors
    /// Fails if the compressed data is malformed, or like [`check_size`](Self::check_size).
    pub fn decompress<'a>(
        &self,
        header: &BatchHeader,
        batch: &'a [u8],
    ) -> io::Result<Cow<'a, [u8]>> {
        let compressed = batch.get(HEADER_BYTES..).unwrap_or_default();
        if header.compression == codec_id::NONE {
            return Ok(Cow::Borrowed(compressed));
        }

        self.check_size(0)?; // Fails if the work has been canceled.
        let records = match header.compression {
            codec_id::GZIP => decompress_gzip(compressed, self),
            codec_id::SNAPPY => decompress_snappy(compressed, self),
            codec_id::LZ4 => decompress_lz4(compressed, self),
            _ => decompress_zstd(compressed, self),
        };

        // A batch that fails has cost time too, so its output counts toward the total.
        let failed_bytes = (self.checked_bytes.get() + FAILED_BLOCK_BYTES).min(self.max_bytes);
        self.total_bytes.update(|total| total + records.as_ref().map_or(failed_bytes, Vec::len));
        records.map(Cow::Owned)
    }
}

/// Returns whether a batch consists of several gzip members or snappy-java streams, given the size
/// of its decompressed records in bytes. Java reads such a batch, but librdkafka does not.
pub fn is_concatenated(header: &BatchHeader, batch: &[u8], records_bytes: usize) -> bool {
    let compressed = batch.get(HEADER_BYTES..).unwrap_or_default();
    match header.compression {
        // A member ends with its own decompressed size. No member is empty, so the size of the last
        // member equals the total only if there is no other member.
        codec_id::GZIP => {
            let last_member_bytes =
                compressed.last_chunk().map(|size| u32::from_le_bytes(*size) as usize);
            last_member_bytes != Some(records_bytes)
        }
        codec_id::SNAPPY if compressed.starts_with(SNAPPY_MAGIC) => {
            let mut rest = compressed.get(SNAPPY_HEADER_BYTES..).unwrap_or_default();
            while split_snappy_block(&mut rest).is_some() {}
            !rest.is_empty()
        }
        _ => false,
    }
}

/// Appends the output of a decoder to `body`, and returns its size in bytes.
fn append_output(
    decoder: impl Read,
    body: &mut Vec<u8>,
    limit: &Decompressor,
) -> io::Result<usize> {
    let remaining_bytes = limit.max_bytes.saturating_sub(body.len());
    // Reading one byte more shows whether the output exceeds the limit.
    let bytes = decoder.take(remaining_bytes as u64 + 1).read_to_end(body);
    limit.check_size(body.len()).and(bytes)
}

thread_local! {
    /// Reused because of its aligned allocation: glibc does not reuse the memory of such a block if
    /// smaller blocks were allocated beside it, so a decoder per batch can grow the heap by
    /// gigabytes.
    static GZIP_DECODER: RefCell<GzDecoder<Cursor<Vec<u8>>>> =
        RefCell::new(GzDecoder::new(Cursor::default()));
}

/// Decompresses concatenated gzip members.
fn decompress_gzip(compressed: &[u8], limit: &Decompressor) -> io::Result<Vec<u8>> {
    let mut input = Cursor::new(compressed.to_vec());
    let mut body = Vec::new();
    GZIP_DECODER.with_borrow_mut(|member| {
        while input.position() < compressed.len() as u64 {
            member.reset(input);
            let bytes = append_output(&mut *member, &mut body, limit);
            input = mem::take(member.get_mut());
            let texts = member
                .header()
                .into_iter()
                .flat_map(|header| [header.filename(), header.comment()]);
            // Java recurses for each empty member, until its stack overflows.
            if bytes? == 0 || texts.flatten().any(|text| text.len() > MAX_GZIP_TEXT_BYTES) {
                return Err(io::ErrorKind::InvalidData.into());
            }
        }
        Ok(body)
    })
}

fn decompress_lz4(compressed: &[u8], limit: &Decompressor) -> io::Result<Vec<u8>> {
    let mut size = 0;
    let body = lz4::decompress(compressed, |bytes| {
        size = bytes;
        bytes <= limit.max_bytes
    });
    limit.check_size(size)?;
    body.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Decompresses concatenated zstd frames, ignoring skippable frames.
fn decompress_zstd(mut compressed: &[u8], limit: &Decompressor) -> io::Result<Vec<u8>> {
    let mut context = DCtx::try_create().ok_or(io::ErrorKind::OutOfMemory)?;
    let mut body = Vec::new();
    while !compressed.is_empty() {
        let declared_bytes =
            zstd_safe::get_frame_content_size(compressed).or(Err(io::ErrorKind::InvalidData))?;
        let start = body.len();
        let mut frame = zstd::Decoder::with_context(&mut compressed, &mut context).single_frame();
        // Java decompresses a frame as a stream, for which libzstd enforces the window size. Given
        // a buffer for the whole frame, libzstd would skip that check, so read one byte first.
        append_output((&mut frame).take(1), &mut body, limit)?;
        append_output(frame, &mut body, limit)?;
        // When streaming, libzstd does not check the size of a frame whose last block is empty.
        if declared_bytes.is_some_and(|bytes| bytes != (body.len() - start) as u64) {
            return Err(io::ErrorKind::InvalidData.into());
        }
    }
    Ok(body)
}

/// Decompresses a single raw snappy block, or concatenated snappy-java streams.
fn decompress_snappy(mut compressed: &[u8], limit: &Decompressor) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    if !compressed.starts_with(SNAPPY_MAGIC) {
        decompress_snappy_block(compressed, &mut body, limit)?;
        return Ok(body);
    }
    while !compressed.is_empty() {
        if compressed.starts_with(SNAPPY_MAGIC) {
            compressed.split_off(..SNAPPY_HEADER_BYTES).ok_or(io::ErrorKind::UnexpectedEof)?;
        }
        let block = split_snappy_block(&mut compressed).ok_or(io::ErrorKind::UnexpectedEof)?;
        decompress_snappy_block(block, &mut body, limit)?;
    }
    Ok(body)
}

/// Splits off the next block of a snappy-java stream. Returns `None` at the header of another
/// stream, which reads as a length of over 2 GiB.
fn split_snappy_block<'a>(stream: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, mut rest) = stream.split_first_chunk()?;
    let block = rest.split_off(..u32::from_be_bytes(*length) as usize)?;
    *stream = rest;
    Some(block)
}

fn decompress_snappy_block(
    block: &[u8],
    body: &mut Vec<u8>,
    limit: &Decompressor,
) -> io::Result<()> {
    let start = body.len();
    let size = snap::raw::decompress_len(block)?;
    if size > block.len().saturating_mul(MAX_SNAPPY_RATIO) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    limit.check_size(start + size)?;
    body.resize(start + size, 0);
    snap::raw::Decoder::new().decompress(block, &mut body[start..])?;
    Ok(())
}

/// A summary of a batch's records, which have been checked against the batch header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordsSummary {
    /// The index ranges of the records without a key.
    pub keyless: Vec<Range<u32>>,
    /// The minimum record timestamp, in Unix milliseconds; `None` if no record has one.
    pub min_time_ms: Option<i64>,
    /// The maximum record timestamp, in Unix milliseconds; [`NO_TIMESTAMP`] if no record has one.
    pub max_time_ms: i64,
}

/// Checks that the decompressed `body` holds exactly the records that the header declares, and
/// summarizes them. Returns `None` otherwise.
pub fn validate_records(header: &BatchHeader, body: &[u8]) -> Option<RecordsSummary> {
    let mut records = RecordIter::new(*header, body);
    let mut keyless: Vec<Range<u32>> = Vec::new();
    let mut min_time_ms = i64::MAX;
    let mut max_time_ms = NO_TIMESTAMP;
    for index in 0..header.count {
        let record = records.next().filter(|record| record.offset_delta == index)?;
        max_time_ms = record.time_ms.max(max_time_ms);
        if record.time_ms != NO_TIMESTAMP {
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
    records.rest.is_empty().then_some(RecordsSummary { keyless, min_time_ms, max_time_ms })
}

/// An iterator over the records of a batch. It stops at the first malformed record. Offsets may
/// have gaps.
#[derive(Clone, Debug)]
pub struct RecordIter<'a> {
    header: BatchHeader,
    rest: &'a [u8],
    /// The minimum offset delta of the next record.
    min_next_delta: u32,
}

impl<'a> RecordIter<'a> {
    /// Creates an iterator over the decompressed records of a batch.
    pub fn new(header: BatchHeader, body: &'a [u8]) -> Self {
        Self { header, rest: body, min_next_delta: 0 }
    }
}

impl<'a> Iterator for RecordIter<'a> {
    type Item = Record<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Record<'a>> {
        let length = read_varint(&mut self.rest)?;
        let (mut record, rest) = self.rest.split_at_checked(usize::try_from(length).ok()?)?;

        // The attributes are unused. kafka-python skips them as a varint, so they must read as a
        // varint of one byte.
        let [..VARINT_CONTINUES, fields @ ..] = record else { return None };
        record = fields;
        let timestamp_delta = read_varint(&mut record)?;
        let offset_delta = u32::try_from(read_varint(&mut record)?)
            .ok()
            .filter(|offset_delta| *offset_delta >= self.min_next_delta)?;

        let content = record;
        let key = read_nullable_bytes(&mut record).ok()?;
        let has_value = read_nullable_bytes(&mut record).ok()?.is_some();
        let header_count = u64::try_from(read_varint(&mut record)?).ok()?;
        for _ in 0..header_count {
            read_nullable_bytes(&mut record).ok()??; // The header name, which is never null.
            read_nullable_bytes(&mut record).ok()?;
        }
        if !record.is_empty() {
            return None;
        }

        self.rest = rest;
        self.min_next_delta = offset_delta.checked_add(1)?;
        let time_ms = if self.header.has_append_time {
            self.header.max_time_ms
        } else {
            self.header.base_time_ms.wrapping_add(timestamp_delta) // As in Java.
        };
        Some(Record { offset_delta, time_ms, key, has_value, content })
    }
}

/// The error for bytes that are not a valid record.
pub(super) struct MalformedRecord;

/// Reads varint-length-prefixed bytes. Returns `None` if they are null.
#[inline(always)]
pub(super) fn read_nullable_bytes<'a>(
    rest: &mut &'a [u8],
) -> Result<Option<&'a [u8]>, MalformedRecord> {
    let length = read_varint(rest).ok_or(MalformedRecord)?;
    if length == NULL_LENGTH {
        return Ok(None);
    }
    let length = usize::try_from(length).map_err(|_| MalformedRecord)?;
    let (bytes, after) = rest.split_at_checked(length).ok_or(MalformedRecord)?;
    *rest = after;
    Ok(Some(bytes))
}

/// Appends a record to an uncompressed batch body. The deltas are relative to the batch's base
/// timestamp, in milliseconds, and its base offset.
pub fn put_record(timestamp_delta: i64, offset_delta: u32, content: &[u8], body: &mut Vec<u8>) {
    let attributes = 0_u8; // Unused.
    let deltas_bytes = varint_size(timestamp_delta) + varint_size(offset_delta.into());
    put_varint(lossless_cast(size_of_val(&attributes) + deltas_bytes + content.len()), body);
    body.push(attributes);
    put_varint(timestamp_delta, body);
    put_varint(offset_delta.into(), body);
    body.extend_from_slice(content);
}

/// Maps 0, -1, 1, -2, … to 0, 1, 2, 3, …, so that small negative numbers have short varints.
fn zigzag_encode(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)).cast_unsigned()
}

fn varint_size(value: i64) -> usize {
    (zigzag_encode(value) | 1).ilog2() as usize / VARINT_VALUE_BITS + 1
}

pub(super) fn put_varint(value: i64, out: &mut Vec<u8>) {
    let mut rest = zigzag_encode(value);
    while rest >= u64::from(VARINT_CONTINUES) {
        out.push(rest.to_le_bytes()[0] | VARINT_CONTINUES);
        rest >>= VARINT_VALUE_BITS;
    }
    out.push(rest.to_le_bytes()[0]);
}

/// Reads a zigzag-encoded signed varint of at most 64 bits, in its shortest encoding. Java rejects
/// padding beyond 5 bytes, and sarama any padding of a record's length.
#[inline(always)]
pub(super) fn read_varint(rest: &mut &[u8]) -> Option<i64> {
    let (value, tail) = match **rest {
        [low @ ..VARINT_CONTINUES, ref tail @ ..] => (low.into(), tail),
        [low, high @ 1..VARINT_CONTINUES, ref tail @ ..] => {
            (u64::from(low & VARINT_VALUE_MASK) | u64::from(high) << VARINT_VALUE_BITS, tail)
        }
        _ => read_long_varint(rest)?,
    };
    *rest = tail;
    let magnitude = (value >> 1).cast_signed();
    Some(if value & 1 == 0 { magnitude } else { !magnitude })
}

/// Reads an unsigned varint of several bytes, and returns its value and the remaining bytes.
#[cold]
fn read_long_varint(mut rest: &[u8]) -> Option<(u64, &[u8])> {
    let mut value = 0_u64;
    for shift in (0..u64::BITS).step_by(VARINT_VALUE_BITS) {
        let (byte, tail) = rest.split_first()?;
        rest = tail;
        value |= u64::from(byte & VARINT_VALUE_MASK) << shift;
        if byte & VARINT_CONTINUES == 0 {
            let overflows = value >> shift != u64::from(*byte);
            let is_padded = *byte == 0;
            return (!is_padded && !overflows).then_some((value, rest));
        }
    }
    None
}
