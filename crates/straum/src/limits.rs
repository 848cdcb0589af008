//! Broker-wide limits on the memory, threads and connections that clients can use.

pub mod backlog;
pub mod connections;
pub mod memory;
pub mod rate_meters;
pub mod shares;

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::limits::backlog::ProduceBacklog;
use crate::limits::connections::Connections;
use crate::limits::memory::MemoryPool;
use crate::limits::rate_meters::RateMeters;

/// The size of the memory pool for large requests, in KiB.
const REQUEST_MEMORY_KIB: usize = 64 * 1024;

/// The size of the memory pool for large responses, in KiB.
const RESPONSE_MEMORY_KIB: usize = 128 * 1024;

/// The maximum number of large responses that are built but not yet encoded. Each may list all
/// topics.
const MAX_UNENCODED_RESPONSES: usize = 64;

/// The maximum number of buffers that hold a decompressed or recompressed batch. Each can use 100
/// MiB.
const MAX_RECORD_SCANS: usize = 4;

/// The maximum number of threads that prefetch into the page cache. Other threads stay free for
/// reads that clients are waiting for.
const MAX_PREFETCHES: usize = 2;

/// The maximum number of responses whose next batches are read ahead on another thread. With more
/// consumers than this, the CPUs are busy anyway.
const MAX_READ_AHEAD_RESPONSES: usize = 2;

/// The maximum number of threads that read from object storage. The object storage client needs
/// some threads of its own.
const MAX_REMOTE_READS: usize = 128;

/// The limits of one broker.
#[derive(Debug)]
pub struct Limits {
    /// The memory pool for large requests.
    pub request_memory: MemoryPool,
    /// The memory pool for large responses.
    pub response_memory: MemoryPool,
    /// The `Produce` requests that are waiting for the broker's thread.
    pub backlog: Arc<ProduceBacklog>,
    /// Permits to hold a large response before it is encoded.
    pub response_permits: Arc<Semaphore>,
    /// Permits to hold a decompressed or recompressed batch.
    pub scan_permits: Arc<Semaphore>,
    /// Permits to prefetch records into the page cache for a consumer that is catching up.
    pub prefetch_permits: Arc<Semaphore>,
    /// Permits to read a response's next batches while earlier ones are written. Each allows 2 MiB.
    pub read_ahead_permits: Arc<Semaphore>,
    /// Permits to read from object storage.
    pub remote_read_permits: Arc<Semaphore>,
    /// The usage of client quotas.
    pub rate_meters: RateMeters,
    /// The open connections.
    pub connections: Connections,
}

impl Limits {
    /// Creates the default limits for up to `max_connections` connections.
    pub fn new(max_connections: u32) -> Self {
        let permits = |count| Arc::new(Semaphore::new(count));
        Self {
            request_memory: MemoryPool::new(REQUEST_MEMORY_KIB),
            response_memory: MemoryPool::new(RESPONSE_MEMORY_KIB),
            backlog: Arc::default(),
            response_permits: permits(MAX_UNENCODED_RESPONSES),
            scan_permits: permits(MAX_RECORD_SCANS),
            prefetch_permits: permits(MAX_PREFETCHES),
            read_ahead_permits: permits(MAX_READ_AHEAD_RESPONSES),
            remote_read_permits: permits(MAX_REMOTE_READS),
            rate_meters: RateMeters::default(),
            connections: Connections::new(max_connections),
        }
    }
}
