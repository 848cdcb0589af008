//! Tests of SASL/OAUTHBEARER authentication, whose sessions expire with the token.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kafka_protocol::error::ResponseError::{SaslAuthenticationFailed, UnsupportedSaslMechanism};
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::{ApiVersionsRequest, CreateTopicsRequest, FetchRequest};
use serde_json::{Value, json};
use straum_broker::api::server::ServerState;
use straum_broker::auth::oauth::{ExpectedClaims, OauthValidator};
use tokio::time::sleep;

use crate::common::{Client, TokenAuthentication, encode_frame, in_memory_server, topic_name};

/// A JWT issuer with an ES256 key.
pub(crate) struct TokenIssuer(EcdsaKeyPair);

fn base64url(value: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(value)
}

fn unix_time_from_now(seconds: u64) -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + seconds
}

pub(crate) fn claims(user: &str) -> Value {
    json!({"sub": user, "iss": "idp", "aud": ["kafka", "other"], "exp": unix_time_from_now(300)})
}

impl TokenIssuer {
    pub(crate) fn new() -> Self {
        Self(EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap())
    }

    /// Returns a JWKS with the issuer's public key and a symmetric key that the broker must ignore.
    pub(crate) fn jwks(&self) -> String {
        let (x, y) = self.0.public_key().as_ref()[1..].split_at(32);
        let x = base64url(x);
        let y = base64url(y);
        let secret = json!({"kty": "oct", "kid": "s", "k": base64url("secret")});
        let public = json!({"kty": "EC", "crv": "P-256", "kid": "k", "x": x, "y": y, "use": "sig"});
        json!({"keys": [secret, public]}).to_string()
    }

    /// Starts a broker that trusts this issuer.
    fn start_trusting_server(&self) -> Arc<ServerState> {
        let oauth = OauthValidator::new(ExpectedClaims {
            issuer: Some("idp".into()),
            audiences: vec!["kafka".into()],
            subject_claim: "sub".into(),
        });
        assert!(oauth.set_keys(self.jwks().as_bytes()).unwrap());
        assert!(!oauth.set_keys(self.jwks().as_bytes()).unwrap());
        assert!(oauth.set_keys(br#"{"keys": []}"#).is_err());
        let mut server = in_memory_server();
        Arc::get_mut(&mut server).unwrap().auth.oauth = Some(oauth);
        server
    }

    fn sign(&self, header: &Value, claims: &Value) -> String {
        let signed = format!("{}.{}", base64url(header.to_string()), base64url(claims.to_string()));
        let signature = self.0.sign(&SystemRandom::new(), signed.as_bytes()).unwrap();
        format!("{signed}.{}", base64url(signature))
    }

    pub(crate) fn issue_token(&self, claims: &Value) -> String {
        self.sign(&json!({"alg": "ES256", "kid": "k"}), claims)
    }
}

#[tokio::test]
async fn only_valid_tokens_from_trusted_issuer_authenticate() {
    let issuer = TokenIssuer::new();
    let server = issuer.start_trusting_server();
    let with_claim = |name: &str, value: Value| {
        let mut claims = claims("alice");
        claims[name] = value;
        issuer.issue_token(&claims)
    };
    let es256 = json!({"alg": "ES256"});
    let large = with_claim("groups", json!(vec!["a-group-with-a-long-name"; 3_000]));
    let usual = issuer.issue_token(&claims("alice"));
    for valid in [usual, issuer.sign(&es256, &claims("alice")), large] {
        let mut client = Client::unauthenticated(&server);
        let TokenAuthentication { error_code, session_lifetime_ms: lifetime_ms } =
            client.authenticate_with_token(&valid).await;
        assert!(error_code == 0 && (1_000..=300_000).contains(&lifetime_ms), "{lifetime_ms}");
        assert!(client.can_send_requests().await);
    }
    let valid = issuer.issue_token(&claims("alice"));
    let (signed, _) = valid.rsplit_once('.').unwrap();
    let sign_with_hmac = |header: Value, secret: &[u8]| {
        let signed =
            format!("{}.{}", base64url(header.to_string()), base64url(claims("alice").to_string()));
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
        format!("{signed}.{}", base64url(hmac::sign(&key, signed.as_bytes())))
    };
    let invalid = [
        with_claim("iss", json!("another")),
        with_claim("aud", json!("another")),
        with_claim("aud", Value::Null),
        with_claim("exp", json!(unix_time_from_now(0) - 1)),
        with_claim("exp", json!("tomorrow")),
        with_claim("nbf", json!(unix_time_from_now(100))),
        with_claim("sub", json!("")),
        TokenIssuer::new().issue_token(&claims("alice")),
        issuer.sign(&json!({"alg": "ES256", "kid": "other"}), &claims("alice")),
        issuer.sign(&json!({"alg": "none"}), &claims("alice")),
        issuer.sign(&json!({"alg": "ES384"}), &claims("alice")),
        issuer.sign(&json!({"alg": "ES256", "crit": ["a"], "a": 1}), &claims("alice")),
        format!("{}.{}.", base64url(r#"{"alg":"none"}"#), base64url(claims("alice").to_string())),
        sign_with_hmac(json!({"alg": "HS256", "kid": "k"}), issuer.0.public_key().as_ref()),
        sign_with_hmac(json!({"alg": "HS256", "kid": "s"}), b"secret"),
        format!("{signed}."),
        signed.to_owned(),
        String::new(),
    ];
    for jwt in invalid {
        let mut client = Client::unauthenticated(&server);
        assert_eq!(
            client.authenticate_with_token(&jwt).await.error_code,
            SaslAuthenticationFailed.code(),
            "{jwt}"
        );
        assert!(client.receive().await.is_none());
    }
}

#[tokio::test]
async fn expired_token_requires_reauthentication() {
    let issuer = TokenIssuer::new();
    let server = issuer.start_trusting_server();
    let alice = issuer.issue_token(&claims("alice"));
    for reauthenticates in [true, false] {
        let mut client = Client::unauthenticated(&server);
        assert_eq!(client.authenticate_with_token(&alice).await.error_code, 0);
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(301)).await;
        tokio::time::resume();
        if reauthenticates {
            assert_eq!(client.authenticate_with_token(&alice).await.error_code, 0);
        }
        assert_eq!(client.can_send_requests().await, reauthenticates);
    }
}

#[tokio::test]
async fn api_versions_does_not_keep_an_expired_session_open() {
    let issuer = TokenIssuer::new();
    let mut client = Client::unauthenticated(&issuer.start_trusting_server());
    let alice = issuer.issue_token(&claims("alice"));
    assert_eq!(client.authenticate_with_token(&alice).await.error_code, 0);
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(301)).await;
    tokio::time::resume();
    assert!(client.try_call(&ApiVersionsRequest::default(), 0).await.is_none());
}

#[tokio::test]
async fn queued_requests_are_dropped_when_token_expires() {
    let issuer = TokenIssuer::new();
    let server = issuer.start_trusting_server();
    let mut client = Client::unauthenticated(&server);
    assert_eq!(
        client.authenticate_with_token(&issuer.issue_token(&claims("alice"))).await.error_code,
        0
    );
    let long_poll = FetchRequest::default().with_max_wait_ms(60_000).with_min_bytes(1);
    client.send(&encode_frame(&long_poll.with_max_bytes(9), 11, 1)).await;
    let topic = CreatableTopic::default()
        .with_replication_factor(1)
        .with_name(topic_name("late"))
        .with_num_partitions(1);
    client
        .send(&encode_frame(&CreateTopicsRequest::default().with_topics(vec![topic]), 7, 2))
        .await;
    sleep(Duration::from_millis(50)).await; // Give the broker time to read both requests.
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(301)).await;
    tokio::time::resume();
    while client.receive().await.is_some() {}
    let topics = server.broker.read(|broker| broker.image().topics_from("").count());
    assert_eq!(topics.await.unwrap(), 0);
}

#[tokio::test]
async fn reauthentication_cannot_change_user_or_mechanism() {
    let issuer = TokenIssuer::new();
    let server = issuer.start_trusting_server();
    let [alice, bob] = ["alice", "bob"].map(|user| issuer.issue_token(&claims(user)));
    let mut client = Client::unauthenticated(&server);
    for _ in 0..2 {
        assert_eq!(client.authenticate_with_token(&alice).await.error_code, 0);
    }
    assert_eq!(
        client.authenticate_with_token(&bob).await.error_code,
        SaslAuthenticationFailed.code()
    );
    assert!(!client.can_send_requests().await);

    let mut client = Client::unauthenticated(&server);
    assert_eq!(client.authenticate_with_token(&alice).await.error_code, 0);
    let response = client.sasl_handshake("PLAIN").await;
    assert_eq!(response.error_code, UnsupportedSaslMechanism.code());
    assert!(!client.can_send_requests().await);
}

#[tokio::test]
async fn rejected_token_counts_once_whether_or_not_the_client_acknowledges_it() {
    let server = TokenIssuer::new().start_trusting_server();
    let has_failures = |count: u32| {
        let series = format!("straum_authentications_total{{outcome=\"Failed\"}} {count}\n");
        server.metrics.to_open_metrics().contains(&series)
    };
    let forged = TokenIssuer::new().issue_token(&claims("admin"));
    let mut client = Client::unauthenticated(&server);
    client.sasl_handshake("OAUTHBEARER").await;
    let message = format!("n,,\x01auth=Bearer {forged}\x01\x01");
    client.at_version(2).sasl_authenticate(message).await;
    assert!(has_failures(1));
    client.at_version(2).sasl_authenticate("\x01").await;
    assert!(has_failures(1));
    assert!(!Client::unauthenticated(&server).can_send_requests().await);
    assert!(has_failures(2));
}
