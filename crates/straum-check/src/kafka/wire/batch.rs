//! Encodes and decodes record batches. The clients write uncompressed batches, with keys only on
//! compacted topics.
//!
//! Source: <https://kafka.apache.org/documentation/#recordbatch>.

use std::collections::HashSet;
use std::time::SystemTime;

use crc::{CRC_32_ISCSI, Crc, Table};

use super::codec::{ByteReader, ByteWriter, DecodeError};
use super::compacted;
use crate::history::{Message, Offset};

static CRC_32C: Crc<u32, Table<16>> = Crc::<u32, Table<16>>::new(&CRC_32_ISCSI);

/// The size of a batch's base offset and length, which the length does not count.
const LOG_OVERHEAD_BYTES: usize = 12;

/// The offset of the first byte that the CRC covers.
const CRC_START: usize = 21;

/// The record batch format version.
const MAGIC: i8 = 2;

/// The attribute bits that hold the compression codec.
const COMPRESSION_MASK: i16 = 0b111;

/// The attribute bit that marks a transactional batch.
const TRANSACTIONAL_FLAG: i16 = 1 << 4;

/// The attribute bit that marks a control batch, which holds a commit or abort marker instead of
/// client records.
const CONTROL_FLAG: i16 = 1 << 5;

/// The identity that `InitProducerId` gives a producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProducerIdAndEpoch {
    pub(crate) id: i64,
    pub(crate) epoch: i16,
}

/// The producer fields of a batch header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProducerSequence {
    pub(crate) producer: ProducerIdAndEpoch,
    pub(crate) base_sequence: i32,
    pub(crate) is_transactional: bool,
}

/// An aborted transaction in a fetch response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct AbortedTransaction {
    pub(crate) producer_id: i64,
    pub(crate) first_offset: Offset,
}

/// The records decoded from one partition of a fetch response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FetchedRecords<T = Message> {
    pub(crate) records: Vec<(Offset, T)>,
    /// The offset after the last batch. The client resumes here even if compaction emptied that
    /// batch.
    pub(crate) next_offset: Offset,
}

/// One batch of a fetch response. A control batch has no records.
struct DecodedBatch<T> {
    attributes: i16,
    producer_id: i64,
    records: Vec<(Offset, T)>,
    /// The offset after the batch.
    next_offset: Offset,
}

/// Returns the current Unix time in milliseconds.
pub(crate) fn unix_time_ms() -> i64 {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_epoch.as_millis()).unwrap_or(0)
}

/// Pads a few values with leading zeros, because a broker may store large batches in another way
/// than the small ones around them.
fn format_value(value: u64) -> String {
    const PADDED_VALUE_PERIOD: u64 = 97;
    let is_padded = value % PADDED_VALUE_PERIOD == PADDED_VALUE_PERIOD - 1;
    let width = if is_padded { compacted::PADDED_VALUE_BYTES } else { 0 };
    format!("{value:0width$}")
}

/// Encodes `values` as one batch. `time_ms` is the Unix timestamp of its records.
pub(crate) fn encode(
    sequence: ProducerSequence,
    time_ms: i64,
    values: &[u64],
    compacted: bool,
) -> Vec<u8> {
    let write_record = |writer: ByteWriter, (offset_delta, value): (i64, u64)| {
        let record = ByteWriter::default()
            .i8(0) // attributes
            .varint(0) // timestamp delta
            .varint(offset_delta);
        let record = if compacted {
            compacted::encode_record(record, value)
        } else {
            let without_key = record.null_varint_bytes();
            without_key.varint_bytes(format_value(value).as_bytes()).varint(0) // no headers
        };
        writer.varint_bytes(&record.into_bytes())
    };
    let records: Vec<_> = (0..).zip(values.iter().copied()).collect();
    let last_offset_delta = i32::try_from(values.len()).unwrap_or(i32::MAX) - 1;
    let crc_payload = ByteWriter::default()
        .i16(if sequence.is_transactional { TRANSACTIONAL_FLAG } else { 0 })
        .i32(last_offset_delta)
        .i64(time_ms) // base timestamp
        .i64(time_ms) // maximum timestamp
        .i64(sequence.producer.id)
        .i16(sequence.producer.epoch)
        .i32(sequence.base_sequence)
        .array(records, write_record)
        .into_bytes();

    let length = CRC_START - LOG_OVERHEAD_BYTES + crc_payload.len();
    ByteWriter::default()
        .i64(0) // base offset, which the broker assigns
        .i32(i32::try_from(length).unwrap_or(i32::MAX))
        .i32(-1) // no leader epoch
        .i8(MAGIC)
        .i32(CRC_32C.checksum(&crc_payload).cast_signed())
        .raw(&crc_payload)
        .into_bytes()
}

/// Decodes the records of a fetch response, starting at `fetch_offset`. The first batch may start
/// earlier, and the last may be truncated. Skips the records of aborted transactions.
///
/// # Errors
/// Fails if a complete batch is malformed.
pub(crate) fn decode(
    bytes: &[u8],
    fetch_offset: Offset,
    compacted: bool,
    aborted: &[AbortedTransaction],
) -> Result<FetchedRecords, DecodeError> {
    decode_with(bytes, fetch_offset, aborted, |mut record| {
        if compacted { compacted::decode_record(&record) } else { decode_value(&mut record) }
    })
}

/// Like [`decode`], but passes the key, value and headers of each record to `decode_fields`.
pub(crate) fn decode_with<T>(
    mut bytes: &[u8],
    fetch_offset: Offset,
    aborted: &[AbortedTransaction],
    decode_fields: impl Fn(ByteReader<'_>) -> Result<T, DecodeError>,
) -> Result<FetchedRecords<T>, DecodeError> {
    let mut fetched = FetchedRecords { records: Vec::new(), next_offset: fetch_offset };
    let mut is_first = true;
    // Aborted transactions whose marker has been read. Source: Kafka's `CompletedFetch`.
    let mut ended = HashSet::new();
    while let Some(batch) = split_next_batch(&mut bytes)? {
        let mut decoded = decode_batch(batch, &decode_fields)?;
        if let Some(transaction) = last_aborted_transaction(aborted, &decoded) {
            if decoded.attributes & CONTROL_FLAG != 0 {
                ended.insert(transaction);
            } else if !ended.contains(&transaction) {
                decoded.records.clear();
            }
        }

        // Only the first batch may start before the fetch offset, and only if it reaches that
        // offset. Any other early record is the broker's mistake, and is kept for the checker to
        // report.
        let is_skipped = |offset: Offset| {
            is_first && decoded.next_offset > fetch_offset && offset < fetch_offset
        };
        let kept = decoded.records.into_iter().filter(|(offset, _)| !is_skipped(*offset));
        fetched.records.extend(kept);
        fetched.next_offset = decoded.next_offset.max(fetched.next_offset);
        is_first = false;
    }
    Ok(fetched)
}

/// Returns the last transaction of a batch's producer that was aborted and started no later than
/// the batch. The batch belongs to that transaction, unless its marker came in between.
fn last_aborted_transaction<T>(
    aborted: &[AbortedTransaction],
    batch: &DecodedBatch<T>,
) -> Option<AbortedTransaction> {
    if batch.attributes & TRANSACTIONAL_FLAG == 0 {
        return None;
    }
    let candidates = aborted.iter().copied().filter(|transaction| {
        transaction.producer_id == batch.producer_id && transaction.first_offset < batch.next_offset
    });
    candidates.max_by_key(|transaction| transaction.first_offset)
}

/// Splits the next batch off `bytes`. Returns `None` if it is incomplete.
fn split_next_batch<'a>(bytes: &mut &'a [u8]) -> Result<Option<&'a [u8]>, DecodeError> {
    let mut head = ByteReader(bytes);
    let (Ok(_base_offset), Ok(length)) = (head.i64(), head.i32()) else { return Ok(None) };
    let length = usize::try_from(length)
        .map_err(|_| DecodeError(format!("invalid batch length {length}")))?;
    let Some((batch, rest)) = bytes.split_at_checked(LOG_OVERHEAD_BYTES + length) else {
        return Ok(None);
    };
    *bytes = rest;
    Ok(Some(batch))
}

fn decode_batch<T>(
    batch: &[u8],
    decode_fields: impl Fn(ByteReader<'_>) -> Result<T, DecodeError>,
) -> Result<DecodedBatch<T>, DecodeError> {
    let mut reader = ByteReader(batch);
    let base = reader.i64()?;
    let malformed = |problem: &str| DecodeError(format!("batch at offset {base} {problem}"));
    reader.take(8)?; // length, leader epoch

    if reader.i8()? != MAGIC {
        return Err(malformed("has an unsupported magic byte"));
    }
    let crc = reader.i32()?.cast_unsigned();
    if crc != CRC_32C.checksum(&batch[CRC_START..]) {
        return Err(malformed("fails its CRC check"));
    }
    let attributes = reader.i16()?;
    if attributes & COMPRESSION_MASK != 0 {
        return Err(malformed("is compressed but was produced uncompressed"));
    }

    let last_offset_delta = reader.i32()?;
    let next_offset = base.saturating_add(last_offset_delta.into()).saturating_add(1);
    reader.take(16)?; // base timestamp, maximum timestamp
    let producer_id = reader.i64()?;
    if attributes & CONTROL_FLAG != 0 {
        return Ok(DecodedBatch { attributes, producer_id, records: Vec::new(), next_offset });
    }
    reader.take(6)?; // producer epoch, base sequence
    let records = reader.array(|reader| decode_record(reader, base, &decode_fields))?;
    Ok(DecodedBatch { attributes, producer_id, records, next_offset })
}

fn decode_record<T>(
    reader: &mut ByteReader<'_>,
    base: Offset,
    decode_fields: impl Fn(ByteReader<'_>) -> Result<T, DecodeError>,
) -> Result<(Offset, T), DecodeError> {
    let length = usize::try_from(reader.varint()?).unwrap_or(0);
    let mut record = ByteReader(reader.take(length)?);
    let _attributes = record.i8()?;
    let _timestamp_delta = record.varint()?;
    let offset = base + record.varint()?;
    Ok((offset, decode_fields(record)?))
}

/// Skips the key of a record and parses its value.
pub(crate) fn decode_value(record: &mut ByteReader<'_>) -> Result<Message, DecodeError> {
    let _key = record.nullable_varint_bytes()?;
    Ok(parse_message(record.nullable_varint_bytes()?.unwrap_or_default()))
}

/// Parses a record value. The clients write decimal numbers, so anything else is foreign.
fn parse_message(value: &[u8]) -> Message {
    let text = String::from_utf8_lossy(value);
    match text.parse() {
        Ok(value) => Message::Value(value),
        Err(_) => Message::Foreign(serde_json::Value::from(text.as_ref()).to_string().into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEQUENCE: ProducerSequence = ProducerSequence {
        producer: ProducerIdAndEpoch { id: 7, epoch: 0 },
        base_sequence: 3,
        is_transactional: false,
    };

    fn batch_at(base: i64, values: &[u64]) -> Vec<u8> {
        let mut batch = encode(SEQUENCE, 1_700_000_000_000, values, false);
        batch[..8].copy_from_slice(&base.to_be_bytes());
        batch
    }

    fn decode_values(bytes: &[u8], fetch_offset: Offset) -> Vec<(Offset, u64)> {
        let value = |message| if let Message::Value(value) = message { value } else { u64::MAX };
        let fetched = decode(bytes, fetch_offset, false, &[]).unwrap();
        fetched.records.into_iter().map(|(offset, record)| (offset, value(record))).collect()
    }

    #[test]
    fn batches_round_trip() {
        let log = [batch_at(4, &[10, 11]), batch_at(6, &[12])].concat();
        assert_eq!(decode_values(&log, 4), [(4, 10), (5, 11), (6, 12)]);
        assert_eq!(decode_values(&log[..log.len() - 1], 4), [(4, 10), (5, 11)]);
    }

    #[test]
    fn earlier_records_are_skipped_only_if_batch_reaches_fetch_offset() {
        let log = [batch_at(4, &[10, 11]), batch_at(6, &[12])].concat();
        assert_eq!(decode_values(&log, 5), [(5, 11), (6, 12)]);
        assert_eq!(decode_values(&batch_at(4, &[10, 11]), 9), [(4, 10), (5, 11)]);
    }

    #[test]
    fn flipped_bit_is_detected() {
        for index in CRC_START..batch_at(0, &[1]).len() {
            let mut batch = batch_at(0, &[1]);
            batch[index] ^= 1;
            assert!(decode(&batch, 0, false, &[]).is_err(), "byte {index}");
        }
    }

    #[test]
    fn only_aborted_transactions_are_skipped() {
        let in_transaction = ProducerSequence { is_transactional: true, ..SEQUENCE };
        let stored = |base: i64, value, attributes: i16| {
            let mut batch = encode(in_transaction, 0, &[value], false);
            batch[..8].copy_from_slice(&base.to_be_bytes());
            batch[21..23].copy_from_slice(&(TRANSACTIONAL_FLAG | attributes).to_be_bytes());
            let crc = CRC_32C.checksum(&batch[CRC_START..]);
            batch[17..21].copy_from_slice(&crc.to_be_bytes());
            batch
        };
        let marker = |base| stored(base, 0, CONTROL_FLAG);
        let log =
            [stored(0, 10, 0), marker(1), stored(2, 11, 0), marker(3), stored(4, 12, 0), marker(5)];
        let values = |aborted: &[AbortedTransaction]| {
            let fetched = decode(&log.concat(), 0, false, aborted).unwrap();
            assert_eq!(fetched.next_offset, 6);
            fetched.records.into_iter().map(|(offset, _)| offset).collect::<Vec<_>>()
        };
        let abort = |producer_id, first_offset| AbortedTransaction { producer_id, first_offset };
        assert_eq!(values(&[]), [0, 2, 4]);
        assert_eq!(values(&[abort(7, 2)]), [0, 4]);
        assert_eq!(values(&[abort(7, 0), abort(7, 4)]), [2]);
        assert_eq!(values(&[abort(8, 2)]), [0, 2, 4]);
    }

    #[test]
    fn next_offset_skips_batch_emptied_by_compaction() {
        let mut batch = batch_at(4, &[10, 11]);
        batch.truncate(61);
        batch[8..12].copy_from_slice(&49_i32.to_be_bytes());
        batch[57..61].copy_from_slice(&0_i32.to_be_bytes());
        let crc = CRC_32C.checksum(&batch[CRC_START..]);
        batch[17..21].copy_from_slice(&crc.to_be_bytes());
        assert_eq!(
            decode(&batch, 4, true, &[]).unwrap(),
            FetchedRecords { records: Vec::new(), next_offset: 6 }
        );
    }
}
