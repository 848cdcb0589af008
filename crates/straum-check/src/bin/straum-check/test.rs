//! `straum-check test`: runs Maelstrom nodes and checks the history.

use anyhow::{Context, Result};
use straum_check::cluster::process::{ProcessCluster, StderrSettings};
use straum_check::network::NetworkSettings;
use straum_check::report;
use straum_check::run::{self, Settings};
use straum_check::time::from_seconds;

use crate::ExitReason;
use crate::args::{TestArgs, join_fault_names};
use crate::run_dir::{self, RunContext};
use crate::terminal::TerminalObserver;
use crate::verdict::{self, print_status};

/// Maximum number of network messages traced for the report.
const MAX_TRACED_MESSAGES: usize = 200_000;

pub(crate) fn run(options: &TestArgs) -> Result<ExitReason> {
    let context = RunContext::new(&options.run)?;
    let settings = build_settings(options, context.seed);
    print_status(&format!(
        "testing {}: {}, {}, {} operations/s for {} s, seed {}, output in {}",
        options.bin.display(),
        report::pluralize(settings.node_count as u64, "node"),
        report::pluralize(settings.concurrency as u64, "client"),
        settings.rate,
        options.time_limit,
        context.seed,
        context.dir.display(),
    ));

    let stderr = StderrSettings { log_dir: Some(context.dir.clone()), echo: options.log_stderr };
    let binary = options.bin.clone();
    let args = options.node_args.clone();
    let started_ms = run_dir::now_ms();
    let mut nodes = ProcessCluster::new(binary, args, settings.node_count, &stderr)
        .context("cannot prepare the nodes")?;
    let mut observer = TerminalObserver::new(options.log_net_send, options.log_net_recv)?;
    let mut recording = run::run(&settings, &mut nodes, &mut observer).context("the run failed")?;
    recording.history.started_ms = started_ms;
    observer.clear_progress_line();
    let stderr_tails: Vec<String> =
        (0..settings.node_count).map(|node| nodes.stderr_tail(node).join("\n")).collect();
    drop(nodes);

    let latency = format!("{} ms, {:?}", options.latency, options.latency_dist).to_lowercase();
    let reported_options = [
        ("workload", options.workload.clone()),
        ("bin", options.bin.display().to_string()),
        ("nodes", settings.node_count.to_string()),
        ("clients", settings.concurrency.to_string()),
        ("time limit", format!("{} s", options.time_limit)),
        ("rate", format!("{}/s", options.rate)),
        ("latency", latency),
        ("faults", join_fault_names(options.nemesis.iter().map(|kind| kind.name()))),
        ("key count", options.key_count.to_string()),
        ("writes per key", options.max_writes_per_key.to_string()),
    ];
    verdict::check_and_report(
        &context,
        &reported_options,
        options.availability,
        &recording,
        &stderr_tails,
    )
}

fn build_settings(options: &TestArgs, seed: u64) -> Settings {
    Settings {
        node_count: options.node_count,
        concurrency: options.concurrency.client_count(options.node_count),
        time_limit_ns: from_seconds(options.time_limit),
        rate: options.rate,
        network: NetworkSettings {
            latency: from_seconds(options.latency / 1_000.0),
            distribution: options.latency_dist.into(),
            loss: 0.0,
            duplication: 0.0,
            trace_limit: MAX_TRACED_MESSAGES,
        },
        faults: options.nemesis.clone(),
        fault_interval_ns: from_seconds(options.nemesis_interval),
        key_count: options.key_count,
        max_writes_per_key: options.max_writes_per_key,
        seed,
    }
}
