//! `OffsetFetch`: returns the committed offsets of groups. A partition without a committed offset
//! gets -1 and no error.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::mem;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchRequestTopics,
};
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use kafka_protocol::messages::{GroupId, OffsetFetchRequest, OffsetFetchResponse, TopicName};

use crate::api::call::{ApiCall, CoordinatorRequest, GroupReadError, RequestContext};
use crate::api::slices::Owning;
use crate::api::wire::to_wire_string;
use crate::broker::Broker;
use crate::broker::coordination::{CoordinatorContext, GroupContext};
use crate::groups::AnyGroup;
use crate::groups::offsets;

/// The first version that can query several groups in one request.
const FIRST_BATCHED_VERSION: i16 = 8;

/// The maximum number of partitions that are read from one state.
const MAX_PARTITIONS_PER_READ: usize = 1_000;

/// The memory of a partition in the list of those to read, in bytes.
const LISTED_PARTITION_BYTES: usize = 128;

/// The memory of a topic in that list and in its slices, in bytes, excluding the name.
const LISTED_TOPIC_BYTES: usize = 256;

pub(crate) async fn handle(
    call: ApiCall,
    request: Arc<OffsetFetchRequest>,
) -> Result<OffsetFetchResponse, GroupReadError> {
    if call.context.version >= FIRST_BATCHED_VERSION {
        let groups = fetch_groups(&call, request.groups.clone(), request.require_stable).await?;
        return Ok(OffsetFetchResponse::default().with_groups(groups));
    }

    // An older request is converted to a batched request with one group, and its response back.
    let topics = request.topics.as_ref().map(|topics| {
        let topic = |topic: &OffsetFetchRequestTopic| {
            OffsetFetchRequestTopics::default()
                .with_name(topic.name.clone())
                .with_partition_indexes(topic.partition_indexes.clone())
        };
        topics.iter().map(topic).collect()
    });
    let group = OffsetFetchRequestGroup::default().with_group_id(request.group_id.clone());
    let mut groups =
        fetch_groups(&call, vec![group.with_topics(topics)], request.require_stable).await?;
    let fetched = groups.pop().unwrap_or_default();
    if let Some(error) = ResponseError::try_from_code(fetched.error_code) {
        return Err(error.into());
    }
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
    Ok(OffsetFetchResponse::default().with_topics(topics.collect()))
}

/// Reads the offsets of groups. A group or partition that is named twice is read once.
async fn fetch_groups(
    call: &ApiCall,
    mut groups: Vec<OffsetFetchRequestGroup>,
    require_stable: bool,
) -> Result<Vec<OffsetFetchResponseGroup>, GroupReadError> {
    let mut seen = HashSet::new();
    groups.retain(|group| seen.insert(group.group_id.clone()));
    let unlisted = groups.iter().filter(|group| group.topics.is_none());
    let unlisted = unlisted.map(|group| group.group_id.clone()).collect();
    let mut listed = call.read_each(unlisted, committed_partitions).await?.into_iter();
    let mut reads = Vec::new();
    for mut group in groups {
        let topics = group.topics.take().or_else(|| Some(listed.next()?.value)).unwrap_or_default();
        reads.extend(
            split(topics).into_iter().map(|topics| group.clone().with_topics(Some(topics))),
        );
    }

    let parts = call.read_each_in_coordinator(reads, move |coordinator, context, requested| {
        let response =
            OffsetFetchResponseGroup::default().with_group_id(requested.group_id.clone());
        match fetch_offsets(coordinator, context, requested, require_stable) {
            Ok(topics) => response.with_topics(topics),
            Err(error) => response.with_error_code(error.code()),
        }
    });
    let mut groups = parts.await?;

    // Join the parts of each group, and then of each topic. A part that has failed fails its group.
    groups.dedup_by(|part, group| {
        let is_same_group = part.group_id == group.group_id;
        if is_same_group && part.error_code != 0 {
            *group = mem::take(part);
        } else if is_same_group && group.error_code == 0 {
            group.topics.append(&mut part.topics);
        }
        is_same_group
    });
    for group in &mut groups {
        group.topics.dedup_by(|part, topic| {
            let is_same_topic = part.name == topic.name;
            if is_same_topic {
                topic.partitions.append(&mut part.partitions);
            }
            is_same_topic
        });
    }
    Ok(groups)
}

/// Splits topics into at least one read of up to [`MAX_PARTITIONS_PER_READ`] distinct partitions.
fn split(topics: Vec<OffsetFetchRequestTopics>) -> Vec<Vec<OffsetFetchRequestTopics>> {
    let mut reads = Vec::new();
    let mut read = Vec::new();
    let mut partitions = 0;
    let mut seen = HashMap::<_, HashSet<_>>::new();
    for OffsetFetchRequestTopics { name, mut partition_indexes, .. } in topics {
        let seen = seen.entry(name.clone()).or_default();
        partition_indexes.retain(|index| seen.insert(*index));
        // A topic without partitions is still listed in the response.
        let none = partition_indexes.is_empty().then_some(&[][..]);
        for indexes in partition_indexes.chunks(MAX_PARTITIONS_PER_READ).chain(none) {
            let count = indexes.len().max(1);
            if partitions + count > MAX_PARTITIONS_PER_READ {
                reads.push(mem::take(&mut read));
                partitions = 0;
            }
            partitions += count;
            let topic = OffsetFetchRequestTopics::default().with_name(name.clone());
            read.push(topic.with_partition_indexes(indexes.to_vec()));
        }
    }
    reads.push(read);
    reads
}

impl CoordinatorRequest for OffsetFetchRequest {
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
    let authorizer = context.authorizer(group.image);
    let engine = group.engine;
    let topics = request.topics.iter().flatten().map(|topic| {
        let name = &topic.name;
        let partition = |index: i32| {
            let response = OffsetFetchResponsePartitions::default()
                .with_partition_index(index)
                .with_committed_offset(-1)
                .with_metadata(Some(to_wire_string("")));
            let log = match authorizer.log_name(name, index) {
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
        let partitions = topic.partition_indexes.iter().copied().map(partition).collect();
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
    broker: &Broker,
    context: &RequestContext,
    group: &GroupId,
) -> Owning<Vec<OffsetFetchRequestTopics>> {
    let authorizer = context.authorizer(broker.image());
    let mut topics = BTreeMap::<&str, Vec<i32>>::new();
    let mut bytes = 0;
    if authorizer.authorize_group(group).is_ok() {
        let offsets = broker.engine().committed_offsets(group);
        for (topic, index) in offsets.filter_map(|(log, _)| authorizer.partition_of_log(log)) {
            topics.entry(&topic.name).or_default().push(index);
            bytes += LISTED_PARTITION_BYTES;
        }
    }
    bytes += topics.keys().map(|name| LISTED_TOPIC_BYTES + name.len()).sum::<usize>();
    let topics = topics.into_iter().map(|(name, partitions)| {
        let topic = OffsetFetchRequestTopics::default().with_name(TopicName(to_wire_string(name)));
        topic.with_partition_indexes(partitions)
    });
    Owning { value: topics.collect(), bytes }
}
