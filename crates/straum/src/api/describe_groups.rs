//! `DescribeGroups`: groups of the classic protocol. An unknown group is reported as dead, and not
//! as an error, as in Kafka.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_groups_response::DescribedGroup;
use kafka_protocol::messages::{DescribeGroupsRequest, DescribeGroupsResponse, GroupId};

use super::text;
use crate::api::call::{CoordinatorRequest, RequestContext};
use crate::broker::coordination::Coordination;
use crate::groups::AnyGroup;
use crate::metadata::acls::Resource;

#[expect(clippy::unnecessary_wraps, reason = "it is a `GroupHandler`")]
pub(crate) fn handle(
    coordination: &mut Coordination<'_>,
    request: &Arc<DescribeGroupsRequest>,
    context: &RequestContext,
) -> Result<DescribeGroupsResponse, ResponseError> {
    let mut describe = |id: &GroupId| -> Result<_, ResponseError> {
        context.access(coordination.broker().image()).group(id)?;
        let group = coordination.group(id)?;
        let described = match group.groups.get(id) {
            Some(AnyGroup::Classic(found)) => found.describe(),
            None if group.exists(id) => DescribedGroup::default().with_group_state(text("Empty")),
            _ => DescribedGroup::default().with_group_state(text("Dead")),
        };
        if !request.include_authorized_operations {
            return Ok(described);
        }
        let operations = context.access(group.image).operations(Resource::Group(id));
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

    fn refuse(&self, error: ResponseError) -> DescribeGroupsResponse {
        let group = |group: &GroupId| {
            DescribedGroup::default().with_group_id(group.clone()).with_error_code(error.code())
        };
        DescribeGroupsResponse::default().with_groups(self.groups.iter().map(group).collect())
    }
}
