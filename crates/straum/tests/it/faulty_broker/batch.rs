//! A record batch of Kafka's second version, as bytes that can be changed.
//!
//! Its fields: the base offset at 0, the length of what follows at 8, the version at 16, the checksum of what follows
//! at 17, attributes at 21, the producer's id, epoch and sequence at 43, 51 and 53, the number of records at 57, and the
//! records at 61.

use std::ops::Range;

use bytes::Bytes;

use crate::common::batches;

const RECORDS: usize = 61;

/// A whole batch, so at least `RECORDS` bytes.
#[derive(Clone)]
pub(crate) struct Batch(Vec<u8>);

impl Batch {
    /// The batches that lie one after the other.
    pub(crate) fn all(records: &[u8]) -> Vec<Self> {
        batches(records).map(|batch| Self(batch.to_vec())).collect()
    }

    /// The one batch that an idempotent producer sends to a partition.
    pub(crate) fn idempotent(records: Option<&Bytes>) -> Option<Self> {
        let batch = Self::all(records?).pop()?;
        (batch.producer().0 >= 0).then_some(batch)
    }

    pub(crate) fn join(batches: &[Self]) -> Bytes {
        batches.iter().flat_map(|batch| &batch.0).copied().collect()
    }

    fn get<const N: usize>(&self, at: usize) -> [u8; N] {
        self.0[at..at + N].try_into().unwrap()
    }

    fn set(&mut self, at: usize, bytes: &[u8]) {
        self.0[at..at + bytes.len()].copy_from_slice(bytes);
    }

    fn set_checksum(&mut self) {
        let checksum = crc32c::crc32c(&self.0[21..]);
        self.set(17, &checksum.to_be_bytes());
    }

    pub(crate) fn base_offset(&self) -> i64 {
        i64::from_be_bytes(self.get(0))
    }

    pub(crate) fn producer(&self) -> (i64, i16) {
        (i64::from_be_bytes(self.get(43)), i16::from_be_bytes(self.get(51)))
    }

    pub(crate) fn sequence(&self) -> i32 {
        i32::from_be_bytes(self.get(53))
    }

    pub(crate) fn count(&self) -> i32 {
        i32::from_be_bytes(self.get(57))
    }

    /// Sets the base offset, which the checksum does not cover.
    pub(crate) fn set_base_offset(&mut self, offset: i64) {
        self.set(0, &offset.to_be_bytes());
    }

    pub(crate) fn set_sequence(&mut self, sequence: i32) {
        self.set(53, &sequence.to_be_bytes());
        self.set_checksum();
    }

    /// Makes it a batch of a producer that is not idempotent.
    pub(crate) fn forget_producer(&mut self) {
        self.set(43, &[0xff; 14]);
        self.set_checksum();
    }

    /// Takes out the first record, whose offset stays free; unless the batch has no other.
    pub(crate) fn drop_first(&mut self) {
        if self.count() > 1 {
            let first = self.base_offset();
            self.retain(|offset| offset != first);
        }
    }

    /// Takes out all records but those at these offsets. The others stay free. A compressed batch stays as it is.
    pub(crate) fn retain(&mut self, keep: impl Fn(i64) -> bool) {
        let all = self.records();
        let (kept, gone): (Vec<_>, Vec<_>) = all.iter().partition(|record| keep(record.offset));
        if gone.is_empty() {
            return;
        }
        let records: Vec<u8> =
            kept.iter().flat_map(|record| &self.0[record.place.clone()]).copied().collect();
        self.0.truncate(RECORDS);
        self.0.extend(records);
        self.set(8, &i32::try_from(self.0.len() - 12).unwrap().to_be_bytes());
        self.set(57, &i32::try_from(kept.len()).unwrap().to_be_bytes());
        self.set_checksum();
    }

    /// The records. None if the batch is compressed.
    pub(crate) fn records(&self) -> Vec<Record> {
        let is_compressed = self.0[22] & 7 != 0;
        let mut at = RECORDS;
        let count = if is_compressed { 0 } else { self.count() };
        let mut record = || {
            let begin = at;
            let length = varint(&self.0, &mut at);
            let end = at + usize::try_from(length).unwrap();
            at += 1; // attributes
            varint(&self.0, &mut at);
            let offset = self.base_offset() + varint(&self.0, &mut at);
            let key_length = usize::try_from(varint(&self.0, &mut at)).ok();
            let key = key_length.map(|length| self.0[at..at + length].to_vec());
            at += key_length.unwrap_or(0);
            let has_value = varint(&self.0, &mut at) >= 0;
            at = end;
            Record { place: begin..end, offset, key, has_value }
        };
        (0..count).map(|_| record()).collect()
    }
}

/// A record of a batch.
pub(crate) struct Record {
    /// Where its bytes are.
    place: Range<usize>,
    pub(crate) offset: i64,
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) has_value: bool,
}

/// Reads a number: seven bits a byte, the lowest first, doubled since it has a sign.
fn varint(bytes: &[u8], at: &mut usize) -> i64 {
    let mut doubled = 0;
    for shift in (0..).step_by(7) {
        let byte = bytes[*at];
        *at += 1;
        doubled |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            break;
        }
    }
    (doubled >> 1).cast_signed() ^ -(doubled & 1).cast_signed()
}
