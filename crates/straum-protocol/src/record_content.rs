//! The content of a record: its key, value and headers.

use super::records::{NULL_LENGTH, put_varint, read_nullable_bytes, read_varint};
use crate::convert::lossless_cast;

/// A record header: a name and a nullable value.
pub type RecordHeader<'a> = (&'a [u8], Option<&'a [u8]>);

/// A lazy iterator over the headers of a record, which may have millions of them.
#[derive(Clone, Debug)]
pub struct RecordHeaders<'a> {
    remaining: i64,
    rest: &'a [u8],
}

/// The key, value and headers of a record.
#[derive(Clone, Debug)]
pub struct RecordContent<'a> {
    /// The key; `None` if null.
    pub key: Option<&'a [u8]>,
    /// The value; `None` for a tombstone.
    pub value: Option<&'a [u8]>,
    /// The headers.
    pub headers: RecordHeaders<'a>,
}

impl<'a> Iterator for RecordHeaders<'a> {
    type Item = RecordHeader<'a>;

    /// Returns the next header, or `None` at the end or at a malformed header.
    fn next(&mut self) -> Option<Self::Item> {
        self.remaining = self.remaining.checked_sub(1).filter(|remaining| *remaining >= 0)?;
        let name = read_nullable_bytes(&mut self.rest).ok()??; // A null name is malformed.
        let value = read_nullable_bytes(&mut self.rest).ok()?;
        Some((name, value))
    }
}

impl<'a> RecordContent<'a> {
    /// Parses a record's content. Returns `None` if it is malformed before the headers.
    pub fn parse(mut bytes: &'a [u8]) -> Option<Self> {
        let key = read_nullable_bytes(&mut bytes).ok()?;
        let value = read_nullable_bytes(&mut bytes).ok()?;
        let remaining = read_varint(&mut bytes)?;
        Some(Self { key, value, headers: RecordHeaders { remaining, rest: bytes } })
    }
}

/// Encodes a record's key, value and headers.
pub fn encode_content(
    key: Option<&[u8]>,
    value: Option<&[u8]>,
    headers: &[RecordHeader<'_>],
) -> Vec<u8> {
    let mut out = Vec::new();
    put_nullable_bytes(key, &mut out);
    put_nullable_bytes(value, &mut out);
    put_varint(length_to_i64(headers.len()), &mut out);
    for (name, value) in headers {
        put_nullable_bytes(Some(name), &mut out);
        put_nullable_bytes(*value, &mut out);
    }
    out
}

fn put_nullable_bytes(bytes: Option<&[u8]>, out: &mut Vec<u8>) {
    put_varint(bytes.map_or(NULL_LENGTH, |bytes| length_to_i64(bytes.len())), out);
    out.extend_from_slice(bytes.unwrap_or_default());
}

fn length_to_i64(len: usize) -> i64 {
    lossless_cast(len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_round_trips_and_truncated_header_is_dropped() {
        let headers = [(&b"a"[..], Some(&b"1"[..])), (b"a", None), (b"", Some(b""))];
        let bytes = encode_content(Some(b""), None, &headers);
        let content = RecordContent::parse(&bytes).unwrap();
        assert_eq!((content.key, content.value), (Some(&b""[..]), None));
        assert!(content.headers.eq(headers));
        let truncated = RecordContent::parse(&bytes[..bytes.len() - 1]).unwrap();
        assert!(truncated.headers.eq(headers[..2].iter().copied()));
    }
}
