//! Topic metadata and sizes, and the operations that create, grow, empty and delete topics.

use std::collections::BTreeMap;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::describe_log_dirs_request::DescribableLogDirTopic;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use kafka_protocol::messages::{
    BrokerId, CreatePartitionsRequest, CreateTopicsRequest, DeleteRecordsRequest,
    DeleteTopicsRequest, DescribeLogDirsRequest, MetadataRequest,
};
use serde::Serialize;
use uuid::Uuid;

use super::cluster::{BrokerInfo, Cluster};
use super::connection::Endpoint;
use super::error::{ClientError, Result, Subject, check};
use super::{Client, Results, TopicPartition, TopicRoutes, by_topic, topic_name, wire_string};

/// The replication factor that asks for the broker's default (KIP-464).
const DEFAULT_REPLICATION_FACTOR: i16 = -1;

/// The number of partitions that asks for the broker's default (KIP-464).
const DEFAULT_PARTITIONS: i32 = -1;

/// A topic's metadata.
#[derive(Clone, Debug)]
pub struct Topic {
    /// The topic's name.
    pub name: String,
    /// The topic id (KIP-516).
    pub id: Uuid,
    /// Whether the broker itself uses the topic.
    pub is_internal: bool,
    /// The placement of each partition, by index.
    pub placements: Vec<Placement>,
}

/// The brokers of a partition, as node ids.
#[derive(Clone, Debug, Serialize)]
pub struct Placement {
    /// The leader, or `None` if the partition is offline.
    pub leader: Option<i32>,
    /// All replicas.
    pub replicas: Vec<i32>,
    /// The in-sync replicas.
    pub isr: Vec<i32>,
}

impl Topic {
    fn from_response(name: &str, mut topic: MetadataResponseTopic) -> Result<Self> {
        check(topic.error_code, None, || Subject::topic(name))?;
        topic.partitions.sort_by_key(|partition| partition.partition_index);
        let ids = |brokers: &[BrokerId]| brokers.iter().map(|id| **id).collect();
        let placements = topic.partitions.iter().map(|partition| Placement {
            leader: Some(*partition.leader_id).filter(|id| *id >= 0),
            replicas: ids(&partition.replica_nodes),
            isr: ids(&partition.isr_nodes),
        });
        Ok(Self {
            name: name.to_owned(),
            id: topic.topic_id,
            is_internal: topic.is_internal,
            placements: placements.collect(),
        })
    }

    /// Returns the partitions, in order.
    pub fn partitions(&self) -> Vec<TopicPartition> {
        let indexes = (0..).take(self.placements.len());
        indexes.map(|index| TopicPartition::new(&self.name, index)).collect()
    }

    /// Returns the partition with this index, or all partitions for `None`.
    ///
    /// # Errors
    /// Fails with `UNKNOWN_TOPIC_OR_PARTITION` if there is no such partition.
    pub fn select_partitions(&self, index: Option<i32>) -> Result<Vec<TopicPartition>> {
        let Some(index) = index else { return Ok(self.partitions()) };
        let partition = TopicPartition::new(&self.name, index);
        if usize::try_from(index).is_ok_and(|index| index < self.placements.len()) {
            return Ok(vec![partition]);
        }
        Err(Subject::partition(&partition).error(ResponseError::UnknownTopicOrPartition))
    }

    pub(super) fn check_id(&self, current_id: Uuid) -> Result<()> {
        if current_id == self.id {
            return Ok(());
        }
        Err(ClientError::Rejected {
            subject: Subject::topic(&self.name),
            code: ResponseError::UnknownTopicOrPartition,
            reason: "was deleted, and a new topic has taken its name".into(),
        })
    }

    /// Returns the number of replicas of the first partition.
    pub fn replication_factor(&self) -> usize {
        self.placements.first().map_or(0, |placement| placement.replicas.len())
    }
}

/// A topic to create.
#[derive(Clone, Debug, Default)]
pub struct NewTopic {
    /// The topic's name.
    pub name: String,
    /// The number of partitions, or `None` for the broker's default.
    pub partitions: Option<i32>,
    /// The replication factor, or `None` for the broker's default.
    pub replication_factor: Option<i16>,
    /// The names and values of topic configs.
    pub configs: Vec<(String, String)>,
}

/// A topic that has been created, with the broker's defaults filled in.
#[derive(Clone, Copy, Debug)]
pub struct CreatedTopic {
    /// The number of partitions.
    pub partitions: i32,
    /// The number of replicas of each partition.
    pub replication_factor: i16,
}

/// The content of a Metadata response.
pub(super) struct Metadata {
    pub(super) cluster: Cluster,
    topics: Results<String, Topic>,
}

#[expect(clippy::missing_errors_doc, reason = "`Client` documents them")]
impl Client {
    /// Fetches the metadata of the named topics or of all topics, and updates the cached routes. No
    /// topic is created.
    pub(super) async fn metadata(&self, names: Option<&[String]>) -> Result<Metadata> {
        let requested =
            |name: &String| MetadataRequestTopic::default().with_name(Some(topic_name(name)));
        let request = MetadataRequest::default()
            .with_topics(names.map(|names| names.iter().map(requested).collect()))
            .with_allow_auto_topic_creation(false);
        let response = self.send(&request).await?;
        let brokers = response.brokers.iter().map(|broker| BrokerInfo {
            id: *broker.node_id,
            address: Endpoint::broker(*broker.node_id, &broker.host, broker.port).address,
            rack: broker.rack.as_deref().map(str::to_owned),
        });
        let mut brokers: Vec<_> = brokers.collect();
        brokers.sort_by_key(|broker| broker.id);
        let topics = response.topics.into_iter().filter_map(|topic| {
            let name = topic.name.as_ref()?.to_string();
            let topic = Topic::from_response(&name, topic);
            Some((name, topic))
        });
        let topics: Results<_, _> = topics.collect();

        let mut state = self.state();
        state.brokers = brokers.iter().map(BrokerInfo::endpoint).collect();
        for topic in topics.values().flatten().filter(|_| names.is_some()) {
            let leader = |placement: &Placement| {
                state.brokers.iter().find(|broker| broker.id == placement.leader).cloned()
            };
            let leaders = topic.placements.iter().map(leader).collect();
            state.topics.insert(topic.name.clone(), TopicRoutes { id: topic.id, leaders });
        }
        let id = response.cluster_id.unwrap_or_default().to_string();
        Ok(Metadata { cluster: Cluster { id, brokers }, topics })
    }

    /// Returns the topics that the client may describe, sorted by name.
    pub async fn list_topics(&self) -> Result<Vec<Topic>> {
        Ok(self.metadata(None).await?.topics.into_values().flatten().collect())
    }

    /// Returns the metadata of the named topics.
    pub async fn describe_topics(&self, names: &[String]) -> Results<String, Topic> {
        if names.is_empty() {
            return Results::new();
        }
        let metadata = self.metadata(Some(names)).await;
        let result = |name: &String| {
            let topics = &metadata.as_ref().map_err(Clone::clone)?.topics;
            topics.get(name).cloned().unwrap_or_else(|| unknown_topic(name))
        };
        names.iter().map(|name| (name.clone(), result(name))).collect()
    }

    /// Returns a topic's metadata.
    pub async fn describe_topic(&self, name: &str) -> Result<Topic> {
        let mut topics = self.metadata(Some(&[name.to_owned()])).await?.topics;
        topics.remove(name).unwrap_or_else(|| unknown_topic(name))
    }

    /// Returns a topic's current metadata. Fails if it has been deleted, even if another topic now
    /// has its name, because the new topic's offsets mean something else.
    pub async fn refresh_topic(&self, topic: &Topic) -> Result<Topic> {
        let current = self.describe_topic(&topic.name).await?;
        topic.check_id(current.id).map(|()| current)
    }

    /// Returns the size of each partition at its leader, in bytes. This needs the `Describe`
    /// permission on the cluster.
    pub async fn partition_sizes(
        &self,
        partitions: &[TopicPartition],
    ) -> Results<TopicPartition, i64> {
        self.route(partitions.to_vec(), |leader, partitions| async move {
            let topics = by_topic(partitions.iter().map(|key| (key, key.partition)));
            let topics = topics.map(|(name, indexes)| {
                DescribableLogDirTopic::default().with_topic(name).with_partitions(indexes)
            });
            let request = DescribeLogDirsRequest::default().with_topics(Some(topics.collect()));
            let response = self.send_to(&leader, &request).await?;
            check(response.error_code, None, || Subject::new("partition sizes"))?;
            let mut sizes = Results::new();
            for topic in response.results.iter().flat_map(|dir| &dir.topics) {
                for log in topic.partitions.iter().filter(|log| !log.is_future_key) {
                    let partition = TopicPartition::new(&topic.name, log.partition_index);
                    sizes.insert(partition, Ok(log.partition_size));
                }
            }
            Ok(sizes)
        })
        .await
    }

    /// Creates a topic.
    pub async fn create_topic(&self, topic: &NewTopic) -> Result<CreatedTopic> {
        let configs = topic.configs.iter().map(|(name, value)| {
            CreatableTopicConfig::default()
                .with_name(wire_string(name))
                .with_value(Some(wire_string(value)))
        });
        let creatable = CreatableTopic::default()
            .with_name(topic_name(&topic.name))
            .with_num_partitions(topic.partitions.unwrap_or(DEFAULT_PARTITIONS))
            .with_replication_factor(topic.replication_factor.unwrap_or(DEFAULT_REPLICATION_FACTOR))
            .with_configs(configs.collect());
        let request = CreateTopicsRequest::default()
            .with_topics(vec![creatable])
            .with_timeout_ms(self.broker_timeout_ms());
        let created = self.send_once(&request).await?.topics.pop().unwrap_or_default();
        check(created.error_code, created.error_message.as_ref(), || Subject::topic(&topic.name))?;
        self.wait_for_partitions(&topic.name, created.num_partitions).await;
        Ok(CreatedTopic {
            partitions: created.num_partitions,
            replication_factor: created.replication_factor,
        })
    }

    /// Increases a topic's number of partitions to `count`.
    pub async fn create_partitions(&self, name: &str, count: i32) -> Result<()> {
        let topic = CreatePartitionsTopic::default().with_name(topic_name(name));
        let request = CreatePartitionsRequest::default()
            .with_topics(vec![topic.with_count(count).with_assignments(None)])
            .with_timeout_ms(self.broker_timeout_ms());
        for result in self.send_once(&request).await?.results {
            check(result.error_code, result.error_message.as_ref(), || Subject::topic(name))?;
        }
        self.wait_for_partitions(name, count).await;
        Ok(())
    }

    /// Waits until metadata shows new partitions. Kafka's brokers learn of them only after the
    /// controller has responded, so the user's next command could miss them.
    async fn wait_for_partitions(&self, name: &str, count: i32) {
        let is_visible = || async {
            let topic = self.describe_topic(name).await;
            match topic.and_then(|topic| topic.select_partitions(Some(count - 1))) {
                Err(error) if count > 0 && error.is_not_found() => {
                    Err(Subject::topic(name).error(ResponseError::LeaderNotAvailable))
                }
                _ => Ok(()),
            }
        };
        self.retry(is_visible).await.ok(); // The change itself has succeeded.
    }

    /// Deletes a topic and its records.
    pub async fn delete_topic(&self, name: &str) -> Result<()> {
        let request = DeleteTopicsRequest::default()
            .with_topic_names(vec![topic_name(name)])
            .with_timeout_ms(self.broker_timeout_ms());
        for result in self.send_once(&request).await?.responses {
            check(result.error_code, result.error_message.as_ref(), || Subject::topic(name))?;
        }
        Ok(())
    }

    /// Deletes each partition's records before an offset, and returns the new log start offsets.
    /// The request has no topic id, so each attempt first checks that `topic` has not been
    /// recreated.
    pub async fn delete_records(
        &self,
        topic: &Topic,
        before: &BTreeMap<TopicPartition, i64>,
    ) -> Results<TopicPartition, i64> {
        let partitions: Vec<TopicPartition> = before.keys().cloned().collect();
        self.route(partitions, |leader, partitions| async move {
            self.refresh_topic(topic).await?;
            let entries = partitions.iter().map(|partition| {
                let entry =
                    DeleteRecordsPartition::default().with_partition_index(partition.partition);
                (partition, entry.with_offset(before[partition]))
            });
            let topics = by_topic(entries).map(|(name, entries)| {
                DeleteRecordsTopic::default().with_name(name).with_partitions(entries)
            });
            let request = DeleteRecordsRequest::default()
                .with_topics(topics.collect())
                .with_timeout_ms(self.broker_timeout_ms());
            let mut results = Results::new();
            for topic in self.send_to(&leader, &request).await?.topics {
                for result in topic.partitions {
                    let partition = TopicPartition::new(&topic.name, result.partition_index);
                    let checked = check(result.error_code, None, || Subject::topic(&topic.name));
                    results.insert(partition, checked.map(|()| result.low_watermark));
                }
            }
            Ok(results)
        })
        .await
    }
}

fn unknown_topic(name: &str) -> Result<Topic> {
    Err(Subject::topic(name).error(ResponseError::UnknownTopicOrPartition))
}
