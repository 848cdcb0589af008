//! Creates the share-partitions of a topic when a group first fetches from it.

use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use kafka_protocol::error::ResponseError;
use kafka_protocol::protocol::StrBytes;
use straum_engine::{Command, LogBounds, Offset, ShareAction, ShareCommand, WriteBatch};

use crate::api::call::{ApiCall, CloseConnection};
use crate::api::records::list_offsets::{SearchedPartition, find_by_timestamp};
use crate::api::write_batch::{MAX_WRITE_BATCH_BYTES, size_limited_write_batch};
use crate::broker::{Broker, WriteError};
use crate::groups::share_group_register;
use crate::limits::memory::Reservation;
use crate::metadata::group_configs::OffsetReset;
use crate::metadata::topics::Topic;

/// The number of topics that a request starts at a time, and of lookups by timestamp in each.
pub(super) const CONCURRENCY: usize = 8;

/// The number of times that a write is proposed while members keep joining or leaving.
const MAX_ATTEMPTS: usize = 100;

/// The memory for a partition's bounds and start offset, in bytes.
const PARTITION_BYTES: usize = 200;

/// The size of a seek apart from its group id, in bytes.
const SEEK_BYTES: usize = 64;

/// The error for a group that does not exist, as in Kafka. Java throws an exception at the more
/// fitting `GROUP_ID_NOT_FOUND`.
const UNKNOWN_GROUP: ResponseError = ResponseError::UnknownServerError;

/// The maximum length of a group id in the log, in bytes.
const MAX_LOGGED_GROUP_BYTES: usize = 200;

/// What the broker's thread has found out about a group and a topic.
struct StartPlan {
    /// The bounds of the logs that have no share-partition, by partition index.
    missing: Vec<(i32, Option<LogBounds>)>,
    reset: OffsetReset,
    now_ms: u64,
    memory: Reservation,
}

/// Creates the missing share-partitions of a topic, where `share.auto.offset.reset` says. If the
/// group already has some, the others were added later, and start at their first record.
pub(in crate::api) async fn initialize(
    call: &ApiCall,
    group: &StrBytes,
    topic: &Topic,
) -> Result<Result<(), ResponseError>, CloseConnection> {
    call.server.limits.memory.check_may_wait()?; // The caller keeps a metadata image meanwhile.

    // Reserve memory for all partitions, although the request may have named only one. There are
    // three copies of the write: one is kept, one proposed and one journaled. Jobs own the
    // reservation and return it with their results, because they outlive a closed connection.
    let count = topic.logs.len();
    let memory = call.scope.memory.account().empty_reservation();
    let write_bytes = (count * (group.len() + SEEK_BYTES)).min(MAX_WRITE_BATCH_BYTES);
    memory.grow((count * PARTITION_BYTES + 3 * write_bytes).min(memory.max_growth_bytes())).await?;

    let id = group.clone();
    let logs = Arc::clone(&topic.logs);
    // For a deleted topic the write would change nothing, and a fetch would repeat that write for
    // each partition.
    if call.read_barrier().await?.topic_by_id(topic.id).is_none() {
        return Ok(Err(ResponseError::UnknownTopicId));
    }
    let plan = call.server.broker.read_applied(move |broker: &Broker| {
        let engine = broker.engine();
        share_group_register(engine, &id)?;
        let missing =
            logs.iter().zip(0..).filter(|(log, _)| engine.share_partition(&id, log).is_none());
        let missing: Vec<_> = missing.map(|(log, index)| (index, engine.bounds(log))).collect();
        let is_new = missing.len() == logs.len();
        let reset = broker.image().group_settings(&id).share.offset_reset;
        let reset = if is_new { reset } else { OffsetReset::Earliest };
        Some(StartPlan { missing, reset, now_ms: broker.now().time_ms, memory })
    });
    let Some(StartPlan { missing, reset, now_ms, memory }) = plan.await? else {
        return Ok(Err(UNKNOWN_GROUP));
    };

    let lookups = stream::iter(missing).map(|(index, bounds)| async move {
        let found = find_start(call, topic, index, bounds, reset, now_ms).await?;
        Ok::<_, CloseConnection>((index, found))
    });
    let found: Vec<_> = lookups.buffered(CONCURRENCY).try_collect().await?;

    let mut seeks = size_limited_write_batch();
    for (index, offset) in found {
        let action = match offset {
            Ok(offset) => ShareAction::Seek { offset, if_absent: true },
            Err(error) => return Ok(Err(error)),
        };
        seeks.extend(
            topic.log_name(index).map(|log| Command::Share(ShareCommand { group, log, action })),
        );
    }
    write(call, group, topic, &seeks, memory).await
}

async fn find_start(
    call: &ApiCall,
    topic: &Topic,
    index: i32,
    bounds: Option<LogBounds>,
    reset: OffsetReset,
    now_ms: u64,
) -> Result<Result<Offset, ResponseError>, CloseConnection> {
    let Some((bounds, log)) = bounds.zip(topic.log_name(index)) else { return Ok(Ok(0)) };
    Ok(match reset {
        OffsetReset::Earliest => Ok(bounds.start_offset),
        OffsetReset::Latest => Ok(bounds.high_watermark),
        OffsetReset::ByDuration { ms } => {
            let partition = SearchedPartition { topic: &topic.name, index, log: log.into() };
            let found = find_by_timestamp(call, &partition, now_ms.saturating_sub(ms)).await?;
            found.map(|found| u64::try_from(found.offset).unwrap_or(bounds.high_watermark))
        }
    })
}

/// Writes the seeks, provided that the group still exists. The group's register also changes when
/// members join or leave. The write is then retried with the same offsets, because looking up
/// `latest` again would skip the records that have been produced since.
async fn write(
    call: &ApiCall,
    group: &StrBytes,
    topic: &Topic,
    seeks: &WriteBatch,
    mut memory: Reservation,
) -> Result<Result<(), ResponseError>, CloseConnection> {
    let mut error = WriteError::Conflict;
    for _ in 0..MAX_ATTEMPTS {
        let id = group.clone();
        let mut batch = seeks.clone();
        let proposed = call.server.broker.propose_with(move |broker| {
            let Some((register, version)) = share_group_register(broker.engine(), &id) else {
                return (WriteBatch::default(), None);
            };
            batch.require_version(&register, version);
            (batch, Some(memory))
        });
        match proposed.await? {
            (None, _) => return Ok(Err(UNKNOWN_GROUP)),
            (Some(_), Ok(_)) => return Ok(Ok(())),
            (Some(returned), Err(WriteError::Conflict)) => memory = returned,
            (Some(_), Err(other)) => {
                error = other;
                break;
            }
        }
    }
    let group = &group[..group.floor_char_boundary(MAX_LOGGED_GROUP_BYTES)];
    let topic = &*topic.name;
    tracing::warn!(group, topic, %error, "cannot store the start offsets of a share group");
    Ok(Err(ResponseError::KafkaStorageError))
}
