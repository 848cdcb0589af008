//! Rejects repeated actions. A browser silently sends a request again if its connection closes
//! before the response, so the page gives each call a random `Idempotency-Key` header.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, PoisonError};

use axum::http::{HeaderMap, StatusCode};

use crate::error::{ConsoleError, Result};

/// The number of keys that are remembered. A restart needs none, since it changes the CSRF token.
const MAX_KEYS: usize = 16_384;

const REPEATED_MESSAGE: &str = "The broker received this change, but its response was lost. \
                                Check the result before you try again.";

/// The hashed keys of the most recent actions.
#[derive(Default)]
pub(super) struct IdempotencyKeys {
    hasher: RandomState,
    hashes: Mutex<VecDeque<u64>>,
}

impl IdempotencyKeys {
    /// Records the key of an action that is about to start. Fails if it has been used.
    pub(super) fn claim(&self, headers: &HeaderMap) -> Result<()> {
        let Some(key) = headers.get("idempotency-key") else { return Ok(()) };
        let hash = self.hasher.hash_one(key);
        let mut hashes = self.hashes.lock().unwrap_or_else(PoisonError::into_inner);
        if hashes.contains(&hash) {
            return Err(ConsoleError::new(StatusCode::CONFLICT, REPEATED_MESSAGE));
        }
        hashes.truncate(MAX_KEYS - 1);
        hashes.push_front(hash);
        Ok(())
    }
}
