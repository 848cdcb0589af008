//! Committed offsets, and their keys in the state.

use crate::bytes::{ByteReader, put_bytes};
use crate::offset::Offset;

/// A committed offset of a group in a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommittedOffset<'a> {
    /// The committed offset.
    pub offset: Offset,
    /// The bytes that were committed with the offset.
    pub metadata: &'a [u8],
    /// The time of the commit, in milliseconds since 1970.
    pub time_ms: u64,
}

/// A committed offset, as the state has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Commit {
    pub(crate) offset: Offset,
    pub(crate) metadata: Box<[u8]>,
    /// The time of the commit, in milliseconds since 1970.
    pub(crate) time_ms: u64,
}

impl Commit {
    pub(crate) fn shown(&self) -> CommittedOffset<'_> {
        CommittedOffset { offset: self.offset, metadata: &self.metadata, time_ms: self.time_ms }
    }
}

/// The key of a committed offset: the group behind its length, then the log.
pub(crate) fn commit_key(group: &str, log: &str) -> Vec<u8> {
    let mut key = Vec::with_capacity(5 + group.len() + log.len());
    put_bytes(group.as_bytes(), &mut key);
    key.extend_from_slice(log.as_bytes());
    key
}

/// The group and the log of a key. None if it is no key of a committed offset.
pub(crate) fn split_commit_key(key: &[u8]) -> Option<(&str, &str)> {
    let mut reader = ByteReader(key);
    let group = reader.text()?;
    Some((group, str::from_utf8(reader.0).ok()?))
}
