//! Keeps a retriable rejection from reordering an idempotent producer.
//!
//! A producer that a partition does not know may start at any sequence number. If its first batch
//! were rejected and its second accepted, the retry of the first would fail for ever. So a
//! connection remembers each producer's oldest unsettled batch, and marks the batches behind it as
//! [`follows`](straum_engine::Append::follows), which the engine rejects until it knows the producer. That
//! covers every cause of rejection, including those that are only decided at apply time.

use std::hash::BuildHasher;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use foldhash::HashMap;
use foldhash::quality::RandomState;
use straum_engine::Producer;
use tokio::time::Instant;

/// How long a rejected batch is expected to be retried (the default of `delivery.timeout.ms`).
const RETRY_WINDOW: Duration = Duration::from_mins(2);

/// The number of unsettled producers and partitions at which a connection is closed.
const MAX_UNSETTLED: usize = 50_000;

/// The oldest unsettled batch of each producer and partition on one connection.
#[derive(Debug, Default)]
pub(crate) struct UnsettledBatches {
    /// The first sequence number and the time of its last attempt, by [`Sequenced::key`].
    oldest: Mutex<HashMap<u64, (u32, Instant)>>,
    hasher: RandomState,
}

/// An idempotent batch that is being tracked.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sequenced {
    /// A hash of the producer, its epoch, the topic name and the partition.
    key: u64,
    first_sequence: u32,
    /// Whether an earlier batch was unsettled when this one arrived.
    pub(super) follows: bool,
}

impl UnsettledBatches {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, (u32, Instant)>> {
        self.oldest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the connection has exceeded its limit, even without the expired batches.
    pub(super) fn is_full(&self) -> bool {
        let mut oldest = self.lock();
        if oldest.len() >= MAX_UNSETTLED {
            oldest.retain(|_, (_, since)| since.elapsed() < RETRY_WINDOW);
            return oldest.len() >= MAX_UNSETTLED / 2;
        }
        false
    }

    /// Starts tracking a batch. Batches must be passed in the order in which they arrived.
    pub(super) fn arrived(&self, producer: Producer, topic: &str, partition: i32) -> Sequenced {
        let Producer { id, epoch, first_sequence } = producer;
        let (key, now) = (self.hasher.hash_one((id, epoch, topic, partition)), Instant::now());
        let mut oldest = self.lock();
        let (sequence, since) = oldest.entry(key).or_insert((first_sequence, now));
        let follows = *sequence < first_sequence && now < *since + RETRY_WINDOW;
        if !follows {
            (*sequence, *since) = (first_sequence, now);
        }
        Sequenced { key, first_sequence, follows }
    }

    /// Whether a batch before this one is still unsettled, so that a gap is not the client's fault.
    pub(super) fn has_predecessor(&self, batch: Sequenced) -> bool {
        batch.follows && self.lock().get(&batch.key).is_some_and(|it| it.0 < batch.first_sequence)
    }

    /// Records that a batch was appended, or failed in a way that the client does not retry.
    pub(super) fn settled(&self, batch: Sequenced, is_appended: bool) {
        let mut oldest = self.lock();
        if is_appended || oldest.get(&batch.key).is_some_and(|it| it.0 == batch.first_sequence) {
            oldest.remove(&batch.key);
        }
    }
}
