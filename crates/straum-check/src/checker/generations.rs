//! Checks consumer group generations: `double-assignment`, `stale-generation-commit`,
//! `zombie-commit`.

use std::collections::{HashMap, HashSet};

use super::findings::AnomalyCollector;
use super::kinds::AnomalyKind;
use super::labels::HistoryLabels;
use crate::history::{Action, History, KeyId, Operation, Outcome};

/// Compares each member's commits with the assignments that followed its own. Generation numbers
/// alone are not enough, because they restart when a broker loses a group's state.
pub(super) fn check<'h>(history: &'h History, findings: &mut AnomalyCollector<'h>) {
    check_zombie_commits(history, findings);
    let operations = &history.operations;
    let assigns = assigns_by_group(history);
    let mut reported = HashSet::new();
    for MemberOperation { index, group, generation, operation: commit } in
        member_operations(history)
    {
        let Action::Commit { offsets } = &commit.action else { continue };
        let Some(assigns) = assigns.get(&group) else { continue };
        let prior_count =
            assigns.partition_point(|&assign| operations[assign].completed_ns < commit.invoked_ns);
        let prior_assigns = &assigns[..prior_count];
        let own_index =
            prior_assigns.iter().rposition(|&assign| operations[assign].process == commit.process);
        let Some(own_index) = own_index else { continue };
        let own_assign = prior_assigns[own_index];
        let later_assigns = &prior_assigns[own_index + 1..];
        if commit.uses_member_epoch {
            check_commit_after_reassignment(
                history,
                index,
                generation,
                own_assign,
                later_assigns,
                findings,
            );
            continue;
        }

        let newer =
            later_assigns.iter().find(|&&assign| operations[assign].generation > Some(generation));
        if let Some(&newer) = newer {
            let key = offsets.first().map(|(key, _)| *key);
            findings.add(AnomalyKind::StaleGenerationCommit, key, &[newer, index], || {
                let labels = HistoryLabels(history);
                format!(
                    "a commit from generation {generation} of group {group} was acknowledged \
                     ({}), but generation {} had started before the commit was sent ({})",
                    labels.format_operation(index),
                    operations[newer].generation.unwrap_or_default(),
                    labels.format_operation(newer)
                )
            });
        }

        for &(key, _) in offsets {
            let other_assign = later_assigns.iter().find(|&&assign| {
                operations[assign].generation == Some(generation)
                    && assigns_key(&operations[assign], key)
            });
            let Some(&other_assign) = other_assign else { continue };
            if reported.insert((own_assign, key)) {
                let evidence = [own_assign, other_assign, index];
                findings.add(AnomalyKind::DoubleAssignment, Some(key), &evidence, || {
                    let labels = HistoryLabels(history);
                    format!(
                        "{}: assigned to two members of group {group} in generation {generation} \
                         ({}, and {}), and the first member can still commit (op {index})",
                        labels.format_key(key),
                        labels.format_operation(own_assign),
                        labels.format_operation(other_assign)
                    )
                });
            }
        }
    }
}

fn check_zombie_commits<'h>(history: &'h History, findings: &mut AnomalyCollector<'h>) {
    for (index, operation) in history.operations.iter().enumerate() {
        let Action::ZombieCommit { transactional, took_effect } = operation.action else {
            continue;
        };
        let result = match (operation.outcome == Outcome::Ok, took_effect) {
            (false, false) => continue,
            (true, false) => "was accepted",
            (true, true) => "was accepted and took effect",
            (false, true) => "was not acknowledged, but took effect",
        };
        findings.add(AnomalyKind::ZombieCommit, None, &[index], || {
            let request = if transactional { "TxnOffsetCommit" } else { "OffsetCommit" };
            let op_label = HistoryLabels(history).format_operation(index);
            format!("{request} from a replaced member {result} ({op_label})")
        });
    }
}

/// Reports partitions that a member still commits after they were reassigned (KIP-848). Each member
/// has its own epoch, so a higher epoch alone proves nothing. An assignment from an earlier epoch
/// is ignored, because it is just a delayed response.
fn check_commit_after_reassignment<'h>(
    history: &'h History,
    commit: usize,
    epoch: i32,
    own_assign: usize,
    later_assigns: &[usize],
    findings: &mut AnomalyCollector<'h>,
) {
    let operations = &history.operations;
    let Action::Commit { offsets } = &operations[commit].action else { return };
    for &(key, _) in offsets {
        let other_assign = later_assigns.iter().find(|&&assign| {
            let assign = &operations[assign];
            assign.generation >= operations[own_assign].generation && assigns_key(assign, key)
        });
        let Some(&other_assign) = other_assign else { continue };
        let is_stale = operations[other_assign].generation > Some(epoch);
        let kind = if is_stale {
            AnomalyKind::StaleGenerationCommit
        } else {
            AnomalyKind::DoubleAssignment
        };
        findings.add(kind, Some(key), &[own_assign, other_assign, commit], || {
            let labels = HistoryLabels(history);
            format!(
                "{}: reassigned in epoch {} ({}), but a later commit from the previous owner in \
                 epoch {epoch} was acknowledged ({})",
                labels.format_key(key),
                operations[other_assign].generation.unwrap_or_default(),
                labels.format_operation(other_assign),
                labels.format_operation(commit)
            )
        });
    }
}

/// A successful operation of a group member.
struct MemberOperation<'h> {
    index: usize,
    group: u32,
    generation: i32,
    operation: &'h Operation,
}

fn member_operations(history: &History) -> impl Iterator<Item = MemberOperation<'_>> {
    let successful = history.operations.iter().enumerate();
    let successful = successful.filter(|(_, operation)| operation.outcome == Outcome::Ok);
    successful.filter_map(|(index, operation)| {
        Some(MemberOperation {
            index,
            group: operation.group?,
            generation: operation.generation?,
            operation,
        })
    })
}

/// Returns each group's assign operations, in completion order.
fn assigns_by_group(history: &History) -> HashMap<u32, Vec<usize>> {
    let mut assigns: HashMap<u32, Vec<usize>> = HashMap::new();
    for MemberOperation { index, group, operation, .. } in member_operations(history) {
        if let Action::Assign { .. } = operation.action {
            assigns.entry(group).or_default().push(index);
        }
    }
    for assigns in assigns.values_mut() {
        assigns.sort_by_key(|&assign| history.operations[assign].completed_ns);
    }
    assigns
}

fn assigns_key(assign: &Operation, key: KeyId) -> bool {
    matches!(&assign.action, Action::Assign { keys, .. } if keys.contains(&key))
}
