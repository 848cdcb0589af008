//! A simple, correct node for Maelstrom's `kafka` workload, with injectable bugs that show that the
//! checker detects them.
//!
//! Each log and each committed offset is one JSON document. With `Storage::Memory`, documents live
//! in the process, so a cluster of several nodes has a split brain even without an injected bug.
//! With `Storage::LinKv`, nodes are stateless and can be killed at any time.
//!
//! The node performs no I/O, reads no clock and shares no code with the checker.

#![allow(dead_code, reason = "the binary and the tests each use only a part")]

pub(crate) mod bugs;
mod lin_kv;
mod memory;
mod message;
pub(crate) mod node;
mod request;
mod task;
#[cfg(test)]
mod tests;
