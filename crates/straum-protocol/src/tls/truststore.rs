//! The certificates that this process trusts.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::{env, io};

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, DistinguishedName, RootCertStore};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

/// The locations of the system's CA bundle on Debian, on Fedora, and on macOS and Alpine.
const SYSTEM_BUNDLES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// The reason why a file of certificates could not be read.
#[derive(Debug, thiserror::Error)]
pub enum TruststoreError {
    /// The file cannot be read.
    #[error("cannot read {path}: {source}")]
    Io {
        /// The path of the file.
        path: String,
        /// The cause.
        source: io::Error,
    },
    /// The file at this path is not in the PEM format.
    #[error(
        "{0} contains no PEM certificate. To export one from a Java keystore, run: keytool \
         -exportcert -rfc -keystore {0} -alias ALIAS"
    )]
    NotPem(String),
}

/// Returns the path of the system's CA bundle. `SSL_CERT_FILE` overrides it, as in OpenSSL.
pub fn system_bundle() -> String {
    env::var("SSL_CERT_FILE").unwrap_or_else(|_| {
        let existing = SYSTEM_BUNDLES.into_iter().find(|path| Path::new(path).exists());
        existing.unwrap_or(SYSTEM_BUNDLES[0]).to_owned()
    })
}

/// Reads the certificates in a PEM file, which must contain at least one.
///
/// # Errors
/// Fails if the file cannot be read, or has no certificate.
pub fn read_certificates(path: &str) -> Result<Vec<CertificateDer<'static>>, TruststoreError> {
    match CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Err(pem::Error::Io(source)) => Err(TruststoreError::Io { path: path.to_owned(), source }),
        _ => Err(TruststoreError::NotPem(path.to_owned())),
    }
}

/// Trusted certificates: CAs, and the certificates of individual peers.
#[derive(Debug)]
pub struct Truststore {
    certificates: Vec<CertificateDer<'static>>,
    /// The CAs among them. rustls would let any trusted certificate issue others, so a pinned
    /// client could issue itself a certificate for an administrator.
    pub(super) issuers: Arc<RootCertStore>,
}

pub(super) fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    let (_rest, parsed) = X509Certificate::from_der(certificate).ok()?;
    Some(parsed)
}

/// Version 1 has no extensions. As in OpenSSL, such a certificate is a CA if it is self-issued.
fn is_ca(certificate: &CertificateDer<'_>) -> bool {
    parse(certificate).is_some_and(|parsed| {
        let is_self_issued = parsed.subject() == parsed.issuer();
        parsed.is_ca() || (parsed.version() == X509Version::V1 && is_self_issued)
    })
}

impl Truststore {
    /// Ignores malformed certificates, which a system's CA bundle may contain.
    pub fn new(certificates: Vec<CertificateDer<'static>>) -> Self {
        let mut issuers = RootCertStore::empty();
        let cas = certificates.iter().filter(|certificate| is_ca(certificate));
        issuers.add_parsable_certificates(cas.cloned());
        Self { certificates, issuers: issuers.into() }
    }

    /// Returns whether this very certificate is trusted.
    ///
    /// # Errors
    /// Fails if the certificate is trusted, but is not valid at `now`.
    pub(super) fn is_pinned(
        &self,
        certificate: &CertificateDer<'_>,
        now: UnixTime,
    ) -> Result<bool, CertificateError> {
        if !self.certificates.contains(certificate) {
            return Ok(false);
        }
        let parsed = parse(certificate).ok_or(CertificateError::BadEncoding)?;
        match now.as_secs().cast_signed() {
            now_s if now_s < parsed.validity().not_before.timestamp() => {
                Err(CertificateError::NotValidYet)
            }
            now_s if now_s > parsed.validity().not_after.timestamp() => {
                Err(CertificateError::Expired)
            }
            _ => Ok(true),
        }
    }

    /// Returns the names that the issuer of a trusted certificate can have.
    pub(super) fn issuer_names(&self) -> Vec<DistinguishedName> {
        let pinned = self
            .certificates
            .iter()
            .filter_map(parse)
            .map(|parsed| parsed.issuer().as_raw().to_vec());
        let cas = self.issuers.subjects().into_iter().map(|name| name.as_ref().to_vec());
        let names: BTreeSet<_> = cas.chain(pinned).collect();
        names.into_iter().map(DistinguishedName::from).collect()
    }
}
