//! Membership in classic and consumer groups, and their committed offsets. Members subscribe to
//! topic `t`, and offsets are those of its partition 0.

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatResponse, DeleteGroupsRequest,
    DescribeGroupsRequest, FindCoordinatorRequest, FindCoordinatorResponse, HeartbeatRequest,
    JoinGroupResponse, LeaveGroupRequest, ListGroupsRequest, OffsetDeleteRequest,
    OffsetFetchRequest, SyncGroupRequest, consumer_group_describe_response,
    describe_groups_response,
};

use crate::common::{
    Client, consumer_heartbeat_request, consumer_join_request, group_id, is_error,
    offset_commit_request, offset_fetch_request, str_bytes, topic_name,
};

/// One partition in an `OffsetFetch` response.
#[derive(Debug, PartialEq)]
pub(crate) struct CommittedOffset {
    pub(crate) offset: i64,
    pub(crate) leader_epoch: i32,
    pub(crate) metadata: String,
}

/// The classic protocol. A member is identified by the response to its last `JoinGroup`.
impl Client {
    /// Joins a group with the `range` protocol. On `MEMBER_ID_REQUIRED`, retries with the assigned
    /// member ID.
    pub(crate) async fn join_group(
        &mut self,
        group: &str,
        member: &str,
        instance: Option<&str>,
    ) -> JoinGroupResponse {
        let request = consumer_join_request(b"?")
            .with_group_id(group_id(group))
            .with_rebalance_timeout_ms(6_000)
            .with_member_id(str_bytes(member))
            .with_group_instance_id(instance.map(str_bytes));
        let joined = self.request(&request, 9).await;
        if !is_error(joined.error_code, ResponseError::MemberIdRequired) {
            return joined;
        }
        self.request(&request.with_member_id(joined.member_id), 9).await
    }

    /// Proposes an assignment for the member itself. Returns the assignment that the member gets.
    pub(crate) async fn sync_group(
        &mut self,
        group: &str,
        joined: &JoinGroupResponse,
        assignment: &[u8],
    ) -> Bytes {
        let assignment = SyncGroupRequestAssignment::default()
            .with_member_id(joined.member_id.clone())
            .with_assignment(Bytes::copy_from_slice(assignment));
        let request = SyncGroupRequest::default()
            .with_group_id(group_id(group))
            .with_generation_id(joined.generation_id)
            .with_member_id(joined.member_id.clone())
            .with_assignments(vec![assignment]);
        let synced = self.request(&request, 5).await;
        assert_eq!(synced.error_code, 0);
        synced.assignment
    }

    /// Sends `Heartbeat`. Returns the error code.
    pub(crate) async fn heartbeat(
        &mut self,
        group: &str,
        joined: &JoinGroupResponse,
        instance: Option<&str>,
    ) -> i16 {
        let request = HeartbeatRequest::default()
            .with_group_id(group_id(group))
            .with_generation_id(joined.generation_id)
            .with_member_id(joined.member_id.clone())
            .with_group_instance_id(instance.map(str_bytes));
        self.request(&request, 4).await.error_code
    }

    /// Removes a member by member ID or instance ID. Returns the error code.
    pub(crate) async fn leave_group(&mut self, group: &str, member: MemberIdentity) -> i16 {
        let request = LeaveGroupRequest::default().with_group_id(group_id(group));
        self.request(&request.with_members(vec![member]), 5).await.members[0].error_code
    }

    /// Sends `DescribeGroups` for one group.
    pub(crate) async fn describe_group(
        &mut self,
        group: &str,
    ) -> describe_groups_response::DescribedGroup {
        let request = DescribeGroupsRequest::default().with_groups(vec![group_id(group)]);
        self.request(&request, 5).await.groups.remove(0)
    }
}

/// The consumer protocol of KIP-848.
impl Client {
    /// Joins a group with epoch 0, leaves it with epoch -1, and otherwise remains in it.
    pub(crate) async fn consumer_heartbeat(
        &mut self,
        group: &str,
        member: &str,
        epoch: i32,
    ) -> ConsumerGroupHeartbeatResponse {
        let response = self.try_consumer_heartbeat(group, member, epoch).await;
        assert_eq!(response.error_code, 0, "{response:?}");
        response
    }

    /// Like [`Self::consumer_heartbeat`], but the response may have an error.
    pub(crate) async fn try_consumer_heartbeat(
        &mut self,
        group: &str,
        member: &str,
        epoch: i32,
    ) -> ConsumerGroupHeartbeatResponse {
        self.request(&consumer_heartbeat_request(group, member, epoch), 1).await
    }

    /// Sends `ConsumerGroupDescribe` for one group.
    pub(crate) async fn describe_consumer_group(
        &mut self,
        group: &str,
    ) -> consumer_group_describe_response::DescribedGroup {
        let request = ConsumerGroupDescribeRequest::default().with_group_ids(vec![group_id(group)]);
        self.request(&request, 1).await.groups.remove(0)
    }
}

/// Groups of any type, and their offsets.
impl Client {
    /// Sends `FindCoordinator` for a group.
    pub(crate) async fn find_coordinator(&mut self, group: &str) -> FindCoordinatorResponse {
        self.request(&FindCoordinatorRequest::default().with_key(str_bytes(group)), 3).await
    }

    /// Sends `ListGroups` without filters.
    pub(crate) async fn list_groups(&mut self) -> Vec<ListedGroup> {
        self.request(&ListGroupsRequest::default(), 5).await.groups
    }

    /// Deletes a group. Returns the error code.
    pub(crate) async fn delete_group(&mut self, group: &str) -> i16 {
        let request = DeleteGroupsRequest::default().with_groups_names(vec![group_id(group)]);
        self.request(&request, 2).await.results[0].error_code
    }

    /// Commits an offset from outside the group. Returns the error code.
    pub(crate) async fn commit_offset(&mut self, group: &str, offset: i64) -> i16 {
        self.commit_offset_with_metadata(group, offset, "").await
    }

    /// Like [`Self::commit_offset`], with metadata.
    pub(crate) async fn commit_offset_with_metadata(
        &mut self,
        group: &str,
        offset: i64,
        metadata: &str,
    ) -> i16 {
        let mut request = offset_commit_request(group, offset);
        request.topics[0].partitions[0].committed_metadata = Some(str_bytes(metadata));
        self.request(&request, 8).await.topics[0].partitions[0].error_code
    }

    /// Commits an offset with leader epoch 0 and the metadata `metadata`, as a classic member or
    /// from outside the group. Returns the error code.
    pub(crate) async fn commit_offset_as(
        &mut self,
        group: &str,
        member: Option<&JoinGroupResponse>,
        offset: i64,
    ) -> i16 {
        let mut request = offset_commit_request(group, offset);
        if let Some(joined) = member {
            request.member_id = joined.member_id.clone();
            request.generation_id_or_member_epoch = joined.generation_id;
        }
        let partition = &mut request.topics[0].partitions[0];
        partition.committed_leader_epoch = 0;
        partition.committed_metadata = Some(str_bytes("metadata"));
        self.request(&request, 9).await.topics[0].partitions[0].error_code
    }

    /// Sends `OffsetFetch`. The offset is -1 if the group has committed none.
    pub(crate) async fn committed_offset(&mut self, group: &str) -> CommittedOffset {
        let request = offset_fetch_request().with_group_id(group_id(group));
        let partition = self.request(&request, 7).await.topics.remove(0).partitions.remove(0);
        CommittedOffset {
            offset: partition.committed_offset,
            leader_epoch: partition.committed_leader_epoch,
            metadata: partition.metadata.unwrap_or_default().to_string(),
        }
    }

    /// Sends `OffsetFetch` for all partitions of all topics.
    pub(crate) async fn committed_offsets(&mut self, group: &str) -> Vec<CommittedOffset> {
        let group =
            OffsetFetchRequestGroup::default().with_group_id(group_id(group)).with_topics(None);
        let request = OffsetFetchRequest::default().with_groups(vec![group]);
        let topics = self.request(&request, 9).await.groups.remove(0).topics;
        let partitions = topics.into_iter().flat_map(|topic| topic.partitions);
        let offsets = partitions.map(|partition| CommittedOffset {
            offset: partition.committed_offset,
            leader_epoch: partition.committed_leader_epoch,
            metadata: partition.metadata.unwrap().to_string(),
        });
        offsets.collect()
    }

    /// Sends `OffsetDelete`. Returns the error code.
    pub(crate) async fn delete_offset(&mut self, group: &str) -> i16 {
        let topic = OffsetDeleteRequestTopic::default()
            .with_name(topic_name("t"))
            .with_partitions(vec![OffsetDeleteRequestPartition::default()]);
        let request =
            OffsetDeleteRequest::default().with_group_id(group_id(group)).with_topics(vec![topic]);
        self.request(&request, 0).await.topics[0].partitions[0].error_code
    }
}
