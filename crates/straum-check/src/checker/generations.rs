//! Checks the generations of consumer groups: `owned-twice`, `commit-of-old-generation`, `zombie-commit`.

use std::collections::{HashMap, HashSet};

use super::findings::AnomalyCollector;
use super::labels::Labels;
use super::names::AnomalyName;
use crate::history::{Action, History, KeyId, Operation, Outcome};

/// Compares a member's commits with what happened after its own assign. Generation numbers alone prove nothing: a group
/// that was forgotten counts from the beginning again.
pub(super) fn check<'h>(history: &'h History, findings: &mut AnomalyCollector<'h>) {
    zombie_commits(history, findings);
    let operations = &history.operations;
    let assigns = assigns(history);
    let mut owned_twice = HashSet::new();
    for (index, group, generation, commit) in of_members(history) {
        let Action::Commit { offsets } = &commit.action else { continue };
        let Some(assigns) = assigns.get(&group) else { continue };
        let known =
            assigns.partition_point(|&assign| operations[assign].completed_ns < commit.invoked_ns);
        let known = &assigns[..known];
        let own = known.iter().rposition(|&assign| operations[assign].process == commit.process);
        let Some(own) = own else { continue };
        let (own, later) = (known[own], &known[own + 1..]);
        if commit.own_epoch {
            moved_on(history, (index, generation), (own, later), findings);
            continue;
        }

        let newer = later.iter().find(|&&assign| operations[assign].generation > Some(generation));
        if let Some(&newer) = newer {
            let key = offsets.first().map(|(key, _)| *key);
            findings.add(AnomalyName::CommitOfOldGeneration, key, &[newer, index], || {
                let labels = Labels(history);
                format!(
                    "a commit of generation {generation} of group {group} was acknowledged ({}), though \
                     generation {} had begun before it was asked ({})",
                    labels.operation(index),
                    operations[newer].generation.unwrap_or_default(),
                    labels.operation(newer)
                )
            });
        }

        for &(key, _) in offsets {
            let other = later.iter().find(|&&assign| {
                operations[assign].generation == Some(generation) && owns(&operations[assign], key)
            });
            let Some(&other) = other else { continue };
            if owned_twice.insert((own, key)) {
                findings.add(AnomalyName::OwnedTwice, Some(key), &[own, other, index], || {
                    let labels = Labels(history);
                    format!(
                        "{}: two members of group {group} own it in generation {generation} ({}, and {}), and \
                         the first one still commits (op {index})",
                        labels.key(key),
                        labels.operation(own),
                        labels.operation(other)
                    )
                });
            }
        }
    }
}

fn zombie_commits<'h>(history: &'h History, findings: &mut AnomalyCollector<'h>) {
    for (index, operation) in history.operations.iter().enumerate() {
        let Action::ZombieCommit { transactional, took_effect } = operation.action else {
            continue;
        };
        let what = match (operation.outcome == Outcome::Ok, took_effect) {
            (false, false) => continue,
            (true, false) => "was accepted",
            (true, true) => "was accepted and took effect",
            (false, true) => "was not acknowledged, but took effect",
        };
        findings.add(AnomalyName::ZombieCommit, None, &[index], || {
            let request = if transactional { "TxnOffsetCommit" } else { "OffsetCommit" };
            let by = Labels(history).operation(index);
            format!("{request} of a member that had been replaced {what} ({by})")
        });
    }
}

/// Finds partitions that another member got after this one, which still commits. Members have epochs of their own, so a later one
/// alone proves nothing. Nor does an assign of an earlier epoch: its response came late.
fn moved_on<'h>(
    history: &'h History,
    (commit, epoch): (usize, i32),
    (own, later): (usize, &[usize]),
    findings: &mut AnomalyCollector<'h>,
) {
    let operations = &history.operations;
    let Action::Commit { offsets } = &operations[commit].action else { return };
    for &(key, _) in offsets {
        let other = later.iter().find(|&&assign| {
            let assign = &operations[assign];
            assign.generation >= operations[own].generation && owns(assign, key)
        });
        let Some(&other) = other else { continue };
        let is_old = operations[other].generation > Some(epoch);
        let name =
            if is_old { AnomalyName::CommitOfOldGeneration } else { AnomalyName::OwnedTwice };
        findings.add(name, Some(key), &[own, other, commit], || {
            let labels = Labels(history);
            format!(
                "{}: a member got it in epoch {} ({}), and after that a commit of epoch {epoch} by the one \
                 that had it before was acknowledged ({})",
                labels.key(key),
                operations[other].generation.unwrap_or_default(),
                labels.operation(other),
                labels.operation(commit)
            )
        });
    }
}

/// The successful operations of group members, each with its group and generation.
fn of_members(history: &History) -> impl Iterator<Item = (usize, u32, i32, &Operation)> {
    let good = history.operations.iter().enumerate();
    let good = good.filter(|(_, operation)| operation.outcome == Outcome::Ok);
    good.filter_map(|(index, operation)| {
        Some((index, operation.group?, operation.generation?, operation))
    })
}

/// The assigns of each group, in the order in which they ended.
fn assigns(history: &History) -> HashMap<u32, Vec<usize>> {
    let mut assigns: HashMap<u32, Vec<usize>> = HashMap::new();
    for (index, group, _, operation) in of_members(history) {
        if let Action::Assign { .. } = operation.action {
            assigns.entry(group).or_default().push(index);
        }
    }
    for assigns in assigns.values_mut() {
        assigns.sort_by_key(|&assign| history.operations[assign].completed_ns);
    }
    assigns
}

fn owns(assign: &Operation, key: KeyId) -> bool {
    matches!(&assign.action, Action::Assign { keys, .. } if keys.contains(&key))
}
