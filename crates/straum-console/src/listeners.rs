//! Console access control, derived from the broker's client listeners.
//!
//! A remote client is admitted under the rules of a listener that is bound to the address that it
//! connected to, and asks for no more protection than the HTTP connection has. A local client may
//! be admitted under the rules of any listener.

use std::net::{IpAddr, SocketAddr};

use straum_broker::metadata::clients::{CONSOLE_LISTENER, Client};
use straum_broker::net::listener::{self, ListenerConfig, is_loopback};
use straum_broker::net::tls::ClientAuth;

use crate::http::ConnectionInfo;

/// A client listener and the socket addresses it is bound to.
#[derive(Clone, Debug)]
pub struct ListenerInfo {
    /// The listener's configuration.
    pub listener: ListenerConfig,
    /// The host given in its `--listen` flag.
    pub host: String,
    /// The bound socket addresses.
    pub addresses: Vec<SocketAddr>,
}

/// A client that may use the console, possibly only after signing in.
#[derive(Clone, Debug)]
pub(super) struct AdmittedClient {
    pub(super) client: Client,
    pub(super) must_sign_in: bool,
    /// Whether the client is local, or a listener would accept a password from it.
    pub(super) may_sign_in: bool,
}

impl ListenerInfo {
    /// Returns whether the listener is bound to a non-loopback address.
    pub(super) fn accepts_remote_clients(&self) -> bool {
        self.addresses.iter().any(|address| !is_loopback(address.ip()))
    }

    /// Returns whether the listener would accept a remote client at this IP address, with or
    /// without TLS. The console asks for no certificate, and a password must not replace a
    /// certificate.
    fn admits_remote_client(&self, local_ip: IpAddr, has_tls: bool) -> bool {
        let local_ip = local_ip.to_canonical();
        let covers = |ip: IpAddr| {
            ip == local_ip || ip.is_unspecified() && ip.is_ipv4() == local_ip.is_ipv4()
        };
        self.accepts_remote_clients()
            && self.addresses.iter().any(|address| covers(address.ip().to_canonical()))
            && (has_tls || !self.listener.protocol.has_tls())
            && self.listener.client_auth != ClientAuth::Required
    }

    /// Returns whether the listener requires neither SASL nor a client certificate.
    fn allows_anonymous(&self) -> bool {
        !self.listener.protocol.has_sasl() && self.listener.client_auth != ClientAuth::Required
    }

    /// Returns the listener's advertised host, if any, and its configured host.
    pub(super) fn host_names(&self) -> impl Iterator<Item = &str> {
        let advertised = self.listener.advertised.as_ref().map(|(host, _)| host.as_str());
        advertised.into_iter().chain([self.host.as_str()])
    }

    /// Returns the advertised address. `local_ip` is the address that the browser connected to.
    pub(super) fn advertised_address(&self, local_ip: IpAddr) -> (String, u16) {
        self.listener.advertised.clone().unwrap_or_else(|| {
            let address = self.addresses.first().copied().unwrap_or((local_ip, 0).into());
            let ip = if address.ip().is_unspecified() { local_ip } else { address.ip() };
            (ip.to_canonical().to_string(), address.port())
        })
    }
}

/// Admits a client under the rules of one of the listeners, preferring one that allows anonymous
/// access. Returns `None` if no listener admits clients from `remote`.
pub(super) fn admit_client(
    listeners: &[ListenerInfo],
    ConnectionInfo { local, remote, has_tls }: ConnectionInfo,
) -> Option<AdmittedClient> {
    let is_local = is_loopback(remote.ip());
    let usable = |info: &&ListenerInfo| is_local || info.admits_remote_client(local.ip(), has_tls);
    let anonymous = listeners.iter().filter(usable).find(|info| info.allows_anonymous());
    let info = anonymous.or_else(|| listeners.iter().find(usable))?;

    let advertised = Some(info.advertised_address(local.ip()));
    let client = listener::anonymous_client(
        &ListenerConfig { advertised, ..info.listener.clone() },
        local,
        remote,
    );
    let client =
        Client { is_confidential: is_local || has_tls, listener: CONSOLE_LISTENER, ..client };
    let may_sign_in =
        is_local || listeners.iter().filter(usable).any(|info| info.listener.protocol.has_sasl());
    Some(AdmittedClient { client, must_sign_in: anonymous.is_none(), may_sign_in })
}

#[cfg(test)]
mod tests {
    use straum_broker::metadata::security_protocol::SecurityProtocol::{
        self, Plaintext, SaslPlaintext, SaslSsl,
    };

    use super::*;

    fn bound_listener(protocol: SecurityProtocol, address: &str) -> ListenerInfo {
        let listener = ListenerConfig { protocol, ..ListenerConfig::default() };
        ListenerInfo { listener, host: String::new(), addresses: vec![address.parse().unwrap()] }
    }

    fn connection_from(remote: &str, has_tls: bool) -> ConnectionInfo {
        let local = "127.0.0.1:8092".parse().unwrap();
        ConnectionInfo { local, remote: remote.parse().unwrap(), has_tls }
    }

    /// Returns whether a client from `remote` must sign in, or `None` if it is not admitted.
    fn must_sign_in(listeners: &[ListenerInfo], remote: &str) -> Option<bool> {
        Some(admit_client(listeners, connection_from(remote, false))?.must_sign_in)
    }

    #[test]
    fn tls_admits_remote_clients_unless_they_need_a_certificate() {
        let connection = connection_from("192.0.2.2:5", true);
        let mut listeners = [bound_listener(SaslSsl, "0.0.0.0:1")];
        let admitted = admit_client(&listeners, connection).unwrap();
        assert!(admitted.must_sign_in && admitted.client.is_confidential);
        listeners[0].listener.client_auth = ClientAuth::Required;
        assert!(admit_client(&listeners, connection).is_none());
        assert!(admit_client(&[bound_listener(Plaintext, "127.0.0.1:1")], connection).is_none());
    }

    #[test]
    fn anonymous_listener_does_not_let_a_remote_client_sign_in() {
        let may_sign_in = |address, client_auth, remote| {
            let mut sasl = bound_listener(SaslSsl, address);
            sasl.listener.client_auth = client_auth;
            let listeners = [bound_listener(Plaintext, "0.0.0.0:2"), sasl];
            admit_client(&listeners, connection_from(remote, true)).unwrap().may_sign_in
        };
        assert!(may_sign_in("0.0.0.0:1", ClientAuth::Requested, "192.0.2.2:5"));
        assert!(!may_sign_in("0.0.0.0:1", ClientAuth::Required, "192.0.2.2:5"));
        assert!(!may_sign_in("127.0.0.1:1", ClientAuth::Requested, "192.0.2.2:5"));
        assert!(may_sign_in("0.0.0.0:1", ClientAuth::Required, "127.0.0.1:5"));
    }

    #[test]
    fn listener_on_all_addresses_of_one_family_admits_no_client_of_the_other() {
        assert_eq!(must_sign_in(&[bound_listener(Plaintext, "[::]:1")], "192.0.2.2:5"), None);
        let local = "[2001:db8::1]:8092".parse().unwrap();
        let connection = ConnectionInfo { local, ..connection_from("[2001:db8::2]:5", false) };
        assert!(admit_client(&[bound_listener(Plaintext, "0.0.0.0:1")], connection).is_none());
        assert!(admit_client(&[bound_listener(Plaintext, "[::]:1")], connection).is_some());
    }

    #[test]
    fn console_access_follows_listener_access() {
        let local = "127.0.0.1:5";
        let remote = "192.0.2.2:5";
        for (listeners, expected_local, expected_remote) in [
            (vec![bound_listener(Plaintext, "127.0.0.1:1")], Some(false), None),
            (vec![bound_listener(SaslSsl, "0.0.0.0:1")], Some(true), None),
            (
                vec![bound_listener(Plaintext, "[::1]:1"), bound_listener(SaslSsl, "0.0.0.0:2")],
                Some(false),
                None,
            ),
            (vec![bound_listener(SaslPlaintext, "0.0.0.0:1")], Some(true), Some(true)),
            (
                vec![
                    bound_listener(SaslPlaintext, "0.0.0.0:1"),
                    bound_listener(Plaintext, "127.0.0.1:2"),
                ],
                Some(false),
                Some(true),
            ),
            (vec![bound_listener(Plaintext, "0.0.0.0:1")], Some(false), Some(false)),
            (vec![bound_listener(Plaintext, "10.0.0.1:1")], Some(false), None),
        ] {
            assert_eq!(must_sign_in(&listeners, local), expected_local, "{listeners:?}");
            assert_eq!(must_sign_in(&listeners, remote), expected_remote, "{listeners:?}");
        }
    }

    #[test]
    fn advertises_listener_port_not_console_port() {
        let connection = connection_from("127.0.0.1:5", false);
        let admitted =
            admit_client(&[bound_listener(Plaintext, "0.0.0.0:9092")], connection).unwrap();
        assert_eq!(
            (&*admitted.client.broker.host, admitted.client.broker.port),
            ("127.0.0.1", 9092)
        );
    }
}
