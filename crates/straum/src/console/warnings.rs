//! The newest warnings and errors of the log, for those who look at the console and not at the log.

use std::collections::VecDeque;
use std::fmt::{Debug, Write};
use std::sync::{Mutex, PoisonError};

use serde_json::{Value, json};
use straum_engine::system;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// The number of lines that are kept.
const MAX_LINES: usize = 50;

/// The newest lines that differ: the last time of each in milliseconds since 1970, how often it came, and its words. There is one log in a
/// process.
static NEWEST: Mutex<VecDeque<(u64, u64, String)>> = Mutex::new(VecDeque::new());

/// Keeps warnings and errors, as a part of the log.
#[derive(Debug)]
pub struct KeepWarnings;

/// The text of a log line: its message, and then its fields.
struct Words(String);

impl Visit for Words {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            self.0.insert_str(0, &format!("{value:?}"));
        } else {
            write!(self.0, " {field}={value:?}").ok();
        }
    }
}

impl<S: Subscriber> Layer<S> for KeepWarnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() > Level::WARN {
            return;
        }
        let mut words = Words(String::new());
        event.record(&mut words);
        let mut newest = NEWEST.lock().unwrap_or_else(PoisonError::into_inner);
        let known = newest.iter().position(|line| line.2 == words.0);
        let times = known.and_then(|known| newest.remove(known)).map_or(0, |line| line.1);
        newest.truncate(MAX_LINES - 1);
        newest.push_front((system::now().time_ms, times + 1, words.0));
    }
}

/// The newest lines, the newest first.
pub(super) fn newest() -> Vec<Value> {
    let newest = NEWEST.lock().unwrap_or_else(PoisonError::into_inner);
    let newest = newest.iter();
    newest.map(|(at, times, words)| json!({ "time": at, "times": times, "words": words })).collect()
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn a_warning_that_comes_again_takes_no_other_line() {
        let log = tracing_subscriber::registry().with(KeepWarnings);
        tracing::subscriber::with_default(log, || {
            for words in ["the same", "another", "the same"] {
                tracing::warn!(partition = 3, "{words}");
            }
        });
        let lines: Vec<_> =
            newest().iter().map(|it| (it["times"].clone(), it["words"].clone())).collect();
        let expected = [(2, "the same partition=3"), (1, "another partition=3")];
        assert_eq!(lines, expected.map(|(times, text)| (json!(times), json!(text))));
    }
}
