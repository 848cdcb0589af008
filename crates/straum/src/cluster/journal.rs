//! The driver of a [`Replica`]: it performs the replica's I/O against object storage and other
//! brokers. Nothing here blocks, except [`SharedJournal::open`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};
use straum_engine::shared::{
    AppliedChanges, Effect, GetAnswer, ObjectSettings, Pacing, PutAnswer, Replica, ReplicaFailure,
    ReplicaSettings, RewrittenSegments, Snapshot, StorePlace,
};
use straum_engine::{
    Engine, Identity, Now, OpenError, Outcome, Position, Refused, Token, WriteBatch,
};
use tokio::runtime::Handle;
use tokio::time::Instant;
use uuid::Uuid;

use crate::cluster::handshake;
use crate::cluster::links::Links;
use crate::metadata::nodes::PeerAddress;
use crate::storage::backend::{Backend, EntryLookup, MAX_ENTRIES};

/// The approximate size of the commands in memory at which they are sorted into a segment, in
/// bytes.
const SEGMENT_BYTES: u64 = 16 << 20;

/// The age from which unreferenced objects are deleted. No upload takes that long to be referenced.
const MIN_AGE: Duration = Duration::from_hours(1);

const MS: u64 = 1_000_000;

/// The pause after a rewrite that found nothing to do.
const REWRITE_PAUSE_NS: u64 = 60_000 * MS;

/// A broker is stale this long after it last confirmed the end of the journal. This bounds how long
/// a revoked permission or a deleted user stays effective.
const STALE_AFTER_NS: u64 = 10_000 * MS;

/// How long a broker relies on entries pushed by its peers before it confirms the end itself.
const CONFIRM_INTERVAL_NS: u64 = 3_000 * MS;

/// The journal is unavailable while a proposal is this old. Clients give up after 30 s by default
/// (`request.timeout.ms`).
const WRITE_TIMEOUT_NS: u64 = 25_000 * MS;

/// The token of the barriers that [`SharedJournal::refresh`] sets.
const REFRESH: Token = 0;

/// The completion of an object storage request.
#[derive(Debug)]
pub enum StorageEvent {
    /// A put has completed.
    Put(StorePlace, PutAnswer),
    /// The entry at a position was looked up, by a request that started at this time.
    Get(Position, u64, EntryLookup),
    /// A rewrite of segments has ended. `None` if there was nothing to do, or it failed.
    Rewritten(Option<RewrittenSegments>),
    /// These objects are old enough to be deleted if they are unreferenced.
    OldObjects(Vec<StorePlace>),
}

/// The progress since the last [`SharedJournal::poll`].
#[derive(Debug)]
pub struct Progress {
    /// The changes made by the applied entries.
    pub applied: AppliedChanges,
    /// This broker's applied proposals, in order, with the outcome of each command.
    pub decided: Vec<(Token, Vec<Outcome>)>,
    /// The completed read barriers.
    pub barriers: Vec<Token>,
}

/// One broker's replica of the shared journal. Times are in nanoseconds since it was opened.
pub struct SharedJournal {
    replica: Replica,
    store: Arc<dyn Backend>,
    runtime: Handle,
    events: Sender<StorageEvent>,
    received: Receiver<StorageEvent>,
    opened: Instant,
    timeout_at_ns: Option<u64>,
    last_token: Token,
    /// The undecided proposals and their times, oldest first.
    proposals: VecDeque<(Token, u64)>,
    links: Links,
    /// Garbage collection candidates, and the barrier after which their references are known.
    old: Option<(Token, Vec<StorePlace>)>,
    is_rewriting: bool,
    rewrite_at_ns: u64,
}

impl SharedJournal {
    /// Opens the journal in a bucket. It blocks until the newest snapshot is read; the entries
    /// after it are applied as the journal is polled.
    ///
    /// # Errors
    /// [`OpenError`]. A storage failure is [`OpenError::Io`].
    pub fn open(
        store: Arc<dyn Backend>,
        linger_ms: u64,
        runtime: Handle,
    ) -> Result<Self, OpenError> {
        let segments = runtime.block_on(store.segments()).map_err(|reason| OpenError::Io {
            file: "the list of segments".into(),
            error: std::io::Error::other(reason),
        })?;
        let objects = ObjectSettings {
            objects: Arc::clone(&store) as _,
            linger_ns: linger_ms * MS,
            kept_entries: MAX_ENTRIES,
            segment_bytes: SEGMENT_BYTES,
        };
        let snapshot = Snapshot::newest(&objects, segments)?;
        let random = || Uuid::new_v4().as_u64_pair().0;
        let settings = ReplicaSettings {
            instance: random(),
            identity: Identity::new(Uuid::new_v4().into_bytes()),
            peers: 0,
            seed: random(),
            pacing: Pacing { base_ns: 0, bound_ns: 0, quiet_ns: 0 },
            objects: Some(objects),
        };
        let replica = match snapshot {
            Some(snapshot) => Replica::restored(&settings, snapshot, 0),
            None => Replica::new(&settings, 0),
        };
        let (events, received) = unbounded();
        Ok(Self {
            replica,
            store,
            runtime,
            events,
            received,
            opened: Instant::now(),
            timeout_at_ns: None,
            last_token: REFRESH,
            proposals: VecDeque::new(),
            links: Links::default(),
            old: None,
            is_rewriting: false,
            rewrite_at_ns: REWRITE_PAUSE_NS,
        })
    }

    /// The state of the applied entries.
    pub fn engine(&self) -> &Engine {
        self.replica.engine()
    }

    /// Whether all entries that existed at startup are applied.
    pub fn is_ready(&self) -> bool {
        self.replica.is_ready()
    }

    /// When this broker becomes stale, unless it confirms the end of the journal again.
    pub fn fresh_until(&self) -> Instant {
        self.opened + Duration::from_nanos(self.replica.known_at_ns() + STALE_AFTER_NS)
    }

    /// Whether [`fresh_until`](Self::fresh_until) has passed.
    pub fn is_stale(&self) -> bool {
        Instant::now() >= self.fresh_until()
    }

    /// Whether writes make no progress: the broker is stale, or a proposal is 25 seconds old.
    pub fn is_unavailable(&self) -> bool {
        let oldest = self.proposals.front();
        self.is_stale()
            || oldest.is_some_and(|(_, at_ns)| self.now_ns() >= at_ns + WRITE_TIMEOUT_NS)
    }

    /// Sets the time of future entries. Brokers should agree on it, since retention depends on it.
    pub fn set_time(&mut self, now: Now) {
        self.replica.set_time(self.now_ns(), now.time_ms);
    }

    #[expect(clippy::cast_possible_truncation, reason = "64 bits hold 584 years")]
    fn now_ns(&self) -> u64 {
        self.opened.elapsed().as_nanos() as u64
    }

    fn next_token(&mut self) -> Token {
        self.last_token += 1;
        self.last_token
    }

    /// Proposes a batch that is not empty. Proposals are decided in order.
    ///
    /// # Errors
    /// [`Refused`], also while the journal is unavailable. The batch will never be applied.
    pub fn propose(&mut self, batch: &WriteBatch) -> Result<Token, Refused> {
        if self.is_unavailable() {
            return Err(Refused::Full("object storage is unavailable".into()));
        }
        let (now_ns, token) = (self.now_ns(), self.next_token());
        self.replica.propose(now_ns, token, batch)?;
        self.proposals.push_back((token, now_ns));
        Ok(token)
    }

    /// Sets a barrier that completes when every entry that exists now is applied. Concurrent
    /// barriers share their requests to object storage.
    pub fn read_barrier(&mut self) -> Token {
        let token = self.next_token();
        self.replica.read_barrier(self.now_ns(), token);
        token
    }

    /// Removes a barrier that nobody waits for.
    pub fn cancel_barrier(&mut self, token: Token) {
        self.replica.forget(token);
    }

    /// Looks for new entries, unless the replica is known to be recent.
    pub fn refresh(&mut self) {
        let now_ns = self.now_ns();
        self.replica.handle_local_read(now_ns);
        if now_ns >= self.replica.known_at_ns() + CONFIRM_INTERVAL_NS {
            self.replica.read_barrier(now_ns, REFRESH);
        }
    }

    /// The channel that becomes ready when [`handle_events`](Self::handle_events) has work.
    pub fn events(&self) -> Receiver<StorageEvent> {
        self.received.clone()
    }

    /// The time until [`handle_events`](Self::handle_events) is due anyway, in milliseconds.
    pub fn timeout_ms(&self) -> Option<u64> {
        Some(self.timeout_at_ns?.saturating_sub(self.now_ns()).div_ceil(MS))
    }

    /// Feeds the completed requests and an expired timer to the replica.
    pub fn handle_events(&mut self) {
        while let Ok(event) = self.received.try_recv() {
            self.handle(event);
        }
        let now_ns = self.now_ns();
        if self.timeout_at_ns.is_some_and(|at_ns| at_ns <= now_ns) {
            self.replica.handle_timeout(now_ns);
        }
    }

    fn handle(&mut self, event: StorageEvent) {
        let now_ns = self.now_ns();
        match event {
            StorageEvent::Put(place, answer) => self.replica.handle_put(now_ns, place, answer),
            StorageEvent::Get(position, asked_at_ns, entry) => {
                let answer = match &entry {
                    EntryLookup::Found(bytes) => GetAnswer::Found(bytes),
                    EntryLookup::Absent => GetAnswer::Absent,
                    EntryLookup::Gone => GetAnswer::Gone,
                    EntryLookup::Unknown => GetAnswer::Unknown,
                };
                self.replica.handle_get(now_ns, StorePlace::Entry(position), asked_at_ns, answer);
            }
            StorageEvent::Rewritten(rewritten) => {
                self.is_rewriting = false;
                self.rewrite_at_ns =
                    now_ns + if rewritten.is_some() { 0 } else { REWRITE_PAUSE_NS };
                if let Some(segments) = rewritten {
                    self.replica.finish_rewrite(now_ns, segments);
                }
            }
            // A broker that was paused may not know all references yet.
            StorageEvent::OldObjects(old) => self.old = Some((self.read_barrier(), old)),
        }
    }

    /// Starts the I/O that the replica asks for, and returns its progress.
    ///
    /// # Errors
    /// [`ReplicaFailure`]. The broker must be restarted.
    ///
    /// # Panics
    /// If the replica decides proposals out of order.
    pub fn poll(&mut self) -> Result<Progress, ReplicaFailure> {
        let (ready, now_ns) = (self.replica.poll(), self.now_ns());
        if let Some(failure) = ready.failure {
            return Err(failure);
        }
        self.timeout_at_ns = ready.timeout_at_ns;
        ready.effects.into_iter().for_each(|effect| self.start(effect, now_ns));
        if let Some((_, old)) = self.old.take_if(|(token, _)| ready.read_barriers.contains(token)) {
            let (store, garbage) = (Arc::clone(&self.store), self.replica.unneeded(now_ns, &old));
            self.runtime.spawn(async move { store.remove(garbage).await });
        }
        let decided = ready.outcomes.chunk_by(|a, b| a.0 == b.0).map(|outcomes| {
            let token = outcomes[0].0;
            assert_eq!(self.proposals.pop_front().map(|(oldest, _)| oldest), Some(token));
            (token, outcomes.iter().map(|(_, outcome)| *outcome).collect())
        });
        Ok(Progress {
            applied: ready.applied,
            decided: decided.collect(),
            barriers: ready.read_barriers,
        })
    }

    /// Starts one effect. Its event is dropped if the broker has ended by then.
    fn start(&mut self, effect: Effect, now_ns: u64) {
        let (store, events) = (Arc::clone(&self.store), self.events.clone());
        match effect {
            Effect::Put { place, bytes } => {
                self.runtime.spawn(async move {
                    events.send(StorageEvent::Put(place, store.put(place, bytes).await)).ok();
                });
            }
            Effect::Get { place: StorePlace::Entry(position) } => {
                self.runtime.spawn(async move {
                    events
                        .send(StorageEvent::Get(position, now_ns, store.get(position).await))
                        .ok();
                });
            }
            Effect::Get { .. } => {} // Only a journal without objects has runs.
            Effect::Tell { peer, bytes } => self.links.send(peer, bytes),
        }
    }

    /// Whether segments are being rewritten, or the result is not in the journal yet.
    pub fn is_rewriting(&self) -> bool {
        self.is_rewriting || self.replica.is_rewriting()
    }

    /// Rewrites segments on another thread if that is due, so that they stay few.
    pub fn rewrite_segments(&mut self) {
        if self.is_rewriting() || self.now_ns() < self.rewrite_at_ns {
            return;
        }
        let (Some(rewrite), events) = (self.replica.next_rewrite(), self.events.clone()) else {
            return;
        };
        self.is_rewriting = true;
        self.runtime.spawn_blocking(move || {
            let rewritten = rewrite.run().unwrap_or_else(|error| {
                tracing::warn!(%error, "segment rewrite failed");
                None
            });
            events.send(StorageEvent::Rewritten(rewritten)).ok(); // Or the broker has ended.
        });
    }

    /// Deletes old objects that the journal no longer references.
    pub fn collect_garbage(&mut self) {
        self.rewrite_at_ns = self.now_ns() + REWRITE_PAUSE_NS;
        let (store, events) = (Arc::clone(&self.store), self.events.clone());
        self.runtime.spawn(async move {
            match store.older_than(MIN_AGE).await {
                Ok(old) => _ = events.send(StorageEvent::OldObjects(old)),
                Err(error) => tracing::warn!(?store, %error, "garbage collection failed"),
            }
        });
    }

    /// Connects to the other brokers, once the secret is known, and sends new ones this address.
    pub fn update_links(&mut self, own_id: i32, own_address: &[u8], others: &[PeerAddress]) {
        let (now_ns, secret) = (self.now_ns(), handshake::secret(self.engine()));
        let changed = self.links.update((own_id, own_address), secret, others, &self.runtime);
        changed.removed.into_iter().for_each(|peer| self.replica.remove_peer(peer));
        changed.added.into_iter().for_each(|peer| self.replica.add_peer(now_ns, peer));
    }

    /// Handles a message from the broker with this instance id.
    pub fn receive(&mut self, id: i32, message: &[u8]) {
        let now_ns = self.now_ns();
        let Some(peer) = self.links.peer(id) else { return };
        if let Err(error) = self.replica.handle_message(now_ns, peer, message) {
            tracing::warn!(peer = id, %error, "invalid message from another broker");
        }
    }
}
