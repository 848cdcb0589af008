//! Authentication (SASL) and authorization (ACLs), independent of requests and sockets.

pub mod access;
pub mod oauth;
pub mod plain;
pub mod sasl;
pub mod scram;
pub mod unauthenticated;

use crate::auth::oauth::Oauth;
use crate::auth::plain::Passwords;
use crate::auth::unauthenticated::UnauthenticatedConnections;
use crate::broker::handle::BrokerHandle;

/// The authentication state that all connections share.
#[derive(Debug)]
pub struct Authenticator {
    broker: BrokerHandle,
    /// Verifies PLAIN passwords.
    pub passwords: Passwords,
    /// Validates OAUTHBEARER tokens; `None` if that mechanism is not configured.
    pub oauth: Option<Oauth>,
    /// The limit on connections that have not authenticated yet.
    pub unauthenticated: UnauthenticatedConnections,
}

impl Authenticator {
    /// An authenticator without OAUTHBEARER, for up to `max_connections` connections.
    pub fn new(broker: BrokerHandle, max_connections: u32) -> Self {
        Self {
            broker,
            passwords: Passwords::default(),
            oauth: None,
            unauthenticated: UnauthenticatedConnections::new(max_connections),
        }
    }
}
