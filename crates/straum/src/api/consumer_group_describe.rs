//! `ConsumerGroupDescribe`: groups whose partitions the broker assigns (KIP-848).

use std::collections::BTreeSet;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_group_describe_response::DescribedGroup;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, GroupId,
};

use super::text;
use crate::api::call::{CoordinatorRequest, RequestContext};
use crate::auth::access::Access;
use crate::broker::coordination::Coordination;
use crate::groups::AnyGroup;
use crate::metadata::acls::Resource;

#[expect(clippy::unnecessary_wraps, reason = "it is a `GroupHandler`")]
pub(crate) fn handle(
    coordination: &mut Coordination<'_>,
    request: &Arc<ConsumerGroupDescribeRequest>,
    context: &RequestContext,
) -> Result<ConsumerGroupDescribeResponse, ResponseError> {
    let mut describe = |id: &GroupId| -> Result<_, ResponseError> {
        context.access(coordination.broker().image()).group(id)?;
        let group = coordination.group(id)?;
        let access = context.access(group.image);
        let described = match group.groups.get(id) {
            Some(AnyGroup::Consumer(found)) => visible(found.describe(group.image), &access),
            // Clients then fall back to `DescribeGroups`.
            _ => DescribedGroup::default()
                .with_error_code(ResponseError::GroupIdNotFound.code())
                .with_error_message(Some(text("there is no group of this protocol and name"))),
        };
        if !request.include_authorized_operations || described.error_code != 0 {
            return Ok(described);
        }
        Ok(described.with_authorized_operations(access.operations(Resource::Group(id))))
    };
    let groups = request.group_ids.iter().map(|id| {
        let failed = |error: ResponseError| DescribedGroup::default().with_error_code(error.code());
        describe(id).unwrap_or_else(failed).with_group_id(id.clone())
    });
    Ok(ConsumerGroupDescribeResponse::default().with_groups(groups.collect()))
}

/// The group, unless a member uses a topic that the client may not describe.
fn visible(described: DescribedGroup, access: &Access<'_>) -> DescribedGroup {
    let names = described.members.iter().flat_map(|member| {
        let assignments = [&member.assignment, &member.target_assignment];
        let assigned = assignments.into_iter().flat_map(|it| &it.topic_partitions);
        member.subscribed_topic_names.iter().chain(assigned.map(|topic| &topic.topic_name))
    });
    let names: BTreeSet<_> = names.collect();
    let allowed = names.into_iter().try_for_each(|name| access.topic_name(name));
    match allowed {
        Ok(()) => described,
        Err(error) => DescribedGroup::default()
            .with_error_code(error.code())
            .with_error_message(Some(text("the group has topics that you may not describe"))),
    }
}

impl CoordinatorRequest for ConsumerGroupDescribeRequest {
    fn group(&self) -> Option<&GroupId> {
        None
    }

    fn refuse(&self, error: ResponseError) -> ConsumerGroupDescribeResponse {
        let group = |group: &GroupId| {
            DescribedGroup::default().with_group_id(group.clone()).with_error_code(error.code())
        };
        let groups = self.group_ids.iter().map(group).collect();
        ConsumerGroupDescribeResponse::default().with_groups(groups)
    }
}
