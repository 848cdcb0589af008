//! Counters and times for monitoring. Never asks the broker.

use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use kafka_protocol::messages::ApiKey;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Metric, Registry, Unit};

/// The label for kinds of requests.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ByRequest {
    request: RequestName,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct RequestName(i16);

impl EncodeLabelValue for RequestName {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> std::fmt::Result {
        match ApiKey::try_from(self.0) {
            Ok(key) => write!(encoder, "{key:?}"),
            Err(()) => write!(encoder, "{}", self.0),
        }
    }
}

/// A kind of request to an object store, as its bill lists them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum StoreRequest {
    /// A value is put, with a condition or without.
    Put,
    /// A value or a part of one is read.
    Get,
    /// A page of names is read.
    List,
    /// A value is removed.
    Delete,
}

impl StoreRequest {
    /// The price in dollars, for S3 Standard in `us-east-1`.
    fn dollars(self) -> f64 {
        match self {
            Self::Put | Self::List => 0.005 / 1_000.0,
            Self::Get => 0.0004 / 1_000.0,
            Self::Delete => 0.0,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByKind {
    kind: StoreRequest,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
enum LoginOutcome {
    Succeeded,
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByOutcome {
    outcome: LoginOutcome,
}

/// All counters and times of a broker.
#[derive(Clone, Debug)]
pub struct Metrics(Arc<All>);

#[derive(Debug)]
struct All {
    requests: Family<ByRequest, Histogram>,
    received_bytes: Counter,
    sent_bytes: Counter,
    connections: Gauge,
    certificate_expires: Family<[(&'static str, &'static str); 0], Gauge>,
    logins: Family<ByOutcome, Counter>,
    syncs: Histogram,
    replies_per_sync: Histogram,
    queue: Gauge,
    appended_records: Counter,
    compaction_seconds: Counter<f64, AtomicU64>,
    compaction_read_bytes: Counter,
    compaction_written_bytes: Counter,
    store_requests: Family<ByKind, Counter>,
    store_failures: Family<ByKind, Counter>,
    store_bytes: Family<ByKind, Counter>,
    store_dollars: Counter<f64, AtomicU64>,
    registry: Registry,
}

fn seconds() -> Histogram {
    Histogram::new(exponential_buckets(0.000_1, 2.0, 17)) // 0.1 ms to 6.5 s.
}

/// Registers a metric, and returns it.
fn add<M: Metric + Clone>(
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

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = Registry::with_prefix("straum");
        let all = &mut registry;
        let of_request = Family::new_with_constructor(seconds as fn() -> Histogram);
        let per_sync = Histogram::new(exponential_buckets(1.0, 2.0, 13));
        #[rustfmt::skip] // A metric a line.
        let all = All {
            requests: add(all, ("request", Some(Unit::Seconds)), "Time from a request to its response, by kind of request", of_request),
            received_bytes: add(all, ("received", Some(Unit::Bytes)), "Bytes received from clients", Counter::default()),
            sent_bytes: add(all, ("sent", Some(Unit::Bytes)), "Bytes sent to clients", Counter::default()),
            connections: add(all, ("connections", None), "Open connections", Gauge::default()),
            certificate_expires: add(all, ("tls_certificate_expires", Some(Unit::Seconds)), "Time at which the certificate ends, in seconds since 1970", Family::default()),
            logins: add(all, ("logins", None), "Logins that have succeeded or failed, by outcome", Family::default()),
            syncs: add(all, ("sync", Some(Unit::Seconds)), "Time to make a batch durable", seconds()),
            replies_per_sync: add(all, ("answers_per_sync", None), "Responses that waited for one sync", per_sync),
            queue: add(all, ("queue", None), "Requests that came while the last batch was made durable", Gauge::default()),
            appended_records: add(all, ("appended_records", None), "Records appended", Counter::default()),
            compaction_seconds: add(all, ("compaction", Some(Unit::Seconds)), "Time that passes of compaction took", Counter::default()),
            compaction_read_bytes: add(all, ("compaction_read", Some(Unit::Bytes)), "Bytes that compaction has read", Counter::default()),
            compaction_written_bytes: add(all, ("compaction_written", Some(Unit::Bytes)), "Bytes that compaction has written", Counter::default()),
            store_requests: add(all, ("store_requests", None), "Requests to the object store, by kind", Family::default()),
            store_failures: add(all, ("store_failures", None), "Requests that the object store did not carry out, or not answer, by kind", Family::default()),
            store_bytes: add(all, ("store", Some(Unit::Bytes)), "Bytes put into the object store and read from it", Family::default()),
            store_dollars: add(all, ("store_dollars", None), "Price of the requests to the object store, for S3 Standard in us-east-1", Counter::default()),
            registry,
        };
        Self(Arc::new(all))
    }
}

/// Counts a connection until it is dropped.
#[derive(Debug)]
pub struct OpenConnection(Metrics);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.0.connections.dec();
    }
}

impl Metrics {
    /// Counts a response, and the time that it took.
    pub fn answered(&self, key: i16, took: Duration) {
        let request = ByRequest { request: RequestName(key) };
        self.0.requests.get_or_create(&request).observe(took.as_secs_f64());
    }

    /// Counts bytes from a client.
    pub fn received(&self, bytes: usize) {
        self.0.received_bytes.inc_by(bytes as u64);
    }

    /// Counts bytes to a client.
    pub fn sent(&self, bytes: usize) {
        self.0.sent_bytes.inc_by(bytes as u64);
    }

    /// Counts a new connection.
    pub fn connected(&self) -> OpenConnection {
        self.0.connections.inc();
        OpenConnection(self.clone())
    }

    /// Notes the time at which the server's certificate ends, in seconds since 1970.
    pub fn certificate_expires(&self, at_s: i64) {
        self.0.certificate_expires.get_or_create(&[]).set(at_s);
    }

    /// Counts a login.
    pub fn logged_in(&self, has_succeeded: bool) {
        let outcome = if has_succeeded { LoginOutcome::Succeeded } else { LoginOutcome::Failed };
        self.0.logins.get_or_create(&ByOutcome { outcome }).inc();
    }

    /// Notes the number of requests that came while the last batch was made durable.
    pub fn queued(&self, requests: usize) {
        self.0.queue.set(i64::try_from(requests).unwrap_or(i64::MAX));
    }

    /// Counts a sync, its time, and the responses that waited for it.
    pub fn synced(&self, took: Duration, replies: usize) {
        self.0.syncs.observe(took.as_secs_f64());
        self.0.replies_per_sync.observe(f64::from(u32::try_from(replies).unwrap_or(u32::MAX)));
    }

    /// Counts appended records.
    pub fn appended(&self, records: u32) {
        self.0.appended_records.inc_by(records.into());
    }

    /// Counts the time of a pass of compaction.
    pub fn compacted(&self, took: Duration) {
        self.0.compaction_seconds.inc_by(took.as_secs_f64());
    }

    /// Counts bytes that compaction has read.
    pub fn compaction_read(&self, bytes: u64) {
        self.0.compaction_read_bytes.inc_by(bytes);
    }

    /// Counts bytes that compaction has written.
    pub fn compaction_written(&self, bytes: u64) {
        self.0.compaction_written_bytes.inc_by(bytes);
    }

    /// Counts a request to the object store, and the bytes that it sent or received.
    pub fn store_request(&self, kind: StoreRequest, bytes: usize) {
        self.0.store_requests.get_or_create(&ByKind { kind }).inc();
        self.0.store_bytes.get_or_create(&ByKind { kind }).inc_by(bytes as u64);
        self.0.store_dollars.inc_by(kind.dollars());
    }

    /// Counts a request that the object store did not carry out, or not answer.
    pub fn store_failed(&self, kind: StoreRequest) {
        self.0.store_failures.get_or_create(&ByKind { kind }).inc();
    }

    /// All metrics as text (`OpenMetrics`).
    pub fn text(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.0.registry).ok(); // Writing to a string never fails.
        text
    }
}
