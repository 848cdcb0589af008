//! Checks transaction isolation and atomicity: `read-before-commit`, `torn-transaction`,
//! `duplicate-output`, `missing-output`.

use std::collections::{BTreeMap, HashMap};

use super::findings::AnomalyCollector;
use super::kinds::AnomalyKind;
use super::labels::HistoryLabels;
use super::log::{LogMessage, ObservedLog};
use super::views;
use crate::history::{Action, History, KeyId, Message, Offset, Operation, Outcome};

/// A send in a transaction.
#[derive(Clone, Copy)]
struct TransactionalSend {
    operation: usize,
    key: KeyId,
    value: u64,
    offset: Option<Offset>,
    copy_of: Option<u64>,
    /// The first `read_committed` poll that returned the message.
    poll: Option<usize>,
}

/// Checks a history. `logs` must be the `read_committed` view.
pub(super) fn check<'h>(
    history: &'h History,
    logs: &[ObservedLog<'h>],
    findings: &mut AnomalyCollector<'h>,
) {
    let mut transactions: BTreeMap<u32, Vec<TransactionalSend>> = BTreeMap::new();
    for (index, operation) in history.operations.iter().enumerate() {
        let (Some(transaction), &Action::Send { key, value, offset, .. }) =
            (operation.transaction, &operation.action)
        else {
            continue;
        };
        let poll = find_message(logs, key, value).and_then(|message| message.poll);
        let sent = TransactionalSend {
            operation: index,
            key,
            value,
            offset,
            copy_of: operation.copy_of,
            poll,
        };
        transactions.entry(transaction).or_default().push(sent);
    }

    for (transaction, end) in views::transaction_ends(history) {
        let sent = transactions.get(&transaction).map_or(&[][..], Vec::as_slice);
        if end.action == (Action::EndTransaction { commits: true }) {
            check_read_before_commit(history, end, sent, findings);
            check_atomicity(history, end, sent, logs, findings);
        }
    }

    let mut outputs: HashMap<u64, Vec<TransactionalSend>> = HashMap::new();
    for sent in transactions.into_values().flatten() {
        if let Some(original) = sent.copy_of {
            outputs.entry(original).or_default().push(sent);
        }
    }
    check_duplicate_output(history, &outputs, findings);
    if history.finished && !outputs.is_empty() {
        check_missing_output(history, &outputs, logs, findings);
    }
}

fn find_message<'a, 'h>(
    logs: &'a [ObservedLog<'h>],
    key: KeyId,
    value: u64,
) -> Option<&'a LogMessage<'h>> {
    let log = &logs[key as usize];
    log.message_index(&Message::Value(value)).map(|id| &log.messages[id])
}

fn check_read_before_commit<'h>(
    history: &'h History,
    end: &Operation,
    sent: &[TransactionalSend],
    findings: &mut AnomalyCollector<'h>,
) {
    for sent in sent {
        let Some(poll) = sent.poll else { continue };
        if history.operations[poll].completed_ns >= end.invoked_ns {
            continue;
        }
        findings.add(
            AnomalyKind::ReadBeforeCommit,
            Some(sent.key),
            &[sent.operation, poll],
            || {
                let labels = HistoryLabels(history);
                format!(
                    "{}: a poll returned message {} ({}) while its transaction was still open ({})",
                    labels.format_key(sent.key),
                    sent.value,
                    labels.format_operation(poll),
                    labels.format_operation(sent.operation)
                )
            },
        );
    }
}

/// Reports an indeterminate commit that took effect only in part. When the outcome is definite, the
/// per-message checks already cover this.
fn check_atomicity<'h>(
    history: &'h History,
    end: &Operation,
    sent: &[TransactionalSend],
    logs: &[ObservedLog<'h>],
    findings: &mut AnomalyCollector<'h>,
) {
    let is_missing = |sent: &&TransactionalSend| {
        let passed = |offset| logs[sent.key as usize].first_poll_from(offset).is_some();
        sent.poll.is_none() && (history.finished || sent.offset.is_some_and(passed))
    };
    let visible = sent.iter().find_map(|sent| Some((sent, sent.poll?)));
    let (Outcome::Info(_), Some((visible, poll)), Some(missing)) =
        (&end.outcome, visible, sent.iter().find(is_missing))
    else {
        return;
    };
    findings.add(AnomalyKind::TornTransaction, Some(missing.key), &[missing.operation, poll], || {
        let labels = HistoryLabels(history);
        format!(
            "{}: no poll returned message {} ({}), but message {} from the same transaction was \
             read from {} ({})",
            labels.format_key(missing.key),
            missing.value,
            labels.format_operation(missing.operation),
            visible.value,
            labels.format_key(visible.key),
            labels.format_operation(poll)
        )
    });
}

fn check_duplicate_output<'h>(
    history: &'h History,
    outputs: &HashMap<u64, Vec<TransactionalSend>>,
    findings: &mut AnomalyCollector<'h>,
) {
    for (original, input_copies) in outputs {
        let mut read = input_copies.iter().filter_map(|copy| Some((copy, copy.poll?)));
        let (Some((first_copy, first_poll)), Some((second_copy, second_poll))) =
            (read.next(), read.next())
        else {
            continue;
        };
        let evidence = [first_poll, second_poll];
        findings.add(AnomalyKind::DuplicateOutput, Some(first_copy.key), &evidence, || {
            let labels = HistoryLabels(history);
            format!(
                "{}: messages {} and {} are both copies of message {original} (ops {} and {}), \
                 and polls returned both ({}; {})",
                labels.format_key(first_copy.key),
                first_copy.value,
                second_copy.value,
                first_copy.operation,
                second_copy.operation,
                labels.format_operation(first_poll),
                labels.format_operation(second_poll)
            )
        });
    }
}

/// Reports input messages at or below the group's final committed offset that have no committed
/// copy.
fn check_missing_output<'h>(
    history: &'h History,
    outputs: &HashMap<u64, Vec<TransactionalSend>>,
    logs: &[ObservedLog<'h>],
    findings: &mut AnomalyCollector<'h>,
) {
    let finals = history.operations.iter().enumerate().rev();
    let mut finals =
        finals.filter(|(_, operation)| operation.is_final && operation.outcome == Outcome::Ok);
    let last = finals.find_map(|(index, operation)| match &operation.action {
        Action::Assign { committed, .. } => Some((index, committed)),
        _ => None,
    });
    let Some((final_fetch, committed)) = last else { return };
    for &(key, end) in committed {
        let log = &logs[key as usize];
        for placement in log.placements.iter().filter(|placement| placement.offset <= end) {
            let Some(poll) = placement.poll else { continue };
            let Some(value) = log.messages[placement.message].value() else { continue };
            let copies = outputs.get(&value).map_or(&[][..], Vec::as_slice);
            if copies.iter().any(|copy| copy.poll.is_some()) {
                continue;
            }
            findings.add(AnomalyKind::MissingOutput, Some(key), &[poll, final_fetch], || {
                let labels = HistoryLabels(history);
                format!(
                    "{}: message {value} at offset {} ({}) has no committed copy, but offset \
                     {end} is committed ({})",
                    labels.format_key(key),
                    placement.offset,
                    labels.format_operation(poll),
                    labels.format_operation(final_fetch)
                )
            });
        }
    }
}
