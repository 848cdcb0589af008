//! The response to `DescribeShareGroupOffsets`. `kafka-protocol` lacks version 1, which adds the lag
//! (KIP-1226). The request is the same in both versions.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kafka_protocol::protocol::StrBytes;
use uuid::Uuid;

use super::share::{Reader, put_length};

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

fn put_string(text: &str, out: &mut BytesMut) {
    put_length(text.len(), out);
    out.put_slice(text.as_bytes());
}

/// Decodes the body of a response. Returns `None` if it is malformed.
pub fn decode_response(body: Bytes, version: i16) -> Option<Vec<GroupOffsets>> {
    let mut reader = Reader(body);
    reader.i32()?; // The throttle time.
    read_structs(&mut reader, |reader| {
        let id = reader.string()?;
        let topics = read_structs(reader, |reader| read_topic(reader, version))?;
        Some(GroupOffsets { id, topics, error_code: read_error_code(reader)? })
    })
}

fn read_topic(reader: &mut Reader, version: i16) -> Option<TopicOffsets> {
    let name = reader.string()?;
    let id = reader.uuid()?;
    let partitions = read_structs(reader, |reader| {
        let index = reader.i32()?;
        let start_offset = reader.0.try_get_i64().ok()?;
        reader.i32()?; // The leader epoch.
        let lag = if version >= FIRST_VERSION_WITH_LAG { reader.0.try_get_i64().ok()? } else { -1 };
        Some(PartitionOffsets { index, start_offset, lag, error_code: read_error_code(reader)? })
    })?;
    Some(TopicOffsets { name, id, partitions })
}

/// Reads an error code, and skips its message.
fn read_error_code(reader: &mut Reader) -> Option<i16> {
    let code = reader.0.try_get_i16().ok()?;
    reader.string().map(|_| code)
}

fn read_structs<T>(reader: &mut Reader, read: impl Fn(&mut Reader) -> Option<T>) -> Option<Vec<T>> {
    let mut items = Vec::new();
    reader.for_each_struct(|reader| read(reader).map(|item| items.push(item)))?;
    Some(items)
}
