//! A value for each user, in constant memory, and a lock that users take in turns.

use std::sync::{Arc, OnceLock};

use tokio::sync::{Mutex, MutexGuard};

/// The number of values over which users are spread.
const SLOTS: u64 = 1_024;

/// The number of consecutive slots in which a user looks for one of its own.
const PROBES: u64 = 8;

/// A value for each user. Slots are never released, so once there have been hundreds of users,
/// later ones may share a value with another.
#[derive(Debug)]
pub(crate) struct PerUser<T>(Vec<Slot<T>>);

#[derive(Debug)]
struct Slot<T> {
    owner: OnceLock<u64>,
    value: Arc<T>,
}

impl<T> PerUser<T> {
    /// Creates all values with `create`.
    pub(crate) fn new(create: impl Fn() -> T) -> Self {
        Self(
            (0..SLOTS)
                .map(|_| Slot { owner: OnceLock::new(), value: Arc::new(create()) })
                .collect(),
        )
    }

    /// Returns the value of the user with this hash.
    pub(crate) fn get(&self, hash: u64) -> &Arc<T> {
        let slot = |offset| &self.0[(hash.wrapping_add(offset) % SLOTS) as usize];
        let own = (0..PROBES).map(slot).find(|slot| *slot.owner.get_or_init(|| hash) == hash);
        &own.unwrap_or_else(|| slot(0)).value
    }
}

/// A lock that is granted to users in round-robin order, however many requests each has waiting.
#[derive(Debug)]
pub struct FairLock {
    /// Admits one request of each user to the queue of `shared`.
    users: PerUser<Mutex<()>>,
    shared: Mutex<()>,
}

/// Holds a [`FairLock`] until it is dropped.
#[derive(Debug)]
pub struct FairLockGuard<'a> {
    _shared: MutexGuard<'a, ()>,
    _user: MutexGuard<'a, ()>,
}

impl Default for FairLock {
    fn default() -> Self {
        Self { users: PerUser::new(Mutex::default), shared: Mutex::default() }
    }
}

impl FairLock {
    /// Waits for the turn of the user with this hash.
    pub async fn lock(&self, hash: u64) -> FairLockGuard<'_> {
        let user = self.users.get(hash).lock().await;
        FairLockGuard { _shared: self.shared.lock().await, _user: user }
    }

    /// Returns whether the user with this hash holds the lock or is waiting for it.
    pub(crate) fn is_wanted_by(&self, hash: u64) -> bool {
        self.users.get(hash).try_lock().is_err()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::future::join_all;

    use super::*;

    #[test]
    fn users_whose_hashes_collide_share_a_value_only_if_no_slot_is_left() {
        let users = PerUser::new(OnceLock::new);
        let first_user = |user| *users.get(u64::MAX - user * SLOTS).get_or_init(|| user);
        for _ in 0..2 {
            assert!((0..=PROBES).map(first_user).eq((0..PROBES).chain([0])));
        }
    }

    #[tokio::test]
    async fn user_does_not_wait_for_the_backlog_of_another() {
        let (lock, order) = (FairLock::default(), RefCell::new(Vec::new()));
        join_all([1, 1, 1, 1, 2, 2].map(async |user| {
            let _guard = lock.lock(user).await;
            order.borrow_mut().push(user);
            tokio::task::yield_now().await;
        }))
        .await;
        assert_eq!(order.into_inner(), [1, 2, 1, 2, 1, 1]);
    }
}
