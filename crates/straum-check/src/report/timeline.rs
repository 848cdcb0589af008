//! Describes an anomaly as a timeline of client requests, their responses, and the faults in
//! between.

use std::fmt::Write as _;
use std::time::{Duration, SystemTime};

use super::FinishedRun;
use super::formatting::{format_count, format_duration, pluralize, truncate};
use super::operations::{
    format_key, format_offsets, format_polled_messages, format_request, format_response,
};
use crate::checker::{Anomaly, Finding};
use crate::history::{Action, Fault, Operation, Outcome};
use crate::time::Nanos;

/// Maximum number of operations in a timeline.
const MAX_OPERATIONS: usize = 4;
/// Maximum number of faults in a timeline.
const MAX_FAULTS: usize = 2;
/// Maximum length of an error's text, in characters.
const MAX_ERROR_CHARS: usize = 80;

/// An entry in a timeline.
pub(super) struct TimelineEvent {
    pub(super) at_ns: Nanos,
    pub(super) text: String,
    pub(super) is_fault: bool,
}

/// Returns the events that led to an anomaly, in time order.
pub(super) fn build_timeline(
    run: &FinishedRun<'_>,
    finding: &Finding,
    anomaly: &Anomaly,
) -> Vec<TimelineEvent> {
    let operations = anomaly.evidence.iter().take(MAX_OPERATIONS);
    let operations = operations.filter_map(|index| run.history.operations.get(*index));
    let to_event = |operation: &Operation| TimelineEvent {
        at_ns: operation.completed_ns,
        text: describe_operation(run, operation, anomaly),
        is_fault: false,
    };
    let mut events: Vec<TimelineEvent> = operations.map(to_event).collect();
    events.extend(related_faults(run, anomaly));
    events.sort_by_key(|event| event.at_ns);
    if matches!(finding.name, "lost-write" | "unseen") {
        let text = "the run ended, and no poll had returned that message".to_owned();
        events.push(TimelineEvent { at_ns: run.end_time(), text, is_fault: false });
    }
    events
}

/// Returns the first faults between the first operation and the anomaly or, if there are none, the
/// last earlier fault.
fn related_faults(run: &FinishedRun<'_>, anomaly: &Anomaly) -> Vec<TimelineEvent> {
    let evidence = anomaly.evidence.iter().filter_map(|index| run.history.operations.get(*index));
    let first_completed_ns =
        evidence.map(|operation| operation.completed_ns).min().unwrap_or(anomaly.at_ns);
    let faults = || run.history.faults.iter().filter(|fault| fault.group.is_none());
    let between: Vec<&Fault> = faults()
        .filter(|fault| (first_completed_ns..=anomaly.at_ns).contains(&fault.from_ns))
        .collect();
    if between.is_empty() {
        let last = faults()
            .filter(|fault| fault.from_ns < first_completed_ns)
            .max_by_key(|fault| fault.from_ns);
        return last.map(fault_event).into_iter().collect();
    }
    let mut events: Vec<TimelineEvent> =
        between.iter().take(MAX_FAULTS).map(|fault| fault_event(fault)).collect();
    if let (Some(last), more @ 1..) = (events.last_mut(), between.len().saturating_sub(MAX_FAULTS))
    {
        let _ = write!(last.text, " ({} followed)", pluralize(more as u64, "more fault"));
    }
    events
}

fn fault_event(fault: &Fault) -> TimelineEvent {
    TimelineEvent { at_ns: fault.from_ns, text: describe_fault(fault), is_fault: true }
}

/// Describes a fault: `the broker was killed and stayed down for 2.10 s`.
fn describe_fault(fault: &Fault) -> String {
    let target = &fault.detail;
    let duration = fault.until_ns.map(|until| format_duration(until.saturating_sub(fault.from_ns)));
    let time = duration.map_or("until the end of the run".to_owned(), |time| format!("for {time}"));
    match fault.kind.as_str() {
        "kill" => format!("{target} was killed and stayed down {time}"),
        "restart" => format!("{target} was stopped and stayed down {time}"),
        "pause" => format!("{target} was paused {time}"),
        "power cut" => {
            format!("power was off {time}, and {target} lost all writes that were not fsynced")
        }
        "full disk" => format!("the broker's disk was full {time}"),
        "slow disk" => format!("the broker's disk stalled intermittently {time}"),
        "network fault" => format!("requests and responses were delayed or dropped {time}"),
        "quota" => format!("producers and consumers were throttled {time}"),
        "partition" => format!("the network was partitioned {time}: {target}"),
        kind => format!("{kind}, {target}, {time}"),
    }
}

/// Describes an operation and its outcome.
fn describe_operation(run: &FinishedRun<'_>, operation: &Operation, anomaly: &Anomaly) -> String {
    let history = run.history;
    let focus = anomaly.key;
    let log = |key: u32| format_key(history, key);
    let actor = match operation.group {
        Some(group) => format!("a member of group {group}"),
        None => "a client".to_owned(),
    };
    let request_text = match &operation.action {
        Action::Send { key, value, .. } => format!("{actor} sent message {value} to {}", log(*key)),
        Action::Poll { from, .. } => {
            format!("{actor} polled {}", format_offsets(history, from, focus))
        }
        Action::Commit { offsets: committed } => {
            format!("{actor} committed {}", format_offsets(history, committed, focus))
        }
        Action::Assign { .. } => format!("{actor} fetched committed offsets"),
        Action::ListEndOffsets { .. } => format!("{actor} requested end offsets"),
        Action::Delete { .. } => format!("{actor} deleted the topic"),
        Action::EndTransaction { commits: true } => format!("{actor} committed its transaction"),
        Action::EndTransaction { commits: false } => format!("{actor} aborted its transaction"),
        Action::Admin { .. } | Action::ZombieCommit { .. } | Action::Share(_) => {
            format!("{actor} sent {}", format_request(history, operation, focus))
        }
        Action::Crash => format!("{actor} crashed"),
    };
    let response_text = match (&operation.outcome, &operation.action) {
        (Outcome::Fail(error), _) => format!("failed: {}", truncate(&error.text, MAX_ERROR_CHARS)),
        (Outcome::Info(error), _) => {
            format!("outcome unknown: {}", truncate(&error.text, MAX_ERROR_CHARS))
        }
        (_, Action::Send { offset: Some(offset), .. }) => {
            format!("acknowledged at offset {offset}")
        }
        (_, Action::Poll { messages, .. }) => {
            format!("received {}", format_polled_messages(history, messages, focus))
        }
        (_, Action::Assign { committed, .. }) => {
            format!("received {}", format_offsets(history, committed, focus))
        }
        (_, Action::ListEndOffsets { ends, .. }) => {
            format!("received {}", format_offsets(history, ends, focus))
        }
        (_, Action::Admin { request, .. }) if request.is_read() => {
            format!("received {}", format_response(history, operation, focus))
        }
        (_, Action::Share(_)) => format_response(history, operation, focus),
        (_, Action::Crash) => return request_text,
        _ => "acknowledged".to_owned(),
    };
    format!("{request_text} → {response_text}")
}

/// Formats the wall-clock time (`14:03:22 UTC`), if the run's start time is known.
pub(super) fn time_of_day(run: &FinishedRun<'_>, at: Nanos) -> Option<String> {
    let started = SystemTime::UNIX_EPOCH + Duration::from_millis(run.history.started_ms?);
    let at = humantime::format_rfc3339_seconds(started.checked_add(Duration::from_nanos(at))?);
    let timestamp = at.to_string();
    let (_date, time) = timestamp.split_once('T')?;
    Some(format!("{} UTC", time.trim_end_matches('Z')))
}

/// Summarizes the most severe finding: how often it occurred, when it first occurred, and the
/// related fault.
pub(super) fn headline(run: &FinishedRun<'_>) -> Option<String> {
    let finding = run.verdict.findings.first()?;
    let anomaly = finding.examples.first()?;
    let times = if finding.count == 1 {
        "1 occurrence".to_owned()
    } else {
        format_count(finding.count) + " occurrences"
    };
    let clock_time =
        time_of_day(run, anomaly.at_ns).map(|time| format!(" ({time})")).unwrap_or_default();
    let meaning = finding.meaning.trim_end_matches('.');
    let summary = format!(
        "{meaning}: {times}, first seen at {}{clock_time}.",
        format_duration(anomaly.at_ns)
    );
    Some(match related_faults(run, anomaly).first() {
        None => summary,
        Some(fault) => {
            let gap = format_duration(anomaly.at_ns.saturating_sub(fault.at_ns));
            format!("{summary} {gap} earlier, {}.", fault.text)
        }
    })
}
