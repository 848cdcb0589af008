//! Requests about one topic.

use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    CreatePartitionsRequest, CreateTopicsRequest, DeleteTopicsRequest, MetadataRequest,
};

use crate::common::topic_name;

/// Builds a `CreateTopics` request with a replication factor of 1.
pub(crate) fn create_topic_request(topic: &str, partitions: i32) -> CreateTopicsRequest {
    let topic = CreatableTopic::default().with_name(topic_name(topic));
    let topic = topic.with_num_partitions(partitions).with_replication_factor(1);
    CreateTopicsRequest::default().with_topics(vec![topic])
}

/// Builds a request that grows a topic to `count` partitions.
pub(crate) fn create_partitions_request(topic: &str, count: i32) -> CreatePartitionsRequest {
    let topic = CreatePartitionsTopic::default().with_name(topic_name(topic));
    let topic = topic.with_count(count).with_assignments(None);
    CreatePartitionsRequest::default().with_topics(vec![topic])
}

/// Builds a `DeleteTopics` request for versions up to 5.
pub(crate) fn delete_topic_request(topic: &str) -> DeleteTopicsRequest {
    DeleteTopicsRequest::default().with_topic_names(vec![topic_name(topic)])
}

/// Builds a `Metadata` request for one topic.
pub(crate) fn metadata_request(topic: &str, auto_creates: bool) -> MetadataRequest {
    let topic = MetadataRequestTopic::default().with_name(Some(topic_name(topic)));
    let request = MetadataRequest::default().with_topics(Some(vec![topic]));
    request.with_allow_auto_topic_creation(auto_creates)
}
