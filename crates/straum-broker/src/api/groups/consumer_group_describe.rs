//! `ConsumerGroupDescribe`: describes groups that use the consumer protocol (KIP-848).

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_group_describe_response::{DescribedGroup, Member};
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, GroupId, TopicName,
};

use crate::api::call::{ApiCall, CoordinatorRequest, GroupReadError, RequestContext};
use crate::api::duplicates::distinct;
use crate::api::errors::ApiError;
use crate::api::groups::validate_group_id;
use crate::api::slices::Owning;
use crate::api::wire::to_wire_message;
use crate::auth::authorizer::Authorizer;
use crate::broker::coordination::CoordinatorContext;
use crate::groups::AnyGroup;
use crate::groups::consumer::description::GroupSnapshot;
use crate::metadata::acls::Resource;

pub(crate) async fn handle(
    call: ApiCall,
    request: Arc<ConsumerGroupDescribeRequest>,
) -> Result<ConsumerGroupDescribeResponse, GroupReadError> {
    let ids = distinct(request.group_ids.iter().cloned());
    let snapshots = call.read_each_in_coordinator(ids, |coordinator, context, id| {
        let snapshot = take_snapshot(coordinator, context, id);
        let bytes = snapshot
            .as_ref()
            .map_or_else(|failure| failure.reason.len(), |group| group.memory_bytes());
        Owning { value: (id.clone(), snapshot), bytes: 2 * size_of::<DescribedGroup>() + bytes }
    });
    let snapshots = snapshots.await?;

    let image = call.server.broker.image();
    tokio::task::yield_now().await; // A large request moves to its runtime here.
    let mut groups = Vec::with_capacity(snapshots.len());
    for Owning { value: (id, snapshot), .. } in snapshots {
        call.reserve(snapshot.as_ref().map_or(0, |group| group.description_bytes(&image))).await?;
        let authorizer = call.context.authorizer(&image);
        let described = snapshot.and_then(|snapshot| {
            let described = snapshot.describe(&image);
            authorize_topics(described.members.iter().flat_map(topics_of), &authorizer)?;
            Ok(described)
        });
        let described = match described {
            Ok(described) if request.include_authorized_operations => described
                .with_authorized_operations(authorizer.authorized_operations(Resource::Group(&id))),
            Ok(described) => described,
            Err(ApiError { error, reason }) => DescribedGroup::default()
                .with_error_code(error.code())
                .with_error_message(Some(to_wire_message(&reason))),
        };
        groups.push(described.with_group_id(id));
    }
    Ok(ConsumerGroupDescribeResponse::default().with_groups(groups))
}

/// After `GROUP_ID_NOT_FOUND`, clients fall back to `DescribeGroups`.
fn take_snapshot(
    coordinator: &mut CoordinatorContext<'_>,
    context: &RequestContext,
    id: &GroupId,
) -> Result<Box<GroupSnapshot>, ApiError> {
    let authorized = context.authorizer(coordinator.broker().image()).authorize_group(id);
    authorized.and_then(|()| validate_group_id(id))?;
    let reason = match coordinator.group(id)?.groups.get(id) {
        Some(AnyGroup::Consumer(group)) => return Ok(Box::new(group.snapshot())),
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
