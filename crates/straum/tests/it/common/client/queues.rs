//! Membership in share groups, and their offsets in topic `t`. A share consumer that keeps its
//! session is in `share_groups/queue.rs`.

use kafka_protocol::messages::share_fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::share_group_describe_response::DescribedGroup;
use kafka_protocol::messages::{
    AlterShareGroupOffsetsResponse, DeleteShareGroupOffsetsResponse, ShareFetchRequest,
    ShareGroupDescribeRequest, ShareGroupHeartbeatResponse,
};

use crate::common::{
    Client, alter_share_offsets_request, delete_share_offsets_request,
    describe_share_offsets_request, group_id, share_heartbeat_request, str_bytes,
};

/// A share group's progress in one partition.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ShareOffset {
    pub(crate) start: i64,
    pub(crate) lag: i64,
}

impl ShareOffset {
    /// The group has not started to consume the partition.
    pub(crate) const NONE: Self = Self { start: -1, lag: -1 };
}

/// Consecutive records that a `ShareFetch` has acquired.
#[derive(Debug, PartialEq)]
pub(crate) struct AcquiredRange {
    pub(crate) first_offset: i64,
    pub(crate) delivery_count: i16,
}

impl Client {
    /// Joins a share group with epoch 0, leaves it with epoch -1, and otherwise remains in it.
    pub(crate) async fn share_heartbeat(
        &mut self,
        group: &str,
        member: &str,
        epoch: i32,
    ) -> ShareGroupHeartbeatResponse {
        self.request(&share_heartbeat_request(group, member, epoch), 1).await
    }

    /// Sends `ShareGroupDescribe` for one group.
    pub(crate) async fn describe_share_group(&mut self, group: &str) -> DescribedGroup {
        let request = ShareGroupDescribeRequest::default().with_group_ids(vec![group_id(group)]);
        self.request(&request, 1).await.groups.remove(0)
    }

    /// Joins a share group, and acquires records in a new share session.
    pub(crate) async fn join_and_acquire(
        &mut self,
        group: &str,
        member: &str,
    ) -> Vec<AcquiredRange> {
        let assignment = self.share_heartbeat(group, member, 0).await.assignment.unwrap();
        let topic = FetchTopic::default()
            .with_topic_id(assignment.topic_partitions[0].topic_id)
            .with_partitions(vec![FetchPartition::default()]);
        let request = ShareFetchRequest::default()
            .with_group_id(Some(group_id(group)))
            .with_member_id(Some(str_bytes(member)))
            .with_max_records(500)
            .with_max_bytes(1 << 20)
            .with_topics(vec![topic]);
        let response = self.request(&request, 1).await;
        let ranges = response.responses[0].partitions[0].acquired_records.iter().map(|range| {
            AcquiredRange { first_offset: range.first_offset, delivery_count: range.delivery_count }
        });
        ranges.collect()
    }

    /// Describes the offsets of some partitions, or of all. Always sends version 1, which has the
    /// lag.
    pub(crate) async fn describe_share_offsets(
        &mut self,
        group: &str,
        partitions: Option<&[i32]>,
    ) -> Vec<ShareOffset> {
        let request = describe_share_offsets_request(group, partitions);
        let group = self.call(&request, 1).await.groups.remove(0);
        assert_eq!(group.error_code, 0);
        let partitions = group.topics.iter().flat_map(|topic| &topic.partitions);
        partitions
            .map(|partition| ShareOffset { start: partition.start_offset, lag: partition.lag })
            .collect()
    }

    /// Sets start offsets, given as `(partition, offset)`.
    pub(crate) async fn alter_share_offsets(
        &mut self,
        group: &str,
        offsets: &[(i32, i64)],
    ) -> AlterShareGroupOffsetsResponse {
        self.request(&alter_share_offsets_request(group, offsets), 0).await
    }

    /// Deletes the offsets of all partitions.
    pub(crate) async fn delete_share_offsets(
        &mut self,
        group: &str,
    ) -> DeleteShareGroupOffsetsResponse {
        self.request(&delete_share_offsets_request(group), 0).await
    }
}
