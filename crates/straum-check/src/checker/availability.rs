//! Checks whether nodes serve, and keep to the protocol: `never-succeeds`, `stuck`, `availability`, and the protocol's
//! rules.

use super::findings::AnomalyCollector;
use super::labels::{Labels, outcome};
use super::names::AnomalyName;
use super::{Anomaly, EXAMPLES};
use crate::history::{Action, History, Operation, Outcome};
use crate::time::{Nanos, SECOND};

pub(super) fn check<'h>(
    history: &'h History,
    demanded: Option<f64>,
    findings: &mut AnomalyCollector<'h>,
) {
    violations(history, findings);
    stuck(history, findings);
    if history.finished {
        never_succeeds(history, findings);
    }
    if let Some(demanded) = demanded.filter(|_| history.finished) {
        availability(history, demanded, findings);
    }
}

fn violations(history: &History, findings: &mut AnomalyCollector<'_>) {
    for violation in &history.violations {
        let at_ns = violation.at_ns;
        findings.add_at(violation.rule.into(), at_ns, || {
            let (node, number) = (violation.node, violation.line_number);
            let text = format!("n{node}, line {number}: {}: {}", violation.text, violation.line);
            Anomaly { text, key: None, at_ns, evidence: Vec::new() }
        });
    }
}

/// The name of an operation that sends a request and waits for the reply.
fn request_name(operation: &Operation) -> Option<&'static str> {
    match &operation.action {
        _ if operation.is_abandoned() => None,
        Action::Send { .. } => Some("send"),
        Action::Poll { .. } => Some("poll"),
        Action::Commit { .. } => Some("commit"),
        Action::Assign { from_beginning: false, .. } => Some("assign"),
        Action::Latest { .. } => Some("latest"),
        Action::Delete { .. } => Some("delete"),
        Action::End { .. } => Some("end"),
        Action::Admin { .. } => Some("admin"),
        Action::Assign { .. } | Action::ZombieCommit { .. } | Action::Crash => None,
    }
}

fn never_succeeds(history: &History, findings: &mut AnomalyCollector<'_>) {
    let labels = Labels(history);
    for kind in ["send", "poll", "commit", "assign", "latest", "delete", "end", "admin"] {
        let tries = history.operations.iter().enumerate();
        let tries = tries.filter(|(_, operation)| request_name(operation) == Some(kind));
        let mut bounds: Option<(usize, usize)> = None;
        let mut count = 0;
        let mut succeeded = false;
        for (index, operation) in tries {
            bounds = Some((bounds.map_or(index, |(first, _)| first), index));
            count += 1;
            succeeded |= operation.outcome == Outcome::Ok;
        }
        let Some((first, last)) = bounds.filter(|_| !succeeded) else { continue };
        findings.add(AnomalyName::NeverSucceeds, None, &[first, last], || {
            let why = outcome(&history.operations[last].outcome);
            let by = labels.operation(last);
            format!(
                "{kind} was tried {count} times and never succeeded, first in op {first}, last in {by}: \
                 {why}"
            )
        });
    }
}

/// The longest time that a client may have to wait for a reply when there is no fault.
const PATIENCE: Nanos = 10 * SECOND;

fn stuck(history: &History, findings: &mut AnomalyCollector<'_>) {
    for (index, operation) in history.operations.iter().enumerate() {
        let Some(kind) = request_name(operation) else { continue };
        if operation.completed_ns.saturating_sub(operation.invoked_ns) < PATIENCE {
            continue;
        }
        let Some(quiet_ns) = quiet_since(history, operation) else { continue };
        let waited = operation.completed_ns.saturating_sub(quiet_ns.max(operation.invoked_ns));
        if waited >= PATIENCE {
            findings.add(AnomalyName::Stuck, None, &[index], || {
                let (by, how) = (Labels(history).operation(index), outcome(&operation.outcome));
                let waited_s = waited / SECOND;
                format!("a {kind} waited for {waited_s} s while nothing was wrong ({by}): {how}")
            });
        }
    }
}

/// The end of the last fault that concerned an operation. None if one was still active when the operation ended.
fn quiet_since(history: &History, operation: &Operation) -> Option<Nanos> {
    let then = operation.completed_ns;
    let concerns = |group: Option<u32>| group.is_none() || group == operation.group;
    let faults = history.faults.iter().filter(|fault| concerns(fault.group));
    faults
        .filter(|fault| fault.from_ns <= then)
        .map(|fault| fault.until_ns.filter(|until| *until <= then))
        .try_fold(0, |last, until| Some(until?.max(last)))
}

#[expect(clippy::cast_precision_loss, reason = "a share needs no more than 53 bits")]
fn availability(history: &History, demanded: f64, findings: &mut AnomalyCollector<'_>) {
    let requested = || {
        let all = history.operations.iter().enumerate();
        all.filter(|(_, operation)| request_name(operation).is_some())
    };
    let bad = || requested().filter(|(_, operation)| operation.outcome != Outcome::Ok);
    let (all, bad_count) = (requested().count(), bad().count());
    if all == 0 || (all - bad_count) as f64 / all as f64 >= demanded {
        return;
    }
    let evidence: Vec<_> = bad().map(|(index, _)| index).take(EXAMPLES).collect();
    findings.add(AnomalyName::Availability, None, &evidence, || {
        format!(
            "{} of {all} operations succeeded; the share demanded was {demanded}",
            all - bad_count
        )
    });
}
