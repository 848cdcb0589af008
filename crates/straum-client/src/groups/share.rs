//! Share groups (KIP-932). A broker that lacks their APIs has none.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::alter_share_group_offsets_request::{
    AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use kafka_protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;
use kafka_protocol::messages::describe_share_group_offsets_response::DescribeShareGroupOffsetsResponseGroup as GroupOffsets;
use kafka_protocol::messages::share_group_describe_response::DescribedGroup;
use kafka_protocol::messages::{
    AlterShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequest, ShareGroupDescribeRequest,
};
use straum_protocol::status::DELAYED_RECORDS_TAG;

use super::{Budget, Group, GroupPartition, Member, Offsets};
use crate::connection::Endpoint;
use crate::error::{ClientError, Result, Subject, check};
use crate::{Client, Results, TopicPartition, by_topic, group_id};

pub(super) const GROUP_TYPE: &str = "share";

fn to_group(group: &DescribedGroup, budget: &Budget) -> Result<Group> {
    check(group.error_code, group.error_message.as_ref(), || Subject::group(&group.group_id))?;
    let mut members = Vec::new();
    for member in &group.members {
        let assigned = member.assignment.topic_partitions.iter().flat_map(|topic| {
            topic.partitions.iter().map(|index| (topic.topic_name.as_str(), *index))
        });
        budget.charge(&group.group_id, assigned.clone().map(|(topic, _)| (topic, "")))?;
        members.push(Member {
            member_id: member.member_id.to_string(),
            instance_id: None,
            client_id: member.client_id.to_string(),
            host: member.client_host.trim_start_matches('/').to_owned(),
            assignment: assigned.map(|(topic, index)| TopicPartition::new(topic, index)).collect(),
        });
    }
    Ok(Group::new(&group.group_id, GROUP_TYPE, &group.group_state, members))
}

/// Returns the partitions that have a start offset. Where a group starts is decided by its first
/// fetch, so it has no lag in the others.
fn to_partitions(group: &GroupOffsets, budget: &Budget) -> Result<Vec<GroupPartition>> {
    let subject = || Subject::group(&group.group_id);
    check(group.error_code, None, subject)?;
    let mut partitions = Vec::new();
    for topic in &group.topics {
        budget.charge(
            &group.group_id,
            topic.partitions.iter().map(|_| (topic.topic_name.as_str(), "")),
        )?;
        for entry in &topic.partitions {
            check(entry.error_code, None, subject)?;
        }
        let started = topic.partitions.iter().filter(|entry| entry.start_offset >= 0);
        partitions.extend(started.map(|entry| {
            GroupPartition {
                partition: TopicPartition::new(&topic.topic_name, entry.partition_index),
                committed_offset: Some(entry.start_offset),
                log_start_offset: None,
                log_end_offset: None,
                lag: Some(entry.lag).filter(|lag| *lag >= 0),
                member_id: None,
                delayed: entry
                    .unknown_tagged_fields
                    .get(&DELAYED_RECORDS_TAG)
                    .and_then(|json| serde_json::from_slice(json).ok()),
            }
        }));
    }
    partitions.sort_by(|a, b| a.partition.cmp(&b.partition));
    Ok(partitions)
}

#[expect(clippy::missing_errors_doc, reason = "`Client` documents them")]
impl Client {
    /// Describes those of the groups that are share groups.
    pub(super) async fn describe_share_groups(
        &self,
        coordinator: &Endpoint,
        ids: &[String],
        budget: &Budget,
    ) -> Result<Results<String, Group>> {
        if ids.is_empty() {
            return Ok(Results::new());
        }
        let request = ShareGroupDescribeRequest::default()
            .with_group_ids(ids.iter().map(|id| group_id(id)).collect());
        let described = match self.send_within(coordinator, &request, budget).await {
            Err(ClientError::Unsupported { .. }) => Vec::new(),
            response => response?.groups,
        };
        let is_absent = [
            ResponseError::GroupIdNotFound,
            ResponseError::UnsupportedVersion,
            ResponseError::InvalidGroupId,
        ];
        let found = described
            .iter()
            .filter(|group| !is_absent.iter().any(|error| error.code() == group.error_code));
        Ok(found.map(|group| (group.group_id.to_string(), to_group(group, budget))).collect())
    }

    pub(super) async fn fetch_share_partitions(
        &self,
        coordinator: &Endpoint,
        ids: &[String],
        budget: &Budget,
    ) -> Result<Results<String, Vec<GroupPartition>>> {
        if ids.is_empty() {
            return Ok(Results::new());
        }
        let entries = ids.iter().map(|id| {
            let entry = DescribeShareGroupOffsetsRequestGroup::default();
            entry.with_group_id(group_id(id)).with_topics(None)
        });
        let request = DescribeShareGroupOffsetsRequest::default().with_groups(entries.collect());
        let groups = self.send_within(coordinator, &request, budget).await?.groups;
        Ok(groups
            .iter()
            .map(|group| (group.group_id.to_string(), to_partitions(group, budget)))
            .collect())
    }

    /// Replaces start offsets of a share group, which forgets the partitions' in-flight records,
    /// and creates the group if necessary. Fails with `NON_EMPTY_GROUP` if it has members.
    pub async fn reset_start_offsets(&self, group: &str, offsets: &Offsets) -> Result<()> {
        let entries = offsets.iter().map(|(partition, offset)| {
            let entry = AlterShareGroupOffsetsRequestPartition::default();
            (partition, entry.with_partition_index(partition.partition).with_start_offset(*offset))
        });
        let topics = by_topic(entries).map(|(name, entries)| {
            let topic = AlterShareGroupOffsetsRequestTopic::default();
            topic.with_topic_name(name).with_partitions(entries)
        });
        let request = &AlterShareGroupOffsetsRequest::default()
            .with_group_id(group_id(group))
            .with_topics(topics.collect());
        self.at_coordinator(group, |coordinator| async move {
            let response = self.send_to(&coordinator, request).await?;
            check(response.error_code, response.error_message.as_ref(), || Subject::group(group))?;
            for topic in &response.responses {
                for result in &topic.partitions {
                    check(result.error_code, None, || Subject::topic(&topic.topic_name))?;
                }
            }
            Ok(())
        })
        .await
    }
}
