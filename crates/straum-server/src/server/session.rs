//! The state of a connection that outlasts a request: who the client is, whether it still has to log in, and what the broker remembers
//! of it. Never touches a socket.

pub mod login;
pub mod oauth;
pub mod plain;
pub mod scram;

use std::sync::Arc;

use kafka_protocol::messages::ApiKey;
use kafka_protocol::protocol::StrBytes;
use tokio::time::Instant;

use crate::broker::transactions::HeardTransactions;
use crate::journal::handshake::{Binding, Link};
use crate::journal::links::PEER_MESSAGE;
use crate::metadata::clients::Client;
use crate::server::Server;
use crate::server::session::login::{Login, Outcome, User};
use crate::server::strangers::Place;

/// The state of a connection.
pub struct Session {
    /// The client.
    pub client: Arc<Client>,
    /// The transactions of which the connection has heard.
    pub heard: Arc<HeardTransactions>,
    /// The link to a broker that shares the journal, if this is one.
    pub link: Option<Link>,
    /// The login; `None` if the listener asks for none.
    pub login: Option<Box<Login>>,
    /// Whether the client has no certificate, although it needs one. Then it is a broker, or goes.
    pub must_be_broker: bool,
    /// The bytes that belong to the client's connection alone, if it is by TLS.
    pub binding: Binding,
    /// The place among those who have not logged in.
    pub place: Option<Place>,
}

impl Session {
    /// The state of a new connection whose client needs no login.
    pub fn new(client: Client) -> Self {
        Self {
            client: Arc::new(client),
            heard: Arc::default(),
            link: None,
            login: None,
            must_be_broker: false,
            binding: Binding::default(),
            place: None,
        }
    }

    /// The state of a new connection whose client must log in before all else.
    pub fn stranger(client: Client) -> Self {
        Self { login: Some(Box::new(Login::new())), ..Self::new(client) }
    }

    /// The time until which the client must have logged in; `None` if it has, or need not.
    pub fn login_deadline(&self) -> Option<Instant> {
        let is_broker = self.link.as_ref().is_some_and(|link| !link.is_new());
        let login = self.login.as_ref().filter(|login| !is_broker && !login.has_user())?;
        Some(login.deadline)
    }

    /// Notes that the client has sent a whole message.
    pub fn has_spoken(&mut self) {
        if let Some(place) = &mut self.place {
            place.has_spoken = true;
        }
    }

    /// Leaves the place among strangers if the client is none any more.
    pub fn leave_place(&mut self) {
        if self.is_over() || self.login_deadline().is_none() {
            self.place = None;
        }
    }

    /// Whether the next frame is a token without a request around it.
    pub fn awaits_bare_token(&self) -> bool {
        self.login.as_ref().is_some_and(|login| login.awaits_bare_token())
    }

    /// Whether a login has failed, so that the connection ends with the last answer.
    pub fn is_over(&self) -> bool {
        self.login.as_ref().is_some_and(|login| login.is_over())
    }

    /// Whether a kind of request may come now.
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

    /// The end of the time for which the client has logged in, if there is one.
    pub fn until(&self) -> Option<Instant> {
        self.login.as_ref()?.until()
    }

    /// The user of a login that has succeeded since the last call.
    pub fn take_new_user(&mut self) -> Option<User> {
        self.login.as_mut()?.take_new_user()
    }

    /// Takes a token of the login that is under way. Afterwards the client may be a user. `None` if the login has failed, and the
    /// connection must end.
    pub async fn authenticate(&mut self, token: &[u8], server: &Server) -> Option<Outcome> {
        let login = self.login.as_mut()?;
        let outcome = login.take(token, server).await;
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
