//! Creates the share-partitions of a topic when a group first fetches from it.

use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use kafka_protocol::error::ResponseError;
use kafka_protocol::protocol::StrBytes;
use straum_engine::{Command, Offset, ShareAction, ShareCommand, WriteBatch};
use uuid::Uuid;

use crate::api::call::{ApiCall, CloseConnection, RequestContext};
use crate::api::records::list_offsets::find_by_timestamp;
use crate::api::records::stored_reads::StoredPartition;
use crate::api::write_batch::{MAX_WRITE_BATCH_BYTES, size_limited_write_batch};
use crate::broker::{Broker, WriteError};
use crate::groups::share_group_register;
use crate::limits::memory::PoolKind;
use crate::metadata::group_configs::OffsetReset;
use crate::metadata::topics::Topic;

/// The number of topics that a request starts at a time, and of lookups by timestamp in each.
pub(super) const CONCURRENCY: usize = 8;

/// The number of times that a write is proposed while members keep joining or leaving.
const MAX_ATTEMPTS: usize = 100;

/// The size of a seek apart from its group id, in bytes.
const SEEK_BYTES: usize = 64;

/// The error for a group that does not exist, as in Kafka. Java throws an exception at the more
/// fitting `GROUP_ID_NOT_FOUND`.
const UNKNOWN_GROUP: ResponseError = ResponseError::UnknownServerError;

/// The maximum length of a group id in the log, in bytes.
const MAX_LOGGED_GROUP_BYTES: usize = 200;

/// Where a missing share-partition starts.
#[derive(Clone, Copy)]
struct Start {
    index: i32,
    offset: Offset,
}

/// What the broker's thread has found out about a group and a topic.
struct StartPlan {
    topic_name: Arc<str>,
    starts: Vec<Start>,
    /// If set, a partition starts at its first record from this time on, if it has such a record.
    since_ms: Option<u64>,
}

/// Creates the missing share-partitions of a topic, where `share.auto.offset.reset` says. If the
/// group already has some, the others were added later, and start at their first record.
///
/// The request must hold nothing of the `responses` pool, for which the lookups and the write wait.
pub(in crate::api) async fn initialize(
    call: &ApiCall,
    group: &StrBytes,
    topic_id: Uuid,
) -> Result<Result<(), ResponseError>, CloseConnection> {
    call.read_barrier().await?;
    let context = call.context.clone();
    let id = group.clone();
    let plan = call.server.broker.read_applied(move |broker| plan(broker, &context, &id, topic_id));
    let StartPlan { topic_name, mut starts, since_ms } = match plan.await? {
        Ok(plan) => plan,
        Err(error) => return Ok(Err(error)),
    };

    if let Some(since_ms) = since_ms {
        let lookups = stream::iter(starts).map(|Start { index, offset }| async move {
            let found =
                find_by_timestamp(call, StoredPartition { topic_id, index }, since_ms).await?;
            let offset = found.map(|found| u64::try_from(found.offset).unwrap_or(offset));
            Ok::<_, CloseConnection>(offset.map(|offset| Start { index, offset }))
        });
        let found: Vec<_> = lookups.buffered(CONCURRENCY).try_collect().await?;
        starts = match found.into_iter().collect() {
            Ok(starts) => starts,
            Err(error) => return Ok(Err(error)),
        };
    }
    write(call, group, topic_id, &topic_name, starts.into()).await
}

fn authorize<'a>(
    broker: &'a Broker,
    context: &'a RequestContext,
    group: &str,
    topic_id: Uuid,
) -> Result<&'a Topic, ResponseError> {
    let authorizer = context.authorizer(broker.image());
    authorizer.authorize_group(group)?;
    authorizer.topic_by_id(topic_id)
}

fn plan(
    broker: &Broker,
    context: &RequestContext,
    group: &str,
    topic_id: Uuid,
) -> Result<StartPlan, ResponseError> {
    let engine = broker.engine();
    let topic = authorize(broker, context, group, topic_id)?;
    share_group_register(engine, group).ok_or(UNKNOWN_GROUP)?;

    let logs = topic.logs.iter().zip(0..);
    let missing: Vec<_> =
        logs.filter(|(log, _)| engine.share_partition(group, log).is_none()).collect();
    let reset = if missing.len() == topic.logs.len() {
        broker.image().group_settings(group).share.offset_reset
    } else {
        OffsetReset::Earliest
    };
    let starts = missing.into_iter().map(|(log, index)| {
        let offset = engine.bounds(log).map_or(0, |bounds| match reset {
            OffsetReset::Earliest => bounds.start_offset,
            OffsetReset::Latest | OffsetReset::ByDuration { .. } => bounds.high_watermark,
        });
        Start { index, offset }
    });
    let since_ms = match reset {
        OffsetReset::ByDuration { ms } => Some(broker.now().time_ms.saturating_sub(ms)),
        OffsetReset::Earliest | OffsetReset::Latest => None,
    };
    Ok(StartPlan { topic_name: Arc::clone(&topic.name), starts: starts.collect(), since_ms })
}

/// Builds the seeks, on the condition that the group still exists.
fn build_seeks(
    broker: &Broker,
    context: &RequestContext,
    group: &str,
    topic_id: Uuid,
    starts: &[Start],
) -> Result<WriteBatch, ResponseError> {
    let topic = authorize(broker, context, group, topic_id)?;
    let (register, version) = share_group_register(broker.engine(), group).ok_or(UNKNOWN_GROUP)?;
    let mut seeks = size_limited_write_batch();
    seeks.require_version(&register, version);
    for &Start { index, offset } in starts {
        let action = ShareAction::Seek { offset, if_absent: true };
        seeks.extend(
            topic.log_name(index).map(|log| Command::Share(ShareCommand { group, log, action })),
        );
    }
    Ok(seeks)
}

/// Writes the seeks. The group's register also changes when members join or leave. The write is
/// then retried with the same offsets, because looking up `latest` again would skip the records
/// that have been produced since.
async fn write(
    call: &ApiCall,
    group: &StrBytes,
    topic_id: Uuid,
    topic: &str,
    starts: Arc<[Start]>,
) -> Result<Result<(), ResponseError>, CloseConnection> {
    let mut error = WriteError::Conflict;
    for _ in 0..MAX_ATTEMPTS {
        // The request may have named only one partition, so its elements do not cover this write.
        let bytes = 2 * (starts.len() * (group.len() + SEEK_BYTES)).min(MAX_WRITE_BATCH_BYTES);
        let memory = call.scope.memory.account().charge(PoolKind::Responses, bytes).await?;
        let context = call.context.clone();
        let id = group.clone();
        let starts = Arc::clone(&starts);
        let proposed = call.server.broker.propose_with(move |broker| {
            match build_seeks(broker, &context, &id, topic_id, &starts) {
                Ok(seeks) => (seeks, Ok(memory)),
                Err(error) => (WriteBatch::default(), Err(error)),
            }
        });
        match proposed.await? {
            (Err(error), _) => return Ok(Err(error)),
            (Ok(_), Ok(_)) => return Ok(Ok(())),
            (Ok(_), Err(WriteError::Conflict)) => {}
            (Ok(_), Err(other)) => {
                error = other;
                break;
            }
        }
    }
    let group = &group[..group.floor_char_boundary(MAX_LOGGED_GROUP_BYTES)];
    tracing::warn!(group, topic, %error, "cannot store the start offsets of a share group");
    Ok(Err(ResponseError::KafkaStorageError))
}
