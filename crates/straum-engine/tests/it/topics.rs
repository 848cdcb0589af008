//! Topics and conditions in every storage mode: in memory, on disk and in a shared journal. A restart either replays
//! the commands, or restores a sorted segment and rebuilds the indexes by topic from it.

use std::sync::Arc;

use straum_engine::files::Files;
use straum_engine::files::simulated::SimulatedFiles;
use straum_engine::shared::{
    Effect, GetAnswer, ObjectSettings, Pacing, Replica, ReplicaSettings, Snapshot,
};
use straum_engine::{
    Append, Budget, COPIES, Command, Engine, Identity, OffsetCommitMode, Outcome, Producer,
    ProducerEpoch, Refused, TOPIC_PREFIX, TransactionEnd, TransactionPart, TransactionalProducer,
    WriteBatch, partition_log,
};

use crate::common::{Disk, IDENTITY, now, open, options, read_from};
use crate::objects::store::{Found, Store};

trait Journal {
    fn engine(&self) -> &Engine<impl Files>;

    /// Returns when the batch is durable.
    fn write(&mut self, batch: &WriteBatch) -> Vec<Outcome>;

    fn restart(&mut self);

    fn apply(&mut self, command: Command<'_>) -> Outcome {
        self.write(&command.into())[0]
    }
}

impl Journal for Engine {
    fn engine(&self) -> &Engine<impl Files> {
        self
    }

    fn write(&mut self, batch: &WriteBatch) -> Vec<Outcome> {
        let outcomes = Engine::write(self, batch).unwrap();
        self.sync(now(1_000)).unwrap();
        outcomes
    }

    fn restart(&mut self) {}
}

#[derive(Clone, Copy, PartialEq)]
enum Restart {
    Replays,
    Restores,
}

struct OnDisk {
    files: SimulatedFiles,
    engine: Disk,
    segment_bytes: u32,
    restart: Restart,
}

impl OnDisk {
    fn new(restart: Restart) -> Self {
        let segment_bytes = if restart == Restart::Replays { 16 << 20 } else { 4_096 };
        let files = SimulatedFiles::new(1);
        Self { engine: open(&files, options(segment_bytes)), files, segment_bytes, restart }
    }
}

impl Journal for OnDisk {
    fn engine(&self) -> &Engine<impl Files> {
        &self.engine
    }

    fn write(&mut self, batch: &WriteBatch) -> Vec<Outcome> {
        loop {
            let written = self.engine.write(batch);
            self.engine.sync(now(1_000)).unwrap();
            if written != Err(Refused::Busy) {
                return written.unwrap();
            }
        }
    }

    fn restart(&mut self) {
        if self.restart == Restart::Restores {
            // Each of these begins a segment, and the second waits until all before the first is sorted.
            let filler = Command::Set { name: "filler", value: Some(&[0; 16_000]) };
            (0..2).for_each(|_| _ = self.apply(filler));
        }
        self.files.crash();
        self.engine = open(&self.files, options(self.segment_bytes));
    }
}

/// One replica on a store that responds at once.
struct Shared {
    store: Store,
    settings: ReplicaSettings,
    replica: Replica,
    now_ns: u64,
    changed_registers: Vec<Box<str>>,
}

impl Shared {
    fn new(restart: Restart) -> Self {
        let store = Store::default();
        let objects = ObjectSettings {
            objects: Arc::new(store.clone()),
            linger_ns: 0,
            kept_entries: 1 << 16,
            segment_bytes: if restart == Restart::Replays { u64::MAX } else { 50_000 },
        };
        let settings = ReplicaSettings {
            instance: 1 << 32,
            identity: Identity::new(IDENTITY),
            peers: 0,
            seed: 1,
            pacing: Pacing { base_ns: 0, bound_ns: 0, quiet_ns: 0 },
            objects: Some(objects),
        };
        let replica = Replica::new(&settings, 0);
        let mut shared = Self { store, settings, replica, now_ns: 0, changed_registers: vec![] };
        shared.run();
        shared
    }

    /// Drives the replica until it is idle.
    fn run(&mut self) -> Vec<Outcome> {
        let mut outcomes = Vec::new();
        loop {
            let ready = self.replica.poll();
            assert_eq!(ready.failure, None);
            outcomes.extend(ready.outcomes.iter().map(|(_, outcome)| *outcome));
            self.changed_registers.extend(ready.applied.registers);
            if ready.effects.is_empty() {
                let Some(at_ns) = ready.timeout_at_ns else { return outcomes };
                self.now_ns = self.now_ns.max(at_ns);
                self.replica.handle_timeout(self.now_ns);
            }
            for effect in ready.effects {
                let now_ns = self.now_ns;
                match effect {
                    Effect::Put { place, bytes } => {
                        self.replica.handle_put(now_ns, place, self.store.put(place, bytes));
                    }
                    Effect::Get { place } => {
                        let found = self.store.get(place);
                        let answer = match &found {
                            Found::Value(bytes) => GetAnswer::Found(bytes),
                            Found::Absent | Found::Gone => GetAnswer::Absent,
                        };
                        self.replica.handle_get(now_ns, place, now_ns, answer);
                    }
                    Effect::Tell { .. } => unreachable!("there are no peers"),
                }
            }
        }
    }
}

impl Journal for Shared {
    fn engine(&self) -> &Engine<impl Files> {
        self.replica.engine()
    }

    fn write(&mut self, batch: &WriteBatch) -> Vec<Outcome> {
        self.replica.propose(self.now_ns, 0, batch).unwrap();
        self.run()
    }

    fn restart(&mut self) {
        // If this replica sorts at all, it does so now.
        self.apply(Command::Set { name: "filler", value: Some(&vec![0; 50_000]) });
        self.settings.instance += 1 << 32;
        let objects = self.settings.objects.as_ref().unwrap();
        self.replica = match Snapshot::newest(objects, self.store.segments()).unwrap() {
            Some(snapshot) => Replica::restored(&self.settings, snapshot, self.now_ns),
            None => Replica::new(&self.settings, self.now_ns),
        };
        self.run();
    }
}

macro_rules! in_every_mode {
    ($test:ident) => {
        mod $test {
            use super::{Engine, OnDisk, Restart, Shared};

            #[test]
            fn in_memory() {
                super::$test(&mut Engine::in_memory());
            }

            #[test]
            fn on_disk() {
                super::$test(&mut OnDisk::new(Restart::Replays));
                super::$test(&mut OnDisk::new(Restart::Restores));
            }

            #[test]
            fn shared() {
                super::$test(&mut Shared::new(Restart::Replays));
                super::$test(&mut Shared::new(Restart::Restores));
            }
        }
    };
}

in_every_mode!(a_failed_condition_stops_its_whole_batch);
in_every_mode!(deletion_is_linear_in_what_is_deleted);
in_every_mode!(the_partition_limit_holds_within_one_batch);
in_every_mode!(a_transaction_outlives_a_deleted_topic);

fn put(register: &str, id: u128, partitions: u32) -> Command<'_> {
    Command::PutTopic { register, id, partitions, max_total_partitions: 200_000, metadata: b"m" }
}

fn append(log: &str) -> Command<'_> {
    Command::Append(Append::record(log, b"m"))
}

fn commit<'a>(group: &'a str, log: &'a str) -> Command<'a> {
    Command::Commit { group, log, offset: 1, metadata: b"", mode: OffsetCommitMode::Set }
}

fn a_failed_condition_stops_its_whole_batch(journal: &mut impl Journal) {
    let (log, unknown) = (partition_log(1, 0), partition_log(1, 1));
    let Outcome::Set(version) = journal.apply(put("topic/t", 1, 1)) else { panic!() };
    let batch = |version| {
        let mut batch = WriteBatch::from(append(&unknown));
        // In a shared journal this goes into a data object, and the batch is encoded again.
        batch.push_append(&Append::record(&log, b""), vec![7; 70_000].into());
        batch.push(&commit("g", &log));
        batch.require("absent", 0);
        batch.require("topic/t", version);
        batch
    };
    for stale in [0, version + 1] {
        assert_eq!(journal.write(&batch(stale)), [Outcome::Conflict; 3]);
    }
    journal.restart();
    assert_eq!((journal.engine().keys().count(), journal.engine().groups().count()), (0, 0));
    let outcomes = journal.write(&batch(version));
    assert_eq!(outcomes, [Outcome::UnknownPartition, Outcome::Appended(0), Outcome::Done]);
    journal.restart();
    assert!(read_from(journal.engine(), &log, 0, u64::MAX).unwrap() == [(0, 1, vec![7; 70_000])]);
}

/// A scan of all groups or all logs for each partition or each topic would take more than a billion steps.
fn deletion_is_linear_in_what_is_deleted(journal: &mut impl Journal) {
    const COUNT: u32 = 25_000;
    let (mut create, mut delete) = (WriteBatch::default(), WriteBatch::default());
    create.extend([put("topic/wide", 0, COUNT), put("topic/stays", u128::MAX, COUNT)]);
    delete.push(&Command::DeleteTopic { register: "topic/wide" });
    for n in 0..COUNT {
        let (register, id) = (format!("{TOPIC_PREFIX}{n}"), u128::from(n) + 1);
        let logs = [partition_log(0, n), partition_log(id, 0), partition_log(u128::MAX, n)];
        let [wide, narrow, stays] = &logs;
        create.extend([put(&register, id, 1), append(wide), append(stays)]);
        create.extend([commit("g", wide), commit("g", narrow), commit(&n.to_string(), stays)]);
        delete.push(&Command::DeleteTopic { register: &register });
    }
    journal.write(&create);
    assert_eq!(journal.engine().keys().count(), 2 * COUNT as usize);
    assert!(journal.write(&delete).iter().all(|outcome| *outcome == Outcome::Done));
    journal.restart();
    let engine = journal.engine();
    assert_eq!([engine.keys().count(), engine.groups().count()], [COUNT as usize; 2]);
    assert_eq!((engine.commits("g").count(), engine.registers(TOPIC_PREFIX).count()), (0, 1));
}

fn the_partition_limit_holds_within_one_batch(journal: &mut impl Journal) {
    let registers: Vec<_> = (0..1_000).map(|n| format!("{TOPIC_PREFIX}{n}")).collect();
    let batch = (0..).zip(&registers).map(|(id, register)| put(register, id, 10_000)).collect();
    let outcomes = journal.write(&batch);
    assert!(outcomes[..20].iter().all(|outcome| matches!(outcome, Outcome::Set(_))));
    assert_eq!(outcomes[20..], vec![Outcome::TooManyPartitions; 980]);
    journal.restart();
    assert_eq!(journal.engine().registers(TOPIC_PREFIX).count(), 20);
    assert_eq!(journal.apply(put("topic/0", 0, 10_001)), Outcome::TooManyPartitions);
    assert_eq!(journal.apply(put("topic/other", 0, 0)), Outcome::Absent, "the id is taken");
    // A limit that is already exceeded does not stop an update that adds no partition.
    let (register, metadata) = ("topic/0", b"new");
    let update = Command::PutTopic {
        register,
        id: 0,
        partitions: 10_000,
        max_total_partitions: 1,
        metadata,
    };
    let outcome = journal.apply(update);
    let topic = journal.engine().topic(register).unwrap();
    assert_eq!((outcome, topic.metadata), (Outcome::Set(topic.version), &metadata[..]));
    journal.apply(Command::DeleteTopic { register: "topic/1" });
    assert!(matches!(journal.apply(put("topic/0", 0, 20_000)), Outcome::Set(_)));
    assert_eq!(journal.apply(put("topic/1", 1, 1)), Outcome::TooManyPartitions);
}

fn by(transaction: u64) -> TransactionalProducer<'static> {
    let producer = ProducerEpoch { id: 9, epoch: 0 };
    TransactionalProducer { transactional_id: "t", producer, transaction }
}

/// Joins a log, appends to it and stages an offset for it.
fn transact(log: &str, transaction: u64, first_sequence: u32) -> [Command<'_>; 3] {
    let (by, producer) = (by(transaction), Some(Producer { id: 9, epoch: 0, first_sequence }));
    let append = Append { producer, transaction: Some(transaction), ..Append::record(log, b"m") };
    [
        Command::Join { by, part: TransactionPart::Log(log) },
        Command::Append(append),
        Command::Stage { by, group: "g", log, offset: 7, metadata: b"" },
    ]
}

fn end(transaction: u64, commits: bool) -> Command<'static> {
    let by = by(transaction);
    Command::End(TransactionEnd {
        by,
        commits,
        raises_epoch: false,
        new_producer: 0,
        control: b"c",
    })
}

const INITIALIZE: Command<'_> = Command::Initialize {
    transactional_id: "t",
    timeout_ms: 60_000,
    new_producer: 9,
    expected: None,
    seen: None,
};

fn a_transaction_outlives_a_deleted_topic(journal: &mut impl Journal) {
    let (gone, stays) = (partition_log(1, 0), partition_log(2, 0));
    let [attached, in_progress] = [1, 2].map(|name| format!("{gone}{COPIES}{name}"));
    let mut batch = WriteBatch::from_iter([put("topic/a", 1, 1), put("topic/b", 2, 1), INITIALIZE]);
    batch.extend([append(&gone), append(&attached), append(&in_progress), commit("g", &gone)]);
    batch.extend(transact(&gone, 1, 0).into_iter().chain([end(1, false)]));
    batch.push(&Command::Join { by: by(2), part: TransactionPart::Group("g") });
    batch.extend([transact(&gone, 2, 1), transact(&stays, 2, 0)].concat());
    journal.write(&batch);
    let id = journal.engine().bounds(&gone).unwrap().id;
    let compact = Command::Compact { log: &gone, id, copies: &attached, end: 1, note: b"" };
    assert_eq!(journal.apply(compact), Outcome::Done);
    journal.restart();
    let engine = journal.engine();
    assert_eq!(engine.keys().count(), 5, "two logs, two copies and an index");
    assert!(engine.unattached_copies().eq([&*in_progress]) && engine.is_staged("g", &gone));

    assert_eq!(journal.apply(Command::DeleteTopic { register: "topic/a" }), Outcome::Done);
    let mut late = WriteBatch::from_iter(transact(&gone, 2, 2));
    late.extend([append(&in_progress), commit("g", &gone)]);
    assert_eq!(journal.write(&late), [Outcome::UnknownPartition; 5]);
    for _ in 0..2 {
        let engine = journal.engine();
        assert!(engine.keys().eq([&*stays]) && engine.unattached_copies().next().is_none());
        assert!(engine.transaction_logs("t").into_iter().eq([&*stays]));
        assert!(!engine.has_partition(&gone) && engine.has_partition(&stays));
        assert!(!engine.is_staged("g", &gone) && engine.groups().next().is_none());
        assert_eq!(engine.bounds(&stays).unwrap().last_stable, 0);
        journal.restart();
    }

    // Even a successor with the same id inherits nothing.
    journal.write(&WriteBatch::from_iter([put("topic/a", 1, 1), append(&gone)]));
    assert_eq!(journal.apply(transact(&gone, 2, 2)[1]), Outcome::NotInTransaction);
    assert_eq!(journal.apply(end(2, true)), Outcome::Producer(by(2).producer));
    journal.restart();
    let engine = journal.engine();
    assert_eq!([&gone, &stays].map(|log| engine.bounds(log).unwrap().last_stable), [1, 2]);
    assert!(engine.commits("g").map(|(log, it)| (log, it.offset)).eq([(&*stays, 7)]));
    assert_eq!(engine.producers(&gone).count(), 0);
}

#[test]
fn only_topic_commands_change_the_registers_of_topics() {
    let mut engine = Engine::in_memory();
    let set = Command::Set { name: "topic/t", value: None };
    for command in [set, put("t", 1, 1), Command::DeleteTopic { register: "t" }] {
        assert!(matches!(engine.apply(&command), Err(Refused::Malformed(_))), "{command:?}");
    }
    engine.apply(&Command::Set { name: "t", value: Some(&[0; 20]) }).unwrap();
    assert_eq!(engine.topic("t"), None);
}

#[test]
fn a_conflict_is_not_written_to_the_write_ahead_log() {
    let mut engine = open(&SimulatedFiles::new(1), options(4_096));
    let mut batch = WriteBatch::from(append("k"));
    batch.require("r", 1);
    assert_eq!(engine.write(&batch).unwrap(), [Outcome::Conflict]);
    assert_eq!(engine.unsynced_bytes(), 0);
}

#[test]
fn a_replica_reports_the_registers_of_topics_that_have_changed() {
    let mut shared = Shared::new(Restart::Replays);
    let delete = |register| Command::DeleteTopic { register };
    let commands =
        [put("topic/a", 1, 1), put("topic/b", 1, 1), delete("topic/c"), delete("topic/a")];
    let mut batch = WriteBatch::from_iter(commands);
    shared.write(&batch);
    batch.require("r", 1);
    shared.write(&batch);
    assert_eq!(shared.changed_registers, ["topic/a", "topic/a"].map(Box::from));
}

#[test]
fn reads_are_remote_only_from_object_storage() {
    fn remote_before_and_after_sorting(journal: &mut impl Journal) -> [[bool; 2]; 2] {
        let aborted = [INITIALIZE].into_iter().chain(transact("k", 1, 0)).chain([end(1, false)]);
        journal.write(&aborted.collect());
        [false, true].map(|is_sorted| {
            if is_sorted {
                journal.restart();
            }
            let read = journal.engine().read("k", 0, 100, &mut Budget::new(100, 0)).unwrap();
            let search = journal.engine().aborted("k", 0).unwrap();
            assert_eq!([read.is_on_disk(), search.is_on_disk()], [is_sorted; 2]);
            [read.is_remote(), search.is_remote()]
        })
    }
    let on_disk = remote_before_and_after_sorting(&mut OnDisk::new(Restart::Restores));
    assert_eq!(on_disk, [[false; 2]; 2]);
    let mut shared = Shared::new(Restart::Restores);
    assert_eq!(remote_before_and_after_sorting(&mut shared), [[false; 2], [true; 2]]);
}
