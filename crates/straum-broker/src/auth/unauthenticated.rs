//! The limit on unauthenticated connections. They share a small pool of slots, so that clients that
//! never authenticate cannot exhaust the connection limit.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::limits::connections::{Connection, ConnectionLease, ConnectionPool};

/// The timeout for a client's first message while all slots are taken. It can be short, because
/// even on a busy broker that message usually arrives before the first read. Silent clients are
/// therefore evicted four times a second.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_millis(250);

/// The timeout for later messages while all slots are taken. It is longer because the broker itself
/// is slow when thousands of clients reconnect at once. Evicting them would only make them
/// reconnect, and none would ever authenticate.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of allowed connections for which there is one slot.
const CONNECTIONS_PER_SLOT: u32 = 10;

/// The slots for unauthenticated connections.
#[derive(Debug)]
pub struct UnauthenticatedConnections {
    slots: ConnectionPool,
}

/// The slot of one unauthenticated connection. Dropping it releases the slot.
#[derive(Debug)]
pub struct UnauthenticatedSlot {
    /// Whether the client has sent a complete message.
    pub(crate) has_sent_message: bool,
    _lease: Option<ConnectionLease>,
}

impl UnauthenticatedConnections {
    /// Creates the slots of a broker that accepts up to `max_connections` connections.
    pub(crate) fn new(max_connections: u32) -> Self {
        Self { slots: ConnectionPool::new(max_connections.div_ceil(CONNECTIONS_PER_SLOT) as usize) }
    }

    /// Takes a free slot, or displaces a connection of a host that holds far more slots.
    pub(crate) fn try_acquire(&self, connection: &Connection) -> Option<UnauthenticatedSlot> {
        let lease = self.slots.try_acquire(connection)?;
        Some(UnauthenticatedSlot { has_sent_message: false, _lease: Some(lease) })
    }

    /// Waits for a free slot.
    pub async fn acquire(&self, connection: &Connection) -> UnauthenticatedSlot {
        UnauthenticatedSlot {
            has_sent_message: false,
            _lease: self.slots.acquire(connection).await,
        }
    }

    /// Resolves when the client's next message is overdue: at the authentication deadline, or
    /// earlier if all slots are taken.
    pub(crate) async fn wait_for_timeout(&self, deadline: Instant, has_sent_message: bool) {
        let timeout = if has_sent_message { MESSAGE_TIMEOUT } else { FIRST_MESSAGE_TIMEOUT };
        let mut next = Instant::now() + timeout;
        while next < deadline {
            sleep_until(next).await;
            if self.slots.is_full() {
                return;
            }
            next = Instant::now() + FIRST_MESSAGE_TIMEOUT;
        }
        sleep_until(deadline).await;
    }
}
