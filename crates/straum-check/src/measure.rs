//! Computes counts, latencies, rates and lag from a history. They are reported but do not affect
//! the verdict.

mod compaction;
mod lag;
mod latency;
mod loss;
mod queue;
mod series;

use std::collections::BTreeMap;

use serde::Serialize;

pub use compaction::CompactionStats;
pub use lag::WorstLag;
pub use latency::LatencyStats;
pub use loss::MessageLoss;
pub use queue::QueueStats;
pub use series::{LatencySeries, RateSeries, TimeSeries};

use crate::history::share::ShareAction;
use crate::history::{Action, History, Operation, Outcome};
use crate::time::{MILLISECOND, Nanos};

/// Statistics for a history, as written to `results.json`. See `docs/checker/results.md`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Measurements {
    /// Outcome counts per operation kind, including kinds with no operations.
    pub operations: BTreeMap<OperationKind, OutcomeCounts>,
    /// Outcome counts for all requests. Excludes crashes and assigns from the beginning.
    pub all_operations: OutcomeCounts,
    /// The number of [`all_operations`](Self::all_operations), excluding the final polls. Rates are
    /// based on this count.
    pub workload_operations: u64,
    /// The fraction of [`all_operations`](Self::all_operations) that succeeded. `None` if there are
    /// no operations.
    pub ok_fraction: Option<f64>,
    /// Latencies for each operation kind that succeeded at least once.
    pub latencies: BTreeMap<OperationKind, LatencyStats>,
    /// The poll with the highest lag. `None` if no poll lagged.
    pub worst_lag: Option<WorstLag>,
    /// Message loss. `None` if the run did not finish or used transactions.
    pub loss: Option<MessageLoss>,
    /// Compaction statistics. `None` if there are no compacted logs or the run did not finish.
    pub compaction: Option<CompactionStats>,
    /// Share group statistics. `None` if there are no share groups.
    pub queue: Option<QueueStats>,
    /// The same statistics over time.
    pub series: TimeSeries,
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
    /// A key assignment, usually with a `list_committed_offsets`.
    Assign,
    /// A `ListOffsets` for the latest offsets.
    #[serde(rename = "latest")]
    ListEndOffsets,
    /// A `DeleteTopics`.
    Delete,
    /// An `EndTxn`.
    #[serde(rename = "end")]
    EndTransaction,
    /// An admin request for a topic that several clients modify.
    Admin,
    /// Offset commits from a replaced group member.
    #[serde(rename = "zombie")]
    ZombieCommit,
    /// A `ShareFetch`.
    Acquire,
    /// One partition's acknowledgements in a share group.
    #[serde(rename = "ack")]
    Acknowledge,
    /// A read of a share group's final lag or of its dead letters.
    Audit,
    /// A client crash.
    Crash,
}

impl OperationKind {
    /// All kinds, in report order.
    pub(crate) const ALL: [Self; 13] = [
        Self::Send,
        Self::Poll,
        Self::Commit,
        Self::Assign,
        Self::ListEndOffsets,
        Self::Delete,
        Self::EndTransaction,
        Self::Admin,
        Self::ZombieCommit,
        Self::Acquire,
        Self::Acknowledge,
        Self::Audit,
        Self::Crash,
    ];

    /// Returns the kind of an operation.
    pub(crate) fn from_operation(operation: &Operation) -> Self {
        match operation.action {
            Action::Send { .. } => Self::Send,
            Action::Poll { .. } => Self::Poll,
            Action::Commit { .. } => Self::Commit,
            Action::Assign { .. } => Self::Assign,
            Action::ListEndOffsets { .. } => Self::ListEndOffsets,
            Action::Delete { .. } => Self::Delete,
            Action::EndTransaction { .. } => Self::EndTransaction,
            Action::Admin { .. } => Self::Admin,
            Action::ZombieCommit { .. } => Self::ZombieCommit,
            Action::Share(ShareAction::Acquire(_)) => Self::Acquire,
            Action::Share(ShareAction::Acknowledge { .. }) => Self::Acknowledge,
            Action::Share(
                ShareAction::Backoff { .. } | ShareAction::Lag(_) | ShareAction::DeadLetters(_),
            ) => Self::Audit,
            Action::Crash => Self::Crash,
        }
    }

    /// Returns the name used in `results.json`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Send => "send",
            Self::Poll => "poll",
            Self::Commit => "commit",
            Self::Assign => "assign",
            Self::ListEndOffsets => "latest",
            Self::Delete => "delete",
            Self::EndTransaction => "end",
            Self::Admin => "admin",
            Self::ZombieCommit => "zombie",
            Self::Acquire => "acquire",
            Self::Acknowledge => "ack",
            Self::Audit => "audit",
            Self::Crash => "crash",
        }
    }
}

/// Operation counts by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct OutcomeCounts {
    /// Operations that took effect.
    pub ok: u64,
    /// Operations that definitely did not take effect.
    pub fail: u64,
    /// Operations with an indeterminate outcome.
    pub info: u64,
}

impl OutcomeCounts {
    /// Returns the total number of operations.
    pub fn total(self) -> u64 {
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

/// Computes the statistics of a history.
pub fn measure(history: &History) -> Measurements {
    let lags = lag::poll_lags(history);
    let all_operations = count_requests(history);
    Measurements {
        ok_fraction: ratio(all_operations.ok, all_operations.total()),
        latencies: latency::stats_by_kind(history),
        worst_lag: lag::worst_lag(history, &lags),
        loss: loss::measure_loss(history),
        compaction: compaction::measure_compaction(history),
        queue: queue::measure_queue(history),
        series: series::build_time_series(history, &lags),
        operations: count_by_kind(history),
        workload_operations: workload_requests(history).count() as u64,
        all_operations,
    }
}

/// Returns the workload's requests, excluding the final polls.
fn workload_requests(history: &History) -> impl Iterator<Item = &Operation> {
    history.operations.iter().filter(|operation| is_request(operation) && !operation.is_final)
}

fn count_by_kind(history: &History) -> BTreeMap<OperationKind, OutcomeCounts> {
    let mut counts: BTreeMap<OperationKind, OutcomeCounts> =
        OperationKind::ALL.into_iter().map(|kind| (kind, OutcomeCounts::default())).collect();
    for operation in &history.operations {
        counts.entry(OperationKind::from_operation(operation)).or_default().add(&operation.outcome);
    }
    counts
}

fn count_requests(history: &History) -> OutcomeCounts {
    let mut counts = OutcomeCounts::default();
    for operation in history.operations.iter().filter(|operation| is_request(operation)) {
        counts.add(&operation.outcome);
    }
    counts
}

/// Returns whether the operation sends a request. Other operations always succeed instantly.
pub(crate) fn is_request(operation: &Operation) -> bool {
    !matches!(operation.action, Action::Crash | Action::Assign { from_beginning: true, .. })
}

/// Returns `part / whole`, or `None` if `whole` is 0.
pub(crate) fn ratio(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| to_f64(part) / to_f64(whole))
}

/// Converts a duration to milliseconds for display.
pub(crate) fn to_millis(duration: Nanos) -> f64 {
    to_f64(duration) / to_f64(MILLISECOND)
}

/// Converts a count to `f64` for display.
#[expect(clippy::cast_precision_loss, reason = "53 bits are enough for statistics")]
pub(crate) fn to_f64(count: u64) -> f64 {
    count as f64
}

/// Returns the completion time of the last operation.
fn last_completion_time(history: &History) -> Nanos {
    history.operations.iter().map(|operation| operation.completed_ns).max().unwrap_or(0)
}
