//! Creates, describes, grows and deletes topics.

use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use kafka_protocol::messages::{CreateTopicsRequest, MetadataRequest, MetadataResponse};

use crate::common::{
    Client, Status, create_partitions_request, delete_topic_request, metadata_request, str_bytes,
    topic_name,
};

impl Client {
    /// Creates a topic with a replication factor of 3.
    pub(crate) async fn create_topic(
        &mut self,
        topic: &str,
        partitions: i32,
        configs: &[(&str, &str)],
    ) {
        let topic = creatable_topic(topic, configs)
            .with_num_partitions(partitions)
            .with_replication_factor(3);
        let request = CreateTopicsRequest::default().with_topics(vec![topic]);
        let created = self.request(&request, 7).await;
        assert_eq!(created.topics[0].error_code, 0, "{created:?}");
    }

    /// Creates a topic with the broker's default partition count and replication factor.
    pub(crate) async fn try_create_topic(
        &mut self,
        topic: &str,
        configs: &[(&str, &str)],
    ) -> Status {
        let topic =
            creatable_topic(topic, configs).with_num_partitions(-1).with_replication_factor(-1);
        let request = CreateTopicsRequest::default().with_topics(vec![topic]);
        let created = self.request(&request, 7).await.topics.remove(0);
        Status::new(created.error_code, created.error_message)
    }

    /// Grows a topic to `count` partitions. Returns the error code.
    pub(crate) async fn create_partitions(&mut self, topic: &str, count: i32) -> i16 {
        self.request(&create_partitions_request(topic, count), 3).await.results[0].error_code
    }

    /// Deletes a topic by name. Returns the error code.
    pub(crate) async fn delete_topic(&mut self, topic: &str) -> i16 {
        self.request(&delete_topic_request(topic), 5).await.responses[0].error_code
    }

    /// Sends `Metadata` for one topic.
    pub(crate) async fn metadata(&mut self, topic: &str, auto_creates: bool) -> MetadataResponse {
        self.request(&metadata_request(topic, auto_creates), 12).await
    }

    /// Sends `Metadata` for all topics.
    pub(crate) async fn list_topics(&mut self) -> Vec<MetadataResponseTopic> {
        self.request(&MetadataRequest::default().with_topics(None), 9).await.topics
    }
}

fn creatable_topic(topic: &str, configs: &[(&str, &str)]) -> CreatableTopic {
    let configs = configs.iter().map(|(name, value)| {
        CreatableTopicConfig::default()
            .with_name(str_bytes(name))
            .with_value(Some(str_bytes(value)))
    });
    CreatableTopic::default().with_name(topic_name(topic)).with_configs(configs.collect())
}
