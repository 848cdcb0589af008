//! Transactions. The state knows the last transaction of each transactional id, and one command ends it everywhere at once. The
//! rules are those of Kafka 4.4: KIP-98, KIP-360 and KIP-588, and KIP-890 for producers that get a new epoch with each transaction.

#[cfg(test)]
mod tests;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use super::State;
use super::commits::{Commit, commit_key};
use super::log::LogId;
use crate::bytes::put_varint;
use crate::chunk::RecordLocation;
use crate::command::{
    ABORTED, Append, Outcome, ProducerEpoch, RegisterVersion, TransactionEnd, TransactionPart,
    TransactionalProducer,
};
use crate::offset::Offset;

/// The last epoch of a producer. After it comes another producer.
const LAST_EPOCH: u16 = 32_766;

/// The time without a change after which a transactional id is forgotten, in milliseconds: 7 days, as in Kafka.
pub(crate) const EXPIRES_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// The last transaction of a transactional id, which may be open.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Transaction {
    /// The producer that may write now.
    pub(crate) producer: ProducerEpoch,
    /// The producer before it, if that may ask again, since it missed the response that told of the new one.
    pub(crate) previous: Option<ProducerEpoch>,
    /// The time after which the broker aborts it, in milliseconds.
    pub(crate) timeout_ms: u32,
    /// The number of the transaction that is open, or comes next. Never 0.
    pub(crate) number: u64,
    /// Whether the transaction before it was committed. None if there was none since the producer began.
    pub(crate) was_committed: Option<bool>,
    pub(crate) changed_ms: u64,
    /// The time at which it began, in milliseconds since 1970. None if none is open.
    pub(crate) begun_ms: Option<u64>,
    /// The logs and groups that its producer has announced. Producers whose epoch says which transaction is meant announce none.
    pub(crate) joined: BTreeSet<(bool, Box<str>)>,
    /// The logs with records of it, by slot: the log's id, and the offset of the first one.
    pub(crate) logs: BTreeMap<u32, (LogId, Offset)>,
    /// The offsets that are committed with it, by the keys of [`commit_key`]. The version says which of several was staged last.
    pub(crate) staged: BTreeMap<Box<[u8]>, (RegisterVersion, Commit)>,
}

fn joined(part: TransactionPart<'_>) -> (bool, Box<str>) {
    let (is_group, name) = part.name();
    (is_group, name.into())
}

impl Transaction {
    pub(crate) fn is_expired(&self, now_ms: u64) -> bool {
        self.begun_ms.is_none() && now_ms.saturating_sub(self.changed_ms) >= EXPIRES_MS
    }

    /// The outcome of a command for another transaction or by another producer; none if it is for this one.
    fn refuses(&self, producer: ProducerEpoch, number: u64) -> Option<Outcome> {
        if producer.id != self.producer.id {
            return Some(Outcome::UnknownProducer);
        }
        if producer.epoch != self.producer.epoch {
            return Some(Outcome::Fenced);
        }
        (number != 0 && number != self.number).then_some(Outcome::Outdated(self.number))
    }

    fn has_joined(&self, part: TransactionPart<'_>) -> bool {
        self.joined.contains(&joined(part))
    }

    /// Begins the next epoch, or that of another producer after the last one.
    fn raise_epoch(&mut self, new_producer: u64) {
        let before = self.producer;
        self.previous = Some(before);
        self.producer = match before.epoch {
            LAST_EPOCH.. => ProducerEpoch { id: new_producer, epoch: 0 },
            epoch => ProducerEpoch { epoch: epoch + 1, ..before },
        };
    }

    /// The outcome of an end while no transaction is open. True if the epoch is to be raised for it (KAFKA-19367).
    fn end_again(&self, end: &TransactionEnd<'_>) -> Result<(), Outcome> {
        let producer = end.by.producer;
        let done = Outcome::Producer(self.producer);
        let is_same = self.was_committed == Some(end.commits);
        match () {
            () if producer == self.producer && end.raises_epoch && !end.commits => Ok(()),
            () if producer == self.producer && !end.raises_epoch && is_same => Err(done),
            () if producer == self.producer => Err(Outcome::NotInTransaction),
            () if end.raises_epoch && self.previous == Some(producer) => {
                Err(match self.was_committed {
                    None => Outcome::Fenced,
                    Some(_) if is_same => done,
                    Some(_) => Outcome::NotInTransaction,
                })
            }
            () if producer.id == self.producer.id => Err(Outcome::Fenced),
            () => Err(Outcome::UnknownProducer),
        }
    }
}

/// The places from which on a log is not stable: the first offsets of transactions that are open, and of those whose end is not as
/// durable as the journal promises. They are maps, since nearly all logs have none.
#[derive(Debug, Default)]
pub(crate) struct UnstablePlaces {
    /// The transactional ids of open ones, by slot and first offset.
    open: BTreeMap<(u32, Offset), Box<str>>,
    /// The numbers of the syncs before their ends, by slot and first offset.
    ended: BTreeMap<(u32, Offset), u32>,
}

impl UnstablePlaces {
    /// The first offset that is not stable in the log of a slot.
    pub(crate) fn first(&self, slot: u32) -> Option<Offset> {
        let ended = self.ended.range((slot, 0)..).next().map(|(place, _)| *place);
        let ended = ended.filter(|place| place.0 == slot).map(|(_, first)| first);
        self.first_open(slot).into_iter().chain(ended).min()
    }

    fn first_open(&self, slot: u32) -> Option<Offset> {
        let (place, _) = self.open.range((slot, 0)..).next()?;
        (place.0 == slot).then_some(place.1)
    }

    pub(crate) fn begin(&mut self, slot: u32, first: Offset, id: &str) {
        self.open.insert((slot, first), id.into());
    }

    /// Ends one before the next sync after this one.
    pub(super) fn end(&mut self, slot: u32, first: Offset, sync: u32) {
        self.open.remove(&(slot, first));
        self.ended.insert((slot, first), sync);
    }

    /// Notes that all is durable that was applied before the sync of this number began.
    pub(crate) fn finish_sync(&mut self, sync: u32) {
        if !self.ended.is_empty() {
            self.ended.retain(|_, ended| ended.wrapping_sub(sync).cast_signed() >= 0);
        }
    }

    /// Forgets the log of a slot, and returns the transactional ids of those that are open in it.
    pub(crate) fn forget(&mut self, slot: u32) -> Vec<Box<str>> {
        let places = (slot, 0)..=(slot, Offset::MAX);
        let ended: Vec<_> = self.ended.range(places.clone()).map(|(place, _)| *place).collect();
        for place in ended {
            self.ended.remove(&place);
        }
        let open: Vec<_> = self.open.range(places).map(|(place, _)| *place).collect();
        open.iter().filter_map(|place| self.open.remove(place)).collect()
    }
}

impl State {
    /// The last transaction of a transactional id, unless that is forgotten.
    pub(crate) fn transaction(&self, id: &str) -> Option<&Transaction> {
        self.transactions.get(id).filter(|known| !known.is_expired(self.time_ms))
    }

    /// The transactional id of a producer.
    pub(super) fn transactional_id(&self, producer: u64) -> Option<&str> {
        let id = self.transactional_ids.get(&producer)?;
        self.transaction(id).map(|_| &**id)
    }

    pub(super) fn initialize(
        &mut self,
        id: &str,
        timeout_ms: u32,
        new_producer: u64,
        expected: Option<ProducerEpoch>,
        seen: Option<(ProducerEpoch, u64)>,
    ) -> Outcome {
        let known = self.transaction(id);
        let number = known.map_or(0, |known| known.number);
        let is_seen = known.map(|known| (known.producer, known.number)) == seen;
        let open = known.filter(|known| known.begun_ms.is_some());
        if is_seen && open.is_some_and(|open| expected.is_some_and(|it| it != open.producer)) {
            return Outcome::Fenced;
        }
        if !is_seen || open.is_some() {
            return Outcome::Outdated(number);
        }
        let mut next = known.cloned().unwrap_or_else(|| Transaction {
            producer: ProducerEpoch { id: new_producer, epoch: 0 },
            number: 1,
            ..Transaction::default()
        });
        match expected {
            _ if known.is_none() => {}
            None => {
                next.raise_epoch(new_producer);
                next.previous = None; // No earlier life goes on.
            }
            Some(expected) if expected == next.producer => next.raise_epoch(new_producer),
            Some(expected) if next.previous == Some(expected) => {
                return Outcome::Producer(next.producer); // It asks again.
            }
            Some(_) => return Outcome::Fenced,
        }
        next.was_committed = None;
        (next.timeout_ms, next.changed_ms) = (timeout_ms, self.time_ms);
        let producer = next.producer;
        self.put_transaction(id, next);
        Outcome::Producer(producer)
    }

    /// Replaces what is known of a transactional id.
    fn put_transaction(&mut self, id: &str, next: Transaction) {
        if let Some(known) = self.transactions.get(id)
            && known.producer.id != next.producer.id
        {
            self.transactional_ids.remove(&known.producer.id);
        }
        self.transactional_ids.insert(next.producer.id, id.into());
        self.transactions.insert(id.into(), next);
    }

    /// Forgets a transactional id.
    pub(super) fn forget_transaction(&mut self, id: &str) {
        if let Some(known) = self.transactions.get(id) {
            self.transactional_ids.remove(&known.producer.id);
        }
        self.transactions.remove(&id.into());
    }

    pub(super) fn join(
        &mut self,
        by: TransactionalProducer<'_>,
        part: TransactionPart<'_>,
    ) -> Outcome {
        let Some(known) = self.transaction(by.transactional_id) else {
            return Outcome::UnknownProducer;
        };
        if let Some(refused) = known.refuses(by.producer, by.transaction) {
            return refused;
        }
        if let Some(open) = self.open(by.transactional_id) {
            open.joined.insert(joined(part));
            if let TransactionPart::Log(log) = part {
                self.topics.joined.insert(log, || (by.transactional_id.into(), log.into()));
            }
        }
        Outcome::Done
    }

    /// The outcome of a record that must not be appended, by the rules of transactions; none if they allow it. `refused`
    /// is the outcome by the rules for all producers: a record that is there already is told before a transaction that
    /// has ended.
    pub(super) fn refuses_in_transaction(
        &self,
        append: &Append<'_>,
        refused: Option<Outcome>,
    ) -> Option<Outcome> {
        let producer = append.producer?;
        let id = self.transactional_id(producer.id);
        let Some(number) = append.transaction else {
            return id.map(|_| Outcome::NotInTransaction);
        };
        let Some(open) = id.and_then(|id| self.transaction(id)) else {
            return Some(Outcome::UnknownProducer);
        };
        let epoch = ProducerEpoch { id: producer.id, epoch: producer.epoch };
        let must_join = number != 0 && !open.has_joined(TransactionPart::Log(append.log));
        match open.refuses(epoch, number) {
            Some(Outcome::Outdated(_)) | None if matches!(refused, Some(Outcome::Duplicate(_))) => {
                refused
            }
            None => must_join.then_some(Outcome::NotInTransaction),
            outdated => outdated,
        }
    }

    /// Notes a record that was appended in a transaction.
    pub(super) fn note_record(&mut self, log: &str, producer: u64, offset: Offset) {
        let Some((slot, log)) = self.logs.find(log) else { return };
        let log_id = log.id;
        let Some(id) = self.transactional_ids.get(&producer).cloned() else { return };
        let Some(open) = self.open(&id) else { return };
        if let Entry::Vacant(first) = open.logs.entry(slot) {
            first.insert((log_id, offset));
            self.logs.unstable.begin(slot, offset, &id);
        }
    }

    /// The transaction of a transactional id, which begins now if none is open.
    fn open(&mut self, id: &str) -> Option<&mut Transaction> {
        let open = self.transactions.get_mut(id)?;
        if open.begun_ms.is_none() {
            open.begun_ms = Some(self.time_ms);
            self.open_transactions.insert(id.into());
        }
        Some(open)
    }

    pub(super) fn stage(
        &mut self,
        by: TransactionalProducer<'_>,
        group: &str,
        log: &str,
        offset: Offset,
        metadata: &[u8],
    ) -> Outcome {
        let Some(known) = self.transaction(by.transactional_id) else {
            return Outcome::UnknownProducer;
        };
        if let Some(refused) = known.refuses(by.producer, by.transaction) {
            return refused;
        }
        if by.transaction != 0 && !known.has_joined(TransactionPart::Group(group)) {
            return Outcome::NotInTransaction;
        }
        self.last_version += 1;
        let (now_ms, version) = (self.time_ms, self.last_version);
        let key: Box<[u8]> = commit_key(group, log).into();
        let commit = Commit { offset, metadata: metadata.into(), time_ms: now_ms };
        if let Some(open) = self.open(by.transactional_id) {
            open.staged.insert(key.clone(), (version, commit));
            self.topics.staged.insert_key(&key);
            self.staged.entry(key).or_default().insert(by.transactional_id.into());
        }
        Outcome::Done
    }

    /// Whether an open transaction has staged an offset.
    pub(crate) fn is_staged(&self, group: &str, log: &str) -> bool {
        !self.staged.is_empty() && self.staged.contains_key(&*commit_key(group, log))
    }

    /// Removes what transactions have staged for a group and a log before this version.
    pub(super) fn unstage(&mut self, key: &[u8], before: RegisterVersion) {
        let Some(ids) = self.staged.remove(key) else { return };
        let mut left = BTreeSet::new();
        for id in ids {
            let Some(open) = self.transactions.get_mut(&*id) else { continue };
            if open.staged.get(key).is_some_and(|(version, _)| *version < before) {
                open.staged.remove(key);
            } else {
                left.insert(id);
            }
        }
        if left.is_empty() {
            self.topics.staged.remove_key(key);
        } else {
            self.staged.insert(key.into(), left);
        }
    }

    pub(super) fn end(&mut self, end: &TransactionEnd<'_>) -> Outcome {
        let id = end.by.transactional_id;
        let Some(known) = self.transaction(id) else { return Outcome::UnknownProducer };
        let TransactionalProducer { producer, transaction: number, .. } = end.by;
        let asks_again = known.begun_ms.is_none()
            && !end.raises_epoch
            && known.number.checked_sub(1) == Some(number);
        if ![0, known.number].contains(&number) && !asks_again {
            return Outcome::Outdated(known.number);
        }
        let decided = match known.begun_ms {
            Some(_) => known.refuses(producer, number).map_or(Ok(()), Err),
            None => known.end_again(end),
        };
        if let Err(outcome) = decided {
            return outcome;
        }
        let mut ended = known.clone();
        if ended.begun_ms.take().is_some() {
            self.open_transactions.remove(id);
            ended.number += 1;
            ended.was_committed = Some(end.commits);
            for (_, log) in mem::take(&mut ended.joined).iter().filter(|(is_group, _)| !is_group) {
                self.topics.joined.remove(log, || (id.into(), log.clone()));
            }
            for (slot, (log, first)) in mem::take(&mut ended.logs) {
                self.end_in_log(slot, log, first, end);
            }
            for (key, (version, commit)) in mem::take(&mut ended.staged) {
                self.end_staged(id, &key, version, commit, end.commits);
            }
        } else {
            ended.was_committed = Some(false);
        }
        ended.changed_ms = self.time_ms;
        if end.raises_epoch {
            ended.raise_epoch(end.new_producer);
        }
        let producer = ended.producer;
        self.put_transaction(id, ended);
        Outcome::Producer(producer)
    }

    /// Appends the control record to a log with records of the transaction, and puts the transaction into the log's index if it is
    /// aborted.
    fn end_in_log(&mut self, slot: u32, log: LogId, first: Offset, end: &TransactionEnd<'_>) {
        let Some((key, _)) = self.logs.at(slot).filter(|(_, it)| it.id == log) else { return };
        let (key, now_ms) = (key.to_owned(), self.time_ms);
        let at = self.logs.append(&key, end.control, 1, now_ms, RecordLocation::Memory);
        self.logs.end_transaction(slot, first);
        self.added_bytes += end.control.len() as u64;
        if let Some(at) = at
            && !end.commits
        {
            let stable = self.logs.unstable.first_open(slot).unwrap_or(at + 1);
            let mut entry = Vec::new();
            for number in [end.by.producer.id, first, stable] {
                put_varint(number, &mut entry);
            }
            self.added_bytes += entry.len() as u64;
            self.logs.append(&(key + ABORTED), &entry, 1, at, RecordLocation::Memory);
        }
    }

    /// Commits an offset that was staged, or forgets it.
    fn end_staged(
        &mut self,
        id: &str,
        key: &[u8],
        version: RegisterVersion,
        commit: Commit,
        commits: bool,
    ) {
        if commits {
            self.unstage(key, version);
            self.put_commit(key.into(), Commit { time_ms: self.time_ms, ..commit });
        }
        if let Some(ids) = self.staged.get_mut(key) {
            ids.remove(id);
            if ids.is_empty() {
                self.staged.remove(key);
                self.topics.staged.remove_key(key);
            }
        }
    }

    /// Drops the transaction index of a log if all of it is about records before an offset.
    pub(super) fn cut_index(&mut self, log: &str, before: Offset) {
        let index = format!("{log}{ABORTED}");
        if self.logs.get(&index).is_some_and(|index| index.max_time_ms() < before) {
            self.logs.drop_log(&index, self.written_epoch());
        }
    }

    /// Removes a log from the open transactions that have records in it.
    pub(super) fn leave_transactions(&mut self, slot: u32) {
        for id in self.logs.unstable.forget(slot) {
            if let Some(open) = self.transactions.get_mut(&*id) {
                open.logs.remove(&slot);
            }
        }
    }

    /// Derives what follows from the transactions, when all of them were restored.
    pub(crate) fn transactions_restored(&mut self) {
        for (id, known) in self.transactions.from(Box::default()) {
            self.transactional_ids.insert(known.producer.id, id.clone());
            if known.begun_ms.is_some() {
                self.open_transactions.insert(id.clone());
            }
            for (slot, (_, first)) in &known.logs {
                self.logs.unstable.begin(*slot, *first, id);
            }
            for key in known.staged.keys() {
                self.staged.entry(key.clone()).or_default().insert(id.clone());
                self.topics.staged.insert_key(key);
            }
            for (_, log) in known.joined.iter().filter(|(is_group, _)| !is_group) {
                self.topics.joined.insert(log, || (id.clone(), log.clone()));
            }
        }
    }
}
