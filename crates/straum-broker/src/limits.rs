//! Broker-wide limits on the memory, threads, bandwidth and connections that clients can use.

pub mod allotments;
pub(crate) mod backlog;
pub mod connections;
pub mod memory;
pub mod per_user;
pub(crate) mod rate_meters;
pub mod turns;

use std::sync::Arc;

use crate::limits::backlog::ProduceBacklog;
use crate::limits::connections::Connections;
use crate::limits::memory::MemoryBudget;
use crate::limits::per_user::PerUser;
use crate::limits::rate_meters::RateMeters;
use crate::limits::turns::Turns;

/// The limits of one broker.
#[derive(Debug)]
pub struct Limits {
    /// The memory for connections, requests and responses.
    pub memory: Arc<MemoryBudget>,
    /// The `Produce` requests that are waiting for the broker's thread. Those of a user who has had
    /// its share of that thread wait long, and must not keep out those of others.
    pub(crate) backlogs: PerUser<ProduceBacklog>,
    /// Shares the threads that serve connections.
    pub network_turns: Turns,
    /// Shares the threads that serve large requests.
    pub(crate) large_request_turns: Turns,
    /// The usage of client quotas.
    pub(crate) rate_meters: RateMeters,
    /// The open connections.
    pub connections: Connections,
}

impl Limits {
    /// Creates the limits for up to `max_connections` connections that share `memory_bytes`.
    pub(crate) fn new(
        memory_bytes: usize,
        pinned: memory::PinnedMemory,
        max_connections: u32,
    ) -> Self {
        Self {
            memory: MemoryBudget::new(memory_bytes, pinned),
            backlogs: PerUser::new(ProduceBacklog::default),
            network_turns: Turns::default(),
            large_request_turns: Turns::default(),
            rate_meters: RateMeters::default(),
            connections: Connections::new(max_connections),
        }
    }
}
