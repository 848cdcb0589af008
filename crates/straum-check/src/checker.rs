//! Checks a history for the anomalies defined in `docs/checker/anomalies.md`.

mod availability;
mod commits;
mod compaction;
mod deletions;
mod end_offsets;
mod findings;
mod generations;
mod groups;
mod kinds;
mod labels;
mod log;
mod messages;
mod order;
mod sequences;
mod share;
mod superseded;
mod topics;
mod transactions;
mod views;

use serde::Serialize;

use crate::history::{Action, History, KeyId, Outcome};
use crate::time::Nanos;

/// The result of checking a history.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Verdict {
    /// Whether the history is valid.
    pub validity: Validity,
    /// The anomalies found, grouped by kind, most severe first.
    pub findings: Vec<Finding>,
}

/// Whether a history is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Validity {
    /// No anomaly was found.
    Valid,
    /// At least one anomaly was found.
    Invalid,
    /// No anomaly was found, but the history is inconclusive.
    Unknown,
}

/// All anomalies of one kind.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Finding {
    /// The anomaly name from `docs/checker/anomalies.md`. Maelstrom's name is used where one
    /// exists.
    pub name: &'static str,
    /// A one-sentence explanation of the anomaly.
    pub meaning: &'static str,
    /// The number of occurrences.
    pub count: u64,
    /// The earliest occurrences, at most eight. Later occurrences are often their consequences.
    pub examples: Vec<Anomaly>,
}

/// Maximum number of examples retained per kind of anomaly.
const MAX_EXAMPLES: usize = 8;

/// One violation of the expected behavior, with its evidence.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Anomaly {
    /// A description that names the keys, offsets and operations involved.
    pub text: String,
    /// The affected log, if any.
    pub key: Option<KeyId>,
    /// The time at which the anomaly was observed.
    pub at_ns: Nanos,
    /// The operations that demonstrate the anomaly, as indexes into [`History::operations`].
    pub evidence: Vec<usize>,
}

/// Checks a history. `availability` is the minimum fraction (0 to 1) of operations that must
/// succeed, not counting abandoned ones.
///
/// Runs in O(n log m) time for n operations and messages, of which m are messages.
///
/// # Panics
/// Panics if the history contains a [`KeyId`] that is not an index into its keys.
pub fn check(history: &History, availability: Option<f64>) -> Verdict {
    let views = views::isolation_views(history);
    let mut findings = findings::AnomalyCollector::new(history);
    let mut is_complete = true;
    for (index, view) in views.iter().enumerate() {
        let logs = log::build_logs(view);
        messages::check(view, &logs, &mut findings);
        compaction::check(view, &logs, &mut findings);
        sequences::check(view, &logs, &mut findings);
        order::check(view, &logs, &mut findings);
        end_offsets::check(view, &mut findings);
        groups::check(view, &logs, &mut findings);
        commits::check(view, &mut findings);
        // Share consumers read committed records, and that view is the last.
        if index + 1 == views.len() {
            is_complete &= share::check(view, &logs, &mut findings);
        }
    }

    if let [_, committed] = &views[..] {
        transactions::check(history, &log::build_logs(committed), &mut findings);
    }
    deletions::check(history, &mut findings);
    generations::check(history, &mut findings);
    is_complete &= topics::check(history, &mut findings);
    availability::check(history, availability, &mut findings);

    let findings = findings.into_findings();
    Verdict { validity: determine_validity(history, &findings, is_complete), findings }
}

fn determine_validity(history: &History, findings: &[Finding], is_complete: bool) -> Validity {
    let succeeded = |kind: fn(&Action) -> bool| {
        let mut operations = history.operations.iter();
        operations.any(|operation| operation.outcome == Outcome::Ok && kind(&operation.action))
    };
    if !findings.is_empty() {
        Validity::Invalid
    } else if history.finished
        && is_complete
        && succeeded(|action| matches!(action, Action::Send { .. }))
        && succeeded(|action| matches!(action, Action::Poll { .. }))
    {
        Validity::Valid
    } else {
        Validity::Unknown
    }
}
