//! The embedded consumer protocol of classic groups: members' subscriptions and the leader's
//! assignments. Each message is prefixed with a 2-byte version. Messages are read in place,
//! because decoding a message could take the broker's thread tens of milliseconds.

use bytes::{Buf, BufMut, Bytes};
use foldhash::HashSet;
use kafka_protocol::messages::TopicName;
use kafka_protocol::protocol::StrBytes;

use crate::names::MAX_TOPIC_NAME_BYTES;

/// The maximum number of topics that a member subscribes to by name, or reports as owned in the
/// classic protocol.
pub const MAX_TOPIC_NAMES: usize = 100_000;

/// Topic names as a subscription encodes them: each has a 16-bit length.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TopicNames(pub Bytes);

impl TopicNames {
    /// Sorts and copies names. Returns `None` if a name is too long to be encoded.
    pub fn new(names: &[TopicName]) -> Option<Self> {
        let mut names: Vec<_> = names.iter().map(|name| name.as_bytes()).collect();
        names.sort_unstable();
        names.dedup();
        let mut out =
            Vec::with_capacity(names.iter().map(|name| size_of::<i16>() + name.len()).sum());
        for name in names {
            out.put_i16(name.len().try_into().ok()?);
            out.put_slice(name);
        }
        Some(Self(out.into()))
    }

    /// Compares like `==`, but in constant time if one is a clone of the other.
    pub fn is_same(&self, other: &Self) -> bool {
        std::ptr::eq(&raw const *self.0, &raw const *other.0) || self == other
    }

    /// Compares the names regardless of their order.
    pub fn has_same_names(&self, other: &Self) -> bool {
        self.is_same(other) || self.iter().collect::<HashSet<_>>() == other.iter().collect()
    }

    /// Returns the names without copying their text.
    pub fn to_vec(&self) -> Vec<TopicName> {
        let mut names = Vec::with_capacity(self.iter().count());
        let slices = self.iter().map(|name| self.0.slice_ref(name.as_bytes()));
        names.extend(slices.filter_map(|name| StrBytes::from_utf8(name).ok()).map(TopicName));
        names
    }

    /// Returns the names. A name that is not UTF-8 is returned as an empty string, so that it still
    /// counts toward limits.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        let mut rest = &*self.0;
        std::iter::from_fn(move || read_name(&mut rest))
            .map(|name| str::from_utf8(name).unwrap_or_default())
    }
}

/// Partitions by topic name, as subscriptions and assignments encode them.
#[derive(Clone, Copy, Debug, Default)]
pub struct NamedPartitions<'a>(&'a [u8]);

impl NamedPartitions<'_> {
    /// Returns the size of the encoding.
    pub fn encoded_bytes(self) -> usize {
        self.0.len()
    }

    /// Returns whether `other` has all of these partitions.
    pub fn is_subset(self, other: Self) -> bool {
        let mut all: Vec<_> = other.iter().collect();
        all.sort_unstable();
        self.iter().all(|partition| all.binary_search(&partition).is_ok())
    }
}

impl<'a> NamedPartitions<'a> {
    /// Returns each topic's name, which need not be UTF-8, and its partition indexes.
    pub fn topics(mut self) -> impl Iterator<Item = (&'a [u8], impl Iterator<Item = i32>)> {
        let topics = std::iter::from_fn(move || read_partitions(&mut self.0));
        topics.map(|(name, encoded)| {
            let (indexes, _) = encoded.as_chunks();
            (name, indexes.iter().map(|index| i32::from_be_bytes(*index)))
        })
    }

    /// Returns the index and the topic name of each partition. The index comes first because it is
    /// cheaper to compare.
    fn iter(self) -> impl Iterator<Item = (i32, &'a [u8])> {
        self.topics().flat_map(|(name, indexes)| indexes.map(move |index| (index, name)))
    }
}

/// The parts of a subscription that the broker uses.
#[derive(Debug)]
pub struct Subscription<'a> {
    /// The subscribed topics.
    pub topics: TopicNames,
    /// The partitions that the member owns. Version 0 reports none.
    pub owned: NamedPartitions<'a>,
}

/// Reads a subscription. Some clients prefix a version 0 message with a later version.
pub fn read_subscription(bytes: &Bytes) -> Option<Subscription<'_>> {
    let mut rest = &**bytes;
    let version = rest.try_get_i16().ok()?;
    let topics = TopicNames(bytes.slice_ref(read_list(&mut rest, read_name)?));
    read_user_data(&mut rest)?;
    let owned = read_list(&mut rest, read_partitions).filter(|_| version > 0);
    Some(Subscription { topics, owned: NamedPartitions(owned.unwrap_or_default()) })
}

/// What the leader has assigned to a member.
#[derive(Debug, Default)]
pub struct Assignment<'a> {
    /// The assigned partitions.
    pub partitions: NamedPartitions<'a>,
    /// The assignor's own data; empty if null.
    pub user_data: &'a [u8],
}

/// Reads an assignment. All versions have the same layout, and malformed input is an empty
/// assignment.
pub fn read_assignment(bytes: &[u8]) -> Assignment<'_> {
    let read = |mut rest| {
        let partitions = NamedPartitions(read_list(&mut rest, read_partitions)?);
        let user_data = read_user_data(&mut rest)?;
        Some(Assignment { partitions, user_data })
    };
    let after_version = bytes.get(size_of::<i16>()..);
    after_version.and_then(read).unwrap_or_default()
}

/// Returns the topic and index of each partition in an assignment, which any member may have
/// written.
pub fn assigned_partitions(assignment: &[u8]) -> impl Iterator<Item = (&str, i32)> {
    read_assignment(assignment).partitions.iter().filter_map(|(index, topic)| {
        // Check the length first, because a name is validated again for each of its partitions.
        let topic =
            Some(topic).filter(|name| name.len() <= MAX_TOPIC_NAME_BYTES && name.is_ascii())?;
        Some((str::from_utf8(topic).ok()?, index))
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
    let length = (rest.try_get_u32().ok()? as usize).checked_mul(size_of::<i32>())?;
    Some((name, rest.split_off(..length)?))
}

fn read_user_data<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = rest.try_get_i32().ok()?.try_into().unwrap_or(0); // -1 is null.
    rest.split_off(..length)
}
