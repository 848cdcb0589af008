//! The topics API: offsets, sizes, traffic and configs, and the actions on a topic.

use std::collections::BTreeMap;
use std::ops::Range;

use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use straum_broker::api::cluster::delegation::{Report, ReportQuery};
use straum_broker::broker::activity::{SAMPLE_INTERVAL_MS, Traffic};
use straum_broker::metadata::acls::Resource;
use straum_client::configs::ConfigResource;
use straum_client::offsets::OffsetSpec;
use straum_client::producer::{NewRecord, Producer};
use straum_client::topics::NewTopic;
use straum_client::{Results, TopicPartition, require_all};
use straum_protocol::acl::Operation;

use crate::bodies::{MAX_STRING_BYTES, too_large};
use crate::caller::Caller;
use crate::error::{ConsoleError, Result, Unknowns};

/// The maximum number of topics in a response.
const PAGE_TOPICS: usize = 50;

/// The maximum number of partitions that are measured for the topic list.
const MAX_MEASURED_PARTITIONS: usize = 10_000;

/// The configs in the topic list.
const LISTED_CONFIGS: [&str; 3] = ["cleanup.policy", "retention.ms", "retention.bytes"];

/// The operations for which a topic's page has a control.
const TOPIC_OPERATIONS: [Operation; 5] = [
    Operation::Read,
    Operation::Write,
    Operation::Alter,
    Operation::AlterConfigs,
    Operation::Delete,
];

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct TopicListQuery {
    /// A case-insensitive substring of the topic name.
    name: String,
    /// The number of matching topics to skip, for pagination.
    skip: usize,
}

#[derive(Deserialize)]
pub(super) struct TopicQuery {
    topic: String,
}

#[derive(Deserialize)]
pub(super) struct CreateTopic {
    topic: String,
    partitions: Option<i32>,
    #[serde(default)]
    configs: Vec<(String, String)>,
}

#[derive(Deserialize)]
pub(super) struct ConfigureTopic {
    topic: String,
    /// The new value of each config to change, or `None` for the default.
    changes: Vec<(String, Option<String>)>,
}

#[derive(Deserialize)]
pub(super) struct GrowTopic {
    topic: String,
    /// The new number of partitions.
    partitions: i32,
}

#[derive(Deserialize)]
pub(super) struct ProduceMessage {
    topic: String,
    /// The partition, or `None` to choose it by key hash (arbitrarily if there is no key).
    partition: Option<i32>,
    key: Option<String>,
    /// The value, or `None` for a tombstone.
    value: Option<String>,
    #[serde(default)]
    headers: Vec<(String, String)>,
}

/// What the brokers know about some partitions. Unknown values are missing.
struct Measurements {
    logs: BTreeMap<TopicPartition, Range<i64>>,
    sizes: BTreeMap<TopicPartition, i64>,
    /// The reports of all brokers, or `None` if one is missing.
    reports: Option<Vec<Report>>,
    unknowns: Unknowns,
}

impl Measurements {
    async fn take(caller: &Caller, partitions: &[TopicPartition]) -> Result<Self> {
        let sizes = async {
            if caller.may(Operation::Describe, Resource::Cluster) {
                caller.client.partition_sizes(partitions).await
            } else {
                Results::new()
            }
        };
        let query = ReportQuery::default();
        let (logs, sizes, reports) =
            tokio::join!(caller.client.log_ranges(partitions), sizes, caller.reports(&query));
        let mut unknowns = Unknowns::default();
        Ok(Self {
            logs: keep_known(logs, &mut unknowns),
            sizes: keep_known(sizes, &mut unknowns),
            reports: reports?.into_iter().map(|entry| unknowns.check(entry.report)).collect(),
            unknowns,
        })
    }

    fn traffic(&self, topic: &str) -> Option<Traffic> {
        self.reports.as_ref()?.iter().try_fold(Traffic::default(), |sum, report| {
            // A report that is complete omits only the topics without traffic.
            let if_omitted = report.has_all_traffic.then(Traffic::default);
            let portion = report.topic_traffic.get(topic).copied().or(if_omitted)?;
            Some(sum.merge(portion))
        })
    }

    /// Returns a topic's totals. Each is null if any of its parts is unknown.
    fn summarize(&self, topic: &str, partition_count: usize) -> Value {
        let total = |value: &dyn Fn(&TopicPartition) -> Option<i64>| {
            partitions_of(topic, partition_count)
                .try_fold(0_i64, |sum, partition| Some(sum.saturating_add(value(&partition)?)))
        };
        json!({
            "name": topic,
            "partition_count": partition_count,
            "offsets": total(&|key| self.logs.get(key).map(|log| log.end - log.start)),
            "bytes": total(&|key| self.sizes.get(key).copied()),
            "traffic": self.traffic(topic),
            "interval_ms": SAMPLE_INTERVAL_MS,
        })
    }
}

fn partitions_of(topic: &str, count: usize) -> impl Iterator<Item = TopicPartition> {
    (0..).take(count).map(move |index| TopicPartition::new(topic, index))
}

fn keep_known<K: Ord, V>(results: Results<K, V>, unknowns: &mut Unknowns) -> BTreeMap<K, V> {
    results.into_iter().filter_map(|(key, result)| Some((key, unknowns.check(result)?))).collect()
}

/// A topic on a page of the list.
struct ListedTopic {
    name: String,
    partition_count: usize,
}

/// Lists one page of the matching topics, sorted by name.
pub(super) async fn list_topics(caller: &Caller, query: TopicListQuery) -> Result {
    // Metadata for all topics would take time and memory for each partition of the cluster.
    caller.broker().read_barrier().await?;
    let needle = query.name.to_lowercase();
    let mut page = Vec::new();
    let mut count = 0;
    let mut partition_count = 0;
    for topic in caller.broker().image().topics_from("") {
        if topic.name.to_lowercase().contains(&needle)
            && caller.may(Operation::Describe, Resource::Topic(&topic.name))
        {
            if count >= query.skip && page.len() < PAGE_TOPICS {
                page.push(ListedTopic {
                    name: topic.name.to_string(),
                    partition_count: topic.partition_count() as usize,
                });
            }
            count += 1;
            partition_count += topic.partition_count();
        }
    }

    let mut partitions = Vec::new();
    let mut has_all = true;
    for ListedTopic { name, partition_count } in &page {
        if partitions.len() + partition_count <= MAX_MEASURED_PARTITIONS {
            partitions.extend(partitions_of(name, *partition_count));
        } else {
            has_all = false;
        }
    }
    let mut measurements = Measurements::take(caller, &partitions).await?;
    if !has_all {
        measurements.unknowns.add("there are too many partitions to measure; open a topic instead");
    }

    let mut names: Vec<_> = page.iter().map(|topic| topic.name.clone()).collect();
    names.retain(|name| caller.may(Operation::DescribeConfigs, Resource::Topic(name)));
    let mut configs = caller.client.describe_topic_configs(&names, &LISTED_CONFIGS).await?;
    let summaries = page.iter().map(|ListedTopic { name, partition_count }| {
        let mut summary = measurements.summarize(name, *partition_count);
        summary["configs"] = json!(configs.remove(name).and_then(std::result::Result::ok));
        summary
    });
    Ok(json!({
        "topics": summaries.collect::<Vec<_>>(),
        "count": count,
        "partition_count": partition_count,
        "page_size": PAGE_TOPICS,
        "unknowns": measurements.unknowns,
    }))
}

/// Describes a topic's partitions and all its configs.
pub(super) async fn describe_topic(caller: &Caller, query: TopicQuery) -> Result {
    let topic = caller.client.describe_topic(&query.topic).await?;
    let partitions = topic.partitions();
    let resource = Resource::Topic(&topic.name);
    let mut measurements = Measurements::take(caller, &partitions).await?;
    // Read after the high watermarks, or a record that is appended in between would look unstable.
    let stable = caller.client.resolve_offsets(&partitions, OffsetSpec::Stable).await;
    let stable = keep_known(stable, &mut measurements.unknowns);

    let details = partitions.iter().zip(&topic.placements).map(|(partition, placement)| {
        let log = measurements.logs.get(partition);
        json!({
            "partition": partition.partition,
            "leader": placement.leader,
            "start": log.map(|log| log.start),
            "end": log.map(|log| log.end),
            "stable": log.zip(stable.get(partition)).map(|(log, stable)| log.end.min(*stable)),
            "bytes": measurements.sizes.get(partition),
        })
    });
    let mut description = measurements.summarize(&topic.name, partitions.len());
    description["partitions"] = details.collect();
    description["unknowns"] = json!(measurements.unknowns);
    let allowed = TOPIC_OPERATIONS.into_iter().filter(|operation| caller.may(*operation, resource));
    description["allowed"] = json!(allowed.collect::<Vec<_>>());
    if caller.may(Operation::DescribeConfigs, resource) {
        let configs = caller.client.describe_configs(ConfigResource::Topic(&topic.name)).await?;
        description["configs"] = json!(configs);
    }
    Ok(description)
}

pub(super) async fn create_topic(caller: &Caller, request: CreateTopic) -> Result {
    let CreateTopic { topic: name, partitions, configs } = request;
    let topic = NewTopic { name, partitions, replication_factor: None, configs };
    caller.client.create_topic(&topic).await?;
    Ok(Value::Null)
}

pub(super) async fn configure_topic(caller: &Caller, request: ConfigureTopic) -> Result {
    caller.client.alter_configs(ConfigResource::Topic(&request.topic), &request.changes).await?;
    Ok(Value::Null)
}

pub(super) async fn grow_topic(caller: &Caller, request: GrowTopic) -> Result {
    caller.client.create_partitions(&request.topic, request.partitions).await?;
    Ok(Value::Null)
}

/// Deletes all records of a topic.
pub(super) async fn empty_topic(caller: &Caller, request: TopicQuery) -> Result {
    let topic = caller.client.describe_topic(&request.topic).await?;
    let partitions = topic.partitions();
    // With explicit offsets, a delayed request spares what has since been appended to this topic.
    let ends = require_all(caller.client.resolve_offsets(&partitions, OffsetSpec::Latest).await)?;
    require_all(caller.client.delete_records(&topic, &ends).await)?;
    Ok(Value::Null)
}

pub(super) async fn delete_topic(caller: &Caller, request: TopicQuery) -> Result {
    caller.client.delete_topic(&request.topic).await?;
    Ok(Value::Null)
}

/// Produces one message of about `bytes`, and returns its partition and offset.
pub(super) async fn produce(caller: &Caller, message: ProduceMessage, bytes: usize) -> Result {
    if message.topic.len() > MAX_STRING_BYTES {
        return Err(too_large());
    }
    caller.charge_produce(bytes).map_err(|throttle| {
        let seconds = throttle.as_secs() + 1;
        let message = format!("The producer_byte_rate quota is used up for {seconds} s.");
        ConsoleError::new(StatusCode::TOO_MANY_REQUESTS, message)
    })?;

    let topic = caller.client.describe_topic(&message.topic).await?;
    let mut producer = Producer::new(&caller.client, &topic, message.partition).await?;
    let headers = message.headers.iter();
    let headers: Vec<_> =
        headers.map(|(name, value)| (name.as_bytes(), Some(value.as_bytes()))).collect();
    producer.push(NewRecord {
        key: message.key.as_deref().map(str::as_bytes),
        value: message.value.as_deref().map(str::as_bytes),
        headers: &headers,
    });
    let (partition, offset) = producer.flush().await?.pop_first().unzip();
    Ok(json!({ "partition": partition.map(|key| key.partition), "offset": offset }))
}
