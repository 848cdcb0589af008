//! When this broker applied the end of each producer's last transaction. The journal's timestamps
//! do not tell, since they come from the clocks of other brokers.

use std::collections::HashMap;
use std::mem;

use tokio::time::Instant;

/// The number of most recent producers that are always remembered.
const CAPACITY: usize = 7_000;

#[derive(Debug, Default)]
pub(super) struct TransactionEnds {
    /// By producer id.
    recent: HashMap<u64, Instant>,
    older: HashMap<u64, Instant>,
    /// The latest end that has been evicted.
    evicted: Option<Instant>,
}

impl TransactionEnds {
    pub(super) fn record(&mut self, producer_id: u64, now: Instant) {
        if self.recent.len() == CAPACITY {
            self.evicted = self.older.values().max().copied();
            self.older = mem::take(&mut self.recent);
        }
        self.recent.insert(producer_id, now);
    }

    /// Returns a time after which no transaction of the producer has ended, or `None` if none has.
    pub(super) fn latest(&self, producer_id: u64) -> Option<Instant> {
        self.recent.get(&producer_id).or(self.older.get(&producer_id)).copied().or(self.evicted)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn evicted_end_is_never_dated_earlier() {
        let mut ends = TransactionEnds::default();
        let start = Instant::now();
        let capacity = CAPACITY as u64;
        let time = |id| start + Duration::from_millis(id);
        (0..3 * capacity).for_each(|id| ends.record(id, time(id)));
        for id in 0..3 * capacity {
            assert_eq!(ends.latest(id), Some(time(id.max(capacity - 1))));
        }
    }
}
