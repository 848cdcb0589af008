//! The consumer groups API: members, lag, and offset resets for empty groups.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bytes::Buf;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerProtocolAssignment, DescribeGroupsRequest,
    FindCoordinatorRequest, GroupId, ListGroupsRequest, OffsetCommitRequest, OffsetFetchRequest,
};
use kafka_protocol::protocol::{Decodable, StrBytes};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::console::client::{ConsoleError, ConsoleSession, check_error_code};
use crate::console::offsets::{
    OffsetSpec, PartitionOffsets, resolve_offsets, saturating_sum, topic_name,
};

/// The maximum number of groups in a response.
const MAX_GROUPS: usize = 100;

/// The number of groups per `OffsetFetch` request.
const GROUPS_PER_REQUEST: usize = 100;

/// The time after which a listing stops computing lag for further groups.
const TIME_BUDGET: Duration = Duration::from_millis(400);

#[derive(Deserialize)]
pub(super) struct GroupListQuery {
    /// A case-insensitive substring of the group ID.
    #[serde(default)]
    name: String,
}

#[derive(Deserialize)]
pub(super) struct GroupQuery {
    group: String,
}

#[derive(Deserialize)]
pub(super) struct ResetOffsetsRequest {
    group: String,
    topic: String,
    /// The partition to reset, or `None` for every partition with a committed offset.
    partition: Option<i32>,
    to: OffsetSpec,
}

/// A group member and its assigned partitions.
struct GroupMember {
    json: Value,
    partitions: Vec<(String, i32)>,
}

fn group_id(group: &str) -> GroupId {
    GroupId(StrBytes::from_string(group.to_owned()))
}

/// Lists the groups that this broker coordinates, in descending order of lag.
pub(super) async fn list_groups(
    session: &ConsoleSession,
    query: GroupListQuery,
) -> Result<Value, ConsoleError> {
    let listed = session.send(5, &ListGroupsRequest::default()).await?;
    check_error_code(listed.error_code)?;
    let needle = query.name.to_lowercase();
    let all_groups =
        listed.groups.into_iter().map(|group| (group.group_id.to_string(), group.group_state));
    let matching: Vec<_> =
        all_groups.filter(|(name, _)| name.to_lowercase().contains(&needle)).collect();
    let deadline = Instant::now() + TIME_BUDGET;
    let mut groups = Vec::new();
    for chunk in matching.chunks(GROUPS_PER_REQUEST) {
        if Instant::now() > deadline {
            break;
        }
        let names: Vec<_> = chunk.iter().map(|(name, _)| name.as_str()).collect();
        let mut committed = fetch_committed_offsets(session, &names).await?;
        let partitions: Vec<_> =
            committed.values().flat_map(PartitionOffsets::keys).cloned().collect();
        let partitions = sort_and_dedup(partitions);
        let ends = resolve_offsets(session, &partitions, OffsetSpec::Latest).await?;
        let stable = resolve_offsets(session, &partitions, OffsetSpec::Stable).await?;
        for (name, state) in chunk {
            let offsets = committed.remove(name).unwrap_or_default();
            let (lag, stable_lag) = (total_lag(&offsets, &ends), total_lag(&offsets, &stable));
            let offset_sum = saturating_sum(offsets.into_values());
            let summary = json!({ "name": name, "state": &**state, "lag": lag, "stableLag": stable_lag, "offsetSum": offset_sum });
            groups.push((lag, summary));
        }
    }
    let scanned = groups.len();
    groups.sort_by_key(|(lag, _)| -lag);
    let groups: Vec<_> = groups.into_iter().take(MAX_GROUPS).map(|(_, group)| group).collect();
    Ok(json!({ "groups": groups, "count": matching.len(), "scanned": scanned }))
}

/// Returns the total lag of the `committed` offsets behind `ends`.
fn total_lag(committed: &PartitionOffsets, ends: &PartitionOffsets) -> i64 {
    saturating_sum(committed.iter().filter_map(|(partition, offset)| {
        Some(ends.get(partition)?.saturating_sub(*offset).max(0))
    }))
}

fn sort_and_dedup(mut partitions: Vec<(String, i32)>) -> Vec<(String, i32)> {
    partitions.sort_unstable();
    partitions.dedup();
    partitions
}

/// Fetches the committed offsets of the named groups.
async fn fetch_committed_offsets(
    session: &ConsoleSession,
    names: &[&str],
) -> Result<HashMap<String, PartitionOffsets>, ConsoleError> {
    let groups = names.iter().map(|name| {
        OffsetFetchRequestGroup::default().with_group_id(group_id(name)).with_topics(None)
    });
    let request = OffsetFetchRequest::default().with_groups(groups.collect());
    let groups = session.send(9, &request).await?.groups.into_iter().map(|group| {
        let offsets = group.topics.iter().flat_map(|topic| {
            let committed =
                topic.partitions.iter().filter(|partition| partition.committed_offset >= 0);
            committed.map(|partition| {
                ((topic.name.to_string(), partition.partition_index), partition.committed_offset)
            })
        });
        (group.group_id.to_string(), offsets.collect())
    });
    Ok(groups.collect())
}

/// Describes a group's members and its offsets in each partition.
pub(super) async fn describe_group(
    session: &ConsoleSession,
    GroupQuery { group }: GroupQuery,
) -> Result<Value, ConsoleError> {
    check_coordinator(session, &group).await?;
    let (state, members) = describe_members(session, &group).await?;
    let committed =
        fetch_committed_offsets(session, &[&group]).await?.remove(&group).unwrap_or_default();
    let mut owners = BTreeMap::new();
    for (index, member) in members.iter().enumerate() {
        owners.extend(member.partitions.iter().map(|partition| (partition.clone(), index)));
    }
    let partitions = sort_and_dedup(committed.keys().chain(owners.keys()).cloned().collect());
    if partitions.is_empty() && state == "Dead" {
        return Err(ConsoleError::bad_request("Consumer group not found."));
    }
    let starts = resolve_offsets(session, &partitions, OffsetSpec::Earliest).await?;
    let ends = resolve_offsets(session, &partitions, OffsetSpec::Latest).await?;
    let stable = resolve_offsets(session, &partitions, OffsetSpec::Stable).await?;
    let partitions = partitions.iter().map(|partition| {
        json!({
            "topic": partition.0, "partition": partition.1, "committed": committed.get(partition), "start": starts.get(partition), "end": ends.get(partition),
            "stable": stable.get(partition), "member": owners.get(partition),
        })
    });
    let partitions: Vec<_> = partitions.collect();
    let members: Vec<_> = members.into_iter().map(|member| member.json).collect();
    Ok(json!({ "name": group, "state": state, "members": members, "partitions": partitions }))
}

/// Checks that this broker coordinates the group. If not, the error names the broker that does.
async fn check_coordinator(session: &ConsoleSession, group: &str) -> Result<(), ConsoleError> {
    let keys = vec![StrBytes::from_string(group.to_owned())];
    let request = FindCoordinatorRequest::default().with_coordinator_keys(keys);
    let coordinator = session.send(6, &request).await?.coordinators.into_iter().next();
    let coordinator = coordinator
        .ok_or_else(|| ConsoleError::bad_request("No coordinator is available for this group."))?;
    check_error_code(coordinator.error_code)?;
    let this_broker = session.kafka_session.lock().await.client.broker.clone();
    if (&coordinator.host, coordinator.port) == (&this_broker.host, this_broker.port) {
        return Ok(());
    }
    let (host, port) = (&*coordinator.host, coordinator.port);
    let message = format!(
        "This group is coordinated by the broker at {host}:{port}. Open that broker's console."
    );
    Err(ConsoleError::bad_request(message))
}

/// Returns a group's state and members. Tries the consumer protocol (KIP-848) first, then the
/// classic protocol.
async fn describe_members(
    session: &ConsoleSession,
    group: &str,
) -> Result<(String, Vec<GroupMember>), ConsoleError> {
    let request = ConsumerGroupDescribeRequest::default().with_group_ids(vec![group_id(group)]);
    let described = session.send(1, &request).await?.groups.into_iter().next();
    if let Some(described) = described.filter(|group| group.error_code == 0) {
        let members = described.members.iter().map(|member| {
            let topics = member.assignment.topic_partitions.iter();
            GroupMember {
                json: json!({ "id": &*member.member_id, "client": &*member.client_id, "host": &*member.client_host }),
                partitions: topics.flat_map(|topic| topic_partitions(&topic.topic_name, &topic.partitions)).collect(),
            }
        });
        return Ok((described.group_state.to_string(), members.collect()));
    }
    let request = DescribeGroupsRequest::default().with_groups(vec![group_id(group)]);
    let described = session.send(5, &request).await?.groups.into_iter().next();
    let described =
        described.ok_or_else(|| ConsoleError::bad_request("Consumer group not found."))?;
    check_error_code(described.error_code)?;
    let members = described.members.iter().map(|member| {
        let mut bytes = member.member_assignment.clone();
        let version = bytes.try_get_i16().unwrap_or(0).clamp(0, 3);
        let assigned = ConsumerProtocolAssignment::decode(&mut bytes, version).unwrap_or_default();
        let topics = assigned.assigned_partitions.iter();
        GroupMember {
            json: json!({ "id": &*member.member_id, "client": &*member.client_id, "host": &*member.client_host }),
            partitions: topics.flat_map(|topic| topic_partitions(&topic.topic, &topic.partitions)).collect(),
        }
    });
    Ok((described.group_state.to_string(), members.collect()))
}

fn topic_partitions(topic: &str, partitions: &[i32]) -> Vec<(String, i32)> {
    partitions.iter().map(|partition| (topic.to_owned(), *partition)).collect()
}

/// Resets the committed offsets of an empty group. The broker rejects the commit if the group has
/// members.
pub(super) async fn reset_offsets(
    session: &ConsoleSession,
    reset: ResetOffsetsRequest,
) -> Result<Value, ConsoleError> {
    let ResetOffsetsRequest { group, topic, partition, to } = reset;
    let committed =
        fetch_committed_offsets(session, &[&group]).await?.remove(&group).unwrap_or_default();
    let is_selected = |candidate: &&(String, i32)| {
        candidate.0 == topic && partition.is_none_or(|index| index == candidate.1)
    };
    let partitions: Vec<_> = committed.keys().filter(is_selected).cloned().collect();
    let new_offsets = resolve_offsets(session, &partitions, to).await?;
    let partitions = new_offsets.iter().map(|((_, partition), offset)| {
        OffsetCommitRequestPartition::default()
            .with_partition_index(*partition)
            .with_committed_offset(*offset)
    });
    let topic = OffsetCommitRequestTopic::default().with_name(topic_name(&topic));
    let request = OffsetCommitRequest::default()
        .with_group_id(group_id(&group))
        .with_topics(vec![topic.with_partitions(partitions.collect())]);
    let response = session.send(9, &request).await?;
    let mut results = response.topics.iter().flat_map(|topic| &topic.partitions);
    results.try_for_each(|result| check_error_code(result.error_code))?;
    Ok(json!({ "partitions": new_offsets.len() }))
}
