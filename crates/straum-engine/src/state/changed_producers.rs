//! Tracks the producers that have changed since the **base**: the last sorted segment that contains
//! all producers. When there are many producers, most are idle, and writing all of them into every
//! segment would take as long as writing the payloads. Segments after the base therefore contain
//! only the changed producers.

use std::collections::BTreeSet;

use super::producers::ProducerKey;
use crate::offset::Position;

/// The maximum number of segments per base. A base's dead payloads cannot be reclaimed while it is
/// in use.
const MAX_SEGMENTS_PER_BASE: u64 = 64;

/// The producers changed since a base. This cannot express a removed producer, so a removal
/// requires a new base.
#[derive(Clone, Debug)]
pub(crate) struct ChangedProducers {
    /// The first position of the base.
    pub(crate) base: Position,
    pub(crate) keys: BTreeSet<ProducerKey>,
    /// The cumulative cost of the segments since the base, in producers.
    cost: u64,
}

impl ChangedProducers {
    pub(crate) fn since(base: Position) -> Self {
        Self { base, keys: BTreeSet::new(), cost: 0 }
    }

    /// Returns the changes to write into the next segment. Returns `None` if a new base is due,
    /// because the incremental segments have cost as much as writing all `total` producers.
    pub(crate) fn for_next_segment(&mut self, total: u64) -> Option<Self> {
        self.cost += total.div_ceil(MAX_SEGMENTS_PER_BASE).max(self.keys.len() as u64);
        (self.cost < total).then(|| self.clone())
    }
}
