//! `SaslAuthenticate`: carries a SASL token. After `SaslHandshake` version 0, tokens are sent raw,
//! without a request header.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use tokio::time::sleep;

use super::text;
use crate::api::call::{Call, CloseConnection, PendingResponse, ResponseFrame, ready};
use crate::api::server::Server;
use crate::api::session::Session;
use crate::auth::sasl::Outcome;

/// The delay before a failure is reported, as in Kafka
/// (`connection.failed.authentication.delay.ms`).
const FAILURE_DELAY: Duration = Duration::from_millis(100);

/// Rejects a client that needs no authentication, or has not started it.
pub(crate) fn refuse(call: &Call) -> PendingResponse {
    let error_code = ResponseError::IllegalSaslState.code();
    let response = SaslAuthenticateResponse::default().with_error_code(error_code);
    let reason = "SaslAuthenticate has no place here: the client is known, or did not begin with SaslHandshake";
    ready(call.frame().of(&response.with_error_message(Some(text(reason)))))
}

pub(crate) async fn begin(
    call: &Call,
    session: &mut Session,
) -> Result<PendingResponse, CloseConnection> {
    if !session.login.as_ref().is_some_and(|login| login.is_under_way()) {
        return Ok(refuse(call));
    }
    let request: SaslAuthenticateRequest = call.decode()?;
    let (frame, response) = (call.frame(), SaslAuthenticateResponse::default());
    let response = match session.authenticate(&request.auth_bytes, &call.server).await {
        Some(Outcome::Continue(answer)) => response.with_auth_bytes(answer.into()),
        Some(Outcome::Welcome(answer, lifetime)) => {
            let lifetime =
                lifetime.map_or(0, |left| left.as_millis().try_into().unwrap_or(i64::MAX));
            let lifetime = if frame.version > 0 { lifetime } else { 0 };
            response.with_auth_bytes(answer.into()).with_session_lifetime_ms(lifetime)
        }
        None => {
            let response = response.with_error_code(ResponseError::SaslAuthenticationFailed.code());
            let response = response.with_error_message(Some(text(
                "Authentication failed: the user is unknown, or the password or token is wrong",
            )));
            return Ok(Box::pin(async move {
                sleep(FAILURE_DELAY).await;
                frame.of(&response)
            }));
        }
    };
    Ok(ready(frame.of(&response)))
}

/// Handles a raw token. The response is raw too, and a failure closes the connection.
pub(crate) async fn begin_bare(
    token: &Bytes,
    server: &Server,
    session: &mut Session,
) -> PendingResponse {
    match session.authenticate(token, server).await {
        Some(Outcome::Continue(answer) | Outcome::Welcome(answer, _)) => {
            let mut frame = BytesMut::with_capacity(4 + answer.len());
            frame.put_i32(0);
            frame.put_slice(&answer);
            ready(ResponseFrame::end(frame, Vec::new()))
        }
        None => Box::pin(async {
            sleep(FAILURE_DELAY).await;
            Ok(None)
        }),
    }
}
