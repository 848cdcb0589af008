//! Configs and records for compacted topics. Each record is derived entirely from its number, so a
//! consumer can verify that it is unmodified.

use fastrand::Rng;

use super::codec::{ByteReader, ByteWriter, DecodeError};
use crate::history::{KeyedRecord, Message};

/// The configs of a compacted topic. They make the broker compact as often as possible, even small
/// amounts of recent data.
pub(crate) const TOPIC_CONFIGS: [(&str, &str); 6] = [
    ("cleanup.policy", "compact"),
    ("min.cleanable.dirty.ratio", "0.01"),
    ("max.compaction.lag.ms", "1000"),
    ("delete.retention.ms", "10000"), // crate::history::DELETE_RETENTION
    ("segment.ms", "1000"),           // Apache Kafka does not compact the active segment.
    ("segment.bytes", "1048576"),
];

/// The size of a record key, which is a number.
const KEY_BITS: u32 = 8;

/// The mean number of records per tombstone.
const RECORDS_PER_TOMBSTONE: u32 = 6;

/// One value in this many is padded, because a broker may rewrite large batches through a different
/// code path.
const PADDED_VALUE_PERIOD: u64 = 20;
pub(super) const PADDED_VALUE_BYTES: usize = 13_000;

/// The header that carries a tombstone's number.
const NUMBER_HEADER: &[u8] = b"number";

/// Derives a record's key, and whether it is a tombstone, from its number.
pub(crate) fn derive_keyed_record(number: u64) -> KeyedRecord {
    let mut rng = Rng::with_seed(number);
    // Skewed: one record in 8 has key 1, while each key from 128 to 255 occurs about once in 1,000.
    let power_of_two = 1 << rng.u32(..KEY_BITS);
    let key = power_of_two + rng.u32(..power_of_two);
    KeyedRecord { key, tombstone: rng.u32(..RECORDS_PER_TOMBSTONE) == 0 }
}

/// Encodes a record's key, value and headers.
pub(crate) fn encode_record(writer: ByteWriter, number: u64) -> ByteWriter {
    let KeyedRecord { key, tombstone } = derive_keyed_record(number);
    let writer = writer.varint_bytes(key.to_string().as_bytes());
    if tombstone {
        return writer
            .null_varint_bytes() // value
            .varint(1) // number of headers
            .varint_bytes(NUMBER_HEADER)
            .varint_bytes(number.to_string().as_bytes());
    }
    let length = if number.is_multiple_of(PADDED_VALUE_PERIOD) { PADDED_VALUE_BYTES } else { 0 };
    let value = format!("{number:<length$}");
    writer.varint_bytes(value.as_bytes()).varint(0) // no headers
}

/// Decodes a record's key, value and headers into its number. A record that differs from the one
/// produced is `Message::Foreign`.
///
/// # Errors
/// Fails if the record is truncated.
pub(crate) fn decode_record(record: &ByteReader<'_>) -> Result<Message, DecodeError> {
    let mut reader = record.clone();
    let key = reader.nullable_varint_bytes()?;
    let value = reader.nullable_varint_bytes()?;
    // A tombstone has no value, so its number is in a header.
    let mut number = value;
    for _ in 0..reader.varint()? {
        let _header_name = reader.nullable_varint_bytes()?;
        number = number.or(reader.nullable_varint_bytes()?);
    }

    let text =
        |bytes: Option<&[u8]>| bytes.map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    let number = text(number).and_then(|number| number.trim_end().parse().ok());
    let is_unmodified = |number: &u64| {
        encode_record(ByteWriter::default(), *number).into_bytes() == record.remaining()
    };
    let verified = number.filter(is_unmodified).map(Message::Value);
    Ok(verified.unwrap_or_else(|| {
        let description = serde_json::json!({ "key": text(key), "value": text(value) });
        Message::Foreign(description.to_string().into())
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_test_record(number: u64) -> Vec<u8> {
        encode_record(ByteWriter::default(), number).into_bytes()
    }

    #[test]
    fn modified_record_is_foreign() {
        let mut tombstones = 0;
        for number in 0..100 {
            let record = encode_test_record(number);
            assert_eq!(decode_record(&ByteReader(&record)).unwrap(), Message::Value(number));
            let mut modified = record.clone();
            modified[1] ^= 1; // the key
            assert!(matches!(decode_record(&ByteReader(&modified)).unwrap(), Message::Foreign(_)));
            tombstones += u32::from(derive_keyed_record(number).tombstone);
        }
        assert!((5..40).contains(&tombstones));
        assert!(
            encode_test_record(20).len() > PADDED_VALUE_BYTES
                || encode_test_record(40).len() > PADDED_VALUE_BYTES
        );
    }

    #[test]
    fn record_without_key_is_reported_verbatim() {
        let record = ByteWriter::default().varint(-1).varint_bytes(b"1").varint(0).into_bytes();
        let expected = r#"{"key":null,"value":"1"}"#;
        assert_eq!(decode_record(&ByteReader(&record)).unwrap(), Message::Foreign(expected.into()));
    }
}
