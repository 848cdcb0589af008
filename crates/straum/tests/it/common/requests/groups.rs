//! Requests of classic and consumer groups.

use bytes::Bytes;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, JoinGroupRequest, OffsetCommitRequest, OffsetFetchRequest,
};

use crate::common::{group_id, str_bytes, topic_name};

/// Builds a `JoinGroup` request. A member that does not rejoin is evicted two seconds into a
/// rebalance.
pub(crate) fn join_group_request(id: &str) -> JoinGroupRequest {
    JoinGroupRequest::default()
        .with_group_id(group_id(id))
        .with_session_timeout_ms(300_000)
        .with_rebalance_timeout_ms(2_000)
        .with_protocol_type(str_bytes("test"))
        .with_protocols(vec![JoinGroupRequestProtocol::default().with_name(str_bytes("p"))])
}

/// Builds a request for a new member to join group `g` with the given subscription.
pub(crate) fn consumer_join_request(subscription: &'static [u8]) -> JoinGroupRequest {
    let protocol = JoinGroupRequestProtocol::default().with_name(str_bytes("range"));
    JoinGroupRequest::default()
        .with_group_id(group_id("g"))
        .with_session_timeout_ms(6_000)
        .with_protocol_type(str_bytes("consumer"))
        .with_protocols(vec![protocol.with_metadata(Bytes::from_static(subscription))])
}

/// Builds a heartbeat that subscribes to topic `t` and owns no partition.
pub(crate) fn consumer_heartbeat_request(
    group: &str,
    member: &str,
    epoch: i32,
) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group_id(group))
        .with_member_id(str_bytes(member))
        .with_member_epoch(epoch)
        .with_rebalance_timeout_ms(10_000)
        .with_subscribed_topic_names(Some(vec![topic_name("t")]))
        .with_topic_partitions(Some(Vec::new()))
}

/// Builds an offset commit for partition 0 of topic `t`, from outside the group.
pub(crate) fn offset_commit_request(group: &str, offset: i64) -> OffsetCommitRequest {
    let partition = OffsetCommitRequestPartition::default().with_committed_offset(offset);
    let topic = OffsetCommitRequestTopic::default().with_name(topic_name("t"));
    let topic = topic.with_partitions(vec![partition]);
    OffsetCommitRequest::default().with_group_id(group_id(group)).with_topics(vec![topic])
}

/// Builds a request for the offset that group `g` has committed for partition 0 of topic `t`.
pub(crate) fn offset_fetch_request() -> OffsetFetchRequest {
    let topic = OffsetFetchRequestTopic::default().with_name(topic_name("t"));
    let topic = topic.with_partition_indexes(vec![0]);
    OffsetFetchRequest::default().with_group_id(group_id("g")).with_topics(Some(vec![topic]))
}
