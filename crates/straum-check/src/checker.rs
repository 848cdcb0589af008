//! Checks a history: which anomalies it proves. `docs/anomalies.md` defines them.

mod availability;
mod commits;
mod compaction;
mod deletions;
mod ends;
mod findings;
mod generations;
mod groups;
mod labels;
mod log;
mod messages;
mod names;
mod order;
mod replaced;
mod sequences;
mod topics;
mod transactions;
mod views;

use serde::Serialize;

use crate::history::{Action, History, KeyId, Outcome};
use crate::time::Nanos;

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Verdict {
    /// Whether the history is valid.
    pub validity: Validity,
    /// The anomalies, worst first.
    pub findings: Vec<Finding>,
}

/// Whether a history is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Validity {
    /// No anomaly.
    Valid,
    /// At least one anomaly.
    Invalid,
    /// No anomaly, but too little was seen to say that there is none.
    Unknown,
}

/// All anomalies of one name.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Finding {
    /// The name, as in `docs/anomalies.md`: Maelstrom's where it has one.
    pub name: &'static str,
    /// The meaning of the name, in one sentence.
    pub meaning: &'static str,
    /// The number of such anomalies.
    pub count: u64,
    /// The earliest of them, at most [`EXAMPLES`]: later ones often follow from them.
    pub examples: Vec<Anomaly>,
}

/// The largest number of anomalies of one name that are kept.
pub const EXAMPLES: usize = 8;

/// Something that a correct log never does, with its proof.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Anomaly {
    /// A description with names and numbers: enough to debug from.
    pub text: String,
    /// The log.
    pub key: Option<KeyId>,
    /// The time at which it showed.
    pub at_ns: Nanos,
    /// The operations that prove it: indexes into [`History::operations`].
    pub evidence: Vec<usize>,
}

/// Checks a history. `availability` is the share of operations that must succeed, 0 to 1, of those whose client waited for
/// the reply.
///
/// The time it takes grows with the number of operations and messages, times the logarithm of the latter at most.
///
/// # Panics
/// When a [`KeyId`] of the history is no index into its keys.
pub fn check(history: &History, availability: Option<f64>) -> Verdict {
    let views = views::of(history);
    let mut findings = findings::AnomalyCollector::new(history);
    for view in &views {
        let logs = log::logs(view);
        messages::check(view, &logs, &mut findings);
        compaction::check(view, &logs, &mut findings);
        sequences::check(view, &logs, &mut findings);
        order::check(view, &logs, &mut findings);
        ends::check(view, &mut findings);
        groups::check(view, &logs, &mut findings);
        commits::check(view, &mut findings);
    }
    if let [_, committed] = &views[..] {
        transactions::check(history, &log::logs(committed), &mut findings);
    }
    deletions::check(history, &mut findings);
    generations::check(history, &mut findings);
    let is_complete = topics::check(history, &mut findings);
    availability::check(history, availability, &mut findings);
    let findings = findings.into_findings();
    Verdict { validity: validity(history, &findings, is_complete), findings }
}

fn validity(history: &History, findings: &[Finding], is_complete: bool) -> Validity {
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
