//! Resolves and binds the `--listen` addresses.
//!
//! Sockets are bound before storage is opened, because a clustered broker must know its ports to
//! register. They accept connections only once the broker is ready.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use rustix::io::Errno;
use rustix::net::sockopt::set_ipv6_v6only;
use straum_broker::metadata::security_protocol::SecurityProtocol;
use straum_broker::metrics::Metrics;
use straum_broker::net::listener::{ListenerConfig, is_loopback};
use straum_broker::net::tls::{ClientAuth, TlsAcceptor};
use tokio::net::{TcpListener, TcpSocket, lookup_host};
use tracing::field::display;

use super::client_auth::{self, ListenerId};
use super::error::ServeError;
use super::settings::{ListenAddress, Settings};

/// The length of the kernel's queue of connections that have not been accepted yet.
const BACKLOG: u32 = 1_024;

/// How often to try for an ephemeral port that is free on all addresses of a host.
const EPHEMERAL_PORT_ATTEMPTS: usize = 10;

/// A listener whose sockets are bound but do not accept connections yet.
pub(super) struct BoundListener {
    pub(super) listener: ListenerConfig,
    /// The configured address, with port 0 replaced by the port that was assigned.
    pub(super) address: ListenAddress,
    sockets: Vec<TcpSocket>,
}

/// The sockets of a host's addresses, which all have the same port.
struct BoundHost {
    sockets: Vec<TcpSocket>,
    port: u16,
}

/// Loads the TLS certificate of the listeners and the console.
pub(super) fn load_certificate(
    settings: &Settings,
    metrics: &Metrics,
) -> Result<Option<Arc<TlsAcceptor>>, ServeError> {
    match settings.certificate_files() {
        Some(files) => Ok(Some(Arc::new(TlsAcceptor::load(files, metrics.clone())?))),
        None if settings.monitor_has_tls() => Err(ServeError::MissingMonitorCertificate),
        None => Ok(None),
    }
}

/// Binds every listener.
pub(super) async fn bind_all(
    settings: &Settings,
    tls: Option<&Arc<TlsAcceptor>>,
) -> Result<Vec<BoundListener>, ServeError> {
    let mut listeners = Vec::new();
    for (index, address) in settings.listen.iter().enumerate() {
        let failed = |error| ServeError::listen(address, error);
        let resolved = resolve_host(&address.host).await.map_err(failed)?;
        let protocol = address.protocol.unwrap_or_else(|| default_protocol(&resolved));
        let tls = tls.cloned().filter(|_| protocol.has_tls());
        if protocol.has_tls() && tls.is_none() {
            return Err(ServeError::MissingCertificate { address: address.clone(), protocol });
        }
        let BoundHost { sockets, port } = bind_host(&resolved, address.port).map_err(failed)?;
        let address = ListenAddress { port, ..address.clone() };
        let advertised = settings.advertised_address(index, &address);
        let principal_mapping = settings.ssl_principal_mapping_rules.clone().unwrap_or_default();
        let client_auth = ClientAuth::None;
        let listener =
            ListenerConfig { index, protocol, tls, client_auth, principal_mapping, advertised };
        listeners.push(BoundListener { listener, address, sockets });
    }

    let has_tls_listener = listeners.iter().any(|bound| bound.listener.tls.is_some());
    if tls.is_some() && !has_tls_listener && !settings.monitor_has_tls() {
        return Err(ServeError::UnusedCertificate);
    }

    let ids = listeners.iter().zip(&settings.listen);
    let ids: Vec<_> = ids
        .map(|(bound, given)| ListenerId { protocol: bound.listener.protocol, port: given.port })
        .collect();
    let has_truststore = settings.tls_client_ca.is_some();
    let resolved = client_auth::resolve(&settings.ssl_client_auth, has_truststore, &ids)?;
    for (bound, client_auth) in listeners.iter_mut().zip(resolved) {
        bound.listener.client_auth = client_auth;
    }
    Ok(listeners)
}

impl BoundListener {
    /// Starts accepting connections, and logs each address.
    pub(super) fn listen(self) -> Result<Vec<TcpListener>, ServeError> {
        let ListenerConfig { protocol, advertised, .. } = &self.listener;
        let advertised =
            advertised.clone().map(|(host, port)| ListenAddress { protocol: None, host, port });
        let listen = |socket: TcpSocket| {
            let socket = socket.listen(BACKLOG)?;
            let address = socket.local_addr()?;
            let advertised = advertised.as_ref().map(display);
            tracing::info!(%protocol, %address, advertised, "listening for Kafka clients");
            Ok(socket)
        };
        let sockets: io::Result<_> = self.sockets.into_iter().map(listen).collect();
        sockets.map_err(|error| ServeError::listen(&self.address, error))
    }
}

/// Returns the protocol of a listener that specifies none. Anything reachable from another host
/// requires TLS and authentication.
fn default_protocol(resolved: &BTreeSet<SocketAddr>) -> SecurityProtocol {
    if resolved.iter().all(|address| is_loopback(address.ip())) {
        SecurityProtocol::Plaintext
    } else {
        SecurityProtocol::SaslSsl
    }
}

/// Returns the addresses of a host, with port 0.
///
/// `localhost` always resolves to both loopback addresses, because clients differ in which one they
/// use. `0.0.0.0` and `::` both mean every interface, as in Kafka.
async fn resolve_host(host: &str) -> io::Result<BTreeSet<SocketAddr>> {
    let ips: [IpAddr; 2] = match host {
        "localhost" => [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
        "0.0.0.0" | "::" => [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()],
        _ => return Ok(lookup_host((host, 0)).await?.collect()),
    };
    Ok(ips.map(|ip| (ip, 0).into()).into())
}

/// Binds the same port on all addresses. Port 0 selects a free port.
fn bind_host(resolved: &BTreeSet<SocketAddr>, port: u16) -> io::Result<BoundHost> {
    let mut attempts = if port == 0 { EPHEMERAL_PORT_ATTEMPTS } else { 1 };
    loop {
        attempts -= 1;
        match try_bind_host(resolved, port) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && attempts > 0 => {}
            result => return result,
        }
    }
}

/// Skips unavailable IPv6 addresses if another address can be bound: many hosts resolve a name to
/// `::1` although IPv6 is disabled.
fn try_bind_host(resolved: &BTreeSet<SocketAddr>, mut port: u16) -> io::Result<BoundHost> {
    let mut sockets = Vec::new();
    let mut skipped = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for mut address in resolved.iter().copied() {
        address.set_port(port);
        match bind(address) {
            Ok(socket) => {
                port = socket.local_addr()?.port();
                sockets.push(socket);
            }
            Err(error) if address.is_ipv6() && is_address_unavailable(&error) => skipped = error,
            Err(error) => return Err(error),
        }
    }
    if sockets.is_empty() { Err(skipped) } else { Ok(BoundHost { sockets, port }) }
}

fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if address.is_ipv6() {
        set_ipv6_v6only(&socket, true)?; // IPv4 has a socket of its own.
    }
    socket.set_reuseaddr(true)?; // A restart must not wait for connections in TIME_WAIT.
    socket.bind(address)?;
    Ok(socket)
}

fn is_address_unavailable(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrNotAvailable
        || error.raw_os_error() == Some(Errno::AFNOSUPPORT.raw_os_error())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn socket_addresses(hosts: &[&str]) -> BTreeSet<SocketAddr> {
        hosts.iter().map(|host| (host.parse::<IpAddr>().unwrap(), 0).into()).collect()
    }

    #[tokio::test]
    async fn only_unavailable_ipv6_addresses_are_skipped() {
        let count = |hosts: &[&str], port| {
            bind_host(&socket_addresses(hosts), port).map(|bound| bound.sockets.len()).ok()
        };
        let loopback = "127.0.0.1";
        let foreign_v6 = "2001:db8::1";
        let foreign_v4 = "192.0.2.1";
        assert_eq!(count(&[loopback, foreign_v6], 0), Some(1));
        assert_eq!(count(&[foreign_v6], 0), None);
        let has_ipv6 = TcpListener::bind("[::1]:0").await.is_ok();
        assert_eq!(count(&[loopback, "::1"], 0), Some(1 + usize::from(has_ipv6)));
        assert_eq!(count(&[loopback, foreign_v4], 0), None);
        let other = TcpListener::bind((loopback, 0)).await.unwrap();
        assert_eq!(count(&[loopback, "::1"], other.local_addr().unwrap().port()), None);
    }

    #[tokio::test]
    async fn port_zero_binds_the_same_port_on_all_addresses() {
        let BoundHost { sockets, port } =
            bind_host(&resolve_host("localhost").await.unwrap(), 0).unwrap();
        assert_ne!(port, 0);
        assert!(sockets.iter().all(|socket| socket.local_addr().unwrap().port() == port));
    }

    #[tokio::test]
    async fn only_loopback_listeners_default_to_plaintext() {
        for host in ["localhost", "127.0.0.1", "127.8.8.8", "::1"] {
            let resolved = resolve_host(host).await.unwrap();
            assert_eq!(default_protocol(&resolved), SecurityProtocol::Plaintext, "{host}");
        }
        for host in ["0.0.0.0", "::", "192.0.2.1", "::ffff:192.0.2.1"] {
            let resolved = resolve_host(host).await.unwrap();
            assert_eq!(default_protocol(&resolved), SecurityProtocol::SaslSsl, "{host}");
        }
        let mixed = socket_addresses(&["127.0.0.1", "192.0.2.1"]);
        assert_eq!(default_protocol(&mixed), SecurityProtocol::SaslSsl);
    }
}
