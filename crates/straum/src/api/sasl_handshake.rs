//! `SaslHandshake`: the client chooses its SASL mechanism.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{SaslHandshakeRequest, SaslHandshakeResponse};

use super::text;
use crate::api::call::{Call, CloseConnection, PendingResponse, ready};
use crate::api::session::Session;
use crate::auth::sasl::Mechanism;

/// Rejects a client that needs no authentication, or whose session never expires.
pub(crate) fn refuse(call: &Call) -> PendingResponse {
    let error_code = ResponseError::IllegalSaslState.code();
    ready(call.frame().of(&SaslHandshakeResponse::default().with_error_code(error_code)))
}

pub(crate) fn begin(
    call: &Call,
    session: &mut Session,
) -> Result<PendingResponse, CloseConnection> {
    let Some(login) = session.login.as_mut().filter(|login| login.may_begin()) else {
        return Ok(refuse(call));
    };
    let request: SaslHandshakeRequest = call.decode()?;
    let is_known = login.begin(&request.mechanism, call.context.version == 0, &call.server.auth);
    let error_code = if is_known { 0 } else { ResponseError::UnsupportedSaslMechanism.code() };
    let mechanisms = Mechanism::all(&call.server.auth).into_iter().map(|known| text(known.name()));
    let response = SaslHandshakeResponse::default().with_mechanisms(mechanisms.collect());
    Ok(ready(call.frame().of(&response.with_error_code(error_code))))
}
