//! The client side of SASL PLAIN (RFC 4616) and SCRAM (RFC 5802) authentication.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kafka_protocol::messages::{SaslAuthenticateRequest, SaslHandshakeRequest};
use kafka_protocol::protocol::StrBytes;

use super::properties::ClientProperties;
use super::{DoctorError, Transport, WRONG_PROTOCOL_HINT, send_request};
use crate::metadata::credentials::{ScramCredential, ScramMechanism, secure_random};

/// The reason why authentication did not succeed.
#[derive(Debug, thiserror::Error)]
pub(super) enum SaslClientError {
    #[error("the broker does not offer sasl.mechanism={requested}; it offers {offered}")]
    MechanismNotOffered { requested: String, offered: String },
    #[error("doctor cannot test sasl.mechanism={0}; it supports PLAIN and SCRAM")]
    UnsupportedMechanism(String),
    #[error("sasl.jaas.config has no {0}=\"...\" option")]
    MissingJaasOption(&'static str),
    #[error("the broker sent a malformed SCRAM challenge")]
    MalformedChallenge,
    #[error("the broker rejected the credentials: {0}")]
    Rejected(String),
}

/// Authenticates with the configured credentials, and returns the username and the mechanism.
pub(super) fn authenticate<'a>(
    transport: &mut dyn Transport,
    properties: &'a ClientProperties,
) -> Result<(String, &'a str), DoctorError> {
    let mechanism = properties.get("sasl.mechanism").unwrap_or("GSSAPI");
    let request =
        SaslHandshakeRequest::default().with_mechanism(StrBytes::from_string(mechanism.to_owned()));
    let handshake = send_request(transport, &request, 1, WRONG_PROTOCOL_HINT)?;
    if handshake.error_code != 0 {
        let offered =
            handshake.mechanisms.iter().map(|name| &**name).collect::<Vec<_>>().join(", ");
        let requested = mechanism.to_owned();
        return Err(SaslClientError::MechanismNotOffered { requested, offered }.into());
    }
    let scram = ScramMechanism::ALL.into_iter().find(|scram| scram.name() == mechanism);
    if scram.is_none() && mechanism != "PLAIN" {
        return Err(SaslClientError::UnsupportedMechanism(mechanism.to_owned()).into());
    }
    let option =
        |name| properties.jaas_option(name).ok_or(SaslClientError::MissingJaasOption(name));
    let (user, password) = (option("username")?, option("password")?);
    let final_message = match scram {
        Some(scram) => {
            let escaped = user.replace('=', "=3D").replace(',', "=2C");
            let nonce = STANDARD.encode(secure_random::<18>().unwrap_or_default());
            let client_first = format!("n={escaped},r={nonce}");
            let server_first = send_token(transport, format!("n,,{client_first}"))?;
            scram_client_final(scram, &client_first, &server_first, &password)
                .ok_or(SaslClientError::MalformedChallenge)?
        }
        None => format!("\0{user}\0{password}"),
    };
    send_token(transport, final_message)?;
    Ok((user, mechanism))
}

/// Returns SCRAM's `client-final-message`, or `None` if `server_first` is malformed.
fn scram_client_final(
    scram: ScramMechanism,
    client_first: &str,
    server_first: &[u8],
    password: &str,
) -> Option<String> {
    let server_first = str::from_utf8(server_first).ok()?;
    let (nonce, rest) = server_first.strip_prefix("r=")?.split_once(",s=")?;
    let (salt, iterations) = rest.split_once(",i=")?;
    let (salt, iterations) = (STANDARD.decode(salt).ok()?, iterations.parse().ok()?);
    let without_proof = format!("c=biws,r={nonce}");
    let auth_message = format!("{client_first},{server_first},{without_proof}");
    let proof = ScramCredential::client_proof(
        scram,
        password.as_bytes(),
        (&salt, iterations),
        auth_message.as_bytes(),
    );
    Some(format!("{without_proof},p={}", STANDARD.encode(proof)))
}

fn send_token(transport: &mut dyn Transport, token: String) -> Result<Bytes, DoctorError> {
    let request = SaslAuthenticateRequest::default().with_auth_bytes(token.into());
    let response = send_request(transport, &request, 1, WRONG_PROTOCOL_HINT)?;
    if response.error_code == 0 {
        return Ok(response.auth_bytes);
    }
    let message = response.error_message.as_deref().unwrap_or("no reason given").to_owned();
    Err(SaslClientError::Rejected(message).into())
}
