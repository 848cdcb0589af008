//! The tests' Kafka client. This file has the connection, and each submodule adds the operations
//! of one subject.
//!
//! An operation sends a fixed API version, unless [`Client::at_version`] precedes it. If its result
//! includes the error code, the test must check that code. Unless it takes a partition, an
//! operation uses partition 0.

mod cluster;
mod groups;
mod queues;
mod records;
mod security;
mod topics;
mod transactions;

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{RequestHeader, ResponseHeader};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};
use straum_broker::api::server::ServerState;
use straum_broker::api::session::Session;
use straum_broker::limits::connections::Connection;
use straum_broker::metadata::clients;
use straum_broker::net::connection;
use straum_broker::net::listener::{ListenerConfig, anonymous_client};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex};
use tokio::net::{TcpStream, ToSocketAddrs};

use crate::common::str_bytes;

pub(crate) use cluster::*;
pub(crate) use groups::*;
pub(crate) use queues::*;
pub(crate) use records::*;
pub(crate) use security::*;
pub(crate) use transactions::*;

/// A connection to a broker: an in-memory pipe or a socket.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// One connection to a broker, using the codecs of `kafka-protocol`.
pub(crate) struct Client {
    pub(super) stream: Box<dyn Stream>,
    correlation_id: i32,
    /// The API version of the next operation's first request, if the test has chosen one.
    next_version: Option<i16>,
    /// The client ID in request headers.
    pub(crate) id: &'static str,
}

/// Ways to connect.
impl Client {
    /// Connects an anonymous client to an in-process broker.
    pub(crate) fn new(server: &Arc<ServerState>) -> Self {
        Self::with_session(server, Session::new)
    }

    /// Connects a client that is already authenticated as `principal`.
    pub(crate) fn authenticated_as(server: &Arc<ServerState>, principal: &'static str) -> Self {
        let principal = StrBytes::from_static_str(principal);
        Self::with_session(server, |client| Session::new(clients::Client { principal, ..client }))
    }

    /// Connects an authenticated client from another host than all others.
    pub(crate) fn on_other_host(server: &Arc<ServerState>, principal: &'static str) -> Self {
        let principal = str_bytes(principal);
        let host = str_bytes("/127.0.0.9");
        Self::with_session(server, |client| {
            Session::new(clients::Client { principal, host, ..client })
        })
    }

    /// Connects a client as the console does.
    pub(crate) fn of_console(server: &Arc<ServerState>) -> Self {
        let listener = clients::CONSOLE_LISTENER;
        Self::with_session(server, |client| Session::new(clients::Client { listener, ..client }))
    }

    /// Connects a client as the console does for a user who has signed in.
    pub(crate) fn of_console_user(server: &Arc<ServerState>, user: &str) -> Self {
        let principal = str_bytes(&format!("User:{user}"));
        let console_user_id = server.broker.image().users().user_id(user);
        Self::with_session(server, |client| Session {
            console_user_id,
            ..Session::new(clients::Client { principal, ..client })
        })
    }

    /// Connects a client that must authenticate first.
    pub(crate) fn unauthenticated(server: &Arc<ServerState>) -> Self {
        Self::with_session(server, Session::unauthenticated)
    }

    /// Waits for a free slot for unauthenticated connections, then connects a client that must
    /// authenticate first.
    pub(crate) async fn unauthenticated_with_slot(server: &Arc<ServerState>) -> Self {
        let (connection, _) = Connection::new([127, 0, 0, 1].into());
        let slot = server.auth.unauthenticated.acquire(&connection).await;
        Self::with_session(server, |client| Session {
            slot: Some(slot),
            ..Session::unauthenticated(client)
        })
    }

    /// Connects a client that must authenticate within `timeout_ms`.
    pub(crate) fn unauthenticated_with_timeout(server: &Arc<ServerState>, timeout_ms: u64) -> Self {
        Self::with_session(server, |client| {
            let mut session = Session::unauthenticated(client);
            let authentication = session.sasl.as_mut().unwrap();
            authentication.deadline =
                tokio::time::Instant::now() + Duration::from_millis(timeout_ms);
            session
        })
    }

    fn with_session(
        server: &Arc<ServerState>,
        session: impl FnOnce(clients::Client) -> Session,
    ) -> Self {
        let (stream, server_end) = duplex(1 << 20);
        let server = Arc::clone(server);
        let address = "127.0.0.1:1".parse().unwrap();
        let advertised = Some(("broker.example".into(), 9092));
        let listener = ListenerConfig { advertised, ..ListenerConfig::default() };
        let session = session(anonymous_client(&listener, address, address));
        tokio::spawn(async move {
            connection::serve(&server, tokio::io::split(server_end), session).await.ok();
        });
        Self::from_stream(stream)
    }

    /// Connects over TCP to a broker that is already listening.
    pub(crate) async fn connect(address: impl ToSocketAddrs) -> Self {
        Self::from_stream(TcpStream::connect(address).await.unwrap())
    }

    /// Uses a connection that the test has opened.
    pub(crate) fn from_stream(stream: impl Stream + 'static) -> Self {
        Self { stream: Box::new(stream), correlation_id: 0, next_version: None, id: "test" }
    }
}

/// Requests and responses.
impl Client {
    /// Sends a request and returns its response.
    pub(crate) async fn call<Q: Request>(&mut self, request: &Q, version: i16) -> Q::Response {
        self.try_call(request, version).await.unwrap()
    }

    /// Sends a request and returns its response, or `None` if the connection was closed.
    pub(crate) async fn try_call<Q: Request>(
        &mut self,
        request: &Q,
        version: i16,
    ) -> Option<Q::Response> {
        self.correlation_id += 1;
        let frame = encode_frame_as(self.id, request, version, self.correlation_id);
        self.send_ignoring_errors(&frame).await;
        let mut body = self.receive().await?;
        let header =
            ResponseHeader::decode(&mut body, Q::Response::header_version(version)).unwrap();
        assert_eq!(header.correlation_id, self.correlation_id);
        let response = Q::Response::decode(&mut body, version).unwrap();
        assert!(body.is_empty(), "{} trailing bytes", body.len());
        Some(response)
    }

    /// Chooses the API version of the next operation: `client.at_version(3).delete_topic("t")`.
    pub(crate) fn at_version(&mut self, version: i16) -> &mut Self {
        self.next_version = Some(version);
        self
    }

    /// Sends an operation's request, in `default_version` unless the test has chosen a version.
    async fn request<Q: Request>(&mut self, request: &Q, default_version: i16) -> Q::Response {
        let version = self.next_version.take().unwrap_or(default_version);
        self.call(request, version).await
    }
}

/// Raw bytes, for tests of pipelining and of misbehaving clients.
impl Client {
    /// Sends bytes without waiting for a response.
    pub(crate) async fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    /// Sends bytes, ignoring the error if the broker closes the connection first.
    pub(crate) async fn send_ignoring_errors(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.ok();
    }

    /// Sends `bytes` repeatedly, without reading, until the connection closes.
    pub(crate) async fn flood(&mut self, bytes: &[u8]) {
        while self.stream.write_all(bytes).await.is_ok() {}
    }

    /// Returns the next response without its length prefix, or `None` if the connection was closed.
    pub(crate) async fn receive(&mut self) -> Option<Bytes> {
        let length = self.stream.read_i32().await.ok()?;
        let mut response = vec![0; length.try_into().unwrap()];
        self.stream.read_exact(&mut response).await.ok()?;
        Some(response.into())
    }

    /// Returns the next response, which must answer a request of this type and version.
    pub(crate) async fn receive_response<Q: Request>(&mut self, version: i16) -> Q::Response {
        let mut body = self.receive().await.unwrap();
        ResponseHeader::decode(&mut body, Q::Response::header_version(version)).unwrap();
        Q::Response::decode(&mut body, version).unwrap()
    }

    /// Reads and discards `bytes` bytes. Returns `false` if the connection closes first.
    pub(crate) async fn discard_bytes(&mut self, bytes: usize) -> bool {
        self.stream.read_exact(&mut vec![0; bytes]).await.is_ok()
    }

    /// Closes the connection, and waits until the broker has closed it too.
    pub(crate) async fn close(mut self) {
        self.stream.shutdown().await.unwrap();
        assert_eq!(self.receive().await, None);
    }
}

/// The result of a request that returns only an error code and a message.
#[derive(Debug, PartialEq)]
pub(crate) struct Status {
    pub(crate) error_code: i16,
    pub(crate) message: String,
}

impl Status {
    pub(crate) const OK: Self = Self { error_code: 0, message: String::new() };

    fn new(error_code: i16, message: Option<StrBytes>) -> Self {
        Self { error_code, message: message.unwrap_or_default().to_string() }
    }
}

/// Returns whether an error code stands for this error.
pub(crate) fn is_error(code: i16, error: ResponseError) -> bool {
    code == error.code()
}

/// Encodes a request as a length-prefixed frame.
pub(crate) fn encode_frame<Q: Request>(request: &Q, version: i16, correlation_id: i32) -> BytesMut {
    encode_frame_as("test", request, version, correlation_id)
}

fn encode_frame_as<Q: Request>(
    client_id: &'static str,
    request: &Q,
    version: i16,
    correlation_id: i32,
) -> BytesMut {
    let header = RequestHeader::default()
        .with_request_api_key(Q::KEY)
        .with_request_api_version(version)
        .with_correlation_id(correlation_id)
        .with_client_id(Some(StrBytes::from_static_str(client_id)));
    let mut body = BytesMut::new();
    header.encode(&mut body, Q::header_version(version)).unwrap();
    request.encode(&mut body, version).unwrap();
    let mut frame = BytesMut::new();
    frame.put_i32(body.len().try_into().unwrap());
    frame.put_slice(&body);
    frame
}
