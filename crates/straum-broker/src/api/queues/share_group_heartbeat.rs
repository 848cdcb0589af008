//! `ShareGroupHeartbeat`: joins a share group, keeps the membership alive, or leaves the group
//! (KIP-932).

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{GroupId, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};
use straum_protocol::consumer_protocol::MAX_TOPIC_NAMES;

use crate::api::call::RequestContext;
use crate::api::coordinator::{CoordinatorRequest, Reply, ReplyResult};
use crate::api::errors::ApiError;
use crate::api::wire::to_wire_message;
use crate::broker::coordination::{CoordinatorContext, GroupContext};

/// The member epochs with which a member joins and leaves.
const JOIN_EPOCH: i32 = 0;
const LEAVE_EPOCH: i32 = -1;

/// The maximum length of a member id, in bytes: that of a UUID with hyphens.
const MAX_MEMBER_ID_BYTES: usize = 36;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<ShareGroupHeartbeatRequest>,
    context: &RequestContext,
) -> ReplyResult<ShareGroupHeartbeatRequest> {
    let response = heartbeat(&mut coordinator.group(&request.group_id)?, request, context);
    Ok(Reply::Ready(response.unwrap_or_else(|ApiError { error, reason }| {
        request.error_response(error).with_error_message(Some(to_wire_message(&reason)))
    })))
}

fn heartbeat(
    group: &mut GroupContext<'_>,
    request: &ShareGroupHeartbeatRequest,
    context: &RequestContext,
) -> Result<ShareGroupHeartbeatResponse, ApiError> {
    validate_request(request)
        .map_err(|reason| ApiError::new(ResponseError::InvalidRequest, reason))?;
    let authorizer = context.authorizer(group.image);
    // The group rejects a longer list.
    let mut names = request.subscribed_topic_names.iter().flatten().take(MAX_TOPIC_NAMES);
    names.try_for_each(|name| authorizer.authorize_topic(name))?;
    let id = &request.group_id;
    let is_created = request.member_epoch == JOIN_EPOCH && !group.exists(id);
    if !is_created && !group.is_share_group(id) {
        return Err(not_a_share_group(group, id));
    }
    let response =
        group.groups.share_heartbeat(request, context.client_info(), group.image, group.now);
    response.map_err(|(error, reason)| ApiError::new(error, reason))
}

/// Returns Kafka's error for a group that has another type or does not exist.
pub(crate) fn not_a_share_group(group: &GroupContext<'_>, id: &GroupId) -> ApiError {
    let reason = if group.exists(id) { "is not a share group" } else { "not found" };
    ApiError::new(ResponseError::GroupIdNotFound, format!("Group {} {reason}.", **id))
}

/// Checks that the request's required fields are present and valid.
fn validate_request(request: &ShareGroupHeartbeatRequest) -> Result<(), &'static str> {
    let has_topics = request.subscribed_topic_names.as_ref().is_some_and(|names| !names.is_empty());
    if request.member_id.trim().is_empty() || request.member_id.len() > MAX_MEMBER_ID_BYTES {
        Err("MemberId must have 1 to 36 characters.")
    } else if request.group_id.trim().is_empty() {
        Err("GroupId can't be empty.")
    } else if request.rack_id.as_ref().is_some_and(|rack| rack.trim().is_empty()) {
        Err("RackId can't be empty.")
    } else if request.member_epoch < LEAVE_EPOCH {
        Err("MemberEpoch is invalid.")
    } else if request.member_epoch == JOIN_EPOCH && !has_topics {
        Err("SubscribedTopicNames must be set in first request.")
    } else {
        Ok(())
    }
}

impl CoordinatorRequest for ShareGroupHeartbeatRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn error_response(&self, error: ResponseError) -> ShareGroupHeartbeatResponse {
        ShareGroupHeartbeatResponse::default().with_error_code(error.code())
    }
}
