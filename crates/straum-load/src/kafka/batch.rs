//! Kafka record batches (magic 2) that are built once and reused with new sequence numbers. See
//! "Message Format" in the Kafka documentation.

use std::ops::Range;
use std::time::SystemTime;

use bytes::{BufMut as _, Bytes};

const HEADER_BYTES: usize = 61;

/// The maximum encoding overhead of a record without headers, excluding its key and value.
const RECORD_OVERHEAD_BYTES: usize = 14;

/// The size of a record key.
const KEY_BYTES: usize = 8;

/// The size of the marker at the start of the first record's value.
const MARKER_BYTES: usize = 8;

/// The version of the batch format.
const MAGIC: u8 = 2;

/// The key length of a record without a key.
const NO_KEY: i64 = -1;

/// The bit in the low byte of the attributes that marks a batch as transactional.
const TRANSACTIONAL_FLAG: u8 = 0x10;

/// The byte range of the batch length, which counts the bytes after this range.
pub(super) const LENGTH_RANGE: Range<usize> = 8..12;

/// The byte offsets of the CRC and of the first byte that it covers.
const CRC_OFFSET: usize = 17;
const ATTRIBUTES_OFFSET: usize = 21;

/// The byte offset of the producer ID, which is followed by the epoch and the base sequence.
const PRODUCER_ID_OFFSET: usize = 43;

/// The byte range of the record count.
pub(super) const RECORD_COUNT_RANGE: Range<usize> = 57..61;

/// The ID and epoch that a broker assigned to a producer.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProducerIdentity {
    pub(super) id: i64,
    pub(super) epoch: i16,
}

/// A reusable record batch whose records differ only in their keys.
#[derive(Clone, Debug)]
pub(super) struct BatchTemplate {
    bytes: Vec<u8>,
    pub(super) record_count: i32,
    /// The byte offset of the first record's value.
    first_value_offset: usize,
    /// The byte offset of each key. Empty if the records have no keys.
    key_offsets: Vec<usize>,
}

impl BatchTemplate {
    /// Builds a batch with as many records as fit in `batch_bytes`, but at least one.
    pub(super) fn new(record_bytes: usize, batch_bytes: usize, has_keys: bool) -> Self {
        let key_bytes = if has_keys { KEY_BYTES } else { 0 };
        let encoded_record_bytes = record_bytes + key_bytes + RECORD_OVERHEAD_BYTES;
        let record_count = batch_bytes.saturating_sub(HEADER_BYTES) / encoded_record_bytes;
        let record_count = i32::try_from(record_count).unwrap_or(i32::MAX).max(1);

        let mut bytes = Vec::with_capacity(batch_bytes);
        put_header(record_count, &mut bytes);

        let mut first_value_offset = 0;
        let mut key_offsets = Vec::new();
        let key_length = if has_keys { i64::try_from(KEY_BYTES).unwrap_or(0) } else { NO_KEY };
        for offset_delta in 0..record_count {
            let mut record = vec![0, 0]; // No attributes, and a timestamp delta of 0.
            put_varint(i64::from(offset_delta), &mut record);
            put_varint(key_length, &mut record);
            let key_start = record.len();
            record.put_bytes(0, key_bytes);
            put_varint(i64::try_from(record_bytes).unwrap_or(0), &mut record);
            let value_start = record.len();
            record.put_bytes(b'x', record_bytes);
            record.put_u8(0); // No headers.

            put_varint(i64::try_from(record.len()).unwrap_or(0), &mut bytes);
            if has_keys {
                key_offsets.push(bytes.len() + key_start);
            }
            if offset_delta == 0 {
                first_value_offset = bytes.len() + value_start;
            }
            bytes.extend(record);
        }

        let length = i32::try_from(bytes.len() - LENGTH_RANGE.end).unwrap_or(i32::MAX);
        bytes[LENGTH_RANGE].copy_from_slice(&length.to_be_bytes());
        Self { bytes, record_count, first_value_offset, key_offsets }
    }

    /// Builds a transactional batch of `records` records.
    pub(super) fn transactional(record_bytes: usize, records: usize) -> Self {
        let batch_bytes = HEADER_BYTES + records * (record_bytes + RECORD_OVERHEAD_BYTES);
        let mut batch = Self::new(record_bytes, batch_bytes, false);
        batch.bytes[ATTRIBUTES_OFFSET + 1] = TRANSACTIONAL_FLAG;
        batch
    }

    /// Assigns each record a random key in `0..key_count`. Does nothing if the records have no
    /// keys.
    pub(super) fn randomize_keys(&mut self, key_count: u64) {
        for offset in &self.key_offsets {
            self.bytes[*offset..][..KEY_BYTES]
                .copy_from_slice(&fastrand::u64(..key_count).to_be_bytes());
        }
    }

    /// Writes `marker` into the first record's value, which must have at least [`MARKER_BYTES`].
    pub(super) fn set_marker(&mut self, marker: u64) {
        self.bytes[self.first_value_offset..][..MARKER_BYTES]
            .copy_from_slice(&marker.to_be_bytes());
    }

    /// Reads the marker from a batch that has the same layout as this one.
    pub(super) fn read_marker(&self, batch: &[u8]) -> Option<u64> {
        batch
            .get(self.first_value_offset..)?
            .first_chunk()
            .map(|number| u64::from_be_bytes(*number))
    }

    /// Returns the encoded batch with the given producer ID, epoch and base sequence.
    pub(super) fn encode(&mut self, producer: ProducerIdentity, base_sequence: i32) -> Bytes {
        let mut fields = &mut self.bytes[PRODUCER_ID_OFFSET..];
        fields.put_i64(producer.id);
        fields.put_i16(producer.epoch);
        fields.put_i32(base_sequence);
        let crc = crc32c::crc32c(&self.bytes[ATTRIBUTES_OFFSET..]);
        self.bytes[CRC_OFFSET..ATTRIBUTES_OFFSET].copy_from_slice(&crc.to_be_bytes());
        Bytes::copy_from_slice(&self.bytes)
    }
}

/// Writes a batch header. Its length, CRC and producer fields are zero, to be filled in later.
fn put_header(record_count: i32, out: &mut Vec<u8>) {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let now_ms = i64::try_from(now.as_millis()).unwrap_or(0);
    out.put_i64(0); // Base offset.
    out.put_i32(0); // Batch length.
    out.put_i32(-1); // Partition leader epoch.
    out.put_u8(MAGIC);
    out.put_u32(0); // CRC.
    out.put_i16(0); // Attributes.
    out.put_i32(record_count - 1); // Last offset delta.
    out.put_i64(now_ms); // Base timestamp.
    out.put_i64(now_ms); // Maximum timestamp.
    out.put_i64(0); // Producer ID.
    out.put_i16(0); // Producer epoch.
    out.put_i32(0); // Base sequence.
    out.put_i32(record_count);
    assert_eq!(out.len(), HEADER_BYTES);
}

/// Writes a zigzag varint: seven bits per byte, with the high bit set on all bytes but the last.
fn put_varint(value: i64, out: &mut Vec<u8>) {
    let mut rest = ((value << 1) ^ (value >> 63)).cast_unsigned();
    while rest >= 0x80 {
        out.push(rest.to_le_bytes()[0] | 0x80);
        rest >>= 7;
    }
    out.push(rest.to_le_bytes()[0]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_fits_size_limit_and_has_valid_marker_and_crc() {
        let mut batch = BatchTemplate::new(1024, 16_384, true);
        assert_eq!(batch.record_count, 15);
        assert_eq!(BatchTemplate::new(1024, 0, false).record_count, 1);
        batch.randomize_keys(1_000);
        batch.set_marker(7);
        let bytes = batch.encode(ProducerIdentity { id: 5, epoch: 1 }, 30);
        assert!(bytes.len() <= 16_384);
        let length = u32::from_be_bytes(bytes[8..12].try_into().unwrap());
        assert_eq!(length as usize, bytes.len() - 12);
        assert_eq!(
            bytes[CRC_OFFSET..ATTRIBUTES_OFFSET],
            crc32c::crc32c(&bytes[ATTRIBUTES_OFFSET..]).to_be_bytes()
        );
        assert_eq!(batch.read_marker(&bytes), Some(7));
    }
}
