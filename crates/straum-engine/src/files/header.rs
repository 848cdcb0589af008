//! The header that all journal files start with.
//!
//! ```text
//! header = magic (8) version (4) fields zero* crc (4)        64 bytes, little-endian
//! ```

use std::fmt;

use crate::bytes::{ByteReader, write_fields};

/// The format version of everything that is stored or sent between replicas: files, objects,
/// entries and peer messages. No other version can be read.
pub(crate) const FORMAT_VERSION: u8 = 11;

pub(crate) const SEGMENT_HEADER_BYTES: usize = 64;

/// The size of a stored checksum.
pub(crate) const CRC_BYTES: usize = size_of::<u32>();

const MAGIC_BYTES: usize = 8;
const FIELDS_POS: usize = MAGIC_BYTES + size_of::<u32>();
const CRC_POS: usize = SEGMENT_HEADER_BYTES - CRC_BYTES;

/// The reason why a file header is unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderError {
    /// The magic or the checksum is wrong.
    Corrupt,
    /// The header is intact, but this build does not support its version.
    UnsupportedVersion(u32),
}

/// Encodes a header whose `fields` follow the magic and the version back to back.
pub(crate) fn encode_header(
    magic: [u8; MAGIC_BYTES],
    fields: &[&[u8]],
) -> [u8; SEGMENT_HEADER_BYTES] {
    let mut bytes = [0; SEGMENT_HEADER_BYTES];
    write_fields(&[&magic, &u32::from(FORMAT_VERSION).to_le_bytes()], &mut bytes);
    write_fields(fields, &mut bytes[FIELDS_POS..CRC_POS]);
    let crc = crc32fast::hash(&bytes[..CRC_POS]);
    bytes[CRC_POS..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Validates the magic, checksum and version of a header, and returns a reader over the remaining
/// fields. WAL segments and sorted segments store these fields at the same positions.
pub(crate) fn validate_header(
    bytes: &[u8; SEGMENT_HEADER_BYTES],
    magic: [u8; MAGIC_BYTES],
) -> Result<ByteReader<'_>, HeaderError> {
    let mut reader = ByteReader(bytes);
    let crc = crc32fast::hash(&bytes[..CRC_POS]).to_le_bytes();
    if reader.array() != Some(magic) || bytes[CRC_POS..] != crc {
        return Err(HeaderError::Corrupt);
    }
    match reader.u32() {
        Some(version) if version == u32::from(FORMAT_VERSION) => Ok(reader),
        Some(version) => Err(HeaderError::UnsupportedVersion(version)),
        None => Err(HeaderError::Corrupt),
    }
}

/// A format version other than [`FORMAT_VERSION`]. It displays as a sentence without a subject; the
/// caller prepends the name of the data.
pub(crate) struct UnsupportedVersion(pub(crate) u32);

impl fmt::Display for UnsupportedVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(version) = *self;
        write!(
            f,
            "has format version {version}, and this build reads only version {FORMAT_VERSION}. "
        )?;
        f.write_str(if version < u32::from(FORMAT_VERSION) {
            "It was written by an older build, and there is no in-place upgrade: start with an \
             empty directory or bucket prefix, and copy the records from a broker that runs the \
             older build"
        } else {
            "It was written by a newer build: run that build"
        })
    }
}
