//! Bounds the memory of API responses. Clients choose the ids that a response repeats, and a browser
//! need not read what it has asked for.

use std::io::{self, Write};
use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::console::assets::build_response;
use crate::console::error::{ConsoleError, Result};
use crate::convert::lossless_cast;

/// The size of the largest response, in bytes.
const MAX_RESPONSE_BYTES: usize = 16 * 1024 * 1024;

/// The size up to which a response is always sent, in bytes. The connection limit bounds their sum.
const SMALL_RESPONSE_BYTES: usize = 256 * 1024;

/// The memory for larger responses until they have been sent.
#[derive(Debug)]
pub(super) struct ResponseMemory(Arc<Semaphore>);

/// A response's body, and the memory that it holds until it is dropped.
#[derive(Default)]
struct Body {
    json: Vec<u8>,
    permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Body {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

impl Write for Body {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.json.len() + bytes.len() > MAX_RESPONSE_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.json.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl ResponseMemory {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(2 * MAX_RESPONSE_BYTES)))
    }

    /// Serializes a successful response, unless it is too large or its memory is taken.
    pub(super) fn respond(&self, value: &Value) -> Result<Response> {
        let mut body = Body::default();
        serde_json::to_writer(&mut body, value).map_err(|_| {
            ConsoleError::bad_request("This is too large for the console. Use the command line.")
        })?;
        body.json.shrink_to_fit();
        if body.json.len() > SMALL_RESPONSE_BYTES {
            let permit = Arc::clone(&self.0).try_acquire_many_owned(lossless_cast(body.json.len()));
            let busy = |_| ConsoleError::unavailable("Other large pages are loading. Try again.");
            body.permit = Some(permit.map_err(busy)?);
        }
        Ok(build_response(StatusCode::OK, "application/json", Bytes::from_owner(body)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsent_responses_hold_bounded_memory_and_block_no_small_one() {
        let memory = ResponseMemory::new();
        let respond = |bytes| memory.respond(&"x".repeat(bytes).into());
        assert!(respond(MAX_RESPONSE_BYTES).is_err());
        let unsent = [(); 2].map(|()| respond(MAX_RESPONSE_BYTES - 2).unwrap());
        assert!(respond(SMALL_RESPONSE_BYTES).is_err() && respond(1).is_ok());
        drop(unsent);
        assert!(respond(SMALL_RESPONSE_BYTES).is_ok());
    }
}
