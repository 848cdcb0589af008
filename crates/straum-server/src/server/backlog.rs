//! The requests with records that are read, and wait for the broker's thread. While there are enough of them, more stay in their
//! sockets: reading them would take memory, and push what the broker needs next out of the processor's cache.
//!
//! Only the broker's thread is waited for. A client counts for nothing until its request is whole, so a slow one holds nobody up.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{Mutex, Notify};

/// With so many bytes the broker's thread has enough for its next sync.
const ENOUGH_BYTES: usize = 2 * 1024 * 1024;

/// A request up to this size, in bytes, does not wait: it is read with its length. So it does not count either, or many of them
/// would keep larger ones waiting for ever.
const FREE_BYTES: usize = 4 * 1024;

/// The size of the requests that wait for the broker's thread.
#[derive(Debug, Default)]
pub struct Backlog {
    bytes: AtomicUsize,
    /// Connections wait in the order in which they came. The first one has this.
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
    /// Counts a request of so many bytes.
    pub fn add(self: &Arc<Self>, bytes: usize) -> InBacklog {
        let bytes = if bytes > FREE_BYTES { bytes } else { 0 };
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        InBacklog { backlog: Arc::clone(self), bytes }
    }

    /// Returns when it is time to read a request of so many bytes.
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
