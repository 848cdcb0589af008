//! `ConsumerGroupHeartbeat`: joins a group, keeps the membership alive, or leaves the group, in the
//! consumer protocol (KIP-848).

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, GroupId,
};
use kafka_protocol::protocol::StrBytes;
use straum_protocol::batch::StaticApiError;
use straum_protocol::consumer_protocol::MAX_TOPIC_NAMES;

use crate::api::call::{ApiCall, CloseConnection, RequestContext};
use crate::api::coordinator::{CoordinatorRequest, Reply, ReplyResult};
use crate::api::wire::to_wire_message;
use crate::broker::coordination::CoordinatorContext;
use crate::groups::assignor::Assignor;
use crate::metadata::patterns::compile_nfa;

/// The first version in which members generate their own member ids.
const FIRST_VERSION_WITH_CLIENT_MEMBER_IDS: i16 = 1;

/// The member epochs with which a member joins, and with which a static member leaves temporarily.
/// Any other member leaves with the epoch between the two.
const JOIN_EPOCH: i32 = 0;
const STATIC_LEAVE_EPOCH: i32 = -2;

/// A pattern is cheap to compile up to these sizes of its text and its automaton, in bytes.
const SMALL_PATTERN_BYTES: usize = 128;
const SMALL_NFA_BYTES: usize = 16 * 1024;

pub(crate) async fn handle(
    call: ApiCall,
    request: ConsumerGroupHeartbeatRequest,
) -> Result<ConsumerGroupHeartbeatResponse, CloseConnection> {
    let mut validity = validate_request(&request, call.context.version);
    if let Some(pattern) = &request.subscribed_topic_regex
        && validity.is_ok()
        && request.member_epoch >= JOIN_EPOCH // A member can leave with any pattern.
        && (pattern.len() > SMALL_PATTERN_BYTES || compile_nfa(pattern, SMALL_NFA_BYTES).is_err())
    {
        // Compiling is expensive, so the client is authorized first.
        if let Err(error) = authorize_group(&call, &request.group_id).await? {
            return Ok(request.error_response(error));
        }
        let pattern = pattern.clone();
        let compiled =
            call.run_in_slot(move || compile_nfa(&pattern, usize::MAX).map(drop)).await?;
        validity =
            compiled.map_err(|error| (ResponseError::InvalidRegularExpression, error.message()));
    }
    call.in_coordinator(request, move |coordinator, request, context| {
        heartbeat(coordinator, request, context, validity)
    })
    .await
}

async fn authorize_group(
    call: &ApiCall,
    id: &GroupId,
) -> Result<Result<(), ResponseError>, CloseConnection> {
    let image = call.image_where(|authorizer| authorizer.authorize_group(id).is_ok()).await?;
    Ok(call.context.authorizer(&image).authorize_group(id))
}

fn heartbeat(
    coordinator: &mut CoordinatorContext<'_>,
    request: &ConsumerGroupHeartbeatRequest,
    context: &RequestContext,
    validity: Result<(), StaticApiError>,
) -> ReplyResult<ConsumerGroupHeartbeatRequest> {
    let group = coordinator.group(&request.group_id)?;
    let checked = validity.and_then(|()| {
        let authorizer = context.authorizer(group.image);
        // The group rejects a longer list.
        let mut names = request.subscribed_topic_names.iter().flatten().take(MAX_TOPIC_NAMES);
        names.try_for_each(|name| authorizer.authorize_topic(name)).map_err(|error| (error, ""))
    });
    let response = checked.and_then(|()| {
        group.groups.consumer_heartbeat(request, context.client_info(), group.image, group.now)
    });
    Ok(Reply::Ready(response.unwrap_or_else(|(error, reason)| {
        request
            .error_response(error)
            .with_error_message(Some(error_message(request, error, reason)))
    })))
}

/// Adds the name that an error is about to its reason, in Kafka's wording.
fn error_message(
    request: &ConsumerGroupHeartbeatRequest,
    error: ResponseError,
    reason: &str,
) -> StrBytes {
    let group = &*request.group_id;
    let assignor = request.server_assignor.as_deref().unwrap_or_default();
    to_wire_message(&match error {
        ResponseError::GroupIdNotFound if reason.is_empty() => {
            format!("Group {group} is not a consumer group.")
        }
        ResponseError::GroupIdNotFound => {
            format!("Cannot upgrade classic group {group} to consumer group because {reason}")
        }
        ResponseError::UnsupportedAssignor => {
            format!("ServerAssignor {assignor} is not supported. {reason}")
        }
        _ => reason.to_owned(),
    })
}

impl CoordinatorRequest for ConsumerGroupHeartbeatRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn error_response(&self, error: ResponseError) -> ConsumerGroupHeartbeatResponse {
        ConsumerGroupHeartbeatResponse::default().with_error_code(error.code())
    }
}

/// Checks that the request's required fields are present and valid.
fn validate_request(
    request: &ConsumerGroupHeartbeatRequest,
    version: i16,
) -> Result<(), StaticApiError> {
    let is_joining = request.member_epoch == JOIN_EPOCH;
    let invalid = |reason| Err((ResponseError::InvalidRequest, reason));
    if request.group_id.trim().is_empty() {
        return invalid("GroupId can't be empty.");
    }
    if request.member_id.trim().is_empty()
        && (version >= FIRST_VERSION_WITH_CLIENT_MEMBER_IDS || !is_joining)
    {
        return invalid("MemberId must not be empty");
    }
    if request.instance_id.as_ref().is_some_and(|instance| instance.trim().is_empty()) {
        return invalid("InstanceId must not be empty");
    }
    if request.rack_id.as_ref().is_some_and(|rack| rack.trim().is_empty()) {
        return invalid("RackId must not be empty");
    }
    if request.member_epoch < STATIC_LEAVE_EPOCH
        || request.member_epoch == STATIC_LEAVE_EPOCH && request.instance_id.is_none()
    {
        return invalid("MemberEpoch must be at least -1, or -2 for a static member");
    }
    if is_joining && request.rebalance_timeout_ms < 0 {
        return invalid("RebalanceTimeoutMs must be provided in the first request");
    }
    if is_joining && request.topic_partitions.as_ref().is_none_or(|owned| !owned.is_empty()) {
        return invalid("TopicPartitions must be an empty list when joining");
    }
    if is_joining
        && request.subscribed_topic_names.is_none()
        && request.subscribed_topic_regex.is_none()
    {
        return invalid(
            "SubscribedTopicNames or SubscribedTopicRegex must be set in the first request",
        );
    }
    match &request.server_assignor {
        Some(name) if Assignor::from_name(name).is_none() => {
            Err((ResponseError::UnsupportedAssignor, "Supported assignors: uniform, range."))
        }
        _ => Ok(()),
    }
}
