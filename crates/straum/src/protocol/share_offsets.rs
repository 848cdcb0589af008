//! The response to `DescribeShareGroupOffsets`. `kafka-protocol` lacks version 1, which adds the lag
//! (KIP-1226). The request is the same in both versions.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kafka_protocol::protocol::StrBytes;
use uuid::Uuid;

/// The first version that has the lag.
const FIRST_VERSION_WITH_LAG: i16 = 1;

/// The end of a structure without tagged fields, and a null string.
const NONE: u8 = 0;

/// The offsets of a share group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupOffsets {
    /// The group id.
    pub id: StrBytes,
    /// The topics; empty if there is an error.
    pub topics: Vec<TopicOffsets>,
    /// Kafka's error code, or 0.
    pub error_code: i16,
}

/// The offsets of a share group in a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicOffsets {
    /// The topic's name.
    pub name: StrBytes,
    /// The topic's id; nil if it is unknown.
    pub id: Uuid,
    /// The partitions.
    pub partitions: Vec<PartitionOffsets>,
}

/// The progress of a share group in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionOffsets {
    /// The partition's index.
    pub index: i32,
    /// The share-partition start offset, or -1 if there is none.
    pub start_offset: i64,
    /// The number of unfinished offsets, or -1 if it is unknown.
    pub lag: i64,
    /// Kafka's error code, or 0.
    pub error_code: i16,
}

/// Encodes the body of a response. It has no error messages, and no throttle time yet.
pub fn encode_response(groups: &[GroupOffsets], version: i16, out: &mut BytesMut) {
    out.put_i32(0);
    put_length(groups.len(), out);
    for group in groups {
        put_string(&group.id, out);
        put_length(group.topics.len(), out);
        for topic in &group.topics {
            encode_topic(topic, version, out);
        }
        out.put_i16(group.error_code);
        out.put_slice(&[NONE, NONE]);
    }
    out.put_u8(NONE);
}

fn encode_topic(topic: &TopicOffsets, version: i16, out: &mut BytesMut) {
    put_string(&topic.name, out);
    out.put_u128(topic.id.as_u128());
    put_length(topic.partitions.len(), out);
    for partition in &topic.partitions {
        out.put_i32(partition.index);
        out.put_i64(partition.start_offset);
        out.put_i32(0); // The leader epoch, which never changes.
        if version >= FIRST_VERSION_WITH_LAG {
            out.put_i64(partition.lag);
        }
        out.put_i16(partition.error_code);
        out.put_slice(&[NONE, NONE]);
    }
    out.put_u8(NONE);
}

/// Writes the length of a compact string or array.
fn put_length(length: usize, out: &mut BytesMut) {
    let mut rest = length + 1;
    while rest >= 0x80 {
        out.put_u8(rest.to_le_bytes()[0] | 0x80);
        rest >>= 7;
    }
    out.put_u8(rest.to_le_bytes()[0]);
}

fn put_string(text: &str, out: &mut BytesMut) {
    put_length(text.len(), out);
    out.put_slice(text.as_bytes());
}

/// Decodes the body of a response. Returns `None` if it is malformed.
pub fn decode_response(body: Bytes, version: i16) -> Option<Vec<GroupOffsets>> {
    let mut reader = Reader { rest: body, version };
    reader.take(size_of::<i32>())?; // The throttle time.
    reader.structures(Reader::group)
}

struct Reader {
    rest: Bytes,
    version: i16,
}

impl Reader {
    fn group(&mut self) -> Option<GroupOffsets> {
        let (id, topics) = (self.string()?, self.structures(Self::topic)?);
        Some(GroupOffsets { id, topics, error_code: self.error_code()? })
    }

    fn topic(&mut self) -> Option<TopicOffsets> {
        let (name, id) = (self.string()?, Uuid::from_u128(self.rest.try_get_u128().ok()?));
        Some(TopicOffsets { name, id, partitions: self.structures(Self::partition)? })
    }

    fn partition(&mut self) -> Option<PartitionOffsets> {
        let (index, start_offset) = (self.rest.try_get_i32().ok()?, self.rest.try_get_i64().ok()?);
        self.take(size_of::<i32>())?; // The leader epoch.
        let has_lag = self.version >= FIRST_VERSION_WITH_LAG;
        let lag = if has_lag { self.rest.try_get_i64().ok()? } else { -1 };
        Some(PartitionOffsets { index, start_offset, lag, error_code: self.error_code()? })
    }

    /// Reads an error code, and skips its message.
    fn error_code(&mut self) -> Option<i16> {
        let code = self.rest.try_get_i16().ok()?;
        self.string().map(|_| code)
    }

    /// Reads an array of structures, and skips their tagged fields.
    fn structures<T>(&mut self, read: fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = Vec::new();
        for _ in 1..self.varint()? {
            items.push(read(self)?);
            for _ in 0..self.varint()? {
                let (_tag, length) = (self.varint()?, self.varint()?);
                self.take(length)?;
            }
        }
        Some(items)
    }

    /// Reads a compact string. A null one is empty.
    fn string(&mut self) -> Option<StrBytes> {
        let length = self.varint()?.saturating_sub(1);
        StrBytes::from_utf8(self.take(length)?).ok()
    }

    fn varint(&mut self) -> Option<usize> {
        let mut value = 0;
        for shift in (0..u32::BITS).step_by(7) {
            let byte = self.rest.try_get_u8().ok()?;
            value |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn take(&mut self, length: usize) -> Option<Bytes> {
        (length <= self.rest.len()).then(|| self.rest.split_to(length))
    }
}
