//! A record batch of Kafka's format 2, as producers send it. Its header is read and its checksum verified; the records
//! stay as they came. `records.rs` reads single records, for the few requests that need them.
//!
//! The format is that of Kafka's documentation, "Message Format". Numbers are big-endian.

use std::io;
use std::ops::Range;

use kafka_protocol::error::ResponseError;
use straum_engine::{Producer, ProducerEpoch, Record};

/// The length of a batch's header, in bytes.
pub const HEADER_BYTES: usize = 61;

/// The length of the fields that a batch's length does not count, in bytes: the base offset, and the length itself.
const BEFORE_LENGTH_BYTES: usize = 12;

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
const COUNT: Range<usize> = 57..61;

const COMPRESSION_BITS: i16 = 0x07;
const LOG_APPEND_TIME_BIT: i16 = 0x08;
const TRANSACTIONAL_BIT: i16 = 0x10;
const CONTROL_BIT: i16 = 0x20;

/// The reason why a request, or a batch in it, is refused: the error code for the client, and a sentence.
pub type Refusal = (ResponseError, &'static str);

/// The header of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The number of records. Producers send at least one.
    pub count: u32,
    /// The compression of the records: 0 none, 1 gzip, 2 snappy, 3 lz4, 4 zstd.
    pub compression: i16,
    /// Whether the records have the time at which they were appended (`LogAppendTime`), which is then `max_time_ms`.
    pub has_append_time: bool,
    /// The time to which each record adds its own, in milliseconds since 1970.
    pub base_time_ms: i64,
    /// The latest time of a record, in milliseconds since 1970; -1 if there is none.
    pub max_time_ms: i64,
    /// The idempotent producer that sent it; `None` if it is not idempotent.
    pub producer: Option<Producer>,
    /// Whether it belongs to a transaction.
    pub is_transactional: bool,
}

fn number<const N: usize>(batch: &[u8], place: Range<usize>) -> [u8; N] {
    batch.get(place).and_then(|bytes| bytes.first_chunk()).copied().unwrap_or([0; N])
}

/// Verifies that a producer sent one whole batch for a partition, and reads its header.
///
/// # Errors
/// [`Refusal`].
pub fn check(batch: &[u8]) -> Result<Header, Refusal> {
    if batch.len() <= MAGIC {
        return Err((ResponseError::CorruptMessage, "there is no whole record batch"));
    }
    if batch[MAGIC] != 2 {
        let reason =
            "record batches have format 2 (magic byte), as Kafka's clients write since 0.11";
        return Err((ResponseError::UnsupportedForMessageFormat, reason));
    }
    let length = usize::try_from(i32::from_be_bytes(number(batch, LENGTH))).unwrap_or(0);
    let is_whole = length >= HEADER_BYTES - BEFORE_LENGTH_BYTES
        && batch.len() >= length.saturating_add(BEFORE_LENGTH_BYTES);
    if !is_whole {
        return Err((ResponseError::CorruptMessage, "the record batch is not whole"));
    }
    if batch.len() > length + BEFORE_LENGTH_BYTES {
        return Err((ResponseError::InvalidRecord, "a partition gets one record batch a request"));
    }
    if crc32c::crc32c(&batch[ATTRIBUTES.start..]) != u32::from_be_bytes(number(batch, CRC)) {
        return Err((ResponseError::CorruptMessage, "the record batch's checksum is wrong"));
    }
    let attributes = i16::from_be_bytes(number(batch, ATTRIBUTES));
    if attributes & CONTROL_BIT != 0 {
        return Err((ResponseError::InvalidRecord, "only brokers write control batches"));
    }
    let header = read_header(batch)
        .ok_or((ResponseError::InvalidRecord, "the record batch's header says what cannot be"))?;
    let last_delta = i32::from_be_bytes(number(batch, LAST_OFFSET_DELTA));
    if header.compression > 4 || i64::from(last_delta) + 1 != i64::from(header.count) {
        return Err((
            ResponseError::InvalidRecord,
            "the record batch's header says what cannot be",
        ));
    }
    Ok(header)
}

/// The producer of a stored batch; `None` if it belongs to no transaction.
pub fn transactional_producer(batch: &[u8]) -> Option<u64> {
    let attributes = i16::from_be_bytes(number(batch, ATTRIBUTES));
    (attributes & TRANSACTIONAL_BIT != 0).then(|| u64::from_be_bytes(number(batch, PRODUCER_ID)))
}

/// Whether a stored batch is the end of a transaction, and no record of a producer.
pub fn is_control(batch: &[u8]) -> bool {
    i16::from_be_bytes(number(batch, ATTRIBUTES)) & CONTROL_BIT != 0
}

/// Reads the header of a batch of a producer that was verified before; `None` if its fields are out of range, and for the end of a
/// transaction.
pub fn read_header(batch: &[u8]) -> Option<Header> {
    let attributes = i16::from_be_bytes(number(batch, ATTRIBUTES));
    let count = i32::from_be_bytes(number(batch, COUNT));
    Some(Header {
        count: u32::try_from(count).ok().filter(|count| *count > 0)?,
        compression: attributes & COMPRESSION_BITS,
        has_append_time: attributes & LOG_APPEND_TIME_BIT != 0,
        base_time_ms: i64::from_be_bytes(number(batch, BASE_TIMESTAMP)),
        max_time_ms: i64::from_be_bytes(number(batch, MAX_TIMESTAMP)),
        producer: match i64::from_be_bytes(number(batch, PRODUCER_ID)) {
            -1 => None,
            id => Some(Producer {
                id: u64::try_from(id).ok()?,
                epoch: i16::from_be_bytes(number(batch, PRODUCER_EPOCH)).try_into().ok()?,
                first_sequence: i32::from_be_bytes(number(batch, BASE_SEQUENCE)).try_into().ok()?,
            }),
        },
        is_transactional: attributes & TRANSACTIONAL_BIT != 0,
    })
}

/// A copy of a batch whose records all have the time at which they are appended.
pub fn with_append_time(batch: &[u8], time_ms: u64) -> Vec<u8> {
    let attributes = i16::from_be_bytes(number(batch, ATTRIBUTES)) | LOG_APPEND_TIME_BIT;
    with_time(batch, attributes, time_ms.cast_signed())
}

/// A copy of a batch with another latest time of its records.
pub fn with_max_time(batch: &[u8], time_ms: i64) -> Vec<u8> {
    with_time(batch, i16::from_be_bytes(number(batch, ATTRIBUTES)), time_ms)
}

fn with_time(batch: &[u8], attributes: i16, max_time_ms: i64) -> Vec<u8> {
    let mut batch = batch.to_vec();
    batch[ATTRIBUTES].copy_from_slice(&attributes.to_be_bytes());
    batch[MAX_TIMESTAMP].copy_from_slice(&max_time_ms.to_be_bytes());
    write_checksum(&mut batch);
    batch
}

/// The header of a batch without records.
pub const NO_RECORDS: Header = Header {
    count: 0,
    compression: 0,
    has_append_time: false,
    base_time_ms: -1,
    max_time_ms: -1,
    producer: None,
    is_transactional: false,
};

/// The header of a batch that no producer sends. `last_delta` is the distance of its last record from the first one, in offsets.
/// [`with_records`] adds all that depends on the records' bytes.
pub fn new_header(header: &Header, last_delta: u32) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    let attributes = if header.has_append_time { LOG_APPEND_TIME_BIT } else { 0 };
    bytes[MAGIC] = 2;
    bytes[ATTRIBUTES].copy_from_slice(&attributes.to_be_bytes());
    bytes[LAST_OFFSET_DELTA].copy_from_slice(&last_delta.to_be_bytes());
    bytes[BASE_TIMESTAMP].copy_from_slice(&header.base_time_ms.to_be_bytes());
    bytes[MAX_TIMESTAMP].copy_from_slice(&header.max_time_ms.to_be_bytes());
    bytes[PRODUCER_ID.start..BASE_SEQUENCE.end].fill(0xFF); // -1, as from a producer that is not idempotent.
    bytes[COUNT].copy_from_slice(&header.count.to_be_bytes());
    bytes
}

/// A batch with the header of another one, and its records in another compression.
///
/// # Errors
/// The batch would be larger than 2 GiB.
pub fn with_records(batch: &[u8], compression: i16, records: &[u8]) -> io::Result<Vec<u8>> {
    let header = batch.get(..HEADER_BYTES).ok_or(io::ErrorKind::UnexpectedEof)?;
    let mut batch = [header, records].concat();
    let length = i32::try_from(batch.len() - BEFORE_LENGTH_BYTES).map_err(io::Error::other)?;
    batch[LENGTH].copy_from_slice(&length.to_be_bytes());
    let attributes = i16::from_be_bytes(number(&batch, ATTRIBUTES)) & !COMPRESSION_BITS;
    batch[ATTRIBUTES].copy_from_slice(&(attributes | compression).to_be_bytes());
    write_checksum(&mut batch);
    Ok(batch)
}

/// The batch that tells consumers how a transaction ended. Its record has a version, and 1 for a commit or 0 for an abort; then a
/// version, and the epoch of the coordinator, which is always 0 here.
pub fn control_batch(producer: ProducerEpoch, commits: bool, time_ms: u64) -> Vec<u8> {
    let header = Header {
        count: 1,
        base_time_ms: time_ms.cast_signed(),
        max_time_ms: time_ms.cast_signed(),
        ..NO_RECORDS
    };
    let mut batch = new_header(&header, 0).to_vec();
    let attributes = TRANSACTIONAL_BIT | CONTROL_BIT;
    batch[ATTRIBUTES].copy_from_slice(&attributes.to_be_bytes());
    batch[PRODUCER_ID].copy_from_slice(&producer.id.to_be_bytes());
    batch[PRODUCER_EPOCH].copy_from_slice(&producer.epoch.to_be_bytes());
    // Length, attributes, times, offset; the key's length and the key; the value's length, the value, and no headers.
    batch.extend([32, 0, 0, 0, 8, 0, 0, 0, commits.into(), 12, 0, 0, 0, 0, 0, 0, 0]);
    batch[LENGTH].copy_from_slice(&66_u32.to_be_bytes()); // It has 78 bytes.
    write_checksum(&mut batch);
    batch
}

fn write_checksum(batch: &mut [u8]) {
    let crc = crc32c::crc32c(&batch[ATTRIBUTES.start..]);
    batch[CRC].copy_from_slice(&crc.to_be_bytes());
}

/// The offset of the first record in a stored batch. Compaction leaves gaps, and each belongs to the batch behind it: so the log may
/// keep a batch from an earlier offset on.
pub fn base_offset(stored: &Record<'_>) -> u64 {
    base_offset_before(stored.bytes, stored.offset + u64::from(stored.count))
}

/// The base offset of a batch, by the offset after it.
fn base_offset_before(batch: &[u8], next_offset: u64) -> u64 {
    let last_delta = u32::from_be_bytes(number(batch, LAST_OFFSET_DELTA));
    next_offset.saturating_sub(u64::from(last_delta) + 1)
}

/// The batches that a consumer gets, each with the offsets that it takes.
pub fn fetched(mut bytes: &[u8]) -> impl Iterator<Item = (Range<u64>, &[u8])> {
    std::iter::from_fn(move || {
        let length = u32::from_be_bytes(*bytes.get(LENGTH)?.first_chunk()?) as usize;
        let (batch, rest) = bytes.split_at_checked(length.checked_add(BEFORE_LENGTH_BYTES)?)?;
        bytes = rest;
        let base = u64::from_be_bytes(number(batch, BASE_OFFSET));
        let last_delta = u32::from_be_bytes(number(batch, LAST_OFFSET_DELTA));
        Some((base..base.saturating_add(u64::from(last_delta) + 1), batch))
    })
}

/// Whether a stored batch has no records: it stands for a gap that is too long for the batch behind it.
pub fn is_gap(batch: &[u8]) -> bool {
    number(batch, COUNT) == [0; 4]
}

/// The number of bytes that [`put_prefix`] appends.
pub const PREFIX_BYTES: usize = LEADER_EPOCH.end;

/// Appends the first fields of a stored batch, with its [base offset](base_offset), and returns the rest. Consumers get the rest as it is
/// stored: the checksum covers nothing else.
pub fn put_prefix<'a>(batch: &'a [u8], offset: u64, out: &mut impl bytes::BufMut) -> &'a [u8] {
    out.put_u64(offset);
    out.put_slice(&batch[LENGTH]);
    out.put_u32(0); // The leader epoch never changes.
    &batch[LEADER_EPOCH.end..]
}

/// Gives a stored batch the first fields that consumers get, as [`put_prefix`] does. `next_offset` is the offset after it.
pub fn set_prefix(batch: &mut [u8], next_offset: u64) {
    let base_offset = base_offset_before(batch, next_offset);
    if batch.len() >= LEADER_EPOCH.end {
        batch[BASE_OFFSET].copy_from_slice(&base_offset.to_be_bytes());
        batch[LEADER_EPOCH].fill(0);
    }
}

const _: () = assert!(BASE_OFFSET.end == LENGTH.start && LENGTH.end == LEADER_EPOCH.start);
