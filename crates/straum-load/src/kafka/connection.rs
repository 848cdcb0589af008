//! A blocking broker connection with in-order request pipelining.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::{RequestHeader, ResponseHeader};
use kafka_protocol::protocol::{Decodable as _, HeaderVersion as _, Request, StrBytes};

use super::{encode_frame, read_frame, tls};

/// The maximum time to wait for a broker to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// The pause between two attempts while a broker is not ready.
const READY_BACKOFF: Duration = Duration::from_millis(100);

/// The default of the Java client's `send.buffer.bytes`. Left to the kernel, a thousand connections
/// would fill the machine's TCP memory with unsent requests, and the kernel would drop packets.
const SEND_BUFFER_BYTES: usize = 128 << 10;

trait Stream: Read + Write + Send {}

impl<T: Read + Write + Send> Stream for T {}

pub(super) struct Connection {
    stream: Box<dyn Stream>,
    codec: FrameCodec,
}

/// Encodes a connection's requests and decodes its responses, tracking correlation IDs.
#[derive(Default)]
pub(super) struct FrameCodec {
    /// The correlation ID of the next request.
    next_request_id: i32,
    /// The correlation ID that the next response must have.
    next_response_id: i32,
    request_buffer: BytesMut,
}

impl FrameCodec {
    /// Encodes the next request and returns its frame.
    pub(super) fn encode_request<Q: Request>(
        &mut self,
        request: &Q,
        version: i16,
    ) -> Result<&[u8]> {
        let header = RequestHeader::default()
            .with_request_api_key(Q::KEY)
            .with_request_api_version(version)
            .with_correlation_id(self.next_request_id)
            .with_client_id(Some(StrBytes::from_static_str("straum-load")));
        self.next_request_id += 1;
        self.request_buffer.clear();
        encode_frame(&header, request, version, &mut self.request_buffer)?;
        Ok(&self.request_buffer)
    }

    /// Decodes the next response, to a request of type `Q`, from a frame without its length prefix.
    pub(super) fn decode_response<Q: Request>(
        &mut self,
        frame: Vec<u8>,
        version: i16,
    ) -> Result<Q::Response> {
        let mut frame = Bytes::from(frame);
        let header = ResponseHeader::decode(&mut frame, Q::Response::header_version(version))?;
        ensure!(
            header.correlation_id == self.next_response_id,
            "response has an unexpected correlation ID"
        );
        self.next_response_id += 1;
        Q::Response::decode(&mut frame, version)
    }
}

impl Connection {
    pub(super) fn open(address: &str, use_tls: bool) -> Result<Self> {
        let stream =
            TcpStream::connect(address).with_context(|| format!("cannot connect to {address}"))?;
        stream.set_nodelay(true)?;
        rustix::net::sockopt::set_socket_send_buffer_size(&stream, SEND_BUFFER_BYTES)?;
        let stream: Box<dyn Stream> = if use_tls {
            Box::new(tls::handshake(stream).context("TLS handshake failed")?)
        } else {
            Box::new(stream)
        };
        Ok(Self { stream, codec: FrameCodec::default() })
    }

    pub(super) fn send<Q: Request>(&mut self, request: &Q, version: i16) -> Result<()> {
        Ok(self.stream.write_all(self.codec.encode_request(request, version)?)?)
    }

    /// Reads the next response, which must be to a request of type `Q`.
    pub(super) fn receive<Q: Request>(&mut self, version: i16) -> Result<Q::Response> {
        let response =
            read_frame(&mut self.stream).context("failed to read the broker's response")?;
        self.codec.decode_response::<Q>(response, version)
    }

    pub(super) fn send_and_receive<Q: Request>(
        &mut self,
        request: &Q,
        version: i16,
    ) -> Result<Q::Response> {
        self.send(request, version)?;
        self.receive::<Q>(version)
    }

    /// Retries a request until `is_ready` accepts the response or [`READY_TIMEOUT`] expires, and
    /// returns the last response. Kafka is briefly unavailable after startup and after creating a
    /// topic.
    pub(super) fn retry_until<Q: Request>(
        &mut self,
        request: &Q,
        version: i16,
        is_ready: impl Fn(&Q::Response) -> bool,
    ) -> Result<Q::Response> {
        self.retry_with_backoff(READY_BACKOFF, request, version, is_ready)
    }

    /// Like [`retry_until`](Self::retry_until), but waits `backoff` between attempts.
    pub(super) fn retry_with_backoff<Q: Request>(
        &mut self,
        backoff: Duration,
        request: &Q,
        version: i16,
        is_ready: impl Fn(&Q::Response) -> bool,
    ) -> Result<Q::Response> {
        let started = Instant::now();
        loop {
            let response = self.send_and_receive(request, version)?;
            if is_ready(&response) || started.elapsed() >= READY_TIMEOUT {
                return Ok(response);
            }
            thread::sleep(backoff);
        }
    }
}
