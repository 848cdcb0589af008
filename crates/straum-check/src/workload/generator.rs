//! Generates client operations. The sequence depends only on the seed, not on the outcomes of
//! earlier operations.
//!
//! The mix follows Jepsen's `kafka` workload as Maelstrom runs it. Sends and polls are equally
//! likely, and one operation in 64 is an assign. About ten keys are active at a time; they are
//! chosen with a skewed distribution and retired after a fixed number of writes. Each client
//! crashes about every 30 s.

use fastrand::Rng;

use crate::history::KeyId;

/// The mean number of operations per assign.
const OPERATIONS_PER_ASSIGN: u32 = 64;

/// The mean number of assigns per catch-up assign, which adds every key that has unpolled messages.
const ASSIGNS_PER_CATCH_UP: u32 = 3;

/// The mean time between crashes of one client.
const CRASH_INTERVAL_S: f64 = 30.0;

/// One send in this many goes to a consumer group's key, on average.
const SENDS_PER_GROUP_SEND: u32 = 10;

/// The maximum number of active keys in an assign.
const MAX_KEYS_PER_ASSIGN: usize = 4;

/// The highest probability that an operation is a crash, which matters at low rates.
const MAX_CRASH_PROBABILITY: f64 = 0.1;

/// A lower bound for a rate of operations per second, so that dividing by the rate is safe.
pub(crate) const MIN_RATE: f64 = 1e-9;

/// The settings of the workload generator.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WorkloadSettings {
    /// The number of active keys, at least 1 (`--key-count`).
    pub key_count: usize,
    /// The number of sends after which a key is retired and replaced (`--max-writes-per-key`).
    pub max_writes_per_key: u64,
    /// The number of consumer groups. Each has its own active key.
    pub groups: u32,
    /// The number of clients, which determines the total crash rate.
    pub concurrency: usize,
    /// The number of operations per second.
    pub rate: f64,
}

/// An operation for a client to invoke.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Invocation {
    /// Sends a message.
    Send {
        /// The log to append to.
        key: KeyId,
        /// The message. It is unique within the run, so a node cannot infer it from the offset, and
        /// a message in the wrong log is detected.
        value: u64,
    },
    /// Polls the assigned keys.
    Poll,
    /// Replaces the client's assigned keys.
    Assign {
        /// A subset of the active keys.
        keys: Vec<KeyId>,
        /// Whether to add every key that has unpolled messages.
        catch_up: bool,
    },
    /// Invokes an operation and crashes before its reply.
    Crash(Box<Invocation>),
}

/// A seeded generator of client operations.
#[derive(Debug)]
pub(crate) struct WorkloadGenerator {
    settings: WorkloadSettings,
    rng: Rng,
    /// Every key so far, indexed by `KeyId`.
    keys: Vec<KeyState>,
    active: Vec<KeyId>,
    /// The active key of each group.
    group_active: Vec<KeyId>,
    next_value: u64,
    crash_probability: f64,
}

#[derive(Debug)]
struct KeyState {
    writes: u64,
    group: Option<u32>,
}

impl WorkloadGenerator {
    /// Creates a generator with the given seed.
    pub(crate) fn new(settings: WorkloadSettings, seed: u64) -> Self {
        #[expect(
            clippy::cast_precision_loss,
            reason = "53 bits of precision suffice for a probability"
        )]
        let crashes_per_s = settings.concurrency as f64 / CRASH_INTERVAL_S;
        let mut generator = Self {
            settings,
            rng: Rng::with_seed(seed),
            keys: Vec::new(),
            active: Vec::new(),
            group_active: Vec::new(),
            next_value: 1,
            crash_probability: (crashes_per_s / settings.rate.max(MIN_RATE))
                .min(MAX_CRASH_PROBABILITY),
        };
        for _ in 0..settings.key_count.max(1) {
            let key = generator.new_key(None);
            generator.active.push(key);
        }
        for group in 0..settings.groups {
            let key = generator.new_key(Some(group));
            generator.group_active.push(key);
        }
        generator
    }

    /// Generates the next operation.
    pub(crate) fn next_invocation(&mut self) -> Invocation {
        if self.rng.f64() < self.crash_probability {
            return Invocation::Crash(Box::new(self.next_send_or_poll()));
        }
        if self.rng.u32(..OPERATIONS_PER_ASSIGN) == 0 {
            let mut rng = self.rng.fork();
            let keys = self.sample_active_keys(&mut rng);
            return Invocation::Assign { keys, catch_up: rng.u32(..ASSIGNS_PER_CATCH_UP) == 0 };
        }
        self.next_send_or_poll()
    }

    /// Samples a few active keys from a skewed distribution.
    pub(crate) fn sample_active_keys(&self, rng: &mut Rng) -> Vec<KeyId> {
        let count = 1 + rng.usize(..MAX_KEYS_PER_ASSIGN);
        let mut keys: Vec<KeyId> =
            (0..count).map(|_| self.active[skewed_index(rng, self.active.len())]).collect();
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// Returns the number of keys created so far. Keys are numbered from 0.
    pub(crate) fn key_count(&self) -> KeyId {
        KeyId::try_from(self.keys.len()).unwrap_or(KeyId::MAX)
    }

    /// Returns the group that consumes `key`, if any.
    pub(crate) fn group_of(&self, key: KeyId) -> Option<u32> {
        self.keys.get(key as usize)?.group
    }

    /// Returns every key created so far for `group`.
    pub(crate) fn group_keys(&self, group: u32) -> impl Iterator<Item = KeyId> {
        (0..).zip(&self.keys).filter(move |(_, key)| key.group == Some(group)).map(|(id, _)| id)
    }

    fn next_send_or_poll(&mut self) -> Invocation {
        if self.rng.bool() {
            return Invocation::Poll;
        }
        let groups = self.group_active.len();
        let to_group = groups > 0 && self.rng.u32(..SENDS_PER_GROUP_SEND) == 0;
        if to_group {
            let slot = self.rng.usize(..groups);
            let key = self.group_active[slot];
            let value = self.allocate_value(key);
            if self.is_exhausted(key) {
                self.group_active[slot] = self.new_key(self.group_of(key));
            }
            return Invocation::Send { key, value };
        }
        let slot = skewed_index(&mut self.rng, self.active.len());
        let key = self.active[slot];
        let value = self.allocate_value(key);
        if self.is_exhausted(key) {
            self.active[slot] = self.new_key(None);
        }
        Invocation::Send { key, value }
    }

    /// Allocates a value to send to `key`.
    fn allocate_value(&mut self, key: KeyId) -> u64 {
        self.keys[key as usize].writes += 1;
        self.next_value += 1;
        self.next_value - 1
    }

    /// Returns whether a key has had all its sends, and must be retired.
    fn is_exhausted(&self, key: KeyId) -> bool {
        self.keys[key as usize].writes >= self.settings.max_writes_per_key
    }

    fn new_key(&mut self, group: Option<u32>) -> KeyId {
        self.keys.push(KeyState { writes: 0, group });
        self.key_count() - 1
    }
}

/// Samples an index below `count`. Each index is about half as likely as the previous one.
fn skewed_index(rng: &mut Rng, count: usize) -> usize {
    let halvings = rng.u64(..).trailing_zeros() as usize;
    if halvings < count { halvings } else { rng.usize(..count) }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    const SETTINGS: WorkloadSettings = WorkloadSettings {
        key_count: 10,
        max_writes_per_key: 32,
        groups: 2,
        concurrency: 10,
        rate: 1_000.0,
    };

    fn generate(seed: u64, count: usize) -> Vec<Invocation> {
        let mut generator = WorkloadGenerator::new(SETTINGS, seed);
        (0..count).map(|_| generator.next_invocation()).collect()
    }

    #[test]
    fn invocations_are_determined_by_seed() {
        assert_eq!(generate(7, 1_000), generate(7, 1_000));
        assert_ne!(generate(7, 1_000), generate(8, 1_000));
    }

    #[test]
    fn values_are_unique_and_keys_retire() {
        let mut values: BTreeMap<KeyId, Vec<u64>> = BTreeMap::new();
        for invocation in generate(1, 10_000) {
            let invocation =
                if let Invocation::Crash(inner) = invocation { *inner } else { invocation };
            if let Invocation::Send { key, value } = invocation {
                values.entry(key).or_default().push(value);
            }
        }
        assert!(values.len() > 100);
        assert!(values.values().all(|values| values.len() <= 32));
        let distinct: BTreeSet<&u64> = values.values().flatten().collect();
        assert_eq!(distinct.len(), values.values().map(Vec::len).sum::<usize>());
    }

    #[test]
    fn operation_mix_matches_expected_proportions() {
        let invocations = generate(2, 64_000);
        let count = |predicate: fn(&Invocation) -> bool| {
            invocations.iter().filter(|invocation| predicate(invocation)).count()
        };
        assert!(
            (30_000..33_000).contains(&count(|invocation| matches!(invocation, Invocation::Poll)))
        );
        assert!(
            (30_000..33_000)
                .contains(&count(|invocation| matches!(invocation, Invocation::Send { .. })))
        );
        assert!(
            (800..1_200)
                .contains(&count(|invocation| matches!(invocation, Invocation::Assign { .. })))
        );
        assert!((5..60).contains(&count(|invocation| matches!(invocation, Invocation::Crash(_)))));
    }

    #[test]
    fn assigns_exclude_group_keys() {
        let mut generator = WorkloadGenerator::new(SETTINGS, 3);
        for _ in 0..20_000 {
            if let Invocation::Assign { keys, .. } = generator.next_invocation() {
                assert!(keys.iter().all(|&key| generator.group_of(key).is_none()));
            }
        }
        assert!(generator.group_keys(1).count() > 3);
    }
}
