//! A value for each user, in constant memory.

use std::sync::{Arc, OnceLock};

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_whose_hashes_collide_share_a_value_only_if_no_slot_is_left() {
        let users = PerUser::new(OnceLock::new);
        let first_user = |user| *users.get(u64::MAX - user * SLOTS).get_or_init(|| user);
        for _ in 0..2 {
            assert!((0..=PROBES).map(first_user).eq((0..PROBES).chain([0])));
        }
    }
}
