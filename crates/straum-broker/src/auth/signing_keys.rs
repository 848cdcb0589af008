//! The public keys of an identity provider (JWK, RFC 7517), and the algorithms for each (RFC 7518).

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ECDSA_P521_SHA512_FIXED, ED25519,
    RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_2048_8192_SHA384, RSA_PKCS1_2048_8192_SHA512,
    RSA_PSS_2048_8192_SHA256, RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512,
    RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

/// A key that signs tokens.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SigningKey {
    /// Its `kid`.
    pub(super) id: Option<String>,
    key: PublicKey,
}

/// Points on the NIST curves are uncompressed (SEC 1).
#[derive(Debug, PartialEq, Eq)]
enum PublicKey {
    Rsa { n: Vec<u8>, e: Vec<u8> },
    P256(Vec<u8>),
    P384(Vec<u8>),
    P521(Vec<u8>),
    Ed25519(Vec<u8>),
}

/// Decodes base64url. Like Kafka, it also accepts padding and the standard alphabet.
pub(super) fn decode_base64(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=').replace('+', "-").replace('/', "_")).ok()
}

impl SigningKey {
    /// Returns `None` for a key that is invalid, unsupported, meant for encryption, or symmetric,
    /// which the broker would have to keep secret.
    pub(super) fn from_jwk(jwk: &Value) -> Option<Self> {
        let text = |name: &str| jwk.get(name)?.as_str();
        if text("use").is_some_and(|purpose| purpose != "sig") {
            return None;
        }
        let bytes = |name| decode_base64(text(name)?);
        // Providers that use Java's `BigInteger` add a leading zero byte, or omit one.
        let integer = |name| -> Option<Vec<u8>> {
            Some(bytes(name)?.into_iter().skip_while(|byte| *byte == 0).collect())
        };
        let point = |size: usize| {
            let mut point = vec![4];
            for coordinate in [integer("x")?, integer("y")?] {
                point.resize(point.len() + size.checked_sub(coordinate.len())?, 0);
                point.extend(coordinate);
            }
            Some(point)
        };
        let key = match (text("kty")?, text("crv")) {
            ("RSA", _) => PublicKey::Rsa { n: integer("n")?, e: integer("e")? },
            ("EC", Some("P-256")) => PublicKey::P256(point(32)?),
            ("EC", Some("P-384")) => PublicKey::P384(point(48)?),
            ("EC", Some("P-521")) => PublicKey::P521(point(66)?),
            ("OKP", Some("Ed25519")) => PublicKey::Ed25519(bytes("x")?),
            _ => return None,
        };
        Some(Self { id: text("kid").map(str::to_owned), key })
    }

    /// Returns whether this key has signed `message`. The algorithm comes from the token, so it
    /// must be one for this type of key.
    pub(super) fn verify(&self, algorithm: &str, message: &[u8], signature: &[u8]) -> bool {
        let verify = |algorithm: &'static dyn VerificationAlgorithm, key| {
            UnparsedPublicKey::new(algorithm, key).verify(message, signature).is_ok()
        };
        match (&self.key, algorithm) {
            (PublicKey::Rsa { n, e }, _) => {
                let parameters = match algorithm {
                    "RS256" => &RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &RSA_PSS_2048_8192_SHA256,
                    "PS384" => &RSA_PSS_2048_8192_SHA384,
                    "PS512" => &RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                RsaPublicKeyComponents { n, e }.verify(parameters, message, signature).is_ok()
            }
            (PublicKey::P256(key), "ES256") => verify(&ECDSA_P256_SHA256_FIXED, key),
            (PublicKey::P384(key), "ES384") => verify(&ECDSA_P384_SHA384_FIXED, key),
            (PublicKey::P521(key), "ES512") => verify(&ECDSA_P521_SHA512_FIXED, key),
            (PublicKey::Ed25519(key), "EdDSA") => verify(&ED25519, key),
            _ => false,
        }
    }
}
