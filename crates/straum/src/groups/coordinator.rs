//! The group coordinator: the groups of the shards that this broker owns.
//!
//! Membership is the only state that runs ahead of the journal, because most heartbeats must not
//! write. Three rules keep that safe:
//!
//! - Every write for a shard is conditional on the coordinator epoch at which it was loaded.
//! - A failed membership write unloads the shard, and it is reloaded only when no membership write
//!   is in flight. So memory never diverges from what the journal has or will have.
//! - A response waits for the shard's membership writes that are in flight.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use straum_engine::{Engine, Now, RegisterVersion, WriteBatch};
use tokio::sync::oneshot;
use uuid::Uuid;

use crate::groups::{Groups, long_values};
use crate::metadata::image::MetadataImage;
use crate::metadata::registers::{GROUP_PREFIX, MEMBER_PREFIX, UnreadableRegister};
use crate::metadata::shards::{SHARD_COUNT, Shard, ShardOwner};

/// One period during which a shard's groups are in memory.
#[derive(Clone, Copy, Debug)]
pub struct LoadedShard {
    /// Distinguishes this load from every other in the process, also within one epoch.
    pub id: u64,
    /// When the shard was loaded.
    pub since: Now,
    shard: Shard,
    epoch: RegisterVersion,
}

impl LoadedShard {
    /// Makes a batch conditional on the coordinator epoch.
    pub fn fence(&self, batch: &mut WriteBatch) {
        batch.require(self.shard.register(), self.epoch);
    }
}

#[derive(Debug, Default)]
struct ShardState {
    loaded: Option<LoadedShard>,
    /// The membership writes in flight, oldest first, each with the responses that wait for it.
    writes: VecDeque<Vec<oneshot::Sender<bool>>>,
}

/// The group coordinator. It does no I/O: the caller proposes its writes and reports the results.
#[derive(Debug)]
pub struct Coordinator {
    groups: Groups,
    shards: [ShardState; SHARD_COUNT],
    last_load_id: u64,
}

impl Default for Coordinator {
    fn default() -> Self {
        let shards = std::array::from_fn(|_| ShardState::default());
        Self { groups: Groups::new(Uuid::new_v4()), shards, last_load_id: 0 }
    }
}

impl Coordinator {
    /// The groups of all loaded shards.
    pub fn groups(&self) -> &Groups {
        &self.groups
    }

    /// The groups, for changes in loaded shards. [`take_writes`](Self::take_writes) must follow.
    pub fn groups_mut(&mut self) -> &mut Groups {
        &mut self.groups
    }

    /// The current load of a shard; `None` if this broker does not coordinate it.
    pub fn loaded(&self, shard: Shard) -> Option<LoadedShard> {
        self.shards[shard.index()].loaded
    }

    /// Unloads the shards that `owns` rejects or whose epoch has changed, and loads those that it
    /// accepts. `image` must be the image of `engine`. Members of a loaded group get new sessions.
    ///
    /// # Errors
    /// [`UnreadableRegister`].
    pub fn reconcile(
        &mut self,
        engine: &Engine,
        image: &MetadataImage,
        owns: impl Fn(ShardOwner) -> bool,
        now: Now,
    ) -> Result<(), UnreadableRegister> {
        let mut added = BTreeSet::new();
        for shard in Shard::all() {
            let owner @ ShardOwner { epoch, .. } = image.shard_owner(shard);
            if self.loaded(shard).is_some_and(|loaded| loaded.epoch != epoch || !owns(owner)) {
                self.unload(shard);
            }
            let state = &mut self.shards[shard.index()];
            if owns(owner) && state.loaded.is_none() && state.writes.is_empty() {
                self.last_load_id += 1;
                state.loaded =
                    Some(LoadedShard { id: self.last_load_id, since: now, shard, epoch });
                added.insert(shard);
            }
        }
        if added.is_empty() {
            return Ok(());
        }
        let is_added = |name| Shard::of_groups_register(name).is_some_and(|it| added.contains(&it));
        let prefixes = [GROUP_PREFIX, MEMBER_PREFIX].into_iter();
        let stored = prefixes.flat_map(|prefix| long_values::all(engine, prefix));
        let stored: Vec<_> = stored.filter(|(name, _)| is_added(name)).collect();
        self.groups.restore(stored.iter().map(|(name, value)| (*name, &**value)), now)
    }

    /// Drops a shard's groups from memory, and fails the responses that wait for its writes.
    pub fn unload(&mut self, shard: Shard) {
        let state = &mut self.shards[shard.index()];
        for waiter in state.writes.iter_mut().flat_map(|waiters| waiters.drain(..)) {
            waiter.send(false).ok(); // The client may be gone.
        }
        if state.loaded.take().is_some() {
            self.groups.unload(shard);
        }
    }

    /// Takes the membership changes since the last call, as one atomic batch per shard. The caller
    /// proposes each at once, and reports it as [`rejected`](Self::rejected) or
    /// [`decided`](Self::decided).
    ///
    /// # Panics
    /// If a group was changed whose shard is not loaded.
    pub fn take_writes(&mut self, engine: &Engine) -> BTreeMap<Shard, WriteBatch> {
        let mut batches = BTreeMap::<Shard, WriteBatch>::new();
        for (name, value) in self.groups.take_unsaved() {
            let loaded = Shard::of_groups_register(&name).and_then(|shard| self.loaded(shard));
            let Some(loaded) = loaded else { unreachable!("{name} changed in an unloaded shard") };
            let batch = batches.entry(loaded.shard).or_insert_with(|| {
                self.shards[loaded.shard.index()].writes.push_back(Vec::new());
                let mut batch = WriteBatch::default();
                loaded.fence(&mut batch);
                batch
            });
            long_values::put(batch, engine, &name, value.as_deref());
        }
        batches
    }

    /// Resolves to `true` when the shard's membership writes so far are applied, and to `false` if
    /// the shard is unloaded first. `None` if no write is in flight.
    pub fn pending_writes(&mut self, shard: Shard) -> Option<oneshot::Receiver<bool>> {
        let waiters = self.shards[shard.index()].writes.back_mut()?;
        let (waiter, written) = oneshot::channel();
        waiters.push(waiter);
        Some(written)
    }

    /// The shard's newest write was rejected, and will never be applied.
    pub fn rejected(&mut self, shard: Shard) {
        self.unload(shard);
        self.shards[shard.index()].writes.pop_back();
    }

    /// The shard's oldest write was applied, or its condition failed.
    pub fn decided(&mut self, shard: Shard, is_applied: bool) {
        if !is_applied {
            self.unload(shard);
        }
        for waiter in self.shards[shard.index()].writes.pop_front().into_iter().flatten() {
            waiter.send(true).ok(); // The client may be gone.
        }
    }
}
