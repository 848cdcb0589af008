//! Runs Maelstrom nodes against a single clock, from the first `init` to the final polls.
//!
//! - `event_loop`: delivers messages and injects faults.
//! - `scheduler`: chooses each client's next request in each of the `phases`.
//! - `nodes`, `workers`, `timers`, `offsets`, `nemesis`: the state of the run.

mod event_loop;
mod nemesis;
mod nodes;
mod offsets;
mod phases;
mod scheduler;
mod timers;
mod workers;

use crate::cluster::Cluster;
use crate::fault;
use crate::history::History;
use crate::measure::OutcomeCounts;
use crate::network::{Envelope, MessageCounts, NetworkSettings, TracedMessage};
use crate::time::{Nanos, SECOND};

/// Client request timeout, from Maelstrom's `client.clj`.
pub(crate) const REQUEST_TIMEOUT: Nanos = 5 * SECOND;

/// Time limit for the final polls to catch up, from Maelstrom's `workload/kafka.clj`.
const FINAL_POLLS_TIMEOUT: Nanos = 10 * SECOND;

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The number of nodes, at least 1.
    pub node_count: usize,
    /// The number of concurrent clients, at least 1.
    pub concurrency: usize,
    /// The duration of the workload.
    pub time_limit_ns: Nanos,
    /// Average operations per second, across all clients.
    pub rate: f64,
    /// Network latency and loss.
    pub network: NetworkSettings,
    /// The kinds of faults to inject.
    pub faults: Vec<fault::FaultKind>,
    /// The mean duration of a fault, and the mean time until the next one.
    pub fault_interval_ns: Nanos,
    /// The number of keys being written at any one time.
    pub key_count: usize,
    /// The number of messages sent to a key before it is replaced by a new key.
    pub max_writes_per_key: u64,
    /// The seed for operations, faults and latencies.
    pub seed: u64,
}

/// Everything recorded during a run.
#[derive(Debug)]
pub struct RunRecording {
    /// The operations and faults.
    pub history: History,
    /// Network message counts, excluding node initialization.
    pub counts: MessageCounts,
    /// The first network messages.
    pub trace: Vec<TracedMessage>,
    /// The time from the start of the run to the end of the workload.
    pub elapsed_ns: Nanos,
}

/// Callbacks for monitoring and stopping a run. The defaults do nothing.
pub trait RunObserver {
    /// Called several times a second.
    fn on_progress(&mut self, _snapshot: &RunProgress) {}
    /// Called when a message is sent.
    fn on_send(&mut self, _envelope: &Envelope) {}
    /// Called when a message is received.
    fn on_receive(&mut self, _envelope: &Envelope) {}
    /// Returns whether to stop the run early. The history up to that point is still recorded.
    fn should_stop(&mut self) -> bool {
        false
    }
}

/// A no-op observer.
impl RunObserver for () {}

/// A snapshot of a run's progress.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RunProgress {
    /// The time since the workload started.
    pub elapsed_ns: Nanos,
    /// The duration of the workload.
    pub time_limit_ns: Nanos,
    /// The name of the current phase.
    pub phase: &'static str,
    /// Operation counts so far.
    pub outcomes: OutcomeCounts,
    /// The active faults.
    pub faults: Vec<String>,
}

/// Starts the cluster's nodes, which must all be down, and runs the workload.
///
/// # Errors
/// Returns an error if the harness itself hits an I/O error. Node failures are part of the
/// recording.
pub fn run(
    settings: &Settings,
    cluster: &mut impl Cluster,
    observer: &mut dyn RunObserver,
) -> std::io::Result<RunRecording> {
    event_loop::EventLoop::new(settings, cluster, observer).run()
}

/// Converts an index to the numeric part of a node or client ID.
fn index_to_id(index: usize) -> u32 {
    u32::try_from(index).unwrap_or(u32::MAX)
}
