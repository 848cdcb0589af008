//! The checker (`straum-check kafka`) finds no anomaly in this broker, and detects every injected
//! bug.

use std::sync::Mutex;
use std::{iter, thread};

use straum_broker::background::transactions::enforce_timeouts;
use straum_broker::net::listener::{ListenerConfig, accept_connections};
use straum_check::checker::{Validity, Verdict, check};
use straum_check::kafka::fault::BrokerFaultKind;
use straum_check::kafka::machine::BrokerMachine;
use straum_check::kafka::{BrokersUnderTest, KafkaRunSettings, run};
use straum_check::run::{RunObserver, RunProgress};
use straum_check::time::{Nanos, SECOND};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::runtime::Builder;

use crate::broker_process::BINARY;
use crate::common::in_memory_server;
use crate::faulty_broker::Bug;

/// The maximum number of runs to detect an injected bug beside the runs for other bugs, and then
/// alone. Most bugs need one.
const MAX_CONCURRENT_ATTEMPTS: u64 = 3;
const MAX_SOLE_ATTEMPTS: u64 = 12;

/// The number of injected bugs that are checked at a time. Runs mostly wait, but each has dozens of
/// threads, so all at once would starve each other and the other tests on a busy machine.
const CONCURRENT_RUNS: usize = 8;

/// The duration of a workload.
const TIME_LIMIT: Nanos = 4 * SECOND;

/// Runs the workload under faults, with the time limit and the fault interval multiplied by `scale`.
fn run_and_check(broker: &mut BrokersUnderTest, rate: f64, scale: u64) -> Verdict {
    let mut settings = settings(rate, 1);
    settings.time_limit_ns *= scale;
    settings.fault_interval_ns *= scale;
    run_and_check_with(&settings, broker, &mut ())
}

fn settings(rate: f64, seed: u64) -> KafkaRunSettings {
    KafkaRunSettings {
        clients: 2,
        groups: 2,
        transactions: false,
        share: false,
        time_limit_ns: TIME_LIMIT,
        rate,
        fault_interval_ns: SECOND / 2,
        seed,
    }
}

fn run_and_check_with(
    settings: &KafkaRunSettings,
    broker: &mut BrokersUnderTest,
    observer: &mut dyn RunObserver,
) -> Verdict {
    let output = run(settings, broker, observer).unwrap();
    assert_eq!(output.history.crash, None);
    check(&output.history, None)
}

/// Stops a run whose clients hang, 11 seconds after the workload and the last fault have ended.
#[derive(Default)]
struct HangWatchdog {
    now: Nanos,
    quiet_since: Nanos,
}

impl RunObserver for HangWatchdog {
    fn on_progress(&mut self, progress: &RunProgress) {
        self.now = progress.elapsed_ns;
        if progress.phase == "workload" || !progress.faults.is_empty() {
            self.quiet_since = self.now;
        }
    }

    fn should_stop(&mut self) -> bool {
        self.now - self.quiet_since > 11 * SECOND
    }
}

#[test]
#[ignore = "slow"]
fn checker_detects_every_injected_bug_without_false_positives() {
    // On a shared runtime, the hundreds of client threads would starve the brokers.
    let start = |bug| {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let server = in_memory_server();
        runtime.spawn(enforce_timeouts(server.broker.clone())); // Some producers crash mid-transaction.
        runtime.spawn(straum_broker::background::share_groups::run_maintenance(
            server.broker.clone(),
            server.metrics.clone(),
        ));
        runtime.spawn(accept_connections(server, listener, ListenerConfig::default()));
        (crate::faulty_broker::start_proxy(address, bug), runtime)
    };
    let check_run = |bug: Option<Bug>, (transactions, share), address, seed, scale: u64| {
        // This bug is only visible if the producer has further batches in flight to the partition.
        let rate = if bug == Some(Bug::RejectAndContinue) { 1_000.0 } else { 100.0 };
        let broker = &mut BrokersUnderTest::External(vec![address]);
        // The third client uses version 1 of the transaction protocol.
        let clients = if transactions && bug.is_none() { 3 } else { 2 };
        let settings = KafkaRunSettings {
            clients,
            time_limit_ns: scale * TIME_LIMIT,
            transactions,
            share,
            ..settings(rate, seed)
        };
        match bug {
            Some(_) => run_and_check_with(&settings, broker, &mut HangWatchdog::default()),
            None => run_and_check_with(&settings, broker, &mut ()), // Finishes even on a busy machine.
        }
    };
    let is_detected = |bug: Bug, max_attempts: u64| {
        let (address, _runtime) = start(Some(bug));
        let is_detected_in = |attempt: u64| {
            let workload = (bug.needs_transactions(), bug.needs_share_groups());
            // A resurrected record only counts as an anomaly if it was absent for 5 seconds.
            let scale = attempt.max(if bug == Bug::ResurrectRecord { 3 } else { 1 });
            let findings = check_run(Some(bug), workload, address, attempt, scale).findings;
            let names: Vec<_> = findings.iter().map(|finding| finding.name).collect();
            println!("{bug:?}, attempt {attempt}: {names:?}");
            names.iter().any(|name| bug.expected_anomalies().contains(name))
        };
        // Bugs trigger on a counter, so a single run may miss the window in which one is visible.
        // Each attempt is longer than the last, because little happens in a short run under load.
        (1..=max_attempts).any(is_detected_in)
    };
    let bugs = Mutex::new(Bug::all());
    let next_bug = || bugs.lock().unwrap().next();
    let missed: Vec<_> = thread::scope(|scope| {
        let is_missed = |bug: &Bug| !is_detected(*bug, MAX_CONCURRENT_ATTEMPTS);
        let find_missed = move || iter::from_fn(next_bug).filter(is_missed).collect::<Vec<_>>();
        let threads: Vec<_> = (0..CONCURRENT_RUNS).map(|_| scope.spawn(find_missed)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    // On a busy machine, concurrent runs starve each other for as long as they are repeated.
    for bug in missed {
        assert!(is_detected(bug, MAX_SOLE_ATTEMPTS), "{bug:?} was not detected");
    }
    thread::scope(|scope| {
        for workload in [(false, false), (true, false), (false, true), (true, true)] {
            scope.spawn(move || {
                assert_valid(|scale| {
                    let (address, _runtime) = start(None);
                    check_run(None, workload, address, 1, scale)
                });
            });
        }
    });
}

/// Asserts that a run is valid. A busy machine can starve a run this short: a client waits for ten
/// seconds, brokers are down for all attempts of a rare operation, or too little happens for a
/// verdict. Only such a run is repeated, with a larger time scale as its argument; any other anomaly
/// fails at once.
fn assert_valid(run: impl Fn(u64) -> Verdict) {
    let is_starved = |verdict: &Verdict| {
        let mut names = verdict.findings.iter().map(|finding| finding.name);
        // Stuck clients can use up the time in which a group must catch up.
        let is_stuck = names.clone().any(|name| name == "stuck");
        verdict.validity != Validity::Valid
            && names.all(|name| {
                ["never-succeeds", "stuck"].contains(&name) || is_stuck && name == "unprocessed"
            })
    };
    let verdict = [1, 2, 4].into_iter().map(&run).find(|verdict| !is_starved(verdict));
    let verdict = verdict.unwrap_or_else(|| run(8));
    assert_eq!(verdict.validity, Validity::Valid, "{verdict:#?}");
}

#[test]
#[ignore = "slow"]
fn standalone_broker_is_valid_under_kills_and_pauses() {
    assert_valid(check_standalone_broker);
}

#[test]
#[ignore = "slow"]
fn cluster_is_valid_under_kills_and_pauses() {
    assert_valid(check_cluster);
}

fn check_standalone_broker(scale: u64) -> Verdict {
    let dir = TempDir::new().unwrap();
    let arguments = ["serve", "--data-dir={dir}", "--listen=127.0.0.1:{port}"].map(str::to_owned);
    let faults = vec![BrokerFaultKind::Kill, BrokerFaultKind::Pause];
    let mut machine =
        BrokerMachine::new(BINARY.into(), &arguments, dir.path(), &faults, 1).unwrap();
    machine.wait_until_ready(|| false).unwrap();
    run_and_check(&mut BrokersUnderTest::Managed(vec![machine], faults), 500.0, scale)
}

fn check_cluster(scale: u64) -> Verdict {
    let dir = TempDir::new().unwrap();
    let store = format!("--store=file://{}/store", dir.path().display());
    let arguments =
        ["serve".into(), store, "--listen=127.0.0.1:{port}".into(), "--linger=5".into()];
    let faults = vec![BrokerFaultKind::Kill, BrokerFaultKind::Pause];
    let start = |seed: u64| {
        let dir = dir.path().join(format!("broker-{seed}"));
        let mut machine =
            BrokerMachine::new(BINARY.into(), &arguments, &dir, &faults, seed).unwrap();
        machine.wait_until_ready(|| false).unwrap();
        machine
    };
    let mut machines = BrokersUnderTest::Managed((1..=3).map(start).collect(), faults.clone());
    run_and_check(&mut machines, 200.0, scale)
}
