//! Broker liveness and shard assignment. Each broker heartbeats by rewriting its register.
//!
//! Liveness is a guess, and safety never depends on it: any broker serves any partition, and a
//! shard moves only by a compare-and-swap on its register, which fences the previous owner.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::iter;

use straum_engine::{Engine, Now, WriteBatch};
use uuid::Uuid;

use crate::cluster::handshake;
use crate::groups::Groups;
use crate::metadata::image::MetadataImage;
use crate::metadata::nodes::{Address, Node, PeerAddress, weight};
use crate::metadata::registers::{BROKER_PREFIX, LINKS_SECRET, delete, set, to_json};
use crate::metadata::shards::Shard;

/// The interval between reviews of the shard assignment, in milliseconds. Each gives away at most
/// one shard.
const REBALANCE_INTERVAL_MS: u64 = 1_000;

/// How long the set of live brokers must be stable before shards are given away, in milliseconds.
const STABLE_MS: u64 = 30_000;

/// The heartbeat interval, in milliseconds.
const HEARTBEAT_INTERVAL_MS: u64 = 3_000;

/// A broker counts as dead when its last heartbeat is older than this, in milliseconds: it has
/// missed two.
const SESSION_TIMEOUT_MS: u64 = 7_000;

/// How long a newcomer may take to register in the journal, in milliseconds.
const NEWCOMER_TIMEOUT_MS: u64 = 60_000;

/// The maximum number of newcomers.
const MAX_NEWCOMERS: usize = 64;

/// The brokers that share a journal. Times are in milliseconds of the monotonic clock.
#[derive(Debug)]
pub struct Membership {
    /// A random id of this process. Clients know the broker by [`Address::node_id`].
    instance_id: i32,
    own_address: Address,
    /// The time of this broker's first heartbeat.
    first_heartbeat_ms: Option<u64>,
    /// The time of its next heartbeat; `u64::MAX` when it leaves.
    next_heartbeat_ms: u64,
    /// The other brokers in the journal, with the time of their last heartbeats.
    others: BTreeMap<i32, (Address, u64)>,
    /// The ids of those that use this bucket now. A copied bucket also lists the original's
    /// brokers.
    present: BTreeSet<i32>,
    /// Brokers that introduced themselves, and when. They may not be registered yet, so they are
    /// not advertised.
    newcomers: BTreeMap<i32, (Address, u64)>,
    /// The live brokers at the last review of the shard assignment, and since when they have been.
    reviewed: (Vec<i32>, u64),
    next_review_ms: u64,
}

fn id_of(register: &str) -> Option<i32> {
    register.strip_prefix(BROKER_PREFIX)?.parse().ok()
}

fn register(id: i32) -> String {
    format!("{BROKER_PREFIX}{id}")
}

/// The batch that makes a broker the owner of a shard, unless the shard has moved since the image.
fn assign(image: &MetadataImage, shard: Shard, broker: i32) -> WriteBatch {
    let mut batch = WriteBatch::default();
    batch.require(shard.register(), image.shard_owner(shard).epoch);
    batch.push(&set(shard.register(), broker.to_string().as_bytes()));
    if shard == Shard::FIRST {
        // Rotating the secret keeps a reader of an old copy of the bucket from posing as a broker.
        batch.push(&set(LINKS_SECRET, &handshake::random()));
    }
    batch
}

impl Membership {
    /// This broker, with its advertised address, and those in the journal.
    pub fn new(own_address: Address, engine: &Engine, now: Now) -> Self {
        let (random, ..) = Uuid::new_v4().as_fields();
        let instance_id = (random >> 1).cast_signed();
        let mut membership = Self {
            instance_id,
            own_address,
            first_heartbeat_ms: None,
            next_heartbeat_ms: 0,
            others: BTreeMap::new(),
            present: BTreeSet::new(),
            newcomers: BTreeMap::new(),
            reviewed: (Vec::new(), 0),
            next_review_ms: 0,
        };
        for (register, _, _) in engine.registers(BROKER_PREFIX) {
            membership.update(register, engine, now);
        }
        if let Some([own, other]) = membership.other_listeners(now) {
            tracing::warn!(
                own,
                other,
                "brokers have different listeners; clients see only brokers with their protocol"
            );
        }
        membership
    }

    /// Follows a change of a broker's register. Other registers are ignored.
    pub fn update(&mut self, register: &str, engine: &Engine, now: Now) {
        let Some(id) = id_of(register) else { return };
        self.newcomers.remove(&id);
        let value =
            engine.register(register).and_then(|(_, value)| serde_json::from_slice(value).ok());
        match value {
            Some(address) if id != self.instance_id => {
                self.others.insert(id, (address, now.elapsed_ms));
                let is_recent = now.time_ms < engine.time_ms() + SESSION_TIMEOUT_MS;
                if is_recent || self.first_heartbeat_ms.is_some() {
                    self.present.insert(id);
                }
            }
            Some(_) => {}
            None => {
                self.others.remove(&id);
                self.present.remove(&id);
            }
        }
    }

    /// Adds a newcomer, unless there are too many.
    pub fn introduce(&mut self, id: i32, address: Address, now: Now) {
        self.newcomers.retain(|_, (_, since_ms)| now.elapsed_ms < *since_ms + NEWCOMER_TIMEOUT_MS);
        if id != self.instance_id && self.newcomers.len() < MAX_NEWCOMERS {
            self.newcomers.insert(id, (address, now.elapsed_ms));
        }
    }

    /// The brokers to exchange new entries with: the live ones that use this bucket, and newcomers.
    pub fn peers(&self, now: Now) -> Vec<PeerAddress> {
        let newcomers = self.live_newcomers(now).filter(|(id, _)| !self.is_alive(**id, now));
        let newcomers = newcomers.map(|(id, (address, _))| (*id, address));
        let live = self.live_others(now).filter(|(id, _)| self.present.contains(id));
        let all = live.chain(newcomers);
        all.map(|(id, address)| address.for_broker(id)).collect()
    }

    fn live_newcomers(&self, now: Now) -> impl Iterator<Item = (&i32, &(Address, u64))> {
        let is_young = move |since_ms| now.elapsed_ms < since_ms + NEWCOMER_TIMEOUT_MS;
        self.newcomers.iter().filter(move |(_, (_, since_ms))| is_young(*since_ms))
    }

    /// This broker's address, as its register holds it.
    pub fn encoded_address(&self) -> Vec<u8> {
        to_json(&self.own_address).into_bytes()
    }

    /// The heartbeat, if one is due. It also deregisters brokers that are long dead.
    pub fn heartbeat(&mut self, now: Now) -> Option<WriteBatch> {
        if now.elapsed_ms < self.next_heartbeat_ms {
            return None;
        }
        self.next_heartbeat_ms = now.elapsed_ms + HEARTBEAT_INTERVAL_MS;
        self.first_heartbeat_ms.get_or_insert(now.elapsed_ms);
        let mut batch = WriteBatch::from(set(&register(self.instance_id), &self.encoded_address()));
        for (id, other) in &self.others {
            if self.is_former_self(other) || now.elapsed_ms >= other.1 + 2 * SESSION_TIMEOUT_MS {
                batch.push(&delete(&register(*id)));
            }
        }
        Some(batch)
    }

    /// Makes a heartbeat due at once, because the last one was rejected.
    pub fn retry_heartbeat(&mut self) {
        if !self.is_leaving() {
            self.next_heartbeat_ms = 0;
        }
    }

    /// The batches that take over the orphaned shards assigned to this broker or, if there are
    /// none, give away one shard that is assigned to another. Shards with a rebalancing group move
    /// last.
    pub fn move_shards(
        &mut self,
        image: &MetadataImage,
        groups: &Groups,
        now: Now,
    ) -> Vec<WriteBatch> {
        let is_stable = self.living(now).eq(self.reviewed.0.iter().copied());
        if self.is_leaving() || is_stable && now.elapsed_ms < self.next_review_ms {
            return Vec::new();
        }
        self.next_review_ms = now.elapsed_ms + REBALANCE_INTERVAL_MS;
        if !is_stable {
            self.reviewed = (self.living(now).collect(), now.elapsed_ms);
        }
        let should_take = |(shard, target): &(Shard, i32)| match image.shard_owner(*shard).broker {
            Some(id) if self.was(id) => true,
            Some(id) if self.is_alive(id, now) => false,
            _ => *target == self.instance_id,
        };
        let taken = self.target_assignment(now).into_iter().filter(should_take);
        let mut moves: Vec<_> = taken.map(|(shard, _)| (shard, self.instance_id)).collect();
        if moves.is_empty() && now.elapsed_ms >= self.reviewed.1 + STABLE_MS {
            let rebalancing = groups.all().filter(|(_, group)| !group.is_settled());
            let busy: BTreeSet<_> = rebalancing.map(|(id, _)| Shard::of(id)).collect();
            moves.extend(self.surplus(image, now).min_by_key(|(shard, _)| busy.contains(shard)));
        }
        moves.into_iter().map(|(shard, broker)| assign(image, shard, broker)).collect()
    }

    /// The shards that this broker owns and another should, each with that broker.
    fn surplus(&self, image: &MetadataImage, now: Now) -> impl Iterator<Item = (Shard, i32)> {
        self.target_assignment(now).into_iter().filter(|(shard, target)| {
            *target != self.instance_id
                && image.shard_owner(*shard).broker == Some(self.instance_id)
        })
    }

    /// Stops heartbeating. Returns the batches that give away all shards, and the one that
    /// deregisters this broker.
    pub fn leave(&mut self, image: &MetadataImage, now: Now) -> (Vec<WriteBatch>, WriteBatch) {
        self.next_heartbeat_ms = u64::MAX;
        let moves = self.surplus(image, now).map(|(shard, broker)| assign(image, shard, broker));
        (moves.collect(), delete(&register(self.instance_id)).into())
    }

    /// Whether [`leave`](Self::leave) was called.
    pub fn is_leaving(&self) -> bool {
        self.next_heartbeat_ms == u64::MAX
    }

    /// Whether a registration is this broker's from before a restart: same address, no heartbeat
    /// since.
    fn is_former_self(&self, (address, heard_ms): &(Address, u64)) -> bool {
        address.node_id() == self.node_id()
            && self.first_heartbeat_ms.is_none_or(|first_ms| *heard_ms <= first_ms)
    }

    /// Restarts the session timeouts of all brokers, after a time in which no heartbeat could
    /// arrive.
    pub fn reset_timeouts(&mut self, now: Now) {
        for (_, heard_ms) in self.others.values_mut() {
            *heard_ms = now.elapsed_ms;
        }
    }

    /// Whether a broker's last heartbeat is recent enough.
    pub fn is_alive(&self, id: i32, now: Now) -> bool {
        let other = self.others.get(&id).filter(|other| !self.is_former_self(other));
        id == self.instance_id
            || other.is_some_and(|(_, heard_ms)| now.elapsed_ms < heard_ms + SESSION_TIMEOUT_MS)
    }

    /// The ids of the live brokers.
    fn living(&self, now: Now) -> impl Iterator<Item = i32> {
        self.live_others(now).map(|(id, _)| id).chain([self.instance_id])
    }

    /// Whether this broker had this id before a restart.
    fn was(&self, id: i32) -> bool {
        self.others.get(&id).is_some_and(|other| self.is_former_self(other))
    }

    /// Assigns each shard to a live broker that is not leaving. Brokers with the same view agree.
    fn target_assignment(&self, now: Now) -> BTreeMap<Shard, i32> {
        let own = Some((self.instance_id, &self.own_address)).filter(|_| !self.is_leaving());
        let all = self.live_others(now).chain(own);
        Shard::share_out(&all.map(|(id, address)| (id, address.node_id())).collect::<Vec<_>>())
    }

    /// Whether this broker is advertised as a partition's leader.
    pub fn leads(&self, topic: Uuid, partition: i32, now: Now) -> bool {
        let weight = |address: &Address| weight(address.node_id(), topic, partition);
        let own = weight(&self.own_address);
        self.live_others(now).all(|(_, address)| weight(address) <= own)
    }

    /// The listener protocols of this broker and of a live one that differs. Some clients see only
    /// one of the two.
    fn other_listeners(&self, now: Now) -> Option<[String; 2]> {
        let own = self.own_address.protocols_in_words();
        let mut others = self.live_others(now).map(|(_, address)| address.protocols_in_words());
        others.find(|other| *other != own).map(|other| [own, other])
    }

    /// The random id of this process.
    pub fn instance_id(&self) -> i32 {
        self.instance_id
    }

    /// The id by which clients know this broker.
    pub fn node_id(&self) -> i32 {
        self.own_address.node_id()
    }

    fn live_others(&self, now: Now) -> impl Iterator<Item = (i32, &Address)> {
        let others = self.others.iter().filter(move |(id, _)| self.is_alive(**id, now));
        others.map(|(id, (address, _))| (*id, address))
    }

    /// A live broker as advertised on a listener. `None` if it has no such listener.
    pub fn node(&self, id: i32, now: Now, listener: usize) -> Option<Node> {
        if id == self.instance_id {
            return Node::new(&self.own_address, self.own_address.kind(listener));
        }
        let mut others = self.live_others(now);
        let (_, address) = others.find(|(it, _)| *it == id)?;
        Node::new(address, self.own_address.kind(listener))
    }

    /// The live brokers as advertised on a listener, this one first. Those without such a listener
    /// are omitted.
    pub fn live(&self, now: Now, listener: usize) -> Vec<Node> {
        let kind = self.own_address.kind(listener);
        let others = self.live_others(now).map(|(_, address)| address);
        let all = iter::once(&self.own_address).chain(others);
        let mut all: Vec<_> = all.filter_map(|address| Node::new(address, kind)).collect();
        let mut ids = HashSet::new();
        all.retain(|node| ids.insert(node.id)); // A restarted broker briefly appears twice.
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> Address {
        let (host, further) = ("here".to_owned(), Vec::new());
        Address { host, port, rack: None, further, protocols: Vec::new() }
    }

    fn now(elapsed_ms: u64) -> Now {
        Now { elapsed_ms, ..Now::default() }
    }

    #[test]
    fn a_broker_counts_as_dead_after_its_restart_unless_its_old_id_is_heard_again() {
        let mut engine = Engine::in_memory();
        let mut brokers = Membership::new(at(1), &engine, now(0));
        let mut hear = |brokers: &mut Membership, id, port, now| {
            let (name, value) =
                (format!("{BROKER_PREFIX}{id}"), serde_json::to_vec(&at(port)).unwrap());
            engine.apply(&set(&name, &value)).unwrap();
            brokers.update(&name, &engine, now);
        };
        hear(&mut brokers, 5, 1, now(10));
        hear(&mut brokers, 6, 2, now(10));
        assert_eq!([5, 6].map(|id| brokers.is_alive(id, now(10))), [false, true]);
        brokers.heartbeat(now(20));
        assert_eq!([5, 6].map(|id| brokers.is_alive(id, now(20))), [false, true]);
        assert_eq!([5, 6].map(|id| brokers.was(id)), [true, false]);
        hear(&mut brokers, 5, 1, now(30)); // Two brokers have one address now, and both live.
        assert_eq!([5, 6].map(|id| brokers.is_alive(id, now(30))), [true, true]);
    }

    /// Some clients keep the id of a coordinator for minutes, and would wait for a broker that never comes back.
    #[test]
    fn clients_know_a_broker_by_the_same_id_after_its_restart() {
        let mut engine = Engine::in_memory();
        let mut other = Membership::new(at(2), &engine, now(0));
        for time in [now(0), now(10)] {
            let mut started = Membership::new(at(1), &engine, time);
            engine.write(&started.heartbeat(time).unwrap()).unwrap();
            other.update(&format!("{BROKER_PREFIX}{}", started.instance_id), &engine, time);
            let nodes: Vec<_> = other.live(time, 0).iter().map(|node| node.id).collect();
            assert_eq!(nodes, [at(2).node_id(), at(1).node_id()]);
        }
        assert_eq!(other.others.len(), 2);
    }

    /// They would tell each other entries that are in one store only.
    #[test]
    fn a_broker_on_a_copy_of_a_store_does_not_call_those_of_the_original() {
        let at_time = |time_ms| Now { time_ms, elapsed_ms: 0 };
        let mut engine = Engine::in_memory();
        engine.set_time(at_time(50_000));
        let mut original = Membership::new(at(1), &engine, at_time(50_000));
        engine.write(&original.heartbeat(at_time(50_000)).unwrap()).unwrap();
        let start = |time_ms| Membership::new(at(2), &engine, at_time(time_ms));
        assert_eq!(start(51_000).peers(at_time(51_000)).len(), 1);
        let (mut late, now) = (start(60_000), at_time(60_000));
        assert_eq!(late.peers(now).len(), 0);

        // It is no copy if there are new heartbeats, even if the clocks differ.
        late.heartbeat(now);
        late.update(&format!("{BROKER_PREFIX}{}", original.instance_id), &engine, now);
        assert_eq!(late.peers(now).len(), 1);
    }

    /// They would else hand shards to and fro.
    #[test]
    fn all_brokers_agree_who_is_to_coordinate_what_and_each_has_a_part() {
        let mut engine = Engine::in_memory();
        let mut brokers = [1, 2, 3].map(|port| Membership::new(at(port), &engine, now(0)));
        for broker in &mut brokers {
            engine.write(&broker.heartbeat(now(0)).unwrap()).unwrap();
        }
        for id in brokers.each_ref().map(|broker| broker.instance_id) {
            let register = format!("{BROKER_PREFIX}{id}");
            for broker in &mut brokers {
                broker.update(&register, &engine, now(10));
            }
        }
        let heirs = brokers.each_ref().map(|broker| broker.target_assignment(now(20)));
        assert!(heirs.windows(2).all(|two| two[0] == two[1]));
        assert_eq!(heirs[0].values().collect::<BTreeSet<_>>().len(), 3);
    }

    #[test]
    fn a_broker_that_the_journal_does_not_know_is_told_what_is_new_but_is_nothing_to_clients() {
        let mut brokers = Membership::new(at(1), &Engine::in_memory(), now(0));
        for id in 100..1_000 {
            brokers.introduce(id, at(2), now(10));
        }
        assert_eq!(brokers.peers(now(20)).len(), MAX_NEWCOMERS);
        assert_eq!(brokers.live(now(20), 0).len(), 1);
        assert!(!brokers.is_alive(100, now(20)));
        brokers.introduce(7, at(2), now(10 + NEWCOMER_TIMEOUT_MS));
        brokers.introduce(brokers.instance_id, at(2), now(10 + NEWCOMER_TIMEOUT_MS));
        let peers = brokers.peers(now(10 + NEWCOMER_TIMEOUT_MS));
        assert_eq!(peers.iter().map(|node| node.id).collect::<Vec<_>>(), [7]);
    }
}
