//! `ConsumerGroupDescribe`: describes groups that use the consumer protocol (KIP-848).

use std::collections::BTreeSet;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_group_describe_response::DescribedGroup;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, GroupId,
};

use super::{distinct, to_wire_string};
use crate::api::call::{ApiCall, CoordinatorRequest, GroupReadError, RequestContext};
use crate::auth::authorizer::Authorizer;
use crate::broker::coordination::CoordinatorContext;
use crate::groups::AnyGroup;
use crate::metadata::acls::Resource;

pub(crate) async fn handle(
    call: ApiCall,
    request: Arc<ConsumerGroupDescribeRequest>,
) -> Result<ConsumerGroupDescribeResponse, GroupReadError> {
    let ids = distinct(request.group_ids.iter().cloned());
    let describe = move |coordinator: &mut CoordinatorContext<'_>,
                         context: &RequestContext,
                         id: &GroupId|
          -> Result<_, ResponseError> {
        context.authorizer(coordinator.broker().image()).authorize_group(id)?;
        let group = coordinator.group(id)?;
        let authorizer = context.authorizer(group.image);
        let described = match group.groups.get(id) {
            Some(AnyGroup::Consumer(consumer_group)) => {
                authorize_topics(consumer_group.describe(group.image), &authorizer)
            }
            // Clients then fall back to `DescribeGroups`.
            _ => DescribedGroup::default()
                .with_error_code(ResponseError::GroupIdNotFound.code())
                .with_error_message(Some(to_wire_string(
                    "the group does not exist or is not a consumer group",
                ))),
        };
        if !request.include_authorized_operations || described.error_code != 0 {
            return Ok(described);
        }
        Ok(described
            .with_authorized_operations(authorizer.authorized_operations(Resource::Group(id))))
    };
    let groups = call.read_each_in_coordinator(ids, move |coordinator, context, id| {
        let failed = |error: ResponseError| DescribedGroup::default().with_error_code(error.code());
        describe(coordinator, context, id).unwrap_or_else(failed).with_group_id(id.clone())
    });
    Ok(ConsumerGroupDescribeResponse::default().with_groups(groups.await?))
}

/// Returns the description, or an error entry if a member uses a topic that the client is not
/// authorized to describe.
fn authorize_topics(described: DescribedGroup, authorizer: &Authorizer<'_>) -> DescribedGroup {
    let names = described.members.iter().flat_map(|member| {
        let assignments = [&member.assignment, &member.target_assignment];
        let assigned = assignments.into_iter().flat_map(|assignment| &assignment.topic_partitions);
        member.subscribed_topic_names.iter().chain(assigned.map(|topic| &topic.topic_name))
    });
    let names: BTreeSet<_> = names.collect();
    let permission = names.into_iter().try_for_each(|name| authorizer.authorize_topic(name));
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
