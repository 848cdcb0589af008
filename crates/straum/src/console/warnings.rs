//! Retains the most recent warnings and errors from the log, so that the console can show them.

use std::collections::VecDeque;
use std::fmt::{Debug, Write};
use std::sync::{Mutex, PoisonError};

use serde_json::{Value, json};
use straum_engine::system;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

const MAX_LINES: usize = 50;

/// Anyone who can connect can cause audit events, so they must not displace the other lines.
const MAX_AUDIT_LINES: usize = 10;

/// The most recent distinct lines: when each last occurred (milliseconds since the Unix epoch), how
/// often, and its text. This is global because the log is.
static RECENT: Mutex<VecDeque<(u64, u64, String)>> = Mutex::new(VecDeque::new());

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
        let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
        let index = recent.iter().position(|(_, _, text)| *text == line.0);
        let count = index.and_then(|index| recent.remove(index)).map_or(0, |(_, count, _)| count);
        recent.truncate(MAX_LINES - 1);
        recent.push_front((system::now().time_ms, count + 1, line.0));
        let mut audit_lines = 0;
        recent.retain(|(_, _, text)| {
            let is_audit_line = text.contains(" audit=");
            audit_lines += usize::from(is_audit_line);
            !is_audit_line || audit_lines <= MAX_AUDIT_LINES
        });
    }
}

/// Returns the retained lines as JSON, most recent first.
pub(super) fn recent_warnings() -> Vec<Value> {
    let recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
    recent
        .iter()
        .map(|(time_ms, count, text)| json!({ "time": time_ms, "count": count, "message": text }))
        .collect()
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
        let lines: Vec<_> = recent_warnings()
            .iter()
            .map(|line| (line["count"].clone(), line["message"].clone()))
            .collect();
        let expected = [(2, "repeated partition=3"), (1, "unique partition=3")];
        assert_eq!(lines, expected.map(|(count, text)| (json!(count), json!(text))));
    }
}
