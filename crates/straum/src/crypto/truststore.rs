//! The CA certificates that this process trusts when it acts as a TLS client.

use std::path::Path;
use std::{env, io};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::{self, PemObject};

/// The locations of the system's CA bundle on Debian, on Fedora, and on macOS and Alpine.
const SYSTEM_BUNDLES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// The reason why a file of certificates could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TruststoreError {
    #[error("cannot read {path}: {source}")]
    Io { path: String, source: io::Error },
    #[error(
        "{0} contains no PEM certificate. To export one from a Java keystore, run: keytool \
         -exportcert -rfc -keystore {0} -alias ALIAS"
    )]
    NotPem(String),
}

/// Returns the path of the system's CA bundle. `SSL_CERT_FILE` overrides it, as in OpenSSL.
pub(crate) fn system_bundle() -> String {
    env::var("SSL_CERT_FILE").unwrap_or_else(|_| {
        let existing = SYSTEM_BUNDLES.into_iter().find(|path| Path::new(path).exists());
        existing.unwrap_or(SYSTEM_BUNDLES[0]).to_owned()
    })
}

/// Reads the certificates in a PEM file, which must contain at least one.
pub(crate) fn read_certificates(
    path: &str,
) -> Result<Vec<CertificateDer<'static>>, TruststoreError> {
    match CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Err(pem::Error::Io(source)) => Err(TruststoreError::Io { path: path.to_owned(), source }),
        _ => Err(TruststoreError::NotPem(path.to_owned())),
    }
}
