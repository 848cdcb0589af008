//! Helpers that run the faulty node on a virtual clock.

use std::cell::Cell;
use std::rc::Rc;

use straum_check::checker::{Verdict, check};
use straum_check::cluster::simulated::{Node, SimulatedCluster};
use straum_check::network::{LatencyDistribution, NetworkSettings};
use straum_check::run::{RunObserver, RunRecording, Settings, run};
use straum_check::time::{MILLISECOND, Nanos, SECOND};

use crate::faulty_node::bugs::BugSpec;
use crate::faulty_node::node::{FaultyNode, StorageMode};

/// Returns settings for a run with one node, a few hundred operations and no faults.
pub(crate) fn default_settings(seed: u64) -> Settings {
    Settings {
        node_count: 1,
        concurrency: 4,
        time_limit_ns: 8 * SECOND,
        rate: 100.0,
        network: NetworkSettings {
            latency: 0,
            distribution: LatencyDistribution::Constant,
            loss: 0.0,
            duplication: 0.0,
            trace_limit: 0,
        },
        faults: Vec::new(),
        fault_interval_ns: SECOND,
        key_count: 10,
        max_writes_per_key: 16,
        seed,
    }
}

/// Sets an exponentially distributed network latency.
pub(crate) fn set_latency(settings: &mut Settings, mean_ms: u64) {
    settings.network.latency = mean_ms * MILLISECOND;
    settings.network.distribution = LatencyDistribution::Exponential;
}

/// Runs a cluster of faulty nodes. As with real processes, the run ends if a node exits.
pub(crate) fn simulate(settings: &Settings, storage: StorageMode, bugs: &[&str]) -> RunRecording {
    let bugs: Vec<BugSpec> = bugs.iter().map(|bug| bug.parse().unwrap()).collect();
    let exited = Rc::new(Cell::new(false));
    let shared = Rc::clone(&exited);
    let mut cluster = SimulatedCluster::new(settings.node_count, move |_| {
        let node = FaultyNode::new(storage, bugs.clone());
        Box::new(NodeAdapter { node, exited: Rc::clone(&shared) })
    });
    run(settings, &mut cluster, &mut StopOnExitObserver(exited)).unwrap()
}

/// Checks the history of a recording.
pub(crate) fn check_recording(recording: &RunRecording) -> Verdict {
    check(&recording.history, None)
}

/// Returns the names of the findings, in order.
pub(crate) fn finding_names(verdict: &Verdict) -> Vec<&'static str> {
    verdict.findings.iter().map(|finding| finding.name).collect()
}

struct NodeAdapter {
    node: FaultyNode,
    exited: Rc<Cell<bool>>,
}

impl Node for NodeAdapter {
    fn receive(&mut self, now: Nanos, line: &[u8], out: &mut Vec<Vec<u8>>) {
        self.node.receive(now, line, out);
        self.exited.set(self.exited.get() || self.node.exit_reason().is_some());
    }

    fn next_timer(&self) -> Option<Nanos> {
        self.node.next_timer()
    }

    fn on_timer(&mut self, now: Nanos, out: &mut Vec<Vec<u8>>) {
        self.node.on_timer(now, out);
    }
}

struct StopOnExitObserver(Rc<Cell<bool>>);

impl RunObserver for StopOnExitObserver {
    fn should_stop(&mut self) -> bool {
        self.0.get()
    }
}
