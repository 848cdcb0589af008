//! Straum's engine: a durable log for many keys, of which a program can say what it promises.
//!
//! ```
//! # let folder = tempfile::tempdir()?;
//! let (mut engine, _) = straum_engine::Options::default().create(true).open(folder.path())?;
//! let offset = engine.append("orders", b"two pears")?;
//! engine.sync(straum_engine::system::now())?; // Now it survives `kill -9` and power loss, and can be read.
//! let read = engine.read("orders", offset, 1 << 20, &mut straum_engine::Budget::new(1 << 20, 0));
//! assert_eq!(read.unwrap().fetch()?.iter().next().unwrap().bytes, b"two pears");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Every change is a [`Command`]. Commands are put into one total order, the **journal**. Applying them in that order gives the
//! state, and decides their outcomes. An outcome may be shown to others when it is as durable as the storage promises: after
//! the next [`Engine::sync`].
//!
//! - [`Engine`] is one journal, in memory or on disk, for one thread. [`Options`] opens one on disk.
//! - [`Engine::read`] never waits for a disk, and its result does not hold on to the engine: any thread can fetch the records,
//!   later.
//! - [`shared::Replica`] is one process's view of a journal that many share, in a store of their choice.
//!
//! The engine is plain data and functions over a few files. It has no clock: the time comes in with [`Engine::sync`] and
//! [`Engine::set_time`]. It knows no JSON, sockets, async or randomness. [`system`] asks the operating system for the time and
//! for random numbers.
//!
//! # The words used throughout
//!
//! - **Key**: the name of a log, any text of at most 65,535 bytes.
//! - **Record**: the bytes of one append. A record takes one offset or more, and is read as a whole.
//! - **Offset**: the place of a record in its log, an integer from 0. The offset of each record is the one after those of the
//!   record before it, but clients must not rely on that.
//! - **Log**: the records of one key, in the order of their offsets.
//! - **Next offset**: the offset that the next record of a log will get (Kafka: log end offset).
//! - **High watermark**: the offset after the last record that may be read.
//! - **Start offset**: the first offset that is left; the records before it are removed (Kafka: log start offset).
//! - **Committed offset**: the offset up to which a **group** has processed a log.
//! - **Register**: a name with a value and a version.
//! - **Topic**: a register with a **topic id** and a number of **partitions**. The log of a partition has a reserved name
//!   ([`partition_log`]), and so have its **hidden logs**: its aborted-transaction index and its compacted copies. They appear with
//!   their first append, which is rejected unless the partition exists. Logs with any other name need no topic.
//! - **Producer**: a client that numbers its records, so that a retry is recognised.
//! - **Transaction**: records and committed offsets that readers find all together or not at all. A **transactional id** names its
//!   producer beyond the life of a process. A **control record** says in a log how a transaction ended. A log can be read up to its
//!   **last stable offset** without records of open transactions.
//! - **Write batch**: commands that commit together, if its **conditions** on the versions of registers hold ([`WriteBatch`]).
//! - **Batch**: write batches that become durable together. **Entry**: one batch at its **position** in the journal, or several
//!   in a shared journal. An entry takes effect whole or not at all.
//! - **Chunk**: consecutive records of one log, in one piece in memory and in files.
//!
//! On disk:
//!
//! - **Write-ahead log**: the entries in their order, in files that are called **segments**.
//! - **Sorted segment**: a file with the records of full segments, sorted by log, which replaces them. Records that are being
//!   written to one are **frozen**: their chunks do not change any more.
//! - **Slot**: the number of a log for as long as it exists. **Id**: a number that no other log ever has.
//! - **Rewriting**: replacing sorted segments by ones without the records that were truncated or whose logs were dropped.
//!
//! In a shared journal:
//!
//! - **Replica**: one process's view of it. **Peers** are the other replicas.
//! - **Instance**: a replica from its start to its end, by a number that no other has. The identity of a batch is its instance
//!   with a count.
//! - **Forward**: to give a batch to a peer, which puts it into its next entry.
//! - **Read barrier**: a read of the store, after which a replica has applied every entry that was in the journal before.
//! - **Run**: a copy of 64 consecutive entries under one key.
//! - **Data object**: records beside the journal, put together by one replica. Entries have the places of these records.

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
mod random;
mod read;
pub mod shared;
mod sorted;
mod state;
pub mod system;
mod time;

pub use chunk::budget::Budget;
pub use chunk::frames::Record;
pub use chunk::threshold::FoundRecord;
pub use command::partition_log::{partition_log, split_partition_log};
pub use command::write_batch::{Condition, WriteBatch};
pub use command::{
    Append, COPIES, Command, MAX_NAME_BYTES, MAX_NOTE_BYTES, MAX_RECORD_BYTES, MAX_VALUE_BYTES,
    OffsetCommitMode, Outcome, Producer, ProducerEpoch, RecordReference, RegisterVersion,
    TOPIC_PREFIX, TransactionEnd, TransactionPart, TransactionalProducer,
};
pub use disk::wal::Flush;
pub use engine::Engine;
pub use engine::reads::{LogBounds, LogCopies, TransactionState};
pub use errors::{JournalFailure, ReadError, Refused};
pub use files::open_error::OpenError;
#[doc(hidden)]
pub use identity::Identity;
pub use offset::{Offset, Position};
pub use options::{OpenReport, Options};
pub use read::aborted::{AbortedSearch, AbortedTransaction};
pub use read::located::{Located, LocatedRecords, StoredRecord};
pub use read::search::{Search, SearchTarget};
pub use read::{Read, Records, RecordsIter, SharedBytes};
pub use shared::Token;
pub use state::commits::CommittedOffset;
pub use state::logs::GrownLogs;
pub use state::producers::LogProducer;
pub use state::topics::StoredTopic;
pub use time::Now;
