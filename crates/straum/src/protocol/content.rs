//! The content of a record: its key, its value and its headers.

use super::records::{put_varint, take_bytes, varint};

use crate::convert::lossless;

/// A header of a record. Its value may be null.
pub type RecordHeader<'a> = (&'a [u8], Option<&'a [u8]>);

/// The headers of a record, read one by one: a small record may have millions.
#[derive(Clone, Debug)]
pub struct Headers<'a> {
    left: i64,
    rest: &'a [u8],
}

/// The content of a record.
#[derive(Clone, Debug)]
pub struct Content<'a> {
    /// The key, if it has one.
    pub key: Option<&'a [u8]>,
    /// The value. A record without one says that its key is gone.
    pub value: Option<&'a [u8]>,
    /// The headers.
    pub headers: Headers<'a>,
}

impl<'a> Iterator for Headers<'a> {
    type Item = RecordHeader<'a>;

    /// The next header, unless there is none, or it is broken.
    fn next(&mut self) -> Option<Self::Item> {
        self.left = self.left.checked_sub(1).filter(|left| *left >= 0)?;
        Some((take_bytes(&mut self.rest).ok()??, take_bytes(&mut self.rest).ok()?))
    }
}

impl<'a> Content<'a> {
    /// Reads the content of a record; `None` if it is broken before the headers.
    pub fn read(mut bytes: &'a [u8]) -> Option<Self> {
        let (key, value) = (take_bytes(&mut bytes).ok()?, take_bytes(&mut bytes).ok()?);
        let left = varint(&mut bytes)?;
        Some(Self { key, value, headers: Headers { left, rest: bytes } })
    }
}

/// The bytes that a content has in a batch.
pub fn content_bytes(
    key: Option<&[u8]>,
    value: Option<&[u8]>,
    headers: &[RecordHeader<'_>],
) -> Vec<u8> {
    let mut out = Vec::new();
    put_bytes(key, &mut out);
    put_bytes(value, &mut out);
    put_varint(length(headers.len()), &mut out);
    for (name, value) in headers {
        put_bytes(Some(name), &mut out);
        put_bytes(*value, &mut out);
    }
    out
}

fn put_bytes(bytes: Option<&[u8]>, out: &mut Vec<u8>) {
    put_varint(bytes.map_or(-1, |bytes| length(bytes.len())), out);
    out.extend_from_slice(bytes.unwrap_or_default());
}

fn length(length: usize) -> i64 {
    lossless(length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_written_is_read_and_a_part_of_it_is_not() {
        let headers = [(&b"a"[..], Some(&b"1"[..])), (b"a", None), (b"", Some(b""))];
        let bytes = content_bytes(Some(b""), None, &headers);
        let content = Content::read(&bytes).unwrap();
        assert_eq!((content.key, content.value), (Some(&b""[..]), None));
        assert!(content.headers.eq(headers));
        let part = Content::read(&bytes[..bytes.len() - 1]).unwrap();
        assert!(part.headers.eq(headers[..2].iter().copied()));
    }
}
