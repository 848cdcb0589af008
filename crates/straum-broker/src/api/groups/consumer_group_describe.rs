//! `ConsumerGroupDescribe`: describes groups that use the consumer protocol (KIP-848).

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_group_describe_response::{DescribedGroup, Member};
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, GroupId, TopicName,
};

use crate::api::call::RequestContext;
use crate::api::coordinator::{CoordinatorRequest, Reply, ReplyResult};
use crate::api::duplicates::distinct;
use crate::api::errors::ApiError;
use crate::api::groups::validate_group_id;
use crate::api::wire::to_wire_message;
use crate::auth::authorizer::Authorizer;
use crate::broker::coordination::CoordinatorContext;
use crate::groups::AnyGroup;
use crate::groups::consumer::description::GroupSnapshot;
use crate::metadata::acls::Resource;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<ConsumerGroupDescribeRequest>,
    context: &RequestContext,
) -> ReplyResult<ConsumerGroupDescribeRequest> {
    // A description can be far larger than its group, and is dropped if a topic is not authorized.
    let mut described_bytes = 0;
    let mut describe = |id: &GroupId| -> Result<DescribedGroup, ApiError> {
        let snapshot = take_snapshot(coordinator, context, id)?;
        let image = coordinator.broker().image();
        described_bytes += snapshot.description_bytes(image);
        context.check_response_size(described_bytes).map_err(ResponseError::from)?;
        let described = snapshot.describe(image);
        let authorizer = context.authorizer(image);
        let topics = described.members.iter().flat_map(topics_of);
        authorize_topics(topics, &authorizer)?;
        if !request.include_authorized_operations {
            return Ok(described);
        }
        let operations = authorizer.authorized_operations(Resource::Group(id));
        Ok(described.with_authorized_operations(operations))
    };
    let groups = distinct(&request.group_ids).into_iter().map(|id| {
        let described = describe(id).unwrap_or_else(|ApiError { error, reason }| {
            DescribedGroup::default()
                .with_error_code(error.code())
                .with_error_message(Some(to_wire_message(&reason)))
        });
        described.with_group_id(id.clone())
    });
    let groups = context.collect_entries(groups)?;
    Ok(Reply::Ready(ConsumerGroupDescribeResponse::default().with_groups(groups)))
}

/// After `GROUP_ID_NOT_FOUND`, clients fall back to `DescribeGroups`.
fn take_snapshot(
    coordinator: &mut CoordinatorContext<'_>,
    context: &RequestContext,
    id: &GroupId,
) -> Result<GroupSnapshot, ApiError> {
    let authorized = context.authorizer(coordinator.broker().image()).authorize_group(id);
    authorized.and_then(|()| validate_group_id(id))?;
    let reason = match coordinator.group(id)?.groups.get(id) {
        Some(AnyGroup::Consumer(group)) => return Ok(group.snapshot()),
        Some(_) => "is not a consumer group",
        None => "not found",
    };
    Err(ApiError::new(ResponseError::GroupIdNotFound, format!("Group {} {reason}.", **id)))
}

/// Returns the topics that a member subscribes to or is assigned.
fn topics_of(member: &Member) -> impl Iterator<Item = &TopicName> {
    let assignments = [&member.assignment, &member.target_assignment];
    let assigned = assignments.into_iter().flat_map(|assignment| &assignment.topic_partitions);
    member.subscribed_topic_names.iter().chain(assigned.map(|topic| &topic.topic_name))
}

/// Fails unless the client is authorized to describe all the topics that a group uses.
pub(crate) fn authorize_topics<'a>(
    mut topics: impl Iterator<Item = &'a TopicName>,
    authorizer: &Authorizer<'_>,
) -> Result<(), ApiError> {
    let reason = "the group uses topics that the client is not authorized to describe";
    topics
        .try_for_each(|name| authorizer.authorize_topic(name))
        .map_err(|error| ApiError::new(error, reason))
}

impl CoordinatorRequest for ConsumerGroupDescribeRequest {
    const IS_READ_ONLY: bool = true;

    fn group(&self) -> Option<&GroupId> {
        None
    }

    fn error_response(&self, error: ResponseError) -> ConsumerGroupDescribeResponse {
        let group = |group: &GroupId| {
            DescribedGroup::default().with_group_id(group.clone()).with_error_code(error.code())
        };
        let groups = self.group_ids.iter().map(group).collect();
        ConsumerGroupDescribeResponse::default().with_groups(groups)
    }
}
