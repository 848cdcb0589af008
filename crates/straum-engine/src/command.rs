//! Commands and their outcomes. Commands are deterministic: every process that applies one gets the
//! same result.

pub(crate) mod encoding;
pub(crate) mod partition_log;
pub(crate) mod share;
pub(crate) mod transaction_encoding;
pub(crate) mod validation;
pub(crate) mod write_batch;

use self::share::{ShareAction, ShareCommand};
use crate::offset::Offset;

/// The maximum length of a log, group or register name.
pub const MAX_NAME_BYTES: usize = u16::MAX as usize;

/// The maximum size of a payload (1 GiB).
pub const MAX_PAYLOAD_BYTES: usize = 1 << 30;

/// The maximum size of a register value or of a committed offset's metadata (1 MiB).
pub const MAX_VALUE_BYTES: usize = 1 << 20;

/// The maximum size of the cleaner checkpoint in [`Command::Compact`] (1 KiB).
pub const MAX_CHECKPOINT_BYTES: usize = 1 << 10;

/// The name prefix of the registers that hold topics. It is followed by the topic name.
pub const TOPIC_PREFIX: &str = "topic/";

/// The separator in the name of a compacted prefix, between the owning log's name and a unique
/// suffix.
pub const COMPACTED_PREFIX: &str = "\0copies/";

/// The suffix that turns a log's name into the name of its aborted-transaction index. The index has
/// one payload per aborted transaction: the producer id, the first offset, and the last stable
/// offset after the abort. The payload's timestamp field holds the offset of the control record.
pub(crate) const ABORTED_INDEX_SUFFIX: &str = "\0aborted";

/// A single state change, as ordered by the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Command<'a> {
    /// Appends a payload to a log. The first append creates the log.
    Append(Append<'a>),
    /// Appends a reference to a payload in a data object. Only replicas of a cluster journal issue
    /// this command.
    AppendRef(PayloadRef<'a>),
    /// Commits a group's offset for a log.
    CommitOffset {
        /// The group name. An application with a single consumer can use the empty string.
        group: &'a str,
        /// The log name.
        log: &'a str,
        /// The offset. Clients define its meaning: Kafka commits the next offset to read, and
        /// Maelstrom the last offset processed.
        offset: Offset,
        /// Opaque bytes stored with the offset, at most [`MAX_VALUE_BYTES`].
        metadata: &'a [u8],
        /// Whether the committed offset may move backward.
        mode: OffsetCommitMode,
    },
    /// Deletes a group's committed offset for a log. The empty group with the log `"\0"` is
    /// reserved for empty entries, and has no effect.
    DeleteOffset {
        /// The group name.
        group: &'a str,
        /// The log name.
        log: &'a str,
    },
    /// Sets or deletes a register.
    SetRegister {
        /// The register name, which must not start with [`TOPIC_PREFIX`].
        name: &'a str,
        /// The new value, at most [`MAX_VALUE_BYTES`], or `None` to delete the register.
        value: Option<&'a [u8]>,
    },
    /// Creates or updates a topic. On success, the outcome is [`Outcome::RegisterSet`].
    ///
    /// The outcome is [`Outcome::NotFound`] if the register holds a different id, the id belongs to
    /// another register, or the partition count would shrink. It is [`Outcome::TooManyPartitions`]
    /// if the total across all topics would exceed the limit. In both cases nothing changes.
    PutTopic {
        /// [`TOPIC_PREFIX`] followed by the topic name.
        register: &'a str,
        /// The topic id, from which [`partition_log`](crate::partition_log) derives the log names.
        id: u128,
        /// The number of partitions.
        partitions: u32,
        /// The limit on the total number of partitions across all topics.
        max_total_partitions: u32,
        /// Opaque bytes stored with the topic, at most [`MAX_VALUE_BYTES`].
        metadata: &'a [u8],
    },
    /// Deletes a topic, along with the logs, hidden logs, producer state, committed and staged
    /// offsets, and share-partitions of its partitions. Open transactions continue without them.
    /// The outcome is [`Outcome::Done`] or [`Outcome::NotFound`].
    DeleteTopic {
        /// [`TOPIC_PREFIX`] followed by the topic name.
        register: &'a str,
    },
    /// Deletes a log but retains its committed offsets. A new log with the same name starts at
    /// offset 0.
    DeleteLog {
        /// The log name.
        log: &'a str,
    },
    /// Deletes the payloads of a log before an offset.
    Truncate {
        /// The log name.
        log: &'a str,
        /// The new start offset. It has no effect if the start offset is already higher.
        before: Offset,
    },
    /// Replaces all payloads of a log before offset `end` with a compacted prefix.
    ///
    /// The compacted prefix is itself a log, built with ordinary appends. Each of its payloads also
    /// occupies the offsets of the gap before it, so survivors keep their original offsets and
    /// every offset is covered. Any previous compacted prefix is deleted. Once a prefix is attached
    /// to a log, it must not be appended to.
    ///
    /// The outcome is [`Outcome::NotFound`], and nothing changes, if no log has this id, if the
    /// prefix does not end at `end`, or if the log has been truncated to `end` or beyond.
    Compact {
        /// The log name.
        log: &'a str,
        /// The id of the log that was compacted. It guards against the log having been deleted and
        /// recreated.
        id: u64,
        /// The name of the compacted prefix: the log name, [`COMPACTED_PREFIX`], and a unique
        /// suffix.
        prefix: &'a str,
        /// The offset after the last replaced payload.
        end: Offset,
        /// The cleaner checkpoint: opaque bytes for the next compaction, at most
        /// [`MAX_CHECKPOINT_BYTES`].
        checkpoint: &'a [u8],
    },
    /// Assigns a fresh producer epoch to a transactional id. While a transaction is open, the
    /// outcome is [`Outcome::StaleTransaction`], or [`Outcome::Fenced`] if `expected` is not the
    /// producer of that transaction.
    InitProducer {
        /// The transactional id.
        transactional_id: &'a str,
        /// The transaction timeout. The engine stores it but does not enforce it.
        timeout_ms: u32,
        /// The producer id to use if a new one is needed.
        new_producer_id: u64,
        /// The producer that wants to resume, or `None` if the client has restarted.
        expected: Option<ProducerEpoch>,
        /// The producer and transaction number that the sender last observed for this transactional
        /// id, if any.
        observed: Option<(ProducerEpoch, u64)>,
    },
    /// Adds a log or a group to a transaction, and starts the transaction if it is not open yet.
    AddToTransaction {
        /// The producer.
        issuer: TransactionalProducer<'a>,
        /// The log or group to add.
        participant: TransactionParticipant<'a>,
    },
    /// Stages an offset, to be committed when the transaction commits. The last staged offset wins.
    StageOffset {
        /// The producer.
        issuer: TransactionalProducer<'a>,
        /// The group name.
        group: &'a str,
        /// The log name.
        log: &'a str,
        /// See [`CommitOffset`](Self::CommitOffset).
        offset: Offset,
        /// See [`CommitOffset`](Self::CommitOffset).
        metadata: &'a [u8],
    },
    /// Ends a transaction: appends a control record to each of its logs, and commits or discards
    /// its staged offsets.
    EndTransaction(TransactionEnd<'a>),
    /// Deletes a group's committed offset for a log, unless it was committed after `time_ms` or an
    /// open transaction has staged a replacement.
    ExpireOffset {
        /// The group name.
        group: &'a str,
        /// The log name.
        log: &'a str,
        /// The cutoff time, in Unix milliseconds.
        time_ms: u64,
    },
    /// Deletes the sequence numbers of producers that have not appended to a log since a cutoff,
    /// oldest first. A producer with an open transaction counts as active now instead.
    ExpireProducers(Expiration),
    /// Deletes the transactional ids that have been idle since a cutoff, oldest first. An id with
    /// an open transaction is not idle.
    ExpireTransactionalIds(Expiration),
    /// Changes a share group's progress in a log.
    Share(ShareCommand<'a>),
}

/// The idle items that one command deletes. Nothing expires without such a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiration {
    /// The cutoff time, in Unix milliseconds.
    pub time_ms: u64,
    /// The maximum number of items, which bounds the time that the command takes.
    pub max_count: u32,
}

/// A producer id with an epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProducerEpoch {
    /// The producer's id.
    pub id: u64,
    /// The producer's epoch.
    pub epoch: u16,
}

/// The producer that issued a transactional command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionalProducer<'a> {
    /// The transactional id, which identifies the producer across restarts.
    pub transactional_id: &'a str,
    /// The producer id and epoch.
    pub producer: ProducerEpoch,
    /// The transaction number. It is 0 if the producer gets a new epoch for each transaction,
    /// because the epoch then identifies the transaction.
    pub transaction: u64,
}

/// A log or a consumer group that takes part in a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionParticipant<'a> {
    /// The log with this name.
    Log(&'a str),
    /// The consumer group with this name.
    Group(&'a str),
}

impl<'a> TransactionParticipant<'a> {
    pub(crate) fn name(self) -> &'a str {
        let (Self::Log(name) | Self::Group(name)) = self;
        name
    }
}

/// A request to commit or abort a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionEnd<'a> {
    /// The producer. Its transaction number comes from
    /// [`TransactionState::number_for_end_request`](crate::TransactionState::number_for_end_request).
    pub issuer: TransactionalProducer<'a>,
    /// `true` to commit the transaction, `false` to abort it.
    pub is_commit: bool,
    /// Whether the producer gets a new epoch.
    pub bumps_epoch: bool,
    /// The producer id to use if the epoch is exhausted.
    pub new_producer_id: u64,
    /// The control record that marks the end for readers. It occupies one offset and is at most
    /// [`MAX_VALUE_BYTES`].
    pub control_record: &'a [u8],
}

/// A request to append a payload to a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Append<'a> {
    /// The log name, at most [`MAX_NAME_BYTES`].
    pub log: &'a str,
    /// The payload, at most [`MAX_PAYLOAD_BYTES`]. It is opaque to the engine.
    pub payload: &'a [u8],
    /// The number of offsets that the payload occupies, at least 1. A Kafka record batch occupies
    /// one per record.
    pub count: u32,
    /// The timestamp in Unix milliseconds, or `None` to use the append time.
    pub time_ms: Option<u64>,
    /// The producer and sequence number, if retries should be deduplicated.
    pub producer: Option<ProducerSequence>,
    /// Whether an earlier payload of this producer may still be retried. If so, a producer that the
    /// log does not know must start at sequence number 0, or the outcome is
    /// [`Outcome::OutOfOrder`]. Otherwise it may start at any sequence number.
    pub has_predecessor: bool,
    /// The transaction number (see [`TransactionalProducer`]), or `None` outside a transaction.
    pub transaction: Option<u64>,
}

impl<'a> Command<'a> {
    /// A command that changes nothing, for an entry that only has to exist.
    pub(crate) const NO_OP: Self = Self::DeleteOffset { group: "", log: "\0" };

    /// Returns the register that the command changes if it succeeds.
    pub(crate) fn target_register(&self) -> Option<&'a str> {
        match *self {
            Self::SetRegister { name: register, .. }
            | Self::PutTopic { register, .. }
            | Self::DeleteTopic { register } => Some(register),
            _ => None,
        }
    }

    /// Returns the payload that the command carries, and appends if it succeeds. For a payload in a
    /// data object, that is its pointer.
    pub(crate) fn as_append(&self) -> Option<Append<'a>> {
        match *self {
            Self::Append(append) | Self::AppendRef(PayloadRef { append, .. }) => Some(append),
            Self::Share(ShareCommand {
                action: ShareAction::Archive { dead_letters: Some(letters), .. },
                ..
            }) => {
                Some(Append { count: letters.count, ..Append::new(letters.log, letters.payload) })
            }
            _ => None,
        }
    }

    /// Returns whether the command may append a control record to logs that it does not name.
    pub(crate) fn may_append_control_records(&self) -> bool {
        matches!(self, Self::EndTransaction(_))
    }

    /// Returns the log that the command appends a payload to if it succeeds.
    pub(crate) fn appended_log(&self) -> Option<&'a str> {
        self.as_append().map(|append| append.log)
    }

    /// Returns the size of the command's payload in bytes, if that payload is in a data object.
    pub(crate) fn payload_size_in_object(&self) -> Option<u32> {
        if let Self::AppendRef(reference) = self { Some(reference.size_bytes) } else { None }
    }

    /// Returns the log in which a share group may have more to acquire if the command succeeds.
    pub(crate) fn target_share_log(&self) -> Option<&'a str> {
        match *self {
            Self::Share(ShareCommand { action: ShareAction::Update { ranges, .. }, .. })
                if ranges.are_only_acquisitions() =>
            {
                None
            }
            Self::Share(ShareCommand { log, .. }) => Some(log),
            _ => None,
        }
    }

    /// Returns the group whose committed or staged offset the command changes if it succeeds.
    pub(crate) fn target_group(&self) -> Option<&'a str> {
        match *self {
            Self::CommitOffset { group, .. }
            | Self::StageOffset { group, .. }
            | Self::DeleteOffset { group, .. }
            | Self::ExpireOffset { group, .. } => Some(group),
            _ => None,
        }
    }
}

impl<'a> Append<'a> {
    /// Creates an append that occupies one offset, has no producer, and is timestamped with the
    /// append time.
    pub const fn new(log: &'a str, payload: &'a [u8]) -> Self {
        Self {
            log,
            payload,
            count: 1,
            time_ms: None,
            producer: None,
            has_predecessor: false,
            transaction: None,
        }
    }
}

/// A reference to a payload in a data object of a cluster journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PayloadRef<'a> {
    /// The append, with the encoded object location as its payload.
    pub(crate) append: Append<'a>,
    pub(crate) size_bytes: u32,
}

/// The producer of a payload, and the payload's sequence number.
///
/// The semantics are those of Kafka's idempotent producer (KIP-98). A producer has one sequence per
/// log, which advances by one for each offset and wraps to 0 after 2³¹ − 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerSequence {
    /// The producer's id.
    pub id: u64,
    /// The producer's epoch. A higher epoch fences all lower ones.
    pub epoch: u16,
    /// The sequence number of the payload's first offset, below 2³¹.
    pub first_sequence: u32,
}

/// The rule by which an offset commit updates the committed offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetCommitMode {
    /// The offset only advances, and is capped at the log's last offset. Nothing is committed if
    /// the log does not exist.
    Advance,
    /// The offset is overwritten unconditionally, even if the log does not exist.
    Overwrite,
}

/// The version of a register's value. Versions increase monotonically and are unique across all
/// registers.
pub type RegisterVersion = u64;

/// The result of a command. It is determined when the command is applied, and may be acknowledged
/// once the command is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The payload was appended at this offset.
    Appended(Offset),
    /// The producer already appended this payload, at this offset.
    Duplicate(Offset),
    /// The sequence number is too old or leaves a gap. Nothing was appended.
    OutOfOrder,
    /// The producer was fenced by a higher epoch. Nothing was appended.
    Fenced,
    /// The command succeeded and has no result value.
    Done,
    /// The register was set and now has this version.
    RegisterSet(RegisterVersion),
    /// A condition of the write batch failed, so none of its commands were applied.
    Conflict,
    /// The log name belongs to a partition that does not exist. Nothing was changed.
    UnknownPartition,
    /// The total number of partitions would exceed the limit. Nothing was changed.
    TooManyPartitions,
    /// The log was truncated and now starts at this offset.
    Truncated(Offset),
    /// The log, committed offset or topic does not exist, or the log is a compacted prefix that is
    /// still in use. Nothing was changed.
    NotFound,
    /// The log has run out of offsets. Nothing was appended.
    OffsetsExhausted,
    /// The transactional id now has this producer id and epoch.
    ProducerAssigned(ProducerEpoch),
    /// The producer does not belong to any transactional id. Nothing was changed.
    UnknownProducer,
    /// There is no open transaction that the command can belong to. Nothing was changed.
    NotInTransaction,
    /// The command does not refer to the current transaction, which has this number. Either the
    /// sender's view was stale or the command was delayed. Nothing was changed.
    StaleTransaction(u64),
    /// The records of a share-partition were changed.
    RecordsChanged {
        /// The number of in-flight records that the command covered.
        count: u32,
        /// The number of those that were given up because they had reached the delivery limit.
        exhausted: u32,
    },
    /// A record of a share-partition is not in the state that its transition needs, or too many
    /// would be in flight. Nothing was changed.
    InvalidRecordState,
    /// An acknowledgement includes an offset that the share group has not reached. Nothing was
    /// changed.
    NeverAcquired,
}

impl Outcome {
    /// Returns the payload's first offset, if it was appended by this command or by an earlier
    /// attempt.
    pub fn offset(self) -> Option<Offset> {
        match self {
            Self::Appended(offset) | Self::Duplicate(offset) => Some(offset),
            _ => None,
        }
    }
}
