//! Retains the most recent warnings and errors from the log, so that the console can show them,
//! and counts the lines that the log has lost.

use std::collections::VecDeque;
use std::fmt::{Debug, Write};
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, PoisonError};

use serde::{Deserialize, Serialize};
use straum_engine::system;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

const MAX_LINES: usize = 50;

/// Anyone who can connect can cause audit events, so they must not displace the other lines.
const MAX_AUDIT_LINES: usize = 10;

/// The length at which a line is truncated, in bytes.
const MAX_LINE_BYTES: usize = 2_000;

/// The most recent distinct lines. This is global because the log is.
static RECENT: Mutex<VecDeque<Warning>> = Mutex::new(VecDeque::new());

/// The number of lines that the log has dropped because stderr was not drained.
pub static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// A line that was logged as a warning or an error.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Warning {
    /// When it last occurred, in Unix milliseconds.
    time_ms: u64,
    count: u64,
    message: String,
}

impl Warning {
    /// Returns whether the line is an audit event.
    pub fn is_audit_event(&self) -> bool {
        self.message.contains(" audit=")
    }
}

/// A `tracing` layer that records warnings and errors for the console.
#[derive(Debug)]
pub struct RecentWarningsLayer;

/// Formats an event as its message followed by its fields.
struct LineFormatter(String);

impl Visit for LineFormatter {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            self.0.insert_str(0, &format!("{value:?}"));
        } else {
            write!(self.0, " {field}={value:?}").ok();
        }
    }
}

impl<S: Subscriber> Layer<S> for RecentWarningsLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() > Level::WARN {
            return;
        }
        let mut line = LineFormatter(String::new());
        event.record(&mut line);
        let LineFormatter(line) = line;
        let message = line[..line.floor_char_boundary(MAX_LINE_BYTES)].to_owned();

        // A repeated line moves to the front, and keeps its count.
        let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
        let index = recent.iter().position(|warning| warning.message == message);
        let count = index.and_then(|index| recent.remove(index)).map_or(0, |warning| warning.count);
        recent.truncate(MAX_LINES - 1);
        recent.push_front(Warning { time_ms: system::now().time_ms, count: count + 1, message });

        let mut audit_lines = 0;
        recent.retain(|warning| {
            audit_lines += usize::from(warning.is_audit_event());
            !warning.is_audit_event() || audit_lines <= MAX_AUDIT_LINES
        });
    }
}

/// Returns the retained lines, most recent first.
pub(crate) fn recent_warnings() -> Vec<Warning> {
    RECENT.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn repeated_warning_is_counted_not_duplicated() {
        let log = tracing_subscriber::registry().with(RecentWarningsLayer);
        tracing::subscriber::with_default(log, || {
            for message in ["repeated", "unique", "repeated"] {
                tracing::warn!(partition = 3, "{message}");
            }
        });
        let lines: Vec<_> =
            recent_warnings().into_iter().map(|line| (line.count, line.message)).collect();
        let expected = [(2, "repeated partition=3"), (1, "unique partition=3")];
        assert_eq!(lines, expected.map(|(count, text)| (count, text.to_owned())));
    }
}
