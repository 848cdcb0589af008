//! `DeleteTopics`: deletes topics by name or id. Background maintenance frees the disk space later.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::{DeleteTopicsRequest, DeleteTopicsResponse, TopicName};
use straum_engine::{Command, WriteBatch};
use straum_protocol::acl::Operation;
use uuid::Uuid;

use super::mutation_quota::MutationQuota;
use crate::api::call::{ApiCall, CloseConnection};
use crate::api::duplicates::find_duplicates;
use crate::api::errors::ApiError;
use crate::api::wire::to_wire_string;
use crate::api::write::{AdminOperation, run_concurrently};
use crate::audit::AuditedChange;
use crate::metadata::acls::Resource;
use crate::metadata::image::MetadataImage;
use crate::metadata::topics;

/// The first version that can fail with `THROTTLING_QUOTA_EXCEEDED`.
const FIRST_VERSION_WITH_QUOTA_ERROR: i16 = 5;

pub(crate) async fn handle(
    call: ApiCall,
    request: DeleteTopicsRequest,
) -> Result<DeleteTopicsResponse, CloseConnection> {
    let call = &call;
    let admin = &AdminOperation::start(call, request.timeout_ms).await?;
    let by_name = request.topic_names.into_iter();
    let by_name = by_name.map(|name| DeleteTopicState::default().with_name(Some(name)));
    let requested: Vec<_> = request.topics.into_iter().chain(by_name).collect();
    let duplicates = find_duplicates(requested.iter().filter_map(|topic| topic.name.as_ref()));
    let is_strict = call.context.version >= FIRST_VERSION_WITH_QUOTA_ERROR;
    let quota = &MutationQuota::new(call, is_strict);

    let mut deletions = Vec::new();
    let is_duplicate = |name: &TopicName| duplicates.contains(name);
    let resolved: Vec<_> = requested
        .iter()
        .filter(|topic| !topic.name.as_ref().is_some_and(is_duplicate))
        .map(|topic| (topic, resolve_id(call, topic)))
        .collect();
    let duplicate_ids = find_duplicates(resolved.iter().filter_map(|(_, id)| *id));
    for (topic, first_id) in resolved {
        let has_duplicate_id = first_id.is_some_and(|id| duplicate_ids.contains(&id));
        deletions.push(move || async move {
            if has_duplicate_id {
                return error_result(topic, ResponseError::InvalidRequest);
            }
            let charge = quota.for_topic();
            let audit = start_audit(call, &call.server.broker.image(), topic);
            let deleted = admin
                .propose(|image| Ok(plan_deletion(call, image, topic, first_id, &charge)))
                .await;
            let result = deleted.unwrap_or_else(|failure| error_result(topic, failure.error));
            audit.finish(result.error_code);
            result
        });
    }
    let mut results = run_concurrently(deletions).await;
    results.extend(duplicates.into_iter().map(|name| {
        let topic = DeleteTopicState::default().with_name(Some(name.clone()));
        error_result(&topic, ResponseError::InvalidRequest)
    }));
    Ok(DeleteTopicsResponse::default()
        .with_responses(results)
        .with_throttle_time_ms(quota.throttle()))
}

/// Returns the id of the topic that a request means, unless the name is unknown or not authorized.
fn resolve_id(call: &ApiCall, requested: &DeleteTopicState) -> Option<Uuid> {
    let Some(name) = &requested.name else { return Some(requested.topic_id) };
    let image = call.server.broker.image();
    call.context.authorizer(&image).topic(name).ok().map(|topic| topic.id)
}

fn start_audit(call: &ApiCall, image: &MetadataImage, topic: &DeleteTopicState) -> AuditedChange {
    let by_id = || call.context.authorizer(image).topic_name_by_id(topic.topic_id);
    match topic.name.as_ref().map(|name| name.as_str()).or_else(by_id) {
        Some(name) => call.context.audit(Resource::Topic(name), ""),
        None => call.context.audit(format_args!("TopicId:{}", topic.topic_id), ""),
    }
}

fn error_result(topic: &DeleteTopicState, error: ResponseError) -> DeletableTopicResult {
    let result = DeletableTopicResult::default().with_name(topic.name.clone());
    result.with_topic_id(topic.topic_id).with_error_code(error.code())
}

/// Builds the write batch that deletes a topic, and the result to return once it is applied. On
/// error, the write batch is empty. `first_id` is the topic's id as of the request's read barrier.
fn plan_deletion(
    call: &ApiCall,
    image: &MetadataImage,
    requested: &DeleteTopicState,
    first_id: Option<Uuid>,
    charge: &impl Fn(u32) -> Result<(), ApiError>,
) -> (WriteBatch, DeletableTopicResult) {
    if requested.name.is_some() != requested.topic_id.is_nil() {
        // As in Kafka, a topic needs either a name or an id. Both could be different topics.
        return (WriteBatch::default(), error_result(requested, ResponseError::InvalidRequest));
    }
    let authorizer = call.context.authorizer(image);
    let by_id = || authorizer.topic_name_by_id(requested.topic_id);
    let Some(name) = requested.name.as_ref().map(|name| name.as_str()).or_else(by_id) else {
        return (WriteBatch::default(), error_result(requested, ResponseError::UnknownTopicId));
    };

    let may_describe = authorizer.is_allowed(Operation::Delete, Resource::Cluster)
        || authorizer.is_allowed(Operation::Describe, Resource::Topic(name));
    let topic = match authorizer.topic(name) {
        _ if !may_describe && requested.name.is_some() => {
            Err(ResponseError::TopicAuthorizationFailed)
        }
        Err(_) if may_describe && !authorizer.topic_exists(name) => {
            Err(ResponseError::UnknownTopicOrPartition)
        }
        // The topic has been deleted and recreated since the request arrived.
        Ok(topic) if first_id != Some(topic.id) => Err(ResponseError::UnknownTopicOrPartition),
        Ok(topic) => {
            charge(topic.partition_count()).map(|()| topic).map_err(|failure| failure.error)
        }
        Err(error) => Err(error),
    };

    let with_name =
        |result: DeletableTopicResult| result.with_name(Some(TopicName(to_wire_string(name))));
    match topic {
        Ok(topic) => {
            let mut batch = image.require_topic_unchanged(name);
            batch.push(&Command::DeleteTopic { register: &topics::register_name(name) });
            (batch, with_name(DeletableTopicResult::default()).with_topic_id(topic.id))
        }
        // A topic id is not secret, but the topic name may be.
        Err(error) if may_describe => {
            (WriteBatch::default(), with_name(error_result(requested, error)))
        }
        Err(error) => (WriteBatch::default(), error_result(requested, error)),
    }
}
