//! Limits the number of concurrent API calls, so that no user can keep the others waiting.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum number of concurrent calls of one kind, and of those by one user. The memory of each
/// grows with the number of partitions.
const MAX_CALLS: usize = 3;
const MAX_CALLS_PER_USER: usize = 2;

/// The turns for one kind of call.
pub(super) struct CallTurns {
    all: Arc<Semaphore>,
    /// The semaphores of the users who have a turn or wait for one.
    by_user: Mutex<HashMap<String, Weak<Semaphore>>>,
}

/// The permission to run a call, until it is dropped.
pub(super) struct Turn {
    _user_permit: Option<OwnedSemaphorePermit>,
    _overall_permit: Option<OwnedSemaphorePermit>,
}

impl CallTurns {
    pub(super) fn new() -> Self {
        Self { all: Arc::new(Semaphore::new(MAX_CALLS)), by_user: Mutex::default() }
    }

    /// Waits for a user's turn.
    pub(super) async fn take(&self, user: &str) -> Turn {
        let user_permit = self.semaphore_of(user).acquire_owned().await.ok();
        let overall_permit = Arc::clone(&self.all).acquire_owned().await.ok();
        Turn { _user_permit: user_permit, _overall_permit: overall_permit }
    }

    fn semaphore_of(&self, user: &str) -> Arc<Semaphore> {
        let mut by_user = self.by_user.lock().unwrap_or_else(PoisonError::into_inner);
        by_user.retain(|_, semaphore| semaphore.strong_count() > 0);
        by_user.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
            let semaphore = Arc::new(Semaphore::new(MAX_CALLS_PER_USER));
            by_user.insert(user.to_owned(), Arc::downgrade(&semaphore));
            semaphore
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn one_user_cannot_take_all_turns() {
        let turns = CallTurns::new();
        let taken = ["a", "a", "a", "b", "c"].map(|user| turns.take(user).now_or_never());
        assert_eq!(taken.each_ref().map(Option::is_some), [true, true, false, true, false]);
    }
}
