//! A map with snapshots. Taking one needs one step and copies nothing. It is written out a piece at a time while the
//! map goes on to change.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};

/// A map, and its changes since the snapshot.
#[derive(Debug)]
pub(crate) struct SnapshotMap<K, V> {
    /// The map. While there is a snapshot, this is the snapshot.
    base: BTreeMap<K, V>,
    /// The changes since then. None for a key that was removed.
    ///
    /// Invariant: empty without a snapshot.
    changes: BTreeMap<K, Option<V>>,
    has_snapshot: bool,
}

impl<K, V> Default for SnapshotMap<K, V> {
    fn default() -> Self {
        Self { base: BTreeMap::new(), changes: BTreeMap::new(), has_snapshot: false }
    }
}

impl<K: Ord + Clone, V: Clone> SnapshotMap<K, V> {
    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        match self.changes.get(key) {
            Some(changed) => changed.as_ref(),
            None => self.base.get(key),
        }
    }

    /// A value that may be changed. While there is a snapshot, it is copied with the first change.
    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        if !self.has_snapshot {
            return self.base.get_mut(key);
        }
        if !self.changes.contains_key(key) {
            let (key, value) = self.base.get_key_value(key)?;
            self.changes.insert(key.clone(), Some(value.clone()));
        }
        self.changes.get_mut(key)?.as_mut()
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        if self.has_snapshot {
            self.changes.insert(key, Some(value));
        } else {
            self.base.insert(key, value);
        }
    }

    /// Removes a key. Returns whether it was there.
    pub(crate) fn remove(&mut self, key: &K) -> bool {
        if !self.has_snapshot {
            return self.base.remove(key).is_some();
        }
        if self.get(key).is_none() {
            return false;
        }
        self.changes.insert(key.clone(), None);
        true
    }

    /// Removes all entries whose value is not wanted. There must be no snapshot.
    pub(crate) fn retain(&mut self, mut is_wanted: impl FnMut(&V) -> bool) {
        assert!(!self.has_snapshot, "a snapshot stays as it is");
        self.base.retain(|_, value| is_wanted(value));
    }

    /// The approximate number of keys.
    pub(crate) fn count(&self) -> u64 {
        (self.base.len() + self.changes.len()) as u64
    }

    /// All entries from a key on, in order.
    pub(crate) fn from(&self, first: K) -> impl Iterator<Item = (&K, &V)> + use<'_, K, V> {
        self.range(first..)
    }

    /// The entries in a range, in order. Keys that were removed since the snapshot cost time only inside the range.
    pub(crate) fn range<R: RangeBounds<K> + Clone>(
        &self,
        range: R,
    ) -> impl Iterator<Item = (&K, &V)> + use<'_, K, V, R> {
        let mut base = self.base.range(range.clone()).peekable();
        let mut changes = self.changes.range(range).peekable();
        std::iter::from_fn(move || {
            loop {
                let (key, value) = match (base.peek(), changes.peek()) {
                    (Some((key, _)), Some((other, _))) if key < other => base.next()?,
                    (_, Some((other, _))) => {
                        base.next_if(|(key, _)| key == other);
                        let (key, value) = changes.next()?;
                        let Some(value) = value else { continue };
                        (key, value)
                    }
                    _ => base.next()?,
                };
                return Some((key, value));
            }
        })
    }

    pub(crate) fn has_snapshot(&self) -> bool {
        self.has_snapshot
    }

    /// Takes a snapshot. There may be only one.
    pub(crate) fn take_snapshot(&mut self) {
        assert!(!self.has_snapshot, "there is a snapshot already");
        self.has_snapshot = true;
    }

    /// The entries of the snapshot behind a key, in order. All of them, if there is no key.
    pub(crate) fn snapshot(&self, after: Option<&K>) -> impl Iterator<Item = (&K, &V)> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.base.range((start, Bound::Unbounded))
    }

    /// An entry of the snapshot.
    pub(crate) fn in_snapshot(&self, key: &K) -> Option<(&K, &V)> {
        self.base.get_key_value(key)
    }

    /// Releases the snapshot, about `most_changes` at a time. Returns whether it is gone.
    pub(crate) fn release_snapshot(&mut self, most_changes: usize) -> bool {
        for _ in 0..most_changes {
            let Some((key, value)) = self.changes.pop_first() else { break };
            match value {
                Some(value) => _ = self.base.insert(key, value),
                None => _ = self.base.remove(&key),
            }
        }
        self.has_snapshot &= !self.changes.is_empty();
        !self.has_snapshot
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Insert(u8, u8),
        Remove(u8),
        Change(u8, u8),
        Take,
        Release(usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            6 => (0..20_u8, any::<u8>()).prop_map(|(key, value)| Step::Insert(key, value)),
            2 => (0..20_u8, any::<u8>()).prop_map(|(key, value)| Step::Change(key, value)),
            3 => (0..20_u8).prop_map(Step::Remove),
            1 => Just(Step::Take),
            1 => (0..5_usize).prop_map(Step::Release),
        ]
    }

    proptest! {
        /// Compares with a plain map, and with a copy of it while there is a snapshot. A snapshot that is being
        /// released is not read.
        #[test]
        fn it_is_a_map_and_the_snapshot_stays_as_it_was(steps in proptest::collection::vec(step(), 0..200)) {
            let mut map = SnapshotMap::default();
            let mut model = BTreeMap::new();
            let mut copy: Option<BTreeMap<u8, u8>> = None;
            for step in steps {
                match step {
                    Step::Insert(key, value) => {
                        map.insert(key, value);
                        model.insert(key, value);
                    }
                    Step::Remove(key) => prop_assert_eq!(map.remove(&key), model.remove(&key).is_some()),
                    Step::Change(key, value) => {
                        let (changed, right) = (map.get_mut(&key), model.get_mut(&key));
                        prop_assert_eq!(changed.is_some(), right.is_some());
                        changed.into_iter().chain(right).for_each(|old| *old = value);
                    }
                    Step::Take if !map.has_snapshot => {
                        map.take_snapshot();
                        copy = Some(model.clone());
                    }
                    Step::Take => {}
                    Step::Release(most) => {
                        copy = None;
                        map.release_snapshot(most);
                    }
                }
                let all: Vec<_> = map.from(0).map(|(key, value)| (*key, *value)).collect();
                prop_assert_eq!(all, model.clone().into_iter().collect::<Vec<_>>());
                let from_7: Vec<_> = map.from(7).map(|(key, _)| *key).collect();
                prop_assert_eq!(from_7, model.range(7..).map(|(key, _)| *key).collect::<Vec<_>>());
                prop_assert!((0..20).all(|key| map.get(&key) == model.get(&key)));
                if let Some(copy) = &copy {
                    let behind: Vec<_> = map.snapshot(Some(&3)).map(|(key, value)| (*key, *value)).collect();
                    prop_assert_eq!(behind, copy.range(4..).map(|(key, value)| (*key, *value)).collect::<Vec<_>>());
                }
            }
        }
    }
}
