//! `AlterShareGroupOffsets`: moves the start offsets of a share group that has no members, and
//! creates the group if necessary (KIP-932). The partitions' in-flight records are forgotten.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::alter_share_group_offsets_request::{
    AlterShareGroupOffsetsRequestPartition as RequestedPartition,
    AlterShareGroupOffsetsRequestTopic as RequestedTopic,
};
use kafka_protocol::messages::alter_share_group_offsets_response::{
    AlterShareGroupOffsetsResponsePartition, AlterShareGroupOffsetsResponseTopic,
};
use kafka_protocol::messages::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse, GroupId,
};
use straum_engine::{Offset, ShareAction};

use super::share_fetch::start_offsets;
use super::share_offset_changes::{Change, prepare_group, write_changes};
use crate::api::call::{ApiCall, CloseConnection};
use crate::api::errors::{ApiError, ErrorFields};
use crate::audit::{self, RateLimit};
use crate::metadata::acls::Resource;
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
    let topics =
        request.topics.iter().map(|topic| plan.add(topic, authorizer.topic(&topic.topic_name)));
    let topics = topics.collect();
    if let Err(error) = start_other_partitions(&call, id, &plan).await? {
        return Ok(error_response(error));
    }

    let audit = call.context.audit(Resource::Group(id), audit::list(&plan.details));
    let audit = audit.unless(plan.offsets.is_empty()).with_rate_limit(Some(RateLimit::Generous));
    let seek = |(log, offset): (&&str, &Offset)| {
        let action = ShareAction::Seek { offset: *offset, if_absent: false };
        Change { log: (*log).to_owned(), action }
    };
    let changes: Vec<_> = plan.offsets.iter().map(seek).collect();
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
    /// The new start offset in each log. A request may repeat a partition, and the last one wins.
    offsets: BTreeMap<&'a str, Offset>,
    /// The description of each change, for the audit log.
    details: Vec<String>,
    /// The topics that change, by name.
    topics: BTreeMap<&'a str, ChangedTopic<'a>>,
}

struct ChangedTopic<'a> {
    topic: &'a Topic,
    /// The indexes of the partitions that change.
    partitions: BTreeSet<i32>,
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
            let error = ErrorFields::from(result.map_err(ApiError::from));
            AlterShareGroupOffsetsResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(error.code)
                .with_error_message(error.message)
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
        self.offsets.insert(log, offset);
        let unchanged = ChangedTopic { topic, partitions: BTreeSet::new() };
        self.topics.entry(&topic.name).or_insert(unchanged).partitions.insert(index);
        self.details.push(format!("{}-{index}={offset}", topic.name));
        Ok(())
    }
}

/// Starts the group in the partitions that the request does not name, as a first fetch would.
/// Otherwise they would count as added later, and be read from their beginning.
async fn start_other_partitions(
    call: &ApiCall,
    id: &GroupId,
    plan: &Plan<'_>,
) -> Result<Result<(), ApiError>, CloseConnection> {
    for ChangedTopic { topic, partitions } in plan.topics.values() {
        if partitions.len() < topic.partition_count() as usize
            && let Err(error) = start_offsets::initialize(call, id, topic).await?
        {
            return Ok(Err(ApiError::from(error)));
        }
    }
    Ok(Ok(()))
}

fn error_response(error: ApiError) -> AlterShareGroupOffsetsResponse {
    let error = ErrorFields::from(error);
    AlterShareGroupOffsetsResponse::default()
        .with_error_code(error.code)
        .with_error_message(error.message)
}
