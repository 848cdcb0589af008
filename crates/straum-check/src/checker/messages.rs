//! Checks every message and offset of a log: `lost-write`, `unseen`, `vanished`, `G1a`,
//! `garbage-read`, `resurrected-topic`, `inconsistent-offsets`, `duplicate`, `duplicate-append`,
//! `wrong-duplicate-offset`.

use super::deletions::DeletedLogs;
use super::findings::AnomalyCollector;
use super::kinds::AnomalyKind;
use super::labels::{HistoryLabels, format_message, format_outcome};
use super::log::{LogMessage, MessagePlacement, ObservedLog, OffsetObservation};
use crate::history::{Action, History, KeyId, Offset, Outcome};

pub(super) fn check<'h>(
    history: &'h History,
    logs: &[ObservedLog<'h>],
    findings: &mut AnomalyCollector<'h>,
) {
    let deletions = DeletedLogs::new(history);
    for (key, log) in (0..).zip(logs) {
        let labels = HistoryLabels(history);
        let checker = MessageChecker { history, labels, logs, deletions: &deletions, key, log };
        for message in &log.messages {
            checker.check_message(message, findings);
        }
        checker.check_vanished(findings);
        checker.check_inconsistent_offsets(findings);
        checker.check_duplicates(findings);
    }
}

struct MessageChecker<'a, 'h> {
    history: &'h History,
    labels: HistoryLabels<'h>,
    logs: &'a [ObservedLog<'h>],
    deletions: &'a DeletedLogs,
    key: KeyId,
    log: &'a ObservedLog<'h>,
}

impl MessageChecker<'_, '_> {
    fn check_message(&self, message: &LogMessage<'_>, findings: &mut AnomalyCollector<'_>) {
        match (message.send, message.poll) {
            (None, Some(poll)) => {
                match self.deletions.find_earlier_send(self.logs, self.key, message.content) {
                    None => self.report_garbage_read(message, poll, "no client sent it", findings),
                    Some(send) => self.check_resurrected(message, send, poll, findings),
                }
            }
            (Some(send), Some(poll)) => self.check_returned_message(message, send, poll, findings),
            (Some(send), None) if message.must_be_retained() => {
                let operation = &self.history.operations[send];
                if let (Outcome::Ok, Action::Send { offset: Some(offset), .. }) =
                    (&operation.outcome, &operation.action)
                {
                    self.report_never_returned(message, send, *offset, findings);
                }
            }
            (_, None) => {}
        }
    }

    fn check_returned_message(
        &self,
        message: &LogMessage<'_>,
        send: usize,
        poll: usize,
        findings: &mut AnomalyCollector<'_>,
    ) {
        let operation = &self.history.operations[send];
        if self.history.operations[poll].completed_ns < operation.invoked_ns {
            self.report_garbage_read(message, poll, "it had not been sent yet", findings);
        } else if matches!(operation.outcome, Outcome::Fail(_)) {
            findings.add(AnomalyKind::AbortedRead, Some(self.key), &[send, poll], || {
                format!(
                    "{}: the send of {} failed ({}: {}), but a poll returned it ({})",
                    self.labels.format_key(self.key),
                    format_message(message.content),
                    self.labels.format_operation(send),
                    format_outcome(&operation.outcome),
                    self.labels.format_operation(poll)
                )
            });
        }
    }

    fn report_garbage_read(
        &self,
        message: &LogMessage<'_>,
        poll: usize,
        reason: &str,
        findings: &mut AnomalyCollector<'_>,
    ) {
        findings.add(AnomalyKind::GarbageRead, Some(self.key), &[poll], || {
            format!(
                "{}: a poll returned {} ({}), but {reason}",
                self.labels.format_key(self.key),
                format_message(message.content),
                self.labels.format_operation(poll)
            )
        });
    }

    /// Checks a message that was sent to an earlier incarnation of this log. An indeterminate send
    /// may have been applied late, so only acknowledged sends count.
    fn check_resurrected(
        &self,
        message: &LogMessage<'_>,
        send: usize,
        poll: usize,
        findings: &mut AnomalyCollector<'_>,
    ) {
        if self.history.operations[send].outcome != Outcome::Ok {
            return;
        }
        findings.add(AnomalyKind::ResurrectedTopic, Some(self.key), &[send, poll], || {
            format!(
                "{}: {} was written to the deleted topic ({}), but a poll of the recreated topic \
                 returned it ({})",
                self.labels.format_key(self.key),
                format_message(message.content),
                self.labels.format_operation(send),
                self.labels.format_operation(poll)
            )
        });
    }

    fn report_never_returned(
        &self,
        message: &LogMessage<'_>,
        send: usize,
        offset: Offset,
        findings: &mut AnomalyCollector<'_>,
    ) {
        let prefix = || {
            format!(
                "{}: {} was acknowledged at offset {offset} ({}), but no poll returned it",
                self.labels.format_key(self.key),
                format_message(message.content),
                self.labels.format_operation(send)
            )
        };
        if let Some(OffsetObservation { offset: reached, operation: poll }) =
            self.log.first_poll_from(offset)
        {
            findings.add(AnomalyKind::LostWrite, Some(self.key), &[send, poll], || {
                format!(
                    "{}, although a poll reached offset {reached} ({})",
                    prefix(),
                    self.labels.format_operation(poll)
                )
            });
        } else if self.history.finished && !self.deletions.contains(self.key) {
            findings.add(AnomalyKind::Unseen, Some(self.key), &[send], || {
                format!("{}, and no poll reached that offset", prefix())
            });
        }
    }

    fn check_vanished(&self, findings: &mut AnomalyCollector<'_>) {
        let first_empty_poll = self.log.first_empty_poll.filter(|_| self.history.finished);
        let Some(OffsetObservation { offset: from, operation: empty_poll }) = first_empty_poll
        else {
            return;
        };
        for placement in self.log.placements.iter().filter(|placement| placement.offset >= from) {
            let message = &self.log.messages[placement.message];
            let is_missing = !message.in_final_poll && message.must_be_retained();
            let Some(poll) = placement.poll.filter(|_| is_missing) else { continue };
            findings.add(AnomalyKind::Vanished, Some(self.key), &[poll, empty_poll], || {
                format!(
                    "{}: a poll returned {} at offset {} ({}), but a final poll from offset \
                     {from} returned nothing ({})",
                    self.labels.format_key(self.key),
                    format_message(message.content),
                    placement.offset,
                    self.labels.format_operation(poll),
                    self.labels.format_operation(empty_poll)
                )
            });
        }
    }

    fn check_inconsistent_offsets(&self, findings: &mut AnomalyCollector<'_>) {
        for placements in self.log.placements.chunk_by(|a, b| a.offset == b.offset) {
            let [first, second, ..] = placements else { continue };
            findings.add(
                AnomalyKind::InconsistentOffsets,
                Some(self.key),
                &[first.observed_by, second.observed_by],
                || {
                    format!(
                        "{}: two different messages were observed at offset {}: {}, and {}",
                        self.labels.format_key(self.key),
                        first.offset,
                        self.describe_placement(first),
                        self.describe_placement(second)
                    )
                },
            );
        }
    }

    fn check_duplicates(&self, findings: &mut AnomalyCollector<'_>) {
        for placements in self.log.placements_by_message().chunk_by(|a, b| a.message == b.message) {
            let [first, second, ..] = placements else { continue };
            let kind = self.classify_duplicate(placements);
            findings.add(kind, Some(self.key), &[first.observed_by, second.observed_by], || {
                format!(
                    "{}: {} at offset {}, also appears at offset {}, {}",
                    self.labels.format_key(self.key),
                    self.describe_placement(first),
                    first.offset,
                    second.offset,
                    self.labels.format_observation(second.observed_by)
                )
            });
        }
    }

    /// Classifies a message that appears at several offsets. A broker must deduplicate the retries
    /// of an idempotent producer.
    fn classify_duplicate(&self, placements: &[MessagePlacement]) -> AnomalyKind {
        let send = self.log.messages[placements[0].message].send;
        let is_idempotent =
            send.is_some_and(|send| self.history.operations[send].sequence.is_some());
        match placements.iter().filter(|placement| placement.poll.is_some()).count() {
            _ if !is_idempotent => AnomalyKind::Duplicate,
            0 | 1 => AnomalyKind::WrongDuplicateOffset,
            _ => AnomalyKind::DuplicateAppend,
        }
    }

    /// Formats a placement: `message 42, acknowledged (op 310, process 12 on n0)`.
    fn describe_placement(&self, placement: &MessagePlacement) -> String {
        let content = self.log.messages[placement.message].content;
        format!(
            "{}, {}",
            format_message(content),
            self.labels.format_observation(placement.observed_by)
        )
    }
}
