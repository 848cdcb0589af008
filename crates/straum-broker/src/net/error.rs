//! The reasons for which a connection ends.

use std::io;

use crate::api::call::CloseConnection;
use crate::limits::memory::PoolTimeout;

/// The reason a connection was closed.
#[derive(Debug)]
pub enum ConnectionError {
    /// The client disconnected or timed out.
    Io(io::Error),
    /// The client sent a request that cannot get a response.
    CloseConnection(CloseConnection),
    /// The client's user was deleted, or its SASL session expired.
    Revoked,
    /// The client sent a request or read a response slowly, while others waited for its memory.
    SlowTransfer,
}

impl From<io::Error> for ConnectionError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<CloseConnection> for ConnectionError {
    fn from(error: CloseConnection) -> Self {
        Self::CloseConnection(error)
    }
}

impl From<PoolTimeout> for ConnectionError {
    fn from(error: PoolTimeout) -> Self {
        Self::CloseConnection(error.into())
    }
}
