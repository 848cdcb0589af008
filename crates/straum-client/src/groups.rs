//! Consumer groups and share groups: members, offsets and lag.

mod share;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::offset_fetch_response::OffsetFetchResponseGroup;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, DeleteGroupsRequest, DescribeGroupsRequest, ListGroupsRequest,
    OffsetCommitRequest, OffsetFetchRequest, consumer_group_describe_response,
    describe_groups_response,
};
use kafka_protocol::protocol::Request;
use serde::Serialize;
use straum_protocol::consumer_protocol::assigned_partitions;
use straum_protocol::status::DelayedRecords;

use super::connection::{Connection, Endpoint};
use super::error::{ClientError, Result, Subject, check};
use super::{Client, Results, TopicPartition, by_topic, group_id, wire_string};

/// The maximum number of groups that are described at a time, which bounds the response size.
const GROUPS_PER_REQUEST: usize = 500;

/// The generation in an offset commit that does not come from a member.
const NO_GENERATION: i32 = -1;

/// The memory that describing a partition takes, in bytes, apart from the copies of its topic's
/// name and of its owner's id.
const PARTITION_BYTES: usize = 512;

/// The number of copies of its topic's name that describing a partition makes.
const TOPIC_NAME_COPIES: usize = 8;

/// The number of copies of its owner's id that describing a partition makes.
const MEMBER_ID_COPIES: usize = 2;

/// The factor by which a response grows, at most, when it is decoded.
const DECODING_FACTOR: usize = 8;

/// An offset for each partition.
pub type Offsets = BTreeMap<TopicPartition, i64>;

/// A group, as a listing shows it.
#[derive(Clone, Debug)]
pub struct ListedGroup {
    /// The group id.
    pub id: String,
    /// `classic`, `consumer` (KIP-848), or another of Kafka's group types.
    pub group_type: String,
    /// The state, such as `Stable` or `Empty`.
    pub state: String,
}

/// The groups of all brokers that responded.
#[derive(Clone, Debug)]
pub struct GroupListing {
    /// The groups, sorted by id.
    pub groups: Vec<ListedGroup>,
    /// An error for each broker whose groups are missing.
    pub errors: Vec<ClientError>,
}

/// A consumer group or a share group.
#[derive(Clone, Debug, Serialize)]
pub struct Group {
    /// The group id.
    #[serde(rename = "group")]
    pub id: String,
    /// `classic`, `consumer` (KIP-848) or `share` (KIP-932).
    #[serde(rename = "type")]
    pub group_type: &'static str,
    /// The state, such as `Stable` or `Empty`.
    pub state: String,
    /// The coordinator's node id.
    pub coordinator: Option<i32>,
    /// The members.
    pub members: Vec<Member>,
    /// The partitions that are assigned to a member or have a committed offset, in order.
    pub partitions: Vec<GroupPartition>,
    /// The reasons why some partitions' lag is unknown.
    #[serde(skip)]
    pub errors: Vec<ClientError>,
}

/// A member of a group.
#[derive(Clone, Debug, Serialize)]
pub struct Member {
    /// The member id.
    pub member_id: String,
    /// The `group.instance.id` of a static member (KIP-345).
    pub(crate) instance_id: Option<String>,
    /// The member's `client.id`.
    pub client_id: String,
    /// The member's IP address.
    pub host: String,
    /// The partitions that the member owns.
    pub assignment: Vec<TopicPartition>,
}

/// A group's progress in one partition.
#[derive(Clone, Debug, Serialize)]
pub struct GroupPartition {
    /// The partition.
    #[serde(flatten)]
    pub partition: TopicPartition,
    /// The committed offset, if there is one. For a share group, this is the start offset: that of
    /// the first record that is not finished.
    pub committed_offset: Option<i64>,
    /// The log start offset, or `None` if it is unknown.
    pub log_start_offset: Option<i64>,
    /// The high watermark, or `None` if it is unknown.
    pub log_end_offset: Option<i64>,
    /// The number of retained offsets from the committed offset on, or `None` if it is unknown.
    /// Without a commit they all count, so a consumer that hangs on its first record has lag.
    /// For a share group, the finished ones do not count.
    pub lag: Option<i64>,
    /// The id of the member that owns the partition. In a share group, none does.
    pub member_id: Option<String>,
    /// The records of a share group that wait for the end of their retry backoff, if any do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delayed: Option<DelayedRecords>,
}

/// The memory for describing groups. It needs a limit because any member can assign itself any
/// number of partitions, at four bytes each, whether they exist or not.
struct Budget {
    remaining_bytes: AtomicUsize,
}

impl Budget {
    fn new(max_bytes: usize) -> Self {
        Self { remaining_bytes: max_bytes.into() }
    }

    /// Takes the memory for a group's partitions, given the topic's name and the owner's id of
    /// each.
    fn charge<'a>(
        &self,
        group: &str,
        partitions: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Result<()> {
        let sizes = partitions.map(|(topic, member_id)| {
            PARTITION_BYTES + TOPIC_NAME_COPIES * topic.len() + MEMBER_ID_COPIES * member_id.len()
        });
        let bytes = sizes.fold(0, usize::saturating_add);
        let taken =
            self.remaining_bytes
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(bytes));
        taken.map(drop).map_err(|_| {
            ClientError::TooLarge(format!("{} has too many partitions", Subject::group(group)))
        })
    }
}

impl Group {
    /// Returns the total lag, or `None` if that of any partition is unknown.
    pub fn lag(&self) -> Option<i64> {
        self.partitions.iter().try_fold(0_i64, |sum, entry| Some(sum.saturating_add(entry.lag?)))
    }

    /// Returns the committed offsets of the partitions that have one.
    pub fn into_committed_offsets(self) -> Offsets {
        let entries = self.partitions.into_iter();
        entries.filter_map(|entry| Some((entry.partition, entry.committed_offset?))).collect()
    }

    /// Returns whether this is a share group.
    pub fn is_share(&self) -> bool {
        self.group_type == share::GROUP_TYPE
    }

    fn new(id: &str, group_type: &'static str, state: &str, members: Vec<Member>) -> Self {
        Self {
            id: id.to_owned(),
            group_type,
            state: state.to_owned(),
            coordinator: None,
            members,
            partitions: Vec::new(),
            errors: Vec::new(),
        }
    }

    fn from_consumer_group(
        group: &consumer_group_describe_response::DescribedGroup,
        budget: &Budget,
    ) -> Result<Self> {
        check(group.error_code, group.error_message.as_ref(), || Subject::group(&group.group_id))?;
        for member in &group.members {
            for topic in &member.assignment.topic_partitions {
                let names = (topic.topic_name.as_str(), member.member_id.as_str());
                budget.charge(&group.group_id, topic.partitions.iter().map(|_| names))?;
            }
        }
        let members = group.members.iter().map(|member| {
            let assignment = member.assignment.topic_partitions.iter().flat_map(|topic| {
                topic.partitions.iter().map(|index| TopicPartition::new(&topic.topic_name, *index))
            });
            Member {
                member_id: member.member_id.to_string(),
                instance_id: member.instance_id.as_deref().map(str::to_owned),
                client_id: member.client_id.to_string(),
                host: member.client_host.trim_start_matches('/').to_owned(),
                assignment: assignment.collect(),
            }
        });
        Ok(Self::new(&group.group_id, "consumer", &group.group_state, members.collect()))
    }

    fn from_classic_group(
        group: &describe_groups_response::DescribedGroup,
        budget: &Budget,
    ) -> Result<Self> {
        check(group.error_code, None, || Subject::group(&group.group_id))?;
        if &*group.group_state == "Dead" {
            return Err(Subject::group(&group.group_id).error(ResponseError::GroupIdNotFound));
        }
        let has_partitions = &*group.protocol_type == "consumer";
        for member in group.members.iter().filter(|_| has_partitions) {
            let assigned = assigned_partitions(&member.member_assignment);
            budget
                .charge(&group.group_id, assigned.map(|(topic, _)| (topic, &*member.member_id)))?;
        }
        let members = group.members.iter().map(|member| Member {
            member_id: member.member_id.to_string(),
            instance_id: member.group_instance_id.as_deref().map(str::to_owned),
            client_id: member.client_id.to_string(),
            host: member.client_host.trim_start_matches('/').to_owned(),
            assignment: assigned_partitions(&member.member_assignment)
                .take_while(|_| has_partitions)
                .map(|(topic, index)| TopicPartition::new(topic, index))
                .collect(),
        });
        Ok(Self::new(&group.group_id, "classic", &group.group_state, members.collect()))
    }

    /// Lists the partitions of the members and of the committed offsets, with unknown lag.
    fn set_partitions(&mut self, committed: &Offsets) {
        let mut owners: BTreeMap<_, _> =
            committed.keys().map(|partition| (partition, None)).collect();
        for member in &self.members {
            owners.extend(
                member.assignment.iter().map(|partition| (partition, Some(&member.member_id))),
            );
        }
        let partitions = owners.into_iter().map(|(partition, owner)| GroupPartition {
            delayed: None,
            partition: partition.clone(),
            committed_offset: committed.get(partition).copied(),
            log_start_offset: None,
            log_end_offset: None,
            lag: None,
            member_id: owner.cloned(),
        });
        self.partitions = partitions.collect();
    }

    /// Fills in the lag unless the broker has reported it, and drops the partitions that no longer
    /// exist.
    fn set_lag(&mut self, logs: &Results<TopicPartition, Range<i64>>) {
        self.partitions.retain_mut(|entry| match logs.get(&entry.partition) {
            Some(Ok(Range { start, end })) => {
                let position = entry.committed_offset.unwrap_or(*start).clamp(*start, *end);
                entry.log_start_offset = Some(*start);
                entry.log_end_offset = Some(*end);
                entry.lag = entry.lag.or(Some(end.saturating_sub(position)));
                true
            }
            Some(Err(error)) if !error.is_not_found() => {
                if self.errors.last() != Some(error) {
                    self.errors.push(error.clone());
                }
                true
            }
            _ => false,
        });
    }
}

fn to_offsets(group: &OffsetFetchResponseGroup, budget: &Budget) -> Result<Offsets> {
    check(group.error_code, None, || Subject::group(&group.group_id))?;
    let mut offsets = Offsets::new();
    for topic in &group.topics {
        budget
            .charge(&group.group_id, topic.partitions.iter().map(|_| (topic.name.as_str(), "")))?;
        for entry in &topic.partitions {
            check(entry.error_code, None, || Subject::group(&group.group_id))?;
            if entry.committed_offset >= 0 {
                let partition = TopicPartition::new(&topic.name, entry.partition_index);
                offsets.insert(partition, entry.committed_offset);
            }
        }
    }
    Ok(offsets)
}

#[expect(clippy::missing_errors_doc, reason = "`Client` documents them")]
impl Client {
    /// Lists the groups of all brokers.
    pub async fn list_groups(&self) -> Result<GroupListing> {
        let responses = self.at_each_broker(|broker| async move {
            let response = self.send_to(&broker, &ListGroupsRequest::default()).await?;
            check(response.error_code, None, || Subject::new("groups"))?;
            Ok(response.groups)
        });
        let mut groups = BTreeMap::new();
        let mut errors = Vec::new();
        for response in responses.await?.into_values() {
            match response {
                Ok(listed) => {
                    groups.extend(
                        listed.into_iter().map(|group| (group.group_id.to_string(), group)),
                    );
                }
                Err(error) => errors.push(error),
            }
        }
        let groups = groups.into_iter().map(|(id, group)| {
            let group_type =
                if group.group_type.is_empty() { "classic" } else { &group.group_type };
            let group_type = group_type.to_ascii_lowercase();
            ListedGroup { id, group_type, state: group.group_state.to_string() }
        });
        Ok(GroupListing { groups: groups.collect(), errors })
    }

    /// Returns the members, offsets and lag of consumer groups.
    pub async fn describe_groups(&self, ids: &[String]) -> Results<String, Group> {
        self.describe_groups_within(ids, usize::MAX).await
    }

    /// Like [`describe_groups`](Self::describe_groups), in about `max_bytes` of memory. The groups
    /// that do not fit fail with [`ClientError::TooLarge`].
    pub async fn describe_groups_within(
        &self,
        ids: &[String],
        max_bytes: usize,
    ) -> Results<String, Group> {
        let mut groups = Results::new();
        let budget = Budget::new(max_bytes);
        for ids in ids.chunks(GROUPS_PER_REQUEST) {
            groups.extend(
                self.route(ids.to_vec(), |to, ids| self.describe_groups_at(to, ids, &budget)).await,
            );
        }

        let entries = groups.values().flatten().flat_map(|group| &group.partitions);
        let partitions: BTreeSet<_> = entries.map(|entry| &entry.partition).collect();
        let partitions: Vec<_> = partitions.into_iter().cloned().collect();
        let logs = self.log_ranges(&partitions).await;
        for group in groups.values_mut().flatten() {
            group.set_lag(&logs);
        }
        groups
    }

    /// Returns the members, offsets and lag of a consumer group.
    pub async fn describe_group(&self, id: &str) -> Result<Group> {
        self.describe_group_within(id, usize::MAX).await
    }

    /// Like [`describe_group`](Self::describe_group), in about `max_bytes` of memory.
    pub async fn describe_group_within(&self, id: &str, max_bytes: usize) -> Result<Group> {
        let group = self.describe_groups_within(&[id.to_owned()], max_bytes).await.remove(id);
        group.unwrap_or_else(|| Err(Subject::group(id).error(ResponseError::GroupIdNotFound)))
    }

    /// Sends a request once, and fails if its response would not fit in the budget.
    async fn send_within<R: Request>(
        &self,
        coordinator: &Endpoint,
        request: &R,
        budget: &Budget,
    ) -> Result<R::Response> {
        self.send_on(self.connect_within(coordinator, budget).await?, request).await
    }

    /// Returns a connection whose next response must fit in the budget.
    async fn connect_within(&self, coordinator: &Endpoint, budget: &Budget) -> Result<Connection> {
        let mut connection = self.connect(coordinator).await?;
        connection.limit_response(budget.remaining_bytes.load(Ordering::Relaxed) / DECODING_FACTOR);
        Ok(connection)
    }

    async fn describe_groups_at(
        &self,
        coordinator: Endpoint,
        ids: Vec<String>,
        budget: &Budget,
    ) -> Result<Results<String, Group>> {
        let mut groups = self.describe_members(&coordinator, &ids, budget).await?;
        let mut offsets = self.fetch_offsets(&coordinator, &ids, budget).await?;
        let share_groups = groups.values().flatten().filter(|group| group.is_share());
        let share_ids: Vec<_> = share_groups.map(|group| group.id.clone()).collect();
        let mut share_partitions =
            self.fetch_share_partitions(&coordinator, &share_ids, budget).await?;
        for (id, result) in &mut groups {
            let Ok(group) = result else { continue };
            group.coordinator = coordinator.id;
            let filled = if let Some(partitions) = share_partitions.remove(id) {
                partitions.map(|partitions| group.partitions = partitions)
            } else {
                let offsets = offsets.remove(id).unwrap_or_else(|| Ok(Offsets::new()));
                offsets.map(|offsets| group.set_partitions(&offsets))
            };
            if let Err(error) = filled {
                *result = Err(error);
            }
        }
        Ok(groups)
    }

    /// Describes groups as consumer groups (KIP-848), those that are not as classic groups, and the
    /// rest as share groups.
    async fn describe_members(
        &self,
        coordinator: &Endpoint,
        ids: &[String],
        budget: &Budget,
    ) -> Result<Results<String, Group>> {
        let request = ConsumerGroupDescribeRequest::default()
            .with_group_ids(ids.iter().map(|id| group_id(id)).collect());
        let described = match self.send_within(coordinator, &request, budget).await {
            Err(ClientError::Unsupported { .. }) => Vec::new(),
            response => response?.groups,
        };
        let not_a_consumer_group = [
            ResponseError::GroupIdNotFound,
            ResponseError::UnsupportedVersion,
            ResponseError::InvalidGroupId,
        ];
        let mut groups: Results<_, _> = described
            .iter()
            .filter(|group| {
                !not_a_consumer_group.iter().any(|error| error.code() == group.error_code)
            })
            .map(|group| (group.group_id.to_string(), Group::from_consumer_group(group, budget)))
            .collect();

        let rest = ids.iter().filter(|id| !groups.contains_key(*id)).map(|id| group_id(id));
        let request = DescribeGroupsRequest::default().with_groups(rest.collect());
        for group in self.send_within(coordinator, &request, budget).await?.groups {
            groups.insert(group.group_id.to_string(), Group::from_classic_group(&group, budget));
        }

        let missing =
            groups.iter().filter(|(_, group)| group.as_ref().is_err_and(ClientError::is_not_found));
        let missing: Vec<_> = missing.map(|(id, _)| id.clone()).collect();
        groups.extend(self.describe_share_groups(coordinator, &missing, budget).await?);
        Ok(groups)
    }

    async fn fetch_offsets(
        &self,
        coordinator: &Endpoint,
        ids: &[String],
        budget: &Budget,
    ) -> Result<Results<String, Offsets>> {
        let entry = |id: &String| {
            OffsetFetchRequestGroup::default().with_group_id(group_id(id)).with_topics(None)
        };
        let request = OffsetFetchRequest::default().with_groups(ids.iter().map(entry).collect());
        let groups = self.send_within(coordinator, &request, budget).await?.groups;
        Ok(groups
            .iter()
            .map(|group| (group.group_id.to_string(), to_offsets(group, budget)))
            .collect())
    }

    /// Returns a group's committed offsets. A group that does not exist has none.
    pub async fn committed_offsets(&self, group: &str) -> Result<Offsets> {
        self.at_coordinator(group, |coordinator| async move {
            let unlimited = Budget::new(usize::MAX);
            let mut groups =
                self.fetch_offsets(&coordinator, &[group.to_owned()], &unlimited).await?;
            groups.remove(group).unwrap_or_else(|| Ok(Offsets::new()))
        })
        .await
    }

    /// Replaces committed offsets of a group, or the start offsets of a share group. A group that
    /// does not exist is created as a consumer group. Fails with `NON_EMPTY_GROUP` if it has
    /// members.
    pub async fn reset_offsets(&self, group: &str, offsets: &Offsets) -> Result<()> {
        let Err(error) = self.commit_offsets(group, "", NO_GENERATION, offsets).await else {
            return Ok(());
        };
        match error.code() {
            Some(ResponseError::GroupIdNotFound) => self.reset_start_offsets(group, offsets).await,
            Some(ResponseError::UnknownMemberId) => {
                Err(Subject::group(group).error(ResponseError::NonEmptyGroup))
            }
            _ => Err(error),
        }
    }

    /// Commits offsets as the member with this id and epoch.
    pub(super) async fn commit_offsets(
        &self,
        group: &str,
        member_id: &str,
        epoch: i32,
        offsets: &Offsets,
    ) -> Result<()> {
        let entries = offsets.iter().map(|(partition, offset)| {
            let entry =
                OffsetCommitRequestPartition::default().with_partition_index(partition.partition);
            (partition, entry.with_committed_offset(*offset))
        });
        let topics = by_topic(entries).map(|(name, entries)| {
            OffsetCommitRequestTopic::default().with_name(name).with_partitions(entries)
        });
        let request = &OffsetCommitRequest::default()
            .with_group_id(group_id(group))
            .with_member_id(wire_string(member_id))
            .with_generation_id_or_member_epoch(epoch)
            .with_topics(topics.collect());
        self.at_coordinator(group, |coordinator| async move {
            let topics = self.send_to(&coordinator, request).await?.topics;
            let mut results = topics.iter().flat_map(|topic| &topic.partitions);
            results.try_for_each(|result| check(result.error_code, None, || Subject::group(group)))
        })
        .await
    }

    /// Deletes a group and its committed offsets. Fails with `NON_EMPTY_GROUP` if it has members.
    pub async fn delete_group(&self, group: &str) -> Result<()> {
        let request = &DeleteGroupsRequest::default().with_groups_names(vec![group_id(group)]);
        self.at_coordinator(group, |coordinator| async move {
            let results = self.send_to(&coordinator, request).await?.results;
            results
                .iter()
                .try_for_each(|result| check(result.error_code, None, || Subject::group(group)))
        })
        .await
    }
}
