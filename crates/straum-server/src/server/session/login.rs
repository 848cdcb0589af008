//! A login: the client chooses a mechanism, and then sends tokens until it is known or refused. A user whose time ends logs in again
//! on the same connection (KIP-368).

use std::future::pending;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::metadata::credentials::{Credential, Scram};
use crate::server::Server;
use crate::server::session::scram::{ClientFirst, Exchange};
use crate::server::session::{oauth, plain};

/// The time from the accepted connection to the end of the login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason for the log. A name is cut off if it is long.
fn wrong_password(user: &str) -> String {
    let user = &user[..user.floor_char_boundary(100)];
    format!("there is no user {user:?}, or the password is another one")
}

/// The time that a login waits for a store.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);

/// A way to log in.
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
    /// The name by which clients choose it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Scram(scram) => scram.name(),
            Self::Plain => "PLAIN",
            Self::OauthBearer => "OAUTHBEARER",
        }
    }

    /// The mechanisms that a server has.
    pub fn all(server: &Server) -> Vec<Self> {
        let with_password = Scram::ALL.map(Self::Scram).into_iter().chain([Self::Plain]);
        with_password.chain(server.oauth.as_ref().map(|_| Self::OauthBearer)).collect()
    }
}

/// The answer to a token.
#[derive(Debug)]
pub enum Outcome {
    /// The client must send another token.
    Continue(Vec<u8>),
    /// The client is known, for so long if its time is limited.
    Welcome(Vec<u8>, Option<Duration>),
}

#[derive(Debug)]
enum Stage {
    /// No login is under way.
    Idle,
    Chosen(Mechanism),
    Scram(Exchange, User),
    /// A token was refused, for this reason. The client has to answer before it is told.
    Refused(String),
    Over,
}

/// A user who has logged in.
#[derive(Clone, Debug)]
pub struct User {
    name: String,
    mechanism: Mechanism,
    /// The end of what the client may do without another login.
    until: Option<Instant>,
    /// Changes when users may have been removed; `None` if the server does not keep the user.
    users_changed: Option<watch::Receiver<()>>,
}

impl User {
    /// Returns when the user has been removed. Never returns for others than users with a password.
    pub async fn removed(self, server: Arc<Server>) {
        let Self { name, users_changed, .. } = self;
        let Some(mut changed) = users_changed else { return pending().await };
        while changed.changed().await.is_ok() {
            let name = name.clone();
            if server.broker.read(move |broker| broker.has_user(&name)).await == Ok(false) {
                return;
            }
        }
        pending::<()>().await; // The broker ends.
    }
}

/// Finds a user's credential; with PLAIN the first of those for SCRAM. An unknown user gets one that no password fits.
async fn find(
    mechanism: Mechanism,
    name: &str,
    server: &Server,
) -> Result<(User, Credential), String> {
    let stopped = "the broker ends";
    // Another broker may just have made the user. If the store is silent, those count that are known.
    timeout(STORE_TIMEOUT, server.catch_up()).await.unwrap_or(Ok(())).map_err(|_| stopped)?;
    let users_changed = Some(server.broker.users_changed.clone()); // It also tells of what is past.
    let user = User { name: name.to_owned(), mechanism, until: None, users_changed };
    let name = name.to_owned();
    let credential = server.broker.read(move |broker| {
        let find = |scram| Credential::find(&broker.journal, scram, &name);
        let (found, scram) = match mechanism {
            Mechanism::Scram(scram) => (find(scram), scram),
            _ => (Scram::ALL.into_iter().find_map(find), Scram::Sha256),
        };
        found.unwrap_or_else(|| Credential::of_nobody(&broker.journal, scram, &name))
    });
    Ok((user, credential.await.map_err(|_| stopped)?))
}

/// The login of a connection.
#[derive(Debug)]
pub struct Login {
    /// The time until which it must have succeeded for the first time.
    pub deadline: Instant,
    stage: Stage,
    /// Whether tokens come without a request around them, as after version 0 of the handshake.
    is_bare: bool,
    user: Option<User>,
    /// Whether the last login has just succeeded.
    is_new: bool,
}

impl Login {
    pub(super) fn new() -> Self {
        let deadline = Instant::now() + LOGIN_TIMEOUT;
        Self { deadline, stage: Stage::Idle, is_bare: false, user: None, is_new: false }
    }

    pub(super) fn has_user(&self) -> bool {
        self.user.is_some()
    }

    pub(super) fn user(&self) -> Option<&str> {
        Some(&self.user.as_ref()?.name)
    }

    pub(super) fn until(&self) -> Option<Instant> {
        self.user.as_ref()?.until
    }

    pub(super) fn has_expired(&self) -> bool {
        self.until().is_some_and(|until| Instant::now() >= until)
    }

    pub(super) fn is_over(&self) -> bool {
        matches!(self.stage, Stage::Over)
    }

    /// Whether the client has chosen a mechanism, and a token must come next.
    pub fn is_under_way(&self) -> bool {
        !matches!(self.stage, Stage::Idle | Stage::Over)
    }

    pub(super) fn awaits_bare_token(&self) -> bool {
        self.is_bare && self.is_under_way()
    }

    /// Whether a login may begin now: the first one, and others if the client's time is limited.
    pub fn may_begin(&self) -> bool {
        self.user.as_ref().is_none_or(|user| user.until.is_some())
    }

    /// Begins a login by a mechanism. Returns false if the server does not have it, or the client came by another one before: then the
    /// connection must end.
    pub fn begin(&mut self, mechanism: &str, is_bare: bool, server: &Server) -> bool {
        let chosen = Mechanism::all(server).into_iter().find(|known| known.name() == mechanism);
        let chosen =
            chosen.filter(|chosen| self.user.as_ref().is_none_or(|user| user.mechanism == *chosen));
        self.is_bare = is_bare;
        self.stage = chosen.map_or(Stage::Over, Stage::Chosen);
        chosen.is_some()
    }

    /// Takes a token.
    ///
    /// # Errors
    /// The reason why the login has failed. It is for the log: to the client, all that fails looks the same.
    pub(super) async fn take(&mut self, token: &[u8], server: &Server) -> Result<Outcome, String> {
        match mem::replace(&mut self.stage, Stage::Over) {
            Stage::Chosen(Mechanism::Scram(scram)) => self.begin_scram(scram, token, server).await,
            Stage::Chosen(Mechanism::Plain) => self.take_password(token, server).await,
            Stage::Chosen(Mechanism::OauthBearer) => self.take_jwt(token, server),
            Stage::Refused(reason) => Err(reason),
            Stage::Scram(exchange, user) => {
                let answer = exchange.finish(token);
                let answer = answer.ok_or_else(|| wrong_password(&user.name))?;
                self.welcome(user, answer.into_bytes())
            }
            Stage::Idle | Stage::Over => Err("it has not chosen a mechanism".into()),
        }
    }

    pub(super) fn take_new_user(&mut self) -> Option<User> {
        self.user.clone().filter(|_| mem::take(&mut self.is_new))
    }

    async fn begin_scram(
        &mut self,
        scram: Scram,
        token: &[u8],
        server: &Server,
    ) -> Result<Outcome, String> {
        let first = ClientFirst::read(token).ok_or("its first message is no SCRAM")?;
        let (user, credential) = find(Mechanism::Scram(scram), &first.user, server).await?;
        let (exchange, answer) = first.answer(credential).ok_or("there are no random bytes")?;
        self.stage = Stage::Scram(exchange, user);
        Ok(Outcome::Continue(answer.into_bytes()))
    }

    async fn take_password(&mut self, token: &[u8], server: &Server) -> Result<Outcome, String> {
        let (name, password) = plain::read(token).ok_or("its message is no name and password")?;
        let (user, credential) = find(Mechanism::Plain, name, server).await?;
        if server.passwords.check(name, credential, password).await {
            self.welcome(user, Vec::new())
        } else {
            Err(wrong_password(name))
        }
    }

    fn take_jwt(&mut self, token: &[u8], server: &Server) -> Result<Outcome, String> {
        let (token, acts_as) = oauth::read(token).ok_or("its message has no token")?;
        let rules = server.oauth.as_ref().ok_or("there are no keys for tokens")?;
        match rules.check(token) {
            Ok((name, lifetime)) if acts_as.is_empty() || acts_as == name => {
                let until = Some(Instant::now() + lifetime);
                let mechanism = Mechanism::OauthBearer;
                self.welcome(User { name, mechanism, until, users_changed: None }, Vec::new())
            }
            Ok(_) => Err("its token is another user's".into()),
            Err(reason) => {
                self.stage = Stage::Refused(reason);
                Ok(Outcome::Continue(oauth::REFUSAL.into()))
            }
        }
    }

    /// Ends a login that was right.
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
