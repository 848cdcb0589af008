//! `Fetch`: returns record batches as they are stored. If less than `min_bytes` is available, the
//! request waits until enough records are durable or it times out.
//!
//! Fetch sessions (KIP-227) are not supported: the session id is always 0, so each request names
//! all its partitions.

mod response;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::{FetchRequest, FetchResponse, TopicName};
use straum_engine::{AbortedTransaction, Engine, LocatedPayloads, ReadBudget};
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use super::{READ_COMMITTED, saturating_i64};
use crate::api::call::{
    ApiCall, CloseConnection, PendingResponse, RequestContext, Response, ResponseFramer,
    ResponseResult, ready_response,
};
use crate::api::redirect::MovedPartitions;
use crate::api::remote_prefetch;
use crate::api::server::ServerState;
use crate::api::throttle::{self, Quota};
use crate::auth::authorizer::Authorizer;
use crate::broker::Broker;
use crate::broker::delayed_fetches::DelayedFetch;
use crate::broker::handle::run_blocking;
use crate::broker::health::StorageHealth;
use crate::metadata::client_quotas::QuotaKind;
use crate::metadata::image::MetadataImage;
use crate::metadata::nodes::preferred_read_replica;
use crate::metadata::topics;
use crate::storage::transactional_read::TransactionalReadPlan;

/// The first version with topic ids instead of names.
const FIRST_VERSION_WITH_TOPIC_IDS: i16 = 13;

/// The upper bound on a request's wait time, so that disconnected clients are noticed.
const MAX_WAIT: Duration = Duration::from_mins(1);

/// The maximum size of the records in a response, in bytes. The first batch may exceed it.
const MAX_FETCH_BYTES: u64 = 16 * 1024 * 1024;

/// The fetch result for a partition. `R` is a planned read until the read has run, and the located
/// batches afterward.
struct PartitionFetchResult<R> {
    index: i32,
    error: Option<ResponseError>,
    /// The high watermark; -1 if unknown.
    high_watermark: i64,
    /// The last stable offset; -1 if unknown.
    last_stable_offset: i64,
    /// The log start offset; -1 if unknown.
    log_start_offset: i64,
    /// The preferred read replica, if it is another broker.
    preferred_replica: Option<i32>,
    /// The log name if the records are in object storage; used for prefetching.
    remote_log: Option<Box<str>>,
    records: Option<R>,
    /// The transactions whose records a `read_committed` consumer must skip.
    aborted: Vec<AbortedTransaction>,
}

/// The fetch result for a topic.
struct TopicFetchResult<R> {
    name: TopicName,
    id: Uuid,
    partitions: Vec<PartitionFetchResult<R>>,
}

/// A request, and the partitions for which it is redirected.
struct Fetch {
    request: FetchRequest,
    context: RequestContext,
    moved: Option<MovedPartitions>,
}

/// The reads that a response needs, or a delayed fetch that waits for more records.
struct FetchPlan {
    topics: Vec<TopicFetchResult<TransactionalReadPlan>>,
    /// The largest `max.message.bytes` among the topics.
    max_batch_bytes: usize,
    /// The delayed fetch to wait for if there are too few records. `topics` is then empty.
    delayed: Option<Arc<DelayedFetch>>,
}

pub(crate) async fn handle(call: &ApiCall) -> Result<PendingResponse, CloseConnection> {
    let mut request: FetchRequest = call.decode()?;
    if request.session_id != 0 {
        let error = ResponseError::FetchSessionIdNotFound; // The client retries without a session.
        return Ok(ready_response(response::encode(
            call.response_framer(),
            error.code(),
            Vec::new(),
        )));
    }
    let wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0));
    let deadline = Instant::now() + wait.min(MAX_WAIT);
    let image = call.fresh_image().await?;
    throttle::limit_fetch(call, &image, &mut request);
    let has_quotas = !image.client_quotas().is_empty();
    let moved = find_moved_partitions(call, &image, &request);
    let fetch = Arc::new(Fetch { request, context: call.context.clone(), moved });
    let plan_locally = |call: &ApiCall, fetch: &Arc<Fetch>, image: Arc<MetadataImage>, may_wait| {
        let fetch = Arc::clone(fetch);
        call.server.broker.read_local(move |broker| plan_fetch(broker, &image, &fetch, may_wait))
    };
    let mut pending_plan = plan_locally(call, &fetch, image, true);
    let call = call.clone();
    Ok(Box::pin(async move {
        let mut may_wait = true;
        loop {
            let mut fetch_plan = pending_plan.await?;
            if fetch_plan.needs_linearizable_read() {
                let fetch = Arc::clone(&fetch);
                let replan =
                    move |broker: &Broker| plan_fetch(broker, broker.image(), &fetch, may_wait);
                fetch_plan = call.server.broker.read(replan).await?;
            }
            let Some(delayed) = fetch_plan.delayed.take() else {
                if has_quotas {
                    return Box::pin(respond_within_quota(&call, fetch_plan)).await;
                }
                return read_and_encode_response(&call.server, call.response_framer(), fetch_plan)
                    .await;
            };
            may_wait = tokio::select! {
                woken = timeout_at(deadline, delayed.wait()) => woken.is_ok(),
                () = call.server.wait_for_shutdown() => false,
            };
            pending_plan = plan_locally(&call, &fetch, call.fresh_image().await?, may_wait);
        }
    }))
}

/// Returns the partitions that should be read from a new broker. A consumer with a rack chooses by
/// rack instead.
fn find_moved_partitions(
    call: &ApiCall,
    image: &MetadataImage,
    request: &FetchRequest,
) -> Option<MovedPartitions> {
    let leaders = call.server.broker.leaders().filter(|_| request.rack_id.is_empty())?;
    let authorizer = call.context.authorizer(image);
    let topics = request.topics.iter().filter_map(|requested| {
        let id = find_topic(&authorizer, requested, call.context.version).ok()?.id;
        Some(requested.partitions.iter().map(move |partition| (id, partition.partition)))
    });
    call.context.producer_history.redirector.take_moved(Some(leaders), topics.flatten())
}

impl FetchPlan {
    /// Returns whether the plan has an error that must be confirmed by a linearizable read. The
    /// client may have seen newer state on another broker, or the cause of the error may not be
    /// durable yet.
    fn needs_linearizable_read(&self) -> bool {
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

/// Plans the reads for a request. Delays the request instead if there are too few records and
/// `may_wait` is set.
fn plan_fetch(
    broker: &Broker,
    image: &MetadataImage,
    Fetch { request, context, moved }: &Fetch,
    may_wait: bool,
) -> FetchPlan {
    let max_bytes = u64::try_from(request.max_bytes).unwrap_or(0).min(MAX_FETCH_BYTES);
    let mut budget = ReadBudget::new(max_bytes, 0);
    let is_read_committed = request.isolation_level == READ_COMMITTED;
    let mut max_batch_bytes = 0;
    let nodes =
        if request.rack_id.is_empty() { Vec::new() } else { broker.live_nodes(&context.client) };
    let authorizer = context.authorizer(image);
    let topics = request.topics.iter().map(|requested| {
        let topic = find_topic(&authorizer, requested, context.version);
        let batch_bytes = topic.map_or(0, |topic| topic.configs.max_message_bytes());
        max_batch_bytes = max_batch_bytes.max(batch_bytes);
        let partitions = requested.partitions.iter().map(|partition| {
            let log = topic.and_then(|topic| {
                if moved.as_ref().is_some_and(|it| it.contains(&(topic.id, partition.partition))) {
                    return Err(ResponseError::NotLeaderOrFollower);
                }
                topic.log_name(partition.partition).ok_or(ResponseError::UnknownTopicOrPartition)
            });
            let id = topic.map_or(Uuid::nil(), |topic| topic.id);
            let replica = preferred_read_replica(&nodes, &request.rack_id, id, partition.partition);
            plan_partition(broker.engine(), log, partition, replica, is_read_committed, &mut budget)
        });
        let partitions = partitions.collect();
        TopicFetchResult { name: requested.topic.clone(), id: requested.topic_id, partitions }
    });
    let topics: Vec<_> = topics.collect();
    let planned_bytes = max_bytes - budget.remaining_bytes();
    let min_bytes = u64::try_from(request.min_bytes).unwrap_or(0).min(max_bytes);
    let mut partitions = topics.iter().flat_map(|topic| &topic.partitions);
    let must_respond_now = partitions
        .any(|partition| partition.error.is_some() || partition.preferred_replica.is_some());
    if !may_wait || must_respond_now || planned_bytes >= min_bytes || request.max_wait_ms <= 0 {
        return FetchPlan { topics, max_batch_bytes, delayed: None };
    }
    let delayed = delay_fetch(broker, image, request, context, min_bytes - planned_bytes);
    FetchPlan { topics: Vec::new(), max_batch_bytes, delayed: Some(delayed) }
}

/// Delays a fetch until its logs have grown by `missing_bytes`. If an open transaction holds back
/// records, any append wakes the fetch, because those records may already be enough.
fn delay_fetch(
    broker: &Broker,
    image: &MetadataImage,
    request: &FetchRequest,
    context: &RequestContext,
    missing_bytes: u64,
) -> Arc<DelayedFetch> {
    let authorizer = context.authorizer(image);
    let logs = request.topics.iter().filter_map(|requested| {
        let topic = find_topic(&authorizer, requested, context.version).ok()?;
        Some(
            requested.partitions.iter().filter_map(|partition| topic.log_name(partition.partition)),
        )
    });
    let logs: Vec<_> = logs.flatten().collect();
    let bounds = || logs.iter().filter_map(|log| broker.engine().bounds(log));
    let is_growing = bounds().any(|log| log.next_offset > log.high_watermark);
    let has_open_transaction = request.isolation_level == READ_COMMITTED
        && bounds().any(|log| log.last_stable_offset < log.high_watermark);
    let missing_bytes = if has_open_transaction { 1 } else { missing_bytes };
    broker.delayed_fetches().add(logs.iter().copied(), missing_bytes, is_growing)
}

/// Looks up a requested topic by name or by id, depending on the request version.
fn find_topic<'a>(
    authorizer: &Authorizer<'a>,
    requested: &FetchTopic,
    version: i16,
) -> Result<&'a topics::Topic, ResponseError> {
    if version < FIRST_VERSION_WITH_TOPIC_IDS {
        return authorizer.topic(&requested.topic);
    }
    authorizer.topic_by_id(requested.topic_id)
}

fn plan_partition(
    engine: &Engine,
    log: Result<&str, ResponseError>,
    requested: &FetchPartition,
    preferred_replica: Option<i32>,
    is_read_committed: bool,
    budget: &mut ReadBudget,
) -> PartitionFetchResult<TransactionalReadPlan> {
    let partition = PartitionFetchResult {
        index: requested.partition,
        error: None,
        high_watermark: -1,
        last_stable_offset: -1,
        log_start_offset: -1,
        preferred_replica: None,
        remote_log: None,
        records: None,
        aborted: Vec::new(),
    };
    let log = match log {
        Ok(_) if requested.current_leader_epoch > 0 => Err(ResponseError::UnknownLeaderEpoch),
        log => log,
    };
    let log = match log {
        Ok(log) => log,
        Err(error) => return PartitionFetchResult { error: Some(error), ..partition },
    };
    let bounds = engine.bounds(log);
    if bounds.is_none() && !engine.has_partition(log) {
        // The topic was deleted after the image was published.
        return PartitionFetchResult {
            error: Some(ResponseError::UnknownTopicOrPartition),
            ..partition
        };
    }
    let (start, next) = bounds.map_or((0, 0), |bounds| (bounds.start_offset, bounds.next_offset));
    let partition = PartitionFetchResult {
        high_watermark: saturating_i64(bounds.map_or(0, |bounds| bounds.high_watermark)),
        last_stable_offset: saturating_i64(bounds.map_or(0, |bounds| bounds.last_stable_offset)),
        log_start_offset: saturating_i64(start),
        ..partition
    };
    let fetch_offset =
        u64::try_from(requested.fetch_offset).ok().filter(|offset| (start..=next).contains(offset));
    let Some(fetch_offset) = fetch_offset else {
        return PartitionFetchResult { error: Some(ResponseError::OffsetOutOfRange), ..partition };
    };
    if preferred_replica.is_some() {
        return PartitionFetchResult { preferred_replica, ..partition };
    }
    let max_bytes = u64::try_from(requested.partition_max_bytes).unwrap_or(0);
    let (records, aborted) = if is_read_committed {
        let records = engine.read_committed(log, fetch_offset, max_bytes, budget);
        (records, engine.aborted_transactions(log, fetch_offset))
    } else {
        (engine.read(log, fetch_offset, max_bytes, budget), None)
    };
    let records = records.map(|records| TransactionalReadPlan { records, aborted });
    let is_remote = records.as_ref().is_some_and(TransactionalReadPlan::is_remote);
    PartitionFetchResult { remote_log: is_remote.then(|| log.into()), records, ..partition }
}

/// Responds with the planned records, or with none if the client's quota is exhausted.
async fn respond_within_quota(call: &ApiCall, plan: FetchPlan) -> ResponseResult {
    let framer = call.response_framer();
    let quota = Quota::find(call, &call.server.broker.image(), QuotaKind::ConsumerByteRate);
    let partitions = plan.topics.iter().flat_map(|topic| &topic.partitions);
    let bytes = partitions.filter_map(|it| Some(it.records.as_ref()?.records.size_bytes())).sum();
    if let Some(Err(throttle_time_ms)) = quota.as_ref().map(|quota| quota.admit_fetch(bytes)) {
        return framer.encode(&FetchResponse::default().with_throttle_time_ms(throttle_time_ms));
    }
    let response = read_and_encode_response(&call.server, framer, plan).await;
    if let Some(quota) = quota {
        quota.settle_fetch(bytes, &response);
    }
    response
}

/// Reads the records, on a blocking thread if they are not in memory, and encodes the response.
async fn read_and_encode_response(
    server: &Arc<ServerState>,
    framer: ResponseFramer,
    plan: FetchPlan,
) -> ResponseResult {
    let partitions = plan.topics.iter().flat_map(|topic| &topic.partitions);
    let reads: Vec<_> = partitions.filter_map(|partition| partition.records.as_ref()).collect();
    let is_on_disk = reads.iter().any(|read| read.needs_io());
    let bytes = usize::try_from(reads.iter().map(|read| read.records.size_bytes()).sum::<u64>());
    let bytes = bytes.unwrap_or(usize::MAX);
    // Until the batches are located on disk, one of them may exceed the request's limit.
    let is_size_known = reads.iter().all(|read| read.records.is_size_known());
    let max_bytes = if is_size_known { bytes } else { bytes.max(plan.max_batch_bytes) };
    let mut memory = server.limits.response_memory.reserve(max_bytes).await;
    let response = if reads.iter().any(|read| read.is_remote()) {
        response::encode(framer, 0, read_remote(server, plan.topics).await?)
    } else {
        let health = Arc::clone(server.broker.health());
        let encode =
            move || response::encode(framer, 0, locate_topic_records(&health, plan.topics));
        if is_on_disk { run_blocking(encode).await? } else { encode() }
    };
    Ok(response?.map(|response| {
        memory.shrink_to(response.memory_bytes());
        Response { memory, ..response }
    }))
}

/// Reads all partitions concurrently, from object storage if necessary. Then prefetches for
/// consumers that are catching up.
async fn read_remote(
    server: &Arc<ServerState>,
    topics: Vec<TopicFetchResult<TransactionalReadPlan>>,
) -> Result<Vec<TopicFetchResult<LocatedPayloads>>, CloseConnection> {
    let topics = topics.into_iter().map(|topic| async move {
        let TopicFetchResult { name, id, partitions } = topic;
        let read = |partition: PartitionFetchResult<TransactionalReadPlan>| {
            let (name, health) = (name.clone(), Arc::clone(server.broker.health()));
            async move {
                if partition.remote_log.is_none() {
                    return Ok(locate_partition_records(&health, &name, partition));
                }
                server
                    .run_remote_read(move || locate_partition_records(&health, &name, partition))
                    .await
            }
        };
        let partitions = try_join_all(partitions.into_iter().map(read)).await?;
        Ok::<_, CloseConnection>(TopicFetchResult { name, id, partitions })
    });
    let topics = try_join_all(topics).await?;
    for partition in topics.iter().flat_map(|topic| &topic.partitions) {
        let next = partition.records.as_ref().and_then(LocatedPayloads::next_offset);
        if let (Some(log), Some(next)) = (&partition.remote_log, next)
            && saturating_i64(next) < partition.high_watermark
        {
            remote_prefetch::prefetch(server, log.clone(), next);
        }
    }
    Ok(topics)
}

fn locate_topic_records(
    health: &StorageHealth,
    topics: Vec<TopicFetchResult<TransactionalReadPlan>>,
) -> Vec<TopicFetchResult<LocatedPayloads>> {
    let read =
        |TopicFetchResult { name, id, partitions }: TopicFetchResult<TransactionalReadPlan>| {
            let partitions = partitions
                .into_iter()
                .map(|partition| locate_partition_records(health, &name, partition))
                .collect();
            TopicFetchResult { name, id, partitions }
        };
    topics.into_iter().map(read).collect()
}

/// Locates a partition's records. Large batches stay on disk until the response is written. An
/// error fails only this partition.
fn locate_partition_records(
    health: &StorageHealth,
    topic: &TopicName,
    partition: PartitionFetchResult<TransactionalReadPlan>,
) -> PartitionFetchResult<LocatedPayloads> {
    let (error, read) = match partition.records.map(TransactionalReadPlan::locate).transpose() {
        Ok(read) => (partition.error, read),
        Err(reason) => {
            health.report_corruption(&reason);
            let index = partition.index;
            tracing::error!(topic = topic.as_str(), partition = index, error = %reason, "failed to read records");
            (Some(ResponseError::KafkaStorageError), None)
        }
    };
    let (records, aborted) = read.unzip();
    PartitionFetchResult {
        index: partition.index,
        error,
        high_watermark: partition.high_watermark,
        last_stable_offset: partition.last_stable_offset,
        log_start_offset: partition.log_start_offset,
        preferred_replica: partition.preferred_replica,
        remote_log: partition.remote_log,
        records,
        aborted: aborted.unwrap_or_default(),
    }
}
