//! A Kafka-compatible broker that acknowledges a write only when it is durable.
//!
//! `net` reads a request frame, and `api` dispatches it to the handler for its API. The handler
//! authorizes the request against the metadata image, and then reads state or proposes a write
//! through `broker::handle`. `docs/reference/kafka-compatibility.md` lists the supported APIs.
//!
//! Tests in other crates can run a broker in-process with [`testing::TestBroker`]. The rest of
//! this library serves the `straum` binary, its tests and its fuzzers, and is not a stable API.

pub mod api;
pub mod audit;
pub mod auth;
pub mod broker;
pub mod cleaner;
pub mod cli;
pub mod client;
pub mod cluster;
pub mod console;
pub mod convert;
mod crypto;
pub mod groups;
pub mod limits;
pub mod metadata;
pub mod metrics;
pub mod net;
pub mod protocol;
pub mod schema_registry;
pub mod shares;
pub mod storage;
pub mod testing;
pub mod transactions;
