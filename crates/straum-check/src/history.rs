//! The history of a run: client operations and injected faults. It is the checker's only input.
//!
//! In memory, keys and messages are integers to keep the history compact. On disk it is
//! `history.jsonl`, documented in `docs/checker/history.md`.

pub(crate) mod end_offsets;
pub mod file;
pub mod share;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::time::{Nanos, SECOND};
use share::ShareAction;

/// A key's index in [`History::keys`]. Each key identifies one log.
pub type KeyId = u32;

/// A message's offset as reported by a node. It is signed because a faulty node may report a
/// negative one.
pub type Offset = i64;

/// The history of a run.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    /// The key names. A name repeats if its log was deleted and recreated: each incarnation has its
    /// own key.
    pub keys: Vec<String>,
    /// The start of the run, as Unix time in milliseconds.
    pub started_ms: Option<u64>,
    /// The operations, in invocation order. An operation's number is its index here.
    pub operations: Vec<Operation>,
    /// The injected faults, in start order.
    pub faults: Vec<Fault>,
    /// The protocol violations, in the order they were observed.
    pub violations: Vec<ProtocolViolation>,
    /// Whether the run completed, even if the final polls timed out before catching up.
    pub finished: bool,
    /// The node crash that aborted the run, if any.
    pub crash: Option<NodeCrash>,
}

/// A node that exited unexpectedly or failed to start, which aborts the run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCrash {
    /// The node's index.
    pub node: u32,
    /// A description, phrased to follow the node's name.
    pub text: String,
}

/// A client request with its response, or a client crash.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// The client's process number. A client that crashes or times out is replaced by one with a
    /// new number.
    pub process: u32,
    /// The node that the client is bound to.
    pub node: u32,
    /// The consumer group of the client, if it resumes from committed offsets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<u32>,
    /// The group generation, if the client is a member of a broker-managed group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<i32>,
    /// Whether `generation` is a member epoch (KIP-848). Partitions are then reassigned
    /// incrementally, and members in different epochs run concurrently.
    #[serde(rename = "own_epoch", default, skip_serializing_if = "std::ops::Not::not")]
    pub uses_member_epoch: bool,
    /// For a send by an idempotent producer, its sequence number in this log, starting at 0. The
    /// producer retries when it gets no response, and the log must contain the message only once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<i32>,
    /// The transaction to which the operation belongs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transaction: Option<u32>,
    /// For a send, the input message that it copies. The copy is written in the transaction that
    /// commits the input's offset, so each input has exactly one committed copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_of: Option<u64>,
    /// Whether the client uses the `read_committed` isolation level.
    #[serde(rename = "committed", default, skip_serializing_if = "std::ops::Not::not")]
    pub read_committed: bool,
    /// Whether the operation is part of the final polls.
    #[serde(rename = "last", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_final: bool,
    /// The invocation time.
    pub invoked_ns: Nanos,
    /// The time at which the response arrived or the client gave up.
    pub completed_ns: Nanos,
    /// Whether the operation took effect.
    pub outcome: Outcome,
    /// The request and the response.
    pub action: Action,
}

/// The completion type of an operation, as in Jepsen: `ok`, `fail` or `info`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The operation took effect.
    Ok,
    /// The operation returned a definite error: it did not take effect and never will.
    Fail(OperationError),
    /// The outcome is indeterminate: a timeout, an indefinite error, or a malformed response.
    Info(OperationError),
}

impl Operation {
    /// Creates a successful operation that takes no time, outside any group or transaction.
    pub fn new(process: u32, node: u32, invoked_ns: Nanos, action: Action) -> Self {
        Self {
            process,
            node,
            group: None,
            generation: None,
            uses_member_epoch: false,
            sequence: None,
            transaction: None,
            copy_of: None,
            read_committed: false,
            is_final: false,
            invoked_ns,
            completed_ns: invoked_ns,
            outcome: Outcome::Ok,
            action,
        }
    }

    /// Returns whether the client stopped waiting because it crashed, its node was killed, or the
    /// run ended.
    pub(crate) fn is_abandoned(&self) -> bool {
        matches!(&self.outcome, Outcome::Info(error) if error.code == ABANDONED)
    }

    /// Returns, for each log this operation wrote or read, the offset after its last message.
    pub(crate) fn message_end_offsets(&self) -> Vec<(KeyId, Offset)> {
        match &self.action {
            Action::Send { key, offset: Some(offset), .. } => {
                vec![(*key, offset.saturating_add(1))]
            }
            Action::Poll { messages, .. } => {
                let end = |polled: &[(Offset, Message)]| {
                    polled.iter().map(|(offset, _)| offset.saturating_add(1)).max()
                };
                messages.iter().filter_map(|(key, polled)| Some((*key, end(polled)?))).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// Error code for an operation whose client did not wait for the response.
pub const ABANDONED: i64 = -1;

/// The error text of an operation that was abandoned because its Maelstrom client crashed.
pub(crate) const CLIENT_CRASHED: &str = "the client crashed";

/// Error code for a poll that was rejected because its offset is out of range.
pub const OUT_OF_RANGE: i64 = -2;

/// An error response, or the reason why there was no response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationError {
    /// A Maelstrom or Kafka error code, [`ABANDONED`], [`OUT_OF_RANGE`], or 0 for anything else,
    /// such as a timeout.
    pub code: i64,
    /// The error message.
    pub text: String,
}

/// A request and its response. Response fields are empty unless the operation succeeded.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Appends a message to a log (`send`).
    Send {
        /// The target log.
        key: KeyId,
        /// The message, unique within the run.
        value: u64,
        /// The acknowledged offset, from the response.
        offset: Option<Offset>,
        /// The record key, if the topic is compacted.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        record: Option<KeyedRecord>,
    },
    /// Reads messages from one or more logs (`poll`).
    Poll {
        /// The next offset to read in each log.
        from: Vec<(KeyId, Offset)>,
        /// The returned messages, from the response.
        messages: Vec<(KeyId, Vec<(Offset, Message)>)>,
    },
    /// Commits the offsets of the client's previous poll (`commit_offsets`).
    Commit {
        /// The last processed offset of each key.
        offsets: Vec<(KeyId, Offset)>,
    },
    /// Assigns a new set of keys to the client. It fetches its start positions with
    /// `list_committed_offsets`, unless it starts from the beginning.
    Assign {
        /// The keys that the client reads from now on.
        keys: Vec<KeyId>,
        /// Whether the client starts at offset 0 of each log, without sending a request.
        from_beginning: bool,
        /// The committed offsets, from the response.
        committed: Vec<(KeyId, Offset)>,
        /// The positions at which the client resumes: its current position if it has one, otherwise
        /// one past the committed offset, otherwise 0. (Maelstrom's client resumes at the committed
        /// offset itself.)
        positions: Vec<(KeyId, Offset)>,
    },
    /// Fetches log end offsets (`ListOffsets`). Used only with brokers.
    #[serde(rename = "latest")]
    ListEndOffsets {
        /// The logs to query.
        keys: Vec<KeyId>,
        /// The end offset of each log, from the response.
        ends: Vec<(KeyId, Offset)>,
    },
    /// Deletes a topic (`DeleteTopics`). Completes once no broker serves its logs.
    Delete {
        /// The logs of the topic.
        keys: Vec<KeyId>,
    },
    /// Ends a transaction (`EndTxn`).
    #[serde(rename = "end")]
    EndTransaction {
        /// `true` to commit, `false` to abort.
        commits: bool,
    },
    /// An admin request for a topic that several clients modify concurrently. No client produces to
    /// such a topic.
    Admin {
        /// The name of the topic.
        topic: String,
        /// The request and, for a read, its result.
        request: AdminRequest,
    },
    /// Offset commits sent by a member after it was removed from its group and its successor
    /// joined. The outcome is `Ok` if any of them was accepted.
    ZombieCommit {
        /// Whether they were `TxnOffsetCommit` requests, followed by a transaction commit.
        transactional: bool,
        /// Whether a later `OffsetFetch` returned their offset.
        took_effect: bool,
    },
    /// A request of a share group's consumer.
    Share(ShareAction),
    /// An intentional client crash. The outcome is always `Ok`.
    Crash,
}

/// An admin request for one topic. Only [`UNKNOWN_TOPIC_OR_PARTITION`], [`TOPIC_ALREADY_EXISTS`]
/// and [`INVALID_PARTITIONS`] count as definite failures.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdminRequest {
    /// `CreateTopics`.
    CreateTopic {
        /// The number of partitions.
        partitions: i32,
    },
    /// `CreatePartitions`.
    CreatePartitions {
        /// The new total number of partitions.
        count: i32,
    },
    /// `IncrementalAlterConfigs` that sets one config.
    SetConfig {
        /// The name of the config.
        name: String,
        /// Its new value.
        value: String,
    },
    /// `DeleteTopics`.
    DeleteTopic,
    /// `Metadata`.
    Metadata {
        /// The number of partitions, from the response.
        partitions: i32,
    },
    /// `DescribeConfigs`.
    DescribeConfigs {
        /// The topic's config overrides, from the response. Limited to the configs that clients
        /// modify.
        configs: BTreeMap<String, String>,
    },
}

impl AdminRequest {
    /// Returns whether the request is `Metadata` or `DescribeConfigs`.
    pub(crate) fn is_read(&self) -> bool {
        matches!(self, Self::Metadata { .. } | Self::DescribeConfigs { .. })
    }
}

/// Kafka's error code for a topic that does not exist.
pub const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;

/// Kafka's error code for creating a topic that already exists.
pub const TOPIC_ALREADY_EXISTS: i16 = 36;

/// Kafka's error code for `CreatePartitions` that would not increase the number of partitions.
pub const INVALID_PARTITIONS: i16 = 37;

/// Maximum staleness of `Metadata` and `DescribeConfigs` responses while no fault is active.
pub const METADATA_LAG: Nanos = 5 * SECOND;

/// The key and tombstone flag of a record in a compacted topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyedRecord {
    /// The record key. Unlike a [`KeyId`], it does not identify a log.
    pub key: u32,
    /// Whether the record is a tombstone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tombstone: bool,
}

/// The `delete.retention.ms` of compacted topics: how long a tombstone is retained after its first
/// compaction.
pub(crate) const DELETE_RETENTION: Nanos = 10 * SECOND;

/// The content of a message that a poll returned.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Message {
    /// An integer, which is what the workload's clients send.
    Value(u64),
    /// Any other JSON, which no client can have sent.
    Foreign(Box<str>),
}

/// An injected fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// The kind of fault, such as `partition`, `kill` or `pause`.
    pub kind: String,
    /// The target (`n0 n1 | n2`, `n1`) or, for services, the failure mode (`silent`).
    pub detail: String,
    /// The time at which the fault started.
    pub from_ns: Nanos,
    /// The time at which the fault was healed, if it was.
    pub until_ns: Option<Nanos>,
    /// The affected consumer group, if the fault cannot delay any other client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<u32>,
}

/// A line of node output that violates the Maelstrom protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtocolViolation {
    /// The time at which the line was received.
    pub at_ns: Nanos,
    /// The node that wrote it.
    pub node: u32,
    /// The line number on the node's stdout, counted from 1 since its last start.
    pub line_number: u64,
    /// The violated rule. See `docs/checker/anomalies.md`.
    pub rule: ProtocolRule,
    /// A description for the node's developer.
    pub text: String,
    /// The line, possibly truncated.
    pub line: String,
}

/// A Maelstrom protocol rule that a line can violate. Variants are ordered most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProtocolRule {
    /// The line is not a JSON object, such as a log message or a blank line.
    NotJson,
    /// The object is not a valid message: `src`, `dest` or `body` is missing or invalid, there is
    /// an unknown field, or `src` is not the node itself.
    MalformedEnvelope,
    /// `dest` is not a known node, service or client.
    UnknownDestination,
    /// The reply is addressed to a client that timed out after 5 s.
    LateReply,
    /// The reply body does not have exactly the fields of its type.
    MalformedReply,
    /// The reply matches no request from this client, or is a duplicate.
    UnexpectedReply,
}

impl ProtocolRule {
    /// Returns the name used in histories and in `docs/checker/anomalies.md`.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::NotJson => "not-json",
            Self::MalformedEnvelope => "malformed-envelope",
            Self::UnknownDestination => "unknown-destination",
            Self::LateReply => "late-reply",
            Self::MalformedReply => "malformed-reply",
            Self::UnexpectedReply => "unexpected-reply",
        }
    }
}
