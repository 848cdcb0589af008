//! The identity of a connection's client.

use std::hash::BuildHasher;
use std::sync::LazyLock;

use foldhash::quality::RandomState;
use kafka_protocol::protocol::StrBytes;
use straum_protocol::acl::ClientIdentity;

use crate::limits::pool::ClientKey;
use crate::metadata::nodes::Node;
use crate::metadata::security_protocol::SecurityProtocol;

/// The principal of unauthenticated clients.
pub const ANONYMOUS: StrBytes = StrBytes::from_static_str("User:ANONYMOUS");

/// The [`listener`](Client::listener) of the console's connections. They reach every broker,
/// whatever listeners it has, and their fetches do not count as a topic's traffic.
pub const CONSOLE_LISTENER: usize = usize::MAX;

static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::default);

/// A client connected to this broker.
#[derive(Clone, Debug)]
pub struct Client {
    /// The principal, such as `User:alice`.
    pub principal: StrBytes,
    /// The client's IP address, with a leading slash as in Kafka's tools.
    pub host: StrBytes,
    /// Whether the connection is confidential: it uses TLS, or comes from the same machine.
    pub is_confidential: bool,
    /// The index of the listener that accepted the connection, or [`CONSOLE_LISTENER`].
    pub listener: usize,
    /// The protocol of that listener.
    pub protocol: SecurityProtocol,
    /// This broker, with the address advertised to this client.
    pub broker: Node,
}

impl Client {
    /// Returns the key under which the client's memory is accounted.
    pub fn key(&self) -> ClientKey {
        ClientKey(HASHER.hash_one((&self.principal, &self.host)))
    }

    /// Returns a hash of the client's principal, or of its host if it is anonymous.
    pub(crate) fn user_hash(&self) -> u64 {
        HASHER.hash_one(if self.principal == ANONYMOUS { &self.host } else { &self.principal })
    }

    /// Returns the identity that ACLs are matched against.
    pub fn identity(&self) -> ClientIdentity<'_> {
        ClientIdentity { principal: &self.principal, host: &self.host }
    }
}
