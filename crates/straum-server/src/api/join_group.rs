//! `JoinGroup`: the response comes when all members have joined, so perhaps after minutes.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{GroupId, JoinGroupRequest, JoinGroupResponse};

use crate::api::check_group;
use crate::broker::Broker;
use crate::groups::{Pending, at_once};
use crate::server::call::{CoordinatorRequest, RequestContext};

/// The allowed session time-outs, in milliseconds, as in Kafka's defaults (`group.min.session.timeout.ms` and
/// `group.max.session.timeout.ms`).
const SESSION_TIMEOUTS_MS: std::ops::RangeInclusive<i32> = 6_000..=1_800_000;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &JoinGroupRequest,
    context: &RequestContext,
) -> Pending<JoinGroupResponse> {
    let joined = check_group(&request.group_id).and_then(|()| {
        if !SESSION_TIMEOUTS_MS.contains(&request.session_timeout_ms) {
            return Err(ResponseError::InvalidSessionTimeout);
        }
        let Broker { groups, topics, now, .. } = broker;
        groups.join(request, context.version, context.client_info(), topics, *now)
    });
    joined.unwrap_or_else(|error| at_once(request.refuse(error)))
}

impl CoordinatorRequest for JoinGroupRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn refuse(&self, error: ResponseError) -> JoinGroupResponse {
        let response = JoinGroupResponse::default().with_error_code(error.code());
        response.with_member_id(self.member_id.clone())
    }
}
