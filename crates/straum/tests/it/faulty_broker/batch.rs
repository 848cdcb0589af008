//! A mutable record batch in message format v2.
//!
//! Byte offsets of the fields: base offset 0, length 8, magic 16, CRC 17, attributes 21, producer
//! ID 43, producer epoch 51, base sequence 53, record count 57, records 61. The length and the CRC
//! each cover the bytes that follow them.

use std::ops::Range;

use bytes::Bytes;

use crate::common::iter_batches;

const HEADER_BYTES: usize = 61;

/// A complete record batch, at least `HEADER_BYTES` long.
#[derive(Clone)]
pub(crate) struct RawBatch(Vec<u8>);

impl RawBatch {
    /// Parses consecutive batches.
    pub(crate) fn parse_all(records: &[u8]) -> Vec<Self> {
        iter_batches(records).map(|batch| Self(batch.to_vec())).collect()
    }

    /// Returns the single batch in a partition's produce data, if its producer is idempotent.
    pub(crate) fn parse_idempotent(records: Option<&Bytes>) -> Option<Self> {
        let batch = Self::parse_all(records?).pop()?;
        (batch.producer_id_and_epoch().0 >= 0).then_some(batch)
    }

    pub(crate) fn concat(batches: &[Self]) -> Bytes {
        batches.iter().flat_map(|batch| &batch.0).copied().collect()
    }

    fn read_field<const N: usize>(&self, position: usize) -> [u8; N] {
        self.0[position..position + N].try_into().unwrap()
    }

    fn write_field(&mut self, position: usize, bytes: &[u8]) {
        self.0[position..position + bytes.len()].copy_from_slice(bytes);
    }

    fn update_checksum(&mut self) {
        let checksum = crc32c::crc32c(&self.0[21..]);
        self.write_field(17, &checksum.to_be_bytes());
    }

    pub(crate) fn base_offset(&self) -> i64 {
        i64::from_be_bytes(self.read_field(0))
    }

    pub(crate) fn producer_id_and_epoch(&self) -> (i64, i16) {
        (i64::from_be_bytes(self.read_field(43)), i16::from_be_bytes(self.read_field(51)))
    }

    pub(crate) fn base_sequence(&self) -> i32 {
        i32::from_be_bytes(self.read_field(53))
    }

    pub(crate) fn record_count(&self) -> i32 {
        i32::from_be_bytes(self.read_field(57))
    }

    /// Sets the base offset, which the checksum does not cover.
    pub(crate) fn set_base_offset(&mut self, offset: i64) {
        self.write_field(0, &offset.to_be_bytes());
    }

    pub(crate) fn set_base_sequence(&mut self, sequence: i32) {
        self.write_field(53, &sequence.to_be_bytes());
        self.update_checksum();
    }

    /// Clears the producer fields, which makes the batch non-idempotent.
    pub(crate) fn clear_producer(&mut self) {
        self.write_field(43, &[0xff; 14]);
        self.update_checksum();
    }

    /// Removes the first record, leaving an offset gap, unless it is the only one.
    pub(crate) fn remove_first_record(&mut self) {
        if self.record_count() > 1 {
            let first = self.base_offset();
            self.retain(|offset| offset != first);
        }
    }

    /// Retains only the records whose offset satisfies `keep`, leaving offset gaps. Does not change
    /// a compressed batch.
    pub(crate) fn retain(&mut self, keep: impl Fn(i64) -> bool) {
        let parsed = self.records();
        let (retained, removed): (Vec<_>, Vec<_>) =
            parsed.iter().partition(|record| keep(record.offset));
        if removed.is_empty() {
            return;
        }
        let records: Vec<u8> = retained
            .iter()
            .flat_map(|record| &self.0[record.byte_range.clone()])
            .copied()
            .collect();
        self.0.truncate(HEADER_BYTES);
        self.0.extend(records);
        self.write_field(8, &i32::try_from(self.0.len() - 12).unwrap().to_be_bytes());
        self.write_field(57, &i32::try_from(retained.len()).unwrap().to_be_bytes());
        self.update_checksum();
    }

    /// Parses the records. Returns an empty vector if the batch is compressed.
    pub(crate) fn records(&self) -> Vec<RawRecord> {
        let is_compressed = self.0[22] & 7 != 0;
        let mut position = HEADER_BYTES;
        let count = if is_compressed { 0 } else { self.record_count() };
        let mut record = || {
            let start = position;
            let length = read_varint(&self.0, &mut position);
            let end = position + usize::try_from(length).unwrap();
            position += 1; // attributes
            read_varint(&self.0, &mut position);
            let offset = self.base_offset() + read_varint(&self.0, &mut position);
            let key_length = usize::try_from(read_varint(&self.0, &mut position)).ok();
            let key = key_length.map(|length| self.0[position..position + length].to_vec());
            position += key_length.unwrap_or(0);
            let has_value = read_varint(&self.0, &mut position) >= 0;
            position = end;
            RawRecord { byte_range: start..end, offset, key, has_value }
        };
        (0..count).map(|_| record()).collect()
    }
}

/// A record within a [`RawBatch`].
pub(crate) struct RawRecord {
    /// The record's byte range within the batch.
    byte_range: Range<usize>,
    pub(crate) offset: i64,
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) has_value: bool,
}

/// Reads a zigzag-encoded varint.
fn read_varint(bytes: &[u8], position: &mut usize) -> i64 {
    let mut zigzag = 0;
    for shift in (0..).step_by(7) {
        let byte = bytes[*position];
        *position += 1;
        zigzag |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            break;
        }
    }
    (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed()
}
