//! Checks that each consumer group receives every message: `unprocessed`.

use std::collections::BTreeMap;

use super::findings::AnomalyCollector;
use super::kinds::AnomalyKind;
use super::labels::{HistoryLabels, format_message};
use super::log::{ObservedLog, OffsetObservation};
use crate::history::{Action, History, KeyId, Outcome};

/// A log that a group consumes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupLog {
    group: u32,
    key: KeyId,
}

/// The progress of one group in one log.
#[derive(Default)]
struct GroupProgress {
    /// The offsets at which the group's clients resumed.
    assigned: Vec<OffsetObservation>,
    /// For each message in the log, whether a client of the group received it.
    processed: Vec<bool>,
}

pub(super) fn check<'h>(
    history: &'h History,
    logs: &[ObservedLog<'h>],
    findings: &mut AnomalyCollector<'h>,
) {
    if !history.finished {
        return;
    }
    for (GroupLog { group, key }, progress) in group_progress(history, logs) {
        if !progress.assigned.is_empty() {
            check_unprocessed_messages(
                history,
                group,
                key,
                &progress,
                &logs[key as usize],
                findings,
            );
        }
    }
}

fn group_progress<'h>(
    history: &'h History,
    logs: &[ObservedLog<'h>],
) -> BTreeMap<GroupLog, GroupProgress> {
    let mut by_group: BTreeMap<_, GroupProgress> = BTreeMap::new();
    for (index, operation) in history.operations.iter().enumerate() {
        let (Some(group), Outcome::Ok) = (operation.group, &operation.outcome) else { continue };
        match &operation.action {
            Action::Assign { keys, positions, .. } => {
                for key in keys {
                    let position = positions.iter().find(|(log_key, _)| log_key == key);
                    let position = position.map_or(0, |(_, position)| *position);
                    let progress = by_group.entry(GroupLog { group, key: *key }).or_default();
                    progress
                        .assigned
                        .push(OffsetObservation { offset: position, operation: index });
                }
            }
            Action::Poll { messages, .. } => {
                for (key, messages) in messages {
                    let log = &logs[*key as usize];
                    let processed =
                        &mut by_group.entry(GroupLog { group, key: *key }).or_default().processed;
                    processed.resize(log.messages.len(), false);
                    for id in messages.iter().filter_map(|(_, message)| log.message_index(message))
                    {
                        processed[id] = true;
                    }
                }
            }
            _ => {}
        }
    }
    by_group
}

fn check_unprocessed_messages<'h>(
    history: &'h History,
    group: u32,
    key: KeyId,
    progress: &GroupProgress,
    log: &ObservedLog<'h>,
    findings: &mut AnomalyCollector<'h>,
) {
    let labels = HistoryLabels(history);
    for (id, message) in log.messages.iter().enumerate() {
        let Some(send) =
            message.send.filter(|&send| history.operations[send].outcome == Outcome::Ok)
        else {
            continue;
        };
        if progress.processed.get(id) == Some(&true) || !message.must_be_retained() {
            continue;
        }
        let Action::Send { offset: Some(offset), .. } = history.operations[send].action else {
            continue;
        };

        let skipping_assign = progress.assigned.iter().find(|assign| assign.offset > offset);
        let evidence: Vec<_> =
            [send].into_iter().chain(skipping_assign.map(|assign| assign.operation)).collect();
        findings.add(AnomalyKind::Unprocessed, Some(key), &evidence, || {
            let suffix = skipping_assign.map_or_else(String::new, |assign| {
                let process = labels.format_process(assign.operation);
                format!("; {process} resumed at offset {} (op {})", assign.offset, assign.operation)
            });
            format!(
                "{}: {} was acknowledged at offset {offset} ({}), but group {group} consumes this \
                 key and never received it{suffix}",
                labels.format_key(key),
                format_message(message.content),
                labels.format_operation(send)
            )
        });
    }
}
