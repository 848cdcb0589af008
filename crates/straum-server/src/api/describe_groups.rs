//! `DescribeGroups`: groups of the classic protocol. An unknown group is reported as dead, and not as an error, as in
//! Kafka.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_groups_response::DescribedGroup;
use kafka_protocol::messages::{DescribeGroupsRequest, DescribeGroupsResponse, GroupId};

use super::text;
use crate::broker::Broker;
use crate::groups::AnyGroup;
use crate::metadata::acls::Resource;
use crate::server::call::{CoordinatorRequest, RequestContext};

pub(crate) fn answer(
    broker: &mut Broker,
    request: &DescribeGroupsRequest,
    context: &RequestContext,
) -> DescribeGroupsResponse {
    let access = context.access(&broker.topics);
    let describe = |group: &GroupId| {
        let usable = access.group(group).and_then(|()| broker.check_coordinator(group));
        if let Err(error) = usable {
            let described = DescribedGroup::default().with_group_id(group.clone());
            return described.with_error_code(error.code());
        }
        let described = match broker.groups.get(group) {
            Some(AnyGroup::Classic(group)) => group.describe(),
            None if broker.has_group(group) => {
                DescribedGroup::default().with_group_state(text("Empty"))
            }
            _ => DescribedGroup::default().with_group_state(text("Dead")),
        };
        let described = described.with_group_id(group.clone());
        if !request.include_authorized_operations {
            return described;
        }
        described.with_authorized_operations(access.operations(Resource::Group(group)))
    };
    DescribeGroupsResponse::default().with_groups(request.groups.iter().map(describe).collect())
}

impl CoordinatorRequest for DescribeGroupsRequest {
    fn group(&self) -> Option<&GroupId> {
        None
    }

    fn refuse(&self, error: ResponseError) -> DescribeGroupsResponse {
        let group = |group: &GroupId| {
            DescribedGroup::default().with_group_id(group.clone()).with_error_code(error.code())
        };
        DescribeGroupsResponse::default().with_groups(self.groups.iter().map(group).collect())
    }
}
