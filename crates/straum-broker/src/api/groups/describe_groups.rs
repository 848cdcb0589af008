//! `DescribeGroups`: describes groups that use the classic protocol. As in Kafka, any other group
//! is reported as `Dead`, and only from version 6 with an error.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_groups_response::DescribedGroup;
use kafka_protocol::messages::{DescribeGroupsRequest, DescribeGroupsResponse, GroupId};

use crate::api::call::RequestContext;
use crate::api::coordinator::{CoordinatorRequest, Reply, ReplyResult};
use crate::api::duplicates::distinct;
use crate::api::wire::{to_wire_message, to_wire_string};
use crate::broker::coordination::CoordinatorContext;
use crate::groups::AnyGroup;
use crate::metadata::acls::Resource;

/// The first version that reports `GROUP_ID_NOT_FOUND` (KIP-1043).
const FIRST_VERSION_WITH_NOT_FOUND: i16 = 6;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<DescribeGroupsRequest>,
    context: &RequestContext,
) -> ReplyResult<DescribeGroupsRequest> {
    let groups = distinct(&request.groups).into_iter().map(|id| {
        let failed = |error: ResponseError| DescribedGroup::default().with_error_code(error.code());
        describe(coordinator, request, context, id).unwrap_or_else(failed).with_group_id(id.clone())
    });
    let groups = context.collect_entries(groups)?;
    Ok(Reply::Ready(DescribeGroupsResponse::default().with_groups(groups)))
}

fn describe(
    coordinator: &mut CoordinatorContext<'_>,
    request: &DescribeGroupsRequest,
    context: &RequestContext,
    id: &GroupId,
) -> Result<DescribedGroup, ResponseError> {
    context.authorizer(coordinator.broker().image()).authorize_group(id)?;
    let group = coordinator.group(id)?;
    let described = match group.groups.get(id) {
        Some(AnyGroup::Classic(classic_group)) => classic_group.describe(),
        None if group.exists(id) => {
            DescribedGroup::default().with_group_state(to_wire_string("Empty"))
        }
        other => {
            let dead = DescribedGroup::default().with_group_state(to_wire_string("Dead"));
            if context.version >= FIRST_VERSION_WITH_NOT_FOUND {
                let reason = if other.is_some() { "is not a classic group" } else { "not found" };
                let message = to_wire_message(&format!("Group {} {reason}.", **id));
                let dead = dead.with_error_code(ResponseError::GroupIdNotFound.code());
                return Ok(dead.with_error_message(Some(message)));
            }
            dead
        }
    };
    if !request.include_authorized_operations {
        return Ok(described);
    }
    let operations = context.authorizer(group.image).authorized_operations(Resource::Group(id));
    Ok(described.with_authorized_operations(operations))
}

impl CoordinatorRequest for DescribeGroupsRequest {
    const IS_READ_ONLY: bool = true;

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
