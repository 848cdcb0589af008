//! Reconstructs each key's log from the history: its messages, their offsets, and the operations
//! that observed them.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;

use super::superseded::mark_superseded;
use crate::history::{Action, History, KeyId, KeyedRecord, Message, Offset, Outcome};
use crate::time::Nanos;

/// The borrowed content of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum MessageContent<'h> {
    Value(u64),
    Foreign(&'h str),
}

impl<'h> From<&'h Message> for MessageContent<'h> {
    fn from(message: &'h Message) -> Self {
        match message {
            Message::Value(value) => Self::Value(*value),
            Message::Foreign(text) => Self::Foreign(text),
        }
    }
}

/// An offset, and the operation that read from it or returned it.
#[derive(Clone, Copy)]
pub(super) struct OffsetObservation {
    pub(super) offset: Offset,
    pub(super) operation: usize,
}

/// The log of one key, as clients observed it. Operations are referenced by index.
#[derive(Default)]
pub(super) struct ObservedLog<'h> {
    /// The messages, in order of first appearance.
    pub(super) messages: Vec<LogMessage<'h>>,
    /// The known message offsets, in ascending order. Two messages at one offset, or one message at
    /// two offsets, is an anomaly.
    pub(super) placements: Vec<MessagePlacement>,
    /// For each placement, the earliest poll that returned a message at or after it, and that
    /// message's offset.
    earliest_polls: Vec<Option<OffsetObservation>>,
    index_by_content: HashMap<MessageContent<'h>, usize>,
    /// The lowest offset at which a final poll returned nothing, and that poll.
    pub(super) first_empty_poll: Option<OffsetObservation>,
    /// The highest known end offset: one past the last message, or as reported by a broker.
    pub(super) end: Offset,
    pub(super) is_compacted: bool,
}

/// A message and the operations that sent and read it.
pub(super) struct LogMessage<'h> {
    pub(super) content: MessageContent<'h>,
    /// The operation that sent it. If there are several, the acknowledged one.
    pub(super) send: Option<usize>,
    /// The first poll that returned it.
    pub(super) poll: Option<usize>,
    /// Whether a final poll returned it.
    pub(super) in_final_poll: bool,
    /// Its record key, if the log is compacted.
    pub(super) record: Option<KeyedRecord>,
    /// The earliest time at which a later record with the same key may have superseded it. Set only
    /// in compacted logs.
    pub(super) superseded_ns: Option<Nanos>,
}

impl LogMessage<'_> {
    /// Returns the value, unless no client could have sent this message.
    pub(super) fn value(&self) -> Option<u64> {
        if let MessageContent::Value(value) = self.content { Some(value) } else { None }
    }

    /// Returns whether a correct log must retain this message forever. Compaction removes
    /// superseded records and, eventually, tombstones.
    pub(super) fn must_be_retained(&self) -> bool {
        self.superseded_ns.is_none() && !self.record.is_some_and(|record| record.tombstone)
    }
}

/// An observation of a message at an offset.
#[derive(Clone, Copy)]
pub(super) struct MessagePlacement {
    pub(super) offset: Offset,
    /// An index into [`ObservedLog::messages`].
    pub(super) message: usize,
    /// The first operation that observed the message at this offset.
    pub(super) observed_by: usize,
    /// The first poll that returned the message at this offset.
    pub(super) poll: Option<usize>,
}

/// Builds the log of each key.
pub(super) fn build_logs(history: &History) -> Vec<ObservedLog<'_>> {
    let mut builders: Vec<LogBuilder<'_>> = Vec::new();
    builders.resize_with(history.keys.len(), LogBuilder::default);
    for (index, operation) in history.operations.iter().enumerate() {
        match &operation.action {
            Action::Send { key, value, offset, record } => {
                let acknowledged = offset.filter(|_| operation.outcome == Outcome::Ok);
                builders[*key as usize].record_send(history, index, *value, *record, acknowledged);
            }
            Action::ListEndOffsets { ends, .. } if operation.outcome == Outcome::Ok => {
                for (key, end) in ends {
                    let log = &mut builders[*key as usize].log;
                    log.end = log.end.max(*end);
                }
            }
            Action::Poll { from, messages } if operation.outcome == Outcome::Ok => {
                for (key, polled) in messages {
                    let builder = &mut builders[*key as usize];
                    for (offset, message) in polled {
                        builder.record_polled_message(
                            index,
                            *offset,
                            message.into(),
                            operation.is_final,
                        );
                    }
                }
                if operation.is_final {
                    for (key, offset) in empty_poll_positions(from, messages) {
                        builders[key as usize].record_empty_poll(offset, index);
                    }
                }
            }
            _ => {}
        }
    }
    builders.into_iter().map(|builder| builder.finish(history)).collect()
}

/// Returns the positions at which a poll found no messages. Responses may be size-limited, so an
/// omitted key counts only if the whole response is empty.
fn empty_poll_positions(
    from: &[(KeyId, Offset)],
    messages: &[(KeyId, Vec<(Offset, Message)>)],
) -> impl Iterator<Item = (KeyId, Offset)> {
    let may_be_truncated = messages.iter().any(|(_, messages)| !messages.is_empty());
    let empty = messages.iter().filter(|(_, messages)| messages.is_empty());
    let empty_keys: HashSet<KeyId> = empty.map(|(key, _)| *key).collect();
    from.iter().copied().filter(move |(key, _)| !may_be_truncated || empty_keys.contains(key))
}

impl<'h> ObservedLog<'h> {
    /// Returns the index of a message in [`messages`](Self::messages).
    pub(super) fn message_index(&self, message: &'h Message) -> Option<usize> {
        self.index_by_content.get(&message.into()).copied()
    }

    /// Returns the operation that sent a message, if any.
    pub(super) fn find_send(&self, content: MessageContent<'_>) -> Option<usize> {
        self.messages[*self.index_by_content.get(&content)?].send
    }

    /// Returns the first placement in `from..until`. Always returns `None` for a compacted log,
    /// where gaps are expected.
    pub(super) fn first_placement_in(
        &self,
        from: Offset,
        until: Offset,
    ) -> Option<MessagePlacement> {
        if from >= until || self.is_compacted {
            return None;
        }
        let index = self.placements.partition_point(|placement| placement.offset < from);
        self.placements.get(index).filter(|placement| placement.offset < until).copied()
    }

    /// Returns the earliest poll that returned a message at or after `offset`, and that message's
    /// offset.
    pub(super) fn first_poll_from(&self, offset: Offset) -> Option<OffsetObservation> {
        let index = self.placements.partition_point(|placement| placement.offset < offset);
        self.earliest_polls.get(index).copied().flatten()
    }

    /// Returns the placements sorted by message, then by observing operation.
    pub(super) fn placements_by_message(&self) -> Vec<MessagePlacement> {
        let mut placements = self.placements.clone();
        placements.sort_unstable_by_key(|placement| {
            (placement.message, placement.observed_by, placement.offset)
        });
        placements
    }
}

/// Builds an [`ObservedLog`] from the operations of a history.
#[derive(Default)]
struct LogBuilder<'h> {
    log: ObservedLog<'h>,
    /// For each message, its first entry in [`ObservedLog::placements`]. A correct log has no
    /// others.
    first_placements: Vec<Option<usize>>,
    /// The indexes of all other placements, by message and offset.
    other_placements: HashMap<PlacementKey, usize>,
}

#[derive(PartialEq, Eq, Hash)]
struct PlacementKey {
    message: usize,
    offset: Offset,
}

impl<'h> LogBuilder<'h> {
    fn record_send(
        &mut self,
        history: &History,
        index: usize,
        value: u64,
        record: Option<KeyedRecord>,
        offset: Option<Offset>,
    ) {
        let id = self.intern_message(MessageContent::Value(value));
        self.log.messages[id].record = record;
        self.log.is_compacted |= record.is_some();
        let send = &mut self.log.messages[id].send;
        if send.is_none_or(|earlier| outcome_rank(history, index) > outcome_rank(history, earlier))
        {
            *send = Some(index);
        }
        if let Some(offset) = offset {
            self.intern_placement(id, offset, index);
        }
    }

    fn record_empty_poll(&mut self, offset: Offset, poll: usize) {
        // Polls are recorded in order, so the first poll at the lowest offset is kept.
        if self.log.first_empty_poll.is_none_or(|lowest| offset < lowest.offset) {
            self.log.first_empty_poll = Some(OffsetObservation { offset, operation: poll });
        }
    }

    fn record_polled_message(
        &mut self,
        index: usize,
        offset: Offset,
        content: MessageContent<'h>,
        is_final: bool,
    ) {
        let id = self.intern_message(content);
        self.log.messages[id].poll.get_or_insert(index);
        self.log.messages[id].in_final_poll |= is_final;
        let placement = self.intern_placement(id, offset, index);
        self.log.placements[placement].poll.get_or_insert(index);
    }

    fn intern_message(&mut self, content: MessageContent<'h>) -> usize {
        *self.log.index_by_content.entry(content).or_insert_with(|| {
            self.log.messages.push(LogMessage {
                content,
                send: None,
                poll: None,
                in_final_poll: false,
                record: None,
                superseded_ns: None,
            });
            self.first_placements.push(None);
            self.first_placements.len() - 1
        })
    }

    /// Returns the index of a placement, adding it if it is new.
    fn intern_placement(&mut self, message: usize, offset: Offset, observed_by: usize) -> usize {
        let placements = &mut self.log.placements;
        let next = placements.len();
        let index = match &mut self.first_placements[message] {
            Some(first) if placements[*first].offset == offset => *first,
            Some(_) => {
                *self.other_placements.entry(PlacementKey { message, offset }).or_insert(next)
            }
            none => *none.insert(next),
        };
        if index == next {
            placements.push(MessagePlacement { offset, message, observed_by, poll: None });
        }
        index
    }

    fn finish(self, history: &History) -> ObservedLog<'h> {
        let mut log = self.log;
        log.placements.sort_unstable_by_key(|placement| {
            (placement.offset, placement.observed_by, placement.message)
        });

        let mut earliest: Option<OffsetObservation> = None;
        let earliest_polls = log.placements.iter().rev().map(|placement| {
            let candidate = placement
                .poll
                .map(|operation| OffsetObservation { offset: placement.offset, operation });
            let polls = earliest.into_iter().chain(candidate);
            earliest = polls.min_by_key(|poll| (poll.operation, poll.offset));
            earliest
        });
        log.earliest_polls = earliest_polls.collect();
        log.earliest_polls.reverse();

        let after_last = log.placements.last().map_or(0, |last| last.offset.saturating_add(1));
        log.end = log.end.max(after_last);
        if log.is_compacted {
            mark_superseded(history, &mut log);
        }
        log
    }
}

/// Ranks a send by how likely its message is to be in the log: `ok`, then `info`, then `fail`.
fn outcome_rank(history: &History, send: usize) -> u8 {
    match history.operations[send].outcome {
        Outcome::Ok => 2,
        Outcome::Info(_) => 1,
        Outcome::Fail(_) => 0,
    }
}
