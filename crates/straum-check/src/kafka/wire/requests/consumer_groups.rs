//! Requests for the consumer rebalance protocol (KIP-848). All use flexible versions, so the header
//! and body end with tagged fields.

use super::{
    PartitionResults, Request, TopicPartition, build_request, read_committed_offset,
    read_compact_partitions, write_compact_partitions,
};
use crate::history::Offset;
use crate::kafka::wire::codec::{ByteReader, ByteWriter, DecodeError};
use crate::kafka::wire::errors::ErrorCode;

/// The `(API key, version)` pairs that the consumer protocol requires.
pub(crate) const REQUIRED_APIS: [(i16, i16); 3] = [HEARTBEAT, OFFSET_COMMIT, OFFSET_FETCH];

const HEARTBEAT: (i16, i16) = (68, 1);
const OFFSET_COMMIT: (i16, i16) = (8, 9);
const OFFSET_FETCH: (i16, i16) = (9, 9);

/// The compact encoding of a null string, array or byte sequence.
pub(super) const NULL: i8 = 0;

/// The member epoch sent to leave a group.
const LEAVE_EPOCH: i32 = -1;

/// A topic's UUID.
pub(crate) type TopicId = [u8; 16];

/// Partitions grouped by topic ID.
pub(crate) type Assignment = Vec<(TopicId, Vec<i32>)>;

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
    pub(crate) rebalance_timeout_ms: i32,
    /// The subscribed topic.
    pub(crate) topic: &'a str,
    /// The partitions that the member owns.
    pub(crate) owned: &'a Assignment,
}

/// The response to `ConsumerGroupHeartbeat` or `ShareGroupHeartbeat`.
#[derive(Debug)]
pub(crate) struct HeartbeatResponse {
    pub(crate) code: ErrorCode,
    pub(crate) epoch: i32,
    /// The member's new assignment, or `None` if it is unchanged.
    pub(crate) assignment: Option<Assignment>,
}

/// Builds a `ConsumerGroupHeartbeat` request. Epoch 0 joins the group.
pub(crate) fn heartbeat(
    member: MemberIdentity<'_>,
    fields: Option<HeartbeatFields<'_>>,
) -> Request<HeartbeatResponse> {
    let body = write_member_fields(member).i8(NULL).i8(NULL); // instance ID, rack ID
    let body = match fields {
        None => body.i32(-1).i8(NULL).i8(NULL).i8(NULL).i8(NULL),
        Some(HeartbeatFields { rebalance_timeout_ms, topic, owned }) => {
            let body = body.i32(rebalance_timeout_ms);
            let body = body.compact_array([topic], |w, topic| w.compact_bytes(topic.as_bytes()));
            let body = body.i8(NULL).i8(NULL); // subscription regex, server assignor
            body.compact_array(owned, |writer, (topic, partitions)| {
                writer
                    .raw(topic)
                    .compact_array(partitions, |w, partition| w.i32(*partition))
                    .empty_tags()
            })
        }
    };
    build_request(HEARTBEAT, body.empty_tags(), read_heartbeat_response)
}

/// Builds a `ConsumerGroupHeartbeat` request that leaves the group.
pub(crate) fn leave(group: &str, member: &str) -> Request<ErrorCode> {
    let Request { api_key, version, body, .. } =
        heartbeat(MemberIdentity { group, member, epoch: LEAVE_EPOCH }, None);
    Request { api_key, version, body, decode: |reader| Ok(read_heartbeat_response(reader)?.code) }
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
    reader.i32()?;
    let code = reader.i16()?;
    reader.compact_bytes()?; // error message
    reader.compact_bytes()?; // member ID
    let epoch = reader.i32()?;
    reader.i32()?;
    let assignment = if reader.i8()? < 0 { None } else { Some(read_assignment(reader)?) };
    reader.skip_tags()?;
    Ok(HeartbeatResponse { code, epoch, assignment })
}

fn read_assignment(reader: &mut ByteReader<'_>) -> Result<Assignment, DecodeError> {
    let assignment = reader.compact_array(|reader| {
        let topic = reader.fixed_bytes()?;
        let partitions = reader.compact_array(ByteReader::i32)?;
        reader.skip_tags()?;
        Ok((topic, partitions))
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
    let head = head.compact_bytes(member.as_bytes()).i8(NULL); // instance ID
    let body = write_compact_partitions(head, next_offsets, |writer, offset| {
        writer.i64(*offset).i32(-1).compact_bytes(b"").empty_tags()
    });
    build_request(OFFSET_COMMIT, body.empty_tags(), |reader| {
        reader.skip_tags()?;
        reader.i32()?;
        let codes = read_compact_partitions(reader, |reader| Ok((reader.i16()?, ())))?;
        reader.skip_tags()?;
        Ok(codes)
    })
}

/// Builds an `OffsetFetch` request. The response has each partition's committed offset, or -1 if
/// there is none. With `require_stable`, the broker rejects it while a transactional offset commit
/// is pending.
pub(crate) fn offset_fetch(
    identity: MemberIdentity<'_>,
    topic_partitions: &[TopicPartition],
    require_stable: bool,
) -> Request<PartitionResults<Offset>> {
    let entries: Vec<_> =
        topic_partitions.iter().map(|partition| (partition.clone(), ())).collect();
    let body = ByteWriter::default().empty_tags().compact_array([identity], |writer, identity| {
        let MemberIdentity { group, member, epoch } = identity;
        let writer =
            writer.compact_bytes(group.as_bytes()).compact_bytes(member.as_bytes()).i32(epoch);
        write_compact_partitions(writer, &entries, |writer, ()| writer).empty_tags()
    });
    build_request(OFFSET_FETCH, body.i8(require_stable.into()).empty_tags(), |reader| {
        reader.skip_tags()?;
        reader.i32()?;
        let groups = reader.compact_array(read_group_offsets)?;
        reader.skip_tags()?;
        Ok(groups.into_iter().flatten().collect())
    })
}

fn read_group_offsets(
    reader: &mut ByteReader<'_>,
) -> Result<PartitionResults<Offset>, DecodeError> {
    reader.compact_bytes()?;
    let committed = read_compact_partitions(reader, read_committed_offset)?;
    let code = reader.i16()?;
    reader.skip_tags()?;
    Ok(match code {
        0 => committed,
        // A response with a group-level error may list no partitions.
        _ => vec![(TopicPartition::default(), (code, -1))],
    })
}
