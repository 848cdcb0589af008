//! The `flood` and `mix` modes, which write requests as fast as the pipe accepts them, without
//! waiting for replies.

use std::io::Write as _;
use std::time::Duration;

use anyhow::Result;

use crate::affinity::CorePlacement;
use crate::args::MaelstromOptions;
use crate::metrics::{self, Metric};
use crate::node::{self, NodeProcess, NodeSpec};
use crate::ping;
use crate::requests::{self, PregeneratedRequests, SEED, SendRequestWriter};
use crate::usage::UsageMeter;

/// Runs `flood` mode: sends only, round-robin over the keys.
pub(crate) fn run_flood(options: &MaelstromOptions, spec: &NodeSpec) -> Result<Vec<Metric>> {
    let requests = PregeneratedRequests::generate_sends(options, options.requests);
    node::run_with_node(spec, CorePlacement::Separate, |node| measure_throughput(node, &requests))
}

/// Runs `mix` mode: half sends, the rest tail polls and offset requests. Latencies are measured
/// with one request in flight.
pub(crate) fn run_mix(options: &MaelstromOptions, spec: &NodeSpec) -> Result<Vec<Metric>> {
    let generate_requests = |count| {
        let mut mix = MixedWorkload::new(SendRequestWriter::new(options));
        PregeneratedRequests::generate(count, |lines, number| mix.write_request(lines, number))
    };
    let requests = generate_requests(options.requests.get().into());
    let throughput = node::run_with_node(spec, CorePlacement::Separate, |node| {
        measure_throughput(node, &requests)
    })?;
    let requests = generate_requests(options.round_trips.get().into());
    let round_trips = node::run_with_node(spec, CorePlacement::Shared, |node| {
        ping::measure_round_trips(node, &requests)
    })?;
    Ok(throughput.into_iter().chain(metrics::latency_percentiles(round_trips.latencies)).collect())
}

/// What is measured when the last reply arrives.
struct AtLastReply {
    elapsed: Duration,
    /// `None` if the node has already exited.
    peak_kib: Option<u32>,
}

/// Writes all requests while reading replies. Closes the node's stdin after the last request, so
/// that a missing reply is detected immediately.
fn measure_throughput(
    node: &mut NodeProcess,
    requests: &PregeneratedRequests,
) -> Result<Vec<Metric>> {
    let stats = node.stats.clone();
    let meter = UsageMeter::start(&stats)?;
    let (peak_before_close_kib, at_last_reply) = node.write_and_read(
        |stdin| {
            let written = stdin.as_mut().map_or(Ok(()), |stdin| stdin.write_all(&requests.lines));
            // The node may exit once its stdin is closed, and its peak is then unreadable.
            let peak_kib = stats.peak_kib();
            *stdin = None;
            written.map(|()| peak_kib)
        },
        |replies| {
            replies.read_until_count(requests.count)?;
            let measured = AtLastReply { elapsed: meter.elapsed(), peak_kib: stats.peak_kib() };
            replies.finish(requests.count)?;
            Ok(measured)
        },
    )?;
    let peak_kib = at_last_reply.peak_kib.max(peak_before_close_kib);
    let usage = meter.final_usage(at_last_reply.elapsed, peak_kib)?;
    Ok(metrics::throughput_metrics(&usage, requests.count))
}

/// A generator for the mixed workload. It tracks the next offset of each key, assuming that a new
/// node assigns consecutive offsets from 0.
struct MixedWorkload {
    sends: SendRequestWriter,
    next_offsets: Vec<u64>,
    rng: fastrand::Rng,
}

impl MixedWorkload {
    fn new(sends: SendRequestWriter) -> Self {
        let next_offsets = (0..sends.keys).map(|_| 0).collect();
        Self { sends, next_offsets, rng: fastrand::Rng::with_seed(SEED) }
    }

    fn write_request(&mut self, lines: &mut Vec<u8>, number: u64) {
        let key = self.rng.usize(..self.next_offsets.len());
        let second_key = (key + 1) % self.next_offsets.len();
        let keys = [key].into_iter().chain((second_key != key).then_some(second_key));
        // The width of each range is the percentage of that request type.
        match self.rng.u32(..100) {
            ..50 => {
                self.next_offsets[key] += 1;
                self.sends.write_to_key(lines, key, number);
            }
            // Poll at most the last two messages of one key and the last message of another.
            50..90 => {
                let tail_offset = |(key, messages)| (key, self.random_tail_offset(key, messages));
                requests::write_poll(lines, number, keys.zip([2, 1]).map(tail_offset));
            }
            90..95 => requests::write_commit_offsets(
                lines,
                number,
                key,
                self.next_offsets[key].saturating_sub(1),
            ),
            _ => requests::write_list_committed_offsets(lines, number, keys),
        }
    }

    /// Returns a random offset at most `messages` before the end of the key's log.
    fn random_tail_offset(&mut self, key: usize, messages: u64) -> u64 {
        self.next_offsets[key].saturating_sub(self.rng.u64(..=messages))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use serde_json::Value;

    use super::*;

    fn generate_bodies(count: u64, keys: u32) -> Vec<Value> {
        let mut mix = MixedWorkload::new(SendRequestWriter { keys, message_bytes: None });
        let requests =
            PregeneratedRequests::generate(count, |lines, number| mix.write_request(lines, number));
        let lines = requests.lines.split_inclusive(|&byte| byte == b'\n');
        lines.map(|line| serde_json::from_slice::<Value>(line).unwrap()["body"].take()).collect()
    }

    #[test]
    fn request_types_have_expected_proportions() {
        let bodies = generate_bodies(20_000, 10);
        assert_eq!(bodies.len(), 20_000);
        let percent = |kind| bodies.iter().filter(|body| body["type"] == kind).count() / 200;
        assert!((49..=51).contains(&percent("send")));
        assert!((39..=41).contains(&percent("poll")));
        assert!((4..=5).contains(&percent("commit_offsets")));
        assert!((4..=5).contains(&percent("list_committed_offsets")));
    }

    #[test]
    fn polls_and_commits_target_the_tail() {
        for keys in [1, 2, 10] {
            let mut sent = HashMap::<String, u64>::new();
            for body in generate_bodies(5_000, keys) {
                let sent_to = |key: &str| sent.get(key).copied().unwrap_or(0);
                let offsets = || body["offsets"].as_object().unwrap().iter();
                let lags =
                    || offsets().map(|(key, offset)| sent_to(key) - offset.as_u64().unwrap());
                match body["type"].as_str().unwrap() {
                    "send" => *sent.entry(body["key"].as_str().unwrap().into()).or_default() += 1,
                    "poll" => {
                        assert_eq!(offsets().len(), usize::min(2, keys.try_into().unwrap()));
                        assert!(lags().sum::<u64>() <= 3);
                    }
                    "commit_offsets" => assert!(lags().all(|messages| messages <= 1)),
                    _ => {}
                }
            }
        }
    }
}
