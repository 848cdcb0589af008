//! TLS as a client begins it, with a sentence for each way in which it can fail.

use std::io;
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::{CertificateError, ClientConfig, ClientConnection, Error, RootCertStore, StreamOwned};

use super::client_settings::ClientSettings;
use crate::cli::trust::{certificates, systems_file};
use crate::crypto::provider;

/// The settings of a client for TLS.
#[derive(Debug)]
pub(super) struct Tls {
    config: Arc<ClientConfig>,
    /// The file with what the client trusts.
    trusted: String,
}

impl Tls {
    /// Reads the files that the settings name.
    pub(super) fn new(settings: &ClientSettings) -> Result<Self, String> {
        let trusted = settings.get("ssl.truststore.location");
        let trusted = trusted.map_or_else(systems_file, str::to_owned);
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates(&trusted)?);
        let provider = provider();
        let config =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = config.map_err(|error| error.to_string())?.with_root_certificates(roots);
        let config = match settings.get("ssl.keystore.location") {
            Some(own) if Path::new(own).exists() => {
                let key = PrivateKeyDer::from_pem_file(own)
                    .map_err(|_| format!("{own} has no key as PEM without a password"))?;
                config
                    .with_client_auth_cert(certificates(own)?, key)
                    .map_err(|error| format!("{own}: {error}"))?
            }
            Some(own) => return Err(format!("{own} is not there")),
            None => config.with_no_client_auth(),
        };
        Ok(Self { config: Arc::new(config), trusted })
    }

    /// Begins TLS on a connection to a host, and checks the certificate.
    pub(super) fn begin(
        &self,
        host: &str,
        mut stream: TcpStream,
    ) -> Result<StreamOwned<ClientConnection, TcpStream>, String> {
        let name =
            ServerName::try_from(host.to_owned()).map_err(|_| format!("{host} is no name"))?;
        let connection = ClientConnection::new(Arc::clone(&self.config), name);
        let mut connection = connection.map_err(|error| error.to_string())?;
        while connection.is_handshaking() {
            connection.complete_io(&mut stream).map_err(|error| self.in_words(host, &error))?;
        }
        Ok(StreamOwned::new(connection, stream))
    }

    fn in_words(&self, host: &str, error: &io::Error) -> String {
        let reason = error.get_ref().and_then(|error| error.downcast_ref::<Error>());
        match reason {
            Some(Error::InvalidCertificate(reason)) => match reason {
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                    format!("its certificate is not for {host}: {reason}")
                }
                CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                    format!("its certificate has expired: {reason}")
                }
                // An authority that was made anew has the same name, and another key.
                CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                    format!("nobody whom {} trusts has signed its certificate", self.trusted)
                }
                reason => format!("its certificate is refused: {reason}"),
            },
            Some(Error::InvalidMessage(_)) => "it speaks no TLS: is this its port for security.protocol=PLAINTEXT or SASL_PLAINTEXT?".into(),
            Some(Error::AlertReceived(alert)) => format!("it refuses TLS with this client ({alert:?}): does it want a client's certificate (ssl.keystore.location)?"),
            _ if error.kind() == io::ErrorKind::UnexpectedEof => "it ends the connection when TLS begins: is this its port for security.protocol=PLAINTEXT or SASL_PLAINTEXT?".into(),
            _ => format!("TLS fails: {error}"),
        }
    }
}
