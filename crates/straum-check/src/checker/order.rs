//! Checks the order in which each client reads and writes a log: `int-poll-skip`, `poll-skip`,
//! `int-nonmonotonic-poll`, `nonmonotonic-poll`, `nonmonotonic-send`.

use std::collections::HashMap;

use super::findings::AnomalyCollector;
use super::kinds::AnomalyKind;
use super::labels::{HistoryLabels, format_message};
use super::log::{MessagePlacement, ObservedLog, OffsetObservation};
use crate::history::{Action, History, KeyId, Message, Offset, Operation, Outcome};

pub(super) fn check<'h>(
    history: &'h History,
    logs: &[ObservedLog<'h>],
    findings: &mut AnomalyCollector<'h>,
) {
    let mut checker =
        OrderChecker { labels: HistoryLabels(history), logs, clients: HashMap::new() };
    for (index, operation) in history.operations.iter().enumerate() {
        if operation.outcome == Outcome::Ok {
            checker.check_operation(index, operation, findings);
        }
    }
}

struct OrderChecker<'a, 'h> {
    labels: HistoryLabels<'h>,
    logs: &'a [ObservedLog<'h>],
    /// Per-client state, keyed by process.
    clients: HashMap<u32, ClientOffsets>,
}

/// The last offset that a client sent and polled, per key.
#[derive(Default)]
struct ClientOffsets {
    sent: HashMap<KeyId, OffsetObservation>,
    polled: HashMap<KeyId, OffsetObservation>,
}

/// The messages that one poll returned for one key.
struct PolledMessages<'h> {
    index: usize,
    key: KeyId,
    requested: Option<Offset>,
    messages: &'h [(Offset, Message)],
}

impl<'h> OrderChecker<'_, 'h> {
    fn check_operation(
        &mut self,
        index: usize,
        operation: &'h Operation,
        findings: &mut AnomalyCollector<'h>,
    ) {
        match &operation.action {
            Action::Send { key, offset: Some(offset), .. } => {
                self.check_send(index, operation.process, *key, *offset, findings);
            }
            Action::Poll { from, messages } => {
                let requested: HashMap<_, _> = from.iter().copied().collect();
                for (key, messages) in messages {
                    let requested = requested.get(key).copied();
                    let returned = PolledMessages { index, key: *key, requested, messages };
                    self.check_poll(operation.process, &returned, findings);
                }
            }
            Action::Assign { from_beginning: true, .. } => {
                self.client_offsets(operation).polled.clear();
            }
            Action::Assign { keys, .. } => {
                self.client_offsets(operation).polled.retain(|key, _| keys.contains(key));
            }
            Action::Crash => {
                self.clients.remove(&operation.process);
            }
            Action::Send { .. }
            | Action::Commit { .. }
            | Action::ListEndOffsets { .. }
            | Action::Delete { .. }
            | Action::EndTransaction { .. }
            | Action::Admin { .. }
            | Action::Share(_)
            | Action::ZombieCommit { .. } => {}
        }
    }

    fn client_offsets(&mut self, operation: &Operation) -> &mut ClientOffsets {
        self.clients.entry(operation.process).or_default()
    }

    fn check_send(
        &mut self,
        index: usize,
        process: u32,
        key: KeyId,
        offset: Offset,
        findings: &mut AnomalyCollector<'h>,
    ) {
        let sent = &mut self.clients.entry(process).or_default().sent;
        let Some(before) = sent.insert(key, OffsetObservation { offset, operation: index }) else {
            return;
        };
        if offset <= before.offset {
            let earlier = before.offset;
            let before = before.operation;
            findings.add(AnomalyKind::NonmonotonicSend, Some(key), &[before, index], || {
                let key = self.labels.format_key(key);
                let op_label = self.labels.format_operation(index);
                format!(
                    "{key}: a send got offset {offset} ({op_label}), but an earlier send by the \
                     same client got offset {earlier} (op {before})"
                )
            });
        }
    }

    fn check_poll(
        &mut self,
        process: u32,
        returned: &PolledMessages<'h>,
        findings: &mut AnomalyCollector<'h>,
    ) {
        let (Some((first, _)), Some((last, _))) =
            (returned.messages.first(), returned.messages.last())
        else {
            return;
        };
        let polled = &mut self.clients.entry(process).or_default().polled;
        let before = polled
            .insert(returned.key, OffsetObservation { offset: *last, operation: returned.index });
        self.check_first_offset(returned, *first, before, findings);
        for pair in returned.messages.windows(2) {
            let [(previous, _), (next, _)] = pair else { continue };
            self.check_consecutive_offsets(returned, *previous, *next, findings);
        }
    }

    /// Checks that the response starts at the client's position.
    fn check_first_offset(
        &self,
        returned: &PolledMessages<'h>,
        first: Offset,
        before: Option<OffsetObservation>,
        findings: &mut AnomalyCollector<'h>,
    ) {
        let after_last = before.map(|before| before.offset.saturating_add(1));
        let Some(expected) = returned.requested.or(after_last) else { return };
        // The previous poll is evidence for the client's position only if the client has not moved
        // since.
        let before = before.filter(|_| after_last == Some(expected)).map(|before| before.operation);
        let key = returned.key;
        let index = returned.index;
        let describe_start = || {
            let key = self.labels.format_key(key);
            let op_label = self.labels.format_operation(index);
            let after =
                before.map_or_else(String::new, |before| format!(" (following op {before})"));
            format!(
                "{key}: a poll from offset {expected}{after} started at offset {first} ({op_label})"
            )
        };
        if first < expected {
            let evidence: Vec<_> = before.into_iter().chain([index]).collect();
            findings.add(AnomalyKind::NonmonotonicPoll, Some(key), &evidence, describe_start);
        } else if let Some(skipped) = self.logs[key as usize].first_placement_in(expected, first) {
            let evidence: Vec<_> = before.into_iter().chain([skipped.observed_by, index]).collect();
            findings.add(AnomalyKind::PollSkip, Some(key), &evidence, || {
                format!("{}, but {}", describe_start(), self.describe_placement(key, skipped))
            });
        }
    }

    /// Checks two consecutive offsets in a response.
    fn check_consecutive_offsets(
        &self,
        returned: &PolledMessages<'h>,
        previous: Offset,
        next: Offset,
        findings: &mut AnomalyCollector<'h>,
    ) {
        let key = returned.key;
        let index = returned.index;
        let describe_pair = || {
            let key = self.labels.format_key(key);
            let op_label = self.labels.format_operation(index);
            format!(
                "{key}: in a poll response, offset {previous} is followed by offset {next} \
                 ({op_label})"
            )
        };
        if next <= previous {
            findings.add(AnomalyKind::IntNonmonotonicPoll, Some(key), &[index], describe_pair);
        } else if let Some(skipped) = self.logs[key as usize].first_placement_in(previous + 1, next)
        {
            findings.add(
                AnomalyKind::IntPollSkip,
                Some(key),
                &[skipped.observed_by, index],
                || format!("{}, but {}", describe_pair(), self.describe_placement(key, skipped)),
            );
        }
    }

    /// Formats a skipped message: `message 42 is at offset 17, acknowledged (op 310, process 12 on
    /// n0)`.
    fn describe_placement(&self, key: KeyId, placement: MessagePlacement) -> String {
        let content = self.logs[key as usize].messages[placement.message].content;
        let observation = self.labels.format_observation(placement.observed_by);
        format!("{} is at offset {}, {observation}", format_message(content), placement.offset)
    }
}
