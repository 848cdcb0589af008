//! Transactions under all that a journal on a disk does: tiny segments that are sorted and rewritten again and again, restarts, logs
//! that are cut and dropped, topics that are deleted. The engine in memory does the same, and a reader of committed records finds what was committed, whole
//! and in order.
//!
//! `STRAUM_SEEDS=20000 cargo test --release -p straum-engine --test it transactions` tries more of them.

use std::collections::BTreeMap;

use fastrand::Rng;
use straum_engine::files::Files;
use straum_engine::files::simulated::SimulatedFiles;
use straum_engine::{
    Append, Budget, Command, Engine, Offset, OffsetCommitMode, Outcome, Producer, ProducerEpoch,
    ReadError, TransactionEnd, TransactionPart, TransactionalProducer,
};

use crate::common::{DELETE_TOPIC, Disk, Owned, PARTITIONS, PUT_TOPIC, now, open, options};

const IDS: [&str; 3] = ["t", "u", "v"];
const LOGS: [&str; 4] = ["a", "b", PARTITIONS[0], PARTITIONS[1]];
const GROUP: &str = "g";

/// A record of a producer: in these tests its bytes say whose it is.
fn record(producer: u64, number: u32) -> Vec<u8> {
    format!("{producer} {number}").into_bytes()
}

fn control(producer: u64) -> Vec<u8> {
    format!("{producer} end").into_bytes()
}

/// The committed records of a log from an offset on, as a consumer finds them.
pub(crate) fn committed<F: Files>(
    engine: &Engine<F>,
    log: &str,
    from: Offset,
    most_bytes: u64,
    rng: &mut Rng,
) -> Result<Vec<(Offset, Vec<u8>)>, ReadError> {
    let (mut found, mut next) = (Vec::new(), from);
    loop {
        let most_bytes = rng.u64(1..most_bytes);
        let aborted = engine.aborted(log, next);
        let mut budget = Budget::new(most_bytes, 7);
        let Some(read) = engine.read_committed(log, next, most_bytes, &mut budget) else { break };
        let records = read.fetch()?;
        let Some(end) = records.next_offset() else { break };
        let aborted = aborted.map(|aborted| aborted.find(end)).transpose()?;
        let mut aborted = aborted.unwrap_or_default();
        for record in &records {
            let text = str::from_utf8(record.bytes).unwrap();
            let (producer, what) = text.split_once(' ').unwrap();
            let is_its = |it: &straum_engine::AbortedTransaction| {
                it.producer.to_string() == producer && it.first_offset <= record.offset
            };
            let is_aborted = aborted.iter().position(is_its);
            match what {
                "end" => _ = is_aborted.map(|index| aborted.remove(index)),
                _ if is_aborted.is_none() && record.offset >= next => {
                    found.push((record.offset, record.bytes.to_vec()));
                }
                _ => {}
            }
        }
        next = end;
    }
    Ok(found)
}

/// A record: its log, its offset and its bytes.
type Sent = (&'static str, Offset, Vec<u8>);

struct Story {
    rng: Rng,
    files: SimulatedFiles,
    segment_bytes: u32,
    disk: Disk,
    memory: Engine,
    /// The records of each open transaction.
    open: BTreeMap<&'static str, Vec<Sent>>,
    committed: BTreeMap<&'static str, BTreeMap<Offset, Vec<u8>>>,
    /// The next sequence numbers, by log and producer.
    sequences: BTreeMap<(&'static str, u64, u16), u32>,
    next_producer: u64,
    time_ms: u64,
    ends: usize,
}

impl Story {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let (files, segment_bytes) = (SimulatedFiles::new(seed), rng.u32(300..1_500));
        let mut memory = Engine::in_memory();
        memory.set_time(now(1_000));
        Self {
            disk: open(&files, options(segment_bytes)),
            rng,
            files,
            segment_bytes,
            memory,
            open: BTreeMap::new(),
            committed: BTreeMap::new(),
            sequences: BTreeMap::new(),
            next_producer: 100,
            time_ms: 1_000,
            ends: 0,
        }
    }

    fn apply(&mut self, command: &Command<'_>) -> Outcome {
        let outcome = self.memory.apply(command).unwrap();
        assert_eq!(self.disk.apply(command).unwrap(), outcome, "{command:?}");
        outcome
    }

    fn new_producer(&mut self) -> u64 {
        self.next_producer += 1;
        self.next_producer
    }

    /// The producer of a transactional id. Its transaction has a number in the first version of the protocol.
    fn by(&mut self, id: &'static str) -> Option<TransactionalProducer<'static>> {
        let known = self.memory.transaction(id)?;
        let transaction = if id == "t" { known.number } else { 0 };
        Some(TransactionalProducer { transactional_id: id, producer: known.producer, transaction })
    }

    fn initialize(&mut self, id: &'static str) {
        let known = self.memory.transaction(id);
        if known.is_some_and(|known| known.begun_ms.is_some()) {
            self.end(id, false);
        }
        let known = self.memory.transaction(id);
        let new_producer = self.new_producer();
        let expected = known.map(|known| known.producer).filter(|_| self.rng.bool());
        let seen = known.map(|known| (known.producer, known.number));
        let initialize = Command::Initialize {
            transactional_id: id,
            timeout_ms: 60_000,
            new_producer,
            expected,
            seen,
        };
        assert!(matches!(self.apply(&initialize), Outcome::Producer(_)));
    }

    fn send(&mut self, id: &'static str, log: &'static str) {
        let Some(by) = self.by(id) else { return self.initialize(id) };
        if by.transaction != 0 {
            let join = Command::Join { by, part: TransactionPart::Log(log) };
            assert_eq!(self.apply(&join), Outcome::Done);
        }
        let ProducerEpoch { id: producer, epoch } = by.producer;
        let sequence = self.sequences.entry((log, producer, epoch)).or_default();
        let first_sequence = *sequence;
        *sequence += 1;
        let bytes = record(producer, self.rng.u32(..1_000_000));
        let append = Append {
            producer: Some(Producer { id: producer, epoch, first_sequence }),
            transaction: Some(by.transaction),
            ..Append::record(log, &bytes)
        };
        let Outcome::Appended(offset) = self.apply(&Command::Append(append)) else {
            panic!("{append:?}");
        };
        self.open.entry(id).or_default().push((log, offset, bytes));
    }

    fn end(&mut self, id: &'static str, commits: bool) {
        let Some(by) = self.by(id) else { return };
        let was_open = self.memory.transaction(id).unwrap().begun_ms.is_some();
        let end = TransactionEnd {
            by,
            commits,
            raises_epoch: by.transaction == 0,
            new_producer: self.new_producer(),
            control: &control(by.producer.id),
        };
        let outcome = self.apply(&Command::End(end));
        assert!(matches!(outcome, Outcome::Producer(_)) || !was_open, "{outcome:?}");
        let records = self.open.remove(id).unwrap_or_default();
        for (log, offset, bytes) in records.into_iter().filter(|_| commits) {
            self.committed.entry(log).or_default().insert(offset, bytes);
        }
        self.ends += usize::from(was_open);
    }

    fn stage(&mut self, id: &'static str, log: &'static str) {
        let Some(by) = self.by(id) else { return };
        if by.transaction != 0 {
            self.apply(&Command::Join { by, part: TransactionPart::Group(GROUP) });
        }
        let offset = self.rng.u64(..50);
        let stage = Command::Stage { by, group: GROUP, log, offset, metadata: b"" };
        assert_eq!(self.apply(&stage), Outcome::Done);
    }

    fn drop_or_cut(&mut self, log: &'static str) {
        if self.rng.u32(..3) == 0 {
            self.apply(&Command::Drop { log });
            self.forget(log);
        } else {
            let before = self.rng.u64(..40);
            if let Outcome::Cut(start) = self.apply(&Command::Cut { log, before }) {
                let committed = self.committed.entry(log).or_default();
                *committed = committed.split_off(&start);
                self.open.values_mut().for_each(|records| {
                    records.retain(|(its, offset, _)| *its != log || *offset >= start);
                });
            }
        }
    }

    fn forget(&mut self, log: &'static str) {
        self.committed.remove(log);
        self.open.values_mut().for_each(|records| records.retain(|(its, ..)| *its != log));
        self.sequences.retain(|(its, ..), _| *its != log);
    }

    fn recreate_topic(&mut self) {
        assert_eq!(self.apply(&DELETE_TOPIC), Outcome::Done);
        if self.rng.bool() {
            self.reopen();
        }
        for log in PARTITIONS {
            self.forget(log);
            let disk = &self.disk;
            assert!(!disk.keys().any(|key| key.starts_with(log)));
            assert!(disk.committed(GROUP, log).is_none() && !disk.is_staged(GROUP, log));
            assert!(IDS.iter().all(|id| !disk.transaction_logs(id).contains(log)));
        }
        self.apply(&PUT_TOPIC);
    }

    fn step(&mut self) {
        self.time_ms += 1;
        let (id, log) = (*self.rng.choice(&IDS).unwrap(), *self.rng.choice(&LOGS).unwrap());
        match self.rng.u32(..20) {
            0..=8 => self.send(id, log),
            9..=11 => {
                let commits = self.rng.bool();
                self.end(id, commits);
            }
            12 => self.initialize(id),
            13 => self.stage(id, log),
            14 => {
                let (offset, mode) = (self.rng.u64(..50), OffsetCommitMode::Set);
                self.apply(&Command::Commit { group: GROUP, log, offset, metadata: b"", mode });
            }
            15 => {
                let bytes = record(0, self.rng.u32(..1_000_000));
                let append = Command::Append(Append::record(log, &bytes));
                let offset = self.apply(&append).offset().unwrap();
                self.committed.entry(log).or_default().insert(offset, bytes);
            }
            16 if self.rng.u32(..4) == 0 => self.recreate_topic(),
            16 => self.drop_or_cut(log),
            17 => self.reopen(),
            18 => self.work(),
            _ => self.check(),
        }
    }

    fn sync(&mut self) {
        self.disk.sync(now(self.time_ms)).unwrap();
        self.memory.sync(now(self.time_ms)).unwrap();
    }

    /// Has segments sorted, maybe before the next sync is finished.
    fn work(&mut self) {
        if self.rng.bool() {
            self.disk.begin_sync().unwrap();
        }
        self.disk.work().unwrap();
    }

    fn reopen(&mut self) {
        self.sync();
        self.files.crash();
        self.disk = open(&self.files, options(self.segment_bytes));
        self.disk.set_time(now(self.time_ms));
    }

    fn check(&mut self) {
        self.sync();
        for log in LOGS {
            assert_eq!(
                self.disk.bounds(log).map(|it| it.last_stable),
                self.memory.bounds(log).map(|it| it.last_stable)
            );
            let Some(bounds) = self.disk.bounds(log) else { continue };
            let of_log = self.open.values().flatten().filter(|(its, ..)| *its == log);
            let first_open = of_log.map(|(_, offset, _)| *offset).min();
            assert!(first_open.is_none_or(|first| bounds.last_stable <= first), "{log}");
            let found = committed(&self.disk, log, 0, 300, &mut self.rng).unwrap();
            let committed = self.committed.get(log).into_iter().flatten();
            let committed = committed.filter(|(offset, _)| **offset < bounds.last_stable);
            let expected: Vec<_> =
                committed.map(|(offset, bytes)| (*offset, bytes.clone())).collect();
            assert_eq!(found, expected, "{log}");
            assert_eq!(
                self.disk.committed(GROUP, log).map(|it| it.offset),
                self.memory.committed(GROUP, log).map(|it| it.offset)
            );
            assert_eq!(self.disk.is_staged(GROUP, log), self.memory.is_staged(GROUP, log));
        }
        assert_eq!(
            self.disk.transactions().collect::<Vec<_>>(),
            self.memory.transactions().collect::<Vec<_>>()
        );
    }
}

#[test]
fn whoever_reads_committed_records_finds_each_transaction_whole_or_not_at_all() {
    let seeds = std::env::var("STRAUM_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    let mut ends = 0;
    for seed in 0..seeds.unwrap_or(200) {
        let mut story = Story::new(seed);
        story.apply(&PUT_TOPIC);
        for _ in 0..story.rng.u32(50..400) {
            story.step();
        }
        for id in IDS {
            story.end(id, true);
        }
        story.check();
        for log in LOGS {
            let bounds = story.disk.bounds(log);
            assert!(
                bounds.is_none_or(|it| it.last_stable == it.next_offset),
                "seed {seed}: {bounds:?}"
            );
        }
        ends += story.ends;
    }
    assert!(ends > 1_000, "{ends}");
}

/// A sorted segment says where a log begins when the log is written, and a start repeats all commands since the segment was begun.
/// The index of aborted transactions is a log, too. Here it has a free slot before that of its own log, and is written earlier.
#[test]
fn logs_keep_their_ids_though_others_were_cut_while_a_segment_was_sorted() {
    let append = |log: &str| Owned::Append { log: log.into(), record: vec![1; 10], count: 1 };
    let cut = |before| Owned::Cut { log: "k".into(), before };
    let abort = |epoch| {
        let transact = Owned::Transact { log: "k".into(), epoch, first_sequence: 0 };
        [transact, Owned::End { epoch, commits: false }]
    };
    let apply = |engine: &mut Disk, commands: &[Owned]| {
        for command in commands {
            engine.apply(&command.command()).unwrap();
        }
    };
    for (others, syncs) in (0..50).flat_map(|others| (0..5).map(move |syncs| (others, syncs))) {
        let files = SimulatedFiles::new(1);
        let mut engine = open(&files, options(600));
        apply(&mut engine, &["dropped", "1", "2", "3", "4", "k"].map(append));
        apply(&mut engine, &[Owned::Drop { log: "dropped".into() }, Owned::Initialize]);
        apply(&mut engine, &abort(0));
        apply(&mut engine, &["k"; 4].map(append));
        engine.sync(now(1_000)).unwrap();
        apply(&mut engine, &vec![append("1"); others]);
        apply(&mut engine, &[cut(1)]);
        (0..syncs).for_each(|_| _ = engine.sync(now(1_000)).unwrap());
        apply(&mut engine, &abort(1));
        apply(&mut engine, &[cut(5), append("new")]);
        (0..300).for_each(|_| _ = engine.sync(now(1_000)).unwrap());
        let id = engine.bounds("new").unwrap().id;
        files.crash();
        let engine = open(&files, options(600));
        assert_eq!(engine.bounds("new").unwrap().id, id, "{others} others, {syncs} syncs");
    }
}
