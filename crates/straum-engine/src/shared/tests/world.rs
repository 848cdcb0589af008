//! Replicas, a store and what is on its way between them, on a clock that jumps. Loses what a story says.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::chunk::budget::Budget;
use crate::command::{Append, Command, Outcome};
use crate::identity::Identity;
use crate::objects::ObjectsInMemory;
use crate::objects::place::StorePlace;
use crate::offset::{Offset, Position};
use crate::shared::Token;
use crate::shared::format::PeerMessage;
use crate::shared::{
    Effect, GetAnswer, MILLISECOND_NS, ObjectSettings, Pacing, Peer, PutAnswer, Replica,
    ReplicaSettings,
};

/// The time that anything is on its way, unless a story says otherwise.
pub(super) const HOP_NS: u64 = MILLISECOND_NS;

/// Something on its way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Flight {
    Put { from: usize, place: StorePlace, bytes: Arc<[u8]> },
    Get { from: usize, place: StorePlace, asked_at_ns: u64 },
    PutAnswer { to: usize, place: StorePlace, answer: PutAnswer },
    GetAnswer { to: usize, place: StorePlace, asked_at_ns: u64, found: Option<Arc<[u8]>> },
    PeerMessage { from: usize, to: usize, bytes: Arc<[u8]> },
}

impl Flight {
    pub(super) fn is_tell(&self) -> bool {
        matches!(self.receive(), Some(PeerMessage::Tell { .. }))
    }

    pub(super) fn is_forward(&self) -> bool {
        matches!(self.receive(), Some(PeerMessage::Forward(_)))
    }

    pub(super) fn is_alive(&self) -> bool {
        self.receive() == Some(PeerMessage::Alive)
    }

    pub(super) fn is_put(&self) -> bool {
        matches!(self, Self::Put { .. })
    }

    pub(super) fn is_get(&self) -> bool {
        matches!(self, Self::Get { .. })
    }

    fn receive(&self) -> Option<PeerMessage<'_>> {
        let Self::PeerMessage { bytes, .. } = self else { return None };
        Some(PeerMessage::read(bytes).unwrap().1)
    }
}

pub(super) struct World {
    pub(super) now_ns: u64,
    /// The time for which replicas gather requests; `None` without objects.
    linger_ns: Option<u64>,
    pub(super) store: BTreeMap<StorePlace, Arc<[u8]>>,
    /// The entries before this have made room for others.
    pub(super) gone_before: Position,
    pub(super) replicas: Vec<Replica>,
    timeouts_ns: Vec<Option<u64>>,
    /// The outcomes of requests, each with its time.
    pub(super) outcomes: Vec<(u64, usize, Token, Outcome)>,
    /// The completed read barriers, by replica and token.
    pub(super) read_barriers: Vec<(usize, Token)>,
    /// All that was sent, lost or not.
    pub(super) sent: Vec<Flight>,
    /// Whether something that is sent gets lost.
    pub(super) lose: Box<dyn FnMut(&Flight) -> bool>,
    /// The time that something is on its way.
    pub(super) hop_ns: fn(&Flight) -> u64,
    on_the_way: BTreeMap<(u64, usize), Flight>,
    lives: u64,
}

impl World {
    /// This many replicas, started and ready.
    pub(super) fn new(replicas: usize) -> Self {
        Self::with_linger(replicas, None)
    }

    /// Replicas that also have a place for objects, and gather requests for this time.
    pub(super) fn with_linger(replicas: usize, linger_ns: Option<u64>) -> Self {
        let mut world = Self {
            now_ns: 0,
            linger_ns,
            store: BTreeMap::new(),
            gone_before: 0,
            replicas: Vec::new(),
            timeouts_ns: Vec::new(),
            outcomes: Vec::new(),
            read_barriers: Vec::new(),
            sent: Vec::new(),
            lose: Box::new(|_| false),
            hop_ns: |_| HOP_NS,
            on_the_way: BTreeMap::new(),
            lives: 0,
        };
        for _ in 0..replicas {
            let replica = world.start(replicas);
            world.replicas.push(replica);
        }
        world.pass_ms(100);
        world.sent.clear();
        world
    }

    pub(super) fn start(&mut self, replicas: usize) -> Replica {
        self.lives += 1;
        let peers = u32::try_from(replicas - 1).unwrap();
        let pacing = match self.linger_ns {
            None => Pacing::default(),
            Some(_) => Pacing { base_ns: 0, bound_ns: 0, quiet_ns: 0 },
        };
        let objects = self.linger_ns.map(|linger_ns| ObjectSettings {
            objects: Arc::new(ObjectsInMemory::default()),
            linger_ns,
            kept_entries: 1 << 16,
            segment_bytes: 16 << 20,
        });
        let identity = Identity::new([u8::try_from(self.lives).unwrap(); 16]);
        let settings = ReplicaSettings {
            instance: self.lives,
            identity,
            peers,
            seed: self.lives,
            pacing,
            objects,
        };
        Replica::new(&settings, self.now_ns)
    }

    pub(super) fn send(&mut self, replica: usize, token: Token, message: &str) {
        let now_ns = self.now_ns;
        let command = Command::Append(Append::record("k", message.as_bytes()));
        self.replicas[replica].propose(now_ns, token, &command.into()).unwrap();
        self.collect();
    }

    pub(super) fn pass_ms(&mut self, span_ms: u64) {
        self.pass_until(self.now_ns + span_ms * MILLISECOND_NS);
    }

    fn pass_until(&mut self, end_ns: u64) {
        self.collect();
        loop {
            let arrives = self.on_the_way.first_key_value().map(|((at_ns, _), _)| *at_ns);
            let wakes = self.timeouts_ns.iter().flatten().copied().min();
            let Some(next_ns) = arrives.into_iter().chain(wakes).min().filter(|ns| *ns <= end_ns)
            else {
                break;
            };
            self.now_ns = self.now_ns.max(next_ns);
            if arrives.is_some_and(|at_ns| at_ns <= self.now_ns) {
                let (_, flight) = self.on_the_way.pop_first().unwrap();
                self.arrive(flight);
            }
            for (replica, timeout) in self.replicas.iter_mut().zip(&self.timeouts_ns) {
                if timeout.is_some_and(|at_ns| at_ns <= self.now_ns) {
                    replica.handle_timeout(self.now_ns);
                }
            }
            self.collect();
            let is_due = self.timeouts_ns.iter().flatten().any(|at_ns| *at_ns <= self.now_ns);
            assert!(!is_due, "a timeout that was handled is due again at once");
        }
        self.now_ns = end_ns;
    }

    fn collect(&mut self) {
        self.timeouts_ns.clear();
        for from in 0..self.replicas.len() {
            let ready = self.replicas[from].poll();
            self.timeouts_ns.push(ready.timeout_at_ns);
            let now_ns = self.now_ns;
            self.outcomes
                .extend(ready.outcomes.into_iter().map(|(token, one)| (now_ns, from, token, one)));
            self.read_barriers.extend(ready.read_barriers.into_iter().map(|token| (from, token)));
            for effect in ready.effects {
                self.fly(match effect {
                    Effect::Put { place, bytes } => Flight::Put { from, place, bytes },
                    Effect::Get { place } => Flight::Get { from, place, asked_at_ns: self.now_ns },
                    Effect::Tell { peer, bytes } => {
                        Flight::PeerMessage { from, to: index_of(peer, from), bytes }
                    }
                });
            }
        }
    }

    /// Something arrives that was on its way for long.
    pub(super) fn deliver(&mut self, flight: Flight) {
        self.arrive(flight);
    }

    fn fly(&mut self, flight: Flight) {
        self.sent.push(flight.clone());
        if !(self.lose)(&flight) {
            let arrives_ns = self.now_ns + (self.hop_ns)(&flight);
            self.on_the_way.insert((arrives_ns, self.sent.len()), flight);
        }
    }

    fn arrive(&mut self, flight: Flight) {
        let now_ns = self.now_ns;
        match flight {
            Flight::Put { from, place, bytes } => {
                let taken = self.store.contains_key(&place) || self.is_gone(place);
                let answer = if taken { PutAnswer::Taken } else { PutAnswer::Created };
                if !taken {
                    self.store.insert(place, bytes);
                }
                self.fly(Flight::PutAnswer { to: from, place, answer });
            }
            Flight::Get { from, place, asked_at_ns } => {
                let found = self.store.get(&place).cloned();
                self.fly(Flight::GetAnswer { to: from, place, asked_at_ns, found });
            }
            Flight::PutAnswer { to, place, answer } => {
                self.replicas[to].handle_put(now_ns, place, answer);
            }
            Flight::GetAnswer { to, place, asked_at_ns, found } => {
                let answer = match &found {
                    Some(bytes) => GetAnswer::Found(bytes),
                    None if self.is_gone(place) => GetAnswer::Gone,
                    None => GetAnswer::Absent,
                };
                self.replicas[to].handle_get(now_ns, place, asked_at_ns, answer);
            }
            Flight::PeerMessage { from, to, bytes } => {
                self.replicas[to].handle_message(now_ns, peer_of(from, to), &bytes).unwrap();
            }
        }
        self.collect();
    }

    fn is_gone(&self, place: StorePlace) -> bool {
        matches!(place, StorePlace::Entry(position) if position < self.gone_before)
    }

    /// The number of things of this kind that were sent.
    pub(super) fn count(&self, such: impl Fn(&Flight) -> bool) -> usize {
        self.sent.iter().filter(|flight| such(flight)).count()
    }

    /// The log that all stories write to, as a replica sees it.
    pub(super) fn log(&self, replica: usize) -> Vec<String> {
        let mut budget = Budget::new(u64::MAX, 0);
        let read = self.replicas[replica].engine().read("k", 0, u64::MAX, &mut budget);
        let records = read.map(|read| read.fetch().unwrap()).unwrap_or_default();
        records.iter().map(|record| String::from_utf8(record.bytes.to_vec()).unwrap()).collect()
    }

    /// The offset of a request's record, and the time that it took since `since_ns`.
    pub(super) fn sent_after(&self, token: Token, since_ns: u64) -> Option<(Offset, u64)> {
        let of_token = self.outcomes.iter().find(|(_, _, of, _)| *of == token);
        of_token.and_then(|(at_ns, _, _, outcome)| Some((outcome.offset()?, at_ns - since_ns)))
    }

    /// Fills the store with entries that somebody else has put, and the runs of them.
    pub(super) fn fill(&mut self, entries: u64) {
        use crate::shared::format::{Batch, write_entry, write_run};
        let identity = Identity::new([77; 16]);
        let mut run: Vec<Arc<[u8]>> = Vec::new();
        for position in 0..entries {
            let mut payload = Vec::new();
            let message = position.to_string();
            let command = Command::Append(Append::record("k", message.as_bytes()));
            crate::command::bytes::put_command(&command, &mut payload);
            let batch = Batch { instance: 77, number: position + 1, payload: &payload }.to_bytes();
            let entry: Arc<[u8]> = write_entry(&identity, position, 5, [&*batch]).into();
            self.store.insert(StorePlace::Entry(position), Arc::clone(&entry));
            run.push(entry);
            if run.len() == 64 {
                let entries = std::mem::take(&mut run);
                let entries = entries.iter().map(|one| &**one);
                let bytes = write_run(&identity, position / 64, entries);
                self.store.insert(StorePlace::Run(position / 64), bytes.into());
            }
        }
    }
}

/// A replica's number for another, and back.
pub(super) fn peer_of(from: usize, to: usize) -> Peer {
    Peer(u32::try_from(if from < to { from } else { from - 1 }).unwrap())
}

fn index_of(peer: Peer, from: usize) -> usize {
    let index = peer.0 as usize;
    if index < from { index } else { index + 1 }
}
