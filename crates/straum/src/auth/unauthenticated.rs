//! Unauthenticated connections. They share a few slots, so that clients that never authenticate
//! cannot exhaust the connection limit.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

/// The timeout for a client's first message while all slots are taken. It has usually arrived
/// before the server reads, however busy that is. So silent clients are evicted four times a
/// second.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_millis(250);

/// The same for later messages. When thousands of clients reconnect at once, the server itself is
/// slow. If it evicted them, they would reconnect again, and none would ever authenticate.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(3);

/// The slots for unauthenticated connections.
#[derive(Debug)]
pub struct UnauthenticatedConnections {
    slots: Arc<Semaphore>,
}

/// The slot of one unauthenticated connection. Dropping it releases the slot.
#[derive(Debug)]
pub struct Slot {
    /// Whether the client has sent a whole message.
    pub has_spoken: bool,
    _permit: Option<OwnedSemaphorePermit>,
}

impl UnauthenticatedConnections {
    /// One slot for every ten connections.
    pub fn new(max_connections: u32) -> Self {
        Self { slots: Arc::new(Semaphore::new(max_connections.div_ceil(10) as usize)) }
    }

    /// Waits for a slot. Meanwhile further clients wait to be accepted.
    pub async fn acquire(&self) -> Slot {
        Slot { has_spoken: false, _permit: Arc::clone(&self.slots).acquire_owned().await.ok() }
    }

    /// Resolves when the client's next message is overdue: at its authentication deadline, or
    /// earlier if others need its slot.
    pub async fn timed_out(&self, deadline: Instant, has_spoken: bool) {
        let timeout = if has_spoken { MESSAGE_TIMEOUT } else { FIRST_MESSAGE_TIMEOUT };
        let mut next = Instant::now() + timeout;
        while next < deadline {
            sleep_until(next).await;
            if self.slots.available_permits() == 0 {
                return;
            }
            next = Instant::now() + FIRST_MESSAGE_TIMEOUT;
        }
        sleep_until(deadline).await;
    }
}
