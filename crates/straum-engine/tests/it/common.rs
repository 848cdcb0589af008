//! Helpers for the tests of the engine on disk: simulated files, a time, and everything that an engine shows.

use std::collections::BTreeMap;

use straum_engine::files::Files;
use straum_engine::files::simulated::SimulatedFiles;
use straum_engine::{
    Append, Budget, Command, Engine, Identity, Now, Offset, OffsetCommitMode, OpenError,
    OpenReport, Options, Producer, ProducerEpoch, ReadError, TransactionEnd, TransactionalProducer,
};

pub(crate) type Disk = Engine<SimulatedFiles>;

/// The identity of every journal in these tests.
pub(crate) const IDENTITY: [u8; 16] = *b"identity of test";

/// The register of the topic of [`PUT_TOPIC`].
pub(crate) const TOPIC: &str = "topic/t";

pub(crate) const PUT_TOPIC: Command<'_> = Command::PutTopic {
    register: TOPIC,
    id: 1,
    partitions: 2,
    max_total_partitions: 2,
    metadata: b"",
};

pub(crate) const DELETE_TOPIC: Command<'_> = Command::DeleteTopic { register: TOPIC };

/// The logs of that topic.
pub(crate) const PARTITIONS: [&str; 2] =
    ["\x0000000000000000000000010", "\x0000000000000000000000011"];

/// A record as it is read.
pub(crate) type Read = (Offset, u32, Vec<u8>);

/// All that an engine shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Shown {
    pub(crate) logs: BTreeMap<String, (Offset, Offset, Vec<Read>)>,
    pub(crate) commits: BTreeMap<(String, String), (Offset, Vec<u8>)>,
    pub(crate) registers: BTreeMap<String, Vec<u8>>,
    /// The producers and the numbers of transactions, and whether one is open.
    pub(crate) transactions: BTreeMap<String, (ProducerEpoch, u64, bool)>,
    /// The last stable offsets of logs with open transactions.
    pub(crate) stable: BTreeMap<String, Offset>,
}

pub(crate) fn now(time_ms: u64) -> Now {
    Now { time_ms, elapsed_ms: time_ms }
}

/// Segments of so many bytes, in a folder that may be empty.
pub(crate) fn options(segment_bytes: u32) -> Options {
    Options::default().create(true).segment_bytes(segment_bytes)
}

pub(crate) fn try_open(
    files: &SimulatedFiles,
    options: Options,
) -> Result<(Disk, OpenReport), OpenError> {
    options.open_files(files.clone(), Identity::new(IDENTITY), now(1_000))
}

pub(crate) fn open(files: &SimulatedFiles, options: Options) -> Disk {
    try_open(files, options).unwrap().0
}

/// All records of a log from an offset on, read so many bytes at a time.
///
/// # Errors
/// [`ReadError`].
pub(crate) fn read_from<F: Files>(
    engine: &Engine<F>,
    log: &str,
    from: Offset,
    max_bytes: u64,
) -> Result<Vec<Read>, ReadError> {
    let mut all = Vec::new();
    let mut next = from;
    while let Some(read) = engine.read(log, next, u64::MAX, &mut Budget::new(max_bytes, 7)) {
        let before = all.len();
        for record in &read.fetch()? {
            all.push((record.offset, record.count, record.bytes.to_vec()));
        }
        let Some((offset, count, _)) = all[before..].last() else { break };
        next = offset + u64::from(*count);
    }
    Ok(all)
}

/// Everything, with each log read so many bytes at a time.
///
/// # Errors
/// [`ReadError`].
pub(crate) fn try_shown<F: Files>(
    engine: &Engine<F>,
    groups: &[&str],
    max_bytes: u64,
) -> Result<Shown, ReadError> {
    let mut shown = Shown::default();
    for key in engine.keys() {
        let bounds = engine.bounds(key).unwrap();
        let records = read_from(engine, key, 0, max_bytes)?;
        if bounds.last_stable < bounds.high_watermark {
            shown.stable.insert(key.into(), bounds.last_stable);
        }
        shown.logs.insert(key.into(), (bounds.start_offset, bounds.high_watermark, records));
    }
    for group in groups {
        for (log, committed) in engine.commits(group) {
            let committed = (committed.offset, committed.metadata.to_vec());
            shown.commits.insert(((*group).into(), log.into()), committed);
        }
    }
    for (id, it) in engine.transactions() {
        shown.transactions.insert(id.into(), (it.producer, it.number, it.begun_ms.is_some()));
    }
    for (name, _, value) in engine.registers("") {
        shown.registers.insert(name.into(), value.into());
    }
    Ok(shown)
}

pub(crate) fn shown<F: Files>(engine: &Engine<F>, groups: &[&str]) -> Shown {
    try_shown(engine, groups, u64::MAX).unwrap()
}

fn transactional(epoch: u16) -> TransactionalProducer<'static> {
    let producer = ProducerEpoch { id: 9, epoch };
    TransactionalProducer { transactional_id: "t", producer, transaction: 0 }
}

/// A command that owns what it says.
#[derive(Clone, Debug)]
pub(crate) enum Owned {
    Append {
        log: String,
        record: Vec<u8>,
        count: u32,
    },
    Produce {
        log: String,
        id: u64,
        first_sequence: u32,
    },
    Commit {
        log: String,
        offset: Offset,
    },
    Raise {
        log: String,
        offset: Offset,
    },
    Set {
        name: String,
        value: Vec<u8>,
    },
    Drop {
        log: String,
    },
    Cut {
        log: String,
        before: Offset,
    },
    PutTopic,
    DeleteTopic,
    Initialize,
    /// A record of the producer's transaction.
    Transact {
        log: String,
        epoch: u16,
        first_sequence: u32,
    },
    Stage {
        log: String,
        epoch: u16,
        offset: Offset,
    },
    End {
        epoch: u16,
        commits: bool,
    },
    Compact {
        log: String,
        id: u64,
        copies: String,
        end: Offset,
    },
}

impl Owned {
    pub(crate) fn command(&self) -> Command<'_> {
        match self {
            Self::Append { log, record, count } => {
                Command::Append(Append { count: *count, ..Append::record(log, record) })
            }
            Self::Produce { log, id, first_sequence } => {
                let producer =
                    Some(Producer { id: *id, epoch: 0, first_sequence: *first_sequence });
                Command::Append(Append { producer, ..Append::record(log, b"produced") })
            }
            Self::Commit { log, offset } => {
                let (group, offset, mode) = ("g", *offset, OffsetCommitMode::Set);
                Command::Commit { group, log, offset, metadata: b"meta", mode }
            }
            Self::Raise { log, offset } => {
                let (group, offset, mode) = ("", *offset, OffsetCommitMode::Raise);
                Command::Commit { group, log, offset, metadata: b"", mode }
            }
            Self::Set { name, value } => Command::Set { name, value: Some(value) },
            Self::Drop { log } => Command::Drop { log },
            Self::Cut { log, before } => Command::Cut { log, before: *before },
            Self::PutTopic => PUT_TOPIC,
            Self::DeleteTopic => DELETE_TOPIC,
            Self::Initialize => Command::Initialize {
                transactional_id: "t",
                timeout_ms: 60_000,
                new_producer: 9,
                expected: None,
                seen: None,
            },
            Self::Transact { log, epoch, first_sequence } => {
                let (epoch, first_sequence) = (*epoch, *first_sequence);
                let producer = Some(Producer { id: 9, epoch, first_sequence });
                let append = Append::record(log, b"in a transaction");
                Command::Append(Append { producer, transaction: Some(0), ..append })
            }
            Self::Stage { log, epoch, offset } => {
                let (group, offset, metadata) = ("g", *offset, &b"staged"[..]);
                Command::Stage { by: transactional(*epoch), group, log, offset, metadata }
            }
            Self::End { epoch, commits } => Command::End(TransactionEnd {
                by: transactional(*epoch),
                commits: *commits,
                raises_epoch: true,
                new_producer: 10,
                control: b"the end",
            }),
            Self::Compact { log, id, copies, end } => {
                Command::Compact { log, id: *id, copies, end: *end, note: b"note" }
            }
        }
    }
}

/// The groups of these commands.
pub(crate) const GROUPS: [&str; 2] = ["", "g"];

/// The state after each number of commands, as the specification has it: the engine in memory.
pub(crate) fn states(commands: &[Owned]) -> Vec<Shown> {
    let mut memory = Engine::in_memory();
    let mut states = vec![Shown::default()];
    for command in commands {
        memory.apply(&command.command()).unwrap();
        memory.sync(now(1_000)).unwrap();
        states.push(shown(&memory, &GROUPS));
    }
    states
}
