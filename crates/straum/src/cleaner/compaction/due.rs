//! Selects the partitions and the offset ranges to compact.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;

use straum_engine::{Offset, Search, SearchTarget};

use super::Seen;
use crate::broker::Broker;
use crate::cleaner::compaction::note::Note;
use crate::cleaner::partitions::Partition;
use crate::metadata::configs::CompactionConfigs;
use crate::metadata::topics::Topic;

/// Fewer dirty bytes than this wait for `segment.ms`: in Kafka, they would be in the active
/// segment.
const MIN_NEW_BYTES: u64 = 1024 * 1024;

/// A partition that is due for compaction.
#[derive(Debug)]
pub(super) struct Due {
    pub(super) partition: Partition,
    /// The topic and the partition, for log lines.
    pub(super) name: String,
    pub(super) log: Box<str>,
    pub(super) configs: CompactionConfigs,
    pub(super) now_ms: u64,
    pub(super) seen: Seen,
    /// The log name of its compacted prefix.
    pub(super) copies: Option<Box<str>>,
    /// The end of that prefix; 0 if there is none.
    pub(super) copies_end: Offset,
    pub(super) note: Note,
    pub(super) is_shared: bool,
    /// The data directory; empty if there is none.
    pub(super) data_dir: PathBuf,
    /// The last stable offset, which bounds compaction.
    last_stable: Offset,
    /// The first offset after the compacted prefix.
    own_start: Offset,
    size_bytes: u64,
    copies_bytes: u64,
    /// The search for the first record that is too young.
    young: Option<Search>,
}

/// The partitions that this broker should compact, highest dirty ratio first.
pub(super) fn due(broker: &Broker, all_seen: &mut HashMap<Partition, Seen>) -> Vec<Partition> {
    let mut all = Vec::new();
    for topic in broker.image().topics_from("") {
        let Some(configs) = topic.configs.compaction() else { continue };
        for partition in Partition::all(topic) {
            let seen = all_seen.entry(partition);
            let seen = seen.or_insert(Seen { since_ms: broker.now().time_ms, ..Seen::default() });
            let due = Due::new(broker, topic, configs, partition, *seen);
            let share = due.and_then(|due| due.new_share(due.last_stable));
            all.extend(share.map(|share| (share, partition)));
        }
    }
    all.sort_unstable_by(|(one, _), (other, _)| other.total_cmp(one));
    all.into_iter().map(|(_, partition)| partition).collect()
}

/// The approximate dirty bytes of a partition; `None` if this broker does not compact it.
pub fn dirty_bytes(broker: &Broker, topic: &Topic, number: u32) -> Option<u64> {
    let partition = Partition { topic: topic.id, number };
    let due = Due::new(broker, topic, topic.configs.compaction()?, partition, Seen::default())?;
    Some(due.new_bytes(due.last_stable))
}

impl Due {
    /// The partition, if it is still due.
    pub(super) fn of(broker: &Broker, partition: Partition, seen: Seen) -> Option<Self> {
        let (topic, log) = partition.log(broker)?;
        let configs = topic.configs.compaction()?;
        let mut due = Self::new(broker, topic, configs, partition, seen)?;
        due.new_share(due.last_stable)?;
        if configs.min_lag_ms > 0 {
            let young_ms = (due.now_ms + 1).saturating_sub(configs.min_lag_ms);
            let young = broker.engine().search(log, SearchTarget::Time(young_ms));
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
        broker.image().broker_configs().compaction_rate()?;
        let now_ms = broker.now().time_ms;
        if now_ms < seen.not_before_ms || !broker.leads(topic, partition.number.cast_signed()) {
            return None;
        }
        let log = topic.logs.get(partition.number as usize)?;
        let bounds = broker.engine().bounds(log)?;
        let copies = broker.engine().copies(log);
        let copies_end = copies.map_or(0, |copies| copies.end);
        Some(Self {
            partition,
            name: format!("{}-{}", topic.name, partition.number),
            log: log.clone(),
            configs,
            now_ms,
            seen,
            copies: copies.map(|copies| copies.key.into()),
            copies_end,
            note: copies.map_or_else(Note::default, |copies| Note::of_bytes(copies.note)),
            is_shared: broker.membership().is_some(),
            data_dir: broker.data_dir().into(),
            last_stable: bounds.last_stable,
            own_start: copies_end.max(bounds.start_offset),
            size_bytes: bounds.size_bytes,
            copies_bytes: copies.map_or(0, |copies| copies.size_bytes),
            young: None,
        })
    }

    /// The end of the range that earlier passes scanned.
    fn seen_to(&self) -> Offset {
        self.own_start.max(self.note.end).max(self.seen.end)
    }

    /// An estimate of the dirty bytes before `end`.
    fn new_bytes(&self, end: Offset) -> u64 {
        let new = u128::from(end.saturating_sub(self.seen_to()));
        let all = u128::from(self.last_stable.saturating_sub(self.own_start)).max(1);
        let bytes = u128::from(self.size_bytes.saturating_sub(self.copies_bytes));
        u64::try_from(bytes * new / all).unwrap_or(u64::MAX)
    }

    /// The dirty ratio before `end`, from 0 to 1; `None` if it is too low for a pass.
    #[expect(clippy::cast_precision_loss, reason = "it is a share")]
    pub(super) fn new_share(&self, end: Offset) -> Option<f64> {
        if end <= self.seen_to() {
            return None;
        }
        let new_bytes = self.new_bytes(end);
        let share = new_bytes as f64 / self.size_bytes.max(1) as f64;
        // A timestamp in the future came from a wrong clock.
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

    /// Finds the end of the range to compact: the first record that is too young, or the log's end.
    pub(super) fn find_end(&mut self) -> io::Result<Offset> {
        let found = self.young.take().map(Search::find).transpose().map_err(io::Error::other)?;
        let end = found.flatten().map_or(self.last_stable, |young| young.offset);
        Ok(end.min(self.last_stable))
    }

    /// The offset below which tombstones are deleted.
    pub(super) fn deletes_before(&self) -> Offset {
        self.note.deletes_before(self.now_ms, self.configs.delete_retention_ms)
    }
}
