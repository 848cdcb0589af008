//! The name, help text and type of each metric, by subsystem. `docs/reference/metrics.md` is
//! generated from the help texts.
//!
//! Registering a metric also creates the series whose labels are known in advance, because
//! Prometheus cannot see the first increase of a counter that was absent before.

use std::sync::atomic::{AtomicU64, AtomicUsize};

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::ApiKey;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};
use straum_storage::metrics::{StorageMetrics, latency_histogram};

use super::{
    ApiNameLabel, AuthenticationLabels, AuthenticationOutcome, ErrorNameLabel, RequestErrorLabels,
    RequestLabels, ShareEvent, ThrottleLabels,
};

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

/// The number of bounds of the histogram of responses per fsync. They double, from 1 up to 4,096.
const RESPONSES_PER_FSYNC_BUCKETS: u16 = 13;

/// A gauge that is exported only once it has been set.
type OptionalGauge = Family<[(&'static str, &'static str); 0], Gauge>;

/// All metrics of a broker, and the registry that exports them.
#[derive(Debug)]
pub(super) struct Instruments {
    pub(super) requests: RequestInstruments,
    pub(super) connections: ConnectionInstruments,
    pub(super) quotas: QuotaInstruments,
    pub(super) security: SecurityInstruments,
    pub(super) event_loop: EventLoopInstruments,
    pub(super) share_groups: ShareGroupInstruments,
    pub(super) state: StateInstruments,
    pub(super) compaction: CompactionInstruments,
    pub(super) storage: StorageMetrics,
    pub(super) registry: Registry,
}

impl Instruments {
    /// Adds all metrics to a registry. They are exported in this order.
    pub(super) fn new(mut registry: Registry) -> Self {
        let prefixed = registry.sub_registry_with_prefix("straum");
        Self {
            requests: RequestInstruments::default().registered_in(prefixed),
            connections: ConnectionInstruments::default().registered_in(prefixed),
            quotas: QuotaInstruments::default().registered_in(prefixed),
            security: SecurityInstruments::default().registered_in(prefixed),
            event_loop: EventLoopInstruments::default().registered_in(prefixed),
            share_groups: ShareGroupInstruments::default().registered_in(prefixed),
            state: StateInstruments::default().registered_in(prefixed),
            compaction: CompactionInstruments::default().registered_in(prefixed),
            storage: StorageMetrics::registered_in(prefixed),
            registry,
        }
    }
}

/// The latency and the errors of requests.
#[derive(Debug)]
pub(super) struct RequestInstruments {
    pub(super) seconds: Family<RequestLabels, Histogram>,
    pub(super) errors: Family<[(&'static str, ErrorNameLabel); 1], Counter>,
    pub(super) errors_by_request: Family<RequestErrorLabels, Counter>,
}

impl Default for RequestInstruments {
    fn default() -> Self {
        Self {
            seconds: Family::new_with_constructor(latency_histogram),
            errors: Family::default(),
            errors_by_request: Family::default(),
        }
    }
}

impl RequestInstruments {
    fn registered_in(self, registry: &mut Registry) -> Self {
        registry.register_with_unit(
            "request",
            "Time from receiving a request to completing its response, by `request` type",
            Unit::Seconds,
            self.seconds.clone(),
        );
        registry.register(
            "errors",
            "Responses that contain an `error`, for the request or for any of its topics, \
             partitions or groups",
            self.errors.clone(),
        );
        registry.register(
            "request_errors",
            "Responses that contain an `error`, by `request` type",
            self.errors_by_request.clone(),
        );

        for error in (-1..=LAST_ERROR.code()).filter_map(ResponseError::try_from_code) {
            _ = self.errors.get_or_create(&[("error", ErrorNameLabel(error.code()))]);
        }
        for request in [ApiKey::Produce, ApiKey::Fetch].map(|key| ApiNameLabel(key as i16)) {
            _ = self.seconds.get_or_create(&RequestLabels { request });
            for error in COMMON_ERRORS.map(|error| ErrorNameLabel(error.code())) {
                _ = self.errors_by_request.get_or_create(&RequestErrorLabels { request, error });
            }
        }
        self
    }
}

/// Client connections and their traffic.
#[derive(Debug, Default)]
pub(super) struct ConnectionInstruments {
    pub(super) received_bytes: Counter,
    pub(super) sent_bytes: Counter,
    pub(super) open: Gauge,
    pub(super) evicted: Counter,
    pub(super) rejected: Family<[(&'static str, &'static str); 1], Counter>,
}

impl ConnectionInstruments {
    fn registered_in(self, registry: &mut Registry) -> Self {
        registry.register_with_unit(
            "received",
            "Bytes received from clients",
            Unit::Bytes,
            self.received_bytes.clone(),
        );
        registry.register_with_unit(
            "sent",
            "Bytes sent to clients",
            Unit::Bytes,
            self.sent_bytes.clone(),
        );
        registry.register("connections", "Open client connections", self.open.clone());
        registry.register(
            "memory_evictions",
            "Connections that were closed because their slow transfer held memory for which other \
             requests waited",
            self.evicted.clone(),
        );
        registry.register(
            "rejected_connections",
            "Connections closed because of a limit, by `reason`: `max.connections`, \
             `max.connections.per.ip`, or `displaced` by another host's connection",
            self.rejected.clone(),
        );

        for reason in ["max.connections", "max.connections.per.ip", "displaced"] {
            _ = self.rejected.get_or_create(&[("reason", reason)]);
        }
        self
    }
}

/// The throttling of clients that exceed a quota.
#[derive(Debug, Default)]
pub(super) struct QuotaInstruments {
    pub(super) throttled_requests: Family<ThrottleLabels, Counter>,
    pub(super) throttle_seconds: Family<ThrottleLabels, Counter<f64, AtomicU64>>,
    /// The number of label sets that the two throttle metrics have ever had.
    pub(super) throttled_clients: AtomicUsize,
}

impl QuotaInstruments {
    fn registered_in(self, registry: &mut Registry) -> Self {
        registry.register(
            "throttled_requests",
            "Requests that exceeded a client quota, by `quota`, `user` and `client_id`. A label is \
             empty if all its values share the quota",
            self.throttled_requests.clone(),
        );
        registry.register_with_unit(
            "throttle",
            "Throttle time imposed on clients, by `quota`, `user` and `client_id`",
            Unit::Seconds,
            self.throttle_seconds.clone(),
        );

        for quota in ["producer_byte_rate", "consumer_byte_rate", "controller_mutation_rate"] {
            let labels = ThrottleLabels { quota, user: String::new(), client_id: String::new() };
            _ = self.throttled_requests.get_or_create(&labels);
            _ = self.throttle_seconds.get_or_create(&labels);
        }
        self
    }
}

/// TLS and authentication.
#[derive(Debug, Default)]
pub(super) struct SecurityInstruments {
    pub(super) certificate_expiry: OptionalGauge,
    pub(super) authentications: Family<AuthenticationLabels, Counter>,
}

impl SecurityInstruments {
    fn registered_in(self, registry: &mut Registry) -> Self {
        registry.register_with_unit(
            "tls_certificate_expires",
            "Expiry time of the TLS certificate, in seconds since the Unix epoch",
            Unit::Seconds,
            self.certificate_expiry.clone(),
        );
        registry.register(
            "authentications",
            "Authentication attempts with SASL or a TLS client certificate, by `outcome`",
            self.authentications.clone(),
        );

        for outcome in [AuthenticationOutcome::Succeeded, AuthenticationOutcome::Failed] {
            _ = self.authentications.get_or_create(&AuthenticationLabels { outcome });
        }
        self
    }
}

/// The work of the broker's thread.
#[derive(Debug)]
pub(super) struct EventLoopInstruments {
    pub(super) fsync_seconds: Histogram,
    pub(super) responses_per_fsync: Histogram,
    pub(super) queued_requests: Gauge,
    pub(super) longest_job: Gauge<f64, AtomicU64>,
    pub(super) appended_records: Counter,
    pub(super) outbox_records: Counter,
}

impl Default for EventLoopInstruments {
    fn default() -> Self {
        Self {
            fsync_seconds: latency_histogram(),
            responses_per_fsync: Histogram::new(exponential_buckets(
                1.0,
                2.0,
                RESPONSES_PER_FSYNC_BUCKETS,
            )),
            queued_requests: Gauge::default(),
            longest_job: Gauge::default(),
            appended_records: Counter::default(),
            outbox_records: Counter::default(),
        }
    }
}

impl EventLoopInstruments {
    fn registered_in(self, registry: &mut Registry) -> Self {
        registry.register_with_unit(
            "fsync",
            "Time to write and fsync one commit group on a standalone broker",
            Unit::Seconds,
            self.fsync_seconds.clone(),
        );
        registry.register(
            "responses_per_fsync",
            "Responses released by one fsync",
            self.responses_per_fsync.clone(),
        );
        registry.register(
            "queued_requests",
            "Requests that queued up during the last fsync",
            self.queued_requests.clone(),
        );
        registry.register_with_unit(
            "longest_job",
            "CPU time of the longest job on the broker's thread since the start, if above 1 ms",
            Unit::Seconds,
            self.longest_job.clone(),
        );
        registry.register(
            "appended_records",
            "Records appended by producers",
            self.appended_records.clone(),
        );
        registry.register(
            "outbox_records",
            "Records that this broker has published from the outbox",
            self.outbox_records.clone(),
        );
        self
    }
}

/// The records and sessions of share groups.
#[derive(Debug, Default)]
pub(super) struct ShareGroupInstruments {
    pub(super) records: Family<[(&'static str, ShareEvent); 1], Counter>,
    pub(super) conflicts: Counter,
    pub(super) sessions: Gauge,
}

impl ShareGroupInstruments {
    fn registered_in(self, registry: &mut Registry) -> Self {
        registry.register(
            "share_records",
            "Records of share groups, by `event`: `Acquired`, `Accepted`, `Released`, `Rejected`, \
             `Renewed`, `Expired`, `Due` (after a retry backoff), \
             `Exhausted` (at the delivery limit), `Archived` (to a \
             dead-letter topic), or `Deleted` before they were finished",
            self.records.clone(),
        );
        registry.register(
            "share_acquisition_conflicts",
            "Acquisitions that lost a race, usually with a fetch at another broker, and were \
             planned again",
            self.conflicts.clone(),
        );
        registry.register("share_sessions", "Open share sessions", self.sessions.clone());

        for event in ShareEvent::ALL {
            _ = self.records.get_or_create(&[("event", event)]);
        }
        self
    }
}

/// The size of the state.
#[derive(Debug, Default)]
pub(super) struct StateInstruments {
    pub(super) producer_ids: Gauge,
    pub(super) transactional_ids: Gauge,
    pub(super) committed_offsets: Gauge,
    pub(super) used_bytes: Gauge,
    pub(super) limit_bytes: Gauge,
}

impl StateInstruments {
    fn registered_in(self, registry: &mut Registry) -> Self {
        registry.register(
            "producer_ids",
            "Producer IDs whose sequence numbers are retained, counted once per partition",
            self.producer_ids.clone(),
        );
        registry.register(
            "transactional_ids",
            "Transactional IDs that have not expired",
            self.transactional_ids.clone(),
        );
        registry.register(
            "committed_offsets",
            "Committed offsets of all groups",
            self.committed_offsets.clone(),
        );
        registry.register_with_unit(
            "state",
            "Estimated memory of topics, committed offsets, producers, transactions, ACLs and \
             users",
            Unit::Bytes,
            self.used_bytes.clone(),
        );
        registry.register_with_unit(
            "state_limit",
            "The allotment of `--memory` that limits `straum_state_bytes`",
            Unit::Bytes,
            self.limit_bytes.clone(),
        );
        self
    }
}

/// Log compaction.
#[derive(Debug, Default)]
pub(super) struct CompactionInstruments {
    pub(super) seconds: Counter<f64, AtomicU64>,
    pub(super) read_bytes: Counter,
    pub(super) written_bytes: Counter,
}

impl CompactionInstruments {
    fn registered_in(self, registry: &mut Registry) -> Self {
        registry.register_with_unit(
            "compaction",
            "Time spent in log compaction",
            Unit::Seconds,
            self.seconds.clone(),
        );
        registry.register_with_unit(
            "compaction_read",
            "Bytes read by log compaction",
            Unit::Bytes,
            self.read_bytes.clone(),
        );
        registry.register_with_unit(
            "compaction_written",
            "Bytes written by log compaction",
            Unit::Bytes,
            self.written_bytes.clone(),
        );
        self
    }
}
