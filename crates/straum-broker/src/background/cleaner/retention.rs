//! Retention: deletes old records and expired committed offsets. The search for the oldest retained
//! record may block on storage, so it runs off the broker thread.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use straum_engine::{
    AbortedIndexTrim, Command, Offset, PayloadMatch, SearchError, SearchPlan, SearchTarget,
    WriteBatch,
};
use tokio::time::{MissedTickBehavior, interval};
use uuid::Uuid;

use crate::background::cleaner::partitions::TopicIdPartition;
use crate::broker::handle::{BrokerError, BrokerHandle, run_blocking};
use crate::broker::health::StorageHealth;
use crate::broker::offset_expiry::ExpirySweep;
use crate::broker::{Broker, WriteError};
use crate::metadata::image::MetadataImage;

/// The interval between ticks. Each also wakes an idle engine for its segment maintenance. While
/// the disk is full, each checks retention.
const TICK: Duration = Duration::from_secs(10);

/// The ticks between retention checks: 5 minutes, as in Kafka (`log.retention.check.interval.ms`).
const RETENTION_CHECK_TICKS: u64 = 30;

/// The ticks between offset expirations: 10 minutes, as in Kafka.
const OFFSET_EXPIRY_TICKS: u64 = 60;

/// The maximum number of logs searched at once: a search may hold a copy of a log's newest records.
const MAX_CONCURRENT_SEARCHES: usize = 100;

/// Deletes old records and expired offsets until the broker stops.
pub(crate) async fn run_retention(broker: BrokerHandle) {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut retention = RetentionEnforcer::default();
    for tick in 0_u64.. {
        ticks.tick().await;
        let is_full = broker.read_local(|broker| broker.engine().disk_full_reason().is_some());
        let Ok(is_full) = is_full.await else { return };
        let is_due = is_full || tick.is_multiple_of(RETENTION_CHECK_TICKS);
        if is_due && retention.enforce(&broker).await.is_err() {
            return;
        }

        let is_memory_scarce = |broker: &Broker| broker.coordinator().groups().memory().is_scarce();
        if tick > 0 && tick.is_multiple_of(OFFSET_EXPIRY_TICKS) {
            ExpirySweep::default().run(&broker).await;
        } else if broker.read_local(is_memory_scarce).await == Ok(true) {
            ExpirySweep::EmptyGroups(None).run(&broker).await;
        }
    }
}

/// Enforces record retention, and remembers the results of the previous check.
#[derive(Debug, Default)]
pub struct RetentionEnforcer {
    /// By topic id and partition number.
    previous_checks: HashMap<Uuid, Vec<RetentionCheckResult>>,
}

/// The result of a partition's retention check.
#[derive(Clone, Copy, Debug, Default)]
struct RetentionCheckResult {
    /// The high watermark. Later records survive the next check however old they are, so that
    /// consumers get a chance to read them.
    high_watermark: Offset,
    /// The oldest record within the retention time. No search is needed until it expires.
    oldest: Option<PayloadMatch>,
    /// The last search by size that found nothing to delete.
    size_check: SizeCheck,
    /// The aborted-transaction index is known to have no entry before this offset.
    aborts_trimmed_to: Offset,
}

/// A partition is within `retention_bytes` until more than `appended_bytes` have been appended to
/// it in total. Its reported size is only an estimate, and so cannot rule out a search.
#[derive(Clone, Copy, Debug, Default)]
struct SizeCheck {
    appended_bytes: u64,
    retention_bytes: u64,
    /// A compacted prefix counts as appended only until it is replaced, so the total can also fall.
    has_prefix: bool,
}

impl SizeCheck {
    /// Returns whether a partition that has passed this check would pass `next`, too.
    fn implies(&self, next: &Self) -> bool {
        next.retention_bytes >= self.retention_bytes
            && (next.appended_bytes == self.appended_bytes
                || next.appended_bytes < self.appended_bytes && !self.has_prefix)
    }
}

impl RetentionEnforcer {
    /// Deletes the records that exceed the retention time or size and already existed at the
    /// previous check. In a cluster, one broker does this for all partitions. The others only
    /// note the high watermarks, so that they can take over at any time.
    ///
    /// # Errors
    /// Returns [`BrokerError::ShuttingDown`] if the broker has stopped.
    pub async fn enforce(&mut self, broker: &BrokerHandle) -> Result<(), BrokerError> {
        let partitions = self.track_partitions(&broker.image());
        for chunk in partitions.chunks(MAX_CONCURRENT_SEARCHES) {
            let with_previous = |&partition| Some((partition, *self.previous_check(partition)?));
            let chunk: Vec<_> = chunk.iter().filter_map(with_previous).collect();
            let checks = broker.read_local(move |broker| {
                let plan =
                    |(partition, previous)| RetentionCheck::plan(broker, partition, previous);
                chunk.into_iter().filter_map(plan).collect::<Vec<_>>()
            });
            let checks = checks.await?;
            let health = Arc::clone(broker.health());
            let results = run_blocking(move || {
                checks.into_iter().map(|check| check.run(&health)).collect::<Vec<_>>()
            });

            let mut truncations = Vec::new();
            for CompletedCheck { partition, result, truncation } in results.await? {
                if let Some(previous) = self.previous_check(partition) {
                    *previous = result;
                }
                truncations.extend(truncation.map(|batch| broker.propose(batch)));
            }
            // After any failure, the next check computes the truncation again.
            for result in join_all(truncations).await {
                if let Err(WriteError::Rejected(error)) = result {
                    tracing::warn!(
                        %error,
                        "cannot delete a partition's expired records; will retry"
                    );
                }
            }
        }
        Ok(())
    }

    /// Keeps one result for each partition of `image`, and returns those partitions.
    fn track_partitions(&mut self, image: &MetadataImage) -> Vec<TopicIdPartition> {
        self.previous_checks.retain(|id, _| image.topic_by_id(*id).is_some());
        for topic in image.topics_from("") {
            let results = self.previous_checks.entry(topic.id).or_default();
            results.reserve_exact(topic.logs.len().saturating_sub(results.len()));
            results.resize(topic.logs.len(), RetentionCheckResult::default());
        }
        all_partitions(image)
    }

    fn previous_check(&mut self, partition: TopicIdPartition) -> Option<&mut RetentionCheckResult> {
        self.previous_checks.get_mut(&partition.topic_id)?.get_mut(partition.number as usize)
    }
}

fn all_partitions(image: &MetadataImage) -> Vec<TopicIdPartition> {
    image.topics_from("").flat_map(TopicIdPartition::all_in_topic).collect()
}

/// The retention check of one partition.
#[derive(Debug)]
struct RetentionCheck {
    partition: TopicIdPartition,
    log: Box<str>,
    /// An empty write batch, conditional on the configs from which the searches were planned.
    truncation: WriteBatch,
    result: RetentionCheckResult,
    /// The search for the first record within the retention time.
    time_search: Option<SearchPlan>,
    /// The search for the first record within the retention size.
    size_search: Option<SearchPlan>,
    size_check: SizeCheck,
    /// Follows up on earlier truncations and compactions.
    aborted_index_trim: Option<AbortedIndexTrim>,
    start_offset: Offset,
    /// The high watermark at the previous check.
    previous_end: Offset,
}

/// A retention check whose searches have run.
struct CompletedCheck {
    partition: TopicIdPartition,
    result: RetentionCheckResult,
    /// The write that deletes records, or entries of the aborted-transaction index.
    truncation: Option<WriteBatch>,
}

impl RetentionCheck {
    fn plan(
        broker: &Broker,
        partition: TopicIdPartition,
        previous: RetentionCheckResult,
    ) -> Option<Self> {
        let (topic, log) = partition.resolve(broker)?;
        let bounds = broker.engine().bounds(log)?;

        let now_ms = broker.now().time_ms.min(broker.wall_clock_ms());
        let by_time = topic.configs.retention_ms().map(|max_ms| now_ms.saturating_sub(max_ms));
        let by_time = by_time.filter(|from_ms| {
            let is_young = |oldest: PayloadMatch| {
                oldest.offset == bounds.start_offset && oldest.time_ms >= *from_ms
            };
            !previous.oldest.is_some_and(is_young)
        });

        let retention_bytes = topic.configs.retention_bytes().unwrap_or(u64::MAX);
        let has_prefix = broker.engine().compacted_prefix(log).is_some();
        let size_check =
            SizeCheck { appended_bytes: bounds.appended_bytes, retention_bytes, has_prefix };
        let is_known_to_fit =
            bounds.appended_bytes <= retention_bytes || previous.size_check.implies(&size_check);
        let by_size = (!is_known_to_fit).then_some(retention_bytes);

        let engine = broker.engine();
        let has_candidates =
            broker.runs_maintenance() && previous.high_watermark > bounds.start_offset;
        let search =
            |target: Option<SearchTarget>| engine.search(log, target.filter(|_| has_candidates)?);
        let trim = || engine.trim_aborted_index(log, previous.aborts_trimmed_to);
        Some(Self {
            partition,
            log: log.into(),
            truncation: broker.image().require_topic_unchanged(&topic.name),
            result: RetentionCheckResult { high_watermark: bounds.high_watermark, ..previous },
            time_search: search(by_time.map(SearchTarget::Time)),
            size_search: search(by_size.map(SearchTarget::BytesFromEnd)),
            size_check,
            aborted_index_trim: broker.runs_maintenance().then(trim).flatten(),
            start_offset: bounds.start_offset,
            previous_end: previous.high_watermark,
        })
    }

    /// Searches for the first retained record. Returns a truncation if any records precede it. If a
    /// search fails, the records that it got past are still deleted.
    fn run(self, health: &StorageHealth) -> CompletedCheck {
        let Self { partition, log, mut truncation, mut result, previous_end, .. } = self;
        let by_time = self.time_search.map(SearchPlan::execute_with_progress);
        let by_size = self.size_search.map(SearchPlan::execute_with_progress);

        // What the searches have found saves repeating them at the next checks.
        if let Some(Ok(oldest)) = by_time {
            result.oldest = oldest;
        }
        if let Some(Ok(Some(first))) = by_size
            && first.offset <= self.start_offset
        {
            let mut passed = self.size_check;
            if !passed.has_prefix {
                let limit_bytes = first.bytes_before + passed.retention_bytes;
                passed.appended_bytes = passed.appended_bytes.max(limit_bytes);
            }
            result.size_check = passed;
        }

        let offset = |searched: Result<Option<PayloadMatch>, SearchError>| match searched {
            Ok(Some(first)) => first.offset.min(previous_end),
            // All records that existed at the previous check have expired.
            Ok(None) => previous_end,
            Err(SearchError { error, searched_to }) => {
                if !health.report_corruption(&error) {
                    tracing::warn!(?partition, %error, "failed to find the first record to retain");
                }
                searched_to.min(previous_end)
            }
        };
        let before = [by_time, by_size].into_iter().flatten().map(offset).max();
        if let Some(before) = before.filter(|before| *before > self.start_offset) {
            truncation.push(&Command::Truncate { log: &log, before });
        }

        if let Some(trim) = self.aborted_index_trim {
            let before = trim.before;
            match trim.execute() {
                Ok(Some(trimmed)) => truncation.extend(trimmed.commands()),
                Ok(None) => result.aborts_trimmed_to = before,
                Err(error) if health.report_corruption(&error) => {}
                Err(error) => {
                    tracing::warn!(
                        ?partition,
                        %error,
                        "failed to trim the aborted-transaction index"
                    );
                }
            }
        }
        let truncation = Some(truncation).filter(|batch| !batch.is_empty());
        CompletedCheck { partition, result, truncation }
    }
}

#[cfg(test)]
mod tests {
    use straum_engine::{Append, Now};

    use super::*;
    use crate::groups::offsets::OffsetCommit;
    use crate::metadata::registers::{BROKER_CONFIGS, set_register};
    use crate::metadata::topics;

    const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

    /// Returns the time after `days`, with a wall clock that is `ahead` days fast.
    fn time_after_days(days: u64, ahead: u64) -> Now {
        Now { time_ms: (100 + days + ahead) * DAY_MS, elapsed_ms: days * DAY_MS }
    }

    /// Creates a broker with the default retention of a week and one record that is `age` days old.
    fn broker_with_record(age: u64) -> Broker {
        let mut broker = Broker::in_memory(time_after_days(0, 0));
        let log = broker.create_topic("t");
        let time_ms = Some(time_after_days(0, 0).time_ms - age * DAY_MS);
        broker.write(&Command::Append(Append { time_ms, ..Append::new(&log, b"v") }).into());
        broker
    }

    fn log_name(broker: &Broker) -> &str {
        &broker.image().topic("t").unwrap().logs[0]
    }

    /// Checks the partition. Returns the number of searches, and the truncation.
    fn plan_retention_check(
        broker: &Broker,
        last_check: &mut RetentionCheckResult,
    ) -> (usize, WriteBatch) {
        let check =
            RetentionCheck::plan(broker, all_partitions(broker.image())[0], *last_check).unwrap();
        let searches = check.time_search.iter().chain(&check.size_search).count();
        let CompletedCheck { result: next, truncation, .. } = check.run(&StorageHealth::default());
        *last_check = next;
        (searches, truncation.unwrap_or_default())
    }

    fn enforce(broker: &mut Broker, last_check: &mut RetentionCheckResult) -> usize {
        let (searches, truncation) = plan_retention_check(broker, last_check);
        broker.write(&truncation);
        searches
    }

    fn is_log_empty(broker: &Broker) -> bool {
        broker.engine().bounds(log_name(broker)).unwrap().start_offset == 1
    }

    #[test]
    fn new_records_survive_one_check_regardless_of_timestamp() {
        let mut broker = broker_with_record(30);
        let mut last_check = RetentionCheckResult::default();
        enforce(&mut broker, &mut last_check);
        assert!(!is_log_empty(&broker));
        enforce(&mut broker, &mut last_check);
        assert!(is_log_empty(&broker));
    }

    #[test]
    fn stale_truncation_is_ignored_after_retention_is_disabled() {
        for is_topic_config in [true, false] {
            let mut broker = broker_with_record(30);
            let mut last_check = RetentionCheckResult::default();
            enforce(&mut broker, &mut last_check);
            let (_, truncation) = plan_retention_check(&broker, &mut last_check);
            assert!(!truncation.is_empty());
            let mut disable = WriteBatch::default();
            if is_topic_config {
                let mut topic = broker.image().topic("t").unwrap().clone();
                topic
                    .configs
                    .alter("retention.ms", crate::metadata::configs::ConfigChange::Set("-1"))
                    .unwrap();
                topics::push_upsert_command(
                    &mut disable,
                    "t",
                    topic.id,
                    1,
                    &topic.configs,
                    &topic.replicas,
                );
            } else {
                disable.push(&set_register(BROKER_CONFIGS, br#"{"log.retention.ms":"-1"}"#));
            }
            broker.write(&disable);
            broker.write(&truncation);
            assert!(!is_log_empty(&broker));
        }
    }

    #[test]
    fn clock_jump_expires_nothing() {
        let mut broker = broker_with_record(0);
        let mut last_check = RetentionCheckResult::default();
        let commit = OffsetCommit::new(log_name(&broker), 1, -1, None).commit_command("g").into();
        broker.write(&commit);
        let mut is_retained_at = |now| {
            broker.advance_to(now);
            enforce(&mut broker, &mut last_check);
            broker.expire_offsets();
            [!is_log_empty(&broker), broker.engine().committed_offsets("g").count() == 1]
        };
        for now in [
            time_after_days(1, 40),
            time_after_days(2, 0),
            time_after_days(3, 3),
            time_after_days(4, 40),
        ] {
            assert_eq!(is_retained_at(now), [true; 2], "{now:?}");
        }
        assert_eq!(is_retained_at(time_after_days(8, 40)), [false; 2]);
    }

    /// On object storage, each search is billed.
    #[test]
    fn partition_is_searched_again_only_when_oldest_record_expires() {
        let mut broker = broker_with_record(0);
        let mut last_check = RetentionCheckResult::default();
        let searches = (0..9).map(|days| {
            broker.advance_to(time_after_days(days, 0));
            enforce(&mut broker, &mut last_check)
        });
        assert_eq!(searches.collect::<Vec<_>>(), [0, 1, 0, 0, 0, 0, 0, 0, 1]);
        assert!(is_log_empty(&broker));
    }
}
