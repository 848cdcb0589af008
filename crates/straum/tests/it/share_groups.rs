//! Share groups (KIP-932). The expected responses are Kafka 4.4's, unless a test says otherwise.

mod backoff;
mod delivery;
mod fairness;
mod limits;
pub(crate) mod membership;
pub(crate) mod offsets;
mod queue;
mod races;
mod restarts;
mod workers;
