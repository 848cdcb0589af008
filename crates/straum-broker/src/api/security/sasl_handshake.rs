//! `SaslHandshake`: selects the SASL mechanism.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{SaslHandshakeRequest, SaslHandshakeResponse};

use crate::api::call::{ApiCall, CloseConnection, PendingResponse, ready_response};
use crate::api::session::Session;
use crate::api::wire::to_wire_string;
use crate::audit;
use crate::auth::sasl::Mechanism;

/// Rejects the request of a client that needs no authentication, or that is authenticated with a
/// session that never expires.
pub(crate) fn reject(call: &ApiCall) -> PendingResponse {
    let error_code = ResponseError::IllegalSaslState.code();
    ready_response(
        call.response_framer()
            .encode(&SaslHandshakeResponse::default().with_error_code(error_code)),
    )
}

pub(crate) fn handle(
    call: &ApiCall,
    session: &mut Session,
) -> Result<PendingResponse, CloseConnection> {
    let Some(sasl) = session.sasl.as_mut().filter(|sasl| sasl.can_start()) else {
        return Ok(reject(call));
    };
    let request: SaslHandshakeRequest = call.decode()?;
    let uses_raw_tokens = call.context.version == 0;
    let is_supported = sasl.start(&request.mechanism, uses_raw_tokens, &call.server.auth);
    if !is_supported {
        let reason = "the mechanism is not enabled, or differs from that of the session";
        call.server.metrics.record_authentication(false);
        audit::log_authentication_failure(&call.context.client, &request.mechanism, None, reason);
    }
    let error_code = if is_supported { 0 } else { ResponseError::UnsupportedSaslMechanism.code() };
    let mechanisms = Mechanism::enabled(&call.server.auth)
        .into_iter()
        .map(|mechanism| to_wire_string(mechanism.name()));
    let response = SaslHandshakeResponse::default().with_mechanisms(mechanisms.collect());
    Ok(ready_response(call.response_framer().encode(&response.with_error_code(error_code))))
}
