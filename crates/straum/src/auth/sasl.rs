//! SASL authentication: the client chooses a mechanism, and then sends tokens until it succeeds or
//! fails. A client whose session expires re-authenticates on the same connection (KIP-368).

use std::future::pending;
use std::mem;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::auth::scram::{ClientFirst, Exchange};
use crate::auth::{Authenticator, oauth, plain};
use crate::metadata::credentials::{Credential, Scram};

/// The timeout for authentication, from when the connection is accepted.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The failure reason to log. A long name is truncated.
fn wrong_password(user: &str) -> String {
    let user = &user[..user.floor_char_boundary(100)];
    format!("there is no user {user:?}, or the password is another one")
}

/// How long authentication waits for its read barrier.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);

/// A SASL mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mechanism {
    /// SCRAM, with one of its hash functions.
    Scram(Scram),
    /// The client sends its password.
    Plain,
    /// The client sends a token.
    OauthBearer,
}

impl Mechanism {
    /// The mechanism's SASL name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Scram(scram) => scram.name(),
            Self::Plain => "PLAIN",
            Self::OauthBearer => "OAUTHBEARER",
        }
    }

    /// The enabled mechanisms.
    pub fn all(auth: &Authenticator) -> Vec<Self> {
        let with_password = Scram::ALL.map(Self::Scram).into_iter().chain([Self::Plain]);
        with_password.chain(auth.oauth.as_ref().map(|_| Self::OauthBearer)).collect()
    }
}

/// The response to a token.
#[derive(Debug)]
pub enum Outcome {
    /// The client must send another token.
    Continue(Vec<u8>),
    /// Authentication succeeded, with the session lifetime if it is limited.
    Welcome(Vec<u8>, Option<Duration>),
}

#[derive(Debug)]
enum Stage {
    /// No authentication is in progress.
    Idle,
    Chosen(Mechanism),
    Scram(Exchange, User),
    /// A token was rejected for this reason. The failure is reported after the client's next
    /// message.
    Refused(String),
    Over,
}

/// An authenticated user.
#[derive(Clone, Debug)]
pub struct User {
    name: String,
    mechanism: Mechanism,
    /// When the session expires, unless the client re-authenticates.
    until: Option<Instant>,
}

impl User {
    fn has_credential(&self) -> bool {
        self.mechanism != Mechanism::OauthBearer
    }

    /// Resolves when the user's last SCRAM credential is deleted; never for an OAUTHBEARER user.
    pub async fn removed(self, auth: &Authenticator) {
        let removed = auth.broker.wait_for_image(|image| !image.users().contains(&self.name));
        if !self.has_credential() || removed.await.is_err() {
            pending::<()>().await;
        }
    }
}

/// Finds a user's credential; for PLAIN, the first SCRAM credential. An unknown user gets one that
/// no password matches.
async fn find(
    mechanism: Mechanism,
    name: &str,
    auth: &Authenticator,
) -> Result<(User, Credential), String> {
    // Another broker may just have created the user. If storage is slow, the published image
    // decides.
    let image = match timeout(BARRIER_TIMEOUT, auth.broker.barrier()).await {
        Ok(image) => image.map_err(|error| error.to_string())?,
        Err(_) => auth.broker.image(),
    };
    let users = image.users();
    let find = |scram| users.credential(scram, name);
    let (found, scram) = match mechanism {
        Mechanism::Scram(scram) => (find(scram), scram),
        _ => (Scram::ALL.into_iter().find_map(find), Scram::Sha256),
    };
    let credential = found.cloned().unwrap_or_else(|| users.fake_credential(scram, name));
    Ok((User { name: name.to_owned(), mechanism, until: None }, credential))
}

/// The SASL state of a connection.
#[derive(Debug)]
pub struct Login {
    /// The deadline of the first authentication.
    pub deadline: Instant,
    stage: Stage,
    /// Whether tokens are raw, without a request header, as after `SaslHandshake` version 0.
    is_bare: bool,
    user: Option<User>,
    /// Whether authentication has just succeeded.
    is_new: bool,
}

impl Login {
    pub(crate) fn new() -> Self {
        let deadline = Instant::now() + LOGIN_TIMEOUT;
        Self { deadline, stage: Stage::Idle, is_bare: false, user: None, is_new: false }
    }

    pub(crate) fn has_user(&self) -> bool {
        self.user.is_some()
    }

    pub(crate) fn has_credential(&self) -> bool {
        self.user.as_ref().is_some_and(User::has_credential)
    }

    pub(crate) fn user(&self) -> Option<&str> {
        Some(&self.user.as_ref()?.name)
    }

    pub(crate) fn until(&self) -> Option<Instant> {
        self.user.as_ref()?.until
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.until().is_some_and(|until| Instant::now() >= until)
    }

    pub(crate) fn is_over(&self) -> bool {
        matches!(self.stage, Stage::Over)
    }

    /// Whether the client has chosen a mechanism, and a token must come next.
    pub fn is_under_way(&self) -> bool {
        !matches!(self.stage, Stage::Idle | Stage::Over)
    }

    pub(crate) fn awaits_bare_token(&self) -> bool {
        self.is_bare && self.is_under_way()
    }

    /// Whether authentication may start: the first time, or again if the session can expire.
    pub fn may_begin(&self) -> bool {
        self.user.as_ref().is_none_or(|user| user.until.is_some())
    }

    /// Starts authentication. Returns false if the mechanism is not enabled, or differs from the
    /// previous one: then the connection must be closed.
    pub fn begin(&mut self, mechanism: &str, is_bare: bool, auth: &Authenticator) -> bool {
        let chosen = Mechanism::all(auth).into_iter().find(|known| known.name() == mechanism);
        let chosen =
            chosen.filter(|chosen| self.user.as_ref().is_none_or(|user| user.mechanism == *chosen));
        self.is_bare = is_bare;
        self.stage = chosen.map_or(Stage::Over, Stage::Chosen);
        chosen.is_some()
    }

    /// Processes a token.
    ///
    /// # Errors
    /// Why authentication failed. It is only logged: to the client, all failures look the same.
    pub(crate) async fn take(
        &mut self,
        token: &[u8],
        auth: &Authenticator,
    ) -> Result<Outcome, String> {
        match mem::replace(&mut self.stage, Stage::Over) {
            Stage::Chosen(Mechanism::Scram(scram)) => self.begin_scram(scram, token, auth).await,
            Stage::Chosen(Mechanism::Plain) => self.take_password(token, auth).await,
            Stage::Chosen(Mechanism::OauthBearer) => self.take_jwt(token, auth),
            Stage::Refused(reason) => Err(reason),
            Stage::Scram(exchange, user) => {
                let answer = exchange.finish(token);
                let answer = answer.ok_or_else(|| wrong_password(&user.name))?;
                self.welcome(user, answer.into_bytes())
            }
            Stage::Idle | Stage::Over => Err("it has not chosen a mechanism".into()),
        }
    }

    pub(crate) fn take_new_user(&mut self) -> Option<User> {
        self.user.clone().filter(|_| mem::take(&mut self.is_new))
    }

    async fn begin_scram(
        &mut self,
        scram: Scram,
        token: &[u8],
        auth: &Authenticator,
    ) -> Result<Outcome, String> {
        let first = ClientFirst::read(token).ok_or("its first message is no SCRAM")?;
        let (user, credential) = find(Mechanism::Scram(scram), &first.user, auth).await?;
        let (exchange, answer) = first.answer(credential).ok_or("there are no random bytes")?;
        self.stage = Stage::Scram(exchange, user);
        Ok(Outcome::Continue(answer.into_bytes()))
    }

    async fn take_password(
        &mut self,
        token: &[u8],
        auth: &Authenticator,
    ) -> Result<Outcome, String> {
        let (name, password) = plain::read(token).ok_or("its message is no name and password")?;
        let (user, credential) = find(Mechanism::Plain, name, auth).await?;
        if auth.passwords.check(name, credential, password).await {
            self.welcome(user, Vec::new())
        } else {
            Err(wrong_password(name))
        }
    }

    fn take_jwt(&mut self, token: &[u8], auth: &Authenticator) -> Result<Outcome, String> {
        let (token, acts_as) = oauth::read(token).ok_or("its message has no token")?;
        let rules = auth.oauth.as_ref().ok_or("there are no keys for tokens")?;
        match rules.check(token) {
            Ok((name, lifetime)) if acts_as.is_empty() || acts_as == name => {
                let until = Some(Instant::now() + lifetime);
                let mechanism = Mechanism::OauthBearer;
                self.welcome(User { name, mechanism, until }, Vec::new())
            }
            Ok(_) => Err("its token is another user's".into()),
            Err(reason) => {
                self.stage = Stage::Refused(reason);
                Ok(Outcome::Continue(oauth::REFUSAL.into()))
            }
        }
    }

    /// Completes a successful authentication.
    fn welcome(&mut self, user: User, answer: Vec<u8>) -> Result<Outcome, String> {
        if self.user.as_ref().is_some_and(|before| before.name != user.name) {
            return Err("it was another user before".into());
        }
        let lifetime = user.until.map(|until| until.saturating_duration_since(Instant::now()));
        self.user = Some(user);
        self.is_new = true;
        self.stage = Stage::Idle;
        Ok(Outcome::Welcome(answer, lifetime))
    }
}
