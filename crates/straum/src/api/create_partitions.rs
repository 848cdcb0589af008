//! `CreatePartitions`: adds partitions to a topic.

use std::collections::HashSet;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_partitions_request::{
    CreatePartitionsAssignment, CreatePartitionsTopic,
};
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::{
    BrokerId, CreatePartitionsRequest, CreatePartitionsResponse, TopicName,
};
use straum_engine::WriteBatch;

use super::admin::{Admin, ApiError, concurrently, too_many_partitions};
use super::call::{Call, CloseConnection};
use super::{error_fields, repeated, with_message};
use crate::metadata::image::MetadataImage;
use crate::metadata::topics::{self, MAX_PARTITIONS};

pub(crate) async fn handle(
    call: Call,
    request: CreatePartitionsRequest,
) -> Result<CreatePartitionsResponse, CloseConnection> {
    let admin = &Admin::begin(&call, request.timeout_ms).await?;
    let client = Arc::clone(&call.context.client);
    let nodes = call.server.broker.read_local(move |broker| broker.nodes(&client)).await?;
    let ids = &nodes.iter().map(|node| BrokerId(node.id)).collect::<Vec<_>>();
    let repeated = repeated(request.topics.iter().map(|topic| &topic.name));
    let (call, validate_only) = (&call, request.validate_only);
    let mut changes = Vec::new();
    for topic in request.topics.iter().filter(|topic| !repeated.contains(&topic.name)) {
        changes.push(move || async move {
            result(&topic.name, admin.change(|it| plan(call, it, topic, ids, validate_only)).await)
        });
    }
    let mut results = concurrently(changes).await;
    results.extend(repeated.iter().map(|name| {
        let reason = "the request names the topic more than once".into();
        result(name, Err((ResponseError::InvalidRequest, reason)))
    }));
    Ok(CreatePartitionsResponse::default().with_results(results))
}

fn result(name: &TopicName, created: Result<(), ApiError>) -> CreatePartitionsTopicResult {
    let (error_code, message) = error_fields(created);
    let result = CreatePartitionsTopicResult::default().with_name(name.clone());
    result.with_error_code(error_code).with_error_message(message)
}

fn plan(
    call: &Call,
    image: &MetadataImage,
    wanted: &CreatePartitionsTopic,
    ids: &[BrokerId],
    validate_only: bool,
) -> Result<(WriteBatch, ()), ApiError> {
    let topic = call.context.access(image).topic(&wanted.name).map_err(with_message)?;
    let before = topic.partition_count();
    let count = u32::try_from(wanted.count).unwrap_or(0);
    if count <= before || count > MAX_PARTITIONS {
        let reason =
            format!("the partition count must be above {before} and at most {MAX_PARTITIONS}");
        return Err((ResponseError::InvalidPartitions, reason));
    }
    if !image.has_capacity_for(count - before) {
        return Err(too_many_partitions());
    }
    let is_possible = |replicas: &CreatePartitionsAssignment| {
        let mut others = HashSet::new();
        !replicas.broker_ids.is_empty()
            && replicas.broker_ids.iter().all(|id| ids.contains(id) && others.insert(id))
    };
    if let Some(assignments) = &wanted.assignments
        && (assignments.len() != (count - before) as usize || !assignments.iter().all(is_possible))
    {
        let reason = format!("each new partition can be assigned to these brokers only: {ids:?}");
        return Err((ResponseError::InvalidReplicaAssignment, reason));
    }
    let mut batch = image.if_topic_unchanged(&topic.name);
    if !validate_only {
        topics::put(&mut batch, &topic.name, topic.id, count, &topic.configs);
    }
    Ok((batch, ()))
}
