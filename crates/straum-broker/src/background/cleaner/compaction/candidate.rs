//! Selects the partitions and the offset ranges to compact.

use std::io;
use std::path::PathBuf;

use straum_engine::{Offset, SearchPlan, SearchTarget};

use super::CompactionHistory;
use crate::background::cleaner::compaction::checkpoint::CleanerCheckpoint;
use crate::background::cleaner::partitions::TopicIdPartition;
use crate::broker::Broker;
use crate::metadata::configs::CompactionConfigs;
use crate::metadata::topics::Topic;

/// Below this many dirty bytes, compaction waits for `segment.ms`: in Kafka, the records would
/// still be in the active segment.
const MIN_DIRTY_BYTES: u64 = 1024 * 1024;

/// A partition that is a candidate for compaction.
#[derive(Debug)]
pub(super) struct CompactionCandidate {
    pub(super) partition: TopicIdPartition,
    /// The topic name, for logging.
    pub(super) topic_name: String,
    pub(super) log: Box<str>,
    pub(super) configs: CompactionConfigs,
    pub(super) now_ms: u64,
    pub(super) history: CompactionHistory,
    /// The log name of the current compacted prefix.
    pub(super) prefix: Option<Box<str>>,
    /// The end offset of the current compacted prefix, or 0 before the first compaction.
    pub(super) prefix_end: Offset,
    pub(super) checkpoint: CleanerCheckpoint,
    pub(super) is_clustered: bool,
    /// The data directory; empty on a clustered broker.
    pub(super) data_dir: PathBuf,
    /// The last stable offset, which bounds compaction.
    last_stable: Offset,
    /// The first offset after the compacted prefix.
    uncompacted_start: Offset,
    size_bytes: u64,
    prefix_bytes: u64,
    /// The search for the first record that is younger than `min.compaction.lag.ms`.
    min_lag_search: Option<SearchPlan>,
}

/// A partition, and what the compactor remembers of it.
#[derive(Clone, Copy, Debug)]
pub(super) struct PartitionHistory {
    pub(super) partition: TopicIdPartition,
    pub(super) history: CompactionHistory,
}

/// A partition that this broker should compact.
#[derive(Clone, Copy, Debug)]
pub(super) struct DuePartition {
    pub(super) partition: TopicIdPartition,
    /// From 0 to 1. It is 0 if only tombstones are due.
    pub(super) dirty_ratio: f64,
}

/// Returns those of `partitions` that this broker should compact.
pub(super) fn find_due_partitions(
    broker: &Broker,
    partitions: &[PartitionHistory],
) -> Vec<DuePartition> {
    let topic_id = |entry: &PartitionHistory| entry.partition.topic_id;
    let mut due = Vec::new();
    for of_topic in partitions.chunk_by(|left, right| topic_id(left) == topic_id(right)) {
        let Some(topic) = broker.image().topic_by_id(topic_id(&of_topic[0])) else { continue };
        let Some(configs) = topic.configs.compaction() else { continue };
        due.extend(of_topic.iter().filter_map(|&PartitionHistory { partition, history }| {
            let candidate = CompactionCandidate::new(broker, topic, configs, partition, history)?;
            Some(DuePartition { partition, dirty_ratio: candidate.priority()? })
        }));
    }
    due
}

/// Returns the approximate dirty bytes of a partition, or `None` if this broker does not compact
/// it.
pub(crate) fn dirty_bytes(broker: &Broker, topic: &Topic, number: u32) -> Option<u64> {
    let partition = TopicIdPartition { topic_id: topic.id, number };
    let configs = topic.configs.compaction()?;
    let history = CompactionHistory::default();
    let candidate = CompactionCandidate::new(broker, topic, configs, partition, history)?;
    Some(candidate.dirty_bytes_before(candidate.last_stable))
}

impl CompactionCandidate {
    /// Returns the candidate for a partition, or `None` if it is no longer due for compaction.
    pub(super) fn new_if_due(
        broker: &Broker,
        partition: TopicIdPartition,
        history: CompactionHistory,
    ) -> Option<Self> {
        let (topic, log) = partition.resolve(broker)?;
        let configs = topic.configs.compaction()?;
        let mut candidate = Self::new(broker, topic, configs, partition, history)?;
        candidate.priority()?;
        if configs.min_lag_ms > 0 {
            let cutoff_ms = (candidate.now_ms + 1).saturating_sub(configs.min_lag_ms);
            let search = broker.engine().search(log, SearchTarget::Time(cutoff_ms));
            candidate.min_lag_search = search.map(SearchPlan::skip_compacted_prefix);
        }
        Some(candidate)
    }

    fn new(
        broker: &Broker,
        topic: &Topic,
        configs: CompactionConfigs,
        partition: TopicIdPartition,
        history: CompactionHistory,
    ) -> Option<Self> {
        let is_enabled = broker.image().broker_configs().compaction_rate_limit().is_some();
        let now_ms = broker.now().time_ms;
        if !is_enabled
            || now_ms < history.not_before_ms
            || !broker.is_partition_leader(topic, partition.number.cast_signed())
        {
            return None;
        }

        let log = topic.logs.get(partition.number as usize)?;
        let bounds = broker.engine().bounds(log)?;
        let prefix = broker.engine().compacted_prefix(log);
        let prefix_end = prefix.map_or(0, |prefix| prefix.end);
        Some(Self {
            partition,
            topic_name: topic.name.to_string(),
            log: log.clone(),
            configs,
            now_ms,
            history,
            prefix: prefix.map(|prefix| prefix.log_name.into()),
            prefix_end,
            checkpoint: prefix.map_or_else(CleanerCheckpoint::default, |prefix| {
                CleanerCheckpoint::from_bytes(prefix.checkpoint)
            }),
            is_clustered: broker.membership().is_some(),
            data_dir: broker.data_dir().into(),
            last_stable: bounds.last_stable_offset,
            uncompacted_start: prefix_end.max(bounds.start_offset),
            size_bytes: bounds.size_bytes,
            prefix_bytes: prefix.map_or(0, |prefix| prefix.size_bytes),
            min_lag_search: None,
        })
    }

    /// Returns the dirty ratio, 0 if only tombstones are due, or `None` if nothing is.
    fn priority(&self) -> Option<f64> {
        self.dirty_ratio_if_due(self.last_stable)
            .or_else(|| self.has_expired_tombstone().then_some(0.0))
    }

    /// Returns whether the compacted prefix may hold a tombstone that can be deleted.
    pub(super) fn has_expired_tombstone(&self) -> bool {
        self.checkpoint.first_tombstone.is_some_and(|offset| offset < self.tombstone_horizon())
    }

    /// Returns the end of the range that earlier passes scanned.
    fn first_dirty_offset(&self) -> Offset {
        self.uncompacted_start.max(self.checkpoint.end).max(self.history.end)
    }

    /// Estimates the dirty bytes before `end`.
    fn dirty_bytes_before(&self, end: Offset) -> u64 {
        let dirty_offsets = u128::from(end.saturating_sub(self.first_dirty_offset()));
        let total_offsets =
            u128::from(self.last_stable.saturating_sub(self.uncompacted_start)).max(1);
        let bytes = u128::from(self.size_bytes.saturating_sub(self.prefix_bytes));
        u64::try_from(bytes * dirty_offsets / total_offsets).unwrap_or(u64::MAX)
    }

    /// Returns the dirty ratio before `end`, from 0 to 1, or `None` if no pass is due.
    #[expect(clippy::cast_precision_loss, reason = "the ratio is approximate")]
    pub(super) fn dirty_ratio_if_due(&self, end: Offset) -> Option<f64> {
        if end <= self.first_dirty_offset() {
            return None;
        }
        let dirty_bytes = self.dirty_bytes_before(end);
        let ratio = dirty_bytes as f64 / self.size_bytes.max(1) as f64;
        // Ignore a timestamp in the future: it came from a wrong clock.
        let checkpoint_ms = Some(self.checkpoint.time_ms).filter(|at_ms| *at_ms <= self.now_ms);
        let last_ms = checkpoint_ms.unwrap_or(0).max(self.history.time_ms);
        let segment_deadline_ms =
            last_ms.max(self.history.first_seen_ms).saturating_add(self.configs.segment_ms);
        let is_dirty_enough = ratio > self.configs.min_dirty_ratio
            && (dirty_bytes >= MIN_DIRTY_BYTES || self.now_ms >= segment_deadline_ms);
        let exceeds_max_lag = self.configs.max_lag_ms < i64::MAX.cast_unsigned()
            && last_ms.saturating_add(self.configs.max_lag_ms) <= self.now_ms;
        (is_dirty_enough || exceeds_max_lag).then_some(ratio)
    }

    /// Finds the end of the range to compact: the first record that is too young, or the last
    /// stable offset.
    pub(super) fn find_end_offset(&mut self) -> io::Result<Offset> {
        let first_young = match self.min_lag_search.take() {
            Some(search) => search.execute().map_err(io::Error::other)?,
            None => None,
        };
        let end = first_young.map_or(self.last_stable, |young| young.offset);
        Ok(end.min(self.last_stable))
    }

    /// Returns the offset below which tombstones are deleted.
    pub(super) fn tombstone_horizon(&self) -> Offset {
        self.checkpoint.tombstone_horizon(self.now_ms, self.configs.delete_retention_ms)
    }
}
