//! `LeaveGroup`: one member leaves, or from version 3 on several, as tools remove static members.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::leave_group_response::MemberResponse;
use kafka_protocol::messages::{GroupId, LeaveGroupRequest, LeaveGroupResponse};

use super::code;
use crate::broker::Broker;
use crate::server::call::{CoordinatorRequest, RequestContext};

/// The first version in which several members can leave.
const FIRST_WITH_SEVERAL: i16 = 3;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &LeaveGroupRequest,
    context: &RequestContext,
) -> LeaveGroupResponse {
    let Broker { groups, topics, now, .. } = broker;
    let group = &request.group_id;
    if context.version < FIRST_WITH_SEVERAL {
        let left = groups.leave(group, &request.member_id, None, topics, *now);
        return LeaveGroupResponse::default().with_error_code(code(&left));
    }
    let members = request.members.iter().map(|member| {
        let instance = member.group_instance_id.as_ref();
        let left = groups.leave(group, &member.member_id, instance, topics, *now);
        MemberResponse::default()
            .with_member_id(member.member_id.clone())
            .with_group_instance_id(member.group_instance_id.clone())
            .with_error_code(code(&left))
    });
    LeaveGroupResponse::default().with_members(members.collect())
}

impl CoordinatorRequest for LeaveGroupRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn refuse(&self, error: ResponseError) -> LeaveGroupResponse {
        LeaveGroupResponse::default().with_error_code(error.code())
    }
}
