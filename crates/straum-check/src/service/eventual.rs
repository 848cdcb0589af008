//! `lww-kv`: an eventually consistent, replicated, last-write-wins key-value store.
//!
//! As in Maelstrom's `service.clj`, each request first merges one random replica into another, then
//! executes on a random replica. Writes are timestamped by the replica's Lamport clock.

use std::array;
use std::collections::{HashMap, VecDeque};

use fastrand::Rng;

use super::json::{CanonicalKey, JsonValue};
use super::request::{Evaluation, KvOperation, ServiceReply};

const REPLICAS: usize = 5;

#[derive(Debug)]
pub(super) struct LastWriteWinsStore {
    rng: Rng,
    replicas: [Replica; REPLICAS],
}

#[derive(Debug, Default)]
struct Replica {
    /// The timestamp of the next write.
    clock: u64,
    values: HashMap<CanonicalKey, TimestampedValue>,
    /// The changed keys in order, excluding changes that all other replicas have merged.
    changelog: VecDeque<CanonicalKey>,
    /// The number of entries trimmed from the front of `changelog`.
    trimmed: u64,
    /// The number of changes that each other replica has merged.
    merged_by: [u64; REPLICAS],
}

#[derive(Clone, Debug)]
struct TimestampedValue {
    timestamp: u64,
    value: JsonValue,
}

impl LastWriteWinsStore {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: Rng::with_seed(seed), replicas: array::from_fn(|_| Replica::default()) }
    }

    pub(super) fn apply(&mut self, key: CanonicalKey, operation: &KvOperation) -> ServiceReply {
        let from = self.random_replica();
        let into = self.random_replica();
        self.merge(from, into);
        let replica = self.random_replica();
        self.replicas[replica].apply(key, operation)
    }

    fn random_replica(&mut self) -> usize {
        self.rng.usize(..REPLICAS)
    }

    /// Merges one replica into another, transferring only the changes since their last merge.
    fn merge(&mut self, from: usize, into: usize) {
        if from == into {
            return;
        }
        let clock = self.replicas[from].clock;
        let changes = self.replicas[from].take_changes_for(into);
        self.replicas[from].trim_changelog(from);
        let into = &mut self.replicas[into];
        into.clock = into.clock.max(clock);
        for (key, stamped) in changes {
            into.merge_entry(key, stamped);
        }
    }
}

impl Replica {
    fn apply(&mut self, key: CanonicalKey, operation: &KvOperation) -> ServiceReply {
        let Evaluation { reply, written } =
            operation.evaluate(self.values.get(&key).map(|stamped| &stamped.value));
        if let Some(value) = written {
            let timestamp = self.clock;
            self.clock += 1;
            self.set(key, TimestampedValue { timestamp, value });
        }
        reply
    }

    fn set(&mut self, key: CanonicalKey, stamped: TimestampedValue) {
        self.changelog.push_back(key.clone());
        self.values.insert(key, stamped);
    }

    fn merge_entry(&mut self, key: CanonicalKey, stamped: TimestampedValue) {
        if self.values.get(&key).is_none_or(|local| stamped.supersedes(local)) {
            self.set(key, stamped);
        }
    }

    /// Returns the changes that `peer` has not merged yet, and marks them as merged.
    fn take_changes_for(&mut self, peer: usize) -> Vec<(CanonicalKey, TimestampedValue)> {
        let already_merged =
            usize::try_from(self.merged_by[peer] - self.trimmed).unwrap_or(usize::MAX);
        let keys = self.changelog.iter().skip(already_merged);
        let changes =
            keys.filter_map(|key| Some((key.clone(), self.values.get(key)?.clone()))).collect();
        self.merged_by[peer] = self.trimmed + self.changelog.len() as u64;
        changes
    }

    /// Trims the changes that all other replicas have merged.
    fn trim_changelog(&mut self, own_index: usize) {
        let others = self.merged_by.iter().enumerate().filter(|(peer, _)| *peer != own_index);
        let merged = others.map(|(_, merged)| *merged).min().unwrap_or(0);
        while self.trimmed < merged {
            self.changelog.pop_front();
            self.trimmed += 1;
        }
    }
}

impl TimestampedValue {
    /// Returns whether this write supersedes `other`. Ties are broken by comparing the JSON text,
    /// so all replicas agree.
    fn supersedes(&self, other: &Self) -> bool {
        (self.timestamp, self.value.text()) > (other.timestamp, other.value.text())
    }
}

#[cfg(test)]
mod tests {
    use straum_test_scale::scaled;

    use super::*;

    fn key() -> CanonicalKey {
        "\"x\"".into()
    }

    fn write(store: &mut LastWriteWinsStore, value: u64) {
        store.apply(key(), &KvOperation::Write(JsonValue::new(&value.to_string())));
    }

    fn read(store: &mut LastWriteWinsStore) -> Option<u64> {
        match store.apply(key(), &KvOperation::Read) {
            ServiceReply::ReadOk(value) => value.text().parse().ok(),
            _ => None,
        }
    }

    fn gossip(store: &mut LastWriteWinsStore) {
        (0..1000).for_each(|_| {
            read(store);
        });
    }

    #[test]
    fn write_becomes_visible_eventually() {
        let mut store = LastWriteWinsStore::new(1);
        write(&mut store, 1);
        let early: Vec<_> = (0..5).map(|_| read(&mut store)).collect();
        assert!(early.contains(&None), "{early:?}");
        gossip(&mut store);
        assert!((0..20).all(|_| read(&mut store) == Some(1)));
    }

    #[test]
    fn replicas_converge() {
        for seed in 0..u64::from(scaled(50)) {
            let mut store = LastWriteWinsStore::new(seed);
            (0..10).for_each(|value| write(&mut store, value));
            gossip(&mut store);
            let agreed = read(&mut store);
            assert!(agreed.is_some());
            assert!((0..20).all(|_| read(&mut store) == agreed));
        }
    }

    #[test]
    fn newer_write_can_lose_to_older_write() {
        let lost = |seed| {
            let mut store = LastWriteWinsStore::new(seed);
            (0..10).for_each(|value| write(&mut store, value));
            gossip(&mut store);
            read(&mut store) != Some(9)
        };
        assert!((0..50).any(lost));
    }

    #[test]
    fn write_supersedes_values_seen_by_its_replica() {
        let mut store = LastWriteWinsStore::new(1);
        for value in 0..50 {
            write(&mut store, value);
            gossip(&mut store);
            assert_eq!(read(&mut store), Some(value));
        }
    }

    #[test]
    fn fully_merged_changes_are_trimmed() {
        let mut store = LastWriteWinsStore::new(1);
        (0..10_000).for_each(|value| write(&mut store, value));
        gossip(&mut store);
        assert!(store.replicas.iter().all(|replica| replica.changelog.is_empty()));
    }
}
