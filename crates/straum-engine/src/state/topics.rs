//! Topics. A topic is a register with its id and its partition count; everything else here is derived from the
//! registers, the logs, the committed offsets and the transactions, and is rebuilt when those are restored.
//!
//! ```text
//! value = id (16) partitions (4) metadata        little-endian
//! ```

use std::collections::{BTreeSet, HashMap};

use super::commits::split_commit_key;
use super::{Register, State};
use crate::bytes::ByteReader;
use crate::command::partition_log::owner;
use crate::command::{Outcome, RegisterVersion, TOPIC_PREFIX};

/// A topic, as [`Command::PutTopic`](crate::Command::PutTopic) has stored it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredTopic<'a> {
    /// The version of its register.
    pub version: RegisterVersion,
    /// The topic id, which no other topic has.
    pub id: u128,
    /// The number of partitions.
    pub partitions: u32,
    /// The caller's bytes.
    pub metadata: &'a [u8],
}

impl<'a> StoredTopic<'a> {
    fn decode(register: &'a Register) -> Option<Self> {
        let mut reader = ByteReader(&register.value);
        let (id, partitions) = (u128::from_le_bytes(reader.array()?), reader.u32()?);
        Some(Self { version: register.version, id, partitions, metadata: reader.0 })
    }
}

/// An index from topic ids to the items that refer to logs of the topic. It ignores other logs.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(crate) struct ByTopic<T>(BTreeSet<(u128, T)>);

impl<T: Ord + Default> ByTopic<T> {
    pub(super) fn insert(&mut self, log: &str, item: impl FnOnce() -> T) {
        if let Some((topic, _)) = owner(log) {
            self.0.insert((topic, item()));
        }
    }

    pub(super) fn remove(&mut self, log: &str, item: impl FnOnce() -> T) {
        if let Some((topic, _)) = owner(log) {
            self.0.remove(&(topic, item()));
        }
    }

    pub(super) fn of(&self, topic: u128) -> impl Iterator<Item = &T> {
        let from = self.0.range((topic, T::default())..);
        from.map_while(move |(its, item)| (*its == topic).then_some(item))
    }
}

/// For the keys of [`commit_key`](super::commits::commit_key), which name their log.
impl ByTopic<Box<[u8]>> {
    pub(super) fn insert_key(&mut self, key: &[u8]) {
        self.insert(split_commit_key(key).unwrap_or_default().1, || key.into());
    }

    pub(super) fn remove_key(&mut self, key: &[u8]) {
        self.remove(split_commit_key(key).unwrap_or_default().1, || key.into());
    }
}

#[derive(Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(super) struct TopicIndexes {
    /// The partition count of each topic id.
    partitions: HashMap<u128, u32>,
    total_partitions: u64,
    /// The keys of `State::commits`.
    pub(super) commits: ByTopic<Box<[u8]>>,
    /// The keys of `State::staged`.
    pub(super) staged: ByTopic<Box<[u8]>>,
    /// The transactional ids of open transactions, each with a log that it has joined.
    pub(super) joined: ByTopic<(Box<str>, Box<str>)>,
}

impl TopicIndexes {
    fn set_partitions(&mut self, id: u128, partitions: u32) {
        let before = self.partitions.insert(id, partitions).unwrap_or(0);
        self.total_partitions = self.total_partitions + u64::from(partitions) - u64::from(before);
    }

    fn has(&self, (id, partition): (u128, u32)) -> bool {
        self.partitions.get(&id).is_some_and(|partitions| partition < *partitions)
    }
}

impl State {
    pub(crate) fn topic(&self, register: &str) -> Option<StoredTopic<'_>> {
        let stored = self.registers.get(register).filter(|_| register.starts_with(TOPIC_PREFIX));
        StoredTopic::decode(stored?)
    }

    pub(crate) fn has_partition(&self, log: &str) -> bool {
        owner(log).is_some_and(|partition| self.topics.has(partition))
    }

    /// Whether a log name is reserved for a partition that does not exist.
    pub(super) fn is_unknown_partition(&self, log: &str) -> bool {
        owner(log).is_some_and(|partition| !self.topics.has(partition))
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
            _ => return Outcome::Absent,
        };
        let added = u64::from(partitions - before);
        if added > 0 && self.topics.total_partitions + added > max_total_partitions.into() {
            return Outcome::TooManyPartitions;
        }
        self.topics.set_partitions(id, partitions);
        let value = [&id.to_le_bytes()[..], &partitions.to_le_bytes(), metadata].concat();
        self.set(register, Some(&value))
    }

    pub(super) fn delete_topic(&mut self, register: &str) -> Outcome {
        let Some(StoredTopic { id, .. }) = self.topic(register) else { return Outcome::Absent };
        self.registers.remove(&register.into());
        self.topics.total_partitions -= self.topics.partitions.remove(&id).map_or(0, u64::from);
        // Attached copies are skipped here, and dropped with their log.
        let logs: Vec<Box<str>> = self.logs.of_topic(id).map(|(log, _)| log.into()).collect();
        for log in logs {
            self.drop_log(&log);
        }
        for key in self.topics.commits.of(id).cloned().collect::<Vec<_>>() {
            self.remove_commit(&key);
        }
        for key in self.topics.staged.of(id).cloned().collect::<Vec<_>>() {
            self.unstage(&key, RegisterVersion::MAX);
        }
        for (transactional_id, log) in self.topics.joined.of(id).cloned().collect::<Vec<_>>() {
            self.topics.joined.remove(&log, || (transactional_id.clone(), log.clone()));
            if let Some(open) = self.transactions.get_mut(&transactional_id) {
                open.joined.remove(&(false, log));
            }
        }
        Outcome::Done
    }

    /// Indexes the topics and the committed offsets, when all of them were restored.
    pub(crate) fn topics_restored(&mut self) {
        let registers = self.registers.from(TOPIC_PREFIX.into());
        let topics = registers.take_while(|(name, _)| name.starts_with(TOPIC_PREFIX));
        for topic in topics.filter_map(|(_, register)| StoredTopic::decode(register)) {
            self.topics.set_partitions(topic.id, topic.partitions);
        }
        for (key, _) in self.commits.from(Box::default()) {
            self.topics.commits.insert_key(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::chunk::RecordLocation;
    use crate::command::partition_log::partition_log;
    use crate::command::{
        Command, OffsetCommitMode, ProducerEpoch, TransactionEnd, TransactionPart,
        TransactionalProducer,
    };
    use crate::state::State;

    #[test]
    fn the_indexes_always_equal_those_that_a_restore_builds() {
        let (mut state, mut rng) = (State::default(), fastrand::Rng::with_seed(1));
        for step in 0..20_000 {
            let (id, producer) = (rng.u8(..2), rng.u8(..2));
            let (register, group) =
                (["topic/a", "topic/b"][usize::from(id)], ["g", "h"][rng.usize(..2)]);
            let (id, log) = (id.into(), &*partition_log(id.into(), rng.u32(..2)));
            let (transactional_id, new_producer) =
                (["t", "u"][usize::from(producer)], producer.into());
            let producer = ProducerEpoch { id: new_producer, epoch: 0 };
            let by = TransactionalProducer { transactional_id, producer, transaction: 0 };
            let (offset, metadata, mode) = (1, b"", OffsetCommitMode::Set);
            let command = match rng.u8(..16) {
                0 => Command::DeleteTopic { register },
                1..4 => Command::PutTopic {
                    register,
                    id,
                    partitions: rng.u32(..3),
                    max_total_partitions: 4,
                    metadata,
                },
                4 => Command::Initialize {
                    transactional_id,
                    timeout_ms: 1,
                    new_producer,
                    expected: None,
                    seen: None,
                },
                5..7 => Command::Commit { group, log, offset, metadata, mode },
                7 => Command::Uncommit { group, log },
                8 => Command::Expire { group, log, time_ms: 0 },
                9..11 => Command::Join { by, part: TransactionPart::Log(log) },
                11 => Command::Join { by, part: TransactionPart::Group(log) },
                12..15 => Command::Stage { by, group, log, offset, metadata },
                _ => Command::End(TransactionEnd {
                    by,
                    commits: rng.bool(),
                    raises_epoch: false,
                    new_producer,
                    control: b"",
                }),
            };
            state.apply(&command, RecordLocation::Memory);
            match step % 50 {
                0 => _ = state.freeze(),
                25 => state.release_all(),
                _ => {}
            }
            let maintained = std::mem::take(&mut state.topics);
            state.transactions_restored();
            state.topics_restored();
            assert_eq!(maintained, state.topics, "after {command:?}");
        }
    }
}
