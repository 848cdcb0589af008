//! Requests of share groups (KIP-932). All use flexible versions, so the header and every structure
//! end with tagged fields.

use std::ops::RangeInclusive;

use super::consumer_groups::{
    HeartbeatResponse, MemberIdentity, TopicId, read_heartbeat_response, write_member_fields,
};
use super::{Api, Request, build_request};
use crate::history::Offset;
use crate::history::share::AcknowledgeType;
use crate::kafka::wire::codec::{ByteReader, ByteWriter, COMPACT_NULL, DecodeError};
use crate::kafka::wire::errors::ErrorCode;

/// The API versions that the queue workload requires.
pub(crate) const REQUIRED_APIS: [Api; 4] = [HEARTBEAT, FETCH, ACKNOWLEDGE, DESCRIBE_OFFSETS];

const HEARTBEAT: Api = Api { key: 76, version: 1 };
const FETCH: Api = Api { key: 78, version: 2 };
const ACKNOWLEDGE: Api = Api { key: 79, version: 2 };
const DESCRIBE_OFFSETS: Api = Api { key: 90, version: 1 };

/// The most offsets that one acquired range may span. No fetch asks for nearly as many.
const MAX_ACQUIRED_OFFSETS: Offset = 100_000;

/// The fields that `ShareFetch` and `ShareAcknowledge` have in common.
pub(crate) struct SessionRequest<'a> {
    /// The group and the member, with the epoch of the share session.
    pub(crate) session: MemberIdentity<'a>,
    pub(crate) topic: TopicId,
    pub(crate) partitions: Vec<SessionPartition>,
}

/// A partition in a share session.
pub(crate) struct SessionPartition {
    pub(crate) index: i32,
    /// In ascending order of offset.
    pub(crate) acknowledgements: Vec<(Offset, AcknowledgeType)>,
}

/// How much a `ShareFetch` acquires, and how long it waits.
#[derive(Clone, Copy, Default)]
pub(crate) struct FetchLimits {
    pub(crate) wait_ms: i32,
    pub(crate) bytes: i32,
    pub(crate) records: i32,
    /// Whether the acquire mode is `record_limit` instead of `batch_optimized` (KIP-1206).
    pub(crate) is_record_limit: bool,
}

/// The response to `ShareFetch` or `ShareAcknowledge`.
pub(crate) struct SessionResponse {
    pub(crate) code: ErrorCode,
    pub(crate) partitions: Vec<PartitionResponse>,
}

#[derive(Default)]
pub(crate) struct PartitionResponse {
    pub(crate) index: i32,
    pub(crate) fetch_code: ErrorCode,
    pub(crate) acknowledge_code: ErrorCode,
    pub(crate) batches: Vec<u8>,
    pub(crate) acquired: Vec<AcquiredRange>,
}

pub(crate) struct AcquiredRange {
    pub(crate) offsets: RangeInclusive<Offset>,
    pub(crate) delivery_count: i16,
}

/// Builds a `ShareGroupHeartbeat` request.
pub(crate) fn heartbeat(member: MemberIdentity<'_>, topic: &str) -> Request<HeartbeatResponse> {
    let body = write_member_fields(member).i8(COMPACT_NULL); // rack ID
    let body = body.compact_array([topic], |writer, topic| writer.compact_bytes(topic.as_bytes()));
    build_request(HEARTBEAT, body.empty_tags(), read_heartbeat_response)
}

impl SessionRequest<'_> {
    /// Builds a `ShareFetch` request. A request that renews locks must not fetch, so it
    /// ignores `limits`.
    pub(crate) fn fetch(&self, limits: FetchLimits) -> Request<SessionResponse> {
        let limits = if self.renews() { FetchLimits::default() } else { limits };
        let min_bytes = limits.bytes.min(1);
        let batch_size = limits.records;
        let head = write_member_fields(self.session).i32(limits.wait_ms).i32(min_bytes);
        let head = head.i32(limits.bytes).i32(limits.records).i32(batch_size);
        let body = self.write_acknowledgements(head.bool(limits.is_record_limit));
        let body = body.compact_array([], ByteWriter::i8); // forgotten topics
        build_request(FETCH, body.empty_tags(), |reader| read_response(reader, read_fetched))
    }

    /// Builds a `ShareAcknowledge` request for the partitions that have acknowledgements.
    pub(crate) fn acknowledge(mut self) -> Request<SessionResponse> {
        self.partitions.retain(|partition| !partition.acknowledgements.is_empty());
        let body = self.write_acknowledgements(write_member_fields(self.session));
        build_request(ACKNOWLEDGE, body.empty_tags(), |reader| {
            read_response(reader, read_acknowledged)
        })
    }

    fn renews(&self) -> bool {
        let mut offsets = self.partitions.iter().flat_map(|partition| &partition.acknowledgements);
        offsets.any(|(_, kind)| *kind == AcknowledgeType::Renew)
    }

    fn write_acknowledgements(&self, writer: ByteWriter) -> ByteWriter {
        writer.bool(self.renews()).compact_array([self.topic], |writer, topic| {
            writer.raw(&topic).compact_array(&self.partitions, write_partition).empty_tags()
        })
    }
}

fn write_partition(writer: ByteWriter, partition: &SessionPartition) -> ByteWriter {
    let acknowledgements = &partition.acknowledgements;
    debug_assert!(acknowledgements.is_sorted_by_key(|(offset, _)| *offset));
    let ranges = acknowledgements.chunk_by(|(previous, _), (next, _)| previous + 1 == *next);
    let ranges: Vec<_> = ranges.collect();
    writer.i32(partition.index).compact_array(ranges, write_range).empty_tags()
}

/// Writes acknowledgements of consecutive offsets: one type if all are equal, otherwise one each.
fn write_range(writer: ByteWriter, range: &[(Offset, AcknowledgeType)]) -> ByteWriter {
    let (first_offset, first_kind) = range[0];
    let (last_offset, _) = range[range.len() - 1];
    let types = if range.iter().all(|(_, kind)| *kind == first_kind) { &range[..1] } else { range };
    let writer = writer.i64(first_offset).i64(last_offset);
    writer.compact_array(types, |writer, (_, kind)| writer.i8(*kind as i8)).empty_tags()
}

/// Reads an array of structures, each of which ends with tagged fields.
fn read_structs<T>(
    reader: &mut ByteReader<'_>,
    read: impl Fn(&mut ByteReader<'_>) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    reader.compact_array(|reader| {
        let fields = read(reader)?;
        reader.skip_tags()?;
        Ok(fields)
    })
}

/// Reads an error code and skips the error message.
fn read_error(reader: &mut ByteReader<'_>) -> Result<ErrorCode, DecodeError> {
    let code = reader.i16()?;
    let _message = reader.compact_bytes()?;
    Ok(code)
}

fn read_response(
    reader: &mut ByteReader<'_>,
    read_partition: fn(&mut ByteReader<'_>) -> Result<PartitionResponse, DecodeError>,
) -> Result<SessionResponse, DecodeError> {
    reader.skip_tags()?;
    let _throttle_ms = reader.i32()?;
    let code = read_error(reader)?;
    let _lock_ms = reader.i32()?;
    let topics = read_structs(reader, |reader| {
        let _topic: TopicId = reader.fixed_bytes()?;
        read_structs(reader, read_partition)
    })?;
    read_structs(reader, |reader| {
        let _node = reader.i32()?;
        let _host = reader.compact_bytes()?;
        let _port = reader.i32()?;
        reader.compact_bytes().map(|_rack| ())
    })?;
    reader.skip_tags()?;
    Ok(SessionResponse { code, partitions: topics.into_iter().flatten().collect() })
}

fn read_fetched(reader: &mut ByteReader<'_>) -> Result<PartitionResponse, DecodeError> {
    let index = reader.i32()?;
    let fetch_code = read_error(reader)?;
    let acknowledge_code = read_error(reader)?;
    skip_current_leader(reader)?;
    let batches = reader.compact_bytes()?.to_vec();
    let acquired = read_structs(reader, |reader| {
        let first = reader.i64()?;
        let last = reader.i64()?;
        if !(0..MAX_ACQUIRED_OFFSETS).contains(&last.saturating_sub(first)) {
            return Err(DecodeError(format!("invalid acquired range {first} to {last}")));
        }
        Ok(AcquiredRange { offsets: first..=last, delivery_count: reader.i16()? })
    })?;
    Ok(PartitionResponse { index, fetch_code, acknowledge_code, batches, acquired })
}

fn read_acknowledged(reader: &mut ByteReader<'_>) -> Result<PartitionResponse, DecodeError> {
    let index = reader.i32()?;
    let acknowledge_code = read_error(reader)?;
    skip_current_leader(reader)?;
    Ok(PartitionResponse { index, acknowledge_code, ..PartitionResponse::default() })
}

fn skip_current_leader(reader: &mut ByteReader<'_>) -> Result<(), DecodeError> {
    let _leader = reader.i32()?;
    let _epoch = reader.i32()?;
    reader.skip_tags()
}

/// The response to `DescribeShareGroupOffsets` for one group and topic.
pub(crate) struct LagResponse {
    /// The error codes of the partitions, then that of the group.
    pub(crate) codes: Vec<ErrorCode>,
    pub(crate) partitions: Vec<PartitionLag>,
}

pub(crate) struct PartitionLag {
    code: ErrorCode,
    pub(crate) index: i32,
    pub(crate) lag: i64,
}

/// Builds a `DescribeShareGroupOffsets` request for the first `partitions` partitions of a topic.
pub(crate) fn describe_lag(group: &str, topic: &str, partitions: i32) -> Request<LagResponse> {
    let body = ByteWriter::default().empty_tags().compact_array([group], |writer, group| {
        let writer = writer.compact_bytes(group.as_bytes());
        let writer = writer.compact_array([topic], |writer, topic| {
            let writer = writer.compact_bytes(topic.as_bytes());
            writer.compact_array(0..partitions, ByteWriter::i32).empty_tags()
        });
        writer.empty_tags()
    });
    build_request(DESCRIBE_OFFSETS, body.empty_tags(), |reader| {
        reader.skip_tags()?;
        let _throttle_ms = reader.i32()?;
        let groups = read_structs(reader, read_group_lag)?;
        reader.skip_tags()?;
        groups.into_iter().next().ok_or_else(|| DecodeError("expected one group".into()))
    })
}

fn read_group_lag(reader: &mut ByteReader<'_>) -> Result<LagResponse, DecodeError> {
    let _group = reader.compact_bytes()?;
    let topics = read_structs(reader, |reader| {
        let _name = reader.compact_bytes()?;
        let _id: TopicId = reader.fixed_bytes()?;
        read_structs(reader, |reader| {
            let index = reader.i32()?;
            let _start_offset = reader.i64()?;
            let _epoch = reader.i32()?;
            let lag = reader.i64()?;
            Ok(PartitionLag { code: read_error(reader)?, index, lag })
        })
    })?;
    let partitions: Vec<_> = topics.into_iter().flatten().collect();
    let mut codes: Vec<_> = partitions.iter().map(|partition| partition.code).collect();
    codes.push(read_error(reader)?);
    Ok(LagResponse { codes, partitions })
}
