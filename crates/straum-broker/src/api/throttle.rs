//! Enforces client quotas. A throttled request gets its response at once, with a throttle time, and
//! its connection is muted for that time (KIP-219).

use std::time::Duration;

use kafka_protocol::messages::FetchRequest;
use tokio::time::Instant;

use crate::api::call::{ApiCall, ResponseResult};
use crate::api::server::ServerState;
use crate::limits::rate_meters::RateLimit;
use crate::metadata::client_quotas::{QuotaKind, ResolvedQuota};
use crate::metadata::clients::CONSOLE_LISTENER;
use crate::metadata::image::MetadataImage;

/// The burst of byte rates. Kafka measures a rate over at least `quota.window.num` - 1 windows of
/// `quota.window.size.seconds`, which is this long by default.
const BYTE_BURST: Duration = Duration::from_secs(10);

/// How much of a quota's time one fetch may take once the burst is spent. The next fetch is then
/// throttled for about as long.
const SUSTAINED_FETCH: Duration = Duration::from_secs(1);

/// How much of a quota's time one fetch may take while other consumers wait. The time is short, so
/// that the turns of 16 consumers fit in the queue.
const CONTENDED_FETCH: Duration = Duration::from_millis(125);

/// The burst of the mutation rate, as in Kafka (`controller.quota.window.num`).
const MUTATION_BURST: Duration = Duration::from_secs(11);

/// The quota that applies to a request.
pub(super) struct Quota<'a> {
    call: &'a ApiCall,
    kind: QuotaKind,
    resolved: ResolvedQuota<'a>,
    limit: RateLimit,
}

impl<'a> Quota<'a> {
    /// Returns the client's quota of this kind, if it has one.
    #[inline]
    pub(super) fn find(call: &'a ApiCall, image: &MetadataImage, kind: QuotaKind) -> Option<Self> {
        if image.client_quotas().is_empty() { None } else { Self::resolve(call, image, kind) }
    }

    fn resolve(call: &'a ApiCall, image: &MetadataImage, kind: QuotaKind) -> Option<Self> {
        let principal = &*call.context.client.principal;
        let user = principal.strip_prefix("User:").unwrap_or(principal);
        let resolved = image.client_quotas().resolve(kind, user, &call.context.client_id)?;
        Some(Self { call, kind, resolved, limit: rate_limit(&call.server, kind, resolved) })
    }

    /// Returns the size limit of a fetch, in bytes: what is left of the burst, or a short turn
    /// while other consumers wait.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it saturates")]
    pub(super) fn max_fetch_bytes(&self) -> u64 {
        let meters = &self.call.server.limits.rate_meters;
        let time = if meters.has_queue(self.limit) {
            CONTENDED_FETCH
        } else {
            meters.unspent_burst(self.limit).max(SUSTAINED_FETCH)
        };
        (self.limit.rate * time.as_secs_f64()).ceil() as u64
    }

    /// Charges the quota, and returns the throttle time.
    pub(super) fn charge(&self, units: u64) -> Duration {
        self.call.server.limits.rate_meters.charge(self.limit, units)
    }

    /// Charges the quota unless it is exhausted. The error is the throttle time.
    pub(super) fn try_charge(&self, units: u64) -> Result<(), Duration> {
        self.call.server.limits.rate_meters.try_charge(self.limit, units)
    }

    /// Mutes the connection, and returns the response's `throttle_time_ms`.
    pub(super) fn throttle(&self, time: Duration) -> i32 {
        if time.is_zero() {
            return 0;
        }
        // A muted connection lingers after its client has closed it. The console opens a
        // connection for each call, and no connection limit applies to the console.
        if self.call.context.client.listener != CONSOLE_LISTENER {
            self.call.context.connection_state.mute.extend(time);
        }
        self.record_throttle(time);
        to_millis(time)
    }

    /// Counts a throttled request in the metrics.
    pub(super) fn record_throttle(&self, time: Duration) {
        record_throttle(&self.call.server, self.kind, self.resolved, time);
    }

    /// Charges the estimated size of a `Fetch` response. If the quota is exhausted, throttles the
    /// client instead, and fails with the `throttle_time_ms` of its empty response.
    pub(super) fn admit_fetch(&self, estimated_bytes: u64) -> Result<(), i32> {
        // A pipelined request that was read before the connection was muted gets no second turn.
        if let Some(until) = self.call.context.connection_state.mute.until() {
            return Err(to_millis(until - Instant::now()));
        }
        let meters = &self.call.server.limits.rate_meters;
        meters.try_charge_in_turn(self.limit, estimated_bytes).map_err(|time| self.throttle(time))
    }

    /// Like [`admit_fetch`](Self::admit_fetch), but charges nothing. `expected_bytes` is only the
    /// length of the turn that a throttled client gets.
    pub(super) fn check_turn(&self, expected_bytes: u64) -> Result<(), i32> {
        self.admit_fetch(expected_bytes)?;
        self.call.server.limits.rate_meters.correct(self.limit, expected_bytes, 0);
        Ok(())
    }

    /// Replaces the estimate of an admitted `Fetch` by the size of its response.
    pub(super) fn settle_fetch(&self, estimated_bytes: u64, response: &ResponseResult) {
        let response = response.as_ref().ok().and_then(Option::as_ref);
        let bytes = response.map_or(0, |response| response.size_bytes as u64);
        self.call.server.limits.rate_meters.correct(self.limit, estimated_bytes, bytes);
    }
}

fn rate_limit(server: &ServerState, kind: QuotaKind, quota: ResolvedQuota<'_>) -> RateLimit {
    let key = server.limits.rate_meters.key((kind, quota.user, quota.client_id));
    let burst = if kind == QuotaKind::ControllerMutationRate { MUTATION_BURST } else { BYTE_BURST };
    RateLimit { key, rate: quota.rate, burst }
}

fn record_throttle(
    server: &ServerState,
    kind: QuotaKind,
    quota: ResolvedQuota<'_>,
    time: Duration,
) {
    let user = quota.user.unwrap_or_default();
    let client_id = quota.client_id.unwrap_or_default();
    server.metrics.record_throttle(kind.key(), user, client_id, time);
}

/// Rounds up, so that a client that waits for this time is not throttled again.
fn to_millis(time: Duration) -> i32 {
    i32::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(i32::MAX)
}

/// Charges a `Produce` request to its client's quota, and returns its `throttle_time_ms`. As in
/// Kafka, the request is processed regardless.
#[inline]
pub(super) fn charge_produce(call: &ApiCall, image: &MetadataImage) -> i32 {
    Quota::find(call, image, QuotaKind::ProducerByteRate).map_or(0, |quota| {
        let bytes = call.body.len() + call.context.client_id.len();
        quota.throttle(quota.charge(bytes as u64))
    })
}

/// Charges the quota of a producer within the broker, whose user and client id are both `name`.
/// Returns the time for which that producer must pause.
pub(crate) fn charge_internal_producer(server: &ServerState, name: &str, bytes: u64) -> Duration {
    let kind = QuotaKind::ProducerByteRate;
    let Some(quota) = server.broker.image().client_quotas().resolve(kind, name, name) else {
        return Duration::ZERO;
    };
    let time = server.limits.rate_meters.charge(rate_limit(server, kind, quota), bytes);
    if !time.is_zero() {
        record_throttle(server, kind, quota, time);
    }
    time
}

/// Limits the size of a `Fetch` request according to its client's quota.
#[inline]
pub(super) fn limit_fetch(call: &ApiCall, image: &MetadataImage, request: &mut FetchRequest) {
    let Some(quota) = Quota::find(call, image, QuotaKind::ConsumerByteRate) else { return };
    request.max_bytes =
        request.max_bytes.min(quota.max_fetch_bytes().try_into().unwrap_or(i32::MAX));
}
