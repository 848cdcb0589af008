//! The producers that have changed since a sorted segment had all of them: the **base**. Where there are many, most are idle, and
//! writing all of them with each segment would take as long as its records. So later segments have only these.

use std::collections::BTreeSet;

use super::log::LogId;
use crate::offset::Position;

/// A base serves at most so many segments: its dead records cannot be removed until then.
const MOST_SEGMENTS: u64 = 64;

/// The changes since a base. They cannot tell of a producer that is gone: then it takes a new base.
#[derive(Clone, Debug)]
pub(crate) struct ChangedProducers {
    /// The first position of the base.
    pub(crate) base: Position,
    /// The ids of logs and of their producers.
    pub(crate) keys: BTreeSet<(LogId, u64)>,
    /// The number of producers that the segments since the base count for.
    written: u64,
}

impl ChangedProducers {
    pub(crate) fn since(base: Position) -> Self {
        Self { base, keys: BTreeSet::new(), written: 0 }
    }

    /// The changes for another segment. None if it is time for a new base: the segments since this one have cost as much as
    /// writing `all` producers.
    pub(crate) fn for_segment(&mut self, all: u64) -> Option<Self> {
        self.written += all.div_ceil(MOST_SEGMENTS).max(self.keys.len() as u64);
        (self.written < all).then(|| self.clone())
    }
}
