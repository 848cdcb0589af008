//! Finds the items that a request names more than once.

use std::collections::HashSet;
use std::hash::Hash;

/// Returns the names that occur more than once. Kafka rejects each with `INVALID_REQUEST`.
pub(super) fn find_duplicates<T: Copy + Eq + Hash>(names: impl Iterator<Item = T>) -> HashSet<T> {
    let mut seen = HashSet::new();
    names.filter(|name| !seen.insert(*name)).collect()
}

/// Returns the items without repetitions, so that a short request cannot multiply its response.
pub(super) fn distinct<T: Clone + Eq + Hash>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut seen = HashSet::new();
    items.into_iter().filter(|item| seen.insert(item.clone())).collect()
}
