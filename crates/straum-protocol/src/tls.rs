//! What all TLS connections use: the cryptography provider, and the verification of peers.

pub mod truststore;
pub mod verifiers;

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, Error, InconsistentKeys};
use x509_parser::oid_registry::OID_PKCS1_RSASSAPSS;

/// Returns the crypto provider for TLS.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Returns the algorithms that verify the signatures of certificates and handshakes.
fn all_algorithms() -> WebPkiSupportedAlgorithms {
    provider().signature_verification_algorithms
}

/// Returns the public key of a certificate. Unlike rustls, this also reads X.509 version 1 and
/// ignores extensions: whether to trust the certificate is a separate question.
fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let parsed = webpki::anchor_from_trusted_cert(certificate);
    Ok(webpki::spki_for_anchor(&parsed.map_err(|_| CertificateError::BadEncoding)?))
}

/// The reason why this process cannot authenticate with a certificate and a key.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The provider cannot sign with the key.
    #[error(
        "the key is not supported. Reissue the certificate for an RSA key of 2048 to 8192 bits \
         (not RSA-PSS), an EC key on P-256, P-384 or P-521, or Ed25519"
    )]
    UnsupportedKey,
    /// The first certificate is malformed, or belongs to another key.
    #[error("the key does not belong to the first certificate in the file ({0})")]
    Mismatch(#[from] Error),
}

/// Pairs a certificate chain with its private key.
///
/// # Errors
/// Fails if the key is unsupported, or does not belong to the first certificate.
pub fn identity(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<SingleCertAndKey>, IdentityError> {
    // The provider loads an RSA-PSS key as a plain RSA key, which would then seem mismatched.
    let certificate = chain.first().and_then(truststore::parse);
    if certificate
        .is_some_and(|parsed| parsed.public_key().algorithm.algorithm == OID_PKCS1_RSASSAPSS)
    {
        return Err(IdentityError::UnsupportedKey);
    }
    let key = provider().key_provider.load_private_key(key);
    let pair = CertifiedKey::new(chain, key.map_err(|_| IdentityError::UnsupportedKey)?);
    if pair.key.public_key() != Some(public_key(pair.end_entity_cert()?)?) {
        return Err(Error::from(InconsistentKeys::KeyMismatch).into());
    }
    Ok(Arc::new(pair.into()))
}
