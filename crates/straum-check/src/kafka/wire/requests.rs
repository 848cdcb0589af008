//! Builds Kafka requests and decodes their responses.
//!
//! Requests use old, non-flexible versions that every broker supports, unless a feature requires a
//! newer one. Source: <https://kafka.apache.org/protocol.html#protocol_messages>.

pub(crate) mod consumer_groups;
pub(crate) mod share;
pub(crate) mod topics;
pub(crate) mod transactions;

use super::batch::AbortedTransaction;
use super::codec::{ByteReader, ByteWriter, DecodeError};
use super::errors::ErrorCode;
use crate::history::Offset;

/// An encoded request and the decoder for its response.
pub(crate) struct Request<A> {
    pub(crate) api_key: i16,
    pub(crate) version: i16,
    pub(crate) body: Vec<u8>,
    pub(crate) decode: fn(&mut ByteReader<'_>) -> Result<A, DecodeError>,
}

/// An error code and a value for each partition.
pub(crate) type PartitionResults<T> = Vec<(TopicPartition, (ErrorCode, T))>;

pub(crate) fn error_codes<T>(response: &PartitionResults<T>) -> Vec<ErrorCode> {
    response.iter().map(|(_, (code, _))| *code).collect()
}

/// Returns the first nonzero error code in a response, or 0.
pub(crate) fn first_error<T>(response: &PartitionResults<T>) -> ErrorCode {
    error_codes(response).into_iter().find(|code| *code != 0).unwrap_or(0)
}

/// A topic name and partition index.
pub(crate) type TopicPartition = (String, i32);

fn build_request<A>(
    (api_key, version): (i16, i16),
    body: ByteWriter,
    decode: fn(&mut ByteReader<'_>) -> Result<A, DecodeError>,
) -> Request<A> {
    Request { api_key, version, body: body.0, decode }
}

/// Writes partitions grouped by topic, calling `write` for each partition's remaining fields.
/// Partitions of the same topic must be adjacent.
fn write_partitions<T>(
    writer: ByteWriter,
    entries: &[(TopicPartition, T)],
    write: impl Fn(ByteWriter, &T) -> ByteWriter,
) -> ByteWriter {
    let topics: Vec<_> =
        entries.chunk_by(|((left, _), _), ((right, _), _)| left == right).collect();
    writer.array(topics, |writer, topic| {
        writer
            .string(&topic[0].0.0)
            .array(topic, |writer, ((_, partition), fields)| write(writer.i32(*partition), fields))
    })
}

/// Reads a value for each partition of each topic.
fn read_partitions<T>(
    reader: &mut ByteReader<'_>,
    read: fn(&mut ByteReader<'_>) -> Result<T, DecodeError>,
) -> Result<Vec<(TopicPartition, T)>, DecodeError> {
    let topics = reader.array(|reader| {
        let topic = reader.string()?;
        reader.array(|reader| Ok(((topic.clone(), reader.i32()?), read(reader)?)))
    })?;
    Ok(topics.into_iter().flatten().collect())
}

/// Writes partitions grouped by topic, in the flexible encoding. If `write` adds any fields, it
/// must end them with tagged fields.
fn write_compact_partitions<T>(
    writer: ByteWriter,
    entries: &[(TopicPartition, T)],
    write: impl Fn(ByteWriter, &T) -> ByteWriter,
) -> ByteWriter {
    let topics: Vec<_> =
        entries.chunk_by(|((left, _), _), ((right, _), _)| left == right).collect();
    writer.compact_array(topics, |writer, topic| {
        let writer = writer.compact_bytes(topic[0].0.0.as_bytes());
        let partition = |writer: ByteWriter, ((_, partition), fields): &(TopicPartition, T)| {
            write(writer.i32(*partition), fields)
        };
        writer.compact_array(topic, partition).empty_tags()
    })
}

fn read_compact_partitions<T>(
    reader: &mut ByteReader<'_>,
    read: fn(&mut ByteReader<'_>) -> Result<T, DecodeError>,
) -> Result<Vec<(TopicPartition, T)>, DecodeError> {
    let topics = reader.compact_array(|reader| {
        let topic = String::from_utf8_lossy(reader.compact_bytes()?).into_owned();
        let entries = reader.compact_array(|reader| {
            let entry = ((topic.clone(), reader.i32()?), read(reader)?);
            reader.skip_tags()?;
            Ok(entry)
        })?;
        reader.skip_tags()?;
        Ok(entries)
    })?;
    Ok(topics.into_iter().flatten().collect())
}

/// Reads one partition's error code and committed offset from an `OffsetFetch` response.
fn read_committed_offset(reader: &mut ByteReader<'_>) -> Result<(ErrorCode, Offset), DecodeError> {
    let offset = reader.i64()?;
    reader.i32()?;
    reader.compact_bytes()?;
    Ok((reader.i16()?, offset))
}

/// Builds a `CreateTopics` request. The response is an error code per topic. Sets
/// `compression.type=producer` so that brokers do not recompress batches.
pub(crate) fn create_topics(
    names: &[String],
    (partitions, replicas): (i32, i16),
    configs: &[(&str, &str)],
    timeout_ms: i32,
) -> Request<Vec<(String, ErrorCode)>> {
    let topic = |writer: ByteWriter, name: &String| {
        let writer = writer.string(name).i32(partitions).i16(replicas).i32(0); // no manual replica assignment
        let configs = [configs, &[("compression.type", "producer")]].concat();
        writer.array(configs, |w, (name, value)| w.string(name).string(value))
    };
    build_request(
        (19, 2),
        ByteWriter::default().array(names, topic).i32(timeout_ms).i8(0),
        |reader| {
            reader.i32()?;
            reader.array(|reader| {
                let created = (reader.string()?, reader.i16()?);
                reader.string()?;
                Ok(created)
            })
        },
    )
}

/// Builds an `ApiVersions` request. The response lists `(API key, min version, max version)`.
pub(crate) fn api_versions() -> Request<Vec<(i16, i16, i16)>> {
    build_request((18, 0), ByteWriter::default(), |reader| {
        reader.i16()?;
        reader.array(|reader| Ok((reader.i16()?, reader.i16()?, reader.i16()?)))
    })
}

/// Builds a non-transactional `InitProducerId` request. The response is `(error code, producer ID,
/// epoch)`.
pub(crate) fn init_producer_id() -> Request<(ErrorCode, i64, i16)> {
    build_request((22, 0), ByteWriter::default().i16(-1).i32(0), read_producer_id)
}

fn read_producer_id(reader: &mut ByteReader<'_>) -> Result<(ErrorCode, i64, i16), DecodeError> {
    reader.i32()?;
    Ok((reader.i16()?, reader.i64()?, reader.i16()?))
}

/// Builds a `Produce` request for one batch with `acks=all`. The response is `(error code, base
/// offset)`.
pub(crate) fn produce(
    partition: &TopicPartition,
    batch: &[u8],
    timeout_ms: i32,
) -> Request<(ErrorCode, Offset)> {
    let target = [(partition.clone(), ())];
    let head = ByteWriter::default().i16(-1).i16(-1).i32(timeout_ms);
    build_request(
        (0, 7),
        write_partitions(head, &target, |writer, ()| writer.bytes(batch)),
        |reader| {
            let produced = read_partitions(reader, |reader| {
                let produced = (reader.i16()?, reader.i64()?);
                reader.take(16)?;
                Ok(produced)
            })?;
            reader.i32()?;
            match produced[..] {
                [(_, produced)] => Ok(produced),
                _ => Err(DecodeError(format!(
                    "produce response has {} partitions, expected 1",
                    produced.len()
                ))),
            }
        },
    )
}

/// Builds a `Fetch` request that waits up to `wait_ms` for records. The response has each
/// partition's batches and aborted transactions. With `read_committed`, records stop at the last
/// stable offset.
pub(crate) fn fetch(
    from: &[(TopicPartition, Offset)],
    read_committed: bool,
    wait_ms: i32,
) -> Request<PartitionResults<(Vec<u8>, Vec<AbortedTransaction>)>> {
    const MAX_BYTES: i32 = 4 << 20;
    const PARTITION_MAX_BYTES: i32 = 1 << 20;
    let head = ByteWriter::default().i32(-1).i32(wait_ms).i32(1).i32(MAX_BYTES);
    let head = head.i8(read_committed.into());
    let body =
        write_partitions(head, from, |writer, offset| writer.i64(*offset).i32(PARTITION_MAX_BYTES));
    build_request((1, 4), body, |reader| {
        reader.i32()?;
        read_partitions(reader, |reader| {
            let code = reader.i16()?;
            reader.take(16)?;
            let aborted = reader.array(|reader| Ok((reader.i64()?, reader.i64()?)))?;
            Ok((code, (reader.bytes()?.to_vec(), aborted)))
        })
    })
}

/// Builds a `ListOffsets` request for each partition's latest offset. With `read_committed`, that
/// is the last stable offset.
pub(crate) fn list_offsets(
    topic_partitions: &[TopicPartition],
    read_committed: bool,
) -> Request<PartitionResults<Offset>> {
    let entries: Vec<_> =
        topic_partitions.iter().map(|partition| (partition.clone(), ())).collect();
    let head = ByteWriter::default().i32(-1).i8(read_committed.into());
    build_request((2, 2), write_partitions(head, &entries, |writer, ()| writer.i64(-1)), |reader| {
        reader.i32()?;
        read_partitions(reader, |reader| {
            let code = reader.i16()?;
            reader.i64()?;
            Ok((code, reader.i64()?))
        })
    })
}

/// The key of a `FindCoordinator` request.
#[derive(Clone, Debug)]
pub(crate) enum CoordinatorKey {
    Group(String),
    /// A transactional ID.
    Transaction(String),
}

/// Builds a `FindCoordinator` request. The response is `(error code, host, port)`. Some brokers
/// create their offsets storage only when they receive this request.
pub(crate) fn find_coordinator(key: &CoordinatorKey) -> Request<(ErrorCode, String, i32)> {
    let body = match key {
        CoordinatorKey::Group(name) => ByteWriter::default().string(name).i8(0),
        CoordinatorKey::Transaction(id) => ByteWriter::default().string(id).i8(1),
    };
    build_request((10, 1), body, |reader| {
        reader.i32()?;
        let code = reader.i16()?;
        reader.string()?;
        reader.i32()?;
        Ok((code, reader.string()?, reader.i32()?))
    })
}

#[derive(Debug)]
pub(crate) struct JoinGroupResponse {
    pub(crate) code: ErrorCode,
    pub(crate) generation: i32,
    pub(crate) leader: String,
    pub(crate) member: String,
    /// The IDs of all members. Empty unless this member is the leader.
    pub(crate) members: Vec<String>,
}

/// Builds a consumer's `JoinGroup` request with the `range` assignor. In this version, a join
/// without a member ID only returns an ID, so a lost response leaves no orphaned member.
pub(crate) fn join_group(
    group: &str,
    member: &str,
    topics: &[String],
    timeout_ms: i32,
) -> Request<JoinGroupResponse> {
    let subscription =
        ByteWriter::default().i16(0).array(topics, |w, topic| w.string(topic)).i32(-1).0;
    let body = ByteWriter::default().string(group).i32(timeout_ms).i32(timeout_ms).string(member);
    let body =
        body.string("consumer").array(["range"], |w, name| w.string(name).bytes(&subscription));
    build_request((11, 4), body, |reader| {
        reader.i32()?;
        let code = reader.i16()?;
        let generation = reader.i32()?;
        reader.string()?;
        let leader = reader.string()?;
        let member = reader.string()?;
        let members = reader.array(|reader| {
            let member = reader.string()?;
            reader.bytes()?;
            Ok(member)
        })?;
        Ok(JoinGroupResponse { code, generation, leader, member, members })
    })
}

/// Builds a `SyncGroup` request, in which the leader sends every member's assignment. The response
/// is `(error code, assigned partitions)`.
pub(crate) fn sync_group(
    group: &str,
    generation: i32,
    member: &str,
    assignments: &[(String, Vec<TopicPartition>)],
) -> Request<(ErrorCode, Vec<TopicPartition>)> {
    let body = ByteWriter::default().string(group).i32(generation).string(member);
    let body = body.array(assignments, |writer, (member, owned)| {
        let owned: Vec<_> = owned.iter().map(|partition| (partition.clone(), ())).collect();
        let assignment =
            write_partitions(ByteWriter::default().i16(0), &owned, |writer, ()| writer).i32(-1);
        writer.string(member).bytes(&assignment.0)
    });
    build_request((14, 1), body, |reader| {
        reader.i32()?;
        let code = reader.i16()?;
        let mut assignment = ByteReader(reader.bytes()?);
        if assignment.0.is_empty() {
            return Ok((code, Vec::new()));
        }
        assignment.i16()?;
        let owned = read_partitions(&mut assignment, |_| Ok(()))?;
        Ok((code, owned.into_iter().map(|(partition, ())| partition).collect()))
    })
}

pub(crate) fn heartbeat(group: &str, generation: i32, member: &str) -> Request<ErrorCode> {
    let body = ByteWriter::default().string(group).i32(generation).string(member);
    build_request((12, 1), body, |reader| {
        reader.i32()?;
        reader.i16()
    })
}

pub(crate) fn leave_group(group: &str, member: &str) -> Request<ErrorCode> {
    build_request((13, 1), ByteWriter::default().string(group).string(member), |reader| {
        reader.i32()?;
        reader.i16()
    })
}

/// Builds an `OffsetCommit` request. Each offset is the next one to consume.
pub(crate) fn offset_commit(
    group: &str,
    generation: i32,
    member: &str,
    next_offsets: &[(TopicPartition, Offset)],
) -> Request<PartitionResults<()>> {
    let head = ByteWriter::default().string(group).i32(generation).string(member).i64(-1);
    let body =
        write_partitions(head, next_offsets, |writer, offset| writer.i64(*offset).string(""));
    build_request((8, 2), body, |reader| read_partitions(reader, |reader| Ok((reader.i16()?, ()))))
}

/// Builds an `OffsetFetch` request. The response has each partition's committed offset, or -1 if
/// there is none.
pub(crate) fn offset_fetch(
    group: &str,
    topic_partitions: &[TopicPartition],
) -> Request<PartitionResults<Offset>> {
    let entries: Vec<_> =
        topic_partitions.iter().map(|partition| (partition.clone(), ())).collect();
    let body = write_partitions(ByteWriter::default().string(group), &entries, |writer, ()| writer);
    build_request((9, 1), body, |reader| {
        read_partitions(reader, |reader| {
            let offset = reader.i64()?;
            reader.string()?;
            Ok((reader.i16()?, offset))
        })
    })
}
