//! `LeaveGroup`: removes a member from a group. From version 3, a request can remove several; admin
//! tools use this for static members.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::leave_group_response::MemberResponse;
use kafka_protocol::messages::{GroupId, LeaveGroupRequest, LeaveGroupResponse};

use crate::api::call::RequestContext;
use crate::api::coordinator::{CoordinatorRequest, Reply, ReplyResult};
use crate::api::errors::to_error_code;
use crate::api::groups::validate_group_id;
use crate::audit::{self, RateLimit};
use crate::broker::coordination::CoordinatorContext;
use crate::groups::MAX_MEMBERS;
use crate::metadata::acls::Resource;

/// The first version in which several members can leave.
const FIRST_BATCHED_VERSION: i16 = 3;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<LeaveGroupRequest>,
    context: &RequestContext,
) -> ReplyResult<LeaveGroupRequest> {
    let id = &request.group_id;
    validate_group_id(id)?;
    let group = coordinator.group(id)?;
    if context.version < FIRST_BATCHED_VERSION {
        let member = MemberIdentity::default().with_member_id(request.member_id.clone());
        group.groups.leave(id, &[member], group.now).into_iter().collect::<Result<(), _>>()?;
        return Ok(Reply::Ready(LeaveGroupResponse::default()));
    }
    if request.members.len() > MAX_MEMBERS {
        return Err(ResponseError::InvalidRequest);
    }
    let results = group.groups.leave(id, &request.members, group.now);
    audit_removals(request, &results, context);
    let members = request.members.iter().zip(results).map(|(member, result)| {
        MemberResponse::default()
            .with_member_id(member.member_id.clone())
            .with_group_instance_id(member.group_instance_id.clone())
            .with_error_code(to_error_code(&result))
    });
    Ok(Reply::Ready(LeaveGroupResponse::default().with_members(members.collect())))
}

/// Logs the members that were removed by instance id alone. A member that leaves sends its own id.
fn audit_removals(
    request: &LeaveGroupRequest,
    results: &[Result<(), ResponseError>],
    context: &RequestContext,
) {
    let members = request.members.iter().zip(results);
    let removed = members.filter(|(member, result)| member.member_id.is_empty() && result.is_ok());
    let mut ids = removed.filter_map(|(member, _)| member.group_instance_id.as_deref()).peekable();
    if ids.peek().is_some() {
        let details = audit::list(ids.map(|id| format!("instance={id}")));
        let audit = context.audit(Resource::Group(&request.group_id), details);
        audit.with_rate_limit(Some(RateLimit::Generous)).finish(0);
    }
}

impl CoordinatorRequest for LeaveGroupRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn error_response(&self, error: ResponseError) -> LeaveGroupResponse {
        LeaveGroupResponse::default().with_error_code(error.code())
    }
}
