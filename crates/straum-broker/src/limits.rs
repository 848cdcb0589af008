//! Broker-wide limits on the memory, threads, bandwidth and connections that clients can use.

pub mod allotments;
pub(crate) mod backlog;
pub mod connections;
pub mod memory;
pub(crate) mod per_user;
pub mod pool;
pub(crate) mod rate_meters;

use crate::limits::backlog::ProduceBacklog;
use crate::limits::connections::Connections;
use crate::limits::per_user::PerUser;
use crate::limits::rate_meters::RateMeters;

/// The limits of one broker on its connections and their traffic.
#[derive(Debug)]
pub struct Limits {
    /// The `Produce` requests that are waiting for the broker's thread. Those of a user who has had
    /// its portion of that thread's time wait long, and must not keep out those of other users.
    pub(crate) backlogs: PerUser<ProduceBacklog>,
    /// The usage of client quotas.
    pub(crate) rate_meters: RateMeters,
    /// The open connections.
    pub connections: Connections,
}

impl Limits {
    /// Creates the limits for up to `max_connections` connections.
    pub(crate) fn new(max_connections: u32) -> Self {
        Self {
            backlogs: PerUser::new(ProduceBacklog::default),
            rate_meters: RateMeters::default(),
            connections: Connections::new(max_connections),
        }
    }
}
