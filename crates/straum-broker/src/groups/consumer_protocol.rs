//! Translates between the coordinator's partitions, which have topic ids, and those of the embedded
//! consumer protocol of classic groups, which have topic names.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kafka_protocol::messages::consumer_protocol_assignment::TopicPartition;
use kafka_protocol::messages::{ConsumerProtocolAssignment, TopicName};
use kafka_protocol::protocol::{Encodable, Message};
use straum_protocol::consumer_protocol::NamedPartitions;

use super::partitions::{PartitionRange, PartitionSet};
use super::stored::to_str_bytes;
use crate::metadata::image::MetadataImage;

/// Returns the partitions that exist.
pub(super) fn resolve_partitions(
    named: NamedPartitions<'_>,
    image: &MetadataImage,
) -> PartitionSet {
    let mut ranges = Vec::new();
    for (name, indexes) in named.topics() {
        let topic = str::from_utf8(name).ok().and_then(|name| image.topic(name));
        let Some(topic) = topic else { continue };
        let existing = indexes.filter(|index| index.cast_unsigned() < topic.partition_count());
        ranges.extend(existing.filter_map(|index| PartitionRange::single((topic.id, index))));
    }
    PartitionSet::new(ranges)
}

/// Encodes an assignment as a group leader would, in the version of the member's subscription.
pub(super) fn encode_assignment(
    partitions: &PartitionSet,
    mut subscription: &[u8],
    image: &MetadataImage,
) -> Bytes {
    let version = subscription.try_get_i16().unwrap_or(0);
    let partitions = partitions.by_topic(|topic, numbers| {
        let name = image.topic_by_id(topic).map_or("", |topic| &topic.name);
        TopicPartition::default().with_topic(TopicName(to_str_bytes(name))).with_partitions(numbers)
    });
    let mut bytes = BytesMut::new();
    bytes.put_i16(version.clamp(0, ConsumerProtocolAssignment::VERSIONS.max));
    let assignment = ConsumerProtocolAssignment::default().with_assigned_partitions(partitions);
    assignment.encode(&mut bytes, 0).ok(); // All versions have the same layout.
    bytes.freeze()
}
