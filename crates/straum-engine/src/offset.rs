//! Offsets of records, and positions of entries.

/// A record's place in its log, from 0. Offsets are at most 2⁵⁶.
pub type Offset = u64;

/// An entry's place in the journal, from 0.
pub type Position = u64;

/// Offsets, positions and sizes of logs are at most this, so that no sum or cost of them overflows.
pub(crate) const MAX_OFFSET: u64 = 1 << 56;
