//! Checks committed offsets: `lost-commit`, `nonmonotonic-commit`, `phantom-commit`.

use std::collections::{BTreeMap, HashMap};

use super::findings::AnomalyCollector;
use super::kinds::AnomalyKind;
use super::labels::{HistoryLabels, format_committed_offset};
use crate::history::{Action, History, KeyId, Offset, Operation, Outcome};
use crate::time::Nanos;

pub(super) fn check<'h>(history: &'h History, findings: &mut AnomalyCollector<'h>) {
    check_phantom_commits(history, findings);
    check_monotonic_per_client(history, findings);
    check_monotonic_per_group(history, findings);
    check_lost_commits(history, findings);
}

/// A committed offset and the operation that observed it.
#[derive(Clone, Copy)]
struct CommittedOffset {
    offset: Offset,
    operation: usize,
}

/// A successful fetch of committed offsets (`list_committed_offsets` or `OffsetFetch`).
struct OffsetFetch<'h> {
    index: usize,
    operation: &'h Operation,
    keys: &'h [KeyId],
    committed: &'h [(KeyId, Offset)],
}

impl OffsetFetch<'_> {
    /// Returns each requested key with its committed offset, if any.
    fn keys_with_offsets(&self) -> impl Iterator<Item = (KeyId, Option<Offset>)> {
        let committed: HashMap<_, _> = self.committed.iter().copied().collect();
        self.keys.iter().map(move |key| (*key, committed.get(key).copied()))
    }
}

fn as_offset_fetch(index: usize, operation: &Operation) -> Option<OffsetFetch<'_>> {
    match &operation.action {
        Action::Assign { keys, from_beginning: false, committed, .. }
            if operation.outcome == Outcome::Ok =>
        {
            Some(OffsetFetch { index, operation, keys, committed })
        }
        _ => None,
    }
}

fn offset_fetches(history: &History) -> impl DoubleEndedIterator<Item = OffsetFetch<'_>> {
    history
        .operations
        .iter()
        .enumerate()
        .filter_map(|(index, operation)| as_offset_fetch(index, operation))
}

fn check_phantom_commits<'h>(history: &'h History, findings: &mut AnomalyCollector<'h>) {
    let labels = HistoryLabels(history);
    let commit_times = first_commit_times(history);
    for OffsetFetch { index, operation, committed, .. } in offset_fetches(history) {
        for &(key, offset) in committed {
            let first = commit_times[key as usize].get(&offset);
            if first.is_none_or(|&invoked_ns| invoked_ns > operation.completed_ns) {
                findings.add(AnomalyKind::PhantomCommit, Some(key), &[index], || {
                    let key = labels.format_key(key);
                    let op_label = labels.format_operation(index);
                    format!(
                        "{key}: offset {offset} was returned as committed ({op_label}) before any \
                         client tried to commit it"
                    )
                });
            }
        }
    }
}

/// Returns, per key, the time at which a commit of each offset was first invoked.
fn first_commit_times(history: &History) -> Vec<HashMap<Offset, Nanos>> {
    let mut commit_times = vec![HashMap::new(); history.keys.len()];
    for operation in &history.operations {
        if let Action::Commit { offsets } = &operation.action {
            for &(key, offset) in offsets {
                commit_times[key as usize].entry(offset).or_insert(operation.invoked_ns);
            }
        }
    }
    commit_times
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ClientId {
    process: u32,
    node: u32,
}

fn check_monotonic_per_client<'h>(history: &'h History, findings: &mut AnomalyCollector<'h>) {
    let mut clients: HashMap<ClientId, HighestCommits> = HashMap::new();
    for (index, operation) in history.operations.iter().enumerate() {
        if operation.generation.is_some() {
            continue;
        }
        let client = ClientId { process: operation.process, node: operation.node };
        if let Some(fetch) = as_offset_fetch(index, operation) {
            let highest = clients.entry(client).or_default();
            for (key, returned) in fetch.keys_with_offsets() {
                highest.check_not_below(history, index, key, returned, findings);
                if let Some(offset) = returned {
                    highest.observe(index, key, offset);
                }
            }
        } else if let Some(offsets) = acknowledged_offsets(operation) {
            let highest = clients.entry(client).or_default();
            for &(key, offset) in offsets {
                highest.observe(index, key, offset);
            }
        } else if operation.action == Action::Crash {
            clients.remove(&client);
        }
    }
}

/// Checks each member against all commits of its group, because members resume from the group's
/// offsets.
fn check_monotonic_per_group<'h>(history: &'h History, findings: &mut AnomalyCollector<'h>) {
    let members = history.operations.iter().enumerate();
    let mut members: Vec<_> =
        members.filter(|(_, operation)| operation.generation.is_some()).collect();
    members.sort_by_key(|(_, operation)| operation.completed_ns);
    let mut completed = members.into_iter().peekable();

    let mut groups: HashMap<Option<u32>, HighestCommits> = HashMap::new();
    for fetch in offset_fetches(history).filter(|fetch| fetch.operation.generation.is_some()) {
        let invoked_ns = fetch.operation.invoked_ns;
        while let Some((index, operation)) =
            completed.next_if(|(_, operation)| operation.completed_ns < invoked_ns)
        {
            let highest = groups.entry(operation.group).or_default();
            for &(key, offset) in acknowledged_offsets(operation).unwrap_or_default() {
                highest.observe(index, key, offset);
            }
        }
        let highest = groups.entry(fetch.operation.group).or_default();
        for (key, returned) in fetch.keys_with_offsets() {
            highest.check_not_below(history, fetch.index, key, returned, findings);
        }
    }
}

/// Returns the offsets of an acknowledged commit.
fn acknowledged_offsets(operation: &Operation) -> Option<&[(KeyId, Offset)]> {
    match &operation.action {
        Action::Commit { offsets } if operation.outcome == Outcome::Ok => Some(offsets),
        _ => None,
    }
}

/// The highest committed offset observed so far for each key.
#[derive(Default)]
struct HighestCommits {
    by_key: HashMap<KeyId, CommittedOffset>,
}

impl HighestCommits {
    fn observe(&mut self, operation: usize, key: KeyId, offset: Offset) {
        let reported = CommittedOffset { offset, operation };
        let highest = self.by_key.entry(key).or_insert(reported);
        if offset > highest.offset {
            *highest = reported;
        }
    }

    fn check_not_below<'h>(
        &self,
        history: &'h History,
        fetch: usize,
        key: KeyId,
        returned: Option<Offset>,
        findings: &mut AnomalyCollector<'h>,
    ) {
        let before = self.by_key.get(&key).copied();
        if let Some(CommittedOffset { offset, operation }) =
            before.filter(|before| returned < Some(before.offset))
        {
            findings.add(AnomalyKind::NonmonotonicCommit, Some(key), &[operation, fetch], || {
                let [before, after] = [operation, fetch].map(|index| &history.operations[index]);
                let source = match before.action {
                    _ if before.process != after.process => "acknowledged to its group",
                    Action::Commit { .. } => "acknowledged to the same client",
                    _ => "fetched by the same client",
                };
                let labels = HistoryLabels(history);
                let returned = format_committed_offset(returned);
                let key = labels.format_key(key);
                let op_label = labels.format_operation(fetch);
                format!(
                    "{key}: offset {offset} was committed ({source}, op {operation}), but a later \
                     offset fetch returned {returned} ({op_label})"
                )
            });
        }
    }
}

fn check_lost_commits<'h>(history: &'h History, findings: &mut AnomalyCollector<'h>) {
    let labels = HistoryLabels(history);
    for fetch in final_offset_fetches(history).into_values() {
        let highest = highest_commits_before(history, &fetch);
        for (key, returned) in fetch.keys_with_offsets() {
            let commit = highest.by_key.get(&key);
            let Some(commit) = commit.filter(|commit| returned < Some(commit.offset)) else {
                continue;
            };
            findings.add(AnomalyKind::LostCommit, Some(key), &[commit.operation, fetch.index], || {
                let key = labels.format_key(key);
                let op_label = labels.format_operation(commit.operation);
                let offset = commit.offset;
                let returned = format_committed_offset(returned);
                format!(
                    "{key}: the commit of offset {offset} was acknowledged ({op_label}), but the \
                     final offset fetch returned {returned} ({})",
                    labels.format_operation(fetch.index)
                )
            });
        }
    }
}

/// Returns each node's last successful offset fetch after all faults were healed.
fn final_offset_fetches(history: &History) -> BTreeMap<u32, OffsetFetch<'_>> {
    let finals = offset_fetches(history)
        .filter(|fetch| fetch.operation.is_final && fetch.operation.group.is_none());
    finals.map(|fetch| (fetch.operation.node, fetch)).collect()
}

/// Returns the highest commit per key that was acknowledged before the offset fetch was invoked.
fn highest_commits_before(history: &History, fetch: &OffsetFetch<'_>) -> HighestCommits {
    let mut highest = HighestCommits::default();
    for (index, operation) in history.operations.iter().enumerate() {
        if operation.completed_ns >= fetch.operation.invoked_ns {
            continue;
        }
        for &(key, offset) in acknowledged_offsets(operation).unwrap_or_default() {
            highest.observe(index, key, offset);
        }
    }
    highest
}
