//! Checks the log end offsets that brokers report: `end-not-reached`, `nonmonotonic-end-offset`,
//! `spurious-out-of-range`.

use std::collections::BTreeMap;

use super::findings::AnomalyCollector;
use super::kinds::AnomalyKind;
use super::labels::HistoryLabels;
use crate::history::end_offsets::EndOffsetTimeline;
use crate::history::{Action, History, KeyId, OUT_OF_RANGE, Offset, Operation, Outcome};

pub(super) fn check<'h>(history: &'h History, findings: &mut AnomalyCollector<'h>) {
    if history.finished {
        check_polls_reached_end(history, findings);
    }
    let timeline = EndOffsetTimeline::new(history, observed_end_offsets);
    for (index, operation) in history.operations.iter().enumerate() {
        let (kind, reported) = match (&operation.action, &operation.outcome) {
            (Action::ListEndOffsets { ends, .. }, Outcome::Ok) => {
                (AnomalyKind::NonmonotonicEndOffset, ends)
            }
            (Action::Poll { from, .. }, Outcome::Fail(error)) if error.code == OUT_OF_RANGE => {
                (AnomalyKind::SpuriousOutOfRange, from)
            }
            _ => continue,
        };
        let is_latest = kind == AnomalyKind::NonmonotonicEndOffset;
        for &(key, offset) in reported {
            // Polling at exactly the end offset is valid.
            let min_violating_end = if is_latest { offset.saturating_add(1) } else { offset };
            let observed = timeline.latest_before(key, operation.invoked_ns);
            let Some(observed) = observed.filter(|observed| observed.offset >= min_violating_end)
            else {
                continue;
            };
            findings.add(kind, Some(key), &[observed.operation, index], || {
                let labels = HistoryLabels(history);
                let reported = if is_latest {
                    format!("the broker reported end offset {offset}")
                } else {
                    format!("a poll from offset {offset} was rejected as out of range")
                };
                format!(
                    "{}: {reported} ({}), but the log had already reached offset {} ({})",
                    labels.format_key(key),
                    labels.format_operation(index),
                    observed.offset,
                    labels.format_operation(observed.operation)
                )
            });
        }
    }
}

/// The end offset of a log, and the operation that reported it.
struct ReportedEnd {
    offset: Offset,
    operation: usize,
}

/// The last of the final polls of a log.
struct LastPoll {
    operation: usize,
    position: Offset,
    /// The number of consecutive empty polls at that position.
    empty_polls: u32,
}

/// Reports each log whose final polls stalled before its end offset.
fn check_polls_reached_end<'h>(history: &'h History, findings: &mut AnomalyCollector<'h>) {
    let mut ends: BTreeMap<KeyId, ReportedEnd> = BTreeMap::new();
    let mut last_polls: BTreeMap<KeyId, LastPoll> = BTreeMap::new();
    for (index, operation) in history.operations.iter().enumerate() {
        if !operation.is_final || operation.outcome != Outcome::Ok {
            continue;
        }
        match &operation.action {
            Action::ListEndOffsets { ends: reported, .. } => {
                for &(key, offset) in reported {
                    ends.insert(key, ReportedEnd { offset, operation: index });
                }
            }
            Action::Poll { from, messages } => {
                let is_empty = messages.iter().all(|(_, messages)| messages.is_empty());
                for &(key, position) in from {
                    let previous =
                        last_polls.get(&key).filter(|last| is_empty && last.position == position);
                    let empty_polls =
                        previous.map_or(0, |last| last.empty_polls) + u32::from(is_empty);
                    last_polls.insert(key, LastPoll { operation: index, position, empty_polls });
                }
            }
            _ => {}
        }
    }

    for (key, LastPoll { operation: poll, position, empty_polls }) in last_polls {
        let Some(&ReportedEnd { offset: end, operation: latest }) = ends.get(&key) else {
            continue;
        };
        // One empty poll is not enough: a client skips a batch that compaction emptied without
        // polling it again.
        if position >= end || empty_polls <= 1 {
            continue;
        }
        findings.add(AnomalyKind::EndNotReached, Some(key), &[latest, poll], || {
            let labels = HistoryLabels(history);
            format!(
                "{}: the broker reported end offset {end} ({}), but the last {empty_polls} polls \
                 from offset {position} returned nothing ({})",
                labels.format_key(key),
                labels.format_operation(latest),
                labels.format_operation(poll)
            )
        });
    }
}

fn observed_end_offsets(operation: &Operation) -> Vec<(KeyId, Offset)> {
    match &operation.action {
        Action::ListEndOffsets { ends, .. } => ends.clone(),
        // A transaction commit may be acknowledged before its messages are visible to consumers.
        Action::Send { .. } if operation.transaction.is_some() => Vec::new(),
        _ => operation.message_end_offsets(),
    }
}
