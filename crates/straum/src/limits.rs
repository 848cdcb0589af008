//! Limits on the memory, threads and connections that clients can occupy, shared by all
//! connections.

pub mod backlog;
pub mod memory;

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::limits::backlog::Backlog;
use crate::limits::memory::MemoryPool;

/// The memory that large requests share, in KiB.
const REQUEST_MEMORY_KIB: usize = 64 * 1024;

/// The memory that large responses share, in KiB.
const RESPONSE_MEMORY_KIB: usize = 128 * 1024;

/// The maximum number of large responses that are built but not yet encoded. Each may list all
/// topics.
const MAX_RESPONDING: usize = 64;

/// The maximum number of decompressed or recompressed copies of a batch. Each may take 100 MiB.
const MAX_RECORD_SCANS: usize = 4;

/// The maximum number of threads that prefetch. The others stay free for reads that clients wait
/// for.
const MAX_PREFETCHES: usize = 2;

/// The maximum number of responses whose next batches another thread reads. More consumers than
/// that keep the CPUs busy anyway.
const MAX_AHEAD: usize = 2;

/// The maximum number of threads that read from object storage, whose client needs some itself.
const MAX_REMOTE_READS: usize = 128;

/// The limits of one broker.
#[derive(Debug)]
pub struct Limits {
    /// The memory for large requests.
    pub request_memory: MemoryPool,
    /// The memory for large responses.
    pub response_memory: MemoryPool,
    /// The Produce requests that wait for the broker's thread.
    pub backlog: Arc<Backlog>,
    /// Permits to hold a large response before it is encoded.
    pub respond_permits: Arc<Semaphore>,
    /// Permits for copies of a batch's records.
    pub scan_permits: Arc<Semaphore>,
    /// Permits to prefetch records for a consumer that is catching up.
    pub prefetch_permits: Arc<Semaphore>,
    /// Permits to read a response's next batches while earlier ones are written; 2 MiB each.
    pub ahead_permits: Arc<Semaphore>,
    /// Permits to read from object storage.
    pub remote_read_permits: Arc<Semaphore>,
    /// Permits for connections.
    pub connection_permits: Arc<Semaphore>,
    /// The total number of connection permits.
    pub max_connections: u32,
}

impl Limits {
    /// The default limits, for this many connections.
    pub fn new(max_connections: u32) -> Self {
        let permits = |count| Arc::new(Semaphore::new(count));
        Self {
            request_memory: MemoryPool::new(REQUEST_MEMORY_KIB),
            response_memory: MemoryPool::new(RESPONSE_MEMORY_KIB),
            backlog: Arc::default(),
            respond_permits: permits(MAX_RESPONDING),
            scan_permits: permits(MAX_RECORD_SCANS),
            prefetch_permits: permits(MAX_PREFETCHES),
            ahead_permits: permits(MAX_AHEAD),
            remote_read_permits: permits(MAX_REMOTE_READS),
            connection_permits: permits(max_connections as usize),
            max_connections,
        }
    }
}
