//! The nodes under test: child processes on the real clock, or in-memory objects on a virtual
//! clock.

pub mod process;
pub mod simulated;

use std::io;

use crate::time::Nanos;

/// A set of nodes `n0`, `n1`, … that read and write lines. Nodes are identified by index.
///
/// Only [`wait`](Self::wait) blocks. A node is down before it is started and after it is killed or
/// exits. Lines delivered to a node that is down are lost.
pub trait Cluster {
    /// Returns the time since the start of the run.
    fn now(&mut self) -> Nanos;

    /// Starts a node that is down. It has no state from earlier starts.
    ///
    /// # Errors
    /// Fails if the node cannot be started, in which case it stays down.
    fn start(&mut self, node: usize) -> io::Result<()>;

    /// Delivers a newline-terminated line to a node. A paused node receives it when it resumes.
    fn deliver(&mut self, node: usize, line: &[u8]);

    /// Kills a node (SIGKILL). Output that [`wait`](Self::wait) has not returned yet is lost, and
    /// the node produces no further [`NodeEvent`] until it is restarted.
    fn kill(&mut self, node: usize);

    /// Pauses a node (SIGSTOP).
    fn pause(&mut self, node: usize);

    /// Resumes a paused node (SIGCONT).
    fn resume(&mut self, node: usize);

    /// Blocks until a node writes a line or exits, or until `deadline`, and appends the events to
    /// `events`. Each node's lines stay in order. If `deadline` has passed, appends the pending
    /// events without blocking.
    ///
    /// # Errors
    /// Fails if a system call fails. A node exiting is an event, not an error.
    fn wait(&mut self, deadline: Nanos, events: &mut Vec<NodeEvent>) -> io::Result<()>;
}

/// A line of output from a node, or its exit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeEvent {
    /// The node wrote a line to its stdout.
    Line {
        /// The node's index.
        node: usize,
        /// The line, without its trailing newline.
        line: Vec<u8>,
    },
    /// The node exited unexpectedly or closed its stdout.
    Exited {
        /// The node's index.
        node: usize,
        /// The exit status as text, such as `exit status: 1`.
        status: String,
    },
}
