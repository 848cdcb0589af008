//! The history of a run: the operations of its clients, and the faults. The checker sees nothing else.
//!
//! In memory a history is compact: keys are numbers, messages are integers. On disk it is `history.jsonl`, which
//! `docs/history.md` documents.

pub(crate) mod ends;
pub mod file;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::time::{Nanos, SECOND};

/// The number of a key: an index into [`History::keys`].
pub type KeyId = u32;

/// The place of a message in its log, as a node reports it. Nodes may be wrong, so it may be negative.
pub type Offset = i64;

/// The history of a run.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    /// The names of the keys. Where a name comes again, the log was deleted and created again: the keys stand for its lives,
    /// one after the other.
    pub keys: Vec<String>,
    /// The time at which the run began, in milliseconds since 1970.
    pub began_ms: Option<u64>,
    /// The operations, in the order of their invocation. An operation's number is its index here.
    pub operations: Vec<Operation>,
    /// The faults, in the order in which they began.
    pub faults: Vec<Fault>,
    /// The violations of the protocol, in the order in which they were seen.
    pub violations: Vec<Violation>,
    /// Whether the run came to its end. The final polls need not have caught up in their time.
    pub finished: bool,
    /// The node that ended the run before that, if one did.
    pub crash: Option<Crash>,
}

/// A node that ended by itself or could not be started, which ended the run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Crash {
    /// The node.
    pub node: u32,
    /// A description that follows the node's name.
    pub text: String,
}

/// A request of a client with its response, or the end of a client.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// The client. One that crashed or got no response is replaced by another, with a number of its own.
    pub process: u32,
    /// The node that the client is bound to.
    pub node: u32,
    /// The consumer group of the client, if it resumes from committed offsets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<u32>,
    /// The generation of the group, if the group has members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<i32>,
    /// Whether `generation` is the member's own epoch. Then the broker moves partitions one by one, and members of different
    /// epochs work at the same time (KIP-848).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub own_epoch: bool,
    /// The sequence number of a send by an idempotent producer: the number of its message to this log, from 0. Such a
    /// producer sends again when it gets no response, and the log must have the message once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<i32>,
    /// The transaction to which the operation belongs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transaction: Option<u32>,
    /// For a send: the message of which it writes a copy. Copies are written in the transaction that commits the message's
    /// offset, so each message has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_of: Option<u64>,
    /// Whether the client reads only what was committed (`read_committed`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub committed: bool,
    /// Whether the operation belongs to the final polls.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub last: bool,
    /// The time of the request.
    pub invoked_ns: Nanos,
    /// The time of the response, or when the client gave up.
    pub completed_ns: Nanos,
    /// Whether the operation took effect.
    pub outcome: Outcome,
    /// The request and the response.
    pub action: Action,
}

/// The effect of an operation, as far as it is known. Source: Jepsen's types of operations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It took effect.
    Ok,
    /// It did not take effect and never will: the response was a definite error.
    Fail(Error),
    /// Nobody knows: there was no response in time, or an indefinite error, or one that makes no sense.
    Info(Error),
}

impl Operation {
    /// Whether the client did not wait for the response: it crashed, or its node was killed, or the run ended.
    pub fn is_abandoned(&self) -> bool {
        matches!(&self.outcome, Outcome::Info(error) if error.code == ABANDONED)
    }

    /// The end of each log of which the operation shows messages: the offset after the last of them.
    pub fn ends_of_messages(&self) -> Vec<(KeyId, Offset)> {
        match &self.action {
            Action::Send { key, offset: Some(offset), .. } => {
                vec![(*key, offset.saturating_add(1))]
            }
            Action::Poll { messages, .. } => {
                let end = |got: &[(Offset, Message)]| {
                    got.iter().map(|(offset, _)| offset.saturating_add(1)).max()
                };
                messages.iter().filter_map(|(key, got)| Some((*key, end(got)?))).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// The error code if the client did not wait for the response.
pub const ABANDONED: i64 = -1;

/// The error code if a poll was refused because the log has no such offset.
pub const OUT_OF_RANGE: i64 = -2;

/// An error response, or a description of why there is no response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Error {
    /// Maelstrom's or Kafka's code, [`ABANDONED`], [`OUT_OF_RANGE`], or 0 for anything else, such as a time-out.
    pub code: i64,
    /// The text of the response, or a description.
    pub text: String,
}

/// A request and its response. The fields from the response are empty if there was no good one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// `send`.
    Send {
        /// The log.
        key: KeyId,
        /// The message, unique within the run.
        value: u64,
        /// From the response.
        offset: Option<Offset>,
        /// The key of its own that a record of a compacted topic has.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        record: Option<Keyed>,
    },
    /// `poll`.
    Poll {
        /// The client's position in each log: the next offset that it wants.
        from: Vec<(KeyId, Offset)>,
        /// From the response.
        messages: Vec<(KeyId, Vec<(Offset, Message)>)>,
    },
    /// `commit_offsets`, for the messages of the client's previous poll.
    Commit {
        /// The last processed offset of each key.
        offsets: Vec<(KeyId, Offset)>,
    },
    /// A new set of keys to read. The client asks by `list_committed_offsets` where to start, unless it starts from the
    /// beginning.
    Assign {
        /// The keys that the client reads from now on.
        keys: Vec<KeyId>,
        /// Whether the client starts from offset 0 of each log, without a request.
        from_beginning: bool,
        /// From the response.
        committed: Vec<(KeyId, Offset)>,
        /// The positions at which the client continues: its own, else the one after the committed offset, else 0.
        /// (Maelstrom's client continues at the committed offset itself.)
        positions: Vec<(KeyId, Offset)>,
    },
    /// `ListOffsets` for the latest offsets. Only brokers get this request.
    Latest {
        /// The logs.
        keys: Vec<KeyId>,
        /// From the response: the offset of the next message of each log.
        ends: Vec<(KeyId, Offset)>,
    },
    /// `DeleteTopics`. It takes effect when no broker serves these logs any more.
    Delete {
        /// The logs.
        keys: Vec<KeyId>,
    },
    /// `EndTxn`: the end of a transaction.
    End {
        /// Whether it commits. Else it aborts.
        commits: bool,
    },
    /// A request about a topic that several clients change at the same time. No client produces to such a topic.
    Admin {
        /// The name of the topic.
        topic: String,
        /// The request, and the result of a read.
        request: AdminRequest,
    },
    /// Offset commits that a member sent after it had been removed from its group and its successor had joined. The outcome is
    /// `Ok` if any of them was accepted.
    ZombieCommit {
        /// Whether they were `TxnOffsetCommit` requests, followed by a commit of the transaction.
        transactional: bool,
        /// Whether `OffsetFetch` returned their offset afterwards.
        took_effect: bool,
    },
    /// The client crashed on purpose. The outcome is always `Ok`.
    Crash,
}

/// An admin request for one topic. It ends as `Fail` only with [`UNKNOWN_TOPIC_OR_PARTITION`], [`TOPIC_ALREADY_EXISTS`] or
/// [`INVALID_PARTITIONS`].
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
        /// The new total.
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
        /// From the response: the number of partitions.
        partitions: i32,
    },
    /// `DescribeConfigs`.
    DescribeConfigs {
        /// From the response: the configs that are set on the topic, of those that clients change.
        configs: BTreeMap<String, String>,
    },
}

impl AdminRequest {
    /// Whether the request is `Metadata` or `DescribeConfigs`.
    pub fn is_read(&self) -> bool {
        matches!(self, Self::Metadata { .. } | Self::DescribeConfigs { .. })
    }
}

/// Kafka's error code for a topic that does not exist.
pub const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;

/// Kafka's error code for `CreateTopics` of a topic that exists.
pub const TOPIC_ALREADY_EXISTS: i16 = 36;

/// Kafka's error code for `CreatePartitions` that would not increase the number of partitions.
pub const INVALID_PARTITIONS: i16 = 37;

/// The time by which `Metadata` and `DescribeConfigs` may lag behind acknowledged changes while there is no fault.
pub const METADATA_LAG: Nanos = 5 * SECOND;

/// The key of a record of a compacted topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyed {
    /// The record's own key. A log has many of them.
    pub key: u32,
    /// Whether the record says that its key is gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tombstone: bool,
}

/// `delete.retention.ms` of compacted topics: the time for which a tombstone stays after it was first compacted.
pub const DELETE_RETENTION: Nanos = 10 * SECOND;

/// The content of a message that a poll returned.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Message {
    /// An integer, as our clients send them.
    Value(u64),
    /// JSON that none of our clients sent.
    Foreign(Box<str>),
}

/// A fault that was injected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// The kind of fault, such as `partition`, `kill` or `pause`.
    pub kind: String,
    /// Its target, such as `n0 n1 | n2` or `n1`; for services, what they do instead of serving, such as `silent`.
    pub detail: String,
    /// The time at which it began.
    pub from_ns: Nanos,
    /// The time at which it ended.
    pub until_ns: Option<Nanos>,
    /// The consumer group that it concerns, if no other client has to wait because of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<u32>,
}

/// A line of a node that breaks the protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Violation {
    /// The time at which it came.
    pub at_ns: Nanos,
    /// The node that wrote it.
    pub node: u32,
    /// The number of the line on the node's stdout, from 1, since its last start.
    pub line_number: u64,
    /// The rule that it breaks: see `docs/anomalies.md`.
    pub rule: Rule,
    /// A description for the developer of the node.
    pub text: String,
    /// The line, or its beginning.
    pub line: String,
}

/// The rules of the protocol that a line can break, worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Rule {
    /// The line is not a JSON object, but for example a log message or a blank line.
    NotJson,
    /// The object is no message: `src`, `dest` or `body` is missing or wrong, there is another field, or `src` is not
    /// the node itself.
    MalformedEnvelope,
    /// `dest` is neither a node nor a service nor a client that ever was.
    UnknownDestination,
    /// The reply is for a client that gave up after 5 s.
    LateReply,
    /// The body of the reply does not have exactly the fields of its type.
    MalformedReply,
    /// The reply answers no request of this client, or answers it twice.
    UnexpectedReply,
}

impl Rule {
    /// The name in histories and in `docs/anomalies.md`.
    pub const fn name(self) -> &'static str {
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
