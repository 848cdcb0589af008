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

/// Reports each log whose final polls stalled before its end offset.
fn check_polls_reached_end<'h>(history: &'h History, findings: &mut AnomalyCollector<'h>) {
    let mut ends: BTreeMap<KeyId, (Offset, usize)> = BTreeMap::new();
    // Per log: the last position, the number of consecutive empty polls there, and the last poll.
    let mut last_polls: BTreeMap<KeyId, (Offset, u32, usize)> = BTreeMap::new();
    let operations = history.operations.iter().enumerate();
    for (index, operation) in operations.filter(|(_, op)| op.is_final && op.outcome == Outcome::Ok)
    {
        match &operation.action {
            Action::ListEndOffsets { ends: reported, .. } => {
                ends.extend(reported.iter().map(|(key, end)| (*key, (*end, index))));
            }
            Action::Poll { from, messages } => {
                let is_empty = messages.iter().all(|(_, messages)| messages.is_empty());
                for &(key, position) in from {
                    let previous = last_polls
                        .get(&key)
                        .filter(|(last_position, ..)| is_empty && *last_position == position);
                    let count = previous.map_or(0, |(_, count, _)| *count) + u32::from(is_empty);
                    last_polls.insert(key, (position, count, index));
                }
            }
            _ => {}
        }
    }
    for (key, (position, count, poll)) in last_polls {
        // One empty poll is not enough: a client skips a batch that compaction emptied without
        // polling it again.
        let Some((end, latest)) = ends.get(&key).filter(|(end, _)| position < *end && count > 1)
        else {
            continue;
        };
        findings.add(AnomalyKind::EndNotReached, Some(key), &[*latest, poll], || {
            let labels = HistoryLabels(history);
            format!(
                "{}: the broker reported end offset {end} ({}), but the last {count} polls from \
                 offset {position} returned nothing ({})",
                labels.format_key(key),
                labels.format_operation(*latest),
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
