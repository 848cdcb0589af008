//! Bugs in partition assignment: in `SyncGroup`, where the group leader assigns, and in
//! `ConsumerGroupHeartbeat`, where the broker does.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, ConsumerProtocolAssignment,
    SyncGroupRequest, SyncGroupResponse,
};
use kafka_protocol::protocol::{Decodable, Encodable};

use super::connection::{ForwardFn, NoResponseReason};
use super::state::BugInjector;

/// Also assigns the partitions of the first member that has any to the next member.
pub(crate) fn assign_twice(
    mut request: SyncGroupRequest,
    forward: &mut ForwardFn<SyncGroupRequest>,
) -> Result<SyncGroupResponse, NoResponseReason> {
    let mut owned = Vec::new();
    for member in &mut request.assignments {
        let (version, mut assignment) = decode_assignment(member.assignment.clone())?;
        if owned.is_empty() {
            owned = assignment.assigned_partitions;
            continue;
        }
        for shared in owned {
            let topics = &mut assignment.assigned_partitions;
            match topics.iter_mut().find(|topic| topic.topic == shared.topic) {
                Some(topic) => topic.partitions.extend(shared.partitions),
                None => topics.push(shared),
            }
        }
        member.assignment = encode_assignment(version, &assignment)?;
        break;
    }
    Ok(forward(&request)?)
}

/// Also assigns every member the partitions of the group's first member, which has not revoked
/// them.
pub(crate) fn assign_before_revoke(
    injector: &BugInjector,
    request: &ConsumerGroupHeartbeatRequest,
    forward: &mut ForwardFn<ConsumerGroupHeartbeatRequest>,
) -> Result<ConsumerGroupHeartbeatResponse, NoResponseReason> {
    let mut response = forward(request)?;
    let Some(assignment) = &mut response.assignment else { return Ok(response) };
    let mut state = injector.state();
    let first = state.first_assigned.entry(request.group_id.clone());
    let (first_member, first_partitions) =
        first.or_insert_with(|| (request.member_id.clone(), assignment.topic_partitions.clone()));
    if *first_member == request.member_id {
        first_partitions.clone_from(&assignment.topic_partitions);
        return Ok(response);
    }
    for shared in first_partitions.iter() {
        let topics = &mut assignment.topic_partitions;
        match topics.iter_mut().find(|topic| topic.topic_id == shared.topic_id) {
            Some(topic) => {
                topic.partitions.extend(&shared.partitions);
                topic.partitions.sort_unstable();
                topic.partitions.dedup();
            }
            None => topics.push(shared.clone()),
        }
    }
    Ok(response)
}

/// Decodes a version-prefixed assignment.
fn decode_assignment(mut bytes: Bytes) -> io::Result<(i16, ConsumerProtocolAssignment)> {
    if bytes.len() < 2 {
        return Ok((0, ConsumerProtocolAssignment::default()));
    }
    let version = bytes.get_i16();
    let assignment = ConsumerProtocolAssignment::decode(&mut bytes, version);
    Ok((version, assignment.map_err(io::Error::other)?))
}

pub(crate) fn encode_assignment(
    version: i16,
    assignment: &ConsumerProtocolAssignment,
) -> io::Result<Bytes> {
    let mut bytes = BytesMut::new();
    bytes.put_i16(version);
    assignment.encode(&mut bytes, version).map_err(io::Error::other)?;
    Ok(bytes.freeze())
}
