//! OAUTHBEARER (RFC 7628): the client sends a token (JWT) signed by a trusted issuer.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::signature::{self, Verifier};
use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind, Validation, decode, decode_header,
    get_current_timestamp,
};
use ring::signature as ring_signature;
use serde::Deserialize;

/// The clock skew allowed for a token's `nbf` claim, in seconds, as in Kafka. Expiry is checked
/// strictly.
const CLOCK_SKEW_S: u64 = 30;

/// The challenge for a rejected token. The client must acknowledge it before authentication fails.
pub const INVALID_TOKEN_CHALLENGE: &[u8] = br#"{"status":"invalid_token"}"#;

/// The reason why a JSON Web Key Set cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeySetError {
    /// The document does not follow RFC 7517.
    #[error("invalid JWKS: {0}")]
    Malformed(#[from] serde_json::Error),
    /// All keys are invalid or symmetric.
    #[error("the JWKS contains no supported public key")]
    NoPublicKey,
}

/// The reason why a token was rejected.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// The JWT header cannot be decoded.
    #[error("malformed OAuth token: {0}")]
    Malformed(Error),
    /// No public key matches the token's `kid`.
    #[error("OAuth token is signed with an unknown key")]
    UnknownKey,
    /// The signature or a claim is invalid.
    #[error("invalid OAuth token: {0}")]
    Invalid(Error),
    /// The token has expired, or its `sub` claim is empty.
    #[error("OAuth token has expired or has an empty subject")]
    ExpiredOrAnonymous,
}

/// A validator for the JWTs of one issuer and audience.
#[derive(Debug)]
pub struct OauthValidator {
    issuer: String,
    audience: String,
    keys: RwLock<Arc<JwkSet>>,
}

/// The claims that are validated.
#[derive(Deserialize)]
struct Claims {
    sub: String,
    exp: u64,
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
    pub fn new(issuer: String, audience: String) -> Self {
        PROVIDER.install_default().ok(); // Fails only if this provider is already installed.
        let keys = RwLock::new(Arc::new(JwkSet { keys: Vec::new() }));
        Self { issuer, audience, keys }
    }

    /// Replaces the issuer's keys with a JSON Web Key Set. Returns whether they changed.
    ///
    /// # Errors
    /// Fails if the key set is invalid. The keys are then unchanged.
    pub fn set_keys(&self, json: &[u8]) -> Result<bool, KeySetError> {
        let keys: JwkSet = serde_json::from_slice(json)?;
        if !keys.keys.iter().any(|key| to_public_key(key).is_some()) {
            return Err(KeySetError::NoPublicKey);
        }
        let mut current = self.keys.write().unwrap_or_else(PoisonError::into_inner);
        let has_changed = **current != keys;
        *current = Arc::new(keys);
        Ok(has_changed)
    }

    /// Validates a token, and returns its subject and remaining lifetime.
    ///
    /// # Errors
    /// Returns the reason, for logging, if the token is invalid.
    pub fn validate(&self, token: &str) -> Result<(String, Duration), TokenError> {
        let key_id = decode_header(token).map_err(TokenError::Malformed)?.kid;
        let keys = Arc::clone(&self.keys.read().unwrap_or_else(PoisonError::into_inner));
        let is_candidate = |key: &&Jwk| key_id.is_none() || key.common.key_id == key_id;
        let mut outcome = Err(TokenError::UnknownKey);
        for key in keys.keys.iter().filter(is_candidate).filter_map(to_public_key) {
            outcome = self.validate_with_key(token, &key).map_err(TokenError::Invalid);
            if outcome.is_ok() {
                break;
            }
        }
        let Claims { sub, exp } = outcome?;
        let remaining_s = exp.saturating_sub(get_current_timestamp());
        if sub.is_empty() || remaining_s == 0 {
            return Err(TokenError::ExpiredOrAnonymous);
        }
        Ok((sub, Duration::from_secs(remaining_s)))
    }

    fn validate_with_key(&self, token: &str, key: &DecodingKey) -> Result<Claims, Error> {
        let mut validation = Validation::new_for_family(key.family());
        validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
        validation.set_issuer(&[&self.issuer]);
        validation.set_audience(&[&self.audience]);
        validation.leeway = CLOCK_SKEW_S;
        validation.validate_nbf = true;
        Ok(decode(token, key, &validation)?.claims)
    }
}

/// Converts a JWK to a public key. Returns `None` for an invalid key, and for a symmetric key,
/// which the broker would have to keep secret.
fn to_public_key(key: &Jwk) -> Option<DecodingKey> {
    let key = DecodingKey::from_jwk(key).ok()?;
    (key.family() != AlgorithmFamily::Hmac).then_some(key)
}

/// A `jsonwebtoken` provider that verifies signatures with `ring`, which TLS also uses.
static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: |algorithm, key| {
        Ok(Box::new(SignatureVerifier { algorithm: *algorithm, key: key.clone() }))
    },
    key_utils: KeyUtils::new_unimplemented(),
};

struct SignatureVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl JwtVerifier for SignatureVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl Verifier<Vec<u8>> for SignatureVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        use ring_signature::{
            ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256,
            RSA_PKCS1_2048_8192_SHA384, RSA_PKCS1_2048_8192_SHA512, RSA_PSS_2048_8192_SHA256,
            RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512, RsaPublicKeyComponents,
            UnparsedPublicKey, VerificationAlgorithm,
        };
        let rsa = match self.algorithm {
            Algorithm::RS256 => Some(&RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => Some(&RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => Some(&RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => Some(&RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => Some(&RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => Some(&RSA_PSS_2048_8192_SHA512),
            _ => None,
        };
        let elliptic: Option<&'static dyn VerificationAlgorithm> = match self.algorithm {
            Algorithm::ES256 => Some(&ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => Some(&ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => Some(&ED25519),
            _ => None,
        };
        let verified = match (self.key.kind(), rsa, elliptic) {
            (DecodingKeyKind::RsaModulusExponent { n, e }, Some(rsa), _) => {
                RsaPublicKeyComponents { n, e }.verify(rsa, message, signature).ok()
            }
            (DecodingKeyKind::SecretOrDer(key), _, Some(elliptic)) => {
                UnparsedPublicKey::new(elliptic, key).verify(message, signature).ok()
            }
            _ => None,
        };
        verified.ok_or_else(signature::Error::new)
    }
}
