//! The header fields that all journal files share: magic, version and checksum.

use std::fmt;

use crate::bytes::ByteReader;

/// The format version of everything that is stored or sent between replicas: files, objects,
/// entries and peer messages. No other version can be read.
pub(crate) const FORMAT_VERSION: u8 = 11;

pub(crate) const SEGMENT_HEADER_BYTES: usize = 64;

/// The reason why a file header is unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderError {
    /// The magic or the checksum is wrong.
    Corrupt,
    /// The header is intact, but this build does not support its version.
    UnsupportedVersion(u32),
}

/// Validates the magic, checksum and version of a header, and returns a reader over the remaining
/// fields. WAL segments and sorted segments store these fields at the same positions.
pub(crate) fn validate_header(
    bytes: &[u8; SEGMENT_HEADER_BYTES],
    magic: [u8; 8],
) -> Result<ByteReader<'_>, HeaderError> {
    let mut reader = ByteReader(bytes);
    let crc = crc32fast::hash(&bytes[..60]).to_le_bytes();
    if reader.array() != Some(magic) || bytes[60..] != crc {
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
        write!(
            f,
            "has format version {}, and this build reads only version {FORMAT_VERSION}. ",
            self.0
        )?;
        f.write_str(if self.0 < u32::from(FORMAT_VERSION) {
            "It was written by an older build, and there is no in-place upgrade: start with an empty directory or \
             bucket prefix, and copy the records from a broker that runs the older build"
        } else {
            "It was written by a newer build: run that build"
        })
    }
}
