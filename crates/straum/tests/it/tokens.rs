//! Logins with tokens (OAUTHBEARER), which end when the token does.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kafka_protocol::error::ResponseError::{SaslAuthenticationFailed, UnsupportedSaslMechanism};
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::{CreateTopicsRequest, FetchRequest};
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use serde_json::{Value, json};
use straum::api::server::Server;
use straum::auth::oauth::Oauth;
use tokio::time::sleep;

use crate::common::{Client, frame, name, server};
use crate::logins::{handshake, is_served, token};

/// A signer of tokens.
pub(crate) struct Issuer(EcdsaKeyPair);

fn encoded(value: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(value)
}

/// The seconds since 1970, and so many more.
fn in_seconds(seconds: u64) -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + seconds
}

pub(crate) fn claims(user: &str) -> Value {
    json!({"sub": user, "iss": "idp", "aud": ["kafka", "other"], "exp": in_seconds(300)})
}

impl Issuer {
    pub(crate) fn new() -> Self {
        let (random, algorithm) = (SystemRandom::new(), &ECDSA_P256_SHA256_FIXED_SIGNING);
        let key = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        Self(EcdsaKeyPair::from_pkcs8(algorithm, key.as_ref(), &random).unwrap())
    }

    /// The keys that check its tokens, and one that must not count.
    pub(crate) fn keys(&self) -> String {
        let (x, y) = self.0.public_key().as_ref()[1..].split_at(32);
        let (x, y) = (encoded(x), encoded(y));
        let secret = json!({"kty": "oct", "kid": "s", "k": encoded("secret")});
        let public = json!({"kty": "EC", "crv": "P-256", "kid": "k", "x": x, "y": y, "use": "sig"});
        json!({"keys": [secret, public]}).to_string()
    }

    /// A broker that trusts this issuer.
    fn server(&self) -> Arc<Server> {
        let oauth = Oauth::new("idp".into(), "kafka".into());
        assert_eq!(oauth.set_keys(self.keys().as_bytes()), Ok(true));
        assert_eq!(oauth.set_keys(self.keys().as_bytes()), Ok(false));
        assert!(oauth.set_keys(br#"{"keys": []}"#).is_err());
        let mut server = server();
        Arc::get_mut(&mut server).unwrap().auth.oauth = Some(oauth);
        server
    }

    fn sign(&self, header: &Value, claims: &Value) -> String {
        let signed = format!("{}.{}", encoded(header.to_string()), encoded(claims.to_string()));
        let signature = self.0.sign(&SystemRandom::new(), signed.as_bytes()).unwrap();
        format!("{signed}.{}", encoded(signature))
    }

    pub(crate) fn token(&self, claims: &Value) -> String {
        self.sign(&json!({"alg": "ES256", "kid": "k"}), claims)
    }
}

/// Logs in with a token. Returns the error and the time in milliseconds for which the client is known.
pub(crate) async fn log_in(client: &mut Client, jwt: &str) -> (i16, i64) {
    let chosen = client.ask(&handshake("OAUTHBEARER"), 1).await;
    if chosen.error_code != 0 {
        return (chosen.error_code, 0);
    }
    let message = format!("n,,\x01auth=Bearer {jwt}\x01host=here\x01\x01");
    let mut answer = client.ask(&token(message), 2).await;
    if !answer.auth_bytes.is_empty() {
        assert_eq!(&answer.auth_bytes[..], br#"{"status":"invalid_token"}"#);
        answer = client.ask(&token("\x01"), 2).await;
    }
    (answer.error_code, answer.session_lifetime_ms)
}

#[tokio::test]
async fn only_what_the_issuer_has_signed_for_this_broker_is_a_login() {
    let issuer = Issuer::new();
    let server = issuer.server();
    let changed = |name: &str, value: Value| {
        let mut claims = claims("alice");
        claims[name] = value;
        issuer.token(&claims)
    };
    let es256 = json!({"alg": "ES256"});
    for right in [issuer.token(&claims("alice")), issuer.sign(&es256, &claims("alice"))] {
        let mut client = Client::stranger(&server);
        let (error, lifetime_ms) = log_in(&mut client, &right).await;
        assert!(error == 0 && (1_000..=300_000).contains(&lifetime_ms), "{lifetime_ms}");
        assert!(is_served(&mut client).await);
    }
    let right = issuer.token(&claims("alice"));
    let (signed, _) = right.rsplit_once('.').unwrap();
    let by_secret = |header: Value, secret: &[u8]| {
        let signed =
            format!("{}.{}", encoded(header.to_string()), encoded(claims("alice").to_string()));
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
        format!("{signed}.{}", encoded(hmac::sign(&key, signed.as_bytes())))
    };
    let wrong = [
        changed("iss", json!("another")),
        changed("aud", json!("another")),
        changed("aud", Value::Null),
        changed("exp", json!(in_seconds(0) - 1)),
        changed("exp", json!("tomorrow")),
        changed("nbf", json!(in_seconds(100))),
        changed("sub", json!("")),
        Issuer::new().token(&claims("alice")),
        issuer.sign(&json!({"alg": "ES256", "kid": "other"}), &claims("alice")),
        issuer.sign(&json!({"alg": "none"}), &claims("alice")),
        format!("{}.{}.", encoded(r#"{"alg":"none"}"#), encoded(claims("alice").to_string())),
        by_secret(json!({"alg": "HS256", "kid": "k"}), issuer.0.public_key().as_ref()),
        by_secret(json!({"alg": "HS256", "kid": "s"}), b"secret"),
        format!("{signed}."),
        signed.to_owned(),
        String::new(),
    ];
    for jwt in wrong {
        let mut client = Client::stranger(&server);
        assert_eq!(log_in(&mut client, &jwt).await.0, SaslAuthenticationFailed.code(), "{jwt}");
        assert!(client.receive().await.is_none());
    }
}

#[tokio::test]
async fn when_its_token_has_ended_a_client_is_served_only_after_another_login() {
    let issuer = Issuer::new();
    let server = issuer.server();
    let alice = issuer.token(&claims("alice"));
    for logs_in_again in [true, false] {
        let mut client = Client::stranger(&server);
        assert_eq!(log_in(&mut client, &alice).await.0, 0);
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(301)).await;
        tokio::time::resume();
        if logs_in_again {
            assert_eq!(log_in(&mut client, &alice).await.0, 0);
        }
        assert_eq!(is_served(&mut client).await, logs_in_again);
    }
}

#[tokio::test]
async fn what_waits_for_its_turn_when_the_token_ends_is_not_carried_out() {
    let issuer = Issuer::new();
    let server = issuer.server();
    let mut client = Client::stranger(&server);
    assert_eq!(log_in(&mut client, &issuer.token(&claims("alice"))).await.0, 0);
    let waits = FetchRequest::default().with_max_wait_ms(60_000).with_min_bytes(1);
    client.send(&frame(&waits.with_max_bytes(9), 11, 1)).await;
    let topic = CreatableTopic::default().with_name(name("late")).with_num_partitions(1);
    client.send(&frame(&CreateTopicsRequest::default().with_topics(vec![topic]), 7, 2)).await;
    sleep(Duration::from_millis(50)).await; // So that the broker has probably read both.
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(301)).await;
    tokio::time::resume();
    while client.receive().await.is_some() {}
    let topics = server.broker.read(|broker| broker.image().topics_from("").count());
    assert_eq!(topics.await.unwrap(), 0);
}

#[tokio::test]
async fn no_client_becomes_another_user_or_changes_the_mechanism() {
    let issuer = Issuer::new();
    let server = issuer.server();
    let [alice, bob] = ["alice", "bob"].map(|user| issuer.token(&claims(user)));
    let mut client = Client::stranger(&server);
    for _ in 0..2 {
        assert_eq!(log_in(&mut client, &alice).await.0, 0);
    }
    assert_eq!(log_in(&mut client, &bob).await.0, SaslAuthenticationFailed.code());
    assert!(!is_served(&mut client).await);

    let mut client = Client::stranger(&server);
    assert_eq!(log_in(&mut client, &alice).await.0, 0);
    let answer = client.ask(&handshake("PLAIN"), 1).await;
    assert_eq!(answer.error_code, UnsupportedSaslMechanism.code());
    assert!(!is_served(&mut client).await);
}
