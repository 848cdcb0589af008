//! Offset lookups, built on `ListOffsets`.

use std::ops::Range;

use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{BrokerId, ListOffsetsRequest};
use serde::Deserialize;

use super::error::{Result, Subject, check};
use super::{Client, Results, TopicPartition, by_topic};

/// The `ListOffsets` sentinel timestamps for the end and the start of a log.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;

/// The offset that `ListOffsets` returns if no record is as recent as the timestamp.
const NOT_FOUND: i64 = -1;

/// The replica id of a client that is not a broker.
const CONSUMER: BrokerId = BrokerId(-1);

/// Kafka's `isolation.level`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
pub enum IsolationLevel {
    /// All records, up to the high watermark.
    ReadUncommitted = 0,
    /// No records of open or aborted transactions.
    ReadCommitted = 1,
}

/// A position in a partition, which [`Client::resolve_offsets`] turns into an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OffsetSpec {
    /// The log start offset.
    Earliest,
    /// The high watermark.
    Latest,
    /// The last stable offset.
    Stable,
    /// The first record with a timestamp at or after this one, in Unix milliseconds, or the high
    /// watermark if there is none.
    Time(i64),
    /// This offset, or if it is negative, this far from the high watermark. It is clamped to the
    /// bounds of the log.
    Offset(i64),
}

impl Client {
    /// Returns each partition's range from the log start offset to the high watermark.
    pub async fn log_ranges(
        &self,
        partitions: &[TopicPartition],
    ) -> Results<TopicPartition, Range<i64>> {
        let starts = self.list_offsets(partitions, EARLIEST, IsolationLevel::ReadUncommitted).await;
        self.combine_with_ends(starts, |start, end| start..end.max(start)).await
    }

    /// Resolves a position to an offset in each partition.
    pub async fn resolve_offsets(
        &self,
        partitions: &[TopicPartition],
        spec: OffsetSpec,
    ) -> Results<TopicPartition, i64> {
        let list =
            |timestamp| self.list_offsets(partitions, timestamp, IsolationLevel::ReadUncommitted);
        match spec {
            OffsetSpec::Earliest => list(EARLIEST).await,
            OffsetSpec::Latest => list(LATEST).await,
            OffsetSpec::Stable => {
                self.list_offsets(partitions, LATEST, IsolationLevel::ReadCommitted).await
            }
            OffsetSpec::Time(time_ms) => {
                // The ends are listed first, or a record that is appended in between would be
                // skipped.
                let ends = list(LATEST).await;
                let found = list(time_ms.max(0)).await.into_iter().zip(ends.into_values());
                let or_end =
                    |found: Result<i64>, end| if found == Ok(NOT_FOUND) { end } else { found };
                found.map(|((partition, found), end)| (partition, or_end(found, end))).collect()
            }
            OffsetSpec::Offset(offset) => {
                let clamp = |start: i64, end: i64| {
                    let offset = if offset < 0 { end.saturating_add(offset) } else { offset };
                    offset.min(end).max(start)
                };
                self.combine_with_ends(list(EARLIEST).await, clamp).await
            }
        }
    }

    /// Combines each offset with its partition's high watermark. Failures are not asked for again.
    async fn combine_with_ends<T>(
        &self,
        offsets: Results<TopicPartition, i64>,
        combine: impl Fn(i64, i64) -> T,
    ) -> Results<TopicPartition, T> {
        let mut combined = Results::new();
        let mut partitions = Vec::new();
        let mut known = Vec::new();
        for (partition, offset) in offsets {
            match offset {
                Ok(offset) => {
                    partitions.push(partition);
                    known.push(offset);
                }
                Err(error) => _ = combined.insert(partition, Err(error)),
            }
        }
        let ends = self.list_offsets(&partitions, LATEST, IsolationLevel::ReadUncommitted).await;
        debug_assert!(ends.keys().eq(&partitions), "`route` returns a result for each key");
        for ((partition, end), offset) in ends.into_iter().zip(known) {
            combined.insert(partition, end.map(|end| combine(offset, end)));
        }
        combined
    }

    async fn list_offsets(
        &self,
        partitions: &[TopicPartition],
        timestamp: i64,
        isolation: IsolationLevel,
    ) -> Results<TopicPartition, i64> {
        self.route(partitions.to_vec(), |leader, partitions| async move {
            let entries = partitions.iter().map(|partition| {
                let entry =
                    ListOffsetsPartition::default().with_partition_index(partition.partition);
                (partition, entry.with_timestamp(timestamp))
            });
            let topics = by_topic(entries).map(|(name, entries)| {
                ListOffsetsTopic::default().with_name(name).with_partitions(entries)
            });
            let request = ListOffsetsRequest::default()
                .with_replica_id(CONSUMER)
                .with_isolation_level(isolation as i8)
                .with_topics(topics.collect());
            let mut offsets = Results::new();
            for topic in self.send_to(&leader, &request).await?.topics {
                for result in topic.partitions {
                    let partition = TopicPartition::new(&topic.name, result.partition_index);
                    let checked = check(result.error_code, None, || Subject::partition(&partition));
                    offsets.insert(partition, checked.map(|()| result.offset));
                }
            }
            Ok(offsets)
        })
        .await
    }
}
