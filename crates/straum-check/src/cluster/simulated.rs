//! Runs nodes as in-memory objects on a virtual clock that jumps to the next event.

use std::{io, mem};

use super::{Cluster, NodeEvent};
use crate::time::Nanos;

/// A simulated node.
pub trait Node {
    /// Handles one input line and appends the node's output lines to `out`. No line includes its
    /// newline.
    fn receive(&mut self, now: Nanos, line: &[u8], out: &mut Vec<Vec<u8>>);

    /// Returns the time at which to call [`on_timer`](Self::on_timer), if a timer is set.
    fn next_timer(&self) -> Option<Nanos>;

    /// Handles an expired timer.
    fn on_timer(&mut self, now: Nanos, out: &mut Vec<Vec<u8>>);
}

/// A deterministic cluster of simulated nodes. Their work takes no virtual time.
///
/// A node must reschedule or cancel a timer when it fires, because the clock does not advance while
/// a timer is due.
pub struct SimulatedCluster {
    now: Nanos,
    node_factory: Box<dyn FnMut(usize) -> Box<dyn Node>>,
    slots: Vec<NodeSlot>,
    /// The events that [`wait`](Cluster::wait) has not returned yet.
    pending: Vec<NodeEvent>,
}

/// The state of one node, running or down.
#[derive(Default)]
struct NodeSlot {
    node: Option<Box<dyn Node>>,
    paused: bool,
    /// The lines delivered while the node was paused.
    queued: Vec<Vec<u8>>,
}

/// A timer of a node, ordered by its time.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Timer {
    due: Nanos,
    node: usize,
}

impl SimulatedCluster {
    /// Creates a cluster of `count` nodes, all down. `node_factory` is called with a node's index
    /// each time that node starts.
    pub fn new(count: usize, node_factory: impl FnMut(usize) -> Box<dyn Node> + 'static) -> Self {
        let slots = (0..count).map(|_| NodeSlot::default()).collect();
        Self { now: 0, node_factory: Box::new(node_factory), slots, pending: Vec::new() }
    }

    fn run_node(
        &mut self,
        node: usize,
        handler: impl FnOnce(&mut dyn Node, Nanos, &mut Vec<Vec<u8>>),
    ) {
        let mut out = Vec::new();
        if let Some(object) = &mut self.slots[node].node {
            handler(object.as_mut(), self.now, &mut out);
        }
        self.pending.extend(out.into_iter().map(|line| NodeEvent::Line { node, line }));
    }

    /// Returns the earliest timer of any running node.
    fn next_timer(&self) -> Option<Timer> {
        let timers = self.slots.iter().enumerate().filter_map(|(node, slot)| {
            let running = slot.node.as_ref().filter(|_| !slot.paused)?;
            Some(Timer { due: running.next_timer()?, node })
        });
        timers.min()
    }
}

impl Cluster for SimulatedCluster {
    fn now(&mut self) -> Nanos {
        self.now
    }

    fn start(&mut self, node: usize) -> io::Result<()> {
        self.slots[node] =
            NodeSlot { node: Some((self.node_factory)(node)), ..NodeSlot::default() };
        Ok(())
    }

    fn deliver(&mut self, node: usize, line: &[u8]) {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        if self.slots[node].paused {
            self.slots[node].queued.push(line.to_owned());
        } else {
            self.run_node(node, |object, now, out| object.receive(now, line, out));
        }
    }

    fn kill(&mut self, node: usize) {
        self.slots[node] = NodeSlot::default();
        self.pending.retain(
            |event| !matches!(event, NodeEvent::Line { node: source, .. } if *source == node),
        );
    }

    fn pause(&mut self, node: usize) {
        self.slots[node].paused = self.slots[node].node.is_some();
    }

    fn resume(&mut self, node: usize) {
        self.slots[node].paused = false;
        for line in mem::take(&mut self.slots[node].queued) {
            self.run_node(node, |object, now, out| object.receive(now, &line, out));
        }
    }

    fn wait(&mut self, deadline: Nanos, events: &mut Vec<NodeEvent>) -> io::Result<()> {
        let deadline = deadline.max(self.now);
        while self.pending.is_empty() {
            let Some(Timer { due, node }) = self.next_timer().filter(|timer| timer.due <= deadline)
            else {
                self.now = deadline;
                break;
            };
            self.now = self.now.max(due);
            self.run_node(node, |object, now, out| object.on_timer(now, out));
        }
        events.append(&mut self.pending);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that replies to each line with its line count, and writes `tick` every 10 ns.
    struct LineCountingNode {
        lines: u32,
        tick: Nanos,
    }

    impl Node for LineCountingNode {
        fn receive(&mut self, now: Nanos, line: &[u8], out: &mut Vec<Vec<u8>>) {
            self.lines += 1;
            let line = String::from_utf8_lossy(line);
            out.push(format!("{line} is line {} at {now}", self.lines).into_bytes());
        }

        fn next_timer(&self) -> Option<Nanos> {
            Some(self.tick)
        }

        fn on_timer(&mut self, now: Nanos, out: &mut Vec<Vec<u8>>) {
            self.tick = now + 10;
            out.push(format!("tick at {now}").into_bytes());
        }
    }

    fn cluster() -> SimulatedCluster {
        let mut cluster =
            SimulatedCluster::new(2, |_| Box::new(LineCountingNode { lines: 0, tick: 10 }));
        cluster.start(0).unwrap();
        cluster
    }

    /// Waits for the next events, until `deadline`, and formats them as text.
    fn events(cluster: &mut SimulatedCluster, deadline: Nanos) -> Vec<String> {
        let mut events = Vec::new();
        cluster.wait(deadline, &mut events).unwrap();
        let text = |event| match event {
            NodeEvent::Line { node, line } => {
                format!("n{node}: {}", String::from_utf8(line).unwrap())
            }
            NodeEvent::Exited { node, status } => format!("n{node}: {status}"),
        };
        events.into_iter().map(text).collect()
    }

    #[test]
    fn reply_is_instant_and_timer_advances_clock() {
        let mut cluster = cluster();
        cluster.deliver(0, b"a\n");
        assert_eq!(events(&mut cluster, 100), ["n0: a is line 1 at 0"]);
        assert_eq!(events(&mut cluster, 100), ["n0: tick at 10"]);
        assert!(events(&mut cluster, 15).is_empty());
        assert_eq!(cluster.now(), 15);
        assert_eq!(events(&mut cluster, 20), ["n0: tick at 20"]);
        assert!(events(&mut cluster, 5).is_empty());
        assert_eq!(cluster.now(), 20);
    }

    #[test]
    fn paused_node_defers_input_and_timers() {
        let mut cluster = cluster();
        cluster.deliver(0, b"a\n");
        cluster.pause(0);
        cluster.deliver(0, b"b\n");
        assert_eq!(events(&mut cluster, 50), ["n0: a is line 1 at 0"]);
        assert!(events(&mut cluster, 50).is_empty());
        cluster.resume(0);
        assert_eq!(events(&mut cluster, 50), ["n0: b is line 2 at 50"]);
        assert_eq!(events(&mut cluster, 50), ["n0: tick at 50"]);
    }

    #[test]
    fn killed_node_is_silent_and_restarts_without_state() {
        let mut cluster = cluster();
        cluster.deliver(0, b"a\n");
        cluster.kill(0);
        cluster.deliver(0, b"b\n");
        cluster.pause(0);
        assert!(events(&mut cluster, 5).is_empty());
        cluster.start(0).unwrap();
        cluster.deliver(0, b"c\n");
        assert_eq!(events(&mut cluster, 5), ["n0: c is line 1 at 5"]);
    }

    #[test]
    fn line_delivered_to_down_node_is_lost() {
        let mut cluster = cluster();
        cluster.deliver(1, b"a\n");
        assert!(events(&mut cluster, 5).is_empty());
    }
}
