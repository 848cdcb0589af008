//! Counts the records removed by compaction.

use std::collections::HashSet;

use serde::Serialize;

use crate::history::{Action, History, KeyId, Offset, Outcome};

/// Record counts for compacted logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct CompactionStats {
    /// The number of records that were acknowledged or read.
    pub records: u64,
    /// The number of records that the final polls did not return. If it is 0, the run did not
    /// exercise compaction.
    pub removed: u64,
}

/// Counts the records. Returns `None` unless the run finished and has compacted logs.
pub(super) fn measure_compaction(history: &History) -> Option<CompactionStats> {
    let mut logs: HashSet<KeyId> = HashSet::new();
    let mut observed: HashSet<(KeyId, Offset)> = HashSet::new();
    let mut remaining: HashSet<(KeyId, Offset)> = HashSet::new();
    for operation in history.operations.iter().filter(|operation| operation.outcome == Outcome::Ok)
    {
        match &operation.action {
            Action::Send { key, offset: Some(offset), record: Some(_), .. } => {
                logs.insert(*key);
                observed.insert((*key, *offset));
            }
            Action::Poll { messages, .. } => {
                for (key, messages) in messages.iter().filter(|(key, _)| logs.contains(key)) {
                    let offsets = messages.iter().map(|(offset, _)| (*key, *offset));
                    if operation.is_final {
                        remaining.extend(offsets);
                    } else {
                        observed.extend(offsets);
                    }
                }
            }
            _ => {}
        }
    }
    let removed = observed.difference(&remaining).count() as u64;
    let records = observed.union(&remaining).count() as u64;
    (history.finished && !logs.is_empty()).then_some(CompactionStats { records, removed })
}
