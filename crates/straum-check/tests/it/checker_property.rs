//! Property tests of the checker. Random histories of a correct model must be valid. With one
//! injected fault, the checker must report the right anomalies, unless an independent oracle says
//! that the fault is unobservable.

mod faults;
mod model;

use proptest::prelude::*;
use straum_check::checker::{Validity, check};
use straum_check::history::{Action, History, Message, Offset, Outcome};
use straum_test_scale::{scaled, scaled_up};

use crate::simulation::finding_names;

use model::MessageLoss;

fn assert_anomalies(history: &History, expected: &[&str]) -> Result<(), TestCaseError> {
    let verdict = check(history, None);
    let names = finding_names(&verdict);
    if expected.is_empty() {
        prop_assert_eq!(&names, &[""; 0], "the fault is unobservable: {:#?}", verdict);
        prop_assert_eq!(verdict.validity, Validity::Valid);
    } else {
        let has_expected = expected.iter().all(|name| names.contains(name));
        prop_assert!(has_expected, "{:?} expected, {:#?}", expected, verdict);
        prop_assert_eq!(verdict.validity, Validity::Invalid);
    }
    for finding in verdict.findings {
        prop_assert!(finding.count >= finding.examples.len() as u64);
        prop_assert!(!finding.examples.is_empty());
    }
    Ok(())
}

/// Returns the anomalies that must be reported after a log lost a message.
fn expected_after_loss(history: &History, baseline: &History, key: u32) -> Vec<&'static str> {
    let Some((offset, message)) = lost_message(history, baseline, key) else { return Vec::new() };
    let polls = || {
        history.operations.iter().filter_map(|operation| match &operation.action {
            Action::Poll { from, messages } if operation.outcome == Outcome::Ok => {
                let from = from.iter().find(|(other_key, _)| *other_key == key);
                let response = messages.iter().find(|(other_key, _)| *other_key == key);
                from.zip(response).map(|((_, from), (_, response))| (*from, response))
            }
            _ => None,
        })
    };
    let returned = polls().any(|(_, response)| response.contains(&(offset, message.clone())));
    let acknowledged = history.operations.iter().any(|operation| match operation.action {
        Action::Send { key: other_key, offset: Some(acked_offset), .. } => {
            other_key == key && acked_offset == offset
        }
        _ => false,
    });
    let was_read_past = polls()
        .any(|(_, response)| response.iter().any(|(other_offset, _)| *other_offset > offset));
    let mut expected = Vec::new();
    if acknowledged && !returned {
        expected.push(if was_read_past { "lost-write" } else { "unseen" });
    }
    let found_empty = history.operations.iter().any(|operation| match &operation.action {
        Action::Poll { from, messages } => {
            operation.is_final
                && operation.outcome == Outcome::Ok
                && from.iter().any(|(other_key, from)| *other_key == key && *from <= offset)
                && messages.iter().all(|(_, response)| response.is_empty())
        }
        _ => false,
    });
    if returned && found_empty {
        expected.push("vanished");
    }
    for (from, response) in polls().filter(|_| returned || acknowledged) {
        let first = response[0].0;
        let missing = response.iter().all(|(other_offset, _)| *other_offset != offset);
        if from <= offset && offset < first {
            expected.push("poll-skip");
        } else if missing && first < offset && offset < response.last().unwrap().0 {
            expected.push("int-poll-skip");
        }
    }
    expected
}

/// Returns the lost message: the only one that the final polls read in `baseline` but not in
/// `history`.
fn lost_message(history: &History, baseline: &History, key: u32) -> Option<(Offset, Message)> {
    let final_reads = |history: &History| -> Vec<(Offset, Message)> {
        let polls = history.operations.iter().filter(|operation| operation.is_final);
        let polls = polls.filter(|operation| operation.group.is_none());
        let responses = polls.filter_map(|operation| match &operation.action {
            Action::Poll { messages, .. } => Some(messages.clone()),
            _ => None,
        });
        let responses = responses.flatten().filter(|(other_key, _)| *other_key == key);
        responses.flat_map(|(_, response)| response).collect()
    };
    let remaining = final_reads(history);
    final_reads(baseline).into_iter().find(|message| !remaining.contains(message))
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        cases: scaled(500),
        // `prop_assume!` rejects a portion of the cases, so its limit must grow with them.
        max_global_rejects: scaled_up(1_024),
        ..ProptestConfig::default()
    })]

    #[test]
    fn correct_history_is_valid(steps in model::steps_strategy()) {
        assert_anomalies(&model::generate_history(&steps, None), &[])?;
    }

    #[test]
    fn observable_fault_is_detected(
        steps in model::steps_strategy(),
        fault in faults::fault_strategy(),
    ) {
        let mut history = model::generate_history(&steps, None);
        let expected = faults::inject(&mut history, &fault);
        prop_assume!(expected.is_some());
        assert_anomalies(&history, &expected.unwrap())?;
    }

    #[test]
    fn observable_message_loss_is_detected(
        steps in model::steps_strategy(),
        at in any::<prop::sample::Index>(),
        key in 0..4_u32,
        message_index in 0..50_usize,
    ) {
        let step_index = at.index(steps.len() + 1);
        let history = model::generate_history(&steps, Some(MessageLoss { step_index, key, message_index }));
        // The group may have committed an offset that it could no longer read afterwards.
        let mut names = finding_names(&check(&history, None));
        names.retain(|name| *name != "unprocessed");
        let mut expected = expected_after_loss(&history, &model::generate_history(&steps, None), key);
        expected.sort_unstable();
        expected.dedup();
        names.sort_unstable();
        prop_assert_eq!(names, expected);
    }
}
