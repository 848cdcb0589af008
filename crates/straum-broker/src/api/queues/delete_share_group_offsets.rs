//! `DeleteShareGroupOffsets`: makes a share group that has no members forget topics (KIP-932). If
//! it reads one again, it starts where `share.auto.offset.reset` says.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::delete_share_group_offsets_response::DeleteShareGroupOffsetsResponseTopic;
use kafka_protocol::messages::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse, GroupId,
};
use straum_engine::ShareAction;

use super::share_offset_changes::{Change, prepare_group, write_changes};
use crate::api::call::{ApiCall, CloseConnection};
use crate::api::duplicates::distinct;
use crate::api::errors::{ApiError, ErrorFields};
use crate::api::slices::Owning;
use crate::audit;
use crate::metadata::acls::Resource;
use crate::metadata::topics::Topic;

/// The memory of a partition that is read and then deleted, in bytes.
const PARTITION_BYTES: usize = 384;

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
    let mut started = find_started_logs(&call, id, &found).await?.into_iter();

    let mut changes = Vec::new();
    let mut responses = Vec::new();
    for (name, topic) in names.into_iter().zip(topics) {
        let result = topic.map_err(ApiError::from).and_then(|_| {
            let logs = started.next().unwrap_or_default();
            if logs.is_empty() {
                let reason = "There is no offset information to delete.";
                return Err(ApiError::new(ResponseError::UnknownTopicOrPartition, reason));
            }
            changes.extend(logs.into_iter().map(|log| Change { log, action: ShareAction::Delete }));
            Ok(())
        });
        let error = ErrorFields::from(result);
        responses.push(
            DeleteShareGroupOffsetsResponseTopic::default()
                .with_topic_name(name.clone())
                .with_topic_id(topic.map(|topic| topic.id).unwrap_or_default())
                .with_error_code(error.code)
                .with_error_message(error.message),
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

/// Returns for each topic the logs in which the group has a share-partition.
async fn find_started_logs(
    call: &ApiCall,
    id: &GroupId,
    topics: &[&Topic],
) -> Result<Vec<Vec<String>>, CloseConnection> {
    let count = topics.iter().map(|topic| topic.partition_count() as usize).sum::<usize>();
    call.expect_elements(count);
    call.reserve(count * PARTITION_BYTES).await?;
    tokio::task::yield_now().await; // A large request moves to its runtime here.
    let mut logs = Vec::new();
    for topic in topics {
        logs.push((id.clone(), topic.logs.iter().map(ToString::to_string).collect()));
    }
    let read = call.read_each_partition(logs.into_iter(), |broker, _, id, log: &String| Owning {
        value: broker.engine().share_partition(id, log).map(|_| log.clone()),
        bytes: 0,
    });
    let topics =
        read.await?.map(|(_, logs)| logs.into_iter().filter_map(|log| log.value).collect());
    Ok(topics.collect())
}

fn error_response(error: ApiError) -> DeleteShareGroupOffsetsResponse {
    let error = ErrorFields::from(error);
    DeleteShareGroupOffsetsResponse::default()
        .with_error_code(error.code)
        .with_error_message(error.message)
}
