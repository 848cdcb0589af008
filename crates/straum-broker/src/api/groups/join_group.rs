//! `JoinGroup`: adds a member to a classic group. The response waits until all members have joined,
//! which can take minutes.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{GroupId, JoinGroupRequest, JoinGroupResponse};

use crate::api::call::{CoordinatorRequest, RequestContext};
use crate::api::groups::validate_group_id;
use crate::broker::coordination::CoordinatorContext;
use crate::groups::DelayedResponse;

/// The first version in which the protocol name is nullable (KIP-559).
const FIRST_VERSION_WITH_NULL_PROTOCOL: i16 = 7;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<JoinGroupRequest>,
    context: &RequestContext,
) -> Result<DelayedResponse<JoinGroupResponse>, ResponseError> {
    validate_group_id(&request.group_id)?;
    let allowed_ms =
        coordinator.broker().image().group_settings(&request.group_id).classic_session_timeouts_ms;
    if !u64::try_from(request.session_timeout_ms).is_ok_and(|ms| allowed_ms.contains(&ms)) {
        return Err(ResponseError::InvalidSessionTimeout);
    }
    let group = coordinator.group(&request.group_id)?;
    group.groups.join(request, context.version, context.client_info(), group.image, group.now)
}

impl CoordinatorRequest for JoinGroupRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn error_response(&self, error: ResponseError) -> JoinGroupResponse {
        let response = JoinGroupResponse::default().with_error_code(error.code());
        response.with_member_id(self.member_id.clone())
    }

    fn for_version(mut response: JoinGroupResponse, version: i16) -> JoinGroupResponse {
        if response.error_code != 0 && version >= FIRST_VERSION_WITH_NULL_PROTOCOL {
            response.protocol_name = None;
        }
        response
    }
}
