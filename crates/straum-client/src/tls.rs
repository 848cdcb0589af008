//! The client side of a TLS handshake, with a diagnosis for each common failure.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::{CertificateError, ClientConfig};
use straum_protocol::tls::truststore::{
    Truststore, TruststoreError, read_certificates, system_bundle,
};
use straum_protocol::tls::verifiers::{ServerVerifier, explain_rejection};
use straum_protocol::tls::{IdentityError, identity, provider};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::connection::describe_io_error;
use super::error::ClientError;

/// The PEM files and options of a client's TLS configuration.
#[derive(Debug)]
pub struct TlsSettings<'a> {
    /// The trusted certificates, or `None` for the system's.
    pub truststore: Option<&'a str>,
    /// The client's certificate, or `None` to present none.
    pub identity: Option<IdentityFiles<'a>>,
    /// Whether a broker's certificate must name the host that the client connects to.
    pub verifies_hostname: bool,
}

/// The paths of a client's certificate and key, which may be the same file.
#[derive(Clone, Copy, Debug)]
pub struct IdentityFiles<'a> {
    /// The certificate chain.
    pub chain: &'a str,
    /// The private key.
    pub key: &'a str,
}

/// The reason why a client's TLS configuration cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum TlsSettingsError {
    /// The truststore or the certificate chain cannot be read.
    #[error(transparent)]
    Certificates(#[from] TruststoreError),
    /// The private key cannot be read.
    #[error("cannot read {path}: {error}")]
    UnreadableKey {
        /// The path of the key.
        path: String,
        /// The cause.
        error: io::Error,
    },
    /// The file at this path has no usable private key.
    #[error("{0} contains no unencrypted PEM private key")]
    NoPrivateKey(String),
    /// The private key is unsupported, or does not belong to the certificate.
    #[error("cannot use the client certificate: {0}")]
    Identity(#[from] IdentityError),
    /// The TLS library rejects the configuration.
    #[error("invalid TLS client configuration: {0}")]
    Config(#[from] rustls::Error),
}

/// A client's TLS configuration.
#[derive(Debug)]
pub struct TlsClient {
    config: Arc<ClientConfig>,
    /// The path of the trusted certificates, for error messages.
    truststore: String,
}

impl TlsClient {
    /// Loads the files that the settings name.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or if the certificate and its key cannot be used.
    pub fn new(settings: &TlsSettings<'_>) -> Result<Self, TlsSettingsError> {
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
            Some(IdentityFiles { chain, key: path }) => {
                let key = PrivateKeyDer::from_pem_file(path).map_err(|error| match error {
                    pem::Error::Io(error) => {
                        TlsSettingsError::UnreadableKey { path: path.into(), error }
                    }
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
