//! The driver of a [`Replica`]: it performs the replica's I/O against object storage and other
//! brokers. Nothing here blocks, except [`SharedJournal::open`].

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};
use straum_engine::shared::{
    AppliedChanges, ChainFault, Effect, GetResponse, ObjectLocation, ObjectStorageSettings,
    PacingSettings, PutResponse, Replica, ReplicaFailure, ReplicaSettings, RewrittenSegments,
    Snapshot,
};
use straum_engine::{
    Engine, JournalId, Now, OpenError, Outcome, Position, ReadError, Rejection, RequestToken,
    WriteBatch,
};
use tokio::runtime::Handle;
use tokio::time::Instant;
use uuid::Uuid;

use crate::cluster::handshake;
use crate::cluster::history::{self, CheckError, JournalError, Lookahead};
use crate::cluster::peer_connections::PeerConnections;
use crate::metadata::nodes::PeerAddress;
use crate::storage::backend::{EntryLookup, RING_ENTRIES, StorageBackend};

/// The approximate size of the commands in memory at which they are sorted into a segment, in
/// bytes.
const SEGMENT_BYTES: u64 = 16 << 20;

/// The minimum age of an unreferenced object before it is deleted. Any upload is referenced well
/// within this time.
const MIN_GARBAGE_AGE: Duration = Duration::from_hours(1);

const NANOS_PER_MS: u64 = 1_000_000;

/// The pause after a rewrite that found nothing to do.
const REWRITE_PAUSE_NS: u64 = 60_000 * NANOS_PER_MS;

/// A broker is stale this long after it last confirmed the end of the journal. This bounds how long
/// a revoked permission or a deleted user stays effective.
const STALE_AFTER_NS: u64 = 10_000 * NANOS_PER_MS;

/// How long a broker relies on entries pushed by its peers before it confirms the end itself.
const CONFIRM_INTERVAL_NS: u64 = 3_000 * NANOS_PER_MS;

/// If the end of the journal has not been checked for this long, a put waits for a check.
const HISTORY_CHECK_INTERVAL_NS: u64 = 1_000 * NANOS_PER_MS;

/// The journal is unavailable while a proposal is this old. Clients give up after 30 s by default
/// (`request.timeout.ms`).
const WRITE_TIMEOUT_NS: u64 = 25_000 * NANOS_PER_MS;

/// The token of the barriers that [`SharedJournal::poll_for_new_entries`] sets.
const REFRESH_TOKEN: RequestToken = 0;

/// The completion of an object storage request.
#[derive(Debug)]
pub enum StorageEvent {
    /// A put has completed.
    Put(ObjectLocation, PutResponse),
    /// A lookup of the entry at a position has completed. The `u64` is the request's start time.
    Get(Position, u64, EntryLookup),
    /// A rewrite of segments has ended. `None` if there was nothing to do, or it failed.
    Rewritten(Option<RewrittenSegments>),
    /// These objects are old enough to be deleted if they are unreferenced.
    OldObjects(Vec<ObjectLocation>),
    /// A check that the storage still has the applied history has ended.
    HistoryChecked(Result<(), CheckError>),
}

/// The progress since the last [`SharedJournal::poll`].
#[derive(Debug)]
pub struct JournalProgress {
    /// The changes made by the applied entries.
    pub applied: AppliedChanges,
    /// This broker's applied proposals, in order, with the outcome of each command.
    pub completed: Vec<(RequestToken, Vec<Outcome>)>,
    /// The completed read barriers.
    pub barriers: Vec<RequestToken>,
}

/// One broker's replica of the shared journal. Times are in nanoseconds since it was opened.
pub struct SharedJournal {
    replica: Replica,
    store: Arc<dyn StorageBackend>,
    runtime: Handle,
    event_sender: Sender<StorageEvent>,
    event_receiver: Receiver<StorageEvent>,
    opened_at: Instant,
    timeout_at_ns: Option<u64>,
    last_token: RequestToken,
    /// The proposals in flight and their start times, oldest first.
    proposals: VecDeque<(RequestToken, u64)>,
    peers: PeerConnections,
    /// Garbage collection candidates, and the barrier after which their references are known.
    gc_candidates: Option<(RequestToken, Vec<ObjectLocation>)>,
    is_rewriting: bool,
    rewrite_at_ns: u64,
    /// When the applied history was last found in the storage. `None` until the checks at startup
    /// have passed.
    history_checked_at_ns: Option<u64>,
    /// The number of such checks in flight.
    history_checks: usize,
    /// The segments that existed at startup, until the segment list has been compared with them.
    initial_segments: Option<HashSet<ObjectLocation>>,
    failure: Option<JournalError>,
}

impl SharedJournal {
    /// Opens the journal in a bucket. It blocks until the newest snapshot is read; the entries
    /// after it are applied as the journal is polled.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be loaded. A storage failure is [`OpenError::Io`].
    pub fn open(
        store: Arc<dyn StorageBackend>,
        linger_ms: u64,
        runtime: Handle,
    ) -> Result<Self, OpenError> {
        let segments = runtime.block_on(store.list_segments()).map_err(|reason| OpenError::Io {
            file: "the list of segments".into(),
            error: std::io::Error::other(reason),
        })?;
        let objects = ObjectStorageSettings {
            object_store: Arc::clone(&store) as _,
            linger_ns: linger_ms * NANOS_PER_MS,
            retained_entries: RING_ENTRIES,
            segment_bytes: SEGMENT_BYTES,
        };
        let initial_segments = Some(segments.iter().map(|(location, _)| *location).collect());
        let snapshot = Snapshot::load_newest(&objects, segments)?;
        let random = || Uuid::new_v4().as_u64_pair().0;
        let settings = ReplicaSettings {
            instance: random(),
            identity: JournalId::new(Uuid::new_v4().into_bytes()),
            peer_count: 0,
            seed: random(),
            pacing: PacingSettings { min_wait_ns: 0, max_wait_ns: 0, idle_timeout_ns: 0 },
            objects: Some(objects),
        };
        let replica = match snapshot {
            Some(snapshot) => Replica::from_snapshot(&settings, snapshot, 0),
            None => Replica::new(&settings, 0),
        };
        let (event_sender, event_receiver) = unbounded();
        Ok(Self {
            replica,
            store,
            runtime,
            event_sender,
            event_receiver,
            opened_at: Instant::now(),
            timeout_at_ns: None,
            last_token: REFRESH_TOKEN,
            proposals: VecDeque::new(),
            peers: PeerConnections::default(),
            gc_candidates: None,
            is_rewriting: false,
            rewrite_at_ns: REWRITE_PAUSE_NS,
            history_checked_at_ns: None,
            history_checks: 0,
            initial_segments,
            failure: None,
        })
    }

    /// Returns the state built from the applied entries.
    pub fn engine(&self) -> &Engine {
        self.replica.engine()
    }

    /// Returns whether all entries that existed at startup have been applied, and none is missing.
    pub fn is_ready(&self) -> bool {
        self.history_checked_at_ns.is_some()
    }

    /// Returns when this broker becomes stale, unless it confirms the end of the journal again.
    pub fn fresh_until(&self) -> Instant {
        self.opened_at + Duration::from_nanos(self.replica.caught_up_at_ns() + STALE_AFTER_NS)
    }

    /// Returns whether [`fresh_until`](Self::fresh_until) has passed.
    pub fn is_stale(&self) -> bool {
        Instant::now() >= self.fresh_until()
    }

    /// Returns whether writes are stalled: the broker is stale, or a proposal is 25 seconds old.
    pub fn is_unavailable(&self) -> bool {
        let oldest = self.proposals.front();
        self.is_stale()
            || oldest.is_some_and(|(_, at_ns)| self.now_ns() >= at_ns + WRITE_TIMEOUT_NS)
    }

    /// Restarts the timeouts of the proposals in flight. After an outage they are about to
    /// complete, so their age is no reason to reject new ones.
    pub fn reset_write_timeouts(&mut self) {
        let now_ns = self.now_ns();
        self.proposals.iter_mut().for_each(|(_, at_ns)| *at_ns = now_ns);
    }

    /// Returns why proposals are rejected, or `None` if they are accepted.
    pub fn write_failure(&self) -> Option<&'static str> {
        if self.is_stale() {
            Some("object storage is unreachable")
        } else if self.is_unavailable() {
            Some("a write to object storage has not succeeded for 25 seconds")
        } else if self.replica.has_sorting_backlog() {
            Some("too many writes are waiting for a segment upload to object storage")
        } else {
            None
        }
    }

    /// Sets the time of future entries. Brokers should agree on it, since retention depends on it.
    pub fn set_time(&mut self, now: Now) {
        self.replica.set_time(self.now_ns(), now.time_ms);
    }

    #[expect(clippy::cast_possible_truncation, reason = "64 bits hold 584 years")]
    fn now_ns(&self) -> u64 {
        self.opened_at.elapsed().as_nanos() as u64
    }

    fn next_token(&mut self) -> RequestToken {
        self.last_token += 1;
        self.last_token
    }

    /// Proposes a non-empty write batch. Proposals complete in order.
    ///
    /// # Errors
    /// Fails if the write batch is invalid or the journal is unavailable. It will never be applied.
    pub fn propose(&mut self, batch: &WriteBatch) -> Result<RequestToken, Rejection> {
        if self.is_unavailable() {
            return Err(Rejection::NoCapacity("object storage is unavailable".into()));
        }
        let (now_ns, token) = (self.now_ns(), self.next_token());
        self.replica.propose(now_ns, token, batch)?;
        self.proposals.push_back((token, now_ns));
        Ok(token)
    }

    /// Sets a barrier that completes when every entry that exists now is applied. Concurrent
    /// barriers share their requests to object storage.
    pub fn read_barrier(&mut self) -> RequestToken {
        let token = self.next_token();
        self.replica.read_barrier(self.now_ns(), token);
        token
    }

    /// Cancels a barrier that no longer has a waiter.
    pub fn cancel_barrier(&mut self, token: RequestToken) {
        self.replica.cancel(token);
    }

    /// Polls for new entries, unless the replica is known to be up to date.
    pub fn poll_for_new_entries(&mut self) {
        let now_ns = self.now_ns();
        self.replica.handle_local_read(now_ns);
        if now_ns >= self.replica.caught_up_at_ns() + CONFIRM_INTERVAL_NS {
            self.replica.read_barrier(now_ns, REFRESH_TOKEN);
        }
        self.check_history_if_due();
    }

    /// Starts a background check that the storage still has the applied history, unless one is in
    /// flight or has passed recently.
    fn check_history_if_due(&mut self) {
        let is_due = self
            .history_checked_at_ns
            .is_none_or(|at_ns| self.now_ns() >= at_ns + CONFIRM_INTERVAL_NS);
        if !is_due || self.history_checks > 0 || !self.replica.is_ready() {
            return;
        }
        self.history_checks += 1;
        let (store, events) = (Arc::clone(&self.store), self.event_sender.clone());
        let end = self.replica.journal_end();
        let required = (!self.is_ready()).then(|| self.replica.newest_data_objects().collect());
        let unseen: Vec<_> = match self.initial_segments.take() {
            Some(seen) => {
                self.replica.listed_segments().filter(|listed| !seen.contains(listed)).collect()
            }
            None => Vec::new(),
        };
        self.runtime.spawn(async move {
            history::report_missing_segments(&*store, unseen).await;
            let result = match required {
                Some(required) => history::check_start(&*store, end, required).await,
                None => history::check_end(&*store, end, Lookahead::NextEntry).await,
            };
            events.send(StorageEvent::HistoryChecked(result)).ok();
        });
    }

    /// Returns the channel that becomes ready when [`handle_events`](Self::handle_events) has work.
    pub fn event_receiver(&self) -> Receiver<StorageEvent> {
        self.event_receiver.clone()
    }

    /// Returns the time until [`handle_events`](Self::handle_events) must run even without an
    /// event, in milliseconds.
    pub fn next_timeout_ms(&self) -> Option<u64> {
        Some(self.timeout_at_ns?.saturating_sub(self.now_ns()).div_ceil(NANOS_PER_MS))
    }

    /// Feeds the completed requests and an expired timer to the replica.
    pub fn handle_events(&mut self) {
        while let Ok(event) = self.event_receiver.try_recv() {
            self.handle_event(event);
        }
        let now_ns = self.now_ns();
        if self.timeout_at_ns.is_some_and(|at_ns| at_ns <= now_ns) {
            self.replica.handle_timeout(now_ns);
        }
    }

    fn handle_event(&mut self, event: StorageEvent) {
        let now_ns = self.now_ns();
        match event {
            StorageEvent::Put(location, response) => {
                self.replica.handle_put(now_ns, location, response);
            }
            StorageEvent::Get(position, requested_at_ns, entry) => {
                let response = match &entry {
                    EntryLookup::Found(bytes) => GetResponse::Found(bytes),
                    EntryLookup::Absent => GetResponse::NotFound,
                    EntryLookup::Overwritten => GetResponse::Overwritten,
                    EntryLookup::Corrupt => GetResponse::Corrupt,
                    EntryLookup::Unknown => GetResponse::Unknown,
                };
                self.replica.handle_get(
                    now_ns,
                    ObjectLocation::Entry(position),
                    requested_at_ns,
                    response,
                );
            }
            StorageEvent::Rewritten(rewritten) => {
                self.is_rewriting = false;
                self.rewrite_at_ns =
                    now_ns + if rewritten.is_some() { 0 } else { REWRITE_PAUSE_NS };
                if let Some(segments) = rewritten {
                    self.replica.finish_rewrite(now_ns, segments);
                }
            }
            StorageEvent::HistoryChecked(result) => {
                self.history_checks -= 1;
                match result {
                    Ok(()) => self.history_checked_at_ns = Some(now_ns),
                    Err(CheckError::Inconclusive) => {}
                    Err(CheckError::Failed(error)) => self.failure = Some(error),
                }
            }
            // A broker that was paused may not know all references yet.
            StorageEvent::OldObjects(locations) => {
                self.gc_candidates = Some((self.read_barrier(), locations));
            }
        }
    }

    /// Starts the I/O that the replica requests, and returns the progress since the last call.
    ///
    /// # Errors
    /// Fails if the replica has failed or the storage has lost history. The broker must then stop.
    ///
    /// # Panics
    /// Panics if the replica completes proposals out of order.
    pub fn poll(&mut self) -> Result<JournalProgress, JournalError> {
        let (ready, now_ns) = (self.replica.poll(), self.now_ns());
        if let Some(failure) = self.failure.clone().or(ready.failure.map(JournalError::from)) {
            return Err(match failure {
                // A broker that starts has not fallen behind: it lacks a newer snapshot.
                JournalError::Replica(ReplicaFailure::EntryOverwritten { position })
                    if !self.is_ready() =>
                {
                    let location =
                        ObjectLocation::Segment { first_position: position, generation: 0 };
                    JournalError::Damaged { location, fault: ChainFault::Missing }
                }
                failure => failure,
            });
        }
        if self.initial_segments.is_some() {
            self.check_history_if_due();
        }
        self.timeout_at_ns = ready.timeout_at_ns;
        ready.effects.into_iter().for_each(|effect| self.start_effect(effect, now_ns));
        if let Some((_, candidates)) =
            self.gc_candidates.take_if(|(token, _)| ready.read_barriers.contains(token))
        {
            let (store, garbage) =
                (Arc::clone(&self.store), self.replica.find_garbage(now_ns, &candidates));
            self.runtime.spawn(async move { store.delete(garbage).await });
        }
        let completed = ready.outcomes.chunk_by(|a, b| a.0 == b.0).map(|outcomes| {
            let token = outcomes[0].0;
            assert_eq!(self.proposals.pop_front().map(|(oldest, _)| oldest), Some(token));
            (token, outcomes.iter().map(|(_, outcome)| *outcome).collect())
        });
        Ok(JournalProgress {
            applied: ready.applied,
            completed: completed.collect(),
            barriers: ready.read_barriers,
        })
    }

    /// Starts the I/O for one effect. Its event is dropped if the broker has stopped by then.
    fn start_effect(&mut self, effect: Effect, now_ns: u64) {
        let (store, events) = (Arc::clone(&self.store), self.event_sender.clone());
        match effect {
            // The replica repeats a put that gets no response.
            Effect::Put { location: ObjectLocation::Entry(_), .. } if !self.is_ready() => {}
            // Another broker's entry was applied since the replica requested this put.
            Effect::Put { location: ObjectLocation::Entry(position), .. }
                if position != self.replica.journal_end().position => {}
            Effect::Put { location: ObjectLocation::Entry(_), bytes } => {
                self.put_entry(bytes, now_ns);
            }
            Effect::Put { location, bytes } => {
                self.runtime.spawn(async move {
                    events.send(StorageEvent::Put(location, store.put(location, bytes).await)).ok();
                });
            }
            Effect::Get { location: ObjectLocation::Entry(position) } => {
                self.runtime.spawn(async move {
                    events
                        .send(StorageEvent::Get(position, now_ns, store.get(position).await))
                        .ok();
                });
            }
            Effect::Get { .. } => {} // Only Maelstrom's journal gets `Run` objects.
            Effect::SendMessage { peer, bytes } => self.peers.send(peer, bytes),
        }
    }

    /// Puts the next entry, and then checks that the entry before it still exists. No later check
    /// could tell that the storage was emptied or restored between the two.
    fn put_entry(&mut self, entry: Arc<[u8]>, now_ns: u64) {
        let (store, events) = (Arc::clone(&self.store), self.event_sender.clone());
        let end = self.replica.journal_end();
        let lookahead = match now_ns.saturating_sub(self.history_checked_at_ns.unwrap_or(0)) {
            ..HISTORY_CHECK_INTERVAL_NS => None,
            HISTORY_CHECK_INTERVAL_NS..STALE_AFTER_NS => Some(Lookahead::NextEntry),
            _ => Some(Lookahead::Search),
        };
        self.history_checks += 1;
        self.runtime.spawn(async move {
            let location = ObjectLocation::Entry(end.position);
            let checked = match lookahead {
                Some(lookahead) => history::check_end(&*store, end, lookahead).await,
                None => Ok(()),
            };
            let response = if checked.is_ok() {
                store.put(location, entry).await
            } else {
                PutResponse::Unknown
            };
            events.send(StorageEvent::Put(location, response)).ok();
            let checked = match response {
                PutResponse::Unknown => checked,
                _ => history::check_last_entry(&*store, end).await,
            };
            events.send(StorageEvent::HistoryChecked(checked)).ok();
        });
    }

    /// Returns whether a segment rewrite is running, or its result is not in the journal yet.
    pub fn is_rewriting(&self) -> bool {
        self.is_rewriting || self.replica.is_rewriting()
    }

    /// Starts a segment rewrite on another thread if one is due, to bound the number of segments.
    /// It passes the corruption that it steps over to `report`.
    pub fn rewrite_segments(&mut self, report: impl FnMut(&ReadError) + Send + 'static) {
        if self.is_rewriting() || self.now_ns() < self.rewrite_at_ns {
            return;
        }
        let (Some(rewrite), events) = (self.replica.next_rewrite(), self.event_sender.clone())
        else {
            return;
        };
        self.is_rewriting = true;
        self.runtime.spawn_blocking(move || {
            let rewritten = rewrite.run_and_report(report).unwrap_or_else(|error| {
                tracing::warn!(%error, "segment rewrite failed");
                None
            });
            events.send(StorageEvent::Rewritten(rewritten)).ok(); // Fails only if the broker has stopped.
        });
    }

    /// Deletes old objects that the journal no longer references.
    pub fn collect_garbage(&mut self) {
        self.rewrite_at_ns = self.now_ns() + REWRITE_PAUSE_NS;
        let (store, events) = (Arc::clone(&self.store), self.event_sender.clone());
        self.runtime.spawn(async move {
            match store.list_older_than(MIN_GARBAGE_AGE).await {
                Ok(locations) => _ = events.send(StorageEvent::OldObjects(locations)),
                Err(error) => tracing::warn!(?store, %error, "garbage collection failed"),
            }
        });
    }

    /// Connects to the other brokers once the secret is known, and sends this broker's address to
    /// new ones.
    pub fn update_peer_connections(
        &mut self,
        own_id: i32,
        own_address: &[u8],
        peers: &[PeerAddress],
    ) {
        let (now_ns, secret) = (self.now_ns(), handshake::read_secret(self.engine()));
        let changes = self.peers.update((own_id, own_address), secret, peers, &self.runtime);
        changes.removed.into_iter().for_each(|peer| self.replica.remove_peer(peer));
        changes.added.into_iter().for_each(|peer| self.replica.add_peer(now_ns, peer));
    }

    /// Handles a message from the broker with this instance id.
    pub fn handle_peer_message(&mut self, id: i32, message: &[u8]) {
        let now_ns = self.now_ns();
        let Some(peer) = self.peers.peer(id) else { return };
        if let Err(error) = self.replica.handle_message(now_ns, peer, message) {
            tracing::warn!(peer = id, %error, "invalid message from another broker");
        }
    }
}
