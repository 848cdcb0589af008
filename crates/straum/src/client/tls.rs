//! The client side of a TLS handshake, with a diagnosis for each common failure.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::{CertificateError, ClientConfig};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::connection::describe_io_error;
use super::error::ClientError;
use crate::crypto::truststore::{Truststore, TruststoreError, read_certificates, system_bundle};
use crate::crypto::verifiers::{ServerVerifier, explain_rejection};
use crate::crypto::{IdentityError, identity, provider};

/// The PEM files and options of a client's TLS configuration.
#[derive(Debug)]
pub(crate) struct TlsSettings<'a> {
    /// The trusted certificates, or `None` for the system's.
    pub(crate) truststore: Option<&'a str>,
    /// The client's certificate chain and its private key, which may be the same file.
    pub(crate) identity: Option<(&'a str, &'a str)>,
    pub(crate) verifies_hostname: bool,
}

/// The reason why a client's TLS configuration cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsSettingsError {
    #[error(transparent)]
    Certificates(#[from] TruststoreError),
    #[error("cannot read {0}: {1}")]
    UnreadableKey(String, io::Error),
    #[error("{0} contains no unencrypted PEM private key")]
    NoPrivateKey(String),
    #[error("cannot use the client certificate: {0}")]
    Identity(#[from] IdentityError),
    #[error("invalid TLS client configuration: {0}")]
    Config(#[from] rustls::Error),
}

/// A client's TLS configuration.
#[derive(Debug)]
pub(crate) struct TlsClient {
    config: Arc<ClientConfig>,
    /// The path of the trusted certificates, for error messages.
    truststore: String,
}

impl TlsClient {
    /// Loads the files that the settings name.
    pub(crate) fn new(settings: &TlsSettings<'_>) -> Result<Self, TlsSettingsError> {
        let truststore = settings.truststore.map_or_else(system_bundle, str::to_owned);
        let trusted = Truststore::new(read_certificates(&truststore)?);
        let verifier = if settings.verifies_hostname {
            ServerVerifier::TrustedForName(trusted)
        } else {
            ServerVerifier::Trusted(trusted)
        };
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let config = match settings.identity {
            Some((chain, path)) => {
                let key = PrivateKeyDer::from_pem_file(path).map_err(|error| match error {
                    pem::Error::Io(error) => TlsSettingsError::UnreadableKey(path.into(), error),
                    _ => TlsSettingsError::NoPrivateKey(path.into()),
                })?;
                builder.with_client_cert_resolver(identity(read_certificates(chain)?, key)?)
            }
            None => builder.with_no_client_auth(),
        };
        Ok(Self { config: Arc::new(config), truststore })
    }

    /// Performs the handshake, and verifies the broker's certificate against `host`.
    pub(super) async fn handshake(
        &self,
        host: &str,
        stream: TcpStream,
        limit: Duration,
    ) -> Result<TlsStream<TcpStream>, ClientError> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| ClientError::Invalid(format!("{host} is not a valid hostname")))?;
        let handshake = TlsConnector::from(Arc::clone(&self.config)).connect(name, stream);
        let result = timeout(limit, handshake).await.map_err(io::Error::from).flatten();
        result.map_err(|error| match error.get_ref().and_then(|error| error.downcast_ref()) {
            Some(error) => ClientError::Authentication(self.diagnose(host, error)),
            None => ClientError::Unreachable(format!(
                "the TLS handshake with {host} failed: {}. The listener may not use TLS",
                describe_io_error(&error, limit)
            )),
        })
    }

    fn diagnose(&self, host: &str, error: &rustls::Error) -> String {
        use CertificateError as Invalid;
        match error {
            rustls::Error::InvalidCertificate(reason) => match reason {
                Invalid::NotValidForName | Invalid::NotValidForNameContext { .. } => format!(
                    "the broker's certificate is not valid for {host}, which must be in its \
                     subjectAltName: {reason}"
                ),
                Invalid::Expired | Invalid::ExpiredContext { .. } => {
                    format!("the certificate of {host} has expired: {reason}")
                }
                // A recreated CA has the same name but a different key.
                Invalid::UnknownIssuer | Invalid::BadSignature => format!(
                    "the certificate of {host} is not signed by any CA in {}; pass its CA with \
                     --tls-ca",
                    self.truststore
                ),
                reason => {
                    let reason = explain_rejection(error).map_or(reason.to_string(), str::to_owned);
                    format!("the certificate of {host} is invalid: {reason}")
                }
            },
            rustls::Error::InvalidMessage(_) => format!("the listener on {host} does not use TLS"),
            rustls::Error::AlertReceived(alert) => format!(
                "{host} rejected the TLS handshake ({alert:?}); it may require a client \
                 certificate (--tls-certificate)"
            ),
            _ => format!("the TLS handshake with {host} failed: {error}"),
        }
    }
}
