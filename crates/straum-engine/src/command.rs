//! Commands, which change the state, and their outcomes. A command means the same to every program that reads it.

pub(crate) mod bytes;
pub(crate) mod limits;
pub(crate) mod partition_log;
pub(crate) mod transaction_bytes;
pub(crate) mod write_batch;

use crate::offset::Offset;

/// The largest key, group or name, in bytes.
pub const MAX_NAME_BYTES: usize = u16::MAX as usize;

/// The largest record, in bytes (1 GiB).
pub const MAX_RECORD_BYTES: usize = 1 << 30;

/// The largest metadata of a committed offset, and the largest value of a register, in bytes (1 MiB).
pub const MAX_VALUE_BYTES: usize = 1 << 20;

/// The largest note of [`Command::Compact`], in bytes (1 KiB).
pub const MAX_NOTE_BYTES: usize = 1 << 10;

/// The prefix of the names of the registers that hold topics. The topic's name follows it.
pub const TOPIC_PREFIX: &str = "topic/";

/// The part of a copies' key between the key of its log and a name of its own.
pub const COPIES: &str = "\0copies/";

/// The part of the key of a log's transaction index behind the log's own key. The index has a record for each transaction that was
/// aborted in the log: the producer, the first offset, and the last stable offset after its end. The record's time is the offset of
/// the control record.
pub(crate) const ABORTED: &str = "\0aborted";

/// One change, as a journal orders it and the state applies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Command<'a> {
    /// Append a record to a log, which begins to exist with its first record.
    Append(Append<'a>),
    /// Append a record that lies in an object of a shared journal. Only replicas of one make such commands.
    AppendReference(RecordReference<'a>),
    /// Commit a group's offset in a log.
    Commit {
        /// The group's name. A program with one consumer can use the empty name.
        group: &'a str,
        /// The log's key.
        log: &'a str,
        /// The offset. Its meaning is up to the clients: Kafka commits the next offset to read, Maelstrom the last one
        /// that was processed.
        offset: Offset,
        /// Bytes that are stored with the offset, at most [`MAX_VALUE_BYTES`].
        metadata: &'a [u8],
        /// Whether the committed offset may go back.
        mode: OffsetCommitMode,
    },
    /// Remove a group's committed offset of a log.
    Uncommit {
        /// The group's name.
        group: &'a str,
        /// The log's key.
        log: &'a str,
    },
    /// Give a register a value, or remove it.
    Set {
        /// The register's name, which must not begin with [`TOPIC_PREFIX`].
        name: &'a str,
        /// At most [`MAX_VALUE_BYTES`]; none to remove it.
        value: Option<&'a [u8]>,
    },
    /// Create or update a topic. The outcome is [`Outcome::Set`], or else nothing has changed: [`Outcome::Absent`] if the
    /// register has another id, the id belongs to another register, or the partition count would shrink;
    /// [`Outcome::TooManyPartitions`] if it would raise the total of all topics above the limit.
    PutTopic {
        /// [`TOPIC_PREFIX`], then the topic's name.
        register: &'a str,
        /// The topic id, by which [`partition_log`](crate::partition_log) names its logs.
        id: u128,
        /// The number of partitions.
        partitions: u32,
        /// The limit on the partitions of all topics together.
        max_total_partitions: u32,
        /// Bytes that are stored with the topic, at most [`MAX_VALUE_BYTES`].
        metadata: &'a [u8],
    },
    /// Delete a topic with the logs, hidden logs, producer state, and committed and staged offsets of its partitions.
    /// Open transactions go on without them. The outcome is [`Outcome::Done`] or [`Outcome::Absent`].
    DeleteTopic {
        /// [`TOPIC_PREFIX`], then the topic's name.
        register: &'a str,
    },
    /// Remove a log, but not the offsets that were committed for it. A log of the same key begins again at offset 0.
    Drop {
        /// The log's key.
        log: &'a str,
    },
    /// Remove the records of a log before an offset.
    Cut {
        /// The log's key.
        log: &'a str,
        /// The log's new start offset, unless that is higher already.
        before: Offset,
    },
    /// Put copies of some of a log's records in the place of all its records before an offset.
    ///
    /// The copies are a log, made by appends. Each of them takes the offsets from the end of the one before to its own:
    /// so a copy has the offset that the record had, and there is one for each offset. Copies that were there before
    /// are removed. Nothing may be appended to those that a log has.
    ///
    /// The outcome is [`Outcome::Absent`], and nothing has changed, if there is no log with this id, if the copies do
    /// not end at `end`, or if the log begins at `end` or behind it for another reason than that it has copies.
    Compact {
        /// The log's key.
        log: &'a str,
        /// The id of the log that was copied: another one may have taken its place.
        id: u64,
        /// The key of the copies: that of the log, then [`COPIES`] and a name of their own.
        copies: &'a str,
        /// The offset after the last record that is replaced.
        end: Offset,
        /// Bytes for whoever makes the next copies, at most [`MAX_NOTE_BYTES`].
        note: &'a [u8],
    },
    /// Give a transactional id a producer with an epoch that it never had. While a transaction is open, the outcome is
    /// [`Outcome::Outdated`], or [`Outcome::Fenced`] if another producer than that of the transaction wants to go on.
    Initialize {
        /// The transactional id.
        transactional_id: &'a str,
        /// The time after which a transaction is to be aborted, in milliseconds. The engine only keeps it.
        timeout_ms: u32,
        /// The id of a new producer, if one is needed.
        new_producer: u64,
        /// The producer that goes on. None if the program has begun anew.
        expected: Option<ProducerEpoch>,
        /// The producer of this transactional id and the number of its transaction, as the sender of the command knows
        /// them. None if it knows of none.
        seen: Option<(ProducerEpoch, u64)>,
    },
    /// Announce a log or a group for a transaction, which begins with that.
    Join {
        /// The producer.
        by: TransactionalProducer<'a>,
        /// The log or the group.
        part: TransactionPart<'a>,
    },
    /// Commit a group's offset when a transaction is committed. The last one that was staged counts.
    Stage {
        /// The producer.
        by: TransactionalProducer<'a>,
        /// The group's name.
        group: &'a str,
        /// The log's key.
        log: &'a str,
        /// As in [`Commit`](Self::Commit).
        offset: Offset,
        /// As in [`Commit`](Self::Commit).
        metadata: &'a [u8],
    },
    /// End a transaction: append a control record to each log of it, and commit the offsets or forget them.
    End(TransactionEnd<'a>),
    /// Remove a group's committed offset of a log, unless it was committed later than a time, or a transaction may
    /// replace it.
    Expire {
        /// The group's name.
        group: &'a str,
        /// The log's key.
        log: &'a str,
        /// In milliseconds since 1970.
        time_ms: u64,
    },
}

/// A producer in one of its epochs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProducerEpoch {
    /// The producer's id.
    pub id: u64,
    /// The producer's epoch.
    pub epoch: u16,
}

/// The producer of a command in a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionalProducer<'a> {
    /// The producer's name, which outlives its process.
    pub transactional_id: &'a str,
    /// The producer.
    pub producer: ProducerEpoch,
    /// The number of the transaction. 0 if the producer has a new epoch for each transaction: that says which one it is.
    pub transaction: u64,
}

/// A part of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionPart<'a> {
    /// The log with this key.
    Log(&'a str),
    /// The consumer group with this name.
    Group(&'a str),
}

impl<'a> TransactionPart<'a> {
    /// Whether it is a group, and its name.
    pub(crate) fn name(self) -> (bool, &'a str) {
        match self {
            Self::Log(name) => (false, name),
            Self::Group(name) => (true, name),
        }
    }
}

/// The end of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionEnd<'a> {
    /// The producer. [`TransactionState::number_to_end`](crate::TransactionState::number_to_end) is the number.
    pub by: TransactionalProducer<'a>,
    /// Whether it is committed, and not aborted.
    pub commits: bool,
    /// Whether the producer gets a new epoch.
    pub raises_epoch: bool,
    /// The id of a new producer, if there is no higher epoch.
    pub new_producer: u64,
    /// The record that tells readers of the end. It takes one offset, at most [`MAX_VALUE_BYTES`].
    pub control: &'a [u8],
}

/// A record to be appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Append<'a> {
    /// The log's key, at most [`MAX_NAME_BYTES`].
    pub log: &'a str,
    /// The record's bytes, at most [`MAX_RECORD_BYTES`]. The engine never looks into them.
    pub record: &'a [u8],
    /// The number of offsets that the record takes, at least 1. A Kafka record batch takes one for each of its
    /// records.
    pub count: u32,
    /// The record's time, in milliseconds since 1970. None for the time at which it is appended.
    pub time_ms: Option<u64>,
    /// The producer, if a retry is to be recognised.
    pub producer: Option<Producer>,
    /// Whether an earlier payload of the producer may still be retried. A producer that the log does not know may
    /// otherwise start at any sequence number; with this flag the outcome is [`Outcome::OutOfOrder`].
    pub follows: bool,
    /// The transaction of the record, as in [`TransactionalProducer`]. None if it is in none.
    pub transaction: Option<u64>,
}

impl<'a> Command<'a> {
    /// The register that it changes, if it succeeds.
    pub(crate) fn register(&self) -> Option<&'a str> {
        match *self {
            Self::Set { name: register, .. }
            | Self::PutTopic { register, .. }
            | Self::DeleteTopic { register } => Some(register),
            _ => None,
        }
    }
}

impl<'a> Append<'a> {
    /// A record that takes one offset, of no producer, appended now.
    pub const fn record(log: &'a str, record: &'a [u8]) -> Self {
        Self {
            log,
            record,
            count: 1,
            time_ms: None,
            producer: None,
            follows: false,
            transaction: None,
        }
    }
}

/// A record that lies in an object of a shared journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordReference<'a> {
    /// The append. The bytes of its record say where the record lies.
    pub(crate) append: Append<'a>,
    pub(crate) size_bytes: u32,
}

/// The producer of a record, with the record's sequence number.
///
/// The rules are those of Kafka's idempotent producer (KIP-98). A producer numbers the offsets that it appends to a
/// log from 0 to 2³¹ − 1, and then from 0 again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Producer {
    /// The producer's id.
    pub id: u64,
    /// The producer's epoch. A later epoch fences the earlier ones off.
    pub epoch: u16,
    /// The sequence number of the record's first offset, below 2³¹.
    pub first_sequence: u32,
}

/// Whether a committed offset may go back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetCommitMode {
    /// The offset only rises, and never beyond the last offset of the log. Nothing is committed for a log that does
    /// not exist.
    Raise,
    /// The offset becomes what is given, whether the log exists or not.
    Set,
}

/// The version of a register's value: a number that only rises, and that no other value of any register has.
pub type RegisterVersion = u64;

/// The outcome of a command. It is decided when the command is applied, and may be shown when the command is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The record was appended, and this is its first offset.
    Appended(Offset),
    /// The producer has appended this record before, and this is its first offset.
    Duplicate(Offset),
    /// The record is too old, or there is a gap in the producer's sequence before it. Nothing was appended.
    OutOfOrder,
    /// The producer has a later epoch. Nothing was appended.
    Fenced,
    /// The command was carried out, and there is nothing more to say.
    Done,
    /// The register has the value, under this version.
    Set(RegisterVersion),
    /// A condition of the write batch has failed. None of its commands ran.
    Conflict,
    /// The log name is that of a partition which does not exist. Nothing was changed.
    UnknownPartition,
    /// All topics together would have too many partitions. Nothing was changed.
    TooManyPartitions,
    /// The log's start offset.
    Cut(Offset),
    /// There is no such log, committed offset or topic, or the log still needs these copies. Nothing was changed.
    Absent,
    /// The log has no more offsets. Nothing was appended.
    Full,
    /// The transactional id has this producer from now on.
    Producer(ProducerEpoch),
    /// No transactional id has this producer. Nothing was changed.
    UnknownProducer,
    /// No transaction is open that this may belong to. Nothing was changed.
    NotInTransaction,
    /// The command is for another transaction than that of this number, which is the current one. Nothing was changed.
    /// The sender did not know it yet, or was late.
    Outdated(u64),
}

impl Outcome {
    /// The first offset of the record, if it is in its log.
    pub fn offset(self) -> Option<Offset> {
        match self {
            Self::Appended(offset) | Self::Duplicate(offset) => Some(offset),
            _ => None,
        }
    }
}
