//! What `AlterShareGroupOffsets` and `DeleteShareGroupOffsets` have in common. They change the
//! share-partitions of an empty group in steps, each of which is one short job and one write batch.
//! A change of up to 1,000 partitions is therefore atomic.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::GroupId;
use straum_engine::{Command, ShareAction, ShareCommand, WriteBatch};

use super::share_group_heartbeat::not_a_share_group;
use crate::api::call::{ApiCall, with_coordinator_timeout};
use crate::api::errors::ApiError;
use crate::api::groups::validate_group_id;
use crate::broker::coordination::GroupContext;
use crate::groups::AnyGroup;
use crate::metadata::image::MetadataImage;

/// The number of share-partitions that one job changes.
const STEP_ITEMS: usize = 1_000;

/// A share-partition counts once more for each this many bytes of its group id, which its command
/// repeats.
const GROUP_ID_BYTES_PER_ITEM: usize = 256;

/// The change of a group's share-partition in one log.
#[derive(Clone)]
pub(crate) struct Change {
    pub(crate) log: String,
    pub(crate) action: ShareAction<'static>,
}

/// Authorizes a request, and checks that its group is an empty share group. If `may_create`, a
/// group that does not exist is created, durably. Returns an image that is up to date.
pub(crate) async fn prepare_group(
    call: &ApiCall,
    id: &GroupId,
    may_create: bool,
) -> Result<Arc<MetadataImage>, ApiError> {
    let barrier =
        async { call.read_barrier().await.map_err(|_| ResponseError::CoordinatorNotAvailable) };
    let image = with_coordinator_timeout(barrier).await?;
    let authorized = call.context.authorizer(&image).authorize_group(id);
    authorized.and_then(|()| validate_group_id(id))?;
    let id = id.clone();
    let client = call.context.client_info();
    let prepared = call.server.broker.run_in_coordinator(move |coordinator| {
        let group = coordinator.group(&id)?;
        if may_create && !group.exists(&id) {
            group.groups.create_share_group(&id, &client, group.now)?;
        }
        require_empty_share_group(&group, &id)
    });
    with_coordinator_timeout(prepared).await??;
    Ok(image)
}

fn require_empty_share_group(group: &GroupContext<'_>, id: &GroupId) -> Result<(), ApiError> {
    match group.groups.get(id) {
        Some(share @ AnyGroup::Share(_)) if share.has_members() => {
            Err(ApiError::from(ResponseError::NonEmptyGroup))
        }
        Some(AnyGroup::Share(_)) => Ok(()),
        _ => Err(not_a_share_group(group, id)),
    }
}

/// Makes changes durable, in order. Stops if a member joins the group.
pub(crate) async fn write_changes(
    call: &ApiCall,
    id: &GroupId,
    changes: &[Change],
) -> Result<(), ApiError> {
    let weight = 1 + id.len() / GROUP_ID_BYTES_PER_ITEM;
    for step in changes.chunks(STEP_ITEMS.div_ceil(weight)) {
        // The caller keeps a metadata image in memory while this step waits.
        let may_wait = call.server.limits.memory.check_may_wait();
        may_wait.map_err(|_| ApiError::from(ResponseError::CoordinatorNotAvailable))?;
        let id = id.clone();
        let step = step.to_vec();
        let context = call.context.clone();
        let proposed = call.server.broker.run_in_coordinator(move |coordinator| {
            let mut group = coordinator.group(&id)?;
            // The request may have waited long since it was authorized.
            let authorizer = context.authorizer(group.image);
            authorizer.authorize_group(&id)?;
            let partitions =
                step.iter().filter_map(|change| group.image.partition_for_log(&change.log));
            for (topic, _) in partitions {
                authorizer.authorize_topic(&topic.name)?;
            }
            require_empty_share_group(&group, &id)?;
            let commands = step.iter().map(|Change { log, action }| {
                Command::Share(ShareCommand { group: &id, log, action: *action })
            });
            let batch: WriteBatch = commands.collect();
            Ok::<_, ApiError>(group.propose(batch))
        });
        let written = with_coordinator_timeout(proposed).await??;
        with_coordinator_timeout(written).await?;
    }
    Ok(())
}
