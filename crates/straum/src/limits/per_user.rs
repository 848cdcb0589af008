//! A value for each user, in constant memory.

use std::sync::Arc;

/// The number of values over which users are spread.
const SLOTS: u64 = 1_024;

/// A value for each user. Users whose hashes collide share one.
#[derive(Debug)]
pub struct PerUser<T>(Vec<Arc<T>>);

impl<T> PerUser<T> {
    /// Creates all values with `create`.
    pub fn new(create: impl Fn() -> T) -> Self {
        Self((0..SLOTS).map(|_| Arc::new(create())).collect())
    }

    /// Returns the value of the user with this hash.
    pub fn get(&self, hash: u64) -> &Arc<T> {
        &self.0[(hash % SLOTS) as usize]
    }
}
