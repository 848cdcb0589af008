//! The command line of Straum, a Kafka-compatible broker that acknowledges a write only when it is
//! durable. It assembles the broker, the storage drivers, the console and the client into one
//! binary.
//!
//! Tests in other crates can run a broker in-process with [`testing::TestBroker`]. The rest of
//! this library serves the `straum` binary and its tests, and is not a stable API.

pub mod cli;

pub use straum_broker::testing;
