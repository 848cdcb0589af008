//! Broker-wide limits on the memory, bandwidth and connections that clients can use.

pub mod backlog;
pub mod connections;
pub mod memory;
pub mod rate_meters;
pub mod shares;

use std::sync::Arc;

use crate::limits::backlog::ProduceBacklogs;
use crate::limits::connections::Connections;
use crate::limits::memory::MemoryBudget;
use crate::limits::rate_meters::RateMeters;

/// The limits of one broker.
#[derive(Debug)]
pub struct Limits {
    /// The memory for connections, requests and responses.
    pub memory: Arc<MemoryBudget>,
    /// The `Produce` requests that are waiting for the broker's thread.
    pub backlogs: ProduceBacklogs,
    /// The usage of client quotas.
    pub rate_meters: RateMeters,
    /// The open connections.
    pub connections: Connections,
}

impl Limits {
    /// Creates the limits for up to `max_connections` connections that share `memory_bytes`.
    pub fn new(memory_bytes: usize, pinned: memory::PinnedMemory, max_connections: u32) -> Self {
        Self {
            memory: MemoryBudget::new(memory_bytes, pinned),
            backlogs: ProduceBacklogs::default(),
            rate_meters: RateMeters::default(),
            connections: Connections::new(max_connections),
        }
    }
}
