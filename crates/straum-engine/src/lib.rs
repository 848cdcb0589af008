//! Straum's storage engine: a set of named, append-only logs with explicit durability guarantees.
//!
//! ```
//! # let dir = tempfile::tempdir()?;
//! let (mut engine, _) = straum_engine::Options::default().create(true).open(dir.path())?;
//! let offset = engine.append("orders", b"two pears")?;
//! // After the sync, the payload is readable and survives `kill -9` and power loss.
//! engine.sync(straum_engine::system::now())?;
//! let mut budget = straum_engine::ReadBudget::new(1 << 20, 0);
//! let plan = engine.read("orders", offset, 1 << 20, &mut budget);
//! assert_eq!(plan.unwrap().fetch()?.iter().next().unwrap().bytes, b"two pears");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Every change is a [`Command`]. The **journal** puts all commands into a total order. Applying
//! them in that order produces the state and determines each command's outcome. An outcome may be
//! acknowledged only once it is durable, that is, after the next [`Engine::sync`].
//!
//! - [`Engine`] is a single-threaded journal, in memory or on disk. [`Options`] opens one on disk.
//! - [`Engine::read`] never blocks on I/O. It returns a plan that does not borrow the engine, so
//!   any thread can fetch the payloads later.
//! - [`shared::Replica`] is one process's view of a journal that many processes share through a
//!   store of their choice.
//! - [`admin`] verifies, repairs and copies a stored journal.
//!
//! The engine is deterministic. It has no clock: the caller passes the time to [`Engine::sync`] and
//! [`Engine::set_time`]. It uses no JSON, sockets, async runtime or randomness. Only [`system`]
//! asks the operating system for the time and for random numbers.
//!
//! # Glossary
//!
//! - **Log**: a sequence of payloads, ordered by offset. It is identified by its **log name**, a
//!   string of at most 65,535 bytes.
//! - **Payload**: the bytes of one append, such as a Kafka record batch or a Maelstrom message. A
//!   payload occupies one or more offsets and is always read whole.
//! - **Offset**: an integer, starting at 0, that locates a payload in its log. Offsets are
//!   contiguous, but clients must not rely on that.
//! - **Next offset**: the offset that the next payload of a log will get (Kafka: log end offset).
//! - **High watermark**: the offset after the last readable payload.
//! - **Start offset**: the first retained offset; earlier payloads have been truncated (Kafka: log
//!   start offset).
//! - **Committed offset**: the offset up to which a **group** has processed a log.
//! - **Share-partition**: a **share group**'s progress in a log whose offsets it finishes one by
//!   one. Offsets that it has acquired and not finished are **in flight**.
//! - **Register**: a named, versioned value.
//! - **Compacted prefix**: a log that holds the payloads that survived compaction, and replaces the
//!   beginning of another log.
//! - **Topic**: a register that holds a **topic id** and a number of **partitions**. A partition's
//!   log has a reserved name ([`partition_log`]), as do its **hidden logs**: the
//!   aborted-transaction index and the compacted prefix. These logs are created by their first
//!   append, which is rejected unless the partition exists. Logs with any other name need no topic.
//! - **Producer**: a client that attaches sequence numbers to its payloads, so that retries are
//!   deduplicated.
//! - **Transaction**: payloads and offset commits that become visible atomically. A **transactional
//!   id** identifies the producer across restarts. A **control record** marks the end of a
//!   transaction in a log. Below its **last stable offset**, a log has no payloads of open
//!   transactions.
//! - **Write batch**: commands that are applied atomically, provided that the write batch's
//!   **conditions** on register versions hold ([`WriteBatch`]).
//! - **Commit group**: write batches that become durable together.
//! - **Entry**: one commit group (in a shared journal, one or more) at a **position** in the
//!   journal. An entry takes effect atomically, and records the checksum of its **predecessor**.
//! - **Chunk**: consecutive payloads of one log, stored contiguously in memory and in files.
//!
//! On disk:
//!
//! - **Write-ahead log** (WAL): the entries in order, split into files called **segments**.
//! - **Sorted segment**: a file that replaces full WAL segments and holds their payloads, sorted by
//!   log. Payloads that are being written to a sorted segment are **frozen**: their chunks no
//!   longer change.
//! - **Slot**: a log's index in the log table. It is reused after the log is deleted, whereas a
//!   **log id** is never reused.
//! - **Segment rewrite**: replacing sorted segments with one that omits truncated payloads and
//!   deleted logs.
//!
//! In a shared journal:
//!
//! - **Replica**: one process's view of the journal. Its **peers** are the other replicas.
//! - **Instance**: one run of a replica, from startup to shutdown, with a unique id. A commit group
//!   is identified by its instance and a sequence number.
//! - **Forwarding**: sending a commit group to a peer, which includes it in its next entry.
//! - **Read barrier**: a read of the store after which a replica has applied every entry that was
//!   in the journal when the read started.
//! - **Run**: a copy of 64 consecutive entries under one object key.
//! - **Data object**: an object in which one replica stores payloads outside the journal. Entries
//!   refer to these payloads by location.

pub mod admin;
mod bytes;
mod chunk;
mod command;
mod disk;
mod engine;
mod errors;
#[doc(hidden)]
pub mod files;
mod identity;
mod lock;
mod objects;
mod offset;
mod options;
#[doc(hidden)]
pub mod platform;
mod predecessor;
mod random;
mod read;
pub mod shared;
mod sorted;
mod state;
pub mod system;
mod time;

pub use chunk::budget::ReadBudget;
pub use chunk::frames::Payload;
pub use chunk::threshold::PayloadMatch;
pub use command::partition_log::{partition_log, split_partition_log};
pub use command::share::{
    DeadLetters, DeliveryRules, LockSelector, MAX_SHARE_MEMBER_BYTES, ShareAction, ShareCommand,
    ShareRanges, Transition,
};
pub use command::write_batch::{Condition, WriteBatch};
pub use command::{
    Append, COMPACTED_PREFIX, Command, Expiration, MAX_CHECKPOINT_BYTES, MAX_NAME_BYTES,
    MAX_PAYLOAD_BYTES, MAX_VALUE_BYTES, OffsetCommitMode, Outcome, PayloadRef, ProducerEpoch,
    ProducerSequence, RegisterVersion, TOPIC_PREFIX, TransactionEnd, TransactionParticipant,
    TransactionalProducer,
};
pub use disk::wal::WalFlush;
pub use engine::Engine;
pub use engine::reads::{CompactedPrefixInfo, LogBounds, TransactionState};
pub use errors::{JournalFailure, ReadError, Rejection, SearchError};
pub use files::open_error::OpenError;
#[doc(hidden)]
pub use identity::JournalId;
pub use offset::{Offset, Position};
pub use options::{OpenReport, Options};
pub use read::aborted::{AbortedIndexTrim, AbortedTransaction, AbortedTransactionSearch};
pub use read::located::{LocatedPart, LocatedPayloads, StoredPayload};
pub use read::search::{SearchPlan, SearchTarget};
pub use read::{Payloads, PayloadsIter, ReadPlan, SharedBytes};
pub use shared::RequestToken;
pub use state::committed_offsets::CommittedOffset;
pub use state::logs::GrownLogIter;
pub use state::memory::{StateSize, TransactionGrowth};
pub use state::producers::LogProducer;
pub use state::shares::{RecordState, ShareLock, SharePartition, ShareRun};
pub use state::topics::StoredTopic;
pub use time::Now;
