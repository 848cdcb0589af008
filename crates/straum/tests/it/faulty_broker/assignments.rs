//! Bugs in `SyncGroup`, where the leader of a group says who gets which partitions, and in `ConsumerGroupHeartbeat`, where the
//! broker does.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, ConsumerProtocolAssignment,
    SyncGroupRequest, SyncGroupResponse,
};
use kafka_protocol::protocol::{Decodable, Encodable};

use super::connection::{Ask, NoResponse};
use super::memory::Planted;

/// The first member that has partitions shares them with the next one.
pub(crate) fn own_twice(
    mut request: SyncGroupRequest,
    ask: &mut Ask<SyncGroupRequest>,
) -> Result<SyncGroupResponse, NoResponse> {
    let mut owned = Vec::new();
    for member in &mut request.assignments {
        let (version, mut assignment) = decode(member.assignment.clone())?;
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
        member.assignment = encode(version, &assignment)?;
        break;
    }
    Ok(ask(&request)?)
}

/// Each member also gets the partitions of the first one in its group, which has not given them up.
pub(crate) fn give_early(
    planted: &Planted,
    request: &ConsumerGroupHeartbeatRequest,
    ask: &mut Ask<ConsumerGroupHeartbeatRequest>,
) -> Result<ConsumerGroupHeartbeatResponse, NoResponse> {
    let mut response = ask(request)?;
    let Some(assignment) = &mut response.assignment else { return Ok(response) };
    let mut memory = planted.memory();
    let first = memory.first_assigned.entry(request.group_id.clone());
    let (first, theirs) =
        first.or_insert_with(|| (request.member_id.clone(), assignment.topic_partitions.clone()));
    if *first == request.member_id {
        theirs.clone_from(&assignment.topic_partitions);
        return Ok(response);
    }
    for shared in theirs.iter() {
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

/// Decodes an assignment, which follows its version.
fn decode(mut bytes: Bytes) -> io::Result<(i16, ConsumerProtocolAssignment)> {
    if bytes.len() < 2 {
        return Ok((0, ConsumerProtocolAssignment::default()));
    }
    let version = bytes.get_i16();
    let assignment = ConsumerProtocolAssignment::decode(&mut bytes, version);
    Ok((version, assignment.map_err(io::Error::other)?))
}

pub(crate) fn encode(version: i16, assignment: &ConsumerProtocolAssignment) -> io::Result<Bytes> {
    let mut bytes = BytesMut::new();
    bytes.put_i16(version);
    assignment.encode(&mut bytes, version).map_err(io::Error::other)?;
    Ok(bytes.freeze())
}
