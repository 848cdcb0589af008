//! `CreatePartitions`: adds partitions to a topic.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::{CreatePartitionsRequest, CreatePartitionsResponse, TopicName};
use straum_engine::WriteBatch;

use super::mutation_quota::MutationQuota;
use super::replicas::validate_assignment;
use crate::api::call::{ApiCall, CloseConnection};
use crate::api::duplicates::find_duplicates;
use crate::api::errors::{ApiError, ErrorFields};
use crate::api::write::{AdminOperation, partition_limit_error, run_concurrently};
use crate::metadata::acls::Resource;
use crate::metadata::image::MetadataImage;
use crate::metadata::nodes::{Node, advertised_replicas};
use crate::metadata::topics::{self, MAX_PARTITIONS, ReplicaPlacement};

/// The first version that can fail with `THROTTLING_QUOTA_EXCEEDED`.
const FIRST_VERSION_WITH_QUOTA_ERROR: i16 = 3;

pub(crate) async fn handle(
    call: ApiCall,
    request: CreatePartitionsRequest,
) -> Result<CreatePartitionsResponse, CloseConnection> {
    let admin = &AdminOperation::start(&call, request.timeout_ms).await?;
    let nodes = &call.live_brokers().await?.nodes;
    let duplicates = find_duplicates(request.topics.iter().map(|topic| &topic.name));
    let call = &call;
    let validate_only = request.validate_only;
    let is_strict = call.context.version >= FIRST_VERSION_WITH_QUOTA_ERROR;
    let quota = &MutationQuota::new(call, is_strict);

    let mut changes = Vec::new();
    for topic in request.topics.iter().filter(|topic| !duplicates.contains(&topic.name)) {
        changes.push(move || async move {
            let charge = quota.for_topic();
            let audit = call
                .context
                .audit(Resource::Topic(&topic.name), format_args!("partitions={}", topic.count));
            let audit = audit.unless(validate_only);
            let plan =
                |image: &_| plan_new_partitions(call, image, topic, nodes, validate_only, &charge);
            let result = topic_result(&topic.name, admin.propose(plan).await);
            audit.finish(result.error_code);
            result
        });
    }
    let mut results = run_concurrently(changes).await;
    results.extend(duplicates.iter().map(|name| {
        let reason = "duplicate topic name in request";
        topic_result(name, Err(ApiError::new(ResponseError::InvalidRequest, reason)))
    }));
    Ok(CreatePartitionsResponse::default()
        .with_results(results)
        .with_throttle_time_ms(quota.throttle()))
}

fn topic_result(name: &TopicName, created: Result<(), ApiError>) -> CreatePartitionsTopicResult {
    let error = ErrorFields::from(created);
    let result = CreatePartitionsTopicResult::default().with_name(name.clone());
    result.with_error_code(error.code).with_error_message(error.message)
}

fn plan_new_partitions(
    call: &ApiCall,
    image: &MetadataImage,
    requested: &CreatePartitionsTopic,
    nodes: &[Node],
    validate_only: bool,
    charge: &impl Fn(u32) -> Result<(), ApiError>,
) -> Result<(WriteBatch, ()), ApiError> {
    let topic = call.context.authorizer(image).topic(&requested.name)?;
    let current_count = topic.partition_count();
    let count = u32::try_from(requested.count).unwrap_or(0);
    if count <= current_count || count > MAX_PARTITIONS {
        let reason = format!(
            "partition count must be greater than the current {current_count} and at most \
             {MAX_PARTITIONS}"
        );
        return Err(ApiError::new(ResponseError::InvalidPartitions, reason));
    }
    if !image.has_capacity_for(count - current_count) {
        return Err(partition_limit_error());
    }

    let mut replicas = ReplicaPlacement::clone(&topic.replicas);
    if let Some(assignments) = &requested.assignments {
        let factor = advertised_replicas(nodes, topic, 0).len();
        if assignments.len() != (count - current_count) as usize
            || assignments.iter().any(|assigned| assigned.broker_ids.len() != factor)
        {
            let reason = format!("each new partition needs one assignment of {factor} replicas");
            return Err(ApiError::new(ResponseError::InvalidReplicaAssignment, reason));
        }
        for (partition, assigned) in (current_count.cast_signed()..).zip(assignments) {
            let ids = validate_assignment(&assigned.broker_ids, nodes, factor)?;
            replicas.assignments.insert(partition, ids);
        }
    }

    let mut batch = image.require_topic_unchanged(&topic.name);
    if !validate_only {
        charge(count - current_count)?;
        topics::push_upsert_command(
            &mut batch,
            &topic.name,
            topic.id,
            count,
            &topic.configs,
            &replicas,
        );
    }
    Ok((batch, ()))
}
