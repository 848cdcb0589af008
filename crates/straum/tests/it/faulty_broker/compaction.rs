//! Bugs in the compaction of logs. The broker keeps everything: a pass takes place here whenever a client reads a log from its
//! beginning, and all responses from then on lack what it has removed.

use std::collections::{BTreeMap, BTreeSet};

use super::batch::Batch;
use super::bugs::Bug;

/// A bug strikes at offsets that are a multiple of this.
const STRUCK_EVERY: i64 = 8;

/// `Bug::BringBack` strikes a record once so many others stand behind it.
const LATER: i64 = 24;

/// The records of a log, as far as clients have read them.
#[derive(Default)]
pub(crate) struct Compacted {
    /// The key of each record, by offset, and whether it has a value.
    records: BTreeMap<i64, (Vec<u8>, bool)>,
    removed: BTreeSet<i64>,
}

impl Compacted {
    /// Takes out of the batches what is removed, if they have keys.
    pub(crate) fn compact(&mut self, bug: Bug, batches: &mut [Batch]) {
        for record in batches.iter().flat_map(Batch::records) {
            if let Some(key) = record.key {
                self.records.insert(record.offset, (key, record.has_value));
            }
        }
        if batches.first().is_some_and(|batch| batch.base_offset() == 0) {
            self.pass(bug);
        }
        for batch in batches {
            batch.retain(|offset| !self.removed.contains(&offset));
        }
    }

    fn pass(&mut self, bug: Bug) {
        let last = self.records.keys().last().copied().unwrap_or_default();
        let newest: BTreeMap<_, _> =
            self.records.iter().map(|(offset, (key, _))| (key, *offset)).collect();
        for (offset, (key, has_value)) in &self.records {
            let is_newest = newest[key] == *offset;
            let is_struck = offset % STRUCK_EVERY == 0;
            let is_removed = match bug {
                Bug::RemoveNewest => !is_newest || is_struck && *has_value,
                Bug::RemoveTombstone => !is_newest || !has_value,
                _ => !(is_newest || is_struck && last - offset >= LATER),
            };
            if is_removed {
                self.removed.insert(*offset);
            } else {
                self.removed.remove(offset);
            }
        }
    }
}
