//! Finds the items that a request names more than once.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;

use kafka_protocol::messages::TopicName;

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

/// Like [`distinct`], for the partition indexes of topics. Each entry of a topic remains.
pub(super) fn distinct_partitions<'a>(
    topics: impl Iterator<Item = (&'a TopicName, &'a Vec<i32>)>,
) -> Vec<(TopicName, Vec<i32>)> {
    let mut seen = HashMap::<_, HashSet<_>>::new();
    let topics = topics.map(|(name, indexes)| {
        let seen = seen.entry(name).or_default();
        (name.clone(), indexes.iter().copied().filter(|index| seen.insert(*index)).collect())
    });
    topics.collect()
}
