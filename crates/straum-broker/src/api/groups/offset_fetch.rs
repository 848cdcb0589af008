//! `OffsetFetch`: returns the committed offsets of groups. A partition without a committed offset
//! gets -1 and no error.

use std::collections::HashSet;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use kafka_protocol::messages::{GroupId, OffsetFetchRequest, OffsetFetchResponse, TopicName};

use crate::api::call::RequestContext;
use crate::api::coordinator::{CoordinatorRequest, Reply, ReplyResult};
use crate::api::duplicates::distinct_partitions;
use crate::api::groups::partitions_by_topic;
use crate::api::wire::{NO_LEADER_EPOCH, RECORD_EPOCH, to_wire_string};
use crate::broker::coordination::{CoordinatorContext, GroupContext};
use crate::groups::AnyGroup;
use crate::groups::offsets;

/// The first version that can query several groups in one request.
const FIRST_BATCHED_VERSION: i16 = 8;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<OffsetFetchRequest>,
    context: &RequestContext,
) -> ReplyResult<OffsetFetchRequest> {
    if context.version < FIRST_BATCHED_VERSION {
        return fetch_unbatched(coordinator, request, context).map(Reply::Ready);
    }
    let mut seen = HashSet::new();
    let groups = request.groups.iter().filter(|group| seen.insert(&group.group_id)).map(|group| {
        let topics = group.topics.as_ref().map(|topics| {
            distinct_partitions(topics.iter().map(|topic| (&topic.name, &topic.partition_indexes)))
        });
        let response = OffsetFetchResponseGroup::default().with_group_id(group.group_id.clone());
        match fetch_offsets(coordinator, context, group, topics, request.require_stable) {
            Ok(topics) => response.with_topics(topics),
            Err(error) => response.with_error_code(error.code()),
        }
    });
    Ok(Reply::Ready(OffsetFetchResponse::default().with_groups(context.collect_entries(groups)?)))
}

/// Serves a request for one group like a batched request, and converts the response.
fn fetch_unbatched(
    coordinator: &mut CoordinatorContext<'_>,
    request: &OffsetFetchRequest,
    context: &RequestContext,
) -> Result<OffsetFetchResponse, ResponseError> {
    let group = OffsetFetchRequestGroup::default().with_group_id(request.group_id.clone());
    let topics = request.topics.as_ref().map(|topics| {
        distinct_partitions(topics.iter().map(|topic| (&topic.name, &topic.partition_indexes)))
    });
    let fetched = fetch_offsets(coordinator, context, &group, topics, request.require_stable)?;
    let partition = |fetched: OffsetFetchResponsePartitions| {
        OffsetFetchResponsePartition::default()
            .with_partition_index(fetched.partition_index)
            .with_committed_offset(fetched.committed_offset)
            .with_committed_leader_epoch(fetched.committed_leader_epoch)
            .with_metadata(fetched.metadata)
            .with_error_code(fetched.error_code)
    };
    let topics = fetched.into_iter().map(|topic| {
        OffsetFetchResponseTopic::default()
            .with_name(topic.name)
            .with_partitions(topic.partitions.into_iter().map(partition).collect())
    });
    Ok(OffsetFetchResponse::default().with_topics(topics.collect()))
}

impl CoordinatorRequest for OffsetFetchRequest {
    const IS_READ_ONLY: bool = true;
    const IS_LINEARIZABLE: bool = true;

    fn group(&self) -> Option<&GroupId> {
        None
    }

    fn error_response(&self, error: ResponseError) -> OffsetFetchResponse {
        let error = error.code();
        let groups = self.groups.iter().map(|group| {
            OffsetFetchResponseGroup::default()
                .with_group_id(group.group_id.clone())
                .with_error_code(error)
        });
        let topics = self.topics.iter().flatten().map(|topic| {
            let partitions = topic.partition_indexes.iter().map(|index| {
                OffsetFetchResponsePartition::default()
                    .with_partition_index(*index)
                    .with_committed_offset(-1)
                    .with_error_code(error) // Version 1 has no top-level error code.
            });
            OffsetFetchResponseTopic::default()
                .with_name(topic.name.clone())
                .with_partitions(partitions.collect())
        });
        OffsetFetchResponse::default()
            .with_error_code(error)
            .with_groups(groups.collect())
            .with_topics(topics.collect())
    }
}

/// Returns the committed offsets of a group in `topics`, or else all that the client may describe.
/// With `require_stable`, an offset that an open transaction may still change fails with
/// `UNSTABLE_OFFSET_COMMIT` (KIP-447).
fn fetch_offsets(
    coordinator: &mut CoordinatorContext<'_>,
    context: &RequestContext,
    request: &OffsetFetchRequestGroup,
    topics: Option<Vec<(TopicName, Vec<i32>)>>,
    require_stable: bool,
) -> Result<Vec<OffsetFetchResponseTopics>, ResponseError> {
    let id = &request.group_id;
    context.authorizer(coordinator.broker().image()).authorize_group(id)?;
    let group = coordinator.group(id)?;
    validate_member(&group, request)?;
    let authorizer = context.authorizer(group.image);
    let engine = group.engine;
    let has_members = group.groups.get(id).is_some_and(AnyGroup::has_members);
    let topics = topics.unwrap_or_else(|| {
        partitions_by_topic(engine.committed_offsets(id).map(|(log, _)| log), &authorizer)
    });
    let topics = topics.into_iter().map(|(name, indexes)| {
        let partition = |index: i32| {
            let response = OffsetFetchResponsePartitions::default()
                .with_partition_index(index)
                .with_committed_offset(-1)
                .with_metadata(Some(to_wire_string("")));
            let log = match authorizer.log_name(&name, index) {
                Err(error @ ResponseError::TopicAuthorizationFailed) => {
                    return response.with_error_code(error.code());
                }
                log => log.ok(),
            };
            if require_stable && log.is_some_and(|log| engine.has_staged_offset(id, log)) {
                return response.with_error_code(ResponseError::UnstableOffsetCommit.code());
            }
            let Some(committed) = log.and_then(|log| engine.committed_offset(id, log)) else {
                return response;
            };
            let (epoch, metadata) = offsets::decode_epoch_and_metadata(&committed);
            // A higher epoch has come from Kafka, and must not reach the group's members. librdkafka
            // would take every record here for older than this offset, and never commit again.
            let epoch = if has_members && epoch > RECORD_EPOCH { NO_LEADER_EPOCH } else { epoch };
            response
                .with_committed_offset(committed.offset.cast_signed())
                .with_committed_leader_epoch(epoch)
                .with_metadata(Some(metadata))
        };
        let partitions = indexes.into_iter().map(partition).collect();
        OffsetFetchResponseTopics::default().with_name(name).with_partitions(partitions)
    });
    Ok(topics.collect())
}

/// Validates the member id and member epoch, if the request has them (KIP-848).
fn validate_member(
    group: &GroupContext<'_>,
    request: &OffsetFetchRequestGroup,
) -> Result<(), ResponseError> {
    let (Some(member_id), Some(AnyGroup::Consumer(group))) =
        (&request.member_id, group.groups.get(&request.group_id))
    else {
        return Ok(());
    };
    group.validate_offset_fetch(member_id, request.member_epoch)
}
