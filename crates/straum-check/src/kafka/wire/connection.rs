//! A TCP connection to a broker. Responses arrive in request order.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use super::codec::{ByteReader, ByteWriter, DecodeError};
use super::requests::Request;
use crate::history::OperationError;

/// The `client.id` sent with every request.
pub(crate) const CLIENT_ID: &str = "straum-check";

/// The maximum response size. No request from these clients has a larger valid response.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// The timeout for connecting and for each write.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The shortest read timeout. A socket rejects a timeout of zero.
const MIN_READ_TIMEOUT: Duration = Duration::from_millis(1);

/// The size of the length that precedes each frame.
const LENGTH_BYTES: usize = size_of::<i32>();

/// The maximum size of one read.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// The reason a request has no usable response. The request may or may not have taken effect.
#[derive(Debug)]
pub(crate) enum RequestError {
    /// The connection failed.
    Connection(io::Error),
    /// The response is malformed.
    Malformed(String),
}

impl From<io::Error> for RequestError {
    fn from(error: io::Error) -> Self {
        Self::Connection(error)
    }
}

impl From<DecodeError> for RequestError {
    fn from(DecodeError(text): DecodeError) -> Self {
        Self::Malformed(text)
    }
}

impl From<RequestError> for OperationError {
    fn from(error: RequestError) -> Self {
        let text = match error {
            RequestError::Connection(error) => error.to_string(),
            RequestError::Malformed(text) => format!("malformed response: {text}"),
        };
        Self { code: 0, text }
    }
}

pub(crate) struct Connection {
    stream: TcpStream,
    next_correlation_id: i32,
    /// Bytes received but not yet returned as a response.
    buffer: Vec<u8>,
}

impl Connection {
    pub(crate) fn open(address: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(CONNECT_TIMEOUT))?;
        Ok(Self { stream, next_correlation_id: 0, buffer: Vec::new() })
    }

    /// Sends a request and returns its correlation ID.
    pub(crate) fn send<A>(&mut self, request: &Request<A>) -> io::Result<i32> {
        let correlation_id = self.next_correlation_id;
        self.next_correlation_id = correlation_id.wrapping_add(1);
        let header = ByteWriter::default()
            .i16(request.api.key)
            .i16(request.api.version)
            .i32(correlation_id)
            .string(CLIENT_ID);
        let frame = ByteWriter::default().bytes(&header.raw(&request.body).into_bytes());
        self.stream.write_all(&frame.into_bytes())?;
        Ok(correlation_id)
    }

    /// Returns the body of the next response, which must have this correlation ID. Returns `None`
    /// if it does not arrive by `deadline`.
    pub(crate) fn receive(
        &mut self,
        correlation_id: i32,
        deadline: Instant,
    ) -> Result<Option<Vec<u8>>, RequestError> {
        loop {
            if let Some(response) = self.take_frame()? {
                let mut reader = ByteReader(&response);
                let id = reader.i32()?;
                if id != correlation_id {
                    let text = format!("correlation ID is {id}, expected {correlation_id}");
                    return Err(RequestError::Malformed(text));
                }
                return Ok(Some(reader.remaining().to_vec()));
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() || !self.read_more(remaining)? {
                return Ok(None);
            }
        }
    }

    fn take_frame(&mut self) -> Result<Option<Vec<u8>>, RequestError> {
        let Ok(length) = ByteReader(&self.buffer).i32() else { return Ok(None) };
        let length = usize::try_from(length).ok().filter(|length| *length <= MAX_RESPONSE_BYTES);
        let length =
            length.ok_or_else(|| RequestError::Malformed("invalid response length".into()))?;
        if self.buffer.len() < LENGTH_BYTES + length {
            return Ok(None);
        }
        let rest = self.buffer.split_off(LENGTH_BYTES + length);
        let response = std::mem::replace(&mut self.buffer, rest);
        Ok(Some(response[LENGTH_BYTES..].to_vec()))
    }

    /// Reads more bytes into the buffer. Returns `false` on timeout.
    fn read_more(&mut self, timeout: Duration) -> io::Result<bool> {
        self.stream.set_read_timeout(Some(timeout.max(MIN_READ_TIMEOUT)))?;
        let mut chunk = vec![0; READ_BUFFER_BYTES];
        match self.stream.read(&mut chunk) {
            Ok(0) => {
                Err(io::Error::new(ErrorKind::UnexpectedEof, "connection closed by the broker"))
            }
            Ok(count) => {
                self.buffer.extend(&chunk[..count]);
                Ok(true)
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                Ok(false)
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Sends a request and waits for the response.
    pub(crate) fn call<A>(
        &mut self,
        request: &Request<A>,
        timeout: Duration,
    ) -> Result<A, RequestError> {
        let correlation_id = self.send(request)?;
        let Some(response) = self.receive(correlation_id, Instant::now() + timeout)? else {
            let text = format!("timed out after {} s", timeout.as_secs());
            return Err(io::Error::new(ErrorKind::TimedOut, text).into());
        };
        decode_response(request, &response)
    }
}

/// Decodes a response body, rejecting trailing bytes.
pub(crate) fn decode_response<A>(request: &Request<A>, response: &[u8]) -> Result<A, RequestError> {
    let mut reader = ByteReader(response);
    let decoded = (request.decode)(&mut reader)?;
    match reader.remaining().len() {
        0 => Ok(decoded),
        trailing => Err(RequestError::Malformed(format!("response has {trailing} trailing bytes"))),
    }
}
