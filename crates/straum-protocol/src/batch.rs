//! Record batches in Kafka's message format v2. This module parses the header and verifies the
//! checksum, but leaves the records untouched. `records.rs` parses individual records for the
//! requests that need them.
//!
//! See "Message Format" in Kafka's documentation. Integers are big-endian.

use std::io;
use std::ops::Range;

use kafka_protocol::error::ResponseError;
use straum_engine::{Payload, ProducerEpoch, ProducerSequence};

/// The size of a batch header, in bytes.
pub const HEADER_BYTES: usize = 61;

/// The size of the fields that the batch length excludes, in bytes: the base offset and the length
/// itself.
const LOG_OVERHEAD_BYTES: usize = 12;

const BASE_OFFSET: Range<usize> = 0..8;
const LENGTH: Range<usize> = 8..12;
const LEADER_EPOCH: Range<usize> = 12..16;
const MAGIC: usize = 16;
const CRC: Range<usize> = 17..21;
const ATTRIBUTES: Range<usize> = 21..23;
const LAST_OFFSET_DELTA: Range<usize> = 23..27;
const BASE_TIMESTAMP: Range<usize> = 27..35;
const MAX_TIMESTAMP: Range<usize> = 35..43;
const PRODUCER_ID: Range<usize> = 43..51;
const PRODUCER_EPOCH: Range<usize> = 51..53;
const BASE_SEQUENCE: Range<usize> = 53..57;
const RECORD_COUNT: Range<usize> = 57..61;

const COMPRESSION_BITS: i16 = 0x07;
const LOG_APPEND_TIME_BIT: i16 = 0x08;
const TRANSACTIONAL_BIT: i16 = 0x10;
const CONTROL_BIT: i16 = 0x20;

/// A Kafka error code and a static error message, for rejecting a request or a batch.
pub type StaticApiError = (ResponseError, &'static str);

/// The parsed header of a record batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    /// The number of records. Producers send at least one.
    pub count: u32,
    /// The compression codec: 0 none, 1 gzip, 2 snappy, 3 lz4, 4 zstd.
    pub compression: i16,
    /// Whether the timestamp type is `LogAppendTime`. All records then have the timestamp
    /// `max_time_ms`.
    pub has_append_time: bool,
    /// The base for the records' timestamp deltas, in Unix milliseconds.
    pub base_time_ms: i64,
    /// The maximum record timestamp, in Unix milliseconds; -1 if the records have no timestamps.
    pub max_time_ms: i64,
    /// The producer id, epoch and base sequence; `None` if the producer is not idempotent.
    pub producer: Option<ProducerSequence>,
    /// Whether the batch is part of a transaction.
    pub is_transactional: bool,
}

fn field_bytes<const N: usize>(batch: &[u8], range: Range<usize>) -> [u8; N] {
    batch.get(range).and_then(|bytes| bytes.first_chunk()).copied().unwrap_or([0; N])
}

/// Validates that `batch` is exactly one intact producer batch, and returns its header.
///
/// # Errors
/// Returns the error for the client if the batch is truncated, corrupt or otherwise invalid.
pub fn validate(batch: &[u8]) -> Result<BatchHeader, StaticApiError> {
    if batch.is_empty() {
        return Err((ResponseError::InvalidRecord, "the record batch is missing"));
    }
    if batch.len() <= MAGIC {
        return Err((ResponseError::CorruptMessage, "the record batch is truncated"));
    }
    if batch[MAGIC] != 2 {
        let reason =
            "only message format v2 (magic 2) is supported: use a client for Kafka 0.11 or later";
        return Err((ResponseError::UnsupportedForMessageFormat, reason));
    }
    let length = usize::try_from(i32::from_be_bytes(field_bytes(batch, LENGTH))).unwrap_or(0);
    let is_complete = length >= HEADER_BYTES - LOG_OVERHEAD_BYTES
        && batch.len() >= length.saturating_add(LOG_OVERHEAD_BYTES);
    if !is_complete {
        return Err((ResponseError::CorruptMessage, "the record batch is truncated"));
    }
    if batch.len() > length + LOG_OVERHEAD_BYTES {
        return Err((
            ResponseError::InvalidRecord,
            "a request must contain exactly one record batch per partition",
        ));
    }
    if !has_valid_checksum(batch) {
        return Err((ResponseError::CorruptMessage, "the record batch is corrupt: CRC mismatch"));
    }
    let attributes = i16::from_be_bytes(field_bytes(batch, ATTRIBUTES));
    if attributes & CONTROL_BIT != 0 {
        return Err((
            ResponseError::InvalidRecord,
            "clients are not allowed to write control batches",
        ));
    }
    let header = read_header(batch).ok_or((
        ResponseError::InvalidRecord,
        "invalid record count, producer id, epoch or sequence in the batch header",
    ))?;
    let last_delta = i32::from_be_bytes(field_bytes(batch, LAST_OFFSET_DELTA));
    if header.compression > 4 || i64::from(last_delta) + 1 != i64::from(header.count) {
        return Err((
            ResponseError::InvalidRecord,
            "invalid compression type or last offset delta in the batch header",
        ));
    }
    Ok(header)
}

/// Returns whether a batch's checksum matches its contents.
pub fn has_valid_checksum(batch: &[u8]) -> bool {
    let checksum = batch.get(ATTRIBUTES.start..).map(crc32c::crc32c);
    checksum == Some(u32::from_be_bytes(field_bytes(batch, CRC)))
}

/// Returns whether a batch has no records, as compaction may leave it.
pub fn is_empty(batch: &[u8]) -> bool {
    field_bytes(batch, RECORD_COUNT) == [0; 4]
}

/// Returns the producer id of a stored batch, or `None` if the batch is not transactional.
pub fn transactional_producer_id(batch: &[u8]) -> Option<u64> {
    let attributes = i16::from_be_bytes(field_bytes(batch, ATTRIBUTES));
    (attributes & TRANSACTIONAL_BIT != 0)
        .then(|| u64::from_be_bytes(field_bytes(batch, PRODUCER_ID)))
}

/// Returns whether a stored batch is a control batch, which marks the end of a transaction.
pub fn is_control(batch: &[u8]) -> bool {
    i16::from_be_bytes(field_bytes(batch, ATTRIBUTES)) & CONTROL_BIT != 0
}

/// Returns whether a control batch that [`control_batch`] built marks a commit, or `None` for any
/// other batch.
pub fn is_commit_marker(batch: &[u8]) -> Option<bool> {
    is_control(batch).then(|| batch.get(HEADER_BYTES + 8) == Some(&1))
}

/// Parses a batch header without verifying the checksum. Returns `None` if a field is out of range,
/// as it is in a control batch.
pub fn read_header(batch: &[u8]) -> Option<BatchHeader> {
    let attributes = i16::from_be_bytes(field_bytes(batch, ATTRIBUTES));
    let count = i32::from_be_bytes(field_bytes(batch, RECORD_COUNT));
    Some(BatchHeader {
        count: u32::try_from(count).ok().filter(|count| *count > 0)?,
        compression: attributes & COMPRESSION_BITS,
        has_append_time: attributes & LOG_APPEND_TIME_BIT != 0,
        base_time_ms: i64::from_be_bytes(field_bytes(batch, BASE_TIMESTAMP)),
        max_time_ms: i64::from_be_bytes(field_bytes(batch, MAX_TIMESTAMP)),
        producer: match i64::from_be_bytes(field_bytes(batch, PRODUCER_ID)) {
            -1 => None,
            id => Some(ProducerSequence {
                id: u64::try_from(id).ok()?,
                epoch: i16::from_be_bytes(field_bytes(batch, PRODUCER_EPOCH)).try_into().ok()?,
                first_sequence: i32::from_be_bytes(field_bytes(batch, BASE_SEQUENCE))
                    .try_into()
                    .ok()?,
            }),
        },
        is_transactional: attributes & TRANSACTIONAL_BIT != 0,
    })
}

/// Returns a copy of a batch with the timestamp type `LogAppendTime` and this timestamp.
pub fn with_append_time(batch: &[u8], time_ms: u64) -> Vec<u8> {
    let attributes = i16::from_be_bytes(field_bytes(batch, ATTRIBUTES)) | LOG_APPEND_TIME_BIT;
    with_attributes_and_timestamp(batch, attributes, time_ms.cast_signed())
}

/// Returns a copy of a batch with a new max timestamp.
pub fn with_max_timestamp(batch: &[u8], time_ms: i64) -> Vec<u8> {
    with_attributes_and_timestamp(
        batch,
        i16::from_be_bytes(field_bytes(batch, ATTRIBUTES)),
        time_ms,
    )
}

fn with_attributes_and_timestamp(batch: &[u8], attributes: i16, max_time_ms: i64) -> Vec<u8> {
    let mut batch = batch.to_vec();
    batch[ATTRIBUTES].copy_from_slice(&attributes.to_be_bytes());
    batch[MAX_TIMESTAMP].copy_from_slice(&max_time_ms.to_be_bytes());
    write_checksum(&mut batch);
    batch
}

/// The header of a batch without records, used as a base for new headers.
pub const EMPTY_HEADER: BatchHeader = BatchHeader {
    count: 0,
    compression: 0,
    has_append_time: false,
    base_time_ms: -1,
    max_time_ms: -1,
    producer: None,
    is_transactional: false,
};

/// Encodes the header of a batch that the broker creates. `last_delta` is the last offset delta.
/// [`rebuild_with_records`] fills in the fields that depend on the record bytes.
pub fn encode_header(header: &BatchHeader, last_delta: u32) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    let attributes = if header.has_append_time { LOG_APPEND_TIME_BIT } else { 0 };
    bytes[MAGIC] = 2;
    bytes[ATTRIBUTES].copy_from_slice(&attributes.to_be_bytes());
    bytes[LAST_OFFSET_DELTA].copy_from_slice(&last_delta.to_be_bytes());
    bytes[BASE_TIMESTAMP].copy_from_slice(&header.base_time_ms.to_be_bytes());
    bytes[MAX_TIMESTAMP].copy_from_slice(&header.max_time_ms.to_be_bytes());
    bytes[PRODUCER_ID.start..BASE_SEQUENCE.end].fill(0xFF); // -1, as for a non-idempotent producer.
    bytes[RECORD_COUNT].copy_from_slice(&header.count.to_be_bytes());
    bytes
}

/// Builds a batch from the header of `batch` and from `records`, which are already compressed with
/// `compression`.
///
/// # Errors
/// Fails if the header is truncated or the batch would exceed 2 GiB.
pub fn rebuild_with_records(batch: &[u8], compression: i16, records: &[u8]) -> io::Result<Vec<u8>> {
    let header = batch.get(..HEADER_BYTES).ok_or(io::ErrorKind::UnexpectedEof)?;
    let mut batch = [header, records].concat();
    let length = i32::try_from(batch.len() - LOG_OVERHEAD_BYTES).map_err(io::Error::other)?;
    batch[LENGTH].copy_from_slice(&length.to_be_bytes());
    let attributes = i16::from_be_bytes(field_bytes(&batch, ATTRIBUTES)) & !COMPRESSION_BITS;
    batch[ATTRIBUTES].copy_from_slice(&(attributes | compression).to_be_bytes());
    write_checksum(&mut batch);
    Ok(batch)
}

/// Builds an idempotent producer's batch from uncompressed records with consecutive offsets.
///
/// # Errors
/// Fails if the batch would exceed 2 GiB.
pub fn encode_producer_batch(
    header: &BatchHeader,
    producer: ProducerSequence,
    records: &[u8],
) -> io::Result<Vec<u8>> {
    let mut bytes = encode_header(header, header.count.saturating_sub(1));
    bytes[PRODUCER_ID].copy_from_slice(&producer.id.to_be_bytes());
    bytes[PRODUCER_EPOCH].copy_from_slice(&producer.epoch.to_be_bytes());
    bytes[BASE_SEQUENCE].copy_from_slice(&producer.first_sequence.to_be_bytes());
    rebuild_with_records(&bytes, 0, records)
}

/// Builds a batch without records. Consumers advance to the offset after it.
pub fn empty_batch() -> Vec<u8> {
    let mut batch = encode_header(&EMPTY_HEADER, 0).to_vec();
    batch[LENGTH].copy_from_slice(&49_u32.to_be_bytes()); // The batch is 61 bytes in total.
    write_checksum(&mut batch);
    batch
}

/// Builds the control batch that marks the end of a transaction. The record key is a version and
/// the marker type: 1 for commit, 0 for abort. The value is a version and the coordinator epoch,
/// which is always 0 here.
pub fn control_batch(producer: ProducerEpoch, is_commit: bool, time_ms: u64) -> Vec<u8> {
    let header = BatchHeader {
        count: 1,
        base_time_ms: time_ms.cast_signed(),
        max_time_ms: time_ms.cast_signed(),
        ..EMPTY_HEADER
    };
    let mut batch = encode_header(&header, 0).to_vec();
    let attributes = TRANSACTIONAL_BIT | CONTROL_BIT;
    batch[ATTRIBUTES].copy_from_slice(&attributes.to_be_bytes());
    batch[PRODUCER_ID].copy_from_slice(&producer.id.to_be_bytes());
    batch[PRODUCER_EPOCH].copy_from_slice(&producer.epoch.to_be_bytes());
    // Length, attributes, timestamp delta, offset delta, key length, key, value length, value,
    // header count.
    batch.extend([32, 0, 0, 0, 8, 0, 0, 0, is_commit.into(), 12, 0, 0, 0, 0, 0, 0, 0]);
    batch[LENGTH].copy_from_slice(&66_u32.to_be_bytes()); // The batch is 78 bytes in total.
    write_checksum(&mut batch);
    batch
}

fn write_checksum(batch: &mut [u8]) {
    let crc = crc32c::crc32c(&batch[ATTRIBUTES.start..]);
    batch[CRC].copy_from_slice(&crc.to_be_bytes());
}

/// Returns the base offset of a stored batch. It can be greater than the payload's offset, because
/// a gap left by compaction is attributed to the next batch.
pub fn base_offset(stored: &Payload<'_>) -> u64 {
    base_offset_from_next(stored.bytes, stored.offset + u64::from(stored.count))
}

/// Computes a batch's base offset from the offset that follows the batch.
fn base_offset_from_next(batch: &[u8], next_offset: u64) -> u64 {
    let last_delta = u32::from_be_bytes(field_bytes(batch, LAST_OFFSET_DELTA));
    next_offset.saturating_sub(u64::from(last_delta) + 1)
}

/// Splits the records of a `Fetch` response into batches, each with its offset range.
pub fn split_batches(mut bytes: &[u8]) -> impl Iterator<Item = (Range<u64>, &[u8])> {
    std::iter::from_fn(move || {
        let length = u32::from_be_bytes(*bytes.get(LENGTH)?.first_chunk()?) as usize;
        let (batch, rest) = bytes.split_at_checked(length.checked_add(LOG_OVERHEAD_BYTES)?)?;
        bytes = rest;
        let base = u64::from_be_bytes(field_bytes(batch, BASE_OFFSET));
        let last_delta = u32::from_be_bytes(field_bytes(batch, LAST_OFFSET_DELTA));
        Some((base..base.saturating_add(u64::from(last_delta) + 1), batch))
    })
}

/// Returns whether a stored batch is an empty placeholder: for offsets that a repair gave up, or
/// for a compaction gap that is too large to attribute to the next batch.
pub fn is_gap_placeholder(batch: &[u8]) -> bool {
    field_bytes(batch, RECORD_COUNT) == [0; 4]
}

/// The number of bytes that [`put_prefix`] appends.
pub const PREFIX_BYTES: usize = LEADER_EPOCH.end;

/// Appends the [base offset](base_offset), length and leader epoch of a stored batch to `out`, and
/// returns the rest of the batch. The checksum covers only the rest, which consumers receive
/// unchanged.
pub fn put_prefix<'a>(batch: &'a [u8], offset: u64, out: &mut impl bytes::BufMut) -> &'a [u8] {
    out.put_u64(offset);
    out.put_slice(&batch[LENGTH]);
    out.put_u32(0); // The leader epoch never changes.
    &batch[LEADER_EPOCH.end..]
}

/// Sets the base offset and leader epoch of a stored batch in place, like [`put_prefix`].
/// `next_offset` is the offset that follows the batch.
pub fn set_prefix(batch: &mut [u8], next_offset: u64) {
    let base_offset = base_offset_from_next(batch, next_offset);
    if batch.len() >= LEADER_EPOCH.end {
        batch[BASE_OFFSET].copy_from_slice(&base_offset.to_be_bytes());
        batch[LEADER_EPOCH].fill(0);
    }
}

const _: () = assert!(BASE_OFFSET.end == LENGTH.start && LENGTH.end == LEADER_EPOCH.start);
