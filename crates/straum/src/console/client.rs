//! The console's in-process Kafka client. It sends the same frames as any client, without a socket,
//! so the same ACLs and limits apply.

use std::sync::Arc;

use axum::http::StatusCode;
use bytes::{Buf, Bytes, BytesMut};
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{RequestHeader, ResponseHeader};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};
use tokio::sync::Mutex;

use crate::api;
use crate::api::call::{CloseConnection, Response};
use crate::api::server::ServerState;
use crate::api::session::Session;
use crate::limits::memory::{Account, CONNECTION_BYTES};
use crate::net::frame_reader::ResponseFrameReader;

/// A console user's Kafka session with the broker.
#[derive(Clone)]
pub(super) struct ConsoleSession {
    pub(super) server: Arc<ServerState>,
    pub(super) kafka_session: Arc<Mutex<Session>>,
}

/// A failed API call: an HTTP status and a message to show to the user.
#[derive(Debug)]
pub(super) struct ConsoleError(pub(super) StatusCode, pub(super) String);

impl From<CloseConnection> for ConsoleError {
    fn from(closed: CloseConnection) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, format!("The broker did not respond: {}", closed.0))
    }
}

impl ConsoleError {
    /// Creates a `400 Bad Request` error.
    pub(super) fn bad_request(message: impl Into<String>) -> Self {
        Self(StatusCode::BAD_REQUEST, message.into())
    }
}

/// Converts a nonzero Kafka error code into an error.
pub(super) fn check_error_code(code: i16) -> Result<(), ConsoleError> {
    let Some(error) = ResponseError::try_from_code(code) else { return Ok(()) };
    let status = match error {
        ResponseError::TopicAuthorizationFailed
        | ResponseError::GroupAuthorizationFailed
        | ResponseError::ClusterAuthorizationFailed
        | ResponseError::TransactionalIdAuthorizationFailed => StatusCode::FORBIDDEN,
        _ => StatusCode::BAD_REQUEST,
    };
    Err(ConsoleError(status, error_message(error)))
}

fn error_message(error: ResponseError) -> String {
    match error {
        ResponseError::TopicAuthorizationFailed => "Topic authorization failed.",
        ResponseError::GroupAuthorizationFailed => "Group authorization failed.",
        ResponseError::ClusterAuthorizationFailed => "Cluster authorization failed.",
        ResponseError::UnknownTopicOrPartition => "Unknown topic or partition.",
        ResponseError::UnknownMemberId | ResponseError::IllegalGeneration => {
            "The group has active members. Stop its consumers first."
        }
        ResponseError::CoordinatorNotAvailable => "The coordinator is not available. Try again.",
        ResponseError::KafkaStorageError => "Storage error. See the broker log for details.",
        _ => return format!("The broker rejected the request: {error}."),
    }
    .into()
}

impl ConsoleSession {
    /// Opens an account in the memory budget, in the name of the session's user.
    pub(super) async fn open_account(&self) -> Arc<Account> {
        let client = self.kafka_session.lock().await.client.account_name();
        self.server.limits.memory.open_account(client, CONNECTION_BYTES)
    }

    /// Sends a request to the broker and returns its response.
    pub(super) async fn send<Q: Request>(
        &self,
        version: i16,
        request: &Q,
    ) -> Result<Q::Response, ConsoleError> {
        let mut frame = BytesMut::new();
        let header = RequestHeader::default()
            .with_request_api_key(Q::KEY)
            .with_request_api_version(version)
            .with_client_id(Some(StrBytes::from_static_str("console")));
        let encoded = header.encode(&mut frame, Q::header_version(version));
        encoded.and_then(|()| request.encode(&mut frame, version)).map_err(codec_error)?;
        let history = Arc::clone(&self.kafka_session.lock().await.producer_history);
        history.mute.wait().await;
        let account = self.open_account().await;
        let memory = account
            .reserve(api::frame_memory_bytes(frame.len()))
            .await
            .map_err(CloseConnection::from)?;
        let in_flight = api::dispatch(
            &frame.freeze(),
            memory,
            &self.server,
            &mut *self.kafka_session.lock().await,
        )
        .await?;
        let _scope = in_flight.as_ref().map(|in_flight| Arc::clone(&in_flight.scope));
        let response = match in_flight {
            Some(in_flight) => in_flight.respond(&self.server).await?,
            None => None,
        };
        let unavailable = || {
            CloseConnection("the broker is shutting down or catching up with its cluster".into())
        };
        let mut bytes =
            collect_response(response.ok_or_else(unavailable)?, &self.server, &account).await?;
        bytes.advance(4); // Skip the length prefix.
        ResponseHeader::decode(&mut bytes, Q::Response::header_version(version))
            .map_err(codec_error)?;
        Q::Response::decode(&mut bytes, version).map_err(codec_error)
    }
}

fn codec_error(error: impl std::fmt::Display) -> ConsoleError {
    ConsoleError(
        StatusCode::INTERNAL_SERVER_ERROR,
        format!("Failed to encode or decode a Kafka message: {error}"),
    )
}

/// Collects a response into one buffer, reading the parts that are still on disk.
async fn collect_response(
    response: Response,
    server: &ServerState,
    account: &Arc<Account>,
) -> Result<Bytes, CloseConnection> {
    let mut bytes = BytesMut::with_capacity(response.size_bytes);
    let mut parts = ResponseFrameReader::new(response.frame, server, account);
    while !parts.is_empty() {
        match parts.take_in_memory_part() {
            Some(ready) => bytes.extend_from_slice(&ready),
            None => bytes.extend_from_slice(parts.read_next_from_disk().await?),
        }
    }
    Ok(bytes.freeze())
}
