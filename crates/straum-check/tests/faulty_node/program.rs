//! The `faulty-node` binary, which connects the node to stdin and stdout.

use std::io::{self, BufRead, Write};
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

#[path = "mod.rs"]
mod faulty_node;

use clap::Parser;
use faulty_node::bugs::{BugSpec, help_text};
use faulty_node::node::{FaultyNode, StorageMode};

/// A simple, correct node for Maelstrom's kafka workload, with injectable bugs.
///
/// Use it to verify that a checker detects them.
#[derive(Parser)]
#[command(version, after_help = help_text(), term_width = 0)] // Do not wrap the table of bugs.
struct Arguments {
    /// Where to store logs and committed offsets
    #[arg(long, value_enum, default_value_t)]
    storage: StorageMode,
    /// Bug to inject; can be repeated
    #[arg(long = "bug", value_name = "NAME[=N]")]
    bugs: Vec<BugSpec>,
}

/// The exit code for `exit-after`.
const EXIT_AFTER_CODE: u8 = 3;

/// The maximum number of queued input lines.
const MAX_QUEUED_LINES: usize = 1024;

fn main() -> ExitCode {
    let Arguments { storage, bugs } = Arguments::parse();
    let (lines, incoming) = mpsc::sync_channel(MAX_QUEUED_LINES);
    thread::spawn(move || forward_stdin_lines(&lines));
    match run(FaultyNode::new(storage, bugs), &Clock::new(), &incoming) {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(reason)) => exit_with(EXIT_AFTER_CODE, &reason),
        Err(error) => exit_with(1, &format!("cannot write to stdout: {error}")),
    }
}

fn exit_with(status: u8, text: &str) -> ExitCode {
    // If stderr is closed, the exit code has to suffice.
    let _ = writeln!(io::stderr(), "faulty-node: {text}");
    ExitCode::from(status)
}

/// Forwards the lines of stdin, without their newlines.
fn forward_stdin_lines(lines: &SyncSender<Vec<u8>>) {
    for line in io::stdin().lock().split(b'\n') {
        if !line.is_ok_and(|line| lines.send(line).is_ok()) {
            return;
        }
    }
}

/// Runs the node until stdin closes or the node exits. Returns the exit reason in the latter case.
fn run(
    mut node: FaultyNode,
    clock: &Clock,
    incoming: &Receiver<Vec<u8>>,
) -> io::Result<Option<String>> {
    let mut out = Vec::new();
    loop {
        match next_line(clock, node.next_timer(), incoming) {
            Ok(line) => node.receive(clock.now_ns(), &line, &mut out),
            Err(RecvTimeoutError::Timeout) => node.on_timer(clock.now_ns(), &mut out),
            Err(RecvTimeoutError::Disconnected) => return Ok(None),
        }
        write_lines(&mut out)?;
        if let Some(reason) = node.exit_reason() {
            return Ok(Some(reason.to_owned()));
        }
    }
}

fn next_line(
    clock: &Clock,
    timer_ns: Option<u64>,
    incoming: &Receiver<Vec<u8>>,
) -> Result<Vec<u8>, RecvTimeoutError> {
    match timer_ns {
        None => incoming.recv().map_err(|_| RecvTimeoutError::Disconnected),
        Some(at_ns) => {
            let remaining = Duration::from_nanos(at_ns.saturating_sub(clock.now_ns()));
            if remaining.is_zero() {
                Err(RecvTimeoutError::Timeout)
            } else {
                incoming.recv_timeout(remaining)
            }
        }
    }
}

fn write_lines(out: &mut Vec<Vec<u8>>) -> io::Result<()> {
    if out.is_empty() {
        return Ok(());
    }
    let mut text = Vec::new();
    for line in out.drain(..) {
        text.extend(line);
        text.push(b'\n');
    }
    let mut stdout = io::stdout().lock();
    stdout.write_all(&text)?;
    stdout.flush()
}

/// A monotonic clock in nanoseconds since the Unix epoch. It starts from the wall clock, so it does
/// not go backward across restarts.
struct Clock {
    started_at: Instant,
    started_ns: u64,
}

impl Clock {
    fn new() -> Self {
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        Self {
            started_at: Instant::now(),
            started_ns: saturating_nanos(since_epoch.unwrap_or_default()),
        }
    }

    fn now_ns(&self) -> u64 {
        self.started_ns.saturating_add(saturating_nanos(self.started_at.elapsed()))
    }
}

fn saturating_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
