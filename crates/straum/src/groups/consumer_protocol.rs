//! The embedded consumer protocol of classic groups: members' subscriptions and the leader's
//! assignments. Each message is prefixed with a 2-byte version.

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::messages::consumer_protocol_assignment::TopicPartition;
use kafka_protocol::messages::{
    ConsumerProtocolAssignment, ConsumerProtocolSubscription, TopicName,
};
use kafka_protocol::protocol::{Decodable, Encodable, Message};

use crate::protocol::schema::{self, Field};
use crate::protocol::schemas;

/// Decodes a subscription. Some clients prefix a version 0 message with a later version.
pub(super) fn decode_subscription(bytes: &Bytes) -> Option<ConsumerProtocolSubscription> {
    let version = bytes.first_chunk().map(|version| i16::from_be_bytes(*version))?;
    let decode = |version| decode(bytes, version, schemas::SUBSCRIPTION);
    decode(version).or_else(|| decode(0))
}

/// Decodes an assignment. All versions have the same layout, and empty input is an empty
/// assignment.
fn decode_assignment(bytes: &Bytes) -> ConsumerProtocolAssignment {
    decode(bytes, 0, schemas::ASSIGNMENT).unwrap_or_default()
}

/// Returns the partitions in an encoded assignment.
pub(super) fn assigned_partitions(bytes: &Bytes) -> Vec<(TopicName, Vec<i32>)> {
    let assigned = decode_assignment(bytes).assigned_partitions.into_iter();
    assigned.map(|entry| (entry.topic, entry.partitions)).collect()
}

/// Returns whether an encoded assignment carries user data.
pub(super) fn has_user_data(bytes: &Bytes) -> bool {
    decode_assignment(bytes).user_data.is_some_and(|user_data| !user_data.is_empty())
}

fn decode<T: Decodable + Message>(bytes: &Bytes, version: i16, fields: &[Field]) -> Option<T> {
    let version = version.min(T::VERSIONS.max); // Later versions only append fields.
    schema::validate(bytes.get(2..)?, fields, version, i16::MAX).ok()?;
    T::decode(&mut bytes.slice(2..), version).ok()
}

/// Encodes an assignment as a group leader would.
pub(super) fn encode_assignment(partitions: Vec<TopicPartition>) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_i16(0);
    let assignment = ConsumerProtocolAssignment::default().with_assigned_partitions(partitions);
    assignment.encode(&mut bytes, 0).ok(); // Version 0 has all these fields.
    bytes.freeze()
}
