//! Runs a workload against Kafka-compatible brokers while injecting faults. Each client runs on its
//! own thread, and all clients record into one history.
//!
//! These are the layers, from the top down. Each imports only from those below it, and none from
//! this file. `crates/straum-engine/tests/tidy.rs` enforces that, and the order within a layer.
//!
//! 1. `run`: creates the topics, starts the workloads, injects the faults, and ends the run.
//! 2. `workloads`: what the clients do, such as produce, consume, or administer topics.
//! 3. `client`: routes and retries requests, like the official clients.
//! 4. `state`: what all clients have in common: the topics, the clock and the history.
//! 5. [`machine`]: a broker process with its disk and network, into which faults are injected.
//! 6. [`fault`]: the kinds of faults, and their schedule.
//! 7. `wire`: the subset of the Kafka protocol that the clients need.

mod client;
pub mod fault;
pub mod machine;
mod run;
mod state;
mod wire;
mod workloads;

pub use run::run;
pub use run::settings::{BrokersUnderTest, KafkaRunSettings};
