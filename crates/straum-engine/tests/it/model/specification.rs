//! The reference model of the engine: the semantics of each command, with no regard for speed or
//! memory.

use std::collections::{BTreeMap, VecDeque};

use straum_engine::{
    Append, COMPACTED_PREFIX, Command, Offset, OffsetCommitMode, Outcome, split_partition_log,
};

use crate::common::{self, ObservedState};

/// The state that results from applying commands.
#[derive(Debug, Default)]
pub(crate) struct Model {
    pub(crate) topics: BTreeMap<String, ModelTopic>,
    pub(super) logs: BTreeMap<String, ModelLog>,
    committed_offsets: BTreeMap<(String, String), (Offset, Vec<u8>)>,
    registers: BTreeMap<String, (u64, Vec<u8>)>,
    pub(super) last_version: u64,
    next_id: u64,
}

#[derive(Debug)]
pub(crate) struct ModelTopic {
    id: u128,
    partitions: u32,
    pub(crate) metadata: Vec<u8>,
}

/// Returns the topic ID and partition of a log or of its compacted prefix.
fn partition_of_log(log: &str) -> Option<(u128, u32)> {
    split_partition_log(log.split(COMPACTED_PREFIX).next()?)
}

#[derive(Debug, Default)]
pub(super) struct ModelLog {
    pub(super) id: u64,
    /// The log name of the compacted prefix, and its exclusive end offset.
    prefix: Option<(String, Offset)>,
    start_offset: Offset,
    pub(super) next_offset: Offset,
    payloads: Vec<(Offset, u32, Vec<u8>)>,
    producers: BTreeMap<u64, ModelProducer>,
}

/// A producer's epoch and its latest appends, each as first sequence, count and offset.
type ModelProducer = (u16, VecDeque<(u32, u32, Offset)>);

impl ModelLog {
    fn append(&mut self, payload: &[u8], count: u32) -> Offset {
        let offset = self.next_offset;
        self.payloads.push((offset, count, payload.to_vec()));
        self.next_offset += u64::from(count);
        offset
    }

    fn produce(&mut self, id: u64, epoch: u16, first_sequence: u32, count: u32) -> Outcome {
        if let Some((current_epoch, recent)) = self.producers.get(&id) {
            if epoch < *current_epoch {
                return Outcome::Fenced;
            }
            if epoch > *current_epoch && first_sequence != 0 {
                return Outcome::OutOfOrder;
            }
            if epoch == *current_epoch {
                if let Some(duplicate) =
                    recent.iter().find(|append| (append.0, append.1) == (first_sequence, count))
                {
                    return Outcome::Duplicate(duplicate.2);
                }
                let (last_sequence, last_count, _) = recent.back().unwrap();
                if first_sequence != last_sequence + last_count {
                    return Outcome::OutOfOrder;
                }
            }
        }
        let offset = self.append(b"produced", count);
        let (current_epoch, recent) = self.producers.entry(id).or_default();
        if *current_epoch != epoch {
            recent.clear();
        }
        *current_epoch = epoch;
        recent.push_back((first_sequence, count, offset));
        if recent.len() > 5 {
            recent.pop_front();
        }
        Outcome::Appended(offset)
    }
}

impl Model {
    fn get_or_create_log(&mut self, log_name: &str) -> &mut ModelLog {
        self.logs.entry(log_name.into()).or_insert_with(|| {
            self.next_id += 1;
            ModelLog { id: self.next_id - 1, ..ModelLog::default() }
        })
    }

    /// Removes a compacted prefix that is no longer attached to a log.
    fn delete_prefix(&mut self, prefix: Option<(String, Offset)>) {
        if let Some((prefix_name, _)) = prefix {
            self.logs.remove(&prefix_name);
        }
    }

    fn compact(&mut self, log_name: &str, id: u64, prefix: &str, end: Offset) -> Outcome {
        let payloads = self.logs.get(prefix).filter(|prefix_log| prefix_log.next_offset == end);
        let payloads = payloads.map(|prefix_log| prefix_log.payloads.clone());
        let log = self.logs.get_mut(log_name).filter(|log| log.id == id);
        let (Some(log), Some(payloads)) = (log, payloads) else { return Outcome::NotFound };
        let uncompacted_start = log.prefix.as_ref().map_or(log.start_offset, |(_, end)| *end);
        if end <= log.start_offset || end < uncompacted_start || end > log.next_offset {
            return Outcome::NotFound;
        }
        log.payloads.retain(|(offset, count, _)| offset + u64::from(*count) > end);
        log.payloads.splice(0..0, payloads);
        let start = log.start_offset;
        let old = log.prefix.replace((prefix.into(), end));
        self.delete_prefix(old.filter(|(old, _)| old != prefix));
        self.logs.get_mut(prefix).unwrap().start_offset = start;
        Outcome::Done
    }

    pub(super) fn version(&self, register: &str) -> u64 {
        self.registers.get(register).map_or(0, |register| register.0)
    }

    fn set_register(&mut self, name: &str, value: Option<&[u8]>) -> Outcome {
        self.last_version += 1;
        match value {
            Some(value) => {
                _ = self.registers.insert(name.into(), (self.last_version, value.into()));
            }
            None => _ = self.registers.remove(name),
        }
        Outcome::RegisterSet(self.last_version)
    }

    fn is_unknown_partition(&self, log: &str) -> bool {
        partition_of_log(log).is_some_and(|(id, partition)| {
            !self.topics.values().any(|topic| topic.id == id && partition < topic.partitions)
        })
    }

    fn put_topic(&mut self, register: &str, topic: ModelTopic, limit: u32) -> Outcome {
        let old_partitions = self.topics.get(register).map_or(0, |old| old.partitions);
        let conflicts =
            |(name, old): (&String, &ModelTopic)| (name == register) != (old.id == topic.id);
        if self.topics.iter().any(conflicts) || topic.partitions < old_partitions {
            return Outcome::NotFound;
        }
        let total: u32 = self.topics.values().map(|topic| topic.partitions).sum();
        if topic.partitions > old_partitions && total - old_partitions + topic.partitions > limit {
            return Outcome::TooManyPartitions;
        }
        let value = [&topic.id.to_le_bytes()[..], &topic.partitions.to_le_bytes(), &topic.metadata]
            .concat();
        self.topics.insert(register.into(), topic);
        self.set_register(register, Some(&value))
    }

    fn delete_topic(&mut self, register: &str) -> Outcome {
        let Some(topic) = self.topics.remove(register) else { return Outcome::NotFound };
        let is_retained = |log: &str| partition_of_log(log).is_none_or(|(id, _)| id != topic.id);
        self.registers.remove(register);
        self.logs.retain(|log, _| is_retained(log));
        self.committed_offsets.retain(|(_, log), _| is_retained(log));
        Outcome::Done
    }

    pub(super) fn unattached_prefixes(&self) -> impl Iterator<Item = &str> {
        self.logs
            .keys()
            .map(String::as_str)
            .filter(|name| name.contains(COMPACTED_PREFIX) && !self.is_attached_prefix(name))
    }

    pub(crate) fn apply(&mut self, command: &Command<'_>) -> Outcome {
        match *command {
            Command::Append(Append { log, .. }) | Command::CommitOffset { log, .. }
                if self.is_unknown_partition(log) =>
            {
                Outcome::UnknownPartition
            }
            Command::Append(Append { log, payload, count, producer, .. }) => {
                let log = self.get_or_create_log(log);
                match producer {
                    Some(producer) => {
                        log.produce(producer.id, producer.epoch, producer.first_sequence, count)
                    }
                    None => Outcome::Appended(log.append(payload, count)),
                }
            }
            Command::CommitOffset { group, log, offset, metadata, mode } => {
                let key = (group.to_owned(), log.to_owned());
                let last = self.logs.get(log).and_then(|log| log.next_offset.checked_sub(1));
                match (mode, last) {
                    (OffsetCommitMode::Overwrite, _) => {
                        _ = self.committed_offsets.insert(key, (offset, metadata.to_vec()));
                    }
                    (OffsetCommitMode::Advance, Some(last)) => {
                        let advanced = (offset.min(last), metadata.to_vec());
                        let old =
                            self.committed_offsets.entry(key).or_insert_with(|| advanced.clone());
                        if advanced.0 > old.0 {
                            *old = advanced;
                        }
                    }
                    (OffsetCommitMode::Advance, None) => {}
                }
                Outcome::Done
            }
            Command::DeleteOffset { group: "", log: "\0" } => Outcome::NotFound,
            Command::DeleteOffset { group, log } => {
                let removed = self.committed_offsets.remove(&(group.to_owned(), log.to_owned()));
                removed.map_or(Outcome::NotFound, |_| Outcome::Done)
            }
            Command::SetRegister { name, value } => self.set_register(name, value),
            Command::PutTopic { register, id, partitions, max_total_partitions, metadata } => {
                let topic = ModelTopic { id, partitions, metadata: metadata.into() };
                self.put_topic(register, topic, max_total_partitions)
            }
            Command::DeleteTopic { register } => self.delete_topic(register),
            Command::DeleteLog { log } if self.is_attached_prefix(log) => Outcome::NotFound,
            Command::DeleteLog { log } => {
                let Some(deleted) = self.logs.remove(log) else { return Outcome::NotFound };
                self.delete_prefix(deleted.prefix);
                Outcome::Done
            }
            Command::Truncate { log, before } => match self.logs.get_mut(log) {
                Some(log) => {
                    log.start_offset = before.clamp(log.start_offset, log.next_offset);
                    let start = log.start_offset;
                    let prefix = log.prefix.clone();
                    match prefix {
                        Some((prefix_name, end)) if start < end => {
                            self.logs.get_mut(&prefix_name).unwrap().start_offset = start;
                        }
                        obsolete => {
                            log.prefix = None;
                            self.delete_prefix(obsolete);
                        }
                    }
                    Outcome::Truncated(start)
                }
                None => Outcome::NotFound,
            },
            Command::Compact { log, id, prefix, end, .. } => self.compact(log, id, prefix, end),
            _ => unreachable!("command is not supported by the model"),
        }
    }

    /// Returns whether `log_name` is a compacted prefix that is attached to a log.
    fn is_attached_prefix(&self, log_name: &str) -> bool {
        self.logs
            .values()
            .any(|log| log.prefix.as_ref().is_some_and(|(prefix_name, _)| prefix_name == log_name))
    }

    pub(super) fn read(&self, log: &str, from: Offset) -> Vec<common::ReadPayload> {
        let Some(log) = self.logs.get(log) else { return Vec::new() };
        let from = from.max(log.start_offset);
        let is_live = |payload: &&common::ReadPayload| payload.0 + u64::from(payload.1) > from;
        log.payloads.iter().filter(is_live).cloned().collect()
    }

    pub(crate) fn observe(&self) -> ObservedState {
        let observe_log = |(log_name, log): (&String, &ModelLog)| {
            (log_name.clone(), (log.start_offset, log.next_offset, self.read(log_name, 0)))
        };
        let register =
            |(name, register): (&String, &(u64, Vec<u8>))| (name.clone(), register.1.clone());
        ObservedState {
            logs: self.logs.iter().map(observe_log).collect(),
            committed_offsets: self.committed_offsets.clone(),
            registers: self.registers.iter().map(register).collect(),
            ..ObservedState::default()
        }
    }
}
