//! Tracks each node's lifecycle and protocol violations.

use crate::fault::NemesisAction;
use crate::history::{NodeCrash, ProtocolViolation};
use crate::network::{Address, Envelope, ProtocolError, parse_line};
use crate::run::index_to_id;
use crate::time::{Nanos, SECOND};
use crate::workload::reply::{self, Reply, RequestKind};
use crate::workload::request;

/// The number of the client that sends `init` to the nodes.
pub(super) const INIT_CLIENT: u32 = 0;

/// Time limit for a node to reply to `init`.
const INIT_TIMEOUT: Nanos = 10 * SECOND;

/// Maximum number of bytes retained from an offending line.
const MAX_LINE_BYTES: usize = 300;

/// Maximum number of violations retained, so that a node that writes only garbage cannot exhaust
/// memory.
const MAX_VIOLATIONS: usize = 10_000;

pub(super) struct NodeTracker {
    nodes: Vec<TrackedNode>,
    /// The node crash that aborts the run, if any.
    pub(super) crash: Option<NodeCrash>,
    /// The violations so far, for the history.
    pub(super) violations: Vec<ProtocolViolation>,
}

#[derive(Clone, Copy, Debug, Default)]
struct TrackedNode {
    state: NodeState,
    paused: bool,
    /// The time at which the node was last resumed.
    resumed_at: Nanos,
    /// The number of lines written since its last start.
    lines: u64,
    /// The number of times it has been started.
    incarnation: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum NodeState {
    #[default]
    Down,
    /// The node must reply to `init` by this deadline.
    Starting(Nanos),
    Up,
}

impl NodeTracker {
    /// Creates `count` nodes, all down.
    pub(super) fn new(count: usize) -> Self {
        Self { nodes: vec![TrackedNode::default(); count], crash: None, violations: Vec::new() }
    }

    pub(super) fn count(&self) -> usize {
        self.nodes.len()
    }

    pub(super) fn is_up(&self, node: usize) -> bool {
        self.nodes[node].state == NodeState::Up
    }

    pub(super) fn all_up(&self) -> bool {
        self.nodes.iter().all(|node| node.state == NodeState::Up)
    }

    pub(super) fn down_nodes(&self) -> Vec<usize> {
        (0..self.count()).filter(|&node| self.nodes[node].state == NodeState::Down).collect()
    }

    /// Returns the time at which the node was last resumed.
    pub(super) fn resumed_at(&self, node: usize) -> Nanos {
        self.nodes[node].resumed_at
    }

    pub(super) fn record_crash(&mut self, node: usize, text: String) {
        self.crash = Some(NodeCrash { node: index_to_id(node), text });
    }

    /// Marks a node as starting and returns its `init` request.
    pub(super) fn mark_starting(&mut self, now: Nanos, node: usize) -> Envelope {
        let incarnation = self.nodes[node].incarnation + 1;
        self.nodes[node] = TrackedNode {
            state: NodeState::Starting(now + INIT_TIMEOUT),
            incarnation,
            ..TrackedNode::default()
        };
        Envelope {
            src: Address::Client(INIT_CLIENT),
            dest: Address::Node(index_to_id(node)),
            body: request::init(u64::from(incarnation), node, self.count()).into(),
            incarnation,
        }
    }

    pub(super) fn handle_init_reply(&mut self, src: Address, body: &str) {
        let Address::Node(number) = src else { return };
        let node = number as usize;
        if reply::in_reply_to(body) != Some(u64::from(self.nodes[node].incarnation)) {
            return;
        }
        match reply::parse_reply(RequestKind::Init, body) {
            Ok(Reply::Error(error)) => {
                self.record_crash(
                    node,
                    format!("rejected init with error {}: {}", error.code, error.text),
                );
            }
            Ok(_) => self.nodes[node].state = NodeState::Up,
            Err(text) => self.record_crash(node, format!("sent an invalid init reply: {text}")),
        }
    }

    /// Returns the earliest deadline for a pending `init` reply.
    pub(super) fn init_deadline(&self) -> Option<Nanos> {
        let deadlines = self.nodes.iter().filter_map(|node| match node.state {
            NodeState::Starting(deadline) => Some(deadline),
            NodeState::Down | NodeState::Up => None,
        });
        deadlines.min()
    }

    pub(super) fn check_init_timeouts(&mut self, now: Nanos) {
        let timed_out =
            |node: &TrackedNode| matches!(node.state, NodeState::Starting(at) if at <= now);
        if let Some(node) = self.nodes.iter().position(timed_out) {
            self.record_crash(
                node,
                format!("did not reply to init within {} s", INIT_TIMEOUT / SECOND),
            );
        }
    }

    /// Removes from an action the nodes that it cannot affect.
    pub(super) fn filter_fault_targets(&self, mut action: NemesisAction) -> NemesisAction {
        match &mut action {
            NemesisAction::Kill(nodes) => {
                nodes.retain(|&node| self.nodes[node].state != NodeState::Down);
            }
            // Pausing a starting node would make it miss its `init` deadline.
            NemesisAction::Pause(nodes) => nodes.retain(|&node| self.is_up(node)),
            _ => {}
        }
        action
    }

    pub(super) fn mark_killed(&mut self, node: usize) {
        self.nodes[node].state = NodeState::Down;
        self.nodes[node].paused = false;
    }

    pub(super) fn mark_paused(&mut self, node: usize) {
        self.nodes[node].paused = true;
    }

    /// Marks all paused nodes as resumed and returns them.
    pub(super) fn resume_all(&mut self, now: Nanos) -> Vec<usize> {
        let paused: Vec<usize> =
            (0..self.count()).filter(|&node| self.nodes[node].paused).collect();
        for &node in &paused {
            self.nodes[node].paused = false;
            self.nodes[node].resumed_at = now;
        }
        paused
    }

    /// Returns whether a message is meant for the node's current incarnation. Service replies to a
    /// killed incarnation are not.
    pub(super) fn is_for_current_incarnation(&self, node: usize, envelope: &Envelope) -> bool {
        !matches!(envelope.src, Address::Service(_))
            || envelope.incarnation == self.nodes[node].incarnation
    }

    /// Parses a line of a node's output.
    ///
    /// # Errors
    /// Returns the violated rule and a description.
    pub(super) fn parse_line(
        &mut self,
        node: usize,
        line: &[u8],
    ) -> Result<Envelope, ProtocolError> {
        self.nodes[node].lines += 1;
        parse_line(index_to_id(node), line)
            .map(|envelope| Envelope { incarnation: self.nodes[node].incarnation, ..envelope })
    }

    /// Records a protocol violation in the node's most recent line.
    pub(super) fn record_protocol_violation(
        &mut self,
        now: Nanos,
        node: usize,
        ProtocolError { rule, text }: ProtocolError,
        line: &[u8],
    ) {
        if self.violations.len() < MAX_VIOLATIONS {
            self.violations.push(ProtocolViolation {
                at_ns: now,
                node: index_to_id(node),
                line_number: self.nodes[node].lines,
                rule,
                text,
                line: String::from_utf8_lossy(&line[..line.len().min(MAX_LINE_BYTES)]).into_owned(),
            });
        }
    }
}
