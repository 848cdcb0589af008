//! The network layer: accepts connections, reads request frames and writes responses. Independent
//! of individual APIs.

mod certificates;
pub mod connection;
pub(crate) mod frame_reader;
pub mod listener;
pub mod principal_mapping;
pub mod tls;
