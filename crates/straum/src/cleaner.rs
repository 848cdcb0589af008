//! The log cleaner: retention and compaction, in the background.
//!
//! Both compute a change from an image and apply it later, perhaps after a long pause. So each
//! write is conditional on the versions of the topic and of the defaults from which it was
//! computed.

pub mod compaction;
mod partitions;
pub mod retention;
