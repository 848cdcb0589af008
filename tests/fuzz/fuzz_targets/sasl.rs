//! Fuzzes SASL authentication. Nothing may panic and no input may authenticate. The first byte
//! selects the mechanism. For SCRAM, the client's messages are separated by a zero byte, and `?` in
//! the final message is replaced by the server's nonce, which the fuzzer could not guess.

#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use straum_broker::auth::oauth::{self, ExpectedClaims, OauthValidator};
use straum_broker::auth::plain;
use straum_broker::auth::scram::ClientFirstMessage;
use straum_protocol::scram::{ScramCredential, ScramMechanism};

/// The public key from RFC 8037, as a JWKS.
const JWKS: &[u8] = br#"{"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}"#;

static OAUTH: LazyLock<OauthValidator> = LazyLock::new(|| {
    let oauth = OauthValidator::new(ExpectedClaims {
        issuer: Some("idp".into()),
        audiences: vec!["kafka".into()],
        subject_claim: "sub".into(),
    });
    oauth.set_keys(JWKS).expect("the JWKS is valid");
    oauth
});

static CREDENTIALS: LazyLock<[ScramCredential; 2]> = LazyLock::new(|| {
    ScramMechanism::ALL.map(|scram| ScramCredential::from_password_and_salt(scram, b"salt", 1, b"secret"))
});

fuzz_target!(|input: &[u8]| {
    let Some((mechanism, message)) = input.split_first() else { return };
    match mechanism % 4 {
        0 => {
            if let Some((user, password)) = plain::parse_message(message) {
                assert!(!user.is_empty() && !password.contains(&0));
            }
        }
        1 => {
            let token = oauth::parse_client_response(message).map_or("", |(token, _)| token);
            let token =
                if token.is_empty() { str::from_utf8(message).unwrap_or("") } else { token };
            assert!(OAUTH.validate(token).is_err());
            OAUTH.set_keys(message).ok();
            OAUTH.set_keys(JWKS).expect("the JWKS is valid");
        }
        kind => fuzz_scram(message, &CREDENTIALS[usize::from(kind - 2)]),
    }
});

fn fuzz_scram(messages: &[u8], credential: &ScramCredential) {
    let mut messages = messages.split(|byte| *byte == 0);
    let first = messages.next().unwrap_or_default();
    let last = messages.next().unwrap_or_default();
    let Some(first) = ClientFirstMessage::parse(first) else { return };
    let (exchange, server_first) =
        first.start_exchange(credential.clone()).expect("failed to generate a nonce");
    let nonce = server_first
        .split(',')
        .next()
        .expect("split yields at least one field")
        .trim_start_matches("r=");
    let last = String::from_utf8_lossy(last).replacen('?', nonce, 1);
    assert_eq!(exchange.finish(last.as_bytes()), None);
}
