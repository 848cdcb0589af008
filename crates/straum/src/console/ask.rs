//! The console as a client of the broker: it sends the frames that any client sends, but over no connection. So rights and limits are
//! those of all clients.

use std::sync::Arc;

use axum::http::StatusCode;
use bytes::{Buf, Bytes, BytesMut};
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{RequestHeader, ResponseHeader};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};
use tokio::sync::Mutex;

use crate::api;
use crate::api::call::{CloseConnection, Response};
use crate::api::server::Server;
use crate::api::session::Session;
use crate::net::parts_left::PartsLeft;

/// Somebody who looks at the console, as the broker knows a client.
#[derive(Clone)]
pub(super) struct Guest {
    pub(super) server: Arc<Server>,
    pub(super) session: Arc<Mutex<Session>>,
}

/// The reason why something was not done, for people.
#[derive(Debug)]
pub(super) struct Problem(pub(super) StatusCode, pub(super) String);

impl From<CloseConnection> for Problem {
    fn from(closed: CloseConnection) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, format!("The broker gave no answer: {}", closed.0))
    }
}

impl Problem {
    /// Something that the visitor asked for cannot be.
    pub(super) fn wrong(words: impl Into<String>) -> Self {
        Self(StatusCode::BAD_REQUEST, words.into())
    }
}

/// Checks the error code in a response.
pub(super) fn check(code: i16) -> Result<(), Problem> {
    let Some(error) = ResponseError::try_from_code(code) else { return Ok(()) };
    let status = match error {
        ResponseError::TopicAuthorizationFailed
        | ResponseError::GroupAuthorizationFailed
        | ResponseError::ClusterAuthorizationFailed
        | ResponseError::TransactionalIdAuthorizationFailed => StatusCode::FORBIDDEN,
        _ => StatusCode::BAD_REQUEST,
    };
    Err(Problem(status, in_words(error)))
}

fn in_words(error: ResponseError) -> String {
    match error {
        ResponseError::TopicAuthorizationFailed => "You have no right to do this with this topic.",
        ResponseError::GroupAuthorizationFailed => "You have no right to do this with this group.",
        ResponseError::ClusterAuthorizationFailed => "You have no right to do this.",
        ResponseError::UnknownTopicOrPartition => "There is no such topic, or no such partition.",
        ResponseError::UnknownMemberId | ResponseError::IllegalGeneration => {
            "The group has members: stop its programs first."
        }
        ResponseError::CoordinatorNotAvailable => "The broker cannot say that now: try again.",
        ResponseError::KafkaStorageError => "The disk cannot be read or written: the log says why.",
        _ => return format!("The broker refuses this: {error}."),
    }
    .into()
}

impl Guest {
    /// The broker's response to a request.
    pub(super) async fn ask<Q: Request>(
        &self,
        version: i16,
        request: &Q,
    ) -> Result<Q::Response, Problem> {
        let mut frame = BytesMut::new();
        let header = RequestHeader::default()
            .with_request_api_key(Q::KEY)
            .with_request_api_version(version)
            .with_client_id(Some(StrBytes::from_static_str("console")));
        let written = header.encode(&mut frame, Q::header_version(version));
        written.and_then(|()| request.encode(&mut frame, version)).map_err(broken)?;
        let begun =
            api::begin(&frame.freeze(), &self.server, &mut *self.session.lock().await).await?;
        let response = match begun {
            Some((_, pending)) => pending.await?,
            None => None,
        };
        let ended = || CloseConnection("it ends, or catches up with its store".into());
        let mut bytes = bytes_of(response.ok_or_else(ended)?, &self.server).await?;
        bytes.advance(4); // Its length.
        ResponseHeader::decode(&mut bytes, Q::Response::header_version(version)).map_err(broken)?;
        Q::Response::decode(&mut bytes, version).map_err(broken)
    }
}

fn broken(error: impl std::fmt::Display) -> Problem {
    Problem(StatusCode::INTERNAL_SERVER_ERROR, format!("A message cannot be written: {error}"))
}

/// The bytes of a response, with those that are still on the disk.
async fn bytes_of(response: Response, server: &Server) -> Result<Bytes, CloseConnection> {
    let mut bytes = BytesMut::with_capacity(response.size_bytes);
    let mut parts = PartsLeft::new(response.frame, server);
    while !parts.is_empty() {
        match parts.next_ready() {
            Some(ready) => bytes.extend_from_slice(&ready),
            None => bytes.extend_from_slice(parts.read_next().await?),
        }
    }
    Ok(bytes.freeze())
}
