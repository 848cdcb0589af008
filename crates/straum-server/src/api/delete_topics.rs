//! `DeleteTopics`, by name or by id. Later upkeep of the journal frees the disk.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::{DeleteTopicsRequest, DeleteTopicsResponse, TopicName};

use super::{code, repeated, text};
use crate::broker::Broker;
use crate::metadata::acls::Resource;
use crate::metadata::rules::Operation;
use crate::server::call::RequestContext;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &DeleteTopicsRequest,
    context: &RequestContext,
) -> DeleteTopicsResponse {
    let by_name = request.topic_names.iter();
    let by_name = by_name.map(|name| DeleteTopicState::default().with_name(Some(name.clone())));
    let all: Vec<_> = request.topics.iter().cloned().chain(by_name).collect();
    let repeated = repeated(all.iter().filter_map(|topic| topic.name.as_ref()));
    let once = all.iter().filter(|it| !it.name.as_ref().is_some_and(|it| repeated.contains(it)));
    let deleted = once.map(|topic| delete(broker, context, topic.clone()));
    let refused = repeated.iter().map(|name| {
        DeletableTopicResult::default()
            .with_name(Some((*name).clone()))
            .with_error_code(ResponseError::InvalidRequest.code())
    });
    DeleteTopicsResponse::default().with_responses(deleted.chain(refused).collect())
}

fn delete(
    broker: &mut Broker,
    context: &RequestContext,
    asked: DeleteTopicState,
) -> DeletableTopicResult {
    let access = context.access(&broker.topics);
    let result = DeletableTopicResult::default().with_name(None);
    let by_id = || access.name_of(asked.topic_id).map(|name| TopicName(text(name)));
    let is_named = asked.name.is_some();
    let Some(name) = asked.name.or_else(by_id) else {
        let error = ResponseError::UnknownTopicId;
        return result.with_topic_id(asked.topic_id).with_error_code(error.code());
    };
    let allowed = access.topic_name(&name);
    let may_describe = access.may(Operation::Delete, Resource::Cluster)
        || access.may(Operation::Describe, Resource::Topic(&name));
    // An id is no secret, but the name of its topic may be one.
    let is_shown = is_named || allowed.is_ok() || may_describe;
    let allowed = match may_describe {
        false if is_named => Err(ResponseError::TopicAuthorizationFailed),
        true if !broker.topics.contains(&name) => Err(ResponseError::UnknownTopicOrPartition),
        _ => allowed,
    };
    let deleted = allowed.and_then(|()| broker.delete_topic(&name));
    let result = result.with_name(is_shown.then_some(name)).with_error_code(code(&deleted));
    result.with_topic_id(deleted.unwrap_or(asked.topic_id))
}
