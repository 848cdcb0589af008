//! Backpressure for Produce requests. While enough of them wait for the broker's thread, further
//! ones stay in their sockets: reading them would take memory, and evict what the broker needs next
//! from the CPU cache.
//!
//! A request counts only once it is completely read, so a slow client blocks nobody.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{Mutex, Notify};

/// This many bytes are enough for the next fsync.
const ENOUGH_BYTES: usize = 2 * 1024 * 1024;

/// A request up to this size, in bytes, is read with its length and never waits. It is not counted
/// either, or many of them would starve larger ones.
const FREE_BYTES: usize = 4 * 1024;

/// The size of the requests that wait for the broker's thread.
#[derive(Debug, Default)]
pub struct Backlog {
    bytes: AtomicUsize,
    /// Held by the first waiting connection, so that connections wait in FIFO order.
    first: Mutex<()>,
    shrunk: Notify,
}

/// A request counts until this is dropped.
#[derive(Debug)]
pub struct InBacklog {
    backlog: Arc<Backlog>,
    bytes: usize,
}

impl Backlog {
    /// Counts a request of this size.
    pub fn add(self: &Arc<Self>, bytes: usize) -> InBacklog {
        let bytes = if bytes > FREE_BYTES { bytes } else { 0 };
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        InBacklog { backlog: Arc::clone(self), bytes }
    }

    /// Waits until a request of this size may be read.
    pub async fn room(&self, bytes: usize) {
        if bytes <= FREE_BYTES {
            return;
        }
        let _first = self.first.lock().await;
        while self.bytes.load(Ordering::Relaxed) >= ENOUGH_BYTES {
            self.shrunk.notified().await;
        }
    }
}

impl Drop for InBacklog {
    fn drop(&mut self) {
        let before_bytes = self.backlog.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        if before_bytes >= ENOUGH_BYTES && before_bytes - self.bytes < ENOUGH_BYTES {
            self.backlog.shrunk.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn small_requests_neither_wait_nor_keep_others_waiting() {
        let backlog = Arc::new(Backlog::default());
        let _small: Vec<_> = (0..10_000).map(|_| backlog.add(FREE_BYTES)).collect();
        assert!(backlog.room(10_000).now_or_never().is_some());
        let _large = backlog.add(ENOUGH_BYTES);
        assert!(backlog.room(FREE_BYTES).now_or_never().is_some());
    }

    #[test]
    fn connections_wait_in_order_until_there_is_room_even_if_the_first_one_leaves() {
        let backlog = Arc::new(Backlog::default());
        let small = backlog.add(10_000);
        assert!(backlog.room(10_000).now_or_never().is_some());
        let large = backlog.add(ENOUGH_BYTES);
        let mut all = [(); 3].map(|()| Box::pin(backlog.room(10_000)));
        drop(small);
        assert!(all.iter_mut().all(|room| room.now_or_never().is_none()));
        let [first, second, mut third] = all;
        drop((large, first));
        assert!((&mut third).now_or_never().is_none());
        assert!(second.now_or_never().is_some());
        assert!(third.now_or_never().is_some());
    }
}
