//! Estimates of the state's memory, excluding payloads. They are maintained with every change, and
//! never affect the outcome of a command.

use std::sync::Arc;

use super::committed_offsets::{StoredOffset, offset_key};
use super::compacted_prefix::CompactedPrefix;
use super::log::LogId;
use super::producers::ProducerState;
use super::snapshot_map::Footprint;
use super::transactions::Transaction;
use super::{Register, State};
use crate::command::{Command, TransactionParticipant, TransactionalProducer};

// Each of these includes the item's indexes, in B-tree nodes that are little more than half full.
const LOG_BYTES: u64 = 224;
const PRODUCER_BYTES: u64 = 256;
const TRANSACTIONAL_ID_BYTES: u64 = 416;
/// A log that an open transaction has written to.
const TRANSACTION_LOG_BYTES: u64 = 112;

/// The longest group id that a transaction can add without counting as growth, in bytes.
const MAX_FREE_GROUP_BYTES: usize = 256;

/// How much state an engine holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateSize {
    /// The estimated memory of the whole state without payloads, in bytes. A partition counts as
    /// a log from its creation on.
    pub bytes: u64,
    /// The number of pairs of a producer id and a log that it has appended to.
    pub producers: u64,
    /// The part of `bytes` that those take.
    pub producer_bytes: u64,
    /// The number of transactional ids.
    pub transactional_ids: u64,
    /// The part of `bytes` that those take, without their open transactions.
    pub transactional_id_bytes: u64,
    /// The number of committed offsets.
    pub committed_offsets: u64,
}

impl StateSize {
    /// The most that an append [grows](crate::Engine::growth_bytes) the state by, in bytes.
    pub const MAX_APPEND_GROWTH_BYTES: u64 = PRODUCER_BYTES;
}

/// Returns the size of a heap allocation. Allocators round up by an eighth on average.
fn allocation_bytes(len: usize) -> u64 {
    (len as u64 + len as u64 / 8).next_multiple_of(16)
}

fn offset_bytes(key_len: usize, metadata_len: usize) -> u64 {
    112 + 2 * allocation_bytes(key_len) + allocation_bytes(metadata_len)
}

fn register_bytes(name: &str, value_len: usize) -> u64 {
    80 + allocation_bytes(name.len()) + allocation_bytes(value_len)
}

pub(super) fn staged_bytes(key_len: usize, metadata_len: usize) -> u64 {
    400 + 3 * allocation_bytes(key_len) + allocation_bytes(metadata_len)
}

pub(super) fn participant_bytes(name: &str) -> u64 {
    112 + 2 * allocation_bytes(name.len())
}

impl Footprint<Box<[u8]>> for StoredOffset {
    fn footprint(&self, key: &Box<[u8]>) -> u64 {
        offset_bytes(key.len(), self.metadata.len())
    }
}

impl Footprint<Box<str>> for Register {
    fn footprint(&self, name: &Box<str>) -> u64 {
        register_bytes(name, self.value.len())
    }
}

impl Footprint<(LogId, u64)> for ProducerState {
    fn footprint(&self, _: &(LogId, u64)) -> u64 {
        PRODUCER_BYTES
    }
}

impl Footprint<LogId> for CompactedPrefix {
    fn footprint(&self, _: &LogId) -> u64 {
        register_bytes(&self.log_name, self.checkpoint.len())
    }
}

impl Footprint<Arc<str>> for Transaction {
    fn footprint(&self, id: &Arc<str>) -> u64 {
        TRANSACTIONAL_ID_BYTES + allocation_bytes(id.len())
    }
}

impl State {
    #[inline]
    pub(crate) fn size(&self) -> StateSize {
        let (producer_bytes, transactional_id_bytes) =
            (self.producers.bytes(), self.transactions.bytes());
        let bytes = (self.topics.total_partitions + self.logs.other_count) * LOG_BYTES
            + self.committed_offsets.bytes()
            + self.registers.bytes()
            + self.compacted_prefixes.bytes()
            + producer_bytes
            + transactional_id_bytes
            + self.topics.transaction_bytes
            + self.logs.unstable.open_count() * TRANSACTION_LOG_BYTES;
        StateSize {
            bytes,
            producers: self.producers.len(),
            producer_bytes,
            transactional_ids: self.transactions.len(),
            transactional_id_bytes,
            committed_offsets: self.committed_offsets.len(),
        }
    }

    /// See [`Engine::growth_bytes`](crate::Engine::growth_bytes).
    pub(crate) fn growth_bytes(&self, command: &Command<'_>) -> u64 {
        let register_growth = |name: &str, value_len| {
            let old = self.registers.get(name).map(|old| register_bytes(name, old.value.len()));
            register_bytes(name, value_len).saturating_sub(old.unwrap_or(0))
        };
        match *command {
            Command::Append(append) => match append.producer {
                Some(producer) if !self.has_producer(append.log, producer.id) => PRODUCER_BYTES,
                _ => 0,
            },
            Command::CommitOffset { group, log, metadata, .. } => {
                self.offset_growth(&offset_key(group, log), metadata)
            }
            Command::StageOffset { issuer, group, log, metadata, .. } => {
                let key = offset_key(group, log);
                let is_contended = self
                    .staged
                    .get(&*key)
                    .is_some_and(|ids| ids.len() > 1 || !ids.contains(issuer.transactional_id));
                let is_free = !is_contended && self.offset_growth(&key, metadata) == 0;
                if is_free { 0 } else { staged_bytes(key.len(), metadata.len()) }
            }
            Command::AddToTransaction { issuer, participant } => {
                self.participant_growth(issuer, participant)
            }
            Command::InitProducer { transactional_id: id, .. }
                if self.transaction(id).is_none() =>
            {
                TRANSACTIONAL_ID_BYTES + allocation_bytes(id.len())
            }
            Command::SetRegister { name, value: Some(value) } => register_growth(name, value.len()),
            Command::PutTopic { register, partitions, metadata, .. } => {
                let old_partitions = self.topic(register).map_or(0, |topic| topic.partitions);
                u64::from(partitions.saturating_sub(old_partitions)) * LOG_BYTES
                    + register_growth(
                        register,
                        size_of::<u128>() + size_of::<u32>() + metadata.len(),
                    )
            }
            _ => 0,
        }
    }

    fn has_producer(&self, log: &str, producer_id: u64) -> bool {
        self.logs.get(log).is_some_and(|log| self.producers.get(&(log.id, producer_id)).is_some())
    }

    fn offset_growth(&self, key: &[u8], metadata: &[u8]) -> u64 {
        let old = self.committed_offsets.get(key);
        let old_bytes = old.map_or(0, |old| offset_bytes(key.len(), old.metadata.len()));
        offset_bytes(key.len(), metadata.len()).saturating_sub(old_bytes)
    }

    fn participant_growth(
        &self,
        issuer: TransactionalProducer<'_>,
        participant: TransactionParticipant<'_>,
    ) -> u64 {
        let current = self.transaction(issuer.transactional_id);
        let is_free = match participant {
            _ if current.is_some_and(|current| current.has_participant(participant)) => true,
            TransactionParticipant::Log(log) => self.has_producer(log, issuer.producer.id),
            TransactionParticipant::Group(group) => {
                let last = current.and_then(|current| current.participants.last());
                group.len() <= MAX_FREE_GROUP_BYTES && last.is_none_or(|(is_group, _)| !is_group)
            }
        };
        if is_free { 0 } else { participant_bytes(participant.kind_and_name().1) }
    }
}
