//! The identity of a connection's client.

use kafka_protocol::protocol::StrBytes;

use crate::metadata::nodes::Node;
use crate::metadata::security_protocol::SecurityProtocol;

/// The principal of unauthenticated clients.
pub const ANONYMOUS: StrBytes = StrBytes::from_static_str("User:ANONYMOUS");

/// The identity by which ACLs match a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct User<'a> {
    /// The principal, such as `User:alice`.
    pub principal: &'a str,
    /// The IP address, with a leading slash.
    pub host: &'a str,
}

/// A client of this broker.
#[derive(Clone, Debug)]
pub struct Client {
    /// The principal, such as `User:alice`.
    pub principal: StrBytes,
    /// The client's IP address, with a leading slash as in Kafka's tools.
    pub host: StrBytes,
    /// Whether the connection is confidential: it uses TLS, or comes from the same machine.
    pub is_private: bool,
    /// The index of the listener that accepted it.
    pub listener: usize,
    /// The protocol of that listener.
    pub protocol: SecurityProtocol,
    /// This broker, with the address advertised to this client.
    pub broker: Node,
}

impl Client {
    /// The identity by which ACLs match this client.
    pub fn user(&self) -> User<'_> {
        User { principal: &self.principal, host: &self.host }
    }
}
