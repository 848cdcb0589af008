//! Log offsets and journal positions.

/// An offset in a log, from 0 to 2⁵⁶.
pub type Offset = u64;

/// The index of an entry in the journal, starting at 0.
pub type Position = u64;

/// The upper bound on offsets, positions and log sizes. It is low enough that sums and costs
/// computed from them cannot overflow.
pub(crate) const MAX_OFFSET: u64 = 1 << 56;
