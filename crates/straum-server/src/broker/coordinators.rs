//! The coordinators of consumer groups, and of transactions that take too long. Each broker that shares a journal coordinates some shards.
//! A broker that lives gives shards away itself, slowly, so that each gets its part. Those of one that is gone are taken. Groups go on in
//! their generation: the next coordinator reads them from the journal.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::error::ResponseError;
use straum::{Command, Now, Refused, RegisterVersion};
use uuid::Uuid;

use crate::broker::{Broker, long_values};
use crate::groups::Groups;
use crate::journal::{Journal, handshake};
use crate::metadata::clients::Client;
use crate::metadata::nodes::Node;
use crate::metadata::registers::{CommandSink, GROUP_PREFIX, LINKS_SECRET, MEMBER_PREFIX};
use crate::metadata::shards::Shard;

/// The time between two looks at who is to have which shard, in milliseconds. At each, one shard is given away at most.
const LOOK_INTERVAL_MS: u64 = 1_000;

/// The time after which shards that were moved are looked at again, if the journal does not say before what became of that.
const MOVE_TIMEOUT_MS: u64 = 5_000;

/// The time without a broker that came or went after which shards are given away, in milliseconds.
const SETTLED_MS: u64 = 30_000;

/// The shards that a broker coordinates. Times are in milliseconds of the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct OwnShards {
    /// The shards, each with the time since which this broker has it.
    since: BTreeMap<Shard, Now>,
    next_look_ms: u64,
    /// The brokers that lived at the last look, and the time since which there have been no others.
    living: (Vec<i32>, u64),
}

impl OwnShards {
    /// All shards, for a broker with a journal of its own.
    pub(super) fn all(now: Now) -> Self {
        Self { since: Shard::all().map(|shard| (shard, now)).collect(), ..Self::default() }
    }

    pub(super) fn all_own(&self) -> BTreeSet<Shard> {
        self.since.keys().copied().collect()
    }
}

impl Broker {
    /// Whether this broker coordinates a consumer group or looks after a transactional id, as far as it knows. Only then do its changes
    /// of the group take effect.
    pub fn coordinates(&self, name: &str) -> bool {
        self.coordinated_since(name).is_some()
    }

    /// The time since which this broker coordinates a consumer group or looks after a transactional id.
    pub(super) fn coordinated_since(&self, name: &str) -> Option<Now> {
        self.shards.since.get(&Shard::of(name)).copied()
    }

    /// Whether this broker does what one of those that share a journal is to do for all.
    pub fn does_upkeep(&self) -> bool {
        self.shards.since.contains_key(&Shard::FIRST)
    }

    /// Checks that this broker coordinates a consumer group.
    ///
    /// # Errors
    /// `NOT_COORDINATOR`.
    pub fn check_coordinator(&self, group: &str) -> Result<(), ResponseError> {
        if self.coordinates(group) { Ok(()) } else { Err(ResponseError::NotCoordinator) }
    }

    /// The condition under which commands of a group's coordinator take effect: no other broker is it by then.
    pub fn as_coordinator(&self, group: &str) -> [(&'static str, RegisterVersion); 1] {
        let register = Shard::of(group).register();
        [(register, self.register_version(register))]
    }

    fn register_version(&self, name: &str) -> RegisterVersion {
        self.journal.register(name).map_or(0, |(version, _)| version)
    }

    /// The broker that coordinates a shard, dead or alive.
    fn holder(&self, shard: Shard) -> Option<i32> {
        let (_, id) = self.journal.register(shard.register())?;
        str::from_utf8(id).ok()?.parse().ok()
    }

    /// The broker that coordinates the groups of a shard, at the address for the client. `None` while there is none.
    pub fn coordinator(&self, client: &Client, shard: Shard) -> Option<Node> {
        let Some(cluster) = &self.cluster else { return Some(client.broker.clone()) };
        cluster.node(self.holder(shard)?, self.now, client.listener)
    }

    /// Whether each shard has a broker that lives. Else lists of groups lack some.
    pub fn has_all_coordinators(&self) -> bool {
        let Some(cluster) = &self.cluster else { return true };
        Shard::all().all(|it| self.holder(it).is_some_and(|id| cluster.is_alive(id, self.now)))
    }

    /// Takes the shards that this broker is to have and nobody has, and gives one away that another broker is to have.
    pub(super) fn move_shards(&mut self) {
        let (Some(cluster), now_ms) = (&self.cluster, self.now.elapsed_ms) else { return };
        let living = || cluster.living(self.now);
        let is_settled = living().eq(self.shards.living.0.iter().copied()); // Else members of a broker that is gone may wait.
        if cluster.is_leaving() || is_settled && now_ms < self.shards.next_look_ms {
            return;
        }
        self.shards.next_look_ms = now_ms + LOOK_INTERVAL_MS;
        if !is_settled {
            self.shards.living = (living().collect(), now_ms);
        }
        let heirs = cluster.heirs(self.now);
        let is_to_take = |(shard, heir): &(Shard, i32)| match self.holder(*shard) {
            Some(id) if id == cluster.own_id => false,
            Some(id) if cluster.was(id) => true,
            Some(id) if cluster.is_alive(id, self.now) => false,
            _ => *heir == cluster.own_id,
        };
        let taken = heirs.clone().into_iter().filter(is_to_take);
        let mut moves: Vec<_> = taken.map(|(shard, _)| (shard, cluster.own_id)).collect();
        if moves.is_empty() && now_ms >= self.shards.living.1 + SETTLED_MS {
            moves.extend(self.next_to_give(heirs));
        }
        self.put_coordinators(moves);
    }

    /// The shards here that other brokers are to have, each with its broker.
    fn of_others(&self, heirs: BTreeMap<Shard, i32>) -> impl Iterator<Item = (Shard, i32)> {
        let own_id = self.id();
        let own = heirs.into_iter().filter(|(shard, _)| self.shards.since.contains_key(shard));
        own.filter(move |(_, heir)| *heir != own_id)
    }

    /// A shard that another broker is to have, and that broker. Shards whose groups rebalance come last.
    fn next_to_give(&self, heirs: BTreeMap<Shard, i32>) -> Option<(Shard, i32)> {
        let rebalancing = self.groups.all().filter(|(_, group)| !group.is_settled());
        let busy: BTreeSet<_> = rebalancing.map(|(id, _)| Shard::of(id)).collect();
        self.of_others(heirs).min_by_key(|(shard, _)| busy.contains(shard))
    }

    /// Gives all shards to the brokers that are to have them when this one is gone.
    pub(super) fn give_all_shards(&mut self) {
        let Some(cluster) = &self.cluster else { return };
        let moves = self.of_others(cluster.heirs(self.now)).collect();
        self.put_coordinators(moves);
    }

    /// Writes the new brokers of shards into the journal. Where another broker was faster, nothing changes.
    fn put_coordinators(&mut self, moves: Vec<(Shard, i32)>) {
        if moves.is_empty() {
            return;
        }
        self.store_groups(usize::MAX); // What this broker has changed of them comes first.
        match self.try_to_put_coordinators(&moves) {
            Ok(()) => {
                self.shards.next_look_ms = self.now.elapsed_ms + MOVE_TIMEOUT_MS;
                let own_id = self.id();
                let given = moves.into_iter().filter(|(_, to)| *to != own_id);
                self.lose_shards(&given.map(|(shard, _)| shard).collect());
            }
            Err(refused) => tracing::warn!("some groups have no coordinator: {refused}"),
        }
    }

    /// With the first shard goes a new secret for the links between brokers, so that who reads an old copy of the store does not pass for
    /// a broker.
    fn try_to_put_coordinators(&mut self, moves: &[(Shard, i32)]) -> Result<(), Refused> {
        let ids: Vec<_> = moves.iter().map(|(_, id)| id.to_string()).collect();
        let set = moves.iter().zip(&ids).map(|((shard, _), id)| {
            let name = shard.register();
            let if_version = Some(self.register_version(name));
            Command::Set { name, value: Some(id.as_bytes()), if_version }
        });
        let mut commands: Vec<_> = set.collect();
        let secret = handshake::random();
        let has_first = moves.iter().any(|(shard, _)| *shard == Shard::FIRST);
        if has_first {
            let value = Some(&secret[..]);
            commands.push(Command::Set { name: LINKS_SECRET, value, if_version: None });
        }
        self.journal.change(&commands)?;
        if has_first { self.store_identity() } else { Ok(()) }
    }

    /// Follows changes of the shards' registers.
    pub(super) fn follow_shards(&mut self, changed: &[Shard]) {
        let (own_id, now_ms) = (self.id(), self.now.elapsed_ms);
        self.shards.next_look_ms = self.shards.next_look_ms.min(now_ms + LOOK_INTERVAL_MS);
        // Also those that have come back: another broker may have changed their groups meanwhile.
        self.lose_shards(&changed.iter().copied().collect());
        let new = changed.iter().filter(|shard| self.holder(**shard) == Some(own_id));
        let new: BTreeSet<_> = new.copied().collect();
        if let Err(reason) = restore(&mut self.groups, &self.journal, &new, self.now) {
            tracing::error!("{reason}");
        }
        self.shards.since.extend(new.into_iter().map(|shard| (shard, self.now)));
    }

    /// Coordinates nothing until the journal is read again.
    pub(super) fn stop_coordinating(&mut self) {
        self.lose_shards(&self.shards.all_own());
    }

    /// Forgets the groups of shards. Members that wait for an answer are told to look for their coordinator.
    fn lose_shards(&mut self, lost: &BTreeSet<Shard>) {
        self.shards.since.retain(|shard, _| !lost.contains(shard));
        if !lost.is_empty() {
            self.groups.hand_over(|group| lost.contains(&Shard::of(group)));
        }
    }

    /// Reads the groups that this broker coordinates from the journal again.
    pub(super) fn reload_groups(&mut self) {
        let own_id = self.id();
        let own = Shard::all().filter(|shard| self.holder(*shard) == Some(own_id));
        let own: BTreeSet<_> = own.collect();
        let since = |shard| self.shards.since.get(&shard).copied().unwrap_or(self.now);
        self.shards.since = own.iter().map(|shard| (*shard, since(*shard))).collect();
        self.shards.next_look_ms = 0;
        let mut groups = Groups::new(Uuid::new_v4());
        match restore(&mut groups, &self.journal, &own, self.now) {
            Ok(()) => self.groups = groups,
            Err(reason) => tracing::error!("{reason}"),
        }
    }
}

/// Adds the groups of some shards in a journal.
pub(super) fn restore(
    groups: &mut Groups,
    journal: &Journal,
    shards: &BTreeSet<Shard>,
    now: Now,
) -> Result<(), String> {
    if shards.is_empty() {
        return Ok(()); // Else all registers of groups would be read for nothing.
    }
    let is_meant =
        |name: &str| Shard::of_groups_register(name).is_some_and(|it| shards.contains(&it));
    let prefixes = [GROUP_PREFIX, MEMBER_PREFIX].into_iter();
    let stored = prefixes.flat_map(|prefix| long_values::all(journal, prefix));
    let stored: Vec<_> = stored.filter(|(name, _)| is_meant(name)).collect();
    groups.restore(stored.iter().map(|(name, value)| (*name, &**value)), now)
}
