//! `Heartbeat`: a member stays in its group, and learns whether it is to join again.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{GroupId, HeartbeatRequest, HeartbeatResponse};

use super::code;
use crate::broker::Broker;
use crate::server::call::{CoordinatorRequest, RequestContext};

pub(crate) fn answer(
    broker: &mut Broker,
    request: &HeartbeatRequest,
    _: &RequestContext,
) -> HeartbeatResponse {
    HeartbeatResponse::default().with_error_code(code(&broker.groups.heartbeat(
        request,
        &broker.topics,
        broker.now,
    )))
}

impl CoordinatorRequest for HeartbeatRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn refuse(&self, error: ResponseError) -> HeartbeatResponse {
        HeartbeatResponse::default().with_error_code(error.code())
    }
}
