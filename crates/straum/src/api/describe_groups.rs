//! `DescribeGroups`: describes groups that use the classic protocol. As in Kafka, an unknown group
//! is reported as `Dead` instead of as an error.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_groups_response::DescribedGroup;
use kafka_protocol::messages::{DescribeGroupsRequest, DescribeGroupsResponse, GroupId};

use super::to_wire_string;
use crate::api::call::{CoordinatorRequest, RequestContext};
use crate::broker::coordination::CoordinatorContext;
use crate::groups::AnyGroup;
use crate::metadata::acls::Resource;

#[expect(clippy::unnecessary_wraps, reason = "must match `GroupHandler`")]
pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<DescribeGroupsRequest>,
    context: &RequestContext,
) -> Result<DescribeGroupsResponse, ResponseError> {
    let mut describe = |id: &GroupId| -> Result<_, ResponseError> {
        context.authorizer(coordinator.broker().image()).authorize_group(id)?;
        let group = coordinator.group(id)?;
        let described = match group.groups.get(id) {
            Some(AnyGroup::Classic(classic_group)) => classic_group.describe(),
            None if group.exists(id) => {
                DescribedGroup::default().with_group_state(to_wire_string("Empty"))
            }
            _ => DescribedGroup::default().with_group_state(to_wire_string("Dead")),
        };
        if !request.include_authorized_operations {
            return Ok(described);
        }
        let operations = context.authorizer(group.image).authorized_operations(Resource::Group(id));
        Ok(described.with_authorized_operations(operations))
    };
    let groups = request.groups.iter().map(|id| {
        let failed = |error: ResponseError| DescribedGroup::default().with_error_code(error.code());
        describe(id).unwrap_or_else(failed).with_group_id(id.clone())
    });
    Ok(DescribeGroupsResponse::default().with_groups(groups.collect()))
}

impl CoordinatorRequest for DescribeGroupsRequest {
    fn group(&self) -> Option<&GroupId> {
        None
    }

    fn error_response(&self, error: ResponseError) -> DescribeGroupsResponse {
        let group = |group: &GroupId| {
            DescribedGroup::default().with_group_id(group.clone()).with_error_code(error.code())
        };
        DescribeGroupsResponse::default().with_groups(self.groups.iter().map(group).collect())
    }
}
