//! Requests about configs, partition assignments and the cluster's features.

use std::collections::BTreeMap;

use kafka_protocol::messages::alter_partition_reassignments_request::{
    ReassignablePartition, ReassignableTopic,
};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_quorum_request::{PartitionData, TopicData};
use kafka_protocol::messages::elect_leaders_request::TopicPartitions;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::update_features_request::FeatureUpdateKey;
use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, ApiVersionsRequest, BrokerId, DescribeConfigsRequest,
    DescribeConfigsResponse, DescribeQuorumRequest, ElectLeadersRequest,
    IncrementalAlterConfigsRequest, UpdateFeaturesRequest,
};
use kafka_protocol::protocol::StrBytes;

use crate::common::{str_bytes, topic_name};

/// What a config belongs to, and its name.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ConfigResource<'a> {
    Topic(&'a str),
    /// One broker, by node ID. The empty ID means the same as `Cluster`.
    Broker(&'a str),
    /// The default for all brokers.
    Cluster,
    Group(&'a str),
    /// The log levels of one broker, by node ID.
    BrokerLogger(&'a str),
}

impl ConfigResource<'_> {
    /// Returns Kafka's code for the resource type.
    pub(crate) fn type_code(self) -> i8 {
        match self {
            Self::Topic(_) => 2,
            Self::Broker(_) | Self::Cluster => 4,
            Self::BrokerLogger(_) => 8,
            Self::Group(_) => 32,
        }
    }

    pub(crate) fn name(self) -> StrBytes {
        match self {
            Self::Topic(name)
            | Self::Broker(name)
            | Self::BrokerLogger(name)
            | Self::Group(name) => str_bytes(name),
            Self::Cluster => StrBytes::default(),
        }
    }
}

/// Builds a request for all configs of a resource.
pub(crate) fn describe_configs_request(resource: ConfigResource<'_>) -> DescribeConfigsRequest {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(resource.type_code())
        .with_resource_name(resource.name())
        .with_configuration_keys(None);
    DescribeConfigsRequest::default().with_resources(vec![resource])
}

/// Builds a request that sets a resource's config, or resets it if `value` is `None`.
pub(crate) fn alter_config_request(
    resource: ConfigResource<'_>,
    name: &str,
    value: Option<&str>,
) -> IncrementalAlterConfigsRequest {
    let config = AlterableConfig::default()
        .with_name(str_bytes(name))
        .with_config_operation(i8::from(value.is_none()))
        .with_value(value.map(str_bytes));
    let resource = AlterConfigsResource::default()
        .with_resource_type(resource.type_code())
        .with_resource_name(resource.name())
        .with_configs(vec![config]);
    IncrementalAlterConfigsRequest::default().with_resources(vec![resource])
}

/// Returns the configs that are overridden on the first topic of a `DescribeConfigs` response.
pub(crate) fn topic_config_overrides(
    described: &DescribeConfigsResponse,
) -> BTreeMap<String, String> {
    /// Kafka's config source for a per-topic override.
    const DYNAMIC_TOPIC_CONFIG: i8 = 1;
    let configs = described.results[0].configs.iter();
    configs
        .filter(|config| config.config_source == DYNAMIC_TOPIC_CONFIG)
        .map(|config| (config.name.to_string(), config.value.as_ref().unwrap().to_string()))
        .collect()
}

pub(crate) fn broker_ids(ids: &[i32]) -> Vec<BrokerId> {
    ids.iter().copied().map(BrokerId).collect()
}

/// Builds a request that assigns partitions of topic `t` to replicas. `None` cancels a
/// reassignment.
pub(crate) fn reassign_request(
    partitions: &[(i32, Option<&[i32]>)],
) -> AlterPartitionReassignmentsRequest {
    let partitions = partitions.iter().map(|(partition, ids)| {
        let requested = ReassignablePartition::default().with_partition_index(*partition);
        requested.with_replicas(ids.map(broker_ids))
    });
    let topic = ReassignableTopic::default().with_name(topic_name("t"));
    AlterPartitionReassignmentsRequest::default()
        .with_topics(vec![topic.with_partitions(partitions.collect())])
}

/// Builds a request for partitions of topic `t`.
pub(crate) fn elect_leaders_request(partitions: &[i32]) -> ElectLeadersRequest {
    let topic = TopicPartitions::default().with_topic(topic_name("t"));
    ElectLeadersRequest::default()
        .with_topic_partitions(Some(vec![topic.with_partitions(partitions.into())]))
}

/// Builds a request for partition 0 of a topic.
pub(crate) fn describe_quorum_request(topic: &str) -> DescribeQuorumRequest {
    let topic = TopicData::default().with_topic_name(topic_name(topic));
    DescribeQuorumRequest::default()
        .with_topics(vec![topic.with_partitions(vec![PartitionData::default()])])
}

/// Builds a request that sets the level of one feature.
pub(crate) fn update_feature_request(name: &str, level: i16) -> UpdateFeaturesRequest {
    let update = FeatureUpdateKey::default().with_feature(str_bytes(name));
    UpdateFeaturesRequest::default()
        .with_feature_updates(vec![update.with_max_version_level(level)])
}

/// Returns a request for version 3 or later.
pub(crate) fn api_versions_request(name: &str, version: &str) -> ApiVersionsRequest {
    let request = ApiVersionsRequest::default().with_client_software_name(str_bytes(name));
    request.with_client_software_version(str_bytes(version))
}
