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

use crate::groups::{Groups, multipart_values};
use crate::metadata::image::MetadataImage;
use crate::metadata::registers::{GROUP_PREFIX, MEMBER_PREFIX, UnreadableRegister};
use crate::metadata::shards::{SHARD_COUNT, Shard, ShardOwner};

/// A shard whose groups are in memory. Valid until the shard is unloaded.
#[derive(Clone, Copy, Debug)]
pub struct LoadedShard {
    /// Distinguishes this load from every other in the process, even within one epoch.
    pub id: u64,
    /// When the shard was loaded.
    pub loaded_at: Now,
    shard: Shard,
    epoch: RegisterVersion,
}

impl LoadedShard {
    /// Makes a write batch conditional on the coordinator epoch.
    pub fn fence(&self, batch: &mut WriteBatch) {
        batch.require_version(self.shard.register_name(), self.epoch);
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
pub struct GroupCoordinator {
    groups: Groups,
    shards: [ShardState; SHARD_COUNT],
    last_load_id: u64,
}

impl Default for GroupCoordinator {
    fn default() -> Self {
        let shards = std::array::from_fn(|_| ShardState::default());
        Self { groups: Groups::new(Uuid::new_v4()), shards, last_load_id: 0 }
    }
}

impl GroupCoordinator {
    /// Returns the groups of all loaded shards.
    pub fn groups(&self) -> &Groups {
        &self.groups
    }

    /// Returns the groups for modification. Only groups of loaded shards may be modified, and
    /// [`take_writes`](Self::take_writes) must be called afterward.
    pub fn groups_mut(&mut self) -> &mut Groups {
        &mut self.groups
    }

    /// Returns the loaded shard, or `None` if this broker does not coordinate it.
    pub fn loaded_shard(&self, shard: Shard) -> Option<LoadedShard> {
        self.shards[shard.index()].loaded
    }

    /// Unloads the shards that `owns` rejects or whose epoch has changed, and loads those that it
    /// accepts. `image` must be the image of `engine`. Members of a loaded group get new sessions.
    ///
    /// # Errors
    /// Fails if a group's register is unreadable.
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
            if self.loaded_shard(shard).is_some_and(|loaded| loaded.epoch != epoch || !owns(owner))
            {
                self.unload(shard);
            }
            let state = &mut self.shards[shard.index()];
            if owns(owner) && state.loaded.is_none() && state.writes.is_empty() {
                self.last_load_id += 1;
                state.loaded =
                    Some(LoadedShard { id: self.last_load_id, loaded_at: now, shard, epoch });
                added.insert(shard);
            }
        }
        if added.is_empty() {
            return Ok(());
        }
        let is_added =
            |name| Shard::from_group_register(name).is_some_and(|shard| added.contains(&shard));
        let prefixes = [GROUP_PREFIX, MEMBER_PREFIX].into_iter();
        let stored = prefixes.flat_map(|prefix| multipart_values::scan_prefix(engine, prefix));
        let stored: Vec<_> = stored.filter(|(name, _)| is_added(name)).collect();
        self.groups.restore(stored.iter().map(|(name, value)| (*name, &**value)), now)
    }

    /// Drops a shard's groups from memory, and fails the responses that wait for its writes.
    pub fn unload(&mut self, shard: Shard) {
        let state = &mut self.shards[shard.index()];
        for waiter in state.writes.iter_mut().flat_map(|waiters| waiters.drain(..)) {
            waiter.send(false).ok(); // The client may have disconnected.
        }
        if state.loaded.take().is_some() {
            self.groups.unload_shard(shard);
        }
    }

    /// Takes the membership changes since the last call, as one atomic write batch per shard. The
    /// caller must propose each immediately, then call
    /// [`on_write_rejected`](Self::on_write_rejected) or
    /// [`on_write_completed`](Self::on_write_completed).
    ///
    /// # Panics
    /// Panics if a group of an unloaded shard was modified.
    pub fn take_writes(&mut self, engine: &Engine) -> BTreeMap<Shard, WriteBatch> {
        let mut batches = BTreeMap::<Shard, WriteBatch>::new();
        for (name, value) in self.groups.take_unsaved() {
            let loaded =
                Shard::from_group_register(&name).and_then(|shard| self.loaded_shard(shard));
            let Some(loaded) = loaded else { unreachable!("{name} changed in an unloaded shard") };
            let batch = batches.entry(loaded.shard).or_insert_with(|| {
                self.shards[loaded.shard.index()].writes.push_back(Vec::new());
                let mut batch = WriteBatch::default();
                loaded.fence(&mut batch);
                batch
            });
            multipart_values::push_write_commands(batch, engine, &name, value.as_deref());
        }
        batches
    }

    /// Returns a receiver that resolves to `true` when the shard's membership writes so far are
    /// applied, or to `false` if the shard is unloaded first. Returns `None` if no write is in
    /// flight.
    pub fn watch_pending_writes(&mut self, shard: Shard) -> Option<oneshot::Receiver<bool>> {
        let waiters = self.shards[shard.index()].writes.back_mut()?;
        let (waiter, written) = oneshot::channel();
        waiters.push(waiter);
        Some(written)
    }

    /// Records that the shard's newest write was rejected and will never be applied.
    pub fn on_write_rejected(&mut self, shard: Shard) {
        self.unload(shard);
        self.shards[shard.index()].writes.pop_back();
    }

    /// Records that the shard's oldest write was applied, or that its condition failed.
    pub fn on_write_completed(&mut self, shard: Shard, is_applied: bool) {
        if !is_applied {
            self.unload(shard);
        }
        for waiter in self.shards[shard.index()].writes.pop_front().into_iter().flatten() {
            waiter.send(true).ok(); // The client may have disconnected.
        }
    }
}
