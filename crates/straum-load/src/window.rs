//! The `window` mode, which limits the number of in-flight sends. Writes are non-blocking, because
//! the node may itself be blocked until its replies are read.

use std::collections::VecDeque;
use std::io::{ErrorKind, Write as _};
use std::iter;
use std::process::ChildStdin;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use rustix::io::ioctl_fionbio;

use crate::affinity::CorePlacement;
use crate::args::MaelstromOptions;
use crate::metrics::{self, Metric};
use crate::node::{self, NodeProcess, NodeSpec};
use crate::requests::PregeneratedRequests;
use crate::usage::UsageMeter;

/// Runs `window` mode: sends round-robin over the keys, matching the k-th reply to the k-th
/// request.
pub(crate) fn run_window(options: &MaelstromOptions, spec: &NodeSpec) -> Result<Vec<Metric>> {
    let requests = PregeneratedRequests::generate_sends(options, options.requests);
    let size = usize::try_from(options.window.get())?;
    node::run_with_node(spec, CorePlacement::Shared, |node| {
        measure_with_window(node, &requests, size)
    })
}

fn measure_with_window(
    node: &mut NodeProcess,
    requests: &PregeneratedRequests,
    size: usize,
) -> Result<Vec<Metric>> {
    let mut stdin = node.stdin.take().context("the node's stdin is closed")?;
    ioctl_fionbio(&stdin, true)?;
    let count = usize::try_from(requests.count)?;
    let mut window = RequestWindow::new(&requests.lines, size);
    window.latencies.reserve(count);

    let meter = UsageMeter::start(&node.stats)?;
    while window.latencies.len() < count {
        window.write(&mut stdin)?;
        if !window.unwritten.is_empty() && !node.wait_readable_or_writable(&stdin)? {
            continue;
        }
        let Some(replies) = node.replies.read_and_count()? else {
            bail!(node.replies.early_eof_message())
        };
        window.record_replies(replies).context("sent more replies than requests")?;
    }

    let usage = meter.current_usage()?;
    drop(stdin);
    node.finish(requests.count)?;
    Ok(metrics::latency_metrics(&usage, window.latencies))
}

/// A sliding window of in-flight requests.
struct RequestWindow<'r> {
    size: usize,
    unsent: &'r [u8],
    /// Requests that are in the window but not yet written.
    unwritten: &'r [u8],
    /// Oldest first.
    in_flight: VecDeque<InFlightRequests>,
    free_slots: usize,
    latencies: Vec<Duration>,
}

/// Requests that entered the window together, and have no reply yet.
struct InFlightRequests {
    entered_at: Instant,
    count: usize,
}

impl<'r> RequestWindow<'r> {
    fn new(lines: &'r [u8], size: usize) -> Self {
        Self {
            size,
            unsent: lines,
            unwritten: &[],
            in_flight: VecDeque::new(),
            free_slots: size,
            latencies: Vec::new(),
        }
    }

    /// Writes as much as the window and the pipe allow.
    fn write(&mut self, stdin: &mut ChildStdin) -> Result<()> {
        if self.unwritten.is_empty() {
            self.fill_window();
        }
        if self.unwritten.is_empty() {
            return Ok(());
        }
        match stdin.write(self.unwritten) {
            Ok(length) => self.unwritten = &self.unwritten[length..],
            Err(error)
                if [ErrorKind::WouldBlock, ErrorKind::Interrupted].contains(&error.kind()) => {}
            Err(error) => return Err(error).context("stopped reading requests"),
        }
        Ok(())
    }

    /// Moves one unsent request into each free slot.
    fn fill_window(&mut self) {
        let newlines = memchr::memchr_iter(b'\n', self.unsent).take(self.free_slots);
        let Some((last_index, last_newline)) = newlines.enumerate().last() else { return };
        let count = last_index + 1;
        (self.unwritten, self.unsent) = self.unsent.split_at(last_newline + 1);
        self.free_slots -= count;
        self.in_flight.push_back(InFlightRequests { entered_at: Instant::now(), count });
    }

    /// Completes the oldest `replies` requests. Returns `None` if fewer are in flight.
    fn record_replies(&mut self, replies: u64) -> Option<()> {
        let now = Instant::now();
        let mut replies = usize::try_from(replies).ok()?;
        while replies > 0 {
            let oldest = self.in_flight.front_mut()?;
            let completed = usize::min(replies, oldest.count);
            let latency = now.duration_since(oldest.entered_at);
            self.latencies.extend(iter::repeat_n(latency, completed));
            oldest.count -= completed;
            if oldest.count == 0 {
                self.in_flight.pop_front();
            }
            replies -= completed;
            self.free_slots += completed;
        }
        debug_assert!(self.free_slots <= self.size);
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINES: &[u8] = b"1\n22\n333\n4444\n55555\n";

    #[test]
    fn in_flight_requests_never_exceed_window() {
        let mut window = RequestWindow::new(LINES, 2);
        window.fill_window();
        assert_eq!(window.unwritten, b"1\n22\n");
        window.record_replies(1).unwrap();
        window.fill_window();
        assert_eq!(window.unwritten, b"333\n");
        window.record_replies(2).unwrap();
        window.fill_window();
        assert_eq!(window.unwritten, b"4444\n55555\n");
        window.record_replies(2).unwrap();
        window.fill_window();
        assert_eq!((window.latencies.len(), window.unsent), (5, &b""[..]));
    }

    #[test]
    fn latency_runs_from_window_entry_to_matching_reply() {
        let mut window = RequestWindow::new(LINES, 5);
        window.fill_window();
        let earlier = Instant::now().checked_sub(Duration::from_secs(9)).unwrap();
        window.in_flight = VecDeque::from([
            InFlightRequests { entered_at: earlier, count: 1 },
            InFlightRequests { entered_at: Instant::now(), count: 4 },
        ]);
        window.record_replies(3).unwrap();
        let long: Vec<_> =
            window.latencies.iter().map(|latency| *latency >= Duration::from_secs(9)).collect();
        assert_eq!(long, [true, false, false]);
    }

    #[test]
    fn extra_replies_are_detected() {
        let mut window = RequestWindow::new(LINES, 2);
        window.fill_window();
        assert_eq!(window.record_replies(3), None);
    }
}
