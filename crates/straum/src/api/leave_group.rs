//! `LeaveGroup`: removes a member from a group. From version 3, a request can remove several; admin
//! tools use this for static members.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::leave_group_response::MemberResponse;
use kafka_protocol::messages::{GroupId, LeaveGroupRequest, LeaveGroupResponse};

use super::to_error_code;
use crate::api::call::{CoordinatorRequest, RequestContext};
use crate::broker::coordination::CoordinatorContext;

/// The first version in which several members can leave.
const FIRST_BATCHED_VERSION: i16 = 3;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<LeaveGroupRequest>,
    context: &RequestContext,
) -> Result<LeaveGroupResponse, ResponseError> {
    let id = &request.group_id;
    let group = coordinator.group(id)?;
    if context.version < FIRST_BATCHED_VERSION {
        group.groups.leave(id, &request.member_id, None, group.image, group.now)?;
        return Ok(LeaveGroupResponse::default());
    }
    let members = request.members.iter().map(|member| {
        let instance = member.group_instance_id.as_ref();
        let result = group.groups.leave(id, &member.member_id, instance, group.image, group.now);
        MemberResponse::default()
            .with_member_id(member.member_id.clone())
            .with_group_instance_id(member.group_instance_id.clone())
            .with_error_code(to_error_code(&result))
    });
    Ok(LeaveGroupResponse::default().with_members(members.collect()))
}

impl CoordinatorRequest for LeaveGroupRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn error_response(&self, error: ResponseError) -> LeaveGroupResponse {
        LeaveGroupResponse::default().with_error_code(error.code())
    }
}
