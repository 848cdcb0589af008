//! The part of a file's header that all files of a journal have in common: magic, version and checksum.

use std::fmt;

use crate::bytes::ByteReader;

/// The version of everything that is stored or sent between replicas: files, objects, entries and peer messages. No
/// other version is read.
pub(crate) const VERSION: u8 = 7;

pub(crate) const SEGMENT_HEADER_BYTES: usize = 64;

/// The header of a file cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderError {
    /// The magic or the checksum is wrong.
    Damaged,
    /// The header is whole, but this program does not know its version.
    Version(u32),
}

/// Checks the magic, the checksum and the version of a header, and returns the rest. WAL segments and sorted segments
/// have these at the same offsets.
pub(crate) fn checked_header(
    bytes: &[u8; SEGMENT_HEADER_BYTES],
    magic: [u8; 8],
) -> Result<ByteReader<'_>, HeaderError> {
    let mut reader = ByteReader(bytes);
    let crc = crc32fast::hash(&bytes[..60]).to_le_bytes();
    if reader.array() != Some(magic) || bytes[60..] != crc {
        return Err(HeaderError::Damaged);
    }
    match reader.u32() {
        Some(version) if version == u32::from(VERSION) => Ok(reader),
        Some(version) => Err(HeaderError::Version(version)),
        None => Err(HeaderError::Damaged),
    }
}

/// A format version other than [`VERSION`]. It is displayed as the rest of a sentence whose subject is the data.
pub(crate) struct UnsupportedVersion(pub(crate) u32);

impl fmt::Display for UnsupportedVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "has format version {}, and this build reads only version {VERSION}. ", self.0)?;
        f.write_str(if self.0 < u32::from(VERSION) {
            "It was written by an older build, and there is no in-place upgrade: start with an empty directory or \
             bucket prefix, and copy the records from a broker that runs the older build"
        } else {
            "It was written by a newer build: run that build"
        })
    }
}
