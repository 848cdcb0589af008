//! `DescribeShareGroupOffsets`: returns the start offsets and the lag of share groups (KIP-932,
//! KIP-1226). An unknown group, topic or partition gets -1 for both, and no error.

use std::collections::{BTreeMap, HashSet};

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup as RequestedGroup;
use kafka_protocol::messages::describe_share_group_offsets_response::{
    DescribeShareGroupOffsetsResponseGroup as GroupOffsets,
    DescribeShareGroupOffsetsResponsePartition as PartitionOffsets,
    DescribeShareGroupOffsetsResponseTopic as TopicOffsets,
};
use kafka_protocol::messages::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse, GroupId, TopicName,
};

use crate::api::call::{
    ApiCall, CloseConnection, GroupReadError, RequestContext, with_coordinator_timeout,
};
use crate::api::errors::to_error_code;
use crate::api::slices::Owning;
use crate::api::wire::{saturating_i64, to_wire_string};
use crate::broker::Broker;
use crate::broker::coordination::CoordinatorContext;
use crate::groups::lag::retained_offsets;

/// The memory of a partition, in bytes: in the list of those to read, as read, and encoded.
const PARTITION_BYTES: usize = 384;

/// The memory of a topic without its name, in bytes.
const TOPIC_BYTES: usize = 384;

/// The indexes of partitions, by topic.
type Partitions = Vec<(TopicName, Vec<i32>)>;

/// A topic whose offsets are read for a group.
#[derive(Clone)]
struct GroupTopic {
    /// The group's position in the response.
    position: usize,
    group: GroupId,
    name: TopicName,
}

pub(crate) async fn handle(
    call: ApiCall,
    request: DescribeShareGroupOffsetsRequest,
) -> Result<DescribeShareGroupOffsetsResponse, CloseConnection> {
    let mut requested = request.groups;
    let mut seen = HashSet::new();
    requested.retain(|group| seen.insert(group.group_id.clone()));
    drop(seen);

    let entry =
        |group: &RequestedGroup| GroupOffsets::default().with_group_id(group.group_id.clone());
    let mut groups: Vec<_> = requested.iter().map(entry).collect();
    match read_groups(&call, requested, &mut groups).await {
        Ok(()) => {}
        Err(GroupReadError::Close(error)) => return Err(error),
        Err(GroupReadError::Code(error)) => {
            for group in &mut groups {
                group.error_code = error.code();
            }
        }
    }
    Ok(DescribeShareGroupOffsetsResponse::default().with_groups(groups))
}

/// Fills in `groups`, which has an entry for each requested group.
async fn read_groups(
    call: &ApiCall,
    requested: Vec<RequestedGroup>,
    groups: &mut [GroupOffsets],
) -> Result<(), GroupReadError> {
    let barrier =
        async { call.read_barrier().await.map_err(|_| ResponseError::CoordinatorNotAvailable) };
    let image = with_coordinator_timeout(barrier).await?;
    let selections = call.read_each_in_coordinator(requested, |coordinator, context, group| {
        let selected = select_partitions(coordinator, context, group);
        let topic_bytes = |(name, indexes): &(TopicName, Vec<i32>)| {
            TOPIC_BYTES + 2 * name.len() + indexes.len() * PARTITION_BYTES
        };
        let bytes = selected.iter().flatten().map(topic_bytes).sum();
        Owning { value: selected, bytes }
    });
    let mut topics = Vec::new();
    for (position, Owning { value: selected, .. }) in selections.await?.into_iter().enumerate() {
        groups[position].error_code = to_error_code(&selected);
        for (name, indexes) in selected.unwrap_or_default() {
            let group = groups[position].group_id.clone();
            topics.push((GroupTopic { position, group, name }, indexes));
        }
    }
    let read =
        call.read_each_partition(topics.into_iter(), |broker, context, topic, index| Owning {
            value: read_partition(broker, context, &topic.group, &topic.name, *index),
            bytes: 0,
        });
    let topics = read.await?;
    let authorizer = call.context.authorizer(&image);
    for (GroupTopic { position, name, .. }, partitions) in topics {
        let id = authorizer.topic(&name).map(|topic| topic.id).unwrap_or_default();
        let partitions = partitions.into_iter().map(|partition| partition.value).collect();
        let topic = TopicOffsets::default().with_topic_name(name).with_topic_id(id);
        groups[position].topics.push(topic.with_partitions(partitions));
    }
    Ok(())
}

/// Returns the requested partitions. If there is no list, returns all partitions in which the
/// group has state and that the client may describe.
fn select_partitions(
    coordinator: &mut CoordinatorContext<'_>,
    context: &RequestContext,
    requested: &RequestedGroup,
) -> Result<Partitions, ResponseError> {
    let id = &requested.group_id;
    context.authorizer(coordinator.broker().image()).authorize_group(id)?;
    let group = coordinator.group(id)?;
    if let Some(topics) = &requested.topics {
        return Ok(topics
            .iter()
            .map(|topic| (topic.topic_name.clone(), topic.partitions.clone()))
            .collect());
    }
    let authorizer = context.authorizer(group.image);
    let mut topics = BTreeMap::new();
    let logs = group.engine.share_partitions(id).map(|(log, _)| log);
    for (topic, index) in logs.filter_map(|log| authorizer.partition_of_log(log)) {
        topics.entry(&*topic.name).or_insert_with(Vec::new).push(index);
    }
    let topics = topics.into_iter().map(|(name, mut indexes)| {
        indexes.sort_unstable();
        (TopicName(to_wire_string(name)), indexes)
    });
    Ok(topics.collect())
}

fn read_partition(
    broker: &Broker,
    context: &RequestContext,
    group: &str,
    topic: &str,
    index: i32,
) -> PartitionOffsets {
    let unknown =
        PartitionOffsets::default().with_partition_index(index).with_start_offset(-1).with_lag(-1);
    let log = match context.authorizer(broker.image()).log_name(topic, index) {
        Ok(log) => log,
        Err(ResponseError::UnknownTopicOrPartition) => return unknown,
        Err(error) => return unknown.with_error_code(error.code()),
    };
    let Some(share) = broker.engine().share_partition(group, log) else { return unknown };
    let retained = retained_offsets(broker.engine(), log);
    unknown
        .with_start_offset(saturating_i64(share.start_offset(retained.start)))
        .with_lag(saturating_i64(share.lag(retained)))
}
