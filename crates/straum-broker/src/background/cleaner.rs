//! The log cleaner: retention and compaction, in the background.
//!
//! Both compute a change from a metadata image and apply it later, possibly after a long pause.
//! Each write is therefore conditional on the versions of the topic and of the cluster defaults
//! from which it was computed.

pub mod compaction;
mod partitions;
pub mod producers;
pub mod retention;
