//! Per-connection state: the client's identity, its authentication, and its producer history. Never
//! touches a socket.

use std::sync::Arc;

use kafka_protocol::messages::ApiKey;
use kafka_protocol::protocol::StrBytes;
use tokio::time::Instant;

use crate::api::produce::sequences::UnsettledBatches;
use crate::api::server::Server;
use crate::auth::sasl::{Login, Outcome, User};
use crate::auth::unauthenticated::Slot;
use crate::cluster::handshake::{Binding, Link};
use crate::cluster::links::PEER_MESSAGE;
use crate::metadata::clients::Client;
use crate::transactions::SeenTransactions;

/// A connection's history of its producers, so that a delayed or rejected request cannot
/// reorder them.
#[derive(Debug, Default)]
pub struct ProducerHistory {
    pub(super) transactions: SeenTransactions,
    pub(super) batches: UnsettledBatches,
}

/// The state of a connection.
pub struct Session {
    /// The client.
    pub client: Arc<Client>,
    /// The connection's history of its producers.
    pub producers: Arc<ProducerHistory>,
    /// The inter-broker connection, if this is one.
    pub link: Option<Link>,
    /// The SASL state; `None` if the listener does not use SASL.
    pub login: Option<Box<Login>>,
    /// Whether a required client certificate is missing. Then only a broker is accepted.
    pub must_be_broker: bool,
    /// The TLS channel binding.
    pub binding: Binding,
    /// Its slot among the unauthenticated connections, until it has authenticated.
    pub slot: Option<Slot>,
}

impl Session {
    /// The state of a new connection that needs no SASL authentication.
    pub fn new(client: Client) -> Self {
        Self {
            client: Arc::new(client),
            producers: Arc::default(),
            link: None,
            login: None,
            must_be_broker: false,
            binding: Binding::default(),
            slot: None,
        }
    }

    /// The state of a new connection whose client must authenticate first.
    pub fn unauthenticated(client: Client) -> Self {
        Self { login: Some(Box::new(Login::new())), ..Self::new(client) }
    }

    /// The authentication deadline; `None` if the client has authenticated, or need not.
    pub fn login_deadline(&self) -> Option<Instant> {
        let is_broker = self.link.as_ref().is_some_and(|link| !link.is_new());
        let login = self.login.as_ref().filter(|login| !is_broker && !login.has_user())?;
        Some(login.deadline)
    }

    /// Records that the client has sent a complete message.
    pub fn has_spoken(&mut self) {
        if let Some(slot) = &mut self.slot {
            slot.has_spoken = true;
        }
    }

    /// Releases the slot if authentication has succeeded or failed.
    pub fn release_slot(&mut self) {
        if self.is_over() || self.login_deadline().is_none() {
            self.slot = None;
        }
    }

    /// Whether the client authenticated against a stored SCRAM credential, by SCRAM or PLAIN.
    /// Re-authentication does not affect this: it can change neither the user nor the mechanism.
    pub fn has_credential(&self) -> bool {
        self.login.as_ref().is_some_and(|login| login.has_credential())
    }

    /// Whether the next frame is a raw SASL token, without a request header.
    pub fn awaits_bare_token(&self) -> bool {
        self.login.as_ref().is_some_and(|login| login.awaits_bare_token())
    }

    /// Whether authentication has failed, so the connection closes after the response.
    pub fn is_over(&self) -> bool {
        self.login.as_ref().is_some_and(|login| login.is_over())
    }

    /// Whether a request with this API key is allowed now.
    pub fn admits(&self, key: i16) -> bool {
        let Some(login) = &self.login else { return true };
        if self.link.is_some() || self.must_be_broker {
            return key == PEER_MESSAGE;
        }
        if login.is_under_way() {
            return key == ApiKey::SaslAuthenticate as i16;
        }
        let greetings = [ApiKey::ApiVersions as i16, ApiKey::SaslHandshake as i16, PEER_MESSAGE];
        login.has_user() && !login.has_expired() || greetings.contains(&key) && !login.is_over()
    }

    /// When the SASL session expires, if ever.
    pub fn until(&self) -> Option<Instant> {
        self.login.as_ref()?.until()
    }

    /// The user, if one has authenticated since the last call.
    pub fn take_new_user(&mut self) -> Option<User> {
        self.login.as_mut()?.take_new_user()
    }

    /// Processes the next SASL token, and updates the principal on success. `None` if
    /// authentication has failed, and the connection must be closed.
    pub async fn authenticate(&mut self, token: &[u8], server: &Server) -> Option<Outcome> {
        let login = self.login.as_mut()?;
        let outcome = login.take(token, &server.auth).await;
        if !matches!(outcome, Ok(Outcome::Continue(_))) {
            server.metrics.logged_in(outcome.is_ok());
        }
        if let Some(user) = login.user() {
            let principal = StrBytes::from_string(format!("User:{user}"));
            if self.client.principal != principal {
                self.client = Arc::new(Client { principal, ..(*self.client).clone() });
            }
        }
        let host = &self.client.host[1..];
        outcome.inspect_err(|reason| tracing::warn!("{host} did not log in: {reason}")).ok()
    }
}
