//! Bugs in `OffsetCommit`, and in `Heartbeat`, which tells a member that it has been fenced.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{
    HeartbeatRequest, HeartbeatResponse, LeaveGroupRequest, OffsetCommitRequest,
    OffsetCommitResponse,
};

use super::bugs::Bug;
use super::connection::{ForwardFn, NoResponseReason};
use super::state::{BugInjector, InjectorState};

pub(crate) fn handle_offset_commit(
    bug: Bug,
    injector: &BugInjector,
    mut request: OffsetCommitRequest,
    forward: &mut ForwardFn<OffsetCommitRequest>,
) -> Result<OffsetCommitResponse, NoResponseReason> {
    if bug == Bug::LoseOffsetCommit {
        rewind_to_first_commit(&mut injector.state(), &mut request);
        return Ok(forward(&request)?);
    }
    let mut response = forward(&request)?;
    for partition in response.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
        hide_fencing_error(&mut partition.error_code);
    }
    Ok(response)
}

/// Replaces each offset with the first one ever committed. The broker still decides whether the
/// member may commit.
fn rewind_to_first_commit(state: &mut InjectorState, request: &mut OffsetCommitRequest) {
    for topic in &mut request.topics {
        for partition in &mut topic.partitions {
            let key = (topic.name.clone(), partition.partition_index);
            let first = state.first_committed.entry((request.group_id.clone(), key));
            partition.committed_offset = *first.or_insert(partition.committed_offset);
        }
    }
}

/// Returns a `LeaveGroup` request if the sender is the second member to heartbeat in its
/// generation. The group then rebalances without that member.
pub(crate) fn second_member_leave_request(
    injector: &BugInjector,
    request: &HeartbeatRequest,
) -> Option<LeaveGroupRequest> {
    let generation = (request.group_id.clone(), request.generation_id);
    let mut state = injector.state();
    let members = state.members.entry(generation).or_default();
    if members.len() == 2 || members.contains(&request.member_id) {
        return None;
    }
    members.push(request.member_id.clone());
    let leave = LeaveGroupRequest::default().with_group_id(request.group_id.clone());
    (members.len() == 2).then(|| leave.with_member_id(request.member_id.clone()))
}

pub(crate) fn handle_heartbeat(
    request: &HeartbeatRequest,
    forward: &mut ForwardFn<HeartbeatRequest>,
) -> Result<HeartbeatResponse, NoResponseReason> {
    let mut response = forward(request)?;
    hide_fencing_error(&mut response.error_code);
    Ok(response)
}

/// Clears the errors that would tell a member that it has been evicted.
fn hide_fencing_error(error_code: &mut i16) {
    let fencing_errors = [ResponseError::IllegalGeneration, ResponseError::UnknownMemberId];
    if fencing_errors.iter().any(|error| error.code() == *error_code) {
        *error_code = 0;
    }
}
