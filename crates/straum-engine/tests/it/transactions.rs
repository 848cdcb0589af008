//! Randomized transaction tests on a disk journal, with tiny segments that are repeatedly sorted
//! and rewritten, restarts, truncated and deleted logs, and deleted topics. The disk engine must
//! match the in-memory engine, and a read-committed reader must see every committed transaction
//! completely and in order.
//!
//! `STRAUM_TEST_SCALE=100 cargo test --release -p straum-engine --test it transactions` runs
//! more seeds.

use std::collections::BTreeMap;

use fastrand::Rng;
use straum_engine::files::FileSystem;
use straum_engine::files::simulated::SimulatedFileSystem;
use straum_engine::{
    Append, Command, Engine, Offset, OffsetCommitMode, Outcome, ProducerEpoch, ProducerSequence,
    ReadBudget, ReadError, TransactionEnd, TransactionParticipant, TransactionalProducer,
};
use straum_test_scale::scaled;

use crate::common::{
    DELETE_TOPIC, OwnedCommand, PARTITIONS, PUT_TOPIC, SimulatedEngine, now, open, options,
};

const TRANSACTIONAL_IDS: [&str; 3] = ["t", "u", "v"];
const LOGS: [&str; 4] = ["a", "b", PARTITIONS[0], PARTITIONS[1]];
const GROUP: &str = "g";

/// Returns a payload whose bytes identify its producer.
fn payload(producer: u64, number: u32) -> Vec<u8> {
    format!("{producer} {number}").into_bytes()
}

fn control_record(producer: u64) -> Vec<u8> {
    format!("{producer} end").into_bytes()
}

/// Reads a log's committed payloads starting at `from`, as a read-committed consumer would.
pub(crate) fn read_committed<F: FileSystem>(
    engine: &Engine<F>,
    log: &str,
    from: Offset,
    max_bytes: u64,
    rng: &mut Rng,
) -> Result<Vec<(Offset, Vec<u8>)>, ReadError> {
    let mut committed = Vec::new();
    let mut next = from;
    loop {
        let max_bytes = rng.u64(1..max_bytes);
        let aborted = engine.aborted_transactions(log, next);
        let mut budget = ReadBudget::new(max_bytes, 7);
        let Some(read) = engine.read_committed(log, next, max_bytes, &mut budget) else { break };
        let payloads = read.fetch()?;
        let Some(end) = payloads.next_offset() else { break };
        let aborted = aborted.map(|aborted| aborted.execute(end)).transpose()?;
        let mut aborted = aborted.unwrap_or_default();
        if let Some(search) = engine.aborted_transactions(log, next).filter(|_| aborted.len() > 1) {
            let mut first = None;
            search.visit(end, |transaction| first.replace(transaction).is_some())?;
            assert_eq!(first, Some(aborted[0]), "the search must stop when its visitor does");
        }
        for payload in &payloads {
            let text = str::from_utf8(payload.bytes).unwrap();
            let (producer, kind) = text.split_once(' ').unwrap();
            let contains_payload = |transaction: &straum_engine::AbortedTransaction| {
                transaction.producer.to_string() == producer
                    && transaction.first_offset <= payload.offset
            };
            let aborted_index = aborted.iter().position(contains_payload);
            match kind {
                "end" => _ = aborted_index.map(|index| aborted.remove(index)),
                _ if aborted_index.is_none() && payload.offset >= next => {
                    committed.push((payload.offset, payload.bytes.to_vec()));
                }
                _ => {}
            }
        }
        next = end;
    }
    Ok(committed)
}

/// An appended payload: its log name, offset and bytes.
type AppendedPayload = (&'static str, Offset, Vec<u8>);

struct TransactionScenario {
    rng: Rng,
    files: SimulatedFileSystem,
    segment_bytes: u32,
    disk: SimulatedEngine,
    memory: Engine,
    /// The payloads of each open transaction.
    uncommitted: BTreeMap<&'static str, Vec<AppendedPayload>>,
    committed: BTreeMap<&'static str, BTreeMap<Offset, Vec<u8>>>,
    /// The next sequence number for each log, producer ID and epoch.
    sequences: BTreeMap<(&'static str, u64, u16), u32>,
    last_producer_id: u64,
    time_ms: u64,
    ended_transactions: usize,
}

impl TransactionScenario {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let files = SimulatedFileSystem::new(seed);
        let segment_bytes = rng.u32(300..1_500);
        let mut memory = Engine::in_memory();
        memory.set_time(now(1_000));
        Self {
            disk: open(&files, options(segment_bytes)),
            rng,
            files,
            segment_bytes,
            memory,
            uncommitted: BTreeMap::new(),
            committed: BTreeMap::new(),
            sequences: BTreeMap::new(),
            last_producer_id: 100,
            time_ms: 1_000,
            ended_transactions: 0,
        }
    }

    fn apply(&mut self, command: &Command<'_>) -> Outcome {
        let outcome = self.memory.apply(command).unwrap();
        assert_eq!(self.disk.apply(command).unwrap(), outcome, "{command:?}");
        outcome
    }

    fn allocate_producer_id(&mut self) -> u64 {
        self.last_producer_id += 1;
        self.last_producer_id
    }

    /// Returns the current producer of a transactional ID. Its transactions are numbered only in
    /// version 1 of the transaction protocol.
    fn transactional_producer(
        &mut self,
        id: &'static str,
    ) -> Option<TransactionalProducer<'static>> {
        let state = self.memory.transaction(id)?;
        let transaction = if id == "t" { state.number } else { 0 };
        Some(TransactionalProducer { transactional_id: id, producer: state.producer, transaction })
    }

    fn init_producer(&mut self, id: &'static str) {
        let state = self.memory.transaction(id);
        if state.is_some_and(|state| state.started_at_ms.is_some()) {
            self.end_transaction(id, false);
        }
        let state = self.memory.transaction(id);
        let new_producer_id = self.allocate_producer_id();
        let expected = state.map(|state| state.producer).filter(|_| self.rng.bool());
        let observed = state.map(|state| (state.producer, state.number));
        let initialize = Command::InitProducer {
            transactional_id: id,
            timeout_ms: 60_000,
            new_producer_id,
            expected,
            observed,
        };
        assert!(matches!(self.apply(&initialize), Outcome::ProducerAssigned(_)));
    }

    fn produce(&mut self, id: &'static str, log: &'static str) {
        let Some(issuer) = self.transactional_producer(id) else { return self.init_producer(id) };
        if issuer.transaction != 0 {
            let add_partition =
                Command::AddToTransaction { issuer, participant: TransactionParticipant::Log(log) };
            assert_eq!(self.apply(&add_partition), Outcome::Done);
        }
        let ProducerEpoch { id: producer, epoch } = issuer.producer;
        let sequence = self.sequences.entry((log, producer, epoch)).or_default();
        let first_sequence = *sequence;
        *sequence += 1;
        let bytes = payload(producer, self.rng.u32(..1_000_000));
        let append = Append {
            producer: Some(ProducerSequence { id: producer, epoch, first_sequence }),
            transaction: Some(issuer.transaction),
            ..Append::new(log, &bytes)
        };
        let Outcome::Appended(offset) = self.apply(&Command::Append(append)) else {
            panic!("{append:?}");
        };
        self.uncommitted.entry(id).or_default().push((log, offset, bytes));
    }

    fn end_transaction(&mut self, id: &'static str, is_commit: bool) {
        let Some(issuer) = self.transactional_producer(id) else { return };
        let was_open = self.memory.transaction(id).unwrap().started_at_ms.is_some();
        let end = TransactionEnd {
            issuer,
            is_commit,
            bumps_epoch: issuer.transaction == 0,
            new_producer_id: self.allocate_producer_id(),
            control_record: &control_record(issuer.producer.id),
        };
        let outcome = self.apply(&Command::EndTransaction(end));
        assert!(matches!(outcome, Outcome::ProducerAssigned(_)) || !was_open, "{outcome:?}");
        let payloads = self.uncommitted.remove(id).unwrap_or_default();
        for (log, offset, bytes) in payloads.into_iter().filter(|_| is_commit) {
            self.committed.entry(log).or_default().insert(offset, bytes);
        }
        self.ended_transactions += usize::from(was_open);
    }

    fn stage_offset(&mut self, id: &'static str, log: &'static str) {
        let Some(issuer) = self.transactional_producer(id) else { return };
        if issuer.transaction != 0 {
            self.apply(&Command::AddToTransaction {
                issuer,
                participant: TransactionParticipant::Group(GROUP),
            });
        }
        let offset = self.rng.u64(..50);
        let stage = Command::StageOffset { issuer, group: GROUP, log, offset, metadata: b"" };
        assert_eq!(self.apply(&stage), Outcome::Done);
    }

    fn delete_or_truncate(&mut self, log: &'static str) {
        if self.rng.u32(..3) == 0 {
            self.apply(&Command::DeleteLog { log });
            self.forget_log(log);
        } else {
            let before = self.rng.u64(..40);
            if let Outcome::Truncated(start) = self.apply(&Command::Truncate { log, before }) {
                let committed = self.committed.entry(log).or_default();
                *committed = committed.split_off(&start);
                self.uncommitted.values_mut().for_each(|payloads| {
                    payloads.retain(|(name, offset, _)| *name != log || *offset >= start);
                });
            }
        }
    }

    fn forget_log(&mut self, log: &'static str) {
        self.committed.remove(log);
        self.uncommitted
            .values_mut()
            .for_each(|payloads| payloads.retain(|(name, ..)| *name != log));
        self.sequences.retain(|(name, ..), _| *name != log);
    }

    fn recreate_topic(&mut self) {
        assert_eq!(self.apply(&DELETE_TOPIC), Outcome::Done);
        if self.rng.bool() {
            self.reopen();
        }
        for log in PARTITIONS {
            self.forget_log(log);
            let disk = &self.disk;
            assert!(!disk.log_names().any(|name| name.starts_with(log)));
            assert!(
                disk.committed_offset(GROUP, log).is_none() && !disk.has_staged_offset(GROUP, log)
            );
            assert!(TRANSACTIONAL_IDS.iter().all(|id| !disk.transaction_logs(id).contains(log)));
        }
        self.apply(&PUT_TOPIC);
    }

    fn step(&mut self) {
        self.time_ms += 1;
        let id = *self.rng.choice(&TRANSACTIONAL_IDS).unwrap();
        let log = *self.rng.choice(&LOGS).unwrap();
        match self.rng.u32(..20) {
            0..=8 => self.produce(id, log),
            9..=11 => {
                let is_commit = self.rng.bool();
                self.end_transaction(id, is_commit);
            }
            12 => self.init_producer(id),
            13 => self.stage_offset(id, log),
            14 => {
                let offset = self.rng.u64(..50);
                let mode = OffsetCommitMode::Overwrite;
                self.apply(&Command::CommitOffset {
                    group: GROUP,
                    log,
                    offset,
                    metadata: b"",
                    mode,
                });
            }
            15 => {
                let bytes = payload(0, self.rng.u32(..1_000_000));
                let append = Command::Append(Append::new(log, &bytes));
                let offset = self.apply(&append).offset().unwrap();
                self.committed.entry(log).or_default().insert(offset, bytes);
            }
            16 if self.rng.u32(..4) == 0 => self.recreate_topic(),
            16 => self.delete_or_truncate(log),
            17 => self.reopen(),
            18 => self.run_background_work(),
            _ => self.check_invariants(),
        }
    }

    fn sync(&mut self) {
        self.disk.sync(now(self.time_ms)).unwrap();
        self.memory.sync(now(self.time_ms)).unwrap();
    }

    /// Runs background sorting, sometimes with an fsync in flight.
    fn run_background_work(&mut self) {
        if self.rng.bool() {
            self.disk.begin_sync().unwrap();
        }
        self.disk.run_maintenance().unwrap();
    }

    fn reopen(&mut self) {
        self.sync();
        self.files.crash();
        self.disk = open(&self.files, options(self.segment_bytes));
        self.disk.set_time(now(self.time_ms));
    }

    fn check_invariants(&mut self) {
        self.sync();
        for log in LOGS {
            assert_eq!(
                self.disk.bounds(log).map(|bounds| bounds.last_stable_offset),
                self.memory.bounds(log).map(|bounds| bounds.last_stable_offset)
            );
            // An incremental copy relies on a restart never moving a start offset back.
            let index = format!("{log}\0aborted");
            assert_eq!(
                self.disk.bounds(&index).map(|bounds| bounds.start_offset),
                self.memory.bounds(&index).map(|bounds| bounds.start_offset)
            );
            let Some(bounds) = self.disk.bounds(log) else { continue };
            let open_in_log = self.uncommitted.values().flatten().filter(|(name, ..)| *name == log);
            let first_open = open_in_log.map(|(_, offset, _)| *offset).min();
            assert!(first_open.is_none_or(|first| bounds.last_stable_offset <= first), "{log}");
            let actual = read_committed(&self.disk, log, 0, 300, &mut self.rng).unwrap();
            let committed = self.committed.get(log).into_iter().flatten();
            let committed = committed.filter(|(offset, _)| **offset < bounds.last_stable_offset);
            let expected: Vec<_> =
                committed.map(|(offset, bytes)| (*offset, bytes.clone())).collect();
            assert_eq!(actual, expected, "{log}");
            assert_eq!(
                self.disk.committed_offset(GROUP, log).map(|commit| commit.offset),
                self.memory.committed_offset(GROUP, log).map(|commit| commit.offset)
            );
            assert_eq!(
                self.disk.has_staged_offset(GROUP, log),
                self.memory.has_staged_offset(GROUP, log)
            );
        }
        assert_eq!(
            self.disk.transactions().collect::<Vec<_>>(),
            self.memory.transactions().collect::<Vec<_>>()
        );
    }
}

#[test]
#[ignore = "slow"]
fn read_committed_sees_each_transaction_atomically() {
    let mut ended_transactions = 0;
    for seed in 0..u64::from(scaled(200)) {
        let mut scenario = TransactionScenario::new(seed);
        scenario.apply(&PUT_TOPIC);
        for _ in 0..scenario.rng.u32(50..400) {
            scenario.step();
        }
        for id in TRANSACTIONAL_IDS {
            scenario.end_transaction(id, true);
        }
        scenario.check_invariants();
        for log in LOGS {
            let bounds = scenario.disk.bounds(log);
            assert!(
                bounds.is_none_or(|bounds| bounds.last_stable_offset == bounds.next_offset),
                "seed {seed}: {bounds:?}"
            );
        }
        ended_transactions += scenario.ended_transactions;
    }
    assert!(ended_transactions > scaled(1_000) as usize, "{ended_transactions}");
}

/// A sorted segment stores a log's start offset as of the time the log is written out, while
/// recovery replays every command since the segment was created. The aborted-transaction index is
/// also a log. Here it reuses a slot below that of its parent log, so it is written out first.
#[test]
#[ignore = "slow"]
fn log_ids_are_stable_when_logs_are_truncated_during_sorting() {
    let append =
        |log: &str| OwnedCommand::Append { log: log.into(), payload: vec![1; 10], count: 1 };
    let truncate = |before| OwnedCommand::Truncate { log: "k".into(), before };
    let abort = |epoch| {
        let append =
            OwnedCommand::TransactionalAppend { log: "k".into(), epoch, first_sequence: 0 };
        [append, OwnedCommand::EndTransaction { epoch, is_commit: false }]
    };
    let apply = |engine: &mut SimulatedEngine, commands: &[OwnedCommand]| {
        for command in commands {
            engine.apply(&command.as_command()).unwrap();
        }
    };
    for (fillers, syncs) in (0..50).flat_map(|fillers| (0..5).map(move |syncs| (fillers, syncs))) {
        let files = SimulatedFileSystem::new(1);
        let mut engine = open(&files, options(600));
        apply(&mut engine, &["dropped", "1", "2", "3", "4", "k"].map(append));
        apply(
            &mut engine,
            &[OwnedCommand::DeleteLog { log: "dropped".into() }, OwnedCommand::InitProducer],
        );
        apply(&mut engine, &abort(0));
        apply(&mut engine, &["k"; 4].map(append));
        engine.sync(now(1_000)).unwrap();
        apply(&mut engine, &vec![append("1"); fillers]);
        apply(&mut engine, &[truncate(1)]);
        (0..syncs).for_each(|_| _ = engine.sync(now(1_000)).unwrap());
        apply(&mut engine, &abort(1));
        apply(&mut engine, &[truncate(5), append("new")]);
        (0..300).for_each(|_| _ = engine.sync(now(1_000)).unwrap());
        let id = engine.bounds("new").unwrap().id;
        files.crash();
        let engine = open(&files, options(600));
        assert_eq!(
            engine.bounds("new").unwrap().id,
            id,
            "{fillers} filler appends, {syncs} fsyncs"
        );
    }
}
