//! Topics. A topic is a register that holds its id and partition count. The indexes in this module
//! are derived from the rest of the state, and are rebuilt after a restore.
//!
//! ```text
//! value = id (16) partitions (4) metadata        little-endian
//! ```

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use super::committed_offsets::split_offset_key;
use super::memory::participant_bytes;
use super::shares::InFlightIndex;
use super::transactions::Participant;
use super::{Register, State};
use crate::bytes::ByteReader;
use crate::command::partition_log::owning_partition;
use crate::command::{Outcome, RegisterVersion, TOPIC_PREFIX};

/// A topic, as stored by [`Command::PutTopic`](crate::Command::PutTopic).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredTopic<'a> {
    /// The version of the topic's register.
    pub version: RegisterVersion,
    /// The unique topic id.
    pub id: u128,
    /// The number of partitions.
    pub partitions: u32,
    /// The opaque metadata stored with the topic.
    pub metadata: &'a [u8],
}

impl<'a> StoredTopic<'a> {
    fn decode(register: &'a Register) -> Option<Self> {
        let mut reader = ByteReader(&register.value);
        let id = u128::from_le_bytes(reader.array()?);
        let partitions = reader.u32()?;
        Some(Self { version: register.version, id, partitions, metadata: reader.remaining() })
    }
}

/// An index from topic id to the items that refer to the topic's logs. Logs that belong to no topic
/// are ignored.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(crate) struct TopicIndex<T>(BTreeMap<u128, BTreeSet<T>>);

impl<T: Ord> TopicIndex<T> {
    pub(super) fn insert(&mut self, log: &str, item: impl FnOnce() -> T) {
        if let Some((topic, _)) = owning_partition(log) {
            self.0.entry(topic).or_default().insert(item());
        }
    }

    pub(super) fn remove(&mut self, log: &str, item: impl FnOnce() -> T) {
        if let Some((topic, _)) = owning_partition(log)
            && let Entry::Occupied(mut items) = self.0.entry(topic)
            && items.get_mut().remove(&item())
            && items.get().is_empty()
        {
            items.remove();
        }
    }

    pub(super) fn items(&self, topic: u128) -> impl Iterator<Item = &T> {
        self.0.get(&topic).into_iter().flatten()
    }

    /// Removes all items of a topic, and returns them.
    fn take(&mut self, topic: u128) -> BTreeSet<T> {
        self.0.remove(&topic).unwrap_or_default()
    }
}

/// Helpers for [`offset_key`](super::committed_offsets::offset_key) keys, which contain the log
/// name.
impl TopicIndex<Box<[u8]>> {
    pub(super) fn insert_key(&mut self, key: &[u8]) {
        let (_, log) = split_offset_key(key).unwrap_or_default();
        self.insert(log, || key.into());
    }

    pub(super) fn remove_key(&mut self, key: &[u8]) {
        let (_, log) = split_offset_key(key).unwrap_or_default();
        self.remove(log, || key.into());
    }
}

/// A log that was added to the open transaction of a transactional id.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct AddedLog {
    pub(super) transactional_id: Arc<str>,
    pub(super) log: Box<str>,
}

impl AddedLog {
    pub(super) fn new(transactional_id: &Arc<str>, log: &str) -> Self {
        Self { transactional_id: Arc::clone(transactional_id), log: log.into() }
    }
}

#[derive(Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(super) struct TopicIndexes {
    /// The partition count of each topic id.
    partitions: HashMap<u128, u32>,
    /// Invariant: the sum of `partitions`.
    pub(super) total_partitions: u64,
    /// The keys of `State::committed_offsets`.
    pub(super) committed_offsets: TopicIndex<Box<[u8]>>,
    /// The keys of `State::shares`.
    pub(super) shares: TopicIndex<Box<[u8]>>,
    pub(super) in_flight: InFlightIndex,
    /// The keys of `State::staged`.
    pub(super) staged: TopicIndex<Box<[u8]>>,
    pub(super) participants: TopicIndex<AddedLog>,
    /// The memory of all participants and staged offsets.
    pub(super) transaction_bytes: u64,
}

impl TopicIndexes {
    fn set_partitions(&mut self, id: u128, partitions: u32) {
        let before = self.partitions.insert(id, partitions).unwrap_or(0);
        self.total_partitions = self.total_partitions + u64::from(partitions) - u64::from(before);
    }

    fn has_partition(&self, (id, partition): (u128, u32)) -> bool {
        self.partitions.get(&id).is_some_and(|partitions| partition < *partitions)
    }
}

impl State {
    pub(crate) fn topic(&self, register: &str) -> Option<StoredTopic<'_>> {
        let stored = self.registers.get(register).filter(|_| register.starts_with(TOPIC_PREFIX));
        StoredTopic::decode(stored?)
    }

    /// Returns all topics, each with the name of its register.
    pub(crate) fn topics(&self) -> impl Iterator<Item = (&str, StoredTopic<'_>)> {
        let registers = self.registers.iter_from(TOPIC_PREFIX.into());
        let topics = registers.take_while(|(name, _)| name.starts_with(TOPIC_PREFIX));
        topics.filter_map(|(name, register)| Some((&**name, StoredTopic::decode(register)?)))
    }

    pub(crate) fn has_partition(&self, log: &str) -> bool {
        owning_partition(log).is_some_and(|partition| self.topics.has_partition(partition))
    }

    /// Returns whether a log name is reserved for a partition that does not exist.
    pub(super) fn is_unknown_partition(&self, log: &str) -> bool {
        owning_partition(log).is_some_and(|partition| !self.topics.has_partition(partition))
    }

    pub(super) fn put_topic(
        &mut self,
        register: &str,
        id: u128,
        partitions: u32,
        max_total_partitions: u32,
        metadata: &[u8],
    ) -> Outcome {
        let before = match self.topic(register) {
            Some(topic) if topic.id == id && topic.partitions <= partitions => topic.partitions,
            None if !self.topics.partitions.contains_key(&id) => 0,
            _ => return Outcome::NotFound,
        };
        let added = u64::from(partitions - before);
        if added > 0 && self.topics.total_partitions + added > max_total_partitions.into() {
            return Outcome::TooManyPartitions;
        }
        self.topics.set_partitions(id, partitions);
        let value = [&id.to_le_bytes()[..], &partitions.to_le_bytes(), metadata].concat();
        self.set_register(register, Some(&value))
    }

    pub(super) fn delete_topic(&mut self, register: &str) -> Outcome {
        let Some(StoredTopic { id, .. }) = self.topic(register) else { return Outcome::NotFound };
        self.registers.remove(&register.into());
        self.topics.total_partitions -= self.topics.partitions.remove(&id).map_or(0, u64::from);
        // Attached compacted prefixes are skipped here, and deleted with their log.
        let logs: Vec<Box<str>> = self.logs.topic_logs(id).map(|(log, _)| log.into()).collect();
        for log in logs {
            self.delete_log(&log);
        }
        for key in self.topics.committed_offsets.take(id) {
            self.committed_offsets.remove(&key);
        }
        for key in self.topics.shares.take(id) {
            self.remove_share_partition(&key);
        }
        for key in self.topics.staged.take(id) {
            self.discard_staged_offsets(&key, RegisterVersion::MAX);
        }
        for AddedLog { transactional_id, log } in self.topics.participants.take(id) {
            self.topics.transaction_bytes -= participant_bytes(&log);
            if let Some(open) = self.transactions.get_mut(&transactional_id) {
                open.participants.remove(&Participant::Log(log));
            }
        }
        Outcome::Done
    }

    /// Rebuilds the indexes of topics, committed offsets and share-partitions after a restore.
    pub(crate) fn rebuild_topic_indexes(&mut self) {
        let topics: Vec<_> = self.topics().map(|(_, topic)| (topic.id, topic.partitions)).collect();
        for (id, partitions) in topics {
            self.topics.set_partitions(id, partitions);
        }
        debug_assert_eq!(
            self.topics.total_partitions,
            self.topics.partitions.values().copied().map(u64::from).sum::<u64>()
        );
        for (key, _) in self.committed_offsets.iter_from(Box::default()) {
            self.topics.committed_offsets.insert_key(key);
        }
        for (key, share) in self.shares.range(..) {
            self.topics.shares.insert_key(key);
            self.topics.in_flight.update(key, 0, share.weight());
        }
        for (_, prefix) in self.compacted_prefixes.range(..) {
            self.logs.mark_attached(&prefix.log_name);
        }
    }
}

#[cfg(test)]
mod tests {
    use straum_test_scale::scaled;

    use crate::chunk::PayloadLocation;
    use crate::command::partition_log::partition_log;
    use crate::command::share::{
        DeliveryRules, ShareAction, ShareCommand, ShareRanges, Transition,
    };
    use crate::command::{
        Command, OffsetCommitMode, ProducerEpoch, TransactionEnd, TransactionParticipant,
        TransactionalProducer,
    };
    use crate::state::State;

    #[test]
    fn maintained_indexes_match_rebuilt_indexes() {
        let mut state = State::default();
        let mut rng = fastrand::Rng::with_seed(1);
        for step in 0..scaled(20_000) {
            let id = rng.u8(..2);
            let producer = rng.u8(..2);
            let register = ["topic/a", "topic/b"][usize::from(id)];
            let group = ["g", "h"][rng.usize(..2)];
            let id = u128::from(id);
            let log = &*partition_log(id, rng.u32(..2));
            let transactional_id = ["t", "u"][usize::from(producer)];
            let new_producer_id = producer.into();
            let producer = ProducerEpoch { id: new_producer_id, epoch: 0 };
            let issuer = TransactionalProducer { transactional_id, producer, transaction: 0 };
            let offset = 1;
            let metadata = &[0; 40][..rng.usize(..40)];
            let mode = OffsetCommitMode::Overwrite;
            let mut buffer = Vec::new();
            let ranges = ShareRanges::encode(&[(0..2, Transition::Acquire(0))], &mut buffer);
            let rules = DeliveryRules { max_in_flight: 2, ..DeliveryRules::default() };
            let share = |action| Command::Share(ShareCommand { group, log, action });
            let command = match rng.u8(..20) {
                0 => Command::DeleteTopic { register },
                1..4 => Command::PutTopic {
                    register,
                    id,
                    partitions: rng.u32(..3),
                    max_total_partitions: 4,
                    metadata,
                },
                4 => Command::InitProducer {
                    transactional_id,
                    timeout_ms: 1,
                    new_producer_id,
                    expected: None,
                    observed: None,
                },
                5..7 => Command::CommitOffset { group, log, offset, metadata, mode },
                7 => Command::DeleteOffset { group, log },
                8 => Command::ExpireOffset { group, log, time_ms: 0 },
                9..11 => Command::AddToTransaction {
                    issuer,
                    participant: TransactionParticipant::Log(log),
                },
                11 => Command::AddToTransaction {
                    issuer,
                    participant: TransactionParticipant::Group(log),
                },
                12..15 => Command::StageOffset { issuer, group, log, offset, metadata },
                15 => share(ShareAction::Seek { offset: 0, if_absent: rng.bool() }),
                16 => share(ShareAction::Delete),
                17..19 => share(ShareAction::Update {
                    member: "m",
                    session: 1,
                    rules,
                    budget: 99,
                    ranges,
                }),
                _ => Command::EndTransaction(TransactionEnd {
                    issuer,
                    is_commit: rng.bool(),
                    bumps_epoch: false,
                    new_producer_id,
                    control_record: b"",
                }),
            };
            state.apply(&command, PayloadLocation::Memory);
            match step % 50 {
                0 => _ = state.freeze(),
                25 => state.release_frozen(),
                _ => {}
            }
            let maintained = std::mem::take(&mut state.topics);
            let idle = std::mem::take(&mut state.idle_transactions);
            state.rebuild_transaction_indexes();
            state.rebuild_topic_indexes();
            assert_eq!(maintained, state.topics, "after {command:?}");
            assert_eq!(idle, state.idle_transactions, "after {command:?}");
        }
    }
}
