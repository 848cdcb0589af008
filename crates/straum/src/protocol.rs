//! The bytes of Kafka's protocol, where `kafka-protocol` does not read or write them.

pub mod batch;
pub mod compression;
pub mod content;
pub mod partitioner;
pub mod records;
pub mod shape;
pub mod shapes;
