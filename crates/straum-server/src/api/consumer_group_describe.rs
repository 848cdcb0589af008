//! `ConsumerGroupDescribe`: groups whose partitions the broker assigns (KIP-848).

use std::collections::BTreeSet;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_group_describe_response::DescribedGroup;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, GroupId,
};

use super::text;
use crate::broker::Broker;
use crate::groups::AnyGroup;
use crate::metadata::access::Access;
use crate::metadata::acls::Resource;
use crate::server::call::{CoordinatorRequest, RequestContext};

pub(crate) fn answer(
    broker: &mut Broker,
    request: &ConsumerGroupDescribeRequest,
    context: &RequestContext,
) -> ConsumerGroupDescribeResponse {
    let access = context.access(&broker.topics);
    let one = |group: &GroupId| {
        let usable = access.group(group).and_then(|()| broker.check_coordinator(group));
        if let Err(error) = usable {
            let described = DescribedGroup::default().with_group_id(group.clone());
            return described.with_error_code(error.code());
        }
        let described = match broker.groups.get(group) {
            Some(AnyGroup::Consumer(group)) => visible(group.describe(&broker.topics), &access),
            // Clients then ask with DescribeGroups.
            _ => DescribedGroup::default()
                .with_error_code(ResponseError::GroupIdNotFound.code())
                .with_error_message(Some(text("there is no group of this protocol and name"))),
        };
        let described = described.with_group_id(group.clone());
        if !request.include_authorized_operations || described.error_code != 0 {
            return described;
        }
        described.with_authorized_operations(access.operations(Resource::Group(group)))
    };
    let groups = request.group_ids.iter().map(one).collect();
    ConsumerGroupDescribeResponse::default().with_groups(groups)
}

/// The group, unless a member has to do with a topic that the client may not describe.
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
