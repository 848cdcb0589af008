//! Operations of the history as text, each on one line.

use super::figures::shorten;
use crate::history::{Action, AdminRequest, History, KeyId, Message, Offset, Operation, Outcome};

/// The largest number of keys, and of stretches of a key's messages.
const SHOWN: usize = 6;

/// The largest length of a text from a node, in characters.
const TEXT_CHARS: usize = 120;

/// The request: `send 41 to k3`. Of several keys, only `about` if it is among them.
pub(super) fn request(history: &History, operation: &Operation, about: Option<KeyId>) -> String {
    match &operation.action {
        Action::Send { key, value, .. } => format!("send {value} to {}", name(history, *key)),
        Action::Poll { from, .. } => format!("poll {}", offsets(history, from, about)),
        Action::Commit { offsets: wanted } => format!("commit {}", offsets(history, wanted, about)),
        Action::Assign { keys, from_beginning, .. } => {
            let keys: Vec<String> = keys.iter().map(|key| name(history, *key)).collect();
            let how = if *from_beginning { " from the beginning" } else { "" };
            format!("assign {}{how}", some_of(&keys, ", "))
        }
        Action::Latest { keys, .. } => {
            let keys: Vec<String> = keys.iter().map(|key| name(history, *key)).collect();
            format!("latest offsets of {}", some_of(&keys, ", "))
        }
        Action::Delete { keys } => {
            let keys: Vec<String> = keys.iter().map(|key| name(history, *key)).collect();
            format!("delete {}", some_of(&keys, ", "))
        }
        Action::End { commits: true } => "commit the transaction".to_owned(),
        Action::End { commits: false } => "abort the transaction".to_owned(),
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
        Action::Crash => "the client is thrown away".to_owned(),
    }
}

/// The response: `offset 12`. Of several keys, only `about` if it is among them.
pub(super) fn response(history: &History, operation: &Operation, about: Option<KeyId>) -> String {
    match &operation.outcome {
        Outcome::Ok => success(history, operation, about),
        Outcome::Fail(error) | Outcome::Info(error) => {
            format!("error {}: {}", error.code, shorten(&error.text, TEXT_CHARS))
        }
    }
}

fn success(history: &History, operation: &Operation, about: Option<KeyId>) -> String {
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
        | Action::Commit { .. }
        | Action::Delete { .. }
        | Action::End { .. } => "done".to_owned(),
        Action::Poll { messages, .. } => polled(history, messages, about),
        Action::Assign { committed, positions, .. } => {
            let committed = offsets(history, committed, about);
            format!("committed {committed}; goes on at {}", offsets(history, positions, about))
        }
        Action::Latest { ends, .. } => offsets(history, ends, about),
        Action::Crash => String::new(),
    }
}

type Messages = [(KeyId, Vec<(Offset, Message)>)];

pub(super) fn polled(history: &History, messages: &Messages, about: Option<KeyId>) -> String {
    let wanted = messages.iter().filter(|(key, _)| about.is_none_or(|about| *key == about));
    let keys: Vec<String> = wanted
        .map(|(key, got)| {
            let stretches: Vec<String> =
                got.chunk_by(|a, b| a.0.checked_add(1) == Some(b.0)).map(stretch).collect();
            format!("{}: {}", name(history, *key), some_of(&stretches, " | "))
        })
        .collect();
    if keys.is_empty() { "nothing".to_owned() } else { some_of(&keys, "; ") }
}

/// The first and the last of some messages at consecutive offsets. So gaps and wrong order stand out.
fn stretch(messages: &[(Offset, Message)]) -> String {
    match messages {
        [] => String::new(),
        [only] => message(only),
        [first, last] => format!("{} {}", message(first), message(last)),
        [first, .., last] => format!("{} … {}", message(first), message(last)),
    }
}

fn message((offset, message): &(Offset, Message)) -> String {
    match message {
        Message::Value(value) => format!("{value}@{offset}"),
        Message::Foreign(json) => format!("{}@{offset}", shorten(json, 40)),
    }
}

pub(super) fn offsets(
    history: &History,
    offsets: &[(KeyId, Offset)],
    about: Option<KeyId>,
) -> String {
    let only = about.filter(|about| offsets.iter().any(|(key, _)| key == about));
    let wanted = offsets.iter().filter(|(key, _)| only.is_none_or(|only| *key == only));
    let texts: Vec<String> =
        wanted.map(|(key, offset)| format!("{}@{offset}", name(history, *key))).collect();
    let others = offsets.len() - texts.len();
    match (texts.is_empty(), others) {
        (true, _) => "nothing".to_owned(),
        (false, 0) => some_of(&texts, ", "),
        (false, others) => format!("{} (and {others} more keys)", some_of(&texts, ", ")),
    }
}

/// The name of a key. That of a node's log is a number, so it begins with `key`; that of a broker's is `topic/partition`.
pub(super) fn name(history: &History, key: KeyId) -> String {
    let name = history.keys.get(key as usize).map_or("?", String::as_str);
    let short = shorten(name, 32);
    if name.contains('/') { short } else { format!("key {short}") }
}

fn some_of(texts: &[String], separator: &str) -> String {
    let shown = texts[..texts.len().min(SHOWN)].join(separator);
    match texts.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown}{separator}… {more} more"),
    }
}

/// `ok`, `fail` or `info`.
pub(super) fn outcome(operation: &Operation) -> &'static str {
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
    fn a_skip_within_a_long_poll_stands_out() {
        let history = History { keys: vec!["a".to_owned()], ..History::default() };
        let got = (0..40).chain(41..99).map(|offset| (offset, Message::Value(7))).collect();
        let text = polled(&history, &[(0, got)], None);
        assert_eq!(text, "key a: 7@0 … 7@39 | 7@41 … 7@98");
    }
}
