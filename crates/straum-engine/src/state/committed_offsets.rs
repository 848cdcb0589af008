//! Committed offsets and their map keys.

use crate::bytes::{ByteReader, put_bytes};
use crate::offset::Offset;

/// The most that the length of a name takes as a varint, rounded up.
const LENGTH_PREFIX_BYTES: usize = 5;

/// A group's committed offset for a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommittedOffset<'a> {
    /// The committed offset.
    pub offset: Offset,
    /// The metadata that was committed with the offset.
    pub metadata: &'a [u8],
    /// The time of the offset commit, in Unix milliseconds.
    pub time_ms: u64,
}

/// The owned form of [`CommittedOffset`], as stored in the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredOffset {
    pub(crate) offset: Offset,
    pub(crate) metadata: Box<[u8]>,
    /// The time of the offset commit, in Unix milliseconds.
    pub(crate) time_ms: u64,
}

impl StoredOffset {
    pub(crate) fn as_committed_offset(&self) -> CommittedOffset<'_> {
        CommittedOffset { offset: self.offset, metadata: &self.metadata, time_ms: self.time_ms }
    }
}

/// Returns the map key of a committed offset: the length-prefixed group name followed by the log
/// name.
pub(crate) fn offset_key(group: &str, log: &str) -> Vec<u8> {
    let mut key = Vec::with_capacity(LENGTH_PREFIX_BYTES + group.len() + log.len());
    put_bytes(group.as_bytes(), &mut key);
    key.extend_from_slice(log.as_bytes());
    key
}

/// Splits a map key into the group name and the log name. Returns `None` if it is malformed.
pub(crate) fn split_offset_key(key: &[u8]) -> Option<(&str, &str)> {
    let mut reader = ByteReader(key);
    let group = reader.string()?;
    Some((group, str::from_utf8(reader.remaining()).ok()?))
}
