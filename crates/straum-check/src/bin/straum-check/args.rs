//! Command-line arguments and help text. Option names and defaults follow Maelstrom.
//!
//! Source: Maelstrom's `src/maelstrom/core.clj` and Jepsen's `cli.clj`.

use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt;
use std::path::{self, PathBuf};
use std::str::FromStr;

use clap::{Args, Parser, Subcommand, ValueEnum};
use straum_check::network::LatencyDistribution;
use straum_check::{fault, kafka};

/// Fault-injection testing for Kafka-compatible brokers and Maelstrom nodes: runs a workload,
/// records the history, and checks it for anomalies.
#[derive(Debug, Parser)]
#[command(
    version,
    after_help = EXIT_CODES,
    args_override_self = true,
    disable_help_subcommand = true
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Test a Maelstrom node: run the workload, inject faults, and check the history.
    #[command(after_help = format!("{EXAMPLES}\n\n{EXIT_CODES}"))]
    Test(Box<TestArgs>),
    /// Test a Kafka-compatible broker: run clients, inject faults, and check the history.
    #[command(after_help = format!("{BROKER_EXAMPLES}\n\n{EXIT_CODES}"))]
    Kafka(Box<KafkaArgs>),
    /// Run the checker on a saved history.
    #[command(after_help = format!("{ANALYZE_EXAMPLES}\n\n{EXIT_CODES}"))]
    Analyze(AnalyzeArgs),
}

const EXIT_CODES: &str = "\
Exit codes:
  0    valid
  1    invalid: the checker found an anomaly
  2    unknown: no anomaly was found, but the run was inconclusive
  254  invalid arguments
  255  a node exited unexpectedly or failed to start, or straum-check failed";

const EXAMPLES: &str = "\
Nodes speak the Maelstrom protocol: JSON lines on stdin and stdout. They run in
the system's temporary directory and can use the lin-kv, seq-kv, lww-kv and
lin-tso services.

Examples:
  straum-check test -w kafka --bin target/release/maelstrom-kafka \\
      --node-count 1 --concurrency 2n --rate 1000 --time-limit 20
  straum-check test -w kafka --bin target/release/maelstrom-kafka \\
      --node-count 3 --latency 10 --latency-dist exponential \\
      --nemesis partition,kill,pause --nemesis-interval 2

To test a script, pass its interpreter as --bin and its absolute path after --.

The same --seed produces the same schedule of operations and faults. Results
can still differ, because they depend on the timing of real processes.";

const BROKER_EXAMPLES: &str = "\
Examples:
  Kill and pause a Straum broker:
    straum-check kafka --bin target/release/straum --nemesis kill,pause \\
        --time-limit 30 -- serve --data-dir {dir}

  Simulate power failures (requires root):
    straum-check kafka --bin target/release/straum --nemesis power \\
        --nemesis-interval 1 -- serve --data-dir {dir} --listen 127.0.0.1:{port}

  Test share groups:
    straum-check kafka --share --bin target/release/straum --nemesis kill,network \\
        -- serve --data-dir {dir} --listen 127.0.0.1:{port}

  Test a broker that is already running:
    straum-check kafka --bootstrap 127.0.0.1:9092 --time-limit 30";

const ANALYZE_EXAMPLES: &str = "\
Example:
  straum-check analyze store/latest/history.jsonl";

#[derive(Debug, Args)]
pub(crate) struct TestArgs {
    /// Workload to run. Only "kafka" is supported.
    #[arg(short, long, value_name = "NAME", default_value = "kafka", value_parser = ["kafka"])]
    pub(crate) workload: String,
    /// Path to the node binary.
    #[arg(long, value_name = "FILE", value_parser = parse_executable)]
    pub(crate) bin: PathBuf,
    /// Number of nodes. They are named n0, n1, and so on.
    #[arg(long, value_name = "NUM", default_value = "5", value_parser = parse_count)]
    pub(crate) node_count: usize,
    /// Number of concurrent clients. "2n" means two per node.
    #[arg(short, long, value_name = "NUM", default_value = "1n")]
    pub(crate) concurrency: Concurrency,
    /// Duration of the workload, in seconds.
    #[arg(long, value_name = "SECONDS", default_value = "60", value_parser = parse_positive)]
    pub(crate) time_limit: f64,
    /// Average operations per second, across all clients.
    #[arg(long, value_name = "RATE", default_value = "5", value_parser = parse_positive)]
    pub(crate) rate: f64,
    /// Mean network latency from a node to other nodes and to services, in milliseconds.
    #[arg(long, value_name = "MILLIS", default_value = "0", value_parser = parse_non_negative)]
    pub(crate) latency: f64,
    /// Latency distribution. "uniform" ranges from 0 to twice the mean.
    #[arg(long, value_name = "TYPE", default_value = "constant")]
    pub(crate) latency_dist: LatencyDist,
    /// Faults to inject, separated by commas:
    /// - partition: splits the network between nodes
    /// - kill: sends SIGKILL, then restarts the node
    /// - pause: sends SIGSTOP, then resumes the node
    /// - service: makes lin-kv and the other services drop, delay or fail requests
    #[arg(long, value_name = "FAULTS", value_delimiter = ',', verbatim_doc_comment)]
    pub(crate) nemesis: Vec<fault::FaultKind>,
    /// Mean duration of each fault and of the gap between faults, in seconds.
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = parse_positive)]
    pub(crate) nemesis_interval: f64,
    /// Minimum fraction of operations that must succeed: 0 to 1, or "total" for all. Operations
    /// that the client abandoned are not counted.
    #[arg(long, value_name = "FRACTION", value_parser = parse_availability)]
    pub(crate) availability: Option<f64>,
    /// Number of keys being written at any one time.
    #[arg(long, value_name = "INT", default_value = "10", value_parser = parse_count)]
    pub(crate) key_count: usize,
    /// Number of messages sent to a key before it is replaced by a new key.
    #[arg(long, value_name = "INT", default_value = "16",
        value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) max_writes_per_key: u64,
    /// Print the nodes' stderr output.
    #[arg(long)]
    pub(crate) log_stderr: bool,
    /// Print every message when it is sent.
    #[arg(long)]
    pub(crate) log_net_send: bool,
    /// Print every message when it is received.
    #[arg(long)]
    pub(crate) log_net_recv: bool,
    #[command(flatten)]
    pub(crate) run: RunOptions,
    /// Arguments passed to the node binary.
    #[arg(last = true, value_name = "ARGS")]
    pub(crate) node_args: Vec<OsString>,
}

#[derive(Debug, Args)]
pub(crate) struct KafkaArgs {
    /// Path to the broker binary. In its arguments, {dir} expands to a data directory and {port} to
    /// a port on 127.0.0.1. Without {port}, the broker must listen on port 9092.
    #[arg(long, value_name = "FILE", value_parser = parse_executable,
          required_unless_present = "bootstrap")]
    pub(crate) bin: Option<PathBuf>,
    /// Number of brokers to start. They must share their storage, because clients switch between
    /// them.
    #[arg(long, value_name = "NUM", default_value = "1", value_parser = parse_count)]
    pub(crate) node_count: usize,
    /// Comma-separated addresses of running brokers to test. No broker is started.
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',',
          conflicts_with_all = ["bin", "node_count", "nemesis", "broker_args"])]
    pub(crate) bootstrap: Vec<String>,
    /// Faults to inject, separated by commas:
    /// - kill: sends SIGKILL, then restarts the broker
    /// - restart: sends SIGTERM, then restarts the broker
    /// - pause: sends SIGSTOP, then resumes the broker
    /// - network: delays, drops or truncates requests and responses
    /// - quota: throttles producers and consumers with a client quota
    /// - power: discards writes that were not fsynced (requires root)
    /// - full-disk, slow-disk: fills or stalls the broker's disk (requires root)
    #[arg(long, value_name = "FAULTS", value_delimiter = ',', verbatim_doc_comment)]
    pub(crate) nemesis: Vec<kafka::fault::BrokerFaultKind>,
    /// Mean duration of each fault and of the gap between faults, in seconds.
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = parse_positive)]
    pub(crate) nemesis_interval: f64,
    /// Run NUM producers, NUM standalone consumers, and NUM members per consumer group. Groups
    /// get fewer members (at least two each) if they would have more than 60 in total.
    #[arg(short, long, value_name = "NUM", default_value = "3", value_parser = parse_count)]
    pub(crate) concurrency: usize,
    /// Number of consumer groups, 1 to 100. Each reads its own topic. Half use the classic
    /// protocol; the other half use the KIP-848 consumer protocol if the broker supports it.
    #[arg(long, value_name = "NUM", default_value = "2",
        value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) groups: u32,
    /// Use transactional producers, and run the groups as transactional consume-transform-produce
    /// loops.
    #[arg(long)]
    pub(crate) transactions: bool,
    /// Run the queue workload: the groups are share groups (KIP-932) with dead-letter topics, and
    /// there are no other consumers. With --transactions, they read only committed records.
    #[arg(long)]
    pub(crate) share: bool,
    /// Duration of the workload, in seconds.
    #[arg(long, value_name = "SECONDS", default_value = "60", value_parser = parse_positive)]
    pub(crate) time_limit: f64,
    /// Average messages per second, across all producers.
    #[arg(long, value_name = "RATE", default_value = "500", value_parser = parse_positive)]
    pub(crate) rate: f64,
    #[command(flatten)]
    pub(crate) run: RunOptions,
    /// Arguments passed to the broker binary.
    #[arg(last = true, value_name = "ARGS")]
    pub(crate) broker_args: Vec<String>,
}

/// Options shared by `test` and `kafka`.
#[derive(Debug, Args)]
pub(crate) struct RunOptions {
    /// Seed for the schedule of operations and faults. Random by default.
    #[arg(long, value_name = "INT")]
    pub(crate) seed: Option<u64>,
    /// Output directory. Defaults to store/<time>, with store/latest as a symlink to it.
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
    /// Print the results as a JSON object instead of a text summary.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct AnalyzeArgs {
    /// Path to the history.jsonl of an earlier run.
    pub(crate) history: PathBuf,
    /// Minimum fraction of operations that must succeed: 0 to 1, or "total" for all. Operations
    /// that the client abandoned are not counted.
    #[arg(long, value_name = "FRACTION", value_parser = parse_availability)]
    pub(crate) availability: Option<f64>,
    /// Output directory. Defaults to "analysis" next to the history file.
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
    /// Print the results as a JSON object instead of a text summary.
    #[arg(long)]
    pub(crate) json: bool,
}

/// A client count: `4` in total, or `2n` for two per node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Concurrency {
    Total(usize),
    PerNode(usize),
}

impl Concurrency {
    pub(crate) fn client_count(self, node_count: usize) -> usize {
        match self {
            Self::Total(clients) => clients,
            Self::PerNode(clients) => clients.saturating_mul(node_count),
        }
    }
}

impl FromStr for Concurrency {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (number, per_node) = match text.strip_suffix('n') {
            Some(number) => (number, true),
            None => (text, false),
        };
        match number.parse() {
            Ok(clients @ 1..=10_000) if per_node => Ok(Self::PerNode(clients)),
            Ok(clients @ 1..=10_000) => Ok(Self::Total(clients)),
            _ => Err("expected a number from 1 to 10000, or a per-node count such as 2n".into()),
        }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum LatencyDist {
    Constant,
    Uniform,
    Exponential,
}

impl From<LatencyDist> for LatencyDistribution {
    fn from(dist: LatencyDist) -> Self {
        match dist {
            LatencyDist::Constant => Self::Constant,
            LatencyDist::Uniform => Self::Uniform,
            LatencyDist::Exponential => Self::Exponential,
        }
    }
}

/// Joins fault names with commas, or returns `none`.
pub(crate) fn join_fault_names<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let names: Vec<&str> = names.collect();
    if names.is_empty() { "none".into() } else { names.join(", ") }
}

fn parse_executable(text: &str) -> Result<PathBuf, String> {
    const EXECUTE_BITS: u32 = 0o111;
    let file = path::absolute(text).map_err(|error| error.to_string())?;
    let metadata = file.metadata().map_err(|error| error.to_string())?;
    if !metadata.is_file() || metadata.permissions().mode() & EXECUTE_BITS == 0 {
        return Err("not an executable file; to run a script, pass its interpreter: \
                    --bin /usr/bin/python3 … -- /absolute/node.py"
            .into());
    }
    Ok(file)
}

fn parse_count(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(number @ 1..=1_000) => Ok(number),
        _ => Err("expected a number from 1 to 1000".into()),
    }
}

fn parse_positive(text: &str) -> Result<f64, String> {
    parse_number(text, |number| number > 0.0, "expected a number above 0")
}

fn parse_non_negative(text: &str) -> Result<f64, String> {
    parse_number(text, |number| number >= 0.0, "expected a non-negative number")
}

fn parse_availability(text: &str) -> Result<f64, String> {
    if text == "total" {
        return Ok(1.0);
    }
    parse_number(
        text,
        |fraction| (0.0..=1.0).contains(&fraction),
        "expected \"total\" or a number from 0 to 1",
    )
}

fn parse_number(text: &str, is_valid: impl Fn(f64) -> bool, expected: &str) -> Result<f64, String> {
    text.parse()
        .ok()
        .filter(|number: &f64| number.is_finite() && is_valid(*number))
        .ok_or_else(|| expected.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrency_parses_total_and_per_node_counts() {
        assert_eq!("4".parse::<Concurrency>().unwrap().client_count(3), 4);
        assert_eq!("2n".parse::<Concurrency>().unwrap().client_count(3), 6);
        for invalid in ["", "n", "0", "0n", "2m", "-1", "99999999999999999999n"] {
            assert!(invalid.parse::<Concurrency>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn out_of_range_numbers_are_rejected() {
        for invalid in ["0", "-1", "NaN", "inf", "many"] {
            assert!(parse_positive(invalid).is_err(), "{invalid}");
        }
        assert_eq!(parse_availability("total"), Ok(1.0));
        assert!(parse_availability("1.1").is_err());
    }
}
