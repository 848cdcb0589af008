//! A node of a cluster: its logs are in a journal in `lin-kv`, which it shares with the other nodes. It never does I/O,
//! never waits and never asks for the time.

mod lin_kv;
mod messages;
pub(crate) mod pending;

use straum_engine::shared::{Effect, Pacing, Peer, Replica, ReplicaFailure, ReplicaSettings};
use straum_engine::{Append, Command, Identity, Offset, WriteBatch};

use crate::errors::RequestError;
use crate::json::fields::Json;
use crate::json::to_json;
use crate::logs::{commit_commands, committed, poll};
use crate::reply::Reply;
use crate::request::{Body, NodeIds};
use lin_kv::LinKv;
use messages::ServerMessage;
use pending::{PendingBody, PendingRequest, PendingRequests};

/// A node of a cluster, with its part in the journal.
pub(crate) struct ClusterNode {
    /// The node's id as a JSON string: the `src` of all its messages.
    src: String,
    /// The ids of the other nodes. The place of each is its number as a [`Peer`].
    peers: Vec<String>,
    replica: Replica,
    /// The timeout and the failure from the last poll of the replica.
    timeout_at_ns: Option<u64>,
    failure: Option<ReplicaFailure>,
    lin_kv: LinKv,
    pending: PendingRequests,
    max_poll_bytes: u64,
}

/// Times are in nanoseconds since 1970, and never go back. What is appended to `out` are whole lines.
impl ClusterNode {
    /// `instance` is a number that no other process of any node has.
    pub(crate) fn new(ids: &NodeIds, instance: u64, max_poll_bytes: u64, now_ns: u64) -> Self {
        let peers: Vec<_> = ids.all.iter().filter(|id| **id != ids.own).cloned().collect();
        let settings = ReplicaSettings {
            instance,
            identity: Identity::new(u128::from(instance).to_le_bytes()),
            peers: u32::try_from(peers.len()).unwrap_or(u32::MAX),
            seed: instance,
            pacing: Pacing::default(),
            objects: None,
        };
        Self {
            src: to_json(&ids.own),
            peers,
            replica: Replica::new(&settings, now_ns),
            timeout_at_ns: None,
            failure: None,
            lin_kv: LinKv::new(instance),
            pending: PendingRequests::default(),
            max_poll_bytes,
        }
    }

    /// Takes a line if its sender is another node or `lin-kv`; false if it is a client.
    pub(crate) fn receive(&mut self, now_ns: u64, src: Option<Json<'_>>, line: &[u8]) -> bool {
        let message = src.and_then(|src| ServerMessage::read(src, &self.peers, line));
        match message {
            None => return false,
            Some(ServerMessage::LinKv(reply)) => {
                self.lin_kv.receive(now_ns, &reply, &mut self.replica);
            }
            Some(ServerMessage::Peer(peer, bytes)) => {
                if let Err(why) = self.replica.handle_message(now_ns, peer, &bytes) {
                    let id = &self.peers[peer.0 as usize];
                    log::warn!("a message of {id} was not understood: {why}");
                }
            }
            Some(ServerMessage::Invalid(why)) => {
                log::warn!("a message between nodes was dropped: {why}");
            }
        }
        true
    }

    /// Carries out a request of a client, or begins to: then [`follow`](Self::follow) appends the reply, now or later.
    pub(crate) fn answer(
        &mut self,
        now_ns: u64,
        body: &Body<'_>,
        reply: Reply<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        let token = self.pending.next_token();
        let body = match body {
            Body::Init(_) => {
                reply.init_ok(out);
                return Ok(());
            }
            Body::Send { key, msg } => {
                let append = Command::Append(Append::record(key, msg));
                let proposed = self.replica.propose(now_ns, token, &append.into());
                proposed.map_err(|why| RequestError::refused(&why))?;
                PendingBody::Send
            }
            Body::CommitOffsets(offsets) => {
                let commits = WriteBatch::from_iter(commit_commands(offsets));
                if commits.is_empty() {
                    reply.commit_offsets_ok(out);
                    return Ok(());
                }
                let proposed = self.replica.propose(now_ns, token, &commits);
                proposed.map_err(|why| RequestError::refused_commit(&why))?;
                PendingBody::CommitOffsets
            }
            // A poll returns what the node knows. Only after a start, that may be less than it returned before.
            Body::Poll(offsets) if self.replica.is_ready() => {
                reply.poll_ok(out, poll(self.replica.engine(), offsets, self.max_poll_bytes));
                self.replica.handle_local_read(now_ns);
                return Ok(());
            }
            Body::Poll(offsets) => {
                self.replica.read_barrier(now_ns, token);
                let owned = offsets.iter().map(|(key, offset)| (key.to_string(), *offset));
                PendingBody::Poll(owned.collect())
            }
            // A client that asks where to go on must see every commit that was acknowledged.
            Body::ListCommittedOffsets(keys) => {
                self.replica.read_barrier(now_ns, token);
                PendingBody::ListCommittedOffsets(keys.iter().map(ToString::to_string).collect())
            }
        };
        self.pending.insert(token, PendingRequest::new(now_ns, reply, body));
        Ok(())
    }

    /// Does what has become due.
    pub(crate) fn wake(&mut self, now_ns: u64, out: &mut Vec<u8>) {
        self.replica.handle_timeout(now_ns);
        self.follow(now_ns, out);
    }

    /// The time at which [`wake`](Self::wake) is to be called, if no line comes before.
    pub(crate) fn wake_at_ns(&self) -> Option<u64> {
        self.timeout_at_ns
    }

    /// Why the node can serve no longer, if it cannot.
    pub(crate) fn failure(&self) -> Option<&ReplicaFailure> {
        self.failure.as_ref()
    }

    /// Appends the replies that are ready, and the messages to `lin-kv` and to other nodes.
    pub(crate) fn follow(&mut self, now_ns: u64, out: &mut Vec<u8>) {
        for token in self.pending.remove_late(now_ns) {
            self.replica.forget(token);
        }
        let ready = self.replica.poll();
        (self.timeout_at_ns, self.failure) = (ready.timeout_at_ns, ready.failure);
        let outcomes = ready.outcomes.into_iter().map(|(token, outcome)| (token, outcome.offset()));
        let barriers = ready.read_barriers.into_iter().map(|token| (token, None));
        for (token, offset) in outcomes.chain(barriers) {
            // A commit of several keys has several outcomes, which come together: the first one is enough.
            if let Some(request) = self.pending.remove(token) {
                self.reply(&request, offset, out);
            }
        }
        for effect in ready.effects {
            match effect {
                Effect::Put { place, bytes } => self.lin_kv.put(&self.src, place, &bytes, out),
                Effect::Get { place } => self.lin_kv.get(now_ns, &self.src, place, out),
                Effect::Tell { peer: Peer(place), bytes } => {
                    let dest = to_json(&self.peers[place as usize]);
                    messages::write_to_peer(&self.src, &dest, &bytes, out);
                }
            }
        }
    }

    fn reply(&self, request: &PendingRequest, offset: Option<Offset>, out: &mut Vec<u8>) {
        let engine = self.replica.engine();
        let reply = request.reply(self.src.as_bytes());
        match &request.body {
            PendingBody::Send => match offset {
                Some(offset) => reply.send_ok(out, offset),
                None => reply.error(
                    out,
                    &RequestError::malformed("the key is reserved, or its log is full"),
                ),
            },
            PendingBody::CommitOffsets => reply.commit_offsets_ok(out),
            PendingBody::Poll(offsets) => {
                reply.poll_ok(out, poll(engine, offsets, self.max_poll_bytes));
            }
            PendingBody::ListCommittedOffsets(keys) => {
                reply.list_committed_offsets_ok(out, committed(engine, keys));
            }
        }
    }
}
