//! A broker's part in a journal that many brokers share. Records go there at once, and get their offsets there. All other changes
//! are gathered and go there together. Nothing here waits for the store, except [`SharedJournal::begin`].

use std::collections::HashMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};
use straum::shared::{
    AppliedChanges, Effect, GetAnswer, ObjectSettings, Pacing, PutAnswer, Ready, Replica,
    ReplicaFailure, ReplicaSettings, Request, RewrittenSegments, Snapshot, StorePlace,
};
use straum::{
    Command, Engine, Identity, Now, OpenError, Outcome, Position, Refused, RegisterVersion,
};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;
use uuid::Uuid;

use crate::journal::changes::{Changes, ChangesOutcome, are_of_groups};
use crate::journal::handshake;
use crate::journal::links::Links;
use crate::metadata::nodes::PeerAddress;
use crate::storage::backend::{Backend, EntryLookup, MAX_ENTRIES};

/// The size of the commands in memory at which they are sorted into a segment, in bytes, roughly.
const SEGMENT_BYTES: u64 = 16 << 20;

/// The age at which unneeded objects are removed. No request takes that long.
const MIN_AGE: Duration = Duration::from_hours(1);

const MS: u64 = 1_000_000;

/// The pause after a rewrite that had nothing to do.
const REWRITE_PAUSE_NS: u64 = 60_000 * MS;

/// The time without an answer of the store after which a broker is cut off.
const CUT_OFF_NS: u64 = 10_000 * MS;

/// The time for which a broker relies on the messages of others before it asks the store for new entries.
const MAX_SILENCE_NS: u64 = 3_000 * MS;

/// The token of requests for which nobody waits.
const NO_TOKEN: u64 = 0;

/// An answer of the store.
#[derive(Debug)]
pub enum StoreEvent {
    /// The answer to a put.
    Put(StorePlace, PutAnswer),
    /// The entry at a position, and the time of the request.
    Get(Position, u64, EntryLookup),
    /// The end of a rewrite of segments. `None` if there was nothing to do, or it has failed.
    Rewritten(Option<RewrittenSegments>),
    /// The objects that are old enough to be removed, unless they are needed.
    OldObjects(Vec<StorePlace>),
}

/// The function that gets the outcomes of a request.
type OnOutcomes = Box<dyn FnOnce(&Engine, &[Outcome]) + Send>;

/// Requests that were decided, with their outcomes.
#[derive(Default)]
pub struct Decided {
    requests: Vec<(OnOutcomes, Range<usize>)>,
    /// The outcomes of all requests, in order.
    outcomes: Vec<Outcome>,
}

impl Decided {
    /// Tells everybody who waits for an outcome.
    pub fn tell(self, engine: &Engine) {
        for (decided, its) in self.requests {
            decided(engine, &self.outcomes[its]);
        }
    }
}

/// A broker's part in a shared journal.
pub struct SharedJournal {
    replica: Replica,
    /// Outputs of the replica that have not been handled yet.
    ready: Ready,
    store: Arc<dyn Backend>,
    runtime: Handle,
    events: Sender<StoreEvent>,
    began: Instant,
    last_token: u64,
    /// The requests that have no outcomes yet, but for gathered changes.
    requests: HashMap<u64, OnOutcomes>,
    /// The readers that wait until this broker has caught up with the journal.
    readers: HashMap<u64, oneshot::Sender<()>>,
    links: Links,
    /// Old objects, until the broker has caught up and knows which of them are needed.
    old: Option<(u64, Vec<StorePlace>)>,
    is_rewriting: bool,
    rewrite_at_ns: u64,
    /// Changes of groups. They are apart from others, so that groups go on while several brokers create topics.
    groups: Changes,
    others: Changes,
}

impl fmt::Debug for SharedJournal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the journal in {:?}", self.store)
    }
}

impl SharedJournal {
    /// Joins the journal in a store. This waits for the newest segment. From then on, each event of the receiver must be given to
    /// [`handle`](Self::handle).
    ///
    /// # Errors
    /// [`OpenError`]. An error of the store is [`OpenError::Io`].
    pub fn begin(
        store: Arc<dyn Backend>,
        linger_ms: u64,
        runtime: Handle,
    ) -> Result<(Self, Receiver<StoreEvent>), OpenError> {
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
        let mut journal = Self {
            replica,
            ready: Ready::default(),
            store,
            runtime,
            events,
            began: Instant::now(),
            last_token: 0,
            requests: HashMap::new(),
            readers: HashMap::new(),
            links: Links::default(),
            old: None,
            is_rewriting: false,
            rewrite_at_ns: REWRITE_PAUSE_NS,
            groups: Changes::default(),
            others: Changes::default(),
        };
        journal.groups.rest_on(journal.replica.engine());
        journal.others.rest_on(journal.replica.engine());
        journal.carry_out_effects();
        Ok((journal, received))
    }

    /// The state of the journal, as far as this broker has applied its entries.
    pub fn engine(&self) -> &Engine {
        self.replica.engine()
    }

    /// Whether this broker has applied all entries that were there at the start.
    pub fn is_ready(&self) -> bool {
        self.replica.is_ready()
    }

    /// Whether the store has been silent for so long that clients should ask other brokers.
    pub fn is_cut_off(&self) -> bool {
        self.now_ns() >= self.replica.known_at_ns() + CUT_OFF_NS
    }

    /// Sets the time of the entries to come. All brokers should agree about it, or what one writes is too old for another.
    pub fn set_time(&mut self, now: Now) {
        let now_ns = self.now_ns();
        self.replica.set_time(now_ns, now.time_ms);
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn token(&mut self) -> u64 {
        self.last_token += 1;
        self.last_token
    }

    /// Carries out commands together, if the registers have these versions. [`advance`](Self::advance) returns `decided` with the
    /// outcome of each command. If a register has another version, that is [`Outcome::Conflict`].
    ///
    /// # Errors
    /// [`Refused`]. Nothing changes, and `decided` is not called.
    pub fn submit(
        &mut self,
        conditions: &[(&'static str, RegisterVersion)],
        commands: &[Command<'_>],
        decided: impl FnOnce(&Engine, &[Outcome]) + Send + 'static,
    ) -> Result<(), Refused> {
        if commands.is_empty() {
            decided(self.engine(), &[]);
            return Ok(());
        }
        let (now_ns, token) = (self.now_ns(), self.token());
        if conditions.is_empty() {
            self.replica.submit(now_ns, token, commands)?;
            self.requests.insert(token, Box::new(decided));
            return Ok(());
        }
        let mut request = Request::default();
        commands.iter().try_for_each(|command| request.push(command))?;
        self.replica.submit_if(now_ns, token, conditions, &request)?;
        let conditions = conditions.len();
        let decided = move |engine: &Engine, all: &[Outcome]| decided(engine, &all[conditions..]);
        self.requests.insert(token, Box::new(decided));
        Ok(())
    }

    /// The receiver gets a value when this broker has applied all entries that are in the journal now, and an error when it is cut off.
    pub fn catch_up(&mut self) -> oneshot::Receiver<()> {
        let (now_ns, token) = (self.now_ns(), self.token());
        let (reader, caught_up) = oneshot::channel();
        if self.is_cut_off() {
            return caught_up;
        }
        self.readers.insert(token, reader);
        self.replica.read_barrier(now_ns, token);
        caught_up
    }

    /// Asks the store for new entries, unless it has answered a moment ago.
    pub fn poll(&mut self) {
        let now_ns = self.now_ns();
        self.replica.handle_local_read(now_ns);
        if now_ns >= self.replica.known_at_ns() + MAX_SILENCE_NS {
            self.replica.read_barrier(now_ns, NO_TOKEN);
        }
        self.forget_readers();
    }

    /// Forgets readers that no longer wait, and all if this broker is cut off. While the store is silent, clients ask again and again.
    fn forget_readers(&mut self) {
        let is_cut_off = self.is_cut_off();
        let Self { readers, replica, .. } = self;
        readers.retain(|token, reader| {
            let is_gone = is_cut_off || reader.is_closed();
            if is_gone {
                replica.forget(*token);
            }
            !is_gone
        });
    }

    /// Adds commands to the changes that go to the journal next.
    ///
    /// # Errors
    /// [`Refused`]. None of the commands is added.
    pub fn change(&mut self, commands: &[Command<'_>]) -> Result<(), Refused> {
        let changes = if are_of_groups(commands) { &mut self.groups } else { &mut self.others };
        changes.gather(commands)
    }

    /// The outcome of a command if no other broker changes the same.
    pub fn expected_outcome(&self, command: &Command<'_>) -> Outcome {
        match command {
            Command::Cut { log, before } => {
                self.engine().bounds(log).map_or(Outcome::Absent, |log| {
                    Outcome::Cut((*before).clamp(log.start_offset, log.next_offset))
                })
            }
            _ => Outcome::Done,
        }
    }

    /// Sends the gathered changes. Returns whether there are any to wait for. Changes go one after the other: the caller waits for
    /// [`take_changes_outcome`](Self::take_changes_outcome) before it sends the next ones.
    pub fn send_changes(&mut self) -> bool {
        let (now_ns, tokens) = (self.now_ns(), [self.token(), self.token()]);
        let Self { replica, groups, others, .. } = self;
        let mut are_there = false;
        for (changes, token) in [groups, others].into_iter().zip(tokens) {
            let sent = changes.close().and_then(|gathered| {
                let Some(gathered) = gathered else { return Ok(()) };
                are_there = true;
                replica.submit_if(now_ns, token, &gathered.conditions(), &gathered.request)?;
                changes.sent(token, &gathered);
                Ok(())
            });
            if let Err(refused) = sent {
                tracing::warn!("changes are refused: {refused}");
                changes.refused();
            }
        }
        are_there
    }

    /// The number of commands that [`change`](Self::change) was given since the start.
    pub fn change_count(&self) -> u64 {
        self.groups.count() + self.others.count()
    }

    /// Whether responses may tell of changes that have not taken effect yet: the topics or groups in this broker's memory are ahead
    /// of the journal.
    pub fn has_visible_changes(&self) -> bool {
        self.groups.are_visible() || self.others.are_visible()
    }

    /// Takes the outcome of the changes that were sent, when all of it is known.
    pub fn take_changes_outcome(&mut self) -> Option<ChangesOutcome> {
        if self.groups.are_in_flight() || self.others.are_in_flight() {
            return None;
        }
        let (groups, others) = (self.groups.take_outcome(), self.others.take_outcome());
        groups.or(others)?;
        Some(ChangesOutcome { groups: groups.unwrap_or(true), others: others.unwrap_or(true) })
    }

    /// Forgets the gathered changes of groups, which rest on some that did not take effect.
    pub fn forget_changes_of_groups(&mut self) {
        self.groups.forget();
    }

    /// Forgets all other gathered changes.
    pub fn forget_other_changes(&mut self) {
        self.others.forget();
    }

    /// Takes an answer of the store.
    pub fn handle(&mut self, event: StoreEvent) {
        let now_ns = self.now_ns();
        match event {
            StoreEvent::Put(place, answer) => self.replica.handle_put(now_ns, place, answer),
            StoreEvent::Get(position, asked_at_ns, entry) => {
                let answer = match &entry {
                    EntryLookup::Found(bytes) => GetAnswer::Found(bytes),
                    EntryLookup::Absent => GetAnswer::Absent,
                    EntryLookup::Gone => GetAnswer::Gone,
                    EntryLookup::Unknown => GetAnswer::Unknown,
                };
                let place = StorePlace::Entry(position);
                self.replica.handle_get(now_ns, place, asked_at_ns, answer);
            }
            StoreEvent::Rewritten(rewritten) => {
                self.is_rewriting = false;
                self.rewrite_at_ns =
                    now_ns + if rewritten.is_some() { 0 } else { REWRITE_PAUSE_NS };
                if let Some(segments) = rewritten {
                    self.replica.finish_rewrite(now_ns, segments);
                }
            }
            StoreEvent::OldObjects(old) => {
                // A broker that was halted may not know yet which objects are needed.
                let token = self.token();
                self.old = Some((token, old));
                self.replica.read_barrier(now_ns, token);
            }
        }
    }

    /// Lets time pass. Returns the changes that were applied, and the requests that were decided.
    ///
    /// # Errors
    /// [`ReplicaFailure`]. This broker must start again.
    pub fn advance(&mut self) -> Result<(AppliedChanges, Decided), ReplicaFailure> {
        let now_ns = self.now_ns();
        self.poll_replica();
        if self.ready.timeout_at_ns.is_some_and(|at_ns| at_ns <= now_ns) {
            self.replica.handle_timeout(now_ns);
            self.poll_replica();
        }
        if let Some(failure) = &self.ready.failure {
            return Err(failure.clone());
        }
        let decided = self.take_outcomes();
        for token in std::mem::take(&mut self.ready.read_barriers) {
            if let Some(reader) = self.readers.remove(&token) {
                reader.send(()).ok(); // Or the reader no longer waits.
            } else if let Some((_, old)) = self.old.take_if(|(its, _)| *its == token) {
                let unneeded = self.replica.unneeded(now_ns, &old);
                let store = Arc::clone(&self.store);
                self.runtime.spawn(async move { store.remove(unneeded).await });
            }
        }
        self.carry_out_effects();
        Ok((std::mem::take(&mut self.ready.applied), decided))
    }

    /// Bases the next changes on these, of which the caller has learnt.
    pub fn follow(&mut self, applied: &AppliedChanges) {
        self.groups.follow(applied, self.replica.engine());
        self.others.follow(applied, self.replica.engine());
    }

    fn poll_replica(&mut self) {
        let ready = self.replica.poll();
        self.ready.effects.extend(ready.effects);
        self.ready.outcomes.extend(ready.outcomes);
        self.ready.read_barriers.extend(ready.read_barriers);
        self.ready.applied.logs.extend(ready.applied.logs);
        self.ready.applied.registers.extend(ready.applied.registers);
        (self.ready.timeout_at_ns, self.ready.failure) = (ready.timeout_at_ns, ready.failure);
    }

    /// Takes the outcomes that the journal has decided. Those of one request follow each other.
    fn take_outcomes(&mut self) -> Decided {
        let (tokens, outcomes): (Vec<_>, Vec<_>) = self.ready.outcomes.drain(..).unzip();
        let (mut requests, mut begin) = (Vec::new(), 0);
        for same in tokens.chunk_by(PartialEq::eq) {
            let its = begin..begin + same.len();
            begin = its.end;
            if let Some(request) = self.requests.remove(&same[0]) {
                requests.push((request, its));
            } else if self.groups.have_sent(same[0]) {
                self.groups.decided(&outcomes[its]);
            } else if self.others.have_sent(same[0]) {
                self.others.decided(&outcomes[its]);
            }
        }
        Decided { requests, outcomes }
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
                tracing::warn!("older records stay as they are for now: {error}");
                None
            });
            events.send(StoreEvent::Rewritten(rewritten)).ok(); // Or the broker has ended.
        });
    }

    /// Removes old objects that the journal no longer needs.
    pub fn remove_unneeded(&mut self) {
        self.rewrite_at_ns = self.now_ns() + REWRITE_PAUSE_NS;
        let (store, events) = (Arc::clone(&self.store), self.events.clone());
        self.runtime.spawn(async move {
            match store.older_than(MIN_AGE).await {
                Ok(old) => _ = events.send(StoreEvent::OldObjects(old)),
                Err(error) => tracing::warn!("what nobody needs stays in {store:?}: {error}"),
            }
        });
    }

    /// Links this broker to the others that share the journal, if it knows their secret. New ones get its address.
    pub fn update_links(&mut self, own_id: i32, own_address: &[u8], others: &[PeerAddress]) {
        let (now_ns, secret) = (self.now_ns(), handshake::secret(self.engine()));
        let changed = self.links.update((own_id, own_address), secret, others, &self.runtime);
        changed.removed.into_iter().for_each(|peer| self.replica.remove_peer(peer));
        changed.added.into_iter().for_each(|peer| self.replica.add_peer(now_ns, peer));
    }

    /// Takes a message of another broker.
    pub fn receive(&mut self, id: i32, message: &[u8]) {
        let now_ns = self.now_ns();
        let Some(peer) = self.links.peer(id) else { return };
        if let Err(garbage) = self.replica.handle_message(now_ns, peer, message) {
            tracing::warn!("what broker {id} tells is not understood: {garbage}");
        }
    }

    /// The time until the next [`advance`](Self::advance) is due, in milliseconds.
    pub fn wakes_in_ms(&self) -> Option<u64> {
        let left_ns = self.ready.timeout_at_ns?.saturating_sub(self.now_ns());
        Some(left_ns.div_ceil(MS))
    }

    /// Sends the requests of the journal to the store, and its messages to other brokers.
    pub fn carry_out_effects(&mut self) {
        let asked_at_ns = self.now_ns();
        self.poll_replica();
        for effect in self.ready.effects.drain(..) {
            let (store, events) = (Arc::clone(&self.store), self.events.clone());
            // An event that nobody receives comes after the end of the broker.
            match effect {
                Effect::Put { place, bytes } => {
                    self.runtime.spawn(async move {
                        events.send(StoreEvent::Put(place, store.put(place, bytes).await)).ok();
                    });
                }
                Effect::Get { place: StorePlace::Entry(position) } => {
                    self.runtime.spawn(async move {
                        let entry = store.get(position).await;
                        events.send(StoreEvent::Get(position, asked_at_ns, entry)).ok();
                    });
                }
                Effect::Get { .. } => {} // There are no runs.
                Effect::Tell { peer, bytes } => self.links.send(peer, bytes),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::io;
    use std::ops::Range;

    use futures_util::future::BoxFuture;
    use straum::ReadError;
    use straum::shared::Objects;

    use super::*;

    /// An empty store that never answers.
    #[derive(Debug)]
    struct Silent;

    impl Objects for Silent {
        fn read(
            &self,
            _parts: &[(StorePlace, Range<u64>)],
            _take: &mut dyn FnMut(&[u8]),
        ) -> io::Result<()> {
            Err(io::ErrorKind::NotFound.into())
        }

        fn sizes(&self, _places: &[StorePlace]) -> io::Result<Vec<u64>> {
            Err(io::ErrorKind::NotFound.into())
        }

        fn create(
            &self,
            _place: StorePlace,
            _next: &mut dyn FnMut() -> Result<Option<Vec<u8>>, ReadError>,
        ) -> Result<(), ReadError> {
            Ok(())
        }
    }

    impl Backend for Silent {
        fn put(&self, _place: StorePlace, _bytes: Arc<[u8]>) -> BoxFuture<'_, PutAnswer> {
            Box::pin(pending())
        }

        fn get(&self, _position: Position) -> BoxFuture<'_, EntryLookup> {
            Box::pin(pending())
        }

        fn segments(&self) -> BoxFuture<'_, Result<Vec<(StorePlace, u64)>, String>> {
            Box::pin(ready(Ok(Vec::new())))
        }

        fn older_than(&self, _age: Duration) -> BoxFuture<'_, Result<Vec<StorePlace>, String>> {
            Box::pin(pending())
        }

        fn remove(&self, _places: Vec<StorePlace>) -> BoxFuture<'_, ()> {
            Box::pin(pending())
        }
    }

    #[test]
    fn clients_that_gave_up_waiting_for_the_store_take_no_room() {
        let runtime = tokio::runtime::Builder::new_multi_thread().build().unwrap();
        let begun = SharedJournal::begin(Arc::new(Silent), 0, runtime.handle().clone());
        let (mut journal, _events) = begun.unwrap();
        let patient = journal.catch_up();
        for _ in 0..1_000 {
            drop(journal.catch_up());
        }
        journal.poll();
        assert_eq!(journal.readers.len(), 1);
        drop(patient);
        journal.poll();
        assert!(journal.readers.is_empty());
        drop(journal);
        runtime.shutdown_background();
    }
}
