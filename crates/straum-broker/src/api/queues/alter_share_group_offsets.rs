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
use uuid::Uuid;

use super::share_fetch::start_offsets;
use super::share_offset_changes::{Change, changes_per_step, prepare_group, write_step};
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
    let planned = prepare_group(&call, id, true, move |group, context| {
        let authorizer = context.authorizer(group.image);
        let mut plan = Plan::default();
        for topic in &request.topics {
            let response = plan.add(topic, authorizer.topic(&topic.topic_name));
            plan.responses.push(response);
        }
        plan
    });
    let plan = match planned.await {
        Ok(plan) => plan,
        Err(error) => return Ok(error_response(error)),
    };
    if let Err(error) = start_other_partitions(&call, id, &plan).await? {
        return Ok(error_response(error));
    }

    let audit = call.context.audit(Resource::Group(id), audit::list(&plan.details));
    let audit = audit.unless(plan.offsets.is_empty()).with_rate_limit(Some(RateLimit::Generous));
    let response = match write_offsets(&call, id, plan.offsets).await {
        Ok(()) => AlterShareGroupOffsetsResponse::default().with_responses(plan.responses),
        Err(error) => error_response(error),
    };
    audit.finish(response.error_code);
    Ok(response)
}

/// The requested changes that are valid.
#[derive(Default)]
struct Plan {
    /// The new start offset in each log. A request may repeat a partition, and the last one wins.
    offsets: BTreeMap<String, Offset>,
    /// The description of each change, for the audit log.
    details: Vec<String>,
    /// The topics that change, by id.
    topics: BTreeMap<Uuid, ChangedTopic>,
    /// The response of each topic for when the changes have been written.
    responses: Vec<AlterShareGroupOffsetsResponseTopic>,
}

struct ChangedTopic {
    partition_count: usize,
    /// The indexes of the partitions that change.
    partitions: BTreeSet<i32>,
}

impl Plan {
    /// Adds the partitions of a topic, and returns its response for when they have been written.
    fn add(
        &mut self,
        requested: &RequestedTopic,
        topic: Result<&Topic, ResponseError>,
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
        topic: &Topic,
        requested: &RequestedPartition,
    ) -> Result<(), ResponseError> {
        let index = requested.partition_index;
        let log = topic.log_name(index).ok_or(ResponseError::UnknownTopicOrPartition)?;
        let offset = requested.start_offset.try_into().or(Err(ResponseError::InvalidRequest))?;
        self.offsets.insert(log.to_owned(), offset);
        let unchanged =
            ChangedTopic { partition_count: topic.logs.len(), partitions: BTreeSet::new() };
        self.topics.entry(topic.id).or_insert(unchanged).partitions.insert(index);
        self.details.push(format!("{}-{index}={offset}", topic.name));
        Ok(())
    }
}

/// Starts the group in the partitions that the request does not name, as a first fetch would.
/// Otherwise they would count as added later, and be read from their beginning.
async fn start_other_partitions(
    call: &ApiCall,
    id: &GroupId,
    plan: &Plan,
) -> Result<Result<(), ApiError>, CloseConnection> {
    for (topic_id, ChangedTopic { partition_count, partitions }) in &plan.topics {
        if partitions.len() < *partition_count
            && let Err(error) = start_offsets::initialize(call, id, *topic_id).await?
        {
            return Ok(Err(ApiError::from(error)));
        }
    }
    Ok(Ok(()))
}

async fn write_offsets(
    call: &ApiCall,
    id: &GroupId,
    offsets: BTreeMap<String, Offset>,
) -> Result<(), ApiError> {
    let mut offsets = offsets.into_iter();
    while offsets.len() > 0 {
        let step = offsets.by_ref().take(changes_per_step(id)).map(|(log, offset)| Change {
            log,
            action: ShareAction::Seek { offset, if_absent: false },
        });
        let step: Vec<_> = step.collect();
        write_step(call, id, |_, _| step).await?;
    }
    Ok(())
}

fn error_response(error: ApiError) -> AlterShareGroupOffsetsResponse {
    let error = ErrorFields::from(error);
    AlterShareGroupOffsetsResponse::default()
        .with_error_code(error.code)
        .with_error_message(error.message)
}
