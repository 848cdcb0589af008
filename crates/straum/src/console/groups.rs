//! Consumer groups with their members and their lag, and new offsets for those that are empty.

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

use crate::console::ask::{Guest, Problem, check};
use crate::console::offsets::{Offsets, Place, find, sum, topic_name};

/// The largest number of groups in an answer.
const MAX_GROUPS: usize = 100;

/// The number of groups whose offsets are asked for at once.
const AT_ONCE: usize = 100;

/// No further groups are looked at after this time.
const PATIENCE: Duration = Duration::from_millis(400);

#[derive(Deserialize)]
pub(super) struct Wanted {
    /// A part of the names.
    #[serde(default)]
    name: String,
}

#[derive(Deserialize)]
pub(super) struct One {
    group: String,
}

#[derive(Deserialize)]
pub(super) struct Move {
    group: String,
    topic: String,
    /// The partition; none for all of which the group has an offset.
    partition: Option<i32>,
    to: Place,
}

/// A member of a group, with the partitions that it has.
struct Member {
    shown: Value,
    partitions: Vec<(String, i32)>,
}

fn id(group: &str) -> GroupId {
    GroupId(StrBytes::from_string(group.to_owned()))
}

/// The groups that this broker coordinates, those with the largest lag first.
pub(super) async fn list(guest: &Guest, wanted: Wanted) -> Result<Value, Problem> {
    let listed = guest.ask(5, &ListGroupsRequest::default()).await?;
    check(listed.error_code)?;
    let lower = wanted.name.to_lowercase();
    let named = listed.groups.into_iter().map(|it| (it.group_id.to_string(), it.group_state));
    let named: Vec<_> = named.filter(|(name, _)| name.to_lowercase().contains(&lower)).collect();
    let deadline = Instant::now() + PATIENCE;
    let mut groups = Vec::new();
    for some in named.chunks(AT_ONCE) {
        if Instant::now() > deadline {
            break;
        }
        let asked: Vec<_> = some.iter().map(|(name, _)| name.as_str()).collect();
        let mut committed = committed(guest, &asked).await?;
        let partitions: Vec<_> = committed.values().flat_map(Offsets::keys).cloned().collect();
        let partitions = distinct(partitions);
        let ends = find(guest, &partitions, Place::Latest).await?;
        let stable = find(guest, &partitions, Place::Stable).await?;
        for (name, state) in some {
            let offsets = committed.remove(name).unwrap_or_default();
            let (lag, free) = (behind(&offsets, &ends), behind(&offsets, &stable));
            let read = sum(offsets.into_values());
            let shown =
                json!({ "name": name, "state": &**state, "lag": lag, "free": free, "read": read });
            groups.push((lag, shown));
        }
    }
    let looked = groups.len();
    groups.sort_by_key(|(lag, _)| -lag);
    let groups: Vec<_> = groups.into_iter().take(MAX_GROUPS).map(|(_, group)| group).collect();
    Ok(json!({ "groups": groups, "count": named.len(), "looked": looked }))
}

/// The number of offsets between those that a group has committed and others.
fn behind(committed: &Offsets, ends: &Offsets) -> i64 {
    sum(committed
        .iter()
        .filter_map(|(it, offset)| Some(ends.get(it)?.saturating_sub(*offset).max(0))))
}

fn distinct(mut partitions: Vec<(String, i32)>) -> Vec<(String, i32)> {
    partitions.sort_unstable();
    partitions.dedup();
    partitions
}

/// The committed offsets of groups.
async fn committed(guest: &Guest, names: &[&str]) -> Result<HashMap<String, Offsets>, Problem> {
    let groups = names
        .iter()
        .map(|name| OffsetFetchRequestGroup::default().with_group_id(id(name)).with_topics(None));
    let request = OffsetFetchRequest::default().with_groups(groups.collect());
    let groups = guest.ask(9, &request).await?.groups.into_iter().map(|group| {
        let offsets = group.topics.iter().flat_map(|topic| {
            let committed = topic.partitions.iter().filter(|it| it.committed_offset >= 0);
            committed.map(|it| ((topic.name.to_string(), it.partition_index), it.committed_offset))
        });
        (group.group_id.to_string(), offsets.collect())
    });
    Ok(groups.collect())
}

/// A group with its members, and with its lag in each partition.
pub(super) async fn one(guest: &Guest, One { group }: One) -> Result<Value, Problem> {
    check_coordinator(guest, &group).await?;
    let (state, members) = members(guest, &group).await?;
    let committed = committed(guest, &[&group]).await?.remove(&group).unwrap_or_default();
    let mut owners = BTreeMap::new();
    for (number, member) in members.iter().enumerate() {
        owners.extend(member.partitions.iter().map(|partition| (partition.clone(), number)));
    }
    let partitions = distinct(committed.keys().chain(owners.keys()).cloned().collect());
    if partitions.is_empty() && state == "Dead" {
        return Err(Problem::wrong("There is no such group."));
    }
    let starts = find(guest, &partitions, Place::Earliest).await?;
    let ends = find(guest, &partitions, Place::Latest).await?;
    let stable = find(guest, &partitions, Place::Stable).await?;
    let partitions = partitions.iter().map(|it| {
        json!({
            "topic": it.0, "partition": it.1, "committed": committed.get(it), "start": starts.get(it), "end": ends.get(it),
            "stable": stable.get(it), "member": owners.get(it),
        })
    });
    let partitions: Vec<_> = partitions.collect();
    let members: Vec<_> = members.into_iter().map(|member| member.shown).collect();
    Ok(json!({ "name": group, "state": state, "members": members, "partitions": partitions }))
}

/// Checks that this broker coordinates a group. Else it says which one does.
async fn check_coordinator(guest: &Guest, group: &str) -> Result<(), Problem> {
    let keys = vec![StrBytes::from_string(group.to_owned())];
    let request = FindCoordinatorRequest::default().with_coordinator_keys(keys);
    let found = guest.ask(6, &request).await?.coordinators.into_iter().next();
    let found = found.ok_or_else(|| Problem::wrong("No broker coordinates this group."))?;
    check(found.error_code)?;
    let own = guest.session.lock().await.client.broker.clone();
    if (&found.host, found.port) == (&own.host, own.port) {
        return Ok(());
    }
    let (host, port) = (&*found.host, found.port);
    let words = format!("The broker at {host}:{port} coordinates this group: look at its console.");
    Err(Problem::wrong(words))
}

/// The state of a group, and its members. There are two kinds of groups, and each has a request of its own.
async fn members(guest: &Guest, group: &str) -> Result<(String, Vec<Member>), Problem> {
    let request = ConsumerGroupDescribeRequest::default().with_group_ids(vec![id(group)]);
    let described = guest.ask(1, &request).await?.groups.into_iter().next();
    if let Some(described) = described.filter(|group| group.error_code == 0) {
        let members = described.members.iter().map(|member| {
            let topics = member.assignment.topic_partitions.iter();
            Member {
                shown: json!({ "id": &*member.member_id, "client": &*member.client_id, "host": &*member.client_host }),
                partitions: topics.flat_map(|topic| named(&topic.topic_name, &topic.partitions)).collect(),
            }
        });
        return Ok((described.group_state.to_string(), members.collect()));
    }
    let request = DescribeGroupsRequest::default().with_groups(vec![id(group)]);
    let described = guest.ask(5, &request).await?.groups.into_iter().next();
    let described = described.ok_or_else(|| Problem::wrong("There is no such group."))?;
    check(described.error_code)?;
    let members = described.members.iter().map(|member| {
        let mut bytes = member.member_assignment.clone();
        let version = bytes.try_get_i16().unwrap_or(0).clamp(0, 3);
        let assigned = ConsumerProtocolAssignment::decode(&mut bytes, version).unwrap_or_default();
        let topics = assigned.assigned_partitions.iter();
        Member {
            shown: json!({ "id": &*member.member_id, "client": &*member.client_id, "host": &*member.client_host }),
            partitions: topics.flat_map(|topic| named(&topic.topic, &topic.partitions)).collect(),
        }
    });
    Ok((described.group_state.to_string(), members.collect()))
}

fn named(topic: &str, partitions: &[i32]) -> Vec<(String, i32)> {
    partitions.iter().map(|partition| (topic.to_owned(), *partition)).collect()
}

/// Commits other offsets for a group that has no members. With members, the broker refuses that.
pub(super) async fn move_offsets(guest: &Guest, asked: Move) -> Result<Value, Problem> {
    let Move { group, topic, partition, to } = asked;
    let committed = committed(guest, &[&group]).await?.remove(&group).unwrap_or_default();
    let is_wanted = |it: &&(String, i32)| it.0 == topic && partition.is_none_or(|one| one == it.1);
    let partitions: Vec<_> = committed.keys().filter(is_wanted).cloned().collect();
    let found = find(guest, &partitions, to).await?;
    let partitions = found.iter().map(|((_, partition), offset)| {
        OffsetCommitRequestPartition::default()
            .with_partition_index(*partition)
            .with_committed_offset(*offset)
    });
    let topic = OffsetCommitRequestTopic::default().with_name(topic_name(&topic));
    let request = OffsetCommitRequest::default()
        .with_group_id(id(&group))
        .with_topics(vec![topic.with_partitions(partitions.collect())]);
    let response = guest.ask(9, &request).await?;
    let mut answers = response.topics.iter().flat_map(|topic| &topic.partitions);
    answers.try_for_each(|answer| check(answer.error_code))?;
    Ok(json!({ "partitions": found.len() }))
}
