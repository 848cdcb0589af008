//! `OffsetFetch`: the committed offsets of groups. A partition without one has -1, and no error.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopics,
};
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use kafka_protocol::messages::{GroupId, OffsetFetchRequest, OffsetFetchResponse, TopicName};

use super::{code, text};
use crate::broker::Broker;
use crate::broker::offsets;
use crate::groups::AnyGroup;
use crate::metadata::access::Access;
use crate::metadata::topics::split_log;
use crate::server::call::{CoordinatorRequest, RequestContext};

/// The first version that asks for several groups.
const FIRST_WITH_SEVERAL: i16 = 8;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &OffsetFetchRequest,
    context: &RequestContext,
) -> OffsetFetchResponse {
    let access = context.access(&broker.topics);
    if context.version >= FIRST_WITH_SEVERAL {
        let groups = request
            .groups
            .iter()
            .map(|group| fetch(broker, &access, group, request.require_stable))
            .collect();
        return OffsetFetchResponse::default().with_groups(groups);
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
    let found = fetch(broker, &access, &group.with_topics(topics), request.require_stable);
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
    OffsetFetchResponse::default().with_topics(topics.collect()).with_error_code(found.error_code)
}

impl CoordinatorRequest for OffsetFetchRequest {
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
                    .with_error_code(error) // Version 1 has no other place for it.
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

/// The offsets of a group. If `is_stable`, the client asks again for one that a transaction may be about to commit (KIP-447).
fn fetch(
    broker: &Broker,
    access: &Access<'_>,
    asked: &OffsetFetchRequestGroup,
    is_stable: bool,
) -> OffsetFetchResponseGroup {
    let group = &asked.group_id;
    let response = OffsetFetchResponseGroup::default().with_group_id(group.clone());
    let checked = access.group(group).and_then(|()| check_member(broker, asked));
    if checked.is_err() {
        return response.with_error_code(code(&checked));
    }
    let wanted = match &asked.topics {
        Some(topics) => {
            let partitions = |topic: &OffsetFetchRequestTopics| {
                (topic.name.clone(), topic.partition_indexes.clone())
            };
            topics.iter().map(partitions).collect()
        }
        None => all(broker, access, group),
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
            if is_stable && log.is_some_and(|log| broker.journal.is_staged(group, log)) {
                return found.with_error_code(ResponseError::UnstableOffsetCommit.code());
            }
            let Some(committed) = log.and_then(|log| broker.journal.committed(group, log)) else {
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
    response.with_topics(topics.collect())
}

/// Checks that the request comes from a member of this epoch, if it names one (KIP-848).
fn check_member(broker: &Broker, asked: &OffsetFetchRequestGroup) -> Result<(), ResponseError> {
    broker.check_coordinator(&asked.group_id)?;
    let (Some(member_id), Some(AnyGroup::Consumer(group))) =
        (&asked.member_id, broker.groups.get(&asked.group_id))
    else {
        return Ok(());
    };
    group.check_fetch(member_id, asked.member_epoch)
}

/// All partitions for which a group has committed offsets, and which the client may describe.
fn all(broker: &Broker, access: &Access<'_>, group: &str) -> Vec<(TopicName, Vec<i32>)> {
    let mut topics: Vec<(TopicName, Vec<i32>)> = Vec::new();
    let all = broker.journal.commits(group).filter_map(|(log, _)| split_log(log));
    for (topic, partition) in all.filter(|(topic, _)| access.topic_name(topic).is_ok()) {
        match topics.last_mut() {
            Some((name, partitions)) if ***name == *topic => partitions.push(partition),
            _ => topics.push((TopicName(text(topic)), vec![partition])),
        }
    }
    topics
}
