//! Counts the instructions that `maelstrom-kafka` and `straum` take for a request, and compares them with a stored
//! baseline. Never looks at a clock: the counts are the same on a busy machine.
//!
//! `cargo bench -p straum-load --bench instructions` fails if a count is more than 3 % above the baseline or has none;
//! with `-- --save` it makes the baseline anew. Needs valgrind (Debian's package of that name). The counts
//! are those of one compiler: with another one, look at the differences, and save them if they are its own.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    reason = "a benchmark may fail, and prints"
)]

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

/// The largest count that does not fail, in percent of the baseline.
const TOLERANCE: u64 = 103;

const INIT: &str = r#"{"src":"c0","dest":"n0","body":{"type":"init","node_id":"n0","node_ids":["n0"],"msg_id":1}}
"#;

/// A request to a node that is repeated.
struct Case {
    name: &'static str,
    /// The number of sends before, and the size of their messages.
    stored: u32,
    message_bytes: usize,
    /// The number of repetitions.
    count: u32,
    /// The body of a repetition by its number, without its `msg_id`.
    body: fn(u32) -> String,
}

const CASES: [Case; 6] = [
    Case { name: "send", count: 20_000, body: send, ..Case::NONE },
    Case { name: "mix", count: 20_000, body: mix, ..Case::NONE },
    Case { name: "poll at the tail of 1,000", stored: 1_000, body: |_| poll(999), ..Case::NONE },
    Case {
        name: "poll at the tail of 100,000",
        stored: 100_000,
        body: |_| poll(99_999),
        ..Case::NONE
    },
    Case { name: "poll of 4 MiB, 10 bytes a message", stored: 150_000, ..Case::CATCH_UP },
    Case {
        name: "poll of 4 MiB, 1 kB a message",
        stored: 5_000,
        message_bytes: 1_000,
        ..Case::CATCH_UP
    },
];

impl Case {
    const NONE: Self = Self { name: "", stored: 0, message_bytes: 10, count: 10_000, body: send };
    const CATCH_UP: Self = Self { count: 5, body: |_| poll(0), ..Self::NONE };

    fn instructions(&self, node: &Path, folder: &Path, count: u32) -> u64 {
        let input = folder.join("requests.jsonl");
        fs::write(&input, self.input(count)).unwrap();
        instructions(node, &[], File::open(input).unwrap().into())
    }

    fn input(&self, count: u32) -> String {
        let mut lines = INIT.to_owned();
        let message = "x".repeat(self.message_bytes - 2);
        let store = |_| format!(r#""type":"send","key":"k0","msg":"{message}""#);
        let bodies = (0..self.stored).map(store).chain((0..count).map(self.body));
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

/// The requests to a broker on disk that `examples/asked.rs` knows, and how often each is repeated.
const BROKER_CASES: [(&str, u32); 3] =
    [("produce", 1_000), ("fetch", 1_000), ("fetch old records", 100)];

/// The instructions of one request: the difference that `count` more of them make.
fn each(count: u32, instructions: impl Fn(u32) -> u64) -> u64 {
    (instructions(2 * count) - instructions(count)) / u64::from(count)
}

/// Counts the instructions of a program.
fn instructions(program: &Path, arguments: &[&str], input: Stdio) -> u64 {
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=callgrind", "--callgrind-out-file=/dev/null"]).arg(program);
    let output = valgrind.args(arguments).stdin(input).stdout(Stdio::null()).output();
    let output = output.expect("valgrind cannot be started: apt-get install valgrind");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    let collected = said.lines().find_map(|line| line.split_once("Collected : ")).expect(&said).1;
    collected.trim().parse().unwrap()
}

/// An empty folder for data.
fn empty(folder: &Path) -> PathBuf {
    let data = folder.join("data");
    fs::remove_dir_all(&data).ok();
    fs::create_dir(&data).unwrap();
    data
}

fn send(number: u32) -> String {
    format!(r#""type":"send","key":"k{}","msg":{number}"#, number % 10)
}

fn poll(offset: u32) -> String {
    format!(r#""type":"poll","offsets":{{"k0":{offset}}}"#)
}

/// A mix: of 20 requests, 10 sends, 8 polls of the last messages of two keys, a commit and a list.
fn mix(number: u32) -> String {
    let (round, key) = (number / 20, number % 10);
    match number % 20 {
        0..10 => send(number),
        10..18 => format!(r#""type":"poll","offsets":{{"k{key}":{round},"k9":{round}}}"#),
        18 => format!(r#""type":"commit_offsets","offsets":{{"k{key}":{round}}}"#),
        _ => format!(r#""type":"list_committed_offsets","keys":["k{key}","k8"]"#),
    }
}

/// Builds a program with the profile `bench`. It is no dependency of this benchmark, since it would be built with the features
/// that only tests need.
fn build(target: &[&str]) -> PathBuf {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--profile", "bench", "--message-format=json"]).args(target);
    let output = cargo.stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success());
    let messages = String::from_utf8(output.stdout).unwrap();
    let executable = |line: &str| {
        let message: serde_json::Value = serde_json::from_str(line).unwrap();
        message["executable"].as_str().map(PathBuf::from)
    };
    messages.lines().filter_map(executable).next_back().unwrap()
}

fn main() -> ExitCode {
    let save = std::env::args().any(|argument| argument == "--save");
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("benches/instructions.json");
    let baseline: BTreeMap<String, u64> =
        serde_json::from_slice(&fs::read(&stored).unwrap_or(b"{}".to_vec())).unwrap();
    let node = build(&["--package", "maelstrom-kafka"]);
    let broker = build(&["--package", "straum-load", "--example", "asked"]);
    let folder = tempfile::tempdir().unwrap();
    let of_node = CASES.iter().map(|case| {
        let instructions = |count| case.instructions(&node, folder.path(), count);
        (case.name, each(case.count, instructions))
    });
    let of_broker = BROKER_CASES.map(|(name, count)| {
        let instructions = |count: u32| {
            let data = empty(folder.path());
            let arguments = [name, &count.to_string(), data.to_str().unwrap()];
            instructions(&broker, &arguments, Stdio::null())
        };
        (name, each(count, instructions))
    });
    let mut counts = BTreeMap::new();
    let mut fails = false;
    println!("{:38}{:>14}{:>14}{:>8}", "instructions for each", "now", "baseline", "%");
    for (name, now) in of_node.chain(of_broker) {
        let before = baseline.get(name).copied().unwrap_or(0);
        let mark = match before {
            0 => "  no baseline: save one",
            _ if now * 100 > before * TOLERANCE => "  grown",
            _ => "",
        };
        let percent = (now * 100 + before / 2).checked_div(before).unwrap_or(0);
        println!("{name:38}{now:>14}{before:>14}{percent:>8}{mark}");
        fails |= !mark.is_empty();
        counts.insert(name, now);
    }
    if save {
        fs::write(stored, serde_json::to_string_pretty(&counts).unwrap() + "\n").unwrap();
        return ExitCode::SUCCESS;
    }
    if fails { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
