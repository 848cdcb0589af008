//! A node for Maelstrom's `kafka` workload, without I/O.
//!
//! [`Node`] is a state machine that takes lines and the current time and produces lines, so a
//! simulator can drive many nodes on one thread. [`LineBuffer`] splits input into lines. The binary
//! (`main.rs`, `serve.rs`) does all reading, writing and waiting.
//!
//! The crate's `README.md` explains the solution, and `examples/plain_node.rs` specifies it.

mod cluster;
mod errors;
mod json;
mod lines;
mod logs;
mod node;
mod reply;
mod request;

pub use cluster::REPLY_DEADLINE_NS;
pub use lines::{Line, LineBuffer, MAX_LINE_BYTES};
pub use node::Node;
pub use request::InvalidLine;
