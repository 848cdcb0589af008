//! Shards: consumer groups and transactional ids, hashed into 64 sets. In a cluster each shard has
//! a register that names the broker that coordinates it.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use straum_engine::RegisterVersion;

use crate::metadata::registers::{COORDINATOR_PREFIX, GROUP_PREFIX, MEMBER_PREFIX, REST_PREFIX};

/// The number of shards. Changing it would move groups between shards.
pub const SHARD_COUNT: usize = 64;

/// The contents of a shard's register.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardOwner {
    /// The instance id of the owner; `None` if the register was never written.
    pub broker: Option<i32>,
    /// The coordinator epoch: the version of the register. Every change of owner raises it.
    pub epoch: RegisterVersion,
}

/// The names of the shards' registers.
static REGISTERS: LazyLock<Vec<String>> = LazyLock::new(|| {
    (0..SHARD_COUNT).map(|shard| format!("{COORDINATOR_PREFIX}{shard:02}")).collect()
});

/// A shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shard(usize);

impl Shard {
    /// The first shard. Its owner also runs the cluster's singleton tasks.
    pub const FIRST: Self = Self(0);

    /// All shards, in order.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..SHARD_COUNT).map(Self)
    }

    /// The shard's number, below [`SHARD_COUNT`].
    pub fn index(self) -> usize {
        self.0
    }

    /// The shard of a consumer group or a transactional id.
    pub fn of(name: &str) -> Self {
        Self(crc32c::crc32c(name.as_bytes()) as usize % SHARD_COUNT)
    }

    /// The name of the register with the id of the broker that coordinates the shard.
    pub fn register(self) -> &'static str {
        &REGISTERS[self.0]
    }

    /// The shard that has this register.
    pub fn of_register(name: &str) -> Option<Self> {
        let shard = name.strip_prefix(COORDINATOR_PREFIX)?.parse().ok()?;
        (shard < SHARD_COUNT).then_some(Self(shard))
    }

    /// The shard of the group that a group or member register belongs to.
    pub fn of_groups_register(name: &str) -> Option<Self> {
        if let Some(rest) = name.strip_prefix(REST_PREFIX) {
            return Self::of_groups_register(rest.split_once('/')?.1);
        }
        if let Some(group) = name.strip_prefix(GROUP_PREFIX) {
            return Some(Self::of(group));
        }
        let (length, rest) = name.strip_prefix(MEMBER_PREFIX)?.split_once('/')?;
        Some(Self::of(rest.get(..length.parse().ok()?)?))
    }

    /// Assigns the shards to brokers, given as instance id and node id. Each shard goes to the
    /// broker with the highest weight (rendezvous hashing) that is below its quota. So the load is
    /// even, and few shards move when a broker joins or leaves. All releases must compute the same
    /// result.
    pub fn share_out(brokers: &[(i32, i32)]) -> BTreeMap<Self, i32> {
        let full = SHARD_COUNT.div_ceil(brokers.len().max(1));
        let mut counts = BTreeMap::new();
        let find = |shard: Self| {
            let free = brokers.iter().filter(|(id, _)| counts.get(id).is_none_or(|it| *it < full));
            let (id, _) = free.max_by_key(|(id, node_id)| (shard.weight(*node_id), *id))?;
            *counts.entry(*id).or_insert(0) += 1;
            Some((shard, *id))
        };
        Self::all().filter_map(find).collect()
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
    use crate::metadata::registers::member_register;

    /// Brokers of two versions would else hand shards to and fro for ever.
    #[test]
    fn shards_and_weights_are_those_of_the_release_before() {
        let shards = ["", "billing", "orders-eu", "é"].map(Shard::of);
        assert_eq!(shards.map(|shard| shard.0), [0, 8, 1, 28]);
        let weights = [2, 3].map(|node| Shard(5).weight(node));
        assert_eq!(weights, [0x56eb_0899_6e12_a330, 0x9b20_fbbd_fa12_163d]);
    }

    #[test]
    fn registers_of_a_group_and_its_members_are_in_its_shard() {
        for group in ["g", "a/b", "12/x"] {
            let member = member_register(group, "m/n");
            let rest = format!("{REST_PREFIX}3/{member}");
            for register in [&format!("{GROUP_PREFIX}{group}"), &member, &rest] {
                assert_eq!(
                    Shard::of_groups_register(register),
                    Some(Shard::of(group)),
                    "{register}"
                );
            }
        }
        assert_eq!(Shard::of_groups_register("topic/g"), None);
        for shard in Shard::all() {
            assert_eq!(Shard::of_register(shard.register()), Some(shard));
        }
        assert_eq!(Shard::of_register("coordinator/64"), None);
    }

    #[test]
    fn all_brokers_have_as_many_shards_and_few_move_when_one_comes() {
        let mut brokers = vec![(1, 1_234_567_890), (2, 987_654_321), (3, 555_555_555)];
        let before = Shard::share_out(&brokers);
        brokers.push((4, 42));
        let after = Shard::share_out(&brokers);
        let counts = |shares: &BTreeMap<Shard, i32>| {
            [1, 2, 3, 4].map(|id| shares.values().filter(|its| **its == id).count())
        };
        assert!(counts(&before)[..3].iter().all(|count| (20..=22).contains(count)));
        assert_eq!(counts(&after), [16; 4]);
        let moved = before.iter().filter(|(shard, id)| after[*shard] != **id).count();
        assert!(moved <= 24, "{moved}"); // 16 at least.
        assert!(Shard::share_out(&[]).is_empty());
    }
}
