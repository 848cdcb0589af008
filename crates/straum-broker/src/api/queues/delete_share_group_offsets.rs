//! `DeleteShareGroupOffsets`: makes a share group that has no members forget topics (KIP-932). If
//! it reads one again, it starts where `share.auto.offset.reset` says.

use std::collections::HashSet;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::delete_share_group_offsets_response::DeleteShareGroupOffsetsResponseTopic;
use kafka_protocol::messages::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse, GroupId,
};
use straum_engine::ShareAction;
use uuid::Uuid;

use super::share_offset_changes::{Change, changes_per_step, prepare_group, write_step};
use crate::api::call::{ApiCall, CloseConnection, RequestContext};
use crate::api::duplicates::distinct;
use crate::api::errors::{ApiError, ErrorFields};
use crate::audit;
use crate::broker::coordination::GroupContext;
use crate::metadata::acls::Resource;

pub(crate) async fn handle(
    call: ApiCall,
    request: DeleteShareGroupOffsetsRequest,
) -> Result<DeleteShareGroupOffsetsResponse, CloseConnection> {
    let id = &request.group_id.clone();
    let planned =
        prepare_group(&call, id, false, move |group, context| plan(group, context, &request));
    let responses = match planned.await {
        Ok(responses) => responses,
        Err(error) => return Ok(error_response(error)),
    };

    let deleted = responses.iter().filter(|topic| topic.error_code == 0);
    let topic_ids: HashSet<_> = deleted.clone().map(|topic| topic.topic_id).collect();
    let details = audit::list(deleted.map(|topic| topic.topic_name.as_str()));
    let audit = call.context.audit(Resource::Group(id), details).unless(topic_ids.is_empty());
    let response = match delete_topics(&call, id, Arc::new(topic_ids)).await {
        Ok(()) => DeleteShareGroupOffsetsResponse::default().with_responses(responses),
        Err(error) => error_response(error),
    };
    audit.finish(response.error_code);
    Ok(response)
}

/// Returns the response of each topic for when the topics without an error have been deleted.
fn plan(
    group: &GroupContext<'_>,
    context: &RequestContext,
    request: &DeleteShareGroupOffsetsRequest,
) -> Vec<DeleteShareGroupOffsetsResponseTopic> {
    let logs = group.engine.share_partitions(&request.group_id).map(|(log, _)| log);
    let started: HashSet<_> = logs.filter_map(|log| topic_id_of(group, log)).collect();
    let authorizer = context.authorizer(group.image);
    let names = distinct(request.topics.iter().map(|topic| &topic.topic_name));
    let responses = names.into_iter().map(|name| {
        let topic_id = authorizer.topic(name).map(|topic| topic.id);
        let error = ErrorFields::from(topic_id.map_err(ApiError::from).and_then(|topic_id| {
            if started.contains(&topic_id) {
                return Ok(());
            }
            let reason = "There is no offset information to delete.";
            Err(ApiError::new(ResponseError::UnknownTopicOrPartition, reason))
        }));
        DeleteShareGroupOffsetsResponseTopic::default()
            .with_topic_name(name.clone())
            .with_topic_id(topic_id.unwrap_or_default())
            .with_error_code(error.code)
            .with_error_message(error.message)
    });
    responses.collect()
}

/// Deletes the group's share-partitions in these topics.
async fn delete_topics(
    call: &ApiCall,
    id: &GroupId,
    topic_ids: Arc<HashSet<Uuid>>,
) -> Result<(), ApiError> {
    let mut may_have_more = !topic_ids.is_empty();
    while may_have_more {
        let topic_ids = Arc::clone(&topic_ids);
        let deleted = write_step(call, id, move |group, id| {
            let logs = group.engine.share_partitions(id).map(|(log, _)| log);
            logs.filter(|log| topic_id_of(group, log).is_some_and(|id| topic_ids.contains(&id)))
                .take(changes_per_step(id))
                .map(|log| Change { log: log.to_owned(), action: ShareAction::Delete })
                .collect()
        });
        may_have_more = deleted.await? == changes_per_step(id);
    }
    Ok(())
}

fn topic_id_of(group: &GroupContext<'_>, log: &str) -> Option<Uuid> {
    group.image.partition_for_log(log).map(|(topic, _)| topic.id)
}

fn error_response(error: ApiError) -> DeleteShareGroupOffsetsResponse {
    let error = ErrorFields::from(error);
    DeleteShareGroupOffsetsResponse::default()
        .with_error_code(error.code)
        .with_error_message(error.message)
}
