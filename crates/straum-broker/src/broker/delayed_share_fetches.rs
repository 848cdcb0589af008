//! Share fetches that wait for records. Only one consumer can have a record, so a change of a
//! partition wakes one fetch of each group: the one that has waited longest.
//!
//! That fetch gets a [`Wakeup`], which passes to the next fetch when it is dropped. Only a fetch that
//! finds nothing left in the partition ends the chain. A job therefore wakes about two fetches,
//! however many wait, and a fetch that fails or disconnects cannot strand the job.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::{DefaultHasher, Hasher};
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tokio::sync::Notify;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The fetches that wait for one share-partition, oldest first.
#[derive(Debug, Default)]
struct WaitList(Mutex<VecDeque<Weak<DelayedShareFetch>>>);

impl WaitList {
    fn wake_one(self: &Arc<Self>) {
        // The list is not locked during a wakeup, because dropping a fetch can pass one on.
        let pop = || lock(&self.0).pop_front();
        while let Some(fetch) = pop() {
            if fetch.upgrade().is_some_and(|fetch| fetch.try_wake(self)) {
                break;
            }
        }
    }

    /// Removes the fetches that have ended, and returns the number of the others.
    fn purge(&self) -> usize {
        let mut fetches = lock(&self.0);
        fetches.retain(|fetch| fetch.strong_count() > 0);
        let count = fetches.len();
        fetches.shrink_to(2 * count);
        count
    }
}

/// The duty to examine a share-partition. Dropping it wakes the next fetch that waits there.
#[derive(Debug, Default)]
pub(crate) struct Wakeup(Option<Arc<WaitList>>);

impl Drop for Wakeup {
    fn drop(&mut self) {
        if let Some(wait_list) = &self.0 {
            wait_list.wake_one();
        }
    }
}

#[derive(Debug)]
enum WaitState {
    Waiting,
    Woken(Wakeup),
    Ended,
}

/// One attempt of a `ShareFetch`, which waits for the partitions in which it has found nothing.
#[derive(Debug)]
pub(crate) struct DelayedShareFetch {
    /// Stands for the group id, which may be long. A collision could only delay a fetch.
    group_hash: u64,
    /// The wakeup that has led to this attempt.
    cause: Mutex<Wakeup>,
    state: Mutex<WaitState>,
    ready: Notify,
}

impl DelayedShareFetch {
    /// Creates a fetch that waits for no partition yet.
    pub(crate) fn new(group: &str, cause: Wakeup) -> Arc<Self> {
        let mut hasher = DefaultHasher::new();
        hasher.write(group.as_bytes());
        Arc::new(Self {
            group_hash: hasher.finish(),
            cause: Mutex::new(cause),
            state: Mutex::new(WaitState::Waiting),
            ready: Notify::new(),
        })
    }

    /// Passes on the wakeup that has led to this attempt, unless its partition was found empty.
    pub(crate) fn finish_search(&self) {
        let cause = mem::take(&mut *lock(&self.cause));
        drop(cause);
    }

    /// Waits until a partition may have records for this fetch.
    pub(crate) async fn wait(&self) {
        self.ready.notified().await;
    }

    /// Leaves further wakeups to other fetches. Returns the one that this fetch has got, if any.
    pub(crate) fn stop_waiting(&self) -> Wakeup {
        match mem::replace(&mut *lock(&self.state), WaitState::Ended) {
            WaitState::Woken(wakeup) => wakeup,
            WaitState::Waiting | WaitState::Ended => Wakeup::default(),
        }
    }

    fn try_wake(&self, wait_list: &Arc<WaitList>) -> bool {
        let mut state = lock(&self.state);
        let is_waiting = matches!(*state, WaitState::Waiting);
        if is_waiting {
            *state = WaitState::Woken(Wakeup(Some(Arc::clone(wait_list))));
            self.ready.notify_one();
        }
        is_waiting
    }
}

/// All delayed share fetches.
#[derive(Debug, Default)]
pub(super) struct DelayedShareFetches {
    /// By log name, and then by the hash of the group id.
    logs: HashMap<Box<str>, HashMap<u64, Arc<WaitList>>>,
    /// The logs whose fetches are woken after the next fsync.
    changed_logs: BTreeSet<Box<str>>,
}

impl DelayedShareFetches {
    /// Lets a fetch wait for a log in which it has found nothing.
    pub(super) fn add(&mut self, fetch: &Arc<DelayedShareFetch>, log: &str) {
        let groups = self.logs.entry(log.into()).or_default();
        let wait_list = groups.entry(fetch.group_hash).or_default();
        lock(&wait_list.0).push_back(Arc::downgrade(fetch));
        lock(&fetch.cause).0.take_if(|cause| Arc::ptr_eq(cause, wait_list));
    }

    /// Makes the next [`wake_changed`](Self::wake_changed) wake one fetch of each group in a log.
    pub(super) fn mark_changed(&mut self, log: &str) {
        if self.logs.contains_key(log) {
            self.changed_logs.insert(log.into());
        }
    }

    pub(super) fn mark_all_changed(&mut self) {
        self.changed_logs.extend(self.logs.keys().cloned());
    }

    pub(super) fn wake_changed(&mut self) {
        while let Some(log) = self.changed_logs.pop_first() {
            self.logs.get(&log).into_iter().flat_map(HashMap::values).for_each(WaitList::wake_one);
        }
    }

    /// Removes the fetches that have ended, and returns the number of entries that remain.
    pub(super) fn purge_completed(&mut self) -> usize {
        let mut retained = 0;
        self.logs.retain(|_, groups| {
            groups.retain(|_, wait_list| {
                let count = wait_list.purge();
                retained += count;
                count > 0
            });
            !groups.is_empty()
        });
        retained
    }

    pub(super) fn is_empty(&self) -> bool {
        self.logs.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(
        delayed: &mut DelayedShareFetches,
        group: &str,
        cause: Wakeup,
    ) -> Arc<DelayedShareFetch> {
        let fetch = DelayedShareFetch::new(group, cause);
        delayed.add(&fetch, "log");
        fetch.finish_search();
        fetch
    }

    fn is_woken(fetch: &Arc<DelayedShareFetch>) -> bool {
        matches!(*lock(&fetch.state), WaitState::Woken(_))
    }

    #[test]
    fn wakeup_passes_along_a_group_until_a_fetch_finds_nothing() {
        let mut delayed = DelayedShareFetches::default();
        let [gone, busy, lucky, late, idle, other] =
            ["g", "g", "g", "g", "g", "h"].map(|group| add(&mut delayed, group, Wakeup::default()));
        busy.stop_waiting();
        delayed.mark_changed("log");
        delayed.wake_changed();
        assert_eq!([&gone, &lucky, &other].map(is_woken), [true, false, true]);

        drop(gone);
        assert_eq!([&lucky, &late].map(is_woken), [true, false]);
        DelayedShareFetch::new("g", lucky.stop_waiting()).finish_search();
        assert!(is_woken(&late));
        add(&mut delayed, "g", late.stop_waiting());
        assert!(!is_woken(&idle));
    }
}
