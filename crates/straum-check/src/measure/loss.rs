//! Counts acknowledged messages that were lost.

use std::collections::HashSet;

use serde::Serialize;

use crate::history::{Action, History, KeyId, Message, Outcome};

/// Message loss in logs that were neither compacted nor deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct MessageLoss {
    /// The number of messages that were acknowledged.
    pub acknowledged: u64,
    /// The number of acknowledged messages that the final polls did not return.
    pub lost: u64,
}

/// Counts lost messages. Returns `None` if the run did not finish, or if it used transactions,
/// where aborted messages are expected to be missing.
pub(super) fn measure_loss(history: &History) -> Option<MessageLoss> {
    let mut acknowledged = Vec::new();
    let mut deleted = HashSet::<KeyId>::new();
    let mut remaining: HashSet<u64> = HashSet::new();
    for operation in history.operations.iter().filter(|operation| operation.outcome == Outcome::Ok)
    {
        match &operation.action {
            Action::Send { key, value, record: None, .. } => acknowledged.push((*key, *value)),
            Action::Delete { keys } => deleted.extend(keys),
            Action::EndTransaction { .. } => return None,
            Action::Poll { messages, .. } if operation.is_final => {
                let messages = messages.iter().flat_map(|(_, messages)| messages);
                remaining.extend(messages.filter_map(|(_, message)| match message {
                    Message::Value(value) => Some(*value),
                    Message::Foreign(_) => None,
                }));
            }
            _ => {}
        }
    }
    acknowledged.retain(|(key, _)| !deleted.contains(key));
    let lost = acknowledged.iter().filter(|(_, value)| !remaining.contains(value)).count() as u64;
    history.finished.then_some(MessageLoss { acknowledged: acknowledged.len() as u64, lost })
}
