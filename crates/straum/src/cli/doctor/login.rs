//! The client's side of a login, as `doctor` tries it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kafka_protocol::messages::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use kafka_protocol::protocol::StrBytes;

use super::client_settings::ClientSettings;
use super::{Failure, NO_BROKER, Wire, ask};
use crate::metadata::credentials::{Credential, Scram, random};

/// Logs in as the settings say. Returns how, in words.
pub(super) fn log_in(wire: &mut dyn Wire, settings: &ClientSettings) -> Result<String, Failure> {
    let wrong = |reason: String| Failure::Broker(reason);
    let mechanism = settings.get("sasl.mechanism").unwrap_or("GSSAPI");
    let request = SaslHandshakeRequest::default();
    let request = request.with_mechanism(StrBytes::from_string(mechanism.to_owned()));
    let chosen: SaslHandshakeResponse = ask(wire, &request, 1, NO_BROKER)?;
    if chosen.error_code != 0 {
        let known = chosen.mechanisms.iter().map(|name| &**name).collect::<Vec<_>>().join(", ");
        return Err(wrong(format!("there is no sasl.mechanism={mechanism} here, but {known}")));
    }
    let option = |name: &str| {
        let value = settings.login_option(name);
        value.ok_or_else(|| wrong(format!("sasl.jaas.config has no {name}=\"...\"")))
    };
    let (user, password) = (option("username")?, option("password")?);
    let scram = Scram::ALL.into_iter().find(|scram| scram.name() == mechanism);
    match (scram, mechanism) {
        (Some(scram), _) => {
            let escaped = user.replace('=', "=3D").replace(',', "=2C");
            let nonce = STANDARD.encode(random::<18>().unwrap_or_default());
            let first = format!("n={escaped},r={nonce}");
            let answer = send(wire, format!("n,,{first}").into_bytes())?;
            let last = prove(scram, &first, &password, &answer);
            send(wire, last.ok_or_else(|| wrong("its answer is no SCRAM".into()))?.into_bytes())?;
        }
        (None, "PLAIN") => _ = send(wire, format!("\0{user}\0{password}").into_bytes())?,
        _ => return Err(wrong(format!("doctor cannot try sasl.mechanism={mechanism}"))),
    }
    Ok(format!("{user} can log in by {mechanism}"))
}

/// The last message of SCRAM, after the server's answer to the first one.
fn prove(scram: Scram, first: &str, password: &str, answer: &[u8]) -> Option<String> {
    let answer = str::from_utf8(answer).ok()?;
    let (nonce, rest) = answer.strip_prefix("r=")?.split_once(",s=")?;
    let (salt, iterations) = rest.split_once(",i=")?;
    let (salt, iterations) = (STANDARD.decode(salt).ok()?, iterations.parse().ok()?);
    let signed = format!("c=biws,r={nonce}");
    let conversation = format!("{first},{answer},{signed}");
    let salted = (&*salt, iterations);
    let proof = Credential::prove(scram, password.as_bytes(), salted, conversation.as_bytes());
    Some(format!("{signed},p={}", STANDARD.encode(proof)))
}

fn send(wire: &mut dyn Wire, token: Vec<u8>) -> Result<Bytes, Failure> {
    let request = SaslAuthenticateRequest::default().with_auth_bytes(token.into());
    let answer: SaslAuthenticateResponse = ask(wire, &request, 1, NO_BROKER)?;
    if answer.error_code == 0 {
        return Ok(answer.auth_bytes);
    }
    let reason = answer.error_message.as_deref().unwrap_or("it does not say why").to_owned();
    Err(Failure::Broker(format!("the login fails: {reason}")))
}
