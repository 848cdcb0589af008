//! Backpressure for `Produce` requests. While enough requests are waiting for the broker's thread,
//! further ones are left in their socket buffers. Reading them would use memory and evict data that
//! the broker needs next from the CPU cache.
//!
//! A request counts only once it has been read completely, so a slow client cannot block others.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{Mutex, Notify};

/// The backlog size at which reading pauses, in bytes. It is enough data for the next fsync.
const MAX_BACKLOG_BYTES: usize = 2 * 1024 * 1024;

/// The maximum size of an exempt request, in bytes. Such a request is read together with its length
/// prefix and never waits. It is not counted either, or many small requests would starve larger
/// ones.
const MAX_EXEMPT_BYTES: usize = 4 * 1024;

/// The total size of a user's `Produce` requests that are waiting for the broker's thread.
#[derive(Debug, Default)]
pub(crate) struct ProduceBacklog {
    bytes: AtomicUsize,
    /// Held by the first waiting connection, so that connections wait in FIFO order.
    queue_head: Mutex<()>,
    shrunk: Notify,
}

/// A guard that counts a request toward the backlog until it is dropped.
#[derive(Debug)]
pub(crate) struct BacklogGuard {
    backlog: Arc<ProduceBacklog>,
    bytes: usize,
}

impl ProduceBacklog {
    /// Counts a request of this size.
    pub(crate) fn track_request(self: &Arc<Self>, bytes: usize) -> BacklogGuard {
        let bytes = if bytes > MAX_EXEMPT_BYTES { bytes } else { 0 };
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        BacklogGuard { backlog: Arc::clone(self), bytes }
    }

    /// Waits until a request of this size may be read.
    pub(crate) async fn wait_for_capacity(&self, bytes: usize) {
        if bytes <= MAX_EXEMPT_BYTES {
            return;
        }
        let _queue_head = self.queue_head.lock().await;
        while self.bytes.load(Ordering::Relaxed) >= MAX_BACKLOG_BYTES {
            self.shrunk.notified().await;
        }
    }
}

impl Drop for BacklogGuard {
    fn drop(&mut self) {
        let before_bytes = self.backlog.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        if before_bytes >= MAX_BACKLOG_BYTES && before_bytes - self.bytes < MAX_BACKLOG_BYTES {
            self.backlog.shrunk.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::limits::per_user::PerUser;

    #[test]
    fn small_requests_neither_wait_nor_block_others() {
        let backlog = Arc::new(ProduceBacklog::default());
        let _small: Vec<_> = (0..10_000).map(|_| backlog.track_request(MAX_EXEMPT_BYTES)).collect();
        assert!(backlog.wait_for_capacity(10_000).now_or_never().is_some());
        let _large = backlog.track_request(MAX_BACKLOG_BYTES);
        assert!(backlog.wait_for_capacity(MAX_EXEMPT_BYTES).now_or_never().is_some());
    }

    #[test]
    fn full_backlog_blocks_only_its_user() {
        let backlogs = PerUser::new(ProduceBacklog::default);
        let _full = backlogs.get(1).track_request(MAX_BACKLOG_BYTES);
        let may_read = |user| backlogs.get(user).wait_for_capacity(10_000).now_or_never();
        assert_eq!([1, 2].map(may_read), [None, Some(())]);
    }

    #[test]
    fn waiters_resume_in_fifo_order_even_if_first_is_canceled() {
        let backlog = Arc::new(ProduceBacklog::default());
        let small = backlog.track_request(10_000);
        assert!(backlog.wait_for_capacity(10_000).now_or_never().is_some());
        let large = backlog.track_request(MAX_BACKLOG_BYTES);
        let mut waiters = [(); 3].map(|()| Box::pin(backlog.wait_for_capacity(10_000)));
        drop(small);
        assert!(waiters.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
        let [first, second, mut third] = waiters;
        drop((large, first));
        assert!((&mut third).now_or_never().is_none());
        assert!(second.now_or_never().is_some());
        assert!(third.now_or_never().is_some());
    }
}
