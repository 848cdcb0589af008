//! The planted bug, and its memory of all connections. Each bug needs only a part of it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kafka_protocol::messages::consumer_group_heartbeat_response::TopicPartitions;
use kafka_protocol::messages::{GroupId, TopicName};
use kafka_protocol::protocol::StrBytes;

use super::batch::Batch;
use super::bugs::Bug;
use super::compaction::Compacted;

/// A partition of a topic.
pub(crate) type Log = (TopicName, i32);

pub(crate) struct Planted {
    pub(crate) bug: Option<Bug>,
    memory: Mutex<Memory>,
}

impl Planted {
    pub(crate) fn new(bug: Option<Bug>) -> Self {
        Self { bug, memory: Mutex::default() }
    }

    /// Locks the memory. Never held while the broker is asked: it may take long to answer.
    pub(crate) fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Default)]
pub(crate) struct Memory {
    occasions: u64,
    /// The offset after the last record that clients were told of.
    ends: HashMap<Log, i64>,
    /// The batches of each idempotent producer, an id and an epoch, to each log.
    pub(crate) sent: HashMap<(i64, i16, Log), Sent>,
    /// The logs whose producers get no more answers.
    pub(crate) silent: BTreeSet<Log>,
    /// The last batch that was read of each log.
    pub(crate) read: BTreeMap<Log, Batch>,
    /// The logs that are compacted.
    pub(crate) compacted: HashMap<Log, Compacted>,
    /// The offsets from which on a log has aborted a transaction by itself.
    pub(crate) left_out: BTreeSet<(Log, i64)>,
    /// The first offset that each group committed.
    pub(crate) committed: HashMap<(GroupId, Log), i64>,
    /// The first produce to each topic, as it came.
    pub(crate) kept: HashMap<TopicName, Bytes>,
    /// The first two members of each generation that sent a heartbeat.
    pub(crate) members: HashMap<(GroupId, i32), Vec<StrBytes>>,
    /// The first member of each group to which the broker assigned partitions, with those that it has.
    pub(crate) first_assigned: HashMap<GroupId, (StrBytes, Vec<TopicPartitions>)>,
}

#[derive(Default)]
pub(crate) struct Sent {
    /// The sequence after the last record: a batch below it comes again.
    pub(crate) next: i32,
    /// Batches that the broker never got.
    pub(crate) withheld: Vec<Withheld>,
}

#[derive(Clone, Copy)]
pub(crate) struct Withheld {
    pub(crate) sequence: i32,
    pub(crate) count: i32,
    /// The offset that its producer was told.
    pub(crate) offset: i64,
}

impl Memory {
    /// Counts an occasion for the bug. True if the bug strikes.
    pub(crate) fn strikes(&mut self, bug: Bug) -> bool {
        self.occasions += 1;
        self.occasions.is_multiple_of(bug.every())
    }

    /// Notes the end of a log that a client is told.
    pub(crate) fn told(&mut self, log: Log, end: i64) {
        let known = self.ends.entry(log).or_default();
        *known = end.max(*known);
    }

    /// The end of a log, as far as clients were told.
    pub(crate) fn end(&self, log: &Log) -> i64 {
        self.ends.get(log).copied().unwrap_or_default()
    }

    /// Notes a batch of a producer. False if it was sent before.
    pub(crate) fn is_new(&mut self, log: &Log, batch: &Batch) -> bool {
        let sent = self.sent(log, batch);
        let is_new = batch.sequence() >= sent.next;
        if is_new {
            sent.next = batch.sequence() + batch.count();
        }
        is_new
    }

    pub(crate) fn sent(&mut self, log: &Log, batch: &Batch) -> &mut Sent {
        let (id, epoch) = batch.producer();
        self.sent.entry((id, epoch, log.clone())).or_default()
    }
}
