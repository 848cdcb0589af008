//! PLAIN (RFC 4616): the client sends its password, which is verified against its SCRAM credential.
//! Verification takes milliseconds, so its concurrency is limited and successes are cached.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use aws_lc_rs::hmac;
use straum_protocol::scram::{ScramCredential, secure_random};
use straum_protocol::secret::Secret;
use tokio::sync::Semaphore;

use crate::broker::handle::run_blocking;
use crate::metadata::credentials::encode_credential;

/// The maximum number of concurrent password checks.
const MAX_CONCURRENT_CHECKS: usize = 2;

/// Parses a client's message into the username and password. Returns `None` if it is malformed, or
/// if the authorization id differs from the username.
pub fn parse_message(message: &[u8]) -> Option<(&str, &[u8])> {
    let mut fields = message.split(|byte| *byte == 0);
    let authorization_id = fields.next()?;
    let user = fields.next()?;
    let password = fields.next()?;
    let is_valid =
        (authorization_id.is_empty() || authorization_id == user) && fields.next().is_none();
    let is_valid = is_valid && !user.is_empty() && !password.is_empty();
    Some((str::from_utf8(user).ok().filter(|_| is_valid)?, password))
}

/// A password verifier that caches successful checks.
#[derive(Debug)]
pub(crate) struct PasswordVerifier {
    permits: Arc<Semaphore>,
    /// A random HMAC key that never leaves this process.
    key: Option<hmac::Key>,
    /// An HMAC of each user's credential and verified password.
    verified: Mutex<HashMap<String, hmac::Tag>>,
}

impl Default for PasswordVerifier {
    fn default() -> Self {
        let key = secure_random::<32>().map(|key| hmac::Key::new(hmac::HMAC_SHA256, &key));
        let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_CHECKS));
        Self { permits, key, verified: Mutex::default() }
    }
}

impl PasswordVerifier {
    /// Returns whether `password` matches the user's credential.
    pub(crate) async fn verify(
        &self,
        user: &str,
        credential: ScramCredential,
        password: &[u8],
    ) -> bool {
        let tag = self.key.as_ref().map(|key| {
            let mut context = hmac::Context::with_key(key);
            context.update(&encode_credential(&credential));
            context.update(password);
            context.sign()
        });
        let verified = || self.verified.lock().unwrap_or_else(PoisonError::into_inner);
        // Only this process can compute either HMAC, so the comparison's timing reveals nothing.
        let is_cached = |tag: &hmac::Tag| {
            verified().get(user).is_some_and(|cached| cached.as_ref() == tag.as_ref())
        };
        if tag.as_ref().is_some_and(is_cached) {
            return true;
        }
        let Ok(permit) = Arc::clone(&self.permits).acquire_owned().await else { return false };
        if tag.as_ref().is_some_and(is_cached) {
            return true; // A concurrent check has just verified it.
        }
        let password = Secret::from(password);
        // The check continues if the client disconnects, so it owns the permit.
        let check = run_blocking(move || (credential.verify_password(&password), permit)).await;
        let is_valid = check.as_ref().is_ok_and(|(is_valid, _)| *is_valid);
        if let Some(tag) = tag.filter(|_| is_valid) {
            verified().insert(user.to_owned(), tag);
        }
        is_valid
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use straum_protocol::scram::ScramMechanism;

    use super::*;

    #[test]
    fn check_counts_until_it_ends_although_its_client_has_hung_up() {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build();
        let runtime = runtime.unwrap();
        let _context = runtime.enter();
        // The check cannot end while this occupies the only thread.
        let (_release, released) = std::sync::mpsc::channel::<()>();
        runtime.spawn_blocking(move || released.recv());
        let verifier = PasswordVerifier::default();
        let credential = ScramCredential::from_password(ScramMechanism::Sha256, b"secret").unwrap();

        assert_eq!(verifier.verify("alice", credential, b"guess").now_or_never(), None);

        assert_eq!(verifier.permits.available_permits(), MAX_CONCURRENT_CHECKS - 1);
    }

    #[test]
    fn parse_accepts_any_password_byte_but_nul_and_rejects_impersonation() {
        assert_eq!(parse_message(b"\0a,b\0c:d \xff"), Some(("a,b", &b"c:d \xff"[..])));
        assert_eq!(parse_message(b"a\0a\0p"), Some(("a", &b"p"[..])));
        for invalid in ["", "a", "\0a", "\0a\0", "\0\0p", "b\0a\0p", "\0a\0p\0"] {
            assert_eq!(parse_message(invalid.as_bytes()), None, "{invalid:?}");
        }
    }
}
