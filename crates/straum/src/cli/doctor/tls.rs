//! The client side of a TLS handshake, with a diagnosis for each common failure.

use std::io;
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::{AlertDescription, CertificateError, ClientConfig, ClientConnection, StreamOwned};

use super::properties::ClientProperties;
use crate::crypto::truststore::{Truststore, TruststoreError, read_certificates, system_bundle};
use crate::crypto::verifiers::{ServerVerifier, explain_rejection};
use crate::crypto::{IdentityError, identity, provider};

/// The reason why a TLS connection could not be established.
#[derive(Debug, thiserror::Error)]
pub(super) enum TlsClientError {
    #[error(transparent)]
    Truststore(#[from] TruststoreError),
    #[error("ssl.keystore.location {0} does not exist")]
    MissingKeystore(String),
    #[error("{0} contains no unencrypted PEM private key")]
    NoPrivateKey(String),
    #[error("cannot use ssl.keystore.location: {0}")]
    Keystore(#[from] IdentityError),
    #[error("invalid TLS client configuration: {0}")]
    Config(#[from] rustls::Error),
    #[error("{0} is not a valid hostname")]
    InvalidHostname(String),
    #[error(
        "the broker's certificate is not valid for {host}, which must be in its subjectAltName: \
         {reason}"
    )]
    HostnameMismatch { host: String, reason: CertificateError },
    #[error("the certificate of {host} has expired: {reason}")]
    Expired { host: String, reason: CertificateError },
    #[error("the certificate of {host} is not signed by any CA in {truststore}")]
    Untrusted { host: String, truststore: String },
    #[error("the certificate of {host} is invalid: {reason}")]
    InvalidCertificate { host: String, reason: String },
    #[error(
        "the listener on {0} does not use TLS; try security.protocol=PLAINTEXT or SASL_PLAINTEXT"
    )]
    NotTls(String),
    #[error(
        "{host} rejected the TLS handshake ({alert:?}); it may require a client certificate \
         (ssl.keystore.location)"
    )]
    Rejected { host: String, alert: AlertDescription },
    #[error("the TLS handshake with {host} failed: {source}")]
    Handshake { host: String, source: io::Error },
}

/// A client's TLS configuration.
#[derive(Debug)]
pub(super) struct TlsClient {
    config: Arc<ClientConfig>,
    /// The path of the trusted CA certificates, for error messages.
    truststore: String,
}

impl TlsClient {
    /// Loads the trust store and the key store that the properties name.
    pub(super) fn new(properties: &ClientProperties) -> Result<Self, TlsClientError> {
        let truststore =
            properties.get("ssl.truststore.location").map_or_else(system_bundle, str::to_owned);
        let trusted = Truststore::new(read_certificates(&truststore)?);
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(ServerVerifier::TrustedForName(trusted)));
        let config = match properties.get("ssl.keystore.location") {
            Some(keystore) if Path::new(keystore).exists() => {
                let key = PrivateKeyDer::from_pem_file(keystore)
                    .map_err(|_| TlsClientError::NoPrivateKey(keystore.to_owned()))?;
                builder.with_client_cert_resolver(identity(read_certificates(keystore)?, key)?)
            }
            Some(keystore) => return Err(TlsClientError::MissingKeystore(keystore.to_owned())),
            None => builder.with_no_client_auth(),
        };
        Ok(Self { config: Arc::new(config), truststore })
    }

    /// Performs the handshake, and verifies the broker's certificate against `host`.
    pub(super) fn handshake(
        &self,
        host: &str,
        mut stream: TcpStream,
    ) -> Result<StreamOwned<ClientConnection, TcpStream>, TlsClientError> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| TlsClientError::InvalidHostname(host.to_owned()))?;
        let mut connection = ClientConnection::new(Arc::clone(&self.config), name)?;
        while connection.is_handshaking() {
            connection.complete_io(&mut stream).map_err(|error| self.diagnose(host, error))?;
        }
        Ok(StreamOwned::new(connection, stream))
    }

    fn diagnose(&self, host: &str, source: io::Error) -> TlsClientError {
        let host = host.to_owned();
        match source.get_ref().and_then(|error| error.downcast_ref()).cloned() {
            Some(rustls::Error::InvalidCertificate(reason)) => match reason {
                CertificateError::NotValidForName
                | CertificateError::NotValidForNameContext { .. } => {
                    TlsClientError::HostnameMismatch { host, reason }
                }
                CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                    TlsClientError::Expired { host, reason }
                }
                // A recreated CA has the same name but a different key.
                CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                    TlsClientError::Untrusted { host, truststore: self.truststore.clone() }
                }
                reason => {
                    let explanation = explain_rejection(&reason.clone().into());
                    let reason = explanation.map_or_else(|| reason.to_string(), str::to_owned);
                    TlsClientError::InvalidCertificate { host, reason }
                }
            },
            Some(rustls::Error::InvalidMessage(_)) => TlsClientError::NotTls(host),
            Some(rustls::Error::AlertReceived(alert)) => TlsClientError::Rejected { host, alert },
            _ if source.kind() == io::ErrorKind::UnexpectedEof => TlsClientError::NotTls(host),
            _ => TlsClientError::Handshake { host, source },
        }
    }
}
