//! Replicas, their clients, the store and what is on its way between them. A seed decides everything.

mod clients;
mod compaction;
mod judge;
mod topics;
mod transactions;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use fastrand::Rng;
use straum_engine::shared::{
    Effect, GetAnswer, ObjectSettings, Pacing, Peer, PutAnswer, Ready, Replica, ReplicaFailure,
    ReplicaSettings, SegmentRewrite, Snapshot, StorePlace,
};
use straum_engine::{Engine, Identity, Offset, Outcome, RegisterVersion};

use compaction::Pass;
use topics::TopicWrite;
use transactions::{Client, Transactions};

use super::store::{Found, KEPT_ENTRIES, Mistake, Store};

const MS: u64 = 1_000_000;
const REPLICAS: usize = 3;

/// The token of a replica that cleans up.
const CLEANS_UP: u64 = u64::MAX - 1;

/// The token of who wants to know all that there is.
const READER: u64 = u64::MAX - 2;

/// The token of what nobody waits for.
const NOBODY: u64 = u64::MAX;

/// Longer than any request is on its way, and than a replica that lives takes to refer to its object. That saves replicas
/// from being taken for dead; nothing is lost if it is too short, as it is in some runs.
const GRACE_NS: u64 = 60_000 * MS;

const LOGS: [&str; 4] = ["a", "b", "c", "d"];

/// The rates of faults: each happens about once in this many times, or never if 0.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Faults {
    pub(crate) lost_answer: u64,
    pub(crate) very_late: u64,
    pub(crate) twice: u64,
    pub(crate) error: u64,
    /// Between two kills or halts, in milliseconds.
    pub(crate) trouble_ms: u64,
    pub(crate) mistake: Option<Mistake>,
}

impl Faults {
    pub(crate) fn all() -> Self {
        Self {
            lost_answer: 20,
            very_late: 60,
            twice: 30,
            error: 20,
            trouble_ms: 3_000,
            mistake: None,
        }
    }

    pub(crate) fn none() -> Self {
        Self { lost_answer: 0, very_late: 0, twice: 0, error: 0, trouble_ms: 0, mistake: None }
    }
}

/// A register that is raised by one, if it is as it was.
const COUNTER: &str = "counter";

/// Something that happens to a replica.
#[derive(Clone, Debug)]
enum Event {
    /// A request reaches the store; the answer is on its way then, if it comes.
    Put {
        place: StorePlace,
        bytes: Arc<[u8]>,
        answers: bool,
    },
    Get {
        place: StorePlace,
        asked_at_ns: u64,
    },
    PutAnswered {
        place: StorePlace,
        answer: PutAnswer,
    },
    GetAnswered {
        place: StorePlace,
        asked_at_ns: u64,
        found: Option<Result<Arc<[u8]>, bool>>,
    },
    Told {
        from: usize,
        bytes: Arc<[u8]>,
    },
}

struct Seat {
    replica: Option<Replica>,
    timeout_at_ns: Option<u64>,
    /// Tells the lives of this replica apart.
    life: u64,
    /// It does nothing before this.
    halted_until_ns: u64,
    /// It reaches neither the store nor the others before this, nor do they reach it.
    cut_off_until_ns: u64,
    /// The objects that had been in the store for long when it began to clean up.
    old: Vec<StorePlace>,
    /// Work on segments that takes a while.
    upkeep: Option<SegmentRewrite>,
    /// The messages that its clients wait for, each with its log.
    asked: HashMap<u64, (&'static str, String)>,
    /// To what its clients want to raise the counter.
    raises: HashMap<u64, u64>,
    /// Where its logs began.
    starts: HashMap<&'static str, Offset>,
    /// Its pass of compaction.
    pass: Option<Pass>,
    /// Copies that no log has, each with its end, and since when it has been like that.
    lost: HashMap<(String, Offset), u64>,
    /// When a client asked for all that there is.
    reader_since_ns: Option<u64>,
}

pub(crate) struct World {
    rng: Rng,
    faults: Faults,
    now_ns: u64,
    store: Store,
    seats: Vec<Seat>,
    /// By time, with the replica and its life.
    events: BTreeMap<(u64, u64), (usize, u64, Event)>,
    count: u64,
    lives: u64,
    messages: u64,
    acknowledged: BTreeMap<(&'static str, Offset), String>,
    /// When something was acknowledged, and the last offset of the log by then.
    ends: BTreeMap<&'static str, Vec<(u64, Offset)>>,
    /// To what the counter was raised.
    counted: BTreeSet<u64>,
    /// All messages that were ever read, by log and offset.
    seen: BTreeMap<(&'static str, Offset), String>,
    contradiction: Option<String>,
    /// Why replicas had to start again.
    pub(crate) failures: Vec<ReplicaFailure>,
    grace_ns: u64,
    /// The records before these may have been cut off.
    cut: BTreeMap<&'static str, Offset>,
    /// The tokens of copies that are about to take the place of records.
    compacting: BTreeSet<u64>,
    /// How often copies have taken the place of records, and how often they came too late.
    pub(crate) passes: usize,
    pub(crate) vain_passes: usize,
    producers: Vec<Client>,
    transactions: Transactions,
    /// By token.
    topic_writes: BTreeMap<u64, TopicWrite>,
    next_trouble_ns: u64,
    next_client_ns: u64,
}

impl World {
    pub(crate) fn new(seed: u64, faults: Faults) -> Self {
        let seat = || Seat {
            timeout_at_ns: None,
            replica: None,
            life: 0,
            halted_until_ns: 0,
            cut_off_until_ns: 0,
            old: Vec::new(),
            upkeep: None,
            asked: HashMap::new(),
            raises: HashMap::new(),
            starts: HashMap::new(),
            pass: None,
            lost: HashMap::new(),
            reader_since_ns: None,
        };
        let mut rng = Rng::with_seed(seed);
        let grace_ns = if faults.trouble_ms > 0 && rng.u8(..3) == 0 { 500 * MS } else { GRACE_NS };
        let mut world = Self {
            rng,
            faults,
            now_ns: 0,
            store: Store::default(),
            seats: (0..REPLICAS).map(|_| seat()).collect(),
            events: BTreeMap::new(),
            count: 0,
            lives: 0,
            messages: 0,
            acknowledged: BTreeMap::new(),
            ends: BTreeMap::new(),
            counted: BTreeSet::new(),
            seen: BTreeMap::new(),
            contradiction: None,
            failures: Vec::new(),
            grace_ns,
            cut: BTreeMap::new(),
            compacting: BTreeSet::new(),
            passes: 0,
            vain_passes: 0,
            producers: Client::all(),
            transactions: Transactions::default(),
            topic_writes: BTreeMap::new(),
            next_trouble_ns: 0,
            next_client_ns: 0,
        };
        world.store.contents().mistake = faults.mistake;
        world.store.contents().fails_one_in = 2 * faults.error;
        (0..REPLICAS).for_each(|seat| world.start(seat));
        world
    }

    /// Starts a replica with the newest segment that is in the store.
    pub(crate) fn start(&mut self, seat: usize) {
        if let Some(upkeep) = self.seats[seat].upkeep.take() {
            upkeep.run().ok(); // It was killed before it could tell of it.
        }
        self.lives += 1;
        let objects = ObjectSettings {
            objects: Arc::new(self.store.clone()),
            linger_ns: 20 * MS,
            kept_entries: KEPT_ENTRIES,
            segment_bytes: 200_000,
        };
        let fails_one_in = std::mem::take(&mut self.store.contents().fails_one_in);
        let snapshot = Snapshot::newest(&objects, self.store.segments()).unwrap();
        self.store.contents().fails_one_in = fails_one_in;
        let settings = ReplicaSettings {
            instance: if self.makes(Mistake::ReusesLife) { 1 << 32 } else { self.lives << 32 },
            identity: Identity::new([self.lives.to_le_bytes()[0]; 16]),
            peers: 2,
            seed: self.rng.u64(..),
            pacing: Pacing { base_ns: 0, bound_ns: 0, quiet_ns: 0 },
            objects: Some(objects),
        };
        let replica = match snapshot {
            Some(snapshot) => Replica::restored(&settings, snapshot, self.now_ns),
            None => Replica::new(&settings, self.now_ns),
        };
        let seat_of = &mut self.seats[seat];
        seat_of.replica = Some(replica);
        seat_of.life = self.lives;
        seat_of.asked.clear();
        seat_of.raises.clear();
        seat_of.starts.clear();
        seat_of.lost.clear();
        seat_of.pass = None;
        seat_of.reader_since_ns = None;
        self.follow(seat);
    }

    fn makes(&self, mistake: Mistake) -> bool {
        self.faults.mistake == Some(mistake)
    }

    fn one_in(&mut self, times: u64) -> bool {
        times > 0 && self.rng.u64(..times) == 0
    }

    fn hop_ns(&mut self) -> u64 {
        if self.one_in(self.faults.very_late) {
            return self.rng.u64(MS..40_000 * MS);
        }
        self.rng.u64(MS..15 * MS)
    }

    fn later(&mut self, delay_ns: u64, seat: usize, event: Event) {
        self.count += 1;
        let life = self.seats[seat].life;
        self.events.insert((self.now_ns + delay_ns, self.count), (seat, life, event));
    }

    /// Does what a replica wants, and hears what it has to say.
    fn follow(&mut self, seat: usize) {
        let Seat { replica: Some(replica), old, timeout_at_ns: timeout, .. } =
            &mut self.seats[seat]
        else {
            return;
        };
        let Ready { mut effects, mut outcomes, read_barriers, timeout_at_ns, failure, .. } =
            replica.poll();
        *timeout = timeout_at_ns;
        if read_barriers.contains(&CLEANS_UP) {
            let old = std::mem::take(old);
            let unneeded = replica.unneeded(self.now_ns, &old);
            let removes_all = self.faults.mistake == Some(Mistake::RemovesAllOld);
            self.store.remove(if removes_all { &old } else { &unneeded });
            let more = replica.poll();
            effects.extend(more.effects);
            outcomes.extend(more.outcomes);
            *timeout = more.timeout_at_ns;
        }
        if read_barriers.contains(&READER)
            && let Some(since_ns) = self.seats[seat].reader_since_ns.take()
        {
            self.must_know(seat, since_ns);
        }
        for (token, outcome) in outcomes {
            if let Some(value) = self.seats[seat].raises.remove(&token) {
                if outcome != Outcome::Conflict && !self.counted.insert(value) {
                    self.contradiction = Some(format!("two have raised a counter to {value}"));
                }
                continue;
            }
            if self.is_of_pass(seat, token, &outcome)
                || self.is_of_transaction(token, outcome)
                || self.is_of_topic(token, outcome)
            {
                continue;
            }
            let Some((log, message)) = self.seats[seat].asked.remove(&token) else { continue };
            let offset = outcome.offset().expect("nothing refuses a record");
            let ends = self.ends.entry(log).or_default();
            ends.push((self.now_ns, ends.last().map_or(0, |(_, end)| *end).max(offset)));
            if let Some(other) = self.acknowledged.insert((log, offset), message.clone()) {
                self.contradiction = Some(format!("{log} {offset}: both {other} and {message}"));
            }
        }
        for effect in effects {
            match effect {
                Effect::Put { place, bytes } => self.put(seat, place, bytes),
                Effect::Get { place } if self.is_cut_off(seat) => {
                    let asked_at_ns = self.now_ns;
                    let unknown = Event::GetAnswered { place, asked_at_ns, found: None };
                    self.later(500 * MS, seat, unknown);
                }
                Effect::Get { place } => {
                    let (delay_ns, asked_at_ns) = (self.hop_ns(), self.now_ns);
                    self.later(delay_ns, seat, Event::Get { place, asked_at_ns });
                }
                Effect::Tell { peer, bytes } => {
                    let to = peer.0 as usize;
                    let to = if to < seat { to } else { to + 1 };
                    let is_lost = self.is_cut_off(seat) || self.is_cut_off(to);
                    if !is_lost && !self.one_in(self.faults.lost_answer) {
                        let delay_ns = self.hop_ns();
                        self.later(delay_ns, to, Event::Told { from: seat, bytes });
                    }
                }
            }
        }
        if let Some(failure) = failure {
            self.failures.push(failure);
            self.start(seat);
        }
    }

    fn put(&mut self, seat: usize, place: StorePlace, bytes: Arc<[u8]>) {
        let unknown = Event::PutAnswered { place, answer: PutAnswer::Unknown };
        if self.is_cut_off(seat) || self.one_in(self.faults.error) {
            return self.later(5 * MS, seat, unknown);
        }
        if self.makes(Mistake::AnswersTooEarly) && matches!(place, StorePlace::Data { .. }) {
            let created = Event::PutAnswered { place, answer: PutAnswer::Created };
            self.later(MS, seat, created);
        }
        let answers = !self.one_in(self.faults.lost_answer);
        if self.one_in(self.faults.twice) {
            let delay_ns = self.hop_ns();
            let put = Event::Put { place, bytes: Arc::clone(&bytes), answers: false };
            self.later(delay_ns, seat, put);
        }
        let delay_ns = self.hop_ns();
        self.later(delay_ns, seat, Event::Put { place, bytes, answers });
        if !answers {
            self.later(1_000 * MS, seat, unknown); // Whoever asked has given up.
        }
    }

    /// A request does its work in the store even if whoever sent it is halted or no more.
    fn happens_in_store(&mut self, seat: usize, life: u64, event: Event) {
        let answer = match event {
            Event::Put { place, bytes, answers } => {
                let answer = self.store.put(place, bytes);
                if !answers {
                    return;
                }
                Event::PutAnswered { place, answer }
            }
            Event::Get { place, asked_at_ns } => {
                let found = match self.store.get(place) {
                    _ if self.one_in(self.faults.error) => None,
                    Found::Value(bytes) => Some(Ok(bytes)),
                    Found::Absent => Some(Err(false)),
                    Found::Gone => Some(Err(true)),
                };
                Event::GetAnswered { place, asked_at_ns, found }
            }
            _ => return,
        };
        if self.seats[seat].life == life {
            let delay_ns = self.hop_ns();
            self.later(delay_ns, seat, answer);
        }
    }

    fn happens(&mut self, seat: usize, event: Event) {
        let now_ns = self.now_ns;
        let Some(replica) = &mut self.seats[seat].replica else { return };
        match event {
            Event::PutAnswered { place, answer } => replica.handle_put(now_ns, place, answer),
            Event::GetAnswered { place, asked_at_ns, found } => {
                let answer = match &found {
                    None => GetAnswer::Unknown,
                    Some(Ok(bytes)) => GetAnswer::Found(bytes),
                    Some(Err(true)) => GetAnswer::Gone,
                    Some(Err(false)) => GetAnswer::Absent,
                };
                replica.handle_get(now_ns, place, asked_at_ns, answer);
            }
            Event::Told { from, bytes } => {
                let peer = if from < seat { from } else { from - 1 };
                let peer = Peer(u32::try_from(peer).unwrap());
                replica.handle_message(now_ns, peer, &bytes).unwrap();
            }
            Event::Put { .. } | Event::Get { .. } => {}
        }
        self.follow(seat);
    }

    /// Lets so much time pass, with clients that append and read.
    pub(crate) fn live_ms(&mut self, span_ms: u64) {
        let end_ns = self.now_ns + span_ms * MS;
        while self.now_ns < end_ns {
            let next = self.events.first_key_value().map_or(u64::MAX, |((at_ns, _), _)| *at_ns);
            let awake = |seat: &Seat| {
                let at_ns = seat.timeout_at_ns?;
                Some(at_ns.max(seat.halted_until_ns))
            };
            let wakes = self.seats.iter().filter_map(awake).min().unwrap_or(u64::MAX);
            let client_ns = if self.faults.trouble_ms > 0 { self.next_client_ns } else { u64::MAX };
            let at_ns = next.min(wakes).min(client_ns).min(end_ns);
            self.now_ns = self.now_ns.max(at_ns);
            self.store.contents().now_ns = self.now_ns;
            if next <= self.now_ns {
                let ((_, _), (seat, life, event)) = self.events.pop_first().unwrap();
                let halted_until_ns = self.seats[seat].halted_until_ns;
                if matches!(event, Event::Put { .. } | Event::Get { .. }) {
                    self.happens_in_store(seat, life, event);
                } else if self.seats[seat].life != life {
                    // It was for somebody who is no more.
                } else if halted_until_ns > self.now_ns {
                    let delay_ns = halted_until_ns - self.now_ns;
                    self.later(delay_ns, seat, event);
                } else {
                    self.happens(seat, event);
                }
            } else if wakes <= self.now_ns {
                for seat in 0..REPLICAS {
                    let is_due = awake(&self.seats[seat]).is_some_and(|at_ns| at_ns <= self.now_ns);
                    if is_due {
                        self.seats[seat].replica.as_mut().unwrap().handle_timeout(self.now_ns);
                        self.follow(seat);
                    }
                }
            } else if client_ns <= self.now_ns {
                self.next_client_ns = self.now_ns + self.rng.u64(MS..20 * MS);
                self.client();
                self.trouble();
            }
        }
    }

    /// A replica does nothing for so long. What it has asked of the store is done there all the same.
    pub(crate) fn halt(&mut self, seat: usize, span_ms: u64) {
        self.seats[seat].halted_until_ns = self.now_ns + span_ms * MS;
    }

    fn is_cut_off(&self, seat: usize) -> bool {
        self.now_ns < self.seats[seat].cut_off_until_ns
    }

    /// Puts so many objects into the store, each of a replica that died before it could refer to it.
    pub(crate) fn leave_objects(&mut self, count: u64) {
        for instance in 0..count {
            self.store.put(StorePlace::Data { instance, number: 1 }, [7].into());
        }
    }

    fn trouble(&mut self) {
        if self.now_ns < self.next_trouble_ns {
            return;
        }
        self.next_trouble_ns = self.now_ns + self.rng.u64(..2 * self.faults.trouble_ms) * MS;
        let seat = self.rng.usize(..REPLICAS);
        let most_ms = match self.rng.u8(..20) {
            0 => 150_000,
            1..5 => 30_000,
            _ => 1_000,
        };
        let span_ms = self.rng.u64(..most_ms);
        match self.rng.u8(..4) {
            0..2 => self.start(seat), // It was killed.
            2 => self.halt(seat, span_ms),
            _ => self.seats[seat].cut_off_until_ns = self.now_ns + span_ms * MS,
        }
    }

    /// Nothing goes wrong any more. Whoever appends something is answered then, and all replicas catch up.
    pub(crate) fn heal_and_settle(&mut self) {
        self.faults = Faults::none();
        self.store.contents().fails_one_in = 0;
        self.live_ms(200_000);
        for seat in 0..REPLICAS {
            self.seats[seat].asked.clear();
            self.append(seat, LOGS[0], 10);
        }
        let has_asked = self.seats.iter().all(|seat| !seat.asked.is_empty());
        self.live_ms(10_000);
        if !has_asked || self.seats.iter().any(|seat| !seat.asked.is_empty()) {
            self.contradiction = Some("a replica takes nothing, or is never answered".into());
        }
        self.end_transactions();
        for seat in 0..REPLICAS {
            let now_ns = self.now_ns;
            self.seats[seat].replica.as_mut().unwrap().read_barrier(now_ns, NOBODY);
            self.follow(seat);
        }
        self.live_ms(10_000);
    }
}

/// The counter, with its version.
fn count(engine: &Engine) -> (RegisterVersion, u64) {
    let value = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().unwrap());
    engine.register(COUNTER).map_or((0, 0), |(version, bytes)| (version, value(bytes)))
}
