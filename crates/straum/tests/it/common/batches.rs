//! Encodes and decodes record batches.

use std::iter;

use bytes::{BufMut, Bytes, BytesMut};
use straum_protocol::batch::{HEADER_BYTES, read_header};
use straum_protocol::compression::Codec;
use straum_protocol::records::{RecordIter, decompress, put_record};

/// The batch attribute of a transactional producer.
pub(crate) const TRANSACTIONAL: i16 = 0x10;

/// The batch attribute of a transaction marker.
pub(crate) const CONTROL: i16 = 0x20;

/// The fields of a batch header by which a broker detects duplicates.
#[derive(Clone, Copy)]
pub(crate) struct ProducerFields {
    pub(crate) id: i64,
    pub(crate) epoch: i16,
    pub(crate) base_sequence: i32,
}

impl ProducerFields {
    /// Returns the fields of a producer in epoch 0.
    pub(crate) fn first_epoch(id: i64, base_sequence: i32) -> Self {
        Self { id, epoch: 0, base_sequence }
    }
}

/// The producer fields of a non-idempotent producer.
pub(crate) const NON_IDEMPOTENT: ProducerFields =
    ProducerFields { id: -1, epoch: -1, base_sequence: -1 };

/// The timestamps in a batch header.
#[derive(Clone, Copy)]
pub(crate) struct BatchTimes {
    pub(crate) base_ms: i64,
    pub(crate) max_ms: i64,
}

impl BatchTimes {
    /// Returns the timestamps of a batch whose records all have the same timestamp.
    pub(crate) fn at(time_ms: i64) -> Self {
        Self { base_ms: time_ms, max_ms: time_ms }
    }
}

/// Uncompressed records, and the timestamps for the header of their batch.
pub(crate) struct EncodedRecords {
    pub(crate) times: BatchTimes,
    pub(crate) body: Vec<u8>,
}

/// A record as a consumer sees it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct DecodedRecord {
    pub(crate) offset: u64,
    pub(crate) time_ms: i64,
    pub(crate) key: Option<String>,
    /// `None` in a tombstone.
    pub(crate) value: Option<String>,
}

/// Encodes `(timestamp_ms, key, value)` records as a batch. Follows Kafka's documentation rather
/// than reusing the broker's encoder.
pub(crate) fn batch(producer: ProducerFields, records: &[(i64, Option<&str>, &str)]) -> Bytes {
    let EncodedRecords { times, body } = encode_records(records);
    batch_from_body(producer, records.len(), times, 0, &body)
}

/// Encodes a batch of one record, whose value has `value_bytes` and compresses well.
pub(crate) fn batch_of(value_bytes: usize) -> Bytes {
    batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(value_bytes))])
}

/// Compresses an uncompressed batch.
pub(crate) fn compress(codec: Codec, batch: &[u8]) -> Bytes {
    codec.recompress(batch, &batch[HEADER_BYTES..]).unwrap().into()
}

/// Like [`batch`], but for a transactional producer.
pub(crate) fn transactional_batch(
    producer: ProducerFields,
    records: &[(i64, Option<&str>, &str)],
) -> Bytes {
    let EncodedRecords { times, body } = encode_records(records);
    batch_from_body(producer, records.len(), times, TRANSACTIONAL, &body)
}

/// Encodes `(timestamp_ms, key, value)` records, which may be tombstones, as a batch compressed
/// with `codec`.
pub(crate) fn compressed_batch(codec: i16, records: &[(i64, Option<&str>, Option<&str>)]) -> Bytes {
    let mut body = Vec::new();
    for (delta, (time, key, value)) in (0..).zip(records) {
        let mut content = Vec::new();
        for part in [key, value] {
            put_varint(part.map_or(-1, |part| part.len().try_into().unwrap()), &mut content);
            content.extend_from_slice(part.unwrap_or_default().as_bytes());
        }
        content.push(0); // No headers.
        put_record(time - records[0].0, delta, &content, &mut body);
    }
    let max_ms = records.iter().map(|(time_ms, ..)| *time_ms).max().unwrap();
    let times = BatchTimes { base_ms: records[0].0, max_ms };
    let batch = batch_from_body(NON_IDEMPOTENT, records.len(), times, 0, &body);
    Codec::from_id(codec).unwrap().recompress(&batch, &body).unwrap().into()
}

/// Encodes records without compression.
pub(crate) fn encode_records(records: &[(i64, Option<&str>, &str)]) -> EncodedRecords {
    let base_ms = records.first().map_or(-1, |(time_ms, ..)| *time_ms);
    let mut body = Vec::new();
    for (delta, (time, key, value)) in records.iter().enumerate() {
        let mut record = vec![0];
        put_varint(time - base_ms, &mut record);
        put_varint(delta.try_into().unwrap(), &mut record);
        put_varint(key.map_or(-1, |key| key.len().try_into().unwrap()), &mut record);
        record.extend_from_slice(key.unwrap_or_default().as_bytes());
        put_varint(value.len().try_into().unwrap(), &mut record);
        record.extend_from_slice(value.as_bytes());
        record.push(0); // No headers.
        put_varint(record.len().try_into().unwrap(), &mut body);
        body.extend(record);
    }
    let max_ms = records.iter().map(|(time_ms, ..)| *time_ms).max().unwrap_or(-1);
    EncodedRecords { times: BatchTimes { base_ms, max_ms }, body }
}

/// Wraps encoded records, compressed or not, in a batch header.
pub(crate) fn batch_from_body(
    producer: ProducerFields,
    count: usize,
    times: BatchTimes,
    attributes: i16,
    body: &[u8],
) -> Bytes {
    let mut checksummed = BytesMut::new();
    checksummed.put_i16(attributes);
    checksummed.put_i32(i32::try_from(count).unwrap() - 1);
    checksummed.put_i64(times.base_ms);
    checksummed.put_i64(times.max_ms);
    checksummed.put_i64(producer.id);
    checksummed.put_i16(producer.epoch);
    checksummed.put_i32(producer.base_sequence);
    checksummed.put_i32(count.try_into().unwrap());
    checksummed.put_slice(body);
    let mut batch = BytesMut::new();
    batch.put_i64(0);
    batch.put_i32(i32::try_from(checksummed.len()).unwrap() + 9);
    batch.put_i32(-1); // Partition leader epoch.
    batch.put_u8(2);
    batch.put_u32(crc32c::crc32c(&checksummed));
    batch.put_slice(&checksummed);
    batch.freeze()
}

fn put_varint(value: i64, out: &mut Vec<u8>) {
    let mut rest = ((value << 1) ^ (value >> 63)).cast_unsigned();
    while rest >= 0x80 {
        out.push(rest.to_le_bytes()[0] | 0x80);
        rest >>= 7;
    }
    out.push(rest.to_le_bytes()[0]);
}

/// Splits fetched records into record batches.
pub(crate) fn iter_batches(mut records: &[u8]) -> impl Iterator<Item = &[u8]> {
    iter::from_fn(move || {
        let length = i32::from_be_bytes(records.get(8..12)?.try_into().unwrap());
        let (batch, rest) = records.split_at(12 + usize::try_from(length).unwrap());
        records = rest;
        Some(batch)
    })
}

/// Returns the offset that follows a batch. Compaction may have removed the batch's last records.
pub(crate) fn offset_after(batch: &[u8]) -> i64 {
    let base_offset = i64::from_be_bytes(batch[..8].try_into().unwrap());
    let last_offset_delta = i32::from_be_bytes(batch[23..27].try_into().unwrap());
    base_offset + i64::from(last_offset_delta) + 1
}

/// Decodes fetched batches, asserting that offsets strictly increase.
pub(crate) fn decode_fetched(fetched: &[u8]) -> Vec<DecodedRecord> {
    let mut decoded = Vec::<DecodedRecord>::new();
    for batch in iter_batches(fetched) {
        let Some(header) = read_header(batch) else { continue }; // An empty batch.
        let base = u64::from_be_bytes(batch[..8].try_into().unwrap());
        let body = decompress(&header, batch).unwrap();
        let records: Vec<_> = RecordIter::new(header, &body).collect();
        assert_eq!(records.len(), header.count as usize);
        for record in records {
            let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
            let mut value = record.content;
            let key = take_nullable_bytes(&mut value).map(text);
            let value = take_nullable_bytes(&mut value).map(text);
            assert_eq!((key.is_some(), value.is_some()), (record.key.is_some(), record.has_value));
            let offset = base + u64::from(record.offset_delta);
            assert!(decoded.last().is_none_or(|last| last.offset < offset), "{offset} {decoded:?}");
            decoded.push(DecodedRecord { offset, time_ms: record.time_ms, key, value });
        }
    }
    decoded
}

/// Consumes a varint length and that many bytes. Returns `None` for length -1.
fn take_nullable_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let prefix_bytes = 1 + rest.iter().position(|byte| *byte < 0x80).unwrap();
    let digits = rest[..prefix_bytes].iter().map(|byte| usize::from(byte & 0x7F));
    let length = digits.rfold(0, |length, digit| length << 7 | digit);
    let (taken, remainder) =
        rest[prefix_bytes..].split_at(if length == 1 { 0 } else { length / 2 });
    *rest = remainder;
    (length != 1).then_some(taken)
}
