//! Delayed fetches, which wait until enough bytes are appended to their logs. This module never
//! reads a log.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use tokio::sync::Notify;

use super::delayed_share_fetches::{DelayedShareFetch, DelayedShareFetches};

/// Completed fetches are purged when the wait lists hold this many entries, or twice as many as
/// after the last purge.
const MIN_PURGE_THRESHOLD: usize = 4_096;

/// A purge shrinks a wait list to at most this multiple of its length.
const MAX_CAPACITY_FACTOR: usize = 4;

/// A fetch that waits for records. Dropping it ends the wait.
#[derive(Debug)]
pub(crate) struct DelayedFetch {
    missing_bytes: AtomicU64,
    ready: Notify,
}

impl DelayedFetch {
    /// Creates a fetch that waits for no log yet.
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { missing_bytes: AtomicU64::new(u64::MAX), ready: Notify::new() })
    }

    /// Waits until enough records are appended and durable.
    pub(crate) async fn wait(&self) {
        self.ready.notified().await;
    }

    /// Counts new bytes and wakes the fetch if it has enough. Returns whether it is still waiting.
    fn add_bytes(&self, new_bytes: u64) -> bool {
        let missing_bytes = self.missing_bytes.load(Ordering::Relaxed).saturating_sub(new_bytes);
        self.missing_bytes.store(missing_bytes, Ordering::Relaxed);
        if missing_bytes == 0 {
            self.ready.notify_one();
        }
        missing_bytes > 0
    }
}

/// All delayed fetches, by log name.
#[derive(Debug, Default)]
pub struct DelayedFetches {
    logs: HashMap<Box<str>, Vec<Weak<DelayedFetch>>>,
    shares: DelayedShareFetches,
    /// The number of entries that were added to the wait lists since the last purge.
    added: usize,
    /// The number of entries that the last purge left in the wait lists.
    retained: usize,
    /// The fetches to wake unconditionally after the next fsync.
    wake_on_next_sync: Vec<Weak<DelayedFetch>>,
}

impl DelayedFetches {
    /// Lets a fetch wait for `logs` too, until its logs have grown by at most `missing_bytes` in
    /// total. If one of them has records that are not durable yet (`has_unsynced`), the next fsync
    /// wakes the fetch.
    pub(crate) fn add<'a>(
        &mut self,
        fetch: &Arc<DelayedFetch>,
        logs: impl Iterator<Item = &'a str>,
        missing_bytes: u64,
        has_unsynced: bool,
    ) {
        fetch.missing_bytes.fetch_min(missing_bytes, Ordering::Relaxed);
        if has_unsynced {
            return self.wake_on_next_sync.push(Arc::downgrade(fetch));
        }
        self.purge_if_due();
        for log in logs {
            self.added += 1;
            if let Some(wait_list) = self.logs.get_mut(log) {
                wait_list.push(Arc::downgrade(fetch));
            } else {
                self.logs.insert(log.into(), vec![Arc::downgrade(fetch)]);
            }
        }
    }

    /// Lets a `ShareFetch` wait until a log grows, or a share group's progress in it changes.
    pub(crate) fn add_share_fetch(
        &mut self,
        fetch: &Arc<DelayedShareFetch>,
        log: &str,
        has_unsynced: bool,
    ) {
        self.purge_if_due();
        self.added += 1;
        self.shares.add(fetch, log);
        if has_unsynced {
            self.shares.mark_changed(log);
        }
    }

    /// Wakes share fetches of a log after the next fsync.
    pub(crate) fn on_share_change(&mut self, log: &str) {
        self.shares.mark_changed(log);
    }

    fn purge_if_due(&mut self) {
        if self.added >= self.retained.max(MIN_PURGE_THRESHOLD) {
            self.purge_completed();
        }
    }

    /// Purges completed fetches.
    pub(crate) fn purge_completed(&mut self) {
        self.added = 0;
        self.retained = self.shares.purge_completed();
        self.logs.retain(|_, wait_list| {
            wait_list.retain(|fetch| fetch.strong_count() > 0);
            wait_list.shrink_to(MAX_CAPACITY_FACTOR * wait_list.len());
            self.retained += wait_list.len();
            !wait_list.is_empty()
        });
    }

    /// Returns whether no fetch is waiting.
    pub fn is_empty(&self) -> bool {
        self.logs.is_empty() && self.shares.is_empty() && self.wake_on_next_sync.is_empty()
    }

    /// Wakes the fetches of a deleted log after the next fsync.
    pub(crate) fn on_log_deleted(&mut self, log_name: &str) {
        self.shares.mark_changed(log_name);
        self.wake_on_next_sync.extend(self.logs.remove(log_name).into_iter().flatten());
    }

    /// Wakes every fetch, when all of them are going to fail.
    pub(crate) fn wake_all(&mut self) {
        self.wake_on_next_sync.extend(self.logs.drain().flat_map(|(_, wait_list)| wait_list));
        self.shares.mark_all_changed();
        self.wake_satisfied(std::iter::empty());
    }

    /// Wakes the fetches whose logs have grown enough. `grown` has each log's newly durable bytes.
    pub(crate) fn wake_satisfied<'a>(&mut self, grown: impl Iterator<Item = (&'a str, u64)>) {
        for fetch in self.wake_on_next_sync.drain(..).filter_map(|fetch| fetch.upgrade()) {
            fetch.ready.notify_one();
        }
        if self.is_empty() {
            return;
        }
        for (log_name, grown_bytes) in grown {
            self.shares.mark_changed(log_name);
            let Some(wait_list) = self.logs.get_mut(log_name) else { continue };
            wait_list
                .retain(|fetch| fetch.upgrade().is_some_and(|fetch| fetch.add_bytes(grown_bytes)));
            if wait_list.is_empty() {
                self.logs.remove(log_name);
            }
        }
        self.shares.wake_changed();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_awake(fetch: &DelayedFetch) -> bool {
        fetch.missing_bytes.load(Ordering::Relaxed) == 0
    }

    #[test]
    fn fetch_wakes_only_when_min_bytes_are_durable() {
        let mut delayed = DelayedFetches::default();
        let fetch = DelayedFetch::new();
        delayed.add(&fetch, ["a", "b"].into_iter(), 100, false);
        delayed.wake_satisfied([("a", 60), ("c", 600)].into_iter());
        assert!(!is_awake(&fetch));
        delayed.wake_satisfied([("b", 40)].into_iter());
        assert!(is_awake(&fetch));
    }

    #[test]
    fn purge_frees_the_memory_of_a_list_that_is_still_in_use() {
        let mut delayed = DelayedFetches::default();
        let fetch = DelayedFetch::new();
        delayed.add(&fetch, ["a"].into_iter(), 1, false);
        delayed.add(&DelayedFetch::new(), std::iter::repeat_n("a", 10_000), 1, false);
        delayed.add(&fetch, ["b"].into_iter(), 1, false);
        assert!(delayed.logs["a"].capacity() <= 4);
    }

    #[test]
    fn abandoned_fetches_are_purged() {
        let mut delayed = DelayedFetches::default();
        for _ in 0..10_000 {
            delayed.add(&DelayedFetch::new(), ["idle"].into_iter(), 1, false);
        }
        assert!(delayed.logs["idle"].len() <= MIN_PURGE_THRESHOLD);
        delayed.wake_satisfied([("idle", 1)].into_iter());
        assert!(delayed.logs.is_empty());
    }
}
