//! Formats keys, messages and operations for anomaly descriptions.

use crate::history::{Action, History, KeyId, Offset, OperationError, Outcome};

use super::log::MessageContent;

/// Formats references to the keys and operations of a history.
#[derive(Clone, Copy)]
pub(super) struct HistoryLabels<'h>(pub(super) &'h History);

impl HistoryLabels<'_> {
    /// Formats a key: `key "7"`.
    pub(super) fn format_key(self, key: KeyId) -> String {
        format!("key {:?}", self.0.keys[key as usize])
    }

    /// Formats an operation's process and node: `process 12 on n0`.
    pub(super) fn format_process(self, index: usize) -> String {
        let operation = &self.0.operations[index];
        format!("process {} on n{}", operation.process, operation.node)
    }

    /// Formats an operation: `op 310, process 12 on n0`.
    pub(super) fn format_operation(self, index: usize) -> String {
        format!("op {index}, {}", self.format_process(index))
    }

    /// Formats how a message was observed: `acknowledged (…)` or `returned by a poll (…)`.
    pub(super) fn format_observation(self, index: usize) -> String {
        let source = match self.0.operations[index].action {
            Action::Send { .. } => "acknowledged",
            _ => "returned by a poll",
        };
        format!("{source} ({})", self.format_operation(index))
    }
}

/// Formats a message: `message 42`.
pub(super) fn format_message(content: MessageContent<'_>) -> String {
    const MAX_CHARS: usize = 100;
    match content {
        MessageContent::Value(value) => format!("message {value}"),
        MessageContent::Foreign(text) if text.chars().nth(MAX_CHARS).is_some() => {
            format!("message {}…", text.chars().take(MAX_CHARS).collect::<String>())
        }
        MessageContent::Foreign(text) => format!("message {text}"),
    }
}

/// Formats a committed offset: `offset 17` or `none`.
pub(super) fn format_committed_offset(offset: Option<Offset>) -> String {
    offset.map_or_else(|| "none".to_owned(), |offset| format!("offset {offset}"))
}

/// Formats an outcome: `ok` or `error 11: temporarily unavailable`.
pub(super) fn format_outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Ok => "ok".to_owned(),
        Outcome::Fail(OperationError { code, text })
        | Outcome::Info(OperationError { code, text }) => {
            format!("error {code}: {text}")
        }
    }
}
