//! Tests of the `straum-check` binary with real nodes: verdicts, exit codes, output files and
//! invalid arguments.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;

const FAULTY_NODE: &str = env!("CARGO_BIN_EXE_faulty-node");

/// Creates an empty directory for one test.
fn create_test_dir(name: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    fs::remove_dir_all(&dir).ok();
    fs::create_dir_all(&dir).unwrap();
    dir
}

fn run_checker(dir: &Path, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_straum-check"))
        .current_dir(dir)
        .args(arguments)
        .output()
        .unwrap()
}

/// Runs a short test of the faulty node, passing it `node_args`.
fn run_with_faulty_node(dir: &Path, options: &[&str], node_args: &[&str]) -> Output {
    let base_args =
        ["test", "-w", "kafka", "--bin", FAULTY_NODE, "--time-limit", "2", "--rate", "200"];
    let arguments: Vec<&str> =
        base_args.iter().chain(options).chain(&["--"]).chain(node_args).copied().collect();
    run_checker(dir, &arguments)
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

#[test]
fn correct_node_is_valid_and_results_are_stored() {
    let dir = create_test_dir("good");
    let output = run_with_faulty_node(&dir, &["--node-count", "1", "--seed", "7"], &[]);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    assert!(text(&output.stdout).contains("VALID"));
    assert!(text(&output.stderr).contains("seed 7"));
    let stored = dir.join("store/latest");
    for name in ["history.jsonl", "results.json", "report.html", "n0.log"] {
        assert!(stored.join(name).is_file(), "{name}");
    }
    let history = stored.join("history.jsonl");
    let reanalyzed = run_checker(&dir, &["analyze", history.to_str().unwrap()]);
    assert_eq!(reanalyzed.status.code(), Some(0), "{}", text(&reanalyzed.stderr));
    assert!(stored.join("analysis/report.html").is_file());
}

#[test]
#[ignore = "slow"]
fn lin_kv_nodes_tolerate_every_fault() {
    let dir = create_test_dir("faults");
    let faults = ["--nemesis", "partition,kill,pause", "--nemesis-interval", "0.4"];
    let options = ["--node-count", "3", "--concurrency", "2n", "--latency", "2"];
    let output =
        run_with_faulty_node(&dir, &[&options[..], &faults].concat(), &["--storage", "lin-kv"]);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stdout));
    assert!(text(&output.stdout).contains("kill"));
}

#[test]
fn anomaly_is_reported_with_name_and_offending_line() {
    let dir = create_test_dir("garbage");
    let output =
        run_with_faulty_node(&dir, &["--node-count", "1"], &["--bug", "garbage-on-stdout"]);
    assert_eq!(output.status.code(), Some(1), "{}", text(&output.stdout));
    let printed = text(&output.stdout);
    assert!(printed.contains("INVALID") && printed.contains("not-json"), "{printed}");
    assert!(printed.contains("n0") && printed.contains("line "), "{printed}");
}

#[test]
fn malformed_reply_report_names_field() {
    let dir = create_test_dir("extra");
    let output =
        run_with_faulty_node(&dir, &["--node-count", "1", "--json"], &["--bug", "extra-field"]);
    assert_eq!(output.status.code(), Some(1));
    let results: Value = serde_json::from_slice(&output.stdout).unwrap();
    let findings = results["findings"].as_array().unwrap();
    let malformed = findings.iter().find(|finding| finding["name"] == "malformed-reply").unwrap();
    assert!(malformed.to_string().contains("unknown field"), "{malformed}");
}

#[test]
fn node_exit_is_reported_as_crash_with_stderr() {
    let dir = create_test_dir("exit");
    let output = run_with_faulty_node(&dir, &["--node-count", "1"], &["--bug", "exit-after=20"]);
    assert_eq!(output.status.code(), Some(255));
    let printed = text(&output.stderr);
    assert!(
        printed.contains("n0 exited unexpectedly") && printed.contains("faulty-node:"),
        "{printed}"
    );
    assert!(dir.join("store/latest/history.jsonl").is_file());
}

#[test]
fn unrunnable_node_binary_is_reported() {
    let dir = create_test_dir("cannot");
    let file = dir.join("not-a-binary");
    fs::write(&file, "words").unwrap();
    let run = || run_checker(&dir, &["test", "--bin", file.to_str().unwrap()]);
    let output = run();
    assert_eq!(output.status.code(), Some(254));
    assert!(text(&output.stderr).contains("not an executable file"), "{}", text(&output.stderr));
    fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
    let output = run();
    assert_eq!(output.status.code(), Some(255));
    assert!(text(&output.stderr).contains("failed to start"), "{}", text(&output.stderr));
}

#[test]
fn invalid_arguments_are_reported_without_running() {
    let dir = create_test_dir("arguments");
    for (invalid, expected) in [
        (&["--workload", "echo"][..], "kafka"),
        (&["--nemesis", "earthquake"], "partition, kill, pause and service"),
        (&["--node-count", "0"], "1 to 1000"),
        (&["--concurrency", "2m"], "such as 2n"),
        (&["--rate", "0"], "above 0"),
        (&["--availability", "2"], "0 to 1"),
        (&["--latency-dist", "normal"], "exponential"),
        (&["--no-such-option"], "--no-such-option"),
    ] {
        let output = run_checker(&dir, &[&["test", "--bin", FAULTY_NODE], invalid].concat());
        assert_eq!(output.status.code(), Some(254), "{invalid:?}");
        assert!(text(&output.stderr).contains(expected), "{invalid:?}: {}", text(&output.stderr));
    }
    assert_eq!(run_checker(&dir, &["test", "--bin", "nowhere"]).status.code(), Some(254));
    assert_eq!(run_checker(&dir, &[]).status.code(), Some(254));
    for help in [&["--help"][..], &["test", "--help"], &["analyze", "--help"]] {
        let output = run_checker(&dir, help);
        assert_eq!(output.status.code(), Some(0));
        assert!(text(&output.stdout).contains("Exit codes"), "{help:?}");
    }
    assert!(!dir.join("store").exists());
}

#[test]
fn malformed_history_is_reported_with_line_number() {
    let dir = create_test_dir("analyze");
    fs::write(dir.join("h.jsonl"), "{\"format\":\"straum-history-1\"}\nnonsense\n").unwrap();
    let output = run_checker(&dir, &["analyze", "h.jsonl"]);
    assert_eq!(output.status.code(), Some(255));
    assert!(text(&output.stderr).contains("h.jsonl: line 2"), "{}", text(&output.stderr));
}
