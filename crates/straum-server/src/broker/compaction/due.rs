//! Which partitions are to be compacted, and from where to where.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;

use straum::{Offset, Search, SearchTarget};

use super::Seen;
use crate::broker::Broker;
use crate::broker::partitions::Partition;
use crate::compaction::note::Note;
use crate::metadata::configs::CompactionConfigs;
use crate::metadata::nodes::COMPACTION;
use crate::metadata::topics::Topic;

/// Less than this, in bytes, waits for `segment.ms`: in Kafka, it would be in a segment that is not full.
const MIN_NEW_BYTES: u64 = 1024 * 1024;

/// A partition that is to be compacted.
#[derive(Debug)]
pub(super) struct Due {
    pub(super) partition: Partition,
    pub(super) log: Box<str>,
    pub(super) configs: CompactionConfigs,
    pub(super) now_ms: u64,
    pub(super) seen: Seen,
    /// The key of the copies that it has.
    pub(super) copies: Option<Box<str>>,
    /// Their end; 0 if there are none.
    pub(super) copies_end: Offset,
    pub(super) note: Note,
    pub(super) is_shared: bool,
    /// The folder of the journal; empty if it has none.
    pub(super) data_dir: PathBuf,
    /// The end of all that may be compacted: no transaction is open before it.
    last_stable: Offset,
    /// The first offset that is not in the copies.
    own_start: Offset,
    size_bytes: u64,
    copies_bytes: u64,
    /// The search for the first record that is too young.
    young: Option<Search>,
}

/// All partitions that are to be compacted by this broker, those with the largest share of new bytes first.
pub(super) fn due(broker: &Broker, all_seen: &mut HashMap<Partition, Seen>) -> Vec<Partition> {
    let mut all = Vec::new();
    for (_, topic) in broker.topics.from("") {
        let Some(configs) = topic.configs.compaction() else { continue };
        for partition in Partition::all(topic) {
            let seen = all_seen.entry(partition);
            let seen = seen.or_insert(Seen { since_ms: broker.now.time_ms, ..Seen::default() });
            let due = Due::new(broker, topic, configs, partition, *seen);
            let share = due.and_then(|due| due.new_share(due.last_stable));
            all.extend(share.map(|share| (share, partition)));
        }
    }
    all.sort_unstable_by(|(one, _), (other, _)| other.total_cmp(one));
    all.into_iter().map(|(_, partition)| partition).collect()
}

/// About how many bytes of a partition were never compacted; `None` if this broker does not compact it.
pub fn dirty_bytes(broker: &Broker, topic: &Topic, number: u32) -> Option<u64> {
    let partition = Partition { topic: topic.id, number };
    let due = Due::new(broker, topic, topic.configs.compaction()?, partition, Seen::default())?;
    Some(due.new_bytes(due.last_stable))
}

impl Due {
    /// The partition, if it is still to be compacted.
    pub(super) fn of(broker: &Broker, partition: Partition, seen: Seen) -> Option<Self> {
        let (topic, log) = partition.log(broker)?;
        let configs = topic.configs.compaction()?;
        let mut due = Self::new(broker, topic, configs, partition, seen)?;
        due.new_share(due.last_stable)?;
        if configs.min_lag_ms > 0 {
            let young_ms = (due.now_ms + 1).saturating_sub(configs.min_lag_ms);
            let young = broker.journal.search(log, SearchTarget::Time(young_ms));
            due.young = young.map(Search::behind_copies);
        }
        Some(due)
    }

    fn new(
        broker: &Broker,
        topic: &Topic,
        configs: CompactionConfigs,
        partition: Partition,
        seen: Seen,
    ) -> Option<Self> {
        broker.topics.broker_configs().compaction_rate()?;
        if broker.cluster.as_ref().is_some_and(|all| !all.all_know(COMPACTION, broker.now)) {
            return None;
        }
        let now_ms = broker.now.time_ms;
        if now_ms < seen.not_before_ms || !broker.leads(topic, partition.number.cast_signed()) {
            return None;
        }
        let log = topic.logs.get(partition.number as usize)?;
        let bounds = broker.journal.bounds(log)?;
        let copies = broker.journal.copies(log);
        let copies_end = copies.map_or(0, |copies| copies.end);
        Some(Self {
            partition,
            log: log.clone(),
            configs,
            now_ms,
            seen,
            copies: copies.map(|copies| copies.key.into()),
            copies_end,
            note: copies.map_or_else(Note::default, |copies| Note::of_bytes(copies.note)),
            is_shared: broker.journal.is_shared(),
            data_dir: broker.data_dir.clone(),
            last_stable: bounds.last_stable,
            own_start: copies_end.max(bounds.start_offset),
            size_bytes: bounds.size_bytes,
            copies_bytes: copies.map_or(0, |copies| copies.size_bytes),
            young: None,
        })
    }

    /// The offset up to which a pass has looked before.
    fn seen_to(&self) -> Offset {
        self.own_start.max(self.note.end).max(self.seen.end)
    }

    /// The number of bytes that came since the last pass and lie before `end`. It is an estimate.
    fn new_bytes(&self, end: Offset) -> u64 {
        let new = u128::from(end.saturating_sub(self.seen_to()));
        let all = u128::from(self.last_stable.saturating_sub(self.own_start)).max(1);
        let bytes = u128::from(self.size_bytes.saturating_sub(self.copies_bytes));
        u64::try_from(bytes * new / all).unwrap_or(u64::MAX)
    }

    /// The share of what is new before `end`, from 0 to 1; `None` if that is not enough for a pass.
    #[expect(clippy::cast_precision_loss, reason = "it is a share")]
    pub(super) fn new_share(&self, end: Offset) -> Option<f64> {
        if end <= self.seen_to() {
            return None;
        }
        let new_bytes = self.new_bytes(end);
        let share = new_bytes as f64 / self.size_bytes.max(1) as f64;
        // A pass in the future ran by a clock that was wrong.
        let noted_ms = Some(self.note.time_ms).filter(|at_ms| *at_ms <= self.now_ms);
        let last_ms = noted_ms.unwrap_or(0).max(self.seen.time_ms);
        let waits_until_ms =
            last_ms.max(self.seen.since_ms).saturating_add(self.configs.segment_ms);
        let is_much = share > self.configs.min_dirty_ratio
            && (new_bytes >= MIN_NEW_BYTES || self.now_ms >= waits_until_ms);
        let is_late = self.configs.max_lag_ms < i64::MAX.cast_unsigned()
            && last_ms.saturating_add(self.configs.max_lag_ms) <= self.now_ms;
        (is_much || is_late).then_some(share)
    }

    /// Finds the end of what is compacted: the first record that is too young, or the end of the log.
    pub(super) fn find_end(&mut self) -> io::Result<Offset> {
        let found = self.young.take().map(Search::find).transpose().map_err(io::Error::other)?;
        let end = found.flatten().map_or(self.last_stable, |young| young.offset);
        Ok(end.min(self.last_stable))
    }

    /// The offset before which records without a value go.
    pub(super) fn deletes_before(&self) -> Offset {
        self.note.deletes_before(self.now_ms, self.configs.delete_retention_ms)
    }
}
