//! The loop around a node, the only place that reads, writes and waits: the node handles all lines that have come, and
//! what it has to say is written at once. Never looks into a line.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use maelstrom_kafka::{Line, LineBuffer, MAX_LINE_BYTES, Node};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use rustix::pipe::{fcntl_getpipe_size, fcntl_setpipe_size};
use straum_engine::system;

/// Output is written when it has this many bytes, even if more lines wait.
const FLUSH_BYTES: usize = 1024 * 1024;

/// The memory of an output buffer that is kept, in bytes: getting that of a large reply again for each costs more than
/// formatting it.
const KEEP_BYTES: usize = 8 * 1024 * 1024;

/// The size of the pipes to and from a node, in bytes: four times what Linux gives, so that the node and its client
/// wait for each other less often.
const PIPE_BYTES: usize = 256 * 1024;

/// Why a node had to end.
pub(crate) enum Failure {
    /// The system failed: stdin, stdout or the source of randomness.
    Io(String),
    /// `lin-kv` holds what this program cannot read.
    Unreadable(String),
}

/// Serves until the input ends. What a client of a cluster still waits for then is not answered: that takes other nodes.
///
/// # Errors
/// [`Failure`].
pub(crate) fn serve(max_poll_bytes: u64) -> Result<(), Failure> {
    // Files, since the standard streams would put a buffer of their own in between.
    let mut input = pipe(io::stdin()).map_err(failed("open stdin"))?;
    let mut output = pipe(io::stdout()).map_err(failed("open stdout"))?;
    let mut node = Node::new(max_poll_bytes, random().map_err(failed("read /dev/urandom"))?);
    let (started, started_at) = (Instant::now(), Duration::from_millis(system::now().time_ms));
    let clock_ns =
        || u64::try_from((started_at + started.elapsed()).as_nanos()).unwrap_or(u64::MAX);
    let (mut lines, mut line_number, mut out) = (LineBuffer::default(), 0_u64, Vec::new());
    loop {
        let timeout_ns = node.wake_at_ns().map(|at_ns| at_ns.saturating_sub(clock_ns()));
        let is_readable = timeout_ns.map_or(Ok(true), |timeout_ns| wait(&input, timeout_ns));
        let has_ended = is_readable.map_err(failed("wait for stdin"))?
            && lines.fill(&mut input).map_err(failed("read stdin"))? == 0;
        let now_ns = clock_ns();
        while let Some(line) = lines.next_line() {
            line_number += 1;
            if let Err(reason) = handle(&mut node, now_ns, &line, &mut out) {
                log::warn!("line {line_number} not answered: {reason}");
            }
            if out.len() >= FLUSH_BYTES {
                write(&mut output, &mut out)?;
            }
        }
        node.wake(now_ns, &mut out);
        write(&mut output, &mut out)?;
        if let Some(failure) = node.failure() {
            return Err(Failure::Unreadable(failure.to_string()));
        }
        if has_ended {
            return Ok(());
        }
    }
}

fn handle(node: &mut Node, now_ns: u64, line: &Line<'_>, out: &mut Vec<u8>) -> Result<(), String> {
    match line {
        Line::Whole(line) => node.handle(now_ns, line, out).map_err(|reason| reason.to_string()),
        Line::TooLong { size_bytes } => {
            Err(format!("it has {size_bytes} bytes, the limit is {MAX_LINE_BYTES}"))
        }
    }
}

fn failed(doing: &'static str) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::Io(format!("cannot {doing}: {error}"))
}

/// A standard stream as a file. If it is a pipe, it is enlarged, as far as the system allows that.
fn pipe(stream: impl AsFd) -> io::Result<File> {
    let file = File::from(stream.as_fd().try_clone_to_owned()?);
    if fcntl_getpipe_size(&file).is_ok_and(|size_bytes| size_bytes < PIPE_BYTES) {
        fcntl_setpipe_size(&file, PIPE_BYTES).ok();
    }
    Ok(file)
}

fn random() -> io::Result<u64> {
    let mut bytes = [0; 8];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

/// Waits for input, or for its end. False if nothing came in time.
fn wait(input: &File, timeout_ns: u64) -> io::Result<bool> {
    let timeout = Timespec::try_from(Duration::from_nanos(timeout_ns)).map_err(io::Error::other)?;
    let mut streams = [PollFd::new(input, PollFlags::IN)];
    Ok(retry_on_intr(|| poll(&mut streams, Some(&timeout)))? > 0)
}

fn write(output: &mut File, out: &mut Vec<u8>) -> Result<(), Failure> {
    output.write_all(out).map_err(failed("write replies to stdout"))?;
    out.clear();
    out.shrink_to(KEEP_BYTES);
    Ok(())
}
