//! `ConsumerGroupHeartbeat` (KIP-848): a member of a group whose partitions the broker assigns
//! joins, stays or leaves.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, GroupId,
};

use super::text;
use crate::api::call::{CoordinatorRequest, RequestContext};
use crate::broker::coordination::Coordination;
use crate::groups::assignor::Assignor;
use crate::protocol::batch::Refusal;

/// The first version in which members choose their ids themselves.
const FIRST_WITH_OWN_IDS: i16 = 1;

pub(crate) fn handle(
    coordination: &mut Coordination<'_>,
    request: &Arc<ConsumerGroupHeartbeatRequest>,
    context: &RequestContext,
) -> Result<ConsumerGroupHeartbeatResponse, ResponseError> {
    let group = coordination.group(&request.group_id)?;
    let checked = check(request, context.version).and_then(|()| {
        let access = context.access(group.image);
        let mut names = request.subscribed_topic_names.iter().flatten();
        names.try_for_each(|name| access.topic_name(name)).map_err(|error| (error, ""))
    });
    let response = checked.and_then(|()| {
        let mut request = ConsumerGroupHeartbeatRequest::clone(request);
        if request.member_id.is_empty() {
            request.member_id = group.groups.new_id(&context.client_id);
        }
        group.groups.consumer_heartbeat(&request, context.client_info(), group.image, group.now)
    });
    Ok(response.unwrap_or_else(|(error, reason)| {
        request.refuse(error).with_error_message(Some(text(reason)))
    }))
}

impl CoordinatorRequest for ConsumerGroupHeartbeatRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn refuse(&self, error: ResponseError) -> ConsumerGroupHeartbeatResponse {
        ConsumerGroupHeartbeatResponse::default().with_error_code(error.code())
    }
}

/// Checks that the request has all required fields.
fn check(request: &ConsumerGroupHeartbeatRequest, version: i16) -> Result<(), Refusal> {
    let joins = request.member_epoch == 0;
    let invalid = |reason| Err((ResponseError::InvalidRequest, reason));
    if request.group_id.is_empty() {
        return invalid("GroupId is empty");
    }
    if request.member_id.is_empty() && (version >= FIRST_WITH_OWN_IDS || !joins) {
        return invalid("MemberId is empty");
    }
    if request.instance_id.as_ref().is_some_and(|instance| instance.is_empty()) {
        return invalid("InstanceId is empty");
    }
    if request.member_epoch < -2 || request.member_epoch == -2 && request.instance_id.is_none() {
        return invalid("only a static member has the epoch -2, and none a lower one");
    }
    if joins && request.rebalance_timeout_ms < 0 {
        return invalid("who joins must say RebalanceTimeoutMs");
    }
    if joins && request.topic_partitions.as_ref().is_none_or(|owned| !owned.is_empty()) {
        return invalid("who joins must own no TopicPartitions, and say so");
    }
    if joins && request.subscribed_topic_names.is_none() && request.subscribed_topic_regex.is_none()
    {
        return invalid("who joins must say SubscribedTopicNames or SubscribedTopicRegex");
    }
    match &request.server_assignor {
        Some(name) if Assignor::of(name).is_none() => {
            Err((ResponseError::UnsupportedAssignor, "ServerAssignor can be uniform or range"))
        }
        _ => Ok(()),
    }
}
