//! The state that comes of applying commands in their order. It is the specification of every storage, which must be
//! indistinguishable from it. It does no I/O, and is told the time.

pub(crate) mod changed_producers;
pub(crate) mod commits;
pub(crate) mod copies;
pub(crate) mod instances;
pub(crate) mod log;
pub(crate) mod logs;
pub(crate) mod producers;
pub(crate) mod snapshot_map;
pub(crate) mod topics;
pub(crate) mod transactions;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::chunk::RecordLocation;
use crate::command::write_batch::Condition;
use crate::command::{
    ABORTED, Append, Command, OffsetCommitMode, Outcome, Producer, ProducerEpoch, RecordReference,
    RegisterVersion, TransactionPart,
};
use crate::offset::Offset;

use changed_producers::ChangedProducers;
use commits::{Commit, CommittedOffset, commit_key, split_commit_key};
use copies::Copies;
use instances::Instances;
use log::LogId;
use logs::Logs;
use producers::{EXPIRES_MS, LogProducer, ProducerState};
use snapshot_map::SnapshotMap;
use topics::TopicIndexes;
use transactions::Transaction;

/// The approximate size of a log in a sorted segment without its key and its records, in bytes.
const ROW_BYTES: u64 = 16;

/// The approximate size of a committed offset, a register or a producer there, in bytes.
const ITEM_BYTES: u64 = 64;

/// Logs, committed offsets, registers and producers.
#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) logs: Logs,
    /// Committed offsets, by the keys of [`commit_key`].
    pub(crate) commits: SnapshotMap<Box<[u8]>, Commit>,
    pub(crate) registers: SnapshotMap<Box<str>, Register>,
    pub(crate) producers: SnapshotMap<(LogId, u64), ProducerState>,
    /// None if the next sorted segment is to have all producers.
    pub(crate) changed_producers: Option<ChangedProducers>,
    /// Invariant: no producer's last record is older, in milliseconds since 1970.
    oldest_producer_ms: u64,
    /// The copies that stand for the first part of a log. The log that holds them exists.
    pub(crate) copies: SnapshotMap<LogId, Copies>,
    /// Transactions, by transactional id.
    pub(crate) transactions: SnapshotMap<Box<str>, Transaction>,
    /// The transactional ids of producers. It follows from `transactions`, as the next one does.
    transactional_ids: HashMap<u64, Box<str>>,
    /// The transactional ids with an open transaction.
    pub(crate) open_transactions: BTreeSet<Box<str>>,
    /// The transactional ids of open transactions that have staged an offset, by the keys of [`commit_key`].
    staged: BTreeMap<Box<[u8]>, BTreeSet<Box<str>>>,
    /// The size of what ends of transactions have appended, in bytes. Whoever bounds the memory takes it.
    pub(crate) added_bytes: u64,
    /// Invariant: no version of a register is higher.
    pub(crate) last_version: RegisterVersion,
    pub(crate) instances: Instances,
    topics: TopicIndexes,
    /// The time at which commands are applied, in milliseconds since 1970. It may go back, as clocks do.
    pub(crate) time_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Register {
    pub(crate) version: RegisterVersion,
    pub(crate) value: Box<[u8]>,
}

impl State {
    /// Sets the time at which commands are applied from now on.
    pub(crate) fn set_time(&mut self, now_ms: u64) {
        self.time_ms = now_ms;
    }

    /// Applies a command, whose sizes have been checked. `location` is that of the record, if the command appends one.
    #[inline]
    pub(crate) fn apply(&mut self, command: &Command<'_>, location: RecordLocation) -> Outcome {
        match *command {
            Command::Append(append) => self.append(&append, location),
            Command::AppendReference(RecordReference { append, size_bytes }) => {
                self.append(&append, RecordLocation::Object(size_bytes))
            }
            Command::Commit { log, .. }
            | Command::Stage { log, .. }
            | Command::Join { part: TransactionPart::Log(log), .. }
                if self.is_unknown_partition(log) =>
            {
                Outcome::UnknownPartition
            }
            Command::Commit { group, log, offset, metadata, mode } => {
                self.commit(group, log, offset, metadata, mode)
            }
            Command::Uncommit { group, log } => {
                let key = commit_key(group, log);
                self.unstage(&key, RegisterVersion::MAX);
                if self.remove_commit(&key) { Outcome::Done } else { Outcome::Absent }
            }
            Command::Set { name, value } => self.set(name, value),
            Command::PutTopic { register, id, partitions, max_total_partitions, metadata } => {
                self.put_topic(register, id, partitions, max_total_partitions, metadata)
            }
            Command::DeleteTopic { register } => self.delete_topic(register),
            Command::Drop { log } => self.drop_log(log),
            Command::Cut { log, before } => self.cut(log, before),
            Command::Compact { log, id, copies, end, note } => {
                self.compact(log, id, copies, end, note)
            }
            Command::Initialize { transactional_id, timeout_ms, new_producer, expected, seen } => {
                self.initialize(transactional_id, timeout_ms, new_producer, expected, seen)
            }
            Command::Join { by, part } => self.join(by, part),
            Command::Stage { by, group, log, offset, metadata } => {
                self.stage(by, group, log, offset, metadata)
            }
            Command::End(end) => self.end(&end),
            Command::Expire { group, log, time_ms } => self.expire(group, log, time_ms),
        }
    }

    /// Whether all conditions of a write batch hold.
    pub(crate) fn satisfies(&self, conditions: &[Condition]) -> bool {
        conditions.iter().all(|Condition { register, version }| {
            self.registers.get(register).map_or(0, |register| register.version) == *version
        })
    }

    pub(crate) fn committed(&self, group: &str, log: &str) -> Option<CommittedOffset<'_>> {
        self.commits.get(&*commit_key(group, log)).map(Commit::shown)
    }

    /// Whether a command changes nothing, whatever is applied before it later. Then it need not be in a journal.
    pub(crate) fn is_done_already(&self, command: &Command<'_>) -> bool {
        let Command::Commit { group, log, offset, mode: OffsetCommitMode::Raise, .. } = *command
        else {
            return false;
        };
        let reached = |commit: &Commit| commit.offset >= offset;
        self.logs.get(log).is_none()
            || self.commits.get(&*commit_key(group, log)).is_some_and(reached)
    }

    #[inline]
    fn append(&mut self, append: &Append<'_>, location: RecordLocation) -> Outcome {
        let Append { log, record, count, time_ms, producer, follows, transaction } = *append;
        let time_ms = time_ms.unwrap_or(self.time_ms);
        let slot = self.logs.slot(log);
        // The partition of an existing log exists: deleting a topic drops its logs.
        if slot.is_none() && self.is_unknown_partition(log) {
            return Outcome::UnknownPartition;
        }
        let Some(producer) = producer else {
            let slot = slot.unwrap_or_else(|| self.logs.create(log));
            let appended = self.logs.append_at(slot, record, count, time_ms, location);
            return appended.map_or(Outcome::Full, Outcome::Appended);
        };
        let existing = slot.and_then(|slot| self.logs.at(slot));
        let known = existing.and_then(|(_, log)| self.known_producer(log.id, producer));
        let refused = known.and_then(|known| known.refuses(producer, count));
        let is_transactional = transaction.is_some() || !self.transactional_ids.is_empty();
        if is_transactional && let Some(refused) = self.refuses_in_transaction(append, refused) {
            return refused;
        }
        if let Some(refused) = refused {
            return refused;
        }
        if (follows || transaction == Some(0)) && known.is_none() && producer.first_sequence != 0 {
            return Outcome::OutOfOrder; // An earlier payload of this producer has yet to arrive.
        }
        let mut known = known.cloned().unwrap_or_default();
        let slot = slot.unwrap_or_else(|| self.logs.create(log));
        let Some(offset) = self.logs.append_at(slot, record, count, time_ms, location) else {
            return Outcome::Full;
        };
        known.note(producer, count, offset, self.time_ms);
        self.oldest_producer_ms = self.oldest_producer_ms.min(self.time_ms);
        if let Some((_, log)) = self.logs.at(slot) {
            self.producers.insert((log.id, producer.id), known);
            if let Some(changed) = &mut self.changed_producers {
                changed.keys.insert((log.id, producer.id));
            }
        }
        if transaction.is_some() {
            self.note_record(log, producer.id, offset);
        }
        Outcome::Appended(offset)
    }

    fn known_producer(&self, log: LogId, producer: Producer) -> Option<&ProducerState> {
        let known = self.producers.get(&(log, producer.id))?;
        (!known.is_expired(self.time_ms)).then_some(known)
    }

    fn commit(
        &mut self,
        group: &str,
        log: &str,
        offset: Offset,
        metadata: &[u8],
        mode: OffsetCommitMode,
    ) -> Outcome {
        let key = commit_key(group, log);
        let mut offset = offset;
        if mode == OffsetCommitMode::Raise {
            let last = self.logs.get(log).and_then(|log| log.next_offset().checked_sub(1));
            let Some(last) = last else { return Outcome::Absent };
            offset = offset.min(last);
            if self.commits.get(&*key).is_some_and(|commit| commit.offset >= offset) {
                return Outcome::Done;
            }
        }
        self.unstage(&key, RegisterVersion::MAX);
        let commit = Commit { offset, metadata: metadata.into(), time_ms: self.time_ms };
        self.put_commit(key.into(), commit);
        Outcome::Done
    }

    fn put_commit(&mut self, key: Box<[u8]>, commit: Commit) {
        if let Some(existing) = self.commits.get_mut(&key) {
            *existing = commit;
        } else {
            self.topics.commits.insert_key(&key);
            self.commits.insert(key, commit);
        }
    }

    /// Returns whether there was such a committed offset.
    fn remove_commit(&mut self, key: &[u8]) -> bool {
        self.topics.commits.remove_key(key);
        self.commits.remove(&key.into())
    }

    fn expire(&mut self, group: &str, log: &str, time_ms: u64) -> Outcome {
        let key: Box<[u8]> = commit_key(group, log).into();
        let is_old = self.commits.get(&key).is_some_and(|commit| commit.time_ms <= time_ms);
        let removed = is_old && !self.is_staged(group, log) && self.remove_commit(&key);
        if removed { Outcome::Done } else { Outcome::Absent }
    }

    fn set(&mut self, name: &str, value: Option<&[u8]>) -> Outcome {
        self.last_version += 1;
        let version = self.last_version;
        match value {
            Some(value) => {
                self.registers.insert(name.into(), Register { version, value: value.into() });
            }
            None => _ = self.registers.remove(&name.into()),
        }
        Outcome::Set(version)
    }

    /// The epoch of the logs, if their frozen records are being written.
    pub(crate) fn written_epoch(&self) -> Option<u32> {
        self.commits.has_snapshot().then_some(self.logs.epoch())
    }

    /// All groups that have committed offsets, in no order. This takes a search for each group, however much it has
    /// committed.
    pub(crate) fn groups(&self) -> impl Iterator<Item = &str> {
        let mut next: Box<[u8]> = Box::default();
        std::iter::from_fn(move || {
            let (key, _) = self.commits.from(std::mem::take(&mut next)).next()?;
            let (group, _) = split_commit_key(key)?;
            let mut behind = commit_key(group, "");
            behind.push(0xFF); // No log's key has this byte.
            next = behind.into();
            Some(group)
        })
    }

    /// Removes a log with its transaction index, its copies and its producers, unless it holds copies that a log uses.
    fn drop_log(&mut self, key: &str) -> Outcome {
        let found = self.logs.find(key).filter(|_| !self.are_needed(key));
        let Some((slot, id)) = found.map(|(slot, log)| (slot, log.id)) else {
            return Outcome::Absent;
        };
        self.leave_transactions(slot);
        self.logs.drop_log(&format!("{key}{ABORTED}"), self.written_epoch());
        self.logs.drop_log(key, self.written_epoch());
        let gone = self.producers.range((id, 0)..=(id, u64::MAX)).map(|(producer, _)| *producer);
        for producer in gone.collect::<Vec<_>>() {
            self.producers.remove(&producer);
            self.changed_producers = None;
        }
        self.drop_copies(id);
        Outcome::Done
    }

    /// Freezes everything, to be written out a piece at a time. Returns the size of the frozen records that lie in a
    /// segment of the write-ahead log, too, in bytes.
    pub(crate) fn freeze(&mut self) -> u64 {
        self.forget_old_producers();
        self.commits.take_snapshot();
        self.registers.take_snapshot();
        self.producers.take_snapshot();
        self.copies.take_snapshot();
        self.transactions.take_snapshot();
        self.instances.freeze();
        self.logs.freeze()
    }

    /// The approximate size of a sorted segment without its records, in bytes.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.logs.count() as u64 * ROW_BYTES
            + self.logs.key_bytes()
            + (self.commits.count() + self.registers.count()) * ITEM_BYTES
            + (self.producers.count() + self.copies.count() + self.transactions.count())
                * ITEM_BYTES
    }

    /// The producers of the log in a slot.
    pub(crate) fn producers_of(&self, slot: u32, log: LogId) -> impl Iterator<Item = LogProducer> {
        let all = self.producers.range((log, 0)..=(log, u64::MAX));
        all.map(move |((_, id), known)| {
            let open = self.transactional_id(*id).and_then(|id| self.transaction(id));
            let open_from = open.and_then(|open| Some(open.logs.get(&slot)?.1));
            let producer = ProducerEpoch { id: *id, epoch: known.epoch };
            let last_sequence = known.last_sequence();
            LogProducer { producer, last_sequence, time_ms: known.time_ms, open_from }
        })
    }

    /// Forgets the producers that have expired. In a shared journal all replicas do so at the same positions.
    fn forget_old_producers(&mut self) {
        if self.time_ms.saturating_sub(self.oldest_producer_ms) >= EXPIRES_MS {
            self.oldest_producer_ms = self.time_ms;
            self.producers.retain(|producer| {
                let stays = !producer.is_expired(self.time_ms);
                if stays {
                    self.oldest_producer_ms = self.oldest_producer_ms.min(producer.time_ms);
                } else {
                    self.changed_producers = None;
                }
                stays
            });
        }
        let all = self.transactions.from(Box::default());
        let old = all.filter(|(_, known)| known.is_expired(self.time_ms));
        for id in old.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.forget_transaction(&id);
        }
    }

    /// Removes everything that is frozen from memory: it can be read elsewhere.
    pub(crate) fn release_all(&mut self) {
        let epoch = self.logs.epoch();
        for slot in 0..u32::try_from(self.logs.slots()).unwrap_or(u32::MAX) {
            if let Some(log) = self.logs.at_mut(slot) {
                log.release_frozen(epoch);
            }
        }
        while !self.release_snapshots(usize::MAX) {}
    }

    /// Releases the snapshots, about `most_changes` at a time. Returns whether they are gone.
    pub(crate) fn release_snapshots(&mut self, most_changes: usize) -> bool {
        self.logs.forget_dropped();
        self.commits.release_snapshot(most_changes)
            && self.registers.release_snapshot(most_changes)
            && self.producers.release_snapshot(most_changes)
            && self.copies.release_snapshot(most_changes)
            && self.transactions.release_snapshot(most_changes)
    }
}
