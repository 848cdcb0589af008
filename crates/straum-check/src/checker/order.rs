//! Checks the order in which each client sees or writes a log: `int-poll-skip`, `poll-skip`, `int-nonmonotonic-poll`,
//! `nonmonotonic-poll`, `nonmonotonic-send`.

use std::collections::HashMap;

use super::findings::AnomalyCollector;
use super::labels::{Labels, message};
use super::log::{Log, Placement};
use super::names::AnomalyName;
use crate::history::{Action, History, KeyId, Message, Offset, Operation, Outcome};

pub(super) fn check<'h>(
    history: &'h History,
    logs: &[Log<'h>],
    findings: &mut AnomalyCollector<'h>,
) {
    let mut checker = OrderChecker { labels: Labels(history), logs, clients: HashMap::new() };
    for (index, operation) in history.operations.iter().enumerate() {
        if operation.outcome == Outcome::Ok {
            checker.operation(index, operation, findings);
        }
    }
}

struct OrderChecker<'a, 'h> {
    labels: Labels<'h>,
    logs: &'a [Log<'h>],
    /// The clients, by process.
    clients: HashMap<u32, LastSeen>,
}

/// The last message of each key that a client sent and polled.
#[derive(Default)]
struct LastSeen {
    sent: HashMap<KeyId, LastOffset>,
    polled: HashMap<KeyId, LastOffset>,
}

#[derive(Clone, Copy)]
struct LastOffset {
    offset: Offset,
    operation: usize,
}

/// The messages of one key in the response to a poll.
struct PolledKey<'h> {
    index: usize,
    key: KeyId,
    wanted: Option<Offset>,
    messages: &'h [(Offset, Message)],
}

impl<'h> OrderChecker<'_, 'h> {
    fn operation(
        &mut self,
        index: usize,
        operation: &'h Operation,
        findings: &mut AnomalyCollector<'h>,
    ) {
        match &operation.action {
            Action::Send { key, offset: Some(offset), .. } => {
                self.send(index, operation.process, *key, *offset, findings);
            }
            Action::Poll { from, messages } => {
                let wanted: HashMap<_, _> = from.iter().copied().collect();
                for (key, messages) in messages {
                    let wanted = wanted.get(key).copied();
                    let returned = PolledKey { index, key: *key, wanted, messages };
                    self.returned(operation.process, &returned, findings);
                }
            }
            Action::Assign { from_beginning: true, .. } => self.client(operation).polled.clear(),
            Action::Assign { keys, .. } => {
                self.client(operation).polled.retain(|key, _| keys.contains(key));
            }
            Action::Crash => {
                self.clients.remove(&operation.process);
            }
            Action::Send { .. }
            | Action::Commit { .. }
            | Action::Latest { .. }
            | Action::Delete { .. }
            | Action::End { .. }
            | Action::Admin { .. }
            | Action::ZombieCommit { .. } => {}
        }
    }

    fn client(&mut self, operation: &Operation) -> &mut LastSeen {
        self.clients.entry(operation.process).or_default()
    }

    fn send(
        &mut self,
        index: usize,
        process: u32,
        key: KeyId,
        offset: Offset,
        findings: &mut AnomalyCollector<'h>,
    ) {
        let sent = &mut self.clients.entry(process).or_default().sent;
        let Some(before) = sent.insert(key, LastOffset { offset, operation: index }) else {
            return;
        };
        if offset <= before.offset {
            let (earlier, before) = (before.offset, before.operation);
            findings.add(AnomalyName::NonmonotonicSend, Some(key), &[before, index], || {
                let (key, by) = (self.labels.key(key), self.labels.operation(index));
                format!(
                    "{key}: a send got offset {offset} ({by}), though one by the same client before it \
                     had got offset {earlier} (op {before})"
                )
            });
        }
    }

    fn returned(
        &mut self,
        process: u32,
        returned: &PolledKey<'h>,
        findings: &mut AnomalyCollector<'h>,
    ) {
        let (Some((first, _)), Some((last, _))) =
            (returned.messages.first(), returned.messages.last())
        else {
            return;
        };
        let polled = &mut self.clients.entry(process).or_default().polled;
        let before =
            polled.insert(returned.key, LastOffset { offset: *last, operation: returned.index });
        self.beginning(returned, *first, before, findings);
        for pair in returned.messages.windows(2) {
            let [(one, _), (next, _)] = pair else { continue };
            self.step(returned, *one, *next, findings);
        }
    }

    /// Checks that the messages begin at the client's position.
    fn beginning(
        &self,
        returned: &PolledKey<'h>,
        first: Offset,
        before: Option<LastOffset>,
        findings: &mut AnomalyCollector<'h>,
    ) {
        let after_last = before.map(|before| before.offset.saturating_add(1));
        let Some(due) = returned.wanted.or(after_last) else { return };
        // The previous poll explains the client's position, unless the client began anew.
        let before = before.filter(|_| after_last == Some(due)).map(|before| before.operation);
        let (key, index) = (returned.key, returned.index);
        let began = || {
            let (key, by) = (self.labels.key(key), self.labels.operation(index));
            let after =
                before.map_or_else(String::new, |before| format!(", next after op {before}"));
            format!("{key}: a poll from offset {due} on{after} began with offset {first} ({by})")
        };
        if first < due {
            let evidence: Vec<_> = before.into_iter().chain([index]).collect();
            findings.add(AnomalyName::NonmonotonicPoll, Some(key), &evidence, began);
        } else if let Some(skipped) = self.logs[key as usize].known_between(due, first) {
            let evidence: Vec<_> = before.into_iter().chain([skipped.shown, index]).collect();
            findings.add(AnomalyName::PollSkip, Some(key), &evidence, || {
                format!("{}, though {}", began(), self.stands(key, skipped))
            });
        }
    }

    /// Checks that one message may follow another in a response.
    fn step(
        &self,
        returned: &PolledKey<'h>,
        one: Offset,
        next: Offset,
        findings: &mut AnomalyCollector<'h>,
    ) {
        let (key, index) = (returned.key, returned.index);
        let followed = || {
            let (key, by) = (self.labels.key(key), self.labels.operation(index));
            format!(
                "{key}: in the answer to a poll, offset {one} is followed by offset {next} ({by})"
            )
        };
        if next <= one {
            findings.add(AnomalyName::IntNonmonotonicPoll, Some(key), &[index], followed);
        } else if let Some(skipped) = self.logs[key as usize].known_between(one + 1, next) {
            findings.add(AnomalyName::IntPollSkip, Some(key), &[skipped.shown, index], || {
                format!("{}, though {}", followed(), self.stands(key, skipped))
            });
        }
    }

    /// `message 42 is at offset 17, acknowledged (op 310, process 12 on n0)`
    fn stands(&self, key: KeyId, place: Placement) -> String {
        let content = self.logs[key as usize].messages[place.message].content;
        let shown = self.labels.shown(place.shown);
        format!("{} is at offset {}, {shown}", message(content), place.offset)
    }
}
