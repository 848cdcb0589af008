//! The brokers that share a journal. Each writes a heartbeat into it. Clients are told that each leads a part of the
//! partitions, which spreads the load: in fact, every broker serves every partition.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::iter;

use straum::{Command, Engine, Now};
use uuid::Uuid;

use crate::journal::Journal;
use crate::metadata::nodes::{Address, Node, PeerAddress, weight};
use crate::metadata::registers::{BROKER_PREFIX, CommandSink};
use crate::metadata::shards::Shard;

/// The time between two heartbeats of a broker, in milliseconds.
const HEARTBEAT_INTERVAL_MS: u64 = 3_000;

/// A broker counts as dead when its last heartbeat is older than this, in milliseconds: it has missed two.
const SESSION_TIMEOUT_MS: u64 = 7_000;

/// The time that a newcomer has to get into the journal, in milliseconds.
const NEWCOMER_TIMEOUT_MS: u64 = 60_000;

/// The largest number of newcomers.
const MAX_NEWCOMERS: usize = 64;

/// The brokers that share a journal. Times are in milliseconds of the monotonic clock.
#[derive(Debug)]
pub struct Cluster {
    /// This broker's id, which each start draws anew. Clients know it by [`Address::node_id`].
    pub own_id: i32,
    own_address: Address,
    /// The time of this broker's first heartbeat.
    first_heartbeat_ms: Option<u64>,
    /// The time of its next heartbeat; `u64::MAX` when it leaves.
    next_heartbeat_ms: u64,
    /// The other brokers in the journal, with the time of their last heartbeats.
    others: BTreeMap<i32, (Address, u64)>,
    /// The ids of those that use this store now. If it is a copy, the brokers of the original are in the journal, too.
    present: BTreeSet<i32>,
    /// Brokers that introduced themselves, and when. The journal may not have them yet, so clients do not hear of them.
    newcomers: BTreeMap<i32, (Address, u64)>,
}

fn id_of(register: &str) -> Option<i32> {
    register.strip_prefix(BROKER_PREFIX)?.parse().ok()
}

/// Writes a broker's address into the journal, or removes it.
fn put_address(id: i32, address: Option<&[u8]>, journal: &mut impl CommandSink) {
    let name = format!("{BROKER_PREFIX}{id}");
    let set = Command::Set { name: &name, value: address, if_version: None };
    if let Err(refused) = journal.change(&[set]) {
        tracing::warn!("other brokers do not hear of {name}: {refused}");
    }
}

impl Cluster {
    /// This broker, at the address for clients, and those in the journal.
    pub fn new(own_address: Address, engine: &Engine, now: Now) -> Self {
        let (random, ..) = Uuid::new_v4().as_fields();
        let own_id = (random >> 1).cast_signed();
        let mut cluster = Self {
            own_id,
            own_address,
            first_heartbeat_ms: None,
            next_heartbeat_ms: 0,
            others: BTreeMap::new(),
            present: BTreeSet::new(),
            newcomers: BTreeMap::new(),
        };
        for (register, _, _) in engine.registers(BROKER_PREFIX) {
            cluster.follow(register, engine, now);
        }
        cluster
    }

    /// Follows a change of a broker's register. Other registers are ignored.
    pub fn follow(&mut self, register: &str, engine: &Engine, now: Now) {
        let Some(id) = id_of(register) else { return };
        self.newcomers.remove(&id);
        let value =
            engine.register(register).and_then(|(_, value)| serde_json::from_slice(value).ok());
        match value {
            Some(address) if id != self.own_id => {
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
        if id != self.own_id && self.newcomers.len() < MAX_NEWCOMERS {
            self.newcomers.insert(id, (address, now.elapsed_ms));
        }
    }

    /// The brokers with which this one exchanges new entries: all that live and use its store, and the newcomers.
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
        serde_json::to_vec(&self.own_address).unwrap_or_default()
    }

    /// Writes a heartbeat if it is due, and removes brokers that are long dead.
    pub fn heartbeat(&mut self, journal: &mut impl CommandSink, now: Now) {
        if now.elapsed_ms < self.next_heartbeat_ms {
            return;
        }
        self.next_heartbeat_ms = now.elapsed_ms + HEARTBEAT_INTERVAL_MS;
        put_address(self.own_id, Some(&self.encoded_address()), journal);
        self.first_heartbeat_ms.get_or_insert(now.elapsed_ms);
        let dead = self.others.iter().filter(|(_, other)| {
            self.is_former_self(other) || now.elapsed_ms >= other.1 + 2 * SESSION_TIMEOUT_MS
        });
        for id in dead.map(|(id, _)| *id).collect::<Vec<_>>() {
            put_address(id, None, journal);
        }
    }

    /// Makes a heartbeat due now, since the last one had no effect.
    pub fn repeat_heartbeat(&mut self) {
        if !self.is_leaving() {
            self.next_heartbeat_ms = 0;
        }
    }

    /// Removes this broker from the journal, for good: others then send no clients to it, and take over its duties.
    /// Returns whether the journal has applied that.
    pub fn leave(&mut self, journal: &mut Journal) -> bool {
        // The last heartbeat may still be on its way.
        let is_listed = !self.is_leaving()
            || journal.register(&format!("{BROKER_PREFIX}{}", self.own_id)).is_some();
        self.next_heartbeat_ms = u64::MAX;
        if is_listed {
            put_address(self.own_id, None, journal);
        }
        !is_listed
    }

    /// Whether [`leave`](Self::leave) was called.
    pub fn is_leaving(&self) -> bool {
        self.next_heartbeat_ms == u64::MAX
    }

    /// Whether an entry is of this broker before a restart: it has the same address, and no heartbeat since.
    fn is_former_self(&self, (address, heard_ms): &(Address, u64)) -> bool {
        address.node_id() == self.node_id()
            && self.first_heartbeat_ms.is_none_or(|first_ms| *heard_ms <= first_ms)
    }

    /// Restarts the session timeouts of all brokers, after a time in which no heartbeat could arrive.
    pub fn reset_timeouts(&mut self, now: Now) {
        for (_, heard_ms) in self.others.values_mut() {
            *heard_ms = now.elapsed_ms;
        }
    }

    /// Whether the last heartbeat of a broker is young enough.
    pub fn is_alive(&self, id: i32, now: Now) -> bool {
        let other = self.others.get(&id).filter(|other| !self.is_former_self(other));
        id == self.own_id
            || other.is_some_and(|(_, heard_ms)| now.elapsed_ms < heard_ms + SESSION_TIMEOUT_MS)
    }

    /// The ids of the brokers that live.
    pub fn living(&self, now: Now) -> impl Iterator<Item = i32> {
        self.live_others(now).map(|(id, _)| id).chain([self.own_id])
    }

    /// Whether this broker had an id before a restart.
    pub fn was(&self, id: i32) -> bool {
        self.others.get(&id).is_some_and(|other| self.is_former_self(other))
    }

    /// The broker that is to coordinate each shard, of those that live and do not leave. All that know the same ones choose the same.
    pub fn heirs(&self, now: Now) -> BTreeMap<Shard, i32> {
        let own = Some((self.own_id, &self.own_address)).filter(|_| !self.is_leaving());
        let all = self.live_others(now).chain(own);
        Shard::share_out(&all.map(|(id, address)| (id, address.node_id())).collect::<Vec<_>>())
    }

    /// Whether clients are told that this broker leads a partition.
    pub fn leads(&self, topic: Uuid, partition: i32, now: Now) -> bool {
        let weight = |address: &Address| weight(address.node_id(), topic, partition);
        let own = weight(&self.own_address);
        self.live_others(now).all(|(_, address)| weight(address) <= own)
    }

    /// Whether all brokers can read something in a journal, like [`TRANSACTIONS`](crate::metadata::nodes::TRANSACTIONS). Others end when
    /// they find it. Those count, too, whose heartbeats are late.
    pub fn all_know(&self, new: u32, now: Now) -> bool {
        let others = self.others.values().filter(|other| !self.is_former_self(other));
        let others = others.chain(self.live_newcomers(now).map(|(_, newcomer)| newcomer));
        let others = others.map(|(address, _)| address);
        others.chain([&self.own_address]).all(|address| address.knows >= new)
    }

    /// The protocols of the listeners here, and at a living broker that has others. Clients of these see one of both only.
    pub fn other_listeners(&self, now: Now) -> Option<[String; 2]> {
        let own = self.own_address.protocols_in_words();
        let mut others = self.live_others(now).map(|(_, address)| address.protocols_in_words());
        others.find(|other| *other != own).map(|other| [own, other])
    }

    /// The id by which clients know this broker.
    pub fn node_id(&self) -> i32 {
        self.own_address.node_id()
    }

    fn live_others(&self, now: Now) -> impl Iterator<Item = (i32, &Address)> {
        let others = self.others.iter().filter(move |(id, _)| self.is_alive(**id, now));
        others.map(|(id, (address, _))| (*id, address))
    }

    /// A broker that lives, as clients of a listener find it. `None` if it has no such listener.
    pub fn node(&self, id: i32, now: Now, listener: usize) -> Option<Node> {
        if id == self.own_id {
            return Node::new(&self.own_address, self.own_address.kind(listener));
        }
        let mut others = self.live_others(now);
        let (_, address) = others.find(|(it, _)| *it == id)?;
        Node::new(address, self.own_address.kind(listener))
    }

    /// The brokers that live, this one first, as clients of a listener find them. Those without such a listener are left out.
    pub fn live(&self, now: Now, listener: usize) -> Vec<Node> {
        let kind = self.own_address.kind(listener);
        let others = self.live_others(now).map(|(_, address)| address);
        let all = iter::once(&self.own_address).chain(others);
        let mut all: Vec<_> = all.filter_map(|address| Node::new(address, kind)).collect();
        let mut ids = HashSet::new();
        all.retain(|node| ids.insert(node.id)); // A broker that was started again is there twice for some seconds.
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::nodes::{COMPACTION, TRANSACTIONS};

    fn at(port: u16) -> Address {
        let (host, further) = ("here".to_owned(), Vec::new());
        Address { host, port, rack: None, further, protocols: Vec::new(), knows: TRANSACTIONS }
    }

    fn now(elapsed_ms: u64) -> Now {
        Now { elapsed_ms, ..Now::default() }
    }

    #[test]
    fn a_broker_counts_as_dead_after_its_restart_unless_its_old_id_is_heard_again() {
        let mut engine = Engine::in_memory();
        let mut brokers = Cluster::new(at(1), &engine, now(0));
        let mut hear = |brokers: &mut Cluster, id, port, now| {
            let (name, value) =
                (format!("{BROKER_PREFIX}{id}"), serde_json::to_vec(&at(port)).unwrap());
            let set = Command::Set { name: &name, value: Some(&value), if_version: None };
            CommandSink::change(&mut engine, &[set]).unwrap();
            brokers.follow(&name, &engine, now);
        };
        hear(&mut brokers, 5, 1, now(10));
        hear(&mut brokers, 6, 2, now(10));
        assert_eq!([5, 6].map(|id| brokers.is_alive(id, now(10))), [false, true]);
        brokers.heartbeat(&mut Engine::in_memory(), now(20));
        assert_eq!([5, 6].map(|id| brokers.is_alive(id, now(20))), [false, true]);
        assert_eq!([5, 6].map(|id| brokers.was(id)), [true, false]);
        hear(&mut brokers, 5, 1, now(30)); // Two brokers have one address now, and both live.
        assert_eq!([5, 6].map(|id| brokers.is_alive(id, now(30))), [true, true]);
    }

    /// Some clients keep the id of a coordinator for minutes, and would wait for a broker that never comes back.
    #[test]
    fn clients_know_a_broker_by_the_same_id_after_its_restart() {
        let mut engine = Engine::in_memory();
        let mut other = Cluster::new(at(2), &engine, now(0));
        for time in [now(0), now(10)] {
            let mut started = Cluster::new(at(1), &engine, time);
            started.heartbeat(&mut engine, time);
            other.follow(&format!("{BROKER_PREFIX}{}", started.own_id), &engine, time);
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
        let mut original = Cluster::new(at(1), &engine, at_time(50_000));
        original.heartbeat(&mut engine, at_time(50_000));
        let start = |time_ms| Cluster::new(at(2), &engine, at_time(time_ms));
        assert_eq!(start(51_000).peers(at_time(51_000)).len(), 1);
        let (mut late, now) = (start(60_000), at_time(60_000));
        assert_eq!(late.peers(now).len(), 0);

        // It is no copy if there are new heartbeats, even if the clocks differ.
        late.heartbeat(&mut Engine::in_memory(), now);
        late.follow(&format!("{BROKER_PREFIX}{}", original.own_id), &engine, now);
        assert_eq!(late.peers(now).len(), 1);
    }

    /// They would else hand shards to and fro.
    #[test]
    fn all_brokers_agree_who_is_to_coordinate_what_and_each_has_a_part() {
        let mut engine = Engine::in_memory();
        let mut brokers = [1, 2, 3].map(|port| Cluster::new(at(port), &engine, now(0)));
        for broker in &mut brokers {
            broker.heartbeat(&mut engine, now(0));
        }
        for id in brokers.each_ref().map(|broker| broker.own_id) {
            let register = format!("{BROKER_PREFIX}{id}");
            for broker in &mut brokers {
                broker.follow(&register, &engine, now(10));
            }
        }
        let heirs = brokers.each_ref().map(|broker| broker.heirs(now(20)));
        assert!(heirs.windows(2).all(|two| two[0] == two[1]));
        assert_eq!(heirs[0].values().collect::<BTreeSet<_>>().len(), 3);
    }

    #[test]
    fn no_broker_compacts_while_there_is_one_that_does_not_know_of_it() {
        let mut engine = Engine::in_memory();
        let mut brokers = Cluster::new(at(1), &engine, now(0));
        let name = format!("{BROKER_PREFIX}5");
        let mut hear = |brokers: &mut Cluster, value: Option<&[u8]>| {
            let set = Command::Set { name: &name, value, if_version: None };
            CommandSink::change(&mut engine, &[set]).unwrap();
            brokers.follow(&name, &engine, now(10));
        };
        assert!(brokers.all_know(COMPACTION, now(10)));
        hear(&mut brokers, Some(br#"{"host":"there","port":2}"#));
        assert!(!brokers.all_know(COMPACTION, now(10)));
        assert!(!brokers.all_know(COMPACTION, now(10 + SESSION_TIMEOUT_MS)), "it may only be slow");
        hear(&mut brokers, Some(&serde_json::to_vec(&at(2)).unwrap()));
        assert!(brokers.all_know(COMPACTION, now(10)));
        hear(&mut brokers, Some(br#"{"host":"here","port":1}"#));
        assert!(brokers.all_know(COMPACTION, now(10)), "it was this one, before its update");
        hear(&mut brokers, None);
        brokers.introduce(6, Address { knows: 0, ..at(3) }, now(10));
        assert!(!brokers.all_know(COMPACTION, now(20)));
        assert!(brokers.all_know(COMPACTION, now(10 + NEWCOMER_TIMEOUT_MS)), "it never came");
    }

    #[test]
    fn a_broker_that_the_journal_does_not_know_is_told_what_is_new_but_is_nothing_to_clients() {
        let mut brokers = Cluster::new(at(1), &Engine::in_memory(), now(0));
        for id in 100..1_000 {
            brokers.introduce(id, at(2), now(10));
        }
        assert_eq!(brokers.peers(now(20)).len(), MAX_NEWCOMERS);
        assert_eq!(brokers.live(now(20), 0).len(), 1);
        assert!(!brokers.is_alive(100, now(20)));
        brokers.introduce(7, at(2), now(10 + NEWCOMER_TIMEOUT_MS));
        brokers.introduce(brokers.own_id, at(2), now(10 + NEWCOMER_TIMEOUT_MS));
        let peers = brokers.peers(now(10 + NEWCOMER_TIMEOUT_MS));
        assert_eq!(peers.iter().map(|node| node.id).collect::<Vec<_>>(), [7]);
    }
}
