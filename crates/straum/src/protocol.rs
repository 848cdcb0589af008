//! The parts of Kafka's wire format that the `kafka-protocol` crate does not handle for the broker.

pub mod batch;
pub mod compression;
mod lz4;
pub mod partitioner;
pub mod record_content;
pub mod records;
pub mod schema;
pub mod schemas;
pub mod share;
pub mod share_offsets;
