//! The `maelstrom-kafka` binary: options, logging and exit codes.

mod serve;

use std::io::Write;
use std::process::ExitCode;

use clap::Parser;
use clap::builder::TypedValueParser;
use log::LevelFilter;

use crate::serve::ServeError;

/// The exit codes of failures, as listed in [`LONG_HELP`].
const EXIT_IO_ERROR: u8 = 1;
const EXIT_UNREADABLE_JOURNAL: u8 = 5;

/// Large enough for Maelstrom's final polls, which have only seconds to read every log.
const DEFAULT_MAX_POLL_BYTES: u64 = 4 * 1024 * 1024;

/// A Kafka-style log for Maelstrom's `kafka` workload.
///
/// Reads requests from stdin and writes replies to stdout, one JSON object per line. A single node
/// keeps all data in memory until it exits. A cluster stores all data in lin-kv, and every node
/// serves the same logs.
#[derive(Debug, Parser)]
#[command(version, after_long_help = LONG_HELP)]
struct Options {
    /// Maximum total size of the messages in a poll reply, shared fairly among its keys.
    ///
    /// Each message counts as its size plus 24 bytes. The first available message is always
    /// returned, even if it exceeds the limit.
    #[arg(long, value_name = "BYTES", default_value_t = DEFAULT_MAX_POLL_BYTES)]
    max_poll_bytes: u64,

    /// Log level for stderr.
    ///
    /// `error` logs fatal errors, `warn` adds ignored input lines, and `info` adds startup and
    /// shutdown.
    #[arg(
        long,
        value_name = "LEVEL",
        default_value = "warn",
        value_parser = clap::builder::PossibleValuesParser::new(["off", "error", "warn", "info"])
            .try_map(|level| level.parse::<LevelFilter>())
    )]
    log_level: LevelFilter,
}

const LONG_HELP: &str = r#"Requests: init, send, poll, commit_offsets, list_committed_offsets.

Example:
maelstrom-kafka <<END
{"src":"c1","dest":"n0","body":{"type":"init","node_id":"n0","node_ids":["n0"],"msg_id":1}}
{"src":"c1","dest":"n0","body":{"type":"send","key":"k1","msg":"hello","msg_id":2}}
{"src":"c1","dest":"n0","body":{"type":"poll","offsets":{"k1":0},"msg_id":3}}
END

Under Maelstrom:
  ./maelstrom test -w kafka --bin target/release/maelstrom-kafka \
    --node-count 1 --concurrency 2n --time-limit 20 --rate 1000

  With --node-count 2 or more, the nodes form a cluster backed by lin-kv.

Exit codes:
  0  end of input
  1  stdin could not be read, or stdout could not be written
  2  unknown option or invalid value
  5  cluster only: lin-kv holds an entry that this build cannot decode;
     restarting will not help (see stderr)"#;

fn main() -> ExitCode {
    let options = Options::parse();
    init_logging(options.log_level);
    log::info!(version = env!("CARGO_PKG_VERSION"); "started");

    match serve::serve(options.max_poll_bytes) {
        Ok(()) => {
            log::info!("stopped: end of input");
            ExitCode::SUCCESS
        }
        Err(ServeError::Io(reason)) => report_failure(EXIT_IO_ERROR, &reason),
        Err(ServeError::Unreadable(reason)) => report_failure(EXIT_UNREADABLE_JOURNAL, &reason),
    }
}

fn init_logging(max_level: LevelFilter) {
    env_logger::Builder::new()
        .filter_level(max_level)
        .format(|out, record| {
            let level = record.level().as_str().to_ascii_lowercase();
            write!(out, "maelstrom-kafka: {level}: {}", record.args())?;
            env_logger::fmt::default_kv_format(out, record.key_values())?;
            writeln!(out)
        })
        .init();
}

fn report_failure(code: u8, reason: &str) -> ExitCode {
    log::error!(error:% = reason; "node failed");
    ExitCode::from(code)
}
