//! Sessions of signed-in users. The browser holds only a random cookie; the authenticated Kafka
//! session stays in the broker.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kafka_protocol::messages::{SaslAuthenticateRequest, SaslHandshakeRequest};
use kafka_protocol::protocol::StrBytes;
use straum_engine::RegisterVersion;
use tokio::time::Instant;

use crate::api::call::CloseConnection;
use crate::console::client::{ConsoleError, ConsoleSession, check_error_code};
use crate::metadata::credentials::{ScramMechanism, secure_random};
use crate::metadata::image::MetadataImage;

/// The maximum number of sessions. A further sign-in evicts the least recently used one.
const MAX_SESSIONS: usize = 100;

/// The idle time after which a session expires.
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_hours(8);

/// A signed-in user's session, with the versions of the user's credentials at sign-in.
struct SessionEntry {
    session: ConsoleSession,
    user: String,
    credential_versions: [RegisterVersion; 2],
    last_used_at: Instant,
}

/// The sessions of signed-in users, keyed by cookie.
#[derive(Default)]
pub(super) struct SessionStore(Mutex<HashMap<String, SessionEntry>>);

/// Generates an unguessable, URL-safe token.
pub(super) fn random_token() -> Result<String, ConsoleError> {
    let rng_error = || {
        ConsoleError(StatusCode::INTERNAL_SERVER_ERROR, "Failed to generate a random token.".into())
    };
    Ok(URL_SAFE_NO_PAD.encode(secure_random::<24>().ok_or_else(rng_error)?))
}

/// Returns the versions of a user's credentials, which change when the password changes or the user
/// is recreated.
fn credential_versions(image: &MetadataImage, user: &str) -> [RegisterVersion; 2] {
    ScramMechanism::ALL.map(|scram| image.users().credential_version(scram, user))
}

impl SessionStore {
    /// Authenticates a new session with SASL/PLAIN and returns its cookie.
    pub(super) async fn sign_in(
        &self,
        session: ConsoleSession,
        user: &str,
        password: &str,
    ) -> Result<String, ConsoleError> {
        let image = session.server.broker.read_barrier().await.map_err(CloseConnection::from)?;
        let credential_versions = credential_versions(&image, user);
        let mechanism = StrBytes::from_static_str("PLAIN");
        let handshake = SaslHandshakeRequest::default().with_mechanism(mechanism);
        check_error_code(session.send(1, &handshake).await?.error_code)?;
        let token = format!("\0{user}\0{password}").into_bytes();
        let token = SaslAuthenticateRequest::default().with_auth_bytes(token.into());
        if session.send(2, &token).await?.error_code != 0 {
            let message = "Invalid username or password.";
            return Err(ConsoleError(StatusCode::UNAUTHORIZED, message.into()));
        }
        let cookie = random_token()?;
        let mut sessions = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let oldest = sessions
            .iter()
            .min_by_key(|(_, entry)| entry.last_used_at)
            .map(|(cookie, _)| cookie.clone());
        if let Some(oldest) = oldest.filter(|_| sessions.len() >= MAX_SESSIONS) {
            sessions.remove(&oldest);
        }
        let (user, now) = (user.to_owned(), Instant::now());
        sessions.insert(
            cookie.clone(),
            SessionEntry { session, user, credential_versions, last_used_at: now },
        );
        Ok(cookie)
    }

    /// Returns the session and username for a cookie, or `None` if the session has ended, the user
    /// was deleted, or the password has changed.
    pub(super) fn find(&self, cookie: &str) -> Option<(ConsoleSession, String)> {
        let mut sessions = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        sessions.retain(|_, entry| entry.last_used_at.elapsed() < SESSION_IDLE_TIMEOUT);
        let entry = sessions.get_mut(cookie)?;
        entry.last_used_at = Instant::now();
        let current = credential_versions(&entry.session.server.broker.image(), &entry.user);
        (current == entry.credential_versions).then(|| (entry.session.clone(), entry.user.clone()))
    }

    pub(super) fn sign_out(&self, cookie: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(cookie);
    }
}
