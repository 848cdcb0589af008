//! `Fetch`: record batches as they were stored. If there are too few, the request waits until
//! enough records are durable, or it times out. There are no fetch sessions: each request names all
//! its partitions, as in KIP-227 for session 0.

mod response;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::{FetchRequest, TopicName};
use straum_engine::{AbortedTransaction, Budget, Engine, LocatedRecords};
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use super::{READ_COMMITTED, signed};
use crate::api::call::{
    Call, CloseConnection, PendingResponse, RequestContext, Response, ResponseFrame,
    ResponseResult, ready,
};
use crate::api::read_ahead;
use crate::api::server::Server;
use crate::auth::access::Access;
use crate::broker::Broker;
use crate::broker::delayed_fetches::DelayedFetch;
use crate::broker::handle::run_blocking;
use crate::metadata::image::MetadataImage;
use crate::metadata::nodes::preferred_read_replica;
use crate::metadata::topics;
use crate::storage::marked_read::MarkedRead;

/// The first version with topic ids instead of names.
const FIRST_WITH_IDS: i16 = 13;

/// The maximum wait of a request, so that disconnected clients are noticed.
const MAX_WAIT: Duration = Duration::from_mins(1);

/// The maximum size of the records in a response, in bytes. The first batch may exceed it.
const MAX_BYTES: u64 = 16 * 1024 * 1024;

/// The response for a partition. `R` is a [`MarkedRead`] first, and then its [`LocatedRecords`].
struct Partition<R> {
    index: i32,
    error: Option<ResponseError>,
    /// The high watermark; -1 if unknown.
    high_watermark: i64,
    /// The last stable offset; -1 if unknown.
    last_stable: i64,
    /// The log start offset; -1 if unknown.
    log_start_offset: i64,
    /// The preferred read replica, if it is another broker.
    preferred_replica: Option<i32>,
    /// The log name, if the records are in object storage, where prefetching pays off.
    remote_log: Option<Box<str>>,
    records: Option<R>,
    /// The transactions whose records a `read_committed` consumer must skip.
    aborted: Vec<AbortedTransaction>,
}

/// The response for a topic.
struct Topic<R> {
    name: TopicName,
    id: Uuid,
    partitions: Vec<Partition<R>>,
}

/// The reads for a response, or a wait for more records.
struct Plan {
    topics: Vec<Topic<MarkedRead>>,
    /// The size of the largest batch that one of the topics may have, in bytes.
    max_batch_bytes: usize,
    /// The fetch to wait for, if there are too few records. Then there are no topics.
    delayed: Option<Arc<DelayedFetch>>,
}

pub(crate) async fn begin(call: &Call) -> Result<PendingResponse, CloseConnection> {
    let request: FetchRequest = call.decode()?;
    if request.session_id != 0 {
        let error = ResponseError::FetchSessionIdNotFound; // The client retries without one.
        return Ok(ready(response::write(call.frame(), error.code(), Vec::new())));
    }
    let wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0));
    let deadline = Instant::now() + wait.min(MAX_WAIT);
    let fetch = Arc::new((request, call.context.clone()));
    let plan_locally = |call: &Call, fetch: &Arc<(_, _)>, image: Arc<MetadataImage>, may_wait| {
        let fetch = Arc::clone(fetch);
        call.server.broker.read_local(move |it| plan(it, &image, &fetch.0, &fetch.1, may_wait))
    };
    let mut planned = plan_locally(call, &fetch, call.image().await?, true);
    let call = call.clone();
    Ok(Box::pin(async move {
        let mut may_wait = true;
        loop {
            let mut planned_now = planned.await?;
            if planned_now.may_be_stale() {
                let fetch = Arc::clone(&fetch);
                let confirm = move |it: &Broker| plan(it, it.image(), &fetch.0, &fetch.1, may_wait);
                planned_now = call.server.broker.read(confirm).await?;
            }
            let Some(delayed) = planned_now.delayed.take() else {
                return respond(&call.server, call.frame(), planned_now).await;
            };
            may_wait = tokio::select! {
                woken = timeout_at(deadline, delayed.enough()) => woken.is_ok(),
                () = call.server.stopped() => false,
            };
            planned = plan_locally(&call, &fetch, call.image().await?, may_wait);
        }
    }))
}

impl Plan {
    /// Whether it has an error that only a linearizable read may report: the client may have newer
    /// state from another broker, or the cause may not be durable yet.
    fn may_be_stale(&self) -> bool {
        let mut partitions = self.topics.iter().flat_map(|topic| &topic.partitions);
        partitions.any(|partition| {
            matches!(
                partition.error,
                Some(
                    ResponseError::OffsetOutOfRange
                        | ResponseError::TopicAuthorizationFailed
                        | ResponseError::UnknownTopicId
                        | ResponseError::UnknownTopicOrPartition
                )
            )
        })
    }
}

/// Plans the reads for a request, or delays it if there are too few records and it may wait.
fn plan(
    broker: &Broker,
    image: &MetadataImage,
    request: &FetchRequest,
    context: &RequestContext,
    may_wait: bool,
) -> Plan {
    let max_bytes = u64::try_from(request.max_bytes).unwrap_or(0).min(MAX_BYTES);
    let mut budget = Budget::new(max_bytes, 0);
    let is_committed = request.isolation_level == READ_COMMITTED;
    let mut max_batch_bytes = 0;
    let nodes = if request.rack_id.is_empty() { Vec::new() } else { broker.nodes(&context.client) };
    let access = context.access(image);
    let topics = request.topics.iter().map(|wanted| {
        let topic = find_topic(&access, wanted, context.version);
        let batch_bytes = topic.map_or(0, |topic| topic.configs.max_message_bytes());
        max_batch_bytes = max_batch_bytes.max(batch_bytes);
        let partitions = wanted.partitions.iter().map(|partition| {
            let log = topic.and_then(|topic| {
                topic.log(partition.partition).ok_or(ResponseError::UnknownTopicOrPartition)
            });
            let id = topic.map_or(Uuid::nil(), |topic| topic.id);
            let replica = preferred_read_replica(&nodes, &request.rack_id, id, partition.partition);
            plan_partition(broker.engine(), log, partition, replica, is_committed, &mut budget)
        });
        let partitions = partitions.collect();
        Topic { name: wanted.topic.clone(), id: wanted.topic_id, partitions }
    });
    let topics: Vec<_> = topics.collect();
    let bytes = max_bytes - budget.left_bytes();
    let min_bytes = u64::try_from(request.min_bytes).unwrap_or(0).min(max_bytes);
    let mut partitions = topics.iter().flat_map(|topic| &topic.partitions);
    let is_urgent = partitions.any(|it| it.error.is_some() || it.preferred_replica.is_some());
    if !may_wait || is_urgent || bytes >= min_bytes || request.max_wait_ms <= 0 {
        return Plan { topics, max_batch_bytes, delayed: None };
    }
    let delayed = delay(broker, image, request, context, min_bytes - bytes);
    Plan { topics: Vec::new(), max_batch_bytes, delayed: Some(delayed) }
}

/// Delays a fetch until its logs have grown by `missing_bytes`. An open transaction may already
/// hold back that much, so then any append wakes it.
fn delay(
    broker: &Broker,
    image: &MetadataImage,
    request: &FetchRequest,
    context: &RequestContext,
    missing_bytes: u64,
) -> Arc<DelayedFetch> {
    let access = context.access(image);
    let logs = request.topics.iter().filter_map(|wanted| {
        let topic = find_topic(&access, wanted, context.version).ok()?;
        Some(wanted.partitions.iter().filter_map(|partition| topic.log(partition.partition)))
    });
    let logs: Vec<_> = logs.flatten().collect();
    let bounds = || logs.iter().filter_map(|log| broker.engine().bounds(log));
    let is_growing = bounds().any(|log| log.next_offset > log.high_watermark);
    let is_held_up = request.isolation_level == READ_COMMITTED
        && bounds().any(|log| log.last_stable < log.high_watermark);
    let missing_bytes = if is_held_up { 1 } else { missing_bytes };
    broker.delayed_fetches().add(logs.iter().copied(), missing_bytes, is_growing)
}

/// The topic with the name or the id in the request.
fn find_topic<'a>(
    access: &Access<'a>,
    wanted: &FetchTopic,
    version: i16,
) -> Result<&'a topics::Topic, ResponseError> {
    if version < FIRST_WITH_IDS {
        return access.topic(&wanted.topic);
    }
    access.topic_by_id(wanted.topic_id)
}

fn plan_partition(
    engine: &Engine,
    log: Result<&str, ResponseError>,
    wanted: &FetchPartition,
    preferred_replica: Option<i32>,
    is_committed: bool,
    budget: &mut Budget,
) -> Partition<MarkedRead> {
    let partition = Partition {
        index: wanted.partition,
        error: None,
        high_watermark: -1,
        last_stable: -1,
        log_start_offset: -1,
        preferred_replica: None,
        remote_log: None,
        records: None,
        aborted: Vec::new(),
    };
    let log = match log {
        Ok(_) if wanted.current_leader_epoch > 0 => Err(ResponseError::UnknownLeaderEpoch),
        log => log,
    };
    let log = match log {
        Ok(log) => log,
        Err(error) => return Partition { error: Some(error), ..partition },
    };
    let bounds = engine.bounds(log);
    if bounds.is_none() && !engine.has_partition(log) {
        // The topic was deleted after the image was published.
        return Partition { error: Some(ResponseError::UnknownTopicOrPartition), ..partition };
    }
    let (start, next) = bounds.map_or((0, 0), |bounds| (bounds.start_offset, bounds.next_offset));
    let partition = Partition {
        high_watermark: signed(bounds.map_or(0, |bounds| bounds.high_watermark)),
        last_stable: signed(bounds.map_or(0, |bounds| bounds.last_stable)),
        log_start_offset: signed(start),
        ..partition
    };
    let from = u64::try_from(wanted.fetch_offset).ok().filter(|from| (start..=next).contains(from));
    let Some(from) = from else {
        return Partition { error: Some(ResponseError::OffsetOutOfRange), ..partition };
    };
    if preferred_replica.is_some() {
        return Partition { preferred_replica, ..partition };
    }
    let max_bytes = u64::try_from(wanted.partition_max_bytes).unwrap_or(0);
    let (records, aborted) = if is_committed {
        let records = engine.read_committed(log, from, max_bytes, budget);
        (records, engine.aborted(log, from))
    } else {
        (engine.read(log, from, max_bytes, budget), None)
    };
    let records = records.map(|records| MarkedRead { records, aborted });
    let is_remote = records.as_ref().is_some_and(MarkedRead::is_remote);
    Partition { remote_log: is_remote.then(|| log.into()), records, ..partition }
}

/// Reads the records, on a blocking thread if they are not in memory, and encodes the response.
async fn respond(server: &Arc<Server>, frame: ResponseFrame, plan: Plan) -> ResponseResult {
    let partitions = plan.topics.iter().flat_map(|topic| &topic.partitions);
    let reads: Vec<_> = partitions.filter_map(|partition| partition.records.as_ref()).collect();
    let is_on_disk = reads.iter().any(|read| read.is_on_disk());
    let bytes = usize::try_from(reads.iter().map(|read| read.records.size_bytes()).sum::<u64>());
    let bytes = bytes.unwrap_or(usize::MAX);
    // Until the batches are located on disk, one of them may exceed the request's limit.
    let is_size_known = reads.iter().all(|read| read.records.is_size_known());
    let most_bytes = if is_size_known { bytes } else { bytes.max(plan.max_batch_bytes) };
    let mut memory = server.limits.response_memory.reserve(most_bytes).await;
    let response = if reads.iter().any(|read| read.is_remote()) {
        response::write(frame, 0, read_remote(server, plan.topics).await?)
    } else {
        let write = move || response::write(frame, 0, read_all(plan.topics));
        if is_on_disk { run_blocking(write).await? } else { write() }
    };
    Ok(response?.map(|response| {
        memory.shrink(response.memory_bytes());
        Response { memory, ..response }
    }))
}

/// Reads all partitions concurrently, from object storage if necessary. Then prefetches for
/// consumers that are catching up.
async fn read_remote(
    server: &Arc<Server>,
    topics: Vec<Topic<MarkedRead>>,
) -> Result<Vec<Topic<LocatedRecords>>, CloseConnection> {
    let topics = topics.into_iter().map(|topic| async move {
        let Topic { name, id, partitions } = topic;
        let read = |partition: Partition<MarkedRead>| {
            let name = name.clone();
            async move {
                if partition.remote_log.is_none() {
                    return Ok(read_partition(&name, partition));
                }
                server.read_remote(move || read_partition(&name, partition)).await
            }
        };
        let partitions = try_join_all(partitions.into_iter().map(read)).await?;
        Ok::<_, CloseConnection>(Topic { name, id, partitions })
    });
    let topics = try_join_all(topics).await?;
    for partition in topics.iter().flat_map(|topic| &topic.partitions) {
        let next = partition.records.as_ref().and_then(LocatedRecords::next_offset);
        if let (Some(log), Some(next)) = (&partition.remote_log, next)
            && signed(next) < partition.high_watermark
        {
            read_ahead::prefetch(server, log.clone(), next);
        }
    }
    Ok(topics)
}

fn read_all(topics: Vec<Topic<MarkedRead>>) -> Vec<Topic<LocatedRecords>> {
    let read = |Topic { name, id, partitions }: Topic<MarkedRead>| {
        let partitions = partitions.into_iter().map(|it| read_partition(&name, it)).collect();
        Topic { name, id, partitions }
    };
    topics.into_iter().map(read).collect()
}

/// Locates a partition's records. Large batches stay on disk until the response is written. An
/// error fails only this partition.
fn read_partition(
    topic: &TopicName,
    partition: Partition<MarkedRead>,
) -> Partition<LocatedRecords> {
    let (error, read) = match partition.records.map(MarkedRead::locate).transpose() {
        Ok(read) => (partition.error, read),
        Err(reason) => {
            let index = partition.index;
            tracing::error!("records of {} partition {index} cannot be read: {reason}", &**topic);
            (Some(ResponseError::KafkaStorageError), None)
        }
    };
    let (records, aborted) = read.unzip();
    Partition {
        index: partition.index,
        error,
        high_watermark: partition.high_watermark,
        last_stable: partition.last_stable,
        log_start_offset: partition.log_start_offset,
        preferred_replica: partition.preferred_replica,
        remote_log: partition.remote_log,
        records,
        aborted: aborted.unwrap_or_default(),
    }
}
