//! The `ping` mode, which keeps exactly one request in flight.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::affinity::CorePlacement;
use crate::args::MaelstromOptions;
use crate::metrics::{self, Metric};
use crate::node::{self, NodeProcess, NodeSpec};
use crate::replies::check_ok;
use crate::requests::PregeneratedRequests;
use crate::usage::{ResourceUsage, UsageMeter};

/// The result of sending requests one at a time.
pub(crate) struct RoundTrips {
    usage: ResourceUsage,
    pub(crate) latencies: Vec<Duration>,
}

/// Runs `ping` mode: sends only, sharing one core with the node.
pub(crate) fn run_ping(options: &MaelstromOptions, spec: &NodeSpec) -> Result<Vec<Metric>> {
    let requests = PregeneratedRequests::generate_sends(options, options.round_trips);
    let RoundTrips { usage, latencies } =
        node::run_with_node(spec, CorePlacement::Shared, |node| {
            measure_round_trips(node, &requests)
        })?;
    Ok(metrics::latency_metrics(&usage, latencies))
}

/// Times each request's round trip. Reply validation is not included in the time.
pub(crate) fn measure_round_trips(
    node: &mut NodeProcess,
    requests: &PregeneratedRequests,
) -> Result<RoundTrips> {
    let mut latencies = Vec::with_capacity(usize::try_from(requests.count)?);
    let meter = UsageMeter::start(&node.stats)?;
    for line in requests.lines.split_inclusive(|&byte| byte == b'\n') {
        let sent_at = Instant::now();
        node.write(line)?;
        let reply = node.replies.read_reply()?;
        latencies.push(sent_at.elapsed());
        check_ok(reply)?;
    }
    let usage = meter.current_usage()?;
    node.finish(requests.count)?;
    Ok(RoundTrips { usage, latencies })
}
