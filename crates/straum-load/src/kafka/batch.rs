//! Kafka record batches (magic 2) that are built once and reused with new sequence numbers. See
//! "Message Format" in the Kafka documentation.

use std::time::SystemTime;

use bytes::{BufMut as _, Bytes};

const HEADER_BYTES: usize = 61;

/// The maximum encoding overhead of a record without headers, excluding its key and value.
const RECORD_OVERHEAD_BYTES: usize = 14;

/// The size of a record key.
const KEY_BYTES: usize = 8;

/// The byte offsets of the CRC and of the first byte that it covers.
const CRC_OFFSET: usize = 17;
const ATTRIBUTES_OFFSET: usize = 21;

/// The byte offset of the producer ID, which is followed by the epoch and the base sequence.
const PRODUCER_ID_OFFSET: usize = 43;

/// The byte range of the record count.
pub(crate) const RECORD_COUNT_RANGE: std::ops::Range<usize> = 57..61;

/// A reusable record batch whose records differ only in their keys.
#[derive(Clone, Debug)]
pub(crate) struct BatchTemplate {
    bytes: Vec<u8>,
    pub(crate) record_count: i32,
    /// The byte offset of the first record's value.
    first_value_offset: usize,
    /// The byte offset of each key. Empty if the records have no keys.
    key_offsets: Vec<usize>,
}

impl BatchTemplate {
    /// Builds a batch with as many records as fit in `batch_bytes`, but at least one.
    pub(crate) fn new(record_bytes: usize, batch_bytes: usize, has_keys: bool) -> Self {
        let key_bytes = if has_keys { KEY_BYTES } else { 0 };
        let encoded_record_bytes = record_bytes + key_bytes + RECORD_OVERHEAD_BYTES;
        let record_count = batch_bytes.saturating_sub(HEADER_BYTES) / encoded_record_bytes;
        let record_count = i32::try_from(record_count).unwrap_or(i32::MAX).max(1);
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let now_ms = i64::try_from(now.as_millis()).unwrap_or(0);
        let mut bytes = Vec::with_capacity(batch_bytes);
        bytes.put_bytes(0, 12);
        bytes.put_i32(-1); // Partition leader epoch.
        bytes.put_u8(2);
        bytes.put_bytes(0, 6); // CRC and attributes.
        bytes.put_i32(record_count - 1);
        bytes.put_i64(now_ms);
        bytes.put_i64(now_ms);
        bytes.put_bytes(0, 14);
        bytes.put_i32(record_count);
        let mut first_value_offset = 0;
        let mut key_offsets = Vec::new();
        for delta in 0..record_count {
            let mut record = vec![0, 0]; // No attributes, and a timestamp delta of 0.
            put_varint(i64::from(delta), &mut record);
            put_varint(if has_keys { 8 } else { -1 }, &mut record);
            let key_start = record.len();
            record.put_bytes(0, key_bytes);
            put_varint(i64::try_from(record_bytes).unwrap_or(0), &mut record);
            let head_bytes = record.len();
            record.put_bytes(b'x', record_bytes);
            record.put_u8(0); // No headers.
            put_varint(i64::try_from(record.len()).unwrap_or(0), &mut bytes);
            if has_keys {
                key_offsets.push(bytes.len() + key_start);
            }
            if delta == 0 {
                first_value_offset = bytes.len() + head_bytes;
            }
            bytes.extend(record);
        }
        let length = i32::try_from(bytes.len() - 12).unwrap_or(i32::MAX);
        bytes[8..12].copy_from_slice(&length.to_be_bytes());
        Self { bytes, record_count, first_value_offset, key_offsets }
    }

    /// Builds a transactional batch of `records` records.
    pub(crate) fn transactional(record_bytes: usize, records: usize) -> Self {
        let batch_bytes = HEADER_BYTES + records * (record_bytes + RECORD_OVERHEAD_BYTES);
        let mut batch = Self::new(record_bytes, batch_bytes, false);
        batch.bytes[ATTRIBUTES_OFFSET + 1] = 0x10;
        batch
    }

    /// Assigns each record a random key in `0..key_count`. Does nothing if the records have no
    /// keys.
    pub(crate) fn randomize_keys(&mut self, key_count: u64) {
        for offset in &self.key_offsets {
            self.bytes[*offset..][..KEY_BYTES]
                .copy_from_slice(&fastrand::u64(..key_count).to_be_bytes());
        }
    }

    /// Writes `marker` into the first record's value, which must be at least 8 bytes long.
    pub(crate) fn set_marker(&mut self, marker: u64) {
        self.bytes[self.first_value_offset..][..8].copy_from_slice(&marker.to_be_bytes());
    }

    /// Reads the marker from a batch that has the same layout as this one.
    pub(crate) fn read_marker(&self, batch: &[u8]) -> Option<u64> {
        batch
            .get(self.first_value_offset..)?
            .first_chunk()
            .map(|number| u64::from_be_bytes(*number))
    }

    /// Returns the encoded batch with the given producer ID, epoch and base sequence.
    pub(crate) fn encode(&mut self, (id, epoch): (i64, i16), base_sequence: i32) -> Bytes {
        let mut producer = &mut self.bytes[PRODUCER_ID_OFFSET..];
        producer.put_i64(id);
        producer.put_i16(epoch);
        producer.put_i32(base_sequence);
        let crc = crc32c::crc32c(&self.bytes[ATTRIBUTES_OFFSET..]);
        self.bytes[CRC_OFFSET..ATTRIBUTES_OFFSET].copy_from_slice(&crc.to_be_bytes());
        Bytes::copy_from_slice(&self.bytes)
    }
}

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
        let bytes = batch.encode((5, 1), 30);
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
