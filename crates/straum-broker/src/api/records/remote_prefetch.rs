//! Prefetching for consumers that catch up from object storage. While a consumer processes records,
//! the next ones are loaded into the cache. This never affects what a consumer receives.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use straum_engine::{Offset, ReadBudget, ReadPlan};
use straum_protocol::convert::lossless_cast;

use crate::api::call::ApiCall;
use crate::broker::handle::run_blocking;
use crate::limits::memory::Account;

/// The size of a prefetched span, in bytes.
const SPAN_BYTES: u64 = 4 * 1024 * 1024;

/// The maximum number of logs prefetched at once, so that a span is not evicted from the cache
/// before the consumer fetches it.
const MAX_LOGS: usize = 4;

/// Prefetching of a log stops when its consumer has not fetched for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The prefetch state for object storage reads: the newest span of each prefetched log.
#[derive(Debug, Default)]
pub(crate) struct RemotePrefetcher(Mutex<HashMap<Box<str>, PrefetchSpan>>);

/// An offset range of a log that has been prefetched or is being prefetched.
#[derive(Debug)]
struct PrefetchSpan {
    /// The start offset of the previous span.
    previous_start: Offset,
    start: Offset,
    /// The end offset; `None` while the span is being read.
    end: Option<Offset>,
    used_at: Instant,
}

impl RemotePrefetcher {
    fn lock_spans(&self) -> MutexGuard<'_, HashMap<Box<str>, PrefetchSpan>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Claims the next span to prefetch and returns its start offset. Returns `None` unless the
    /// consumer, now at `next`, needs another span and the limits allow one.
    fn claim_next_span(&self, log: &str, next: Offset, now: Instant) -> Option<Offset> {
        let mut spans = self.lock_spans();
        let mut previous_start = next;
        let mut start = next;
        if let Some(span) = spans.get_mut(log) {
            span.used_at = now;
            let end = span.end?;
            if next >= span.previous_start {
                previous_start = span.start;
                start = end.max(next);
                if next < span.start {
                    return None;
                }
            } // Otherwise the consumer has rewound.
        } else {
            spans.retain(|_, span| span.end.is_none() || now < span.used_at + IDLE_TIMEOUT);
            if spans.len() >= MAX_LOGS {
                return None;
            }
        }
        spans.insert(log.into(), PrefetchSpan { previous_start, start, end: None, used_at: now });
        debug_assert!(spans.len() <= MAX_LOGS);
        Some(start)
    }

    /// Records the end offset of a span that was read, or forgets the log if the read failed.
    fn finish_span(&self, log: &str, end: Option<Offset>) {
        let mut spans = self.lock_spans();
        match (end, spans.get_mut(log)) {
            (Some(end), Some(span)) => span.end = Some(end),
            _ => _ = spans.remove(log),
        }
    }
}

/// Prefetches the next span of a log, if a consumer that continues at `next` needs it soon and
/// there is memory to spare.
pub(crate) fn prefetch(call: &ApiCall, log: Box<str>, next: Offset) {
    let prefetcher = &call.server.remote_prefetcher;
    let Some(start) = prefetcher.claim_next_span(&log, next, Instant::now()) else { return };
    let server = Arc::clone(&call.server);
    let account = Arc::clone(call.scope.memory.account());
    tokio::spawn(async move {
        let log_name = log.clone();
        let read = server.broker.read_local(move |broker| {
            broker.engine().read(&log_name, start, SPAN_BYTES, &mut ReadBudget::new(SPAN_BYTES, 0))
        });
        let end = match read.await.ok().flatten() {
            Some(read) => run_blocking(move || prefetch_span(read, &account)).await.ok().flatten(),
            None => None,
        };
        server.remote_prefetcher.finish_span(&log, end);
    });
}

/// Reads a span and returns its end offset, or `None` if the read fails or lacks memory.
fn prefetch_span(read: ReadPlan, account: &Arc<Account>) -> Option<Offset> {
    // A batch can be far larger than a span, and is held twice while it is read.
    let bytes = 2 * (read.size_bytes() + read.max_excess_bytes());
    let _memory = account.try_charge_spare(lossless_cast(bytes))?;
    read.fetch().ok()?.next_offset()
}

#[cfg(test)]
mod tests {
    use straum_engine::{Engine, Now};

    use super::*;
    use crate::limits::allotments::MemoryAllotments;
    use crate::limits::memory::MemoryPools;
    use crate::limits::pool::ClientKey;

    #[test]
    fn batch_is_prefetched_only_if_there_is_memory_for_it() {
        let mut engine = Engine::in_memory();
        engine.append("a", &vec![0; 8 << 20]).unwrap();
        _ = engine.sync(Now { time_ms: 0, elapsed_ms: 0 }).unwrap();
        for (budget_bytes, end) in [(256 << 20, None), (4_096 << 20, Some(1))] {
            let pools = MemoryPools::new(&MemoryAllotments::new(budget_bytes));
            let account = Account::new(&pools, ClientKey(1));
            let read = engine.read("a", 0, SPAN_BYTES, &mut ReadBudget::new(SPAN_BYTES, 0));
            assert_eq!(prefetch_span(read.unwrap(), &account), end);
        }
    }

    #[test]
    fn prefetch_stays_one_span_ahead_of_consumer() {
        let prefetcher = RemotePrefetcher::default();
        let now = Instant::now();
        assert_eq!(prefetcher.claim_next_span("a", 10, now), Some(10));
        assert_eq!(prefetcher.claim_next_span("a", 20, now), None, "a read is in progress");
        prefetcher.finish_span("a", Some(50));
        assert_eq!(prefetcher.claim_next_span("a", 30, now), Some(50));
        prefetcher.finish_span("a", Some(90));
        assert_eq!(prefetcher.claim_next_span("a", 40, now), None, "already one span ahead");
        assert_eq!(prefetcher.claim_next_span("a", 50, now), Some(90));
        prefetcher.finish_span("a", Some(130));
        assert_eq!(prefetcher.claim_next_span("a", 10, now), Some(10), "the consumer rewound");
        prefetcher.finish_span("a", None);
        assert_eq!(prefetcher.claim_next_span("a", 95, now), Some(95));
    }

    #[test]
    fn number_of_prefetched_logs_is_limited() {
        let prefetcher = RemotePrefetcher::default();
        let now = Instant::now();
        for log in 0..MAX_LOGS {
            assert_eq!(prefetcher.claim_next_span(&log.to_string(), 0, now), Some(0));
        }
        let later = now + IDLE_TIMEOUT;
        assert_eq!(prefetcher.claim_next_span("another", 0, later), None, "reads are in progress");
        prefetcher.finish_span("0", Some(1));
        assert_eq!(prefetcher.claim_next_span("another", 0, now), None);
        assert_eq!(prefetcher.claim_next_span("another", 0, later), Some(0));
    }
}
