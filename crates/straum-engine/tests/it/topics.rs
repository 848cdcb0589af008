//! Topics and write conditions in every storage mode: in memory, on disk and in a cluster journal. A
//! restart either replays the commands, or restores a sorted segment and rebuilds the per-topic
//! indexes from it.

use std::sync::Arc;

use straum_engine::files::FileSystem;
use straum_engine::files::simulated::SimulatedFileSystem;
use straum_engine::replica::{
    Effect, GetResponse, ObjectStorageSettings, PacingSettings, Replica, ReplicaSettings, Snapshot,
};
use straum_engine::{
    Append, COMPACTED_PREFIX, Command, Engine, JournalId, OffsetCommitMode, Outcome, ProducerEpoch,
    ProducerSequence, ReadBudget, Rejection, TOPIC_PREFIX, TransactionEnd, TransactionParticipant,
    TransactionalProducer, WriteBatch, partition_log,
};

use crate::common::{IDENTITY, SimulatedEngine, now, open, options, read_from};
use crate::objects::store::{LookupResult, SimulatedStore};

trait TestJournal {
    fn engine(&self) -> &Engine<impl FileSystem>;

    /// Applies a write batch and returns once it is durable.
    fn write(&mut self, batch: &WriteBatch) -> Vec<Outcome>;

    fn restart(&mut self);

    fn apply(&mut self, command: Command<'_>) -> Outcome {
        self.write(&command.into())[0]
    }
}

impl TestJournal for Engine {
    fn engine(&self) -> &Engine<impl FileSystem> {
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
enum RecoveryMode {
    Replay,
    Restore,
}

struct DiskJournal {
    files: SimulatedFileSystem,
    engine: SimulatedEngine,
    segment_bytes: u32,
    recovery_mode: RecoveryMode,
}

impl DiskJournal {
    fn new(recovery_mode: RecoveryMode) -> Self {
        let segment_bytes = if recovery_mode == RecoveryMode::Replay { 16 << 20 } else { 4_096 };
        let files = SimulatedFileSystem::new(1);
        Self { engine: open(&files, options(segment_bytes)), files, segment_bytes, recovery_mode }
    }
}

impl TestJournal for DiskJournal {
    fn engine(&self) -> &Engine<impl FileSystem> {
        &self.engine
    }

    fn write(&mut self, batch: &WriteBatch) -> Vec<Outcome> {
        loop {
            let written = self.engine.write(batch);
            self.engine.sync(now(1_000)).unwrap();
            if written != Err(Rejection::Busy) {
                return written.unwrap();
            }
        }
    }

    fn restart(&mut self) {
        if self.recovery_mode == RecoveryMode::Restore {
            // Each filler starts a new segment, and the second one waits until everything before
            // the first is sorted.
            let filler = Command::SetRegister { name: "filler", value: Some(&[0; 16_000]) };
            (0..2).for_each(|_| _ = self.apply(filler));
        }
        self.files.crash();
        self.engine = open(&self.files, options(self.segment_bytes));
    }
}

/// A single replica on object storage that responds immediately.
struct ClusterJournal {
    store: SimulatedStore,
    settings: ReplicaSettings,
    replica: Replica,
    now_ns: u64,
    changed_registers: Vec<Box<str>>,
}

impl ClusterJournal {
    fn new(recovery_mode: RecoveryMode) -> Self {
        let store = SimulatedStore::default();
        let objects = ObjectStorageSettings {
            object_store: Arc::new(store.clone()),
            profile: straum_engine::replica::JournalProfile::Bucket,
            linger_ns: 0,
            retained_entries: 1 << 16,
            segment_bytes: if recovery_mode == RecoveryMode::Replay { u64::MAX } else { 50_000 },
            segment_list_bytes: straum_engine::replica::MAX_SEGMENT_LIST_BYTES,
        };
        let settings = ReplicaSettings {
            instance: 1 << 32,
            identity: JournalId::new(IDENTITY),
            peer_count: 0,
            seed: 1,
            pacing: PacingSettings { min_wait_ns: 0, max_wait_ns: 0, idle_timeout_ns: 0 },
            objects: Some(objects),
        };
        let replica = Replica::new(&settings, 0);
        let mut cluster = Self { store, settings, replica, now_ns: 0, changed_registers: vec![] };
        cluster.run_until_idle();
        cluster
    }

    /// Drives the replica until it is idle.
    fn run_until_idle(&mut self) -> Vec<Outcome> {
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
                    Effect::Put { location, bytes } => {
                        self.replica.handle_put(
                            now_ns,
                            location,
                            self.store.put(location, (*bytes).into()),
                        );
                    }
                    Effect::Get { location } => {
                        let found = self.store.get(location);
                        let response = match &found {
                            LookupResult::Found(bytes) => GetResponse::Found(bytes),
                            LookupResult::NotFound | LookupResult::Overwritten => {
                                GetResponse::NotFound
                            }
                        };
                        self.replica.handle_get(now_ns, location, now_ns, response);
                    }
                    Effect::SendMessage { .. } => unreachable!("there are no peers"),
                }
            }
        }
    }
}

impl TestJournal for ClusterJournal {
    fn engine(&self) -> &Engine<impl FileSystem> {
        self.replica.engine()
    }

    fn write(&mut self, batch: &WriteBatch) -> Vec<Outcome> {
        self.replica.propose(self.now_ns, 0, batch).unwrap();
        self.run_until_idle()
    }

    fn restart(&mut self) {
        // Trigger sorting, if this replica is configured to sort.
        self.apply(Command::SetRegister { name: "filler", value: Some(&vec![0; 50_000]) });
        self.settings.instance += 1 << 32;
        let objects = self.settings.objects.as_ref().unwrap();
        self.replica = match Snapshot::load_newest(objects, self.store.segments()).unwrap() {
            Some(snapshot) => Replica::from_snapshot(&self.settings, snapshot, self.now_ns),
            None => Replica::new(&self.settings, self.now_ns),
        };
        self.run_until_idle();
    }
}

macro_rules! in_every_mode {
    ($(#[$attribute:meta])* $test:ident) => {
        mod $test {
            use super::{ClusterJournal, DiskJournal, Engine, RecoveryMode};

            #[test]
            $(#[$attribute])*
            fn in_memory() {
                super::$test(&mut Engine::in_memory());
            }

            #[test]
            $(#[$attribute])*
            fn on_disk() {
                super::$test(&mut DiskJournal::new(RecoveryMode::Replay));
                super::$test(&mut DiskJournal::new(RecoveryMode::Restore));
            }

            #[test]
            $(#[$attribute])*
            fn cluster() {
                super::$test(&mut ClusterJournal::new(RecoveryMode::Replay));
                super::$test(&mut ClusterJournal::new(RecoveryMode::Restore));
            }
        }
    };
}

in_every_mode!(failed_condition_rejects_whole_write_batch);
in_every_mode!(
    #[ignore = "slow"]
    topic_deletion_is_linear_in_deleted_state
);
in_every_mode!(partition_limit_is_enforced_within_write_batch);
in_every_mode!(transaction_outlives_deleted_topic);

fn put_topic(register: &str, id: u128, partitions: u32) -> Command<'_> {
    Command::PutTopic { register, id, partitions, max_total_partitions: 200_000, metadata: b"m" }
}

fn append(log: &str) -> Command<'_> {
    Command::Append(Append::new(log, b"m"))
}

fn commit_offset<'a>(group: &'a str, log: &'a str) -> Command<'a> {
    Command::CommitOffset {
        group,
        log,
        offset: 1,
        metadata: b"",
        mode: OffsetCommitMode::Overwrite,
    }
}

fn failed_condition_rejects_whole_write_batch(journal: &mut impl TestJournal) {
    let log = partition_log(1, 0);
    let unknown = partition_log(1, 1);
    let Outcome::RegisterSet(version) = journal.apply(put_topic("topic/t", 1, 1)) else { panic!() };
    let batch = |version| {
        let mut batch = WriteBatch::from(append(&unknown));
        // In a cluster journal this payload goes into a data object, and the write batch is
        // re-encoded.
        batch.push_append(&Append::new(&log, b""), vec![7; 70_000].into());
        batch.push(&commit_offset("g", &log));
        batch.require_version("absent", 0);
        batch.require_version("topic/t", version);
        batch
    };
    for stale in [0, version + 1] {
        assert_eq!(journal.write(&batch(stale)), [Outcome::Conflict; 3]);
    }
    journal.restart();
    assert_eq!((journal.engine().log_names().count(), journal.engine().groups().count()), (0, 0));
    let outcomes = journal.write(&batch(version));
    assert_eq!(outcomes, [Outcome::UnknownPartition, Outcome::Appended(0), Outcome::Done]);
    journal.restart();
    assert!(read_from(journal.engine(), &log, 0, u64::MAX).unwrap() == [(0, 1, vec![7; 70_000])]);
}

/// Scanning all groups or all logs for each partition or topic would take more than a billion
/// steps.
fn topic_deletion_is_linear_in_deleted_state(journal: &mut impl TestJournal) {
    const COUNT: u32 = 25_000;
    let mut create = WriteBatch::default();
    let mut delete = WriteBatch::default();
    create.extend([put_topic("topic/wide", 0, COUNT), put_topic("topic/alive", u128::MAX, COUNT)]);
    delete.push(&Command::DeleteTopic { register: "topic/wide" });
    for n in 0..COUNT {
        let register = format!("{TOPIC_PREFIX}{n}");
        let id = u128::from(n) + 1;
        let logs = [partition_log(0, n), partition_log(id, 0), partition_log(u128::MAX, n)];
        let [wide, narrow, surviving] = &logs;
        create.extend([put_topic(&register, id, 1), append(wide), append(surviving)]);
        create.extend([
            commit_offset("g", wide),
            commit_offset("g", narrow),
            commit_offset(&n.to_string(), surviving),
        ]);
        delete.push(&Command::DeleteTopic { register: &register });
    }
    journal.write(&create);
    assert_eq!(journal.engine().log_names().count(), 2 * COUNT as usize);
    assert!(journal.write(&delete).iter().all(|outcome| *outcome == Outcome::Done));
    journal.restart();
    let engine = journal.engine();
    assert_eq!([engine.log_names().count(), engine.groups().count()], [COUNT as usize; 2]);
    assert_eq!(
        (engine.committed_offsets("g").count(), engine.registers(TOPIC_PREFIX).count()),
        (0, 1)
    );
}

fn partition_limit_is_enforced_within_write_batch(journal: &mut impl TestJournal) {
    let registers: Vec<_> = (0..1_000).map(|n| format!("{TOPIC_PREFIX}{n}")).collect();
    let batch =
        (0..).zip(&registers).map(|(id, register)| put_topic(register, id, 10_000)).collect();
    let outcomes = journal.write(&batch);
    assert!(outcomes[..20].iter().all(|outcome| matches!(outcome, Outcome::RegisterSet(_))));
    assert_eq!(outcomes[20..], vec![Outcome::TooManyPartitions; 980]);
    journal.restart();
    assert_eq!(journal.engine().registers(TOPIC_PREFIX).count(), 20);
    assert_eq!(journal.apply(put_topic("topic/0", 0, 10_001)), Outcome::TooManyPartitions);
    assert_eq!(
        journal.apply(put_topic("topic/other", 0, 0)),
        Outcome::NotFound,
        "the topic ID is in use"
    );
    // A limit that is already exceeded does not block an update that adds no partitions.
    let register = "topic/0";
    let metadata = b"new";
    let update = Command::PutTopic {
        register,
        id: 0,
        partitions: 10_000,
        max_total_partitions: 1,
        metadata,
    };
    let outcome = journal.apply(update);
    let topic = journal.engine().topic(register).unwrap();
    assert_eq!((outcome, topic.metadata), (Outcome::RegisterSet(topic.version), &metadata[..]));
    journal.apply(Command::DeleteTopic { register: "topic/1" });
    assert!(matches!(journal.apply(put_topic("topic/0", 0, 20_000)), Outcome::RegisterSet(_)));
    assert_eq!(journal.apply(put_topic("topic/1", 1, 1)), Outcome::TooManyPartitions);
}

fn transactional_producer(transaction: u64) -> TransactionalProducer<'static> {
    let producer = ProducerEpoch { id: 9, epoch: 0 };
    TransactionalProducer { transactional_id: "t", producer, transaction }
}

/// Returns commands that add a log to the transaction, append to it and stage an offset for it.
fn transactional_writes(log: &str, transaction: u64, first_sequence: u32) -> [Command<'_>; 3] {
    let issuer = transactional_producer(transaction);
    let producer = Some(ProducerSequence { id: 9, epoch: 0, first_sequence });
    let append = Append { producer, transaction: Some(transaction), ..Append::new(log, b"m") };
    [
        Command::AddToTransaction { issuer, participant: TransactionParticipant::Log(log) },
        Command::Append(append),
        Command::StageOffset { issuer, group: "g", log, offset: 7, metadata: b"" },
    ]
}

fn end_transaction(transaction: u64, is_commit: bool) -> Command<'static> {
    let issuer = transactional_producer(transaction);
    Command::EndTransaction(TransactionEnd {
        issuer,
        is_commit,
        bumps_epoch: false,
        new_producer_id: 0,
        control_record: b"c",
    })
}

const INIT_PRODUCER: Command<'_> = Command::InitProducer {
    transactional_id: "t",
    timeout_ms: 60_000,
    new_producer_id: 9,
    expected: None,
    observed: None,
};

fn transaction_outlives_deleted_topic(journal: &mut impl TestJournal) {
    let deleted = partition_log(1, 0);
    let surviving = partition_log(2, 0);
    let [attached, in_progress] = [1, 2].map(|name| format!("{deleted}{COMPACTED_PREFIX}{name}"));
    let mut batch = WriteBatch::from_iter([
        put_topic("topic/a", 1, 1),
        put_topic("topic/b", 2, 1),
        INIT_PRODUCER,
    ]);
    batch.extend([
        append(&deleted),
        append(&attached),
        append(&in_progress),
        commit_offset("g", &deleted),
    ]);
    batch.extend(
        transactional_writes(&deleted, 1, 0).into_iter().chain([end_transaction(1, false)]),
    );
    batch.push(&Command::AddToTransaction {
        issuer: transactional_producer(2),
        participant: TransactionParticipant::Group("g"),
    });
    batch.extend(
        [transactional_writes(&deleted, 2, 1), transactional_writes(&surviving, 2, 0)].concat(),
    );
    journal.write(&batch);
    let id = journal.engine().bounds(&deleted).unwrap().id;
    let compact =
        Command::Compact { log: &deleted, id, prefix: &attached, end: 1, checkpoint: b"" };
    assert_eq!(journal.apply(compact), Outcome::Done);
    journal.restart();
    let engine = journal.engine();
    assert_eq!(
        engine.log_names().count(),
        5,
        "two logs, two compacted prefixes and an aborted-transaction index"
    );
    assert!(
        engine.unattached_prefixes().eq([&*in_progress]) && engine.has_staged_offset("g", &deleted)
    );

    assert_eq!(journal.apply(Command::DeleteTopic { register: "topic/a" }), Outcome::Done);
    let mut late = WriteBatch::from_iter(transactional_writes(&deleted, 2, 2));
    late.extend([append(&in_progress), commit_offset("g", &deleted)]);
    assert_eq!(journal.write(&late), [Outcome::UnknownPartition; 5]);
    for _ in 0..2 {
        let engine = journal.engine();
        assert!(
            engine.log_names().eq([&*surviving]) && engine.unattached_prefixes().next().is_none()
        );
        assert!(engine.transaction_logs("t").into_iter().eq([&*surviving]));
        assert!(!engine.has_partition(&deleted) && engine.has_partition(&surviving));
        assert!(!engine.has_staged_offset("g", &deleted) && engine.groups().next().is_none());
        assert_eq!(engine.bounds(&surviving).unwrap().last_stable_offset, 0);
        journal.restart();
    }

    // Even a recreated topic with the same ID inherits nothing.
    journal.write(&WriteBatch::from_iter([put_topic("topic/a", 1, 1), append(&deleted)]));
    assert_eq!(journal.apply(transactional_writes(&deleted, 2, 2)[1]), Outcome::NotInTransaction);
    assert_eq!(
        journal.apply(end_transaction(2, true)),
        Outcome::ProducerAssigned(transactional_producer(2).producer)
    );
    journal.restart();
    let engine = journal.engine();
    assert_eq!(
        [&deleted, &surviving].map(|log| engine.bounds(log).unwrap().last_stable_offset),
        [1, 2]
    );
    assert!(
        engine
            .committed_offsets("g")
            .map(|(log, committed)| (log, committed.offset))
            .eq([(&*surviving, 7)])
    );
    assert_eq!(engine.producers(&deleted).count(), 0);
}

#[test]
fn only_topic_commands_modify_topic_registers() {
    let mut engine = Engine::in_memory();
    let set = Command::SetRegister { name: "topic/t", value: None };
    for command in [set, put_topic("t", 1, 1), Command::DeleteTopic { register: "t" }] {
        assert!(matches!(engine.apply(&command), Err(Rejection::Invalid(_))), "{command:?}");
    }
    engine.apply(&Command::SetRegister { name: "t", value: Some(&[0; 20]) }).unwrap();
    assert_eq!(engine.topic("t"), None);
}

#[test]
fn conflict_is_not_written_to_wal() {
    let mut engine = open(&SimulatedFileSystem::new(1), options(4_096));
    let mut batch = WriteBatch::from(append("k"));
    batch.require_version("r", 1);
    assert_eq!(engine.write(&batch).unwrap(), [Outcome::Conflict]);
    assert_eq!(engine.unsynced_bytes(), 0);
}

#[test]
fn replica_reports_changed_topic_registers() {
    let mut cluster = ClusterJournal::new(RecoveryMode::Replay);
    let delete = |register| Command::DeleteTopic { register };
    let commands = [
        put_topic("topic/a", 1, 1),
        put_topic("topic/b", 1, 1),
        delete("topic/c"),
        delete("topic/a"),
    ];
    let mut batch = WriteBatch::from_iter(commands);
    cluster.write(&batch);
    batch.require_version("r", 1);
    cluster.write(&batch);
    assert_eq!(cluster.changed_registers, ["topic/a", "topic/a"].map(Box::from));
}

#[test]
fn reads_are_remote_only_from_object_storage() {
    fn remote_before_and_after_sorting(journal: &mut impl TestJournal) -> [[bool; 2]; 2] {
        let aborted = [INIT_PRODUCER]
            .into_iter()
            .chain(transactional_writes("k", 1, 0))
            .chain([end_transaction(1, false)]);
        journal.write(&aborted.collect());
        [false, true].map(|is_sorted| {
            if is_sorted {
                journal.restart();
            }
            let read = journal.engine().read("k", 0, 100, &mut ReadBudget::new(100, 0)).unwrap();
            let search = journal.engine().aborted_transactions("k", 0).unwrap();
            assert_eq!([read.needs_io(), search.needs_io()], [is_sorted; 2]);
            [read.is_remote(), search.is_remote()]
        })
    }
    let on_disk = remote_before_and_after_sorting(&mut DiskJournal::new(RecoveryMode::Restore));
    assert_eq!(on_disk, [[false; 2]; 2]);
    let mut cluster = ClusterJournal::new(RecoveryMode::Restore);
    assert_eq!(remote_before_and_after_sorting(&mut cluster), [[false; 2], [true; 2]]);
}

#[test]
fn large_state_is_not_rewritten_for_a_trickle_of_writes() {
    let segments_beside = |producer_count| {
        let mut journal = ClusterJournal::new(RecoveryMode::Replay);
        let producers = (0..=producer_count).map(|id| {
            let producer = Some(ProducerSequence { id, epoch: 0, first_sequence: 0 });
            Command::Append(Append { producer, ..Append::new("k", b"m") })
        });
        journal.write(&producers.collect());
        (0..2_100).for_each(|_| _ = journal.apply(append("k")));
        journal.store.segments().len()
    };
    assert_eq!([0, 10_000].map(segments_beside), [2, 0]);
}
