//! TLS at listeners: a certificate that is read again when its files change, and the beginning of connections.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use ring::digest;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{Acceptor, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};
use zeroize::Zeroizing;

use crate::crypto::provider;
use crate::metrics::Metrics;
use crate::net::certificates;

/// The time between two looks at the files.
const LOOK_INTERVAL: Duration = Duration::from_secs(30);

/// The first byte of a connection that begins with TLS.
const HANDSHAKE: u8 = 22;

/// The files from which a server has its certificate, as PEM.
#[derive(Clone, Debug)]
pub struct Files {
    /// The certificate, and those between it and a root that clients know.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The certificates of those that sign clients' ones. With it, clients need one.
    pub client_ca: Option<PathBuf>,
}

/// The content of the files.
struct Found {
    certificate: Vec<u8>,
    key: Zeroizing<Vec<u8>>,
    client_ca: Option<Vec<u8>>,
}

impl Files {
    fn read(&self) -> Result<Found, String> {
        let read = |path: &Path| {
            fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
        };
        Ok(Found {
            certificate: read(&self.certificate)?,
            key: Zeroizing::new(read(&self.key)?),
            client_ca: self.client_ca.as_deref().map(read).transpose()?,
        })
    }

    /// The settings of new connections, and the time at which the certificate ends.
    fn configure(&self, found: &Found) -> Result<(ServerConfig, i64), String> {
        let wrong = |path: &Path, reason: &dyn ToString| {
            format!("{} cannot be used: {}", path.display(), reason.to_string())
        };
        let chain = certificates_in(&found.certificate);
        let chain = chain.map_err(|reason| wrong(&self.certificate, &reason))?;
        let expires_s = chain.first().and_then(|own| certificates::expires_s(own));
        let expires_s = expires_s.ok_or_else(|| wrong(&self.certificate, &"it has no end"))?;
        let key = PrivateKeyDer::from_pem_slice(&found.key);
        let key = key.map_err(|error| wrong(&self.key, &error))?;
        let config = ServerConfig::builder_with_provider(provider());
        let config = config.with_safe_default_protocol_versions();
        let config = config.map_err(|error| error.to_string())?;
        let config = match (&self.client_ca, &found.client_ca) {
            (Some(path), Some(found)) => {
                let verifier = client_verifier(found).map_err(|reason| wrong(path, &reason))?;
                config.with_client_cert_verifier(verifier)
            }
            _ => config.with_no_client_auth(),
        };
        let config = config.with_single_cert(chain, key).map_err(|error| {
            let files = (self.certificate.display(), self.key.display());
            format!("{} and {} cannot be used together: {error}", files.0, files.1)
        })?;
        Ok((config, expires_s))
    }
}

fn certificates_in(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let found = found.map_err(|error| error.to_string())?;
    if found.is_empty() { Err("it has no certificate as PEM".into()) } else { Ok(found) }
}

/// Checks certificates of clients. Who has none gets through here: brokers prove in another way that they are such.
fn client_verifier(
    pem: &[u8],
) -> Result<Arc<dyn rustls::server::danger::ClientCertVerifier>, String> {
    let mut roots = RootCertStore::empty();
    for root in certificates_in(pem)? {
        roots.add(root).map_err(|error| error.to_string())?;
    }
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider());
    verifier.allow_unauthenticated().build().map_err(|error| error.to_string())
}

/// TLS of a server. Connections keep the certificate with which they began.
#[derive(Debug)]
pub struct Tls {
    files: Files,
    metrics: Metrics,
    current: watch::Sender<Current>,
}

#[derive(Debug)]
struct Current {
    config: Arc<ServerConfig>,
    /// The hash of what was found last in the files, or the reason why they could not be read.
    seen: Result<Vec<u8>, String>,
}

/// A hash of all files, so that no key stays in memory a second time.
fn hash(found: &Found) -> Vec<u8> {
    let mut context = digest::Context::new(&digest::SHA256);
    let client_ca = found.client_ca.as_deref().unwrap_or_default();
    for file in [&found.certificate, &*found.key, client_ca] {
        context.update(&file.len().to_be_bytes());
        context.update(file);
    }
    context.finish().as_ref().to_vec()
}

/// Notes when the certificate ends, for monitoring; and in the log, if that is past.
fn note_end(metrics: &Metrics, expires_s: i64) {
    metrics.certificate_expires(expires_s);
    if expires_s < (straum_engine::system::now().time_ms / 1000).cast_signed() {
        tracing::warn!("the certificate has expired: clients will not connect");
    }
}

impl Tls {
    /// Reads the files.
    ///
    /// # Errors
    /// A sentence that says which file cannot be used, and why.
    pub fn open(files: Files, metrics: Metrics) -> Result<Self, String> {
        let found = files.read()?;
        let (config, expires_s) = files.configure(&found)?;
        note_end(&metrics, expires_s);
        let current = Current { config: Arc::new(config), seen: Ok(hash(&found)) };
        Ok(Self { files, metrics, current: watch::Sender::new(current) })
    }

    /// Whether clients need a certificate.
    pub fn wants_certificates(&self) -> bool {
        self.files.client_ca.is_some()
    }

    /// Reads the files again. If they have changed and belong together, new connections get what is there now. Else the last ones that
    /// did stay, since one file may be replaced before the other.
    pub fn renew(&self) {
        let found = self.files.read();
        let seen = found.as_ref().map(hash).map_err(Clone::clone);
        if self.current.borrow().seen == seen {
            return;
        }
        let renewed = found.and_then(|found| self.files.configure(&found));
        self.current.send_modify(|current| current.seen = seen);
        match renewed {
            Ok((config, expires_s)) => {
                note_end(&self.metrics, expires_s);
                self.current.send_modify(|current| current.config = Arc::new(config));
                tracing::info!("new connections get the certificate that is now in the files");
            }
            Err(reason) => tracing::warn!("the certificate stays as it was: {reason}"),
        }
    }

    /// Reads the files again now and then, for ever. Their times say nothing, since they may be links.
    pub async fn keep_new(self: Arc<Self>) {
        loop {
            sleep(LOOK_INTERVAL).await;
            let tls = Arc::clone(&self);
            spawn_blocking(move || tls.renew()).await.ok();
        }
    }

    /// Waits for a client's first message. A client that sends something else than TLS gets no answer: it would take an alert for the
    /// length of one.
    ///
    /// # Errors
    /// The client is gone, or does not speak TLS.
    pub async fn greeted(&self, stream: TcpStream) -> io::Result<StartHandshake<TcpStream>> {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first != [HANDSHAKE] {
            let reason = "the client needs another security.protocol, or another port";
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        LazyConfigAcceptor::new(Acceptor::default(), stream).await
    }

    /// Begins TLS with a client that has sent its first message.
    ///
    /// # Errors
    /// The client is gone, or has a certificate that is not accepted.
    pub async fn accept(
        &self,
        greeted: StartHandshake<TcpStream>,
    ) -> io::Result<TlsStream<TcpStream>> {
        let config = Arc::clone(&self.current.borrow().config);
        greeted.into_stream(config).await
    }
}

/// The principal of a client's certificate, as in Kafka: `User:CN=alice,O=acme`. `None` if it has sent none.
pub fn principal(stream: &TlsStream<TcpStream>) -> Option<String> {
    let (_, session) = stream.get_ref();
    let subject = certificates::subject(session.peer_certificates()?.first()?)?;
    Some(format!("User:{subject}"))
}
