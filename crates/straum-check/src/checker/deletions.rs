//! Checks that a deleted topic stays deleted and that a recreated topic starts empty:
//! `resurrected-topic`. Old records that reappear are detected in `messages`.

use std::collections::HashMap;

use super::findings::AnomalyCollector;
use super::kinds::AnomalyKind;
use super::labels::HistoryLabels;
use super::log::{MessageContent, ObservedLog};
use crate::history::{Action, History, KeyId, Offset, Operation, Outcome};
use crate::time::Nanos;

/// An index of the deleted logs in a history.
pub(super) struct DeletedLogs {
    /// The delete operation of each log, regardless of its outcome.
    by_log: HashMap<KeyId, usize>,
    /// The previous incarnation of each recreated log.
    previous: HashMap<KeyId, KeyId>,
}

impl DeletedLogs {
    pub(super) fn new(history: &History) -> Self {
        let mut by_log = HashMap::new();
        for (index, operation) in history.operations.iter().enumerate() {
            if let Action::Delete { keys } = &operation.action {
                by_log.extend(keys.iter().map(|key| (*key, index)));
            }
        }

        let mut last_key_by_name = HashMap::new();
        let mut previous = HashMap::new();
        for (key, name) in (0..).zip(&history.keys) {
            if let Some(previous_key) = last_key_by_name.insert(name, key) {
                previous.insert(key, previous_key);
            }
        }
        Self { by_log, previous }
    }

    pub(super) fn contains(&self, key: KeyId) -> bool {
        self.by_log.contains_key(&key)
    }

    /// Returns the earlier incarnations of a log, most recent first.
    fn earlier_incarnations(&self, key: KeyId) -> impl Iterator<Item = KeyId> {
        std::iter::successors(self.previous.get(&key).copied(), |key| {
            self.previous.get(key).copied()
        })
    }

    /// Returns the operation that sent this message to an earlier incarnation of the log.
    pub(super) fn find_earlier_send(
        &self,
        logs: &[ObservedLog<'_>],
        key: KeyId,
        content: MessageContent<'_>,
    ) -> Option<usize> {
        self.earlier_incarnations(key).find_map(|earlier| logs[earlier as usize].find_send(content))
    }
}

pub(super) fn check<'h>(history: &'h History, findings: &mut AnomalyCollector<'h>) {
    let deletions = DeletedLogs::new(history);
    if deletions.by_log.is_empty() {
        return;
    }
    let sent = PossibleSends::new(history);
    for (index, operation) in history.operations.iter().enumerate() {
        match &operation.action {
            _ if operation.outcome != Outcome::Ok => {}
            Action::ListEndOffsets { ends, .. } => {
                check_deleted_not_served(history, &deletions, index, findings);
                for (key, end) in ends {
                    check_recreated_end_offset(
                        history, &deletions, &sent, index, *key, *end, findings,
                    );
                }
            }
            Action::Send { .. } | Action::Poll { .. } => {
                check_deleted_not_served(history, &deletions, index, findings);
            }
            // A group may fetch offsets for any topic, even one that never existed.
            _ => {}
        }
    }
}

/// Checks that a successful operation did not use a deleted log.
fn check_deleted_not_served<'h>(
    history: &'h History,
    deletions: &DeletedLogs,
    index: usize,
    findings: &mut AnomalyCollector<'h>,
) {
    let operation = &history.operations[index];
    let deleted = operation.action.keys().into_iter().find_map(|key| {
        let deletion = *deletions.by_log.get(&key)?;
        let Operation { outcome, completed_ns, .. } = &history.operations[deletion];
        let was_deleted = *outcome == Outcome::Ok && *completed_ns < operation.invoked_ns;
        was_deleted.then_some((key, deletion))
    });
    let Some((key, deletion)) = deleted else { return };
    findings.add(AnomalyKind::ResurrectedTopic, Some(key), &[deletion, index], || {
        let labels = HistoryLabels(history);
        format!(
            "{}: the topic was deleted ({}), but a later request for it succeeded ({})",
            labels.format_key(key),
            labels.format_operation(deletion),
            labels.format_operation(index)
        )
    });
}

/// Checks that a recreated log's end offset does not exceed the number of messages sent to it.
fn check_recreated_end_offset<'h>(
    history: &'h History,
    deletions: &DeletedLogs,
    sent: &PossibleSends,
    index: usize,
    key: KeyId,
    end: Offset,
    findings: &mut AnomalyCollector<'h>,
) {
    let previous_deletion = deletions
        .earlier_incarnations(key)
        .next()
        .and_then(|previous| deletions.by_log.get(&previous));
    let Some(&deletion) = previous_deletion else { return };
    // An indeterminate send from before the deletion may have been applied to the new log.
    let late_sends = deletions
        .earlier_incarnations(key)
        .map(|earlier| sent.indeterminate[earlier as usize])
        .sum::<usize>();
    let max_end = late_sends + sent.count_before(key, history.operations[index].completed_ns);
    let max_end = Offset::try_from(max_end).unwrap_or(Offset::MAX);
    if end <= max_end {
        return;
    }
    findings.add(AnomalyKind::ResurrectedTopic, Some(key), &[deletion, index], || {
        let labels = HistoryLabels(history);
        format!(
            "{}: the topic was deleted ({}), and the new log reports end offset {end} ({}), but \
             at most {max_end} messages were sent to it",
            labels.format_key(key),
            labels.format_operation(deletion),
            labels.format_operation(index)
        )
    });
}

/// The sends to each log that may have taken effect.
struct PossibleSends {
    /// Invocation times, in ascending order.
    times: Vec<Vec<Nanos>>,
    /// The number of sends with an indeterminate outcome.
    indeterminate: Vec<usize>,
}

impl PossibleSends {
    fn new(history: &History) -> Self {
        let count = history.keys.len();
        let mut sent = Self { times: vec![Vec::new(); count], indeterminate: vec![0; count] };
        for operation in &history.operations {
            let Action::Send { key, .. } = operation.action else { continue };
            if !matches!(operation.outcome, Outcome::Fail(_)) {
                sent.times[key as usize].push(operation.invoked_ns);
                sent.indeterminate[key as usize] += usize::from(operation.outcome != Outcome::Ok);
            }
        }
        sent
    }

    fn count_before(&self, key: KeyId, time: Nanos) -> usize {
        self.times[key as usize].partition_point(|sent| *sent < time)
    }
}
