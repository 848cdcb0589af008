//! The messages that consumers in classic groups send each other through the broker: their subscriptions, and the assignments of
//! their leader. Each message stands behind its version, in 2 bytes.

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::messages::consumer_protocol_assignment::TopicPartition;
use kafka_protocol::messages::{
    ConsumerProtocolAssignment, ConsumerProtocolSubscription, TopicName,
};
use kafka_protocol::protocol::{Decodable, Encodable, Message};

use crate::protocol::shape::{self, Field};
use crate::protocol::shapes;

/// Decodes a subscription. Some clients write a later version in front of a message of version 0.
pub(super) fn subscription(bytes: &Bytes) -> Option<ConsumerProtocolSubscription> {
    let version = bytes.first_chunk().map(|version| i16::from_be_bytes(*version))?;
    let decode = |version| decode(bytes, version, shapes::SUBSCRIPTION);
    decode(version).or_else(|| decode(0))
}

/// Decodes an assignment. All its versions are the same, and no bytes are an empty one.
fn assignment(bytes: &Bytes) -> ConsumerProtocolAssignment {
    decode(bytes, 0, shapes::ASSIGNMENT).unwrap_or_default()
}

/// The partitions in an assignment.
pub(super) fn assigned_partitions(bytes: &Bytes) -> Vec<(TopicName, Vec<i32>)> {
    let assigned = assignment(bytes).assigned_partitions.into_iter();
    assigned.map(|it| (it.topic, it.partitions)).collect()
}

/// Whether an assignment has more than partitions.
pub(super) fn has_user_data(bytes: &Bytes) -> bool {
    assignment(bytes).user_data.is_some_and(|user_data| !user_data.is_empty())
}

fn decode<T: Decodable + Message>(bytes: &Bytes, version: i16, shape: &[Field]) -> Option<T> {
    let version = version.min(T::VERSIONS.max); // Later versions only add to the end.
    shape::check(bytes.get(2..)?, shape, version, i16::MAX).ok()?;
    T::decode(&mut bytes.slice(2..), version).ok()
}

/// Encodes an assignment, as a leader does.
pub(super) fn encode_assignment(partitions: Vec<TopicPartition>) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_i16(0);
    let assignment = ConsumerProtocolAssignment::default().with_assigned_partitions(partitions);
    assignment.encode(&mut bytes, 0).ok(); // Version 0 has all these fields.
    bytes.freeze()
}
