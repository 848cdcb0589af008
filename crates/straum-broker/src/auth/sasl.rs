//! SASL authentication: the client chooses a mechanism, and then sends tokens until it succeeds or
//! fails. A client whose session expires re-authenticates on the same connection (KIP-368).

use std::future::pending;
use std::mem;
use std::time::Duration;

use straum_engine::RegisterVersion;
use straum_protocol::scram::{ScramCredential, ScramMechanism};
use tokio::time::{Instant, timeout};

use crate::auth::oauth::{TokenError, ValidToken};
use crate::auth::scram::{ClientFirstMessage, ScramExchange};
use crate::auth::{Authenticator, oauth, plain};
use crate::broker::handle::BrokerError;

/// The time allowed for authentication, measured from when the connection is accepted.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum length of a claimed user name in the log, in bytes.
const MAX_LOGGED_USER_BYTES: usize = 100;

/// The reason why authentication failed. It is only logged: all failures look the same to the
/// client.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AuthenticationError {
    #[error("no SASL mechanism was selected")]
    NoMechanism,
    #[error("malformed {0} message")]
    Malformed(&'static str),
    #[error("unknown user or wrong password for {0:?}")]
    InvalidCredentials(String),
    #[error(transparent)]
    InvalidToken(TokenError),
    #[error("the authorization id does not match the OAuth token's subject")]
    AuthorizationIdMismatch,
    #[error("cannot change the principal during re-authentication")]
    PrincipalChanged,
    #[error("OAUTHBEARER is not configured")]
    OauthDisabled,
    #[error("cannot generate a SCRAM nonce: the system's random number generator failed")]
    NoRandomness,
    #[error(transparent)]
    Broker(#[from] BrokerError),
}

impl AuthenticationError {
    /// Returns who the client has claimed to be, if that is known.
    pub(crate) fn user(&self) -> Option<&str> {
        match self {
            Self::InvalidCredentials(user) => Some(user),
            _ => None,
        }
    }

    /// Truncates the username, so that a client cannot flood the log.
    fn invalid_credentials(user: &str) -> Self {
        Self::InvalidCredentials(user[..user.floor_char_boundary(MAX_LOGGED_USER_BYTES)].to_owned())
    }
}

/// How long authentication waits for its read barrier.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);

/// A SASL mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mechanism {
    /// SCRAM, with one of its hash functions.
    Scram(ScramMechanism),
    /// PLAIN: the client sends its password.
    Plain,
    /// OAUTHBEARER: the client sends a JWT.
    OauthBearer,
}

impl Mechanism {
    /// Returns the mechanism's SASL name.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Scram(scram) => scram.name(),
            Self::Plain => "PLAIN",
            Self::OauthBearer => "OAUTHBEARER",
        }
    }

    /// Returns the enabled mechanisms.
    pub(crate) fn enabled(auth: &Authenticator) -> Vec<Self> {
        let with_password = ScramMechanism::ALL.map(Self::Scram).into_iter().chain([Self::Plain]);
        with_password.chain(auth.oauth.as_ref().map(|_| Self::OauthBearer)).collect()
    }
}

/// The result of processing a client token. Holds the server's token.
#[derive(Debug)]
pub enum SaslOutcome {
    /// The client must send another token.
    Continue(Vec<u8>),
    /// Authentication succeeded, with the session lifetime if it is limited.
    Authenticated(Vec<u8>, Option<Duration>),
}

#[derive(Debug)]
enum SaslState {
    /// No authentication is in progress.
    Idle,
    MechanismSelected(Mechanism),
    AwaitingScramProof(Box<ScramExchange>, AuthenticatedUser),
    /// An OAUTHBEARER token was rejected, with the reason. The client gets the failure after its
    /// next message.
    TokenRejected(TokenError),
    Failed,
}

/// An authenticated user.
#[derive(Clone, Debug)]
pub(crate) struct AuthenticatedUser {
    name: String,
    mechanism: Mechanism,
    /// When the session expires, unless the client re-authenticates.
    expires_at: Option<Instant>,
    /// The stored credential that is used. `None` for OAUTHBEARER.
    credential: Option<UsedCredential>,
}

/// Identifies the stored credential against which a user is authenticated.
#[derive(Clone, Copy, Debug)]
struct UsedCredential {
    mechanism: ScramMechanism,
    version: RegisterVersion,
    /// The credential's [`ScramCredential::user_id`].
    user_id: u64,
}

impl AuthenticatedUser {
    fn id(&self) -> Option<u64> {
        self.credential.map(|credential| credential.user_id)
    }

    /// Fails if the credential has been deleted or replaced while authentication was in progress.
    fn check_credential(&self, auth: &Authenticator) -> Result<(), AuthenticationError> {
        let image = auth.broker.image();
        let is_current = |used: UsedCredential| {
            image.users().credential_version(used.mechanism, &self.name) == used.version
        };
        let is_current = self.credential.is_none_or(is_current);
        is_current.then_some(()).ok_or_else(|| AuthenticationError::invalid_credentials(&self.name))
    }

    /// Resolves when the user's last SCRAM credential is deleted. Never resolves for an OAUTHBEARER
    /// user.
    pub(crate) async fn wait_until_deleted(self, auth: &Authenticator) {
        let deleted =
            auth.broker.wait_for_image(|image| image.users().user_id(&self.name) != self.id());
        if self.id().is_none() || deleted.await.is_err() {
            pending::<()>().await;
        }
    }
}

/// Looks up a user's credential. PLAIN uses the user's first SCRAM credential. An unknown user gets
/// a fake credential that no password matches.
async fn find_credential(
    mechanism: Mechanism,
    name: &str,
    auth: &Authenticator,
) -> Result<(AuthenticatedUser, ScramCredential), AuthenticationError> {
    // Another broker may have just created the user. If storage is slow, fall back to the published
    // image.
    let image = match timeout(BARRIER_TIMEOUT, auth.broker.read_barrier()).await {
        Ok(image) => image?,
        Err(_) => auth.broker.image(),
    };
    let users = image.users();
    let find = |scram| users.credential(scram, name);
    let stored = match mechanism {
        Mechanism::Scram(scram) => find(scram),
        _ => ScramMechanism::ALL.into_iter().find_map(find),
    };
    let fake_mechanism = match mechanism {
        Mechanism::Scram(scram) => scram,
        _ => ScramMechanism::Sha256,
    };
    let credential = stored.cloned().unwrap_or_else(|| users.fake_credential(fake_mechanism, name));

    let source = UsedCredential {
        mechanism: credential.mechanism,
        version: users.credential_version(credential.mechanism, name),
        user_id: credential.user_id,
    };
    let name = name.to_owned();
    let user = AuthenticatedUser { name, mechanism, expires_at: None, credential: Some(source) };
    Ok((user, credential))
}

/// The SASL state of a connection.
#[derive(Debug)]
pub struct SaslSession {
    /// The deadline of the first authentication.
    pub deadline: Instant,
    state: SaslState,
    /// Whether tokens are raw, without a request header, as after `SaslHandshake` version 0.
    uses_raw_tokens: bool,
    user: Option<AuthenticatedUser>,
    /// Whether authentication has just succeeded.
    is_newly_authenticated: bool,
}

impl SaslSession {
    pub(crate) fn new() -> Self {
        let deadline = Instant::now() + AUTHENTICATION_TIMEOUT;
        Self {
            deadline,
            state: SaslState::Idle,
            uses_raw_tokens: false,
            user: None,
            is_newly_authenticated: false,
        }
    }

    pub(crate) fn is_authenticated(&self) -> bool {
        self.user.is_some()
    }

    pub(crate) fn scram_user_id(&self) -> Option<u64> {
        self.user.as_ref()?.id()
    }

    pub(crate) fn username(&self) -> Option<&str> {
        Some(&self.user.as_ref()?.name)
    }

    pub(crate) fn expires_at(&self) -> Option<Instant> {
        self.user.as_ref()?.expires_at
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.expires_at().is_some_and(|expires_at| Instant::now() >= expires_at)
    }

    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.state, SaslState::Failed)
    }

    /// Returns whether the client has selected a mechanism and must send a token next.
    pub(crate) fn is_in_progress(&self) -> bool {
        !matches!(self.state, SaslState::Idle | SaslState::Failed)
    }

    /// Returns the mechanism of the authentication that is in progress.
    pub(crate) fn mechanism(&self) -> Option<Mechanism> {
        match &self.state {
            SaslState::MechanismSelected(mechanism) => Some(*mechanism),
            SaslState::AwaitingScramProof(_, user) => Some(user.mechanism),
            SaslState::TokenRejected(_) => Some(Mechanism::OauthBearer),
            SaslState::Idle | SaslState::Failed => None,
        }
    }

    /// Returns why the OAuth token was rejected, until the client has acknowledged that.
    pub(crate) fn token_error(&self) -> Option<&TokenError> {
        match &self.state {
            SaslState::TokenRejected(error) => Some(error),
            _ => None,
        }
    }

    pub(crate) fn expects_oauth_token(&self) -> bool {
        matches!(self.state, SaslState::MechanismSelected(Mechanism::OauthBearer))
    }

    pub(crate) fn expects_raw_token(&self) -> bool {
        self.uses_raw_tokens && self.is_in_progress()
    }

    /// Returns whether authentication may start. Re-authentication is allowed only if the session
    /// can expire.
    pub(crate) fn can_start(&self) -> bool {
        self.user.as_ref().is_none_or(|user| user.expires_at.is_some())
    }

    /// Starts authentication. Returns `false` if the mechanism is not enabled or differs from the
    /// previous one; the connection must then be closed.
    pub(crate) fn start(
        &mut self,
        mechanism: &str,
        uses_raw_tokens: bool,
        auth: &Authenticator,
    ) -> bool {
        let chosen =
            Mechanism::enabled(auth).into_iter().find(|enabled| enabled.name() == mechanism);
        let chosen =
            chosen.filter(|chosen| self.user.as_ref().is_none_or(|user| user.mechanism == *chosen));
        self.uses_raw_tokens = uses_raw_tokens;
        self.state = chosen.map_or(SaslState::Failed, SaslState::MechanismSelected);
        chosen.is_some()
    }

    /// Processes the client's next token.
    pub(crate) async fn process_token(
        &mut self,
        token: &[u8],
        auth: &Authenticator,
    ) -> Result<SaslOutcome, AuthenticationError> {
        match mem::replace(&mut self.state, SaslState::Failed) {
            SaslState::MechanismSelected(Mechanism::Scram(scram)) => {
                self.start_scram(scram, token, auth).await
            }
            SaslState::MechanismSelected(Mechanism::Plain) => {
                self.authenticate_plain(token, auth).await
            }
            SaslState::MechanismSelected(Mechanism::OauthBearer) => {
                self.authenticate_oauth(token, auth)
            }
            SaslState::TokenRejected(error) => Err(AuthenticationError::InvalidToken(error)),
            SaslState::AwaitingScramProof(exchange, user) => {
                let server_final = exchange.finish(token);
                let server_final = server_final
                    .ok_or_else(|| AuthenticationError::invalid_credentials(&user.name))?;
                user.check_credential(auth)?;
                self.complete(user, server_final.into_bytes())
            }
            SaslState::Idle | SaslState::Failed => Err(AuthenticationError::NoMechanism),
        }
    }

    pub(crate) fn take_newly_authenticated_user(&mut self) -> Option<AuthenticatedUser> {
        self.user.clone().filter(|_| mem::take(&mut self.is_newly_authenticated))
    }

    async fn start_scram(
        &mut self,
        scram: ScramMechanism,
        token: &[u8],
        auth: &Authenticator,
    ) -> Result<SaslOutcome, AuthenticationError> {
        let first = ClientFirstMessage::parse(token)
            .ok_or(AuthenticationError::Malformed("SCRAM client-first"))?;
        let (user, credential) =
            find_credential(Mechanism::Scram(scram), &first.user, auth).await?;
        let (exchange, server_first) =
            first.start_exchange(credential).ok_or(AuthenticationError::NoRandomness)?;
        self.state = SaslState::AwaitingScramProof(Box::new(exchange), user);
        Ok(SaslOutcome::Continue(server_first.into_bytes()))
    }

    async fn authenticate_plain(
        &mut self,
        token: &[u8],
        auth: &Authenticator,
    ) -> Result<SaslOutcome, AuthenticationError> {
        let (name, password) =
            plain::parse_message(token).ok_or(AuthenticationError::Malformed("PLAIN"))?;
        let (user, credential) = find_credential(Mechanism::Plain, name, auth).await?;
        if auth.passwords.verify(name, credential, password).await {
            user.check_credential(auth)?;
            self.complete(user, Vec::new())
        } else {
            Err(AuthenticationError::invalid_credentials(name))
        }
    }

    fn authenticate_oauth(
        &mut self,
        token: &[u8],
        auth: &Authenticator,
    ) -> Result<SaslOutcome, AuthenticationError> {
        let (token, authorization_id) = oauth::parse_client_response(token)
            .ok_or(AuthenticationError::Malformed("OAUTHBEARER"))?;
        let validator = auth.oauth.as_ref().ok_or(AuthenticationError::OauthDisabled)?;
        match validator.validate(token) {
            Ok(ValidToken { user: name, lifetime })
                if authorization_id.is_empty() || authorization_id == name =>
            {
                let expires_at = Some(Instant::now() + lifetime);
                let mechanism = Mechanism::OauthBearer;
                self.complete(
                    AuthenticatedUser { name, mechanism, expires_at, credential: None },
                    Vec::new(),
                )
            }
            Ok(_) => Err(AuthenticationError::AuthorizationIdMismatch),
            Err(reason) => {
                self.state = SaslState::TokenRejected(reason);
                Ok(SaslOutcome::Continue(oauth::INVALID_TOKEN_CHALLENGE.into()))
            }
        }
    }

    /// Completes a successful authentication.
    fn complete(
        &mut self,
        user: AuthenticatedUser,
        server_token: Vec<u8>,
    ) -> Result<SaslOutcome, AuthenticationError> {
        if self.user.as_ref().is_some_and(|previous| previous.name != user.name) {
            return Err(AuthenticationError::PrincipalChanged);
        }
        let lifetime =
            user.expires_at.map(|expires_at| expires_at.saturating_duration_since(Instant::now()));
        self.user = Some(user);
        self.is_newly_authenticated = true;
        self.state = SaslState::Idle;
        Ok(SaslOutcome::Authenticated(server_token, lifetime))
    }
}
