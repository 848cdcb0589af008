//! Retention: deletes old records and expired committed offsets. The search for the oldest retained
//! record may block on storage, so it runs on another thread than the broker's.

use std::collections::HashMap;
use std::mem;
use std::time::Duration;

use futures_util::future::join_all;
use straum_engine::{Command, FoundRecord, Offset, Search, SearchTarget, WriteBatch};
use tokio::time::{MissedTickBehavior, interval};

use crate::broker::coordination::expire_offsets;
use crate::broker::handle::{BrokerError, BrokerHandle, run_blocking};
use crate::broker::{Broker, WriteError};
use crate::cleaner::partitions::Partition;

/// The interval between ticks. Each also wakes an idle engine for its segment maintenance.
const TICK: Duration = Duration::from_secs(10);

/// The ticks between retention checks: 5 minutes, as in Kafka (`log.retention.check.interval.ms`).
const RECORDS_TICKS: u64 = 30;

/// The ticks between offset expirations: 10 minutes, as in Kafka.
const OFFSETS_TICKS: u64 = 60;

/// The maximum number of logs searched at once: a search may hold a copy of a log's newest records.
const LOGS_AT_ONCE: usize = 100;

/// Deletes old records and expired offsets until the broker ends.
pub async fn enforce(broker: BrokerHandle) {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut retention = Retention::default();
    for tick in 0_u64.. {
        ticks.tick().await;
        if tick.is_multiple_of(RECORDS_TICKS) && retention.enforce(&broker).await.is_err() {
            return;
        }
        if tick > 0 && tick.is_multiple_of(OFFSETS_TICKS) {
            broker.coordinate(expire_offsets).await.ok();
        }
        if broker.read_local(|_| ()).await.is_err() {
            return;
        }
    }
}

/// The retention of records, with what the previous check found.
#[derive(Debug, Default)]
pub struct Retention {
    checked: HashMap<Partition, Checked>,
}

/// The findings of a check in a partition.
#[derive(Clone, Copy, Debug, Default)]
struct Checked {
    /// The high watermark. Later records survive the next check however old they are, so that
    /// consumers get a chance to read them.
    end: Offset,
    /// The first record that was young enough. No search is needed until it expires.
    oldest: Option<FoundRecord>,
}

impl Retention {
    /// Deletes the records that exceed the retention time or size, and that existed at the previous
    /// check. In a cluster, one broker does this for all.
    ///
    /// # Errors
    /// [`BrokerError::ShuttingDown`].
    pub async fn enforce(&mut self, broker: &BrokerHandle) -> Result<(), BrokerError> {
        let previous = mem::take(&mut self.checked);
        for chunk in broker.read_local(partitions).await?.chunks(LOGS_AT_ONCE) {
            let chunk = chunk.iter().map(|it| (*it, previous.get(it).copied().unwrap_or_default()));
            let chunk: Vec<_> = chunk.collect();
            let plan = move |broker: &Broker| {
                chunk
                    .into_iter()
                    .filter_map(|it| Check::plan(broker, it.0, it.1))
                    .collect::<Vec<_>>()
            };
            let checks = broker.read_local(plan).await?;
            let results = run_blocking(|| checks.into_iter().map(Check::run).collect::<Vec<_>>());
            let mut truncations = Vec::new();
            for (partition, checked, truncation) in results.await? {
                self.checked.insert(partition, checked);
                truncations.extend(truncation.map(|batch| broker.propose(batch)));
            }
            // After any failure, the next check computes the truncation again.
            for result in join_all(truncations).await {
                if let Err(WriteError::Rejected(error)) = result {
                    tracing::warn!(%error, "retention failed to truncate a partition");
                }
            }
        }
        Ok(())
    }
}

/// The partitions for which this broker enforces retention.
fn partitions(broker: &Broker) -> Vec<Partition> {
    if !broker.runs_maintenance() {
        return Vec::new();
    }
    broker.image().topics_from("").flat_map(Partition::all).collect()
}

/// The retention check of one partition.
#[derive(Debug)]
struct Check {
    partition: Partition,
    log: Box<str>,
    /// An empty batch that requires the configs from which the searches were planned.
    truncation: WriteBatch,
    checked: Checked,
    /// The searches for the first retained record, by time and by size.
    searches: [Option<Search>; 2],
    start_offset: Offset,
    /// The high watermark at the previous check.
    previous_end: Offset,
}

impl Check {
    fn plan(broker: &Broker, partition: Partition, previous: Checked) -> Option<Self> {
        let (topic, log) = partition.log(broker)?;
        let bounds = broker.engine().bounds(log)?;
        let now_ms = broker.now().time_ms.min(broker.clock_ms());
        let by_time = topic.configs.retention_ms().map(|max_ms| now_ms.saturating_sub(max_ms));
        let by_time = by_time.filter(|from_ms| {
            let is_young =
                |it: FoundRecord| it.offset == bounds.start_offset && it.time_ms >= *from_ms;
            !previous.oldest.is_some_and(is_young)
        });
        let by_size = topic.configs.retention_bytes().filter(|max| bounds.size_bytes > *max);
        let targets = [by_time.map(SearchTarget::Time), by_size.map(SearchTarget::LastBytes)];
        let has_candidates = previous.end > bounds.start_offset;
        Some(Self {
            partition,
            log: log.into(),
            truncation: broker.image().if_topic_unchanged(&topic.name),
            checked: Checked { end: bounds.high_watermark, ..previous },
            searches: targets.map(|it| broker.engine().search(log, it.filter(|_| has_candidates)?)),
            start_offset: bounds.start_offset,
            previous_end: previous.end,
        })
    }

    /// Searches for the first retained record. Returns the truncation, if there is anything before
    /// it.
    fn run(self) -> (Partition, Checked, Option<WriteBatch>) {
        let Self { partition, log, mut truncation, mut checked, previous_end, .. } = self;
        let [by_time, by_size] = self.searches.map(|search| {
            let warn = |error: &_| tracing::warn!(?partition, %error, "retention search failed");
            search?.find().inspect_err(warn).ok()
        });
        checked.oldest = by_time.unwrap_or(checked.oldest);
        // If no record is found, none of those from the previous check is retained.
        let offset =
            |it: Option<FoundRecord>| it.map_or(previous_end, |it| it.offset.min(previous_end));
        let before = [by_time, by_size].into_iter().flatten().map(offset).max();
        let truncation = before.filter(|before| *before > self.start_offset).map(|before| {
            truncation.push(&Command::Cut { log: &log, before });
            truncation
        });
        (partition, checked, truncation)
    }
}

#[cfg(test)]
mod tests {
    use straum_engine::{Append, Now};

    use super::*;
    use crate::groups::offsets::OffsetCommit;
    use crate::metadata::registers::{CONFIGS, set};
    use crate::metadata::topics;

    const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

    /// The time after so many days, with a wall clock that is some more days ahead.
    fn day(days: u64, ahead: u64) -> Now {
        Now { time_ms: (100 + days + ahead) * DAY_MS, elapsed_ms: days * DAY_MS }
    }

    /// A broker with the default retention of a week, and one record that is so many days old.
    fn broker(age: u64) -> Broker {
        let mut broker = Broker::in_memory(day(0, 0));
        let (log, time_ms) = (broker.create_topic("t"), Some(day(0, 0).time_ms - age * DAY_MS));
        broker.write(&Command::Append(Append { time_ms, ..Append::record(&log, b"v") }).into());
        broker
    }

    fn log(broker: &Broker) -> &str {
        &broker.image().topic("t").unwrap().logs[0]
    }

    /// Checks the partition. Returns the number of searches, and the truncation.
    fn plan(broker: &Broker, checked: &mut Checked) -> (usize, WriteBatch) {
        let check = Check::plan(broker, partitions(broker)[0], *checked).unwrap();
        let searches = check.searches.iter().flatten().count();
        let (_, next, truncation) = check.run();
        *checked = next;
        (searches, truncation.unwrap_or_default())
    }

    fn enforce(broker: &mut Broker, checked: &mut Checked) -> usize {
        let (searches, truncation) = plan(broker, checked);
        broker.write(&truncation);
        searches
    }

    fn is_empty(broker: &Broker) -> bool {
        broker.engine().bounds(log(broker)).unwrap().start_offset == 1
    }

    #[test]
    fn new_records_survive_one_check_however_old_they_are() {
        let (mut broker, mut checked) = (broker(30), Checked::default());
        enforce(&mut broker, &mut checked);
        assert!(!is_empty(&broker));
        enforce(&mut broker, &mut checked);
        assert!(is_empty(&broker));
    }

    #[test]
    fn a_truncation_computed_before_retention_was_disabled_has_no_effect() {
        for is_topic_config in [true, false] {
            let (mut broker, mut checked) = (broker(30), Checked::default());
            enforce(&mut broker, &mut checked);
            let (_, truncation) = plan(&broker, &mut checked);
            assert!(!truncation.is_empty());
            let mut disable = WriteBatch::default();
            if is_topic_config {
                let mut topic = broker.image().topic("t").unwrap().clone();
                topic.configs.set("retention.ms", Some("-1")).unwrap();
                topics::put(&mut disable, "t", topic.id, 1, &topic.configs);
            } else {
                disable.push(&set(CONFIGS, br#"{"log.retention.ms":"-1"}"#));
            }
            broker.write(&disable);
            broker.write(&truncation);
            assert!(!is_empty(&broker));
        }
    }

    #[test]
    fn a_clock_jump_expires_nothing() {
        let (mut broker, mut checked) = (broker(0), Checked::default());
        let commit = OffsetCommit::new(log(&broker), 1, -1, None).unwrap().command("g").into();
        broker.write(&commit);
        let mut is_retained_at = |now| {
            broker.advance_to(now);
            enforce(&mut broker, &mut checked);
            broker.coordinate(expire_offsets);
            [!is_empty(&broker), broker.engine().commits("g").count() == 1]
        };
        for now in [day(1, 40), day(2, 0), day(3, 3), day(4, 40)] {
            assert_eq!(is_retained_at(now), [true; 2], "{now:?}");
        }
        assert_eq!(is_retained_at(day(8, 40)), [false; 2]);
    }

    /// On object storage, each search costs money.
    #[test]
    fn a_partition_is_searched_once_and_then_when_its_oldest_record_expires() {
        let (mut broker, mut checked) = (broker(0), Checked::default());
        let searches = (0..9).map(|days| {
            broker.advance_to(day(days, 0));
            enforce(&mut broker, &mut checked)
        });
        assert_eq!(searches.collect::<Vec<_>>(), [0, 1, 0, 0, 0, 0, 0, 0, 1]);
        assert!(is_empty(&broker));
    }
}
