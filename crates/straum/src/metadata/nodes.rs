//! Brokers as clients see them, and the choice of brokers for each partition.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::iter;

use kafka_protocol::protocol::StrBytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::metadata::security_protocol::SecurityProtocol;

/// A broker's advertised addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    /// A host name or an IP address.
    pub host: String,
    /// The port.
    pub port: u16,
    /// The broker's rack or zone, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// The advertised hosts and ports of the listeners after the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub further: Vec<(String, u16)>,
    /// The protocol of each listener. The default is `PLAINTEXT`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub protocols: Vec<SecurityProtocol>,
}

impl Address {
    /// The node id of the broker at this address. It is stable across restarts, since some clients
    /// cache ids for minutes. It is at least 2, so it never equals a standalone broker's id.
    pub fn node_id(&self) -> i32 {
        let checksum = crc32c::crc32c(self.host.as_bytes());
        let checksum = crc32c::crc32c_append(checksum, &self.port.to_be_bytes());
        (checksum >> 1).cast_signed().max(2)
    }

    /// The protocol, the host and the port of each listener.
    fn listeners(&self) -> impl Iterator<Item = (SecurityProtocol, &str, u16)> {
        let further = self.further.iter().map(|(host, port)| (host.as_str(), *port));
        let all = iter::once((self.host.as_str(), self.port)).chain(further);
        let protocols =
            self.protocols.iter().copied().chain(iter::repeat(SecurityProtocol::default()));
        all.zip(protocols).map(|((host, port), protocol)| (protocol, host, port))
    }

    /// The kind of a listener. Brokers may have different listeners, which allows rolling changes.
    pub fn kind(&self, listener: usize) -> ListenerKind {
        let protocols = || self.listeners().map(|(protocol, ..)| protocol);
        let protocol = protocols().nth(listener).unwrap_or_default();
        (protocol, protocols().take(listener).filter(|before| *before == protocol).count())
    }

    /// The advertised host and port of a kind of listener. `None` if this broker has none.
    fn at(&self, (wanted, before): ListenerKind) -> Option<(&str, u16)> {
        let mut all = self.listeners().filter(|(protocol, ..)| *protocol == wanted);
        all.nth(before).map(|(_, host, port)| (host, port))
    }

    /// The address for inter-broker connections, preferring TLS.
    pub fn for_broker(&self, id: i32) -> PeerAddress {
        let with_tls = self.listeners().find(|(protocol, ..)| protocol.has_tls());
        let (host, port) =
            with_tls.map_or((&*self.host, self.port), |(_, host, port)| (host, port));
        PeerAddress { id, host: host.to_owned(), port, has_tls: with_tls.is_some() }
    }

    /// The protocols of all listeners, for display, in a stable order.
    pub fn protocols_in_words(&self) -> String {
        let mut all: Vec<_> = self.listeners().map(|(protocol, ..)| protocol.name()).collect();
        all.sort_unstable();
        all.join(", ")
    }
}

/// A protocol, and the number of listeners with it that come before this one.
pub type ListenerKind = (SecurityProtocol, usize);

/// A broker's address for inter-broker connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// The broker's instance id.
    pub id: i32,
    /// A host name or an IP address.
    pub host: String,
    /// The port.
    pub port: u16,
    /// Whether it uses TLS.
    pub has_tls: bool,
}

/// A broker, as responses describe it.
#[derive(Clone, Debug)]
pub struct Node {
    /// The broker's id.
    pub id: i32,
    /// A host name or an IP address.
    pub host: StrBytes,
    /// The port.
    pub port: i32,
    /// The broker's rack or zone, if it is known.
    pub rack: Option<StrBytes>,
}

impl Node {
    /// The node id of a standalone broker.
    pub(crate) const ONLY_ID: i32 = 1;

    /// A standalone broker.
    pub fn alone(host: String, port: u16) -> Self {
        Self { id: Self::ONLY_ID, host: StrBytes::from_string(host), port: port.into(), rack: None }
    }

    /// A broker as advertised on a kind of listener. `None` if it has none.
    pub fn new(address: &Address, listener: ListenerKind) -> Option<Self> {
        let (host, port) = address.at(listener)?;
        Some(Self {
            id: address.node_id(),
            host: StrBytes::from_string(host.to_owned()),
            port: port.into(),
            rack: address.rack.clone().map(StrBytes::from_string),
        })
    }
}

/// The weight of a broker for a partition. The broker with the highest weight leads it (rendezvous
/// hashing).
pub(crate) fn weight(id: i32, topic: Uuid, partition: i32) -> u64 {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    hasher.hash_one((topic.as_bytes(), partition, id))
}

/// The brokers that serve a partition: its leader, then one in each other rack for consumers there.
/// All brokers choose the same. When a broker joins or leaves, few partitions move.
pub fn replicas(nodes: &[Node], topic: Uuid, partition: i32) -> Vec<&Node> {
    let mut all: Vec<_> = nodes.iter().collect();
    all.sort_by_cached_key(|node| Reverse(weight(node.id, topic, partition)));
    let mut racks = HashSet::new();
    all.retain(|node| racks.insert(&node.rack));
    all
}

/// The broker from which consumers in `rack` read a partition. `None` if the rack has no broker, or
/// the first of `nodes`, which is this broker, is in it.
pub fn preferred_read_replica(
    nodes: &[Node],
    rack: &StrBytes,
    topic: Uuid,
    partition: i32,
) -> Option<i32> {
    let is_there = |node: &&Node| node.rack.as_ref() == Some(rack);
    if rack.is_empty() || nodes.first().is_none_or(|own| is_there(&own)) {
        return None;
    }
    replicas(nodes, topic, partition).into_iter().find(is_there).map(|node| node.id)
}

#[cfg(test)]
mod tests {
    use super::SecurityProtocol::{Plaintext, SaslSsl, Ssl};
    use super::*;

    fn node(id: i32, rack: Option<&'static str>) -> Node {
        let host = StrBytes::from_static_str("here");
        Node { id, host, port: 1, rack: rack.map(StrBytes::from_static_str) }
    }

    #[test]
    fn clients_of_a_listener_find_each_broker_at_its_address_for_that_listener() {
        let alone: Address = serde_json::from_str(r#"{"host":"a","port":1}"#).unwrap();
        let further = vec![("b".to_owned(), 2)];
        let both = Address { further, ..alone.clone() };
        let stored = serde_json::to_vec(&both).unwrap();
        assert_eq!(serde_json::from_slice::<Address>(&stored).unwrap(), both);
        let at = |listener| both.at(both.kind(listener));
        assert_eq!([at(0), at(1)], [Some(("a", 1)), Some(("b", 2))]);
        assert_eq!(alone.at(both.kind(1)), None);
    }

    /// Else a client would send its password where anybody can read it, or TLS where nobody understands it.
    #[test]
    fn a_client_is_told_the_ports_of_others_that_speak_as_its_own_wherever_they_stand() {
        let broker = |host: &str, protocols: &[SecurityProtocol]| Address {
            host: host.to_owned(),
            port: 1,
            rack: None,
            further: (2..=3).map(|port| (host.to_owned(), port)).collect(),
            protocols: protocols.to_vec(),
        };
        let own = broker("own", &[Plaintext, Ssl, Ssl]);
        let other = broker("other", &[Ssl, SaslSsl, Ssl]);
        let told = |listener| other.at(own.kind(listener)).map(|(_, port)| port);
        assert_eq!([0, 1, 2].map(told), [None, Some(1), Some(3)]);
        let links = [own.for_broker(7), other.for_broker(8)];
        assert_eq!(links.map(|link| (link.port, link.has_tls)), [(2, true), (1, true)]);
        assert!(!broker("plain", &[]).for_broker(9).has_tls);
    }

    #[test]
    fn a_partition_is_in_each_rack_once_and_led_by_few_others_when_a_broker_goes() {
        let all = [node(2, Some("a")), node(3, Some("a")), node(4, Some("b")), node(5, None)];
        let leader = |nodes: &[Node], partition| replicas(nodes, Uuid::nil(), partition)[0].id;
        let mut led = [0; 6];
        for partition in 0..1_000 {
            let racks = replicas(&all, Uuid::nil(), partition);
            let mut racks: Vec<_> = racks.iter().map(|node| node.rack.as_deref()).collect();
            racks.sort_unstable();
            assert_eq!(racks, [None, Some("a"), Some("b")]);
            let first = leader(&all, partition);
            led[usize::try_from(first).unwrap()] += 1;
            assert!(first == 5 || leader(&all[..3], partition) == first);
        }
        assert!(led[2..].iter().all(|count| (150..350).contains(count)), "{led:?}");
    }

    #[test]
    fn a_consumer_is_sent_to_its_own_rack_unless_it_is_there_or_has_none() {
        let all = [node(2, Some("a")), node(3, Some("b")), node(4, None)];
        let choose =
            |rack| preferred_read_replica(&all, &StrBytes::from_static_str(rack), Uuid::nil(), 0);
        assert_eq!(
            [choose("a"), choose("b"), choose("c"), choose("")],
            [None, Some(3), None, None]
        );
    }
}
