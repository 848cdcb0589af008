//! The `straum-load` benchmark client. It runs a node that implements Maelstrom's `kafka` workload
//! as a child process, drives it over pipes, and compares it with a no-op baseline. The `kafka`
//! module benchmarks brokers.

mod affinity;
mod args;
mod baseline;
mod flood;
mod kafka;
mod machine;
mod metrics;
mod node;
mod ping;
mod replies;
mod report;
mod requests;
mod signals;
mod usage;
mod watchdog;
mod window;

use std::env;
use std::io::{self, Write as _};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Parser as _;

use args::{Cli, Command, MaelstromOptions, Mode};
use metrics::format_value;
use node::{NodeRole, NodeSpec};
use report::ModeResults;

/// Exit codes, which mean the same as in `straum-check`.
const EXIT_BAD_ARGUMENTS: u8 = 254;
const EXIT_FAILED: u8 = 255;

fn main() -> ExitCode {
    let result = match Cli::try_parse() {
        Ok(Cli { command: Some(Command::Baseline), .. }) => baseline::run(),
        Ok(Cli { command: Some(Command::Kafka(command)), .. }) => kafka::run(&command),
        Ok(Cli { node, .. }) => node.context("--bin is missing").and_then(|node| run(&node)),
        Err(error) => {
            error.print().ok();
            return ExitCode::from(if error.use_stderr() { EXIT_BAD_ARGUMENTS } else { 0 });
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            writeln!(io::stderr(), "straum-load: {error:#}").ok();
            ExitCode::from(EXIT_FAILED)
        }
    }
}

/// Runs every requested mode and prints the report.
fn run(options: &MaelstromOptions) -> Result<()> {
    let specs = node_specs(options)?;
    signals::kill_node_on_signals()?;
    let mut rows = Vec::new();
    for &mode in &options.mode {
        rows.extend(run_mode(options, mode, &specs)?.to_rows(mode));
    }
    report::print(options, &rows)
}

fn node_specs(options: &MaelstromOptions) -> Result<Vec<NodeSpec>> {
    let node = NodeSpec {
        role: NodeRole::Node,
        bin: options.bin.clone(),
        args: options.node_args.clone(),
    };
    let reference = options.reference.clone().map(|bin| NodeSpec {
        role: NodeRole::Reference,
        bin,
        args: Vec::new(),
    });
    let bin = env::current_exe()
        .context("cannot locate the straum-load executable to start the baseline")?;
    let baseline = NodeSpec { role: NodeRole::Baseline, bin, args: vec!["baseline".into()] };
    Ok([node].into_iter().chain(reference).chain([baseline]).collect())
}

/// Runs one mode, alternating between the nodes so that machine noise affects them equally. Prints
/// a progress line for each run.
fn run_mode(options: &MaelstromOptions, mode: Mode, specs: &[NodeSpec]) -> Result<ModeResults> {
    let mut runs = ModeResults::default();
    for number in 1..=options.runs.get() {
        for spec in specs {
            let metrics = match mode {
                Mode::Flood => flood::run_flood(options, spec),
                Mode::Mix => flood::run_mix(options, spec),
                Mode::Window => window::run_window(options, spec),
                Mode::Ping => ping::run_ping(options, spec),
            }?;

            let mode = mode.name();
            let role = spec.role.name();
            let summary =
                metrics.iter().map(|(name, value)| format!("  {name} {}", format_value(*value)));
            let summary: String = summary.collect();
            writeln!(io::stderr(), "{mode} {number}/{} {role:9}{summary}", options.runs).ok();
            runs.for_role_mut(spec.role).push(metrics);
        }
    }
    Ok(runs)
}
