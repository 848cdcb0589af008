//! The visitors whom the console lets in: whoever a listener for clients lets in without TLS, and from this machine whoever any listener does.

use std::net::{IpAddr, SocketAddr};

use crate::metadata::clients::Client;
use crate::net::listener::{self, Listener, is_local};

/// A listener for clients, and the addresses where it listens.
#[derive(Clone, Debug)]
pub struct Door {
    /// The listener.
    pub listener: Listener,
    /// The host that its `--listen` names.
    pub host: String,
    /// Its addresses, with their ports.
    pub addresses: Vec<SocketAddr>,
}

/// A visitor who is let in.
#[derive(Clone, Debug)]
pub(super) struct Visitor {
    pub(super) client: Client,
    pub(super) must_log_in: bool,
}

impl Door {
    /// Whether others than this machine reach the listener.
    pub(super) fn is_open_to_others(&self) -> bool {
        self.addresses.iter().any(|address| !is_local(address.ip()))
    }

    /// Whether its clients need neither a login nor a certificate.
    fn is_open(&self) -> bool {
        let wants_certificates =
            self.listener.tls.as_ref().is_some_and(|tls| tls.wants_certificates());
        !self.listener.protocol.has_sasl() && !wants_certificates
    }

    /// The names that lead to it.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        let told = self.listener.advertised.as_ref().map(|(host, _)| host.as_str());
        told.into_iter().chain([self.host.as_str()])
    }

    /// The address that clients are told. `own` is where the visitor came.
    pub(super) fn told(&self, own: IpAddr) -> (String, u16) {
        self.listener.advertised.clone().unwrap_or_else(|| {
            let address = self.addresses.first().copied().unwrap_or((own, 0).into());
            let ip = if address.ip().is_unspecified() { own } else { address.ip() };
            (ip.to_canonical().to_string(), address.port())
        })
    }
}

/// The visitor at one of these doors; `None` if no door is open for somebody from there.
pub(super) fn visitor(doors: &[Door], local: SocketAddr, remote: SocketAddr) -> Option<Visitor> {
    let is_local = is_local(remote.ip());
    let usable =
        |door: &&Door| is_local || door.is_open_to_others() && !door.listener.protocol.has_tls();
    let open = doors.iter().filter(usable).find(|door| door.is_open());
    let door = open.or_else(|| doors.iter().find(usable))?;
    let advertised = Some(door.told(local.ip()));
    let client = listener::client(&Listener { advertised, ..door.listener.clone() }, local, remote);
    Some(Visitor { client, must_log_in: open.is_none() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::security_protocol::SecurityProtocol::{
        self, Plaintext, SaslPlaintext, SaslSsl,
    };

    fn door(protocol: SecurityProtocol, address: &str) -> Door {
        let listener = Listener { protocol, ..Listener::default() };
        Door { listener, host: String::new(), addresses: vec![address.parse().unwrap()] }
    }

    /// Whether somebody must log in; `None` if nobody is let in.
    fn must_log_in(doors: &[Door], remote: &str) -> Option<bool> {
        let local = "192.0.2.1:8092".parse().unwrap();
        Some(visitor(doors, local, remote.parse().unwrap())?.must_log_in)
    }

    #[test]
    fn whoever_could_use_the_broker_without_tls_is_let_in_as_there() {
        let (local, other) = ("127.0.0.1:5", "192.0.2.2:5");
        for (doors, from_here, from_elsewhere) in [
            (vec![door(Plaintext, "127.0.0.1:1")], Some(false), None),
            (vec![door(SaslSsl, "0.0.0.0:1")], Some(true), None),
            (vec![door(Plaintext, "[::1]:1"), door(SaslSsl, "0.0.0.0:2")], Some(false), None),
            (vec![door(SaslPlaintext, "0.0.0.0:1")], Some(true), Some(true)),
            (
                vec![door(SaslPlaintext, "0.0.0.0:1"), door(Plaintext, "127.0.0.1:2")],
                Some(false),
                Some(true),
            ),
            (vec![door(Plaintext, "0.0.0.0:1")], Some(false), Some(false)),
        ] {
            assert_eq!(must_log_in(&doors, local), from_here, "{doors:?}");
            assert_eq!(must_log_in(&doors, other), from_elsewhere, "{doors:?}");
        }
    }

    #[test]
    fn a_client_is_told_the_port_of_the_listener_and_not_that_of_the_console() {
        let ends = ["127.0.0.1:8092", "127.0.0.1:5"].map(|address| address.parse().unwrap());
        let told = visitor(&[door(Plaintext, "0.0.0.0:9092")], ends[0], ends[1]).unwrap();
        assert_eq!((&*told.client.broker.host, told.client.broker.port), ("127.0.0.1", 9092));
    }
}
