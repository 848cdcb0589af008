//! Sockets: clients are accepted and served here. Knows frames, and no kind of request.

mod certificates;
pub mod connection;
pub mod listener;
pub(crate) mod parts_left;
pub mod tls;
