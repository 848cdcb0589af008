//! Authentication (SASL) and authorization (ACLs), independent of requests and sockets.

pub mod authorizer;
pub mod oauth;
pub mod plain;
pub mod sasl;
pub mod scram;
mod signing_keys;
pub mod unauthenticated;

use crate::auth::oauth::OauthValidator;
use crate::auth::plain::PasswordVerifier;
use crate::auth::unauthenticated::UnauthenticatedConnections;
use crate::broker::handle::BrokerHandle;

/// The authentication state that all connections share.
#[derive(Debug)]
pub struct Authenticator {
    broker: BrokerHandle,
    /// The verifier for PLAIN passwords.
    pub(crate) passwords: PasswordVerifier,
    /// The validator for OAUTHBEARER tokens; `None` if that mechanism is not configured.
    pub oauth: Option<OauthValidator>,
    /// The limit on connections that have not authenticated yet.
    pub unauthenticated: UnauthenticatedConnections,
}

impl Authenticator {
    /// Creates an authenticator without OAUTHBEARER, for up to `max_connections` connections.
    pub(crate) fn new(broker: BrokerHandle, max_connections: u32) -> Self {
        Self {
            broker,
            passwords: PasswordVerifier::default(),
            oauth: None,
            unauthenticated: UnauthenticatedConnections::new(max_connections),
        }
    }
}
