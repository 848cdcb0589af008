//! Requests for the classic rebalance protocol, and the offset requests that need no membership.

use std::time::Duration;

use super::{
    Api, PartitionResult, PartitionResults, Request, TopicPartition, build_request,
    read_error_code, read_partition_code, read_partitions, timeout_ms_of, without_fields,
    write_partitions,
};
use crate::history::Offset;
use crate::kafka::wire::codec::{ByteReader, ByteWriter};
use crate::kafka::wire::errors::ErrorCode;

const OFFSET_COMMIT: Api = Api { key: 8, version: 2 };
const OFFSET_FETCH: Api = Api { key: 9, version: 1 };
const JOIN_GROUP: Api = Api { key: 11, version: 4 };
const HEARTBEAT: Api = Api { key: 12, version: 1 };
const LEAVE_GROUP: Api = Api { key: 13, version: 1 };
const SYNC_GROUP: Api = Api { key: 14, version: 1 };

/// The version of the subscriptions and assignments that members exchange.
const CONSUMER_PROTOCOL_VERSION: i16 = 0;

/// The generation of a client that is not a member of the group.
pub(crate) const NO_GENERATION: i32 = -1;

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
    timeout: Duration,
) -> Request<JoinGroupResponse> {
    let subscription = ByteWriter::default()
        .i16(CONSUMER_PROTOCOL_VERSION)
        .array(topics, |writer, topic| writer.string(topic))
        .null_array() // user data
        .into_bytes();
    let body = ByteWriter::default()
        .string(group)
        .i32(timeout_ms_of(timeout)) // session timeout
        .i32(timeout_ms_of(timeout)) // rebalance timeout
        .string(member)
        .string("consumer")
        .array(["range"], |writer, name| writer.string(name).bytes(&subscription));
    build_request(JOIN_GROUP, body, |reader| {
        let code = read_error_code(reader)?;
        let generation = reader.i32()?;
        let _protocol = reader.string()?;
        let leader = reader.string()?;
        let member = reader.string()?;
        let members = reader.array(|reader| {
            let member = reader.string()?;
            let _subscription = reader.bytes()?;
            Ok(member)
        })?;
        Ok(JoinGroupResponse { code, generation, leader, member, members })
    })
}

/// The partitions that the group leader assigns to one member.
pub(crate) struct MemberAssignment {
    pub(crate) member: String,
    pub(crate) partitions: Vec<TopicPartition>,
}

pub(crate) struct SyncGroupResponse {
    pub(crate) code: ErrorCode,
    pub(crate) assigned: Vec<TopicPartition>,
}

/// Builds a `SyncGroup` request, in which the leader sends every member's assignment.
pub(crate) fn sync_group(
    group: &str,
    generation: i32,
    member: &str,
    assignments: &[MemberAssignment],
) -> Request<SyncGroupResponse> {
    let body = ByteWriter::default().string(group).i32(generation).string(member);
    let body = body.array(assignments, |writer, MemberAssignment { member, partitions }| {
        let head = ByteWriter::default().i16(CONSUMER_PROTOCOL_VERSION);
        let assignment = write_partitions(head, &without_fields(partitions), |writer, ()| writer);
        let assignment = assignment.null_array(); // user data
        writer.string(member).bytes(&assignment.into_bytes())
    });
    build_request(SYNC_GROUP, body, |reader| {
        let code = read_error_code(reader)?;
        let mut assignment = ByteReader(reader.bytes()?);
        if assignment.remaining().is_empty() {
            return Ok(SyncGroupResponse { code, assigned: Vec::new() });
        }
        let _version = assignment.i16()?;
        let entries = read_partitions(&mut assignment, |_| Ok(()))?;
        let assigned = entries.into_iter().map(|(partition, ())| partition).collect();
        Ok(SyncGroupResponse { code, assigned })
    })
}

pub(crate) fn heartbeat(group: &str, generation: i32, member: &str) -> Request<ErrorCode> {
    let body = ByteWriter::default().string(group).i32(generation).string(member);
    build_request(HEARTBEAT, body, read_error_code)
}

pub(crate) fn leave_group(group: &str, member: &str) -> Request<ErrorCode> {
    build_request(LEAVE_GROUP, ByteWriter::default().string(group).string(member), read_error_code)
}

/// Builds an `OffsetCommit` request. Each offset is the next one to consume.
pub(crate) fn offset_commit(
    group: &str,
    generation: i32,
    member: &str,
    next_offsets: &[(TopicPartition, Offset)],
) -> Request<PartitionResults<()>> {
    const DEFAULT_RETENTION_MS: i64 = -1;
    let head = ByteWriter::default()
        .string(group)
        .i32(generation)
        .string(member)
        .i64(DEFAULT_RETENTION_MS);
    let metadata = "";
    let body =
        write_partitions(head, next_offsets, |writer, offset| writer.i64(*offset).string(metadata));
    build_request(OFFSET_COMMIT, body, |reader| read_partitions(reader, read_partition_code))
}

/// Builds an `OffsetFetch` request. The response has each partition's committed offset, or -1 if
/// there is none.
pub(crate) fn offset_fetch(
    group: &str,
    partitions: &[TopicPartition],
) -> Request<PartitionResults<Offset>> {
    let head = ByteWriter::default().string(group);
    let body = write_partitions(head, &without_fields(partitions), |writer, ()| writer);
    build_request(OFFSET_FETCH, body, |reader| {
        read_partitions(reader, |reader| {
            let offset = reader.i64()?;
            let _metadata = reader.string()?;
            Ok(PartitionResult { code: reader.i16()?, value: offset })
        })
    })
}
