//! Producers with transactional ids. Each sends its requests to any replica, asks another one if it gets no answer, and may be
//! killed, followed by another life, or too slow. Its transactions are there whole or not at all.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use straum_engine::{
    Append, Command, Offset, Outcome, Producer, ProducerEpoch, TransactionEnd, TransactionPart,
    TransactionState, TransactionalProducer,
};

use super::{MS, NOBODY, REPLICAS, Seat, World};
use crate::transactions::committed;

/// The logs that have records of transactions only.
const TRANSACTIONAL: [&str; 2] = ["x", "y"];

/// The transactional ids. The first one is that of a producer without a new epoch for each transaction.
const IDS: [&str; 3] = ["t", "u", "v"];

/// The group for which all producers commit offsets. Each has one of its own, too.
const SHARED_GROUP: &str = "all";

/// The largest number of bytes that are read at once.
const MOST_BYTES: u64 = 50_000;

/// A message with its log and its offset.
type Message = (&'static str, Offset, Vec<u8>);

/// The time after which a producer asks another replica. It is so short that many requests come twice, and late.
const PATIENCE_NS: u64 = 100 * MS;

/// A request of a producer.
#[derive(Clone, Debug)]
enum Step {
    Initialize,
    Send { log: &'static str, message: Vec<u8> },
    Stage { offset: Offset },
    End { commits: bool },
}

/// A request on its way.
struct Asked {
    token: u64,
    life: u64,
    since_ns: u64,
    /// The number of outcomes that are still to come.
    left: usize,
}

/// The producer of a transactional id.
pub(super) struct Client {
    id: &'static str,
    producer: Option<ProducerEpoch>,
    sequences: BTreeMap<&'static str, u32>,
    /// The request that it wants to be done, and the one that waits for an answer.
    step: Option<Step>,
    asked: Option<Asked>,
    messages: Vec<Vec<u8>>,
    staged: Option<Offset>,
    /// The offsets that its group may have committed.
    committed: BTreeSet<Option<Offset>>,
}

/// The end of a transaction, as its producer knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Committed,
    Aborted,
    /// Its producer was killed before it was told.
    Unknown,
}

/// Transactions that have ended, and what was read of them.
#[derive(Default)]
pub(super) struct Transactions {
    ended: Vec<(Vec<Vec<u8>>, Fate)>,
    read: BTreeSet<Message>,
    /// The last stable offsets of replicas, by life and log.
    stable: BTreeMap<(u64, &'static str), Offset>,
}

impl Client {
    pub(super) fn all() -> Vec<Self> {
        let client = |id| Self {
            id,
            producer: None,
            sequences: BTreeMap::new(),
            step: None,
            asked: None,
            messages: Vec::new(),
            staged: None,
            committed: [None].into(),
        };
        IDS.map(client).into()
    }

    /// Whether each of its transactions has an epoch of its own.
    fn has_epochs(&self) -> bool {
        self.id != IDS[0]
    }

    /// Its next request.
    fn next(&self, rng: &mut Rng, number: u64) -> Step {
        let Some(ProducerEpoch { id, .. }) = self.producer else { return Step::Initialize };
        match rng.u8(..10) {
            // Once: a broker takes these only while it coordinates the group, so that none overtakes another. Replicas know nothing of that.
            0 if self.staged.is_none() => Step::Stage { offset: number },
            1..4 if !self.messages.is_empty() => Step::End { commits: rng.bool() },
            _ => {
                let size = if rng.u8(..6) == 0 { rng.usize(..60_000) } else { 10 };
                let message = format!("{id} {number}:{}", "x".repeat(size)).into_bytes();
                Step::Send { log: TRANSACTIONAL[rng.usize(..2)], message }
            }
        }
    }

    /// Notes how the transaction has ended, if one was open.
    fn end(&mut self, fate: Fate, all: &mut Transactions) {
        all.ended.push((std::mem::take(&mut self.messages), fate));
        match (self.staged.take(), fate) {
            (None, _) | (_, Fate::Aborted) => {}
            (offset, Fate::Committed) => self.committed = [offset].into(),
            (offset, Fate::Unknown) => _ = self.committed.insert(offset),
        }
    }

    /// Another process takes its place, which knows nothing.
    fn begin_anew(&mut self, all: &mut Transactions) {
        let was_committing = matches!(self.step, Some(Step::End { commits: true }));
        self.end(if was_committing { Fate::Unknown } else { Fate::Aborted }, all);
        (self.producer, self.step, self.asked) = (None, None, None);
    }

    /// Takes the outcome of a request. False if it cannot be.
    fn decided(&mut self, outcome: Outcome, all: &mut Transactions) -> bool {
        self.asked = None;
        let Some(step) = self.step.take() else { return false };
        match (&step, outcome) {
            (_, Outcome::Outdated(_)) => self.step = Some(step), // It asks again.
            (Step::Initialize, Outcome::Producer(producer)) => {
                self.producer = Some(producer);
                self.sequences.clear();
            }
            (Step::Send { log, message }, Outcome::Appended(_) | Outcome::Duplicate(_)) => {
                *self.sequences.entry(log).or_default() += 1;
                self.messages.push(message.clone());
            }
            (Step::Stage { offset }, Outcome::Done) => self.staged = Some(*offset),
            (Step::End { commits }, Outcome::Producer(producer)) => {
                self.end(if *commits { Fate::Committed } else { Fate::Aborted }, all);
                if self.has_epochs() {
                    self.producer = Some(producer);
                    self.sequences.clear();
                }
            }
            // It was too slow, and its transaction was aborted.
            (Step::Send { .. } | Step::Stage { .. } | Step::End { .. }, Outcome::Fenced)
            | (Step::End { .. }, Outcome::NotInTransaction) => {
                self.end(Fate::Aborted, all);
                self.producer = None;
            }
            _ => return false,
        }
        true
    }
}

/// The record that ends a transaction of a producer.
fn control(producer: ProducerEpoch) -> Vec<u8> {
    format!("{} end", producer.id).into_bytes()
}

/// Submits the commands of a request, as a broker makes them of what it knows. Returns their number if they are taken.
fn submit(
    client: &Client,
    step: &Step,
    known: Option<TransactionState>,
    new_producer: u64,
    carry_out: impl FnOnce(&[Command<'_>]) -> bool,
) -> Option<usize> {
    let id = client.id;
    let number = known.map_or(u64::MAX, |known| known.number);
    let to_end = known.map_or(u64::MAX, |known| known.number_to_end());
    let [transaction, to_end] = if client.has_epochs() { [0; 2] } else { [number, to_end] };
    let producer = client.producer.unwrap_or_default();
    let by = TransactionalProducer { transactional_id: id, producer, transaction };
    let all = |commands: &[Command<'_>]| carry_out(commands).then_some(commands.len());
    match step {
        Step::Initialize => {
            let open = known.filter(|known| known.begun_ms.is_some());
            let initialize = Command::Initialize {
                transactional_id: id,
                timeout_ms: 60_000,
                new_producer,
                expected: None,
                seen: known.map(|it| (it.producer, it.number + u64::from(open.is_some()))),
            };
            let Some(open) = open else { return all(&[initialize]) };
            all(&[abort(id, &open, false, &control(open.producer)), initialize])
        }
        Step::Send { log, message } => {
            let first_sequence = client.sequences.get(log).copied().unwrap_or_default();
            let ProducerEpoch { id, epoch } = producer;
            let append = Command::Append(Append {
                producer: Some(Producer { id, epoch, first_sequence }),
                transaction: Some(transaction),
                ..Append::record(log, message)
            });
            let join = Command::Join { by, part: TransactionPart::Log(log) };
            if client.has_epochs() { all(&[append]) } else { all(&[join, append]) }
        }
        Step::Stage { offset } => {
            let (log, offset) = (TRANSACTIONAL[0], *offset);
            let stage = |group| Command::Stage { by, group, log, offset, metadata: b"" };
            let join = |group| Command::Join { by, part: TransactionPart::Group(group) };
            if client.has_epochs() {
                all(&[stage(id), stage(SHARED_GROUP)])
            } else {
                all(&[join(id), join(SHARED_GROUP), stage(id), stage(SHARED_GROUP)])
            }
        }
        Step::End { commits } => all(&[Command::End(TransactionEnd {
            by: TransactionalProducer { transaction: to_end, ..by },
            commits: *commits,
            raises_epoch: client.has_epochs(),
            new_producer,
            control: &control(producer),
        })]),
    }
}

/// The command that aborts this open transaction, and no other.
fn abort<'a>(
    id: &'a str,
    open: &TransactionState,
    raises_epoch: bool,
    control: &'a [u8],
) -> Command<'a> {
    let TransactionState { producer, number: transaction, .. } = *open;
    let by = TransactionalProducer { transactional_id: id, producer, transaction };
    Command::End(TransactionEnd { by, commits: false, raises_epoch, new_producer: 0, control })
}

impl World {
    /// A producer does its next step at a replica, or waits.
    pub(super) fn transact(&mut self, seat: usize) {
        let Self { producers, transactions, rng, seats, now_ns, .. } = self;
        let index = rng.usize(..producers.len());
        let client = &mut producers[index];
        if rng.u8(..200) == 0 {
            client.begin_anew(transactions);
        }
        let waits = |asked: &Asked| {
            let lives = seats.iter().any(|seat| seat.life == asked.life);
            lives && *now_ns < asked.since_ns + PATIENCE_NS
        };
        if client.asked.as_ref().is_some_and(waits) {
            return;
        }
        self.messages += 1;
        let next = client.step.take().unwrap_or_else(|| client.next(rng, self.messages));
        client.step = Some(next);
        self.ask(seat, index);
    }

    /// A producer sends its request to a replica.
    fn ask(&mut self, seat: usize, index: usize) {
        self.messages += 1;
        let (now_ns, token, client) = (self.now_ns, self.messages, &mut self.producers[index]);
        client.asked = None;
        let Seat { replica: Some(replica), life, .. } = &mut self.seats[seat] else { return };
        let Some(step) = client.step.as_ref().filter(|_| replica.is_ready()) else { return };
        let known = replica.engine().transaction(client.id);
        let left = submit(client, step, known, token, |commands| {
            replica.propose(now_ns, token, &commands.iter().copied().collect()).is_ok()
        });
        client.asked = left.map(|left| Asked { token, life: *life, since_ns: now_ns, left });
        self.follow(seat);
    }

    /// Takes an outcome. False if it is of something else.
    pub(super) fn is_of_transaction(&mut self, token: u64, outcome: Outcome) -> bool {
        let is_its =
            |client: &&mut Client| client.asked.as_ref().is_some_and(|asked| asked.token == token);
        let Some(client) = self.producers.iter_mut().find(is_its) else { return false };
        if let Some(asked) = &mut client.asked {
            asked.left -= 1;
            if asked.left > 0 {
                return true; // The last one counts.
            }
        }
        let what = format!("{} {:?}", client.id, client.step);
        if !client.decided(outcome, &mut self.transactions) {
            self.contradiction = Some(format!("{outcome:?}, {}", &what[..what.len().min(60)]));
        }
        true
    }

    /// A replica aborts a transaction that it takes for too slow.
    pub(super) fn abort_late(&mut self, seat: usize) {
        let (now_ns, id) = (self.now_ns, IDS[self.rng.usize(..IDS.len())]);
        let Some(replica) = &mut self.seats[seat].replica else { return };
        let known = replica.engine().transaction(id);
        let Some(open) = known.filter(|known| known.begun_ms.is_some()) else { return };
        replica
            .propose(now_ns, NOBODY, &abort(id, &open, true, &control(open.producer)).into())
            .ok();
        self.follow(seat);
    }

    /// Somebody reads the committed records of a log from anywhere on.
    pub(super) fn read_committed(&mut self, seat: usize) {
        let log = TRANSACTIONAL[self.rng.usize(..TRANSACTIONAL.len())];
        let Seat { replica: Some(replica), life, .. } = &self.seats[seat] else { return };
        let Some(bounds) = replica.engine().bounds(log) else { return };
        let before = self.transactions.stable.insert((*life, log), bounds.last_stable);
        if before > Some(bounds.last_stable) {
            self.contradiction = Some(format!("{log} was stable to {before:?}: {bounds:?}"));
        }
        let from = self.rng.u64(..=bounds.last_stable);
        let found = committed(replica.engine(), log, from, MOST_BYTES, &mut self.rng);
        // The objects may have moved, as far as this replica knows.
        let found = found.into_iter().flatten();
        self.transactions.read.extend(found.map(|(offset, message)| (log, offset, message)));
    }

    /// All producers begin anew, so that no transaction is open.
    pub(super) fn end_transactions(&mut self) {
        for client in &mut self.producers {
            client.begin_anew(&mut self.transactions);
            client.step = Some(Step::Initialize);
        }
        for _ in 0..10 {
            for index in 0..self.producers.len() {
                if self.producers[index].step.is_some() {
                    self.ask(index % REPLICAS, index);
                }
            }
            self.live_ms(2_000);
        }
        if self.producers.iter().any(|client| client.producer.is_none()) {
            self.contradiction = Some("a producer cannot begin".into());
        }
    }

    /// Whether each transaction is there whole or not at all, for all replicas.
    pub(super) fn judge_transactions(&self) -> Result<(), String> {
        let truth = self.committed(0);
        for seat in 1..REPLICAS {
            if self.committed(seat) != truth {
                return Err(format!("replicas 0 and {seat} do not agree about transactions"));
            }
        }
        let messages: BTreeSet<_> = truth.records.iter().map(|(_, _, message)| message).collect();
        if messages.len() < truth.records.len() {
            return Err("a message of a transaction is there twice".into());
        }
        if let Some((log, offset, _)) = self.transactions.read.difference(&truth.records).next() {
            return Err(format!("{log} {offset} was read, and is not committed"));
        }
        for (sent, fate) in &self.transactions.ended {
            let there = sent.iter().filter(|message| messages.contains(message)).count();
            let is_right = match fate {
                Fate::Committed => there == sent.len(),
                Fate::Aborted => there == 0,
                Fate::Unknown => there == 0 || there == sent.len(),
            };
            if !is_right {
                return Err(format!("{there} of {} messages are there: {fate:?}", sent.len()));
            }
        }
        for client in &self.producers {
            let committed = truth.offsets[client.id];
            if !client.committed.contains(&committed) {
                let expected = &client.committed;
                return Err(format!("{} has {committed:?} and not {expected:?}", client.id));
            }
        }
        Ok(())
    }

    /// The view of a replica, when no transaction is open.
    fn committed(&self, seat: usize) -> Committed {
        let engine = self.seats[seat].replica.as_ref().unwrap().engine();
        let mut records = BTreeSet::new();
        for log in TRANSACTIONAL {
            let Some(bounds) = engine.bounds(log) else { continue };
            assert_eq!(bounds.last_stable, bounds.next_offset, "{log}");
            let found = committed(engine, log, 0, MOST_BYTES, &mut Rng::with_seed(7)).unwrap();
            records.extend(found.into_iter().map(|(offset, message)| (log, offset, message)));
        }
        let groups = IDS.iter().copied().chain([SHARED_GROUP]);
        let offset = |group| Some(engine.committed(group, TRANSACTIONAL[0])?.offset);
        Committed {
            records,
            offsets: groups.map(|group| (group, offset(group))).collect(),
            transactions: IDS.map(|id| engine.transaction(id)),
        }
    }

    /// The number of transactions that were committed, and that of aborted ones.
    pub(crate) fn transactions(&self) -> [usize; 2] {
        let count = |fate| {
            let all = self.transactions.ended.iter();
            all.filter(|(messages, its)| !messages.is_empty() && *its == fate).count()
        };
        [count(Fate::Committed), count(Fate::Aborted)]
    }
}

/// A replica's view of transactions.
#[derive(PartialEq, Eq)]
struct Committed {
    records: BTreeSet<Message>,
    offsets: BTreeMap<&'static str, Option<Offset>>,
    transactions: [Option<TransactionState>; IDS.len()],
}
