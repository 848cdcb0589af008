//! TLS for listeners: performs handshakes, and reloads the certificate when its files change.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use aws_lc_rs::digest;
use rustls::ServerConfig;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::Acceptor;
use rustls::server::NoServerSessionStorage;
use straum_protocol::tls::truststore::Truststore;
use straum_protocol::tls::verifiers::ClientVerifier;
use straum_protocol::tls::{IdentityError, identity, provider};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};
use zeroize::Zeroizing;

use crate::metrics::Metrics;
use crate::net::certificates;

/// The interval between checks of the files for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);

/// The first byte of a TLS connection: the content type of a handshake record.
const HANDSHAKE_CONTENT_TYPE: u8 = 22;

/// Whether a listener asks clients for a certificate (Kafka's `ssl.client.auth`). A certificate
/// that is sent must be trusted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum ClientAuth {
    /// A client without a certificate is rejected.
    Required,
    /// A client may send one.
    Requested,
    /// It does not ask.
    #[default]
    None,
}

/// The paths of the PEM files that configure TLS.
#[derive(Clone, Debug)]
pub struct TlsFilePaths {
    /// The certificate chain: the broker's certificate, followed by any intermediates.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
    /// The certificates that are trusted for clients: CAs, and individual clients.
    pub client_ca: Option<PathBuf>,
}

/// The contents of the PEM files.
struct PemContents {
    certificate: Vec<u8>,
    key: Zeroizing<Vec<u8>>,
    client_ca: Option<Vec<u8>>,
}

/// The configurations for listeners that ask clients for a certificate, and for the others.
#[derive(Debug)]
struct ServerConfigs {
    with_client_auth: Arc<ServerConfig>,
    without_client_auth: Arc<ServerConfig>,
    /// The expiry time of the broker's certificate, in Unix seconds.
    expires_s: i64,
}

/// The reason why the TLS files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {}: {}", .0.display(), .1)]
    Read(PathBuf, io::Error),
    /// A file does not contain what it should.
    #[error("cannot load {}: {}", .0.display(), .1)]
    Content(PathBuf, PemError),
    /// The private key, the second path, is unsupported or does not match the certificate.
    #[error("cannot use certificate {} with private key {}: {}", .0.display(), .1.display(), .2)]
    KeyPair(PathBuf, PathBuf, IdentityError),
    /// The cryptography provider supports no TLS version.
    #[error(transparent)]
    Provider(rustls::Error),
}

/// The reason why the content of a PEM file is unusable.
#[derive(Debug, thiserror::Error)]
pub enum PemError {
    /// The PEM encoding is invalid.
    #[error(transparent)]
    Encoding(#[from] pem::Error),
    /// The file has no certificate.
    #[error(
        "no PEM certificate found. Convert a PKCS #12 keystore with `openssl pkcs12 -in FILE \
         -nodes -out NEW.pem`, and DER with `openssl x509 -inform DER -in FILE -out NEW.pem`"
    )]
    NoCertificate,
    /// The file has no private key, or an encrypted one.
    #[error(
        "no unencrypted PEM private key found. Decrypt or convert a key with `openssl pkey -in \
         FILE -out NEW.key`"
    )]
    NoPrivateKey,
    /// A certificate cannot be parsed.
    #[error("malformed X.509 certificate")]
    MalformedCertificate,
}

impl TlsFilePaths {
    fn read(&self) -> Result<PemContents, TlsError> {
        let read = |path: &Path| fs::read(path).map_err(|error| TlsError::Read(path.into(), error));
        Ok(PemContents {
            certificate: read(&self.certificate)?,
            key: Zeroizing::new(read(&self.key)?),
            client_ca: self.client_ca.as_deref().map(read).transpose()?,
        })
    }

    /// Builds the rustls configurations.
    fn build_config(&self, contents: &PemContents) -> Result<ServerConfigs, TlsError> {
        let invalid = |path: &Path, error| TlsError::Content(path.into(), error);
        let chain = parse_certificates(&contents.certificate)
            .map_err(|error| invalid(&self.certificate, error))?;
        let expires_s = chain
            .first()
            .and_then(|leaf| certificates::expiry_time_s(leaf))
            .ok_or_else(|| invalid(&self.certificate, PemError::MalformedCertificate))?;
        let key = PrivateKeyDer::from_pem_slice(&contents.key)
            .map_err(|_| invalid(&self.key, PemError::NoPrivateKey))?;
        let builder = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(TlsError::Provider)?;
        let trusted = match (&self.client_ca, &contents.client_ca) {
            (Some(path), Some(pem)) => {
                parse_certificates(pem).map_err(|error| invalid(path, error))?
            }
            _ => Vec::new(),
        };
        let verifier = Arc::new(ClientVerifier::new(Truststore::new(trusted)));
        let identity = identity(chain, key).map_err(|error| {
            TlsError::KeyPair(self.certificate.clone(), self.key.clone(), error)
        })?;
        let [mut with_client_auth, without_client_auth] =
            [builder.clone().with_client_cert_verifier(verifier), builder.with_no_client_auth()]
                .map(|builder| builder.with_cert_resolver(identity.clone()));
        // A resumed session would outlive its certificate.
        with_client_auth.session_storage = Arc::new(NoServerSessionStorage {});
        with_client_auth.send_tls13_tickets = 0;
        let [with_client_auth, without_client_auth] =
            [with_client_auth, without_client_auth].map(Arc::new);
        Ok(ServerConfigs { with_client_auth, without_client_auth, expires_s })
    }
}

fn parse_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let parsed: Vec<_> = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>()?;
    if parsed.iter().any(|certificate| certificates::expiry_time_s(certificate).is_none()) {
        return Err(PemError::MalformedCertificate);
    }
    if parsed.is_empty() { Err(PemError::NoCertificate) } else { Ok(parsed) }
}

/// A TLS acceptor with a reloadable certificate. Established connections are not affected by a
/// reload.
#[derive(Debug)]
pub struct TlsAcceptor {
    files: TlsFilePaths,
    metrics: Metrics,
    current: watch::Sender<LoadedConfig>,
}

#[derive(Debug)]
struct LoadedConfig {
    configs: ServerConfigs,
    /// The hash of the files at the last check, or `None` if they could not be read.
    fingerprint: Option<Vec<u8>>,
}

/// Hashes the files, so that changes can be detected without keeping a second copy of the private
/// key in memory.
fn hash_contents(contents: &PemContents) -> Vec<u8> {
    let mut context = digest::Context::new(&digest::SHA256);
    let client_ca = contents.client_ca.as_deref().unwrap_or_default();
    for file in [&contents.certificate, &*contents.key, client_ca] {
        context.update(&file.len().to_be_bytes());
        context.update(file);
    }
    context.finish().as_ref().to_vec()
}

/// Exports the certificate's expiry time as a metric, and logs a warning if it has passed.
fn report_certificate_expiry(metrics: &Metrics, expires_s: i64) {
    metrics.set_certificate_expiry(expires_s);
    if expires_s < (straum_engine::system::now().time_ms / 1000).cast_signed() {
        tracing::warn!("TLS certificate has expired: clients cannot connect");
    }
}

impl TlsAcceptor {
    /// Loads the certificate, private key and client CA.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn load(files: TlsFilePaths, metrics: Metrics) -> Result<Self, TlsError> {
        let contents = files.read()?;
        let configs = files.build_config(&contents)?;
        report_certificate_expiry(&metrics, configs.expires_s);
        let current = LoadedConfig { configs, fingerprint: Some(hash_contents(&contents)) };
        Ok(Self { files, metrics, current: watch::Sender::new(current) })
    }

    /// Reloads the files. If they have changed and are valid together, new connections use them.
    /// Otherwise the last valid configuration is retained, since one file may be replaced before
    /// the other.
    pub fn reload(&self) {
        let contents = self.files.read();
        let fingerprint = contents.as_ref().ok().map(hash_contents);
        if self.current.borrow().fingerprint == fingerprint {
            return;
        }
        let reloaded = contents.and_then(|pem| self.files.build_config(&pem));
        self.current.send_modify(|current| current.fingerprint = fingerprint);
        match reloaded {
            Ok(configs) => {
                report_certificate_expiry(&self.metrics, configs.expires_s);
                self.current.send_modify(|current| current.configs = configs);
                tracing::info!("TLS certificate reloaded");
            }
            Err(error) => tracing::warn!(%error, "TLS reload failed: keeping the old certificate"),
        }
    }

    /// Reloads the files periodically, forever. Compares contents instead of modification times,
    /// since the files may be symlinks.
    pub async fn reload_periodically(self: Arc<Self>) {
        loop {
            sleep(RELOAD_INTERVAL).await;
            let tls = Arc::clone(&self);
            spawn_blocking(move || tls.reload()).await.ok();
        }
    }

    /// Waits for the `ClientHello`. A client that does not speak TLS gets no response, because it
    /// would misread a TLS alert as a frame length.
    ///
    /// # Errors
    /// Fails if the client disconnects or does not speak TLS.
    pub async fn read_client_hello(
        &self,
        stream: TcpStream,
    ) -> io::Result<StartHandshake<TcpStream>> {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first != [HANDSHAKE_CONTENT_TYPE] {
            let reason = "received plaintext on a TLS listener: check the client's \
                 security.protocol and port";
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        LazyConfigAcceptor::new(Acceptor::default(), stream).await
    }

    /// Completes the handshake with a client whose `ClientHello` has been read.
    ///
    /// # Errors
    /// Fails if the client disconnects or its certificate is rejected.
    pub async fn complete_handshake(
        &self,
        handshake: StartHandshake<TcpStream>,
        client_auth: ClientAuth,
    ) -> io::Result<TlsStream<TcpStream>> {
        let config = match client_auth {
            ClientAuth::None => Arc::clone(&self.current.borrow().configs.without_client_auth),
            _ => Arc::clone(&self.current.borrow().configs.with_client_auth),
        };
        handshake.into_stream(config).await
    }
}

/// Returns the subject of the client's certificate, such as `CN=alice,O=acme`. Returns `None` if
/// the client sent no certificate.
pub(crate) fn client_subject(stream: &TlsStream<TcpStream>) -> Option<String> {
    let (_, connection) = stream.get_ref();
    certificates::subject(connection.peer_certificates()?.first()?)
}
