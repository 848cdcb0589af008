//! Checks share groups: `share-lost`, `delivered-after-ack`, `double-ack`,
//! `duplicate-delivery-count`, `over-limit`, `early-retry`, `dead-letter-lost`,
//! `dead-letter-duplicate`, `dead-letter-spurious`, `share-stuck`, and `G1a` and `garbage-read` for
//! delivered records.
//!
//! An `info` fetch may have used up an attempt, so delivery counts may have gaps. An `info`
//! acknowledgement may or may not have taken effect: it can explain what happened to a record, but
//! is never evidence of an anomaly.

use std::collections::{BTreeMap, BTreeSet};

use super::findings::AnomalyCollector;
use super::kinds::AnomalyKind;
use super::labels::{HistoryLabels, format_message};
use super::log::ObservedLog;
use crate::history::share::{AcknowledgeType, DELIVERY_LIMIT, Delivery, RetryBackoff, ShareAction};
use crate::history::{Action, History, KeyId, Offset, Outcome};

/// Something that happened to a record.
#[derive(Clone, Copy)]
struct Event<'h> {
    offset: Offset,
    operation: usize,
    kind: EventKind<'h>,
}

#[derive(Clone, Copy)]
enum EventKind<'h> {
    /// A poll found the record in the log.
    Stored,
    Delivered(&'h Delivery),
    /// An Accept or a Reject whose outcome is `ok` or `info`.
    Acknowledged(AcknowledgeType),
    /// A successful Release.
    Released,
    DeadLetter(&'h Delivery),
}

/// Checks a history. With transactions, `history` and `logs` must be the `read_committed` view.
/// Returns `false` if the history has share groups, but they delivered or acknowledged nothing.
pub(super) fn check<'h>(
    history: &'h History,
    logs: &[ObservedLog<'h>],
    findings: &mut AnomalyCollector<'h>,
) -> bool {
    let drained = check_lag(history, logs, findings);
    let mut events_by_key = collect_events(history);
    for &key in &drained {
        let stored = logs[key as usize].placements.iter().filter_map(|placement| {
            let offset = placement.offset;
            let operation = placement.poll?;
            Some(Event { offset, operation, kind: EventKind::Stored })
        });
        events_by_key.entry(key).or_default().extend(stored);
    }

    let backoffs = collect_backoffs(history);
    let mut is_exercised = false;
    for (key, mut events) in events_by_key {
        events.sort_by_key(|event| event.offset);
        for events in events.chunk_by(|a, b| a.offset == b.offset) {
            let record = Record { history, log: &logs[key as usize], key, events };
            record.check_deliveries(findings);
            if let Some(backoff) = backoffs.get(&key) {
                record.check_backoff(*backoff, findings);
            }
            record.check_acknowledgements(findings);
            record.check_dead_letters(findings);
            record.check_final_state(findings);
            is_exercised |= record.deliveries().count() > 0 && record.confirmed().count() > 0;
        }
    }
    let mut actions = history.operations.iter().map(|operation| &operation.action);
    is_exercised || !actions.any(|action| matches!(action, Action::Share(_)))
}

/// Reports logs whose lag did not reach 0. Returns the others, if the run finished.
fn check_lag(
    history: &History,
    logs: &[ObservedLog<'_>],
    findings: &mut AnomalyCollector<'_>,
) -> BTreeSet<KeyId> {
    let mut drained = BTreeSet::new();
    for (index, operation) in history.operations.iter().enumerate() {
        let Action::Share(ShareAction::Lag(reported)) = &operation.action else { continue };
        for &(key, lag) in reported {
            if lag != 0 && logs[key as usize].end > 0 {
                findings.add(AnomalyKind::ShareStuck, Some(key), &[index], || {
                    let labels = HistoryLabels(history);
                    let key = labels.format_key(key);
                    let op_label = labels.format_operation(index);
                    format!("{key}: the lag was still {lag} after the drain ({op_label})")
                });
            } else if history.finished {
                drained.insert(key);
            }
        }
    }
    drained
}

fn collect_backoffs(history: &History) -> BTreeMap<KeyId, RetryBackoff> {
    let backoffs = history.operations.iter().filter_map(|operation| match operation.action {
        Action::Share(ShareAction::Backoff { key, backoff }) => Some((key, backoff)),
        _ => None,
    });
    backoffs.collect()
}

/// Returns the events of each log, in invocation order.
fn collect_events(history: &History) -> BTreeMap<KeyId, Vec<Event<'_>>> {
    let mut events: BTreeMap<KeyId, Vec<Event<'_>>> = BTreeMap::new();
    for (index, operation) in history.operations.iter().enumerate() {
        let Action::Share(action) = &operation.action else { continue };
        let mut add = |key, offset, kind| {
            events.entry(key).or_default().push(Event { offset, operation: index, kind });
        };
        match action {
            _ if matches!(operation.outcome, Outcome::Fail(_)) => {}
            ShareAction::Acquire(deliveries) => {
                for delivery in deliveries {
                    add(delivery.key, delivery.offset, EventKind::Delivered(delivery));
                }
            }
            ShareAction::Acknowledge { key, offsets } => {
                for &(offset, kind) in offsets {
                    if matches!(kind, AcknowledgeType::Accept | AcknowledgeType::Reject) {
                        add(*key, offset, EventKind::Acknowledged(kind));
                    } else if kind == AcknowledgeType::Release && operation.outcome == Outcome::Ok {
                        add(*key, offset, EventKind::Released);
                    }
                }
            }
            ShareAction::DeadLetters(letters) => {
                for letter in letters {
                    add(letter.key, letter.offset, EventKind::DeadLetter(letter));
                }
            }
            ShareAction::Lag(_) | ShareAction::Backoff { .. } => {}
        }
    }
    events
}

/// The events of one offset. There is at least one.
struct Record<'a, 'h> {
    history: &'h History,
    log: &'a ObservedLog<'h>,
    key: KeyId,
    events: &'a [Event<'h>],
}

impl<'h> Record<'_, 'h> {
    fn deliveries(&self) -> impl Iterator<Item = (usize, &'h Delivery)> {
        self.events.iter().filter_map(|event| match event.kind {
            EventKind::Delivered(delivery) => Some((event.operation, delivery)),
            _ => None,
        })
    }

    fn dead_letters(&self) -> impl Iterator<Item = (usize, &'h Delivery)> {
        self.events.iter().filter_map(|event| match event.kind {
            EventKind::DeadLetter(letter) => Some((event.operation, letter)),
            _ => None,
        })
    }

    /// Returns the Accepts and Rejects that may have taken effect.
    fn possible(&self) -> impl Iterator<Item = (usize, AcknowledgeType)> {
        self.events.iter().filter_map(|event| match event.kind {
            EventKind::Acknowledged(kind) => Some((event.operation, kind)),
            _ => None,
        })
    }

    /// Returns the Accepts and Rejects that succeeded.
    fn confirmed(&self) -> impl Iterator<Item = (usize, AcknowledgeType)> {
        self.possible().filter(|(index, _)| self.history.operations[*index].outcome == Outcome::Ok)
    }

    fn may_be(&self, wanted: AcknowledgeType) -> bool {
        self.possible().any(|(_, kind)| kind == wanted)
    }

    /// Returns a successful acknowledgement of this type, unless there is also a successful
    /// acknowledgement of the other type. That is a `double-ack`, and either may have taken effect.
    fn only_confirmed(&self, wanted: AcknowledgeType) -> Option<usize> {
        let (first, _) = self.confirmed().next()?;
        self.confirmed().all(|(_, kind)| kind == wanted).then_some(first)
    }

    fn check_deliveries(&self, findings: &mut AnomalyCollector<'_>) {
        let mut by_count = BTreeMap::new();
        for (fetch, delivery) in self.deliveries() {
            self.check_content(fetch, delivery, findings);
            let count = delivery.count;
            if !(1..=DELIVERY_LIMIT).contains(&count) {
                let text = format!("had delivery count {count}, not 1 to {DELIVERY_LIMIT}");
                self.report(AnomalyKind::OverLimit, &[fetch], &text, findings);
            }
            if let Some(earlier) = by_count.insert(count, fetch) {
                let text = format!("was delivered twice with delivery count {count}");
                self.report(
                    AnomalyKind::DuplicateDeliveryCount,
                    &[earlier, fetch],
                    &text,
                    findings,
                );
            }
        }
    }

    /// Checks that no delivery has completed before the backoff of the previous one can have ended.
    fn check_backoff(&self, backoff: RetryBackoff, findings: &mut AnomalyCollector<'_>) {
        let operations = &self.history.operations;
        let mut deliveries: Vec<_> = self.deliveries().collect();
        deliveries.sort_by_key(|(_, delivery)| delivery.count);
        for (&(fetch, delivery), &(retry, next)) in deliveries.iter().zip(deliveries.iter().skip(1))
        {
            // A lock that expires, or whose session closes, ends at some time after its fetch.
            let start = self.release_after(fetch).unwrap_or(fetch);
            let end_ns = operations[start].invoked_ns + backoff.after(delivery.count);
            if next.count > delivery.count && operations[retry].completed_ns < end_ns {
                let text =
                    format!("was delivered during the backoff of delivery {}", delivery.count);
                self.report(AnomalyKind::EarlyRetry, &[start, retry], &text, findings);
            }
        }
    }

    /// Returns the Release that ended the delivery of a fetch, if there is one.
    fn release_after(&self, fetch: usize) -> Option<usize> {
        let operations = &self.history.operations;
        let next = self.events.iter().find(|event| {
            event.operation > fetch
                && operations[event.operation].process == operations[fetch].process
        })?;
        matches!(next.kind, EventKind::Released).then_some(next.operation)
    }

    /// Checks that a delivery is the committed record at its offset.
    fn check_content(&self, read: usize, delivery: &Delivery, findings: &mut AnomalyCollector<'_>) {
        let content = (&delivery.message).into();
        let failed_send = (self.log.find_send(content))
            .filter(|send| matches!(self.history.operations[*send].outcome, Outcome::Fail(_)));
        let stored =
            self.log.first_placement_in(delivery.offset, delivery.offset.saturating_add(1));
        let is_stored =
            stored.is_some_and(|placement| self.log.messages[placement.message].content == content);
        if let Some(send) = failed_send {
            let text = "was delivered, but its send failed or was aborted";
            self.report(AnomalyKind::AbortedRead, &[send, read], text, findings);
        } else if !is_stored && let Some(poll) = self.log.first_poll_from(delivery.offset) {
            let text = format!("was delivered as {}, unlike in the log", format_message(content));
            self.report(AnomalyKind::GarbageRead, &[read, poll.operation], &text, findings);
        }
    }

    fn check_acknowledgements(&self, findings: &mut AnomalyCollector<'_>) {
        let operations = &self.history.operations;
        let first = self.confirmed().min_by_key(|(index, _)| operations[*index].completed_ns);
        let Some((first, kind)) = first else { return };
        let is_later = |fetch: usize| operations[fetch].invoked_ns > operations[first].completed_ns;
        if let Some((fetch, _)) = self.deliveries().find(|(fetch, _)| is_later(*fetch)) {
            let text = format!("was delivered after a successful {kind:?}");
            self.report(AnomalyKind::DeliveredAfterAck, &[first, fetch], &text, findings);
        }
        if let Some((second, second_kind)) = self.confirmed().find(|(index, _)| *index != first) {
            let text = format!("had a successful {kind:?} and a successful {second_kind:?}");
            self.report(AnomalyKind::DoubleAck, &[first, second], &text, findings);
        }
    }

    fn check_dead_letters(&self, findings: &mut AnomalyCollector<'_>) {
        let mut letters = self.dead_letters();
        let Some((read, letter)) = letters.next() else { return };
        self.check_content(read, letter, findings);
        if let Some((second, _)) = letters.next() {
            let text = "has more than one dead letter";
            self.report(AnomalyKind::DeadLetterDuplicate, &[read, second], text, findings);
        }
        let may_be_rejected = self.may_be(AcknowledgeType::Reject);
        if let Some(accept) = self.only_confirmed(AcknowledgeType::Accept) {
            let text = "was accepted, but has a dead letter";
            self.report(AnomalyKind::DeadLetterSpurious, &[accept, read], text, findings);
        } else if !may_be_rejected && letter.count < DELIVERY_LIMIT {
            let text = format!("has a dead letter after {} attempts and no Reject", letter.count);
            self.report(AnomalyKind::DeadLetterSpurious, &[read], &text, findings);
        }
    }

    /// Checks that a record of a drained log was either accepted or moved to the dead-letter topic.
    fn check_final_state(&self, findings: &mut AnomalyCollector<'_>) {
        let stored = self.events.iter().find(|event| matches!(event.kind, EventKind::Stored));
        let Some(stored) = stored.filter(|_| self.dead_letters().count() == 0) else { return };
        if let Some(reject) = self.only_confirmed(AcknowledgeType::Reject) {
            let text = "was rejected, but has no dead letter";
            return self.report(AnomalyKind::DeadLetterLost, &[reject], text, findings);
        }
        if self.may_be(AcknowledgeType::Accept) {
            return;
        }
        match self.deliveries().max_by_key(|(_, delivery)| delivery.count) {
            Some((fetch, delivery)) if delivery.count >= DELIVERY_LIMIT => {
                let text = "ran out of attempts, but has no dead letter";
                self.report(AnomalyKind::DeadLetterLost, &[fetch], text, findings);
            }
            Some((fetch, _)) => {
                let text = "was not accepted, not delivered again, and has no dead letter";
                self.report(AnomalyKind::ShareLost, &[fetch], text, findings);
            }
            None => {
                let text = "is in the log, but was never delivered and has no dead letter";
                self.report(AnomalyKind::ShareLost, &[stored.operation], text, findings);
            }
        }
    }

    fn report(
        &self,
        kind: AnomalyKind,
        evidence: &[usize],
        text: &str,
        findings: &mut AnomalyCollector<'_>,
    ) {
        findings.add(kind, Some(self.key), evidence, || {
            let labels = HistoryLabels(self.history);
            let key = labels.format_key(self.key);
            let offset = self.events[0].offset;
            let operations = evidence.iter().map(|index| labels.format_operation(*index));
            format!("{key}: offset {offset} {text} ({})", operations.collect::<Vec<_>>().join("; "))
        });
    }
}
