//! The limit for warnings and errors that come again and again. Clients can cause them at will, such as one for each retry while the
//! disk is full, and the log needs that disk, too.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// The largest number of lines of one kind in a [`PERIOD`].
const MAX_LINES: u64 = 10;

const PERIOD: Duration = Duration::from_mins(1);

/// Leaves out lines of a kind of which there are too many, and logs their number later. Lines are of one kind if the same place in
/// the program logs them.
#[derive(Debug, Default)]
pub struct LogLimit(Mutex<HashMap<Identifier, Kind>>);

#[derive(Debug)]
struct Kind {
    /// The begin of the period.
    since: Instant,
    /// The number of lines since then.
    count: u64,
}

impl Kind {
    /// Counts a line. Returns whether it is logged, and how many before it were not, if that is to be said now.
    fn count(&mut self, now: Instant) -> (bool, u64) {
        let mut left_out = 0;
        if now.duration_since(self.since) >= PERIOD {
            left_out = self.count.saturating_sub(MAX_LINES);
            *self = Self { since: now, count: 0 };
        }
        self.count += 1;
        (self.count <= MAX_LINES, left_out)
    }
}

impl<S: Subscriber> Layer<S> for LogLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        if *event.metadata().level() > Level::WARN {
            return true;
        }
        let now = Instant::now();
        let (is_logged, left_out) = {
            let mut kinds = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let kind = kinds.entry(event.metadata().callsite());
            kind.or_insert(Kind { since: now, count: 0 }).count(now)
        };
        if left_out > 0 {
            tracing::warn!("{left_out} more lines like the next one were left out before");
        }
        is_logged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_many_lines_of_a_kind_a_few_are_logged_and_the_others_counted() {
        let start = Instant::now();
        let mut kind = Kind { since: start, count: 0 };
        let logged = (0..1_000).filter(|_| kind.count(start) == (true, 0)).count();
        assert_eq!(logged, 10);
        assert_eq!(kind.count(start + PERIOD), (true, 990));
        assert_eq!(kind.count(start + 2 * PERIOD), (true, 0));
    }
}
