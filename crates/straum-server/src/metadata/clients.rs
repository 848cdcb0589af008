//! Clients, as their connections tell.

use kafka_protocol::protocol::StrBytes;

use crate::metadata::nodes::Node;
use crate::metadata::security_protocol::SecurityProtocol;

/// The principal of clients that nobody has asked who they are.
pub const ANONYMOUS: StrBytes = StrBytes::from_static_str("User:ANONYMOUS");

/// The facts about a client that rules are about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct User<'a> {
    /// The user, as rules name one: `User:alice`.
    pub principal: &'a str,
    /// The address, with a slash before it.
    pub host: &'a str,
}

/// A client of this broker.
#[derive(Clone, Debug)]
pub struct Client {
    /// The user, as rules name one: `User:alice`.
    pub principal: StrBytes,
    /// The client's own address, with a slash before it, as Kafka's tools show it.
    pub host: StrBytes,
    /// Whether nobody else can read what it sends: it comes by TLS, or from the same machine.
    pub is_private: bool,
    /// The number of the listener to which it came. The first is 0.
    pub listener: usize,
    /// The protocol of that listener.
    pub protocol: SecurityProtocol,
    /// The broker, at the address where this client is told to find it.
    pub broker: Node,
}

impl Client {
    /// The facts that rules are about.
    pub fn user(&self) -> User<'_> {
        User { principal: &self.principal, host: &self.host }
    }
}
