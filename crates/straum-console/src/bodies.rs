//! Bounds the memory of API requests and responses. Clients choose the ids that a response repeats,
//! and need neither finish a request nor read its response.

use std::io::{self, Write};
use std::slice;
use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use http_body_util::BodyExt;
use serde::de::DeserializeOwned;
use serde_json::Value;
use straum_protocol::convert::lossless_cast;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::assets::build_response;
use crate::error::{ConsoleError, Result};

/// The size of the largest response, in bytes.
const MAX_RESPONSE_BYTES: usize = 16 * 1024 * 1024;

/// The size up to which a body is always accepted, in bytes. The connection limit bounds their sum.
const SMALL_BODY_BYTES: usize = 256 * 1024;

/// The memory for all bodies that are not small, in bytes.
const LARGE_BODIES_BYTES: usize = 2 * MAX_RESPONSE_BYTES;

/// The maximum number of array elements and object members in a request. Each takes many times its
/// size once it is parsed. A live tail of a topic with the most partitions sends 70,000.
const MAX_ELEMENTS: usize = 100_000;

/// The length of the longest string in Kafka's protocol, in bytes. A broker closes the connection
/// of a request with a longer one, which a call would retry until it times out.
pub(super) const MAX_STRING_BYTES: usize = i16::MAX as usize;

const TOO_LARGE_MESSAGE: &str = "This is too large for the console. Use the command line.";

pub(super) fn too_large() -> ConsoleError {
    ConsoleError::new(StatusCode::PAYLOAD_TOO_LARGE, TOO_LARGE_MESSAGE)
}

/// Parses a request's body, unless it exceeds [`MAX_ELEMENTS`] or [`MAX_STRING_BYTES`].
pub(super) fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T> {
    parse_within(json, MAX_STRING_BYTES)
}

/// Like [`parse`], for a body with a message's key and value.
pub(super) fn parse_with_long_strings<T: DeserializeOwned>(json: &[u8]) -> Result<T> {
    parse_within(json, usize::MAX)
}

fn parse_within<T: DeserializeOwned>(json: &[u8], max_string_bytes: usize) -> Result<T> {
    let mut bytes = json.iter();
    let mut element_count = 0;
    while let Some(byte) = bytes.next() {
        let mut string_bytes = 0;
        match byte {
            b'[' | b'{' | b',' => element_count += 1,
            b'"' => string_bytes = skip_string(&mut bytes),
            _ => {}
        }
        if element_count > MAX_ELEMENTS || string_bytes > max_string_bytes {
            return Err(too_large());
        }
    }
    serde_json::from_slice(json).map_err(|error| ConsoleError::bad_request(error.to_string()))
}

/// Advances past a string's closing quote, and returns an upper bound of its length in bytes.
fn skip_string(bytes: &mut slice::Iter<'_, u8>) -> usize {
    let mut length = 0;
    while let Some(byte) = bytes.next().filter(|byte| **byte != b'"') {
        if *byte == b'\\' {
            bytes.next();
        }
        length += 1;
    }
    length
}

/// The memory for bodies that exceed [`SMALL_BODY_BYTES`], with one permit for each byte.
#[derive(Debug)]
pub(super) struct BodyMemory(Arc<Semaphore>);

/// A body, and the memory that it holds until it is dropped.
#[derive(Default)]
struct HeldBody {
    json: Vec<u8>,
    permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for HeldBody {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

impl Write for HeldBody {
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

impl BodyMemory {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(LARGE_BODIES_BYTES)))
    }

    /// Reads a request's body, unless it exceeds `max_bytes` or its memory is taken.
    pub(super) async fn read(&self, mut body: Body, max_bytes: usize) -> Result<Bytes> {
        let declared_bytes = body.size_hint().upper().map_or(Ok(max_bytes), usize::try_from);
        let bytes =
            declared_bytes.ok().filter(|bytes| *bytes <= max_bytes).ok_or_else(too_large)?;
        let permit = self.reserve(bytes)?;
        let mut json = Vec::with_capacity(bytes);
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| ConsoleError::bad_request(error.to_string()))?;
            let data = frame.into_data().unwrap_or_default();
            if json.len() + data.len() > bytes {
                return Err(too_large());
            }
            json.extend_from_slice(&data);
        }
        Ok(Bytes::from_owner(HeldBody { json, permit }))
    }

    fn reserve(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>> {
        if bytes <= SMALL_BODY_BYTES {
            return Ok(None);
        }
        let permit = Arc::clone(&self.0).try_acquire_many_owned(lossless_cast(bytes));
        let busy = |_| ConsoleError::unavailable("Other large pages are loading. Try again.");
        permit.map(Some).map_err(busy)
    }

    /// Serializes a successful response, unless it is too large or its memory is taken.
    pub(super) fn respond(&self, value: &Value) -> Result<Response> {
        let mut body = HeldBody::default();
        serde_json::to_writer(&mut body, value)
            .map_err(|_| ConsoleError::bad_request(TOO_LARGE_MESSAGE))?;
        body.json.shrink_to_fit();
        body.permit = self.reserve(body.json.len())?;
        Ok(build_response(StatusCode::OK, "application/json", Bytes::from_owner(body)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn unsent_responses_hold_bounded_memory_and_block_no_small_one() {
        let memory = BodyMemory::new();
        let respond = |bytes| memory.respond(&"x".repeat(bytes).into());
        assert!(respond(MAX_RESPONSE_BYTES).is_err());
        let unsent = [(); 2].map(|()| respond(MAX_RESPONSE_BYTES - 2).unwrap());
        assert!(respond(SMALL_BODY_BYTES).is_err() && respond(1).is_ok());
        drop(unsent);
        assert!(respond(SMALL_BODY_BYTES).is_ok());
    }

    #[tokio::test]
    async fn requests_hold_bounded_memory_whether_or_not_they_declare_their_size() {
        let memory = BodyMemory::new();
        let read = |bytes| memory.read(vec![0; bytes].into(), MAX_RESPONSE_BYTES);
        let held = [read(MAX_RESPONSE_BYTES).await, read(MAX_RESPONSE_BYTES).await];
        assert!(held.iter().all(Result::is_ok));
        assert!(read(SMALL_BODY_BYTES + 1).await.is_err() && read(1).await.is_ok());
        let chunked = || Body::from_stream(Body::from("12345").into_data_stream());
        assert!(memory.read(chunked(), 4).await.is_err());
        assert_eq!(memory.read(chunked(), 5).await.unwrap(), "12345");
    }
}
