//! A Jepsen-style test harness and checker for Kafka-style logs. It runs nodes or brokers under
//! faults, records what clients observe, and checks that history for anomalies.
//!
//! - [`run`]: runs Maelstrom nodes. One event loop drives the nodes ([`cluster`]), the [`network`],
//!   the services, the clients (`workload`) and the nemesis ([`fault`]).
//! - [`kafka`]: runs clients against brokers that speak the Kafka protocol.
//! - [`history`]: the operations that clients invoked, with their outcomes.
//! - [`checker`]: finds anomalies in a history.
//! - [`measure`] and [`report`]: latency, throughput and lag, and the reports that present them.
//!
//! Only [`cluster::process`] and [`kafka`] read a clock or spawn processes, so a run on simulated
//! nodes is fully determined by its options and seed. This crate shares no code with the systems it
//! tests.

pub mod checker;
pub mod cluster;
pub mod fault;
pub mod history;
pub mod kafka;
pub mod measure;
pub mod network;
pub mod report;
pub mod run;
mod service;
pub mod time;
mod workload;
