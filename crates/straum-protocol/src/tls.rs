//! What all TLS shares: the cryptography provider, and the verification of peers.

pub mod p521;
pub mod truststore;
pub mod verifiers;

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, Error, InconsistentKeys};

fn ring_provider() -> CryptoProvider {
    #[expect(deprecated, reason = "`ring` has no post-quantum key exchange")]
    rustls::crypto::ring::default_provider()
}

/// Returns the crypto provider for TLS.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        signature_verification_algorithms: p521::all_algorithms(),
        ..ring_provider()
    })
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
    /// No provider can sign with the key.
    #[error(
        "the key is not supported. If it is an EC key from keytool, add its public part with \
         `openssl ec -in FILE -out NEW.key`. Otherwise reissue the certificate for an RSA key of \
         2048, 3072 or 4096 bits (not RSA-PSS), an EC key on P-256, P-384 or P-521, or Ed25519"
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
    let on_p521 = p521::load_private_key(&key);
    let key = ring_provider().key_provider.load_private_key(key).ok().or(on_p521);
    let pair = CertifiedKey::new(chain, key.ok_or(IdentityError::UnsupportedKey)?);
    if pair.key.public_key() != Some(public_key(pair.end_entity_cert()?)?) {
        return Err(Error::from(InconsistentKeys::KeyMismatch).into());
    }
    Ok(Arc::new(pair.into()))
}
