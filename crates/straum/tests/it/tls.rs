//! Tests of TLS: server and client certificates, certificate reloading, and protocol mismatches.

use std::fs;
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::error::ResponseError::TopicAuthorizationFailed;
use kafka_protocol::messages::{ApiVersionsRequest, MetadataRequest};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair,
    PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use straum_broker::api::server::ServerState;
use straum_broker::metadata::security_protocol::SecurityProtocol;
use straum_broker::metrics::Metrics;
use straum_broker::net::listener::{ListenerConfig, accept_connections};
use straum_broker::net::tls::{TlsAcceptor, TlsFilePaths};
use straum_protocol::acl::Operation;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::broker_process::{BrokerProcess, Exit, READY, free_port, run_to_exit, serve_command};
use crate::common::{
    Client, Fetched, NON_IDEMPOTENT, allow_request, batch, in_memory_server, topic_resource,
};

/// A certificate authority that both brokers and clients trust.
pub(crate) struct CertificateAuthority(pub(crate) CertifiedIssuer<'static, KeyPair>);

fn generate_key() -> KeyPair {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap()
}

impl CertificateAuthority {
    pub(crate) fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, generate_key()).unwrap())
    }

    /// Issues a certificate for `localhost` with `user` as its common name. Returns it and its key
    /// as PEM.
    pub(crate) fn issue_certificate(&self, user: &str) -> [String; 2] {
        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "acme");
        params.distinguished_name.push(DnType::CommonName, user);
        let key = generate_key();
        [params.signed_by(&key, &self.0).unwrap().pem(), key.serialize_pem()]
    }

    /// Writes a server certificate, its key and the CA certificate to `dir`, and loads them.
    pub(crate) fn create_server_acceptor(
        &self,
        dir: &Path,
        has_client_ca: bool,
    ) -> Arc<TlsAcceptor> {
        let [certificate, key, ca] = ["certificate", "key", "ca"].map(|name| dir.join(name));
        let signed = self.issue_certificate("server");
        fs::write(&certificate, &signed[0]).unwrap();
        fs::write(&key, &signed[1]).unwrap();
        fs::write(&ca, self.0.pem()).unwrap();
        let files = TlsFilePaths { certificate, key, client_ca: has_client_ca.then_some(ca) };
        Arc::new(TlsAcceptor::load(files, Metrics::default()).unwrap())
    }

    /// Connects over TLS, optionally with a client certificate.
    pub(crate) async fn connect(
        &self,
        address: SocketAddr,
        client_identity: Option<[String; 2]>,
    ) -> TlsStream<TcpStream> {
        connect_with(self.client_config(client_identity), address).await
    }

    fn client_config(&self, client_identity: Option<[String; 2]>) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider);
        let config =
            config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let config = match client_identity {
            None => config.with_no_client_auth(),
            Some([certificate, key]) => {
                let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap();
                let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
                config.with_client_auth_cert(vec![certificate], key).unwrap()
            }
        };
        Arc::new(config)
    }
}

async fn connect_with(config: Arc<ClientConfig>, address: SocketAddr) -> TlsStream<TcpStream> {
    let stream = TcpStream::connect(address).await.unwrap();
    let name = ServerName::try_from("localhost").unwrap();
    TlsConnector::from(config).connect(name, stream).await.unwrap()
}

async fn start_tls_listener(server: Arc<ServerState>, tls: &Arc<TlsAcceptor>) -> SocketAddr {
    let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    let protocol = SecurityProtocol::Ssl;
    let tls = Some(Arc::clone(tls));
    tokio::spawn(accept_connections(
        server,
        socket,
        ListenerConfig { protocol, tls, ..ListenerConfig::default() },
    ));
    address
}

/// Returns the certificate that the broker presented.
fn peer_certificate(stream: &TlsStream<TcpStream>) -> Vec<u8> {
    stream.get_ref().1.peer_certificates().unwrap()[0].to_vec()
}

#[tokio::test]
async fn large_records_round_trip_over_tls() {
    let authority = CertificateAuthority::new();
    let dir = TempDir::new().unwrap();
    let address = start_tls_listener(
        in_memory_server(),
        &authority.create_server_acceptor(dir.path(), false),
    )
    .await;
    let mut client = Client::from_stream(authority.connect(address, None).await);
    let large = "x".repeat(700_000);
    for offset in 0..3 {
        let produced = client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, &large)])).await;
        assert_eq!((produced.error_code, produced.base_offset), (0, offset));
    }
    let Fetched { high_watermark: end, records, .. } = client.fetch("t", 0).await;
    assert!(end == 3 && records.len() > large.len());
}

/// Renewal tools replace one file at a time, and Kubernetes mounts the files as symlinks.
#[tokio::test]
async fn non_atomic_certificate_rotation_does_not_disrupt_clients() {
    let authority = CertificateAuthority::new();
    let dir = TempDir::new().unwrap();
    let tls = authority.create_server_acceptor(dir.path(), false);
    let address = start_tls_listener(in_memory_server(), &tls).await;
    let first = authority.connect(address, None).await;
    let old = peer_certificate(&first);
    let mut first = Client::from_stream(first);
    let [certificate, key] = authority.issue_certificate("renewed");
    let replace = |name: &str, text: &str| {
        let target = dir.path().join(format!("{name}.{}", text.len()));
        fs::write(&target, text).unwrap();
        let link = dir.path().join("link");
        let path = dir.path().join(name);
        symlink(target, &link).unwrap();
        fs::rename(link, path).unwrap();
        tls.reload();
    };
    for (name, text) in [("certificate", &*certificate), ("key", "half a k"), ("certificate", "")] {
        replace(name, text);
        assert_eq!(peer_certificate(&authority.connect(address, None).await), old);
    }
    fs::remove_file(dir.path().join("key")).unwrap();
    tls.reload();
    assert_eq!(peer_certificate(&authority.connect(address, None).await), old);
    replace("key", &key);
    replace("certificate", &certificate);
    assert_ne!(peer_certificate(&authority.connect(address, None).await), old);
    first.call(&MetadataRequest::default(), 12).await;
}

/// A Kafka client would read the first bytes of a TLS alert as a frame length of 352 MB.
/// A resumed session would keep authenticating after its certificate has expired.
#[tokio::test]
async fn client_certificate_is_verified_in_every_handshake() {
    let ca = CertificateAuthority::new();
    let dir = tempfile::tempdir().unwrap();
    let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    let listener = ListenerConfig {
        protocol: SecurityProtocol::Ssl,
        tls: Some(ca.create_server_acceptor(dir.path(), true)),
        client_auth: straum_broker::net::tls::ClientAuth::Required,
        ..ListenerConfig::default()
    };
    tokio::spawn(accept_connections(in_memory_server(), socket, listener));
    let config = ca.client_config(Some(ca.issue_certificate("alice")));
    for topic in ["first", "second"] {
        let stream = connect_with(Arc::clone(&config), address).await;
        assert_eq!(stream.get_ref().1.handshake_kind(), Some(rustls::HandshakeKind::Full));
        Client::from_stream(stream).create_topic(topic, 1, &[]).await; // Reads any tickets.
    }
}

#[tokio::test]
async fn plaintext_client_gets_no_response_from_tls_listener() {
    let authority = CertificateAuthority::new();
    let dir = TempDir::new().unwrap();
    let address = start_tls_listener(
        in_memory_server(),
        &authority.create_server_acceptor(dir.path(), false),
    )
    .await;
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(&[0, 0, 0, 20, 0, 18]).await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.ok(); // The connection may be reset instead.
    assert!(response.is_empty());
}

/// 30 clients that never finish their handshake compete for 10 slots throughout the test.
#[tokio::test]
async fn idle_and_slow_clients_do_not_starve_tls_handshakes() {
    let authority = CertificateAuthority::new();
    let dir = TempDir::new().unwrap();
    let address = start_tls_listener(
        in_memory_server(),
        &authority.create_server_acceptor(dir.path(), false),
    )
    .await;
    let mut attackers = JoinSet::new();
    for length in 0..30 {
        attackers.spawn(async move {
            loop {
                let mut stream = TcpStream::connect(address).await.unwrap();
                let client_hello = [22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3];
                stream.write_all(&client_hello[..length.min(client_hello.len())]).await.ok();
                stream.read_u8().await.ok();
            }
        });
    }
    sleep(Duration::from_millis(100)).await;
    let connecting = async {
        let mut client = Client::from_stream(authority.connect(address, None).await);
        client.call(&MetadataRequest::default(), 12).await;
    };
    assert!(
        timeout(Duration::from_secs(20), connecting).await.is_ok(),
        "starved of connection slots"
    );
}

/// One process covers the options, since starting it takes most of the time.
#[tokio::test]
async fn listeners_apply_their_client_auth_and_the_principal_mapping() {
    let authority = CertificateAuthority::new();
    let dir = TempDir::new().unwrap();
    authority.create_server_acceptor(dir.path(), true);
    let [required, requested, none, sasl] = [(); 4].map(|()| free_port());
    let mut command = serve_command();
    command.current_dir(dir.path());
    command
        .args([required, requested, none].map(|port| format!("--listen=SSL://localhost:{port}")));
    command.arg(format!("--listen=SASL_SSL://localhost:{sasl}"));
    command.arg(format!("--ssl-client-auth={requested}=requested"));
    command.arg(format!("--ssl-client-auth={none}=none"));
    command.args(["--tls-certificate=certificate", "--tls-key=key", "--tls-client-ca=ca"]);
    command.arg("--ssl-principal-mapping-rules=RULE:^CN=([AB].*),O=acme$/$1/L");
    command.args(["--acls", "--allow-everyone-if-no-acl-found", "--super-user=alice"]);
    let mut broker = BrokerProcess::spawn(command.arg("--node-id=0"), sasl);
    broker.wait_for_log(READY);
    let connect = async |port, user: Option<&str>| {
        let certificate = user.map(|user| authority.issue_certificate(user));
        Client::from_stream(authority.connect(([127, 0, 0, 1], port).into(), certificate).await)
    };

    let mut alice = connect(required, Some("Alice")).await;
    let metadata = alice.call(&MetadataRequest::default(), 12).await;
    assert_eq!((metadata.brokers[0].node_id.0, &*metadata.brokers[0].host), (0, "localhost"));
    alice.call(&allow_request("User:bob", Operation::Write, topic_resource("closed")), 3).await;
    let records = || batch(NON_IDEMPOTENT, &[(1, None, "x")]);
    assert_eq!(alice.produce("closed", records()).await.error_code, 0);

    let denied = TopicAuthorizationFailed.code();
    for (port, user, error) in [
        (required, Some("Bob"), 0),
        (required, Some("Ann"), denied),
        (requested, Some("Bob"), 0),
        (requested, None, denied),
        (none, Some("Bob"), denied),
    ] {
        let mut client = connect(port, user).await;
        assert_eq!(client.produce("closed", records()).await.error_code, error, "{port} {user:?}");
        assert_eq!(client.produce("open", records()).await.error_code, 0);
    }
    for user in [None, Some("unmapped")] {
        assert!(!connect(required, user).await.can_send_requests().await, "{user:?}");
    }
    connect(sasl, None).await.call(&ApiVersionsRequest::default(), 0).await;
}

/// Waits until the metadata lists two brokers, and returns their advertised ports.
async fn wait_for_advertised_ports(connect: impl AsyncFn() -> Client) -> [i32; 2] {
    loop {
        sleep(Duration::from_millis(10)).await;
        // A broker closes its connections if its write conflicts with another broker's.
        let response = connect().await.try_call(&MetadataRequest::default(), 12).await;
        let brokers = response.map(|response| response.brokers).unwrap_or_default();
        let mut ports: Vec<_> = brokers.iter().map(|broker| broker.port).collect();
        ports.sort_unstable();
        if let Ok(both) = ports.try_into() {
            return both;
        }
    }
}

/// The brokers declare the same listeners in different orders.
#[tokio::test]
async fn tls_client_gets_tls_ports_of_all_brokers() {
    let authority = CertificateAuthority::new();
    let dir = TempDir::new().unwrap();
    let store = TempDir::new().unwrap();
    authority.create_server_acceptor(dir.path(), false);
    let start = |listeners: [(&str, u16); 2]| {
        let mut command = serve_command();
        command.arg(format!("--store=file://{}", store.path().display())).arg("--linger=0");
        command.args(
            listeners.map(|(protocol, port)| format!("--listen={protocol}://127.0.0.1:{port}")),
        );
        command.args(
            ["certificate", "key"]
                .map(|name| format!("--tls-{name}={}", dir.path().join(name).display())),
        );
        BrokerProcess::spawn(&mut command, listeners[0].1)
    };
    let ports = [(); 4].map(|()| free_port());
    let mut brokers = [
        start([("PLAINTEXT", ports[0]), ("SSL", ports[1])]),
        start([("SSL", ports[2]), ("PLAINTEXT", ports[3])]),
    ];
    for broker in &mut brokers {
        broker.wait_for_log(READY);
    }
    let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let plain = wait_for_advertised_ports(async || {
        Client::from_stream(TcpStream::connect(address(ports[3])).await.unwrap())
    });
    assert_eq!(plain.await, [ports[0], ports[3]].map(i32::from));
    let over_tls = wait_for_advertised_ports(async || {
        Client::from_stream(authority.connect(address(ports[1]), None).await)
    });
    assert_eq!(over_tls.await, [ports[1], ports[2]].map(i32::from));
}

#[test]
fn insecure_or_invalid_listener_settings_fail_at_startup() {
    let dir = TempDir::new().unwrap();
    let data = dir.path().join("data");
    let serve =
        |options: &[&str]| run_to_exit(serve_command().arg("--data-dir").arg(&data).args(options));
    let Exit { code, log } = serve(&["--listen=0.0.0.0:0"]);
    assert_eq!(code, Some(2), "{log}");
    for remedy in ["--tls-certificate", "--listen PLAINTEXT://0.0.0.0:0"] {
        assert!(log.contains(remedy), "{log}");
    }
    assert!(!data.exists());
    CertificateAuthority::new().create_server_acceptor(dir.path(), true);
    let [certificate, key] = ["certificate", "key"]
        .map(|name| format!("--tls-{name}={}", dir.path().join(name).display()));
    let Exit { code, log } = serve(&[&certificate, &key, "--listen=localhost:0"]);
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("no listener uses TLS"), "{log}");
    let ca = format!("--tls-key={}", dir.path().join("ca").display());
    let Exit { code, log } = serve(&[&certificate, &ca, "--listen=SSL://localhost:0"]);
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("cannot load") && log.contains("/ca: "), "{log}");
    assert!(log.contains("openssl pkey"), "{log}");
}

#[test]
fn tls_handshake_on_plaintext_listener_is_logged() {
    let dir = TempDir::new().unwrap();
    let port = free_port();
    let mut command = serve_command();
    command.arg("--data-dir").arg(dir.path()).arg(format!("--listen=127.0.0.1:{port}"));
    let mut broker = BrokerProcess::spawn(&mut command, port);
    broker.wait_for_log("listening for Kafka clients");
    let mut client = std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
    client.write_all(&[22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3]).unwrap();
    broker.wait_for_log("TLS handshake on a plaintext listener");
}
