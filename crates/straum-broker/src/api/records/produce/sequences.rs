//! Prevents a retriable error from reordering an idempotent producer's batches.
//!
//! A producer that is new to a partition may start at any sequence number. If its first batch were
//! rejected and its second accepted, every retry of the first would fail.
//!
//! A connection therefore tracks each producer's oldest unresolved batch: one that is in flight or
//! waiting to be retried. Later batches are marked as having a predecessor in their
//! [`Append`](straum_engine::Append), and the engine rejects them until it knows the producer. This
//! covers every retriable error, including those decided only at apply time.

use std::hash::BuildHasher;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use foldhash::HashMap;
use foldhash::quality::RandomState;
use straum_engine::ProducerSequence;
use tokio::time::Instant;
use uuid::Uuid;

/// How long a rejected batch is expected to be retried (the default of `delivery.timeout.ms`). It is
/// compared with the time at which a later request may have arrived, because a quota can delay one
/// for longer.
const RETRY_WINDOW: Duration = Duration::from_mins(2);

/// The number of tracked producer and partition pairs at which the connection is closed.
const MAX_UNRESOLVED: usize = 50_000;

/// The largest table that a connection keeps while it tracks nothing.
const RETAINED_CAPACITY: usize = 128;

/// The oldest unresolved batch of each producer and partition on one connection.
#[derive(Debug, Default)]
pub(crate) struct UnresolvedBatches {
    /// The batch's first sequence number and the time of its last attempt, by
    /// [`TrackedBatch::key`].
    oldest: Mutex<HashMap<u64, (u32, Instant)>>,
    hasher: RandomState,
}

/// An idempotent batch that is being tracked.
#[derive(Clone, Copy, Debug)]
pub(super) struct TrackedBatch {
    /// A hash of the producer, its epoch, the topic's name or id, and the partition.
    key: u64,
    first_sequence: u32,
    /// Whether an earlier batch was unresolved when this one arrived.
    pub(super) follows_unresolved: bool,
}

impl UnresolvedBatches {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, (u32, Instant)>> {
        self.oldest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether too many batches are tracked. At the limit, drops the expired ones and
    /// checks whether at least half remain.
    pub(super) fn is_full(&self, arrived_at: Instant) -> bool {
        let mut oldest = self.lock();
        if oldest.len() >= MAX_UNRESOLVED {
            oldest.retain(|_, (_, since)| arrived_at < *since + RETRY_WINDOW);
            return oldest.len() >= MAX_UNRESOLVED / 2;
        }
        false
    }

    /// Returns the memory of the tracked batches, in bytes, after releasing what is not needed.
    pub(crate) fn memory_bytes(&self) -> usize {
        let mut oldest = self.lock();
        if oldest.is_empty() && oldest.capacity() > RETAINED_CAPACITY {
            oldest.shrink_to_fit();
        }
        40 * oldest.capacity()
    }

    /// Starts tracking a batch. Must be called in arrival order.
    pub(super) fn track(
        &self,
        producer: ProducerSequence,
        topic: (&str, Uuid),
        partition: i32,
        arrived_at: Instant,
    ) -> TrackedBatch {
        let ProducerSequence { id, epoch, first_sequence } = producer;
        let key = self.hasher.hash_one((id, epoch, topic, partition));
        let now = Instant::now();
        let mut oldest = self.lock();
        let (sequence, since) = oldest.entry(key).or_insert((first_sequence, now));
        let follows_unresolved = *sequence < first_sequence && arrived_at < *since + RETRY_WINDOW;
        if !follows_unresolved {
            *sequence = first_sequence;
            *since = now;
        }
        TrackedBatch { key, first_sequence, follows_unresolved }
    }

    /// Returns whether an earlier batch is still unresolved, in which case a sequence gap is not
    /// the client's fault.
    pub(super) fn has_unresolved_predecessor(&self, batch: TrackedBatch) -> bool {
        self.lock().get(&batch.key).is_some_and(|entry| entry.0 < batch.first_sequence)
    }

    /// Records that a batch failed with a retriable error. If it was pipelined behind one that has
    /// been appended since, it becomes the oldest only now.
    pub(super) fn mark_rejected(&self, batch: TrackedBatch) {
        let mut oldest = self.lock();
        let rejected = (batch.first_sequence, Instant::now());
        let entry = oldest.entry(batch.key).or_insert(rejected);
        *entry = rejected.min(*entry);
    }

    /// Records that a batch was appended, or failed with an error that the client does not retry.
    pub(super) fn mark_resolved(&self, batch: TrackedBatch, is_appended: bool) {
        let mut oldest = self.lock();
        if is_appended
            || oldest.get(&batch.key).is_some_and(|entry| entry.0 == batch.first_sequence)
        {
            oldest.remove(&batch.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_that_is_rejected_in_the_middle_of_a_pipeline_explains_the_gap() {
        let batches = UnresolvedBatches::default();
        let track = |first_sequence| {
            let producer = ProducerSequence { id: 1, epoch: 0, first_sequence };
            batches.track(producer, ("t", Uuid::nil()), 0, Instant::now())
        };
        let [appended, rejected, early] = [0, 1, 2].map(track);
        batches.mark_resolved(appended, true);
        let late = track(3);

        batches.mark_rejected(rejected);

        assert!([early, late].into_iter().all(|batch| batches.has_unresolved_predecessor(batch)));
        batches.mark_resolved(track(1), true);
        assert!(!batches.has_unresolved_predecessor(late));
        batches.mark_rejected(early); // Nothing else is tracked this time.
        assert!(batches.has_unresolved_predecessor(late));
    }
}
