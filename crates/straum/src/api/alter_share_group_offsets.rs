//! `AlterShareGroupOffsets`: moves the start offsets of a share group that has no members, and
//! creates the group if necessary (KIP-932). The partitions' in-flight records are forgotten.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::alter_share_group_offsets_request::{
    AlterShareGroupOffsetsRequestPartition as RequestedPartition,
    AlterShareGroupOffsetsRequestTopic as RequestedTopic,
};
use kafka_protocol::messages::alter_share_group_offsets_response::{
    AlterShareGroupOffsetsResponsePartition, AlterShareGroupOffsetsResponseTopic,
};
use kafka_protocol::messages::{AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse};
use straum_engine::ShareAction;

use super::admin::ApiError;
use super::share_offset_changes::{Change, prepare_group, read_topics, write_changes};
use super::{distinct, error_code_and_message, to_api_error};
use crate::api::call::{ApiCall, CloseConnection};
use crate::audit::{self, RateLimit};
use crate::metadata::acls::Resource;
use crate::metadata::group_configs::OffsetReset;
use crate::metadata::image::MetadataImage;
use crate::metadata::topics::Topic;

pub(crate) async fn handle(
    call: ApiCall,
    request: AlterShareGroupOffsetsRequest,
) -> Result<AlterShareGroupOffsetsResponse, CloseConnection> {
    let id = &request.group_id;
    let image = match prepare_group(&call, id, true).await {
        Ok(image) => image,
        Err(error) => return Ok(error_response(error)),
    };
    let mut plan = Plan::default();
    let authorizer = call.context.authorizer(&image);
    let topics = request.topics.iter().map(|it| plan.add(it, authorizer.topic(&it.topic_name)));
    let topics = topics.collect();
    let details = audit::list(&plan.details);
    let mut changes = start_other_partitions(&call, &request, &image, &plan.topic_names).await?;
    changes.append(&mut plan.changes);

    let audit = call.context.audit(Resource::Group(id), details).unless(changes.is_empty());
    let audit = audit.with_rate_limit(Some(RateLimit::Generous));
    let response = match write_changes(&call, id, &changes).await {
        Ok(()) => AlterShareGroupOffsetsResponse::default().with_responses(topics),
        Err(error) => error_response(error),
    };
    audit.finish(response.error_code);
    Ok(response)
}

/// The requested changes that are valid.
#[derive(Default)]
struct Plan<'a> {
    changes: Vec<Change>,
    /// The topic of each change, and its description for the audit log.
    topic_names: Vec<&'a str>,
    details: Vec<String>,
}

impl<'a> Plan<'a> {
    /// Adds the partitions of a topic, and returns its response for when they have been written.
    fn add(
        &mut self,
        requested: &RequestedTopic,
        topic: Result<&'a Topic, ResponseError>,
    ) -> AlterShareGroupOffsetsResponseTopic {
        let partitions = requested.partitions.iter().map(|partition| {
            let result = topic.and_then(|topic| self.add_partition(topic, partition));
            let (error_code, message) = error_code_and_message(result.map_err(to_api_error));
            AlterShareGroupOffsetsResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(error_code)
                .with_error_message(message)
        });
        AlterShareGroupOffsetsResponseTopic::default()
            .with_topic_name(requested.topic_name.clone())
            .with_topic_id(topic.map(|topic| topic.id).unwrap_or_default())
            .with_partitions(partitions.collect())
    }

    fn add_partition(
        &mut self,
        topic: &'a Topic,
        requested: &RequestedPartition,
    ) -> Result<(), ResponseError> {
        let index = requested.partition_index;
        let log = topic.log_name(index).ok_or(ResponseError::UnknownTopicOrPartition)?;
        let offset = requested.start_offset.try_into().or(Err(ResponseError::InvalidRequest))?;
        self.changes.push((log.to_owned(), ShareAction::Seek { offset, if_absent: false }));
        self.topic_names.push(&topic.name);
        self.details.push(format!("{}-{index}={offset}", topic.name));
        Ok(())
    }
}

/// Returns the changes that start the group at the end of those topics that are new to it, if
/// `share.auto.offset.reset` says so. Otherwise the partitions that the request does not name would
/// count as added later, and be read from their beginning.
async fn start_other_partitions(
    call: &ApiCall,
    request: &AlterShareGroupOffsetsRequest,
    image: &MetadataImage,
    topic_names: &[&str],
) -> Result<Vec<Change>, CloseConnection> {
    let settings = image.group_settings(&request.group_id).share;
    if settings.offset_reset != OffsetReset::Latest {
        return Ok(Vec::new());
    }
    let names = distinct(topic_names);
    let topics: Vec<_> = names.into_iter().filter_map(|name| image.topic(name)).collect();
    let mut topics = read_topics(call, &request.group_id, &topics).await?;
    topics.retain(|partitions| partitions.iter().all(|partition| !partition.is_started));
    let changes = topics.into_iter().flatten().map(|partition| {
        let offset = match partition.bounds {
            Some(bounds) if settings.is_read_committed => bounds.last_stable_offset,
            Some(bounds) => bounds.high_watermark,
            None => 0,
        };
        (partition.log, ShareAction::Seek { offset, if_absent: true })
    });
    Ok(changes.collect())
}

fn error_response(error: ApiError) -> AlterShareGroupOffsetsResponse {
    let (error_code, message) = error_code_and_message(Err(error));
    AlterShareGroupOffsetsResponse::default()
        .with_error_code(error_code)
        .with_error_message(message)
}
