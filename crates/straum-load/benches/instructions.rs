//! Counts the instructions per request in `maelstrom-kafka` and `straum`, and compares them with a
//! stored baseline. No wall-clock time is measured, so the counts are the same on a busy machine.
//!
//! `cargo bench -p straum-load --bench instructions` fails if a count is more than 3% above its
//! baseline or has no baseline. Add `-- --save` to update the baseline. Requires valgrind (the
//! Debian package of that name). Counts depend on the compiler version: after changing it, review
//! the differences and save them if the compiler is the cause.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    reason = "benchmarks may panic and print"
)]

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

/// The highest passing count, as a percentage of the baseline.
const MAX_PERCENT_OF_BASELINE: u64 = 103;

const INIT: &str = r#"{"src":"c0","dest":"n0","body":{"type":"init","node_id":"n0","node_ids":["n0"],"msg_id":1}}
"#;

/// A benchmark case that repeats a request to a Maelstrom node.
struct NodeCase {
    name: &'static str,
    /// The number of messages to send beforehand, and their size.
    preloaded: u32,
    message_bytes: usize,
    /// The number of repetitions.
    count: u32,
    /// Builds the body of the nth request, without its `msg_id`.
    body: fn(u32) -> String,
}

const NODE_CASES: [NodeCase; 6] = [
    NodeCase { name: "send", count: 20_000, body: send_body, ..NodeCase::DEFAULT },
    NodeCase { name: "mix", count: 20_000, body: mixed_body, ..NodeCase::DEFAULT },
    NodeCase {
        name: "poll at the tail of 1,000",
        preloaded: 1_000,
        body: |_| poll_body(999),
        ..NodeCase::DEFAULT
    },
    NodeCase {
        name: "poll at the tail of 100,000",
        preloaded: 100_000,
        body: |_| poll_body(99_999),
        ..NodeCase::DEFAULT
    },
    NodeCase {
        name: "poll of 4 MiB, 10 bytes a message",
        preloaded: 150_000,
        ..NodeCase::CATCH_UP
    },
    NodeCase {
        name: "poll of 4 MiB, 1 kB a message",
        preloaded: 5_000,
        message_bytes: 1_000,
        ..NodeCase::CATCH_UP
    },
];

impl NodeCase {
    const DEFAULT: Self =
        Self { name: "", preloaded: 0, message_bytes: 10, count: 10_000, body: send_body };
    const CATCH_UP: Self = Self { count: 5, body: |_| poll_body(0), ..Self::DEFAULT };

    fn count_instructions(&self, node: &Path, dir: &Path, count: u32) -> u64 {
        let input = dir.join("requests.jsonl");
        fs::write(&input, self.build_input(count)).unwrap();
        run_callgrind(node, &[], File::open(input).unwrap().into())
    }

    fn build_input(&self, count: u32) -> String {
        let mut lines = INIT.to_owned();
        let message = "x".repeat(self.message_bytes - 2);
        let preload = |_| format!(r#""type":"send","key":"k0","msg":"{message}""#);
        let bodies = (0..self.preloaded).map(preload).chain((0..count).map(self.body));
        for (id, body) in bodies.enumerate() {
            writeln!(
                lines,
                r#"{{"id":{id},"src":"c1","dest":"n0","body":{{{body},"msg_id":{id}}}}}"#
            )
            .unwrap();
        }
        lines
    }
}

/// The requests that `repeat_request.rs` can send to a disk-backed broker, each with its
/// number of repetitions.
const BROKER_CASES: [(&str, u32); 3] =
    [("produce", 1_000), ("fetch", 1_000), ("fetch old records", 100)];

/// Returns the instructions per request, as the marginal cost of `count` additional requests.
fn instructions_per_request(count: u32, measure: impl Fn(u32) -> u64) -> u64 {
    (measure(2 * count) - measure(count)) / u64::from(count)
}

/// Runs an executable under callgrind and returns its instruction count.
fn run_callgrind(executable: &Path, arguments: &[&str], input: Stdio) -> u64 {
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=callgrind", "--callgrind-out-file=/dev/null"]).arg(executable);
    let output = valgrind.args(arguments).stdin(input).stdout(Stdio::null()).output();
    let output = output.expect("cannot start valgrind; install it with `apt-get install valgrind`");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let collected =
        stderr.lines().find_map(|line| line.split_once("Collected : ")).expect(&stderr).1;
    collected.trim().parse().unwrap()
}

/// Creates an empty data directory, replacing any existing one.
fn fresh_data_dir(dir: &Path) -> PathBuf {
    let data = dir.join("data");
    fs::remove_dir_all(&data).ok();
    fs::create_dir(&data).unwrap();
    data
}

fn send_body(number: u32) -> String {
    format!(r#""type":"send","key":"k{}","msg":{number}"#, number % 10)
}

fn poll_body(offset: u32) -> String {
    format!(r#""type":"poll","offsets":{{"k0":{offset}}}"#)
}

/// Builds a mixed workload. Every 20 requests contain 10 sends, 8 tail polls of two keys, one
/// offset commit and one committed-offset lookup.
fn mixed_body(number: u32) -> String {
    let round = number / 20;
    let key = number % 10;
    match number % 20 {
        0..10 => send_body(number),
        10..18 => format!(r#""type":"poll","offsets":{{"k{key}":{round},"k9":{round}}}"#),
        18 => format!(r#""type":"commit_offsets","offsets":{{"k{key}":{round}}}"#),
        _ => format!(r#""type":"list_committed_offsets","keys":["k{key}","k8"]"#),
    }
}

/// Builds an executable with the `bench` profile. It is not a dependency of this benchmark, because
/// it would then be built with test-only features.
fn cargo_build(package: &str, kind_option: &str, name: &str) -> PathBuf {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--profile", "bench", "--message-format=json"]);
    cargo.args(["--package", package, kind_option, name]);
    let output = cargo.stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success());
    let messages = String::from_utf8(output.stdout).unwrap();
    let executable = |line: &str| {
        let message: serde_json::Value = serde_json::from_str(line).unwrap();
        // For a benchmark, Cargo also builds the package's binaries.
        let path = message["executable"].as_str().filter(|_| message["target"]["name"] == name);
        path.map(PathBuf::from)
    };
    messages.lines().find_map(executable).unwrap()
}

fn main() -> ExitCode {
    let save = std::env::args().any(|argument| argument == "--save");
    let baseline_path = Path::new(env!("CARGO_MANIFEST_DIR")).join("benches/instructions.json");
    let baseline: BTreeMap<String, u64> =
        serde_json::from_slice(&fs::read(&baseline_path).unwrap_or(b"{}".to_vec())).unwrap();
    let node = cargo_build("maelstrom-kafka", "--bin", "maelstrom-kafka");
    let broker = cargo_build("straum-load", "--bench", "repeat_request");
    let dir = tempfile::tempdir().unwrap();
    let node_counts = NODE_CASES.iter().map(|case| {
        let measure = |count| case.count_instructions(&node, dir.path(), count);
        (case.name, instructions_per_request(case.count, measure))
    });
    let broker_counts = BROKER_CASES.map(|(name, count)| {
        let measure = |count: u32| {
            let data = fresh_data_dir(dir.path());
            let arguments = [name, &count.to_string(), data.to_str().unwrap()];
            run_callgrind(&broker, &arguments, Stdio::null())
        };
        (name, instructions_per_request(count, measure))
    });
    let mut counts = BTreeMap::new();
    let mut has_failed = false;
    println!("{:38}{:>14}{:>14}{:>8}", "instructions per request", "current", "baseline", "%");
    for (name, current) in node_counts.chain(broker_counts) {
        let expected = baseline.get(name).copied().unwrap_or(0);
        let verdict = match expected {
            0 => "  no baseline: run with --save",
            _ if current * 100 > expected * MAX_PERCENT_OF_BASELINE => "  regression",
            _ => "",
        };
        let percent = (current * 100 + expected / 2).checked_div(expected).unwrap_or(0);
        println!("{name:38}{current:>14}{expected:>14}{percent:>8}{verdict}");
        has_failed |= !verdict.is_empty();
        counts.insert(name, current);
    }
    if save {
        fs::write(baseline_path, serde_json::to_string_pretty(&counts).unwrap() + "\n").unwrap();
        return ExitCode::SUCCESS;
    }
    if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
