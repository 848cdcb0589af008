//! Prefetching for consumers that catch up from object storage: while a consumer processes records,
//! the next ones are loaded into the cache. Never affects what a consumer receives.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use straum_engine::{Budget, Offset, Read};

use crate::api::server::Server;

/// The size of a prefetched span, in bytes.
const AHEAD_BYTES: u64 = 4 * 1024 * 1024;

/// The maximum number of logs prefetched at once, so that a span is still cached when it is
/// fetched.
const MAX_LOGS: usize = 4;

/// Prefetching of a log stops when its consumer has not fetched for this long.
const PATIENCE: Duration = Duration::from_secs(5);

/// The newest span of each prefetched log.
#[derive(Debug, Default)]
pub struct ReadAhead(Mutex<HashMap<Box<str>, Span>>);

/// A span of a log that was prefetched, or is being read.
#[derive(Debug)]
struct Span {
    /// The start of the span before it.
    before: Offset,
    from: Offset,
    /// `None` while it is being read.
    to: Option<Offset>,
    used_at: Instant,
}

impl ReadAhead {
    fn spans(&self) -> MutexGuard<'_, HashMap<Box<str>, Span>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The start of the next span to read, if a consumer at `next` is near the end of the newest.
    fn next_span(&self, log: &str, next: Offset, now: Instant) -> Option<Offset> {
        let (mut spans, mut before, mut from) = (self.spans(), next, next);
        if let Some(span) = spans.get_mut(log) {
            span.used_at = now;
            let to = span.to?;
            if next >= span.before {
                (before, from) = (span.from, to.max(next));
                if next < span.from {
                    return None;
                }
            } // Otherwise the consumer has rewound.
        } else {
            spans.retain(|_, span| now < span.used_at + PATIENCE);
            if spans.len() >= MAX_LOGS {
                return None;
            }
        }
        spans.insert(log.into(), Span { before, from, to: None, used_at: now });
        Some(from)
    }

    /// Records that a span was read up to an offset, or could not be read.
    fn finish(&self, log: &str, to: Option<Offset>) {
        let mut spans = self.spans();
        match (to, spans.get_mut(log)) {
            (Some(to), Some(span)) => span.to = Some(to),
            _ => _ = spans.remove(log),
        }
    }
}

/// Prefetches the next span of a log, if a consumer that continues at `next` needs it soon.
pub fn prefetch(server: &Arc<Server>, log: Box<str>, next: Offset) {
    let Some(from) = server.read_ahead.next_span(&log, next, Instant::now()) else { return };
    let server = Arc::clone(server);
    tokio::spawn(async move {
        let name = log.clone();
        let read = server.broker.read_local(move |broker| {
            broker.engine().read(&name, from, AHEAD_BYTES, &mut Budget::new(AHEAD_BYTES, 0))
        });
        let end = match read.await.ok().flatten() {
            Some(read) => server.read_remote(move || end_of(read)).await.ok().flatten(),
            None => None,
        };
        server.read_ahead.finish(&log, end);
    });
}

fn end_of(read: Read) -> Option<Offset> {
    read.fetch().ok()?.next_offset()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consumer_has_one_span_before_it_that_is_read_already() {
        let (ahead, now) = (ReadAhead::default(), Instant::now());
        assert_eq!(ahead.next_span("a", 10, now), Some(10));
        assert_eq!(ahead.next_span("a", 20, now), None, "it is being read");
        ahead.finish("a", Some(50));
        assert_eq!(ahead.next_span("a", 30, now), Some(50));
        ahead.finish("a", Some(90));
        assert_eq!(ahead.next_span("a", 40, now), None, "there is enough");
        assert_eq!(ahead.next_span("a", 50, now), Some(90));
        ahead.finish("a", Some(130));
        assert_eq!(ahead.next_span("a", 10, now), Some(10), "it went back");
        ahead.finish("a", None);
        assert_eq!(ahead.next_span("a", 95, now), Some(95));
    }

    #[test]
    fn few_logs_are_read_ahead_at_a_time() {
        let (ahead, now) = (ReadAhead::default(), Instant::now());
        for log in 0..MAX_LOGS {
            assert_eq!(ahead.next_span(&log.to_string(), 0, now), Some(0));
        }
        assert_eq!(ahead.next_span("another", 0, now), None);
        assert_eq!(ahead.next_span("another", 0, now + PATIENCE), Some(0));
    }
}
