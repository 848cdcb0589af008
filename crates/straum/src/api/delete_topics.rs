//! `DeleteTopics`, by name or by id. Background maintenance frees the disk space later.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::{DeleteTopicsRequest, DeleteTopicsResponse, TopicName};
use straum_engine::{Command, WriteBatch};

use super::admin::{Admin, concurrently};
use super::call::{Call, CloseConnection};
use super::{repeated, text};
use crate::metadata::acl_binding::Operation;
use crate::metadata::acls::Resource;
use crate::metadata::image::MetadataImage;
use crate::metadata::topics;

pub(crate) async fn handle(
    call: Call,
    request: DeleteTopicsRequest,
) -> Result<DeleteTopicsResponse, CloseConnection> {
    let (call, admin) = (&call, &Admin::begin(&call, request.timeout_ms).await?);
    let by_name = request.topic_names.into_iter();
    let by_name = by_name.map(|name| DeleteTopicState::default().with_name(Some(name)));
    let all: Vec<_> = request.topics.into_iter().chain(by_name).collect();
    let repeated = repeated(all.iter().filter_map(|topic| topic.name.as_ref()));
    let mut deletions = Vec::new();
    for topic in all.iter().filter(|it| !it.name.as_ref().is_some_and(|it| repeated.contains(it))) {
        deletions.push(move || async move {
            let deleted = admin.change(|image| Ok(plan(call, image, topic))).await;
            deleted.unwrap_or_else(|(error, _)| failed(topic, error))
        });
    }
    let mut results = concurrently(deletions).await;
    results.extend(repeated.into_iter().map(|name| {
        let topic = DeleteTopicState::default().with_name(Some(name.clone()));
        failed(&topic, ResponseError::InvalidRequest)
    }));
    Ok(DeleteTopicsResponse::default().with_responses(results))
}

fn failed(topic: &DeleteTopicState, error: ResponseError) -> DeletableTopicResult {
    let result = DeletableTopicResult::default().with_name(topic.name.clone());
    result.with_topic_id(topic.topic_id).with_error_code(error.code())
}

/// The batch that deletes a topic and the result if it is applied, or an empty batch and the error.
fn plan(
    call: &Call,
    image: &MetadataImage,
    wanted: &DeleteTopicState,
) -> (WriteBatch, DeletableTopicResult) {
    let access = call.context.access(image);
    let Some(name) =
        wanted.name.as_ref().map(|it| &***it).or_else(|| access.name_of(wanted.topic_id))
    else {
        return (WriteBatch::default(), failed(wanted, ResponseError::UnknownTopicId));
    };
    let may_describe = access.may(Operation::Delete, Resource::Cluster)
        || access.may(Operation::Describe, Resource::Topic(name));
    let topic = match access.topic(name) {
        _ if !may_describe && wanted.name.is_some() => Err(ResponseError::TopicAuthorizationFailed),
        Err(_) if may_describe && !access.exists(name) => {
            Err(ResponseError::UnknownTopicOrPartition)
        }
        topic => topic,
    };
    let named = |result: DeletableTopicResult| result.with_name(Some(TopicName(text(name))));
    match topic {
        Ok(topic) => {
            let mut batch = image.if_topic_unchanged(name);
            batch.push(&Command::DeleteTopic { register: &topics::register(name) });
            (batch, named(DeletableTopicResult::default()).with_topic_id(topic.id))
        }
        // An id is not secret, but the name of its topic may be.
        Err(error) if may_describe => (WriteBatch::default(), named(failed(wanted, error))),
        Err(error) => (WriteBatch::default(), failed(wanted, error)),
    }
}
