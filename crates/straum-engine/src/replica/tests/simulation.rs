//! Simulates replicas, a store and the network between them on a virtual clock. Each scenario
//! chooses which packets are lost.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::chunk::budget::ReadBudget;
use crate::command::{Append, Command, Outcome};
use crate::identity::JournalId;
use crate::objects::InMemoryObjectStore;
use crate::objects::location::ObjectLocation;
use crate::offset::{Offset, Position};
use crate::replica::RequestToken;
use crate::replica::format::PeerMessage;
use crate::replica::{
    Effect, GetResponse, MILLISECOND_NS, ObjectStorageSettings, PacingSettings, Peer, PutResponse,
    Replica, ReplicaSettings,
};

/// The default one-way network latency.
pub(super) const HOP_NS: u64 = MILLISECOND_NS;

/// A request, response or peer message on the simulated network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Packet {
    Put {
        from: usize,
        location: ObjectLocation,
        bytes: Arc<[u8]>,
    },
    Get {
        from: usize,
        location: ObjectLocation,
        requested_at_ns: u64,
    },
    PutResponse {
        to: usize,
        location: ObjectLocation,
        response: PutResponse,
    },
    GetResponse {
        to: usize,
        location: ObjectLocation,
        requested_at_ns: u64,
        found: Option<Arc<[u8]>>,
    },
    PeerMessage {
        from: usize,
        to: usize,
        bytes: Arc<[u8]>,
    },
}

impl Packet {
    pub(super) fn is_announcement(&self) -> bool {
        matches!(self.peer_message(), Some(PeerMessage::Announce { .. }))
    }

    pub(super) fn is_forward(&self) -> bool {
        matches!(self.peer_message(), Some(PeerMessage::Forward(_)))
    }

    pub(super) fn is_heartbeat(&self) -> bool {
        self.peer_message() == Some(PeerMessage::Heartbeat)
    }

    pub(super) fn is_put(&self) -> bool {
        matches!(self, Self::Put { .. })
    }

    pub(super) fn is_get(&self) -> bool {
        matches!(self, Self::Get { .. })
    }

    fn peer_message(&self) -> Option<PeerMessage<'_>> {
        let Self::PeerMessage { bytes, .. } = self else { return None };
        let (_, message) = PeerMessage::decode(bytes).unwrap();
        Some(message)
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct AppendResult {
    pub(super) offset: Offset,
    pub(super) latency_ns: u64,
}

pub(super) struct Simulation {
    pub(super) now_ns: u64,
    /// How long replicas buffer requests. `None` if they run without objects.
    linger_ns: Option<u64>,
    pub(super) store: BTreeMap<ObjectLocation, Arc<[u8]>>,
    /// The entries before this position have been overwritten.
    pub(super) overwritten_before: Position,
    pub(super) replicas: Vec<Replica>,
    timeouts_ns: Vec<Option<u64>>,
    /// The outcomes of requests, each with its time, replica and token.
    pub(super) outcomes: Vec<(u64, usize, RequestToken, Outcome)>,
    /// The completed read barriers, by replica and token.
    pub(super) read_barriers: Vec<(usize, RequestToken)>,
    /// Every packet that was sent, including lost ones.
    pub(super) sent: Vec<Packet>,
    /// Decides whether a packet is lost.
    pub(super) should_drop: Box<dyn FnMut(&Packet) -> bool>,
    /// Returns the latency of a packet.
    pub(super) hop_ns: fn(&Packet) -> u64,
    in_flight: BTreeMap<(u64, usize), Packet>,
    last_instance: u64,
}

impl Simulation {
    /// Creates a simulation whose replicas are started and ready.
    pub(super) fn new(replicas: usize) -> Self {
        Self::new_with_linger(replicas, None)
    }

    /// Like [`new`](Self::new), but if `linger_ns` is set, the replicas use an object store and
    /// buffer requests for that long.
    pub(super) fn new_with_linger(replicas: usize, linger_ns: Option<u64>) -> Self {
        let mut sim = Self {
            now_ns: 0,
            linger_ns,
            store: BTreeMap::new(),
            overwritten_before: 0,
            replicas: Vec::new(),
            timeouts_ns: Vec::new(),
            outcomes: Vec::new(),
            read_barriers: Vec::new(),
            sent: Vec::new(),
            should_drop: Box::new(|_| false),
            hop_ns: |_| HOP_NS,
            in_flight: BTreeMap::new(),
            last_instance: 0,
        };
        for _ in 0..replicas {
            let replica = sim.new_replica(replicas);
            sim.replicas.push(replica);
        }
        sim.advance_ms(100);
        sim.sent.clear();
        sim
    }

    pub(super) fn new_replica(&mut self, replicas: usize) -> Replica {
        self.last_instance += 1;
        let peer_count = u32::try_from(replicas - 1).unwrap();
        let pacing = match self.linger_ns {
            None => PacingSettings::default(),
            Some(_) => PacingSettings { min_wait_ns: 0, max_wait_ns: 0, idle_timeout_ns: 0 },
        };
        let objects = self.linger_ns.map(|linger_ns| ObjectStorageSettings {
            object_store: Arc::new(InMemoryObjectStore::default()),
            profile: crate::replica::JournalProfile::Bucket,
            linger_ns,
            retained_entries: 1 << 16,
            segment_bytes: 16 << 20,
            segment_list_bytes: crate::replica::MAX_SEGMENT_LIST_BYTES,
        });
        let identity = JournalId::new([u8::try_from(self.last_instance).unwrap(); 16]);
        let settings = ReplicaSettings {
            instance: self.last_instance,
            identity,
            peer_count,
            seed: self.last_instance,
            pacing,
            objects,
        };
        Replica::new(&settings, self.now_ns)
    }

    pub(super) fn append(&mut self, replica: usize, token: RequestToken, message: &str) {
        let now_ns = self.now_ns;
        let command = Command::Append(Append::new("k", message.as_bytes()));
        self.replicas[replica].propose(now_ns, token, &command.into()).unwrap();
        self.poll_replicas();
    }

    pub(super) fn advance_ms(&mut self, duration_ms: u64) {
        self.advance_until(self.now_ns + duration_ms * MILLISECOND_NS);
    }

    fn advance_until(&mut self, end_ns: u64) {
        self.poll_replicas();
        loop {
            let next_arrival = self.in_flight.first_key_value().map(|((at_ns, _), _)| *at_ns);
            let next_timeout = self.timeouts_ns.iter().flatten().copied().min();
            let Some(next_ns) =
                next_arrival.into_iter().chain(next_timeout).min().filter(|ns| *ns <= end_ns)
            else {
                break;
            };
            self.now_ns = self.now_ns.max(next_ns);
            if next_arrival.is_some_and(|at_ns| at_ns <= self.now_ns) {
                let (_, packet) = self.in_flight.pop_first().unwrap();
                self.handle_packet(packet);
            }
            for (replica, timeout) in self.replicas.iter_mut().zip(&self.timeouts_ns) {
                if timeout.is_some_and(|at_ns| at_ns <= self.now_ns) {
                    replica.handle_timeout(self.now_ns);
                }
            }
            self.poll_replicas();
            let is_due = self.timeouts_ns.iter().flatten().any(|at_ns| *at_ns <= self.now_ns);
            assert!(!is_due, "a handled timeout is immediately due again");
        }
        self.now_ns = end_ns;
    }

    fn poll_replicas(&mut self) {
        self.timeouts_ns.clear();
        for from in 0..self.replicas.len() {
            let output = self.replicas[from].poll();
            self.timeouts_ns.push(output.timeout_at_ns);
            let now_ns = self.now_ns;
            self.outcomes.extend(
                output.outcomes.into_iter().map(|(token, outcome)| (now_ns, from, token, outcome)),
            );
            self.read_barriers.extend(output.read_barriers.into_iter().map(|token| (from, token)));
            for effect in output.effects {
                self.transmit(match effect {
                    Effect::Put { location, bytes } => {
                        Packet::Put { from, location, bytes: Arc::from(&*bytes) }
                    }
                    Effect::Get { location } => {
                        Packet::Get { from, location, requested_at_ns: self.now_ns }
                    }
                    Effect::SendMessage { peer, bytes } => {
                        Packet::PeerMessage { from, to: replica_index(peer, from), bytes }
                    }
                });
            }
        }
    }

    /// Delivers a packet immediately, as if it had been delayed.
    pub(super) fn deliver(&mut self, packet: Packet) {
        self.handle_packet(packet);
    }

    fn transmit(&mut self, packet: Packet) {
        self.sent.push(packet.clone());
        if !(self.should_drop)(&packet) {
            let arrives_ns = self.now_ns + (self.hop_ns)(&packet);
            self.in_flight.insert((arrives_ns, self.sent.len()), packet);
        }
    }

    fn handle_packet(&mut self, packet: Packet) {
        let now_ns = self.now_ns;
        match packet {
            Packet::Put { from, location, bytes } => {
                let exists = self.store.contains_key(&location) || self.is_overwritten(location);
                let response =
                    if exists { PutResponse::AlreadyExists } else { PutResponse::Created };
                if !exists {
                    self.store.insert(location, bytes);
                }
                self.transmit(Packet::PutResponse { to: from, location, response });
            }
            Packet::Get { from, location, requested_at_ns } => {
                let found = self.store.get(&location).cloned();
                self.transmit(Packet::GetResponse { to: from, location, requested_at_ns, found });
            }
            Packet::PutResponse { to, location, response } => {
                self.replicas[to].handle_put(now_ns, location, response);
            }
            Packet::GetResponse { to, location, requested_at_ns, found } => {
                let response = match &found {
                    Some(bytes) => GetResponse::Found(bytes),
                    None if self.is_overwritten(location) => GetResponse::Overwritten,
                    None => GetResponse::NotFound,
                };
                self.replicas[to].handle_get(now_ns, location, requested_at_ns, response);
            }
            Packet::PeerMessage { from, to, bytes } => {
                self.replicas[to].handle_message(now_ns, peer_index(from, to), &bytes).unwrap();
            }
        }
        self.poll_replicas();
    }

    fn is_overwritten(&self, location: ObjectLocation) -> bool {
        matches!(location, ObjectLocation::Entry(position) if position < self.overwritten_before)
    }

    /// Returns the number of sent packets that match `predicate`.
    pub(super) fn count_sent(&self, predicate: impl Fn(&Packet) -> bool) -> usize {
        self.sent.iter().filter(|packet| predicate(packet)).count()
    }

    /// Returns a replica's view of the log that all scenarios append to.
    pub(super) fn read_log(&self, replica: usize) -> Vec<String> {
        let mut budget = ReadBudget::new(u64::MAX, 0);
        let read = self.replicas[replica].engine().read("k", 0, u64::MAX, &mut budget);
        let payloads = read.map(|read| read.fetch().unwrap()).unwrap_or_default();
        payloads.iter().map(|payload| String::from_utf8(payload.bytes.to_vec()).unwrap()).collect()
    }

    /// Returns the result of an append, with its latency measured from `since_ns`.
    pub(super) fn append_result(&self, token: RequestToken, since_ns: u64) -> Option<AppendResult> {
        let found = self.outcomes.iter().find(|(_, _, candidate, _)| *candidate == token);
        let (at_ns, _, _, outcome) = found?;
        Some(AppendResult { offset: outcome.offset()?, latency_ns: at_ns - since_ns })
    }

    /// Fills the store with entries and runs from another instance.
    pub(super) fn prefill_journal(&mut self, entries: u64) {
        use crate::replica::format::{CommitGroup, encode_entry, encode_run};
        let identity = JournalId::new([77; 16]);
        let mut run: Vec<Arc<[u8]>> = Vec::new();
        let mut predecessor = crate::predecessor::Predecessor::default();
        for position in 0..entries {
            let mut body = Vec::new();
            let message = position.to_string();
            let command = Command::Append(Append::new("k", message.as_bytes()));
            crate::command::encoding::put_command(&command, &mut body);
            let group = CommitGroup { instance: 77, number: position + 1, body: &body }.to_bytes();
            let entry: Arc<[u8]> =
                encode_entry(&identity, position, 5, predecessor, [&*group]).into();
            predecessor.checksum = crate::replica::entry_checksum(&entry, position).unwrap();
            self.store.insert(ObjectLocation::Entry(position), Arc::clone(&entry));
            run.push(entry);
            if run.len() == 64 {
                let entries = std::mem::take(&mut run);
                let entries = entries.iter().map(|entry| &**entry);
                let bytes = encode_run(&identity, position / 64, entries);
                self.store.insert(ObjectLocation::Run(position / 64), bytes.into());
            }
        }
    }
}

/// Returns the peer index by which replica `to` knows replica `from`.
pub(super) fn peer_index(from: usize, to: usize) -> Peer {
    Peer(u32::try_from(if from < to { from } else { from - 1 }).unwrap())
}

fn replica_index(peer: Peer, from: usize) -> usize {
    let index = peer.index();
    if index < from { index } else { index + 1 }
}
