//! `SyncGroup`: the response comes when the leader has assigned the partitions.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{GroupId, SyncGroupRequest, SyncGroupResponse};

use crate::broker::Broker;
use crate::groups::{Pending, at_once};
use crate::server::call::{CoordinatorRequest, RequestContext};

pub(crate) fn answer(
    broker: &mut Broker,
    request: &SyncGroupRequest,
    _: &RequestContext,
) -> Pending<SyncGroupResponse> {
    let synced = broker.groups.sync(request, &broker.topics, broker.now);
    synced.unwrap_or_else(|error| at_once(request.refuse(error)))
}

impl CoordinatorRequest for SyncGroupRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn refuse(&self, error: ResponseError) -> SyncGroupResponse {
        SyncGroupResponse::default().with_error_code(error.code())
    }
}
