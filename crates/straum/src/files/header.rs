//! The part of a file's header that all files of a journal have in common: magic, version and checksum.

use crate::bytes::ByteReader;

/// The version of files that every program can read.
pub(crate) const VERSION: u32 = 2;

/// The highest version of any file.
pub(crate) const NEWEST_VERSION: u32 = 6;

pub(crate) const SEGMENT_HEADER_BYTES: usize = 64;

/// The header of a file cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderError {
    /// The magic or the checksum is wrong.
    Damaged,
    /// The header is whole, but this program does not know its version.
    Version(u32),
}

/// Checks the magic, the checksum and the version of a header, and returns the version and the rest. Segments and
/// sorted segments have these in the same places.
pub(crate) fn checked_header(
    bytes: &[u8; SEGMENT_HEADER_BYTES],
    magic: [u8; 8],
    newest: u32,
) -> Result<(u32, ByteReader<'_>), HeaderError> {
    let mut reader = ByteReader(bytes);
    let crc = crc32fast::hash(&bytes[..60]).to_le_bytes();
    if reader.array() != Some(magic) || bytes[60..] != crc {
        return Err(HeaderError::Damaged);
    }
    match reader.u32() {
        Some(version) if (VERSION..=newest).contains(&version) => Ok((version, reader)),
        Some(version) => Err(HeaderError::Version(version)),
        None => Err(HeaderError::Damaged),
    }
}
