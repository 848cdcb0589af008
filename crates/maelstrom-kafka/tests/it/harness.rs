//! Simulates clusters with `lin-kv`, clients and faults, on one thread and a virtual clock. A run
//! is determined entirely by its seed.

mod adapter;

use std::fmt::Write;
use std::path::Path;

use maelstrom_kafka::Node;
use straum_check::checker::{Verdict, check};
use straum_check::cluster::simulated::SimulatedCluster;
use straum_check::fault;
use straum_check::history;
use straum_check::measure::measure;
use straum_check::network::{LatencyDistribution, NetworkSettings};
use straum_check::report;
use straum_check::run::{RunRecording, Settings, run};
use straum_check::time::{MILLISECOND, SECOND};

use adapter::NodeAdapter;
pub(crate) use adapter::StoreBug;

/// The maximum total size of the messages in a poll reply.
const MAX_POLL_BYTES: u64 = 4 << 20;

/// Returns settings for a fault-free run: two nodes, a few seconds and a few hundred operations.
pub(crate) fn default_settings(seed: u64) -> Settings {
    Settings {
        node_count: 2,
        concurrency: 6,
        time_limit_ns: 5 * SECOND,
        rate: 100.0,
        network: NetworkSettings::default(),
        faults: Vec::new(),
        fault_interval_ns: SECOND,
        key_count: 5,
        max_writes_per_key: 32,
        seed,
    }
}

/// Returns settings with a random mix of faults, which differs for each seed.
pub(crate) fn random_fault_settings(seed: u64) -> Settings {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut settings = default_settings(seed);
    settings.node_count = rng.usize(2..=5);
    settings.concurrency = settings.node_count * rng.usize(1..=4);
    settings.rate = *rng.choice(&[10.0, 50.0, 200.0]).unwrap();
    settings.network.latency = *rng.choice(&[0, 1, 10, 50]).unwrap() * MILLISECOND;
    settings.network.distribution = LatencyDistribution::Exponential;
    settings.network.loss = *rng.choice(&[0.0, 0.02, 0.1]).unwrap();
    settings.network.duplication = *rng.choice(&[0.0, 0.02, 0.2]).unwrap();
    settings.fault_interval_ns = *rng.choice(&[300, 1000, 2000]).unwrap() * MILLISECOND;
    settings.faults = FAULTS.into_iter().filter(|_| rng.bool()).collect();
    settings
}

/// All fault kinds other than message latency, loss and duplication.
const FAULTS: [fault::FaultKind; 4] = [
    fault::FaultKind::Partition,
    fault::FaultKind::Kill,
    fault::FaultKind::Pause,
    fault::FaultKind::Service,
];

/// Runs a simulated cluster.
pub(crate) fn simulate(settings: &Settings, bug: Option<StoreBug>) -> RunRecording {
    let mut start_counter = settings.seed << 32;
    let mut cluster = SimulatedCluster::new(settings.node_count, move |_| {
        start_counter += 1;
        // Spread the instance ids as if they were random.
        let instance = start_counter.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        Box::new(NodeAdapter::new(Node::new(MAX_POLL_BYTES, instance), bug))
    });
    run(settings, &mut cluster, &mut ()).unwrap()
}

/// Checks a recording, without an availability requirement.
pub(crate) fn check_recording(recording: &RunRecording) -> Verdict {
    check(&recording.history, None)
}

/// Runs a cluster and panics if the checker finds an anomaly, with a report and the command to
/// reproduce it.
pub(crate) fn assert_no_anomalies(settings: &Settings, test_name: &str) -> RunRecording {
    let recording = simulate(settings, None);
    let verdict = check_recording(&recording);
    assert!(
        verdict.findings.is_empty() && recording.history.finished,
        "{}",
        failure_report(settings, &recording, &verdict, test_name)
    );
    recording
}

fn failure_report(
    settings: &Settings,
    recording: &RunRecording,
    verdict: &Verdict,
    test_name: &str,
) -> String {
    let mut text = format!("seed {} is {:?}\n", settings.seed, verdict.validity);
    for finding in &verdict.findings {
        writeln!(text, "  {finding:?}").unwrap();
    }
    for fault in &recording.history.faults {
        writeln!(text, "  {fault:?}").unwrap();
    }
    writeln!(text, "{:?}", recording.history.crash).unwrap();
    let dir = std::env::temp_dir().join(format!("straum-seed-{}", settings.seed));
    // Run again, this time tracing every message.
    let settings = Settings {
        network: NetworkSettings { trace_limit: 100_000, ..settings.network },
        ..settings.clone()
    };
    write_report(&settings, &simulate(&settings, None), verdict, &dir);
    let seed = settings.seed;
    write!(
        text,
        "{settings:?}\nreport: {}/report.html\nreproduce: STRAUM_SEED={seed} cargo test -p \
         maelstrom-kafka --test it {test_name}",
        dir.display()
    )
    .unwrap();
    text
}

fn write_report(settings: &Settings, recording: &RunRecording, verdict: &Verdict, dir: &Path) {
    std::fs::create_dir_all(dir).unwrap();
    let mut file = std::fs::File::create(dir.join("history.jsonl")).unwrap();
    history::file::write(&recording.history, &mut file).unwrap();
    let messages = recording.trace.iter().map(|message| format!("{message:?}\n"));
    std::fs::write(dir.join("messages.txt"), messages.collect::<String>()).unwrap();
    let run = report::FinishedRun {
        options: &[("settings", format!("{settings:?}"))],
        command: "cargo test -p maelstrom-kafka --test it simulation",
        seed: Some(settings.seed),
        started: "on a virtual clock",
        elapsed_ns: recording.elapsed_ns,
        node_count: settings.node_count,
        history: &recording.history,
        verdict,
        measurements: &measure(&recording.history),
        counts: &recording.counts,
        trace: &recording.trace,
        stderr_tails: &vec![String::new(); settings.node_count],
        out: dir,
    };
    report::write_reports(&run).unwrap();
}
