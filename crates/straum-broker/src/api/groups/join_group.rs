//! `JoinGroup`: adds a member to a classic group. The response waits until all members have joined,
//! which can take minutes.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{GroupId, JoinGroupRequest, JoinGroupResponse};

use crate::api::call::RequestContext;
use crate::api::coordinator::{CoordinatorRequest, Reply, ReplyResult};
use crate::api::groups::validate_group_id;
use crate::broker::coordination::CoordinatorContext;
use crate::groups::copy_str;

/// The first version in which the protocol name is nullable (KIP-559).
const FIRST_VERSION_WITH_NULL_PROTOCOL: i16 = 7;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<JoinGroupRequest>,
    context: &RequestContext,
) -> ReplyResult<JoinGroupRequest> {
    validate_group_id(&request.group_id)?;
    let allowed_ms =
        coordinator.broker().image().group_settings(&request.group_id).classic_session_timeouts_ms;
    if !u64::try_from(request.session_timeout_ms).is_ok_and(|ms| allowed_ms.contains(&ms)) {
        return Err(ResponseError::InvalidSessionTimeout);
    }
    let group = coordinator.group(&request.group_id)?;
    let client = context.client_info();
    let joined = group.groups.join(request, context.version, client, group.image, group.now)?;
    Ok(Reply::AfterRebalance(joined))
}

impl CoordinatorRequest for JoinGroupRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn error_response(&self, error: ResponseError) -> JoinGroupResponse {
        let response = JoinGroupResponse::default().with_error_code(error.code());
        response.with_member_id(copy_str(&self.member_id))
    }

    fn for_version(mut response: JoinGroupResponse, version: i16) -> JoinGroupResponse {
        if response.error_code != 0 && version >= FIRST_VERSION_WITH_NULL_PROTOCOL {
            response.protocol_name = None;
        }
        response
    }
}
