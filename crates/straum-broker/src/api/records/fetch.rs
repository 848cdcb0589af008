//! `Fetch`: returns record batches as they are stored. If less than `min_bytes` is available, the
//! request waits until enough records are durable or it times out. It never waits while a partition
//! has more records than the response can carry.

mod response;
pub(crate) mod sessions;

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::{StreamExt, TryStreamExt, stream};
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::{FetchRequest, FetchResponse, TopicName};
use straum_engine::{AbortedTransaction, Engine, LocatedPayloads, ReadBudget};
use straum_protocol::convert::lossless_cast;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

pub(in crate::api) use self::response::put_compact_length;
use self::sessions::{FetchSession, NO_SESSION};
use crate::api::call::{ApiCall, CloseConnection, PendingResponse, RequestContext, ResponseResult};
use crate::api::records::redirect::MovedPartitions;
use crate::api::records::transactional_read::TransactionalReadPlan;
use crate::api::records::{READ_COMMITTED, remote_prefetch};
use crate::api::table::DEFAULT_ELEMENT_BYTES;
use crate::api::throttle::{self, Quota};
use crate::api::wire::{LEADER_EPOCH, saturating_i64};
use crate::auth::authorizer::Authorizer;
use crate::background::cleaner::compaction::checkpoint::trailing_gap_end;
use crate::broker::Broker;
use crate::broker::delayed_fetches::DelayedFetch;
use crate::broker::handle::run_blocking;
use crate::broker::health::StorageHealth;
use crate::broker::jobs::RequestScope;
use crate::limits::memory::{BlockedOn, READ_THREAD_BYTES, Reservation};
use crate::metadata::client_quotas::QuotaKind;
use crate::metadata::clients::CONSOLE_LISTENER;
use crate::metadata::image::MetadataImage;
use crate::metadata::nodes::preferred_read_replica;
use crate::metadata::topics;
use crate::metrics::TopicTraffic;

/// The first version with topic ids instead of names.
const FIRST_VERSION_WITH_TOPIC_IDS: i16 = 13;

/// The upper bound on a request's wait time, so that disconnected clients are noticed.
pub(crate) const MAX_WAIT: Duration = Duration::from_mins(1);

/// The maximum size of the records in a response, in bytes. The first batch may exceed it.
pub(crate) const MAX_FETCH_BYTES: u64 = 16 * 1024 * 1024;

/// The size of the records in a response while memory is scarce, in bytes.
pub(crate) const MIN_FETCH_BYTES: usize = 16 * 1024;

/// The number of topics and partitions that one job plans.
const MAX_ELEMENTS_PER_JOB: usize = 1_000;

/// The part of a partition's memory that a waiting request does not need, in bytes.
const PLANNED_PARTITION_BYTES: usize = 448;

/// The maximum number of partitions that a request reads from object storage at once.
const MAX_REMOTE_READS: usize = 128;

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
    /// The transactions whose records a `read_committed` consumer must skip; `None` for other
    /// consumers.
    aborted: Option<Vec<AbortedTransaction>>,
}

impl PartitionFetchResult<TransactionalReadPlan> {
    /// Returns whether the planned read may leave readable records behind.
    fn is_truncated(&self, requested: &FetchPartition, is_read_committed: bool) -> bool {
        let end = if is_read_committed { self.last_stable_offset } else { self.high_watermark };
        let next_offset = self.records.as_ref().and_then(|read| read.records.next_offset());
        next_offset.map_or(requested.fetch_offset, saturating_i64) < end
    }
}

/// The fetch result for a topic.
struct TopicFetchResult<R> {
    name: TopicName,
    id: Uuid,
    /// The topic's counters; `None` if it is unknown, or the client is not authorized or is the
    /// console.
    traffic: Option<Arc<TopicTraffic>>,
    partitions: Vec<PartitionFetchResult<R>>,
}

/// A request, and the partitions for which it is redirected.
struct Fetch {
    request: FetchRequest,
    context: RequestContext,
    moved: Option<MovedPartitions>,
    scope: Arc<RequestScope>,
}

/// The reads that a response needs. A request for many partitions is planned in several jobs.
struct FetchPlan {
    fetch: Arc<Fetch>,
    /// The planned topics. The last one may be incomplete.
    topics: Vec<TopicFetchResult<TransactionalReadPlan>>,
    /// The portion of the clients' memory that this request may use, in bytes.
    portion_bytes: usize,
    /// The size limit of the response's records, in bytes.
    max_bytes: u64,
    budget: ReadBudget,
    /// The number of partitions to read from object storage at once.
    concurrent_reads: usize,
    may_wait: bool,
    /// Whether a linearizable read must confirm an error, or a permission. The client may have seen
    /// newer state on another broker, or a change may not be durable yet.
    is_unconfirmed: bool,
    /// The delayed fetch to wait for, as long as there are too few records.
    delayed: Option<Arc<DelayedFetch>>,
    /// The memory that is reserved for the records, in bytes.
    reserved_bytes: usize,
    /// The memory that the records need, in bytes.
    needed_bytes: usize,
}

/// A partition of a request, as indexes into the request's lists.
struct RequestPosition {
    topic: usize,
    partition: usize,
}

pub(crate) fn handle(call: &ApiCall) -> Result<PendingResponse, CloseConnection> {
    let request: FetchRequest = call.decode()?;
    let wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0));
    let deadline = Instant::now() + wait.min(MAX_WAIT);
    // Planning waits for the request's turn, because a plan keeps records in memory.
    Ok(Box::pin(respond(call.clone(), request, deadline)))
}

async fn respond(call: ApiCall, mut request: FetchRequest, deadline: Instant) -> ResponseResult {
    let size = call.server.fetch_sessions.size(&request);
    call.reserve(size.elements * DEFAULT_ELEMENT_BYTES + size.bytes).await?;
    if call.expect_elements(size.elements) {
        tokio::task::yield_now().await;
    }

    let mut session = match call.server.fetch_sessions.check_out(&request, &call.context, size) {
        Ok(session) => session,
        Err(error) => {
            return response::encode(call.response_framer(), error.code(), NO_SESSION, Vec::new());
        }
    };
    if let Some(session) = &mut session {
        session.expand(&mut request);
    } else {
        drop_repeated_partitions(&mut request);
    }

    let image = call.fresh_image().await?;
    request.max_bytes =
        request.max_bytes.min(image.broker_configs().fetch_max_bytes().unwrap_or(i32::MAX));
    throttle::limit_fetch(&call, &image, &mut request);
    let has_quotas = !image.client_quotas().is_empty();
    let moved = find_moved_partitions(&call, &image, &request);
    drop(image); // The request may wait long.

    let context = call.context.clone();
    let scope = Arc::clone(&call.scope);
    let fetch = Arc::new(Fetch { request, context, moved, scope });
    let plan = plan_and_wait(&call, &fetch, deadline).await?;
    if has_quotas {
        Box::pin(respond_within_quota(&call, plan, session)).await
    } else {
        read_and_encode_response(&call, plan, session).await
    }
}

/// Returns a complete plan whose memory is reserved, once it has enough records or time is up.
async fn plan_and_wait(
    call: &ApiCall,
    fetch: &Arc<Fetch>,
    deadline: Instant,
) -> Result<Box<FetchPlan>, CloseConnection> {
    let memory = &call.scope.memory;
    let mut may_wait = true;
    let mut is_linearizable = false;
    let mut portion_bytes = None;
    let mut reserved_bytes = 0;
    loop {
        let portion = portion_bytes.take().unwrap_or_else(|| memory.fair_share_bytes());
        let mut plan = FetchPlan::new(fetch, may_wait, portion);
        plan.reserved_bytes = mem::take(&mut reserved_bytes);
        plan = plan_next(call, plan, is_linearizable).await?;
        while !plan.is_complete() && !plan.lacks_memory() {
            plan = plan_next(call, plan, is_linearizable).await?;
        }
        if plan.is_unconfirmed && !is_linearizable {
            drop(plan);
            Box::pin(call.read_barrier()).await?;
            is_linearizable = true;
        } else if plan.lacks_memory() {
            portion_bytes = Some(plan.portion_bytes);
            reserved_bytes = plan.needed_bytes;
            drop(plan); // A waiting plan would keep records in memory.
            call.reserve(reserved_bytes).await?;
        } else if let Some(delayed) = plan.delayed.take() {
            drop(plan);
            may_wait = wait_for_records(call, &fetch.request, &delayed, deadline).await?;
            is_linearizable = false;
        } else {
            debug_assert!(plan.is_complete());
            return Ok(plan);
        }
    }
}

/// Keeps only the first occurrence of each partition, as Kafka does. `max_bytes` would not limit
/// the cost of the repetitions: each would list its aborted transactions, and read a batch from
/// storage only to learn that the batch does not fit.
fn drop_repeated_partitions(request: &mut FetchRequest) {
    if let [topic] = &request.topics[..]
        && topic.partitions.is_sorted_by(|a, b| a.partition < b.partition)
    {
        return;
    }
    let mut topics = foldhash::HashMap::default();
    let mut seen = foldhash::HashSet::default();
    for (index, topic) in request.topics.iter_mut().enumerate() {
        let first = *topics.entry((topic.topic.clone(), topic.topic_id)).or_insert(index);
        topic.partitions.retain(|partition| seen.insert((first, partition.partition)));
    }
}

/// Waits until enough records are durable, without the memory for a plan. Returns `false` if the
/// request must not wait any longer.
async fn wait_for_records(
    call: &ApiCall,
    request: &FetchRequest,
    delayed: &DelayedFetch,
    deadline: Instant,
) -> Result<bool, CloseConnection> {
    let memory = &call.scope.memory;
    let partitions: usize = request.topics.iter().map(|topic| topic.partitions.len()).sum();
    let unused_bytes = partitions * PLANNED_PARTITION_BYTES;
    memory.shrink(unused_bytes);
    let blocked = memory.account().blocked(BlockedOn::LongPoll);
    let may_wait = tokio::select! {
        // If the fetch was woken while it was planned, `timeout_at` succeeds even after the
        // deadline, so the clock decides.
        _ = timeout_at(deadline, delayed.wait()) => Instant::now() < deadline,
        () = memory.account().interrupted() => false,
        () = call.server.wait_for_shutdown() => false,
    };
    drop(blocked);
    call.scope.authorization.restart_grace_period();
    call.reserve(unused_bytes).await.map(|()| may_wait)
}

async fn plan_next(
    call: &ApiCall,
    plan: Box<FetchPlan>,
    is_linearizable: bool,
) -> Result<Box<FetchPlan>, CloseConnection> {
    if is_linearizable {
        let planned =
            call.server.broker.read_applied(|broker| plan.plan_partitions(broker, broker.image()));
        return Ok(planned.await?);
    }
    // Plan against the published image, which is durable. The reference is weak, so that a job in
    // the queue does not keep a replaced image in memory.
    let published = Arc::downgrade(&call.fresh_image().await?);
    let planned = call.server.broker.read_local(move |broker| {
        let published = published.upgrade();
        let mut plan = plan.plan_partitions(broker, published.as_deref().unwrap_or(broker.image()));
        // The job may have waited long, and then found records produced after a revocation.
        plan.is_unconfirmed |= published.is_none_or(|image| {
            image.permissions_version() != broker.image().permissions_version()
        });
        plan
    });
    Ok(planned.await?)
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
        let topic = find_topic(&authorizer, requested, call.context.version).ok()?;
        Some(requested.partitions.iter().map(move |partition| (topic, partition.partition)))
    });
    call.context.connection_state.redirector.take_moved(Some(leaders), topics.flatten())
}

#[expect(clippy::unnecessary_box_returns, reason = "a plan moves between threads")]
impl FetchPlan {
    /// Starts a plan whose records take about `portion_bytes` of memory at most.
    fn new(fetch: &Arc<Fetch>, may_wait: bool, portion_bytes: usize) -> Box<Self> {
        let request = &fetch.request;
        let max_bytes = u64::try_from(request.max_bytes).unwrap_or(0).min(MAX_FETCH_BYTES);
        let max_bytes = max_bytes.min((portion_bytes / 2).max(MIN_FETCH_BYTES) as u64);
        Box::new(Self {
            fetch: Arc::clone(fetch),
            topics: Vec::with_capacity(request.topics.len()),
            max_bytes,
            budget: ReadBudget::new(max_bytes, 0),
            concurrent_reads: 1,
            may_wait: may_wait && request.max_wait_ms > 0,
            is_unconfirmed: false,
            delayed: None,
            portion_bytes,
            reserved_bytes: 0,
            needed_bytes: 0,
        })
    }

    /// Returns the next partition to plan.
    fn position(&self) -> RequestPosition {
        if let Some((last, before)) = self.topics.split_last()
            && last.partitions.len() < self.fetch.request.topics[before.len()].partitions.len()
        {
            return RequestPosition { topic: before.len(), partition: last.partitions.len() };
        }
        RequestPosition { topic: self.topics.len(), partition: 0 }
    }

    fn is_complete(&self) -> bool {
        self.position().topic == self.fetch.request.topics.len()
    }

    fn lacks_memory(&self) -> bool {
        self.needed_bytes > self.reserved_bytes
    }

    /// Plans the reads of the next partitions, and waits for them if there are too few records.
    fn plan_partitions(mut self: Box<Self>, broker: &Broker, image: &MetadataImage) -> Box<Self> {
        let fetch = Arc::clone(&self.fetch);
        let Fetch { request, context, moved, .. } = &*fetch;
        let is_read_committed = request.isolation_level == READ_COMMITTED;
        let nodes = if request.rack_id.is_empty() {
            Vec::new()
        } else {
            broker.live_nodes(&context.client)
        };
        let authorizer = context.authorizer(image);

        let mut logs = Vec::new();
        let mut remaining = MAX_ELEMENTS_PER_JOB;
        while remaining > 0 && !self.is_complete() {
            let RequestPosition { topic: index, partition: first } = self.position();
            let requested = &request.topics[index];
            let topic = find_topic(&authorizer, requested, context.version);
            if first == 0 {
                let name = requested.topic.clone();
                let id = requested.topic_id;
                let partitions = Vec::with_capacity(requested.partitions.len());
                let counted = topic.ok().filter(|_| context.client.listener != CONSOLE_LISTENER);
                let traffic = counted.map(|topic| Arc::clone(&topic.traffic));
                self.topics.push(TopicFetchResult { name, id, traffic, partitions });
            }
            for partition in requested.partitions[first..].iter().take(remaining) {
                let log = topic.and_then(|topic| {
                    let id = (topic.id, partition.partition);
                    if moved.as_ref().is_some_and(|moved| moved.contains(&id)) {
                        return Err(ResponseError::NotLeaderOrFollower);
                    }
                    topic
                        .log_name(partition.partition)
                        .ok_or(ResponseError::UnknownTopicOrPartition)
                });
                let replica = topic.ok().and_then(|topic| {
                    preferred_read_replica(&nodes, &request.rack_id, topic, partition.partition)
                });
                let planned = plan_partition(
                    broker.engine(),
                    log,
                    partition,
                    replica,
                    is_read_committed,
                    &mut self.budget,
                );
                self.may_wait &= planned.error.is_none() && planned.preferred_replica.is_none();
                if self.planned_bytes() > 0 && planned.is_truncated(partition, is_read_committed) {
                    self.may_wait = false;
                }
                self.is_unconfirmed |= planned.error.is_some_and(may_be_stale);
                logs.extend(log.ok().filter(|_| self.missing_bytes() > 0));
                self.topics[index].partitions.push(planned);
                remaining -= 1;
            }
            remaining = remaining.saturating_sub(1);
        }

        if self.missing_bytes() > 0 {
            self.delay(broker, &logs);
        } else {
            self.delayed = None;
        }
        // Other requests run before this request continues, so the plan must not keep records for
        // which it has no memory reserved.
        if self.delayed.is_some() && self.is_complete() {
            self.drop_records();
        } else {
            self.reserve_memory();
        }
        self
    }

    /// Returns how many more bytes the request waits for.
    fn missing_bytes(&self) -> u64 {
        let min_bytes =
            u64::try_from(self.fetch.request.min_bytes).unwrap_or(0).min(self.max_bytes);
        if self.may_wait { min_bytes.saturating_sub(self.planned_bytes()) } else { 0 }
    }

    fn planned_bytes(&self) -> u64 {
        self.max_bytes - self.budget.remaining_bytes()
    }

    /// Waits for these logs to grow. If an open transaction holds back records, any append wakes
    /// the fetch, because those records may already be enough.
    fn delay(&mut self, broker: &Broker, logs: &[&str]) {
        let bounds = || logs.iter().filter_map(|log| broker.engine().bounds(log));
        let is_growing = bounds().any(|log| log.next_offset > log.high_watermark);
        let has_open_transaction = self.fetch.request.isolation_level == READ_COMMITTED
            && bounds().any(|log| log.last_stable_offset < log.high_watermark);
        let missing_bytes = if has_open_transaction { 1 } else { self.missing_bytes() };
        let delayed = self.delayed.get_or_insert_with(DelayedFetch::new);
        broker.delayed_fetches().add(delayed, logs.iter().copied(), missing_bytes, is_growing);
    }

    fn reads(&self) -> impl Iterator<Item = &TransactionalReadPlan> {
        let partitions = self.topics.iter().flat_map(|topic| &topic.partitions);
        partitions.filter_map(|partition| partition.records.as_ref())
    }

    /// Reserves the memory for the planned records if that is possible at once. Otherwise drops
    /// them, since the request may wait long behind others on its connection.
    fn reserve_memory(&mut self) {
        let mut bytes = 0;
        let mut remote_reads = 0;
        let mut excess_bytes = 0;
        for read in self.reads() {
            // Records from storage are copied into the response.
            let copies = if read.needs_io() { 2 } else { 1 };
            bytes += copies * lossless_cast::<_, usize>(read.records.size_bytes());
            bytes += read.search_bytes();
            remote_reads += usize::from(read.is_remote());
            excess_bytes = excess_bytes.max(lossless_cast(read.records.max_excess_bytes()));
        }

        if remote_reads == 0 {
            // The first batch may exceed the limits. In addition, a later batch is read and copied
            // only to learn its size.
            bytes += 3 * excess_bytes;
        } else {
            bytes = bytes.max(excess_bytes);
            let read_bytes = READ_THREAD_BYTES.max(excess_bytes);
            self.concurrent_reads =
                (self.portion_bytes / 2 / read_bytes).clamp(1, MAX_REMOTE_READS);
            bytes += remote_reads.min(self.concurrent_reads) * read_bytes;
        }

        let memory = &self.fetch.scope.memory;
        self.needed_bytes = bytes.min(self.reserved_bytes.midpoint(memory.max_growth_bytes()));
        if memory.try_grow(self.needed_bytes.saturating_sub(self.reserved_bytes)) {
            self.reserved_bytes = self.reserved_bytes.max(self.needed_bytes);
        } else {
            self.drop_records();
        }
    }

    fn drop_records(&mut self) {
        let partitions = self.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
        partitions.for_each(|partition| partition.records = None);
    }
}

impl Drop for FetchPlan {
    fn drop(&mut self) {
        self.fetch.scope.memory.shrink(self.reserved_bytes);
    }
}

/// Returns whether an error may be due to stale or undurable state.
fn may_be_stale(error: ResponseError) -> bool {
    matches!(
        error,
        ResponseError::OffsetOutOfRange
            | ResponseError::TopicAuthorizationFailed
            | ResponseError::UnknownTopicId
            | ResponseError::UnknownTopicOrPartition
    )
}

/// Looks up a requested topic by name or by id, depending on the request version.
fn find_topic<'a>(
    authorizer: &Authorizer<'a>,
    requested: &FetchTopic,
    version: i16,
) -> Result<&'a topics::Topic, ResponseError> {
    if version >= FIRST_VERSION_WITH_TOPIC_IDS {
        return authorizer.topic_by_id(requested.topic_id);
    }
    authorizer.topic(&requested.topic)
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
        aborted: is_read_committed.then(Vec::new),
    };
    let log = match log {
        Ok(_) if requested.current_leader_epoch > LEADER_EPOCH => {
            Err(ResponseError::UnknownLeaderEpoch)
        }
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

    let start = bounds.map_or(0, |bounds| bounds.start_offset);
    let next = bounds.map_or(0, |bounds| bounds.next_offset);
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
    let end =
        if is_read_committed { partition.last_stable_offset } else { partition.high_watermark };
    let end = end.cast_unsigned();
    let gap_end = (fetch_offset < end).then(|| trailing_gap_end(engine, log, fetch_offset));
    // Compaction can leave an empty batch, which some clients never get past. That batch is skipped
    // if records follow it. Otherwise it gets a budget of its own, so that it does not count toward
    // `min_bytes` and those clients do not fetch it in a busy loop.
    let (fetch_offset, budget) = match gap_end.flatten() {
        None => (fetch_offset, budget),
        Some(gap_end) if gap_end < end => (gap_end, budget),
        Some(_) => (fetch_offset, &mut ReadBudget::new(0, 0)),
    };

    let records = if is_read_committed {
        engine.read_committed(log, fetch_offset, max_bytes, budget)
    } else {
        engine.read(log, fetch_offset, max_bytes, budget)
    };
    let aborted =
        if is_read_committed { engine.aborted_transactions(log, fetch_offset) } else { None };
    let records = records.map(|records| TransactionalReadPlan { records, aborted });
    let is_remote = records.as_ref().is_some_and(TransactionalReadPlan::is_remote);
    PartitionFetchResult { remote_log: is_remote.then(|| log.into()), records, ..partition }
}

/// Responds with the planned records, or with none if the client's quota is exhausted.
async fn respond_within_quota(
    call: &ApiCall,
    plan: Box<FetchPlan>,
    session: Option<FetchSession>,
) -> ResponseResult {
    let framer = call.response_framer();
    let quota = Quota::find(call, &call.server.broker.image(), QuotaKind::ConsumerByteRate);
    // Count only the reads whose size is known. For the others the plan has only their limits,
    // which add up to far more than a response can hold.
    let known = plan.reads().filter(|read| read.records.is_size_known());
    let bytes = plan.planned_bytes().max(known.map(|read| read.records.size_bytes()).sum());
    if let Some(Err(throttle_time_ms)) = quota.as_ref().map(|quota| quota.admit_fetch(bytes)) {
        let id =
            session.map_or(NO_SESSION, |session| session.complete_throttled(&plan.fetch.request));
        let response = FetchResponse::default().with_session_id(id);
        return framer.encode(&response.with_throttle_time_ms(throttle_time_ms));
    }
    let response = read_and_encode_response(call, plan, session).await;
    if let Some(quota) = quota {
        quota.settle_fetch(bytes, &response);
    }
    response
}

/// Reads the records, on a blocking thread if they are not in memory, and encodes the response.
async fn read_and_encode_response(
    call: &ApiCall,
    mut plan: Box<FetchPlan>,
    session: Option<FetchSession>,
) -> ResponseResult {
    let is_on_disk = plan.reads().any(TransactionalReadPlan::needs_io);
    let is_remote = is_on_disk && plan.reads().any(TransactionalReadPlan::is_remote);
    let framer = call.response_framer();
    let topics = mem::take(&mut plan.topics);
    plan.reserved_bytes = 0; // The memory passes to the response.
    let encode = move |mut topics| {
        let session_id = session.map_or(NO_SESSION, |session| session.complete(&mut topics));
        response::encode(framer, 0, session_id, topics)
    };
    if is_remote {
        return encode(Box::pin(read_remote(call, topics, plan.concurrent_reads)).await?);
    }
    let health = Arc::clone(call.server.broker.health());
    let scope = Arc::clone(&call.scope);
    let read = move || encode(locate_topic_records(&health, &scope.memory, topics));
    if is_on_disk { run_blocking(read).await? } else { read() }
}

/// Reads up to `concurrency` partitions at once, from object storage if necessary. Then prefetches
/// for consumers that are catching up.
async fn read_remote(
    call: &ApiCall,
    mut topics: Vec<TopicFetchResult<TransactionalReadPlan>>,
    concurrency: usize,
) -> Result<Vec<TopicFetchResult<LocatedPayloads>>, CloseConnection> {
    let counts: Vec<_> = topics.iter().map(|topic| topic.partitions.len()).collect();
    let mut reads = Vec::new();
    for topic in &mut topics {
        reads.extend(
            topic.partitions.drain(..).map(|partition| (topic.name.clone(), topic.id, partition)),
        );
    }
    let reads =
        stream::iter(reads.into_iter().enumerate()).map(|(index, (name, id, partition))| {
            let health = Arc::clone(call.server.broker.health());
            let scope = Arc::clone(&call.scope);
            let is_remote = partition.remote_log.is_some();
            let locate = move || {
                (index, locate_partition_records(&health, &scope.memory, &name, id, partition))
            };
            async move { if is_remote { run_blocking(locate).await } else { Ok(locate()) } }
        });
    let mut located: Vec<_> = reads.buffer_unordered(concurrency).try_collect().await?;
    located.sort_unstable_by_key(|(index, _)| *index);

    let mut located = located.into_iter().map(|(_, partition)| partition);
    let topics = topics.into_iter().zip(counts).map(
        |(TopicFetchResult { name, id, traffic, .. }, count)| TopicFetchResult {
            name,
            id,
            traffic,
            partitions: located.by_ref().take(count).collect(),
        },
    );
    let topics: Vec<_> = topics.collect();

    for partition in topics.iter().flat_map(|topic| &topic.partitions) {
        let next = partition.records.as_ref().and_then(LocatedPayloads::next_offset);
        if let (Some(log), Some(next)) = (&partition.remote_log, next)
            && saturating_i64(next) < partition.high_watermark
        {
            remote_prefetch::prefetch(call, log.clone(), next);
        }
    }
    Ok(topics)
}

fn locate_topic_records(
    health: &StorageHealth,
    memory: &Reservation,
    topics: Vec<TopicFetchResult<TransactionalReadPlan>>,
) -> Vec<TopicFetchResult<LocatedPayloads>> {
    let read = |topic: TopicFetchResult<TransactionalReadPlan>| {
        let TopicFetchResult { name, id, traffic, partitions } = topic;
        let partitions = partitions
            .into_iter()
            .map(|partition| locate_partition_records(health, memory, &name, id, partition))
            .collect();
        TopicFetchResult { name, id, traffic, partitions }
    };
    topics.into_iter().map(read).collect()
}

/// Locates a partition's records. Large batches stay on disk until the response is written. An
/// error fails only this partition. The plan cannot know the number of aborted transactions, so if
/// there is no memory for them, the partition fails with a retriable error.
fn locate_partition_records(
    health: &StorageHealth,
    memory: &Reservation,
    topic: &TopicName,
    topic_id: Uuid,
    partition: PartitionFetchResult<TransactionalReadPlan>,
) -> PartitionFetchResult<LocatedPayloads> {
    let mut error = partition.error;
    let mut records = None;
    let mut aborted = Vec::new();
    match partition.records.map(|read| read.locate(memory)) {
        None => {}
        Some(Ok(Some(read))) => {
            records = Some(read.records);
            aborted = read.aborted;
        }
        Some(Ok(None)) => error = Some(ResponseError::NotLeaderOrFollower),
        Some(Err(reason)) => {
            health.report_corruption(&reason);
            let index = partition.index;
            let topic =
                if topic.is_empty() { URL_SAFE_NO_PAD.encode(topic_id) } else { topic.to_string() };
            tracing::error!(topic, partition = index, error = %reason, "failed to read records");
            error = Some(ResponseError::KafkaStorageError);
        }
    }
    PartitionFetchResult {
        index: partition.index,
        error,
        high_watermark: partition.high_watermark,
        last_stable_offset: partition.last_stable_offset,
        log_start_offset: partition.log_start_offset,
        preferred_replica: partition.preferred_replica,
        remote_log: partition.remote_log,
        records,
        aborted: partition.aborted.map(|_| aborted),
    }
}
