//! The judge of brokers (`straum-check kafka`) finds no bug in this broker, and finds each bug that is planted.

use std::thread;

use crate::common::server;
use crate::faulty_broker::Bug;
use straum::net::listener::{Listener, accept};
use straum::transactions::enforce_timeouts;
use straum_check::checker::{Validity, Verdict, check};
use straum_check::kafka::fault::Kind;
use straum_check::kafka::machine::Machine;
use straum_check::kafka::{Brokers, Settings, run};
use straum_check::run::{Observer, RunProgress};
use straum_check::time::{Nanos, SECOND};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

/// The largest number of runs until a planted bug must be found; most need one.
const TRIES: u64 = 20;

/// The duration of a workload.
const TIME_LIMIT: Nanos = 4 * SECOND;

fn judged(broker: &mut Brokers, rate: f64, seed: u64, observer: &mut dyn Observer) -> Verdict {
    judged_with(&settings(rate, seed), broker, observer)
}

fn settings(rate: f64, seed: u64) -> Settings {
    Settings {
        clients: 2,
        groups: 2,
        transactions: false,
        time_limit_ns: TIME_LIMIT,
        rate,
        fault_interval_ns: SECOND / 2,
        seed,
    }
}

fn judged_with(settings: &Settings, broker: &mut Brokers, observer: &mut dyn Observer) -> Verdict {
    let record = run(settings, broker, observer).unwrap();
    assert_eq!(record.history.crash, None);
    check(&record.history, None)
}

/// Ends a run in which clients wait for ever, after 11 seconds without another fault.
#[derive(Default)]
struct Impatient {
    now: Nanos,
    quiet_since: Nanos,
}

impl Observer for Impatient {
    fn progress(&mut self, snapshot: &RunProgress) {
        self.now = snapshot.elapsed_ns;
        if snapshot.phase == "workload" || !snapshot.faults.is_empty() {
            self.quiet_since = self.now;
        }
    }

    fn stop(&mut self) -> bool {
        self.now - self.quiet_since > 11 * SECOND
    }
}

#[test]
fn every_planted_bug_is_found_and_nothing_where_there_is_none() {
    let runtime = Runtime::new().unwrap();
    let start = |bug| {
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let server = server();
        runtime.spawn(enforce_timeouts(server.broker.clone())); // Some producers crash in a transaction.
        runtime.spawn(accept(server, listener, Listener::default()));
        crate::faulty_broker::start(address, bug)
    };
    let look = |bug: Option<Bug>, transactions, address, seed| {
        // This bug shows only if the producer has sent more to the same partition by then.
        let rate = if bug == Some(Bug::RefuseAndGoOn) { 1_000.0 } else { 100.0 };
        // What comes back counts only if it was gone for 5 seconds.
        let time_limit_ns = if bug == Some(Bug::BringBack) { 3 * TIME_LIMIT } else { TIME_LIMIT };
        let broker = &mut Brokers::Running(vec![address]);
        let settings = Settings { time_limit_ns, transactions, ..settings(rate, seed) };
        match bug {
            Some(_) => judged_with(&settings, broker, &mut Impatient::default()),
            None => judged_with(&settings, broker, &mut ()), // However busy the machine is, it ends.
        }
    };
    let find = |bug: Bug, address| {
        let is_found = |seed| {
            let found = look(Some(bug), bug.is_of_transactions(), address, seed).findings;
            let names: Vec<_> = found.iter().map(|finding| finding.name).collect();
            println!("{bug:?}, seed {seed}: {names:?}");
            names.iter().any(|name| bug.anomalies().contains(name))
        };
        // A bug strikes by count, so a run may miss the moment at which it shows.
        assert!((1..=TRIES).any(is_found), "{bug:?} is not found");
    };
    thread::scope(|scope| {
        for bug in Bug::all() {
            let address = start(Some(bug));
            scope.spawn(move || find(bug, address));
        }
        for transactions in [false, true] {
            let address = start(None);
            scope.spawn(move || {
                let verdict = look(None, transactions, address, 1);
                assert_eq!(verdict.validity, Validity::Valid, "{verdict:#?}");
            });
        }
    });
}

#[test]
fn the_program_is_valid_though_it_is_killed_and_halted() {
    let folder = TempDir::new().unwrap();
    let program = env!("CARGO_BIN_EXE_straum").into();
    let arguments = ["--data-dir={dir}", "--listen=127.0.0.1:{port}"].map(str::to_owned);
    let faults = vec![Kind::Kill, Kind::Pause];
    let mut machine = Machine::new(program, &arguments, folder.path(), &faults, 1).unwrap();
    machine.wait_until_ready(|| false).unwrap();
    let verdict = judged(&mut Brokers::Managed(vec![machine], faults), 500.0, 1, &mut ());
    assert_eq!(verdict.validity, Validity::Valid, "{verdict:#?}");
}

#[test]
fn brokers_that_share_a_store_are_valid_though_each_is_killed_and_halted() {
    let folder = TempDir::new().unwrap();
    let store = format!("--store=file://{}/store", folder.path().display());
    let arguments = [store, "--listen=127.0.0.1:{port}".into(), "--linger=5".into()];
    let faults = vec![Kind::Kill, Kind::Pause];
    let start = |seed: u64| {
        let program = env!("CARGO_BIN_EXE_straum").into();
        let folder = folder.path().join(format!("broker-{seed}"));
        let mut machine = Machine::new(program, &arguments, &folder, &faults, seed).unwrap();
        machine.wait_until_ready(|| false).unwrap();
        machine
    };
    let mut machines = Brokers::Managed((1..=3).map(start).collect(), faults.clone());
    let verdict = judged(&mut machines, 200.0, 1, &mut ());
    assert_eq!(verdict.validity, Validity::Valid, "{verdict:#?}");
}
