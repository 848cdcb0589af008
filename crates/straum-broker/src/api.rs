//! Dispatches each request to the handler of its Kafka API.
//!
//! An API has an entry in [`APIS`], and a handler in a file of the same name, in the directory of
//! its subject. A handler decodes the request, calls the broker, and builds the response. The
//! other files beside those directories hold what all subjects use.

mod admin;
pub mod call;
pub mod cluster;
mod configs;
mod duplicates;
pub mod error_codes;
mod errors;
mod groups;
pub mod in_flight;
mod queues;
pub(crate) mod records;
mod security;
pub mod server;
pub mod session;
mod slices;
mod table;
mod throttle;
mod topics;
mod transactions;
mod unsupported;
mod wire;
mod write_batch;

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::ApiKey;
use kafka_protocol::protocol::StrBytes;
use straum_protocol::names::api_name;
use straum_protocol::schema::{self, RequestShape};
use tokio::time::Instant;

use crate::api::call::{ApiCall, CloseConnection, PendingResponse, RequestContext};
use crate::api::in_flight::InFlight;
use crate::api::server::ServerState;
use crate::api::session::Session;
pub use crate::api::table::{APIS, ApiSpec};
use crate::api::write_batch::MAX_WRITE_BATCH_BYTES;
use crate::audit::MissingPermissions;
use crate::auth::authorizer::RequiredPermissions;
use crate::broker::jobs::{CURRENT_REQUEST, RequestAuthorization, RequestScope};
use crate::cluster::peer_connections;
use crate::limits::memory::Reservation;

/// The maximum number of elements in a request before authentication. Clients send none.
const MAX_UNAUTHENTICATED_ELEMENTS: usize = 16;

/// The memory of a request without elements, in bytes: its futures, its jobs and a small response.
const REQUEST_BYTES: usize = 3 * 1024;

/// Returns the memory to reserve before a request frame is read, in bytes. It includes one copy of
/// the frame, in a write batch or in the response.
pub(crate) fn frame_memory_bytes(frame_bytes: usize) -> usize {
    REQUEST_BYTES + 2 * frame_bytes
}

/// Returns the memory to reserve before a request is decoded, in bytes. A write repeats the
/// request's ids in the command for each element.
fn decoding_memory_bytes(api: &ApiSpec, shape: RequestShape) -> usize {
    let repeated_bytes = (shape.elements * shape.id_bytes).min(MAX_WRITE_BATCH_BYTES);
    shape.elements * api.element_bytes + 2 * repeated_bytes
}

/// Returns whether a request can change the result of a later `Produce` on its connection.
/// `Produce` is the only API that takes effect before earlier requests are complete, so it has to
/// wait explicitly for these APIs.
pub(crate) fn affects_later_produce(api_key: i16) -> bool {
    [
        ApiKey::CreateTopics,
        ApiKey::CreatePartitions,
        ApiKey::DeleteTopics,
        ApiKey::DeleteRecords,
        ApiKey::AlterConfigs,
        ApiKey::IncrementalAlterConfigs,
        ApiKey::CreateAcls,
        ApiKey::DeleteAcls,
        ApiKey::InitProducerId,
        ApiKey::AddPartitionsToTxn,
        ApiKey::EndTxn,
        ApiKey::WriteTxnMarkers,
    ]
    .iter()
    .any(|key| *key as i16 == api_key)
}

/// Starts handling a request. `memory` must cover `frame_memory_bytes`; everything else that the
/// request needs is added to it here or in `ApiCall`.
///
/// Returns `None` if an inter-broker message fails authentication. The connection is then closed
/// without a warning.
///
/// # Errors
/// Returns [`CloseConnection`] if no response is possible.
pub async fn dispatch(
    frame: &Bytes,
    memory: Reservation,
    server: &Arc<ServerState>,
    session: &mut Session,
) -> Result<Option<InFlight>, CloseConnection> {
    let api_key = match frame.first_chunk() {
        Some(key) if !session.expects_raw_token() => i16::from_be_bytes(*key),
        _ => ApiKey::SaslAuthenticate as i16,
    };
    let is_sasl_request =
        [ApiKey::SaslHandshake as i16, ApiKey::SaslAuthenticate as i16].contains(&api_key);
    let needs_permissions = !is_sasl_request && api_key != peer_connections::PEER_API_KEY;

    let received_at = Instant::now();
    let authorization = RequestAuthorization {
        permissions_version: needs_permissions.then(|| server.broker.permissions_version()),
        session_expires_at: session
            .expires_at()
            .filter(|expires_at| received_at < *expires_at && !is_sasl_request),
        authorized_at: received_at.into(),
    };
    let scope = Arc::new(RequestScope {
        api_key,
        client: Arc::clone(&session.client),
        user_hash: session.user_hash(),
        connection: session.connection,
        waiting_since: session.busy_since,
        received_at,
        authorization,
        memory,
        is_large: false.into(),
        is_late: false.into(),
        missing_permissions: MissingPermissions::default(),
    });

    let response = {
        let started = pin!(start_request(frame, &scope, server, session));
        CURRENT_REQUEST.scope(Arc::clone(&scope), started).await?
    };
    Ok(response.map(|response| InFlight { scope, response }))
}

async fn start_request(
    frame: &Bytes,
    scope: &Arc<RequestScope>,
    server: &Arc<ServerState>,
    session: &mut Session,
) -> Result<Option<PendingResponse>, CloseConnection> {
    if session.expects_raw_token() {
        return Ok(Some(
            Box::pin(security::sasl_authenticate::handle_raw_token(frame, server, session)).await,
        ));
    }

    let find_api = |key| APIS.iter().find(|spec| spec.key as i16 == key);
    let is_flexible =
        |key, version| find_api(key).is_some_and(|api| version >= api.first_flexible_version);
    let header = schema::parse_header(frame, is_flexible)
        .map_err(|error| CloseConnection(format!("malformed request header: {error}")))?;
    let key = header.key;
    let version = header.version;
    let api = find_api(header.key);
    if !session.allows_api(key) {
        let reason = if session.must_be_broker {
            "without a client certificate: set ssl.keystore.location on the client. A client also \
             sends none if --tls-client-ca lacks its issuer, or if its key is DSA, Ed448 or RSA-PSS"
        } else {
            session.report_failure(server, "none", None, "sent a request without a SASL session");
            "before SASL authentication: set security.protocol to SASL_SSL or SASL_PLAINTEXT on \
             the client"
        };
        return Err(CloseConnection(format!("received {} request {reason}", api_name(key))));
    }

    let client_id = StrBytes::try_from(frame.slice(header.client_id)).unwrap_or_default();
    let mut call = ApiCall {
        key,
        correlation_id: header.correlation_id,
        context: RequestContext {
            version,
            newest_version: api.map_or(version, |api| *api.versions.end()),
            client_id,
            client: Arc::clone(&session.client),
            permissions: api.map_or(&RequiredPermissions::NONE, |api| &api.permissions),
            user_id: session.scram_user_id(),
            connection_state: Arc::clone(&session.connection_state),
            scope: Arc::clone(scope),
        },
        body: frame.slice(header.size_bytes..),
        server: Arc::clone(server),
        scope: Arc::clone(scope),
    };
    if key == peer_connections::PEER_API_KEY {
        return Ok(Box::pin(cluster::peer_message::handle(&call, session)).await);
    }

    call.fresh_image().await?;
    let Some(api) = api.filter(|api| api.versions.contains(&version)) else {
        return Ok(Some(Box::pin(unsupported::handle(&call)).await?));
    };
    let shape = schema::validate(&call.body, api.schema, version, api.first_flexible_version)
        .map_err(|error| {
            CloseConnection(format!("malformed {:?} v{version} request: {error}", api.key))
        })?;
    if shape.elements > MAX_UNAUTHENTICATED_ELEMENTS && session.authentication_deadline().is_some()
    {
        return Err(CloseConnection("too many elements in a request before authentication".into()));
    }
    if let Some(position) = shape.tagged_fields_at {
        // The request's tagged fields are not validated, so replace them with a count of zero.
        call.body = [&call.body[..position], &[0]].concat().into();
    }

    scope.memory.grow_to_decode(decoding_memory_bytes(api, shape)).await?;
    call.expect_elements(shape.elements + call.body.len() / in_flight::BYTES_PER_ELEMENT);
    Ok(Some(match api.key {
        ApiKey::SaslHandshake => security::sasl_handshake::handle(&call, session)?,
        ApiKey::SaslAuthenticate => {
            Box::pin(security::sasl_authenticate::handle(&call, session)).await?
        }
        _ => in_flight::start_handler(api.handler, &call).await?,
    }))
}
