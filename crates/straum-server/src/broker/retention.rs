//! Retention: removes old records from partitions, and old committed offsets, as the configurations say. The search for
//! the oldest record that stays may wait for the disk, on its own thread; the broker's thread only cuts the log.

use std::collections::HashMap;
use std::mem;
use std::time::Duration;

use straum::{Command, FoundRecord, Search, SearchTarget};
use tokio::time::{MissedTickBehavior, interval};

use crate::broker::Broker;
use crate::broker::partitions::Partition;
use crate::broker::thread::{BrokerHandle, BrokerStopped, run_blocking};

/// The time between two syncs that let an idle journal go on with its upkeep.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The number of these syncs from one look at the records to the next: 5 minutes, as in Kafka.
const RECORDS_ROUNDS: u64 = 30;

/// The number of these syncs from one removal of old offsets to the next: 10 minutes, as in Kafka.
const OFFSETS_ROUNDS: u64 = 60;

/// The largest number of logs that are searched at once: a search may hold a copy of a log's last records.
const LOGS_AT_ONCE: usize = 100;

/// Removes old records, and old offsets of groups without members, until the broker ends.
pub async fn enforce(broker: BrokerHandle) {
    let mut ticks = interval(UPKEEP_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut retention = Retention::default();
    for round in 0_u64.. {
        ticks.tick().await;
        if round.is_multiple_of(RECORDS_ROUNDS) && retention.enforce(&broker).await.is_err() {
            return;
        }
        let expires = round > 0 && round.is_multiple_of(OFFSETS_ROUNDS);
        let upkeep = broker.change(move |broker| {
            if expires {
                broker.expire_offsets(broker.topics.broker_configs().offsets_retention_ms());
            }
        });
        // No answer may also mean that another broker has changed the same before: then a later round tries again.
        if upkeep.await.is_err() && broker.read(|_| ()).await.is_err() {
            return;
        }
    }
}

/// The retention of records, and all that it knows of partitions since its last look at them.
#[derive(Debug, Default)]
pub struct Retention {
    seen: HashMap<Partition, Seen>,
}

/// The findings of a look at a partition.
#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    /// The high watermark. Records from there on stay until the next look but one: somebody may want to read them,
    /// however old they are.
    end: u64,
    /// The first record that was young enough, if one was looked for. Until it is too old, no search is needed.
    oldest: Option<FoundRecord>,
}

impl Retention {
    /// Removes the records that are too old or too many, and were there at the last look already. Of the brokers that
    /// share a journal, only the coordinator does so.
    ///
    /// # Errors
    /// [`BrokerStopped`].
    pub async fn enforce(&mut self, broker: &BrokerHandle) -> Result<(), BrokerStopped> {
        let before = mem::take(&mut self.seen);
        let all = broker.read(|broker| partitions(broker)).await?;
        for some in all.chunks(LOGS_AT_ONCE) {
            let seen = |partition: &Partition| before.get(partition).copied().unwrap_or_default();
            let some: Vec<_> = some.iter().map(|one| (*one, seen(one))).collect();
            let looks = broker.read(move |broker| looks(broker, some)).await?;
            let found =
                run_blocking(|| looks.into_iter().map(Look::find).collect::<Vec<_>>()).await?;
            self.seen.extend(found.iter().map(|found| (found.partition, found.seen)));
            if found.iter().any(|found| found.cut_before.is_some()) {
                // If another broker has changed the same before, there is no answer, and the next look tries again.
                broker
                    .change(move |broker| found.iter().for_each(|one| cut(broker, one)))
                    .await
                    .ok();
            }
        }
        Ok(())
    }
}

/// The partitions of all topics, if it is for this broker to look at them.
fn partitions(broker: &Broker) -> Vec<Partition> {
    if !broker.does_upkeep() {
        return Vec::new();
    }
    broker.topics.from("").flat_map(|(_, topic)| Partition::all(topic)).collect()
}

/// A look at a partition, and the searches that it needs.
#[derive(Debug)]
struct Look {
    partition: Partition,
    seen: Seen,
    /// The searches for the first record that stays, by time and by size.
    searches: [Option<Search>; 2],
    /// The high watermark of the last look.
    last_end: u64,
}

fn looks(broker: &mut Broker, partitions: Vec<(Partition, Seen)>) -> Vec<Look> {
    let now_ms = broker.now.time_ms.min(broker.clock_ms);
    let look = |(partition, seen): (Partition, Seen)| {
        let (topic, log) = partition.log(broker)?;
        let bounds = broker.journal.bounds(log)?;
        let look = Look {
            partition,
            seen: Seen { end: bounds.high_watermark, ..seen },
            searches: [None, None],
            last_end: seen.end,
        };
        if seen.end <= bounds.start_offset {
            return Some(look);
        }
        let youngest_ms =
            topic.configs.retention_ms().map(|most_ms| now_ms.saturating_sub(most_ms));
        let too_old = youngest_ms.filter(|from_ms| {
            let is_young =
                |it: FoundRecord| it.offset == bounds.start_offset && it.time_ms >= *from_ms;
            !seen.oldest.is_some_and(is_young)
        });
        let most_bytes = topic.configs.retention_bytes();
        let too_many = most_bytes.filter(|most_bytes| bounds.size_bytes > *most_bytes);
        let wanted = [too_old.map(SearchTarget::Time), too_many.map(SearchTarget::LastBytes)];
        let searches = wanted.map(|wanted| broker.journal.search(log, wanted?));
        Some(Look { searches, ..look })
    };
    partitions.into_iter().filter_map(look).collect()
}

/// The end of a look.
#[derive(Debug)]
struct Found {
    partition: Partition,
    seen: Seen,
    /// The offset before which records are removed; `None` if all stay.
    cut_before: Option<u64>,
}

impl Look {
    /// Searches for the first record that stays.
    fn find(self) -> Found {
        let Self { partition, mut seen, searches: [too_old, too_many], last_end } = self;
        let find = |search: Search| {
            let found = search.find();
            found.inspect_err(|error| {
                tracing::warn!("it is not known what is to be removed of {partition:?}: {error}");
            })
        };
        let by_time = too_old.and_then(|search| find(search).ok());
        if let Some(found) = by_time {
            seen.oldest = found;
        }
        let by_size = too_many.and_then(|search| find(search).ok());
        // If no record is found, none stays of those that were there at the last look.
        let offset =
            |found: Option<FoundRecord>| found.map_or(last_end, |it| it.offset.min(last_end));
        let cut_before = [by_time, by_size].into_iter().flatten().map(offset).max();
        Found { partition, seen, cut_before }
    }
}

fn cut(broker: &mut Broker, found: &Found) {
    let (Some((_, log)), Some(before)) = (found.partition.log(broker), found.cut_before) else {
        return;
    };
    let log = log.to_owned();
    let start = broker.journal.bounds(&log).map_or(0, |bounds| bounds.start_offset);
    if before > start
        && let Err(refused) = broker.journal.apply(&Command::Cut { log: &log, before })
    {
        tracing::warn!("{log} cannot be cut: {refused}");
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use straum::{Append, Engine, Now};

    use super::*;
    use crate::broker::offsets::OffsetCommit;
    use crate::metadata::configs::{Configs, Given};

    const DAY_MS: u64 = 24 * 60 * 60 * 1_000;
    const WEEK_MS: u64 = 7 * DAY_MS;

    /// The time after so many days, when the clock is ahead by some others.
    fn day(days: u64, ahead: u64) -> Now {
        Now { time_ms: (100 + days + ahead) * DAY_MS, elapsed_ms: days * DAY_MS }
    }

    /// A broker with a partition that keeps its records for a week. It has one record, which is so many days old.
    fn broker(age: u64) -> Broker {
        let defaults = Given::new();
        let now = day(0, 0);
        let mut broker = Broker::new(Engine::in_memory(), PathBuf::new(), defaults, now).unwrap();
        let mut configs = Configs::default();
        configs.set("retention.ms", Some(&WEEK_MS.to_string())).unwrap();
        broker.create_topic("t", 1, configs).unwrap();
        let time_ms = Some(now.time_ms - age * DAY_MS);
        let record = Append { time_ms, ..Append::record("t/0", b"v") };
        broker.journal.append(record, |_, _| {}).unwrap();
        broker.begin_sync().unwrap();
        broker.finish_sync().unwrap();
        broker
    }

    /// Looks at all partitions, as [`Retention::enforce`] does. Returns the number of searches.
    fn look(broker: &mut Broker, retention: &mut Retention) -> usize {
        let seen = |one: Partition| (one, retention.seen.get(&one).copied().unwrap_or_default());
        let all = partitions(broker).into_iter().map(seen).collect();
        let looks = looks(broker, all);
        let searches = looks.iter().flat_map(|look| &look.searches).flatten().count();
        for found in looks.into_iter().map(Look::find) {
            retention.seen.insert(found.partition, found.seen);
            cut(broker, &found);
        }
        searches
    }

    fn is_empty(broker: &Broker) -> bool {
        broker.journal.bounds("t/0").unwrap().start_offset == 1
    }

    #[test]
    fn records_that_have_just_come_stay_for_a_while_however_old_they_are() {
        let (mut broker, mut retention) = (broker(30), Retention::default());
        look(&mut broker, &mut retention);
        assert!(!is_empty(&broker));
        look(&mut broker, &mut retention);
        assert!(is_empty(&broker));
    }

    #[test]
    fn nothing_gets_old_when_the_clock_jumps_ahead() {
        let (mut broker, mut retention) = (broker(0), Retention::default());
        broker.journal.apply(&OffsetCommit::new("t/0", 1, -1, None).unwrap().command("g")).unwrap();
        let has_offset = |broker: &Broker| broker.journal.commits("g").count() == 1;
        for now in [day(1, 40), day(2, 0), day(3, 3), day(4, 40)] {
            broker.set_time(now);
            look(&mut broker, &mut retention);
            broker.expire_offsets(WEEK_MS);
            assert!(!is_empty(&broker) && has_offset(&broker), "{now:?}");
        }
        broker.set_time(day(8, 40));
        look(&mut broker, &mut retention);
        broker.expire_offsets(WEEK_MS);
        assert!(is_empty(&broker) && !has_offset(&broker));
    }

    /// On a store, each search costs money.
    #[test]
    fn a_partition_is_searched_once_and_then_when_its_oldest_record_is_too_old() {
        let (mut broker, mut retention) = (broker(0), Retention::default());
        let searches = (0..9).map(|days| {
            broker.set_time(day(days, 0));
            look(&mut broker, &mut retention)
        });
        assert_eq!(searches.collect::<Vec<_>>(), [0, 1, 0, 0, 0, 0, 0, 0, 1]);
        assert!(is_empty(&broker));
    }
}
