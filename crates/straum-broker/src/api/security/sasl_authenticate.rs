//! `SaslAuthenticate`: carries a SASL token. After `SaslHandshake` version 0, tokens are sent raw,
//! without a request header.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use tokio::time::sleep;

use crate::api::call::{
    ApiCall, CloseConnection, LENGTH_PREFIX_BYTES, PendingResponse, ResponseFramer, ready_response,
};
use crate::api::error_codes::ResponseErrors;
use crate::api::server::ServerState;
use crate::api::session::Session;
use crate::api::wire::to_wire_string;
use crate::auth::sasl::SaslOutcome;

/// The first version with the session lifetime (KIP-368).
const FIRST_VERSION_WITH_LIFETIME: i16 = 1;

/// The delay before a failure is reported, as in Kafka
/// (`connection.failed.authentication.delay.ms`).
const FAILURE_DELAY: Duration = Duration::from_millis(100);

/// Rejects the request of a client that needs no authentication or has not sent `SaslHandshake`.
pub(crate) fn reject(call: &ApiCall) -> PendingResponse {
    let error_code = ResponseError::IllegalSaslState.code();
    let response = SaslAuthenticateResponse::default().with_error_code(error_code);
    let reason = "unexpected SaslAuthenticate request: the client is already authenticated or \
         did not send SaslHandshake";
    ready_response(
        call.response_framer().encode(&response.with_error_message(Some(to_wire_string(reason)))),
    )
}

pub(crate) async fn handle(
    call: &ApiCall,
    session: &mut Session,
) -> Result<PendingResponse, CloseConnection> {
    if !session.sasl.as_ref().is_some_and(|sasl| sasl.is_in_progress()) {
        return Ok(reject(call));
    }
    let request: SaslAuthenticateRequest = call.decode()?;
    let framer = call.response_framer();
    let response = SaslAuthenticateResponse::default();
    let response = match session.authenticate(&request.auth_bytes, &call.server).await {
        Some(SaslOutcome::Continue(token)) => response.with_auth_bytes(token.into()),
        Some(SaslOutcome::Authenticated(token, lifetime)) => {
            let lifetime = lifetime
                .map_or(0, |remaining| remaining.as_millis().try_into().unwrap_or(i64::MAX));
            let lifetime = if framer.version >= FIRST_VERSION_WITH_LIFETIME { lifetime } else { 0 };
            response.with_auth_bytes(token.into()).with_session_lifetime_ms(lifetime)
        }
        None => {
            let response = response.with_error_code(ResponseError::SaslAuthenticationFailed.code());
            let response = response.with_error_message(Some(to_wire_string(
                "Authentication failed: invalid credentials",
            )));
            return Ok(Box::pin(async move {
                sleep(FAILURE_DELAY).await;
                framer.encode(&response)
            }));
        }
    };
    Ok(ready_response(framer.encode(&response)))
}

/// Handles a raw token. The response is raw too, and a failure closes the connection.
pub(crate) async fn handle_raw_token(
    token: &Bytes,
    server: &ServerState,
    session: &mut Session,
) -> PendingResponse {
    match session.authenticate(token, server).await {
        Some(SaslOutcome::Continue(server_token) | SaslOutcome::Authenticated(server_token, _)) => {
            let mut frame = BytesMut::with_capacity(LENGTH_PREFIX_BYTES + server_token.len());
            frame.put_i32(0); // The length, which `finish` fills in.
            frame.put_slice(&server_token);
            ready_response(ResponseFramer::finish(frame, Vec::new(), ResponseErrors::default()))
        }
        None => Box::pin(async {
            sleep(FAILURE_DELAY).await;
            Ok(None)
        }),
    }
}
