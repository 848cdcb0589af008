//! `SyncGroup`: the response comes when the leader has assigned the partitions.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{GroupId, SyncGroupRequest, SyncGroupResponse};

use crate::api::call::{CoordinatorRequest, RequestContext};
use crate::broker::coordination::Coordination;
use crate::groups::Pending;

pub(crate) fn handle(
    coordination: &mut Coordination<'_>,
    request: &Arc<SyncGroupRequest>,
    _: &RequestContext,
) -> Result<Pending<SyncGroupResponse>, ResponseError> {
    let group = coordination.group(&request.group_id)?;
    group.groups.sync(request, group.image, group.now)
}

impl CoordinatorRequest for SyncGroupRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn refuse(&self, error: ResponseError) -> SyncGroupResponse {
        SyncGroupResponse::default().with_error_code(error.code())
    }
}
