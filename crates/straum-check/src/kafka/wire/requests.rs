//! Builds Kafka requests and decodes their responses. This file has what they have in common, and
//! the requests that write and read records.
//!
//! Requests use old, non-flexible versions that every broker supports, unless a feature requires a
//! newer one. Source: <https://kafka.apache.org/protocol.html#protocol_messages>.

pub(crate) mod classic_groups;
pub(crate) mod consumer_groups;
pub(crate) mod share;
pub(crate) mod topics;
pub(crate) mod transactions;

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::batch::{AbortedTransaction, ProducerIdAndEpoch};
use super::codec::{ByteReader, ByteWriter, DecodeError};
use super::errors::ErrorCode;
use crate::history::Offset;

const PRODUCE: Api = Api { key: 0, version: 7 };
const FETCH: Api = Api { key: 1, version: 4 };
const LIST_OFFSETS: Api = Api { key: 2, version: 2 };
const FIND_COORDINATOR: Api = Api { key: 10, version: 1 };
const API_VERSIONS: Api = Api { key: 18, version: 0 };
const INIT_PRODUCER_ID: Api = Api { key: 22, version: 0 };

/// `acks=all`.
const ACKS_ALL: i16 = -1;

/// The replica ID of a client that is not a broker.
const CONSUMER_REPLICA_ID: i32 = -1;

/// The leader epoch of a client that does not track leader epochs.
const NO_LEADER_EPOCH: i32 = -1;

/// One version of a Kafka API.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Api {
    pub(crate) key: i16,
    pub(crate) version: i16,
}

/// An encoded request and the decoder for its response.
pub(crate) struct Request<A> {
    pub(crate) api: Api,
    pub(super) body: Vec<u8>,
    pub(super) decode: fn(&mut ByteReader<'_>) -> Result<A, DecodeError>,
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct TopicPartition {
    pub(crate) topic: String,
    pub(crate) index: i32,
}

/// Formats the partition for an error message: `("topic", 0)`.
impl fmt::Debug for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({:?}, {})", self.topic, self.index)
    }
}

/// Formats the name of the partition's log in the history: `topic/0`.
impl fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.topic, self.index)
    }
}

/// What a response says about one partition. The value is meaningful only if the code is 0.
pub(crate) struct PartitionResult<T> {
    pub(crate) code: ErrorCode,
    pub(crate) value: T,
}

pub(crate) type PartitionResults<T> = Vec<(TopicPartition, PartitionResult<T>)>;

pub(crate) fn error_codes<T>(response: &PartitionResults<T>) -> Vec<ErrorCode> {
    response.iter().map(|(_, result)| result.code).collect()
}

/// Returns the first nonzero error code in a response, or 0.
pub(crate) fn first_error<T>(response: &PartitionResults<T>) -> ErrorCode {
    error_codes(response).into_iter().find(|code| *code != 0).unwrap_or(0)
}

/// Converts a timeout to the milliseconds that requests carry.
fn timeout_ms_of(timeout: Duration) -> i32 {
    i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX)
}

fn build_request<A>(
    api: Api,
    body: ByteWriter,
    decode: fn(&mut ByteReader<'_>) -> Result<A, DecodeError>,
) -> Request<A> {
    Request { api, body: body.into_bytes(), decode }
}

/// Returns the entries of a request that has only an index for each partition.
fn without_fields(partitions: &[TopicPartition]) -> Vec<(TopicPartition, ())> {
    partitions.iter().map(|partition| (partition.clone(), ())).collect()
}

/// Groups adjacent entries by their topic.
fn group_by_topic<T>(entries: &[(TopicPartition, T)]) -> Vec<&[(TopicPartition, T)]> {
    entries.chunk_by(|(left, _), (right, _)| left.topic == right.topic).collect()
}

/// Writes partitions grouped by topic, calling `write` for each partition's remaining fields.
/// A topic is repeated if its partitions are not adjacent.
fn write_partitions<T>(
    writer: ByteWriter,
    entries: &[(TopicPartition, T)],
    write: impl Fn(ByteWriter, &T) -> ByteWriter,
) -> ByteWriter {
    writer.array(group_by_topic(entries), |writer, entries| {
        let (first, _) = &entries[0];
        let writer = writer.string(&first.topic);
        writer.array(entries, |writer, (partition, fields)| {
            write(writer.i32(partition.index), fields)
        })
    })
}

/// Reads a value for each partition of each topic.
fn read_partitions<T>(
    reader: &mut ByteReader<'_>,
    read: fn(&mut ByteReader<'_>) -> Result<T, DecodeError>,
) -> Result<Vec<(TopicPartition, T)>, DecodeError> {
    let topics = reader.array(|reader| {
        let topic = reader.string()?;
        reader.array(|reader| {
            let partition = TopicPartition { topic: topic.clone(), index: reader.i32()? };
            Ok((partition, read(reader)?))
        })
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
    writer.compact_array(group_by_topic(entries), |writer, entries| {
        let (first, _) = &entries[0];
        let writer = writer.compact_bytes(first.topic.as_bytes());
        let writer = writer.compact_array(entries, |writer, (partition, fields)| {
            write(writer.i32(partition.index), fields)
        });
        writer.empty_tags()
    })
}

fn read_compact_partitions<T>(
    reader: &mut ByteReader<'_>,
    read: fn(&mut ByteReader<'_>) -> Result<T, DecodeError>,
) -> Result<Vec<(TopicPartition, T)>, DecodeError> {
    let topics = reader.compact_array(|reader| {
        let topic = String::from_utf8_lossy(reader.compact_bytes()?).into_owned();
        let entries = reader.compact_array(|reader| {
            let partition = TopicPartition { topic: topic.clone(), index: reader.i32()? };
            let value = read(reader)?;
            reader.skip_tags()?;
            Ok((partition, value))
        })?;
        reader.skip_tags()?;
        Ok(entries)
    })?;
    Ok(topics.into_iter().flatten().collect())
}

/// Reads the throttle time and the error code with which many responses begin.
fn read_error_code(reader: &mut ByteReader<'_>) -> Result<ErrorCode, DecodeError> {
    let _throttle_ms = reader.i32()?;
    reader.i16()
}

/// Reads the result of a partition that has only an error code.
fn read_partition_code(reader: &mut ByteReader<'_>) -> Result<PartitionResult<()>, DecodeError> {
    Ok(PartitionResult { code: reader.i16()?, value: () })
}

/// Writes one partition's fields of a flexible `OffsetCommit` or `TxnOffsetCommit` request.
fn write_committed_offset(writer: ByteWriter, offset: Offset) -> ByteWriter {
    let metadata = b"";
    writer.i64(offset).i32(NO_LEADER_EPOCH).compact_bytes(metadata).empty_tags()
}

/// Reads a flexible `OffsetCommit` or `TxnOffsetCommit` response.
fn read_commit_response(reader: &mut ByteReader<'_>) -> Result<PartitionResults<()>, DecodeError> {
    reader.skip_tags()?;
    let _throttle_ms = reader.i32()?;
    let codes = read_compact_partitions(reader, read_partition_code)?;
    reader.skip_tags()?;
    Ok(codes)
}

/// Reads one partition's committed offset from a flexible `OffsetFetch` response.
fn read_committed_offset(
    reader: &mut ByteReader<'_>,
) -> Result<PartitionResult<Offset>, DecodeError> {
    let offset = reader.i64()?;
    let _leader_epoch = reader.i32()?;
    let _metadata = reader.compact_bytes()?;
    Ok(PartitionResult { code: reader.i16()?, value: offset })
}

/// The versions of one API that a broker supports.
pub(crate) struct SupportedApi {
    key: i16,
    versions: RangeInclusive<i16>,
}

impl SupportedApi {
    pub(crate) fn includes(&self, api: Api) -> bool {
        self.key == api.key && self.versions.contains(&api.version)
    }
}

/// Builds an `ApiVersions` request.
pub(crate) fn api_versions() -> Request<Vec<SupportedApi>> {
    build_request(API_VERSIONS, ByteWriter::default(), |reader| {
        let _code = reader.i16()?;
        reader.array(|reader| {
            let key = reader.i16()?;
            let min_version = reader.i16()?;
            let max_version = reader.i16()?;
            Ok(SupportedApi { key, versions: min_version..=max_version })
        })
    })
}

pub(crate) struct InitProducerIdResponse {
    pub(crate) code: ErrorCode,
    pub(crate) producer: ProducerIdAndEpoch,
}

/// Builds a non-transactional `InitProducerId` request.
pub(crate) fn init_producer_id() -> Request<InitProducerIdResponse> {
    let body = ByteWriter::default()
        .null_string() // transactional ID
        .i32(0); // transaction timeout
    build_request(INIT_PRODUCER_ID, body, read_producer_id)
}

fn read_producer_id(reader: &mut ByteReader<'_>) -> Result<InitProducerIdResponse, DecodeError> {
    let code = read_error_code(reader)?;
    let producer = ProducerIdAndEpoch { id: reader.i64()?, epoch: reader.i16()? };
    Ok(InitProducerIdResponse { code, producer })
}

/// The response to a `Produce` request for one batch.
#[derive(Clone, Copy)]
pub(crate) struct ProduceResponse {
    pub(crate) code: ErrorCode,
    pub(crate) base_offset: Offset,
}

/// Builds a `Produce` request for one batch with `acks=all`.
pub(crate) fn produce(
    partition: &TopicPartition,
    batch: &[u8],
    timeout: Duration,
) -> Request<ProduceResponse> {
    let head = ByteWriter::default()
        .null_string() // transactional ID
        .i16(ACKS_ALL)
        .i32(timeout_ms_of(timeout));
    let body = write_partitions(head, &[(partition.clone(), ())], |writer, ()| writer.bytes(batch));
    build_request(PRODUCE, body, |reader| {
        let produced = read_partitions(reader, read_produced)?;
        let _throttle_ms = reader.i32()?;
        let [(_, response)] = produced[..] else {
            let count = produced.len();
            return Err(DecodeError(format!(
                "produce response has {count} partitions, expected 1"
            )));
        };
        Ok(response)
    })
}

fn read_produced(reader: &mut ByteReader<'_>) -> Result<ProduceResponse, DecodeError> {
    let response = ProduceResponse { code: reader.i16()?, base_offset: reader.i64()? };
    reader.take(16)?; // log append time, log start offset
    Ok(response)
}

/// One partition of a `Fetch` response.
pub(crate) struct FetchedPartition {
    pub(crate) batches: Vec<u8>,
    pub(crate) aborted: Vec<AbortedTransaction>,
}

/// Builds a `Fetch` request that waits up to `wait_ms` for records. With `read_committed`, records
/// stop at the last stable offset.
pub(crate) fn fetch(
    from: &[(TopicPartition, Offset)],
    read_committed: bool,
    wait_ms: i32,
) -> Request<PartitionResults<FetchedPartition>> {
    const MIN_BYTES: i32 = 1;
    const MAX_BYTES: i32 = 4 << 20;
    const PARTITION_MAX_BYTES: i32 = 1 << 20;
    let head = ByteWriter::default()
        .i32(CONSUMER_REPLICA_ID)
        .i32(wait_ms)
        .i32(MIN_BYTES)
        .i32(MAX_BYTES)
        .bool(read_committed);
    let body =
        write_partitions(head, from, |writer, offset| writer.i64(*offset).i32(PARTITION_MAX_BYTES));
    build_request(FETCH, body, |reader| {
        let _throttle_ms = reader.i32()?;
        read_partitions(reader, |reader| {
            let code = reader.i16()?;
            reader.take(16)?; // high watermark, last stable offset
            let aborted = reader.array(|reader| {
                Ok(AbortedTransaction { producer_id: reader.i64()?, first_offset: reader.i64()? })
            })?;
            let batches = reader.bytes()?.to_vec();
            Ok(PartitionResult { code, value: FetchedPartition { batches, aborted } })
        })
    })
}

/// Builds a `ListOffsets` request for each partition's latest offset. With `read_committed`, that
/// is the last stable offset.
pub(crate) fn list_offsets(
    partitions: &[TopicPartition],
    read_committed: bool,
) -> Request<PartitionResults<Offset>> {
    const LATEST_TIMESTAMP: i64 = -1;
    let head = ByteWriter::default().i32(CONSUMER_REPLICA_ID).bool(read_committed);
    let entries = without_fields(partitions);
    let body = write_partitions(head, &entries, |writer, ()| writer.i64(LATEST_TIMESTAMP));
    build_request(LIST_OFFSETS, body, |reader| {
        let _throttle_ms = reader.i32()?;
        read_partitions(reader, |reader| {
            let code = reader.i16()?;
            let _timestamp = reader.i64()?;
            Ok(PartitionResult { code, value: reader.i64()? })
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

pub(crate) struct FindCoordinatorResponse {
    pub(crate) code: ErrorCode,
    pub(crate) host: String,
    pub(crate) port: i32,
}

/// Builds a `FindCoordinator` request. Some brokers create their offsets storage only when they
/// receive this request.
pub(crate) fn find_coordinator(key: &CoordinatorKey) -> Request<FindCoordinatorResponse> {
    const GROUP_KEY_TYPE: i8 = 0;
    const TRANSACTION_KEY_TYPE: i8 = 1;
    let body = match key {
        CoordinatorKey::Group(name) => ByteWriter::default().string(name).i8(GROUP_KEY_TYPE),
        CoordinatorKey::Transaction(id) => {
            ByteWriter::default().string(id).i8(TRANSACTION_KEY_TYPE)
        }
    };
    build_request(FIND_COORDINATOR, body, |reader| {
        let code = read_error_code(reader)?;
        let _message = reader.string()?;
        let _node = reader.i32()?;
        Ok(FindCoordinatorResponse { code, host: reader.string()?, port: reader.i32()? })
    })
}
