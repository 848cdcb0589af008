//! Requests of share groups (KIP-932). All use flexible versions, so the header and every structure
//! end with tagged fields.

use std::ops::RangeInclusive;

use super::consumer_groups::{
    HeartbeatResponse, MemberIdentity, NULL, TopicId, read_heartbeat_response, write_member_fields,
};
use super::{Request, build_request};
use crate::history::Offset;
use crate::history::share::AcknowledgeType;
use crate::kafka::wire::codec::{ByteReader, ByteWriter, DecodeError};
use crate::kafka::wire::errors::ErrorCode;

/// The `(API key, version)` pairs that the queue workload requires.
pub(crate) const REQUIRED_APIS: [(i16, i16); 4] = [HEARTBEAT, FETCH, ACKNOWLEDGE, DESCRIBE_OFFSETS];

const HEARTBEAT: (i16, i16) = (76, 1);
const FETCH: (i16, i16) = (78, 2);
const ACKNOWLEDGE: (i16, i16) = (79, 2);
const DESCRIBE_OFFSETS: (i16, i16) = (90, 1);

/// The most offsets that one acquired range may span. No fetch asks for nearly as many.
const MAX_ACQUIRED_OFFSETS: Offset = 100_000;

/// The fields that `ShareFetch` and `ShareAcknowledge` have in common.
pub(crate) struct SessionRequest<'a> {
    /// The group and the member, with the epoch of the share session.
    pub(crate) session: MemberIdentity<'a>,
    pub(crate) topic: TopicId,
    /// Partition indexes with their acknowledgements, in ascending order of offset.
    pub(crate) partitions: Vec<(i32, Vec<(Offset, AcknowledgeType)>)>,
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

/// The top-level error code and the partitions of a `ShareFetch` or `ShareAcknowledge` response.
pub(crate) type SessionResponse = (ErrorCode, Vec<PartitionResponse>);

#[derive(Default)]
pub(crate) struct PartitionResponse {
    pub(crate) index: i32,
    pub(crate) fetch_code: ErrorCode,
    pub(crate) acknowledge_code: ErrorCode,
    pub(crate) batches: Vec<u8>,
    /// The acquired offsets, with their delivery counts.
    pub(crate) acquired: Vec<(RangeInclusive<Offset>, i16)>,
}

/// Builds a `ShareGroupHeartbeat` request. Epoch 0 joins the group.
pub(crate) fn heartbeat(member: MemberIdentity<'_>, topic: &str) -> Request<HeartbeatResponse> {
    let body = write_member_fields(member).i8(NULL); // rack ID
    let body = body.compact_array([topic], |writer, topic| writer.compact_bytes(topic.as_bytes()));
    build_request(HEARTBEAT, body.empty_tags(), read_heartbeat_response)
}

impl SessionRequest<'_> {
    /// Builds a `ShareFetch` request. One that renews locks must not fetch, and ignores `limits`.
    pub(crate) fn fetch(&self, limits: FetchLimits) -> Request<SessionResponse> {
        let limits = if self.renews() { FetchLimits::default() } else { limits };
        let min_bytes = limits.bytes.min(1);
        let batch_size = limits.records;
        let head = write_member_fields(self.session).i32(limits.wait_ms).i32(min_bytes);
        let head = head.i32(limits.bytes).i32(limits.records).i32(batch_size);
        let body = self.write_acknowledgements(head.i8(limits.is_record_limit.into()));
        let body = body.compact_array([], ByteWriter::i8); // forgotten topics
        build_request(FETCH, body.empty_tags(), |reader| read_response(reader, read_fetched))
    }

    /// Builds a `ShareAcknowledge` request for the partitions that have acknowledgements.
    pub(crate) fn acknowledge(mut self) -> Request<SessionResponse> {
        self.partitions.retain(|(_, offsets)| !offsets.is_empty());
        let body = self.write_acknowledgements(write_member_fields(self.session));
        build_request(ACKNOWLEDGE, body.empty_tags(), |reader| {
            read_response(reader, read_acknowledged)
        })
    }

    fn renews(&self) -> bool {
        let mut offsets = self.partitions.iter().flat_map(|(_, offsets)| offsets);
        offsets.any(|(_, kind)| *kind == AcknowledgeType::Renew)
    }

    fn write_acknowledgements(&self, writer: ByteWriter) -> ByteWriter {
        writer.i8(self.renews().into()).compact_array([self.topic], |writer, topic| {
            let writer = writer.raw(&topic);
            let writer = writer.compact_array(&self.partitions, |writer, (index, offsets)| {
                let ranges: Vec<_> = offsets.chunk_by(|a, b| a.0 + 1 == b.0).collect();
                writer.i32(*index).compact_array(ranges, write_range).empty_tags()
            });
            writer.empty_tags()
        })
    }
}

/// Writes acknowledgements of consecutive offsets: one type if all are equal, otherwise one each.
fn write_range(writer: ByteWriter, range: &[(Offset, AcknowledgeType)]) -> ByteWriter {
    let first = range[0];
    let last = range[range.len() - 1];
    let types = if range.iter().all(|(_, kind)| *kind == first.1) { &range[..1] } else { range };
    let writer = writer.i64(first.0).i64(last.0);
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
    reader.compact_bytes()?;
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
    Ok((code, topics.into_iter().flatten().collect()))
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
        Ok((first..=last, reader.i16()?))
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

/// The error codes of a `DescribeShareGroupOffsets` response, and the lag by partition index.
pub(crate) type LagResponse = (Vec<ErrorCode>, Vec<(i32, i64)>);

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
        reader.i32()?;
        let groups = read_structs(reader, read_group_lag)?;
        reader.skip_tags()?;
        groups.into_iter().next().ok_or_else(|| DecodeError("expected one group".into()))
    })
}

fn read_group_lag(reader: &mut ByteReader<'_>) -> Result<LagResponse, DecodeError> {
    reader.compact_bytes()?;
    let topics = read_structs(reader, |reader| {
        let _name = reader.compact_bytes()?;
        let _id: TopicId = reader.fixed_bytes()?;
        read_structs(reader, |reader| {
            let index = reader.i32()?;
            let _start_offset = reader.i64()?;
            let _epoch = reader.i32()?;
            let lag = reader.i64()?;
            Ok((read_error(reader)?, (index, lag)))
        })
    })?;
    let (mut codes, lags): LagResponse = topics.into_iter().flatten().unzip();
    codes.push(read_error(reader)?);
    Ok((codes, lags))
}
