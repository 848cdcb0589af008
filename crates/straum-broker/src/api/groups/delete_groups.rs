//! `DeleteGroups`: deletes empty groups and their committed offsets or share-partitions, in as many
//! jobs as that takes.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::delete_groups_response::DeletableGroupResult;
use kafka_protocol::messages::{DeleteGroupsRequest, DeleteGroupsResponse, GroupId};
use straum_engine::{Command, ShareAction, ShareCommand};

use crate::api::call::{ApiCall, CloseConnection, with_coordinator_timeout};
use crate::api::errors::to_error_code;
use crate::audit::AuditedChange;
use crate::broker::coordination::CoordinatorContext;
use crate::groups::AnyGroup;
use crate::metadata::acls::Resource;

/// The number of groups and offsets that one job deletes.
const STEP_ITEMS: usize = 1_000;

/// An item counts once more for each this many bytes of its group id, which its command repeats.
const GROUP_ID_BYTES_PER_ITEM: usize = 256;

/// The write that deletes offsets of a group. It resolves to whether the group has none left.
type Deletion = BoxFuture<'static, Result<bool, ResponseError>>;

pub(crate) async fn handle(
    call: ApiCall,
    request: DeleteGroupsRequest,
) -> Result<DeleteGroupsResponse, CloseConnection> {
    let barrier =
        async { call.read_barrier().await.map_err(|_| ResponseError::CoordinatorNotAvailable) };
    let image = with_coordinator_timeout(barrier).await;
    let mut seen = HashSet::new();
    let ids: Arc<[_]> =
        request.groups_names.iter().filter(|id| seen.insert(*id)).cloned().collect();
    let authorize = |id: &GroupId| {
        call.context.authorizer(image.as_ref().map_err(|error| *error)?).authorize_group(id)
    };
    let mut results: Vec<_> = ids.iter().map(authorize).collect();
    let mut pending: VecDeque<_> = (0..ids.len()).filter(|index| results[*index].is_ok()).collect();

    let mut audits: HashMap<usize, AuditedChange> = HashMap::new();
    while !pending.is_empty() {
        let indexes: Vec<_> = pending.iter().copied().take(STEP_ITEMS).collect();
        for &index in &indexes {
            audits
                .entry(index)
                .or_insert_with(|| call.context.audit(Resource::Group(&ids[index]), ""));
        }

        let ids = Arc::clone(&ids);
        let context = call.context.clone();
        let step = call.server.broker.run_in_coordinator(move |coordinator| {
            let mut items = 0;
            let deletions = indexes.into_iter().map_while(|index| {
                (items < STEP_ITEMS).then(|| {
                    // The job may have waited long since the request was authorized.
                    context
                        .authorizer(coordinator.broker().image())
                        .authorize_group(&ids[index])?;
                    delete(coordinator, &ids[index], &mut items)
                })
            });
            deletions.collect::<Vec<_>>()
        });

        let finished = with_coordinator_timeout(async {
            let mut finished = Vec::new();
            for deletion in step.await? {
                finished.push(async { deletion?.await }.await);
            }
            Ok(finished)
        });
        match finished.await {
            Ok(finished) => {
                // A group that has offsets left stays at the front of `pending`.
                debug_assert!(
                    !finished.iter().rev().skip(1).any(|result| *result == Ok(false)),
                    "only the last group of a step can have offsets left"
                );
                for result in finished.into_iter().filter(|result| *result != Ok(false)) {
                    let Some(index) = pending.pop_front() else { break };
                    results[index] = result.map(drop);
                    if let Some(audit) = audits.remove(&index) {
                        audit.finish(to_error_code(&result));
                    }
                }
            }
            Err(error) => pending.drain(..).for_each(|index| results[index] = Err(error)),
        }
    }

    let results = ids.iter().zip(results).map(|(id, result)| {
        DeletableGroupResult::default()
            .with_group_id(id.clone())
            .with_error_code(to_error_code(&result))
    });
    Ok(DeleteGroupsResponse::default().with_results(results.collect()))
}

/// Deletes a group's offsets until `items` reaches the limit of a step, and with the last of them
/// the group.
fn delete(
    coordinator: &mut CoordinatorContext<'_>,
    id: &GroupId,
    items: &mut usize,
) -> Result<Deletion, ResponseError> {
    let weight = 1 + id.len() / GROUP_ID_BYTES_PER_ITEM;
    *items += weight;
    let mut group = coordinator.group(id)?;
    // A first fetch at another broker may have left share-partitions while the group was deleted.
    if !group.exists(id) && group.engine.share_partitions(id).next().is_none() {
        return Err(ResponseError::GroupIdNotFound);
    }
    if group.groups.get(id).is_some_and(AnyGroup::has_members) {
        return Err(ResponseError::NonEmptyGroup);
    }

    let offsets = group.engine.committed_offsets(id);
    let offsets = offsets.map(|(log, _)| Command::DeleteOffset { group: id, log });
    let shares = group.engine.share_partitions(id).map(|(log, _)| {
        Command::Share(ShareCommand { group: id, log, action: ShareAction::Delete })
    });
    let mut commands = offsets.chain(shares);
    let count = STEP_ITEMS.saturating_sub(*items) / weight + 1;
    let deleted: Vec<_> = commands.by_ref().take(count).collect();
    *items += weight * deleted.len();
    let is_complete = commands.next().is_none();
    if is_complete {
        group.groups.remove_if_empty(id);
    }
    let written = group.propose(deleted.into_iter().collect());
    Ok(written.map(move |outcomes| outcomes.map(|_| is_complete)).boxed())
}
