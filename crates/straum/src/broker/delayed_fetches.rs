//! The fetches that wait until enough records are appended to their logs. Never reads a log.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use tokio::sync::Notify;

/// Completed fetches are purged from a log's list when it reaches this length, or twice its length
/// after the last purge.
const MIN_CLEANUP_LENGTH: usize = 16;

/// A fetch that waits for records. Dropping it ends the wait.
#[derive(Debug)]
pub struct DelayedFetch {
    missing_bytes: AtomicU64,
    enough: Notify,
}

impl DelayedFetch {
    /// Returns when enough records are appended and durable.
    pub async fn enough(&self) {
        self.enough.notified().await;
    }

    /// Counts new bytes, and wakes the fetch if they are enough. Returns whether it still waits.
    fn still_waits_after(&self, new_bytes: u64) -> bool {
        let missing_bytes = self.missing_bytes.load(Ordering::Relaxed).saturating_sub(new_bytes);
        self.missing_bytes.store(missing_bytes, Ordering::Relaxed);
        if missing_bytes == 0 {
            self.enough.notify_one();
        }
        missing_bytes > 0
    }
}

/// All delayed fetches, by log name.
#[derive(Debug, Default)]
pub struct DelayedFetches {
    logs: HashMap<Box<str>, Log>,
    /// The fetches to wake unconditionally after the next fsync.
    next_sync: Vec<Weak<DelayedFetch>>,
}

#[derive(Debug, Default)]
struct Log {
    fetches: Vec<Weak<DelayedFetch>>,
    cleanup_length: usize,
}

impl Log {
    fn push(&mut self, fetch: Weak<DelayedFetch>) {
        if self.fetches.len() >= self.cleanup_length.max(MIN_CLEANUP_LENGTH) {
            self.fetches.retain(|fetch| fetch.strong_count() > 0);
            self.cleanup_length = 2 * self.fetches.len();
        }
        self.fetches.push(fetch);
    }
}

impl DelayedFetches {
    /// Adds a fetch that waits until these logs have grown by `missing_bytes` in total. If one has
    /// records that are not durable yet (`is_growing`), the next fsync wakes the fetch.
    pub fn add<'a>(
        &mut self,
        logs: impl Iterator<Item = &'a str>,
        missing_bytes: u64,
        is_growing: bool,
    ) -> Arc<DelayedFetch> {
        let missing_bytes = AtomicU64::new(missing_bytes);
        let fetch = Arc::new(DelayedFetch { missing_bytes, enough: Notify::new() });
        if is_growing {
            self.next_sync.push(Arc::downgrade(&fetch));
            return fetch;
        }
        for log in logs {
            if let Some(log) = self.logs.get_mut(log) {
                log.push(Arc::downgrade(&fetch));
            } else {
                let fetches = vec![Arc::downgrade(&fetch)];
                self.logs.insert(log.into(), Log { fetches, ..Log::default() });
            }
        }
        fetch
    }

    /// Purges completed fetches.
    pub fn forget_ended(&mut self) {
        self.logs.retain(|_, log| {
            log.fetches.retain(|fetch| fetch.strong_count() > 0);
            !log.fetches.is_empty()
        });
    }

    /// Whether no fetch waits.
    pub fn is_empty(&self) -> bool {
        self.logs.is_empty() && self.next_sync.is_empty()
    }

    /// Wakes the fetches of a deleted log after the next fsync.
    pub fn log_removed(&mut self, key: &str) {
        self.next_sync.extend(self.logs.remove(key).into_iter().flat_map(|log| log.fetches));
    }

    /// Wakes every fetch.
    pub fn wake_all(&mut self) {
        self.next_sync.extend(self.logs.drain().flat_map(|(_, log)| log.fetches));
        self.wake(std::iter::empty());
    }

    /// Wakes the fetches whose logs have grown enough. `grown` has each log's newly durable bytes.
    pub fn wake<'a>(&mut self, grown: impl Iterator<Item = (&'a str, u64)>) {
        for fetch in self.next_sync.drain(..).filter_map(|fetch| fetch.upgrade()) {
            fetch.enough.notify_one();
        }
        if self.logs.is_empty() {
            return;
        }
        for (key, grown_bytes) in grown {
            let Some(log) = self.logs.get_mut(key) else { continue };
            log.fetches.retain(|fetch| {
                fetch.upgrade().is_some_and(|fetch| fetch.still_waits_after(grown_bytes))
            });
            if log.fetches.is_empty() {
                self.logs.remove(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_awake(fetch: &DelayedFetch) -> bool {
        fetch.missing_bytes.load(Ordering::Relaxed) == 0
    }

    #[test]
    fn a_fetch_is_woken_when_enough_is_durable_and_not_before() {
        let mut delayed = DelayedFetches::default();
        let fetch = delayed.add(["a", "b"].into_iter(), 100, false);
        delayed.wake([("a", 60), ("c", 600)].into_iter());
        assert!(!is_awake(&fetch));
        delayed.wake([("b", 40)].into_iter());
        assert!(is_awake(&fetch));
    }

    #[test]
    fn fetches_that_gave_up_take_no_room() {
        let mut delayed = DelayedFetches::default();
        for _ in 0..10_000 {
            delayed.add(["idle"].into_iter(), 1, false);
        }
        assert!(delayed.logs["idle"].fetches.len() <= 2 * MIN_CLEANUP_LENGTH);
        delayed.wake([("idle", 1)].into_iter());
        assert!(delayed.logs.is_empty());
    }
}
