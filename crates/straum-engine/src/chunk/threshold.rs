//! The condition that ends a search for a record, and the record.

use crate::offset::Offset;

/// A record that a search has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FoundRecord {
    /// The first offset of the record.
    pub offset: Offset,
    /// The time of the record, in milliseconds since 1970.
    pub time_ms: u64,
}

/// A search ends at the first record that reaches this.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Threshold {
    /// The record's time is at least this, in milliseconds since 1970.
    Time(u64),
    /// The record and all before it have more bytes than this.
    BytesThrough(u64),
}

impl Threshold {
    /// Whether a record reaches this. `bytes_through` is the size of all records of the log up to and with it.
    pub(crate) fn is_reached(self, bytes_through: u64, time_ms: u64) -> bool {
        match self {
            Self::Time(wanted_ms) => time_ms >= wanted_ms,
            Self::BytesThrough(bytes) => bytes_through > bytes,
        }
    }
}
