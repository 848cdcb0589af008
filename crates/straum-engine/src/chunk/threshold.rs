//! The stop condition and the result of a payload search.

use crate::offset::Offset;

/// The payload that a search found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PayloadMatch {
    /// The payload's first offset.
    pub offset: Offset,
    /// The payload's timestamp, in Unix milliseconds.
    pub time_ms: u64,
    /// The total size of the payloads before it, including truncated ones. A compacted prefix is
    /// counted separately from the rest of its log.
    pub bytes_before: u64,
}

/// A search condition. The search stops at the first payload that satisfies it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SearchThreshold {
    /// The payload's timestamp is at least this value, in Unix milliseconds.
    Time(u64),
    /// The log's size up to and including the payload exceeds this many bytes.
    CumulativeBytes(u64),
}

impl SearchThreshold {
    /// Returns whether a payload reaches the threshold. `cumulative_bytes` is the log's size up to
    /// and including that payload.
    pub(crate) fn is_reached(self, cumulative_bytes: u64, time_ms: u64) -> bool {
        match self {
            Self::Time(min_time_ms) => time_ms >= min_time_ms,
            Self::CumulativeBytes(bytes) => cumulative_bytes > bytes,
        }
    }
}
