//! All reads of an engine. They never touch a disk.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Engine, Storage};
use crate::chunk::budget::{Budget, LogBudget};
use crate::chunk::threshold::Threshold;
use crate::command::{ABORTED, ProducerEpoch, RegisterVersion};
use crate::files::Files;
use crate::offset::Offset;
use crate::read::aborted::AbortedSearch;
use crate::read::search::{LogSearch, Search, SearchTarget};
use crate::read::{ColdStorage, Read};
use crate::state::commits::{CommittedOffset, commit_key, split_commit_key};
use crate::state::copies::Copies;
use crate::state::log::Log;
use crate::state::producers::LogProducer;
use crate::state::topics::StoredTopic;
use crate::state::transactions::Transaction;

/// The offsets and the size of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogBounds {
    /// The log's id, which no other log ever has.
    pub id: u64,
    /// The first offset that may be read.
    pub start_offset: Offset,
    /// The offset after the last one that may be read.
    pub high_watermark: Offset,
    /// The offset up to which a log can be read without records of open transactions (Kafka: last stable offset).
    pub last_stable: Offset,
    /// The offset that the next record will get (Kafka: log end offset).
    pub next_offset: Offset,
    /// The size of the records that are left, in bytes; about, if some were removed.
    pub size_bytes: u64,
    /// The latest time of all records, removed ones included, in milliseconds since 1970. 0 if there was none.
    pub max_time_ms: u64,
}

/// The last transaction of a transactional id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionState {
    /// The producer that may write now.
    pub producer: ProducerEpoch,
    /// The number of the transaction that is open, or comes next.
    pub number: u64,
    /// The time after which it is to be aborted, in milliseconds.
    pub timeout_ms: u32,
    /// The time at which it began, in milliseconds since 1970. None if none is open.
    pub begun_ms: Option<u64>,
    /// Whether the transaction before it was committed. None if there was none since the producer began.
    pub was_committed: Option<bool>,
}

impl TransactionState {
    fn of(transaction: &Transaction) -> Self {
        let Transaction { producer, number, timeout_ms, begun_ms, was_committed, .. } =
            *transaction;
        Self { producer, number, timeout_ms, begun_ms, was_committed }
    }

    /// The number of the transaction that a producer wants to end: the open one, or else the last one, whose end it sends again. A
    /// command with this number never ends the next one, however late it comes.
    pub fn number_to_end(&self) -> u64 {
        match self.begun_ms {
            Some(_) => self.number,
            None => self.number.saturating_sub(1).max(1),
        }
    }
}

/// The copies that stand in the place of a log's first records, by [`Command::Compact`](crate::Command::Compact).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogCopies<'a> {
    /// The key of the log that holds them.
    pub key: &'a str,
    /// The offset before which they are in the place of the records.
    pub end: Offset,
    /// The size of the copies, in bytes; about, if some were removed.
    pub size_bytes: u64,
    /// The note that was put with them.
    pub note: &'a [u8],
}

/// Reads. They show logs as of the last sync, and all else as of the last command: an answer that tells of that has to
/// wait for the next [`sync`](Engine::sync).
impl<F: Files> Engine<F> {
    /// Reads a log up to its high watermark: from the record that holds an offset on, or from the first one left after
    /// it. Takes at most `max_bytes` of the budget, but the first record of the budget is read whatever its size. None
    /// if there is nothing to read, or nothing left of the budget.
    ///
    /// It never waits for a disk. The result belongs to the caller and does not change. Copies and the records behind
    /// them are never in one result.
    pub fn read(
        &self,
        log: &str,
        from: Offset,
        max_bytes: u64,
        budget: &mut Budget,
    ) -> Option<Read> {
        self.read_before(Offset::MAX, log, from, max_bytes, budget)
    }

    /// As [`read`](Self::read), but only up to the last stable offset. Records of aborted transactions are among them:
    /// [`aborted`](Self::aborted) says which.
    pub fn read_committed(
        &self,
        log: &str,
        from: Offset,
        max_bytes: u64,
        budget: &mut Budget,
    ) -> Option<Read> {
        let (slot, found) = self.state.logs.find(log)?;
        let end = self.state.logs.last_stable(slot, found);
        self.read_before(end, log, from, max_bytes, budget)
    }

    fn read_before(
        &self,
        end: Offset,
        log: &str,
        from: Offset,
        max_bytes: u64,
        budget: &mut Budget,
    ) -> Option<Read> {
        let (mut slot, mut log) = self.state.logs.find(log)?;
        if from < log.start_offset()
            && let Some((_, copies_slot, copies)) = self.state.copies(log.id)
            && from < copies.next_offset()
        {
            (slot, log) = (copies_slot, copies);
        }
        let from = from.max(log.start_offset());
        let end = end.min(log.high_watermark);
        let mut log_budget = budget.for_log(max_bytes);
        if from >= end || log_budget.is_spent() {
            return None;
        }
        let storage = self.cold_storage();
        if from < log.first_in_memory()
            && let Some(storage) = storage
        {
            let offsets = log.first_in_memory() - from;
            budget.spend(log_budget.at_most(offsets, log.cold_bytes()));
            return Some(Read::cold(storage, log.cold(slot), from, end, log_budget));
        }
        let records = log.read_before(end, from, &mut log_budget);
        if records.is_empty() {
            return None;
        }
        budget.spend(log_budget.spent_bytes());
        match &self.storage {
            Storage::Shared(stored) => Some(Read::in_objects(Arc::clone(stored) as _, records)),
            _ => Some(Read::memory(records)),
        }
    }

    /// Lists the transactions that were aborted in a log from an offset on. None if there can be none. Ask in the same turn as
    /// for the records: what is removed meanwhile is still told.
    pub fn aborted(&self, log: &str, from: Offset) -> Option<AbortedSearch> {
        let own = self.state.logs.get(log)?;
        if from < own.start_offset() && self.state.copies(own.id).is_some() {
            return None; // Copies have nothing of aborted transactions.
        }
        let from = from.max(own.start_offset());
        let (slot, index) = self.state.logs.find(&format!("{log}{ABORTED}"))?;
        if index.max_time_ms() < from {
            return None;
        }
        let recent_from = index.first_in_memory().max(index.start_offset());
        let cold = self.cold_storage().filter(|_| index.start_offset() < recent_from);
        let cold = cold.map(|storage| (storage, index.cold(slot)));
        let recent = index.read(recent_from, &mut LogBudget::unlimited());
        Some(AbortedSearch { from, cold, recent, recent_from })
    }

    /// Looks for a record of a log by its time or its place. None if there is no such log.
    ///
    /// It never waits for a disk. The result belongs to the caller and does not change.
    pub fn search(&self, log: &str, target: SearchTarget) -> Option<Search> {
        let (slot, log) = self.state.logs.find(log)?;
        let own = self.search_log(slot, log, target);
        let in_copies = match (target, self.state.copies(log.id)) {
            (SearchTarget::LastBytes(bytes), _) if bytes <= log.size_bytes() => None,
            (_, None) => None,
            (SearchTarget::LastBytes(bytes), Some((_, slot, copies))) => {
                let target = SearchTarget::LastBytes(bytes - log.size_bytes());
                Some(self.search_log(slot, copies, target))
            }
            (SearchTarget::Time(_), Some((_, slot, copies))) => {
                Some(self.search_log(slot, copies, target))
            }
        };
        Some(Search { in_copies, own })
    }

    /// Looks for a record of one log, and not in its copies.
    fn search_log(&self, slot: u32, log: &Log, target: SearchTarget) -> LogSearch {
        let threshold = match target {
            SearchTarget::Time(time_ms) => Threshold::Time(time_ms),
            SearchTarget::LastBytes(bytes) => {
                Threshold::BytesThrough(log.end_bytes().saturating_sub(bytes))
            }
        };
        let first = log.first_in_memory().max(log.start_offset());
        let cold = self.cold_storage().filter(|_| log.start_offset() < first);
        let cold = cold.map(|storage| (storage, log.cold(slot)));
        let recent = log.read(first, &mut LogBudget::unlimited());
        LogSearch { threshold, cold, recent, bytes_before: log.bytes_before(first) }
    }

    /// The storage of the records that are not in memory.
    fn cold_storage(&self) -> Option<Arc<dyn ColdStorage>> {
        match &self.storage {
            Storage::Memory => None,
            Storage::Disk(disk) => Some(disk.cold_storage()),
            Storage::Shared(stored) => Some(Arc::clone(stored) as _),
        }
    }

    /// The offsets and the size of a log, with its copies. None if there is no such log.
    pub fn bounds(&self, log: &str) -> Option<LogBounds> {
        let (slot, log) = self.state.logs.find(log)?;
        let copies = self.state.copies(log.id);
        Some(LogBounds {
            id: log.id,
            start_offset: self.state.start_offset(log).min(log.high_watermark),
            high_watermark: log.high_watermark,
            last_stable: self.state.logs.last_stable(slot, log),
            next_offset: log.next_offset(),
            size_bytes: log.size_bytes() + copies.map_or(0, |(_, _, copies)| copies.size_bytes()),
            max_time_ms: log.max_time_ms(),
        })
    }

    /// The copies of a log. None if it has none, or if there is no such log.
    pub fn copies(&self, log: &str) -> Option<LogCopies<'_>> {
        let log = self.state.logs.get(log)?;
        let (Copies { key, note }, _, copies) = self.state.copies(log.id)?;
        let size_bytes = copies.size_bytes();
        Some(LogCopies { key, end: copies.next_offset(), size_bytes, note })
    }

    /// The keys of the copies that no log uses: those of compactions that are in progress or were abandoned.
    pub fn unattached_copies(&self) -> impl Iterator<Item = &str> {
        self.state.unattached_copies()
    }

    /// The topic in a register. To list all, pass [`TOPIC_PREFIX`](crate::TOPIC_PREFIX) to [`registers`](Self::registers).
    pub fn topic(&self, register: &str) -> Option<StoredTopic<'_>> {
        self.state.topic(register)
    }

    /// Whether this is the name of an existing partition's log, or of one of its hidden logs. The log need not exist yet.
    pub fn has_partition(&self, log: &str) -> bool {
        self.state.has_partition(log)
    }

    /// The keys of all logs, in no order, and those of copies.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.state.logs.iter().map(|(key, _)| key)
    }

    /// The committed offset of a group in a log.
    pub fn committed(&self, group: &str, log: &str) -> Option<CommittedOffset<'_>> {
        self.state.committed(group, log)
    }

    /// All committed offsets of a group, each with the key of its log.
    pub fn commits(&self, group: &str) -> impl Iterator<Item = (&str, CommittedOffset<'_>)> {
        let all = self.state.commits.from(commit_key(group, "").into());
        all.map_while(move |(key, commit)| {
            let (_, log) = split_commit_key(key).filter(|(its_group, _)| *its_group == group)?;
            Some((log, commit.shown()))
        })
    }

    /// Whether an open transaction has staged an offset for a group in a log.
    pub fn is_staged(&self, group: &str, log: &str) -> bool {
        self.state.is_staged(group, log)
    }

    /// The last transaction of a transactional id, unless that is forgotten.
    pub fn transaction(&self, transactional_id: &str) -> Option<TransactionState> {
        self.state.transaction(transactional_id).map(TransactionState::of)
    }

    /// All transactional ids with their last transactions, in the order of the ids.
    pub fn transactions(&self) -> impl Iterator<Item = (&str, TransactionState)> {
        let all = self.state.transactions.from(Box::default());
        all.map(|(id, transaction)| (&**id, TransactionState::of(transaction)))
    }

    /// The keys of the logs that belong to the open transaction of a transactional id, each once.
    pub fn transaction_logs(&self, transactional_id: &str) -> BTreeSet<&str> {
        let Some(open) = self.state.transaction(transactional_id) else { return BTreeSet::new() };
        let joined = open.joined.iter().filter(|(is_group, _)| !is_group).map(|(_, log)| &**log);
        let written = open.logs.keys().filter_map(|slot| Some(self.state.logs.at(*slot)?.0));
        joined.chain(written).collect()
    }

    /// The producers of a log that are not forgotten, by their ids.
    pub fn producers(&self, log: &str) -> impl Iterator<Item = LogProducer> {
        let log = self.state.logs.find(log);
        log.into_iter().flat_map(|(slot, log)| self.state.producers_of(slot, log.id))
    }

    /// The transactional ids with an open transaction, in their order.
    pub fn open_transactions(&self) -> impl Iterator<Item = (&str, TransactionState)> {
        let ids = self.state.open_transactions.iter();
        ids.filter_map(|id| Some((&**id, self.transaction(id)?)))
    }

    /// All groups that have committed offsets, in no order.
    pub fn groups(&self) -> impl Iterator<Item = &str> {
        self.state.groups()
    }

    /// The version and the value of a register.
    pub fn register(&self, name: &str) -> Option<(RegisterVersion, &[u8])> {
        let register = self.state.registers.get(name)?;
        Some((register.version, &*register.value))
    }

    /// All registers whose names begin with a prefix, in the order of their names.
    pub fn registers(&self, prefix: &str) -> impl Iterator<Item = (&str, RegisterVersion, &[u8])> {
        let all = self.state.registers.from(prefix.into());
        all.take_while(move |(name, _)| name.starts_with(prefix))
            .map(|(name, register)| (&**name, register.version, &*register.value))
    }
}

const _: () = {
    const fn is_send<T: Send>() {}
    is_send::<Engine>();
    is_send::<Read>();
};
