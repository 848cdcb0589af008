//! `OffsetFetch`: returns the committed offsets of groups. A partition without a committed offset
//! gets -1 and no error.

use std::collections::BTreeMap;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopics,
};
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use kafka_protocol::messages::{GroupId, OffsetFetchRequest, OffsetFetchResponse, TopicName};
use straum_engine::Engine;

use super::to_wire_string;
use crate::api::call::{CoordinatorRequest, RequestContext};
use crate::auth::authorizer::Authorizer;
use crate::broker::coordination::{CoordinatorContext, GroupContext};
use crate::groups::AnyGroup;
use crate::groups::offsets;

/// The first version that can query several groups in one request.
const FIRST_BATCHED_VERSION: i16 = 8;

#[expect(clippy::unnecessary_wraps, reason = "must match `GroupHandler`")]
pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<OffsetFetchRequest>,
    context: &RequestContext,
) -> Result<OffsetFetchResponse, ResponseError> {
    let mut fetch_group = |requested: &OffsetFetchRequestGroup| {
        let response =
            OffsetFetchResponseGroup::default().with_group_id(requested.group_id.clone());
        match fetch_offsets(coordinator, context, requested, request.require_stable) {
            Ok(topics) => response.with_topics(topics),
            Err(error) => response.with_error_code(error.code()),
        }
    };
    if context.version >= FIRST_BATCHED_VERSION {
        let groups = request.groups.iter().map(fetch_group);
        return Ok(OffsetFetchResponse::default().with_groups(groups.collect()));
    }
    let topics = request.topics.as_ref().map(|topics| {
        let topic =
            |topic: &kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic| {
                OffsetFetchRequestTopics::default()
                    .with_name(topic.name.clone())
                    .with_partition_indexes(topic.partition_indexes.clone())
            };
        topics.iter().map(topic).collect()
    });
    let group = OffsetFetchRequestGroup::default().with_group_id(request.group_id.clone());
    let fetched = fetch_group(&group.with_topics(topics));
    let partition = |fetched: OffsetFetchResponsePartitions| {
        OffsetFetchResponsePartition::default()
            .with_partition_index(fetched.partition_index)
            .with_committed_offset(fetched.committed_offset)
            .with_committed_leader_epoch(fetched.committed_leader_epoch)
            .with_metadata(fetched.metadata)
            .with_error_code(fetched.error_code)
    };
    let topics = fetched.topics.into_iter().map(|topic| {
        OffsetFetchResponseTopic::default()
            .with_name(topic.name)
            .with_partitions(topic.partitions.into_iter().map(partition).collect())
    });
    let response = OffsetFetchResponse::default().with_topics(topics.collect());
    Ok(response.with_error_code(fetched.error_code))
}

impl CoordinatorRequest for OffsetFetchRequest {
    const IS_LINEARIZABLE: bool = true;

    fn group(&self) -> Option<&GroupId> {
        self.groups.is_empty().then_some(&self.group_id)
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

/// Returns the committed offsets of a group. With `require_stable`, an offset that an open
/// transaction may still change fails with `UNSTABLE_OFFSET_COMMIT` (KIP-447).
fn fetch_offsets(
    coordinator: &mut CoordinatorContext<'_>,
    context: &RequestContext,
    request: &OffsetFetchRequestGroup,
    require_stable: bool,
) -> Result<Vec<OffsetFetchResponseTopics>, ResponseError> {
    let id = &request.group_id;
    context.authorizer(coordinator.broker().image()).authorize_group(id)?;
    let group = coordinator.group(id)?;
    validate_member(&group, request)?;
    let (authorizer, engine) = (context.authorizer(group.image), group.engine);
    let requested = match &request.topics {
        Some(topics) => {
            let partitions = |topic: &OffsetFetchRequestTopics| {
                (topic.name.clone(), topic.partition_indexes.clone())
            };
            topics.iter().map(partitions).collect()
        }
        None => committed_partitions(engine, &authorizer, id),
    };
    let topics = requested.into_iter().map(|(name, partitions)| {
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
            response
                .with_committed_offset(committed.offset.cast_signed())
                .with_committed_leader_epoch(epoch)
                .with_metadata(Some(metadata))
        };
        let partitions = partitions.into_iter().map(partition).collect();
        OffsetFetchResponseTopics::default().with_name(name.clone()).with_partitions(partitions)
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

/// Returns the partitions for which a group has committed offsets and that the client is authorized
/// to describe.
fn committed_partitions(
    engine: &Engine,
    authorizer: &Authorizer<'_>,
    group: &str,
) -> Vec<(TopicName, Vec<i32>)> {
    let mut topics = BTreeMap::<&str, Vec<i32>>::new();
    for (topic, index) in
        engine.committed_offsets(group).filter_map(|(log, _)| authorizer.partition_of_log(log))
    {
        topics.entry(&topic.name).or_default().push(index);
    }
    topics
        .into_iter()
        .map(|(name, partitions)| (TopicName(to_wire_string(name)), partitions))
        .collect()
}
