//! The checker must report each injected bug under the right anomaly name within a few simulated
//! seconds, and must accept the same node without the bug.

use straum_check::checker::Validity;
use straum_check::fault;
use straum_check::history::{Operation, Outcome};
use straum_check::run::Settings;
use straum_check::time::{MILLISECOND, SECOND};
use straum_test_scale::scaled;

use crate::faulty_node::bugs::Bug;
use crate::faulty_node::node::StorageMode;
use crate::simulation::{check_recording, default_settings, finding_names, set_latency, simulate};

/// Each bug and the anomalies that must be reported. The first is the bug itself, and the others
/// are its consequences.
const BUGS: &[(&str, &[&str])] = &[
    ("drop-send", &["lost-write"]),
    ("reuse-offset-keep-old", &["inconsistent-offsets"]),
    ("reuse-offset-keep-new", &["inconsistent-offsets"]),
    ("skip-in-poll=2", &["int-poll-skip"]),
    ("poll-from-beginning", &["nonmonotonic-poll"]),
    ("reorder-in-poll=2", &["int-nonmonotonic-poll"]),
    ("fail-stored-send", &["G1a"]),
    ("phantom-message", &["garbage-read"]),
    ("duplicate-message", &["duplicate"]),
    ("drop-commits", &["lost-commit"]),
    ("commit-backwards=2", &["nonmonotonic-commit"]),
    ("phantom-commit", &["phantom-commit"]),
    ("commit-ahead", &["phantom-commit", "unprocessed"]),
    ("delay-reply", &["late-reply"]),
    ("extra-field", &["malformed-reply"]),
    ("string-offset", &["malformed-reply"]),
    ("garbage-on-stdout", &["not-json"]),
    ("blank-line", &["not-json"]),
    ("wrong-destination", &["unknown-destination"]),
    ("drop-reply=send", &["never-succeeds"]),
    ("drop-reply=poll", &["never-succeeds"]),
    ("drop-reply=commit_offsets", &["never-succeeds"]),
    ("drop-reply=list_committed_offsets", &["never-succeeds"]),
];

/// The seeds up to this one are known to trigger every bug. A short run with another seed may not.
const MAX_BUG_SEEDS: u32 = 3;

/// Returns the number of seeds to run against correct nodes.
fn seed_count() -> usize {
    scaled(48) as usize
}

#[test]
#[ignore = "slow"]
fn each_bug_is_reported_as_expected_anomaly() {
    for seed in 1..=u64::from(scaled(3).min(MAX_BUG_SEEDS)) {
        for (bug, expected) in BUGS {
            let verdict =
                check_recording(&simulate(&default_settings(seed), StorageMode::Memory, &[bug]));
            let names = finding_names(&verdict);
            assert_eq!(verdict.validity, Validity::Invalid, "{bug}, seed {seed}");
            for name in *expected {
                assert!(names.contains(name), "{bug}, seed {seed}: {names:?}");
            }
        }
    }
}

#[test]
fn data_loss_on_kill_is_detected() {
    for storage in [(StorageMode::Memory, &[][..]), (StorageMode::LinKv, &["lose-on-restart"])] {
        let settings = Settings {
            faults: vec![fault::FaultKind::Kill],
            fault_interval_ns: 2 * SECOND,
            ..default_settings(1)
        };
        let names = finding_names(&check_recording(&simulate(&settings, storage.0, storage.1)));
        assert!(names.contains(&"lost-write") || names.contains(&"unseen"), "{names:?}");
    }
}

#[test]
fn split_brain_is_detected() {
    let settings = Settings { node_count: 2, ..default_settings(1) };
    let names = finding_names(&check_recording(&simulate(&settings, StorageMode::Memory, &[])));
    assert!(names.contains(&"inconsistent-offsets"), "{names:?}");
}

#[test]
fn late_reply_after_final_poll_is_detected() {
    let settings = Settings { time_limit_ns: SECOND, ..default_settings(1) };
    let names = finding_names(&check_recording(&simulate(
        &settings,
        StorageMode::Memory,
        &["delay-reply=20"],
    )));
    assert!(names.contains(&"late-reply"), "{names:?}");
}

#[test]
fn node_exit_ends_run_with_unknown_verdict() {
    let recording = simulate(&default_settings(1), StorageMode::Memory, &["exit-after=50"]);
    assert!(!recording.history.finished);
    assert_eq!(check_recording(&recording).validity, Validity::Unknown);
}

#[test]
fn every_bug_is_covered_by_a_test() {
    let elsewhere = ["lose-on-restart", "exit-after"];
    for bug in Bug::iter() {
        let name = bug.to_string();
        let covered = BUGS.iter().any(|(covered, _)| covered.split('=').next() == Some(&name));
        assert!(covered || elsewhere.contains(&name.as_str()), "{name}");
    }
}

#[test]
#[ignore = "slow"]
fn correct_node_has_no_false_positives_under_pauses() {
    for seed in 0..seed_count() {
        let faults = if seed % 2 == 0 { vec![] } else { vec![fault::FaultKind::Pause] };
        let settings = Settings { faults, ..default_settings(seed as u64) };
        let recording = simulate(&settings, StorageMode::Memory, &[]);
        let verdict = check_recording(&recording);
        assert_eq!(verdict.validity, Validity::Valid, "seed {seed}: {:#?}", verdict.findings);
    }
}

/// The network does not duplicate messages here, because the node cannot tolerate that: the
/// duplicate of a `cas` fails, and if that reply overtakes the first one, the node appends again.
#[test]
#[ignore = "slow"]
fn correct_lin_kv_nodes_have_no_false_positives_under_faults() {
    // With this seed, an offset commit and an offset fetch that omits it have the same timestamp.
    const SAME_INSTANT: usize = 216;

    let kinds = [fault::FaultKind::Partition, fault::FaultKind::Kill, fault::FaultKind::Pause];
    for seed in (0..seed_count()).chain([SAME_INSTANT]) {
        let faults = kinds.into_iter().filter(|kind| seed >> *kind as usize & 1 == 1).collect();
        let mut settings =
            Settings { node_count: 1 + seed % 3, faults, ..default_settings(seed as u64) };
        set_latency(&mut settings, [0, 5, 40][seed % 3]);
        settings.network.loss = [0.0, 0.02][seed / 8 % 2];
        let recording = simulate(&settings, StorageMode::LinKv, &[]);
        let verdict = check_recording(&recording);
        assert_eq!(verdict.validity, Validity::Valid, "seed {seed}: {:#?}", verdict.findings);
    }
}

/// A faulty service makes the node wait, fail or return indefinite errors, but its replies stay
/// correct.
#[test]
#[ignore = "slow"]
fn service_faults_affect_availability_but_not_safety() {
    for seed in 0..seed_count() as u64 {
        let faults = vec![fault::FaultKind::Service];
        let settings = Settings { faults, fault_interval_ns: SECOND / 2, ..default_settings(seed) };
        let recording = simulate(&settings, StorageMode::LinKv, &[]);
        let verdict = check_recording(&recording);
        assert_eq!(verdict.validity, Validity::Valid, "seed {seed}: {:#?}", verdict.findings);
        let service_faults = recording.history.faults.iter().map(|fault| fault.detail.as_str());
        let known = ["silent", "stalled", "unavailable", "indefinite"];
        assert!(
            service_faults.clone().count() > 0
                && service_faults.clone().all(|name| known.contains(&name))
        );
        let not_ok = |operation: &&Operation| operation.outcome != Outcome::Ok;
        assert!(
            recording.history.operations.iter().any(|operation| not_ok(&operation)),
            "seed {seed}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn same_seed_reproduces_history() {
    let mut settings = Settings {
        node_count: 3,
        faults: vec![fault::FaultKind::Kill, fault::FaultKind::Partition],
        fault_interval_ns: 500 * MILLISECOND,
        ..default_settings(5)
    };
    set_latency(&mut settings, 5);
    let run = |settings: &Settings| simulate(settings, StorageMode::LinKv, &[]).history;
    let first = run(&settings);
    assert_eq!(first, run(&settings));
    settings.seed = 6;
    assert_ne!(first, run(&settings));
}
