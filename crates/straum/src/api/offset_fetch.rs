//! `OffsetFetch`: the committed offsets of groups. A partition without one has -1, and no error.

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

use super::text;
use crate::api::call::{CoordinatorRequest, RequestContext};
use crate::auth::access::Access;
use crate::broker::coordination::{CoordinatedGroup, Coordination};
use crate::groups::AnyGroup;
use crate::groups::offsets;

/// The first version that asks for several groups.
const FIRST_WITH_SEVERAL: i16 = 8;

#[expect(clippy::unnecessary_wraps, reason = "it is a `GroupHandler`")]
pub(crate) fn handle(
    coordination: &mut Coordination<'_>,
    request: &Arc<OffsetFetchRequest>,
    context: &RequestContext,
) -> Result<OffsetFetchResponse, ResponseError> {
    let mut fetch_group = |asked: &OffsetFetchRequestGroup| {
        let response = OffsetFetchResponseGroup::default().with_group_id(asked.group_id.clone());
        match fetch(coordination, context, asked, request.require_stable) {
            Ok(topics) => response.with_topics(topics),
            Err(error) => response.with_error_code(error.code()),
        }
    };
    if context.version >= FIRST_WITH_SEVERAL {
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
    let found = fetch_group(&group.with_topics(topics));
    let partition = |found: OffsetFetchResponsePartitions| {
        OffsetFetchResponsePartition::default()
            .with_partition_index(found.partition_index)
            .with_committed_offset(found.committed_offset)
            .with_committed_leader_epoch(found.committed_leader_epoch)
            .with_metadata(found.metadata)
            .with_error_code(found.error_code)
    };
    let topics = found.topics.into_iter().map(|topic| {
        OffsetFetchResponseTopic::default()
            .with_name(topic.name)
            .with_partitions(topic.partitions.into_iter().map(partition).collect())
    });
    let response = OffsetFetchResponse::default().with_topics(topics.collect());
    Ok(response.with_error_code(found.error_code))
}

impl CoordinatorRequest for OffsetFetchRequest {
    const IS_LINEARIZABLE: bool = true;

    fn group(&self) -> Option<&GroupId> {
        self.groups.is_empty().then_some(&self.group_id)
    }

    fn refuse(&self, error: ResponseError) -> OffsetFetchResponse {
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
                    .with_error_code(error) // Version 1 has no other field for it.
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

/// The committed offsets of a group. If `is_stable`, one that an open transaction may still change
/// fails with `UNSTABLE_OFFSET_COMMIT` (KIP-447).
fn fetch(
    coordination: &mut Coordination<'_>,
    context: &RequestContext,
    asked: &OffsetFetchRequestGroup,
    is_stable: bool,
) -> Result<Vec<OffsetFetchResponseTopics>, ResponseError> {
    let id = &asked.group_id;
    context.access(coordination.broker().image()).group(id)?;
    let group = coordination.group(id)?;
    check_member(&group, asked)?;
    let (access, engine) = (context.access(group.image), group.engine);
    let wanted = match &asked.topics {
        Some(topics) => {
            let partitions = |topic: &OffsetFetchRequestTopics| {
                (topic.name.clone(), topic.partition_indexes.clone())
            };
            topics.iter().map(partitions).collect()
        }
        None => all(engine, &access, id),
    };
    let topics = wanted.into_iter().map(|(name, partitions)| {
        let partition = |index: i32| {
            let found = OffsetFetchResponsePartitions::default()
                .with_partition_index(index)
                .with_committed_offset(-1)
                .with_metadata(Some(text("")));
            let log = match access.log(&name, index) {
                Err(error @ ResponseError::TopicAuthorizationFailed) => {
                    return found.with_error_code(error.code());
                }
                log => log.ok(),
            };
            if is_stable && log.is_some_and(|log| engine.is_staged(id, log)) {
                return found.with_error_code(ResponseError::UnstableOffsetCommit.code());
            }
            let Some(committed) = log.and_then(|log| engine.committed(id, log)) else {
                return found;
            };
            let (epoch, metadata) = offsets::epoch_and_metadata(&committed);
            found
                .with_committed_offset(committed.offset.cast_signed())
                .with_committed_leader_epoch(epoch)
                .with_metadata(Some(metadata))
        };
        let partitions = partitions.into_iter().map(partition).collect();
        OffsetFetchResponseTopics::default().with_name(name.clone()).with_partitions(partitions)
    });
    Ok(topics.collect())
}

/// Checks that the request comes from a member of this epoch, if it names one (KIP-848).
fn check_member(
    group: &CoordinatedGroup<'_>,
    asked: &OffsetFetchRequestGroup,
) -> Result<(), ResponseError> {
    let (Some(member_id), Some(AnyGroup::Consumer(group))) =
        (&asked.member_id, group.groups.get(&asked.group_id))
    else {
        return Ok(());
    };
    group.check_fetch(member_id, asked.member_epoch)
}

/// All partitions for which a group has committed offsets, and which the client may describe.
fn all(engine: &Engine, access: &Access<'_>, group: &str) -> Vec<(TopicName, Vec<i32>)> {
    let mut topics = BTreeMap::<&str, Vec<i32>>::new();
    for (topic, index) in engine.commits(group).filter_map(|(log, _)| access.partition_of(log)) {
        topics.entry(&topic.name).or_default().push(index);
    }
    topics.into_iter().map(|(name, partitions)| (TopicName(text(name)), partitions)).collect()
}
