//! The event loop, which does all reading, writing and waiting. It passes every available line to
//! the node unparsed, then writes the output in one go.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use maelstrom_kafka::{Line, LineBuffer, MAX_LINE_BYTES, Node};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use straum_engine::{platform, system};

/// The size at which the output is flushed even if more input lines are waiting, in bytes.
const FLUSH_BYTES: usize = 1024 * 1024;

/// The capacity that the output buffer retains, in bytes. Reallocating the buffer for each large
/// reply would cost more than formatting the reply.
const MAX_RETAINED_BYTES: usize = 8 * 1024 * 1024;

/// The capacity of the stdin and stdout pipes, in bytes. It is four times the Linux default, so
/// that the node and its client block less often.
const PIPE_BYTES: usize = 256 * 1024;

/// A fatal error that stops the node.
pub(crate) enum ServeError {
    /// An I/O error on stdin, stdout or the random source.
    Io(String),
    /// `lin-kv` holds data that this build cannot decode.
    Unreadable(String),
}

/// Serves until the end of input. In a cluster, requests still pending then get no reply, because
/// completing them needs further input.
///
/// # Errors
/// [`ServeError`].
pub(crate) fn serve(max_poll_bytes: u64) -> Result<(), ServeError> {
    // Use files to bypass the buffering of the standard streams.
    let mut input = stdio_as_file(io::stdin()).map_err(io_error_mapper("open stdin"))?;
    let mut output = stdio_as_file(io::stdout()).map_err(io_error_mapper("open stdout"))?;
    let instance = random_u64().map_err(io_error_mapper("get a random seed"))?;
    let mut node = Node::new(max_poll_bytes, instance);

    // The node's time must never decrease, so the wall clock is read only once.
    let started = Instant::now();
    let start_since_epoch = Duration::from_millis(system::now().time_ms);
    let clock_ns =
        || u64::try_from((start_since_epoch + started.elapsed()).as_nanos()).unwrap_or(u64::MAX);

    let mut lines = LineBuffer::default();
    let mut line_number = 0_u64;
    let mut out = Vec::new();
    loop {
        let should_read = match node.next_timeout_ns() {
            Some(at_ns) => wait_readable(&input, at_ns.saturating_sub(clock_ns()))
                .map_err(io_error_mapper("wait for stdin"))?,
            None => true, // The node has no timer, so the read itself may block.
        };
        let has_ended =
            should_read && lines.fill(&mut input).map_err(io_error_mapper("read stdin"))? == 0;

        let now_ns = clock_ns();
        while let Some(line) = lines.next_line() {
            line_number += 1;
            if let Err(reason) = handle_line(&mut node, now_ns, &line, &mut out) {
                log::warn!(line = line_number, error:% = reason; "ignored an input line");
            }
            if out.len() >= FLUSH_BYTES {
                flush_output(&mut output, &mut out)?;
            }
        }
        node.handle_timeout(now_ns, &mut out);
        flush_output(&mut output, &mut out)?;

        if let Some(failure) = node.failure() {
            return Err(ServeError::Unreadable(failure.to_string()));
        }
        if has_ended {
            return Ok(());
        }
    }
}

fn handle_line(
    node: &mut Node,
    now_ns: u64,
    line: &Line<'_>,
    out: &mut Vec<u8>,
) -> Result<(), String> {
    match line {
        Line::Complete(line) => {
            node.handle_line(now_ns, line, out).map_err(|reason| reason.to_string())
        }
        Line::TooLong { size_bytes } => {
            Err(format!("line is too long ({size_bytes} bytes, limit {MAX_LINE_BYTES})"))
        }
    }
}

fn io_error_mapper(action: &'static str) -> impl Fn(io::Error) -> ServeError {
    move |error| ServeError::Io(format!("cannot {action}: {error}"))
}

/// Opens a standard stream as a file. If it is a pipe, enlarges it where the system allows.
fn stdio_as_file(stream: impl AsFd) -> io::Result<File> {
    let file = File::from(stream.as_fd().try_clone_to_owned()?);
    platform::enlarge_pipe(&file, PIPE_BYTES);
    Ok(file)
}

fn random_u64() -> io::Result<u64> {
    let mut bytes = [0; 8];
    platform::fill_random(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

/// Waits until `input` is readable or closed. Returns `false` on timeout.
fn wait_readable(input: &File, timeout_ns: u64) -> io::Result<bool> {
    let timeout = Timespec::try_from(Duration::from_nanos(timeout_ns)).map_err(io::Error::other)?;
    let mut streams = [PollFd::new(input, PollFlags::IN)];
    Ok(retry_on_intr(|| poll(&mut streams, Some(&timeout)))? > 0)
}

fn flush_output(output: &mut File, out: &mut Vec<u8>) -> Result<(), ServeError> {
    output.write_all(out).map_err(io_error_mapper("write replies to stdout"))?;
    out.clear();
    out.shrink_to(MAX_RETAINED_BYTES);
    Ok(())
}
