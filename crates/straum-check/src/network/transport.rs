//! Message transport with latency, loss, duplication and partitions. The caller supplies the
//! current time.

use std::cmp::{Ordering, Reverse};
use std::collections::{BinaryHeap, HashSet, VecDeque};

use fastrand::Rng;

use super::counts::is_between_servers;
use super::{Address, Envelope, LatencyDistribution, MessageCounts, TracedMessage};
use crate::time::Nanos;

/// Settings for traffic between nodes, and between nodes and services. Client traffic is never
/// delayed, lost or duplicated.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct NetworkSettings {
    /// The mean latency.
    pub latency: Nanos,
    /// The latency distribution.
    pub distribution: LatencyDistribution,
    /// The probability that a message is lost, from 0 to 1.
    pub loss: f64,
    /// The probability that a message is delivered twice, from 0 to 1.
    pub duplication: f64,
    /// The number of messages to trace, starting with the first.
    pub trace_limit: usize,
}

/// A simulated network. Delivery is deterministic for a given seed and sequence of calls.
#[derive(Debug)]
pub(crate) struct Network {
    settings: NetworkSettings,
    rng: Rng,
    /// Zero-latency messages in send order. This keeps most messages out of the heap.
    immediate: VecDeque<InFlightMessage>,
    /// Messages with latency.
    delayed: BinaryHeap<Reverse<InFlightMessage>>,
    /// The sequence number of the next message.
    next_sequence: u64,
    /// The partitioned node pairs, stored in both directions.
    blocked_pairs: HashSet<Route>,
    counts: MessageCounts,
    trace: Vec<TracedMessage>,
}

/// The direction from one node to another.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Route {
    src: u32,
    dest: u32,
}

/// An in-flight message, ordered by arrival time and then by send order.
#[derive(Debug)]
struct InFlightMessage {
    arrives_at: Nanos,
    sequence: u64,
    trace_index: Option<usize>,
    envelope: Envelope,
}

impl InFlightMessage {
    fn sort_key(&self) -> (Nanos, u64) {
        (self.arrives_at, self.sequence)
    }
}

impl Ord for InFlightMessage {
    fn cmp(&self, other: &Self) -> Ordering {
        self.sort_key().cmp(&other.sort_key())
    }
}

impl PartialOrd for InFlightMessage {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for InFlightMessage {
    fn eq(&self, other: &Self) -> bool {
        self.sort_key() == other.sort_key()
    }
}

impl Eq for InFlightMessage {}

impl Network {
    /// Creates a network with no partitions.
    pub(crate) fn new(settings: NetworkSettings, seed: u64) -> Self {
        Self {
            settings,
            rng: Rng::with_seed(seed),
            immediate: VecDeque::new(),
            delayed: BinaryHeap::new(),
            next_sequence: 0,
            blocked_pairs: HashSet::new(),
            counts: MessageCounts::default(),
            trace: Vec::new(),
        }
    }

    /// Sends a message. `now` must not decrease between calls.
    pub(crate) fn send(&mut self, now: Nanos, envelope: Envelope) {
        self.counts.record(&envelope);
        let trace_index = self.record_trace(now, &envelope);
        if !is_between_servers(&envelope) {
            return self.schedule_delivery(now, 0, trace_index, envelope);
        }
        if self.random_bool(self.settings.loss) {
            return;
        }
        if self.random_bool(self.settings.duplication) {
            let latency = self.sample_latency();
            self.schedule_delivery(now, latency, trace_index, envelope.clone());
        }
        let latency = self.sample_latency();
        self.schedule_delivery(now, latency, trace_index, envelope);
    }

    fn record_trace(&mut self, now: Nanos, envelope: &Envelope) -> Option<usize> {
        let index = self.trace.len();
        if index >= self.settings.trace_limit {
            return None;
        }
        self.trace.push(TracedMessage {
            sent_ns: now,
            received_ns: None,
            envelope: envelope.clone(),
        });
        Some(index)
    }

    fn random_bool(&mut self, probability: f64) -> bool {
        probability > 0.0 && self.rng.f64() < probability
    }

    fn sample_latency(&mut self) -> Nanos {
        self.settings.distribution.sample(self.settings.latency, &mut self.rng)
    }

    fn schedule_delivery(
        &mut self,
        now: Nanos,
        latency: Nanos,
        trace_index: Option<usize>,
        envelope: Envelope,
    ) {
        let arrives_at = now.saturating_add(latency);
        let message =
            InFlightMessage { arrives_at, sequence: self.next_sequence, trace_index, envelope };
        self.next_sequence += 1;
        if latency > 0 {
            self.delayed.push(Reverse(message));
        } else {
            debug_assert!(
                self.immediate.back().is_none_or(|last| last.arrives_at <= arrives_at),
                "time went backward"
            );
            self.immediate.push_back(message);
        }
    }

    /// Returns the arrival time of the next message.
    pub(crate) fn next_arrival(&self) -> Option<Nanos> {
        let immediate = self.immediate.front().map(|message| message.arrives_at);
        let delayed = self.delayed.peek().map(|Reverse(message)| message.arrives_at);
        immediate.into_iter().chain(delayed).min()
    }

    /// Returns the next message that has arrived by `now`, ordered by arrival time and then by send
    /// order. As in Maelstrom, a message is dropped if its endpoints are partitioned when it
    /// arrives.
    pub(crate) fn receive(&mut self, now: Nanos) -> Option<Envelope> {
        while self.next_arrival().is_some_and(|due| due <= now) {
            let message = self.pop_earliest()?;
            if self.is_partitioned(&message.envelope) {
                continue;
            }
            if let Some(index) = message.trace_index {
                self.trace[index].received_ns.get_or_insert(message.arrives_at);
            }
            return Some(message.envelope);
        }
        None
    }

    fn pop_earliest(&mut self) -> Option<InFlightMessage> {
        let immediate_first = match (self.immediate.front(), self.delayed.peek()) {
            (Some(immediate), Some(Reverse(delayed))) => immediate < delayed,
            (immediate, _) => immediate.is_some(),
        };
        if immediate_first {
            self.immediate.pop_front()
        } else {
            self.delayed.pop().map(|Reverse(message)| message)
        }
    }

    fn is_partitioned(&self, envelope: &Envelope) -> bool {
        match (envelope.src, envelope.dest) {
            (Address::Node(src), Address::Node(dest)) => {
                !self.blocked_pairs.is_empty() && self.blocked_pairs.contains(&Route { src, dest })
            }
            _ => false,
        }
    }

    /// Blocks traffic between two nodes in both directions. A node can always reach itself.
    fn partition_pair(&mut self, first: u32, second: u32) {
        if first != second {
            self.blocked_pairs
                .extend([Route { src: first, dest: second }, Route { src: second, dest: first }]);
        }
    }

    /// Blocks all traffic between nodes in different groups. Existing partitions remain.
    pub(crate) fn partition(&mut self, groups: &[Vec<u32>]) {
        for (index, group) in groups.iter().enumerate() {
            for &second in groups[index + 1..].iter().flatten() {
                for &first in group {
                    self.partition_pair(first, second);
                }
            }
        }
    }

    /// Heals all partitions.
    pub(crate) fn heal(&mut self) {
        self.blocked_pairs.clear();
    }

    /// Returns the message counts so far.
    pub(crate) fn counts(&self) -> &MessageCounts {
        &self.counts
    }

    /// Returns the traced messages, up to `trace_limit`.
    pub(crate) fn traced_messages(&self) -> &[TracedMessage] {
        &self.trace
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::Service;
    use crate::time::MILLISECOND;

    const N0: Address = Address::Node(0);
    const N1: Address = Address::Node(1);
    const C0: Address = Address::Client(0);
    const KV: Address = Address::Service(Service::LinKv);

    fn message(src: Address, dest: Address, number: u64) -> Envelope {
        Envelope {
            src,
            dest,
            body: format!("{{\"type\":\"test\",\"n\":{number}}}").into(),
            incarnation: 0,
        }
    }

    fn settings_with_latency(distribution: LatencyDistribution) -> NetworkSettings {
        NetworkSettings { latency: 10 * MILLISECOND, distribution, ..NetworkSettings::default() }
    }

    /// Receives all in-flight messages, with their arrival times.
    fn drain(network: &mut Network) -> Vec<(Nanos, Envelope)> {
        let mut arrived = Vec::new();
        while let Some(due) = network.next_arrival() {
            while let Some(envelope) = network.receive(due) {
                arrived.push((due, envelope));
            }
        }
        arrived
    }

    #[test]
    fn zero_latency_delivers_immediately_in_send_order() {
        let mut network = Network::new(NetworkSettings::default(), 1);
        let sent: Vec<_> = (0..100).map(|n| message(N0, [N1, C0, KV][n % 3], n as u64)).collect();
        for envelope in &sent {
            network.send(5, envelope.clone());
        }
        let arrived: Vec<_> = std::iter::from_fn(|| network.receive(5)).collect();
        assert_eq!(arrived, sent);
        assert_eq!(network.next_arrival(), None);
    }

    #[test]
    fn latency_does_not_apply_to_clients() {
        let mut network = Network::new(settings_with_latency(LatencyDistribution::Constant), 1);
        for (src, dest) in [(N0, N1), (N0, KV), (KV, N0), (C0, N0), (N0, C0)] {
            network.send(1, message(src, dest, 0));
        }
        let arrived = drain(&mut network);
        let is_immediate: Vec<_> = arrived.iter().map(|(due, _)| *due == 1).collect();
        assert_eq!(is_immediate, [true, true, false, false, false]);
        assert!(arrived[..2].iter().all(|(_, envelope)| !is_between_servers(envelope)));
        assert!(arrived[2..].iter().all(|(due, _)| *due == 1 + 10 * MILLISECOND));
    }

    #[test]
    fn simultaneous_arrivals_keep_send_order() {
        let mut network = Network::new(settings_with_latency(LatencyDistribution::Constant), 1);
        network.send(0, message(N0, N1, 0));
        network.send(MILLISECOND, message(C0, N1, 1));
        network.send(10 * MILLISECOND, message(C0, N1, 2));
        let bodies = [1, 0, 2].map(|n| message(N0, N1, n).body);
        let arrived = drain(&mut network).into_iter().map(|(_, envelope)| envelope.body);
        assert_eq!(arrived.collect::<Vec<_>>(), bodies);
    }

    #[test]
    fn message_is_not_delivered_early() {
        let mut network = Network::new(settings_with_latency(LatencyDistribution::Constant), 1);
        network.send(0, message(N0, N1, 0));
        assert_eq!(network.receive(10 * MILLISECOND - 1), None);
        assert!(network.receive(10 * MILLISECOND).is_some());
    }

    #[test]
    fn deliveries_are_determined_by_seed() {
        let run = |seed| {
            let settings = NetworkSettings {
                loss: 0.2,
                duplication: 0.2,
                ..settings_with_latency(LatencyDistribution::Exponential)
            };
            let mut network = Network::new(settings, seed);
            (0..200).for_each(|n| network.send(n, message(N0, N1, n)));
            drain(&mut network)
        };
        assert_eq!(run(7), run(7));
        assert_ne!(run(7), run(8));
        assert!(run(7).is_sorted_by_key(|(due, _)| *due));
    }

    #[test]
    fn loss_and_duplication_affect_neither_clients_nor_counts() {
        let settings =
            |loss, duplication| NetworkSettings { loss, duplication, ..NetworkSettings::default() };
        for (loss, duplication, arriving) in [(1.0, 0.0, 1), (0.0, 1.0, 5)] {
            let mut network = Network::new(settings(loss, duplication), 1);
            for (src, dest) in [(N0, N1), (KV, N0), (N0, C0)] {
                network.send(0, message(src, dest, 0));
            }
            assert_eq!(drain(&mut network).len(), arriving);
            assert_eq!(network.counts().all, 3);
        }
    }

    #[test]
    fn message_is_dropped_if_partitioned_on_arrival() {
        let mut network = Network::new(settings_with_latency(LatencyDistribution::Constant), 1);
        network.send(0, message(N0, N1, 0));
        network.partition(&[vec![0], vec![1]]);
        assert_eq!(network.receive(10 * MILLISECOND), None);

        network.send(10 * MILLISECOND, message(N1, N0, 1));
        network.heal();
        assert!(network.receive(20 * MILLISECOND).is_some());
    }

    #[test]
    fn partition_blocks_only_traffic_between_groups() {
        let mut network = Network::new(NetworkSettings::default(), 1);
        network.partition(&[vec![0, 2], vec![1]]);
        for (src, dest, arrives) in [
            (N0, N1, false),
            (N1, N0, false),
            (N0, Address::Node(2), true),
            (N0, Address::Node(9), true),
            (N0, N0, true),
            (N0, KV, true),
            (C0, N1, true),
        ] {
            network.send(0, message(src, dest, 0));
            assert_eq!(network.receive(0).is_some(), arrives, "{src} to {dest}");
        }
    }

    #[test]
    fn trace_records_first_messages_with_arrival_times() {
        let settings = NetworkSettings {
            trace_limit: 2,
            ..settings_with_latency(LatencyDistribution::Constant)
        };
        let mut network = Network::new(settings, 1);
        network.partition_pair(0, 1);
        network.send(1, message(N0, KV, 0));
        network.send(2, message(N0, N1, 1));
        network.send(3, message(N0, KV, 2));
        drain(&mut network);
        let times: Vec<_> = network
            .traced_messages()
            .iter()
            .map(|traced| (traced.sent_ns, traced.received_ns))
            .collect();
        assert_eq!(times, [(1, Some(1 + 10 * MILLISECOND)), (2, None)]);
    }
}
