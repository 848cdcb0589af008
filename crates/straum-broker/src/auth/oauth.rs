//! OAUTHBEARER (RFC 7628): the client sends a token (JWT, RFC 7519) signed by a trusted issuer.
//!
//! `jsonwebtoken` is not used: it cannot read a token that is signed with ES512, and without a
//! second cryptography library it leaves the signatures to its caller anyway.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

use crate::auth::signing_keys::{SigningKey, decode_base64};

/// The clock skew allowed for a token's `nbf` claim, in seconds, as in Kafka. Expiry is checked
/// strictly.
const CLOCK_SKEW_S: f64 = 30.0;

/// The longest session, whatever the token's `exp` claim: the clock cannot represent every time.
const MAX_LIFETIME_S: f64 = 100.0 * 365.0 * 86_400.0;

/// The shortest session, in seconds. A lifetime that rounds to 0 ms would tell the client that the
/// session never expires.
const MIN_LIFETIME_S: f64 = 0.1;

/// The challenge for a rejected token. The client must acknowledge it before authentication fails.
pub(crate) const INVALID_TOKEN_CHALLENGE: &[u8] = br#"{"status":"invalid_token"}"#;

/// The reason why a JSON Web Key Set cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeySetError {
    /// The document does not follow RFC 7517.
    #[error("invalid JWKS: {0}")]
    Malformed(#[from] serde_json::Error),
    /// All keys are invalid, symmetric or for encryption.
    #[error("the JWKS contains no RSA, P-256, P-384, P-521 or Ed25519 key for signatures")]
    NoPublicKey,
}

/// The reason why a token was rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token cannot be decoded, or has a `crit` header.
    #[error("the OAuth token is not a signed JWT, or has a `crit` header")]
    Malformed,
    /// No public key matches the token's `kid`.
    #[error("the OAuth token's `kid` names no supported key in --oauth-keys")]
    UnknownKey,
    /// The signature is wrong, or its algorithm does not fit the key.
    #[error(
        "the OAuth token's signature is invalid, or is not made with an RSA key of 2048 to 8192 \
         bits, ECDSA or Ed25519"
    )]
    InvalidSignature,
    /// The `exp` claim is missing or has passed.
    #[error("the OAuth token has expired, or has no numeric `exp` claim")]
    Expired,
    /// The `nbf` claim is in the future.
    #[error("the OAuth token is not valid yet (`nbf`); check the clocks")]
    NotYetValid,
    /// The `iss` claim, in JSON, is not the expected one.
    #[error("the OAuth token's `iss` claim is {0}, which does not match --oauth-issuer")]
    WrongIssuer(String),
    /// The `aud` claim, in JSON, is not an expected one.
    #[error("the OAuth token's `aud` claim is {0}, which does not match --oauth-audience")]
    WrongAudience(String),
    /// The claim with this name is not a user name.
    #[error(
        "the OAuth token has no user name in its `{0}` claim; see \
         --sasl-oauthbearer-sub-claim-name"
    )]
    NoSubject(String),
}

/// What a token's claims must be.
#[derive(Clone, Debug)]
pub struct ExpectedClaims {
    /// The `iss` claim; `None` for any.
    pub issuer: Option<String>,
    /// The `aud` claim must contain one of these. If there are none, a token must have no audience
    /// either, since it is meant for another service (RFC 7519).
    pub audiences: Vec<String>,
    /// The name of the claim that holds the user name.
    pub subject_claim: String,
}

/// A validator for the JWTs of one identity provider.
#[derive(Debug)]
pub struct OauthValidator {
    expected: ExpectedClaims,
    keys: RwLock<Arc<[SigningKey]>>,
}

/// What a valid token grants.
#[derive(Debug)]
pub struct ValidToken {
    /// The user name.
    pub user: String,
    /// The time until the token expires.
    pub(crate) lifetime: Duration,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    crit: Option<IgnoredAny>,
}

/// Parses the client's initial response into the token and the authorization id, which may be
/// empty.
pub fn parse_client_response(message: &[u8]) -> Option<(&str, &str)> {
    let message = str::from_utf8(message).ok()?;
    let (header, fields) = message.strip_prefix("n,")?.split_once(",\x01")?;
    let authorization_id = if header.is_empty() { "" } else { header.strip_prefix("a=")? };
    let mut fields = fields.split('\x01');
    let (scheme, token) = fields.find_map(|field| field.strip_prefix("auth="))?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some((token.trim(), authorization_id))
}

impl OauthValidator {
    /// Creates a validator that has no keys yet.
    pub fn new(expected: ExpectedClaims) -> Self {
        Self { expected, keys: RwLock::default() }
    }

    /// Replaces the issuer's keys with a JSON Web Key Set, and ignores the keys in it that are not
    /// supported. Returns whether they changed.
    ///
    /// # Errors
    /// Fails if the key set is invalid. The keys are then unchanged.
    pub fn set_keys(&self, json: &[u8]) -> Result<bool, KeySetError> {
        let KeySet { keys } = serde_json::from_slice(json)?;
        let keys: Arc<[_]> = keys.iter().filter_map(SigningKey::from_jwk).collect();
        if keys.is_empty() {
            return Err(KeySetError::NoPublicKey);
        }
        let mut current = self.keys.write().unwrap_or_else(PoisonError::into_inner);
        let has_changed = *current != keys;
        *current = keys;
        Ok(has_changed)
    }

    /// Validates a token, and returns its user name and remaining lifetime.
    ///
    /// # Errors
    /// Returns the reason, for logging, if the token is invalid.
    pub fn validate(&self, token: &str) -> Result<ValidToken, TokenError> {
        let claims = self.verify_signature(token)?;
        let now_s = Duration::from_millis(straum_engine::system::now().time_ms).as_secs_f64();
        self.expected.check(&claims, now_s)
    }

    /// Returns the claims of a token that one of the keys has signed (RFC 7515).
    fn verify_signature(&self, token: &str) -> Result<Map<String, Value>, TokenError> {
        let decode = |part| decode_base64(part).ok_or(TokenError::Malformed);
        let (signed, signature) = token.rsplit_once('.').ok_or(TokenError::Malformed)?;
        let (header, claims) = signed.split_once('.').ok_or(TokenError::Malformed)?;
        let Ok(Header { alg, kid, crit: None }) = serde_json::from_slice(&decode(header)?) else {
            return Err(TokenError::Malformed);
        };
        let signature = decode(signature)?;
        let keys = Arc::clone(&self.keys.read().unwrap_or_else(PoisonError::into_inner));
        let mut candidates = keys.iter().filter(|key| kid.is_none() || key.id == kid).peekable();
        candidates.peek().ok_or(TokenError::UnknownKey)?;
        if !candidates.any(|key| key.verify(&alg, signed.as_bytes(), &signature)) {
            return Err(TokenError::InvalidSignature);
        }
        serde_json::from_slice(&decode(claims)?).map_err(|_| TokenError::Malformed)
    }
}

impl ExpectedClaims {
    /// Returns the user name and the remaining lifetime at `now_s`, in Unix seconds.
    fn check(&self, claims: &Map<String, Value>, now_s: f64) -> Result<ValidToken, TokenError> {
        let claim = |name: &str| claims.get(name).unwrap_or(&Value::Null);

        let remaining_s = claim("exp").as_f64().map(|expiry_s| expiry_s - now_s);
        let remaining_s = remaining_s
            .filter(|remaining_s| *remaining_s >= MIN_LIFETIME_S)
            .ok_or(TokenError::Expired)?;
        let has_started = |start_s| start_s <= now_s + CLOCK_SKEW_S;
        if !claim("nbf").is_null() && !claim("nbf").as_f64().is_some_and(has_started) {
            return Err(TokenError::NotYetValid);
        }
        if self.issuer.as_ref().is_some_and(|issuer| claim("iss") != issuer) {
            return Err(TokenError::WrongIssuer(claim("iss").to_string()));
        }

        let is_expected =
            |audience: &Value| self.audiences.iter().any(|expected| audience == expected);
        let is_for_broker = match claim("aud") {
            Value::Null => self.audiences.is_empty(),
            Value::Array(audiences) => audiences.iter().any(is_expected),
            audience => is_expected(audience),
        };
        if !is_for_broker {
            return Err(TokenError::WrongAudience(claim("aud").to_string()));
        }

        let user = claim(&self.subject_claim).as_str().filter(|user| !user.trim().is_empty());
        let user = user.ok_or_else(|| TokenError::NoSubject(self.subject_claim.clone()))?;
        let lifetime = Duration::from_secs_f64(remaining_s.min(MAX_LIFETIME_S));
        Ok(ValidToken { user: user.to_owned(), lifetime })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The token is from `PyJWT`. The key's `x` lacks its leading zero byte, and is padded.
    #[test]
    fn es512_token_is_verified_with_key_among_unsupported_ones() {
        let x = "__UsKH1VxVmMxUfR-rA4F4pDueMFYEcKlP0gJ6TvTSzuRzPV_0AE1ZWq4165q6mZp2E0VNNH1PXp\
            1Xa2B_QOH4A=";
        let y = "AUOd4yU5zii5dKZ743smnYpeoDtira0OnzYzRlpiUPWpRILXUfpBpGiqp6DwRFcfLmnrlhKWtj0Q\
            rUaNvj2BMY7K";
        let token = "eyJhbGciOiJFUzUxMiJ9.e30.AEQxNjP2qlQJZSLK4tY1lRrrfJ5_FQqk1Pdw6xoTub75KHbPyw9\
            Wu9UrjhaJ6oVnzhy-bN8P1QgXGC45JneqTK-jAZI5n2GnYt5yAWnU3OZQXBRPo8k6n07GYdHRpq3\
            xKAiBQjKE4N7FElkT94Rlx_lcJxntH0U2LmkzcMq0foj_z0U7";
        let subject_claim = String::new();
        let validator =
            OauthValidator::new(ExpectedClaims { issuer: None, audiences: vec![], subject_claim });
        let mut key = json!({"kty": "EC", "crv": "P-521", "x": x, "y": y});
        let keys = json!({"keys": [{"kty": "OKP", "crv": "Ed448"}, {"kty": "AKP", "kid": 1}, key]});
        validator.set_keys(keys.to_string().as_bytes()).unwrap();
        assert_eq!(validator.verify_signature(token), Ok(Map::new()));
        let forged = token.replace(".e30.", ".e30g.");
        assert_eq!(validator.verify_signature(&forged), Err(TokenError::InvalidSignature));
        key["use"] = json!("enc");
        assert!(validator.set_keys(json!({"keys": [key]}).to_string().as_bytes()).is_err());
    }

    #[test]
    fn claims_may_have_every_form_that_kafka_accepts() {
        let check = |expected: &ExpectedClaims, name: &str, value: Value| {
            let mut claims = json!({"sub": "ann", "iss": "idp", "aud": "kafka", "exp": 1_060});
            claims[name] = value;
            let checked = expected.check(claims.as_object().unwrap(), 1_000.0);
            checked.map(|ValidToken { user, lifetime }| (user, lifetime.as_millis()))
        };
        let accepted = |lifetime_ms| Ok(("ann".to_owned(), lifetime_ms));
        let usual = ExpectedClaims {
            issuer: Some("idp".into()),
            audiences: vec!["other".into(), "kafka".into()],
            subject_claim: "sub".into(),
        };
        for (name, value, expected) in [
            ("exp", json!(1_060.5), accepted(60_500)),
            ("exp", json!(1e300), accepted(3_153_600_000_000)),
            ("exp", json!(1_000), Err(TokenError::Expired)),
            ("exp", json!(null), Err(TokenError::Expired)),
            ("nbf", json!(1_029.5), accepted(60_000)),
            ("nbf", json!(1_030.5), Err(TokenError::NotYetValid)),
            ("nbf", json!("0"), Err(TokenError::NotYetValid)),
            ("iat", json!(999.25), accepted(60_000)),
            ("aud", json!(["account", "other"]), accepted(60_000)),
            ("aud", json!([]), Err(TokenError::WrongAudience("[]".into()))),
            ("iss", json!(null), Err(TokenError::WrongIssuer("null".into()))),
            ("sub", json!(7), Err(TokenError::NoSubject("sub".into()))),
        ] {
            assert_eq!(check(&usual, name, value.clone()), expected, "{name}: {value}");
        }
        let by_client = ExpectedClaims { subject_claim: "client_id".into(), ..usual.clone() };
        assert_eq!(check(&by_client, "client_id", json!("app")), Ok(("app".into(), 60_000)));
        assert!(check(&by_client, "sub", json!("ann")).is_err());
        let unchecked = ExpectedClaims { issuer: None, audiences: Vec::new(), ..usual };
        assert_eq!(check(&unchecked, "aud", json!(null)), accepted(60_000));
        assert!(check(&unchecked, "aud", json!("kafka")).is_err());
    }
}
