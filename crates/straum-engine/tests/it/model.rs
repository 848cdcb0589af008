//! Model-based tests: compares the engine with a trivial reference model under random sequences of
//! operations, in memory and on a disk with segments so small that everything is sorted, rewritten
//! and read back. Uses only the public API.

pub(crate) mod specification;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::common::{
    self, ObservedState, SimulatedEngine, now, open, options, read_from, try_observe,
};
use proptest::collection::vec;
use proptest::prelude::*;
use specification::Model;
use straum_engine::files::simulated::SimulatedFileSystem;
use straum_engine::{
    Append, COMPACTED_PREFIX, Command, Offset, OffsetCommitMode, Outcome, ProducerSequence,
    Rejection, WalFlush, WriteBatch, partition_log,
};
use straum_test_scale::scaled;

const GROUPS: [&str; 2] = ["", "g"];
const TOPICS: [&str; 2] = ["topic/x", "topic/y"];

#[derive(Clone, Debug)]
enum Operation {
    Append {
        log: String,
        payload: Vec<u8>,
        count: u32,
    },
    Produce {
        log: String,
        id: u64,
        epoch: u16,
        first_sequence: u32,
        count: u32,
    },
    CommitOffset {
        group: usize,
        log: String,
        offset: Offset,
        metadata: Vec<u8>,
        mode: OffsetCommitMode,
    },
    DeleteOffset {
        group: usize,
        log: String,
    },
    SetRegister {
        name: String,
        value: Option<Vec<u8>>,
    },
    PutTopic {
        topic: usize,
        id: u128,
        partitions: u32,
        max_total_partitions: u32,
    },
    DeleteTopic {
        topic: usize,
    },
    DeleteLog {
        log: String,
    },
    Truncate {
        log: String,
        before: Offset,
    },
    /// A write batch. Operations that are not commands are ignored.
    WriteBatch {
        conditions: Vec<(String, usize)>,
        operations: Vec<Operation>,
    },
    /// Builds a compacted prefix from every `stride`-th payload of a log.
    BuildPrefix {
        log: String,
        stride: usize,
    },
    /// Replaces a log's first payloads with its most recently built compacted prefix.
    Compact {
        log: String,
    },
    DeletePrefix {
        log: String,
    },
    Read {
        log: String,
        from: Offset,
        max_bytes: u64,
    },
    Sync,
    BeginSync {
        run_flush: bool,
    },
    FinishSync,
    Reopen,
}

impl Operation {
    fn ends_with_sync(&self) -> bool {
        let compacts = matches!(self, Self::Compact { .. } | Self::DeletePrefix { .. });
        compacts || matches!(self, Self::Sync | Self::Reopen | Self::Read { .. })
    }
}

fn arb_log_name() -> impl Strategy<Value = String> {
    let partition = (0..2_u128, 0..2_u32).prop_map(|(id, partition)| partition_log(id, partition));
    prop_oneof![6 => "[ab\0]", 6 => partition, 1 => any::<String>()]
}

fn arb_offset() -> impl Strategy<Value = Offset> {
    prop_oneof![8 => 0..40_u64, 1 => any::<u64>()]
}

fn arb_operation() -> impl Strategy<Value = Operation> {
    let conditions = vec(("[r-s]|topic/[xy]", 0..5_usize), 0..3);
    let write = (conditions, vec(arb_single_operation(), 1..4))
        .prop_map(|(conditions, operations)| Operation::WriteBatch { conditions, operations });
    prop_oneof![6 => arb_single_operation(), 1 => write]
}

fn arb_single_operation() -> impl Strategy<Value = Operation> {
    // Some payloads are larger than a chunk, so that every kind of chunk occurs and some WAL
    // segments are retained.
    let length = prop_oneof![20 => 0..60_usize, 20 => 60..140_usize, 1 => 20_000..80_000_usize];
    let payload = (length, any::<u8>()).prop_map(|(length, byte)| vec![byte; length]);
    let count = prop_oneof![3 => Just(1_u32), 1 => 1..9_u32];
    let mode = prop_oneof![Just(OffsetCommitMode::Advance), Just(OffsetCommitMode::Overwrite)];
    prop_oneof![
        12 => (arb_log_name(), payload, count)
            .prop_map(|(log, payload, count)| Operation::Append { log, payload, count }),
        4 => (arb_log_name(), 0..2_u64, 0..2_u16, 0..6_u32, 1..3_u32).prop_map(
            |(log, id, epoch, first_sequence, count)| {
                Operation::Produce { log, id, epoch, first_sequence, count }
            }
        ),
        3 => (0..2_usize, arb_log_name(), arb_offset(), vec(any::<u8>(), 0..3), mode).prop_map(
            |(group, log, offset, metadata, mode)| {
                Operation::CommitOffset { group, log, offset, metadata, mode }
            }
        ),
        1 => (0..2_usize, arb_log_name()).prop_map(|(group, log)| Operation::DeleteOffset { group, log }),
        2 => ("[r-s]", proptest::option::of(vec(any::<u8>(), 0..5)))
            .prop_map(|(name, value)| Operation::SetRegister { name, value }),
        4 => (0..2_usize, 0..2_u128, 0..4_u32, 1..7_u32).prop_map(|(topic, id, partitions, max_total_partitions)| {
            Operation::PutTopic { topic, id, partitions, max_total_partitions }
        }),
        1 => (0..2_usize).prop_map(|topic| Operation::DeleteTopic { topic }),
        1 => arb_log_name().prop_map(|log| Operation::DeleteLog { log }),
        2 => (arb_log_name(), arb_offset()).prop_map(|(log, before)| Operation::Truncate { log, before }),
        3 => (arb_log_name(), arb_offset(), prop_oneof![0..200_u64, Just(u64::MAX)])
            .prop_map(|(log, from, max_bytes)| Operation::Read { log, from, max_bytes }),
        2 => (arb_log_name(), 1..4_usize).prop_map(|(log, stride)| Operation::BuildPrefix { log, stride }),
        2 => arb_log_name().prop_map(|log| Operation::Compact { log }),
        1 => arb_log_name().prop_map(|log| Operation::DeletePrefix { log }),
        3 => Just(Operation::Sync),
        2 => any::<bool>().prop_map(|run_flush| Operation::BeginSync { run_flush }),
        2 => Just(Operation::FinishSync),
        1 => Just(Operation::Reopen),
    ]
}

/// Picks a version for a condition: 0, the latest version of any register, or the register's
/// current version.
fn pick_version(choice: usize, register: &str, model: &Model) -> u64 {
    match choice {
        0 => 0,
        1 => model.last_version,
        _ => model.version(register),
    }
}

/// Converts an operation to a command, or returns `None` if it is not one.
fn to_command(operation: &Operation) -> Option<Command<'_>> {
    Some(match operation {
        Operation::Append { log, payload, count } => {
            Command::Append(Append { count: *count, ..Append::new(log, payload) })
        }
        Operation::Produce { log, id, epoch, first_sequence, count } => {
            let id = *id;
            let epoch = *epoch;
            let first_sequence = *first_sequence;
            let producer = Some(ProducerSequence { id, epoch, first_sequence });
            Command::Append(Append { count: *count, producer, ..Append::new(log, b"produced") })
        }
        Operation::CommitOffset { group, log, offset, metadata, mode } => {
            let group = GROUPS[*group];
            let offset = *offset;
            let mode = *mode;
            Command::CommitOffset { group, log, offset, metadata, mode }
        }
        Operation::DeleteOffset { group, log } => {
            Command::DeleteOffset { group: GROUPS[*group], log }
        }
        Operation::SetRegister { name, value } => {
            Command::SetRegister { name, value: value.as_deref() }
        }
        &Operation::PutTopic { topic, id, partitions, max_total_partitions } => Command::PutTopic {
            register: TOPICS[topic],
            id,
            partitions,
            max_total_partitions,
            metadata: b"m",
        },
        Operation::DeleteTopic { topic } => Command::DeleteTopic { register: TOPICS[*topic] },
        Operation::DeleteLog { log } => Command::DeleteLog { log },
        Operation::Truncate { log, before } => Command::Truncate { log, before: *before },
        _ => return None,
    })
}

/// Compares outcomes, treating `Done` and `NotFound` as equal because the engine does not
/// distinguish them for offset commits.
fn outcomes_match(left: Outcome, right: Outcome) -> bool {
    let is_commit_outcome = |outcome| matches!(outcome, Outcome::Done | Outcome::NotFound);
    left == right || (is_commit_outcome(left) && is_commit_outcome(right))
}

/// The expected high watermark of each log.
#[derive(Debug, Default)]
struct ExpectedHighWatermarks {
    current: BTreeMap<String, Offset>,
    /// The high watermarks that each in-flight fsync will establish, oldest first.
    pending: VecDeque<BTreeMap<String, Offset>>,
}

impl ExpectedHighWatermarks {
    fn update(&mut self, operation: &Operation, model: &Model) {
        let ends = || model.logs.iter().map(|(log_name, log)| (log_name.clone(), log.next_offset));
        match operation {
            Operation::BeginSync { .. } => self.pending.push_back(ends().collect()),
            Operation::FinishSync => {
                self.current.extend(self.pending.pop_front().unwrap_or_default());
            }
            operation if operation.ends_with_sync() => {
                self.current = ends().collect();
                self.pending.clear();
            }
            _ => {}
        }
    }

    fn remove_deleted_logs(&mut self, model: &Model) {
        for ends in self.pending.iter_mut().chain([&mut self.current]) {
            ends.retain(|log, _| model.logs.contains_key(log));
        }
    }

    fn check(&self, engine: &SimulatedEngine) {
        for log_name in engine.log_names() {
            let expected = self.current.get(log_name).copied().unwrap_or(0);
            assert_eq!(engine.bounds(log_name).unwrap().high_watermark, expected, "{log_name:?}");
        }
    }
}

struct DiskHarness {
    files: SimulatedFileSystem,
    segment_bytes: u32,
    engine: SimulatedEngine,
    time_ms: u64,
}

impl DiskHarness {
    fn new(segment_bytes: u32) -> Self {
        let files = SimulatedFileSystem::new(7);
        let engine = open(&files, options(segment_bytes));
        Self { files, segment_bytes, engine, time_ms: 2_000 }
    }

    fn sync(&mut self) {
        self.time_ms += 13;
        self.engine.sync(now(self.time_ms)).unwrap();
    }

    /// Fsyncs, simulates a machine crash, and recovers.
    fn reopen(&mut self) {
        self.sync();
        self.files.crash();
        self.engine = open(&self.files, options(self.segment_bytes));
    }
}

/// A compacted prefix that was built for a log.
#[derive(Debug)]
struct BuiltPrefix {
    log_id: u64,
    name: String,
    end: Offset,
}

impl BuiltPrefix {
    /// Rewrites every `stride`-th payload of a log to the compacted prefix with the given number.
    fn build(
        log: &str,
        stride: usize,
        number: usize,
        disk: &mut SimulatedEngine,
        model: &mut Model,
    ) -> Self {
        let log_id = model.logs.get(log).map_or(0, |log| log.id);
        let name = format!("{log}{COMPACTED_PREFIX}{number}");
        let mut end = 0;
        for (offset, count, payload) in model.read(log, 0).iter().step_by(stride) {
            let next = offset + u64::from(*count);
            let count = u32::try_from(next - end).unwrap();
            let append = Command::Append(Append { count, ..Append::new(&name, payload) });
            assert_eq!(disk.apply(&append).unwrap(), model.apply(&append));
            end = next;
        }
        Self { log_id, name, end }
    }

    /// Attaches the prefix to its log, retrying while a segment is being sorted.
    fn attach(&self, log: &str, disk: &mut DiskHarness, model: &mut Model) {
        let Self { log_id, name, end } = self;
        let compact =
            Command::Compact { log, id: *log_id, prefix: name, end: *end, checkpoint: b"" };
        let outcome = loop {
            match disk.engine.apply(&compact) {
                Err(Rejection::Busy) => disk.sync(),
                outcome => break outcome.unwrap(),
            }
        };
        assert_eq!(outcome, model.apply(&compact));
        disk.sync();
    }
}

/// Applies an operation if it is a command or a write batch.
fn apply_write(
    operation: &Operation,
    engine: &mut SimulatedEngine,
    model: &mut Model,
    watermarks: &mut ExpectedHighWatermarks,
) {
    let mut conditions_hold = true;
    let (commands, outcomes): (Vec<_>, Vec<_>) = match operation {
        Operation::WriteBatch { conditions, operations } => {
            let mut batch = WriteBatch::default();
            for (register, choice) in conditions {
                let version = pick_version(*choice, register, model);
                conditions_hold &= version == model.version(register);
                batch.require_version(register, version);
            }
            let commands: Vec<_> = operations.iter().filter_map(to_command).collect();
            for command in &commands {
                match *command {
                    Command::Append(append) if append.payload.len().is_multiple_of(2) => {
                        batch.push_append(
                            &Append { payload: b"", ..append },
                            append.payload.to_vec().into(),
                        );
                    }
                    _ => batch.push(command),
                }
            }
            (commands, engine.write(&batch).unwrap())
        }
        _ => to_command(operation)
            .map(|command| (command, engine.apply(&command).unwrap()))
            .into_iter()
            .unzip(),
    };
    assert_eq!(outcomes.len(), commands.len());
    for (command, outcome) in commands.iter().zip(outcomes) {
        let expected = if conditions_hold { model.apply(command) } else { Outcome::Conflict };
        let is_offset_commit = matches!(command, Command::CommitOffset { .. });
        assert!(
            outcome == expected || is_offset_commit && outcomes_match(outcome, expected),
            "{outcome:?} {expected:?} {command:?}"
        );
        watermarks.remove_deleted_logs(model);
    }
}

fn check_against_model(operations: &[Operation], segment_bytes: u32) {
    let mut prefixes: BTreeMap<&str, BuiltPrefix> = BTreeMap::new();
    let mut model = Model::default();
    let mut disk = DiskHarness::new(segment_bytes);
    let mut watermarks = ExpectedHighWatermarks::default();
    for (number, operation) in operations.iter().enumerate() {
        apply_write(operation, &mut disk.engine, &mut model, &mut watermarks);
        match operation {
            Operation::BuildPrefix { log, stride } => {
                let prefix = BuiltPrefix::build(log, *stride, number, &mut disk.engine, &mut model);
                prefixes.insert(log, prefix);
            }
            Operation::Compact { log } => {
                if let Some(prefix) = prefixes.get(&**log) {
                    prefix.attach(log, &mut disk, &mut model);
                }
                disk.sync();
            }
            Operation::DeletePrefix { log } => {
                if let Some(BuiltPrefix { name, .. }) = prefixes.get(&**log) {
                    let delete = Command::DeleteLog { log: name };
                    assert_eq!(disk.engine.apply(&delete).unwrap(), model.apply(&delete));
                }
                disk.sync();
            }
            Operation::Sync => disk.sync(),
            Operation::Reopen => disk.reopen(),
            Operation::Read { log, from, max_bytes } => {
                disk.sync();
                let read = read_from(&disk.engine, log, *from, *max_bytes).unwrap();
                assert_eq!(read, model.read(log, *from));
            }
            Operation::BeginSync { run_flush } => {
                let flush = disk.engine.begin_sync().unwrap();
                flush.filter(|_| *run_flush).into_iter().for_each(WalFlush::run);
            }
            Operation::FinishSync => {
                disk.engine.finish_sync(now(disk.time_ms)).unwrap();
                disk.engine.run_maintenance().unwrap();
            }
            _ => {}
        }
        watermarks.update(operation, &model);
        watermarks.check(&disk.engine);
        let unattached: BTreeSet<_> = disk.engine.unattached_prefixes().collect();
        assert!(unattached.into_iter().eq(model.unattached_prefixes()));
        if !operation.ends_with_sync() {
            continue;
        }
        assert_same_state(&try_observe(&disk.engine, &GROUPS, 300).unwrap(), &model.observe());
    }
    disk.reopen();
    assert_same_state(&try_observe(&disk.engine, &GROUPS, u64::MAX).unwrap(), &model.observe());
}

fn fits_in_smallest_segment(operation: &Operation) -> bool {
    match operation {
        Operation::Append { payload, log, .. } => payload.len() + log.len() < 150,
        Operation::Produce { log, .. }
        | Operation::CommitOffset { log, .. }
        | Operation::DeleteOffset { log, .. }
        | Operation::DeleteLog { log }
        | Operation::BuildPrefix { log, .. }
        | Operation::Truncate { log, .. } => log.len() < 60,
        Operation::WriteBatch { operations, .. } => operations.iter().all(fits_in_smallest_segment),
        _ => true,
    }
}

/// Compares field by field, so that a failure shows the difference.
fn assert_same_state(actual: &ObservedState, expected: &ObservedState) {
    assert_eq!(actual.committed_offsets, expected.committed_offsets);
    assert_eq!(actual.registers, expected.registers);
    assert!(actual.logs.keys().eq(expected.logs.keys()));
    for (log_name, log) in &actual.logs {
        let summary = |(start, end, payloads): &(Offset, Offset, Vec<common::ReadPayload>)| {
            let payloads: Vec<_> = payloads
                .iter()
                .map(|(offset, count, payload)| (*offset, *count, payload.len()))
                .collect();
            (*start, *end, payloads)
        };
        assert_eq!(summary(log), summary(&expected.logs[log_name]), "{log_name:?}");
        assert!(*log == expected.logs[log_name], "{log_name:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scaled(160)))]

    #[test]
    fn disk_engine_matches_model(
        operations in vec(arb_operation(), 1..150),
        segment_bytes in prop_oneof![Just(100_000_u32), Just(200_000)],
    ) {
        check_against_model(&operations, segment_bytes);
    }

    /// Uses only operations that fit in such small segments.
    #[test]
    #[ignore = "slow"]
    fn disk_engine_matches_model_with_tiny_segments(
        operations in vec(arb_operation(), 1..400),
        segment_bytes in 300..1_500_u32,
    ) {
        let operations: Vec<_> = operations.into_iter().filter(fits_in_smallest_segment).collect();
        check_against_model(&operations, segment_bytes);
    }
}
