//! Command-line arguments and help text.

use std::ffi::OsString;
use std::num::NonZeroU32;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{self, PathBuf};

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::kafka::KafkaCommand;

/// The bits of a file mode that allow the owner, the group or others to execute the file.
const EXECUTE_PERMISSIONS: u32 = 0o111;

const AFTER_HELP: &str = "\
Method:
  The node runs as a separate process and exchanges newline-delimited JSON over
  stdin and stdout, as under Maelstrom. It must work standalone: there is no
  network and no service such as lin-kv. Runs alternate between the node and the
  baseline (`straum-load baseline`), which only scans its input for newlines and
  writes 90 fixed bytes per line, one write per read. Every metric is also
  reported as a ratio to the baseline. Pipes have the default capacity (64 KiB)
  unless a process enlarges its own, as the baseline does (256 KiB).

Modes:
  flood     sends, as fast as the pipe accepts them
  mix       50% send, 40% tail poll of two keys, 5% commit_offsets and 5%
            list_committed_offsets, as fast as the pipe accepts them; then
            --round-trips such requests, one at a time
  window    sends, with at most --window in flight
  ping      sends, one at a time
  When requests are sent at full speed, the load generator is pinned to one core
  and the node gets the rest. Otherwise both share one core, because cross-core
  wakeup latency is high and variable and would dominate the result. Sharing a
  core penalizes a node that needs several threads.

Metrics (each is the median of --runs runs; ratio = node median / baseline
median):
  rate_per_s         requests per second of wall-clock time, from the first
                     write to the last reply
  cpu_s_per_million  user and system CPU seconds per million requests. Child
                     processes are not counted, so wrapper scripts should `exec`
  peak_mb            peak resident memory since the process started, in 10^6
                     bytes (VmHWM)
  p50_us ... max_us  latency in microseconds, from writing a request to the end
                     of its reply. In window mode it is measured from when the
                     request entered the window, and the k-th reply is matched
                     to the k-th request

Reducing noise:
  Build with --release and keep the machine idle. Make each run last at least a
  second (--requests 5000000, for which the load generator needs 0.5 GB) and use
  at least five runs. Repeat the whole command, and trust only differences that
  exceed the variation between repetitions. Prefer CPU seconds and their ratio:
  throughput depends heavily on the machine, and a fast node is limited by the
  pipe and the load generator. Check the baseline first: it only moves bytes, so
  if its runs differ by more than 10%, the machine is noisy.

Exit codes:
  0    success
  254  invalid arguments
  255  the node failed, or the measurement could not be taken on this machine. A
       node fails if it exits, produces no output for 30 to 60 s, or returns an
       error, an invalid reply or the wrong number of replies. Its last stderr
       lines are printed

Examples:
  straum-load --bin target/release/maelstrom-kafka
  straum-load --bin target/release/maelstrom-kafka --mode flood,mix \\
    --runs 5 --json
  straum-load --bin ./my-node --reference target/release/maelstrom-kafka
  straum-load --bin /usr/bin/python3 --requests 100000 -- my_node.py";

/// Benchmarks a node that implements Maelstrom's `kafka` workload over pipes, and compares it with
/// a no-op baseline.
#[derive(Debug, Parser)]
#[command(
    version,
    after_help = AFTER_HELP,
    args_override_self = true,
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    disable_help_subcommand = true
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) node: Option<MaelstromOptions>,
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run the no-op baseline node, which replies to every line of stdin with fixed bytes.
    Baseline,
    /// Benchmark a Kafka-compatible broker and print the results as one JSON object.
    #[command(subcommand)]
    Kafka(KafkaCommand),
}

#[derive(Debug, Args)]
pub(crate) struct MaelstromOptions {
    /// Executable of the node to benchmark.
    #[arg(long, value_name = "PATH", value_parser = parse_executable)]
    pub(crate) bin: PathBuf,
    /// Second node to compare with, run without arguments. Adds a column and a ratio to the report.
    #[arg(long, value_name = "PATH", value_parser = parse_executable)]
    pub(crate) reference: Option<PathBuf>,
    /// Workloads to run, described below.
    #[arg(
        long,
        value_enum,
        value_name = "MODES",
        value_delimiter = ',',
        default_value = "flood,mix,window,ping"
    )]
    pub(crate) mode: Vec<Mode>,
    /// Requests per run in the flood, mix and window modes.
    #[arg(long, value_name = "N", default_value = "1000000")]
    pub(crate) requests: NonZeroU32,
    /// Requests per run in ping mode, and individually timed requests in mix mode.
    #[arg(long, value_name = "N", default_value = "20000")]
    pub(crate) round_trips: NonZeroU32,
    /// Maximum number of in-flight requests in window mode.
    #[arg(long, value_name = "N", default_value = "100")]
    pub(crate) window: NonZeroU32,
    /// Number of keys to spread messages over.
    #[arg(
        long,
        value_name = "N",
        default_value = "10",
        value_parser = clap::value_parser!(u32).range(1..=10_000_000)
    )]
    pub(crate) keys: u32,
    /// Send strings of this length instead of small integers.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(10..=1_000_000))]
    pub(crate) message_bytes: Option<u32>,
    /// Number of runs of the node and of the baseline in each mode.
    #[arg(long, value_name = "N", default_value = "3")]
    pub(crate) runs: NonZeroU32,
    /// Print one JSON object instead of the table.
    #[arg(long)]
    pub(crate) json: bool,
    /// Arguments to pass to the node.
    #[arg(last = true, value_name = "ARGS")]
    pub(crate) node_args: Vec<OsString>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Mode {
    Flood,
    Mix,
    Window,
    Ping,
}

impl Mode {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Flood => "flood",
            Self::Mix => "mix",
            Self::Window => "window",
            Self::Ping => "ping",
        }
    }
}

fn parse_executable(text: &str) -> Result<PathBuf, String> {
    let file = path::absolute(text).map_err(|error| error.to_string())?;
    let metadata = file.metadata().map_err(|error| error.to_string())?;
    if !metadata.is_file() || metadata.permissions().mode() & EXECUTE_PERMISSIONS == 0 {
        return Err("not an executable file; to run a script, pass its interpreter".into());
    }
    Ok(file)
}
