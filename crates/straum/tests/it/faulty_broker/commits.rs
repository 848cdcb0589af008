//! Bugs in `OffsetCommit`, and in `Heartbeat`, by which a member learns that it may not commit any more.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{
    HeartbeatRequest, HeartbeatResponse, LeaveGroupRequest, OffsetCommitRequest,
    OffsetCommitResponse,
};

use super::bugs::Bug;
use super::connection::{Ask, NoResponse};
use super::memory::{Memory, Planted};

pub(crate) fn commit(
    bug: Bug,
    planted: &Planted,
    mut request: OffsetCommitRequest,
    ask: &mut Ask<OffsetCommitRequest>,
) -> Result<OffsetCommitResponse, NoResponse> {
    if bug == Bug::ForgetCommit {
        commit_first_again(&mut planted.memory(), &mut request);
        return Ok(ask(&request)?);
    }
    let mut response = ask(&request)?;
    for partition in response.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
        conceal(&mut partition.error_code);
    }
    Ok(response)
}

/// Puts the first offset that was committed in place of later ones. The broker still decides whether this member may
/// commit.
fn commit_first_again(memory: &mut Memory, request: &mut OffsetCommitRequest) {
    for topic in &mut request.topics {
        for partition in &mut topic.partitions {
            let log = (topic.name.clone(), partition.partition_index);
            let first = memory.committed.entry((request.group_id.clone(), log));
            partition.committed_offset = *first.or_insert(partition.committed_offset);
        }
    }
}

/// Makes the second member of a generation that sends a heartbeat leave, so that another one goes on without it.
pub(crate) fn put_out(planted: &Planted, request: &HeartbeatRequest) -> Option<LeaveGroupRequest> {
    let generation = (request.group_id.clone(), request.generation_id);
    let mut memory = planted.memory();
    let members = memory.members.entry(generation).or_default();
    if members.len() == 2 || members.contains(&request.member_id) {
        return None;
    }
    members.push(request.member_id.clone());
    let leave = LeaveGroupRequest::default().with_group_id(request.group_id.clone());
    (members.len() == 2).then(|| leave.with_member_id(request.member_id.clone()))
}

pub(crate) fn beat(
    request: &HeartbeatRequest,
    ask: &mut Ask<HeartbeatRequest>,
) -> Result<HeartbeatResponse, NoResponse> {
    let mut response = ask(request)?;
    conceal(&mut response.error_code);
    Ok(response)
}

/// Hides from a member that it is none any more.
fn conceal(error_code: &mut i16) {
    let out = [ResponseError::IllegalGeneration, ResponseError::UnknownMemberId];
    if out.iter().any(|error| error.code() == *error_code) {
        *error_code = 0;
    }
}
