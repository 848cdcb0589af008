//! Connects the `p521` crate to rustls, since `ring` does not support that curve.

use std::sync::{Arc, LazyLock};

use p521::SecretKey;
use p521::ecdsa::signature::hazmat::PrehashVerifier;
use p521::ecdsa::signature::{Signer as _, Verifier};
use p521::ecdsa::{self, DerSignature, Signature, VerifyingKey};
use ring::digest;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm,
    SubjectPublicKeyInfoDer, alg_id,
};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};

use super::ring_provider;

const SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP521_SHA512;

/// ECDSA on P-521 with one hash function.
#[derive(Debug)]
struct EcdsaP521(AlgorithmIdentifier, &'static digest::Algorithm);

static WITH_SHA256: EcdsaP521 = EcdsaP521(alg_id::ECDSA_SHA256, &digest::SHA256);
static WITH_SHA384: EcdsaP521 = EcdsaP521(alg_id::ECDSA_SHA384, &digest::SHA384);
static WITH_SHA512: EcdsaP521 = EcdsaP521(alg_id::ECDSA_SHA512, &digest::SHA512);

impl SignatureVerificationAlgorithm for EcdsaP521 {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let verify = || {
            let hash = digest::digest(self.1, message);
            VerifyingKey::from_sec1_bytes(public_key)?
                .verify_prehash(hash.as_ref(), &Signature::from_der(signature)?)
        };
        verify().map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.0
    }
}

type Algorithms = [&'static dyn SignatureVerificationAlgorithm];

/// Returns the signature algorithms of `ring`, followed by those on P-521.
pub(super) fn all_algorithms() -> WebPkiSupportedAlgorithms {
    static ALL: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
        let ring = ring_provider().signature_verification_algorithms;
        let join = |first: &Algorithms, second: &Algorithms| &*[first, second].concat().leak();
        // In TLS 1.2 a scheme fixes only the hash. TLS 1.3 uses the first algorithm of each list.
        let mapping = ring.mapping.iter().map(|&(scheme, algorithms)| match scheme {
            SignatureScheme::ECDSA_NISTP256_SHA256 => (scheme, join(algorithms, &[&WITH_SHA256])),
            SignatureScheme::ECDSA_NISTP384_SHA384 => (scheme, join(algorithms, &[&WITH_SHA384])),
            _ => (scheme, algorithms),
        });
        WebPkiSupportedAlgorithms {
            all: join(ring.all, &[&WITH_SHA256, &WITH_SHA384, &WITH_SHA512]),
            mapping: Vec::leak(mapping.chain([(SCHEME, join(&[], &[&WITH_SHA512]))]).collect()),
        }
    });
    *ALL
}

/// Returns whether `signature` is a valid ES512 signature (RFC 7518) for a SEC 1 public key.
pub fn verify_es512(public_key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    let verify = || {
        VerifyingKey::from_sec1_bytes(public_key)?
            .verify(message, &Signature::from_slice(signature)?)
    };
    verify().is_ok()
}

#[derive(Clone, Debug)]
struct PrivateKey(ecdsa::SigningKey);

/// Parses a PKCS #8 or SEC 1 key. Returns `None` if it is not on P-521.
pub(super) fn load_private_key(key: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
    Some(Arc::new(PrivateKey(SecretKey::from_der(key.secret_der()).ok()?.into())))
}

impl SigningKey for PrivateKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&SCHEME).then(|| Box::new(self.clone()) as _)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(public_key_to_spki(&alg_id::ECDSA_P521, self.0.verifying_key().to_sec1_point(false)))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for PrivateKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: DerSignature =
            self.0.try_sign(message).map_err(|error| Error::General(error.to_string()))?;
        Ok(signature.as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SCHEME
    }
}
