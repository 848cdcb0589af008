//! The simulated network between clients, nodes and services.

mod counts;
mod latency;
mod line;
mod transport;

pub use latency::LatencyDistribution;
use line::body_type;
pub(crate) use line::{ProtocolError, is_integer, parse_line, write_line};
pub(crate) use transport::Network;
pub use transport::NetworkSettings;

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use crate::time::Nanos;

/// The address of a node, client or service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Address {
    /// A node: `n0`, `n1`, …
    Node(u32),
    /// A client: `c0`, `c1`, … Client numbers are never reused.
    Client(u32),
    /// A service.
    Service(Service),
}

/// A Maelstrom service that nodes can call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Service {
    /// `lin-kv`: a linearizable key-value store.
    LinKv,
    /// `seq-kv`: a sequentially consistent key-value store.
    SeqKv,
    /// `lww-kv`: an eventually consistent, last-write-wins key-value store.
    LwwKv,
    /// `lin-tso`: a linearizable timestamp oracle.
    LinTso,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(number) => write!(f, "n{number}"),
            Self::Client(number) => write!(f, "c{number}"),
            Self::Service(service) => f.write_str(service.name()),
        }
    }
}

impl Address {
    /// Parses an address: `n` or `c` followed by a number without leading zeros, or a service name.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        match name.as_bytes().first()? {
            b'n' => parse_canonical_number(&name[1..]).map(Self::Node),
            b'c' => parse_canonical_number(&name[1..]).map(Self::Client),
            _ => Service::ALL.into_iter().find(|service| service.name() == name).map(Self::Service),
        }
    }
}

fn parse_canonical_number(digits: &str) -> Option<u32> {
    let is_canonical = digits == "0" || !digits.starts_with(['0', '+']);
    if is_canonical { digits.parse().ok() } else { None }
}

impl Service {
    /// Every service.
    pub(crate) const ALL: [Self; 4] = [Self::LinKv, Self::SeqKv, Self::LwwKv, Self::LinTso];

    /// Returns the name by which nodes address the service.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::LinKv => "lin-kv",
            Self::SeqKv => "seq-kv",
            Self::LwwKv => "lww-kv",
            Self::LinTso => "lin-tso",
        }
    }
}

/// A message with its sender and receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The sender.
    pub src: Address,
    /// The receiver.
    pub dest: Address,
    /// The body, which is a JSON object.
    pub body: Box<str>,
    /// In service requests and replies, the number of times the node has been started. A reply to a
    /// request sent before the node was killed is dropped, as if the connection had closed.
    pub incarnation: u32,
}

/// Counts of sent messages, including lost ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct MessageCounts {
    /// The total number of messages.
    pub all: u64,
    /// Messages to or from a client.
    pub clients: u64,
    /// Messages between nodes, and between nodes and services.
    pub servers: u64,
    /// Messages by body `type`: `send`, `send_ok`, `cas`, …
    pub by_kind: BTreeMap<String, u64>,
}

/// A message with its send and receive times, for the report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TracedMessage {
    /// The time at which the message was sent.
    pub sent_ns: Nanos,
    /// The time at which the message arrived, or `None` if it is in flight or was lost.
    pub received_ns: Option<Nanos>,
    /// The message.
    pub envelope: Envelope,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_addresses_parse() {
        for name in ["n0", "n10", "c4294967295", "lin-kv", "seq-kv", "lww-kv", "lin-tso"] {
            assert_eq!(
                Address::parse(name).map(|address| address.to_string()).as_deref(),
                Some(name)
            );
        }
        for name in ["", "n", "n01", "n00", "n+1", "n-1", "n1 ", "c4294967296", "N1", "kv", "né"] {
            assert_eq!(Address::parse(name), None, "{name}");
        }
    }
}
