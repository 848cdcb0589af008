//! Topics. Each is one register of the journal, and each partition is a log named by the topic id,
//! so a recreated topic has nothing in common with its predecessor.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use straum_engine::{Command, RegisterVersion, StoredTopic, WriteBatch, partition_log};
use straum_protocol::names::MAX_TOPIC_NAME_BYTES;
use uuid::Uuid;

use crate::metadata::configs::{BrokerConfigs, ConfigMap, TopicConfigs};
use crate::metadata::registers::{TOPIC_PREFIX, to_json};
use crate::metrics::TopicTraffic;

/// The maximum number of partitions of one topic.
pub(crate) const MAX_PARTITIONS: u32 = 10_000;

/// The maximum number of partitions in the cluster. It is enforced when a write is applied.
pub(crate) const MAX_TOTAL_PARTITIONS: u32 = 200_000;

/// Kafka's internal topics. They would stay empty here, so they are never auto-created.
pub(crate) const INTERNAL_TOPICS: [&str; 3] =
    ["__consumer_offsets", "__transaction_state", "__share_group_state"];

/// The name of Kafka's metadata log, which no topic may have.
pub(crate) const METADATA_TOPIC: &str = "__cluster_metadata";

/// A topic, as of one version of its register.
#[derive(Clone, Debug)]
pub struct Topic {
    /// The topic name.
    pub name: Arc<str>,
    /// The topic id. It is never reused, even by a later topic with the same name.
    pub id: Uuid,
    /// The version of the topic's register.
    pub version: RegisterVersion,
    /// The topic's configs, backed by the broker defaults.
    pub configs: TopicConfigs,
    /// The brokers to advertise for its partitions.
    pub replicas: Arc<ReplicaPlacement>,
    /// The name of each partition's log, by partition index.
    pub logs: Arc<[Box<str>]>,
    /// This process's counters, which are the same in all versions of the topic. They are not part
    /// of the state, and are kept here so that they need no lookup and are deleted with the topic.
    pub traffic: Arc<TopicTraffic>,
}

/// The replicas that clients have asked for. Records are stored once and every broker serves every
/// partition, so this only selects the brokers that clients are sent to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaPlacement {
    /// The replication factor of partitions without an assignment; `None` for one replica per rack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub factor: Option<u16>,
    /// The broker ids that were assigned manually, by partition index. No list is empty.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub assignments: BTreeMap<i32, Box<[i32]>>,
}

impl ReplicaPlacement {
    /// Returns a partition's number of replicas, or `None` if it has one per rack.
    pub(crate) fn count(&self, partition: i32) -> Option<usize> {
        self.assignments.get(&partition).map(|ids| ids.len()).or(self.factor.map(usize::from))
    }

    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The metadata in a topic's register.
#[derive(Serialize, Deserialize)]
struct StoredMetadata<'a> {
    #[serde(flatten)]
    overrides: Cow<'a, ConfigMap>,
    #[serde(default, skip_serializing_if = "ReplicaPlacement::is_default")]
    replicas: Cow<'a, ReplicaPlacement>,
}

/// Returns whether Kafka accepts this topic name.
pub(crate) fn is_valid_name(name: &str) -> bool {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=MAX_TOPIC_NAME_BYTES).contains(&name.len())
        && name.bytes().all(is_legal)
        && name != "."
        && name != ".."
        && name != METADATA_TOPIC
}

/// Returns the name of a topic's register.
pub fn register_name(topic: &str) -> String {
    format!("{TOPIC_PREFIX}{topic}")
}

/// Adds the command that creates or updates a topic. Its outcome is
/// [`TooManyPartitions`](straum_engine::Outcome::TooManyPartitions) if the cluster would exceed
/// `MAX_TOTAL_PARTITIONS`.
pub fn push_upsert_command(
    batch: &mut WriteBatch,
    name: &str,
    id: Uuid,
    partitions: u32,
    configs: &TopicConfigs,
    replicas: &ReplicaPlacement,
) {
    let metadata = StoredMetadata {
        overrides: Cow::Borrowed(configs.overrides()),
        replicas: Cow::Borrowed(replicas),
    };
    batch.push(&Command::PutTopic {
        register: &register_name(name),
        id: id.as_u128(),
        partitions,
        max_total_partitions: MAX_TOTAL_PARTITIONS,
        metadata: to_json(&metadata).as_bytes(),
    });
}

impl Topic {
    /// Decodes a topic's register. The log names of `previous` are reused if they are unchanged.
    pub(super) fn decode(
        name: &str,
        stored: &StoredTopic<'_>,
        defaults: &Arc<BrokerConfigs>,
        previous: Option<&Self>,
    ) -> serde_json::Result<Self> {
        let id = Uuid::from_u128(stored.id);
        let previous = previous.filter(|topic| topic.id == id);
        let traffic = previous.map(|topic| Arc::clone(&topic.traffic)).unwrap_or_default();
        let logs = match previous {
            Some(topic) if topic.partition_count() == stored.partitions => Arc::clone(&topic.logs),
            _ => (0..stored.partitions)
                .map(|partition| partition_log(stored.id, partition).into())
                .collect(),
        };
        let StoredMetadata { overrides, replicas } = serde_json::from_slice(stored.metadata)?;
        let configs = TopicConfigs::new(overrides.into_owned(), Arc::clone(defaults));
        let replicas = Arc::new(replicas.into_owned());
        Ok(Self {
            name: name.into(),
            id,
            version: stored.version,
            configs,
            replicas,
            logs,
            traffic,
        })
    }

    #[cfg(test)]
    pub(crate) fn with_replicas(id: Uuid, replicas: ReplicaPlacement) -> Self {
        Self {
            name: "t".into(),
            id,
            version: 1,
            configs: TopicConfigs::default(),
            replicas: Arc::new(replicas),
            logs: Arc::default(),
            traffic: Arc::default(),
        }
    }

    /// Returns the number of partitions, from 1 to `MAX_PARTITIONS`.
    #[expect(clippy::cast_possible_truncation, reason = "the logs were built from a u32")]
    pub fn partition_count(&self) -> u32 {
        self.logs.len() as u32
    }

    /// Returns the name of a partition's log, or `None` if there is no such partition.
    pub fn log_name(&self, partition: i32) -> Option<&str> {
        Some(self.logs.get(usize::try_from(partition).ok()?)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_validation_matches_kafka() {
        let internal = ["__consumer_offsets", "__debezium-heartbeat.shop", "__"];
        for name in
            ["a", "fruit.2026_eu-west", "_x", "...", &"n".repeat(249)].iter().chain(&internal)
        {
            assert!(is_valid_name(name), "{name}");
        }
        for name in ["", ".", "..", "a/b", "a b", "é", "__cluster_metadata", &"n".repeat(250)] {
            assert!(!is_valid_name(name), "{name}");
        }
    }
}
