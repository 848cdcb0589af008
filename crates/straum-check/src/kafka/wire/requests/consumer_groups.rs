//! Requests for the consumer rebalance protocol (KIP-848). All use flexible versions, so the header
//! and body end with tagged fields.

use std::time::Duration;

use super::{
    Api, PartitionResult, PartitionResults, Request, TopicPartition, build_request,
    read_commit_response, read_committed_offset, read_compact_partitions, read_error_code,
    timeout_ms_of, without_fields, write_committed_offset, write_compact_partitions,
};
use crate::history::Offset;
use crate::kafka::wire::codec::{ByteReader, ByteWriter, COMPACT_NULL, DecodeError};
use crate::kafka::wire::errors::ErrorCode;

/// The API versions that the consumer protocol requires.
pub(crate) const REQUIRED_APIS: [Api; 3] = [HEARTBEAT, OFFSET_COMMIT, OFFSET_FETCH];

const HEARTBEAT: Api = Api { key: 68, version: 1 };
const OFFSET_COMMIT: Api = Api { key: 8, version: 9 };
const OFFSET_FETCH: Api = Api { key: 9, version: 9 };

/// The member epochs sent to join and to leave a group. Share groups use them too.
pub(crate) const JOIN_EPOCH: i32 = 0;
const LEAVE_EPOCH: i32 = -1;

/// The rebalance timeout of a heartbeat that does not change it.
const UNCHANGED_TIMEOUT_MS: i32 = -1;

/// A topic's UUID.
pub(crate) type TopicId = [u8; 16];

/// The partitions of one topic in an assignment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AssignedTopic {
    pub(crate) id: TopicId,
    pub(crate) partitions: Vec<i32>,
}

/// A group member's identity and current epoch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberIdentity<'a> {
    pub(crate) group: &'a str,
    pub(crate) member: &'a str,
    pub(crate) epoch: i32,
}

/// The heartbeat fields that a member omits when they have not changed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeartbeatFields<'a> {
    /// How long the member may take to revoke partitions.
    pub(crate) rebalance_timeout: Duration,
    /// The subscribed topic.
    pub(crate) topic: &'a str,
    /// The partitions that the member owns.
    pub(crate) owned: &'a [AssignedTopic],
}

/// The response to `ConsumerGroupHeartbeat` or `ShareGroupHeartbeat`.
#[derive(Debug)]
pub(crate) struct HeartbeatResponse {
    pub(crate) code: ErrorCode,
    pub(crate) epoch: i32,
    /// The member's new assignment, or `None` if it is unchanged.
    pub(crate) assignment: Option<Vec<AssignedTopic>>,
}

/// Builds a `ConsumerGroupHeartbeat` request.
pub(crate) fn heartbeat(
    member: MemberIdentity<'_>,
    fields: Option<HeartbeatFields<'_>>,
) -> Request<HeartbeatResponse> {
    let body = write_member_fields(member)
        .i8(COMPACT_NULL) // instance ID
        .i8(COMPACT_NULL); // rack ID
    let body = match fields {
        None => body
            .i32(UNCHANGED_TIMEOUT_MS)
            .i8(COMPACT_NULL) // subscribed topics
            .i8(COMPACT_NULL) // subscription regex
            .i8(COMPACT_NULL) // server assignor
            .i8(COMPACT_NULL), // owned partitions
        Some(HeartbeatFields { rebalance_timeout, topic, owned }) => body
            .i32(timeout_ms_of(rebalance_timeout))
            .compact_array([topic], |writer, topic| writer.compact_bytes(topic.as_bytes()))
            .i8(COMPACT_NULL) // subscription regex
            .i8(COMPACT_NULL) // server assignor
            .compact_array(owned, write_assigned_topic),
    };
    build_request(HEARTBEAT, body.empty_tags(), read_heartbeat_response)
}

fn write_assigned_topic(writer: ByteWriter, topic: &AssignedTopic) -> ByteWriter {
    let partitions = topic.partitions.iter().copied();
    writer.raw(&topic.id).compact_array(partitions, ByteWriter::i32).empty_tags()
}

/// Builds a `ConsumerGroupHeartbeat` request that leaves the group.
pub(crate) fn leave(group: &str, member: &str) -> Request<ErrorCode> {
    let Request { api, body, .. } =
        heartbeat(MemberIdentity { group, member, epoch: LEAVE_EPOCH }, None);
    Request { api, body, decode: |reader| Ok(read_heartbeat_response(reader)?.code) }
}

pub(super) fn write_member_fields(
    MemberIdentity { group, member, epoch }: MemberIdentity<'_>,
) -> ByteWriter {
    let head = ByteWriter::default().empty_tags().compact_bytes(group.as_bytes());
    head.compact_bytes(member.as_bytes()).i32(epoch)
}

pub(super) fn read_heartbeat_response(
    reader: &mut ByteReader<'_>,
) -> Result<HeartbeatResponse, DecodeError> {
    reader.skip_tags()?;
    let code = read_error_code(reader)?;
    let _message = reader.compact_bytes()?;
    let _member = reader.compact_bytes()?;
    let epoch = reader.i32()?;
    let _heartbeat_interval_ms = reader.i32()?;
    let is_assignment_null = reader.i8()? < 0;
    let assignment = if is_assignment_null { None } else { Some(read_assignment(reader)?) };
    reader.skip_tags()?;
    Ok(HeartbeatResponse { code, epoch, assignment })
}

fn read_assignment(reader: &mut ByteReader<'_>) -> Result<Vec<AssignedTopic>, DecodeError> {
    let assignment = reader.compact_array(|reader| {
        let id = reader.fixed_bytes()?;
        let partitions = reader.compact_array(ByteReader::i32)?;
        reader.skip_tags()?;
        Ok(AssignedTopic { id, partitions })
    })?;
    reader.skip_tags()?;
    Ok(assignment)
}

/// Builds an `OffsetCommit` request. Each offset is the next one to consume.
pub(crate) fn offset_commit(
    MemberIdentity { group, member, epoch }: MemberIdentity<'_>,
    next_offsets: &[(TopicPartition, Offset)],
) -> Request<PartitionResults<()>> {
    let head = ByteWriter::default().empty_tags().compact_bytes(group.as_bytes()).i32(epoch);
    let head = head.compact_bytes(member.as_bytes()).i8(COMPACT_NULL); // instance ID
    let body = write_compact_partitions(head, next_offsets, |writer, offset| {
        write_committed_offset(writer, *offset)
    });
    build_request(OFFSET_COMMIT, body.empty_tags(), read_commit_response)
}

/// Builds an `OffsetFetch` request. The response has each partition's committed offset, or -1 if
/// there is none. With `require_stable`, the broker rejects it while a transactional offset commit
/// is pending.
pub(crate) fn offset_fetch(
    identity: MemberIdentity<'_>,
    partitions: &[TopicPartition],
    require_stable: bool,
) -> Request<PartitionResults<Offset>> {
    let entries = without_fields(partitions);
    let body = ByteWriter::default().empty_tags().compact_array([identity], |writer, identity| {
        let MemberIdentity { group, member, epoch } = identity;
        let writer =
            writer.compact_bytes(group.as_bytes()).compact_bytes(member.as_bytes()).i32(epoch);
        write_compact_partitions(writer, &entries, |writer, ()| writer).empty_tags()
    });
    build_request(OFFSET_FETCH, body.bool(require_stable).empty_tags(), |reader| {
        reader.skip_tags()?;
        let _throttle_ms = reader.i32()?;
        let groups = reader.compact_array(read_group_offsets)?;
        reader.skip_tags()?;
        Ok(groups.into_iter().flatten().collect())
    })
}

fn read_group_offsets(
    reader: &mut ByteReader<'_>,
) -> Result<PartitionResults<Offset>, DecodeError> {
    let _group = reader.compact_bytes()?;
    let committed = read_compact_partitions(reader, read_committed_offset)?;
    let code = reader.i16()?;
    reader.skip_tags()?;
    Ok(match code {
        0 => committed,
        // A response with a group-level error may list no partitions.
        _ => vec![(TopicPartition::default(), PartitionResult { code, value: -1 })],
    })
}
