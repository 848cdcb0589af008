//! Topics. Each is one register of the journal, and each partition is a log named by the topic id,
//! so a recreated topic shares nothing with its predecessor.

use std::sync::Arc;

use straum_engine::{Command, RegisterVersion, StoredTopic, WriteBatch, partition_log};
use uuid::Uuid;

use crate::metadata::configs::{BrokerConfigs, Configs};
use crate::metadata::registers::{TOPIC_PREFIX, to_json};

/// The maximum number of partitions of one topic.
pub const MAX_PARTITIONS: u32 = 10_000;

/// The maximum number of partitions in the cluster. It is enforced when a write is applied.
pub const MAX_TOTAL_PARTITIONS: u32 = 200_000;

/// Kafka's internal topics. They would stay empty here, so they are never auto-created.
pub const INTERNAL_TOPICS: [&str; 3] =
    ["__consumer_offsets", "__transaction_state", "__share_group_state"];

/// A topic, as of one version of its register.
#[derive(Clone, Debug)]
pub struct Topic {
    /// The name.
    pub name: Arc<str>,
    /// An id that no other topic ever has, not even a later one of the same name.
    pub id: Uuid,
    /// The version of the topic's register.
    pub version: RegisterVersion,
    /// The topic's configs, backed by the broker defaults.
    pub configs: Configs,
    /// The name of each partition's log, by partition index.
    pub logs: Arc<[Box<str>]>,
}

/// Whether Kafka accepts this topic name.
pub fn is_valid_name(name: &str) -> bool {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=249).contains(&name.len())
        && name.bytes().all(is_legal)
        && name != "."
        && name != ".."
        && name != "__cluster_metadata" // Kafka's metadata log.
}

/// The name of a topic's register.
pub fn register(topic: &str) -> String {
    format!("{TOPIC_PREFIX}{topic}")
}

/// Adds the command that creates or updates a topic. Its outcome is
/// [`TooManyPartitions`](straum_engine::Outcome::TooManyPartitions) beyond [`MAX_TOTAL_PARTITIONS`].
pub fn put(batch: &mut WriteBatch, name: &str, id: Uuid, partitions: u32, configs: &Configs) {
    batch.push(&Command::PutTopic {
        register: &register(name),
        id: id.as_u128(),
        partitions,
        max_total_partitions: MAX_TOTAL_PARTITIONS,
        metadata: to_json(configs.given()).as_bytes(),
    });
}

impl Topic {
    /// Decodes a topic's register. Log names are shared with `previous` if they are unchanged.
    pub(super) fn decode(
        name: &str,
        stored: &StoredTopic<'_>,
        defaults: &Arc<BrokerConfigs>,
        previous: Option<&Self>,
    ) -> serde_json::Result<Self> {
        let id = Uuid::from_u128(stored.id);
        let logs = match previous {
            Some(topic) if topic.id == id && topic.partition_count() == stored.partitions => {
                Arc::clone(&topic.logs)
            }
            _ => (0..stored.partitions).map(|it| partition_log(stored.id, it).into()).collect(),
        };
        let configs = Configs::new(serde_json::from_slice(stored.metadata)?, Arc::clone(defaults));
        Ok(Self { name: name.into(), id, version: stored.version, configs, logs })
    }

    /// The number of partitions, from 1 to [`MAX_PARTITIONS`].
    #[expect(clippy::cast_possible_truncation, reason = "the logs were built from a u32")]
    pub fn partition_count(&self) -> u32 {
        self.logs.len() as u32
    }

    /// The name of a partition's log; `None` if there is no such partition.
    pub fn log(&self, partition: i32) -> Option<&str> {
        Some(self.logs.get(usize::try_from(partition).ok()?)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_names_are_those_that_kafka_accepts() {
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
