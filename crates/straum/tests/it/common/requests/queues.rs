//! Requests of share groups.

use kafka_protocol::messages::alter_share_group_offsets_request::{
    AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use kafka_protocol::messages::delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic;
use kafka_protocol::messages::describe_share_group_offsets_request::{
    DescribeShareGroupOffsetsRequestGroup, DescribeShareGroupOffsetsRequestTopic,
};
use kafka_protocol::messages::{
    AlterShareGroupOffsetsRequest, DeleteShareGroupOffsetsRequest,
    DescribeShareGroupOffsetsRequest, ShareGroupHeartbeatRequest,
};

use crate::common::{group_id, str_bytes, topic_name};

/// Returns a heartbeat. With epoch 0 it joins, and subscribes to the topics `t` and `later`.
pub(crate) fn share_heartbeat_request(
    group: &str,
    member: &str,
    epoch: i32,
) -> ShareGroupHeartbeatRequest {
    ShareGroupHeartbeatRequest::default()
        .with_group_id(group_id(group))
        .with_member_id(str_bytes(member))
        .with_member_epoch(epoch)
        .with_subscribed_topic_names((epoch == 0).then(|| ["t", "later"].map(topic_name).into()))
}

/// Returns a request that sets the start offsets of partitions of the topic `t`.
pub(crate) fn alter_share_offsets_request(
    group: &str,
    offsets: &[(i32, i64)],
) -> AlterShareGroupOffsetsRequest {
    let partitions = offsets.iter().map(|(index, offset)| {
        let partition = AlterShareGroupOffsetsRequestPartition::default();
        partition.with_partition_index(*index).with_start_offset(*offset)
    });
    let topic = AlterShareGroupOffsetsRequestTopic::default().with_topic_name(topic_name("t"));
    AlterShareGroupOffsetsRequest::default()
        .with_group_id(group_id(group))
        .with_topics(vec![topic.with_partitions(partitions.collect())])
}

/// Returns a request for partitions of the topic `t`, or for all partitions.
pub(crate) fn describe_share_offsets_request(
    group: &str,
    partitions: Option<&[i32]>,
) -> DescribeShareGroupOffsetsRequest {
    let topic = DescribeShareGroupOffsetsRequestTopic::default().with_topic_name(topic_name("t"));
    let group = DescribeShareGroupOffsetsRequestGroup::default()
        .with_group_id(group_id(group))
        .with_topics(partitions.map(|indexes| vec![topic.with_partitions(indexes.to_vec())]));
    DescribeShareGroupOffsetsRequest::default().with_groups(vec![group])
}

/// Returns a request that deletes the offsets in the topic `t`.
pub(crate) fn delete_share_offsets_request(group: &str) -> DeleteShareGroupOffsetsRequest {
    let topic = DeleteShareGroupOffsetsRequestTopic::default().with_topic_name(topic_name("t"));
    DeleteShareGroupOffsetsRequest::default()
        .with_group_id(group_id(group))
        .with_topics(vec![topic])
}
