//! The `straum-check` binary. Each subcommand has its own module.

mod analyze;
mod args;
mod kafka;
mod run_dir;
mod terminal;
mod test;
mod verdict;

use std::io::Write;
use std::process::ExitCode;

use clap::Parser;
use straum_check::checker::Validity;

use crate::args::{Cli, Command};

/// Exit code for invalid arguments. All exit codes follow Jepsen's `cli.clj`.
const EXIT_INVALID_ARGUMENTS: u8 = 254;

/// Exit code when a node exits unexpectedly or fails to start, or `straum-check` itself fails.
const EXIT_CRASHED: u8 = 255;

/// The result of a subcommand, which determines the exit code.
enum ExitReason {
    Checked(Validity),
    Crashed,
}

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            error.print().ok();
            return ExitCode::from(if error.use_stderr() { EXIT_INVALID_ARGUMENTS } else { 0 });
        }
    };
    let exit = match cli.command {
        Command::Test(options) => test::run(&options),
        Command::Kafka(options) => kafka::run(&options),
        Command::Analyze(options) => analyze::run(&options),
    };
    ExitCode::from(match exit {
        Ok(ExitReason::Checked(Validity::Valid)) => 0,
        Ok(ExitReason::Checked(Validity::Invalid)) => 1,
        Ok(ExitReason::Checked(Validity::Unknown)) => 2,
        Ok(ExitReason::Crashed) => EXIT_CRASHED,
        Err(error) => {
            writeln!(std::io::stderr(), "straum-check: {error:#}").ok();
            EXIT_CRASHED
        }
    })
}
