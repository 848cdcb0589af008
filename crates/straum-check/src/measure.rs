//! Measures a history: counts, latencies, rates and lags. They are reported, not judged.

mod compaction;
mod lag;
mod latency;
mod loss;
mod series;

use std::collections::BTreeMap;

use serde::Serialize;

pub use compaction::Compaction;
pub use lag::Lag;
pub use latency::Latency;
pub use loss::Loss;
pub use series::{LatencySeries, Rates, Series};

use crate::history::{Action, History, Operation, Outcome};
use crate::time::{MILLISECOND, Nanos};

/// The measurements of a history, as `results.json` has them: see `docs/results.md`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Measurements {
    /// The outcomes of each kind of operation. Kinds without operations are there, too.
    pub operations: BTreeMap<OperationKind, OutcomeCounts>,
    /// The outcomes of all requests: of all operations but crashes and assigns from the beginning.
    pub all_operations: OutcomeCounts,
    /// The number of [`all_operations`](Self::all_operations) in the workload, without the final polls. Rates count
    /// these.
    pub workload_operations: u64,
    /// The share of [`all_operations`](Self::all_operations) that succeeded, 0 to 1. None if there are no operations.
    pub ok_fraction: Option<f64>,
    /// The latencies of each kind of operation that ever succeeded.
    pub latencies: BTreeMap<OperationKind, Latency>,
    /// The poll that was the furthest behind. None if no poll was.
    pub worst_lag: Option<Lag>,
    /// The messages that are gone. None if the run did not finish, or has transactions.
    pub loss: Option<Loss>,
    /// The removals from compacted logs. None if there are no such logs, or the run did not finish.
    pub compaction: Option<Compaction>,
    /// The same figures over time.
    pub series: Series,
}

/// A kind of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationKind {
    /// A `send`.
    Send,
    /// A `poll`.
    Poll,
    /// A `commit_offsets`.
    Commit,
    /// An assign of keys, mostly with a `list_committed_offsets`.
    Assign,
    /// A `ListOffsets` of the latest offsets.
    Latest,
    /// A `DeleteTopics`.
    Delete,
    /// An `EndTxn`.
    End,
    /// An admin request for a topic that several clients change.
    Admin,
    /// The offset commits of a member that was replaced.
    Zombie,
    /// The crash of a client.
    Crash,
}

impl OperationKind {
    /// All kinds, in the order of the report.
    pub const ALL: [Self; 10] = [
        Self::Send,
        Self::Poll,
        Self::Commit,
        Self::Assign,
        Self::Latest,
        Self::Delete,
        Self::End,
        Self::Admin,
        Self::Zombie,
        Self::Crash,
    ];

    /// The kind of an operation.
    pub fn of(operation: &Operation) -> Self {
        match operation.action {
            Action::Send { .. } => Self::Send,
            Action::Poll { .. } => Self::Poll,
            Action::Commit { .. } => Self::Commit,
            Action::Assign { .. } => Self::Assign,
            Action::Latest { .. } => Self::Latest,
            Action::Delete { .. } => Self::Delete,
            Action::End { .. } => Self::End,
            Action::Admin { .. } => Self::Admin,
            Action::ZombieCommit { .. } => Self::Zombie,
            Action::Crash => Self::Crash,
        }
    }

    /// The name in `results.json`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Send => "send",
            Self::Poll => "poll",
            Self::Commit => "commit",
            Self::Assign => "assign",
            Self::Latest => "latest",
            Self::Delete => "delete",
            Self::End => "end",
            Self::Admin => "admin",
            Self::Zombie => "zombie",
            Self::Crash => "crash",
        }
    }
}

/// The numbers of operations by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct OutcomeCounts {
    /// Operations that took effect.
    pub ok: u64,
    /// Operations that certainly did not take effect.
    pub fail: u64,
    /// Operations of which nobody knows.
    pub info: u64,
}

impl OutcomeCounts {
    /// The number of all operations.
    pub fn sum(self) -> u64 {
        self.ok + self.fail + self.info
    }

    pub(crate) fn add(&mut self, outcome: &Outcome) {
        match outcome {
            Outcome::Ok => self.ok += 1,
            Outcome::Fail(_) => self.fail += 1,
            Outcome::Info(_) => self.info += 1,
        }
    }
}

/// Measures a history.
pub fn measure(history: &History) -> Measurements {
    let lags = lag::of_polls(history);
    let all_operations = count_requests(history);
    Measurements {
        ok_fraction: share(all_operations.ok, all_operations.sum()),
        latencies: latency::by_kind(history),
        worst_lag: lag::worst(history, &lags),
        loss: loss::of(history),
        compaction: compaction::of(history),
        series: series::of(history, &lags),
        operations: count(history),
        workload_operations: requests_of_workload(history).count() as u64,
        all_operations,
    }
}

/// The requests of the workload, without those of the final polls.
fn requests_of_workload(history: &History) -> impl Iterator<Item = &Operation> {
    history.operations.iter().filter(|operation| is_request(operation) && !operation.last)
}

fn count(history: &History) -> BTreeMap<OperationKind, OutcomeCounts> {
    let mut counts: BTreeMap<OperationKind, OutcomeCounts> =
        OperationKind::ALL.into_iter().map(|kind| (kind, OutcomeCounts::default())).collect();
    for operation in &history.operations {
        counts.entry(OperationKind::of(operation)).or_default().add(&operation.outcome);
    }
    counts
}

fn count_requests(history: &History) -> OutcomeCounts {
    let mut all = OutcomeCounts::default();
    for operation in history.operations.iter().filter(|operation| is_request(operation)) {
        all.add(&operation.outcome);
    }
    all
}

/// Whether the operation is a request to a node. Others always succeed and take no time.
pub(crate) fn is_request(operation: &Operation) -> bool {
    !matches!(operation.action, Action::Crash | Action::Assign { from_beginning: true, .. })
}

/// `part` of `whole`. None if `whole` is 0.
pub fn share(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| float(part) / float(whole))
}

/// Converts a span to milliseconds, for figures and plots.
pub fn milliseconds(span: Nanos) -> f64 {
    float(span) / float(MILLISECOND)
}

/// Converts a count, for figures and plots.
#[expect(clippy::cast_precision_loss, reason = "figures need no more than 53 bits")]
pub fn float(count: u64) -> f64 {
    count as f64
}

/// The time at which the last operation ended.
fn end(history: &History) -> Nanos {
    history.operations.iter().map(|operation| operation.completed_ns).max().unwrap_or(0)
}
