//! `JoinGroup`: adds a member to a classic group. The response waits until all members have joined,
//! which can take minutes.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{GroupId, JoinGroupRequest, JoinGroupResponse};

use crate::api::call::{CoordinatorRequest, RequestContext};
use crate::api::validate_group_id;
use crate::broker::coordination::CoordinatorContext;
use crate::groups::DelayedResponse;

/// The allowed session timeouts, in milliseconds: Kafka's defaults for
/// `group.min.session.timeout.ms` and `group.max.session.timeout.ms`.
const SESSION_TIMEOUTS_MS: std::ops::RangeInclusive<i32> = 6_000..=1_800_000;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<JoinGroupRequest>,
    context: &RequestContext,
) -> Result<DelayedResponse<JoinGroupResponse>, ResponseError> {
    validate_group_id(&request.group_id)?;
    if !SESSION_TIMEOUTS_MS.contains(&request.session_timeout_ms) {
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
}
