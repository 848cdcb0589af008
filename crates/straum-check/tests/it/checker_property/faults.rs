//! Injects one fault into a correct history, and computes the anomalies that it must cause,
//! independently of the checker.

use proptest::prelude::*;
use proptest::sample::Index;
use straum_check::history::{
    Action, History, KeyId, Message, Offset, Operation, OperationError, Outcome,
};

use super::model::GROUP;

/// A fault to inject into a history. The index selects one of the positions where it can apply.
#[derive(Clone, Debug)]
pub(crate) enum HistoryFault {
    /// An acknowledged message is removed from all polls.
    LoseMessage(Index),
    /// A message other than the last is removed from one poll.
    SkipMessage(Index),
    /// Two messages in a poll are reordered, and keep their offsets.
    ReorderMessages(Index),
    /// Two messages in a poll swap their offsets.
    SwapOffsets(Index),
    /// A poll repeats its first message at the end, at the next offset.
    DuplicateMessage(Index),
    /// A send is acknowledged with the wrong offset.
    ShiftAckedOffset(Index, Offset),
    /// A message in a poll is replaced with one that was never sent.
    InventMessage(Index, Message),
    /// A send is changed to a definite failure, even if it was appended.
    FailSend(Index),
    /// A listed committed offset is too low by the given amount, or missing for `None`.
    LowerCommit(Index, Option<Offset>),
    /// A listed committed offset is too high by the given amount.
    RaiseCommit(Index, Offset),
    /// A poll starts before the client's position.
    RewindPoll(Index),
    /// An acknowledged message is removed from all polls of the group.
    WithholdFromGroup(Index),
}

pub(crate) fn fault_strategy() -> impl Strategy<Value = HistoryFault> {
    let index = any::<Index>;
    let invented = prop_oneof![
        Just(Message::Value(1_000_000)),
        Just(Message::Foreign("{\"a\":1}".into())),
        Just(Message::Foreign("0.5".into())),
    ];
    let shift = prop_oneof![-3..0_i64, 1..4_i64];
    prop_oneof![
        index().prop_map(HistoryFault::LoseMessage),
        index().prop_map(HistoryFault::SkipMessage),
        index().prop_map(HistoryFault::ReorderMessages),
        index().prop_map(HistoryFault::SwapOffsets),
        index().prop_map(HistoryFault::DuplicateMessage),
        (index(), shift).prop_map(|(index, delta)| HistoryFault::ShiftAckedOffset(index, delta)),
        (index(), invented)
            .prop_map(|(index, message)| HistoryFault::InventMessage(index, message)),
        index().prop_map(HistoryFault::FailSend),
        (index(), proptest::option::of(1..5_i64))
            .prop_map(|(index, delta)| HistoryFault::LowerCommit(index, delta)),
        (index(), 1..5_i64).prop_map(|(index, delta)| HistoryFault::RaiseCommit(index, delta)),
        index().prop_map(HistoryFault::RewindPoll),
        index().prop_map(HistoryFault::WithholdFromGroup),
    ]
}

/// The anomalies that must be reported, possibly among others. Empty if the fault is unobservable.
pub(crate) type ExpectedAnomalies = Vec<&'static str>;

/// Injects the fault into the history. Returns `None` if it does not apply anywhere.
pub(crate) fn inject(history: &mut History, fault: &HistoryFault) -> Option<ExpectedAnomalies> {
    match fault {
        HistoryFault::LoseMessage(index) => lose_message(history, *index),
        HistoryFault::SkipMessage(index) => skip_message(history, *index),
        HistoryFault::ReorderMessages(index) => reorder_messages(history, *index),
        HistoryFault::SwapOffsets(index) => swap_offsets(history, *index),
        HistoryFault::DuplicateMessage(index) => duplicate_message(history, *index),
        HistoryFault::ShiftAckedOffset(index, delta) => shift_acked_offset(history, *index, *delta),
        HistoryFault::InventMessage(index, message) => invent_message(history, *index, message),
        HistoryFault::FailSend(index) => fail_send(history, *index),
        HistoryFault::LowerCommit(index, delta) => lower_committed_offset(history, *index, *delta),
        HistoryFault::RaiseCommit(index, delta) => raise_committed_offset(history, *index, *delta),
        HistoryFault::RewindPoll(index) => rewind_poll(history, *index),
        HistoryFault::WithholdFromGroup(index) => withhold_from_group(history, *index),
    }
}

type PolledMessages = Vec<(Offset, Message)>;

fn is_ok(operation: &Operation) -> bool {
    operation.outcome == Outcome::Ok
}

fn choose<T>(mut candidates: Vec<T>, index: Index) -> Option<T> {
    (!candidates.is_empty()).then(|| candidates.swap_remove(index.index(candidates.len())))
}

/// Returns the messages of each key in each poll, with the poll's index.
fn poll_responses(history: &History) -> impl Iterator<Item = (usize, KeyId, &PolledMessages)> {
    history.operations.iter().enumerate().flat_map(|(index, operation)| {
        let messages = match &operation.action {
            Action::Poll { messages, .. } => &messages[..],
            _ => &[],
        };
        messages.iter().map(move |(key, response)| (index, *key, response))
    })
}

fn response_mut(history: &mut History, poll: usize, key: KeyId) -> &mut PolledMessages {
    match &mut history.operations[poll].action {
        Action::Poll { messages, .. } => {
            &mut messages.iter_mut().find(|(other_key, _)| *other_key == key).unwrap().1
        }
        _ => panic!("the operation is not a poll"),
    }
}

/// Chooses a poll and a key for which it returned at least `length` messages.
fn choose_response(history: &History, index: Index, length: usize) -> Option<(usize, KeyId)> {
    let long = poll_responses(history).filter(|(_, _, response)| response.len() >= length);
    choose(long.map(|(poll, key, _)| (poll, key)).collect(), index)
}

/// Returns the index, key, value and offset of each acknowledged send.
fn acknowledged_sends(history: &History) -> Vec<(usize, KeyId, u64, Offset)> {
    let operations =
        history.operations.iter().enumerate().filter(|(_, operation)| is_ok(operation));
    let sends = operations.filter_map(|(index, operation)| match operation.action {
        Action::Send { key, value, offset, .. } => Some((index, key, value, offset?)),
        _ => None,
    });
    sends.collect()
}

/// Returns whether any acknowledgment or poll shows the message at the offset.
fn is_observed(history: &History, key: KeyId, offset: Offset, message: &Message) -> bool {
    let acknowledged =
        acknowledged_sends(history).into_iter().any(|(_, other_key, value, other_offset)| {
            other_key == key && other_offset == offset && Message::Value(value) == *message
        });
    acknowledged
        || poll_responses(history).any(|(_, other_key, response)| {
            other_key == key
                && response
                    .iter()
                    .any(|(other_offset, polled)| *other_offset == offset && polled == message)
        })
}

fn remove_from_polls(history: &mut History, key: KeyId, value: u64, only_group: bool) {
    for operation in &mut history.operations {
        let is_affected = !only_group || operation.group == Some(GROUP);
        if let (Action::Poll { messages, .. }, true) = (&mut operation.action, is_affected) {
            for (_, response) in messages.iter_mut().filter(|(other_key, _)| *other_key == key) {
                response.retain(|(_, message)| *message != Message::Value(value));
            }
            messages.retain(|(_, response)| !response.is_empty());
        }
    }
}

fn lose_message(history: &mut History, index: Index) -> Option<ExpectedAnomalies> {
    let (_, key, value, offset) = choose(acknowledged_sends(history), index)?;
    remove_from_polls(history, key, value, false);
    let was_read_past = poll_responses(history).any(|(_, other_key, response)| {
        other_key == key && response.iter().any(|(other_offset, _)| *other_offset >= offset)
    });
    Some(vec![if was_read_past { "lost-write" } else { "unseen" }])
}

fn skip_message(history: &mut History, index: Index) -> Option<ExpectedAnomalies> {
    let (poll, key) = choose_response(history, index, 2)?;
    let response = response_mut(history, poll, key);
    let position = index.index(response.len() - 1);
    let (offset, message) = response.remove(position);
    let name = if position == 0 { "poll-skip" } else { "int-poll-skip" };
    Some(if is_observed(history, key, offset, &message) { vec![name] } else { Vec::new() })
}

fn reorder_messages(history: &mut History, index: Index) -> Option<ExpectedAnomalies> {
    let (poll, key) = choose_response(history, index, 2)?;
    let response = response_mut(history, poll, key);
    let position = index.index(response.len() - 1);
    response.swap(position, position + 1);
    Some(vec!["int-nonmonotonic-poll"])
}

fn swap_offsets(history: &mut History, index: Index) -> Option<ExpectedAnomalies> {
    let (poll, key) = choose_response(history, index, 2)?;
    let response = response_mut(history, poll, key);
    let position = index.index(response.len() - 1);
    let first = response[position].clone();
    let second = response[position + 1].clone();
    response[position].1 = second.1.clone();
    response[position + 1].1 = first.1.clone();
    let is_observable =
        [first, second].iter().any(|(offset, message)| is_observed(history, key, *offset, message));
    Some(if is_observable { vec!["duplicate"] } else { Vec::new() })
}

fn duplicate_message(history: &mut History, index: Index) -> Option<ExpectedAnomalies> {
    let (poll, key) = choose_response(history, index, 1)?;
    let response = response_mut(history, poll, key);
    let offset = response.last().unwrap().0 + 1;
    let message = response[0].1.clone();
    response.push((offset, message));
    Some(vec!["duplicate"])
}

fn shift_acked_offset(
    history: &mut History,
    index: Index,
    delta: Offset,
) -> Option<ExpectedAnomalies> {
    let (send, ..) = choose(acknowledged_sends(history), index)?;
    if let Action::Send { offset: Some(offset), .. } = &mut history.operations[send].action {
        *offset += delta;
    }
    Some(vec!["duplicate"])
}

fn invent_message(
    history: &mut History,
    index: Index,
    invented: &Message,
) -> Option<ExpectedAnomalies> {
    let (poll, key) = choose_response(history, index, 1)?;
    let response = response_mut(history, poll, key);
    let position = index.index(response.len());
    response[position].1 = invented.clone();
    Some(vec!["garbage-read"])
}

fn fail_send(history: &mut History, index: Index) -> Option<ExpectedAnomalies> {
    let sends = history.operations.iter().enumerate().filter_map(|(index, operation)| {
        match (&operation.action, &operation.outcome) {
            (Action::Send { .. }, Outcome::Fail(_)) => None,
            (Action::Send { key, value, .. }, _) => Some((index, *key, Message::Value(*value))),
            _ => None,
        }
    });
    let (send, key, message) = choose(sends.collect(), index)?;
    let operation = &mut history.operations[send];
    operation.outcome = Outcome::Fail(OperationError { code: 11, text: String::new() });
    if let Action::Send { offset, .. } = &mut operation.action {
        *offset = None;
    }
    let returned = poll_responses(history).any(|(_, other_key, response)| {
        other_key == key && response.iter().any(|(_, polled)| *polled == message)
    });
    Some(if returned { vec!["G1a"] } else { Vec::new() })
}

/// Returns the index, key and offset of each committed offset that an assign listed.
fn listed_offsets(history: &History) -> Vec<(usize, KeyId, Offset)> {
    let assigns = history.operations.iter().enumerate().filter_map(|(index, operation)| {
        match &operation.action {
            Action::Assign { committed, .. } => Some((index, committed)),
            _ => None,
        }
    });
    assigns
        .flat_map(|(assign, committed)| {
            committed.iter().map(move |(key, offset)| (assign, *key, *offset))
        })
        .collect()
}

fn replace_listed_offset(history: &mut History, assign: usize, key: KeyId, offset: Option<Offset>) {
    if let Action::Assign { committed, .. } = &mut history.operations[assign].action {
        committed.retain(|(other_key, _)| *other_key != key);
        committed.extend(offset.map(|offset| (key, offset)));
    }
}

/// Returns whether a commit of this offset was requested before the assign completed.
fn was_commit_requested(history: &History, assign: usize, key: KeyId, offset: Offset) -> bool {
    let completed_ns = history.operations[assign].completed_ns;
    history.operations.iter().any(|operation| match &operation.action {
        Action::Commit { offsets } => {
            operation.invoked_ns <= completed_ns && offsets.contains(&(key, offset))
        }
        _ => false,
    })
}

/// Returns the highest offset that was committed or listed for the key before an assign, by
/// operations that match `filter`.
fn highest_commit_before(
    history: &History,
    assign: usize,
    key: KeyId,
    filter: impl Fn(&Operation) -> bool,
) -> Option<Offset> {
    let invoked_ns = history.operations[assign].invoked_ns;
    let before = history.operations.iter().filter(|operation| operation.completed_ns <= invoked_ns);
    let reported = before.filter(|operation| is_ok(operation) && filter(operation));
    let offsets = reported.flat_map(|operation| match &operation.action {
        Action::Commit { offsets } => &offsets[..],
        Action::Assign { committed, .. } => committed,
        _ => &[],
    });
    offsets.filter(|(other_key, _)| *other_key == key).map(|(_, offset)| *offset).max()
}

fn lower_committed_offset(
    history: &mut History,
    index: Index,
    delta: Option<Offset>,
) -> Option<ExpectedAnomalies> {
    let (assign, key, offset) = choose(listed_offsets(history), index)?;
    let lowered = delta.map(|delta| offset - delta);
    replace_listed_offset(history, assign, key, lowered);
    let process = history.operations[assign].process;
    let reported =
        highest_commit_before(history, assign, key, |operation| operation.process == process);
    let at_end = highest_commit_before(history, assign, key, |operation| {
        matches!(operation.action, Action::Commit { .. })
    });
    let mut expected = Vec::new();
    if lowered
        .is_some_and(|lowered_offset| !was_commit_requested(history, assign, key, lowered_offset))
    {
        expected.push("phantom-commit");
    }
    if lowered < reported {
        expected.push("nonmonotonic-commit");
    }
    // The last operation is the final assign.
    if assign == history.operations.len() - 1 && lowered < at_end {
        expected.push("lost-commit");
    }
    Some(expected)
}

fn raise_committed_offset(
    history: &mut History,
    index: Index,
    delta: Offset,
) -> Option<ExpectedAnomalies> {
    let (assign, key, offset) = choose(listed_offsets(history), index)?;
    let raised = offset + delta;
    replace_listed_offset(history, assign, key, Some(raised));
    let mut expected = Vec::new();
    if !was_commit_requested(history, assign, key, raised) {
        expected.push("phantom-commit");
    }
    // A client that has seen this offset must not see a lower one later.
    let reported = &history.operations[assign];
    let regresses = history.operations[assign + 1..].iter().any(|operation| {
        let Action::Assign { keys, committed, from_beginning: false, .. } = &operation.action
        else {
            return false;
        };
        let response =
            committed.iter().find(|(other_key, _)| *other_key == key).map(|(_, offset)| *offset);
        is_ok(operation)
            && operation.process == reported.process
            && keys.contains(&key)
            && response < Some(raised)
    });
    if regresses {
        expected.push("nonmonotonic-commit");
    }
    Some(expected)
}

fn rewind_poll(history: &mut History, index: Index) -> Option<ExpectedAnomalies> {
    let (poll, key) = choose_response(history, index, 1)?;
    let first = response_mut(history, poll, key)[0].0;
    let before = poll_responses(history)
        .filter(|(_, other_key, _)| *other_key == key)
        .flat_map(|(_, _, response)| response);
    let before = before
        .filter(|(offset, _)| *offset < first)
        .cloned()
        .max_by_key(|(other_offset, _)| *other_offset)?;
    response_mut(history, poll, key).insert(0, before);
    let Action::Poll { from, .. } = &history.operations[poll].action else { return None };
    let requested = from.iter().find(|(other_key, _)| *other_key == key).unwrap().1;
    // If there is an offset gap, the position may already be below the first message.
    (requested == first).then(|| vec!["nonmonotonic-poll"])
}

fn withhold_from_group(history: &mut History, index: Index) -> Option<ExpectedAnomalies> {
    let assigned = |key: KeyId| {
        history.operations.iter().any(|operation| match &operation.action {
            Action::Assign { keys, .. } => {
                is_ok(operation) && operation.group == Some(GROUP) && keys.contains(&key)
            }
            _ => false,
        })
    };
    let group_sends = acknowledged_sends(history).into_iter().filter(|(_, key, ..)| assigned(*key));
    let (_, key, value, _) = choose(group_sends.collect(), index)?;
    remove_from_polls(history, key, value, true);
    Some(vec!["unprocessed"])
}
