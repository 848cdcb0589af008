//! An ordered map with O(1) snapshots that copy nothing. A snapshot can be written out
//! incrementally while the map keeps changing.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};

/// A value whose entry in a [`SnapshotMap`] has a known cost.
pub(crate) trait Footprint<K> {
    /// Estimates the memory of the entry and of its indexes, in bytes.
    fn footprint(&self, key: &K) -> u64;

    /// Returns the size of the entry's names and byte strings, in bytes.
    fn content_bytes(&self, _key: &K) -> usize {
        0
    }

    /// Returns whether the entry also counts toward [`SnapshotMap::subtotal_bytes`].
    fn is_in_subtotal(_key: &K) -> bool {
        false
    }
}

/// What an entry adds to the totals of its map.
#[derive(Clone, Copy, Default)]
struct Cost {
    bytes: u64,
    content_bytes: usize,
}

impl Cost {
    fn of<K>(key: &K, value: &impl Footprint<K>) -> Self {
        Self { bytes: value.footprint(key), content_bytes: value.content_bytes(key) }
    }
}

/// A map that keeps changes in an overlay while a snapshot exists.
#[derive(Debug)]
pub(crate) struct SnapshotMap<K, V> {
    /// The map's contents. While a snapshot exists, this is the snapshot.
    base: BTreeMap<K, V>,
    /// The changes since the snapshot. `None` marks a removed key.
    ///
    /// Invariant: empty unless a snapshot exists.
    changes: BTreeMap<K, Option<V>>,
    has_snapshot: bool,
    /// The number of entries, including the changes. Invariant: that of `base`, unless a snapshot
    /// exists.
    len: u64,
    /// The total [`Footprint`] of the entries.
    bytes: u64,
    subtotal_bytes: u64,
    content_bytes: usize,
}

impl<K, V> Default for SnapshotMap<K, V> {
    fn default() -> Self {
        Self {
            base: BTreeMap::new(),
            changes: BTreeMap::new(),
            has_snapshot: false,
            len: 0,
            bytes: 0,
            subtotal_bytes: 0,
            content_bytes: 0,
        }
    }
}

impl<K: Ord + Clone, V: Clone + Footprint<K>> SnapshotMap<K, V> {
    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.get_key_value(key).map(|(_, value)| value)
    }

    pub(crate) fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        match self.changes.get_key_value(key) {
            Some((key, changed)) => Some((key, changed.as_ref()?)),
            None => self.base.get_key_value(key),
        }
    }

    /// Returns a mutable reference to a value, whose footprint must not change. While a snapshot
    /// exists, the first access copies the value.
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
        let old_cost = self.get(&key).map(|old| Cost::of(&key, old));
        self.len += u64::from(old_cost.is_none());
        self.recharge(&key, old_cost.unwrap_or_default(), Cost::of(&key, &value));
        if self.has_snapshot {
            self.changes.insert(key, Some(value));
        } else {
            self.base.insert(key, value);
        }
    }

    /// Removes a key, and returns whether it was present.
    pub(crate) fn remove(&mut self, key: &K) -> bool {
        let old_cost = if self.has_snapshot {
            let old_cost = self.get(key).map(|old| Cost::of(key, old));
            old_cost.inspect(|_| _ = self.changes.insert(key.clone(), None))
        } else {
            self.base.remove(key).map(|old| Cost::of(key, &old))
        };
        self.len -= u64::from(old_cost.is_some());
        self.recharge(key, old_cost.unwrap_or_default(), Cost::default());
        old_cost.is_some()
    }

    fn recharge(&mut self, key: &K, old: Cost, new: Cost) {
        self.bytes = self.bytes - old.bytes + new.bytes;
        self.content_bytes = self.content_bytes - old.content_bytes + new.content_bytes;
        if V::is_in_subtotal(key) {
            self.subtotal_bytes = self.subtotal_bytes - old.bytes + new.bytes;
        }
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Returns the total footprint of the entries, without the versions that a snapshot retains.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the part of [`bytes`](Self::bytes) that [`Footprint::is_in_subtotal`] selects.
    pub(crate) fn subtotal_bytes(&self) -> u64 {
        self.subtotal_bytes
    }

    /// Returns the total [`Footprint::content_bytes`] of the entries.
    pub(crate) fn content_bytes(&self) -> u64 {
        self.content_bytes as u64
    }

    /// Returns all entries from key `first` on, in order.
    pub(crate) fn iter_from(&self, first: K) -> impl Iterator<Item = (&K, &V)> + use<'_, K, V> {
        self.range(first..)
    }

    /// Returns the entries in a range, in order. Keys removed since the snapshot cost time only if
    /// they are within the range.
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

    /// Takes a snapshot. At most one may exist at a time.
    pub(crate) fn take_snapshot(&mut self) {
        assert!(!self.has_snapshot, "a snapshot already exists");
        debug_assert!(self.changes.is_empty());
        debug_assert_eq!(self.len, self.base.len() as u64);
        self.has_snapshot = true;
    }

    /// Returns the snapshot's entries after key `after`, or all of them, in order.
    pub(crate) fn iter_snapshot(&self, after: Option<&K>) -> impl Iterator<Item = (&K, &V)> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.base.range((start, Bound::Unbounded))
    }

    /// Looks up an entry in the snapshot.
    pub(crate) fn get_in_snapshot(&self, key: &K) -> Option<(&K, &V)> {
        self.base.get_key_value(key)
    }

    /// Releases the snapshot, merging up to `max_changes` changes per call. Returns `true` once it
    /// is fully released.
    pub(crate) fn release_snapshot(&mut self, max_changes: usize) -> bool {
        for _ in 0..max_changes {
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
    use straum_test_scale::scaled;

    use super::*;

    impl Footprint<u8> for u8 {
        fn footprint(&self, key: &u8) -> u64 {
            (*key).into()
        }
    }

    #[derive(Clone, Debug)]
    enum MapOp {
        Insert(u8, u8),
        Remove(u8),
        Update(u8, u8),
        TakeSnapshot,
        ReleaseSnapshot(usize),
    }

    fn map_op_strategy() -> impl Strategy<Value = MapOp> {
        prop_oneof![
            6 => (0..20_u8, any::<u8>()).prop_map(|(key, value)| MapOp::Insert(key, value)),
            2 => (0..20_u8, any::<u8>()).prop_map(|(key, value)| MapOp::Update(key, value)),
            3 => (0..20_u8).prop_map(MapOp::Remove),
            1 => Just(MapOp::TakeSnapshot),
            1 => (0..5_usize).prop_map(MapOp::ReleaseSnapshot),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(scaled(256)))]

        /// Compares the map with a `BTreeMap` model, and the snapshot with a clone of that model. A
        /// partially released snapshot is not read.
        #[test]
        fn matches_model_and_snapshot_is_immutable(
            ops in proptest::collection::vec(map_op_strategy(), 0..200),
        ) {
            let mut map = SnapshotMap::default();
            let mut model = BTreeMap::new();
            let mut snapshot: Option<BTreeMap<u8, u8>> = None;
            for op in ops {
                match op {
                    MapOp::Insert(key, value) => {
                        map.insert(key, value);
                        model.insert(key, value);
                    }
                    MapOp::Remove(key) => {
                        prop_assert_eq!(map.remove(&key), model.remove(&key).is_some());
                    }
                    MapOp::Update(key, value) => {
                        let changed = map.get_mut(&key);
                        let expected = model.get_mut(&key);
                        prop_assert_eq!(changed.is_some(), expected.is_some());
                        changed.into_iter().chain(expected).for_each(|old| *old = value);
                    }
                    MapOp::TakeSnapshot if !map.has_snapshot => {
                        map.take_snapshot();
                        snapshot = Some(model.clone());
                    }
                    MapOp::TakeSnapshot => {}
                    MapOp::ReleaseSnapshot(max_changes) => {
                        snapshot = None;
                        map.release_snapshot(max_changes);
                    }
                }
                let all: Vec<_> = map.iter_from(0).map(|(key, value)| (*key, *value)).collect();
                prop_assert_eq!(all, model.clone().into_iter().collect::<Vec<_>>());
                let from_7: Vec<_> = map.iter_from(7).map(|(key, _)| *key).collect();
                let expected: Vec<_> = model.range(7..).map(|(key, _)| *key).collect();
                prop_assert_eq!(from_7, expected);
                prop_assert!((0..20).all(|key| map.get(&key) == model.get(&key)));
                let bytes: u64 = model.keys().copied().map(u64::from).sum();
                prop_assert_eq!((map.len(), map.bytes()), (model.len() as u64, bytes));
                if let Some(snapshot) = &snapshot {
                    let after_3: Vec<_> = map.iter_snapshot(Some(&3)).collect();
                    prop_assert_eq!(after_3, snapshot.range(4..).collect::<Vec<_>>());
                }
            }
        }
    }
}
