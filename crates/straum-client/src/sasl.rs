//! The client side of SASL: PLAIN (RFC 4616), SCRAM (RFC 5802) and OAUTHBEARER (RFC 7628).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{SaslAuthenticateRequest, SaslHandshakeRequest};
use straum_protocol::scram::{
    MAX_ITERATIONS, MIN_ITERATIONS, ScramCredential, ScramMechanism, secure_random,
};
use straum_protocol::secret::Secret;

use super::connection::Connection;
use super::error::{ClientError, Result};
use super::wire_string;

/// The mechanism whose password is a bearer token, and which needs no username.
pub const OAUTHBEARER: &str = "OAUTHBEARER";

/// The number of random bytes in a SCRAM nonce.
const NONCE_BYTES: usize = 18;

/// The message with which an OAUTHBEARER client acknowledges a rejection (RFC 7628, 3.2.3).
const REJECTION_ACKNOWLEDGMENT: u8 = 0x01;

/// What a client authenticates with.
#[derive(Debug)]
pub struct SaslCredentials {
    /// The mechanism's SASL name, in upper case.
    pub mechanism: String,
    /// The user name, without the `User:` prefix.
    pub user: String,
    /// The password, or the token for `OAUTHBEARER`.
    pub password: Secret,
}

fn failure(connection: &Connection, reason: &str) -> ClientError {
    ClientError::Authentication(format!(
        "cannot authenticate to {}: {reason}",
        connection.address()
    ))
}

/// Authenticates a new connection.
pub(super) async fn authenticate(
    connection: &mut Connection,
    SaslCredentials { mechanism, user, password }: &SaslCredentials,
) -> Result<()> {
    let request = SaslHandshakeRequest::default().with_mechanism(wire_string(mechanism));
    let handshake = connection.send(&request).await?;
    if handshake.error_code == ResponseError::UnsupportedSaslMechanism.code() {
        let offered: Vec<_> = handshake.mechanisms.iter().map(|name| &**name).collect();
        let reason = format!("it does not offer {mechanism}; it offers {}", offered.join(", "));
        return Err(failure(connection, &reason));
    } else if handshake.error_code != 0 {
        return Err(failure(connection, "the listener does not use SASL"));
    }
    match ScramMechanism::ALL.into_iter().find(|scram| scram.name() == mechanism) {
        Some(scram) => authenticate_with_scram(connection, scram, user, password).await,
        None if mechanism == "PLAIN" => {
            let token = [b"\0", user.as_bytes(), b"\0", password].concat();
            send_token(connection, token).await.map(drop)
        }
        None if mechanism == OAUTHBEARER => {
            let token = [b"n,,\x01auth=Bearer ", &**password, b"\x01\x01"].concat();
            // A rejection comes as a challenge, which the client must acknowledge.
            if !send_token(connection, token).await?.is_empty() {
                send_token(connection, vec![REJECTION_ACKNOWLEDGMENT]).await?;
            }
            Ok(())
        }
        None => Err(failure(connection, "this client supports only SCRAM, PLAIN and OAUTHBEARER")),
    }
}

async fn authenticate_with_scram(
    connection: &mut Connection,
    scram: ScramMechanism,
    user: &str,
    password: &[u8],
) -> Result<()> {
    let nonce =
        secure_random::<NONCE_BYTES>().ok_or_else(|| failure(connection, "no random nonce"))?;
    let user = user.replace('=', "=3D").replace(',', "=2C");
    let nonce = STANDARD.encode(nonce);
    let client_first = format!("n={user},r={nonce}");
    let server_first = send_token(connection, format!("n,,{client_first}").into()).await?;
    let server_first = String::from_utf8_lossy(&server_first);
    let Challenge { nonce: full_nonce, salt, iterations } = parse_challenge(&server_first, &nonce)
        .ok_or_else(|| failure(connection, "the broker sent an invalid SCRAM challenge"))?;

    // `biws` is the header `n,,` in Base64, which means that there is no channel binding.
    let without_proof = format!("c=biws,r={full_nonce}");
    let auth_message = format!("{client_first},{server_first},{without_proof}").into_bytes();
    let proof = ScramCredential::prove(scram, password, (&salt, iterations), &auth_message);
    let client_final = format!("{without_proof},p={}", STANDARD.encode(proof.client_proof));
    let server_final = send_token(connection, client_final.into()).await?;
    if server_final != format!("v={}", STANDARD.encode(proof.server_signature)) {
        return Err(failure(connection, "the broker did not prove that it knows the credential"));
    }
    Ok(())
}

/// The content of a `server-first-message`.
#[derive(Debug, PartialEq, Eq)]
struct Challenge<'a> {
    /// The client's nonce, followed by the broker's.
    nonce: &'a str,
    salt: Vec<u8>,
    iterations: u32,
}

/// Parses a `server-first-message`. A low iteration count is rejected, because it would let an
/// impostor crack the password from the proof.
fn parse_challenge<'a>(message: &'a str, client_nonce: &str) -> Option<Challenge<'a>> {
    let (nonce, rest) = message.strip_prefix("r=")?.split_once(",s=")?;
    let (salt, iterations) = rest.split_once(",i=")?;
    let iterations: i32 = iterations.parse().ok()?;
    let is_valid =
        nonce.starts_with(client_nonce) && (MIN_ITERATIONS..=MAX_ITERATIONS).contains(&iterations);
    let salt = STANDARD.decode(salt).ok()?;
    is_valid.then_some(Challenge { nonce, salt, iterations: iterations.unsigned_abs() })
}

async fn send_token(connection: &mut Connection, token: Vec<u8>) -> Result<Bytes> {
    let request = SaslAuthenticateRequest::default().with_auth_bytes(token.into());
    let response = connection.send(&request).await?;
    if response.error_code == 0 {
        return Ok(response.auth_bytes);
    }
    let message = response.error_message.as_deref().unwrap_or("no reason given");
    let message = message.replace(char::is_control, " ");
    Err(failure(connection, &format!("the broker rejected the credentials: {message}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenge_must_extend_the_nonce_and_have_a_safe_iteration_count() {
        assert_eq!(
            parse_challenge("r=ab,s=AQ==,i=4096", "a"),
            Some(Challenge { nonce: "ab", salt: vec![1], iterations: 4096 })
        );
        for message in ["r=b,s=AQ==,i=4096", "r=ab,s=AQ==,i=1", "r=ab,s=AQ==,i=2000000000", ""] {
            assert_eq!(parse_challenge(message, "a"), None, "{message}");
        }
    }
}
