//! The injected bug and the state that it shares across connections. Each bug uses only part of it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kafka_protocol::messages::consumer_group_heartbeat_response::TopicPartitions;
use kafka_protocol::messages::{GroupId, TopicName};
use kafka_protocol::protocol::StrBytes;

use super::batch::RawBatch;
use super::bugs::Bug;
use super::compaction::CompactedLog;

/// A topic name and a partition index.
pub(crate) type PartitionKey = (TopicName, i32);

pub(crate) struct BugInjector {
    pub(crate) bug: Option<Bug>,
    state: Mutex<InjectorState>,
}

impl BugInjector {
    pub(crate) fn new(bug: Option<Bug>) -> Self {
        Self { bug, state: Mutex::default() }
    }

    /// Locks the state. Never hold the lock across a request to the broker, which may be slow.
    pub(crate) fn state(&self) -> MutexGuard<'_, InjectorState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Default)]
pub(crate) struct InjectorState {
    opportunities: u64,
    /// The highest end offset reported to clients, per partition.
    end_offsets: HashMap<PartitionKey, i64>,
    /// The state of each idempotent producer, by producer ID, epoch and partition.
    pub(crate) producers: HashMap<(i64, i16, PartitionKey), ProducerState>,
    /// The partitions whose producers get no more responses.
    pub(crate) stalled: BTreeSet<PartitionKey>,
    /// The most recently fetched batch of each partition.
    pub(crate) last_fetched: BTreeMap<PartitionKey, RawBatch>,
    /// The simulated compaction state of each partition.
    pub(crate) compacted: HashMap<PartitionKey, CompactedLog>,
    /// The base offsets of the batches whose transaction is falsely reported as aborted.
    pub(crate) falsely_aborted: BTreeSet<(PartitionKey, i64)>,
    /// The first offset that each group committed, per partition.
    pub(crate) first_committed: HashMap<(GroupId, PartitionKey), i64>,
    /// The first raw `Produce` request for each topic.
    pub(crate) first_produce: HashMap<TopicName, Bytes>,
    /// The first two members of each generation that sent a heartbeat.
    pub(crate) members: HashMap<(GroupId, i32), Vec<StrBytes>>,
    /// The first member of each group to get an assignment from the broker, and its current
    /// partitions.
    pub(crate) first_assigned: HashMap<GroupId, (StrBytes, Vec<TopicPartitions>)>,
}

#[derive(Default)]
pub(crate) struct ProducerState {
    /// The next expected sequence number. A batch below it is a retry.
    pub(crate) next_sequence: i32,
    /// The batches that were never forwarded to the broker.
    pub(crate) withheld: Vec<WithheldBatch>,
}

#[derive(Clone, Copy)]
pub(crate) struct WithheldBatch {
    pub(crate) sequence: i32,
    pub(crate) count: i32,
    /// The offset reported to the producer.
    pub(crate) offset: i64,
}

impl InjectorState {
    /// Counts one opportunity for the bug and returns whether it triggers.
    pub(crate) fn should_trigger(&mut self, bug: Bug) -> bool {
        self.opportunities += 1;
        self.opportunities.is_multiple_of(bug.trigger_interval())
    }

    /// Records an end offset that was reported to a client.
    pub(crate) fn record_end_offset(&mut self, key: PartitionKey, end: i64) {
        let highest = self.end_offsets.entry(key).or_default();
        *highest = end.max(*highest);
    }

    /// Returns the highest end offset reported to clients.
    pub(crate) fn end_offset(&self, key: &PartitionKey) -> i64 {
        self.end_offsets.get(key).copied().unwrap_or_default()
    }

    /// Records a producer's batch. Returns `false` if it is a retry.
    pub(crate) fn record_batch(&mut self, key: &PartitionKey, batch: &RawBatch) -> bool {
        let producer = self.producer_state(key, batch);
        let is_new = batch.base_sequence() >= producer.next_sequence;
        if is_new {
            producer.next_sequence = batch.base_sequence() + batch.record_count();
        }
        is_new
    }

    pub(crate) fn producer_state(
        &mut self,
        key: &PartitionKey,
        batch: &RawBatch,
    ) -> &mut ProducerState {
        let (id, epoch) = batch.producer_id_and_epoch();
        self.producers.entry((id, epoch, key.clone())).or_default()
    }
}
