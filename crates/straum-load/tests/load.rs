//! End-to-end tests of the `straum-load` command line. They make no assertions about timing.

#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::process::{Command, Output};

use serde_json::Value;

const LOAD_BIN: &str = env!("CARGO_BIN_EXE_straum-load");
const MODES: [&str; 4] = ["flood", "mix", "window", "ping"];

fn run_load(args: &[&str]) -> Output {
    Command::new(LOAD_BIN).args(args).output().unwrap()
}

/// Performs one small run.
fn run_small_load(mode: &str, bin: &str, options: &[&str]) -> Output {
    let common_args = ["--bin", bin, "--mode", mode, "--requests", "5000", "--round-trips", "20"];
    run_load(&[&common_args[..], &["--runs", "1"], options].concat())
}

/// Benchmarks a shell script, which starts after `init` has been handled.
fn run_shell_node(mode: &str, script: &str) -> Output {
    let script = format!("read init; echo '{{\"type\":\"init_ok\"}}'; {script}");
    run_small_load(mode, "/bin/sh", &["--", "-c", &script])
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn parse_report(output: &Output) -> Value {
    assert_eq!(output.status.code(), Some(0), "{}", stderr(output));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Asserts that the run reported a node failure whose message contains every fragment.
fn assert_node_failure(output: &Output, fragments: &[&str]) {
    let message = stderr(output);
    assert_eq!(output.status.code(), Some(255), "{message}");
    assert!(output.stdout.is_empty(), "a failed run must print no results");
    for fragment in fragments {
        assert!(message.contains(fragment), "{fragment}: {message}");
    }
}

#[test]
fn all_modes_run_by_default() {
    let sizes = ["--requests", "2000", "--round-trips", "50", "--runs", "2"];
    let output =
        run_load(&[&["--bin", LOAD_BIN, "--json"], &sizes[..], &["--", "baseline"]].concat());
    let report = parse_report(&output);
    for mode in MODES {
        for (name, metric) in report["modes"][mode].as_object().unwrap() {
            assert!(metric["node"].as_f64().unwrap() > 0.0, "{mode} {name}: {metric}");
            assert!(metric["ratio"].is_number(), "{mode} {name}: {metric}");
        }
    }
    for mode in MODES {
        let has = |name: &&str| report["modes"][mode][*name].is_object();
        assert!(["rate_per_s", "cpu_s_per_million", "peak_mb"].iter().all(has), "{mode}");
        let latencies = ["p50_us", "p95_us", "p99_us", "p99_9_us", "max_us"];
        assert!(latencies.iter().all(|name| has(name) == (mode != "flood")), "{mode}");
    }
    let progress = stderr(&output);
    assert_eq!(progress.lines().count(), MODES.len() * 2 * 2, "{progress}");
}

#[test]
#[ignore = "slow"]
fn peak_memory_excludes_load_generator() {
    // The generated requests take about 50 MB in the load generator; the baseline needs only a few.
    let args =
        ["--bin", LOAD_BIN, "--mode", "flood", "--requests", "600000", "--runs", "1", "--json"];
    let report = parse_report(&run_load(&[&args[..], &["--", "baseline"]].concat()));
    let peak_mb = report["modes"]["flood"]["peak_mb"]["node"].as_f64().unwrap();
    assert!(peak_mb < 25.0, "{peak_mb}");
}

#[test]
fn table_lists_machine_and_every_metric() {
    let output = run_small_load("ping,window", LOAD_BIN, &["--", "baseline"]);
    let table = String::from_utf8(output.stdout).unwrap();
    for word in [" cores, ", "ratio", "rate_per_s", "cpu_s_per_million", "peak_mb", "p99_9_us"] {
        assert!(table.contains(word), "{word}: {table}");
    }
}

#[test]
fn reference_node_is_benchmarked() {
    let dir = tempfile::tempdir().unwrap();
    let reference = dir.path().join("reference");
    // Write the script from a shell: a file that this process has open for writing cannot be
    // executed.
    let write = "printf '#!/bin/sh\\nexec \"%s\" baseline\\n' \"$0\" > \"$1\"; chmod +x \"$1\"";
    let written =
        Command::new("sh").args(["-c", write, LOAD_BIN]).arg(&reference).status().unwrap();
    assert!(written.success());
    let options = ["--reference", reference.to_str().unwrap(), "--json", "--", "baseline"];
    let output = run_small_load("ping,mix", LOAD_BIN, &options);
    let report = parse_report(&output);
    for mode in ["ping", "mix"] {
        let peak = &report["modes"][mode]["peak_mb"];
        assert!(peak["reference"].is_number() && peak["ratio_to_reference"].is_number(), "{peak}");
    }
    assert_eq!(stderr(&output).lines().count(), 2 * 3);
}

#[test]
fn key_count_and_message_size_are_configurable() {
    for (keys, bytes) in [("1", "10"), ("700", "70000")] {
        let size = ["--keys", keys, "--message-bytes", bytes, "--requests", "90"];
        let options = [&size[..], &["--window", "3", "--json", "--", "baseline"]].concat();
        let report = parse_report(&run_small_load("window,mix", LOAD_BIN, &options));
        assert_eq!(report["message_bytes"].to_string(), bytes);
    }
}

#[test]
fn node_that_exits_immediately_is_reported() {
    for bin in ["/bin/true", "/bin/false"] {
        for mode in MODES {
            assert_node_failure(&run_small_load(mode, bin, &[]), &[bin]);
        }
    }
}

#[test]
fn node_that_dies_mid_run_is_reported_with_stderr() {
    for mode in MODES {
        for replies in [1, 10] {
            let reply = "read one; echo '{\"type\":\"send_ok\"}'; ".repeat(replies);
            let output = run_shell_node(mode, &format!("{reply} echo farewell >&2; exit 3"));
            assert_node_failure(&output, &["exit status: 3", "| farewell"]);
        }
    }
}

#[test]
fn node_that_closes_stdout_is_reported() {
    for mode in MODES {
        let output = run_shell_node(mode, "exec >&-; cat >/dev/null");
        assert_node_failure(&output, &["sent 0 replies"]);
    }
}

#[test]
fn lost_reply_is_reported() {
    let output = run_shell_node("flood", "read lost; sed 's|.*|{\"type\":\"send_ok\"}|'");
    assert_node_failure(&output, &["sent 4999 replies to 5000 requests"]);
}

#[test]
#[ignore = "slow"]
fn unsolicited_replies_are_reported() {
    for mode in MODES {
        assert_node_failure(
            &run_shell_node(mode, "exec sed -u 's|.*|{\"type\":\"send_ok\"}|; 15G'"),
            &[],
        );
    }
    assert_node_failure(
        &run_shell_node("flood", "read one; yes"),
        &["to 5000 requests and is still sending"],
    );
}

#[test]
#[ignore = "slow"]
fn invalid_reply_is_reported() {
    for mode in MODES {
        let output = run_shell_node(mode, "while read line; do echo garbage; done");
        assert_node_failure(&output, &["garbage"]);
    }
}

#[test]
fn sigterm_also_kills_node() {
    let dir = tempfile::tempdir().unwrap();
    let id_file = dir.path().join("id");
    let script = format!(
        "echo $$ > '{id}.new'; mv '{id}.new' '{id}'; read init; echo '{{\"type\":\"init_ok\"}}'; \
         while :; do sleep 0.1; done",
        id = id_file.display()
    );
    let args = ["--bin", "/bin/sh", "--mode", "ping", "--", "-c", &script];
    let mut load = Command::new(LOAD_BIN).args(args).spawn().unwrap();
    let id = loop {
        if let Ok(id) = std::fs::read_to_string(&id_file) {
            break id.trim().to_owned();
        }
        std::thread::yield_now();
    };
    rustix::process::kill_process(
        rustix::process::Pid::from_child(&load),
        rustix::process::Signal::TERM,
    )
    .unwrap();
    assert!(!load.wait().unwrap().success());
    // The node is dead, but its new parent may not have reaped it yet (Z) or may be doing so now
    // (X).
    let state = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
    assert!(state.is_empty() || state.contains(") Z ") || state.contains(") X "), "{state}");
}

#[test]
#[ignore = "slow"]
fn error_replies_are_reported() {
    for mode in MODES {
        let script = "read one; echo '{\"type\":\"error\",\"code\":11}'; exec sed -u 's|.*|{\"type\":\"send_ok\"}|'";
        assert_node_failure(&run_shell_node(mode, script), &["\"code\":11"]);
    }
}

#[test]
fn invalid_arguments_are_rejected() {
    let cases: &[(&[&str], &str)] = &[
        (&[], "--bin"),
        (&["--bin", "/no/such/file"], "No such file"),
        (&["--bin", "/etc/passwd"], "not an executable file"),
        (&["--bin", LOAD_BIN, "--reference", "/no/such/file"], "--reference"),
        (&["--bin", LOAD_BIN, "--requests", "0"], "--requests"),
        (&["--bin", LOAD_BIN, "--keys", "0"], "--keys"),
        (&["--bin", LOAD_BIN, "--round-trips", "0"], "--round-trips"),
        (&["--bin", LOAD_BIN, "--runs", "0"], "--runs"),
        (&["--bin", LOAD_BIN, "--window", "0"], "--window"),
        (&["--bin", LOAD_BIN, "--message-bytes", "9"], "10..=1000000"),
        (&["--bin", LOAD_BIN, "--mode", "flood,storm"], "window"),
    ];
    for (args, expected) in cases {
        let output = run_load(args);
        assert_eq!(output.status.code(), Some(254), "{args:?}");
        assert!(stderr(&output).contains(expected), "{args:?}: {}", stderr(&output));
    }
    assert_eq!(run_load(&["--help"]).status.code(), Some(0));
}
