//! Memory pools for large requests and responses. A client waits until enough is free. An idle
//! client that holds memory is disconnected when others wait. Only counts bytes, never allocates.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::convert::lossless;

/// Requests and responses up to this size, in bytes, are not counted.
pub const SMALL_BYTES: usize = 64 * 1024;

/// A client that holds memory is disconnected after this long without progress, if others wait.
pub const SCARCE_TIMEOUT: Duration = Duration::from_secs(5);

/// A shared memory budget.
#[derive(Clone, Debug)]
pub struct MemoryPool {
    all_kib: usize,
    left_kib: Arc<Semaphore>,
    waiting: Arc<AtomicUsize>,
}

/// Reserved memory, released on drop. The default is empty.
#[derive(Debug, Default)]
pub struct Reservation {
    permit: Option<OwnedSemaphorePermit>,
}

/// Counts a waiting client until it is dropped.
struct Waiting<'a>(&'a AtomicUsize);

impl<'a> Waiting<'a> {
    fn begin(waiting: &'a AtomicUsize) -> Self {
        waiting.fetch_add(1, Ordering::Relaxed);
        Self(waiting)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Reservation {
    /// Whether any memory is reserved.
    pub fn is_some(&self) -> bool {
        self.permit.is_some()
    }

    /// Releases all but `bytes` bytes.
    pub fn shrink(&mut self, bytes: usize) {
        if let Some(permit) = &mut self.permit {
            let excess_kib = permit.num_permits().saturating_sub(bytes.div_ceil(1024));
            drop(permit.split(excess_kib));
        }
    }
}

impl MemoryPool {
    /// A pool of `kib` KiB.
    pub fn new(kib: usize) -> Self {
        Self { all_kib: kib, left_kib: Arc::new(Semaphore::new(kib)), waiting: Arc::default() }
    }

    /// Whether a client waits for memory.
    pub fn is_scarce(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Reserves all the bytes at once, so a waiting client holds none. Small amounts are not
    /// counted.
    pub async fn reserve(&self, bytes: usize) -> Reservation {
        if bytes <= SMALL_BYTES {
            return Reservation::default();
        }
        // A reservation larger than the pool takes the whole pool.
        let kib = lossless(bytes.div_ceil(1024).min(self.all_kib));
        let left_kib = || Arc::clone(&self.left_kib);
        if let Ok(permit) = left_kib().try_acquire_many_owned(kib) {
            return Reservation { permit: Some(permit) };
        }
        let _waiting = Waiting::begin(&self.waiting);
        Reservation { permit: left_kib().acquire_many_owned(kib).await.ok() }
    }
}
