//! What the clients of a run do. Each client records its operations in the run's history.
//!
//! - [`producer`], [`consumer`]: idempotent producers, and consumers that belong to no group.
//! - [`member`]: members of the consumer [`groups`], which use a `rebalance` protocol.
//! - [`transaction_writer`]: producers that write in a [`transaction`].
//! - [`zombie`]: group members that keep committing offsets after being replaced.
//! - [`share`]: share groups, which replace all other consumers in the queue workload.
//! - [`recreated_topic`]: a topic that is repeatedly deleted and recreated.
//! - [`admin`]: concurrent topic administration.
//! - [`quota`]: the client that injects the `quota` fault.

pub(super) mod admin;
pub(super) mod consumer;
pub(super) mod groups;
pub(super) mod member;
pub(super) mod producer;
pub(super) mod quota;
mod rebalance;
pub(super) mod recreated_topic;
pub(super) mod share;
pub(super) mod topic_creation;
pub(super) mod transaction;
pub(super) mod transaction_writer;
pub(super) mod zombie;
