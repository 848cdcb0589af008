//! Bugs in log compaction. The real broker retains everything. The proxy simulates a compaction
//! pass whenever a client reads a log from the beginning, and omits the removed records from all
//! later responses.

use std::collections::{BTreeMap, BTreeSet};

use super::batch::RawBatch;
use super::bugs::Bug;

/// Compaction bugs affect offsets that are a multiple of this.
const AFFECTED_OFFSET_INTERVAL: i64 = 8;

/// The number of later records after which `Bug::ResurrectRecord` restores a record.
const RESURRECTION_DISTANCE: i64 = 24;

/// The simulated compaction state of a log, covering the records that clients have fetched.
#[derive(Default)]
pub(crate) struct CompactedLog {
    /// The key of each record, by offset, and whether it has a value.
    records: BTreeMap<i64, (Vec<u8>, bool)>,
    removed: BTreeSet<i64>,
}

impl CompactedLog {
    /// Indexes the keyed records in `batches` and strips those that compaction has removed.
    pub(crate) fn compact(&mut self, bug: Bug, batches: &mut [RawBatch]) {
        for record in batches.iter().flat_map(RawBatch::records) {
            if let Some(key) = record.key {
                self.records.insert(record.offset, (key, record.has_value));
            }
        }
        if batches.first().is_some_and(|batch| batch.base_offset() == 0) {
            self.run_pass(bug);
        }
        for batch in batches {
            batch.retain(|offset| !self.removed.contains(&offset));
        }
    }

    fn run_pass(&mut self, bug: Bug) {
        let last = self.records.keys().last().copied().unwrap_or_default();
        let newest: BTreeMap<_, _> =
            self.records.iter().map(|(offset, (key, _))| (key, *offset)).collect();
        for (offset, (key, has_value)) in &self.records {
            let is_newest = newest[key] == *offset;
            let is_affected = offset % AFFECTED_OFFSET_INTERVAL == 0;
            let is_removed = match bug {
                Bug::RemoveNewest => !is_newest || is_affected && *has_value,
                Bug::RemoveTombstone => !is_newest || !has_value,
                _ => !(is_newest || is_affected && last - offset >= RESURRECTION_DISTANCE),
            };
            if is_removed {
                self.removed.insert(*offset);
            } else {
                self.removed.remove(offset);
            }
        }
    }
}
