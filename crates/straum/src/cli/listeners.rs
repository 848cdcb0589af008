//! Listeners of the settings: their protocols, their certificate and their sockets.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use rustix::io::Errno;
use rustix::net::sockopt::set_ipv6_v6only;
use tokio::net::{TcpListener, TcpSocket, lookup_host};

use crate::cli::settings::{ListenAddress, Settings};
use crate::cli::start::Failure;
use crate::metadata::security_protocol::SecurityProtocol;
use crate::metrics::Metrics;
use crate::net::listener::{Listener, is_local};
use crate::net::tls::Tls;

/// The largest number of clients that have connected and are not accepted yet.
const BACKLOG: u32 = 1_024;

/// A listener and the addresses where it is to listen.
pub(super) type Planned = (Listener, BTreeSet<SocketAddr>);

/// Finds the addresses and the protocol of each listener, and reads the certificate. Listens nowhere yet.
///
/// # Errors
/// [`Failure`], if a name has no address, or TLS has no certificate that can be used.
pub(super) async fn plan(settings: &Settings, metrics: &Metrics) -> Result<Vec<Planned>, Failure> {
    let wrong = |reason: String| Failure(2, reason);
    let tls = match settings.certificate_files() {
        Some(files) => Some(Arc::new(Tls::open(files, metrics.clone()).map_err(wrong)?)),
        None => None,
    };
    let mut planned = Vec::new();
    for (number, address) in settings.listen.iter().enumerate() {
        let addresses = addresses(&address.host, address.port).await;
        let addresses = addresses.map_err(|error| cannot_listen(address, &error))?;
        let protocol = address.protocol.unwrap_or_else(|| protocol_at(&addresses));
        let tls = tls.clone().filter(|_| protocol.has_tls());
        if protocol.has_tls() && tls.is_none() {
            return Err(wrong(no_certificate(address, protocol)));
        }
        let advertised = settings.advertised(number);
        planned.push((Listener { number, protocol, tls, advertised }, addresses));
    }
    if tls.is_some() && planned.iter().all(|(listener, _)| listener.tls.is_none()) {
        let reason = "--tls-certificate has no effect, since no --listen has TLS: write SSL:// or SASL_SSL:// before one";
        return Err(wrong(reason.into()));
    }
    Ok(planned)
}

/// The protocol of a listener that names none: what others than this machine reach has TLS and logins.
fn protocol_at(addresses: &BTreeSet<SocketAddr>) -> SecurityProtocol {
    if addresses.iter().all(|address| is_local(address.ip())) {
        SecurityProtocol::Plaintext
    } else {
        SecurityProtocol::SaslSsl
    }
}

fn no_certificate(address: &ListenAddress, protocol: SecurityProtocol) -> String {
    let open = ListenAddress { protocol: Some(SecurityProtocol::Plaintext), ..address.clone() };
    format!(
        "--listen {address} has TLS ({protocol}), and there is no certificate: give --tls-certificate and --tls-key; or, where everybody \
         who reaches this port may read and write everything, --listen {open}"
    )
}

/// Listens at all addresses of a listener.
pub(super) fn listen(
    (listener, addresses): &Planned,
    named: &ListenAddress,
) -> Result<Vec<TcpListener>, Failure> {
    let sockets = listen_at(addresses).map_err(|error| cannot_listen(named, &error))?;
    let told = match &listener.advertised {
        Some((host, port)) => format!("at {host}:{port}"),
        None => "where they connected".into(),
    };
    for socket in &sockets {
        let address = socket.local_addr().map_or_else(|_| named.host.clone(), |it| it.to_string());
        let protocol = listener.protocol;
        tracing::info!(
            "listening at {protocol}://{address}; clients are told to find the broker {told}"
        );
    }
    Ok(sockets)
}

/// The addresses of a host. `localhost` has both loopback addresses, since clients differ in which one they take it for,
/// whatever the system says. `0.0.0.0` and `::` both stand for all addresses of the machine, as in Kafka.
async fn addresses(host: &str, port: u16) -> io::Result<BTreeSet<SocketAddr>> {
    let both: [IpAddr; 2] = match host {
        "localhost" => [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
        "0.0.0.0" | "::" => [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()],
        _ => return Ok(lookup_host((host, port)).await?.collect()), // The system may name one twice.
    };
    Ok(both.map(|ip| (ip, port).into()).into())
}

pub(super) fn cannot_listen(address: &dyn Display, error: &io::Error) -> Failure {
    Failure(1, format!("cannot listen at {address}: {error}"))
}

/// Listens at all addresses. Those of IPv6 that this machine does not have are skipped if there is another one: many
/// machines have a name for `::1`, but no IPv6.
fn listen_at(addresses: &BTreeSet<SocketAddr>) -> io::Result<Vec<TcpListener>> {
    let mut listeners = Vec::new();
    let mut missing = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for address in addresses {
        match bind(*address) {
            Ok(listener) => listeners.push(listener),
            Err(error) if address.is_ipv6() && is_missing(&error) => missing = error,
            Err(error) => return Err(error),
        }
    }
    if listeners.is_empty() { Err(missing) } else { Ok(listeners) }
}

/// Listens at one address. That of IPv6 for the whole machine leaves IPv4 to a listener of its own.
fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if address.is_ipv6() {
        set_ipv6_v6only(&socket, true)?;
    }
    socket.set_reuseaddr(true)?; // Else a restart would have to wait for connections that were closed.
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

fn is_missing(error: &io::Error) -> bool {
    let no_ipv6 = Errno::AFNOSUPPORT.raw_os_error();
    error.kind() == io::ErrorKind::AddrNotAvailable || error.raw_os_error() == Some(no_ipv6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_address_of_ipv6_that_is_missing_is_skipped_if_there_is_another() {
        let listen = |hosts: &[&str]| {
            let addresses = hosts.iter().map(|host| host.parse().unwrap()).collect();
            listen_at(&addresses).map(|listeners| listeners.len()).ok()
        };
        let (own, missing, missing_v4) = ("127.0.0.1:0", "[2001:db8::1]:0", "192.0.2.1:0");
        assert_eq!(listen(&[own, missing, own]), Some(1));
        assert_eq!(listen(&[missing]), None);
        let has_ipv6 = TcpListener::bind("[::1]:0").await.is_ok();
        assert_eq!(listen(&[own, "[::1]:0"]), Some(1 + usize::from(has_ipv6)));
        assert_eq!(listen(&[own, missing_v4]), None);
        let other = TcpListener::bind(own).await.unwrap();
        let taken = other.local_addr().unwrap().to_string();
        assert_eq!(listen(&[own, &taken]), None);
    }

    /// Nobody opens a port to a network by accident.
    #[tokio::test]
    async fn only_what_is_local_in_all_its_addresses_is_open_without_a_word() {
        for host in ["localhost", "127.0.0.1", "127.8.8.8", "::1"] {
            let addresses = addresses(host, 1).await.unwrap();
            assert_eq!(protocol_at(&addresses), SecurityProtocol::Plaintext, "{host}");
        }
        for host in ["0.0.0.0", "::", "192.0.2.1", "::ffff:192.0.2.1"] {
            let addresses = addresses(host, 1).await.unwrap();
            assert_eq!(protocol_at(&addresses), SecurityProtocol::SaslSsl, "{host}");
        }
        let both = ["127.0.0.1:1", "192.0.2.1:1"].map(|address| address.parse().unwrap());
        assert_eq!(
            protocol_at(&both.into()),
            SecurityProtocol::SaslSsl,
            "a name that is local and not"
        );
    }
}
