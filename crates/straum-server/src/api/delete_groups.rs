//! `DeleteGroups`: deletes groups without members, with their committed offsets.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::delete_groups_response::DeletableGroupResult;
use kafka_protocol::messages::{DeleteGroupsRequest, DeleteGroupsResponse, GroupId};
use straum::Command;

use super::code;
use crate::broker::{Broker, error_code};
use crate::groups::AnyGroup;
use crate::metadata::registers::CommandSink;
use crate::server::call::{CoordinatorRequest, RequestContext};

pub(crate) fn answer(
    broker: &mut Broker,
    request: &DeleteGroupsRequest,
    context: &RequestContext,
) -> DeleteGroupsResponse {
    let delete = |group: &GroupId| {
        let allowed = context.access(&broker.topics).group(group);
        let deleted = allowed.and_then(|()| delete(broker, group));
        DeletableGroupResult::default().with_group_id(group.clone()).with_error_code(code(&deleted))
    };
    DeleteGroupsResponse::default().with_results(request.groups_names.iter().map(delete).collect())
}

impl CoordinatorRequest for DeleteGroupsRequest {
    fn group(&self) -> Option<&GroupId> {
        None
    }

    fn refuse(&self, error: ResponseError) -> DeleteGroupsResponse {
        let result = |group: &GroupId| {
            DeletableGroupResult::default()
                .with_group_id(group.clone())
                .with_error_code(error.code())
        };
        DeleteGroupsResponse::default().with_results(self.groups_names.iter().map(result).collect())
    }
}

fn delete(broker: &mut Broker, group: &GroupId) -> Result<(), ResponseError> {
    broker.check_coordinator(group)?;
    if !broker.has_group(group) {
        return Err(ResponseError::GroupIdNotFound);
    }
    if broker.groups.get(group).is_some_and(AnyGroup::has_members) {
        return Err(ResponseError::NonEmptyGroup);
    }
    let logs: Vec<_> = broker.journal.commits(group).map(|(log, _)| log.to_owned()).collect();
    let forget: Vec<_> = logs.iter().map(|log| Command::Uncommit { group, log }).collect();
    broker.journal.change(&forget).map_err(|refused| error_code(&refused))?;
    broker.groups.forget(group);
    Ok(())
}
