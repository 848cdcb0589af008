//! The shared journal: many replicas, one journal, on a store that can create a value only if there is none. A
//! [`Replica`] is one process's view of it, as a state machine: inputs go to its methods, and [`Replica::poll`] returns
//! all outputs. It does no I/O and has no clock. The time comes with every input, a seed for randomness comes at the
//! start, and all values and messages are bytes.
//!
//! # How it works
//!
//! Entry *n* of the journal is created once, by put-if-absent, and a replica puts at *n* only when it has applied
//! everything before *n*. It freezes the commands that wait into a **batch** under an identity of its own, has one
//! batch under way at a time, and puts it, again and again if need be, until the batch is in an entry that it applies.
//! An entry is a list of batches, and a batch that stands in the journal twice takes effect once. So any replica may
//! put a batch, anywhere, any number of times: the identity decides, and no answer of the store has to be believed.
//!
//! The rest makes it fast, and nothing depends on it. A replica that has created an entry sends it to all others. A
//! replica that received one a moment ago does not put a competing entry: it **forwards** its batch to the sender,
//! which will probably create the next entry, and so it does with batches that were forwarded to it. If nothing comes
//! of that, each replica puts its own batch itself.
//!
//! With [`ObjectSettings`], large records lie in objects beside the journal, and so do sorted segments of all older
//! records. A replica then starts with the newest [`Snapshot`] of these. Without them, everything stays in the journal
//! and in memory.
//!
//! A replica never blocks, and hints drive only actions that are safe when the hint is wrong:
//!
//! | Action | Precondition |
//! |---|---|
//! | apply an entry at *n* | it is in the store (read, received from a peer, or created here), and *n* is next |
//! | put an entry at *n* | everything before *n* is applied |
//! | report an outcome | the batch with its command was applied |
//! | forward, wait, read again, pause | a guess at what the peers are doing |
//!
//! `docs/shared-journal.md` argues why this is safe.

mod applied;
mod fetch;
mod format;
mod forwarded;
mod gather;
mod interface;
mod own_batch;
mod pace;
mod packing;
mod peers;
mod proposal;
mod read_barriers;
mod removal;
mod rewriting;
mod runs;
pub(crate) mod segments;
mod snapshot;
mod sorting;
mod store_latency;
#[cfg(test)]
mod tests;
mod uploads;

pub use crate::objects::Objects;
pub use crate::objects::place::StorePlace;
pub use applied::AppliedChanges;
pub use format::{FormatError, check_version, kind_of};
pub use interface::{
    Effect, GetAnswer, ObjectSettings, Peer, PutAnswer, Ready, ReplicaFailure, ReplicaSettings,
    Token,
};
pub use pace::Pacing;
pub use rewriting::{RewrittenSegments, SegmentRewrite};
pub use snapshot::Snapshot;

use std::sync::Arc;

use crate::bytes::ByteReader;
use crate::command::write_batch::WriteBatch;
use crate::command::{Command, OffsetCommitMode, Outcome};
use crate::engine::Engine;
use crate::errors::Refused;
use crate::identity::Identity;
use crate::offset::Position;
use applied::AppliedEntries;
use fetch::EntryFetcher;
use format::{Batch, Entry, PeerMessage};
use forwarded::ForwardedBatches;
use gather::RequestBuffer;
use own_batch::{Forwarding, OwnCommands};
use pace::{Pacer, Role};
use peers::Peers;
use proposal::Proposal;
use read_barriers::BarrierReason;
use removal::ObsoleteSegments;
use rewriting::PendingRewrite;
use runs::{EntryRuns, RUN_ENTRIES};
use sorting::NewSegment;
use store_latency::StoreLatency;
use uploads::Uploads;

const MICROSECOND_NS: u64 = 1_000;
const MILLISECOND_NS: u64 = 1_000 * MICROSECOND_NS;
const SECOND_NS: u64 = 1_000 * MILLISECOND_NS;

/// The largest request that the journal takes, in bytes (8 MiB): it is one value in the store, and one message to each
/// peer.
pub const MAX_REQUEST_BYTES: usize = 8 << 20;

/// The age of the last confirmation of the journal's end at which a local read triggers a refresh.
const STALE_NS: u64 = 200 * MILLISECOND_NS;

/// The shortest and the longest time that a forwarded batch is waited for.
const LEAST_PATIENCE_NS: u64 = 50 * MILLISECOND_NS;
const MOST_PATIENCE_NS: u64 = 2 * SECOND_NS;
const PATIENCE_ROUND_TRIPS: u64 = 3;

/// After a peer did not put a forwarded batch, none is forwarded to it for this many times the patience.
const DISTRUST_FACTOR: u64 = 4;

/// While a peer is silent, one entry in this many is followed by a pause in which others can put theirs. The pause
/// takes at most this many round trips.
const ENTRIES_PER_PAUSE: u64 = 2;
const PAUSE_ROUND_TRIPS: u64 = 3;

/// The next step with the commands that wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NextStep {
    /// Do nothing until the next input.
    Idle,
    /// Put an entry at this time.
    Propose(u64),
    /// Forward the batch at this time.
    Forward(u64, Peer),
}

/// One process's view of a shared journal.
#[derive(Debug)]
pub struct Replica {
    /// The identity of the journal, which stands in its first entry.
    identity: Option<Identity>,
    /// The identity that the journal gets if this replica creates its first entry.
    own_identity: Identity,
    /// The time of the calendar at 0 ns, in milliseconds since 1970.
    began_at_ms: u64,
    applied: AppliedEntries,
    own: OwnCommands,
    pool: ForwardedBatches,
    /// This replica's entry for the next position, while it is in flight.
    proposal: Option<Proposal>,
    fetch: EntryFetcher,
    runs: EntryRuns,
    uploads: Uploads,
    /// The requests whose records may go into objects. None without objects.
    gather: Option<RequestBuffer>,
    new_segment: NewSegment,
    /// The instance for this replica's changes to the list of segments, and the number of these.
    own_lists: (u64, u64),
    /// Rewritten segments that are not on the list yet.
    rewrite: Option<PendingRewrite>,
    obsolete: ObsoleteSegments,
    /// Whether this replica has created the last entry that was applied.
    has_created_last: bool,
    /// The number of entries that the store keeps.
    kept_entries: u64,
    peers: Peers,
    pace: Pacer,
    store: StoreLatency,
    /// When an entry was last applied or a read barrier last completed.
    heard_at_ns: u64,
    effects: Vec<Effect>,
    outcomes: Vec<(Token, Outcome)>,
    completed_barriers: Vec<Token>,
    timeout_at_ns: Option<u64>,
    failure: Option<ReplicaFailure>,
}

/// Inputs. Times are in nanoseconds on a monotonic clock with any origin. Call [`poll`](Self::poll) after construction
/// and after each input or group of inputs.
impl Replica {
    /// A replica that starts with nothing, and first reads the journal from the store.
    pub fn new(settings: &ReplicaSettings, now_ns: u64) -> Self {
        let applied = match &settings.objects {
            Some(with) => AppliedEntries::with_objects(Arc::clone(&with.objects), with.into()),
            None => AppliedEntries::default(),
        };
        Self::begin(settings, applied, None, now_ns)
    }

    /// A replica that starts with a snapshot, and first reads the entries after it.
    pub fn restored(settings: &ReplicaSettings, snapshot: Snapshot, now_ns: u64) -> Self {
        let Snapshot { identity, applied } = snapshot;
        Self::begin(settings, applied, Some(identity), now_ns)
    }

    /// Sets the time that entries of this replica get, in milliseconds since 1970. It begins with 0.
    pub fn set_time(&mut self, now_ns: u64, time_ms: u64) {
        self.began_at_ms = time_ms.saturating_sub(now_ns / MILLISECOND_NS);
    }

    fn begin(
        settings: &ReplicaSettings,
        applied: AppliedEntries,
        identity: Option<Identity>,
        now_ns: u64,
    ) -> Self {
        let objects = settings.objects.as_ref();
        let mut replica = Self {
            identity,
            own_identity: settings.identity,
            began_at_ms: 0,
            applied,
            own: OwnCommands::new(settings.instance),
            pool: ForwardedBatches::default(),
            proposal: None,
            fetch: EntryFetcher::new(objects.is_none()),
            runs: EntryRuns::default(),
            uploads: Uploads::default(),
            gather: objects.map(|with| RequestBuffer::new(settings.instance, with.linger_ns)),
            new_segment: NewSegment::default(),
            own_lists: (!settings.instance, 0),
            rewrite: None,
            obsolete: ObsoleteSegments::default(),
            has_created_last: false,
            kept_entries: objects.map_or(u64::MAX, |with| with.kept_entries),
            peers: Peers::new(now_ns, settings.peers),
            pace: Pacer::new(settings.pacing),
            store: StoreLatency::new(settings.seed),
            heard_at_ns: now_ns,
            effects: Vec::new(),
            outcomes: Vec::new(),
            completed_barriers: Vec::new(),
            timeout_at_ns: None,
            failure: None,
        };
        replica.fetch.barriers.start(BarrierReason::Start, now_ns);
        replica.advance(now_ns);
        replica
    }

    /// Proposes a write batch. Once it is in the store and applied, [`Ready::outcomes`] has one outcome for each command,
    /// with this token. The proposals of one replica take effect in the order of these calls.
    ///
    /// # Errors
    /// [`Refused`]; the batch is never journaled, and no outcome follows.
    ///
    /// # Panics
    /// If the batch has no command.
    pub fn propose(
        &mut self,
        now_ns: u64,
        token: Token,
        batch: &WriteBatch,
    ) -> Result<(), Refused> {
        assert!(!batch.is_empty(), "a proposal needs a command");
        batch.check()?;
        if batch.conditions().is_empty()
            && batch.commands().all(|command| self.is_done_already(&command))
        {
            self.outcomes.extend(std::iter::repeat_n((token, Outcome::Done), batch.len()));
            return Ok(());
        }
        if self.waits_to_be_sorted() {
            return Err(Refused::Full("the journal waits to be sorted".into()));
        }
        if let Some(gather) = &mut self.gather {
            gather.push(now_ns, token, batch)?;
        } else {
            let mut payload = Vec::new();
            batch.encode(&mut payload);
            Refused::at_most("request", payload.len(), MAX_REQUEST_BYTES)?;
            self.own.push(token, payload, batch.len())?;
        }
        self.pace.came(now_ns);
        self.advance(now_ns);
        Ok(())
    }

    /// Whether too many entries are in no sorted segment: then sorting comes first.
    fn waits_to_be_sorted(&self) -> bool {
        self.applied.unsorted_entries() >= self.kept_entries / 2
    }

    /// Whether a command changes nothing, whatever is in the journal that is not applied here.
    fn is_done_already(&self, command: &Command<'_>) -> bool {
        let Command::Commit { group, log, offset, mode: OffsetCommitMode::Raise, .. } = *command
        else {
            return false;
        };
        self.engine().committed(group, log).is_some_and(|committed| committed.offset >= offset)
    }

    /// Cancels the read barrier with this token, or the request if it is in no batch yet.
    pub fn forget(&mut self, token: Token) {
        self.own.forget(token);
        self.fetch.barriers.forget(BarrierReason::Read(token));
    }

    /// Starts a read barrier. Its token appears in [`Ready::read_barriers`] once every entry that is in the journal now
    /// has been applied. If a barrier with this token is pending, that one stays, with its earlier start.
    pub fn read_barrier(&mut self, now_ns: u64, token: Token) {
        self.fetch.barriers.start(BarrierReason::Read(token), now_ns);
        self.advance(now_ns);
    }

    /// Handles a read from the engine without a barrier. If the journal's end was not confirmed within 200 ms, the
    /// replica checks the store, so that a later read is fresh.
    pub fn handle_local_read(&mut self, now_ns: u64) {
        if now_ns >= self.heard_at_ns + STALE_NS {
            self.fetch.barriers.start(BarrierReason::Refresh, now_ns);
            self.advance(now_ns);
        }
    }

    /// The time up to which the engine has everything, as the store has said. Messages of peers do not count: they may
    /// have been on their way for as long as this replica was halted.
    pub fn known_at_ns(&self) -> u64 {
        self.fetch.barriers.known_at_ns()
    }

    /// Handles the response to an [`Effect::Put`].
    pub fn handle_put(&mut self, now_ns: u64, place: StorePlace, answer: PutAnswer) {
        match place {
            StorePlace::Entry(position) => self.handle_proposal_put(now_ns, position, answer),
            _ => self.handle_object_put(now_ns, place, answer),
        }
        self.advance(now_ns);
    }

    /// Handles the response to an [`Effect::Get`].
    ///
    /// `asked_at_ns` is the time of the request that is answered.
    pub fn handle_get(
        &mut self,
        now_ns: u64,
        place: StorePlace,
        asked_at_ns: u64,
        answer: GetAnswer<'_>,
    ) {
        match (place, answer) {
            (StorePlace::Entry(position), GetAnswer::Found(entry)) => {
                self.handle_entry(now_ns, position, entry);
            }
            (StorePlace::Run(run), GetAnswer::Found(bytes)) => self.handle_run(now_ns, run, bytes),
            (StorePlace::Entry(position), GetAnswer::Gone) if position >= self.applied.next() => {
                self.failure = Some(ReplicaFailure::CutOff { position: self.applied.next() });
            }
            (place, GetAnswer::Absent) => self.handle_absent(now_ns, place, asked_at_ns),
            (_, GetAnswer::Gone | GetAnswer::Found(_)) => {} // Of an entry that is applied, or not asked for here.
            (place, GetAnswer::Unknown) => self.fetch.failed(place, now_ns, &mut self.store),
        }
        self.advance(now_ns);
    }

    /// Handles a message from a peer.
    ///
    /// # Errors
    /// [`FormatError`]; nothing came of it.
    pub fn handle_message(
        &mut self,
        now_ns: u64,
        peer: Peer,
        bytes: &[u8],
    ) -> Result<(), FormatError> {
        let (identity, message) = PeerMessage::read(bytes)?;
        if self.identity.is_some() {
            self.check_identity(&identity)?;
        }
        if !self.peers.heard(peer, now_ns) {
            return Ok(());
        }
        match message {
            PeerMessage::Tell { position, entry } => {
                self.handle_peer_entry(now_ns, peer, position, entry)?;
            }
            PeerMessage::Forward(batch) if self.identity.is_some() => {
                self.pool.add(&batch, &self.applied);
            }
            PeerMessage::Forward(_) | PeerMessage::Alive => {}
        }
        self.advance(now_ns);
        Ok(())
    }

    /// Adds a peer, or replaces the one of this number.
    pub fn add_peer(&mut self, now_ns: u64, peer: Peer) {
        self.peers.comes(peer, now_ns);
    }

    /// Removes a peer.
    pub fn remove_peer(&mut self, peer: Peer) {
        self.peers.goes(peer);
    }

    /// Handles the expiry of [`Ready::timeout_at_ns`]. Calling it earlier is harmless.
    pub fn handle_timeout(&mut self, now_ns: u64) {
        self.advance(now_ns);
    }
}

/// Outputs and state.
impl Replica {
    /// Takes everything that the inputs since the last call have produced.
    pub fn poll(&mut self) -> Ready {
        Ready {
            effects: std::mem::take(&mut self.effects),
            outcomes: std::mem::take(&mut self.outcomes),
            read_barriers: std::mem::take(&mut self.completed_barriers),
            applied: self.applied.take_changes(),
            timeout_at_ns: self.timeout_at_ns,
            failure: self.failure.clone(),
        }
    }

    /// The engine, with everything that was applied so far: a prefix of the journal.
    pub fn engine(&self) -> &Engine {
        self.applied.engine()
    }

    /// Whether everything was read that was in the store at the start. Before that, the engine may be older than what
    /// this program has shown before it was restarted.
    pub fn is_ready(&self) -> bool {
        !self.fetch.barriers.is_pending(BarrierReason::Start)
    }
}

/// Handlers of store responses and peer messages.
impl Replica {
    fn handle_object_put(&mut self, now_ns: u64, place: StorePlace, answer: PutAnswer) {
        let is_there = self.uploads.answered(place, answer, now_ns, &mut self.store);
        match (place, &mut self.gather) {
            (StorePlace::Data { number, .. }, Some(gather)) if is_there => gather.is_there(number),
            (StorePlace::Segment { .. }, _) => {
                self.handle_segment_put(now_ns, place, answer);
            }
            _ => {}
        }
    }

    /// The journal's identity, or the one that it gets if this replica begins it.
    fn identity(&self) -> Identity {
        self.identity.unwrap_or(self.own_identity)
    }

    /// Checks that something comes from this journal, whose identity may become known by it.
    fn check_identity(&mut self, identity: &Identity) -> Result<(), FormatError> {
        if self.identity.get_or_insert(*identity) == identity {
            Ok(())
        } else {
            Err(FormatError::OtherJournal)
        }
    }

    fn handle_proposal_put(&mut self, now_ns: u64, position: Position, answer: PutAnswer) {
        let Some(proposal) = self.proposal.as_mut().filter(|one| one.position == position) else {
            return; // About a position that is applied.
        };
        match answer {
            PutAnswer::Created => self.handle_entry_created(now_ns),
            PutAnswer::Taken => {
                proposal.taken(now_ns, &mut self.store);
                self.fetch.exists(position, now_ns);
            }
            PutAnswer::Unknown => proposal.failed(now_ns, &mut self.store),
        }
    }

    /// The own proposal has become the entry at its position.
    fn handle_entry_created(&mut self, now_ns: u64) {
        let Some(proposal) = self.proposal.take() else { return };
        proposal.created(now_ns, &mut self.store);
        let Proposal { position, entry, .. } = proposal;
        self.fetch.learn(position, self.applied.next(), &entry, now_ns);
        self.apply_fetched(now_ns);
        self.has_created_last = self.applied.next() == position + 1;
        let message = PeerMessage::Tell { position, entry: &entry }.to_bytes(&self.identity());
        let message: Arc<[u8]> = message.into();
        for peer in self.peers.all() {
            self.effects.push(Effect::Tell { peer, bytes: Arc::clone(&message) });
        }
        self.peers.we_created(now_ns);
        self.complete_run(now_ns, position);
        self.leave_room(now_ns);
    }

    /// Leaves a gap between own entries for replicas that cannot forward to this one, and have to put their batches
    /// themselves: now and then if a peer is silent, always if others put entries that do not reach us as messages.
    fn leave_room(&mut self, now_ns: u64) {
        let random = &mut self.store.random;
        let now_and_then = random.below(ENTRIES_PER_PAUSE) == 0;
        if self.peers.untold || (now_and_then && self.peers.anybody_silent(now_ns)) {
            let most_ns = PAUSE_ROUND_TRIPS * self.store.trip.mean_ns;
            self.pace.pause(random.below(most_ns));
        }
    }

    fn handle_peer_entry(
        &mut self,
        now_ns: u64,
        peer: Peer,
        position: Position,
        entry: &[u8],
    ) -> Result<(), FormatError> {
        let (identity, _) = format::read_entry(entry, position)?;
        if self.identity.is_none() && position > 0 {
            // The first entry tells whether it is of this journal.
            self.fetch.exists(position, now_ns);
            return Ok(());
        }
        self.check_identity(&identity)?;
        let next = self.applied.next();
        if position >= next {
            self.peers.created(peer, now_ns);
            self.fetch.learn(position, next, entry, now_ns);
        }
        if let Some(peer) = self.peers.worried(now_ns) {
            self.tell(now_ns, peer, PeerMessage::Alive);
        }
        Ok(())
    }

    fn tell(&mut self, now_ns: u64, peer: Peer, message: PeerMessage<'_>) {
        let bytes = message.to_bytes(&self.identity()).into();
        self.effects.push(Effect::Tell { peer, bytes });
        self.peers.sent(peer, now_ns);
    }

    fn handle_entry(&mut self, now_ns: u64, position: Position, entry: &[u8]) {
        let next = self.applied.next();
        self.fetch.found_entry(position, now_ns, &mut self.store);
        if position >= next {
            self.fetch.learn(position, next, entry, now_ns);
            if self.fetch.barriers.is_empty() {
                // No message came with it: there may be more.
                self.peers.untold = true;
                self.fetch.barriers.start(BarrierReason::CatchUp, now_ns);
            }
        }
    }

    fn handle_run(&mut self, now_ns: u64, run: u64, bytes: &[u8]) {
        self.fetch.found_run(run, now_ns, &mut self.store);
        match format::read_run(bytes, run) {
            Ok(entries) if entries.len() as u64 != RUN_ENTRIES => {
                let what = format!("run {run} of the journal has {} entries", entries.len());
                self.failure = Some(ReplicaFailure::Unreadable(what));
            }
            Ok(entries) => {
                for (position, entry) in (run * RUN_ENTRIES..).zip(entries) {
                    self.fetch.learn(position, self.applied.next(), entry, now_ns);
                }
            }
            Err(why) => {
                let what = format!("run {run} of the journal: {why}");
                self.failure = Some(ReplicaFailure::Unreadable(what));
            }
        }
    }

    fn handle_absent(&mut self, now_ns: u64, place: StorePlace, asked_at_ns: u64) {
        self.fetch.absent(place, asked_at_ns, now_ns, &mut self.store);
        let at_place = |one: &&mut Proposal| StorePlace::Entry(one.position) == place;
        if let Some(proposal) = self.proposal.as_mut().filter(at_place) {
            proposal.absent(now_ns, &mut self.store, &mut self.effects);
        }
    }
}

/// The work that follows every input.
impl Replica {
    fn advance(&mut self, now_ns: u64) {
        self.apply_fetched(now_ns);
        self.expire_requests(now_ns);
        self.fetch_missing_entries(now_ns);
        self.advance_sorting(now_ns);
        self.advance_rewrite();
        self.flush_buffered_requests(now_ns);
        self.uploads.retry_due(now_ns, &mut self.store, &mut self.effects);
        self.propose_or_forward(now_ns);
        self.timeout_at_ns = self.next_timeout_ns(now_ns);
        let next = self.applied.next();
        assert!(
            self.proposal.as_ref().is_none_or(|proposal| proposal.position == next),
            "a proposal is for the first position that is not applied"
        );
    }

    fn next_timeout_ns(&self, now_ns: u64) -> Option<u64> {
        let step = match self.next_step(now_ns) {
            NextStep::Idle => None,
            NextStep::Propose(at_ns) | NextStep::Forward(at_ns, _) => Some(at_ns),
        };
        let proposal = self.proposal.as_ref().and_then(Proposal::wake_at_ns);
        let forwarded = self.own.forwarded().map(|forwarded| forwarded.until_ns);
        let fetch = self.fetch.wake_at_ns(self.peers.courtesy_ns(&self.store.trip));
        let gather = self.gather.as_ref().and_then(RequestBuffer::wake_at_ns);
        let beside = [self.uploads.wake_at_ns(), gather, self.new_segment.wake_at_ns()];
        let all = [step, proposal, forwarded, fetch].into_iter().chain(beside);
        all.flatten().min().filter(|_| self.failure.is_none())
    }

    fn apply_fetched(&mut self, now_ns: u64) {
        while self.failure.is_none() {
            let position = self.applied.next();
            let Some(entry) = self.fetch.take(position) else { break };
            self.apply(now_ns, position, entry);
        }
        for reason in self.fetch.take_completed(self.applied.next()) {
            self.heard_at_ns = now_ns;
            if let BarrierReason::Read(token) = reason {
                self.completed_barriers.push(token);
            }
        }
    }

    fn apply(&mut self, now_ns: u64, position: Position, entry: Arc<[u8]>) {
        assert_eq!(position, self.applied.next(), "entries are applied once, in order");
        let commands = match self.apply_entry(now_ns, position, &entry) {
            Ok(commands) => commands,
            Err(failure) => return self.failure = Some(failure),
        };
        self.pool.drop_applied(&self.applied);
        self.proposal.take_if(|proposal| proposal.position <= position);
        self.pace.applied(now_ns, commands);
        self.heard_at_ns = now_ns;
        self.has_created_last = false;
        if self.gather.is_some() {
            return; // A start reads a segment, not runs.
        }
        let seen_missing = self.fetch.is_missing_run(position / RUN_ENTRIES);
        self.runs.applied(position, entry);
        if seen_missing {
            self.complete_run(now_ns, position);
        }
    }

    /// Applies the entry at the next position. Returns the number of commands that took effect.
    fn apply_entry(
        &mut self,
        now_ns: u64,
        position: Position,
        entry: &[u8],
    ) -> Result<u64, ReplicaFailure> {
        let broken = |why: &dyn std::fmt::Display| {
            ReplicaFailure::Unreadable(format!("entry {position} of the journal: {why}"))
        };
        let (identity, found) = format::read_entry(entry, position).map_err(|why| broken(&why))?;
        self.check_identity(&identity).map_err(|why| broken(&why))?;
        let Entry { time_ms, batches } = found;
        if batches.iter().any(|batch| self.own.is_ended_by(batch)) {
            return Err(ReplicaFailure::TakenForDead);
        }
        if let Some(gather) = &mut self.gather
            && (self.own.forwarded().is_some()
                || batches.iter().any(|batch| !self.own.is_of(batch.instance)))
        {
            gather.shared(now_ns);
        }
        let Self { own, outcomes, .. } = self;
        let mut commands = 0;
        let applied = self.applied.apply(&identity, time_ms, &batches, |batch, results| {
            commands += results.len() as u64;
            own.applied(batch, results, outcomes);
        });
        applied.map_err(|why| broken(&why))?;
        Ok(commands)
    }

    /// Writes a run, if this was its last entry.
    fn complete_run(&mut self, now_ns: u64, position: Position) {
        if (position + 1).is_multiple_of(RUN_ENTRIES)
            && let run = position / RUN_ENTRIES
            && let Some(bytes) = self.runs.complete(run, &self.identity())
        {
            self.put_object(now_ns, StorePlace::Run(run), bytes.into());
        }
    }

    fn put_object(&mut self, now_ns: u64, place: StorePlace, bytes: Arc<[u8]>) {
        self.uploads.put(place, bytes, now_ns, &mut self.store, &mut self.effects);
    }

    fn flush_buffered_requests(&mut self, now_ns: u64) {
        let Self { gather, own, uploads, store, effects, applied, .. } = self;
        let slot = |log: &str| applied.state().logs.find(log).map_or(u32::MAX, |(slot, _)| slot);
        if let Some(gather) = gather {
            gather.flush_due(now_ns, own, slot, |place, bytes| {
                uploads.put(place, bytes, now_ns, store, effects);
            });
        }
    }

    /// Gives up on answers and forwarded batches that are late.
    fn expire_requests(&mut self, now_ns: u64) {
        let unknown = self.proposal.as_mut().is_some_and(|one| one.becomes_unknown(now_ns));
        self.fetch.look |= unknown;
        if let Some(Forwarding { to, until_ns }) = self.own.forwarded()
            && until_ns <= now_ns
        {
            let distrust_ns = self.store.random.around(DISTRUST_FACTOR * self.patience_ns());
            self.peers.distrust(to, now_ns + distrust_ns);
            self.own.forward(None);
        }
    }

    fn fetch_missing_entries(&mut self, now_ns: u64) {
        let next = self.applied.next();
        if self.fetch.behind_by(next) > RUN_ENTRIES {
            self.fetch.barriers.start(BarrierReason::CatchUp, now_ns);
        }
        let courtesy_ns = self.peers.courtesy_ns(&self.store.trip);
        self.fetch.request_missing(next, courtesy_ns, now_ns, &mut self.store, &mut self.effects);
    }

    /// The time that a forwarded batch may take: the way there, the put that is under way there, the next one, and the
    /// way back.
    fn patience_ns(&self) -> u64 {
        let round_trips_ns = PATIENCE_ROUND_TRIPS * self.store.trip.mostly_ns();
        let waits_ns = 2 * self.pace.bound_ns(self.store.trip.mean_ns);
        (round_trips_ns + waits_ns).clamp(LEAST_PATIENCE_NS, MOST_PATIENCE_NS)
    }

    fn propose_or_forward(&mut self, now_ns: u64) {
        match self.next_step(now_ns) {
            NextStep::Propose(at_ns) if at_ns <= now_ns => self.propose_entry(now_ns),
            NextStep::Forward(at_ns, peer) if at_ns <= now_ns => self.forward(now_ns, peer),
            _ => {}
        }
    }

    fn next_step(&self, now_ns: u64) -> NextStep {
        let own = self.own.has_something() && self.own.forwarded().is_none();
        let idle = if self.has_room_for_lists_only() {
            !self.pool.has_list()
        } else {
            self.pool.is_empty() && !own
        };
        if self.failure.is_some() || self.proposal.is_some() || !self.is_ready() || idle {
            return NextStep::Idle;
        }
        let round_ns = self.gather.as_ref().map_or(0, RequestBuffer::round_ns);
        // Who is alone waits for nobody.
        let round_trip_ns = if self.peers.are_there() { self.store.trip.mean_ns } else { 0 };
        let waits_ns = 2 * (self.pace.bound_ns(round_trip_ns) + round_ns);
        let fresh_ns = self.store.trip.mostly_ns() + waits_ns;
        let combiner = self.peers.combiner(now_ns, fresh_ns);
        let at_ns = |role| self.pace.act_at_ns(role, round_trip_ns);
        match combiner.filter(|_| !self.pool.has_own()) {
            Some(peer) => NextStep::Forward(at_ns(Role::Forwarder), peer),
            None if !self.may_propose() => NextStep::Idle,
            None if self.was_beaten() => NextStep::Propose(now_ns),
            None => {
                let all_ns = self.gather.as_ref().map_or(0, |gather| gather.entry_at_ns(now_ns));
                NextStep::Propose(at_ns(Role::Combiner).max(all_ns))
            }
        }
    }

    /// Whether the own batch has waited while others put theirs without telling us: then it does not wait for more
    /// commands.
    fn was_beaten(&self) -> bool {
        self.peers.untold && self.own.under_way().is_some()
    }

    /// Whether the next position may be free.
    fn may_propose(&self) -> bool {
        self.has_room_for_entry()
            && !self.fetch.is_behind(self.applied.next())
            && !self.fetch.barriers.is_pending(BarrierReason::CatchUp)
    }

    /// Whether the store has room for another entry: none may be lost that is in no segment yet.
    fn has_room_for_entry(&self) -> bool {
        self.applied.unsorted_entries() < self.kept_entries
    }

    /// Whether that room is so small that it is reserved for lists with another segment, which make more.
    fn has_room_for_lists_only(&self) -> bool {
        self.applied.unsorted_entries() >= self.kept_entries - self.kept_entries / 4
    }

    fn propose_entry(&mut self, now_ns: u64) {
        let position = self.applied.next();
        let batches = if self.has_room_for_lists_only() {
            self.pool.lists()
        } else {
            self.pool.batches_of_entry(position, self.own.freeze())
        };
        let time_ms = self.began_at_ms.saturating_add(now_ns / MILLISECOND_NS);
        let batches = batches.iter().map(|batch| &**batch);
        let entry = format::write_entry(&self.identity(), position, time_ms, batches);
        let Self { store, effects, .. } = self;
        self.proposal = Some(Proposal::new(position, entry, now_ns, store, effects));
        if self.was_beaten() {
            // If it is beaten again, the winner is known a round trip sooner.
            self.fetch.look = true;
            self.fetch_missing_entries(now_ns);
        }
    }

    /// Forwards the own batch, and passes on those of others that came here because this replica created entries before.
    fn forward(&mut self, now_ns: u64, peer: Peer) {
        let mut batches = self.pool.take();
        if self.own.forwarded().is_none()
            && let Some(own) = self.own.freeze()
        {
            let until_ns = now_ns + self.patience_ns();
            self.own.forward(Some(Forwarding { to: peer, until_ns }));
            batches.push(own);
        }
        for batch in batches.iter().filter_map(|bytes| Batch::take(&mut ByteReader(bytes))) {
            self.tell(now_ns, peer, PeerMessage::Forward(batch));
        }
    }
}
