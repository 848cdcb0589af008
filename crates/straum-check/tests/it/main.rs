//! Integration tests of the checker library and its binaries.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod broker_machine;
mod checker_histories;
mod checker_property;
mod cli;
#[path = "../faulty_node/mod.rs"]
mod faulty_node;
mod injected_bugs;
mod measure;
mod misbehaving_nodes;
#[cfg(target_os = "linux")]
mod process_cleanup;
mod processes;
mod report;
mod simulation;
