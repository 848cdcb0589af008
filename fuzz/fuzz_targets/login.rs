//! Any bytes as the messages of a login: nothing panics, and nobody gets in. The first byte says which mechanism it is. With SCRAM the
//! client's messages are separated by a zero byte, and `?` in the last one stands for the server's nonce, which nobody can guess.

#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use straum::auth::oauth::{self, Oauth};
use straum::auth::plain;
use straum::auth::scram::ClientFirst;
use straum::metadata::credentials::{Credential, Scram};

/// The public key of RFC 8037.
const KEYS: &[u8] = br#"{"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}"#;

static OAUTH: LazyLock<Oauth> = LazyLock::new(|| {
    let oauth = Oauth::new("idp".into(), "kafka".into());
    oauth.set_keys(KEYS).expect("these are keys");
    oauth
});

static CREDENTIALS: LazyLock<[Credential; 2]> =
    LazyLock::new(|| Scram::ALL.map(|scram| Credential::with_salt(scram, b"salt", 1, b"secret")));

fuzz_target!(|input: &[u8]| {
    let Some((mechanism, message)) = input.split_first() else { return };
    match mechanism % 4 {
        0 => {
            if let Some((user, password)) = plain::read(message) {
                assert!(!user.is_empty() && !password.contains(&0));
            }
        }
        1 => {
            let token = oauth::read(message).map_or("", |(token, _)| token);
            let token =
                if token.is_empty() { str::from_utf8(message).unwrap_or("") } else { token };
            assert!(OAUTH.check(token).is_err());
            OAUTH.set_keys(message).ok();
            OAUTH.set_keys(KEYS).expect("these are keys");
        }
        kind => scram(message, &CREDENTIALS[usize::from(kind - 2)]),
    }
});

fn scram(messages: &[u8], credential: &Credential) {
    let mut messages = messages.split(|byte| *byte == 0);
    let (first, last) = (messages.next().unwrap_or_default(), messages.next().unwrap_or_default());
    let Some(first) = ClientFirst::read(first) else { return };
    let (exchange, answer) = first.answer(credential.clone()).expect("there are random bytes");
    let nonce = answer.split(',').next().expect("there is a first field").trim_start_matches("r=");
    let last = String::from_utf8_lossy(last).replacen('?', nonce, 1);
    assert_eq!(exchange.finish(last.as_bytes()), None);
}
