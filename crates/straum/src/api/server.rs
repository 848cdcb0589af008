//! The state that all connections share.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::api::read_ahead::ReadAhead;
use crate::auth::Authenticator;
use crate::broker::handle::{BrokerError, BrokerHandle, run_blocking};
use crate::limits::Limits;
use crate::metrics::Metrics;

/// How long a shutdown waits for clients to read their responses, and for the deregistration.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// The state that all connections share.
#[derive(Debug)]
pub struct Server {
    /// The handle of the broker's thread.
    pub broker: BrokerHandle,
    /// Counters and histograms.
    pub metrics: Metrics,
    /// Memory pools and permits.
    pub limits: Limits,
    /// The state of SASL authentication.
    pub auth: Authenticator,
    /// The logs that are prefetched for consumers that are catching up.
    pub read_ahead: ReadAhead,
    is_stopping: watch::Sender<bool>,
}

impl Server {
    /// The state for up to `max_connections` connections to a broker.
    pub fn new(broker: BrokerHandle, metrics: Metrics, max_connections: u32) -> Self {
        Self {
            auth: Authenticator::new(broker.clone(), max_connections),
            broker,
            metrics,
            limits: Limits::new(max_connections),
            read_ahead: ReadAhead::default(),
            is_stopping: watch::Sender::new(false),
        }
    }

    /// Runs work that reads from object storage, on a blocking thread.
    ///
    /// # Errors
    /// [`BrokerError::ShuttingDown`].
    pub async fn read_remote<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        let permit = Arc::clone(&self.limits.remote_read_permits).acquire_owned().await;
        run_blocking(move || {
            let _held = permit; // Until the work is done, even if the connection is closed.
            work()
        })
        .await
    }

    /// Resolves when the server is shutting down.
    pub async fn stopped(&self) {
        self.is_stopping.subscribe().wait_for(|is_stopping| *is_stopping).await.ok();
    }

    /// Stops accepting requests. Resolves when all responses are written and the broker has left
    /// its cluster, or after eight seconds.
    pub async fn stop(&self) {
        self.is_stopping.send_replace(true);
        let clients = self.limits.connection_permits.acquire_many(self.limits.max_connections);
        let (drained, left) = tokio::join!(
            timeout(SHUTDOWN_TIMEOUT, clients),
            timeout(SHUTDOWN_TIMEOUT, self.broker.leave())
        );
        if drained.is_err() {
            tracing::warn!("shutting down although some clients have not read their responses");
        }
        if !matches!(left, Ok(Ok(()))) {
            tracing::warn!("shutting down without deregistering: storage is unavailable");
        }
    }
}
