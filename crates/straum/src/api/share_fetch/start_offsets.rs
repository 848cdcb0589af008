//! Creates the share-partitions of a topic when a group first fetches from it.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::protocol::StrBytes;
use straum_engine::{Command, ShareAction, ShareCommand};

use crate::api::call::{ApiCall, CloseConnection};
use crate::api::list_offsets::{SearchedPartition, find_by_timestamp};
use crate::api::size_limited_write_batch;
use crate::broker::{Broker, WriteError};
use crate::groups::share_group_register;
use crate::metadata::group_configs::OffsetReset;
use crate::metadata::topics::Topic;

/// Creates the missing share-partitions of a topic, where `share.auto.offset.reset` says. If the
/// group already has some, the others were added later, and start at their first record.
///
/// Success does not mean that they exist: the caller looks again, and retries after a conflict.
pub(in crate::api) async fn initialize(
    call: &ApiCall,
    group: &StrBytes,
    topic: &Topic,
) -> Result<Result<(), ResponseError>, CloseConnection> {
    let (id, logs) = (group.clone(), Arc::clone(&topic.logs));
    let plan = call.server.broker.read(move |broker: &Broker| {
        let (engine, mut batch) = (broker.engine(), size_limited_write_batch());
        let (register, version) = share_group_register(engine, &id)?;
        batch.require_version(&register, version);
        let missing =
            logs.iter().zip(0..).filter(|(log, _)| engine.share_partition(&id, log).is_none());
        let missing: Vec<_> = missing.map(|(log, index)| (index, engine.bounds(log))).collect();
        let is_new = missing.len() == logs.len();
        let reset = broker.image().group_settings(&id).share.offset_reset;
        let reset = if is_new { reset } else { OffsetReset::Earliest };
        Some((batch, missing, reset, broker.now().time_ms))
    });
    // As in Kafka. Java throws an exception at the more fitting `GROUP_ID_NOT_FOUND`.
    let Some((mut batch, missing, reset, now_ms)) = plan.await? else {
        return Ok(Err(ResponseError::UnknownServerError));
    };
    for (index, bounds) in missing {
        let Some(log) = topic.log_name(index) else { continue };
        let offset = match (bounds, reset) {
            (None, _) => 0,
            (Some(bounds), OffsetReset::Earliest) => bounds.start_offset,
            (Some(bounds), OffsetReset::Latest) => bounds.high_watermark,
            (Some(bounds), OffsetReset::ByDuration { ms }) => {
                let partition = SearchedPartition { topic: &topic.name, index, log: log.into() };
                match find_by_timestamp(call, &partition, now_ms.saturating_sub(ms)).await? {
                    Ok((_, offset)) => u64::try_from(offset).unwrap_or(bounds.high_watermark),
                    Err(error) => return Ok(Err(error)),
                }
            }
        };
        let action = ShareAction::Seek { offset, if_absent: true };
        batch.push(&Command::Share(ShareCommand { group, log, action }));
    }
    batch.sender = call.context.client.sender(&call.context.client_id);
    Ok(match call.server.broker.propose(batch).await {
        Ok(_) | Err(WriteError::Conflict) => Ok(()),
        Err(error) => {
            let (group, topic) = (&group[..group.floor_char_boundary(200)], &*topic.name);
            tracing::warn!(group, topic, %error, "cannot store the start offsets of a share group");
            Err(ResponseError::KafkaStorageError)
        }
    })
}
