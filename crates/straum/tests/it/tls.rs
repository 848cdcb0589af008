//! TLS: certificates of both sides, files that change, and ports that are the wrong ones.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::error::ResponseError::TopicAuthorizationFailed;
use kafka_protocol::messages::MetadataRequest;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair,
    PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use straum::api::server::Server;
use straum::metadata::security_protocol::SecurityProtocol;
use straum::metrics::Metrics;
use straum::net::listener::{Listener, accept};
use straum::net::tls::{Files, Tls};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::common::{Client, batch, server, server_with_super_user};
use crate::process::{Program, free_port};

/// Somebody who signs certificates, and is trusted by all.
pub(crate) struct Authority(CertifiedIssuer<'static, KeyPair>);

fn key() -> KeyPair {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap()
}

impl Authority {
    pub(crate) fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, key()).unwrap())
    }

    /// A certificate for `localhost`, and its key, both as PEM.
    pub(crate) fn sign(&self, user: &str) -> [String; 2] {
        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "acme");
        params.distinguished_name.push(DnType::CommonName, user);
        let key = key();
        [params.signed_by(&key, &self.0).unwrap().pem(), key.serialize_pem()]
    }

    /// TLS of a server that has its files in a folder.
    pub(crate) fn serve(&self, folder: &Path, wants_certificates: bool) -> Arc<Tls> {
        let [certificate, key, ca] = ["certificate", "key", "ca"].map(|name| folder.join(name));
        let signed = self.sign("server");
        fs::write(&certificate, &signed[0]).unwrap();
        fs::write(&key, &signed[1]).unwrap();
        fs::write(&ca, self.0.pem()).unwrap();
        let files = Files { certificate, key, client_ca: wants_certificates.then_some(ca) };
        Arc::new(Tls::open(files, Metrics::default()).unwrap())
    }

    /// Connects by TLS, with a certificate or without.
    pub(crate) async fn connect(
        &self,
        address: SocketAddr,
        own: Option<[String; 2]>,
    ) -> TlsStream<TcpStream> {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        #[expect(deprecated, reason = "the broker uses the same provider")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider);
        let config =
            config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let config = match own {
            None => config.with_no_client_auth(),
            Some([certificate, key]) => {
                let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap();
                let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
                config.with_client_auth_cert(vec![certificate], key).unwrap()
            }
        };
        let stream = TcpStream::connect(address).await.unwrap();
        let name = ServerName::try_from("localhost").unwrap();
        TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap()
    }
}

async fn listen(server: Arc<Server>, tls: &Arc<Tls>) -> SocketAddr {
    let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    let (protocol, tls) = (SecurityProtocol::Ssl, Some(Arc::clone(tls)));
    tokio::spawn(accept(server, socket, Listener { protocol, tls, ..Listener::default() }));
    address
}

/// The bytes of the certificate by which a server has shown itself.
fn shown(stream: &TlsStream<TcpStream>) -> Vec<u8> {
    stream.get_ref().1.peer_certificates().unwrap()[0].to_vec()
}

#[tokio::test]
async fn a_client_writes_and_reads_large_records_by_tls() {
    let (authority, folder) = (Authority::new(), TempDir::new().unwrap());
    let address = listen(server(), &authority.serve(folder.path(), false)).await;
    let mut client = Client::on(authority.connect(address, None).await);
    let large = "x".repeat(700_000);
    for offset in 0..3 {
        let produced = client.produce("t", batch((-1, -1, -1), &[(1, None, &large)])).await;
        assert_eq!((produced.error_code, produced.base_offset), (0, offset));
    }
    let (_, end, records) = client.fetch("t", 0).await;
    assert!(end == 3 && records.len() > large.len());
}

/// Programs that renew certificates replace one file before the other, and Kubernetes makes links of them.
#[tokio::test]
async fn a_certificate_and_its_key_are_replaced_one_after_the_other_and_nobody_notices() {
    let (authority, folder) = (Authority::new(), TempDir::new().unwrap());
    let tls = authority.serve(folder.path(), false);
    let address = listen(server(), &tls).await;
    let first = authority.connect(address, None).await;
    let old = shown(&first);
    let mut first = Client::on(first);
    let [certificate, key] = authority.sign("renewed");
    let replace = |name: &str, text: &str| {
        let target = folder.path().join(format!("{name}.{}", text.len()));
        fs::write(&target, text).unwrap();
        let (link, path) = (folder.path().join("link"), folder.path().join(name));
        symlink(target, &link).unwrap();
        fs::rename(link, path).unwrap();
        tls.renew();
    };
    for (name, text) in [("certificate", &*certificate), ("key", "half a k"), ("certificate", "")] {
        replace(name, text);
        assert_eq!(shown(&authority.connect(address, None).await), old);
    }
    fs::remove_file(folder.path().join("key")).unwrap();
    tls.renew();
    assert_eq!(shown(&authority.connect(address, None).await), old);
    replace("key", &key);
    replace("certificate", &certificate);
    assert_ne!(shown(&authority.connect(address, None).await), old);
    first.ask(&MetadataRequest::default(), 12).await;
}

/// A Kafka client would take the first bytes of an alert for a length of 352 MB.
#[tokio::test]
async fn a_client_without_tls_gets_no_answer_from_a_port_with_tls() {
    let (authority, folder) = (Authority::new(), TempDir::new().unwrap());
    let address = listen(server(), &authority.serve(folder.path(), false)).await;
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(&[0, 0, 0, 20, 0, 18]).await.unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.ok(); // It may also be reset.
    assert!(answer.is_empty());
}

/// There are 10 places, and 30 clients that begin and never end, as long as the test lasts.
#[tokio::test]
async fn tls_begins_soon_though_silent_and_slow_clients_take_all_places() {
    let (authority, folder) = (Authority::new(), TempDir::new().unwrap());
    let address = listen(server(), &authority.serve(folder.path(), false)).await;
    let mut bad = JoinSet::new();
    for length in 0..30 {
        bad.spawn(async move {
            loop {
                let mut stream = TcpStream::connect(address).await.unwrap();
                let greeting = [22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3];
                stream.write_all(&greeting[..length.min(greeting.len())]).await.ok();
                stream.read_u8().await.ok();
            }
        });
    }
    sleep(Duration::from_millis(100)).await;
    let connecting = async {
        let mut client = Client::on(authority.connect(address, None).await);
        client.ask(&MetadataRequest::default(), 12).await;
    };
    assert!(timeout(Duration::from_secs(20), connecting).await.is_ok(), "others take all places");
}

#[tokio::test]
async fn a_client_is_the_user_of_its_certificate_and_without_one_gets_no_answer() {
    let (authority, folder) = (Authority::new(), TempDir::new().unwrap());
    let server = server_with_super_user("User:CN=alice,O=acme", true);
    let address = listen(server, &authority.serve(folder.path(), true)).await;
    for (user, error) in [("alice", 0), ("bob", TopicAuthorizationFailed.code())] {
        let mut client = Client::on(authority.connect(address, Some(authority.sign(user))).await);
        let produced = client.produce("t", batch((-1, -1, -1), &[(1, None, "x")])).await;
        assert_eq!(produced.error_code, error, "{user}");
    }
    let mut nobody = Client::on(authority.connect(address, None).await);
    nobody.send_some(&crate::common::frame(&MetadataRequest::default(), 12, 1)).await;
    assert_eq!(nobody.receive().await, None);
}

/// The ports of the brokers of which a client is told, once there are two.
async fn told(connect: impl AsyncFn() -> Client) -> [i32; 2] {
    loop {
        sleep(Duration::from_millis(10)).await;
        // A broker closes connections when another one has changed the same before.
        let answer = connect().await.try_ask(&MetadataRequest::default(), 12).await;
        let brokers = answer.map(|answer| answer.brokers).unwrap_or_default();
        let mut ports: Vec<_> = brokers.iter().map(|broker| broker.port).collect();
        ports.sort_unstable();
        if let Ok(both) = ports.try_into() {
            return both;
        }
    }
}

/// Brokers with the same listeners, in another order.
#[tokio::test]
async fn a_client_that_came_by_tls_is_told_the_ports_with_tls_of_all_brokers() {
    let (authority, folder, store) =
        (Authority::new(), TempDir::new().unwrap(), TempDir::new().unwrap());
    authority.serve(folder.path(), false);
    let start = |listeners: [(&str, u16); 2]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_straum"));
        command.arg(format!("--store=file://{}", store.path().display())).arg("--linger=0");
        command.args(
            listeners.map(|(protocol, port)| format!("--listen={protocol}://127.0.0.1:{port}")),
        );
        command.args(
            ["certificate", "key"]
                .map(|name| format!("--tls-{name}={}", folder.path().join(name).display())),
        );
        Program { child: command.spawn().unwrap(), port: listeners[0].1 }
    };
    let ports = [(); 4].map(|()| free_port());
    let _a = start([("PLAINTEXT", ports[0]), ("SSL", ports[1])]);
    let _b = start([("SSL", ports[2]), ("PLAINTEXT", ports[3])]);
    for port in ports {
        while TcpStream::connect(("127.0.0.1", port)).await.is_err() {
            sleep(Duration::from_millis(10)).await;
        }
    }
    let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let plain = told(async || Client::on(TcpStream::connect(address(ports[3])).await.unwrap()));
    assert_eq!(plain.await, [ports[0], ports[3]].map(i32::from));
    let by_tls = told(async || Client::on(authority.connect(address(ports[1]), None).await));
    assert_eq!(by_tls.await, [ports[1], ports[2]].map(i32::from));
}

/// The program with these options on a free port: its log, once it has ended.
fn run(folder: &Path, options: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_straum"));
    let output = command.arg("--data-dir").arg(folder).args(options).output().unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn a_server_is_not_opened_to_a_network_by_accident_and_says_both_ways_out() {
    let folder = TempDir::new().unwrap();
    let data = folder.path().join("data");
    let (code, log) = run(&data, &["--listen=0.0.0.0:0"]);
    assert_eq!(code, Some(2), "{log}");
    for way_out in ["--tls-certificate", "--listen PLAINTEXT://0.0.0.0:0"] {
        assert!(log.contains(way_out), "{log}");
    }
    assert!(!data.exists());
    Authority::new().serve(folder.path(), true);
    let [certificate, key] = ["certificate", "key"]
        .map(|name| format!("--tls-{name}={}", folder.path().join(name).display()));
    let (code, log) = run(&data, &[&certificate, &key, "--listen=localhost:0"]);
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("no --listen has TLS"), "{log}");
    let ca = format!("--tls-key={}", folder.path().join("ca").display());
    let (code, log) = run(&data, &[&certificate, &ca, "--listen=SSL://localhost:0"]);
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("ca cannot be used"), "{log}");
}

#[test]
fn a_client_that_begins_tls_at_a_port_without_it_is_told_so_in_the_log() {
    let (folder, port) = (TempDir::new().unwrap(), free_port());
    let mut command = Command::new(env!("CARGO_BIN_EXE_straum"));
    command.arg("--data-dir").arg(folder.path()).arg(format!("--listen=127.0.0.1:{port}"));
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    log.find(|line| line.contains("listening at")).unwrap();
    let mut client = std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
    client.write_all(&[22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3]).unwrap();
    assert!(log.any(|line| line.contains("begins with TLS, and this port has none")));
    child.kill().unwrap();
    child.wait().unwrap();
}
