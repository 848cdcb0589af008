//! The state that all connections share: the handle of the broker, and limits for the memory and the threads that
//! requests take.

pub mod backlog;
pub mod call;
pub mod memory;
pub mod read_ahead;
pub mod session;
pub mod strangers;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

use crate::broker::Broker;
use crate::broker::thread::{BrokerHandle, BrokerStopped, run_blocking};
use crate::metrics::Metrics;
use crate::server::backlog::Backlog;
use crate::server::memory::MemoryPool;
use crate::server::read_ahead::ReadAhead;
use crate::server::session::oauth::Oauth;
use crate::server::session::plain::Passwords;
use crate::server::strangers::Strangers;

/// The memory that large requests share, in KiB.
const REQUEST_MEMORY_KIB: usize = 64 * 1024;

/// The memory that large responses share, in KiB.
const RESPONSE_MEMORY_KIB: usize = 128 * 1024;

/// The largest number of large responses that [`Call::respond`](call::Call::respond) has in memory before they are encoded:
/// each may list all topics.
const MAX_RESPONDING: usize = 64;

/// The largest number of copies of a batch's records at once, when they are decompressed or compressed: each may take 100 MiB.
const MAX_RECORD_SCANS: usize = 4;

/// The largest number of threads that read ahead on the disk. The others stay free for what clients wait for.
const MAX_PREFETCHES: usize = 2;

/// The largest number of responses whose next batches another thread reads. More consumers keep the processors busy without that.
const MAX_AHEAD: usize = 2;

/// The largest number of threads that read from an object store. The store needs some threads itself.
const MAX_STORE_READS: usize = 128;

/// The time that clients have to take their last responses when the server ends, and the store to note that this broker
/// leaves.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// The state that all connections share.
#[derive(Debug)]
pub struct Server {
    /// The handle of the broker.
    pub broker: BrokerHandle,
    /// Whether the broker shares its journal.
    pub is_shared: bool,
    /// Counters and times for monitoring.
    pub metrics: Metrics,
    /// The memory for large requests.
    pub request_memory: MemoryPool,
    /// The requests with records that wait for the broker's thread.
    pub backlog: Arc<Backlog>,
    /// The memory for large responses.
    pub response_memory: MemoryPool,
    /// Permits for [`Call::respond`](call::Call::respond).
    pub respond_permits: Arc<Semaphore>,
    /// Permits for copies of a batch's records.
    pub scan_permits: Arc<Semaphore>,
    /// The logs that are read ahead for consumers that catch up.
    pub read_ahead: ReadAhead,
    /// Permits to read ahead on the disk.
    pub prefetch_permits: Arc<Semaphore>,
    /// Permits to read the next batches of a response while those before are written. Each stands for 2 MiB of memory.
    pub ahead_permits: Arc<Semaphore>,
    /// Permits to read from an object store.
    store_permits: Arc<Semaphore>,
    /// Permits for connections.
    pub connection_permits: Arc<Semaphore>,
    /// The places for clients that have not logged in.
    pub strangers: Strangers,
    /// Checks passwords.
    pub passwords: Passwords,
    /// The rules for tokens; `None` if clients cannot log in with one.
    pub oauth: Option<Oauth>,
    /// The largest number of connections.
    pub max_connections: u32,
    /// Whether the server is ending.
    stopping: watch::Sender<bool>,
}

impl Server {
    /// The state for connections to a broker with a journal of its own.
    pub fn new(broker: BrokerHandle, metrics: Metrics, max_connections: u32) -> Self {
        Self {
            broker,
            is_shared: false,
            metrics,
            request_memory: MemoryPool::new(REQUEST_MEMORY_KIB),
            backlog: Arc::default(),
            response_memory: MemoryPool::new(RESPONSE_MEMORY_KIB),
            respond_permits: Arc::new(Semaphore::new(MAX_RESPONDING)),
            scan_permits: Arc::new(Semaphore::new(MAX_RECORD_SCANS)),
            read_ahead: ReadAhead::default(),
            prefetch_permits: Arc::new(Semaphore::new(MAX_PREFETCHES)),
            ahead_permits: Arc::new(Semaphore::new(MAX_AHEAD)),
            store_permits: Arc::new(Semaphore::new(MAX_STORE_READS)),
            connection_permits: Arc::new(Semaphore::new(max_connections as usize)),
            strangers: Strangers::new(max_connections),
            passwords: Passwords::default(),
            oauth: None,
            max_connections,
            stopping: watch::Sender::new(false),
        }
    }

    /// Waits until this broker has applied all that is in the shared journal now. A broker with a journal of its own
    /// always has.
    ///
    /// # Errors
    /// [`BrokerStopped`].
    pub async fn catch_up(&self) -> Result<(), BrokerStopped> {
        if !self.is_shared {
            return Ok(());
        }
        let caught_up =
            self.broker.read(|broker| Some(broker.journal.shared()?.catch_up())).await?;
        match caught_up {
            Some(caught_up) => Ok(caught_up.await?),
            None => Ok(()),
        }
    }

    /// Runs work that reads from an object store, on a thread of its own.
    ///
    /// # Errors
    /// [`BrokerStopped`].
    pub async fn read_store<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, BrokerStopped> {
        let permit =
            Arc::clone(&self.store_permits).acquire_owned().await.map_err(|_| BrokerStopped)?;
        run_blocking(move || {
            let _held = permit; // Until the work is done, also if its connection is gone.
            work()
        })
        .await
    }

    /// Returns when the server is ending.
    pub async fn stopped(&self) {
        self.stopping.subscribe().wait_for(|is_stopping| *is_stopping).await.ok();
    }

    /// Takes no more requests. Returns when all responses are written and the other brokers can know that this one
    /// leaves, or when that takes too long.
    pub async fn stop(&self) {
        self.stopping.send_replace(true);
        let clients = self.connection_permits.acquire_many(self.max_connections);
        let (served, left) = tokio::join!(
            timeout(SHUTDOWN_TIMEOUT, clients),
            timeout(SHUTDOWN_TIMEOUT, self.leave())
        );
        if served.is_err() {
            tracing::warn!("some clients did not take their answers and are left behind");
        }
        if left.is_err() {
            tracing::warn!("the other brokers do not hear that this one goes: the store is silent");
        }
    }

    async fn leave(&self) {
        // If another broker changed the same before, there is no reply: then it is tried again.
        while self.is_shared && !matches!(self.broker.change(Broker::leave).await, Ok(true)) {
            sleep(Duration::from_millis(10)).await;
        }
    }
}
