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

/// The clock skew allowed at the start of a token's validity, in seconds, as in Kafka. Expiry is
/// strict.
const CLOCK_SKEW_S: u64 = 30;

/// The challenge for a rejected token. The client must acknowledge it before authentication fails.
pub const REFUSAL: &[u8] = br#"{"status":"invalid_token"}"#;

/// The token validator.
#[derive(Debug)]
pub struct Oauth {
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

/// The token in a client's message, and the authorization id, which may be empty.
pub fn read(message: &[u8]) -> Option<(&str, &str)> {
    let message = str::from_utf8(message).ok()?;
    let (header, fields) = message.strip_prefix("n,")?.split_once(",\x01")?;
    let acts_as = if header.is_empty() { "" } else { header.strip_prefix("a=")? };
    let mut fields = fields.split('\x01');
    let (scheme, token) = fields.find_map(|field| field.strip_prefix("auth="))?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some((token.trim(), acts_as))
}

impl Oauth {
    /// A validator for an issuer and an audience. It has no keys yet.
    pub fn new(issuer: String, audience: String) -> Self {
        PROVIDER.install_default().ok(); // An installed provider can only be this one.
        let keys = RwLock::new(Arc::new(JwkSet { keys: Vec::new() }));
        Self { issuer, audience, keys }
    }

    /// Replaces the issuer's keys with a JSON Web Key Set. Returns whether they changed.
    ///
    /// # Errors
    /// A message that says why the key set is invalid. The keys are unchanged.
    pub fn set_keys(&self, text: &[u8]) -> Result<bool, String> {
        let keys: JwkSet = serde_json::from_slice(text).map_err(|error| error.to_string())?;
        if !keys.keys.iter().any(|key| public(key).is_some()) {
            return Err("it has no public key".into());
        }
        let mut known = self.keys.write().unwrap_or_else(PoisonError::into_inner);
        let is_new = **known != keys;
        *known = Arc::new(keys);
        Ok(is_new)
    }

    /// Validates a token. Returns the user, and the token's remaining lifetime.
    ///
    /// # Errors
    /// The reason, for logging.
    pub fn check(&self, token: &str) -> Result<(String, Duration), String> {
        let id = decode_header(token).map_err(|error| format!("its token is none: {error}"))?.kid;
        let keys = Arc::clone(&self.keys.read().unwrap_or_else(PoisonError::into_inner));
        let may_fit = |key: &&Jwk| id.is_none() || key.common.key_id == id;
        let mut outcome = Err("its token was signed with an unknown key".to_owned());
        for key in keys.keys.iter().filter(may_fit).filter_map(public) {
            outcome = self
                .check_by(token, &key)
                .map_err(|error| format!("its token is refused: {error}"));
            if outcome.is_ok() {
                break;
            }
        }
        let Claims { sub, exp } = outcome?;
        let left = exp.saturating_sub(get_current_timestamp());
        if sub.is_empty() || left == 0 {
            return Err("its token names nobody, or is too old".into());
        }
        Ok((sub, Duration::from_secs(left)))
    }

    fn check_by(&self, token: &str, key: &DecodingKey) -> Result<Claims, Error> {
        let mut rules = Validation::new_for_family(key.family());
        rules.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
        rules.set_issuer(&[&self.issuer]);
        rules.set_audience(&[&self.audience]);
        rules.leeway = CLOCK_SKEW_S;
        rules.validate_nbf = true;
        Ok(decode(token, key, &rules)?.claims)
    }
}

/// A public key. `None` for a symmetric key, which the broker would have to keep secret.
fn public(key: &Jwk) -> Option<DecodingKey> {
    let key = DecodingKey::from_jwk(key).ok()?;
    (key.family() != AlgorithmFamily::Hmac).then_some(key)
}

/// Verifies signatures with the TLS crypto provider.
static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: |algorithm, key| {
        Ok(Box::new(Signatures { algorithm: *algorithm, key: key.clone() }))
    },
    key_utils: KeyUtils::new_unimplemented(),
};

struct Signatures {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl JwtVerifier for Signatures {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl Verifier<Vec<u8>> for Signatures {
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
        let other: Option<&'static dyn VerificationAlgorithm> = match self.algorithm {
            Algorithm::ES256 => Some(&ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => Some(&ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => Some(&ED25519),
            _ => None,
        };
        let verified = match (self.key.kind(), rsa, other) {
            (DecodingKeyKind::RsaModulusExponent { n, e }, Some(rsa), _) => {
                RsaPublicKeyComponents { n, e }.verify(rsa, message, signature).ok()
            }
            (DecodingKeyKind::SecretOrDer(key), _, Some(other)) => {
                UnparsedPublicKey::new(other, key).verify(message, signature).ok()
            }
            _ => None,
        };
        verified.ok_or_else(signature::Error::new)
    }
}
