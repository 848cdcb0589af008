//! `ShareFetch` and `ShareAcknowledge` (KIP-932), which any broker serves. The acknowledgements and
//! acquisitions of a request are one write, and the response follows when that is durable. If there
//! is nothing to acquire, the acknowledgements are written at once and the request then waits.

mod messages;
pub(crate) mod selection;
pub(crate) mod sessions;
pub(crate) mod start_offsets;

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::share_fetch_request::AcknowledgementBatch;
use kafka_protocol::protocol::StrBytes;
use straum_engine::{
    Command, DeliveryRules, MAX_SHARE_MEMBER_BYTES, Offset, Outcome, ReadBudget, Rejection,
    ShareAction, ShareCommand, SharePartition, ShareRanges, Transition, WriteBatch, partition_log,
};
use straum_protocol::convert::lossless_cast;
use straum_protocol::records::Decompressor;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::messages::{FetchLimits, PartitionId, PartitionResponse, ShareRequest, ShareResponse};
use self::selection::{
    Allowance, Capacity, Proposed, Selection, Transitions, is_sparse, push_transition,
};
use self::sessions::{FINAL_EPOCH, INITIAL_EPOCH, ShareSession};
use crate::api::call::{ApiCall, CloseConnection, PendingResponse, ResponseResult};
use crate::api::errors::to_error_code;
use crate::api::records::decompression::run_decompression;
use crate::api::records::fetch::{MAX_FETCH_BYTES, MAX_WAIT, MIN_FETCH_BYTES};
use crate::api::records::remote_prefetch;
use crate::api::records::transactional_read::{
    ABORTED_BYTES, RecordsAndAborted, TransactionalReadPlan,
};
use crate::api::throttle::Quota;
use crate::api::write_batch::size_limited_write_batch;
use crate::auth::authorizer::Authorizer;
use crate::background::share_groups::{delivery_rules, in_flight_budget};
use crate::broker::delayed_fetches::DelayedFetch;
use crate::broker::handle::run_blocking;
use crate::broker::{Broker, WriteError};
use crate::limits::memory::{BlockedOn, READ_THREAD_BYTES};
use crate::metadata::client_quotas::QuotaKind;
use crate::metadata::group_configs::ShareSettings;
use crate::metadata::image::MetadataImage;
use crate::metadata::topics::Topic;
use crate::metrics::ShareEvent;

/// The memory for each partition of a session while a request is served, in bytes.
const PARTITION_BYTES: usize = 384;

/// The memory for each acknowledgement type in a request, which may become a range, in bytes.
const ACKNOWLEDGEMENT_BYTES: usize = 64;

/// The number of acknowledgement types that take about as long to process as one partition.
const ACKNOWLEDGEMENTS_PER_ELEMENT: usize = 100;

/// Kafka's acknowledgement types.
const ACKNOWLEDGE_GAP: i8 = 0;
const ACKNOWLEDGE_ACCEPT: i8 = 1;
const ACKNOWLEDGE_RELEASE: i8 = 2;
const ACKNOWLEDGE_REJECT: i8 = 3;
const ACKNOWLEDGE_RENEW: i8 = 4;

/// The number of partitions that one job examines.
const MAX_PARTITIONS_PER_JOB: usize = 256;

/// The maximum number of partitions that one fetch acquires records in.
const MAX_CLAIMS: usize = 64;

/// How long a fetch waits for another one to finish reading the same partition.
const MAX_TURN_WAIT: Duration = Duration::from_secs(1);

/// The pause before planning again after a race, which lets this broker catch up with its winner.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// How long a fetch that waits for nothing may still plan again.
const RETRY_TIME: Duration = Duration::from_millis(500);

/// What is read beyond the estimated size of the wanted records, in bytes.
const READ_MARGIN_BYTES: u64 = 32 * 1024;

/// The factor by which that margin grows after each attempt that acquires nothing, as happens
/// within a large aborted transaction.
const READ_MARGIN_GROWTH: u64 = 8;

pub(crate) fn handle(call: &ApiCall) -> Result<PendingResponse, CloseConnection> {
    let request = ShareRequest::decode(call)?;
    let call = call.clone();
    let received_at = Instant::now();
    Ok(Box::pin(async move {
        match begin(&call, &request).await? {
            Ok(session) => Exchange::new(&call, request, session, received_at).respond().await,
            Err(error) => {
                ShareResponse { error_code: error.code(), ..Default::default() }.encode(&call)
            }
        }
    }))
}

/// Validates and authorizes a request as a whole, and returns its session.
async fn begin(
    call: &ApiCall,
    request: &ShareRequest,
) -> Result<Result<Arc<ShareSession>, ResponseError>, CloseConnection> {
    let ShareRequest { group, member, limits, is_renewal, .. } = request;
    let image = call.image_where(|authorizer| authorizer.authorize_group(group).is_ok()).await?;
    let asks_for_records = limits.is_some_and(|limits| {
        let FetchLimits { max_wait_ms, min_bytes, max_bytes, max_records, .. } = limits;
        [max_wait_ms, min_bytes, max_bytes, max_records] != [0; 4]
    });
    let is_valid = !group.is_empty()
        && (1..=MAX_SHARE_MEMBER_BYTES).contains(&member.len())
        && !(*is_renewal && asks_for_records);
    let allowed = call.context.authorizer(&image).authorize_group(group);
    let valid = if is_valid { Ok(()) } else { Err(ResponseError::InvalidRequest) };
    let sessions = &call.server.share_sessions;
    Ok(allowed
        .and(valid)
        .and_then(|()| sessions.begin_request(call, request, image.max_share_sessions())))
}

fn find_partition<'a>(
    authorizer: &Authorizer<'a>,
    (topic, index): PartitionId,
) -> Result<(&'a Topic, &'a str), ResponseError> {
    let topic = authorizer.topic_by_id(topic)?;
    Ok((topic, topic.log_name(index).ok_or(ResponseError::UnknownTopicOrPartition)?))
}

/// Converts a partition's acknowledgements. Returns `None` if they are invalid.
fn parse_acknowledgements(
    batches: &[AcknowledgementBatch],
    may_renew: bool,
) -> Option<Transitions> {
    let mut transitions = Transitions::new();
    let mut end = 0;
    for AcknowledgementBatch { first_offset, last_offset, acknowledge_types: types, .. } in batches
    {
        let first = u64::try_from(*first_offset).ok().filter(|first| *first >= end)?;
        end = u64::try_from(*last_offset).ok().filter(|last| *last >= first)? + 1;
        // A batch has one type for all its offsets, or one type for each offset.
        let step = match types.len() as u64 {
            1 => end - first,
            count => (count == end - first).then_some(1)?,
        };
        for (kind, index) in types.iter().zip(0..) {
            let transition = match *kind {
                // A gap is accepted, because it needs no dead letter.
                ACKNOWLEDGE_GAP | ACKNOWLEDGE_ACCEPT => Transition::Accept,
                ACKNOWLEDGE_RELEASE => Transition::Release,
                ACKNOWLEDGE_REJECT => Transition::Reject,
                ACKNOWLEDGE_RENEW if may_renew => Transition::Renew,
                _ => return None,
            };
            push_transition(&mut transitions, first + index..first + index + step, transition);
        }
    }
    Some(transitions)
}

/// Returns the number of offsets whose transition satisfies a predicate.
fn count_offsets(transitions: &Transitions, predicate: impl Fn(Transition) -> bool) -> u64 {
    let matching = transitions.iter().filter(|(_, transition)| predicate(*transition));
    matching.map(|(offsets, _)| offsets.end - offsets.start).sum()
}

/// The group of a request, with its configs as of one attempt.
#[derive(Debug)]
struct Group {
    id: StrBytes,
    settings: ShareSettings,
    read_margin_bytes: u64,
    /// What the request waits for if it acquires nothing.
    delayed: Arc<DelayedFetch>,
}

/// The exclusive right, at this broker, to plan an acquisition in a share-partition.
type Turn = OwnedMutexGuard<Vec<Weak<Transitions>>>;

/// A partition that a fetch may acquire records in.
#[derive(Debug)]
struct Candidate {
    id: PartitionId,
    log: Box<str>,
    /// The number of its records that the request accepts, which frees capacity for others.
    accepted: u64,
}

/// A selection that has been started, and the read that completes it, if any is needed.
struct PlannedSelection {
    selection: Selection,
    read: Option<TransactionalReadPlan>,
}

/// The result of one attempt to acquire records.
struct Attempt {
    has_acquired: bool,
    /// What to wait for before the next attempt.
    delayed: Arc<DelayedFetch>,
}

/// The partitions of a topic in which a group has no share-partition yet.
struct MissingPartitions<'a> {
    topic: &'a Topic,
    ids: Vec<PartitionId>,
}

/// The records that a fetch has selected in a partition.
struct Claim<'a> {
    id: PartitionId,
    topic: &'a Topic,
    log: &'a str,
    selection: Selection,
    turn: Turn,
}

/// A claim that is being written. Other fetches plan around it until it is dropped.
struct Acquisition<'a> {
    id: PartitionId,
    topic: &'a Topic,
    selection: Selection,
    transitions: Arc<Transitions>,
    _proposed: Arc<Proposed>,
}

impl<'a> Claim<'a> {
    fn into_acquisition(self) -> (Acquisition<'a>, Turn) {
        let Self { id, topic, mut selection, mut turn, .. } = self;
        let transitions = Arc::new(mem::take(&mut selection.transitions));
        turn.push(Arc::downgrade(&transitions));
        let proposed = Arc::clone(Turn::mutex(&turn));
        (Acquisition { id, topic, selection, transitions, _proposed: proposed }, turn)
    }
}

/// Planning, on the broker's thread.
impl Group {
    fn readable(&self, broker: &Broker, log: &str) -> Range<Offset> {
        broker.engine().bounds(log).map_or(0..0, |bounds| {
            let is_read_committed = self.settings.is_read_committed;
            bounds.start_offset..if is_read_committed {
                bounds.last_stable_offset
            } else {
                bounds.high_watermark
            }
        })
    }

    /// Returns the capacity of a share-partition once the request has `accepted` some records.
    fn capacity(&self, broker: &Broker, share: &SharePartition, accepted: u64) -> Capacity {
        let budget = in_flight_budget(broker.state_limit_bytes());
        let allowance = broker.engine().in_flight_allowance(&self.id, budget);
        let accepted = accepted.min(share.in_flight_count());
        // Beyond the budget, no new record is acquired until the released records have been
        // delivered again. Otherwise the released records would pile up.
        let must_shrink = allowance == 0 && share.available_count() > 0;
        let max_in_flight = if must_shrink { 0 } else { u64::from(self.settings.max_in_flight) };
        Capacity {
            new: max_in_flight.saturating_sub(share.in_flight_count() - accepted),
            total: share.affordable_count(allowance) + accepted,
        }
    }

    fn wait_for(&self, broker: &Broker, log: &str) {
        let bounds = broker.engine().bounds(log);
        let is_growing = bounds.is_some_and(|bounds| bounds.next_offset > bounds.high_watermark);
        broker.delayed_fetches().add_share_fetch(&self.delayed, log, is_growing);
    }

    /// Returns whether a partition may have records to acquire or skip, and otherwise waits for
    /// some. Also returns `true` if the share-partition has yet to be created.
    fn examine(&self, broker: &Broker, candidate: &Candidate) -> bool {
        let Candidate { log, accepted, .. } = candidate;
        let Some(share) = broker.engine().share_partition(&self.id, log) else { return true };
        let has_records = share.available_count() > 0
            || share.next_offset() < self.readable(broker, log).end
                && self.capacity(broker, share, *accepted).after(0) > 0;
        if !has_records {
            self.wait_for(broker, log);
        }
        has_records
    }

    /// Starts a selection and plans its read. Returns `None` if there is no share-partition.
    fn plan(
        &self,
        broker: &Broker,
        Candidate { log, accepted, .. }: &Candidate,
        proposed: &[Arc<Transitions>],
        allowance: Allowance,
    ) -> Option<PlannedSelection> {
        let engine = broker.engine();
        let readable = self.readable(broker, log);
        let share = engine.share_partition(&self.id, log)?;
        let capacity = self.capacity(broker, share, *accepted);
        let selection = Selection::new(share, proposed, readable, capacity, allowance);
        let Some((from, bounds)) = selection.next_offset().zip(engine.bounds(log)) else {
            self.wait_for(broker, log);
            return Some(PlannedSelection { selection, read: None });
        };
        // `MaxBytes` is 50 MiB by default, which is far more than `MaxRecords` usually takes.
        let record_bytes =
            bounds.size_bytes / (bounds.next_offset - bounds.start_offset).max(1) + 1;
        let wanted_bytes = (record_bytes + record_bytes / 4).saturating_mul(allowance.records);
        let max_bytes = wanted_bytes.saturating_add(self.read_margin_bytes).min(allowance.bytes);
        let budget = &mut ReadBudget::new(max_bytes, 0);

        let is_read_committed = self.settings.is_read_committed;
        let records = if is_read_committed {
            engine.read_committed(log, from, max_bytes, budget)
        } else {
            engine.read(log, from, max_bytes, budget)
        };
        let aborted = if is_read_committed { engine.aborted_transactions(log, from) } else { None };
        let read = records.map(|records| TransactionalReadPlan { records, aborted });
        Some(PlannedSelection { selection, read })
    }
}

/// A request in progress.
struct Exchange<'a> {
    call: &'a ApiCall,
    request: ShareRequest,
    session: Arc<ShareSession>,
    received_at: Instant,
    /// The partitions to fetch from, without those that have failed.
    partitions: Vec<PartitionId>,
    /// The valid acknowledgements that have yet to be written.
    acknowledgements: BTreeMap<PartitionId, Transitions>,
    response: ShareResponse,
    /// Whether the last attempt should be repeated without waiting for records.
    should_retry: bool,
    has_waited: bool,
    quota: Option<Quota<'a>>,
    /// What the quota has been charged so far.
    charged_bytes: u64,
    read_margin_bytes: u64,
}

impl<'a> Exchange<'a> {
    fn new(
        call: &'a ApiCall,
        request: ShareRequest,
        session: Arc<ShareSession>,
        received_at: Instant,
    ) -> Self {
        Self {
            call,
            request,
            session,
            received_at,
            partitions: Vec::new(),
            acknowledgements: BTreeMap::new(),
            response: ShareResponse::default(),
            should_retry: false,
            has_waited: false,
            quota: None,
            charged_bytes: 0,
            read_margin_bytes: READ_MARGIN_BYTES,
        }
    }

    fn partition(&mut self, id: PartitionId) -> &mut PartitionResponse {
        self.response.partitions.entry(id).or_default()
    }

    async fn respond(mut self) -> ResponseResult {
        let call = self.call;
        let image = self.prepare().await?;
        self.quota = self
            .request
            .limits
            .and_then(|_| Quota::find(call, &image, QuotaKind::ConsumerByteRate));
        let mut limits = self.request.limits.unwrap_or_default();
        let broker_limit = image.broker_configs().fetch_max_bytes().unwrap_or(i32::MAX);
        limits.max_bytes =
            limits.max_bytes.min(broker_limit.unsigned_abs().into()).min(MAX_FETCH_BYTES);
        drop(image); // The request may wait long.
        if let Some(quota) = self.quota.as_ref().filter(|_| limits.max_records > 0) {
            limits.max_bytes = limits.max_bytes.min(quota.max_fetch_bytes());
            let last_bytes = self.session.last_charged_bytes.load(Ordering::Relaxed);
            if let Err(throttle_time_ms) = quota.check_turn(last_bytes.max(limits.max_bytes)) {
                self.response.throttle_time_ms = throttle_time_ms;
                limits.max_records = 0;
            }
        }

        let served = self.serve(limits).await;
        if self.request.epoch == FINAL_EPOCH {
            // A task of its own completes the release even if the connection closes.
            tokio::spawn(call.server.share_sessions.close(&self.session)).await.ok();
        }
        let is_throttled = self.response.throttle_time_ms != 0;
        let response = served.and_then(|()| self.response.encode(call));
        if let Some(quota) = &self.quota {
            quota.settle_fetch(self.charged_bytes, &response);
            if limits.max_records > 0 && !is_throttled {
                self.session.last_charged_bytes.store(self.charged_bytes, Ordering::Relaxed);
            }
        }
        response
    }

    /// Validates the acknowledgements, and confirms that the partitions that seem to be missing or
    /// forbidden are so.
    async fn prepare(&mut self) -> Result<Arc<MetadataImage>, CloseConnection> {
        let call = self.call;
        let count = self.session.partition_count();
        let types: usize =
            self.request.acknowledgements().map(|batch| batch.acknowledge_types.len()).sum();
        call.reserve(count * PARTITION_BYTES + types * ACKNOWLEDGEMENT_BYTES).await?;
        if call.expect_elements(count + types / ACKNOWLEDGEMENTS_PER_ELEMENT) {
            tokio::task::yield_now().await;
        }
        let wants_records = |limits: FetchLimits| limits.max_records > 0 && limits.max_bytes > 0;
        if self.request.limits.is_some_and(wants_records) && self.request.epoch != FINAL_EPOCH {
            // Another connection may have added partitions since.
            self.partitions = self.session.next_partitions(count);
        }
        let named = self.partitions.iter().chain(self.request.partitions.keys());
        let image = call
            .image_where(|authorizer| {
                named.copied().all(|id| find_partition(authorizer, id).is_ok())
            })
            .await?;
        // `latest` must be resolved now, even if other partitions have enough records for a while.
        if self.request.partitions.values().any(Vec::is_empty) {
            self.initialize(&call.context.authorizer(&image)).await?;
        }

        let settings = image.group_settings(&self.request.group).share;
        for (id, batches) in mem::take(&mut self.request.partitions) {
            if self.request.epoch == INITIAL_EPOCH || self.request.limits.is_none() {
                self.partition(id);
            }
            if let Err(error) = find_partition(&call.context.authorizer(&image), id) {
                self.partition(id).fetch_error_code = error.code();
            }
            if batches.is_empty() {
                continue;
            }
            let renews = |parsed: &Transitions| {
                parsed.iter().any(|(_, transition)| *transition == Transition::Renew)
            };
            match parse_acknowledgements(&batches, self.request.is_renewal) {
                None => self.fail_acknowledgement(id, ResponseError::InvalidRequest),
                Some(parsed) if renews(&parsed) && !settings.allows_renewal => {
                    self.fail_acknowledgement(id, ResponseError::InvalidRecordState);
                }
                Some(parsed) => _ = self.acknowledgements.insert(id, parsed),
            }
        }
        Ok(image)
    }

    fn fail_acknowledgement(&mut self, id: PartitionId, error: ResponseError) {
        self.partition(id).acknowledge_error_code = error.code();
    }

    /// Makes attempts until records are acquired or time is up, and the acknowledgements are
    /// written.
    async fn serve(&mut self, limits: FetchLimits) -> Result<(), CloseConnection> {
        let deadline = self.received_at + Duration::from_millis(limits.max_wait_ms).min(MAX_WAIT);
        let call = self.call;
        let memory_bytes = self.call.scope.memory.bytes();
        let connection = &call.context.connection_state;
        let started_at = Instant::now();
        loop {
            let Attempt { has_acquired, delayed } = self.attempt(limits).await?;
            if has_acquired {
                self.session.rotate();
                return Ok(());
            }
            call.scope.memory.resize(memory_bytes);
            let can_acquire = limits.max_records > 0 && !self.partitions.is_empty();
            let may_retry = Instant::now() < deadline.max(started_at + RETRY_TIME);
            if !self.acknowledgements.is_empty() || self.should_retry && may_retry {
                continue;
            }
            let has_failed = |partition: &PartitionResponse| {
                partition.fetch_error_code == ResponseError::KafkaStorageError.code()
            };
            // Clients repeat a failed fetch at once, so an early response would make them spin.
            if !can_acquire && !self.response.partitions.values().any(has_failed) {
                return Ok(());
            }

            let account = call.scope.memory.account();
            let _blocked = account.blocked(BlockedOn::LongPoll);
            let is_woken = tokio::select! {
                woken = timeout_at(deadline, delayed.wait()) => woken.is_ok(),
                () = connection.disconnected.wait() => false,
                () = account.interrupted() => false,
                () = call.server.wait_for_shutdown() => false,
            };
            call.scope.authorization.restart_grace_period();
            if !is_woken || Instant::now() >= deadline {
                return Ok(());
            }
            self.has_waited = true;
        }
    }

    /// Selects records, and writes their acquisition with the pending acknowledgements.
    async fn attempt(&mut self, limits: FetchLimits) -> Result<Attempt, CloseConnection> {
        let acknowledging = if self.acknowledgements.is_empty() {
            None
        } else {
            Some(Arc::clone(&self.session.acknowledging).lock_owned().await)
        };
        let call = self.call;
        let image = self.call.fresh_image().await?;
        let id = self.request.group.clone();
        let authorizer = call.context.authorizer(&image);
        let settings = image.group_settings(&id).share;
        let group = Arc::new(Group {
            id,
            settings,
            read_margin_bytes: self.read_margin_bytes,
            delayed: DelayedFetch::new(),
        });
        self.response.lock_duration_ms = group.settings.lock_duration_ms;
        self.should_retry = false;

        let mut candidates = VecDeque::new();
        let group_access = authorizer.authorize_group(&group.id);
        for id in self.partitions.clone() {
            match group_access.and_then(|()| find_partition(&authorizer, id)) {
                Ok((_, log)) => {
                    let accepted = self.acknowledgements.get(&id);
                    let accepted = accepted.map_or(0, |transitions| {
                        count_offsets(transitions, |transition| transition == Transition::Accept)
                    });
                    candidates.push_back(Candidate { id, log: log.into(), accepted });
                }
                Err(ResponseError::GroupAuthorizationFailed) => self.partitions.clear(),
                Err(error) => self.partition(id).fetch_error_code = error.code(),
            }
        }

        let portion_bytes = (call.scope.memory.fair_share_bytes() / 4).max(MIN_FETCH_BYTES);
        let allowance = Allowance {
            records: limits.max_records,
            bytes: limits.max_bytes.min(portion_bytes as u64),
            is_exact: limits.is_exact,
            is_unused: true,
            delivery_limit: group.settings.delivery_limit,
        };
        let mut claims = self.claim_records(&authorizer, &group, candidates, allowance).await?;
        if !claims.is_empty() {
            // Claiming may have waited, and then read records that were produced after a
            // revocation.
            let image = call.fresh_image().await?;
            let authorizer = call.context.authorizer(&image);
            if authorizer.authorize_group(&group.id).is_err()
                || claims.iter().any(|claim| find_partition(&authorizer, claim.id).is_err())
            {
                claims.clear();
                self.should_retry = true;
            }
        }
        if let Err(throttle_time_ms) = self.charge_quota(&claims) {
            self.response.throttle_time_ms = throttle_time_ms;
            claims.clear();
            self.partitions.clear();
        }
        if !claims.is_empty() {
            self.read_margin_bytes = self.read_margin_bytes.saturating_mul(READ_MARGIN_GROWTH);
        }

        let has_acquired = self.write(&image, &group, claims, acknowledging).await?;
        self.partitions =
            self.partitions.iter().copied().filter(|id| !self.has_failed(*id)).collect();
        Ok(Attempt { has_acquired, delayed: Arc::clone(&group.delayed) })
    }

    /// Charges the first claims to the quota before they are written, so that concurrent fetches
    /// take turns. The error is the throttle time.
    fn charge_quota(&mut self, claims: &[Claim<'_>]) -> Result<(), i32> {
        let bytes = claims.iter().map(|claim| claim.selection.batches.len() as u64).sum();
        if let Some(quota) = self.quota.as_ref().filter(|_| bytes > 0 && self.charged_bytes == 0) {
            quota.admit_fetch(bytes)?;
            self.charged_bytes = bytes;
        }
        Ok(())
    }

    /// Selects records in one partition after another. A partition that another fetch is reading is
    /// waited for only if there is nothing else, so no fetch waits while it holds a turn.
    async fn claim_records<'i>(
        &mut self,
        authorizer: &Authorizer<'i>,
        group: &Arc<Group>,
        mut candidates: VecDeque<Candidate>,
        mut allowance: Allowance,
    ) -> Result<Vec<Claim<'i>>, CloseConnection> {
        let server = &self.call.server;
        let mut claims = Vec::new();
        let mut busy = Vec::new();
        while !candidates.is_empty() && !allowance.is_spent() && claims.len() < MAX_CLAIMS {
            let count = candidates.len().min(MAX_PARTITIONS_PER_JOB);
            let mut slice: Vec<_> = candidates.drain(..count).collect();
            let job_group = Arc::clone(group);
            let examined = server.broker.read_local(move |broker| {
                slice.retain(|candidate| job_group.examine(broker, candidate));
                slice
            });
            for candidate in examined.await? {
                if allowance.is_spent() || claims.len() == MAX_CLAIMS {
                    break;
                }
                let proposed = server.share_acquisitions.get(&group.id, candidate.id);
                match Arc::clone(&proposed).try_lock_owned() {
                    Ok(turn) => claims.extend(
                        self.claim(authorizer, group, candidate, turn, &mut allowance).await?,
                    ),
                    Err(_) => busy.push((candidate, proposed)),
                }
            }
        }
        for (candidate, proposed) in busy {
            if !claims.is_empty() {
                break;
            }
            let Ok(turn) = timeout(MAX_TURN_WAIT, Proposed::lock_owned(proposed)).await else {
                self.should_retry = true;
                break;
            };
            claims.extend(self.claim(authorizer, group, candidate, turn, &mut allowance).await?);
        }
        Ok(claims)
    }

    /// Reads a partition and selects its records. Returns `None` if that changes nothing.
    async fn claim<'i>(
        &mut self,
        authorizer: &Authorizer<'i>,
        group: &Arc<Group>,
        candidate: Candidate,
        mut turn: Turn,
        allowance: &mut Allowance,
    ) -> Result<Option<Claim<'i>>, CloseConnection> {
        let call = self.call;
        let id = candidate.id;
        // Clients discard the records of a partition that has an error.
        let found = find_partition(authorizer, id).ok().filter(|_| !self.has_failed(id));
        let Some((topic, log)) = found else { return Ok(None) };
        turn.retain(|transitions| transitions.strong_count() > 0);
        let proposed: Vec<_> = turn.iter().filter_map(Weak::upgrade).collect();
        let job_group = Arc::clone(group);
        let remaining = *allowance;
        let memory = &call.scope.memory;
        let held_bytes = call.scope.memory.bytes();
        let plan = move |broker: &Broker| job_group.plan(broker, &candidate, &proposed, remaining);
        let planned = call
            .plan_read(&call.scope, plan, |planned| planned.read.as_ref().map_or(0, read_bytes));

        let selected = match planned.await? {
            Some(PlannedSelection { selection, read: None }) => Ok(selection),
            Some(PlannedSelection { selection, read: Some(read) }) => {
                // If the read leads to no acquisition, then records were skipped or the partition
                // has changed, and another attempt may find records.
                self.should_retry = true;
                read_and_select(call, topic, log, selection, read, held_bytes).await?
            }
            // A pending poll must not bring back what an administrator has just deleted.
            None if self.has_waited => {
                self.partitions.clear();
                return Ok(None);
            }
            None => {
                drop(turn);
                self.should_retry = true;
                self.initialize(authorizer).await?;
                return Ok(None);
            }
        };
        let selected = selected.map_err(|error| self.partition(id).fetch_error_code = error.code());
        let Ok(mut selection) = selected else { return Ok(None) };
        selection.finish();
        *allowance = selection.allowance;
        if selection.transitions.is_empty() {
            return Ok(None);
        }
        // The claim's command repeats the group id, of which there are three copies: one is kept,
        // one proposed and one journaled.
        memory.resize(memory.bytes() + 3 * group.id.len());
        Ok(Some(Claim { id, topic, log, selection, turn }))
    }

    fn has_failed(&self, id: PartitionId) -> bool {
        self.response.partitions.get(&id).is_some_and(|partition| partition.fetch_error_code != 0)
    }

    /// Creates the share-partitions that are missing. A failure affects only those partitions.
    async fn initialize(&mut self, authorizer: &Authorizer<'_>) -> Result<(), CloseConnection> {
        let mut missing: BTreeMap<_, MissingPartitions<'_>> = BTreeMap::new();
        for slice in self.partitions.chunks(MAX_PARTITIONS_PER_JOB) {
            let group = self.request.group.clone();
            let mut ids = slice.to_vec();
            let found = self.call.server.broker.read_local(move |broker| {
                ids.retain(|(topic, index)| {
                    let log = partition_log(topic.as_u128(), index.cast_unsigned());
                    broker.engine().share_partition(&group, &log).is_none()
                });
                ids
            });
            for id in found.await?.into_iter().filter(|id| !self.has_failed(*id)) {
                let Ok((topic, _)) = find_partition(authorizer, id) else { continue };
                let none = MissingPartitions { topic, ids: Vec::new() };
                missing.entry(topic.id).or_insert(none).ids.push(id);
            }
        }
        let call = self.call;
        let group = &self.request.group.clone();
        let started = missing.into_values().map(|MissingPartitions { topic, ids }| {
            start_offsets::initialize(call, group, topic).map(|result| (ids, result))
        });
        let mut started =
            stream::iter(started).buffer_unordered(start_offsets::CONCURRENCY).boxed();
        while let Some((ids, result)) = started.next().await {
            let result = result?;
            for id in ids.into_iter().filter(|_| result.is_err()) {
                self.partition(id).fetch_error_code = to_error_code(&result);
            }
        }
        Ok(())
    }

    fn push_update(
        &self,
        batch: &mut WriteBatch,
        log: &str,
        rules: DeliveryRules,
        transitions: &Transitions,
    ) {
        let ShareRequest { group, member, .. } = &self.request;
        let mut buffer = Vec::new();
        let ranges = ShareRanges::encode(transitions, &mut buffer);
        let budget = in_flight_budget(self.call.server.broker.memory().state_bytes as u64);
        let action =
            ShareAction::Update { member, session: self.session.id, rules, budget, ranges };
        batch.push(&Command::Share(ShareCommand { group, log, action }));
    }

    /// Writes the pending acknowledgements and the claims, and adds the results to the response.
    /// Returns whether any record was acquired.
    async fn write(
        &mut self,
        image: &MetadataImage,
        group: &Group,
        claims: Vec<Claim<'_>>,
        acknowledging: Option<OwnedMutexGuard<()>>,
    ) -> Result<bool, CloseConnection> {
        let call = self.call;
        let rules = delivery_rules(&group.settings);
        let authorizer = call.context.authorizer(image);
        let mut batch = size_limited_write_batch();
        image.require_group_configs(&mut batch, &group.id);
        for (id, transitions) in mem::take(&mut self.acknowledgements) {
            match find_partition(&authorizer, id) {
                Ok((_, log)) => {
                    self.push_update(&mut batch, log, rules, &transitions);
                    self.acknowledgements.insert(id, transitions);
                }
                Err(error) => self.fail_acknowledgement(id, error),
            }
        }
        if batch.is_empty() && claims.is_empty() {
            if self.should_retry {
                sleep(RETRY_PAUSE).await;
            }
            return Ok(false);
        }

        let mut updates = WriteBatch::default();
        for claim in &claims {
            self.push_update(&mut updates, claim.log, rules, &claim.selection.transitions);
        }
        let ids: Vec<_> = claims.iter().map(|claim| claim.id).collect();
        let (acquisitions, turns): (Vec<_>, Vec<_>) =
            claims.into_iter().map(Claim::into_acquisition).unzip();
        let session = Arc::clone(&self.session);
        let connection = Arc::clone(&call.context.connection_state);
        // The turns end in the job, since the jobs of different connections may be reordered.
        let written = call.server.broker.propose_with(move |broker| {
            let is_wanted = !connection.disconnected.initialized()
                && ids.into_iter().all(|id| session.begin_acquisition(id));
            drop(turns);
            broker.engine().split_share_ranges(&mut batch);
            batch.extend(updates.commands().filter(|_| is_wanted));
            (batch, (is_wanted, acknowledging))
        });
        let ((is_wanted, _), result) = written.await?;
        if !is_wanted {
            self.partitions.clear();
        }
        self.should_retry = is_wanted && (self.should_retry || !acquisitions.is_empty());

        let mut outcomes = match result {
            Ok(outcomes) => outcomes.into_iter(),
            Err(error) => {
                let claimed = acquisitions.iter().map(|acquisition| acquisition.id);
                return self.handle_write_error(&error, claimed).map(|()| false);
            }
        };
        for ((id, transitions), outcome) in
            mem::take(&mut self.acknowledgements).into_iter().zip(&mut outcomes)
        {
            self.finish_acknowledgement(id, &transitions, outcome);
        }
        let mut has_acquired = false;
        let mut has_lost_race = false;
        for (acquisition, outcome) in acquisitions.into_iter().zip(outcomes) {
            if matches!(outcome, Outcome::RecordsChanged { .. }) {
                has_acquired |= self.deliver(acquisition);
            } else {
                call.server.metrics.record_share_conflict();
                has_lost_race = true;
            }
        }
        if has_lost_race && !has_acquired {
            sleep(RETRY_PAUSE).await;
        }
        Ok(has_acquired)
    }

    fn handle_write_error(
        &mut self,
        error: &WriteError,
        claimed: impl Iterator<Item = PartitionId>,
    ) -> Result<(), CloseConnection> {
        let error = match error {
            // The group's configs have changed, and the next attempt uses the new configs.
            WriteError::Conflict => return Ok(()),
            WriteError::Unavailable | WriteError::ShuttingDown => {
                // Kafka has no error code for an unknown outcome.
                return Err(CloseConnection(error.to_string()));
            }
            WriteError::Rejected(Rejection::TooLarge { .. }) => ResponseError::InvalidRequest,
            _ => ResponseError::KafkaStorageError,
        };
        for id in mem::take(&mut self.acknowledgements).into_keys() {
            self.fail_acknowledgement(id, error);
        }
        for id in claimed {
            self.partition(id).fetch_error_code = ResponseError::KafkaStorageError.code();
        }
        Ok(())
    }

    fn finish_acknowledgement(
        &mut self,
        id: PartitionId,
        transitions: &Transitions,
        outcome: Outcome,
    ) {
        let error = match outcome {
            Outcome::RecordsChanged { exhausted, .. } => {
                let metrics = &self.call.server.metrics;
                metrics.record_share_event(ShareEvent::Exhausted, exhausted.into());
                for (transition, event) in [
                    (Transition::Accept, ShareEvent::Accepted),
                    (Transition::Release, ShareEvent::Released),
                    (Transition::Reject, ShareEvent::Rejected),
                    (Transition::Renew, ShareEvent::Renewed),
                ] {
                    metrics.record_share_event(
                        event,
                        count_offsets(transitions, |other| other == transition),
                    );
                }
                self.partition(id);
                return;
            }
            Outcome::NeverAcquired => ResponseError::InvalidRequest,
            Outcome::UnknownPartition => ResponseError::UnknownTopicId,
            Outcome::NotFound => ResponseError::UnknownTopicOrPartition,
            _ => ResponseError::InvalidRecordState,
        };
        self.fail_acknowledgement(id, error);
    }

    /// Adds the records of a successful claim to the response. Returns whether there are any.
    fn deliver(&mut self, acquisition: Acquisition<'_>) -> bool {
        let Acquisition { id, topic, selection, transitions, .. } = acquisition;
        let count = count_offsets(&transitions, |transition| transition != Transition::Skip);
        self.call.server.metrics.record_share_event(ShareEvent::Deleted, selection.deleted);
        self.call.server.metrics.record_share_event(ShareEvent::Acquired, count);
        topic.traffic.fetched.add(selection.batches.len(), count);
        let acquired = transitions.iter().filter_map(|(offsets, transition)| match transition {
            Transition::Acquire(deliveries) => Some((offsets.clone(), deliveries + 1)),
            _ => None,
        });
        let partition = self.partition(id);
        partition.records = selection.batches.freeze();
        partition.acquired = acquired.collect();
        count > 0
    }
}

/// Returns the memory that [`read_and_select`] needs, in bytes.
fn read_bytes(read: &TransactionalReadPlan) -> usize {
    let bytes = 3 * read.records.size_bytes().max(read.records.max_excess_bytes());
    let thread_bytes = usize::from(read.is_remote()) * READ_THREAD_BYTES;
    lossless_cast::<_, usize>(bytes) + read.search_bytes() + thread_bytes
}

/// Runs a planned read, on a blocking thread if it needs I/O, and completes the selection. The
/// request then has the memory of the selection, and the `held_bytes` that it had before the plan.
async fn read_and_select(
    call: &ApiCall,
    topic: &Topic,
    log: &str,
    selection: Selection,
    read: TransactionalReadPlan,
    held_bytes: usize,
) -> Result<Result<Selection, ResponseError>, CloseConnection> {
    let memory = &call.scope.memory;
    let is_remote = read.is_remote();
    let needs_io = read.needs_io();
    let scope = Arc::clone(&call.scope);
    let fetch = move || read.fetch(&scope.memory);
    let fetched = if needs_io { run_blocking(fetch).await? } else { fetch() };
    let RecordsAndAborted { records: payloads, aborted } = match fetched {
        Ok(Some(fetched)) => fetched,
        Ok(None) => {
            memory.resize(held_bytes);
            return Ok(Ok(selection)); // The next attempt may find memory.
        }
        Err(error) => {
            call.server.broker.health().report_corruption(&error);
            tracing::error!(topic = &*topic.name, %error, "failed to read records");
            return Ok(Err(ResponseError::KafkaStorageError));
        }
    };
    if let Some(next) = payloads.next_offset().filter(|_| is_remote) {
        remote_prefetch::prefetch(call, log.into(), next);
    }
    let selection = if payloads.iter().any(|stored| is_sparse(&stored)) {
        // The estimate may have been most of what one request can have.
        let read_bytes: usize = payloads.iter().map(|stored| stored.bytes.len()).sum();
        let aborted_bytes = aborted.len() * ABORTED_BYTES;
        memory.resize(memory.bytes().min(held_bytes + 2 * read_bytes + aborted_bytes));
        let select = move |decompressor: &_| {
            selection.clone().select(&payloads, aborted.clone(), decompressor)
        };
        run_decompression(memory, 0, select).await?
    } else {
        selection.select(&payloads, aborted, &Decompressor::new(0))
    };
    let ranges_bytes = selection.transitions.len() * 2 * ACKNOWLEDGEMENT_BYTES;
    memory.resize(held_bytes + selection.batches.capacity() + ranges_bytes);
    Ok(Ok(selection))
}
