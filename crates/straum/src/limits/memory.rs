//! Memory pools for large requests and responses. A client waits until enough memory is free, and
//! an idle client that holds memory is disconnected when others are waiting. The pools only count
//! bytes and never allocate.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::convert::lossless_cast;

/// The maximum size of a request or response that is not counted against a pool, in bytes.
pub const SMALL_FRAME_BYTES: usize = 64 * 1024;

/// How long a client may hold memory without making progress while others are waiting.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A shared memory budget.
#[derive(Clone, Debug)]
pub struct MemoryPool {
    capacity_kib: usize,
    available_kib: Arc<Semaphore>,
    waiters: Arc<AtomicUsize>,
}

/// Reserved memory, released on drop. The default is empty.
#[derive(Debug, Default)]
pub struct MemoryReservation {
    permit: Option<OwnedSemaphorePermit>,
}

/// A guard that counts a client as waiting until it is dropped.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl<'a> WaiterGuard<'a> {
    fn new(waiters: &'a AtomicUsize) -> Self {
        waiters.fetch_add(1, Ordering::Relaxed);
        Self(waiters)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl MemoryReservation {
    /// Returns whether any memory is reserved.
    pub fn holds_memory(&self) -> bool {
        self.permit.is_some()
    }

    /// Releases all but `bytes` bytes.
    pub fn shrink_to(&mut self, bytes: usize) {
        if let Some(permit) = &mut self.permit {
            let excess_kib = permit.num_permits().saturating_sub(bytes.div_ceil(1024));
            drop(permit.split(excess_kib));
        }
    }
}

impl MemoryPool {
    /// Creates a pool of `kib` KiB.
    pub fn new(kib: usize) -> Self {
        Self {
            capacity_kib: kib,
            available_kib: Arc::new(Semaphore::new(kib)),
            waiters: Arc::default(),
        }
    }

    /// Returns whether any client is waiting for memory.
    pub fn has_waiters(&self) -> bool {
        self.waiters.load(Ordering::Relaxed) > 0
    }

    /// Reserves all the bytes at once, so that a waiting client holds no memory. Small amounts are
    /// not counted.
    pub async fn reserve(&self, bytes: usize) -> MemoryReservation {
        if bytes <= SMALL_FRAME_BYTES {
            return MemoryReservation::default();
        }
        // A reservation larger than the pool takes the whole pool.
        let kib = lossless_cast(bytes.div_ceil(1024).min(self.capacity_kib));
        let available_kib = || Arc::clone(&self.available_kib);
        if let Ok(permit) = available_kib().try_acquire_many_owned(kib) {
            return MemoryReservation { permit: Some(permit) };
        }
        let _waiting = WaiterGuard::new(&self.waiters);
        MemoryReservation { permit: available_kib().acquire_many_owned(kib).await.ok() }
    }
}
