//! One-line descriptions of operations.

use super::formatting::truncate;
use crate::history::share::{Delivery, ShareAction};
use crate::history::{Action, AdminRequest, History, KeyId, Message, Offset, Operation, Outcome};

/// Maximum number of keys listed, and of offset ranges listed per key.
const MAX_LISTED: usize = 6;

/// Maximum length of a node's error text, in characters.
const MAX_ERROR_CHARS: usize = 120;

/// Maximum length of a message that no client sent, in characters.
const MAX_FOREIGN_CHARS: usize = 40;

/// Maximum length of a key's name, in characters.
const MAX_KEY_CHARS: usize = 32;

/// Formats the request: `send 41 to key 3`. If it includes the key `focus`, other keys are omitted.
pub(super) fn format_request(
    history: &History,
    operation: &Operation,
    focus: Option<KeyId>,
) -> String {
    match &operation.action {
        Action::Send { key, value, .. } => format!("send {value} to {}", format_key(history, *key)),
        Action::Poll { from, .. } => format!("poll {}", format_offsets(history, from, focus)),
        Action::Commit { offsets } => {
            format!("commit {}", format_offsets(history, offsets, focus))
        }
        Action::Assign { keys, from_beginning, .. } => {
            let keys: Vec<String> = keys.iter().map(|key| format_key(history, *key)).collect();
            let suffix = if *from_beginning { " from the beginning" } else { "" };
            format!("assign {}{suffix}", join_truncated(&keys, ", "))
        }
        Action::ListEndOffsets { keys, .. } => {
            let keys: Vec<String> = keys.iter().map(|key| format_key(history, *key)).collect();
            format!("list end offsets of {}", join_truncated(&keys, ", "))
        }
        Action::Delete { keys } => {
            let keys: Vec<String> = keys.iter().map(|key| format_key(history, *key)).collect();
            format!("delete {}", join_truncated(&keys, ", "))
        }
        Action::EndTransaction { commits: true } => "commit the transaction".to_owned(),
        Action::EndTransaction { commits: false } => "abort the transaction".to_owned(),
        Action::Admin { topic, request } => match request {
            AdminRequest::CreateTopic { partitions } => {
                format!("CreateTopics {topic}, partitions: {partitions}")
            }
            AdminRequest::CreatePartitions { count } => {
                format!("CreatePartitions {topic}, total: {count}")
            }
            AdminRequest::SetConfig { name, value } => {
                format!("IncrementalAlterConfigs {topic}, {name}={value}")
            }
            AdminRequest::DeleteTopic => format!("DeleteTopics {topic}"),
            AdminRequest::Metadata { .. } => format!("Metadata {topic}"),
            AdminRequest::DescribeConfigs { .. } => format!("DescribeConfigs {topic}"),
        },
        Action::ZombieCommit { transactional: true, .. } => {
            "TxnOffsetCommit as a replaced member".to_owned()
        }
        Action::ZombieCommit { transactional: false, .. } => {
            "OffsetCommit as a replaced member".to_owned()
        }
        Action::Share(ShareAction::Acquire(_)) => "ShareFetch".to_owned(),
        Action::Share(ShareAction::Acknowledge { key, offsets }) => {
            let offsets: Vec<_> =
                offsets.iter().map(|(offset, kind)| format!("{kind:?}@{offset}")).collect();
            format!("{} for {}", join_truncated(&offsets, " "), format_key(history, *key))
        }
        Action::Share(ShareAction::Backoff { key, .. }) => {
            format!("set a retry backoff for {}", format_key(history, *key))
        }
        Action::Share(ShareAction::Lag(_)) => "DescribeShareGroupOffsets".to_owned(),
        Action::Share(ShareAction::DeadLetters(_)) => "Fetch of dead letters".to_owned(),
        Action::Crash => "crash the client".to_owned(),
    }
}

/// Formats the response: `at offset 12`. If it includes the key `focus`, other keys are omitted.
pub(super) fn format_response(
    history: &History,
    operation: &Operation,
    focus: Option<KeyId>,
) -> String {
    match &operation.outcome {
        Outcome::Ok => format_ok_response(history, operation, focus),
        Outcome::Fail(error) | Outcome::Info(error) => {
            format!("error {}: {}", error.code, truncate(&error.text, MAX_ERROR_CHARS))
        }
    }
}

fn format_ok_response(history: &History, operation: &Operation, focus: Option<KeyId>) -> String {
    match &operation.action {
        Action::Send { offset: Some(offset), .. } => format!("at offset {offset}"),
        Action::Admin { request: AdminRequest::Metadata { partitions }, .. } => {
            format!("partitions: {partitions}")
        }
        Action::Admin { request: AdminRequest::DescribeConfigs { configs }, .. } => {
            format!("{configs:?}")
        }
        Action::Send { .. }
        | Action::Admin { .. }
        | Action::ZombieCommit { .. }
        | Action::Share(ShareAction::Acknowledge { .. } | ShareAction::Backoff { .. })
        | Action::Commit { .. }
        | Action::Delete { .. }
        | Action::EndTransaction { .. } => "ok".to_owned(),
        Action::Poll { messages, .. } => format_polled_messages(history, messages, focus),
        Action::Assign { committed, positions, .. } => {
            let committed = format_offsets(history, committed, focus);
            format!(
                "committed {committed}; resumes at {}",
                format_offsets(history, positions, focus)
            )
        }
        Action::ListEndOffsets { ends, .. } => format_offsets(history, ends, focus),
        Action::Share(ShareAction::Acquire(records) | ShareAction::DeadLetters(records)) => {
            format_deliveries(history, records, focus)
        }
        Action::Share(ShareAction::Lag(lags)) => {
            format!("lag {}", format_offsets(history, lags, focus))
        }
        Action::Crash => String::new(),
    }
}

/// Formats ranges of offsets with their delivery counts: `t/0: 4–6 (count 1), 9 (count 2)`.
fn format_deliveries(history: &History, deliveries: &[Delivery], focus: Option<KeyId>) -> String {
    let format_range = |range: &[Delivery]| match range {
        [] => String::new(),
        [only] => format!("{} (count {})", only.offset, only.count),
        [first, .., last] => format!("{}–{} (count {})", first.offset, last.offset, first.count),
    };
    let is_adjacent = |a: &Delivery, b: &Delivery| {
        a.count == b.count && a.offset.checked_add(1) == Some(b.offset)
    };
    let logs = deliveries.chunk_by(|a, b| a.key == b.key);
    let logs: Vec<String> = logs
        .filter(|log| focus.is_none_or(|focus| log[0].key == focus))
        .map(|log| {
            let ranges: Vec<String> = log.chunk_by(is_adjacent).map(format_range).collect();
            format!("{}: {}", format_key(history, log[0].key), join_truncated(&ranges, ", "))
        })
        .collect();
    if logs.is_empty() { "nothing".to_owned() } else { join_truncated(&logs, "; ") }
}

type MessagesByKey = [(KeyId, Vec<(Offset, Message)>)];

pub(super) fn format_polled_messages(
    history: &History,
    messages: &MessagesByKey,
    focus: Option<KeyId>,
) -> String {
    let selected = messages.iter().filter(|(key, _)| focus.is_none_or(|focus| *key == focus));
    let keys: Vec<String> = selected
        .map(|(key, polled)| {
            let ranges: Vec<String> = polled
                .chunk_by(|(previous, _), (next, _)| previous.checked_add(1) == Some(*next))
                .map(format_message_range)
                .collect();
            format!("{}: {}", format_key(history, *key), join_truncated(&ranges, " | "))
        })
        .collect();
    if keys.is_empty() { "nothing".to_owned() } else { join_truncated(&keys, "; ") }
}

/// Formats the first and last message of a run of consecutive offsets, so that gaps and reordering
/// stand out.
fn format_message_range(messages: &[(Offset, Message)]) -> String {
    match messages {
        [] => String::new(),
        [only] => format_message(only),
        [first, last] => format!("{} {}", format_message(first), format_message(last)),
        [first, .., last] => format!("{} … {}", format_message(first), format_message(last)),
    }
}

fn format_message((offset, message): &(Offset, Message)) -> String {
    match message {
        Message::Value(value) => format!("{value}@{offset}"),
        Message::Foreign(json) => format!("{}@{offset}", truncate(json, MAX_FOREIGN_CHARS)),
    }
}

pub(super) fn format_offsets(
    history: &History,
    offsets: &[(KeyId, Offset)],
    focus: Option<KeyId>,
) -> String {
    let only = focus.filter(|focus_key| offsets.iter().any(|(key, _)| key == focus_key));
    let selected = offsets.iter().filter(|(key, _)| only.is_none_or(|only| *key == only));
    let texts: Vec<String> =
        selected.map(|(key, offset)| format!("{}@{offset}", format_key(history, *key))).collect();
    let others = offsets.len() - texts.len();
    match (texts.is_empty(), others) {
        (true, _) => "nothing".to_owned(),
        (false, 0) => join_truncated(&texts, ", "),
        (false, others) => format!("{} (and {others} more keys)", join_truncated(&texts, ", ")),
    }
}

/// Formats a key: `key 3` for a Maelstrom log, `topic/partition` for a broker's.
pub(super) fn format_key(history: &History, key: KeyId) -> String {
    let name = history.keys.get(key as usize).map_or("?", String::as_str);
    let short = truncate(name, MAX_KEY_CHARS);
    if name.contains('/') { short } else { format!("key {short}") }
}

fn join_truncated(texts: &[String], separator: &str) -> String {
    let shown = texts[..texts.len().min(MAX_LISTED)].join(separator);
    match texts.len().saturating_sub(MAX_LISTED) {
        0 => shown,
        more => format!("{shown}{separator}… {more} more"),
    }
}

/// Returns `ok`, `fail` or `info`.
pub(super) fn outcome_name(operation: &Operation) -> &'static str {
    match operation.outcome {
        Outcome::Ok => "ok",
        Outcome::Fail(_) => "fail",
        Outcome::Info(_) => "info",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_in_long_poll_is_visible() {
        let history = History { keys: vec!["a".to_owned()], ..History::default() };
        let polled = (0..40).chain(41..99).map(|offset| (offset, Message::Value(7))).collect();
        let text = format_polled_messages(&history, &[(0, polled)], None);
        assert_eq!(text, "key a: 7@0 … 7@39 | 7@41 … 7@98");
    }
}
