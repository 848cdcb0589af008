//! Request builders shared by the simulation and the write path tests.

use std::collections::BTreeMap;

use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    CreatePartitionsRequest, CreateTopicsRequest, DeleteTopicsRequest, DescribeConfigsRequest,
    DescribeConfigsResponse, EndTxnRequest, IncrementalAlterConfigsRequest, InitProducerIdRequest,
    InitProducerIdResponse, JoinGroupRequest, MetadataRequest, TransactionalId,
    TxnOffsetCommitRequest,
};

use crate::common::{group_id, str_bytes, topic_name};

/// Kafka's config resource types.
pub(crate) const TOPIC: i8 = 2;
pub(crate) const BROKER: i8 = 4;

/// Kafka's config source for a per-topic override.
const DYNAMIC_TOPIC_CONFIG: i8 = 1;

pub(crate) fn create_topic(topic: &str, partitions: i32) -> CreateTopicsRequest {
    let topic = CreatableTopic::default().with_name(topic_name(topic));
    let topic = topic.with_num_partitions(partitions).with_replication_factor(1);
    CreateTopicsRequest::default().with_topics(vec![topic])
}

pub(crate) fn create_partitions(topic: &str, count: i32) -> CreatePartitionsRequest {
    let topic = CreatePartitionsTopic::default().with_name(topic_name(topic));
    let topic = topic.with_count(count).with_assignments(None);
    CreatePartitionsRequest::default().with_topics(vec![topic])
}

/// Builds a `DeleteTopics` request for versions up to 5.
pub(crate) fn delete_topic(topic: &str) -> DeleteTopicsRequest {
    DeleteTopicsRequest::default().with_topic_names(vec![topic_name(topic)])
}

pub(crate) fn set_config(
    (resource_type, resource): (i8, &str),
    config: &str,
    value: &str,
) -> IncrementalAlterConfigsRequest {
    let config =
        AlterableConfig::default().with_name(str_bytes(config)).with_value(Some(str_bytes(value)));
    let resource = AlterConfigsResource::default()
        .with_resource_type(resource_type)
        .with_resource_name(str_bytes(resource))
        .with_configs(vec![config]);
    IncrementalAlterConfigsRequest::default().with_resources(vec![resource])
}

pub(crate) fn describe_configs(topic: &str) -> DescribeConfigsRequest {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(TOPIC)
        .with_resource_name(str_bytes(topic))
        .with_configuration_keys(None);
    DescribeConfigsRequest::default().with_resources(vec![resource])
}

/// Returns the configs that are overridden on the topic.
pub(crate) fn topic_config_overrides(
    described: &DescribeConfigsResponse,
) -> BTreeMap<String, String> {
    let overrides = described.results[0]
        .configs
        .iter()
        .filter(|config| config.config_source == DYNAMIC_TOPIC_CONFIG);
    overrides
        .map(|config| (config.name.to_string(), config.value.as_ref().unwrap().to_string()))
        .collect()
}

pub(crate) fn metadata(topic: &str, auto_creates: bool) -> MetadataRequest {
    let topic = MetadataRequestTopic::default().with_name(Some(topic_name(topic)));
    let request = MetadataRequest::default().with_topics(Some(vec![topic]));
    request.with_allow_auto_topic_creation(auto_creates)
}

/// Builds a `JoinGroup` request. A member that does not rejoin is evicted two seconds into a
/// rebalance.
pub(crate) fn join_group(id: &str) -> JoinGroupRequest {
    JoinGroupRequest::default()
        .with_group_id(group_id(id))
        .with_session_timeout_ms(300_000)
        .with_rebalance_timeout_ms(2_000)
        .with_protocol_type(str_bytes("test"))
        .with_protocols(vec![JoinGroupRequestProtocol::default().with_name(str_bytes("p"))])
}

pub(crate) fn init_producer(id: &str) -> InitProducerIdRequest {
    InitProducerIdRequest::default()
        .with_transactional_id(Some(TransactionalId(str_bytes(id))))
        .with_transaction_timeout_ms(600_000)
}

/// Builds a version 5 `TxnOffsetCommit` request for partition 0 of a topic, from outside the group.
pub(crate) fn stage_offset(
    (id, producer): (&str, &InitProducerIdResponse),
    group: &str,
    topic: &str,
    offset: i64,
) -> TxnOffsetCommitRequest {
    let partition = TxnOffsetCommitRequestPartition::default().with_committed_offset(offset);
    let topic = TxnOffsetCommitRequestTopic::default().with_name(topic_name(topic));
    TxnOffsetCommitRequest::default()
        .with_transactional_id(TransactionalId(str_bytes(id)))
        .with_producer_id(producer.producer_id)
        .with_producer_epoch(producer.producer_epoch)
        .with_group_id(group_id(group))
        .with_topics(vec![topic.with_partitions(vec![partition])])
}

pub(crate) fn commit_transaction((id, producer): (&str, &InitProducerIdResponse)) -> EndTxnRequest {
    EndTxnRequest::default()
        .with_transactional_id(TransactionalId(str_bytes(id)))
        .with_producer_id(producer.producer_id)
        .with_producer_epoch(producer.producer_epoch)
        .with_committed(true)
}
