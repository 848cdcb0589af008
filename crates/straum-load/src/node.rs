//! Manages the child process of a node under test, independently of the workload.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;
use rustix::process::Pid;

use crate::affinity::{AffinityGuard, CorePlacement};
use crate::replies::ReplyReader;
use crate::requests::INIT;
use crate::signals;
use crate::usage::ProcessStatsReader;
use crate::watchdog::{WaitSequence, Watchdog};

/// The watchdog's check interval. A node that produces no output between two checks is killed.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(30);
/// The number of final stderr lines that an error message quotes.
const STDERR_LINES: usize = 20;
/// Longer stderr lines are split.
const STDERR_LINE_BYTES: u64 = 1000;

/// A node's role in the benchmark, which determines its column in the report.
#[derive(Clone, Copy)]
pub(crate) enum NodeRole {
    Node,
    /// A second node, for comparison.
    Reference,
    Baseline,
}

impl NodeRole {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Reference => "reference",
            Self::Baseline => "baseline",
        }
    }
}

/// The role and command line of a node to benchmark.
pub(crate) struct NodeSpec {
    pub(crate) role: NodeRole,
    pub(crate) bin: PathBuf,
    pub(crate) args: Vec<OsString>,
}

/// A running node process.
pub(crate) struct NodeProcess {
    child: Child,
    /// Dropped to close the node's stdin.
    pub(crate) stdin: Option<ChildStdin>,
    pub(crate) replies: ReplyReader<ChildStdout>,
    pub(crate) stats: ProcessStatsReader,
    waits: WaitSequence,
    stderr: JoinHandle<VecDeque<String>>,
    watchdog: Watchdog,
}

/// Starts a node, sends `init`, runs `drive` against it, and shuts it down.
pub(crate) fn run_with_node<T>(
    spec: &NodeSpec,
    cores: CorePlacement,
    drive: impl FnOnce(&mut NodeProcess) -> Result<T>,
) -> Result<T> {
    let (_pinned, node) = AffinityGuard::pin_and_spawn(cores, || NodeProcess::spawn(spec))?;
    let mut node = node?;
    let outcome = node.init().and_then(|()| drive(&mut node));
    node.shut_down(outcome).with_context(|| spec.bin.display().to_string())
}

impl NodeProcess {
    fn spawn(spec: &NodeSpec) -> Result<Self> {
        // The lock blocks the signal handler until the PID is recorded.
        let mut running = signals::lock_running_node();
        let mut child = Command::new(&spec.bin)
            .args(&spec.args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0) // Lets the watchdog kill the node and all its children.
            .spawn()
            .with_context(|| format!("cannot start {}", spec.bin.display()))?;
        *running = Some(Pid::from_child(&child));

        let waits = WaitSequence::default();
        let stdout = child.stdout.take().context("no stdout")?;
        let stderr = child.stderr.take().context("no stderr")?;
        Ok(Self {
            stdin: child.stdin.take(),
            replies: ReplyReader::new(stdout, waits.clone()),
            stats: ProcessStatsReader::for_child(&child)?,
            stderr: thread::spawn(move || read_last_lines(stderr)),
            watchdog: Watchdog::start(&child, waits.clone(), WATCHDOG_INTERVAL),
            waits,
            child,
        })
    }

    fn init(&mut self) -> Result<()> {
        self.write(INIT)?;
        self.replies.read_init_ok()
    }

    /// Writes a few lines, which must fit in the pipe.
    pub(crate) fn write(&mut self, lines: &[u8]) -> Result<()> {
        let stdin = self.stdin.as_mut().context("the node's stdin is closed")?;
        self.waits.track(|| stdin.write_all(lines)).context("stopped reading requests")
    }

    /// Runs `write` on a separate thread while this thread runs `read`. Returns both results.
    pub(crate) fn write_and_read<W: Send, R>(
        &mut self,
        write: impl FnOnce(&mut Option<ChildStdin>) -> io::Result<W> + Send,
        read: impl FnOnce(&mut ReplyReader<ChildStdout>) -> Result<R>,
    ) -> Result<(W, R)> {
        let Self { stdin, replies, waits, .. } = self;
        thread::scope(|scope| {
            let writer = scope.spawn(move || write(stdin));
            let read = read(replies);
            if read.is_err() {
                // Otherwise the node could block on its full stdout, and the writer on the node.
                replies.close();
            }
            let written = waits.track(|| writer.join()).map_err(|_| anyhow!("the writer panicked"));
            let read = read?;
            Ok((written?.context("stopped reading requests")?, read))
        })
    }

    /// Blocks until stdout is readable or stdin is writable. Returns whether stdout is readable.
    pub(crate) fn wait_readable_or_writable(&mut self, stdin: &ChildStdin) -> Result<bool> {
        let stdout = self.replies.source()?;
        let mut fds = [PollFd::new(stdin, PollFlags::OUT), PollFd::new(stdout, PollFlags::IN)];
        self.waits.track(|| retry_on_intr(|| poll(&mut fds, None)))?;
        let [_, stdout] = fds;
        Ok(!stdout.revents().is_empty())
    }

    /// Closes the node's stdin, drains its replies, and checks that there were `expected` in total.
    pub(crate) fn finish(&mut self, expected: u64) -> Result<()> {
        self.stdin = None;
        self.replies.finish(expected)
    }

    /// Waits for the process to exit. Adds its exit status and last stderr lines to any error.
    fn shut_down<T>(mut self, outcome: Result<T>) -> Result<T> {
        // Close both pipes to unblock a node that is still reading or writing.
        self.stdin = None;
        self.replies.close();
        self.waits.track(|| signals::wait_for_exit(Pid::from_child(&self.child)));
        *signals::lock_running_node() = None;
        let status = self.child.wait()?;

        let stderr = self.waits.track(|| self.stderr.join()).unwrap_or_default();
        let was_killed = self.watchdog.disarm();

        let checked = outcome.and_then(|value| {
            ensure!(status.success(), "replied to all requests but exited with an error");
            Ok(value)
        });
        checked.map_err(|error| {
            let killed = if was_killed { " (killed by the watchdog: no output)" } else { "" };
            anyhow!("{error:#}; {status}{killed}{}", format_stderr(&stderr))
        })
    }
}

/// Drains stderr, because a full pipe would block the node, and returns the last lines.
fn read_last_lines(stream: impl Read) -> VecDeque<String> {
    let mut stream = BufReader::new(stream);
    let mut lines = VecDeque::new();
    let mut line = Vec::new();
    while let Ok(1..) = stream.by_ref().take(STDERR_LINE_BYTES).read_until(b'\n', &mut line) {
        lines.push_back(String::from_utf8_lossy(&line).trim_end().to_owned());
        if lines.len() > STDERR_LINES {
            lines.pop_front();
        }
        line.clear();
    }
    lines
}

fn format_stderr(stderr: &VecDeque<String>) -> String {
    if stderr.is_empty() {
        return "; stderr was empty".to_owned();
    }
    let lines: Vec<_> = stderr.iter().map(String::as_str).collect();
    format!("; last stderr lines:\n  | {}", lines.join("\n  | "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_stderr_lines_are_retained() {
        let text = "first\n".repeat(10) + &"last\n".repeat(STDERR_LINES - 1) + "cut";
        let lines = read_last_lines(text.as_bytes());
        assert_eq!((lines.len(), lines[0].as_str()), (STDERR_LINES, "last"));
        assert_eq!(lines[STDERR_LINES - 1], "cut");
    }
}
