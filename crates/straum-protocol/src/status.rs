//! What a Straum broker tells its own admin commands about its health.
//!
//! The request is an `ApiVersions` request of [`STATUS_VERSION`] with the client id
//! [`STATUS_CLIENT_ID`]. The response has a [`BrokerStatus`] as JSON in the tagged field
//! [`STATUS_TAG`] (KIP-482). Any other broker responds as usual, without that field.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The client id that asks for the status.
pub const STATUS_CLIENT_ID: &str = "straum-status";

/// The version of the request: the first with tagged fields and features.
pub const STATUS_VERSION: i16 = 3;

/// The tag of the status in the response. Kafka numbers its own tags from 0.
pub const STATUS_TAG: i32 = 10_000;

/// The tag of a partition's [`DelayedRecords`] in a `DescribeShareGroupOffsets` response, as JSON.
/// The field is absent if no record is delayed.
pub const DELAYED_RECORDS_TAG: i32 = 10_000;

/// The name of the feature (KIP-584) whose level is the cluster version.
pub const CLUSTER_VERSION_FEATURE: &str = "straum.version";

/// The records of a share-partition that wait for the end of their retry backoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelayedRecords {
    /// The number of records, at least 1.
    pub count: u64,
    /// When the first of them is due, in Unix milliseconds.
    pub next_retry_ms: u64,
}

/// What is wrong with a broker's storage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diagnosis {
    /// The cause and its remedy. It names no host, role or file, so any client may see it.
    pub cause: String,
    /// The error or the measurement behind the cause.
    pub detail: Option<String>,
}

impl Diagnosis {
    /// Creates a diagnosis without a detail.
    pub fn new(cause: impl fmt::Display) -> Self {
        Self { cause: cause.to_string(), detail: None }
    }

    /// Adds the detail.
    #[must_use]
    pub fn with_detail(self, detail: impl fmt::Display) -> Self {
        Self { detail: Some(detail.to_string()), ..self }
    }
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause)?;
        self.detail.as_ref().map_or(Ok(()), |detail| write!(f, " ({detail})"))
    }
}

/// A broker's health. Without the `Describe` permission on the cluster, only the cause of the
/// diagnosis and `brokers_without_listener` are set.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BrokerStatus {
    /// What is wrong with the storage, if anything.
    pub diagnosis: Option<Diagnosis>,
    /// The number of live brokers that lack a counterpart of the client's listener.
    pub brokers_without_listener: usize,
    /// The broker's release, such as `0.3.0`.
    pub version: Option<String>,
    /// The database, if the cluster has one.
    pub database: Option<DatabaseStatus>,
    /// The brokers that have failed within the last hour, and have not returned.
    pub failed_brokers: Vec<FailedBroker>,
    /// The id of the cluster's journal. Unlike the cluster id, it differs in a copy of the cluster.
    pub journal_id: Option<String>,
    /// The outbox, if the broker has `--outbox`.
    pub outbox: Option<OutboxStatus>,
}

/// An outbox, as one broker last saw it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OutboxStatus {
    /// The database's URL, without a password.
    pub database: String,
    /// Why the broker cannot relay the outbox or count its rows, with the remedy.
    pub problem: Option<String>,
    /// The rows, unless the last attempt to count them has failed.
    pub contents: Option<OutboxContents>,
}

/// The rows of an outbox.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OutboxContents {
    /// The number of committed rows that wait to be published. Above 100,000, it is an estimate.
    pub backlog_rows: i64,
    /// The time since the oldest of those rows was produced, in seconds.
    pub oldest_row_seconds: Option<f64>,
    /// The number of rows that were rejected, and have not been queued again.
    pub failed_rows: i64,
    /// The largest groups of those rows, at most ten, by descending size.
    pub failures: Vec<FailureGroup>,
    /// When a broker has last taken rows, unless no broker ever has.
    pub last_claim: Option<LastClaim>,
}

/// The failed rows of an outbox that have the same topic and reason.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FailureGroup {
    /// The topic's name.
    pub topic: String,
    /// Why the rows were rejected.
    pub reason: String,
    /// The number of rows.
    pub rows: i64,
}

/// The last time that a broker has taken rows from an outbox.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LastClaim {
    /// The broker's node id.
    pub broker_id: i32,
    /// The time since then, in seconds.
    pub seconds_ago: f64,
}

/// A cluster's database, as one broker last saw it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabaseStatus {
    /// The primary's `HOST:PORT`.
    pub primary: String,
    /// The primary's version.
    pub version: String,
    /// How commits are replicated, in words.
    pub replication: String,
    /// The number of connected synchronous standbys, unless the role may not see them.
    pub synchronous_standbys: Option<i64>,
    /// The time that a commit currently takes, in milliseconds.
    pub commit_latency_ms: f64,
    /// The size of the whole database in bytes, unless the server does not report it.
    pub size_bytes: Option<i64>,
    /// The settings that endanger the cluster or other users of the database, with their remedies.
    pub warnings: Vec<String>,
}

/// A broker that has stopped responding without leaving its cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FailedBroker {
    /// The node id.
    pub id: i32,
    /// The `HOST:PORT` that its first listener advertised.
    pub address: String,
    /// The time since the cluster has removed it, in seconds.
    pub seconds_ago: u64,
}
