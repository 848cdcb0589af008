//! `AlterPartitionReassignments`: changes the brokers that are advertised for partitions (KIP-455).
//! No records move, so a reassignment is complete when it is acknowledged.

use std::collections::BTreeMap;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::alter_partition_reassignments_request::{
    ReassignablePartition, ReassignableTopic,
};
use kafka_protocol::messages::alter_partition_reassignments_response::{
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
};
use straum_engine::WriteBatch;

use super::replicas::validate_assignment;
use crate::api::call::{ApiCall, CloseConnection};
use crate::api::errors::{ApiError, ErrorFields};
use crate::api::write::{self, AdminOperation};
use crate::audit::{self, AuditedChange};
use crate::metadata::acls::Resource;
use crate::metadata::image::MetadataImage;
use crate::metadata::nodes::{Node, advertised_replicas};
use crate::metadata::topics::{self, ReplicaPlacement, Topic};

pub(crate) async fn handle(
    call: ApiCall,
    request: AlterPartitionReassignmentsRequest,
) -> Result<AlterPartitionReassignmentsResponse, CloseConnection> {
    let admin = AdminOperation::start(&call, request.timeout_ms).await?;
    let may_resize = request.allow_replication_factor_change;
    let mut response = AlterPartitionReassignmentsResponse::default()
        .with_allow_replication_factor_change(may_resize)
        .with_error_message(None);
    if let Err(error) = call.context.authorizer(&call.server.broker.image()).authorize_cluster() {
        return Ok(response.with_error_code(error.code()));
    }
    let nodes = call.live_brokers().await?.nodes;
    // A topic may be listed more than once, but is written once.
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for topic in request.topics {
        topics.entry(topic.name).or_default().extend(topic.partitions);
    }
    // One topic at a time, because each write repeats all of its topic's assignments.
    for (name, partitions) in topics {
        let topic = &ReassignableTopic::default().with_name(name).with_partitions(partitions);
        let plan = |image: &_| plan_reassignment(&call, image, &nodes, topic, may_resize);
        let audit = start_audit(&call, topic);
        let results = admin.propose(plan).await;
        let results = results.unwrap_or_else(|error| vec![Err(error); topic.partitions.len()]);
        // The topic has changed if any of its partitions has.
        let outcome = results.iter().find(|result| result.is_ok()).or(results.first());
        audit.unless(outcome.is_none()).finish(outcome.map_or(0, write::error_code));
        let partitions = topic.partitions.iter().zip(results).map(|(partition, result)| {
            let error = ErrorFields::from(result);
            ReassignablePartitionResponse::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(error.code)
                .with_error_message(error.message)
        });
        let result = ReassignableTopicResponse::default().with_name(topic.name.clone());
        response.responses.push(result.with_partitions(partitions.collect()));
    }
    Ok(response)
}

fn start_audit(call: &ApiCall, topic: &ReassignableTopic) -> AuditedChange {
    let partitions = topic.partitions.iter().map(|partition| {
        let ids = partition.replicas.iter().flatten().map(|id| id.0);
        format!("{}=[{}]", partition.partition_index, audit::list(ids))
    });
    call.context.audit(Resource::Topic(&topic.name), audit::list(partitions))
}

/// Builds the write batch for a topic's valid reassignments, and the result for each partition.
fn plan_reassignment(
    call: &ApiCall,
    image: &MetadataImage,
    nodes: &[Node],
    requested: &ReassignableTopic,
    may_resize: bool,
) -> Result<(WriteBatch, Vec<Result<(), ApiError>>), ApiError> {
    let authorizer = call.context.authorizer(image);
    let topic = authorizer.topic_as_cluster_admin(&requested.name)?;
    let mut changes = Vec::new();
    let results = requested.partitions.iter().map(|partition| {
        let ids = validate_reassignment(nodes, topic, partition, may_resize)?;
        changes.push((partition.partition_index, ids));
        Ok(())
    });
    let results = results.collect();
    let mut batch = image.require_topic_unchanged(&topic.name);
    if !changes.is_empty() {
        let mut replicas = ReplicaPlacement::clone(&topic.replicas);
        replicas.assignments.extend(changes);
        if replicas.assignments.len() == topic.logs.len() {
            // As in Kafka, partitions that are added later get as many replicas as the first.
            replicas.factor = replicas.count(0).and_then(|count| count.try_into().ok());
        }
        let name = &topic.name;
        let count = topic.partition_count();
        topics::push_upsert_command(&mut batch, name, topic.id, count, &topic.configs, &replicas);
    }
    Ok((batch, results))
}

fn validate_reassignment(
    nodes: &[Node],
    topic: &Topic,
    requested: &ReassignablePartition,
    may_resize: bool,
) -> Result<Box<[i32]>, ApiError> {
    let partition = requested.partition_index;
    if topic.log_name(partition).is_none() {
        return Err(ApiError::from(ResponseError::UnknownTopicOrPartition));
    }
    let Some(ids) = &requested.replicas else {
        return Err(ApiError::from(ResponseError::NoReassignmentInProgress)); // A cancellation.
    };
    let current_count = advertised_replicas(nodes, topic, partition).len();
    let ids = validate_assignment(ids, nodes, current_count)?;
    if !may_resize && ids.len() != current_count {
        let reason =
            format!("the replication factor would change from {current_count} to {}", ids.len());
        return Err(ApiError::new(ResponseError::InvalidReplicationFactor, reason));
    }
    Ok(ids)
}
