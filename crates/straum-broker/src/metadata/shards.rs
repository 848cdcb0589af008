//! Coordinator shards. Consumer groups and transactional ids are hashed into 64 shards. In a
//! cluster, each shard has a register that names its coordinator.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use straum_engine::RegisterVersion;

use crate::metadata::registers::{COORDINATOR_PREFIX, GROUP_PREFIX};

/// The number of shards. Changing it would move groups between shards.
pub(crate) const SHARD_COUNT: usize = 64;

/// The contents of a shard's register.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardOwner {
    /// The instance id of the owner; `None` if the register was never written.
    pub(crate) broker: Option<i32>,
    /// The coordinator epoch: the version of the register. It increases with every change of owner.
    pub(crate) epoch: RegisterVersion,
}

/// The names of the shards' registers.
static REGISTER_NAMES: LazyLock<Vec<String>> = LazyLock::new(|| {
    (0..SHARD_COUNT).map(|shard| format!("{COORDINATOR_PREFIX}{shard:02}")).collect()
});

/// A set of consumer groups and transactional ids that have the same coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shard(usize);

impl Shard {
    /// The first shard. Its owner also runs the cluster's singleton tasks.
    pub(crate) const FIRST: Self = Self(0);

    /// Returns all shards, in order.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..SHARD_COUNT).map(Self)
    }

    /// Returns the shard's index, which is less than [`SHARD_COUNT`].
    pub(crate) fn index(self) -> usize {
        self.0
    }

    /// Returns the shard of a group id or a transactional id.
    pub fn for_id(id: &str) -> Self {
        Self(crc32c::crc32c(id.as_bytes()) as usize % SHARD_COUNT)
    }

    /// Returns the name of the register that holds the id of the shard's coordinator.
    pub fn register_name(self) -> &'static str {
        &REGISTER_NAMES[self.0]
    }

    /// Returns the shard whose owner is stored in this register.
    pub(crate) fn from_owner_register(name: &str) -> Option<Self> {
        let shard = name.strip_prefix(COORDINATOR_PREFIX)?.parse().ok()?;
        (shard < SHARD_COUNT).then_some(Self(shard))
    }

    /// Returns the prefix of the registers of the shard's groups and their members.
    pub(crate) fn groups_prefix(self) -> String {
        format!("{GROUP_PREFIX}{:02}/", self.0)
    }

    /// Assigns the shards to brokers, given as pairs of instance id and node id. Each shard goes to
    /// the broker with the highest weight (rendezvous hashing) that is below its quota. The load is
    /// therefore even, and few shards move when a broker joins or leaves. All releases must compute
    /// the same result.
    pub fn assign_to_brokers(brokers: &[(i32, i32)]) -> BTreeMap<Self, i32> {
        let quota = SHARD_COUNT.div_ceil(brokers.len().max(1));
        let mut counts = BTreeMap::new();
        let assign = |shard: Self| {
            let is_below_quota = |id: &i32| counts.get(id).is_none_or(|count| *count < quota);
            let free = brokers.iter().filter(|(id, _)| is_below_quota(id));
            let (id, _) = free.max_by_key(|(id, node_id)| (shard.weight(*node_id), *id))?;
            *counts.entry(*id).or_insert(0) += 1;
            Some((shard, *id))
        };
        Self::all().filter_map(assign).collect()
    }

    fn weight(self, node_id: i32) -> u64 {
        // The SplitMix64 finalizer, which spreads adjacent numbers (Steele et al., 2014).
        let mut bits = (self.0 as u64) << 32 | u64::from(node_id.cast_unsigned());
        bits = (bits ^ bits >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ bits >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ bits >> 31
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise brokers of different versions would move shards back and forth forever.
    #[test]
    fn shard_hashes_and_weights_are_stable_across_releases() {
        let shards = ["", "billing", "orders-eu", "é"].map(Shard::for_id);
        assert_eq!(shards.map(|shard| shard.0), [0, 8, 1, 28]);
        let weights = [2, 3].map(|node| Shard(5).weight(node));
        assert_eq!(weights, [0x56eb_0899_6e12_a330, 0x9b20_fbbd_fa12_163d]);
    }

    #[test]
    fn owner_registers_map_to_their_shards() {
        for shard in Shard::all() {
            assert_eq!(Shard::from_owner_register(shard.register_name()), Some(shard));
        }
        assert_eq!(Shard::from_owner_register("coordinator/64"), None);
    }

    #[test]
    fn assignment_is_balanced_and_few_shards_move_on_join() {
        let mut brokers = vec![(1, 1_234_567_890), (2, 987_654_321), (3, 555_555_555)];
        let before = Shard::assign_to_brokers(&brokers);
        brokers.push((4, 42));
        let after = Shard::assign_to_brokers(&brokers);
        let counts = |assignment: &BTreeMap<Shard, i32>| {
            [1, 2, 3, 4].map(|id| assignment.values().filter(|owner| **owner == id).count())
        };
        assert!(counts(&before)[..3].iter().all(|count| (20..=22).contains(count)));
        assert_eq!(counts(&after), [16; 4]);
        let moved = before.iter().filter(|(shard, id)| after[*shard] != **id).count();
        assert!(moved <= 24, "{moved}"); // The minimum is 16.
        assert!(Shard::assign_to_brokers(&[]).is_empty());
    }
}
