//! Record batches in Kafka's message format v2. This module parses the header and verifies the
//! checksum, but leaves the records untouched. [`records`](crate::records) parses individual
//! records for the requests that need them.
//!
//! The layout is that of "Record Batch" under "Message Format" in Kafka's documentation
//! (<https://kafka.apache.org/documentation/#recordbatch>). Integers are big-endian.
//!
//! ```text
//! byte  field                 type
//!    0  baseOffset            int64   ┐ The prefix. The CRC does not cover it, so the broker
//!    8  batchLength           int32   │ sets the offset and the epoch when it serves the batch.
//!   12  partitionLeaderEpoch  int32   ┘
//!   16  magic                 int8
//!   17  crc                   uint32    CRC-32C of everything that follows.
//!   21  attributes            int16
//!   23  lastOffsetDelta       int32
//!   27  baseTimestamp         int64
//!   35  maxTimestamp          int64
//!   43  producerId            int64   ┐
//!   51  producerEpoch         int16   │ All -1 unless the producer is idempotent.
//!   53  baseSequence          int32   ┘
//!   57  recordsCount          int32
//!   61  records                         Compressed together, as the attributes say.
//! ```

use std::io;
use std::ops::Range;

use kafka_protocol::error::ResponseError;
use straum_engine::{Payload, ProducerEpoch, ProducerSequence};

use crate::convert::lossless_cast;

/// Returns the byte range of a field of type `T` that starts at `start`.
const fn field_at<T>(start: usize) -> Range<usize> {
    start..start + size_of::<T>()
}

const BASE_OFFSET: Range<usize> = field_at::<i64>(0);
const LENGTH: Range<usize> = field_at::<i32>(BASE_OFFSET.end);
const LEADER_EPOCH: Range<usize> = field_at::<i32>(LENGTH.end);
const MAGIC: usize = LEADER_EPOCH.end;
const CRC: Range<usize> = field_at::<u32>(MAGIC + 1);
const ATTRIBUTES: Range<usize> = field_at::<i16>(CRC.end);
const LAST_OFFSET_DELTA: Range<usize> = field_at::<i32>(ATTRIBUTES.end);
const BASE_TIMESTAMP: Range<usize> = field_at::<i64>(LAST_OFFSET_DELTA.end);
const MAX_TIMESTAMP: Range<usize> = field_at::<i64>(BASE_TIMESTAMP.end);
const PRODUCER_ID: Range<usize> = field_at::<i64>(MAX_TIMESTAMP.end);
const PRODUCER_EPOCH: Range<usize> = field_at::<i16>(PRODUCER_ID.end);
const BASE_SEQUENCE: Range<usize> = field_at::<i32>(PRODUCER_EPOCH.end);
const RECORD_COUNT: Range<usize> = field_at::<i32>(BASE_SEQUENCE.end);

/// The size of a batch header, in bytes.
pub const HEADER_BYTES: usize = RECORD_COUNT.end;

/// The size of the fields that the batch length excludes, in bytes: the base offset and the length
/// itself.
const LOG_OVERHEAD_BYTES: usize = LENGTH.end;

/// The number of bytes that [`put_prefix`] appends.
pub const PREFIX_BYTES: usize = LEADER_EPOCH.end;

// The derived offsets agree with the table above.
const _: () = assert!(MAGIC == 16 && ATTRIBUTES.start == 21 && HEADER_BYTES == 61);

/// The magic byte of message format v2, the only format that is supported.
const MAGIC_V2: u8 = 2;

/// Bits 0 to 2 of the attributes: a [`codec_id`].
const COMPRESSION_BITS: i16 = 0b111;
/// The timestamp type: `LogAppendTime` if set, and otherwise `CreateTime`.
const LOG_APPEND_TIME_BIT: i16 = 1 << 3;
/// Set in the batches of a transaction, including its control batch.
const TRANSACTIONAL_BIT: i16 = 1 << 4;
/// Set in a control batch, whose only record marks the end of a transaction.
const CONTROL_BIT: i16 = 1 << 5;

/// The values of the compression bits in a batch's attributes.
pub mod codec_id {
    /// No compression.
    pub const NONE: i16 = 0;
    /// gzip.
    pub const GZIP: i16 = 1;
    /// Snappy.
    pub const SNAPPY: i16 = 2;
    /// LZ4.
    pub const LZ4: i16 = 3;
    /// Zstandard, the highest id.
    pub const ZSTD: i16 = 4;
}

/// The timestamp of a record that has none.
pub const NO_TIMESTAMP: i64 = -1;

/// The producer id in the batches of a producer that is not idempotent.
const NO_PRODUCER_ID: i64 = -1;

/// The record of a control batch that marks an abort. See "Control Batches" in Kafka's
/// documentation. Lengths are zigzag varints, so each is encoded as twice its value.
#[rustfmt::skip]
const ABORT_RECORD: [u8; 17] = [
    2 * 16,           // The length of the rest.
    0, 0, 0,          // The attributes, the timestamp delta and the offset delta.
    2 * 4,            // The length of the key.
    0, 0, 0, 0,       // The key: a version (int16) and the marker type (int16).
    2 * 6,            // The length of the value.
    0, 0, 0, 0, 0, 0, // The value: a version (int16) and the coordinator epoch (int32).
    0,                // The number of headers.
];

/// The low byte of the marker type in a control batch: 1 for a commit, and 0 for an abort.
const MARKER_TYPE: usize = HEADER_BYTES + 8;

/// A Kafka error code and a static error message, for rejecting a request or a batch.
pub type StaticApiError = (ResponseError, &'static str);

/// The parsed header of a record batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    /// The number of records. Producers send at least one.
    pub count: u32,
    /// The compression codec: a [`codec_id`].
    pub compression: i16,
    /// Whether the timestamp type is `LogAppendTime`. All records then have the timestamp
    /// `max_time_ms`.
    pub has_append_time: bool,
    /// The base for the records' timestamp deltas, in Unix milliseconds.
    pub base_time_ms: i64,
    /// The maximum record timestamp, in Unix milliseconds, or [`NO_TIMESTAMP`].
    pub max_time_ms: i64,
    /// The producer id, epoch and base sequence; `None` if the producer is not idempotent.
    pub producer: Option<ProducerSequence>,
    /// Whether the batch is part of a transaction.
    pub is_transactional: bool,
}

/// Returns the bytes of a header field, or zeros if the batch is too short to have the field.
fn field_bytes<const N: usize>(batch: &[u8], range: Range<usize>) -> [u8; N] {
    batch.get(range).and_then(|bytes| bytes.first_chunk()).copied().unwrap_or([0; N])
}

#[inline]
fn read_attributes(batch: &[u8]) -> i16 {
    i16::from_be_bytes(field_bytes(batch, ATTRIBUTES))
}

/// Returns the size that a batch's header declares, in bytes, or 0 if the header is truncated.
pub fn declared_size(batch: &[u8]) -> usize {
    if batch.len() < HEADER_BYTES {
        return 0;
    }
    let length = usize::try_from(i32::from_be_bytes(field_bytes(batch, LENGTH))).unwrap_or(0);
    length.saturating_add(LOG_OVERHEAD_BYTES)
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
    if batch[MAGIC] != MAGIC_V2 {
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

    if read_attributes(batch) & CONTROL_BIT != 0 {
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
    if header.compression > codec_id::ZSTD || i64::from(last_delta) + 1 != i64::from(header.count) {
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
    let attributes = read_attributes(batch);
    (attributes & TRANSACTIONAL_BIT != 0)
        .then(|| u64::from_be_bytes(field_bytes(batch, PRODUCER_ID)))
}

/// Returns whether a stored batch is a control batch, which marks the end of a transaction.
pub fn is_control(batch: &[u8]) -> bool {
    read_attributes(batch) & CONTROL_BIT != 0
}

/// Returns whether a control batch that [`control_batch`] built marks a commit, or `None` for any
/// other batch.
pub fn is_commit_marker(batch: &[u8]) -> Option<bool> {
    is_control(batch).then(|| batch.get(MARKER_TYPE) == Some(&1))
}

/// Parses a batch header without verifying the checksum. Returns `None` if a field is out of range,
/// as it is in a control batch.
pub fn read_header(batch: &[u8]) -> Option<BatchHeader> {
    let attributes = read_attributes(batch);
    let count = i32::from_be_bytes(field_bytes(batch, RECORD_COUNT));
    Some(BatchHeader {
        count: u32::try_from(count).ok().filter(|count| *count > 0)?,
        compression: attributes & COMPRESSION_BITS,
        has_append_time: attributes & LOG_APPEND_TIME_BIT != 0,
        base_time_ms: i64::from_be_bytes(field_bytes(batch, BASE_TIMESTAMP)),
        max_time_ms: i64::from_be_bytes(field_bytes(batch, MAX_TIMESTAMP)),
        producer: match i64::from_be_bytes(field_bytes(batch, PRODUCER_ID)) {
            NO_PRODUCER_ID => None,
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
    let attributes = read_attributes(batch) | LOG_APPEND_TIME_BIT;
    with_attributes_and_timestamp(batch, attributes, time_ms.cast_signed())
}

/// Returns a copy of a batch with a new max timestamp.
pub fn with_max_timestamp(batch: &[u8], time_ms: i64) -> Vec<u8> {
    with_attributes_and_timestamp(batch, read_attributes(batch), time_ms)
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
    compression: codec_id::NONE,
    has_append_time: false,
    base_time_ms: NO_TIMESTAMP,
    max_time_ms: NO_TIMESTAMP,
    producer: None,
    is_transactional: false,
};

/// Encodes the header of a batch that the broker creates. `last_delta` is the last offset delta.
/// [`rebuild_with_records`] fills in the fields that depend on the record bytes.
pub fn encode_header(header: &BatchHeader, last_delta: u32) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    let attributes = if header.has_append_time { LOG_APPEND_TIME_BIT } else { 0 };
    bytes[MAGIC] = MAGIC_V2;
    bytes[ATTRIBUTES].copy_from_slice(&attributes.to_be_bytes());
    bytes[LAST_OFFSET_DELTA].copy_from_slice(&last_delta.to_be_bytes());
    bytes[BASE_TIMESTAMP].copy_from_slice(&header.base_time_ms.to_be_bytes());
    bytes[MAX_TIMESTAMP].copy_from_slice(&header.max_time_ms.to_be_bytes());
    // The producer id, the epoch and the sequence are -1, as for a producer that is not idempotent.
    bytes[PRODUCER_ID.start..BASE_SEQUENCE.end].fill(0xFF);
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
    let attributes = read_attributes(&batch) & !COMPRESSION_BITS;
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
    rebuild_with_records(&bytes, codec_id::NONE, records)
}

/// Builds a batch without records. Consumers advance to the offset after the batch.
pub fn empty_batch() -> Vec<u8> {
    let mut batch = encode_header(&EMPTY_HEADER, 0).to_vec();
    write_length_and_checksum(&mut batch);
    batch
}

/// Builds the control batch that marks the end of a transaction. Its coordinator epoch is
/// always 0.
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

    batch.extend(ABORT_RECORD);
    batch[MARKER_TYPE] = is_commit.into();
    write_length_and_checksum(&mut batch);
    batch
}

/// Completes a batch that is known to be small.
fn write_length_and_checksum(batch: &mut [u8]) {
    let length: i32 = lossless_cast(batch.len() - LOG_OVERHEAD_BYTES);
    batch[LENGTH].copy_from_slice(&length.to_be_bytes());
    write_checksum(batch);
}

fn write_checksum(batch: &mut [u8]) {
    let crc = crc32c::crc32c(&batch[ATTRIBUTES.start..]);
    batch[CRC].copy_from_slice(&crc.to_be_bytes());
}

/// Returns the base offset of a stored batch. The base offset can be greater than the payload's
/// offset, because a gap left by compaction is attributed to the next batch.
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

/// Appends the [base offset](base_offset), length and leader epoch of a stored batch to `out`, and
/// returns the rest of the batch. The checksum covers only the rest, which consumers receive
/// unchanged.
pub fn put_prefix<'a>(batch: &'a [u8], offset: u64, out: &mut impl bytes::BufMut) -> &'a [u8] {
    out.put_u64(offset);
    out.put_slice(&batch[LENGTH]);
    out.put_u32(0); // All records have leader epoch 0.
    &batch[PREFIX_BYTES..]
}

/// Sets the base offset and leader epoch of a stored batch in place, like [`put_prefix`].
/// `next_offset` is the offset that follows the batch.
pub fn set_prefix(batch: &mut [u8], next_offset: u64) {
    let base_offset = base_offset_from_next(batch, next_offset);
    if batch.len() >= PREFIX_BYTES {
        batch[BASE_OFFSET].copy_from_slice(&base_offset.to_be_bytes());
        batch[LEADER_EPOCH].fill(0);
    }
}
