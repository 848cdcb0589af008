//! The consumer groups API: members, lag and its cause, offset resets, and deletion.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::ControlFlow;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use straum_broker::api::cluster::delegation::ReportQuery;
use straum_broker::broker::activity::Stall;
use straum_broker::metadata::acls::Resource;
use straum_client::error::ClientError;
use straum_client::groups::{Group, GroupListing, GroupPartition, Offsets};
use straum_client::offsets::{IsolationLevel, OffsetSpec};
use straum_client::{Results, TopicPartition, require_all};
use straum_protocol::acl::Operation;
use tokio::time::{Instant, timeout_at};

use crate::caller::{BrokerReport, Caller};
use crate::error::{Result, Unknowns};
use crate::records::{RecordReaders, TopicReader};
use crate::share_groups::ShareStatus;

/// The maximum number of groups in a response, and of those that are described at a time.
const MAX_GROUPS: usize = 100;

/// The memory for the groups that are described at a time, in bytes: about 20,000 partitions.
const MAX_GROUP_BYTES: usize = 30 * 1024 * 1024;

/// The time after which a listing describes no further groups.
const TIME_BUDGET: Duration = Duration::from_secs(1);

/// The time after which a call reads no further records of stalled partitions.
const READ_TIME_BUDGET: Duration = Duration::from_secs(3);

/// A consumer is stuck if it has lag and commits nothing for this long, in milliseconds. Kafka
/// Streams commits every 30 seconds. A stall's duration is about a multiple of the sample interval,
/// so this limit lies between two multiples.
const STUCK_MS: u64 = 35_000;

/// The same for a partition that has no committed offset at all.
const STUCK_WITHOUT_COMMIT_MS: u64 = 5_000;

/// A lag up to this may be nothing but transaction markers, past which some consumers never commit.
const MAX_MARKER_LAG: i64 = 2;

/// The size up to which a batch is decompressed to tell records from markers, in bytes.
const MAX_MARKER_BATCH_BYTES: usize = 64 * 1024;

const UNCHECKED_REASON: &str =
    "after a broker starts or groups move, it takes a minute to tell whether a group is stuck";

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct GroupListQuery {
    /// A case-insensitive substring of the group id.
    name: String,
    /// Lists only this topic's consumers, with their lag in it.
    topic: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct GroupQuery {
    group: String,
}

#[derive(Deserialize)]
pub(super) struct PlanReset {
    group: String,
    topic: String,
    /// The partition, or `None` for all of the topic.
    partition: Option<i32>,
    /// The new position, or `None` to skip one record.
    to: Option<OffsetSpec>,
}

#[derive(Deserialize)]
pub(super) struct ResetOffsets {
    group: String,
    topic: String,
    /// The index and the new offset of each partition.
    offsets: Vec<(i32, i64)>,
}

/// The reason why a group's lag does not shrink, although it has members.
#[derive(Serialize)]
#[serde(tag = "cause", rename_all = "snake_case")]
enum Blockage {
    /// Records are readable in these partitions, and no offset is committed.
    Stuck { partitions: Vec<TopicPartition>, duration_ms: u64 },
    /// The remaining records are hidden from `read_committed` consumers.
    OpenTransaction,
    /// The remaining offsets hold no records.
    Markers,
}

/// The stalls that the brokers have seen.
struct Stalls {
    by_group: HashMap<String, Vec<Stall>>,
    /// The brokers that have watched their groups for long enough to tell which are stuck.
    watchers: HashSet<i32>,
    /// When to stop reading the records of stalled partitions, which a quota can make slow.
    read_deadline: Instant,
}

async fn read_stalls(caller: &Caller, unknowns: &mut Unknowns) -> Result<Stalls> {
    let read_deadline = Instant::now() + READ_TIME_BUDGET;
    let mut stalls = Stalls { by_group: HashMap::new(), watchers: HashSet::new(), read_deadline };
    for BrokerReport { broker, report } in caller.reports(&ReportQuery::default()).await? {
        let Some(report) = unknowns.check(report) else { continue };
        if !report.has_all_stalls {
            let id = broker.id;
            unknowns.add(&format!("broker {id} could not check the progress of all its groups"));
        }
        if report.has_all_stalls && report.watched_ms >= STUCK_MS {
            stalls.watchers.insert(broker.id);
        }
        for stall in report.stalls {
            let limit_ms = stall.committed_offset.map_or(STUCK_WITHOUT_COMMIT_MS, |_| STUCK_MS);
            if stall.duration_ms >= limit_ms {
                stalls.by_group.entry(stall.group.clone()).or_default().push(stall);
            }
        }
    }
    Ok(stalls)
}

/// Adds the partitions in which the last members of an empty group never committed. A consumer that
/// hangs is evicted, and Kafka's protocol then shows nothing of its lag.
async fn add_abandoned_partitions(caller: &Caller, group: &mut Group, stalls: &Stalls) {
    let Some(stalls) = stalls.by_group.get(&group.id).filter(|_| group.members.is_empty()) else {
        return;
    };
    let uncommitted = stalls.iter().filter(|stall| stall.committed_offset.is_none());
    let mut partitions: Vec<_> =
        uncommitted.map(|stall| TopicPartition::new(&stall.topic, stall.partition)).collect();
    partitions.retain(|partition| find_partition(group, partition).is_none());
    for (partition, log) in caller.client.log_ranges(&partitions).await {
        let log = log.ok();
        group.partitions.push(GroupPartition {
            delayed: None,
            partition,
            committed_offset: None,
            log_start_offset: log.as_ref().map(|log| log.start),
            log_end_offset: log.as_ref().map(|log| log.end),
            lag: log.map(|log| log.end - log.start),
            member_id: None,
        });
    }
    group.partitions.sort_by(|a, b| a.partition.cmp(&b.partition));
}

/// Returns a group's progress in a partition. This relies on the order of [`Group::partitions`].
fn find_partition<'a>(group: &'a Group, partition: &TopicPartition) -> Option<&'a GroupPartition> {
    let index = group.partitions.binary_search_by(|entry| entry.partition.cmp(partition));
    group.partitions.get(index.ok()?)
}

/// Returns the offset from which a group would read a partition.
fn position(entry: &GroupPartition) -> i64 {
    entry.committed_offset.max(entry.log_start_offset).unwrap_or_default()
}

/// A partition with lag whose committed offset has not moved.
struct StalledPartition<'a> {
    entry: &'a GroupPartition,
    duration_ms: u64,
}

/// Returns why a group that has members makes no progress, or `None` if it is not stalled.
async fn find_blockage(
    caller: &Caller,
    group: &Group,
    stalls: &Stalls,
    unknowns: &mut Unknowns,
) -> Option<Blockage> {
    let read_deadline = stalls.read_deadline;
    let stalls = stalls.by_group.get(&group.id).filter(|_| !group.members.is_empty())?;
    debug_assert!(group.partitions.is_sorted_by_key(|entry| &entry.partition));

    // A stall is up to one sample old, so check that it still applies.
    let mut stalled: Vec<_> = stalls
        .iter()
        .filter_map(|stall| {
            let partition = TopicPartition::new(&stall.topic, stall.partition);
            let entry = find_partition(group, &partition)?;
            let applies = entry.lag > Some(0) && entry.committed_offset == stall.committed_offset;
            applies.then_some(StalledPartition { entry, duration_ms: stall.duration_ms })
        })
        .collect();
    if stalled.is_empty() {
        return None;
    }
    stalled.sort_by_key(|stall| &stall.entry.partition);

    // A consumer at the last stable offset is not stuck: it waits for an open transaction.
    let partitions: Vec<_> = stalled.iter().map(|stall| stall.entry.partition.clone()).collect();
    let stable = caller.client.resolve_offsets(&partitions, OffsetSpec::Stable).await;
    stalled.retain(|stall| {
        let stable = stable.get(&stall.entry.partition);
        !matches!(stable, Some(Ok(stable)) if position(stall.entry) >= *stable)
    });
    let has_open_transaction = stalled.len() < partitions.len();

    // Nor is a consumer whose lag is only transaction markers.
    let drained = find_drained(caller, stalled.iter().map(|stall| stall.entry).collect());
    if let Ok(drained) = timeout_at(read_deadline, drained).await {
        stalled.retain(|stall| !drained.contains(&stall.entry.partition));
    } else {
        unknowns.add("there was no time to check whether groups with a small lag are stuck");
        stalled.retain(|stall| stall.entry.lag > Some(MAX_MARKER_LAG));
        if stalled.is_empty() {
            return None;
        }
    }

    let partitions = stalled.iter().map(|stall| stall.entry.partition.clone()).collect();
    Some(match stalled.iter().map(|stall| stall.duration_ms).max() {
        Some(duration_ms) => Blockage::Stuck { partitions, duration_ms },
        None if has_open_transaction => Blockage::OpenTransaction,
        None => Blockage::Markers,
    })
}

/// Returns the partitions whose small lag is known to contain no committed record.
async fn find_drained(caller: &Caller, mut entries: Vec<&GroupPartition>) -> Vec<TopicPartition> {
    entries.retain(|entry| {
        entry.lag <= Some(MAX_MARKER_LAG)
            && caller.may(Operation::Read, Resource::Topic(&entry.partition.topic))
    });
    let offsets: Offsets =
        entries.iter().map(|entry| (entry.partition.clone(), position(entry))).collect();
    let fetched = caller.client.fetch(&offsets, IsolationLevel::ReadCommitted).await;
    let is_drained = |entry: &&GroupPartition| {
        let Some(Ok(fetched)) = fetched.get(&entry.partition) else { return false };
        let first_record =
            fetched.visit_records(MAX_MARKER_BATCH_BYTES, |_| ControlFlow::Break(()));
        first_record.ok() >= entry.log_end_offset
    };
    entries.into_iter().filter(is_drained).map(|entry| entry.partition.clone()).collect()
}

/// A group's row in a list.
#[derive(Serialize)]
struct Summary {
    id: String,
    state: String,
    member_count: usize,
    partition_count: usize,
    /// The number of lagging partitions that have no committed offset.
    uncommitted_count: usize,
    /// The number of lagging partitions that have no member.
    unassigned_count: usize,
    /// The number of partitions whose committed offset is past the end.
    ahead_count: usize,
    lag: Option<i64>,
    blockage: Option<Blockage>,
    /// Whether the group could be stuck, but has not been watched for long enough.
    is_unchecked: bool,
    /// `None` for a consumer group.
    share: Option<ShareStatus>,
}

impl Summary {
    async fn new(caller: &Caller, group: &Group, stalls: &Stalls, unknowns: &mut Unknowns) -> Self {
        let lagging = || group.partitions.iter().filter(|entry| entry.lag > Some(0));
        let uncommitted_count = lagging().filter(|entry| entry.committed_offset.is_none()).count();
        let unassigned_count = lagging().filter(|entry| entry.member_id.is_none()).count();
        let is_ahead = |entry: &&GroupPartition| {
            entry.log_end_offset.is_some_and(|end| entry.committed_offset > Some(end))
        };
        let blockage = find_blockage(caller, group, stalls, unknowns).await;
        // No member owns a share group's partitions, so it is never checked for stalls.
        let is_unchecked = blockage.is_none()
            && lagging().count() > unassigned_count
            && !group.coordinator.is_some_and(|id| stalls.watchers.contains(&id));
        if is_unchecked {
            unknowns.add(UNCHECKED_REASON);
        }
        Self {
            id: group.id.clone(),
            state: group.state.clone(),
            member_count: group.members.len(),
            partition_count: group.partitions.len(),
            uncommitted_count,
            unassigned_count,
            ahead_count: group.partitions.iter().filter(is_ahead).count(),
            lag: group.lag(),
            blockage,
            is_unchecked,
            share: ShareStatus::read(caller, group).await,
        }
    }

    /// Orders stuck groups first, then those with unknown lag, and then by descending lag.
    fn rank(&self) -> impl Ord + use<> {
        let is_stuck = matches!(self.blockage, Some(Blockage::Stuck { .. }));
        (!is_stuck, self.lag.map(Reverse))
    }
}

/// The groups that match a search, and that the user may describe.
struct MatchingGroups {
    ids: Vec<String>,
    /// Whether no matching group is missing because of an outage or an ACL.
    is_complete: bool,
}

/// Returns the groups whose id contains `name`, ignoring case.
async fn list_ids(caller: &Caller, name: &str, unknowns: &mut Unknowns) -> Result<MatchingGroups> {
    let GroupListing { groups: listed, errors } = caller.client.list_groups().await?;
    for error in &errors {
        unknowns.add(error);
    }
    let needle = name.to_lowercase();
    let ids = listed.into_iter().map(|group| group.id);
    // `Describe` on the cluster is enough to list all groups, but not to describe them.
    let (ids, denied): (Vec<_>, Vec<_>) = ids
        .filter(|id| id.to_lowercase().contains(&needle))
        .partition(|id| caller.may(Operation::Describe, Resource::Group(id)));
    if !denied.is_empty() {
        let count = denied.len();
        let total = denied.len() + ids.len();
        unknowns.add(&format!("you lack the Describe permission on {count} of {total} groups"));
    }
    Ok(MatchingGroups { ids, is_complete: errors.is_empty() && denied.is_empty() })
}

/// Describes the next groups in a queue. The groups that do not fit in memory together go back into
/// the queue, in two halves.
async fn describe_next(
    caller: &Caller,
    queue: &mut VecDeque<Vec<String>>,
) -> Results<String, Group> {
    let ids = queue.pop_front().unwrap_or_default();
    let mut groups = caller.client.describe_groups_within(&ids, MAX_GROUP_BYTES).await;
    let too_large = groups
        .extract_if(.., |_, group| ids.len() > 1 && matches!(group, Err(ClientError::TooLarge(_))));
    let too_large: Vec<_> = too_large.map(|(id, _)| id).collect();
    let half = too_large.len().div_ceil(2).max(1);
    queue.extend(too_large.chunks(half).map(<[_]>::to_vec));
    groups
}

/// Lists the matching groups of all brokers that need attention most.
pub(super) async fn list_groups(caller: &Caller, query: GroupListQuery) -> Result {
    let mut unknowns = Unknowns::default();
    let stalls = read_stalls(caller, &mut unknowns).await?;
    let MatchingGroups { mut ids, mut is_complete } =
        list_ids(caller, &query.name, &mut unknowns).await?;
    // Stalled groups are described first, in case the time runs out.
    ids.sort_by_key(|id| !stalls.by_group.contains_key(id));
    let mut queue: VecDeque<_> = ids.chunks(MAX_GROUPS).map(<[_]>::to_vec).collect();

    let mut summaries = Vec::new();
    let mut count = 0;
    let mut lag = Some(0_i64);
    let mut active_count = 0;
    let deadline = Instant::now() + TIME_BUDGET;
    while !queue.is_empty() {
        if Instant::now() > deadline {
            let total = ids.len();
            let unchecked = queue.iter().map(Vec::len).sum::<usize>();
            let checked = total - unchecked;
            unknowns.add(&format!("only {checked} of {total} groups were checked; filter by name"));
            is_complete = false;
            break;
        }
        for described in describe_next(caller, &mut queue).await.into_values() {
            if described.as_ref().is_err_and(ClientError::is_not_found) {
                continue;
            }
            is_complete &= described.is_ok();
            let Some(mut group) = unknowns.check(described) else { continue };
            add_abandoned_partitions(caller, &mut group, &stalls).await;
            if let Some(topic) = &query.topic {
                group.partitions.retain(|entry| entry.partition.topic == *topic);
                if group.partitions.is_empty() {
                    continue;
                }
            }
            for error in &group.errors {
                unknowns.add(error);
            }
            count += 1;
            active_count += usize::from(!group.members.is_empty());
            lag = lag.zip(group.lag()).map(|(sum, lag)| sum.saturating_add(lag));
            summaries.push(Summary::new(caller, &group, &stalls, &mut unknowns).await);
        }
        summaries.sort_by_key(Summary::rank);
        summaries.truncate(MAX_GROUPS);
    }
    Ok(json!({
        "groups": summaries,
        "count": is_complete.then_some(count),
        "active_count": active_count,
        "lag": lag.filter(|_| is_complete),
        "unknowns": unknowns,
    }))
}

/// Describes a group's members and its offsets in each partition.
pub(super) async fn describe_group(caller: &Caller, query: GroupQuery) -> Result {
    let mut group = caller.client.describe_group_within(&query.group, MAX_GROUP_BYTES).await?;
    let mut unknowns = Unknowns::default();
    for error in &group.errors {
        unknowns.add(error);
    }
    let stalls = read_stalls(caller, &mut unknowns).await?;
    add_abandoned_partitions(caller, &mut group, &stalls).await;
    let summary = Summary::new(caller, &group, &stalls, &mut unknowns).await;

    let mut description = json!(summary);
    description["in_flight_ranges"] = json!(summary.share.map(|share| share.ranges));
    let allowed = [Operation::Read, Operation::Delete].into_iter();
    let allowed = allowed.filter(|operation| caller.may(*operation, Resource::Group(&group.id)));
    description["allowed"] = json!(allowed.collect::<Vec<_>>());
    description["type"] = json!(group.group_type);
    description["coordinator"] = json!(group.coordinator);
    description["members"] = json!(group.members);
    description["partitions"] = json!(group.partitions);
    description["unknowns"] = json!(unknowns);
    Ok(description)
}

/// Returns a consumer group's committed offsets, or a share group's start offsets.
async fn current_offsets(caller: &Caller, id: &str) -> Result<Offsets> {
    let committed = caller.client.committed_offsets(id).await?;
    if !committed.is_empty() {
        return Ok(committed);
    }
    match caller.client.describe_group_within(id, MAX_GROUP_BYTES).await {
        Err(error) if error.is_not_found() => Ok(Offsets::new()),
        group => Ok(group?.into_committed_offsets()),
    }
}

/// Returns the current and the new offset of each partition, for the user to confirm.
pub(super) async fn plan_reset(
    caller: &Caller,
    readers: &RecordReaders,
    plan: PlanReset,
) -> Result {
    let PlanReset { group, topic, partition, to } = plan;
    let described = caller.client.describe_topic(&topic).await?;
    let partitions = described.select_partitions(partition)?;
    let committed = current_offsets(caller, &group).await?;
    let logs = require_all(caller.client.log_ranges(&partitions).await)?;

    let mut targets = Offsets::new();
    if let Some(to) = to {
        targets = require_all(caller.client.resolve_offsets(&partitions, to).await)?;
    } else {
        // The consumer may be stuck at an aborted record. Skipping too little does no harm.
        let mut reader = TopicReader::new(caller, readers, topic);
        reader.isolation = IsolationLevel::ReadUncommitted;
        for (partition, log) in &logs {
            let current =
                committed.get(partition).map_or(log.start, |offset| log.start.max(*offset));
            let next = reader.find_first(partition.partition, current..log.end).await?;
            targets.insert(partition.clone(), next.map_or(current, |record| record.offset + 1));
        }
    }

    let changes = targets.iter().map(|(partition, target)| {
        json!({
            "topic_id": described.id,
            "partition": partition.partition,
            "from": committed.get(partition),
            "to": target,
            "lag": logs.get(partition).map(|log| log.end.saturating_sub(*target).max(0)),
        })
    });
    Ok(changes.collect())
}

/// Commits offsets for a group that has no members.
pub(super) async fn reset_offsets(caller: &Caller, reset: ResetOffsets) -> Result {
    // Each offset holds a copy of the topic's name. Checking the name and the partitions first
    // bounds the memory of those copies.
    let topic = caller.client.describe_topic(&reset.topic).await?;
    let mut offsets = Offsets::new();
    for (index, offset) in reset.offsets {
        offsets.extend(topic.select_partitions(Some(index))?.into_iter().zip([offset]));
    }
    caller.client.reset_offsets(&reset.group, &offsets).await?;
    Ok(Value::Null)
}

pub(super) async fn delete_group(caller: &Caller, request: GroupQuery) -> Result {
    caller.client.delete_group(&request.group).await?;
    Ok(Value::Null)
}
