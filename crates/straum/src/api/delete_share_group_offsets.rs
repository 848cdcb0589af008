//! `DeleteShareGroupOffsets`: makes a share group that has no members forget topics (KIP-932). If it
//! reads one again, it starts where `share.auto.offset.reset` says.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::delete_share_group_offsets_response::DeleteShareGroupOffsetsResponseTopic;
use kafka_protocol::messages::{DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse};
use straum_engine::ShareAction;

use super::admin::ApiError;
use super::share_offset_changes::{prepare_group, read_topics, write_changes};
use super::{distinct, error_code_and_message, to_api_error};
use crate::api::call::{ApiCall, CloseConnection};
use crate::audit;
use crate::metadata::acls::Resource;

pub(crate) async fn handle(
    call: ApiCall,
    request: DeleteShareGroupOffsetsRequest,
) -> Result<DeleteShareGroupOffsetsResponse, CloseConnection> {
    let id = &request.group_id;
    let image = match prepare_group(&call, id, false).await {
        Ok(image) => image,
        Err(error) => return Ok(error_response(error)),
    };
    let names = distinct(request.topics.iter().map(|topic| &topic.topic_name));
    let topics: Vec<_> = {
        let authorizer = call.context.authorizer(&image);
        names.iter().map(|name| authorizer.topic(name)).collect()
    };
    let found: Vec<_> = topics.iter().flatten().copied().collect();
    let mut states = read_topics(&call, id, &found).await?.into_iter();

    let (mut changes, mut responses) = (Vec::new(), Vec::new());
    for (name, topic) in names.into_iter().zip(topics) {
        let result = topic.map_err(to_api_error).and_then(|_| {
            let mut partitions = states.next().unwrap_or_default();
            partitions.retain(|partition| partition.is_started);
            if partitions.is_empty() {
                let reason = "There is no offset information to delete.";
                return Err((ResponseError::UnknownTopicOrPartition, reason.to_owned()));
            }
            changes.extend(partitions.into_iter().map(|it| (it.log, ShareAction::Delete)));
            Ok(())
        });
        let (error_code, message) = error_code_and_message(result);
        responses.push(
            DeleteShareGroupOffsetsResponseTopic::default()
                .with_topic_name(name.clone())
                .with_topic_id(topic.map(|topic| topic.id).unwrap_or_default())
                .with_error_code(error_code)
                .with_error_message(message),
        );
    }

    let deleted = responses.iter().filter(|topic| topic.error_code == 0);
    let details = audit::list(deleted.map(|topic| topic.topic_name.as_str()));
    let audit = call.context.audit(Resource::Group(id), details).unless(changes.is_empty());
    let response = match write_changes(&call, id, &changes).await {
        Ok(()) => DeleteShareGroupOffsetsResponse::default().with_responses(responses),
        Err(error) => error_response(error),
    };
    audit.finish(response.error_code);
    Ok(response)
}

fn error_response(error: ApiError) -> DeleteShareGroupOffsetsResponse {
    let (error_code, message) = error_code_and_message(Err(error));
    DeleteShareGroupOffsetsResponse::default()
        .with_error_code(error_code)
        .with_error_message(message)
}
