//! Offsets of partitions: first ones, ends, and those of a time.

use std::collections::BTreeMap;

use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{ListOffsetsRequest, MetadataRequest, TopicName};
use kafka_protocol::protocol::StrBytes;
use serde::Deserialize;

use crate::console::ask::{Guest, Problem, check};

/// Kafka's numbers for the two ends of a log, which stand in the place of a time.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;

/// Kafka's number for readers that want no records of open transactions.
pub(super) const READ_COMMITTED: i8 = 1;

/// Offsets by topic and partition.
pub(super) type Offsets = BTreeMap<(String, i32), i64>;

/// A place in a log.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Place {
    /// Its first record.
    Earliest,
    /// Its end.
    Latest,
    /// The end of what belongs to no open transaction.
    Stable,
    /// The first record of this time or a later one, in milliseconds since 1970; else the end.
    Time(i64),
    /// This offset, or the next one that the log has.
    Offset(i64),
}

/// The sum of offsets, or the largest number: a group may commit any.
pub(super) fn sum(offsets: impl IntoIterator<Item = i64>) -> i64 {
    offsets.into_iter().fold(0, i64::saturating_add)
}

pub(super) fn topic_name(name: &str) -> TopicName {
    TopicName(StrBytes::from_string(name.to_owned()))
}

/// The partitions of a topic.
pub(super) async fn partitions(guest: &Guest, topic: &str) -> Result<Vec<(String, i32)>, Problem> {
    let wanted = MetadataRequestTopic::default().with_name(Some(topic_name(topic)));
    let request = MetadataRequest::default().with_topics(Some(vec![wanted]));
    let found = guest.ask(12, &request.with_allow_auto_topic_creation(false)).await?.topics;
    let Some(found) = found.into_iter().next() else {
        return Err(Problem::wrong("There is no such topic."));
    };
    check(found.error_code)?;
    Ok(found.partitions.iter().map(|it| (topic.to_owned(), it.partition_index)).collect())
}

/// The offsets of a place in each of these partitions. One that cannot be asked has none.
pub(super) async fn find(
    guest: &Guest,
    partitions: &[(String, i32)],
    place: Place,
) -> Result<Offsets, Problem> {
    if let Place::Offset(offset) = place {
        let starts = ask(guest, partitions, Place::Earliest).await?;
        let ends = ask(guest, partitions, Place::Latest).await?;
        let nearest = |(partition, start): ((String, i32), i64)| {
            let end = ends.get(&partition).copied().unwrap_or(start);
            (partition, offset.clamp(start, end.max(start)))
        };
        return Ok(starts.into_iter().map(nearest).collect());
    }
    let mut found = ask(guest, partitions, place).await?;
    if found.values().any(|offset| *offset < 0) {
        let ends = ask(guest, partitions, Place::Latest).await?;
        for (partition, offset) in found.iter_mut().filter(|(_, offset)| **offset < 0) {
            *offset = ends.get(partition).copied().unwrap_or(0);
        }
    }
    Ok(found)
}

async fn ask(
    guest: &Guest,
    partitions: &[(String, i32)],
    place: Place,
) -> Result<Offsets, Problem> {
    let (time, isolation) = match place {
        Place::Earliest => (EARLIEST, 0),
        Place::Stable => (LATEST, READ_COMMITTED),
        Place::Time(time_ms) => (time_ms.max(0), 0),
        Place::Latest | Place::Offset(_) => (LATEST, 0),
    };
    let mut topics = BTreeMap::<&str, Vec<_>>::new();
    for (topic, partition) in partitions {
        let wanted = ListOffsetsPartition::default().with_partition_index(*partition);
        topics.entry(topic).or_default().push(wanted.with_timestamp(time));
    }
    let topics = topics.into_iter().map(|(topic, partitions)| {
        ListOffsetsTopic::default().with_name(topic_name(topic)).with_partitions(partitions)
    });
    let request = ListOffsetsRequest::default().with_isolation_level(isolation);
    let response = guest.ask(8, &request.with_topics(topics.collect())).await?;
    let found = response.topics.iter().flat_map(|topic| {
        let known = topic.partitions.iter().filter(|partition| partition.error_code == 0);
        known.map(|it| ((topic.name.to_string(), it.partition_index), it.offset))
    });
    Ok(found.collect())
}
