//! The broker's counters, gauges and histograms. Reading them never waits for the event loop.

pub mod latency;
pub mod process;
pub mod warnings;

use std::fmt::Write;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::ApiKey;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Metric, Registry, Unit};
use straum_engine::StateSize;
use straum_protocol::names::{api_name, error_name};
use straum_storage::metrics::{StorageMetrics, latency_histogram};

/// The labels of per-request metrics.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RequestLabels {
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

/// The errors up to this one have a series from the start. Kafka's later errors belong to APIs and
/// versions that the broker does not serve.
const LAST_ERROR: ResponseError = ResponseError::ShareSessionLimitReached;

/// The errors of `Produce` and `Fetch` that have a series from the start. There are too many pairs
/// of an API and an error to export them all.
const COMMON_ERRORS: [ResponseError; 5] = [
    ResponseError::KafkaStorageError,
    ResponseError::NotLeaderOrFollower,
    ResponseError::TopicAuthorizationFailed,
    ResponseError::UnknownTopicId,
    ResponseError::UnknownTopicOrPartition,
];

/// The bytes and records that have passed in one direction.
#[derive(Debug, Default)]
pub struct Throughput {
    bytes: AtomicU64,
    records: AtomicU64,
}

impl Throughput {
    /// Counts record batches of this total size.
    pub fn add(&self, bytes: usize, records: u64) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.records.fetch_add(records, Ordering::Relaxed);
    }

    /// Returns the size of the record batches so far, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of records so far.
    pub fn records(&self) -> u64 {
        self.records.load(Ordering::Relaxed)
    }
}

/// What clients have written to a topic and read from it through this process.
#[derive(Debug, Default)]
pub struct TopicTraffic {
    /// The appended record batches, without retries of batches that were appended before.
    pub produced: Throughput,
    /// The record batches in `Fetch` responses.
    pub fetched: Throughput,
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
pub enum ShareEvent {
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
    /// It was given up at the delivery limit.
    Exhausted,
    /// It stopped waiting for its dead letter.
    Archived,
    /// It was deleted from the log before it was finished.
    Deleted,
}

impl ShareEvent {
    const ALL: [Self; 9] = [
        Self::Acquired,
        Self::Accepted,
        Self::Released,
        Self::Rejected,
        Self::Renewed,
        Self::Expired,
        Self::Exhausted,
        Self::Archived,
        Self::Deleted,
    ];
}

/// The maximum number of label sets for throttled clients, which choose their own ids. At the limit
/// all are reset, so that past clients cannot hide current ones.
const MAX_THROTTLED_CLIENTS: usize = 1_000;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ThrottleLabels {
    quota: &'static str,
    user: String,
    client_id: String,
}

/// Truncates a name that a client chose, and replaces the characters that would need escaping.
fn to_label_value(name: &str) -> String {
    let name = &name[..name.floor_char_boundary(128)];
    name.replace(|character: char| character.is_control() || "\"\\".contains(character), "_")
}

/// A shared handle to a broker's metrics.
#[derive(Clone, Debug)]
pub struct Metrics(Arc<Instruments>);

#[derive(Debug)]
struct Instruments {
    requests: Family<RequestLabels, Histogram>,
    errors: Family<[(&'static str, ErrorNameLabel); 1], Counter>,
    request_errors: Family<RequestErrorLabels, Counter>,
    received_bytes: Counter,
    sent_bytes: Counter,
    connections: Gauge,
    rejected_connections: Family<[(&'static str, &'static str); 1], Counter>,
    throttled_requests: Family<ThrottleLabels, Counter>,
    throttle_seconds: Family<ThrottleLabels, Counter<f64, AtomicU64>>,
    /// The number of label sets that the two throttle metrics have ever had.
    throttled_clients: AtomicUsize,
    certificate_expiry: OptionalGauge,
    authentications: Family<AuthenticationLabels, Counter>,
    fsync_seconds: Histogram,
    responses_per_fsync: Histogram,
    queued_requests: Gauge,
    longest_job: Gauge<f64, AtomicU64>,
    appended_records: Counter,
    share_records: Family<[(&'static str, ShareEvent); 1], Counter>,
    share_conflicts: Counter,
    share_sessions: Gauge,
    producer_ids: Gauge,
    transactional_ids: Gauge,
    committed_offsets: Gauge,
    state_bytes: Gauge,
    state_limit_bytes: Gauge,
    compaction_seconds: Counter<f64, AtomicU64>,
    compaction_read_bytes: Counter,
    compaction_written_bytes: Counter,
    storage: StorageMetrics,
    registry: Registry,
}

/// A gauge that is exported only once it has been set.
type OptionalGauge = Family<[(&'static str, &'static str); 0], Gauge>;

/// Registers a metric, and returns it.
fn register<M: Metric + Clone>(
    registry: &mut Registry,
    (name, unit): (&str, Option<Unit>),
    help: &str,
    metric: M,
) -> M {
    match unit {
        Some(unit) => registry.register_with_unit(name, help, unit, metric.clone()),
        None => registry.register(name, help, metric.clone()),
    }
    metric
}

fn latency_histograms<Labels: Clone + Eq + Hash>() -> Family<Labels, Histogram> {
    Family::new_with_constructor(latency_histogram)
}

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

impl Instruments {
    /// Exports the series whose labels are known in advance. Prometheus cannot see the first
    /// increase of a counter that was absent before.
    fn create_series(&self) {
        for error in (-1..=LAST_ERROR.code()).filter_map(ResponseError::try_from_code) {
            _ = self.errors.get_or_create(&[("error", ErrorNameLabel(error.code()))]);
        }
        for request in [ApiKey::Produce, ApiKey::Fetch].map(|key| ApiNameLabel(key as i16)) {
            _ = self.requests.get_or_create(&RequestLabels { request });
            for error in COMMON_ERRORS.map(|error| ErrorNameLabel(error.code())) {
                _ = self.request_errors.get_or_create(&RequestErrorLabels { request, error });
            }
        }
        for reason in ["max.connections", "max.connections.per.ip", "displaced"] {
            _ = self.rejected_connections.get_or_create(&[("reason", reason)]);
        }
        for quota in ["producer_byte_rate", "consumer_byte_rate", "controller_mutation_rate"] {
            let labels = ThrottleLabels { quota, user: String::new(), client_id: String::new() };
            _ = self.throttled_requests.get_or_create(&labels);
            _ = self.throttle_seconds.get_or_create(&labels);
        }
        for event in ShareEvent::ALL {
            _ = self.share_records.get_or_create(&[("event", event)]);
        }
        for outcome in [AuthenticationOutcome::Succeeded, AuthenticationOutcome::Failed] {
            _ = self.authentications.get_or_create(&AuthenticationLabels { outcome });
        }
    }
}

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = registry_with_constants();
        let metrics = registry.sub_registry_with_prefix("straum");
        let per_fsync = Histogram::new(exponential_buckets(1.0, 2.0, 13));
        #[rustfmt::skip] // One metric per line.
        let instruments = Instruments {
            requests: register(metrics, ("request", Some(Unit::Seconds)), "Time from receiving a request to completing its response, by `request` type", latency_histograms()),
            errors: register(metrics, ("errors", None), "Responses that contain an `error`, for the request or for any of its topics, partitions or groups", Family::default()),
            request_errors: register(metrics, ("request_errors", None), "Responses that contain an `error`, by `request` type", Family::default()),
            received_bytes: register(metrics, ("received", Some(Unit::Bytes)), "Bytes received from clients", Counter::default()),
            sent_bytes: register(metrics, ("sent", Some(Unit::Bytes)), "Bytes sent to clients", Counter::default()),
            connections: register(metrics, ("connections", None), "Open client connections", Gauge::default()),
            rejected_connections: register(metrics, ("rejected_connections", None), "Connections closed because of a limit, by `reason`: `max.connections`, `max.connections.per.ip`, or `displaced` by another host's connection", Family::default()),
            throttled_requests: register(metrics, ("throttled_requests", None), "Requests that exceeded a client quota, by `quota`, `user` and `client_id`. A label is empty if all its values share the quota", Family::default()),
            throttle_seconds: register(metrics, ("throttle", Some(Unit::Seconds)), "Throttle time imposed on clients, by `quota`, `user` and `client_id`", Family::default()),
            throttled_clients: AtomicUsize::new(0),
            certificate_expiry: register(metrics, ("tls_certificate_expires", Some(Unit::Seconds)), "Expiry time of the TLS certificate, in seconds since the Unix epoch", Family::default()),
            authentications: register(metrics, ("authentications", None), "Authentication attempts with SASL or a TLS client certificate, by `outcome`", Family::default()),
            fsync_seconds: register(metrics, ("fsync", Some(Unit::Seconds)), "Time to write and fsync one commit group on a standalone broker", latency_histogram()),
            responses_per_fsync: register(metrics, ("responses_per_fsync", None), "Responses released by one fsync", per_fsync),
            queued_requests: register(metrics, ("queued_requests", None), "Requests that queued up during the last fsync", Gauge::default()),
            longest_job: register(metrics, ("longest_job", Some(Unit::Seconds)), "CPU time of the longest job on the broker's thread since the start, if above 1 ms", Gauge::default()),
            appended_records: register(metrics, ("appended_records", None), "Records appended by producers", Counter::default()),
            share_records: register(metrics, ("share_records", None), "Records of share groups, by `event`: `Acquired`, `Accepted`, `Released`, `Rejected`, `Renewed`, `Expired`, `Exhausted` (at the delivery limit), `Archived` (to a dead-letter topic), or `Deleted` before they were finished", Family::default()),
            share_conflicts: register(metrics, ("share_acquisition_conflicts", None), "Acquisitions that lost a race, usually with a fetch at another broker, and were planned again", Counter::default()),
            share_sessions: register(metrics, ("share_sessions", None), "Open share sessions", Gauge::default()),
            producer_ids: register(metrics, ("producer_ids", None), "Producer IDs whose sequence numbers are retained, counted once per partition", Gauge::default()),
            transactional_ids: register(metrics, ("transactional_ids", None), "Transactional IDs that have not expired", Gauge::default()),
            committed_offsets: register(metrics, ("committed_offsets", None), "Committed offsets of all groups", Gauge::default()),
            state_bytes: register(metrics, ("state", Some(Unit::Bytes)), "Estimated memory of topics, committed offsets, producers, transactions, ACLs and users", Gauge::default()),
            state_limit_bytes: register(metrics, ("state_limit", Some(Unit::Bytes)), "The share of `--memory` that limits `straum_state_bytes`", Gauge::default()),
            compaction_seconds: register(metrics, ("compaction", Some(Unit::Seconds)), "Time spent in log compaction", Counter::default()),
            compaction_read_bytes: register(metrics, ("compaction_read", Some(Unit::Bytes)), "Bytes read by log compaction", Counter::default()),
            compaction_written_bytes: register(metrics, ("compaction_written", Some(Unit::Bytes)), "Bytes written by log compaction", Counter::default()),
            storage: StorageMetrics::registered_in(metrics),
            registry,
        };
        instruments.create_series();
        Self(Arc::new(instruments))
    }
}

/// A guard that counts a connection as open until it is dropped.
#[derive(Debug)]
pub struct ConnectionGuard(Metrics);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.0.connections.dec();
    }
}

impl Metrics {
    /// Records a completed request and its latency.
    pub fn record_response(&self, api_key: i16, elapsed: Duration) {
        let labels = RequestLabels { request: ApiNameLabel(api_key) };
        self.0.requests.get_or_create(&labels).observe(elapsed.as_secs_f64());
    }

    /// Counts a response that contains an error.
    pub fn record_error(&self, api_key: i16, error: ResponseError) {
        let request = ApiNameLabel(api_key);
        let error = ErrorNameLabel(error.code());
        self.0.errors.get_or_create(&[("error", error)]).inc();
        self.0.request_errors.get_or_create(&RequestErrorLabels { request, error }).inc();
    }

    /// Counts records of a share group.
    pub fn record_share_event(&self, event: ShareEvent, count: u64) {
        if count > 0 {
            self.0.share_records.get_or_create(&[("event", event)]).inc_by(count);
        }
    }

    /// Counts an acquisition that failed because the share-partition had changed.
    pub fn record_share_conflict(&self) {
        self.0.share_conflicts.inc();
    }

    /// Sets the number of open share sessions.
    pub fn set_share_sessions(&self, count: usize) {
        self.0.share_sessions.set(count.try_into().unwrap_or(i64::MAX));
    }

    /// Counts bytes received from a client.
    pub fn record_bytes_received(&self, bytes: usize) {
        self.0.received_bytes.inc_by(bytes as u64);
    }

    /// Counts bytes sent to a client.
    pub fn record_bytes_sent(&self, bytes: usize) {
        self.0.sent_bytes.inc_by(bytes as u64);
    }

    /// Counts a connection as open until the guard is dropped.
    pub fn track_connection(&self) -> ConnectionGuard {
        self.0.connections.inc();
        ConnectionGuard(self.clone())
    }

    /// Counts a connection that was closed because of a limit.
    pub fn record_rejected_connection(&self, reason: &'static str) {
        self.0.rejected_connections.get_or_create(&[("reason", reason)]).inc();
    }

    /// Records that a request exceeded a quota, and its throttle time.
    pub fn record_throttle(
        &self,
        quota: &'static str,
        user: &str,
        client_id: &str,
        time: Duration,
    ) {
        let Instruments { throttled_requests, throttle_seconds, throttled_clients, .. } = &*self.0;
        let user = to_label_value(user);
        let client_id = to_label_value(client_id);
        let labels = ThrottleLabels { quota, user, client_id };
        if throttled_requests.get(&labels).is_none()
            && throttled_clients
                .fetch_add(1, Ordering::Relaxed)
                .is_multiple_of(MAX_THROTTLED_CLIENTS)
        {
            throttled_requests.clear();
            throttle_seconds.clear();
        }
        throttled_requests.get_or_create(&labels).inc();
        throttle_seconds.get_or_create(&labels).inc_by(time.as_secs_f64());
    }

    /// Sets the TLS certificate's expiry time, in seconds since the Unix epoch.
    pub fn set_certificate_expiry(&self, expires_at_s: i64) {
        self.0.certificate_expiry.get_or_create(&[]).set(expires_at_s);
    }

    /// Counts an authentication attempt.
    pub fn record_authentication(&self, succeeded: bool) {
        let outcome = if succeeded {
            AuthenticationOutcome::Succeeded
        } else {
            AuthenticationOutcome::Failed
        };
        self.0.authentications.get_or_create(&AuthenticationLabels { outcome }).inc();
    }

    /// Sets the number of requests that queued up during the last fsync.
    pub fn set_queued_requests(&self, requests: usize) {
        self.0.queued_requests.set(i64::try_from(requests).unwrap_or(i64::MAX));
    }

    /// Records an fsync, its duration, and the number of responses that it released.
    pub fn record_fsync(&self, elapsed: Duration, responses: usize) {
        self.0.fsync_seconds.observe(elapsed.as_secs_f64());
        self.0.responses_per_fsync.observe(f64::from(u32::try_from(responses).unwrap_or(u32::MAX)));
    }

    /// Records the CPU time of a job. Only the broker's thread calls this.
    pub fn record_job(&self, cpu_time: Duration) {
        self.0.longest_job.set(self.0.longest_job.get().max(cpu_time.as_secs_f64()));
    }

    /// Counts appended records.
    pub fn record_append(&self, records: u32) {
        self.0.appended_records.inc_by(records.into());
    }

    /// Sets the gauges that show how much state there is.
    pub fn set_state_size(&self, size: &StateSize, used_bytes: u64, limit_bytes: u64) {
        for (gauge, value) in [
            (&self.0.producer_ids, size.producers),
            (&self.0.transactional_ids, size.transactional_ids),
            (&self.0.committed_offsets, size.committed_offsets),
            (&self.0.state_bytes, used_bytes),
            (&self.0.state_limit_bytes, limit_bytes),
        ] {
            gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        }
    }

    /// Records the duration of a compaction pass.
    pub fn record_compaction_pass(&self, elapsed: Duration) {
        self.0.compaction_seconds.inc_by(elapsed.as_secs_f64());
    }

    /// Counts bytes that compaction has read.
    pub fn record_compaction_read(&self, bytes: u64) {
        self.0.compaction_read_bytes.inc_by(bytes);
    }

    /// Counts bytes that compaction has written.
    pub fn record_compaction_write(&self, bytes: u64) {
        self.0.compaction_written_bytes.inc_by(bytes);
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
