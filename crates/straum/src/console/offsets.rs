//! Offset lookups for the console, built on `ListOffsets`.

use std::collections::BTreeMap;

use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{ListOffsetsRequest, MetadataRequest, TopicName};
use kafka_protocol::protocol::StrBytes;
use serde::Deserialize;

use crate::console::client::{ConsoleError, ConsoleSession, check_error_code};

/// The `ListOffsets` sentinel timestamps for the end and the start of a log.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;

/// The isolation level that hides records of open transactions.
pub(super) const READ_COMMITTED: i8 = 1;

/// Offsets by topic and partition.
pub(super) type PartitionOffsets = BTreeMap<(String, i32), i64>;

/// A position in a partition, which [`resolve_offsets`] turns into an offset.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum OffsetSpec {
    /// The log start offset.
    Earliest,
    /// The high watermark.
    Latest,
    /// The last stable offset.
    Stable,
    /// The first record with a timestamp at or after this one, in Unix milliseconds, or the high
    /// watermark if there is none.
    Time(i64),
    /// This offset, clamped to the bounds of the log.
    Offset(i64),
}

/// Sums offsets with saturation, because a group can commit any offset.
pub(super) fn saturating_sum(offsets: impl IntoIterator<Item = i64>) -> i64 {
    offsets.into_iter().fold(0, i64::saturating_add)
}

pub(super) fn topic_name(name: &str) -> TopicName {
    TopicName(StrBytes::from_string(name.to_owned()))
}

/// Lists the partitions of a topic, without auto-creating it.
pub(super) async fn list_partitions(
    session: &ConsoleSession,
    topic: &str,
) -> Result<Vec<(String, i32)>, ConsoleError> {
    let requested = MetadataRequestTopic::default().with_name(Some(topic_name(topic)));
    let request = MetadataRequest::default().with_topics(Some(vec![requested]));
    let topics = session.send(12, &request.with_allow_auto_topic_creation(false)).await?.topics;
    let Some(metadata) = topics.into_iter().next() else {
        return Err(ConsoleError::bad_request("Topic not found."));
    };
    check_error_code(metadata.error_code)?;
    Ok(metadata
        .partitions
        .iter()
        .map(|partition| (topic.to_owned(), partition.partition_index))
        .collect())
}

/// Resolves `spec` to an offset in each partition. Partitions whose lookup fails are omitted.
pub(super) async fn resolve_offsets(
    session: &ConsoleSession,
    partitions: &[(String, i32)],
    spec: OffsetSpec,
) -> Result<PartitionOffsets, ConsoleError> {
    if let OffsetSpec::Offset(offset) = spec {
        let starts = list_offsets(session, partitions, OffsetSpec::Earliest).await?;
        let ends = list_offsets(session, partitions, OffsetSpec::Latest).await?;
        let clamp_to_log = |(partition, start): ((String, i32), i64)| {
            let end = ends.get(&partition).copied().unwrap_or(start);
            (partition, offset.clamp(start, end.max(start)))
        };
        return Ok(starts.into_iter().map(clamp_to_log).collect());
    }
    let mut offsets = list_offsets(session, partitions, spec).await?;
    if offsets.values().any(|offset| *offset < 0) {
        let ends = list_offsets(session, partitions, OffsetSpec::Latest).await?;
        for (partition, offset) in offsets.iter_mut().filter(|(_, offset)| **offset < 0) {
            *offset = ends.get(partition).copied().unwrap_or(0);
        }
    }
    Ok(offsets)
}

async fn list_offsets(
    session: &ConsoleSession,
    partitions: &[(String, i32)],
    spec: OffsetSpec,
) -> Result<PartitionOffsets, ConsoleError> {
    let (timestamp, isolation) = match spec {
        OffsetSpec::Earliest => (EARLIEST, 0),
        OffsetSpec::Stable => (LATEST, READ_COMMITTED),
        OffsetSpec::Time(time_ms) => (time_ms.max(0), 0),
        OffsetSpec::Latest | OffsetSpec::Offset(_) => (LATEST, 0),
    };
    let mut topics = BTreeMap::<&str, Vec<_>>::new();
    for (topic, partition) in partitions {
        let requested = ListOffsetsPartition::default().with_partition_index(*partition);
        topics.entry(topic).or_default().push(requested.with_timestamp(timestamp));
    }
    let topics = topics.into_iter().map(|(topic, partitions)| {
        ListOffsetsTopic::default().with_name(topic_name(topic)).with_partitions(partitions)
    });
    let request = ListOffsetsRequest::default().with_isolation_level(isolation);
    let response = session.send(8, &request.with_topics(topics.collect())).await?;
    let offsets = response.topics.iter().flat_map(|topic| {
        let succeeded = topic.partitions.iter().filter(|partition| partition.error_code == 0);
        succeeded.map(|partition| {
            ((topic.name.to_string(), partition.partition_index), partition.offset)
        })
    });
    Ok(offsets.collect())
}
