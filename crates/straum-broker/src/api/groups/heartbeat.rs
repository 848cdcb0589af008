//! `Heartbeat`: keeps a member's session alive, and tells it when to rejoin.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{GroupId, HeartbeatRequest, HeartbeatResponse};

use crate::api::call::RequestContext;
use crate::api::coordinator::{CoordinatorRequest, Reply, ReplyResult};
use crate::api::groups::validate_group_id;
use crate::broker::coordination::CoordinatorContext;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<HeartbeatRequest>,
    _: &RequestContext,
) -> ReplyResult<HeartbeatRequest> {
    validate_group_id(&request.group_id)?;
    let group = coordinator.group(&request.group_id)?;
    group.groups.heartbeat(request, group.image, group.now)?;
    Ok(Reply::Ready(HeartbeatResponse::default()))
}

impl CoordinatorRequest for HeartbeatRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn error_response(&self, error: ResponseError) -> HeartbeatResponse {
        HeartbeatResponse::default().with_error_code(error.code())
    }
}
