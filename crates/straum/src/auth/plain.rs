//! PLAIN (RFC 4616): the client sends its password, which is verified against its SCRAM credential.
//! That takes milliseconds, so concurrency is limited and successes are cached.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use ring::hmac;
use tokio::sync::Semaphore;

use crate::broker::handle::run_blocking;
use crate::metadata::credentials::{Credential, random};
use crate::metadata::secret::Secret;

/// The maximum number of concurrent password checks.
const MAX_CHECKS: usize = 2;

/// The user name and the password in a client's message. `None` if it is malformed, or its
/// authorization id is another user.
pub fn read(message: &[u8]) -> Option<(&str, &[u8])> {
    let mut fields = message.split(|byte| *byte == 0);
    let (acts_as, user, password) = (fields.next()?, fields.next()?, fields.next()?);
    let is_right = (acts_as.is_empty() || acts_as == user) && fields.next().is_none();
    let is_right = is_right && !user.is_empty() && !password.is_empty();
    Some((str::from_utf8(user).ok().filter(|_| is_right)?, password))
}

/// Checks passwords.
#[derive(Debug)]
pub struct Passwords {
    permits: Semaphore,
    /// A key that only this process knows.
    key: Option<hmac::Key>,
    /// An HMAC of each user's credential and verified password.
    right: Mutex<HashMap<String, hmac::Tag>>,
}

impl Default for Passwords {
    fn default() -> Self {
        let key = random::<32>().map(|key| hmac::Key::new(hmac::HMAC_SHA256, &key));
        Self { permits: Semaphore::new(MAX_CHECKS), key, right: Mutex::default() }
    }
}

impl Passwords {
    /// Whether a user has this password.
    pub async fn check(&self, user: &str, credential: Credential, password: &[u8]) -> bool {
        let code = self.key.as_ref().map(|key| {
            let mut code = hmac::Context::with_key(key);
            code.update(&credential.stored());
            code.update(password);
            code.sign()
        });
        let right = || self.right.lock().unwrap_or_else(PoisonError::into_inner);
        // Only this process can compute either HMAC, so the comparison's timing reveals nothing.
        let is_known =
            |code: &hmac::Tag| right().get(user).is_some_and(|it| it.as_ref() == code.as_ref());
        if code.as_ref().is_some_and(is_known) {
            return true;
        }
        let Ok(_permit) = self.permits.acquire().await else { return false };
        if code.as_ref().is_some_and(is_known) {
            return true; // A concurrent check has just verified it.
        }
        let password = Secret::from(password);
        let is_right = run_blocking(move || credential.is_for(&password)).await.unwrap_or(false);
        if let Some(code) = code.filter(|_| is_right) {
            right().insert(user.to_owned(), code);
        }
        is_right
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_may_have_any_bytes_but_zero_and_no_client_acts_for_another() {
        assert_eq!(read(b"\0a,b\0c:d \xff"), Some(("a,b", &b"c:d \xff"[..])));
        assert_eq!(read(b"a\0a\0p"), Some(("a", &b"p"[..])));
        for wrong in ["", "a", "\0a", "\0a\0", "\0\0p", "b\0a\0p", "\0a\0p\0"] {
            assert_eq!(read(wrong.as_bytes()), None, "{wrong:?}");
        }
    }
}
