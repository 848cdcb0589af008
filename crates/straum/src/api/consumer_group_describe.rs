//! `ConsumerGroupDescribe`: describes groups that use the consumer protocol (KIP-848).

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_group_describe_response::DescribedGroup;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, GroupId,
};
use kafka_protocol::protocol::StrBytes;

use super::{distinct, to_wire_string, validate_group_id};
use crate::api::call::{ApiCall, CoordinatorRequest, GroupReadError, RequestContext};
use crate::api::slices::Owning;
use crate::auth::authorizer::Authorizer;
use crate::broker::coordination::CoordinatorContext;
use crate::groups::AnyGroup;
use crate::metadata::acls::Resource;

pub(crate) async fn handle(
    call: ApiCall,
    request: Arc<ConsumerGroupDescribeRequest>,
) -> Result<ConsumerGroupDescribeResponse, GroupReadError> {
    let ids = distinct(request.group_ids.iter().cloned());
    let snapshot = |coordinator: &mut CoordinatorContext<'_>,
                    context: &RequestContext,
                    id: &GroupId|
     -> Result<_, ResponseError> {
        context.authorizer(coordinator.broker().image()).authorize_group(id)?;
        validate_group_id(id)?;
        match coordinator.group(id)?.groups.get(id) {
            Some(AnyGroup::Consumer(group)) => Ok(Box::new(group.snapshot())),
            _ => Err(ResponseError::GroupIdNotFound), // Clients then fall back to `DescribeGroups`.
        }
    };
    let snapshots = call.read_each_in_coordinator(ids, move |coordinator, context, id| {
        let snapshot = snapshot(coordinator, context, id);
        let bytes = snapshot.as_ref().map_or(0, |snapshot| snapshot.memory_bytes());
        Owning((id.clone(), snapshot), 2 * size_of::<DescribedGroup>() + bytes)
    });
    let (snapshots, image) = (snapshots.await?, call.server.broker.image());
    tokio::task::yield_now().await; // A large request moves to its runtime here.
    let mut groups = Vec::with_capacity(snapshots.len());
    for Owning((id, snapshot), _) in snapshots {
        call.reserve(snapshot.as_ref().map_or(0, |it| it.description_bytes(&image))).await?;
        let authorizer = call.context.authorizer(&image);
        let mut described = match snapshot {
            Ok(snapshot) => authorize_topics(snapshot.describe(&image), &authorizer),
            Err(error) => {
                let reason = || StrBytes::from_string(format!("Group {} not found.", &**id));
                let message = (error == ResponseError::GroupIdNotFound).then(reason);
                DescribedGroup::default().with_error_code(error.code()).with_error_message(message)
            }
        };
        if request.include_authorized_operations && described.error_code == 0 {
            described.authorized_operations =
                authorizer.authorized_operations(Resource::Group(&id));
        }
        groups.push(described.with_group_id(id));
    }
    Ok(ConsumerGroupDescribeResponse::default().with_groups(groups))
}

/// Returns the description, or an error entry if a member uses a topic that the client is not
/// authorized to describe.
fn authorize_topics(described: DescribedGroup, authorizer: &Authorizer<'_>) -> DescribedGroup {
    let mut names = described.members.iter().flat_map(|member| {
        let assignments = [&member.assignment, &member.target_assignment];
        let assigned = assignments.into_iter().flat_map(|assignment| &assignment.topic_partitions);
        member.subscribed_topic_names.iter().chain(assigned.map(|topic| &topic.topic_name))
    });
    let permission = names.try_for_each(|name| authorizer.authorize_topic(name));
    drop(names);
    match permission {
        Ok(()) => described,
        Err(error) => DescribedGroup::default().with_error_code(error.code()).with_error_message(
            Some(to_wire_string(
                "the group uses topics that the client is not authorized to describe",
            )),
        ),
    }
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
