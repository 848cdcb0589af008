//! The shapes of requests. Before a request is decoded, this checks that it is long enough for every length and every
//! count in it. A decoder may then allocate memory by those counts. Never decodes anything.
//!
//! `shapes.rs` has the shape of each request; a test compares them with `kafka-protocol`'s messages.

use std::ops::{Range, RangeInclusive};

/// The largest number of elements in all arrays of a request together. Each takes at most some 200 bytes of memory.
const MAX_ELEMENTS: u32 = 500_000;

/// The largest length of a text, in bytes: older versions have a length of 2 bytes.
const MAX_TEXT_BYTES: u32 = i16::MAX as u32;

/// The largest number of tagged fields in a header; Kafka's clients send none.
const MAX_HEADER_FIELDS: u32 = 100;

/// A field and the versions of the request that have it.
#[derive(Debug)]
pub struct Field {
    kind: FieldKind,
    versions: RangeInclusive<i16>,
}

#[derive(Debug)]
pub(super) enum FieldKind {
    /// A value of so many bytes.
    Fixed(usize),
    /// A text with its length before it, or null.
    Text,
    /// Bytes with their length before them, or null.
    Bytes,
    /// An array of numbers with so many bytes each.
    Numbers(usize),
    /// An array of texts.
    Texts,
    /// An array of structures with these fields.
    Structures(&'static [Field]),
    /// One structure with these fields, or null.
    Optional(&'static [Field]),
}

impl Field {
    pub(super) const fn new(kind: FieldKind) -> Self {
        Self { kind, versions: 0..=i16::MAX }
    }

    /// The field exists from this version on. Without this, it exists in all versions.
    pub(super) const fn from(self, first: i16) -> Self {
        Self { kind: self.kind, versions: first..=i16::MAX }
    }

    pub(super) const fn between(self, first: i16, last: i16) -> Self {
        Self { kind: self.kind, versions: first..=last }
    }
}

/// The reason why a request is not decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShapeError {
    /// The request is shorter than its lengths and counts say.
    TooShort,
    /// The request has too many elements, or too long a text.
    TooMany,
}

impl std::fmt::Display for ShapeError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::TooShort => "it ends before what it says it has",
            Self::TooMany => "it has too many elements, or too long a text",
        })
    }
}

/// Checks that the body of a request has this shape. From version `flexible` on, lengths are varints and structures
/// have tagged fields (KIP-482).
///
/// # Errors
/// [`ShapeError`].
pub fn check(body: &[u8], fields: &[Field], version: i16, flexible: i16) -> Result<(), ShapeError> {
    let mut walker =
        Walker { rest: body, version, is_flexible: version >= flexible, elements: MAX_ELEMENTS };
    walker.structure(fields) // Kafka ignores bytes behind the last field, too: librdkafka 2.16 sends one.
}

/// The header of a request.
#[derive(Debug)]
pub struct Header {
    /// The API key.
    pub key: i16,
    /// The version of the request.
    pub version: i16,
    /// The client's number for the request.
    pub correlation_id: i32,
    /// The place of the client's name in the request.
    pub client_id: Range<usize>,
    /// The length of the header, in bytes.
    pub bytes: usize,
}

/// Reads the header of a request, which ends with tagged fields if a request of this key and version is flexible.
///
/// # Errors
/// [`ShapeError`].
pub fn header(
    request: &[u8],
    is_flexible: impl FnOnce(i16, i16) -> bool,
) -> Result<Header, ShapeError> {
    let Some(([key0, key1, version0, version1, id @ ..], _)) = request.split_first_chunk::<8>()
    else {
        return Err(ShapeError::TooShort);
    };
    let key = i16::from_be_bytes([*key0, *key1]);
    let version = i16::from_be_bytes([*version0, *version1]);
    // The client id's length is never a varint (KIP-482).
    let mut walker =
        Walker { rest: &request[8..], version, is_flexible: false, elements: MAX_HEADER_FIELDS };
    walker.text()?;
    let client_id = 10..request.len() - walker.rest.len();
    if is_flexible(key, version) {
        walker.tagged_fields()?;
    }
    let bytes = request.len() - walker.rest.len();
    Ok(Header { key, version, correlation_id: i32::from_be_bytes(*id), client_id, bytes })
}

/// Skips the fields of a request, one after the other.
struct Walker<'a> {
    rest: &'a [u8],
    version: i16,
    is_flexible: bool,
    /// The number of elements that may still come.
    elements: u32,
}

impl Walker<'_> {
    fn skip(&mut self, bytes: usize) -> Result<(), ShapeError> {
        self.rest = self.rest.get(bytes..).ok_or(ShapeError::TooShort)?;
        Ok(())
    }

    fn structure(&mut self, fields: &[Field]) -> Result<(), ShapeError> {
        let version = self.version;
        for field in fields.iter().filter(|field| field.versions.contains(&version)) {
            self.field(&field.kind)?;
        }
        if self.is_flexible { self.tagged_fields() } else { Ok(()) }
    }

    fn field(&mut self, kind: &FieldKind) -> Result<(), ShapeError> {
        match kind {
            FieldKind::Fixed(bytes) => self.skip(*bytes),
            FieldKind::Text => self.text(),
            FieldKind::Bytes => {
                let length = self.length(4)?;
                self.skip(length.unwrap_or(0) as usize)
            }
            FieldKind::Numbers(bytes) => {
                let count = self.count()?;
                self.skip(count as usize * bytes)
            }
            FieldKind::Texts => (0..self.count()?).try_for_each(|_| self.text()),
            FieldKind::Structures(fields) => {
                (0..self.count()?).try_for_each(|_| self.structure(fields))
            }
            FieldKind::Optional(fields) => {
                let (is_there, rest) = self.rest.split_first().ok_or(ShapeError::TooShort)?;
                self.rest = rest;
                if *is_there == 1 { self.structure(fields) } else { Ok(()) }
            }
        }
    }

    fn text(&mut self) -> Result<(), ShapeError> {
        let length = self.length(2)?.unwrap_or(0);
        if length > MAX_TEXT_BYTES {
            return Err(ShapeError::TooMany); // As in Kafka.
        }
        self.skip(length as usize)
    }

    fn count(&mut self) -> Result<u32, ShapeError> {
        let count = self.length(4)?.unwrap_or(0);
        self.elements = self.elements.checked_sub(count).ok_or(ShapeError::TooMany)?;
        Ok(count)
    }

    /// Reads a length or a count, which has so many bytes if the request is not flexible; `None` stands for null.
    fn length(&mut self, bytes: usize) -> Result<Option<u32>, ShapeError> {
        if self.is_flexible {
            return Ok(self.varint()?.checked_sub(1));
        }
        let (length, rest) = self.rest.split_at_checked(bytes).ok_or(ShapeError::TooShort)?;
        self.rest = rest;
        let is_negative = length[0] & 0x80 != 0;
        let length = length.iter().fold(0, |sum, byte| sum << 8 | u32::from(*byte));
        Ok((!is_negative).then_some(length))
    }

    fn varint(&mut self) -> Result<u32, ShapeError> {
        let mut value = 0;
        for shift in (0..35).step_by(7) {
            let (byte, rest) = self.rest.split_first().ok_or(ShapeError::TooShort)?;
            self.rest = rest;
            value |= u64::from(byte & 0x7F) << shift;
            if byte & 0x80 == 0 {
                break;
            }
        }
        u32::try_from(value).map_err(|_| ShapeError::TooShort)
    }

    fn tagged_fields(&mut self) -> Result<(), ShapeError> {
        let count = self.varint()?;
        self.elements = self.elements.checked_sub(count).ok_or(ShapeError::TooMany)?;
        for _ in 0..count {
            self.varint()?;
            let length = self.varint()?;
            self.skip(length as usize)?;
        }
        Ok(())
    }
}
