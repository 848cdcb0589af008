//! `SyncGroup`: returns a member's assignment, once the group leader has sent the assignments.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{GroupId, SyncGroupRequest, SyncGroupResponse};

use crate::api::call::RequestContext;
use crate::api::coordinator::{CoordinatorRequest, Reply, ReplyResult};
use crate::api::groups::validate_group_id;
use crate::broker::coordination::CoordinatorContext;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<SyncGroupRequest>,
    _: &RequestContext,
) -> ReplyResult<SyncGroupRequest> {
    validate_group_id(&request.group_id)?;
    let group = coordinator.group(&request.group_id)?;
    Ok(Reply::AfterRebalance(group.groups.sync(request, group.image, group.now)?))
}

impl CoordinatorRequest for SyncGroupRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn error_response(&self, error: ResponseError) -> SyncGroupResponse {
        SyncGroupResponse::default().with_error_code(error.code())
    }
}
