//! The specification of the engine: what each command means, with no thought for speed or memory.

use std::collections::{BTreeMap, VecDeque};

use straum_engine::{
    Append, COPIES, Command, Offset, OffsetCommitMode, Outcome, split_partition_log,
};

use crate::common::{self, Shown};

/// All that commands have left.
#[derive(Debug, Default)]
pub(crate) struct Model {
    pub(crate) topics: BTreeMap<String, ModelTopic>,
    pub(super) logs: BTreeMap<String, ModelLog>,
    commits: BTreeMap<(String, String), (Offset, Vec<u8>)>,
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

/// The topic id and the partition of a log or of its copies.
fn partition(log: &str) -> Option<(u128, u32)> {
    split_partition_log(log.split(COPIES).next()?)
}

#[derive(Debug, Default)]
pub(super) struct ModelLog {
    pub(super) id: u64,
    /// The key of its copies, and the offset before which they are.
    copies: Option<(String, Offset)>,
    start: Offset,
    pub(super) next: Offset,
    records: Vec<(Offset, u32, Vec<u8>)>,
    producers: BTreeMap<u64, ModelProducer>,
}

/// An epoch, and the last records: first sequence, count and offset.
type ModelProducer = (u16, VecDeque<(u32, u32, Offset)>);

impl ModelLog {
    fn append(&mut self, record: &[u8], count: u32) -> Offset {
        let offset = self.next;
        self.records.push((offset, count, record.to_vec()));
        self.next += u64::from(count);
        offset
    }

    fn produce(&mut self, id: u64, epoch: u16, first: u32, count: u32) -> Outcome {
        if let Some((its_epoch, last)) = self.producers.get(&id) {
            if epoch < *its_epoch {
                return Outcome::Fenced;
            }
            if epoch > *its_epoch && first != 0 {
                return Outcome::OutOfOrder;
            }
            if epoch == *its_epoch {
                if let Some(same) = last.iter().find(|one| (one.0, one.1) == (first, count)) {
                    return Outcome::Duplicate(same.2);
                }
                let (before, its_count, _) = last.back().unwrap();
                if first != before + its_count {
                    return Outcome::OutOfOrder;
                }
            }
        }
        let offset = self.append(b"produced", count);
        let (its_epoch, last) = self.producers.entry(id).or_default();
        if *its_epoch != epoch {
            last.clear();
        }
        *its_epoch = epoch;
        last.push_back((first, count, offset));
        if last.len() > 5 {
            last.pop_front();
        }
        Outcome::Appended(offset)
    }
}

impl Model {
    fn log(&mut self, key: &str) -> &mut ModelLog {
        self.logs.entry(key.into()).or_insert_with(|| {
            self.next_id += 1;
            ModelLog { id: self.next_id - 1, ..ModelLog::default() }
        })
    }

    /// Removes copies that no log needs any more.
    fn drop_copies(&mut self, copies: Option<(String, Offset)>) {
        if let Some((key, _)) = copies {
            self.logs.remove(&key);
        }
    }

    fn compact(&mut self, key: &str, id: u64, copies: &str, end: Offset) -> Outcome {
        let records = self.logs.get(copies).filter(|copies| copies.next == end);
        let records = records.map(|copies| copies.records.clone());
        let log = self.logs.get_mut(key).filter(|log| log.id == id);
        let (Some(log), Some(records)) = (log, records) else { return Outcome::Absent };
        let own_start = log.copies.as_ref().map_or(log.start, |(_, end)| *end);
        if end <= log.start || end < own_start || end > log.next {
            return Outcome::Absent;
        }
        log.records.retain(|(offset, count, _)| offset + u64::from(*count) > end);
        log.records.splice(0..0, records);
        let (start, old) = (log.start, log.copies.replace((copies.into(), end)));
        self.drop_copies(old.filter(|(old, _)| old != copies));
        self.logs.get_mut(copies).unwrap().start = start;
        Outcome::Done
    }

    pub(super) fn version(&self, register: &str) -> u64 {
        self.registers.get(register).map_or(0, |register| register.0)
    }

    fn set(&mut self, name: &str, value: Option<&[u8]>) -> Outcome {
        self.last_version += 1;
        match value {
            Some(value) => {
                _ = self.registers.insert(name.into(), (self.last_version, value.into()));
            }
            None => _ = self.registers.remove(name),
        }
        Outcome::Set(self.last_version)
    }

    fn is_unknown_partition(&self, log: &str) -> bool {
        partition(log).is_some_and(|(id, partition)| {
            !self.topics.values().any(|topic| topic.id == id && partition < topic.partitions)
        })
    }

    fn put_topic(&mut self, register: &str, topic: ModelTopic, limit: u32) -> Outcome {
        let before = self.topics.get(register).map_or(0, |old| old.partitions);
        let clashes =
            |(name, old): (&String, &ModelTopic)| (name == register) != (old.id == topic.id);
        if self.topics.iter().any(clashes) || topic.partitions < before {
            return Outcome::Absent;
        }
        let total: u32 = self.topics.values().map(|topic| topic.partitions).sum();
        if topic.partitions > before && total - before + topic.partitions > limit {
            return Outcome::TooManyPartitions;
        }
        let value = [&topic.id.to_le_bytes()[..], &topic.partitions.to_le_bytes(), &topic.metadata]
            .concat();
        self.topics.insert(register.into(), topic);
        self.set(register, Some(&value))
    }

    fn delete_topic(&mut self, register: &str) -> Outcome {
        let Some(topic) = self.topics.remove(register) else { return Outcome::Absent };
        let stays = |log: &str| partition(log).is_none_or(|(id, _)| id != topic.id);
        self.registers.remove(register);
        self.logs.retain(|log, _| stays(log));
        self.commits.retain(|(_, log), _| stays(log));
        Outcome::Done
    }

    pub(super) fn unattached_copies(&self) -> impl Iterator<Item = &str> {
        self.logs.keys().map(String::as_str).filter(|key| key.contains(COPIES) && !self.needs(key))
    }

    pub(crate) fn apply(&mut self, command: &Command<'_>) -> Outcome {
        match *command {
            Command::Append(Append { log, .. }) | Command::Commit { log, .. }
                if self.is_unknown_partition(log) =>
            {
                Outcome::UnknownPartition
            }
            Command::Append(Append { log, record, count, producer, .. }) => {
                let log = self.log(log);
                match producer {
                    Some(one) => log.produce(one.id, one.epoch, one.first_sequence, count),
                    None => Outcome::Appended(log.append(record, count)),
                }
            }
            Command::Commit { group, log, offset, metadata, mode } => {
                let key = (group.to_owned(), log.to_owned());
                let last = self.logs.get(log).and_then(|log| log.next.checked_sub(1));
                match (mode, last) {
                    (OffsetCommitMode::Set, _) => {
                        _ = self.commits.insert(key, (offset, metadata.to_vec()));
                    }
                    (OffsetCommitMode::Raise, Some(last)) => {
                        let raised = (offset.min(last), metadata.to_vec());
                        let old = self.commits.entry(key).or_insert_with(|| raised.clone());
                        if raised.0 > old.0 {
                            *old = raised;
                        }
                    }
                    (OffsetCommitMode::Raise, None) => {}
                }
                Outcome::Done
            }
            Command::Uncommit { group, log } => {
                let gone = self.commits.remove(&(group.to_owned(), log.to_owned()));
                gone.map_or(Outcome::Absent, |_| Outcome::Done)
            }
            Command::Set { name, value } => self.set(name, value),
            Command::PutTopic { register, id, partitions, max_total_partitions, metadata } => {
                let topic = ModelTopic { id, partitions, metadata: metadata.into() };
                self.put_topic(register, topic, max_total_partitions)
            }
            Command::DeleteTopic { register } => self.delete_topic(register),
            Command::Drop { log } if self.needs(log) => Outcome::Absent,
            Command::Drop { log } => {
                let Some(dropped) = self.logs.remove(log) else { return Outcome::Absent };
                self.drop_copies(dropped.copies);
                Outcome::Done
            }
            Command::Cut { log, before } => match self.logs.get_mut(log) {
                Some(log) => {
                    log.start = before.clamp(log.start, log.next);
                    let (start, copies) = (log.start, log.copies.clone());
                    match copies {
                        Some((key, end)) if start < end => {
                            self.logs.get_mut(&key).unwrap().start = start;
                        }
                        over => {
                            log.copies = None;
                            self.drop_copies(over);
                        }
                    }
                    Outcome::Cut(start)
                }
                None => Outcome::Absent,
            },
            Command::Compact { log, id, copies, end, .. } => self.compact(log, id, copies, end),
            _ => unreachable!("there are no other commands"),
        }
    }

    /// Whether a key is that of copies which a log has.
    fn needs(&self, key: &str) -> bool {
        self.logs.values().any(|log| log.copies.as_ref().is_some_and(|(copies, _)| copies == key))
    }

    pub(super) fn read(&self, log: &str, from: Offset) -> Vec<common::Read> {
        let Some(log) = self.logs.get(log) else { return Vec::new() };
        let from = from.max(log.start);
        let left = |record: &&common::Read| record.0 + u64::from(record.1) > from;
        log.records.iter().filter(left).cloned().collect()
    }

    pub(crate) fn shown(&self) -> Shown {
        let shown = |(key, log): (&String, &ModelLog)| {
            (key.clone(), (log.start, log.next, self.read(key, 0)))
        };
        let register =
            |(name, register): (&String, &(u64, Vec<u8>))| (name.clone(), register.1.clone());
        Shown {
            logs: self.logs.iter().map(shown).collect(),
            commits: self.commits.clone(),
            registers: self.registers.iter().map(register).collect(),
            ..Shown::default()
        }
    }
}
