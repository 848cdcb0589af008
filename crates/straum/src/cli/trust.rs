//! Certificates that this program trusts when it is a client itself.

use std::env;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::{Error, PemObject};

/// The file with the certificates that a system trusts, where Debian and its like have it. `SSL_CERT_FILE` names another one, as for
/// OpenSSL.
pub(super) fn systems_file() -> String {
    env::var("SSL_CERT_FILE").unwrap_or_else(|_| "/etc/ssl/certs/ca-certificates.crt".into())
}

/// The certificates in a file.
///
/// # Errors
/// A sentence with the file's name, also if it has none.
pub(super) fn certificates(path: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match read {
        Ok(found) if !found.is_empty() => Ok(found),
        Err(Error::Io(error)) => Err(format!("{path}: {error}")),
        _ => Err(format!(
            "{path} has no certificate as PEM. From a Java keystore: keytool -exportcert -rfc -keystore {path} -alias ..."
        )),
    }
}
