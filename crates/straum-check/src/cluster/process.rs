//! Runs nodes as child processes, using one thread, `poll(2)` and non-blocking pipes. A node that
//! stops reading or floods its stderr does not delay the others.

pub(crate) mod group;
mod lines;
mod node;
pub(crate) mod reaper;
mod stderr;
mod stdin;

use std::ffi::OsString;
use std::io;
use std::path::{self, PathBuf};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::Signal;

use super::{Cluster, NodeEvent};
use crate::time::{MILLISECOND, Nanos, SECOND};

use node::{NodeProcess, read_available};
use stderr::StderrLog;

/// The maximum size of one read.
const READ_BUFFER_BYTES: usize = 256 * 1024;
/// The number of reads that drain stderr after a node exits. Together they exceed a pipe's
/// capacity.
const STDERR_DRAIN_READS: usize = 5;
/// How long a node may keep running after closing its stdout before it is killed.
const EXIT_GRACE_PERIOD: Nanos = SECOND;
/// How often to check whether a node that closed its stdout has exited.
const EXIT_POLL_INTERVAL: Nanos = MILLISECOND;

/// The destinations of the nodes' stderr. The last lines are always retained in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StderrSettings {
    /// An existing directory in which to create a `<node>.log` file for each node.
    pub log_dir: Option<PathBuf>,
    /// Whether to echo each line to the checker's stderr, prefixed with the node's name
    /// (`--log-stderr`).
    pub echo: bool,
}

/// A cluster of child processes on the real clock. Dropping it kills them all.
#[derive(Debug)]
pub struct ProcessCluster {
    program: PathBuf,
    args: Vec<OsString>,
    started_at: Instant,
    slots: Vec<NodeSlot>,
    /// Scratch buffer for pipe reads.
    buffer: Vec<u8>,
    /// The first error from a method that cannot return one. The next `wait` returns it.
    deferred_error: Option<io::Error>,
}

/// The state of one node, running or down.
#[derive(Debug)]
struct NodeSlot {
    process: Option<NodeProcess>,
    /// When the process closed its stdout, if it has.
    stdout_closed_at: Option<Nanos>,
    stderr_log: StderrLog,
}

#[derive(Clone, Copy)]
enum StdioPipe {
    Stdin,
    Stdout,
    Stderr,
}

struct NodePipe {
    node: usize,
    pipe: StdioPipe,
}

impl ProcessCluster {
    /// Creates a cluster of `count` nodes, all down. A relative `program` is resolved against the
    /// current directory, although the nodes run in the system's temporary directory.
    ///
    /// # Errors
    /// Fails if the current directory is unavailable or a log file cannot be created.
    pub fn new(
        program: PathBuf,
        args: Vec<OsString>,
        count: usize,
        stderr: &StderrSettings,
    ) -> io::Result<Self> {
        let slot = |node| {
            let stderr_log =
                StderrLog::new(format!("n{node}"), stderr.log_dir.as_deref(), stderr.echo)?;
            Ok(NodeSlot { process: None, stdout_closed_at: None, stderr_log })
        };
        Ok(Self {
            program: path::absolute(program)?,
            args,
            started_at: Instant::now(),
            slots: (0..count).map(slot).collect::<io::Result<_>>()?,
            buffer: vec![0; READ_BUFFER_BYTES],
            deferred_error: None,
        })
    }

    /// Returns the last 20 lines of a node's stderr, across restarts.
    pub fn stderr_tail(&self, node: usize) -> Vec<String> {
        self.slots[node].stderr_log.tail()
    }

    fn elapsed(&self) -> Nanos {
        u64::try_from(self.started_at.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn flush_stdin(&mut self) -> io::Result<()> {
        let mut processes = self.slots.iter_mut().filter_map(|slot| slot.process.as_mut());
        processes.try_for_each(|process| process.stdin.flush())
    }

    /// Blocks until a pipe is ready or `deadline` passes, and returns the ready pipes. Returns
    /// `None` if interrupted by a signal.
    fn poll_pipes(&self, deadline: Nanos) -> io::Result<Option<Vec<NodePipe>>> {
        let (pipes, mut fds) = self.poll_set();
        let timeout = Duration::from_nanos(deadline.saturating_sub(self.elapsed()));
        let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
        match poll(&mut fds, Some(&timeout)) {
            Ok(_) => {}
            Err(Errno::INTR) => return Ok(None),
            Err(error) => return Err(error.into()),
        }
        let ready = pipes.into_iter().zip(fds).filter(|(_, fd)| !fd.revents().is_empty());
        Ok(Some(ready.map(|(pipe, _)| pipe).collect()))
    }

    /// Returns the pipes to wait on and their `poll(2)` descriptors, in the same order.
    fn poll_set(&self) -> (Vec<NodePipe>, Vec<PollFd<'_>>) {
        let mut pipes = Vec::new();
        let mut fds = Vec::new();
        for (node, slot) in self.slots.iter().enumerate() {
            let Some(process) = &slot.process else { continue };
            if let Some(stdin) = process.stdin.blocked_pipe() {
                pipes.push(NodePipe { node, pipe: StdioPipe::Stdin });
                fds.push(PollFd::new(stdin, PollFlags::OUT));
            }
            if let Some(stdout) = &process.stdout {
                pipes.push(NodePipe { node, pipe: StdioPipe::Stdout });
                fds.push(PollFd::new(stdout, PollFlags::IN));
            }
            if let Some(stderr) = &process.stderr {
                pipes.push(NodePipe { node, pipe: StdioPipe::Stderr });
                fds.push(PollFd::new(stderr, PollFlags::IN));
            }
        }
        (pipes, fds)
    }

    fn handle_ready_pipe(
        &mut self,
        node: usize,
        pipe: StdioPipe,
        events: &mut Vec<NodeEvent>,
    ) -> io::Result<()> {
        let now = self.elapsed();
        let slot = &mut self.slots[node];
        let Some(process) = &mut slot.process else { return Ok(()) };
        match pipe {
            StdioPipe::Stdin => process.stdin.mark_writable(),
            StdioPipe::Stderr => {
                slot.stderr_log.append(read_available(&mut process.stderr, &mut self.buffer)?)?;
            }
            StdioPipe::Stdout => {
                let bytes = read_available(&mut process.stdout, &mut self.buffer)?;
                process.lines.feed(bytes, |line| events.push(NodeEvent::Line { node, line }));
                if process.stdout.is_none() {
                    let rest = process.lines.finish();
                    events.extend(rest.map(|line| NodeEvent::Line { node, line }));
                    slot.stdout_closed_at = Some(now);
                }
            }
        }
        Ok(())
    }

    /// Reports processes that closed their stdout and exited, and kills those that outlive the
    /// grace period.
    fn reap_exited(&mut self, events: &mut Vec<NodeEvent>) -> io::Result<()> {
        let now = self.elapsed();
        for (node, slot) in self.slots.iter_mut().enumerate() {
            let (Some(closed_at), Some(process)) = (slot.stdout_closed_at, &mut slot.process)
            else {
                continue;
            };
            let exited = process.group.has_exited()?;
            if exited || now.saturating_sub(closed_at) >= EXIT_GRACE_PERIOD {
                let status = process.group.kill_and_wait()?;
                slot.release_process(&mut self.buffer)?;
                let status =
                    if exited { status.to_string() } else { "closed its stdout".to_owned() };
                events.push(NodeEvent::Exited { node, status });
            }
        }
        Ok(())
    }

    /// Returns the time at which to wake up even if no pipe is ready.
    fn next_wakeup(&self, deadline: Nanos) -> Nanos {
        let closed = self.slots.iter().any(|slot| slot.stdout_closed_at.is_some());
        if closed { deadline.min(self.elapsed() + EXIT_POLL_INTERVAL) } else { deadline }
    }

    fn defer_error(&mut self, result: io::Result<()>) {
        if let Err(error) = result {
            self.deferred_error.get_or_insert(error);
        }
    }

    fn signal(&mut self, node: usize, signal: Signal) {
        if let Some(process) = &self.slots[node].process {
            process.group.signal(signal);
        }
    }
}

impl NodeSlot {
    /// Drains the exited process's stderr and empties the slot.
    fn release_process(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        self.stdout_closed_at = None;
        let Some(mut process) = self.process.take() else { return Ok(()) };
        for _ in 0..STDERR_DRAIN_READS {
            self.stderr_log.append(read_available(&mut process.stderr, buffer)?)?;
        }
        self.stderr_log.flush_partial_line();
        Ok(())
    }
}

impl Cluster for ProcessCluster {
    fn now(&mut self) -> Nanos {
        self.elapsed()
    }

    fn start(&mut self, node: usize) -> io::Result<()> {
        if self.slots[node].process.is_none() {
            self.slots[node].process = Some(NodeProcess::spawn(&self.program, &self.args)?);
        }
        Ok(())
    }

    fn deliver(&mut self, node: usize, line: &[u8]) {
        if let Some(process) = &mut self.slots[node].process {
            let result = process.stdin.push(line);
            self.defer_error(result);
        }
    }

    fn kill(&mut self, node: usize) {
        let slot = &mut self.slots[node];
        if let Some(process) = &mut slot.process {
            let killed = process.group.kill_and_wait().map(drop);
            let released = slot.release_process(&mut self.buffer);
            self.defer_error(killed.and(released));
        }
    }

    fn pause(&mut self, node: usize) {
        self.signal(node, Signal::STOP);
    }

    fn resume(&mut self, node: usize) {
        self.signal(node, Signal::CONT);
    }

    fn wait(&mut self, deadline: Nanos, events: &mut Vec<NodeEvent>) -> io::Result<()> {
        if let Some(error) = self.deferred_error.take() {
            return Err(error);
        }
        let before = events.len();
        loop {
            self.flush_stdin()?;
            let Some(ready) = self.poll_pipes(self.next_wakeup(deadline))? else { return Ok(()) };
            for NodePipe { node, pipe } in ready {
                self.handle_ready_pipe(node, pipe, events)?;
            }
            self.reap_exited(events)?;
            if events.len() > before || self.elapsed() >= deadline {
                return self.flush_stdin();
            }
        }
    }
}
