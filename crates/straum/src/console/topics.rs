//! The topics API: offsets, sizes and configs. The page derives message rates from successive
//! polls.

use std::collections::HashMap;

use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_log_dirs_request::DescribableLogDirTopic;
use kafka_protocol::messages::{DescribeConfigsRequest, DescribeLogDirsRequest, MetadataRequest};
use kafka_protocol::protocol::StrBytes;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::console::client::{ConsoleError, ConsoleSession, check_error_code};
use crate::console::offsets::{
    OffsetSpec, PartitionOffsets, list_partitions, resolve_offsets, saturating_sum, topic_name,
};

/// The maximum number of topics in a response.
const MAX_TOPICS: usize = 100;

/// Kafka's config resource type for topics.
const TOPIC_RESOURCE_TYPE: i8 = 2;

/// Kafka's config source for a default value.
const DEFAULT_CONFIG: i8 = 5;

/// The configs included in the topic list.
const LISTED_CONFIGS: [&str; 3] = ["cleanup.policy", "retention.ms", "retention.bytes"];

#[derive(Deserialize)]
pub(super) struct TopicListQuery {
    /// A case-insensitive substring of the topic name.
    #[serde(default)]
    name: String,
    /// The number of matching topics to skip, for pagination.
    #[serde(default)]
    skip: usize,
}

#[derive(Deserialize)]
pub(super) struct TopicQuery {
    topic: String,
}

/// Lists one page of the matching topics, sorted by name.
pub(super) async fn list_topics(
    session: &ConsoleSession,
    query: TopicListQuery,
) -> Result<Value, ConsoleError> {
    let metadata = session.send(12, &MetadataRequest::default().with_topics(None)).await?.topics;
    let all_topics = metadata
        .into_iter()
        .filter_map(|topic| Some((topic.name?.to_string(), topic.partitions.len())));
    let needle = query.name.to_lowercase();
    let mut matching: Vec<_> =
        all_topics.filter(|(name, _)| name.to_lowercase().contains(&needle)).collect();
    matching.sort_unstable();
    let count = matching.len();
    let page: Vec<_> = matching.into_iter().skip(query.skip).take(MAX_TOPICS).collect();
    let partitions =
        page.iter().flat_map(|(name, count)| (0..).take(*count).map(|index| (name.clone(), index)));
    let partitions: Vec<_> = partitions.collect();
    let starts = resolve_offsets(session, &partitions, OffsetSpec::Earliest).await?;
    let ends = resolve_offsets(session, &partitions, OffsetSpec::Latest).await?;
    let sizes = partition_sizes(session, &partitions).await.unwrap_or_default();
    let names: Vec<_> = page.iter().map(|(name, _)| name.as_str()).collect();
    let mut configs = describe_configs(session, &names, &LISTED_CONFIGS).await?;
    let topics = page.iter().map(|(name, count)| {
        let total = |offsets: &PartitionOffsets| -> Option<i64> {
            let values = (0..).take(*count).map(|index| offsets.get(&(name.clone(), index)).copied());
            values.collect::<Option<Vec<_>>>().map(saturating_sum)
        };
        json!({
            "name": name, "partitions": count, "start": total(&starts), "end": total(&ends), "bytes": total(&sizes),
            "configs": configs.remove(name),
        })
    });
    Ok(json!({ "topics": topics.collect::<Vec<_>>(), "count": count }))
}

/// Describes a topic's partitions and all its configs.
pub(super) async fn describe_topic(
    session: &ConsoleSession,
    TopicQuery { topic }: TopicQuery,
) -> Result<Value, ConsoleError> {
    let partitions = list_partitions(session, &topic).await?;
    let starts = resolve_offsets(session, &partitions, OffsetSpec::Earliest).await?;
    let ends = resolve_offsets(session, &partitions, OffsetSpec::Latest).await?;
    let stable = resolve_offsets(session, &partitions, OffsetSpec::Stable).await?;
    let sizes = partition_sizes(session, &partitions).await.unwrap_or_default();
    let mut configs = describe_configs(session, &[&topic], &[]).await?;
    let partitions = partitions.iter().map(|partition| {
        json!({
            "partition": partition.1, "start": starts.get(partition), "end": ends.get(partition), "stable": stable.get(partition), "bytes": sizes.get(partition),
        })
    });
    let partitions: Vec<_> = partitions.collect();
    Ok(json!({ "name": topic, "partitions": partitions, "configs": configs.remove(&topic) }))
}

/// Returns the size in bytes of each partition that this broker leads.
async fn partition_sizes(
    session: &ConsoleSession,
    partitions: &[(String, i32)],
) -> Result<PartitionOffsets, ConsoleError> {
    let mut topics = HashMap::<&str, Vec<i32>>::new();
    for (topic, partition) in partitions {
        topics.entry(topic).or_default().push(*partition);
    }
    let topics = topics.into_iter().map(|(topic, partitions)| {
        DescribableLogDirTopic::default().with_topic(topic_name(topic)).with_partitions(partitions)
    });
    let request = DescribeLogDirsRequest::default().with_topics(Some(topics.collect()));
    let response = session.send(4, &request).await?;
    check_error_code(response.error_code)?;
    let topics = response.results.iter().flat_map(|dir| &dir.topics);
    let sizes = topics.flat_map(|topic| {
        topic.partitions.iter().map(|partition| {
            ((topic.name.to_string(), partition.partition_index), partition.partition_size)
        })
    });
    Ok(sizes.collect())
}

/// Returns each topic's configs as `name: [value, is_default]`: those in `names`, or all if it is
/// empty. Omits topics whose configs the user is not authorized to describe.
async fn describe_configs(
    session: &ConsoleSession,
    topics: &[&str],
    names: &[&'static str],
) -> Result<HashMap<String, Value>, ConsoleError> {
    let names: Vec<_> = names.iter().map(|name| StrBytes::from_static_str(name)).collect();
    let resources = topics.iter().map(|topic| {
        DescribeConfigsResource::default()
            .with_resource_type(TOPIC_RESOURCE_TYPE)
            .with_resource_name(StrBytes::from_string((*topic).to_owned()))
            .with_configuration_keys(Some(names.clone()).filter(|names| !names.is_empty()))
    });
    let request = DescribeConfigsRequest::default().with_resources(resources.collect());
    let results = session.send(4, &request).await?.results;
    let described = results.into_iter().filter(|result| result.error_code == 0).map(|result| {
        let configs = result.configs.iter().map(|config| {
            let value = json!([config.value.as_deref(), config.config_source == DEFAULT_CONFIG]);
            (config.name.to_string(), value)
        });
        (result.resource_name.to_string(), configs.collect())
    });
    Ok(described.collect())
}
