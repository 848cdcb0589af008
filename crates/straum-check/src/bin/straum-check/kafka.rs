//! `straum-check kafka`: runs clients against brokers and checks the history.

use std::path::Path;

use anyhow::{Context, Result, anyhow};
use straum_check::kafka::machine::BrokerMachine;
use straum_check::kafka::{self, BrokersUnderTest, KafkaRunSettings};
use straum_check::run::RunObserver;
use straum_check::time::from_seconds;

use crate::ExitReason;
use crate::args::{KafkaArgs, join_fault_names};
use crate::run_dir::RunContext;
use crate::terminal::TerminalObserver;
use crate::verdict::{self, print_status};

pub(crate) fn run(options: &KafkaArgs) -> Result<ExitReason> {
    let context = RunContext::new(&options.run)?;
    let settings = KafkaRunSettings {
        clients: options.concurrency,
        groups: options.groups,
        transactions: options.transactions,
        share: options.share,
        time_limit_ns: from_seconds(options.time_limit),
        rate: options.rate,
        fault_interval_ns: from_seconds(options.nemesis_interval),
        seed: context.seed,
    };
    print_status(&format!(
        "testing {}: {} messages/s for {} s, seed {}, output in {}",
        target_name(options),
        settings.rate,
        options.time_limit,
        context.seed,
        context.dir.display(),
    ));

    let mut observer = TerminalObserver::new(false, false)?;
    let mut brokers = prepare_brokers(options, &context, &mut observer)?;
    let recording = kafka::run(&settings, &mut brokers, &mut observer).context("the run failed")?;
    observer.clear_progress_line();

    let stderr_tails: Vec<String> = match &brokers {
        BrokersUnderTest::External(addresses) => vec![String::new(); addresses.len()],
        BrokersUnderTest::Managed(machines, _) => {
            machines.iter().map(|machine| machine.stderr_tail().join("\n")).collect()
        }
    };
    drop(brokers);
    let options = [
        ("broker", target_name(options)),
        ("concurrency", options.concurrency.to_string()),
        ("groups", options.groups.to_string()),
        ("time limit", format!("{} s", options.time_limit)),
        ("rate", format!("{}/s", options.rate)),
        ("faults", join_fault_names(options.nemesis.iter().map(|kind| kind.name()))),
    ];
    verdict::check_and_report(&context, &options, None, &recording, &stderr_tails)
}

fn prepare_brokers(
    options: &KafkaArgs,
    context: &RunContext,
    observer: &mut TerminalObserver,
) -> Result<BrokersUnderTest> {
    let Some(binary) = &options.bin else {
        return BrokersUnderTest::probe_external(&options.bootstrap)
            .context("cannot reach the broker");
    };
    let mut start = |index: usize, dir: &Path| {
        let args = &options.broker_args;
        let faults = &options.nemesis;
        let seed = context.seed + index as u64;
        let mut machine = BrokerMachine::new(binary.clone(), args, dir, faults, seed)
            .context("cannot start the broker")?;
        machine.wait_until_ready(|| observer.should_stop()).map_err(|error| {
            let tail = machine.stderr_tail().join("\n");
            anyhow!("cannot start the broker: {error}\nlast lines of stderr:\n{tail}")
        })?;
        Ok(machine)
    };
    let machines = match options.node_count {
        1 => vec![start(0, &context.dir)?],
        count => (0..count)
            .map(|index| start(index, &context.dir.join(format!("broker-{index}"))))
            .collect::<Result<_>>()?,
    };
    Ok(BrokersUnderTest::Managed(machines, options.nemesis.clone()))
}

/// Returns the broker binary's path, or the bootstrap addresses.
fn target_name(options: &KafkaArgs) -> String {
    let binary = options.bin.as_ref().map(|binary| binary.display().to_string());
    binary.unwrap_or_else(|| options.bootstrap.join(","))
}
