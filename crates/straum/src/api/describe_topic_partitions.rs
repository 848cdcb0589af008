//! `DescribeTopicPartitions`: topics as in `Metadata`, a page at a time.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_topic_partitions_response::{
    Cursor, DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
};
use kafka_protocol::messages::{
    BrokerId, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse, TopicName,
};

use super::metadata::replica_ids;
use super::text;
use crate::api::call::RequestContext;
use crate::auth::access::Access;
use crate::broker::Broker;
use crate::metadata::acls::Resource;
use crate::metadata::nodes::Node;

/// The maximum partitions per page, as in Kafka (`max.request.partition.size.limit`).
const MAX_PARTITIONS: usize = 2_000;

pub(crate) fn handle(
    broker: &Broker,
    request: &DescribeTopicPartitionsRequest,
    context: &RequestContext,
) -> DescribeTopicPartitionsResponse {
    let (start, mut first) = match &request.cursor {
        Some(cursor) => (cursor.topic_name.to_string(), cursor.partition_index),
        None => (String::new(), 0),
    };
    let access = context.access(broker.image());
    let mut names: Vec<String> = if request.topics.is_empty() {
        access.topics_from(&start).map(|topic| topic.name.to_string()).collect()
    } else {
        request.topics.iter().map(|topic| topic.name.to_string()).collect()
    };
    names.sort_unstable();
    names.dedup();
    let limit = usize::try_from(request.response_partition_limit).unwrap_or(0);
    let mut left = limit.clamp(1, MAX_PARTITIONS);
    let nodes = broker.nodes(&context.client);
    let mut response = DescribeTopicPartitionsResponse::default();
    for name in names.into_iter().filter(|name| *name >= start) {
        let from = if name == start { std::mem::take(&mut first) } else { 0 };
        if left == 0 {
            let cursor = Cursor::default().with_topic_name(TopicName(text(&name)));
            return response.with_next_cursor(Some(cursor.with_partition_index(from)));
        }
        let topic = described(&access, &nodes, &name, from, left);
        left -= topic.partitions.len();
        let next = from + i32::try_from(topic.partitions.len()).unwrap_or(0);
        response.topics.push(topic);
        if access.log(&name, next).is_ok() {
            let cursor = Cursor::default().with_topic_name(TopicName(text(&name)));
            return response.with_next_cursor(Some(cursor.with_partition_index(next)));
        }
    }
    response
}

fn described(
    access: &Access<'_>,
    nodes: &[Node],
    name: &str,
    from: i32,
    most: usize,
) -> DescribeTopicPartitionsResponseTopic {
    let described =
        DescribeTopicPartitionsResponseTopic::default().with_name(Some(TopicName(text(name))));
    let operations = || access.operations(Resource::Topic(name));
    let topic = match access.topic(name) {
        Ok(topic) => topic,
        Err(error @ ResponseError::TopicAuthorizationFailed) => {
            return described.with_error_code(error.code());
        }
        Err(error) => {
            let described = described.with_error_code(error.code());
            return described.with_topic_authorized_operations(operations());
        }
    };
    let skipped = usize::try_from(from).unwrap_or(0);
    let partition = |(partition, _)| {
        let replicas = replica_ids(nodes, topic.id, partition);
        DescribeTopicPartitionsResponsePartition::default()
            .with_partition_index(partition)
            .with_leader_id(replicas.first().copied().unwrap_or(BrokerId(-1)))
            .with_leader_epoch(0)
            .with_replica_nodes(replicas.clone())
            .with_isr_nodes(replicas)
            .with_eligible_leader_replicas(Some(Vec::new())) // Java's client fails on null.
            .with_last_known_elr(Some(Vec::new()))
    };
    described
        .with_topic_id(topic.id)
        .with_partitions((0..).zip(&*topic.logs).skip(skipped).take(most).map(partition).collect())
        .with_topic_authorized_operations(operations())
}
