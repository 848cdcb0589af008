//! The network layer: accepts connections, reads request frames and writes responses. Independent
//! of individual APIs.

mod certificates;
pub mod connection;
pub(crate) mod error;
mod frame_reader;
mod input;
pub mod listener;
pub mod principal_mapping;
mod produce_splitter;
mod request_reader;
mod response_writer;
pub mod tls;
mod transfer;
