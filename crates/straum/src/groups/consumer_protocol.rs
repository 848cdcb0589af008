//! The embedded consumer protocol of classic groups: members' subscriptions and the leader's
//! assignments. Each message is prefixed with a 2-byte version. They are read in place, because
//! decoding one could take the broker's thread tens of milliseconds.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use foldhash::HashSet;
use kafka_protocol::messages::consumer_protocol_assignment::TopicPartition;
use kafka_protocol::messages::{ConsumerProtocolAssignment, TopicName};
use kafka_protocol::protocol::{Encodable, Message, StrBytes};

use super::partitions::{PartitionRange, PartitionSet};
use super::stored::to_str_bytes;
use crate::metadata::image::MetadataImage;
use crate::metadata::topics::MAX_TOPIC_NAME_BYTES;

/// The maximum number of topics that a member subscribes to by name, or reports as owned in the
/// classic protocol.
pub const MAX_TOPIC_NAMES: usize = 20_000;

/// Topic names as a subscription encodes them: each has a 16-bit length.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct TopicNames(pub(super) Bytes);

impl TopicNames {
    /// Sorts and copies names. Returns `None` if one is too long to be encoded.
    pub(super) fn new(names: &[TopicName]) -> Option<Self> {
        let mut names: Vec<_> = names.iter().map(|name| name.as_bytes()).collect();
        names.sort_unstable();
        names.dedup();
        let mut out = Vec::with_capacity(names.iter().map(|name| 2 + name.len()).sum());
        for name in names {
            out.put_i16(name.len().try_into().ok()?);
            out.put_slice(name);
        }
        Some(Self(out.into()))
    }

    /// Compares like `==`, but in constant time if one is a clone of the other.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        std::ptr::eq(&raw const *self.0, &raw const *other.0) || self == other
    }

    /// Compares the names regardless of their order.
    pub(super) fn has_same_names(&self, other: &Self) -> bool {
        self.is_same(other) || self.iter().collect::<HashSet<_>>() == other.iter().collect()
    }

    /// Returns the names without copying their text.
    pub(super) fn to_vec(&self) -> Vec<TopicName> {
        let mut names = Vec::with_capacity(self.iter().count());
        let slices = self.iter().map(|name| self.0.slice_ref(name.as_bytes()));
        names.extend(slices.filter_map(|name| StrBytes::from_utf8(name).ok()).map(TopicName));
        names
    }

    /// Returns the names. One that is not UTF-8 is empty, so that it still counts toward limits.
    pub(super) fn iter(&self) -> impl Iterator<Item = &str> {
        let mut rest = &*self.0;
        std::iter::from_fn(move || read_name(&mut rest))
            .map(|name| str::from_utf8(name).unwrap_or_default())
    }
}

/// Partitions by topic name, as subscriptions and assignments encode them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NamedPartitions<'a>(&'a [u8]);

impl NamedPartitions<'_> {
    pub(super) fn encoded_bytes(self) -> usize {
        self.0.len()
    }

    /// Returns the partitions that exist.
    pub(super) fn resolve(mut self, image: &MetadataImage) -> PartitionSet {
        let mut ranges = Vec::new();
        while let Some((name, numbers)) = read_partitions(&mut self.0) {
            let topic = str::from_utf8(name).ok().and_then(|name| image.topic(name));
            let Some(topic) = topic else { continue };
            let numbers = numbers.as_chunks().0.iter().map(|number| i32::from_be_bytes(*number));
            let numbers = numbers.filter(|number| number.cast_unsigned() < topic.partition_count());
            ranges.extend(numbers.filter_map(|number| PartitionRange::single((topic.id, number))));
        }
        PartitionSet::new(ranges)
    }

    /// Returns whether `other` has all of these partitions.
    pub(super) fn is_subset(self, other: Self) -> bool {
        let mut all: Vec<_> = other.iter().collect();
        all.sort_unstable();
        self.iter().all(|partition| all.binary_search(&partition).is_ok())
    }
}

impl<'a> NamedPartitions<'a> {
    fn iter(mut self) -> impl Iterator<Item = ([u8; 4], &'a [u8])> {
        let topics = std::iter::from_fn(move || read_partitions(&mut self.0));
        topics.flat_map(|(name, numbers)| {
            numbers.as_chunks().0.iter().map(move |number| (*number, name))
        })
    }
}

/// The parts of a subscription that the broker uses.
#[derive(Debug)]
pub(super) struct Subscription<'a> {
    pub(super) topics: TopicNames,
    pub(super) owned: NamedPartitions<'a>,
}

/// Reads a subscription. Some clients prefix a version 0 message with a later version.
pub(super) fn read_subscription(bytes: &Bytes) -> Option<Subscription<'_>> {
    let mut rest = &**bytes;
    let version = rest.try_get_i16().ok()?;
    let topics = TopicNames(bytes.slice_ref(read_list(&mut rest, read_name)?));
    read_user_data(&mut rest)?;
    let owned = read_list(&mut rest, read_partitions).filter(|_| version > 0);
    Some(Subscription { topics, owned: NamedPartitions(owned.unwrap_or_default()) })
}

/// Reads an assignment's partitions and user data. All versions have the same layout, and malformed
/// input is an empty assignment.
pub(super) fn read_assignment(bytes: &[u8]) -> (NamedPartitions<'_>, &[u8]) {
    let read = |mut rest| {
        Some((NamedPartitions(read_list(&mut rest, read_partitions)?), read_user_data(&mut rest)?))
    };
    bytes.get(2..).and_then(read).unwrap_or_default()
}

/// Returns the topic and index of each partition in an assignment, which any member may have
/// written.
pub(crate) fn assigned_partitions(assignment: &[u8]) -> impl Iterator<Item = (&str, i32)> {
    read_assignment(assignment).0.iter().filter_map(|(index, topic)| {
        // The length comes first: a name is validated again for each of its partitions.
        let topic = Some(topic).filter(|it| it.len() <= MAX_TOPIC_NAME_BYTES && it.is_ascii())?;
        Some((str::from_utf8(topic).ok()?, i32::from_be_bytes(index)))
    })
}

/// Returns the encoded elements of a list.
fn read_list<'a, T>(rest: &mut &'a [u8], read: fn(&mut &'a [u8]) -> Option<T>) -> Option<&'a [u8]> {
    let count =
        Some(rest.try_get_u32().ok()? as usize).filter(|count| *count <= MAX_TOPIC_NAMES)?;
    let start = *rest;
    (0..count).try_for_each(|_| read(rest).map(drop))?;
    Some(&start[..start.len() - rest.len()])
}

fn read_name<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = rest.try_get_i16().ok()?.try_into().ok()?;
    rest.split_off(..length)
}

/// Returns a topic's name and its encoded partition numbers.
fn read_partitions<'a>(rest: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let name = read_name(rest)?;
    let length = (rest.try_get_u32().ok()? as usize).checked_mul(4)?;
    Some((name, rest.split_off(..length)?))
}

fn read_user_data<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = rest.try_get_i32().ok()?.try_into().unwrap_or(0); // -1 is null.
    rest.split_off(..length)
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
