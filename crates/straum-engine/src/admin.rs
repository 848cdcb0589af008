//! Verifies, repairs, copies and dumps a stored journal, in a directory or in a bucket.
//!
//! Unlike recovery, which stops at the first problem, everything here starts from a `View`: the
//! most that can be read. A view is a sequence of parts (sorted segments, then the replayed
//! entries) and the state at their end. Opening one takes no lock and writes nothing, so brokers
//! may be running.
//!
//! - [`verify`] walks all payloads of a view, and finds the offsets that have none.
//! - [`Assessment::repair`] rewrites the affected segments with placeholders for those offsets.
//! - [`copy()`] appends the payloads that another storage lacks to that storage, as new segments.

mod copy;
mod dump;
mod entries;
mod output;
mod repair;
mod replay;
mod storage;
mod verify;
mod view;
mod walk;

use std::collections::HashMap;
use std::ops::Range;
use std::{fmt, io};

use crate::command::partition_log::owning_partition;
use crate::command::{ABORTED_INDEX_SUFFIX, COMPACTED_PREFIX, TOPIC_PREFIX};
use crate::errors::ReadError;
use crate::files::open_error::OpenError;
use crate::offset::{Offset, Position};
use crate::state::State;

pub use copy::{CopyReport, ORIGIN_REGISTER, copy};
pub use dump::{DumpItem, dump};
pub use storage::{Bucket, Storage, StoredEntry};
pub use verify::{Assessment, verify};

/// A callback that receives the payload bytes processed so far, and an estimate of the total.
pub type Progress<'a> = &'a (dyn Fn(u64, u64) + Sync);

/// What a repair has to know about payloads and topics, which are opaque to the engine.
#[derive(Clone, Debug)]
pub struct RecordFormat {
    /// A payload that readers skip, however many offsets it occupies.
    pub placeholder: Vec<u8>,
    /// Builds the control record that aborts the transaction of a producer id.
    pub abort_marker: fn(u64) -> Vec<u8>,
    /// Returns the producer id and the role of a payload, or `None` if it is not transactional.
    pub transaction_role: fn(&[u8]) -> Option<(u64, TransactionRole)>,
    /// The metadata of a topic that is recreated because only its definition was lost.
    pub topic_metadata: Vec<u8>,
    /// Returns whether a register belongs to a client's session. Such registers depend on each
    /// other, so a repair deletes all of them if it may have lost a change to any.
    pub is_session_register: fn(&str) -> bool,
}

/// The role of a payload in a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionRole {
    /// It holds records.
    Data,
    /// It is the control record of a commit.
    Commit,
    /// It is the control record of an abort.
    Abort,
}

/// The findings of [`verify`]. The losses are exactly what a repair gives up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The corrupt and missing files. If there are none, all other findings are empty too.
    pub damage: Vec<Damage>,
    /// The offsets whose payloads cannot be recovered, ordered by log.
    pub losses: Vec<(LogName, Range<Offset>)>,
    /// The journal entries that are lost, or the first that could not be replayed. Any changes that
    /// they made to registers, committed offsets and transactions may be lost.
    pub lost_entries: Vec<Range<Position>>,
    /// Whether lost entries may have appended payloads of which no evidence survives. A repair
    /// cannot reserve their offsets.
    pub has_unknown_losses: bool,
    /// Whether the journal may have had two histories, of which a repair keeps one. Where they
    /// diverged is unknown, so `losses` lacks the offsets that both have assigned.
    pub may_have_forked: bool,
    /// Whether a lost entry may have compacted a log, whose records before its start offset are then
    /// lost. What survives does not tell that from a truncation.
    pub may_lack_compacted_records: bool,
    /// The offsets that a repair replaces with the output of a compaction, because that has lost
    /// less. A lost entry may have done the same, or else the compaction had been abandoned.
    pub compactions: Vec<(LogName, Range<Offset>)>,
    /// The topics that a repair truncates, compacts or deletes as a surviving entry says, although
    /// the brokers may have rejected that because of a lost one.
    pub doubtful_deletions: Vec<String>,
    /// The names under which a repair recreates topics whose definition was lost.
    pub recovered_topics: Vec<String>,
    /// The size of the retained payloads, in bytes.
    pub size_bytes: u64,
}

/// A file or object that is corrupt or missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The file name or object key.
    pub file: String,
    /// What is wrong with it, as a predicate: "is missing".
    pub problem: String,
}

impl Damage {
    fn new(file: impl Into<String>, problem: impl Into<String>) -> Self {
        Self { file: file.into(), problem: problem.into() }
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.file, self.problem)
    }
}

/// A log, named as its users know it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogName {
    /// The topic's name, or its id in hexadecimal if it was deleted. For a log without a topic,
    /// this is the log name.
    pub topic: String,
    /// The partition, or `None` for a log without a topic.
    pub partition: Option<u32>,
    /// The kind of hidden log, or `None` for the partition's main log.
    pub hidden: Option<&'static str>,
}

impl fmt::Display for LogName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.topic)?;
        self.partition.map_or(Ok(()), |partition| write!(f, "-{partition}"))?;
        self.hidden.map_or(Ok(()), |hidden| write!(f, " ({hidden})"))
    }
}

/// The names of a state's topics, by id.
struct TopicNames<'a>(HashMap<u128, &'a str>);

impl<'a> TopicNames<'a> {
    fn new(state: &'a State) -> Self {
        let topics = state.topics().map(|(name, topic)| (topic.id, &name[TOPIC_PREFIX.len()..]));
        Self(topics.collect())
    }

    fn name_log(&self, log: &str) -> LogName {
        let Some((id, partition)) = owning_partition(log) else {
            return LogName { topic: log.into(), partition: None, hidden: None };
        };
        let hidden = match log {
            _ if log.ends_with(ABORTED_INDEX_SUFFIX) => Some("aborted transactions"),
            _ if log.contains(COMPACTED_PREFIX) => Some("compacted"),
            _ => None,
        };
        let topic = self.0.get(&id).map_or_else(|| format!("{id:032x}"), |name| (*name).into());
        LogName { topic, partition: Some(partition), hidden }
    }
}

/// The reason why an operation failed. It can be run again, and has lost nothing.
#[derive(Debug)]
#[non_exhaustive]
pub enum AdminError {
    /// A storage is inaccessible, empty, incomplete or of another format version.
    Storage(OpenError),
    /// The source of a copy has lost data.
    CorruptSource(Damage),
    /// The destination of a copy is corrupt.
    CorruptDestination(Damage),
    /// The destination holds something other than an unmodified copy of the source.
    ForeignDestination,
    /// The source has lost or replaced payloads that an earlier run copied.
    DivergedSource,
    /// Another process is writing to the storage.
    InUse,
    /// Something has become unreadable since it was verified.
    Unstable,
    /// A bucket's segment list would exceed its size limit.
    TooManySegments,
}

impl fmt::Display for AdminError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Storage(error) => error.fmt(f),
            Self::CorruptSource(damage) => write!(f, "the source has lost data: {damage}"),
            Self::CorruptDestination(damage) => write!(f, "the destination is corrupt: {damage}"),
            Self::ForeignDestination => f.write_str(
                "the destination is not an earlier copy of this source (a restored cluster is a new \
                 source), or a broker has written to it",
            ),
            Self::DivergedSource => {
                f.write_str("the source was repaired, rolled back or replaced since the last copy")
            }
            Self::InUse => f.write_str("a broker, a copy or a repair is writing to the storage"),
            Self::Unstable => {
                f.write_str("records have become unreadable since they were verified")
            }
            Self::TooManySegments => f.write_str("there are too many segments for one bucket"),
        }
    }
}

impl std::error::Error for AdminError {}

impl From<OpenError> for AdminError {
    fn from(error: OpenError) -> Self {
        Self::Storage(error)
    }
}

impl From<ReadError> for AdminError {
    fn from(error: ReadError) -> Self {
        Self::Storage(error.into())
    }
}

type Result<T> = std::result::Result<T, AdminError>;

/// Returns a function that wraps an I/O error with the name of the file.
fn io_error(file: &str) -> impl Fn(io::Error) -> AdminError {
    move |error| AdminError::Storage(OpenError::Io { file: file.into(), error })
}
