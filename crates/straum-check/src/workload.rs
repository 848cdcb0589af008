//! The workload for Maelstrom nodes: client operations, requests and replies.
//!
//! - [`generator`]: chooses the next operation and its keys.
//! - [`client`]: tracks a client's positions.
//! - [`request`]: serializes requests.
//! - [`reply`]: parses replies strictly.

pub(crate) mod client;
pub(crate) mod generator;
pub(crate) mod reply;
pub(crate) mod request;
