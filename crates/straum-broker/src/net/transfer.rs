//! The deadlines of a frame that is being received or sent.
//!
//! A client may be slow for as long as nobody needs its memory: a consumer without a background
//! thread leaves a response unread while it works, which is ordinary.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::{Instant, timeout_at};

use crate::limits::memory::Account;
use crate::limits::pool::STARVATION_TIME;
use crate::net::error::ConnectionError;

/// A transfer is slow if it moves less than [`MIN_PROGRESS_BYTES`] in this time.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const MIN_PROGRESS_BYTES: usize = 64 * 1024;

/// The time in which a request must arrive, and for which a response may stay unread.
const TRANSFER_TIMEOUT: Duration = Duration::from_mins(1);

/// A frame on its way.
pub(super) struct Transfer<'a> {
    account: &'a Account,
    /// Whether any progress restarts the [`TRANSFER_TIMEOUT`].
    has_idle_timeout: bool,
    /// Unset until the transfer has to wait, so that a fast transfer reads no clock.
    deadlines: Option<Deadlines>,
}

struct Deadlines {
    times_out_at: Instant,
    is_slow_at: Instant,
    /// The progress since `is_slow_at` was set, in bytes.
    progress_bytes: usize,
}

impl<'a> Transfer<'a> {
    /// Starts receiving a request.
    pub(super) fn incoming(account: &'a Account) -> Self {
        Self { account, has_idle_timeout: false, deadlines: None }
    }

    /// Starts sending a response.
    pub(super) fn outgoing(account: &'a Account) -> Self {
        Self { account, has_idle_timeout: true, deadlines: None }
    }

    /// Awaits one read or write, and returns the number of bytes that it has moved.
    ///
    /// # Errors
    /// Fails if the connection has ended, the transfer has timed out, or the transfer is slow while
    /// requests wait for its connection's memory.
    pub(super) async fn step(
        &mut self,
        operation: impl Future<Output = io::Result<usize>>,
    ) -> Result<usize, ConnectionError> {
        let mut operation = pin!(operation);
        let bytes = match operation.as_mut().now_or_never() {
            Some(moved) => moved?,
            None => loop {
                let next_check_at = self.check_deadlines()?;
                if let Ok(moved) = timeout_at(next_check_at, operation.as_mut()).await {
                    break moved?;
                }
            },
        };
        if bytes == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        self.record_progress(bytes);
        Ok(bytes)
    }

    /// Checks that the transfer may continue to wait, and returns when to check again.
    fn check_deadlines(&mut self) -> Result<Instant, ConnectionError> {
        let now = Instant::now();
        let deadlines = self.deadlines.get_or_insert(Deadlines {
            times_out_at: now + TRANSFER_TIMEOUT,
            is_slow_at: now + PROGRESS_INTERVAL,
            progress_bytes: 0,
        });
        if now >= deadlines.times_out_at {
            return Err(io::Error::from(io::ErrorKind::TimedOut).into());
        }
        if now < deadlines.is_slow_at {
            return Ok(deadlines.is_slow_at);
        }
        if self.account.is_starving_requests() {
            return Err(ConnectionError::SlowTransfer);
        }
        Ok(now + STARVATION_TIME)
    }

    fn record_progress(&mut self, bytes: usize) {
        let Some(deadlines) = &mut self.deadlines else { return };
        let now = Instant::now();
        if self.has_idle_timeout {
            deadlines.times_out_at = now + TRANSFER_TIMEOUT;
        }
        deadlines.progress_bytes += bytes;
        if deadlines.progress_bytes >= MIN_PROGRESS_BYTES {
            deadlines.progress_bytes = 0;
            deadlines.is_slow_at = now + PROGRESS_INTERVAL;
        }
    }
}
