//! Checks availability (`never-succeeds`, `stuck`, `availability`) and reports protocol violations.

use super::findings::AnomalyCollector;
use super::kinds::AnomalyKind;
use super::labels::{HistoryLabels, format_outcome};
use super::{Anomaly, MAX_EXAMPLES};
use crate::history::{
    Action, AdminRequest, History, Operation, Outcome, UNKNOWN_TOPIC_OR_PARTITION,
};
use crate::measure::OperationKind;
use crate::time::{Nanos, SECOND};

pub(super) fn check<'h>(
    history: &'h History,
    required: Option<f64>,
    findings: &mut AnomalyCollector<'h>,
) {
    report_protocol_violations(history, findings);
    check_stuck_requests(history, findings);
    if history.finished {
        check_requests_ever_succeed(history, findings);
    }
    if let Some(required) = required.filter(|_| history.finished) {
        check_availability(history, required, findings);
    }
}

fn report_protocol_violations(history: &History, findings: &mut AnomalyCollector<'_>) {
    for violation in &history.violations {
        let at_ns = violation.at_ns;
        findings.add_at(violation.rule.into(), at_ns, || {
            let node = violation.node;
            let number = violation.line_number;
            let text = format!("n{node}, line {number}: {}: {}", violation.text, violation.line);
            Anomaly { text, key: None, at_ns, evidence: Vec::new() }
        });
    }
}

/// Returns the operation's name if it sent a request and waited for the response.
fn request_name(operation: &Operation) -> Option<&'static str> {
    match &operation.action {
        _ if operation.is_abandoned() => None,
        Action::Send { .. } => Some("send"),
        Action::Poll { .. } => Some("poll"),
        Action::Commit { .. } => Some("commit"),
        Action::Assign { from_beginning: false, .. } => Some("assign"),
        Action::ListEndOffsets { .. } => Some("latest"),
        Action::Delete { .. } => Some("delete"),
        Action::EndTransaction { .. } => Some("end"),
        Action::Admin { .. } => Some("admin"),
        Action::Share(_) => Some(OperationKind::from_operation(operation).name()),
        Action::Assign { .. } | Action::ZombieCommit { .. } | Action::Crash => None,
    }
}

fn check_requests_ever_succeed(history: &History, findings: &mut AnomalyCollector<'_>) {
    let labels = HistoryLabels(history);
    for kind in OperationKind::ALL.map(OperationKind::name) {
        let is_attempt = |index: &usize| request_name(&history.operations[*index]) == Some(kind);
        let attempts: Vec<usize> = (0..history.operations.len()).filter(is_attempt).collect();
        let (Some(&first), Some(&last)) = (attempts.first(), attempts.last()) else { continue };
        if attempts.iter().any(|index| history.operations[*index].outcome == Outcome::Ok) {
            continue;
        }

        // Faults excuse the failures, unless some attempt ran while no fault was active.
        let is_undisturbed = |operation: &Operation| {
            request_name(operation) == Some(kind)
                && !lacks_its_topic(operation)
                && fault_free_since(history, operation)
                    .is_some_and(|healed_ns| healed_ns <= operation.invoked_ns)
        };
        if !history.operations.iter().any(is_undisturbed) {
            continue;
        }
        findings.add(AnomalyKind::NeverSucceeds, None, &[first, last], || {
            let count = attempts.len();
            let outcome = format_outcome(&history.operations[last].outcome);
            let op_label = labels.format_operation(last);
            format!(
                "all {count} {kind} attempts failed; the first was op {first} and the last \
                 ({op_label}) ended with {outcome}"
            )
        });
    }
}

/// Returns whether an admin request failed because its topic did not exist. That is the correct
/// response if a fault prevented the topic's creation, and the check of topics decides whether it is.
fn lacks_its_topic(operation: &Operation) -> bool {
    let Action::Admin { request, .. } = &operation.action else { return false };
    let Outcome::Fail(error) = &operation.outcome else { return false };
    let is_creation = matches!(request, AdminRequest::CreateTopic { .. });
    !is_creation && error.code == i64::from(UNKNOWN_TOPIC_OR_PARTITION)
}

/// Maximum time a client may wait for a response while no fault is active.
const STUCK_THRESHOLD: Nanos = 10 * SECOND;

fn check_stuck_requests(history: &History, findings: &mut AnomalyCollector<'_>) {
    for (index, operation) in history.operations.iter().enumerate() {
        let Some(kind) = request_name(operation) else { continue };
        if operation.completed_ns.saturating_sub(operation.invoked_ns) < STUCK_THRESHOLD {
            continue;
        }
        let Some(healed_ns) = fault_free_since(history, operation) else { continue };
        let waited_ns = operation.completed_ns.saturating_sub(healed_ns.max(operation.invoked_ns));
        if waited_ns >= STUCK_THRESHOLD {
            findings.add(AnomalyKind::Stuck, None, &[index], || {
                let op_label = HistoryLabels(history).format_operation(index);
                let outcome = format_outcome(&operation.outcome);
                let whole_seconds = waited_ns / SECOND;
                format!(
                    "{kind} was blocked for {whole_seconds} s with no fault active ({op_label}): \
                     {outcome}"
                )
            });
        }
    }
}

/// Returns when the last fault affecting the operation ended, or `None` if a fault was still active
/// when the operation completed.
fn fault_free_since(history: &History, operation: &Operation) -> Option<Nanos> {
    let completed_ns = operation.completed_ns;
    let affects = |group: Option<u32>| group.is_none() || group == operation.group;
    let faults = history.faults.iter().filter(|fault| affects(fault.group));
    faults
        .filter(|fault| fault.from_ns <= completed_ns)
        .map(|fault| fault.until_ns.filter(|until| *until <= completed_ns))
        .try_fold(0, |last, until| Some(until?.max(last)))
}

#[expect(clippy::cast_precision_loss, reason = "53 bits are enough for a ratio")]
fn check_availability(history: &History, required: f64, findings: &mut AnomalyCollector<'_>) {
    let requests = || {
        let operations = history.operations.iter().enumerate();
        operations.filter(|(_, operation)| request_name(operation).is_some())
    };
    let unsuccessful = || requests().filter(|(_, operation)| operation.outcome != Outcome::Ok);
    let total = requests().count();
    let failed = unsuccessful().count();
    if total == 0 || (total - failed) as f64 / total as f64 >= required {
        return;
    }
    let evidence: Vec<_> = unsuccessful().map(|(index, _)| index).take(MAX_EXAMPLES).collect();
    findings.add(AnomalyKind::Availability, None, &evidence, || {
        format!(
            "{} of {total} operations succeeded; the required fraction is {required}",
            total - failed
        )
    });
}
