//! An anomaly as a story for people who were not there: what clients did, what they were told, and which fault struck between.

use std::fmt::Write as _;
use std::time::{Duration, SystemTime};

use super::FinishedRun;
use super::figures::{count, plural, shorten, span};
use super::operations::{name, offsets, polled, request, response};
use crate::checker::{Anomaly, Finding};
use crate::history::{Action, Fault, Operation, Outcome};
use crate::time::Nanos;

/// The largest number of operations, and of faults, in a story.
const OPERATIONS: usize = 4;
const FAULTS: usize = 2;

/// A step of a story.
pub(super) struct Event {
    pub(super) at_ns: Nanos,
    pub(super) text: String,
    pub(super) is_fault: bool,
}

/// The steps that led to an anomaly of this finding, in order.
pub(super) fn story(run: &FinishedRun<'_>, finding: &Finding, anomaly: &Anomaly) -> Vec<Event> {
    let operations = anomaly.evidence.iter().take(OPERATIONS);
    let operations = operations.filter_map(|index| run.history.operations.get(*index));
    let told = |operation: &Operation| Event {
        at_ns: operation.completed_ns,
        text: step(run, operation, anomaly),
        is_fault: false,
    };
    let mut events: Vec<Event> = operations.map(told).collect();
    events.extend(faults(run, anomaly));
    events.sort_by_key(|event| event.at_ns);
    if matches!(finding.name, "lost-write" | "unseen") {
        let text = "nobody ever got that message, until the end of the run".to_owned();
        events.push(Event { at_ns: run.end(), text, is_fault: false });
    }
    events
}

/// The first faults between the first operation and the anomaly. If there is none, the last one before.
fn faults(run: &FinishedRun<'_>, anomaly: &Anomaly) -> Vec<Event> {
    let began = anomaly.evidence.iter().filter_map(|index| run.history.operations.get(*index));
    let began = began.map(|operation| operation.completed_ns).min().unwrap_or(anomaly.at_ns);
    let all = || run.history.faults.iter().filter(|fault| fault.group.is_none());
    let between: Vec<&Fault> =
        all().filter(|fault| (began..=anomaly.at_ns).contains(&fault.from_ns)).collect();
    if between.is_empty() {
        let last = all().filter(|fault| fault.from_ns < began).max_by_key(|fault| fault.from_ns);
        return last.map(fault).into_iter().collect();
    }
    let mut events: Vec<Event> = between.iter().take(FAULTS).map(|it| fault(it)).collect();
    if let (Some(last), more @ 1..) = (events.last_mut(), between.len().saturating_sub(FAULTS)) {
        let _ = write!(last.text, " ({} followed)", plural(more as u64, "more fault"));
    }
    events
}

fn fault(fault: &Fault) -> Event {
    Event { at_ns: fault.from_ns, text: fault_words(fault), is_fault: true }
}

/// `the broker was killed, and away for 2.10 s`
fn fault_words(fault: &Fault) -> String {
    let whom = &fault.detail;
    let until = fault.until_ns.map(|until| span(until.saturating_sub(fault.from_ns)));
    let time = until.map_or("to the end".to_owned(), |time| format!("for {time}"));
    match fault.kind.as_str() {
        "kill" => format!("{whom} was killed, and away {time}"),
        "restart" => format!("{whom} was stopped, and away {time}"),
        "pause" => format!("{whom} was halted {time}"),
        "power cut" => {
            format!("the power failed {time}: what {whom} had not synced to its disk is gone")
        }
        "full disk" => format!("the broker's disk was full {time}"),
        "slow disk" => format!("the broker's disk hung now and then {time}"),
        "network fault" => format!("requests and responses were late or lost {time}"),
        "partition" => format!("the network was cut {time}: {whom}"),
        kind => format!("{kind}, {whom}, {time}"),
    }
}

/// An operation in words.
fn step(run: &FinishedRun<'_>, operation: &Operation, anomaly: &Anomaly) -> String {
    let (history, about) = (run.history, anomaly.key);
    let log = |key: u32| name(history, key);
    let who = match operation.group {
        Some(group) => format!("a member of group {group}"),
        None => "a client".to_owned(),
    };
    let asked = match &operation.action {
        Action::Send { key, value, .. } => format!("{who} sent message {value} to {}", log(*key)),
        Action::Poll { from, .. } => format!("{who} read from {}", offsets(history, from, about)),
        Action::Commit { offsets: of } => {
            format!("{who} committed {}", offsets(history, of, about))
        }
        Action::Assign { .. } => format!("{who} asked where to go on"),
        Action::Latest { .. } => format!("{who} asked for the end"),
        Action::Delete { .. } => format!("{who} deleted the topic"),
        Action::End { commits: true } => format!("{who} committed its transaction"),
        Action::End { commits: false } => format!("{who} aborted its transaction"),
        Action::Admin { .. } | Action::ZombieCommit { .. } => {
            format!("{who} sent {}", request(history, operation, about))
        }
        Action::Crash => format!("{who} crashed"),
    };
    let answered = match (&operation.outcome, &operation.action) {
        (Outcome::Fail(error), _) => format!("was refused: {}", shorten(&error.text, 80)),
        (Outcome::Info(error), _) => format!("got no good answer: {}", shorten(&error.text, 80)),
        (_, Action::Send { offset: Some(offset), .. }) => {
            format!("was told that it is safe, at offset {offset}")
        }
        (_, Action::Poll { messages, .. }) => format!("got {}", polled(history, messages, about)),
        (_, Action::Assign { committed, .. }) => {
            format!("was told that {} is committed", offsets(history, committed, about))
        }
        (_, Action::Latest { ends, .. }) => format!("was told {}", offsets(history, ends, about)),
        (_, Action::Admin { request, .. }) if request.is_read() => {
            format!("got {}", response(history, operation, about))
        }
        (_, Action::Crash) => return asked,
        _ => "was told that this is done".to_owned(),
    };
    format!("{asked}, and {answered}")
}

/// The time of day, if the run knows when it began: `14:03:22 UTC`.
pub(super) fn time_of_day(run: &FinishedRun<'_>, at: Nanos) -> Option<String> {
    let began = SystemTime::UNIX_EPOCH + Duration::from_millis(run.history.began_ms?);
    let at = humantime::format_rfc3339_seconds(began.checked_add(Duration::from_nanos(at))?);
    Some(format!("{} UTC", at.to_string().get(11..19)?))
}

/// The first finding: how often, since when, and after which fault.
pub(super) fn headline(run: &FinishedRun<'_>) -> Option<String> {
    let finding = run.verdict.findings.first()?;
    let anomaly = finding.examples.first()?;
    let times =
        if finding.count == 1 { "once".to_owned() } else { count(finding.count) + " times" };
    let day = time_of_day(run, anomaly.at_ns).map(|time| format!(" ({time})")).unwrap_or_default();
    let what = finding.meaning.trim_end_matches('.');
    let when = format!("{what}: {times}, first seen at {}{day}.", span(anomaly.at_ns));
    Some(match faults(run, anomaly).first() {
        None => when,
        Some(fault) => {
            let before = span(anomaly.at_ns.saturating_sub(fault.at_ns));
            format!("{when} {before} before, {}.", fault.text)
        }
    })
}
