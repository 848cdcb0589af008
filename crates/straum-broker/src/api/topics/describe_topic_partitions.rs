//! `DescribeTopicPartitions`: a paginated alternative to `Metadata`.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_topic_partitions_response::{
    Cursor, DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
};
use kafka_protocol::messages::{
    BrokerId, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse, TopicName,
    describe_topic_partitions_request,
};

use super::replicas::replica_ids;
use crate::api::call::RequestContext;
use crate::api::read::ClusterView;
use crate::api::wire::to_wire_string;
use crate::auth::authorizer::Authorizer;
use crate::metadata::acls::Resource;

/// The maximum number of partitions per page, as in Kafka (`max.request.partition.size.limit`).
const MAX_PARTITIONS_PER_PAGE: usize = 2_000;

pub(crate) fn handle(
    view: &ClusterView<'_>,
    request: &DescribeTopicPartitionsRequest,
    context: &RequestContext,
) -> DescribeTopicPartitionsResponse {
    let cursor = request.cursor.as_ref();
    let start_topic = cursor.map_or_else(String::new, |cursor| cursor.topic_name.to_string());
    let mut start_partition = cursor.map_or(0, |cursor| cursor.partition_index);
    let lists_cursor = |cursor: &describe_topic_partitions_request::Cursor| {
        request.topics.is_empty()
            || request.topics.iter().any(|topic| topic.name == cursor.topic_name)
    };
    if start_partition < 0 || !request.cursor.iter().all(lists_cursor) {
        let invalid = request.topics.iter().map(|topic| {
            DescribeTopicPartitionsResponseTopic::default()
                .with_name(Some(topic.name.clone()))
                .with_error_code(ResponseError::InvalidRequest.code())
        });
        return DescribeTopicPartitionsResponse::default().with_topics(invalid.collect());
    }

    let authorizer = context.authorizer(view.image);
    let mut names: Vec<String> = if request.topics.is_empty() {
        // Each topic takes at least one partition of the page, except perhaps the first topic. One
        // more topic is needed for the next cursor.
        let topics = authorizer.topics_from(&start_topic).take(MAX_PARTITIONS_PER_PAGE + 2);
        topics.map(|topic| topic.name.to_string()).collect()
    } else {
        request.topics.iter().map(|topic| topic.name.to_string()).collect()
    };
    names.sort_unstable();
    names.dedup();

    let limit = usize::try_from(request.response_partition_limit).unwrap_or(0);
    let mut remaining = limit.clamp(1, MAX_PARTITIONS_PER_PAGE);
    let mut response = DescribeTopicPartitionsResponse::default();
    for name in names.into_iter().filter(|name| *name >= start_topic) {
        let first_partition =
            if name == start_topic { std::mem::take(&mut start_partition) } else { 0 };
        if remaining == 0 {
            let cursor = Cursor::default().with_topic_name(TopicName(to_wire_string(&name)));
            return response.with_next_cursor(Some(cursor.with_partition_index(first_partition)));
        }
        let topic = describe_topic(&authorizer, view, &name, first_partition, remaining);
        remaining -= topic.partitions.len();
        let next = first_partition + i32::try_from(topic.partitions.len()).unwrap_or(0);
        response.topics.push(topic);
        if authorizer.log_name(&name, next).is_ok() {
            let cursor = Cursor::default().with_topic_name(TopicName(to_wire_string(&name)));
            return response.with_next_cursor(Some(cursor.with_partition_index(next)));
        }
    }
    response
}

fn describe_topic(
    authorizer: &Authorizer<'_>,
    view: &ClusterView<'_>,
    name: &str,
    first_partition: i32,
    max_partitions: usize,
) -> DescribeTopicPartitionsResponseTopic {
    let described = DescribeTopicPartitionsResponseTopic::default()
        .with_name(Some(TopicName(to_wire_string(name))));
    let operations = || authorizer.authorized_operations(Resource::Topic(name));
    let topic = match authorizer.topic_with_valid_name(name) {
        Ok(topic) => topic,
        Err(error @ ResponseError::TopicAuthorizationFailed) => {
            return described.with_error_code(error.code());
        }
        Err(error) => {
            let described = described.with_error_code(error.code());
            return described.with_topic_authorized_operations(operations());
        }
    };
    let skipped = usize::try_from(first_partition).unwrap_or(0);
    let partition = |(partition, _)| {
        let replicas = replica_ids(view.nodes, topic, partition);
        DescribeTopicPartitionsResponsePartition::default()
            .with_partition_index(partition)
            .with_leader_id(replicas.first().copied().unwrap_or(BrokerId(-1)))
            .with_leader_epoch(view.leader_epoch)
            .with_replica_nodes(replicas.clone())
            .with_isr_nodes(replicas)
            .with_eligible_leader_replicas(Some(Vec::new())) // The Java client fails on null.
            .with_last_known_elr(Some(Vec::new()))
    };
    described
        .with_topic_id(topic.id)
        .with_partitions(
            (0..).zip(&*topic.logs).skip(skipped).take(max_partitions).map(partition).collect(),
        )
        .with_topic_authorized_operations(operations())
}
