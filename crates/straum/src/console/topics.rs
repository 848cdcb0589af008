//! Topics with their sizes and retention. The page makes rates of two looks.

use std::collections::HashMap;

use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_log_dirs_request::DescribableLogDirTopic;
use kafka_protocol::messages::{DescribeConfigsRequest, DescribeLogDirsRequest, MetadataRequest};
use kafka_protocol::protocol::StrBytes;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::console::ask::{Guest, Problem, check};
use crate::console::offsets::{Offsets, Place, find, partitions, sum, topic_name};

/// The largest number of topics in an answer.
const MAX_TOPICS: usize = 100;

/// Kafka's number for topics, as a type of resource.
const TOPIC: i8 = 2;

/// Kafka's number for a configuration that nobody has changed.
const DEFAULT_CONFIG: i8 = 5;

/// The configurations that a list of topics shows.
const SHOWN: [&str; 3] = ["cleanup.policy", "retention.ms", "retention.bytes"];

#[derive(Deserialize)]
pub(super) struct Wanted {
    /// A part of the names.
    #[serde(default)]
    name: String,
    /// How many of them were shown before.
    #[serde(default)]
    skip: usize,
}

#[derive(Deserialize)]
pub(super) struct One {
    topic: String,
}

/// Some topics, by their names.
pub(super) async fn list(guest: &Guest, wanted: Wanted) -> Result<Value, Problem> {
    let all = guest.ask(12, &MetadataRequest::default().with_topics(None)).await?.topics;
    let named =
        all.into_iter().filter_map(|topic| Some((topic.name?.to_string(), topic.partitions.len())));
    let lower = wanted.name.to_lowercase();
    let mut named: Vec<_> =
        named.filter(|(name, _)| name.to_lowercase().contains(&lower)).collect();
    named.sort_unstable();
    let count = named.len();
    let named: Vec<_> = named.into_iter().skip(wanted.skip).take(MAX_TOPICS).collect();
    let partitions =
        named.iter().flat_map(|(name, count)| (0..).take(*count).map(|it| (name.clone(), it)));
    let partitions: Vec<_> = partitions.collect();
    let starts = find(guest, &partitions, Place::Earliest).await?;
    let ends = find(guest, &partitions, Place::Latest).await?;
    let sizes = sizes(guest, &partitions).await.unwrap_or_default();
    let shown: Vec<_> = named.iter().map(|(name, _)| name.as_str()).collect();
    let mut configs = configs(guest, &shown, &SHOWN).await?;
    let topics = named.iter().map(|(name, count)| {
        let total = |offsets: &Offsets| -> Option<i64> {
            let all = (0..).take(*count).map(|it| offsets.get(&(name.clone(), it)).copied());
            all.collect::<Option<Vec<_>>>().map(sum)
        };
        json!({
            "name": name, "partitions": count, "start": total(&starts), "end": total(&ends), "bytes": total(&sizes),
            "configs": configs.remove(name),
        })
    });
    Ok(json!({ "topics": topics.collect::<Vec<_>>(), "count": count }))
}

/// A topic with its partitions and all its configurations.
pub(super) async fn one(guest: &Guest, One { topic }: One) -> Result<Value, Problem> {
    let partitions = partitions(guest, &topic).await?;
    let starts = find(guest, &partitions, Place::Earliest).await?;
    let ends = find(guest, &partitions, Place::Latest).await?;
    let stable = find(guest, &partitions, Place::Stable).await?;
    let sizes = sizes(guest, &partitions).await.unwrap_or_default();
    let mut configs = configs(guest, &[&topic], &[]).await?;
    let partitions = partitions.iter().map(|it| {
        json!({
            "partition": it.1, "start": starts.get(it), "end": ends.get(it), "stable": stable.get(it), "bytes": sizes.get(it),
        })
    });
    let partitions: Vec<_> = partitions.collect();
    Ok(json!({ "name": topic, "partitions": partitions, "configs": configs.remove(&topic) }))
}

/// The sizes of partitions, in bytes: of those that this broker leads.
async fn sizes(guest: &Guest, partitions: &[(String, i32)]) -> Result<Offsets, Problem> {
    let mut topics = HashMap::<&str, Vec<i32>>::new();
    for (topic, partition) in partitions {
        topics.entry(topic).or_default().push(*partition);
    }
    let topics = topics.into_iter().map(|(topic, partitions)| {
        DescribableLogDirTopic::default().with_topic(topic_name(topic)).with_partitions(partitions)
    });
    let request = DescribeLogDirsRequest::default().with_topics(Some(topics.collect()));
    let response = guest.ask(4, &request).await?;
    check(response.error_code)?;
    let topics = response.results.iter().flat_map(|folder| &folder.topics);
    let sizes = topics.flat_map(|topic| {
        topic
            .partitions
            .iter()
            .map(|it| ((topic.name.to_string(), it.partition_index), it.partition_size))
    });
    Ok(sizes.collect())
}

/// The configurations of topics, by their names: each with its value, and whether it is the default. None for a topic whose
/// configurations the visitor may not see.
async fn configs(
    guest: &Guest,
    topics: &[&str],
    names: &[&'static str],
) -> Result<HashMap<String, Value>, Problem> {
    let names: Vec<_> = names.iter().map(|name| StrBytes::from_static_str(name)).collect();
    let resources = topics.iter().map(|topic| {
        DescribeConfigsResource::default()
            .with_resource_type(TOPIC)
            .with_resource_name(StrBytes::from_string((*topic).to_owned()))
            .with_configuration_keys(Some(names.clone()).filter(|names| !names.is_empty()))
    });
    let request = DescribeConfigsRequest::default().with_resources(resources.collect());
    let results = guest.ask(4, &request).await?.results;
    let known = results.into_iter().filter(|result| result.error_code == 0).map(|result| {
        let configs = result.configs.iter().map(|config| {
            let value = json!([config.value.as_deref(), config.config_source == DEFAULT_CONFIG]);
            (config.name.to_string(), value)
        });
        (result.resource_name.to_string(), configs.collect())
    });
    Ok(known.collect())
}
