//! The broker's counters, gauges and histograms. Reading them never waits for the event loop.

mod instruments;
pub mod latency;
pub mod process;
pub mod warnings;

use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use instruments::{Instruments, QuotaInstruments};
use kafka_protocol::error::ResponseError;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use straum_engine::StateSize;
use straum_protocol::names::{api_name, error_name};
use straum_storage::metrics::StorageMetrics;

/// The labels of per-request metrics.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct RequestLabels {
    request: ApiNameLabel,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ApiNameLabel(i16);

impl EncodeLabelValue for ApiNameLabel {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> std::fmt::Result {
        encoder.write_str(&api_name(self.0))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ErrorNameLabel(i16);

impl EncodeLabelValue for ErrorNameLabel {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> std::fmt::Result {
        encoder.write_str(&ResponseError::try_from_code(self.0).map(error_name).unwrap_or_default())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestErrorLabels {
    request: ApiNameLabel,
    error: ErrorNameLabel,
}

/// The bytes and records that have passed in one direction.
#[derive(Debug, Default)]
pub(crate) struct Throughput {
    bytes: AtomicU64,
    records: AtomicU64,
}

impl Throughput {
    /// Counts record batches of this total size.
    pub(crate) fn add(&self, bytes: usize, records: u64) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.records.fetch_add(records, Ordering::Relaxed);
    }

    /// Returns the size of the record batches so far, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of records so far.
    pub(crate) fn records(&self) -> u64 {
        self.records.load(Ordering::Relaxed)
    }
}

/// What clients have written to a topic and read from it through this process.
#[derive(Debug, Default)]
pub struct TopicTraffic {
    /// The appended record batches, without retries of batches that were appended before.
    pub(crate) produced: Throughput,
    /// The record batches in `Fetch` responses.
    pub(crate) fetched: Throughput,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
enum AuthenticationOutcome {
    Succeeded,
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct AuthenticationLabels {
    outcome: AuthenticationOutcome,
}

/// Something that happens to a record in a share group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub(crate) enum ShareEvent {
    /// It was delivered.
    Acquired,
    /// A consumer accepted it.
    Accepted,
    /// A consumer released it, or closed its session.
    Released,
    /// A consumer rejected it.
    Rejected,
    /// A consumer renewed its lock.
    Renewed,
    /// Its lock expired.
    Expired,
    /// Its retry backoff ended.
    Due,
    /// It was given up at the delivery limit.
    Exhausted,
    /// It stopped waiting for its dead letter.
    Archived,
    /// It was deleted from the log before it was finished.
    Deleted,
}

impl ShareEvent {
    const ALL: [Self; 10] = [
        Self::Acquired,
        Self::Accepted,
        Self::Released,
        Self::Rejected,
        Self::Renewed,
        Self::Expired,
        Self::Due,
        Self::Exhausted,
        Self::Archived,
        Self::Deleted,
    ];
}

/// The maximum number of label sets for throttled clients, which choose their own ids. At the limit
/// all are reset, so that past clients cannot hide current clients.
const MAX_THROTTLED_CLIENTS: usize = 1_000;

/// The length at which a name that a client chose is truncated in a label, in bytes.
const MAX_LABEL_BYTES: usize = 128;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ThrottleLabels {
    quota: &'static str,
    user: String,
    client_id: String,
}

/// Truncates a name that a client chose, and replaces the characters that would need escaping.
fn to_label_value(name: &str) -> String {
    let name = &name[..name.floor_char_boundary(MAX_LABEL_BYTES)];
    name.replace(|character: char| character.is_control() || "\"\\".contains(character), "_")
}

/// A cloneable handle to a broker's metrics.
#[derive(Clone, Debug)]
pub struct Metrics(Arc<Instruments>);

/// Returns a registry with the metrics that never change.
fn registry_with_constants() -> Registry {
    let mut registry = Registry::default();
    let now = ConstGauge::new(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64());
    let help = "Start time of the process, in seconds since the Unix epoch";
    registry.register("process_start_time_seconds", help, now);
    let build = Family::<_, Gauge>::default();
    build.get_or_create(&[("version", env!("CARGO_PKG_VERSION"))]).set(1);
    registry.register("straum_build_info", "Always 1, with the broker's `version`", build);
    registry
}

impl Default for Metrics {
    fn default() -> Self {
        Self(Arc::new(Instruments::new(registry_with_constants())))
    }
}

/// A guard that counts a connection as open until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionGuard(Metrics);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let Self(Metrics(instruments)) = self;
        instruments.connections.open.dec();
    }
}

impl Metrics {
    /// Records a completed request and its latency.
    pub(crate) fn record_response(&self, api_key: i16, elapsed: Duration) {
        let labels = RequestLabels { request: ApiNameLabel(api_key) };
        self.0.requests.seconds.get_or_create(&labels).observe(elapsed.as_secs_f64());
    }

    /// Counts a response that contains an error.
    pub(crate) fn record_error(&self, api_key: i16, error: ResponseError) {
        let request = ApiNameLabel(api_key);
        let error = ErrorNameLabel(error.code());
        self.0.requests.errors.get_or_create(&[("error", error)]).inc();
        self.0
            .requests
            .errors_by_request
            .get_or_create(&RequestErrorLabels { request, error })
            .inc();
    }

    /// Counts records of a share group.
    pub(crate) fn record_share_event(&self, event: ShareEvent, count: u64) {
        if count > 0 {
            self.0.share_groups.records.get_or_create(&[("event", event)]).inc_by(count);
        }
    }

    /// Counts an acquisition that failed because the share-partition had changed.
    pub(crate) fn record_share_conflict(&self) {
        self.0.share_groups.conflicts.inc();
    }

    /// Sets the number of open share sessions.
    pub(crate) fn set_share_sessions(&self, count: usize) {
        self.0.share_groups.sessions.set(count.try_into().unwrap_or(i64::MAX));
    }

    /// Counts bytes received from a client.
    pub(crate) fn record_bytes_received(&self, bytes: usize) {
        self.0.connections.received_bytes.inc_by(bytes as u64);
    }

    /// Counts bytes sent to a client.
    pub(crate) fn record_bytes_sent(&self, bytes: usize) {
        self.0.connections.sent_bytes.inc_by(bytes as u64);
    }

    /// Counts a connection as open until the guard is dropped.
    pub(crate) fn track_connection(&self) -> ConnectionGuard {
        self.0.connections.open.inc();
        ConnectionGuard(self.clone())
    }

    /// Counts a connection that was closed because of a limit.
    pub(crate) fn record_rejected_connection(&self, reason: &'static str) {
        self.0.connections.rejected.get_or_create(&[("reason", reason)]).inc();
    }

    /// Counts a slow transfer that was closed because other requests waited for its memory.
    pub(crate) fn record_eviction(&self) {
        self.0.connections.evicted.inc();
    }

    /// Records that a request exceeded a quota, and its throttle time.
    pub fn record_throttle(
        &self,
        quota: &'static str,
        user: &str,
        client_id: &str,
        time: Duration,
    ) {
        let QuotaInstruments { throttled_requests, throttle_seconds, throttled_clients } =
            &self.0.quotas;
        let user = to_label_value(user);
        let client_id = to_label_value(client_id);
        let labels = ThrottleLabels { quota, user, client_id };
        if throttled_requests.get(&labels).is_none() {
            let earlier_clients = throttled_clients.fetch_add(1, Ordering::Relaxed);
            if earlier_clients.is_multiple_of(MAX_THROTTLED_CLIENTS) {
                throttled_requests.clear();
                throttle_seconds.clear();
            }
        }
        throttled_requests.get_or_create(&labels).inc();
        throttle_seconds.get_or_create(&labels).inc_by(time.as_secs_f64());
    }

    /// Sets the TLS certificate's expiry time, in seconds since the Unix epoch.
    pub fn set_certificate_expiry(&self, expires_at_s: i64) {
        self.0.security.certificate_expiry.get_or_create(&[]).set(expires_at_s);
    }

    /// Counts an authentication attempt.
    pub(crate) fn record_authentication(&self, succeeded: bool) {
        let outcome = if succeeded {
            AuthenticationOutcome::Succeeded
        } else {
            AuthenticationOutcome::Failed
        };
        self.0.security.authentications.get_or_create(&AuthenticationLabels { outcome }).inc();
    }

    /// Sets the number of requests that queued up during the last fsync.
    pub(crate) fn set_queued_requests(&self, requests: usize) {
        self.0.event_loop.queued_requests.set(i64::try_from(requests).unwrap_or(i64::MAX));
    }

    /// Records an fsync, its duration, and the number of responses that it released.
    pub(crate) fn record_fsync(&self, elapsed: Duration, responses: usize) {
        self.0.event_loop.fsync_seconds.observe(elapsed.as_secs_f64());
        let responses = u32::try_from(responses).unwrap_or(u32::MAX);
        self.0.event_loop.responses_per_fsync.observe(responses.into());
    }

    /// Records the CPU time of a job. Only the broker's thread calls this.
    pub(crate) fn record_job(&self, cpu_time: Duration) {
        let longest_job = &self.0.event_loop.longest_job;
        longest_job.set(longest_job.get().max(cpu_time.as_secs_f64()));
    }

    /// Counts appended records.
    pub(crate) fn record_append(&self, records: u32) {
        self.0.event_loop.appended_records.inc_by(records.into());
    }

    /// Counts records that were published from an outbox.
    pub(crate) fn record_outbox_records(&self, records: u32) {
        self.0.event_loop.outbox_records.inc_by(records.into());
    }

    /// Sets the gauges that show how much state there is.
    pub(crate) fn set_state_size(&self, size: &StateSize, used_bytes: u64, limit_bytes: u64) {
        for (gauge, value) in [
            (&self.0.state.producer_ids, size.producers),
            (&self.0.state.transactional_ids, size.transactional_ids),
            (&self.0.state.committed_offsets, size.committed_offsets),
            (&self.0.state.used_bytes, used_bytes),
            (&self.0.state.limit_bytes, limit_bytes),
        ] {
            gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        }
    }

    /// Records the duration of a compaction pass.
    pub(crate) fn record_compaction_pass(&self, elapsed: Duration) {
        self.0.compaction.seconds.inc_by(elapsed.as_secs_f64());
    }

    /// Counts bytes that compaction has read.
    pub(crate) fn record_compaction_read(&self, bytes: u64) {
        self.0.compaction.read_bytes.inc_by(bytes);
    }

    /// Counts bytes that compaction has written.
    pub(crate) fn record_compaction_write(&self, bytes: u64) {
        self.0.compaction.written_bytes.inc_by(bytes);
    }

    /// Returns the metrics that the storage drivers update.
    pub fn storage(&self) -> &StorageMetrics {
        &self.0.storage
    }

    /// Encodes all metrics in the `OpenMetrics` text format.
    pub fn to_open_metrics(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.0.registry).ok(); // Writing to a string never fails.
        text
    }
}
