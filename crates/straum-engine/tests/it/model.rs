//! Holds the engine against the simplest possible one, under random sequences of all that it can do: in memory, and
//! on a disk whose segments are so small that all of it is sorted, rewritten and read back. Never looks inside.

pub(crate) mod specification;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::common::{self, Disk, Shown, now, open, options, read_from, try_shown};
use proptest::collection::vec;
use proptest::prelude::*;
use specification::Model;
use straum_engine::files::simulated::SimulatedFiles;
use straum_engine::{
    Append, COPIES, Command, Flush, Offset, OffsetCommitMode, Outcome, Producer, Refused,
    WriteBatch, partition_log,
};

const GROUPS: [&str; 2] = ["", "g"];
const TOPICS: [&str; 2] = ["topic/x", "topic/y"];

#[derive(Clone, Debug)]
enum Operation {
    Append {
        log: String,
        record: Vec<u8>,
        count: u32,
    },
    Produce {
        log: String,
        id: u64,
        epoch: u16,
        first_sequence: u32,
        count: u32,
    },
    Commit {
        group: usize,
        log: String,
        offset: Offset,
        metadata: Vec<u8>,
        mode: OffsetCommitMode,
    },
    Uncommit {
        group: usize,
        log: String,
    },
    Set {
        name: String,
        value: Option<Vec<u8>>,
    },
    PutTopic {
        topic: usize,
        id: u128,
        partitions: u32,
        limit: u32,
    },
    DeleteTopic {
        topic: usize,
    },
    Drop {
        log: String,
    },
    Cut {
        log: String,
        before: Offset,
    },
    /// A write batch of those operations that are commands.
    Write {
        conditions: Vec<(String, usize)>,
        operations: Vec<Operation>,
    },
    /// Copies every so-many-th record of a log to another one.
    Copy {
        log: String,
        every: usize,
    },
    /// Puts the last copies of a log in the place of its records.
    Compact {
        log: String,
    },
    DropCopies {
        log: String,
    },
    Read {
        log: String,
        from: Offset,
        max_bytes: u64,
    },
    Sync,
    BeginSync {
        runs: bool,
    },
    FinishSync,
    Reopen,
}

impl Operation {
    fn syncs(&self) -> bool {
        let compacts = matches!(self, Self::Compact { .. } | Self::DropCopies { .. });
        compacts || matches!(self, Self::Sync | Self::Reopen | Self::Read { .. })
    }
}

fn log() -> impl Strategy<Value = String> {
    let partition = (0..2_u128, 0..2_u32).prop_map(|(id, partition)| partition_log(id, partition));
    prop_oneof![6 => "[ab\0]", 6 => partition, 1 => any::<String>()]
}

fn offset() -> impl Strategy<Value = Offset> {
    prop_oneof![8 => 0..40_u64, 1 => any::<u64>()]
}

fn operation() -> impl Strategy<Value = Operation> {
    let conditions = vec(("[r-s]|topic/[xy]", 0..5_usize), 0..3);
    let write = (conditions, vec(plain(), 1..4))
        .prop_map(|(conditions, operations)| Operation::Write { conditions, operations });
    prop_oneof![6 => plain(), 1 => write]
}

fn plain() -> impl Strategy<Value = Operation> {
    // Some records are larger than a chunk, so that chunks of every kind come up, and some segments are kept.
    let length = prop_oneof![20 => 0..60_usize, 20 => 60..140_usize, 1 => 20_000..80_000_usize];
    let record = (length, any::<u8>()).prop_map(|(length, byte)| vec![byte; length]);
    let count = prop_oneof![3 => Just(1_u32), 1 => 1..9_u32];
    let mode = prop_oneof![Just(OffsetCommitMode::Raise), Just(OffsetCommitMode::Set)];
    prop_oneof![
        12 => (log(), record, count)
            .prop_map(|(log, record, count)| Operation::Append { log, record, count }),
        4 => (log(), 0..2_u64, 0..2_u16, 0..6_u32, 1..3_u32).prop_map(
            |(log, id, epoch, first_sequence, count)| {
                Operation::Produce { log, id, epoch, first_sequence, count }
            }
        ),
        3 => (0..2_usize, log(), offset(), vec(any::<u8>(), 0..3), mode).prop_map(
            |(group, log, offset, metadata, mode)| {
                Operation::Commit { group, log, offset, metadata, mode }
            }
        ),
        1 => (0..2_usize, log()).prop_map(|(group, log)| Operation::Uncommit { group, log }),
        2 => ("[r-s]", proptest::option::of(vec(any::<u8>(), 0..5)))
            .prop_map(|(name, value)| Operation::Set { name, value }),
        4 => (0..2_usize, 0..2_u128, 0..4_u32, 1..7_u32).prop_map(|(topic, id, partitions, limit)| {
            Operation::PutTopic { topic, id, partitions, limit }
        }),
        1 => (0..2_usize).prop_map(|topic| Operation::DeleteTopic { topic }),
        1 => log().prop_map(|log| Operation::Drop { log }),
        2 => (log(), offset()).prop_map(|(log, before)| Operation::Cut { log, before }),
        3 => (log(), offset(), prop_oneof![0..200_u64, Just(u64::MAX)])
            .prop_map(|(log, from, max_bytes)| Operation::Read { log, from, max_bytes }),
        2 => (log(), 1..4_usize).prop_map(|(log, every)| Operation::Copy { log, every }),
        2 => log().prop_map(|log| Operation::Compact { log }),
        1 => log().prop_map(|log| Operation::DropCopies { log }),
        3 => Just(Operation::Sync),
        2 => any::<bool>().prop_map(|runs| Operation::BeginSync { runs }),
        2 => Just(Operation::FinishSync),
        1 => Just(Operation::Reopen),
    ]
}

/// Some versions of the past, and some that are right.
fn version(one: usize, register: &str, model: &Model) -> u64 {
    match one {
        0 => 0,
        1 => model.last_version,
        _ => model.version(register),
    }
}

/// The command that an operation is; none if it is none.
fn command(operation: &Operation) -> Option<Command<'_>> {
    Some(match operation {
        Operation::Append { log, record, count } => {
            Command::Append(Append { count: *count, ..Append::record(log, record) })
        }
        Operation::Produce { log, id, epoch, first_sequence, count } => {
            let (id, epoch, first_sequence) = (*id, *epoch, *first_sequence);
            let producer = Some(Producer { id, epoch, first_sequence });
            Command::Append(Append { count: *count, producer, ..Append::record(log, b"produced") })
        }
        Operation::Commit { group, log, offset, metadata, mode } => {
            let (group, offset, mode) = (GROUPS[*group], *offset, *mode);
            Command::Commit { group, log, offset, metadata, mode }
        }
        Operation::Uncommit { group, log } => Command::Uncommit { group: GROUPS[*group], log },
        Operation::Set { name, value } => Command::Set { name, value: value.as_deref() },
        &Operation::PutTopic { topic, id, partitions, limit } => Command::PutTopic {
            register: TOPICS[topic],
            id,
            partitions,
            max_total_partitions: limit,
            metadata: b"m",
        },
        Operation::DeleteTopic { topic } => Command::DeleteTopic { register: TOPICS[*topic] },
        Operation::Drop { log } => Command::Drop { log },
        Operation::Cut { log, before } => Command::Cut { log, before: *before },
        _ => return None,
    })
}

/// An outcome, but for what the engine does not say of a commit.
fn same(left: Outcome, right: Outcome) -> bool {
    let of_commit = |outcome| matches!(outcome, Outcome::Done | Outcome::Absent);
    left == right || (of_commit(left) && of_commit(right))
}

/// How far each log can be read.
#[derive(Debug, Default)]
struct Stable {
    ends: BTreeMap<String, Offset>,
    /// How far when the syncs that are under way are finished, the oldest first.
    next_ends: VecDeque<BTreeMap<String, Offset>>,
}

impl Stable {
    fn note(&mut self, operation: &Operation, model: &Model) {
        let ends = || model.logs.iter().map(|(key, log)| (key.clone(), log.next));
        match operation {
            Operation::BeginSync { .. } => self.next_ends.push_back(ends().collect()),
            Operation::FinishSync => {
                self.ends.extend(self.next_ends.pop_front().unwrap_or_default());
            }
            operation if operation.syncs() => {
                self.ends = ends().collect();
                self.next_ends.clear();
            }
            _ => {}
        }
    }

    fn forget_dropped(&mut self, model: &Model) {
        for ends in self.next_ends.iter_mut().chain([&mut self.ends]) {
            ends.retain(|log, _| model.logs.contains_key(log));
        }
    }

    fn check(&self, engine: &Disk) {
        for key in engine.keys() {
            let expected = self.ends.get(key).copied().unwrap_or(0);
            assert_eq!(engine.bounds(key).unwrap().high_watermark, expected, "{key:?}");
        }
    }
}

struct OnDisk {
    files: SimulatedFiles,
    segment_bytes: u32,
    engine: Disk,
    time_ms: u64,
}

impl OnDisk {
    fn new(segment_bytes: u32) -> Self {
        let files = SimulatedFiles::new(7);
        let engine = open(&files, options(segment_bytes));
        Self { files, segment_bytes, engine, time_ms: 2_000 }
    }

    fn sync(&mut self) {
        self.time_ms += 13;
        self.engine.sync(now(self.time_ms)).unwrap();
    }

    /// The machine crashes, after all that matters was synced.
    fn reopen(&mut self) {
        self.sync();
        self.files.crash();
        self.engine = open(&self.files, options(self.segment_bytes));
    }
}

/// Copies that were made of a log.
#[derive(Debug)]
struct Copies {
    id: u64,
    key: String,
    end: Offset,
}

impl Copies {
    /// Copies every so-many-th record of a log to a log of this number.
    fn make(log: &str, every: usize, number: usize, disk: &mut Disk, model: &mut Model) -> Self {
        let id = model.logs.get(log).map_or(0, |log| log.id);
        let (key, mut end) = (format!("{log}{COPIES}{number}"), 0);
        for (offset, count, record) in model.read(log, 0).iter().step_by(every) {
            let next = offset + u64::from(*count);
            let count = u32::try_from(next - end).unwrap();
            let append = Command::Append(Append { count, ..Append::record(&key, record) });
            assert_eq!(disk.apply(&append).unwrap(), model.apply(&append));
            end = next;
        }
        Self { id, key, end }
    }

    /// Puts them in the place of records, when no segment is sorted.
    fn compact(&self, log: &str, disk: &mut OnDisk, model: &mut Model) {
        let Self { id, key, end } = self;
        let compact = Command::Compact { log, id: *id, copies: key, end: *end, note: b"" };
        let outcome = loop {
            match disk.engine.apply(&compact) {
                Err(Refused::Busy) => disk.sync(),
                outcome => break outcome.unwrap(),
            }
        };
        assert_eq!(outcome, model.apply(&compact));
        disk.sync();
    }
}

/// Carries out an operation if it is a command or a write batch.
fn write(operation: &Operation, engine: &mut Disk, model: &mut Model, stable: &mut Stable) {
    let mut holds = true;
    let (commands, outcomes): (Vec<_>, Vec<_>) = match operation {
        Operation::Write { conditions, operations } => {
            let mut batch = WriteBatch::default();
            for (register, one) in conditions {
                let version = version(*one, register, model);
                holds &= version == model.version(register);
                batch.require(register, version);
            }
            let commands: Vec<_> = operations.iter().filter_map(command).collect();
            for command in &commands {
                match *command {
                    Command::Append(append) if append.record.len().is_multiple_of(2) => {
                        batch.push_append(
                            &Append { record: b"", ..append },
                            append.record.to_vec().into(),
                        );
                    }
                    _ => batch.push(command),
                }
            }
            (commands, engine.write(&batch).unwrap())
        }
        _ => command(operation).map(|it| (it, engine.apply(&it).unwrap())).into_iter().unzip(),
    };
    assert_eq!(outcomes.len(), commands.len());
    for (command, outcome) in commands.iter().zip(outcomes) {
        let expected = if holds { model.apply(command) } else { Outcome::Conflict };
        let is_commit = matches!(command, Command::Commit { .. });
        assert!(
            outcome == expected || is_commit && same(outcome, expected),
            "{outcome:?} {expected:?} {command:?}"
        );
        stable.forget_dropped(model);
    }
}

fn carry_out(operations: &[Operation], segment_bytes: u32) {
    let mut copies: BTreeMap<&str, Copies> = BTreeMap::new();
    let mut model = Model::default();
    let mut disk = OnDisk::new(segment_bytes);
    let mut stable = Stable::default();
    for (number, operation) in operations.iter().enumerate() {
        write(operation, &mut disk.engine, &mut model, &mut stable);
        match operation {
            Operation::Copy { log, every } => {
                let made = Copies::make(log, *every, number, &mut disk.engine, &mut model);
                copies.insert(log, made);
            }
            Operation::Compact { log } => {
                if let Some(copies) = copies.get(&**log) {
                    copies.compact(log, &mut disk, &mut model);
                }
                disk.sync();
            }
            Operation::DropCopies { log } => {
                if let Some(Copies { key, .. }) = copies.get(&**log) {
                    let drop = Command::Drop { log: key };
                    assert_eq!(disk.engine.apply(&drop).unwrap(), model.apply(&drop));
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
            Operation::BeginSync { runs } => {
                let flush = disk.engine.begin_sync().unwrap();
                flush.filter(|_| *runs).into_iter().for_each(Flush::run);
            }
            Operation::FinishSync => {
                disk.engine.finish_sync(now(disk.time_ms)).unwrap();
                disk.engine.work().unwrap();
            }
            _ => {}
        }
        stable.note(operation, &model);
        stable.check(&disk.engine);
        let unattached: BTreeSet<_> = disk.engine.unattached_copies().collect();
        assert!(unattached.into_iter().eq(model.unattached_copies()));
        if !operation.syncs() {
            continue;
        }
        assert_same(&try_shown(&disk.engine, &GROUPS, 300).unwrap(), &model.shown());
    }
    disk.reopen();
    assert_same(&try_shown(&disk.engine, &GROUPS, u64::MAX).unwrap(), &model.shown());
}

/// Whether an operation fits into the smallest segment.
fn fits(operation: &Operation) -> bool {
    match operation {
        Operation::Append { record, log, .. } => record.len() + log.len() < 150,
        Operation::Produce { log, .. }
        | Operation::Commit { log, .. }
        | Operation::Uncommit { log, .. }
        | Operation::Drop { log }
        | Operation::Copy { log, .. }
        | Operation::Cut { log, .. } => log.len() < 60,
        Operation::Write { operations, .. } => operations.iter().all(fits),
        _ => true,
    }
}

/// Piece by piece, so that a difference is seen.
fn assert_same(shown: &Shown, expected: &Shown) {
    assert_eq!(shown.commits, expected.commits);
    assert_eq!(shown.registers, expected.registers);
    assert!(shown.logs.keys().eq(expected.logs.keys()));
    for (key, log) in &shown.logs {
        let summary = |(start, end, records): &(Offset, Offset, Vec<common::Read>)| {
            let records: Vec<_> = records
                .iter()
                .map(|(offset, count, record)| (*offset, *count, record.len()))
                .collect();
            (*start, *end, records)
        };
        assert_eq!(summary(log), summary(&expected.logs[key]), "{key:?}");
        assert!(*log == expected.logs[key], "{key:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn the_engine_on_disk_is_indistinguishable_from_the_model(
        operations in vec(operation(), 1..150),
        segment_bytes in prop_oneof![Just(100_000_u32), Just(200_000)],
    ) {
        carry_out(&operations, segment_bytes);
    }

    /// With records that fit into segments of so few bytes.
    #[test]
    fn the_same_with_segments_so_small_that_all_is_sorted_again_and_again(
        operations in vec(operation(), 1..400),
        segment_bytes in 300..1_500_u32,
    ) {
        let operations: Vec<_> = operations.into_iter().filter(fits).collect();
        carry_out(&operations, segment_bytes);
    }
}
