//! The types that pass between a replica and its driver: effects out, answers in, outcomes out. They are bytes and
//! numbers, independent of the store.

use std::fmt;
use std::sync::Arc;

use super::applied::AppliedChanges;
use super::pace::Pacing;
use crate::command::Outcome;
use crate::identity::Identity;
use crate::objects::Objects;
use crate::objects::place::StorePlace;
use crate::offset::Position;

/// The caller's name for a request, which comes back with its outcomes.
pub type Token = u64;

/// Another replica, by a small number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer(pub u32);

/// The settings for objects, which hold records that are too large or too old for the entries of the journal.
#[derive(Clone, Debug)]
pub struct ObjectSettings {
    /// Reads and creates the objects.
    pub objects: Arc<dyn Objects>,
    /// The time for which commands are gathered before they go on, in nanoseconds. After a pause they go at once.
    pub linger_ns: u64,
    /// The number of entries that the store keeps, at least 64. Each entry takes the place of the one this many before
    /// it.
    pub kept_entries: u64,
    /// The approximate size of the commands that stay in memory, in bytes; twice as much while they are being sorted.
    pub segment_bytes: u64,
}

/// The settings of a replica.
#[derive(Clone, Debug)]
pub struct ReplicaSettings {
    /// The instance: a number that no other start of any replica has had.
    pub instance: u64,
    /// The identity that the journal gets if there is none yet.
    pub identity: Identity,
    /// The number of other replicas.
    pub peers: u32,
    /// The seed of the jitter of retries.
    pub seed: u64,
    /// The pacing of entries under load.
    pub pacing: Pacing,
    /// The settings for objects. Without them, everything stays in the journal, and in memory.
    pub objects: Option<ObjectSettings>,
}

/// The outputs of a replica since the previous [`Replica::poll`](super::Replica::poll). Each effect, outcome, barrier
/// and change is returned once; the timeout and the failure are current state, and are returned by every call.
#[derive(Debug, Default)]
#[must_use = "effects and outcomes are returned only once"]
pub struct Ready {
    /// The I/O to start, in order.
    pub effects: Vec<Effect>,
    /// The outcomes of proposed commands that are durable and applied, in order. Those of one write batch are adjacent.
    pub outcomes: Vec<(Token, Outcome)>,
    /// The tokens of completed [read barriers](super::Replica::read_barrier).
    pub read_barriers: Vec<Token>,
    /// The logs and registers that applied entries have changed. Always empty without [`ObjectSettings`].
    pub applied: AppliedChanges,
    /// When to call [`Replica::handle_timeout`](super::Replica::handle_timeout), in nanoseconds. It replaces any
    /// earlier timeout.
    pub timeout_at_ns: Option<u64>,
    /// Why the replica has stopped for good, if it has.
    pub failure: Option<ReplicaFailure>,
}

/// An effect for the driver to carry out. It may fail, be late, or happen twice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Create a value in the store if there is none, and answer with
    /// [`Replica::handle_put`](super::Replica::handle_put).
    Put {
        /// The place of the value.
        place: StorePlace,
        /// The value.
        bytes: Arc<[u8]>,
    },
    /// Read a value, and answer with [`Replica::handle_get`](super::Replica::handle_get).
    Get {
        /// The place of the value.
        place: StorePlace,
    },
    /// Send a message to a peer, which gets it as [`Replica::handle_message`](super::Replica::handle_message).
    Tell {
        /// The receiver.
        peer: Peer,
        /// The message.
        bytes: Arc<[u8]>,
    },
}

/// The answer to [`Effect::Put`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PutAnswer {
    /// There was no value, and now there is this one.
    Created,
    /// There was a value already.
    Taken,
    /// The store did not answer, or refused.
    Unknown,
}

/// The answer to [`Effect::Get`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GetAnswer<'a> {
    /// The value.
    Found(&'a [u8]),
    /// There is no value, and never was one.
    Absent,
    /// There was a value, which has made room for a later one.
    Gone,
    /// The store did not answer.
    Unknown,
}

/// A replica has failed, and does nothing any more. Everything that was acknowledged is in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplicaFailure {
    /// The store holds something that this program cannot read, as said here.
    Unreadable(String),
    /// The entry that comes next has made room for a later one while this replica was away.
    CutOff {
        /// Its position.
        position: Position,
    },
    /// This replica was away for so long that others have taken it for dead.
    TakenForDead,
}

impl fmt::Display for ReplicaFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable(what) => f.write_str(what),
            Self::CutOff { position } => {
                write!(f, "entry {position} of the journal was removed while this replica was away")
            }
            Self::TakenForDead => {
                f.write_str("this replica was away for so long that others have taken it for dead")
            }
        }
    }
}

impl std::error::Error for ReplicaFailure {}
