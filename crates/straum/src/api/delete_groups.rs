//! `DeleteGroups`: deletes groups without members, with their committed offsets.

use std::collections::HashSet;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::delete_groups_response::DeletableGroupResult;
use kafka_protocol::messages::{DeleteGroupsRequest, DeleteGroupsResponse, GroupId};
use straum_engine::Command;

use super::call::{AfterWrite, CoordinatorRequest, RequestContext};
use super::code;
use crate::broker::coordination::Coordination;
use crate::groups::AnyGroup;

#[expect(clippy::unnecessary_wraps, reason = "it is a `GroupHandler`")]
pub(crate) fn handle(
    coordination: &mut Coordination<'_>,
    request: &Arc<DeleteGroupsRequest>,
    context: &RequestContext,
) -> Result<AfterWrite<DeleteGroupsResponse>, ResponseError> {
    let mut delete = |id: &GroupId| {
        context.access(coordination.broker().image()).group(id)?;
        let mut group = coordination.group(id)?;
        if !group.exists(id) {
            return Err(ResponseError::GroupIdNotFound);
        }
        if group.groups.get(id).is_some_and(AnyGroup::has_members) {
            return Err(ResponseError::NonEmptyGroup);
        }
        group.groups.forget(id);
        let offsets = group.engine.commits(id);
        Ok(group.propose(offsets.map(|(log, _)| Command::Uncommit { group: id, log }).collect()))
    };
    // A repeated name must not propose the group's offsets again.
    let mut seen = HashSet::new();
    let ids = request.groups_names.iter().filter(|id| seen.insert(*id));
    let deletions: Vec<_> = ids.map(|id| (id.clone(), delete(id))).collect();
    Ok(Box::pin(async move {
        let mut results = Vec::new();
        for (id, deletion) in deletions {
            let error_code = code(&async { deletion?.await }.await);
            results.push(
                DeletableGroupResult::default().with_group_id(id).with_error_code(error_code),
            );
        }
        Ok(DeleteGroupsResponse::default().with_results(results))
    }))
}

impl CoordinatorRequest for DeleteGroupsRequest {
    const IS_LINEARIZABLE: bool = true;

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
