//! `DeleteGroups`: deletes empty groups and their committed offsets.

use std::collections::HashSet;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::delete_groups_response::DeletableGroupResult;
use kafka_protocol::messages::{DeleteGroupsRequest, DeleteGroupsResponse, GroupId};
use straum_engine::Command;

use super::call::{CoordinatorRequest, RequestContext, ResponseAfterWrite};
use super::to_error_code;
use crate::broker::coordination::CoordinatorContext;
use crate::groups::AnyGroup;

#[expect(clippy::unnecessary_wraps, reason = "must match `GroupHandler`")]
pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<DeleteGroupsRequest>,
    context: &RequestContext,
) -> Result<ResponseAfterWrite<DeleteGroupsResponse>, ResponseError> {
    let mut delete = |id: &GroupId| {
        context.authorizer(coordinator.broker().image()).authorize_group(id)?;
        let mut group = coordinator.group(id)?;
        if !group.exists(id) {
            return Err(ResponseError::GroupIdNotFound);
        }
        if group.groups.get(id).is_some_and(AnyGroup::has_members) {
            return Err(ResponseError::NonEmptyGroup);
        }
        group.groups.remove_if_empty(id);
        let offsets = group.engine.committed_offsets(id);
        Ok(group
            .propose(offsets.map(|(log, _)| Command::DeleteOffset { group: id, log }).collect()))
    };
    // Skip duplicate ids, so that a group's offset deletions are proposed only once.
    let mut seen = HashSet::new();
    let ids = request.groups_names.iter().filter(|id| seen.insert(*id));
    let deletions: Vec<_> = ids.map(|id| (id.clone(), delete(id))).collect();
    Ok(Box::pin(async move {
        let mut results = Vec::new();
        for (id, deletion) in deletions {
            let error_code = to_error_code(&async { deletion?.await }.await);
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

    fn error_response(&self, error: ResponseError) -> DeleteGroupsResponse {
        let result = |group: &GroupId| {
            DeletableGroupResult::default()
                .with_group_id(group.clone())
                .with_error_code(error.code())
        };
        DeleteGroupsResponse::default().with_results(self.groups_names.iter().map(result).collect())
    }
}
