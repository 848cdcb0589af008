//! Tracks how each log's observed end offset advances over a history.

use crate::history::{History, KeyId, Offset, Operation, Outcome};
use crate::time::Nanos;

/// An end offset that a log is known to have reached.
#[derive(Clone, Copy)]
pub(crate) struct ObservedEndOffset {
    /// The time at which it was first observed.
    pub(crate) observed_ns: Nanos,
    pub(crate) offset: Offset,
    /// The operation that observed it, as an index into [`History::operations`].
    pub(crate) operation: usize,
}

/// The observed end offsets of each log, ascending in both time and offset.
pub(crate) struct EndOffsetTimeline {
    by_key: Vec<Vec<ObservedEndOffset>>,
}

impl EndOffsetTimeline {
    /// Collects the end offsets that `extract` returns for each successful operation.
    pub(crate) fn new(
        history: &History,
        extract: impl Fn(&Operation) -> Vec<(KeyId, Offset)>,
    ) -> Self {
        let mut by_key = vec![Vec::new(); history.keys.len()];
        let mut by_completion: Vec<_> = history.operations.iter().enumerate().collect();
        by_completion.retain(|(_, operation)| operation.outcome == Outcome::Ok);
        by_completion.sort_by_key(|(_, operation)| operation.completed_ns);
        for (index, operation) in by_completion {
            for (key, offset) in extract(operation) {
                let ends: &mut Vec<ObservedEndOffset> = &mut by_key[key as usize];
                if ends.last().is_none_or(|last| last.offset < offset) {
                    ends.push(ObservedEndOffset {
                        observed_ns: operation.completed_ns,
                        offset,
                        operation: index,
                    });
                }
            }
        }
        Self { by_key }
    }

    /// Returns the highest end offset observed before `time`.
    pub(crate) fn latest_before(&self, key: KeyId, time: Nanos) -> Option<ObservedEndOffset> {
        let ends = &self.by_key[key as usize];
        let count = ends.partition_point(|end| end.observed_ns < time);
        ends[..count].last().copied()
    }

    /// Returns the first observed end offset above `offset`.
    pub(crate) fn first_above(&self, key: KeyId, offset: Offset) -> Option<ObservedEndOffset> {
        let ends = &self.by_key[key as usize];
        ends.get(ends.partition_point(|end| end.offset <= offset)).copied()
    }
}
