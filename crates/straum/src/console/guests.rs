//! Logins at the console. A browser has a random cookie, and the broker's session of its user stays here.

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
use crate::console::ask::{Guest, Problem, check};
use crate::metadata::credentials::{Scram, random};
use crate::metadata::image::MetadataImage;

/// The largest number of logins. Another one ends that which was used least lately.
const MAX_LOGINS: usize = 100;

/// A login that was not used for so long ends.
const LOGIN_TIMEOUT: Duration = Duration::from_hours(8);

/// A login: its user with the credentials, and when it was last used.
struct Login {
    guest: Guest,
    user: String,
    credentials: [RegisterVersion; 2],
    used: Instant,
}

/// All logins, by their cookies.
#[derive(Default)]
pub(super) struct Guests(Mutex<HashMap<String, Login>>);

/// A text that nobody can guess.
pub(super) fn secret() -> Result<String, Problem> {
    let none = || Problem(StatusCode::INTERNAL_SERVER_ERROR, "There are no random bytes.".into());
    Ok(URL_SAFE_NO_PAD.encode(random::<24>().ok_or_else(none)?))
}

/// The versions of a user's credentials. They change with the password, and if the user is recreated.
fn credentials(image: &MetadataImage, user: &str) -> [RegisterVersion; 2] {
    Scram::ALL.map(|scram| image.users().version(scram, user))
}

impl Guests {
    /// Logs in a guest whose session begins with that. Returns the cookie.
    pub(super) async fn log_in(
        &self,
        guest: Guest,
        user: &str,
        password: &str,
    ) -> Result<String, Problem> {
        let image = guest.server.broker.barrier().await.map_err(CloseConnection::from)?;
        let credentials = credentials(&image, user);
        let mechanism = StrBytes::from_static_str("PLAIN");
        let chosen = SaslHandshakeRequest::default().with_mechanism(mechanism);
        check(guest.ask(1, &chosen).await?.error_code)?;
        let token = format!("\0{user}\0{password}").into_bytes();
        let token = SaslAuthenticateRequest::default().with_auth_bytes(token.into());
        if guest.ask(2, &token).await?.error_code != 0 {
            let words = "There is no such user, or the password is another one.";
            return Err(Problem(StatusCode::UNAUTHORIZED, words.into()));
        }
        let cookie = secret()?;
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let oldest =
            all.iter().min_by_key(|(_, login)| login.used).map(|(cookie, _)| cookie.clone());
        if let Some(oldest) = oldest.filter(|_| all.len() >= MAX_LOGINS) {
            all.remove(&oldest);
        }
        let (user, now) = (user.to_owned(), Instant::now());
        all.insert(cookie.clone(), Login { guest, user, credentials, used: now });
        Ok(cookie)
    }

    /// The guest with this cookie, and the user's name. `None` if the login has ended, or the user was removed or has
    /// another password.
    pub(super) fn find(&self, cookie: &str) -> Option<(Guest, String)> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, login| login.used.elapsed() < LOGIN_TIMEOUT);
        let login = all.get_mut(cookie)?;
        login.used = Instant::now();
        let current = credentials(&login.guest.server.broker.image(), &login.user);
        (current == login.credentials).then(|| (login.guest.clone(), login.user.clone()))
    }

    pub(super) fn log_out(&self, cookie: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(cookie);
    }
}
