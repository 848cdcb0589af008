//! The broker's log: its format, and a rate limit on repeated warnings and errors.
//!
//! Clients can trigger warnings at will, for example one per retry while the disk is full, and the
//! log may be on that same disk.

use std::collections::HashMap;
use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use straum_broker::audit;
use straum_broker::metrics::warnings::{DROPPED_LINES, RecentWarningsLayer};
use tracing::callsite::Identifier;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Subscriber};
use tracing_appender::non_blocking::{NonBlocking, WorkerGuard};
use tracing_subscriber::Layer;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use super::settings::Settings;

/// The maximum number of events logged per call site in one [`WINDOW`].
const MAX_EVENTS: u64 = 10;

/// The period of the rate limit.
const WINDOW: Duration = Duration::from_mins(1);

/// The length at which a field of a text log line is cut off, in characters.
const MAX_FIELD_CHARS: usize = 5_000;

/// The maximum size of the lines that wait for stderr, in bytes. Even the shortest lines reach this
/// before the limit of `tracing_appender`, which is 128,000 lines.
const MAX_QUEUED_BYTES: usize = 4 * 1024 * 1024;

/// Starts logging to stderr from a background thread. If stderr is not drained fast enough, lines
/// are dropped instead of blocking the broker. Dropping the guard flushes the log.
pub(super) fn init(settings: &Settings) -> WorkerGuard {
    let (queue, guard) = LogQueue::start(io::stderr());
    let format = tracing_subscriber::fmt()
        .with_max_level(settings.log_level.parse().unwrap_or(LevelFilter::INFO))
        .with_writer(move || queue.clone())
        .with_ansi(io::stderr().is_terminal())
        .with_target(false)
        .log_internal_errors(false);
    if settings.log_format == "json" {
        format.json().finish().with(RecentWarningsLayer).with(RateLimitLayer::default()).init();
    } else {
        let format = format.fmt_fields(debug_fn(write_field).delimited(" "));
        format.finish().with(RecentWarningsLayer).with(RateLimitLayer::default()).init();
    }
    guard
}

/// Passes lines to the background thread, and drops those beyond [`MAX_QUEUED_BYTES`].
#[derive(Clone)]
struct LogQueue {
    sender: NonBlocking,
    queued_bytes: Arc<AtomicUsize>,
}

impl LogQueue {
    fn start(output: impl Write + Send + 'static) -> (Self, WorkerGuard) {
        let queued_bytes = Arc::default();
        let drain = LogDrain { output, queued_bytes: Arc::clone(&queued_bytes) };
        let (sender, guard) = tracing_appender::non_blocking(drain);
        (Self { sender, queued_bytes }, guard)
    }
}

impl Write for LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.queued_bytes.load(Ordering::Relaxed) + line.len() > MAX_QUEUED_BYTES {
            DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
            return Ok(line.len());
        }
        self.queued_bytes.fetch_add(line.len(), Ordering::Relaxed);
        self.sender.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The background thread's end of a [`LogQueue`].
struct LogDrain<W> {
    output: W,
    queued_bytes: Arc<AtomicUsize>,
}

impl<W: Write> Write for LogDrain<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let written = self.output.write_all(line);
        self.queued_bytes.fetch_sub(line.len(), Ordering::Relaxed);
        written.map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

/// Writes one field of a text log line. A value may quote a client's input, so it is truncated and
/// its control characters are escaped: it cannot forge a line or drive the reader's terminal.
fn write_field(out: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug) -> fmt::Result {
    if field.name() != "message" {
        write!(out, "{field}=")?;
    }
    let text = format!("{value:?}");
    for (index, character) in text.chars().enumerate() {
        match character {
            _ if index == MAX_FIELD_CHARS && text.starts_with('"') => return out.write_str("…\""),
            _ if index == MAX_FIELD_CHARS => return out.write_char('…'),
            _ if character.is_control() => write!(out, "{}", character.escape_default())?,
            _ => out.write_char(character)?,
        }
    }
    Ok(())
}

/// Suppresses warnings and errors beyond [`MAX_EVENTS`] per call site, and later logs their count.
#[derive(Debug, Default)]
struct RateLimitLayer(Mutex<HashMap<Identifier, RateWindow>>);

#[derive(Debug)]
struct RateWindow {
    started_at: Instant,
    events: u64,
}

/// What the rate limit decides for an event.
#[derive(Debug, PartialEq, Eq)]
struct Admission {
    is_logged: bool,
    /// If the event opens a new window, the number of events that the previous window suppressed.
    suppressed: u64,
}

impl RateWindow {
    fn record_event(&mut self, now: Instant) -> Admission {
        let mut suppressed = 0;
        if now.duration_since(self.started_at) >= WINDOW {
            suppressed = self.events.saturating_sub(MAX_EVENTS);
            *self = Self { started_at: now, events: 0 };
        }
        self.events += 1;
        Admission { is_logged: self.events <= MAX_EVENTS, suppressed }
    }
}

impl<S: Subscriber> Layer<S> for RateLimitLayer {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        if *event.metadata().level() > Level::WARN {
            // object_store logs each of its own retries at INFO.
            return !event.metadata().target().starts_with("object_store")
                || LevelFilter::current() > LevelFilter::INFO;
        }
        if event.metadata().target() == audit::TARGET {
            return true; // The audit log has its own limit for each client.
        }
        let now = Instant::now();
        let Admission { is_logged, suppressed } = {
            let mut windows = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let window = windows.entry(event.metadata().callsite());
            window.or_insert(RateWindow { started_at: now, events: 0 }).record_event(now)
        };
        if suppressed > 0 {
            tracing::warn!(
                count = suppressed,
                "earlier repeats of the following message were suppressed"
            );
        }
        is_logged
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn field_values_are_escaped_and_truncated() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_writer(file.reopen().unwrap())
            .fmt_fields(debug_fn(write_field).delimited(" "))
            .finish();
        let value = "x".repeat(MAX_FIELD_CHARS + 1);
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(error = %"a\nINFO \u{1b}[2J", long = %value, quoted = value, "failed");
        });
        let log = std::fs::read_to_string(file).unwrap();
        let cut = &value[1..];
        let quoted = &value[2..];
        let expected =
            format!("failed error=a\\nINFO \\u{{1b}}[2J long={cut}… quoted=\"{quoted}…\"\n");
        assert!(log.ends_with(&expected), "{log}");
    }

    #[test]
    fn lines_beyond_the_size_of_the_queue_are_dropped_and_counted() {
        let (mut reader, writer) = io::pipe().unwrap();
        let (mut queue, _guard) = LogQueue::start(writer);
        let mut line = vec![b'x'; MAX_QUEUED_BYTES / 2]; // This is more than a pipe holds.
        for _ in 0..5 {
            queue.write_all(&line).unwrap();
        }
        assert_eq!(DROPPED_LINES.load(Ordering::Relaxed), 3);
        for _ in 0..2 {
            reader.read_exact(&mut line).unwrap();
        }
        queue.write_all(b"next").unwrap();
        assert_eq!(DROPPED_LINES.load(Ordering::Relaxed), 3);
    }

    #[test]
    fn excess_events_are_suppressed_and_counted() {
        let start = Instant::now();
        let mut window = RateWindow { started_at: start, events: 0 };
        let logged_after = |suppressed| Admission { is_logged: true, suppressed };
        let logged = (0..1_000).filter(|_| window.record_event(start) == logged_after(0)).count();
        assert_eq!(logged, 10);
        assert_eq!(window.record_event(start + WINDOW), logged_after(990));
        assert_eq!(window.record_event(start + 2 * WINDOW), logged_after(0));
    }
}
