//! `DescribeGroups`: describes groups that use the classic protocol. As in Kafka, an unknown group
//! is reported as `Dead` instead of as an error.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_groups_response::DescribedGroup;
use kafka_protocol::messages::{DescribeGroupsRequest, DescribeGroupsResponse, GroupId};

use super::{distinct, to_wire_string};
use crate::api::call::{ApiCall, CoordinatorRequest, GroupReadError, RequestContext};
use crate::broker::coordination::CoordinatorContext;
use crate::groups::AnyGroup;
use crate::metadata::acls::Resource;

pub(crate) async fn handle(
    call: ApiCall,
    request: Arc<DescribeGroupsRequest>,
) -> Result<DescribeGroupsResponse, GroupReadError> {
    let ids = distinct(request.groups.iter().cloned());
    let describe = move |coordinator: &mut CoordinatorContext<'_>,
                         context: &RequestContext,
                         id: &GroupId|
          -> Result<_, ResponseError> {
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
    let groups = call.read_each_in_coordinator(ids, move |coordinator, context, id| {
        let failed = |error: ResponseError| DescribedGroup::default().with_error_code(error.code());
        describe(coordinator, context, id).unwrap_or_else(failed).with_group_id(id.clone())
    });
    Ok(DescribeGroupsResponse::default().with_groups(groups.await?))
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
