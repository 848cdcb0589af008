//! The engine: a set of logs that change only through one journal. Writes are in this file and
//! reads in `reads.rs`. I/O is delegated to the storage.

pub(crate) mod reads;

use std::collections::VecDeque;
use std::sync::Arc;

use crate::chunk::PayloadLocation;
use crate::command::validation::validate_command;
use crate::command::write_batch::WriteBatch;
use crate::command::{Append, Command, OffsetCommitMode, Outcome};
use crate::disk::DiskStorage;
use crate::disk::wal::WalFlush;
use crate::errors::{JournalFailure, ReadError, Rejection};
use crate::files::FileSystem;
use crate::files::real::RealFileSystem;
use crate::identity::JournalId;
use crate::objects::ObjectColdStorage;
use crate::offset::Offset;
use crate::state::State;
use crate::state::logs::GrownLogIter;
use crate::time::Now;

/// A set of logs that change only through one journal.
///
/// A command is immediately visible to later commands. Its outcome may be acknowledged, and its
/// payload becomes readable, only after [`sync`](Self::sync) has returned.
#[derive(Debug)]
pub struct Engine<F: FileSystem = RealFileSystem> {
    state: State,
    storage: Storage<F>,
    /// The syncs in progress, oldest first. Invariant: their `ops` do not decrease.
    pending_syncs: VecDeque<PendingSync>,
}

#[derive(Clone, Copy, Debug)]
struct PendingSync {
    number: u32,
    /// The total number of WAL operations up to and including this sync's last one.
    ops: u64,
}

#[derive(Debug)]
enum Storage<F: FileSystem> {
    /// Memory only.
    Memory,
    Disk(Box<DiskStorage<F>>),
    /// A cluster journal, with the object storage from which older payloads are read.
    Cluster(Arc<ObjectColdStorage>),
}

impl Engine {
    /// Creates an in-memory engine. All data is lost when it is dropped.
    pub fn in_memory() -> Self {
        Self::new(State::default(), Storage::Memory)
    }
}

/// Methods for replicas of a cluster journal.
impl Engine {
    /// Creates an engine from a state whose older payloads are in object storage.
    pub(crate) fn in_cluster(state: State, object_storage: ObjectColdStorage) -> Self {
        Self::new(state, Storage::Cluster(Arc::new(object_storage)))
    }

    /// Replaces the storage from which older payloads are read.
    pub(crate) fn set_object_storage(&mut self, object_storage: ObjectColdStorage) {
        self.storage = Storage::Cluster(Arc::new(object_storage));
    }

    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    pub(crate) fn state_mut(&mut self) -> &mut State {
        &mut self.state
    }

    /// Applies a command from a journal entry.
    ///
    /// # Errors
    /// Returns a [`Rejection`] if nothing was applied.
    pub(crate) fn apply_from_entry(&mut self, command: &Command<'_>) -> Result<Outcome, Rejection> {
        if !matches!(command, Command::AppendRef(_)) {
            validate_command(command)?;
        }
        Ok(self.state.apply(command, PayloadLocation::Memory))
    }
}

impl Default for Engine {
    fn default() -> Self {
        Self::in_memory()
    }
}

/// Commands.
impl<F: FileSystem> Engine<F> {
    fn new(state: State, storage: Storage<F>) -> Self {
        Self { state, storage, pending_syncs: VecDeque::new() }
    }

    pub(crate) fn on_disk(state: State, storage: DiskStorage<F>) -> Self {
        Self::new(state, Storage::Disk(Box::new(storage)))
    }

    /// Returns the id of a journal on disk. An engine in memory has none, and
    /// [`Replica::journal_id`](crate::replica::Replica::journal_id) has that of a cluster journal.
    pub fn journal_id(&self) -> Option<JournalId> {
        let Storage::Disk(storage) = &self.storage else { return None };
        Some(storage.journal_id())
    }

    /// Appends a payload to a log and returns its offset.
    ///
    /// # Errors
    /// Returns a [`Rejection`] if nothing was appended.
    pub fn append(&mut self, log: &str, payload: &[u8]) -> Result<Offset, Rejection> {
        let outcome = self.apply(&Command::Append(Append::new(log, payload)))?;
        outcome.offset().ok_or_else(|| match outcome {
            Outcome::UnknownPartition => {
                Rejection::Invalid("the log name is reserved for a partition that does not exist")
            }
            _ => Rejection::NoCapacity("the log has run out of offsets".into()),
        })
    }

    /// Commits a group's offset for a log. The offset may move backward and need not exist.
    ///
    /// # Errors
    /// Returns a [`Rejection`] if nothing was committed.
    pub fn commit_offset(
        &mut self,
        group: &str,
        log: &str,
        offset: Offset,
    ) -> Result<(), Rejection> {
        let command = Command::CommitOffset {
            group,
            log,
            offset,
            metadata: b"",
            mode: OffsetCommitMode::Overwrite,
        };
        self.apply(&command).map(|_| ())
    }

    /// Applies a command. Its outcome may be acknowledged after the next [`sync`](Self::sync).
    ///
    /// # Errors
    /// Returns a [`Rejection`] if nothing was applied.
    pub fn apply(&mut self, command: &Command<'_>) -> Result<Outcome, Rejection> {
        let mut outcome = Outcome::Done;
        self.apply_all(std::slice::from_ref(command), |result| outcome = result)?;
        Ok(outcome)
    }

    /// Applies commands atomically, with no other command in between. Passes each outcome to
    /// `on_outcome`, in order. The outcomes may be acknowledged after the next
    /// [`sync`](Self::sync).
    ///
    /// # Errors
    /// Returns a [`Rejection`] if nothing was applied.
    pub fn apply_all(
        &mut self,
        commands: &[Command<'_>],
        on_outcome: impl FnMut(Outcome),
    ) -> Result<(), Rejection> {
        commands.iter().try_for_each(validate_command)?;
        self.apply_validated(commands, false, on_outcome)
    }

    /// Applies a write batch and returns the outcome of each command. The outcomes, including
    /// conflicts, may be acknowledged after the next [`sync`](Self::sync). A write batch whose
    /// conditions fail is not written to the WAL.
    ///
    /// # Errors
    /// Returns a [`Rejection`] if nothing was applied.
    pub fn write(&mut self, write_batch: &WriteBatch) -> Result<Vec<Outcome>, Rejection> {
        write_batch.validate()?;
        if !self.state.satisfies_conditions(write_batch.conditions()) {
            return Ok(vec![Outcome::Conflict; write_batch.len()]);
        }
        let mut commands = Vec::with_capacity(write_batch.len());
        commands.extend(write_batch.commands());
        let mut outcomes = Vec::with_capacity(write_batch.len());
        self.apply_validated(&commands, write_batch.may_use_reserve, |outcome| {
            outcomes.push(outcome);
        })?;
        Ok(outcomes)
    }

    #[inline]
    fn apply_validated(
        &mut self,
        commands: &[Command<'_>],
        may_use_reserve: bool,
        mut on_outcome: impl FnMut(Outcome),
    ) -> Result<(), Rejection> {
        if let Storage::Disk(disk) = &mut self.storage
            && !commands.iter().all(|command| self.state.is_no_op(command))
        {
            return disk.apply(&mut self.state, commands, may_use_reserve, on_outcome);
        }
        for command in commands {
            on_outcome(self.state.apply(command, PayloadLocation::Memory));
        }
        Ok(())
    }

    /// Returns the engine's current time, in Unix milliseconds.
    pub fn time_ms(&self) -> u64 {
        self.state.time_ms
    }

    /// Sets the time for subsequent commands. On disk, this has no effect while a commit group is
    /// open.
    pub fn set_time(&mut self, now: Now) {
        match &self.storage {
            Storage::Disk(disk) if disk.has_open_commit_group() => {}
            _ => self.state.set_time(now.time_ms),
        }
    }

    /// Makes all commands so far durable. On disk, they then survive `kill -9` and power loss.
    /// Returns the logs that grew, each with the number of newly readable bytes.
    ///
    /// On disk, this also runs some background maintenance: it sorts full segments, which bounds
    /// memory use, and reclaims the space of deleted payloads.
    ///
    /// # Errors
    /// Returns [`JournalFailure`] if a write or an fsync fails. No outcome since the last sync may
    /// be acknowledged, and every later command is rejected. The process must exit and recover on
    /// restart.
    pub fn sync(&mut self, now: Now) -> Result<GrownLogIter<'_>, JournalFailure> {
        // This sync covers those in progress, so it finishes them too.
        self.pending_syncs.clear();
        let (sync, _) = self.prepare_sync()?;
        self.wait_for_disk(sync)?;
        self.run_maintenance()?;
        Ok(self.publish_synced(sync, now))
    }

    /// Starts a sync of all commands so far. The returned [`WalFlush`] does the disk I/O, and can
    /// run on another thread while the engine accepts more commands. If it is never run,
    /// [`finish_sync`](Self::finish_sync) does the I/O. Returns `None` if the engine is not on
    /// disk.
    ///
    /// Several syncs may be in progress, and they reach the disk in order. Each holds at least 2
    /// MiB of memory until it is finished.
    ///
    /// # Errors
    /// Same as [`sync`](Self::sync).
    pub fn begin_sync(&mut self) -> Result<Option<WalFlush<F>>, JournalFailure> {
        let (sync, flush) = self.prepare_sync()?;
        debug_assert!(self.pending_syncs.back().is_none_or(|previous| previous.ops <= sync.ops));
        self.pending_syncs.push_back(sync);
        Ok(flush)
    }

    fn prepare_sync(&mut self) -> Result<(PendingSync, Option<WalFlush<F>>), JournalFailure> {
        let flush = match &mut self.storage {
            Storage::Disk(disk) => Some(disk.begin_sync()?),
            Storage::Memory | Storage::Cluster(_) => None,
        };
        let ops = flush.as_ref().map_or(0, |flush| flush.ops);
        Ok((PendingSync { number: self.state.logs.begin_sync(), ops }, flush))
    }

    /// Finishes the oldest sync in progress. This is like [`sync`](Self::sync) for the commands
    /// that preceded it, but leaves maintenance to [`run_maintenance`](Self::run_maintenance).
    ///
    /// # Errors
    /// Same as [`sync`](Self::sync).
    pub fn finish_sync(&mut self, now: Now) -> Result<GrownLogIter<'_>, JournalFailure> {
        let fallback = PendingSync { number: self.state.logs.last_sync_number(), ops: 0 };
        let sync = self.pending_syncs.pop_front().unwrap_or(fallback);
        self.wait_for_disk(sync)?;
        Ok(self.publish_synced(sync, now))
    }

    fn wait_for_disk(&mut self, sync: PendingSync) -> Result<(), JournalFailure> {
        match &mut self.storage {
            Storage::Disk(disk) => disk.finish_sync(sync.ops),
            Storage::Memory | Storage::Cluster(_) => Ok(()),
        }
    }

    /// Continues sorting a full segment, if there is one, and reclaims the space of deleted
    /// payloads. The amount of work is proportional to the bytes written.
    ///
    /// Call this once per sync, ideally while a [`WalFlush`] is waiting for the disk. Before it
    /// replaces or deletes segments, it makes all commands so far durable.
    ///
    /// # Errors
    /// Same as [`sync`](Self::sync).
    pub fn run_maintenance(&mut self) -> Result<(), JournalFailure> {
        self.run_maintenance_until(|| false)
    }

    /// Like [`run_maintenance`](Self::run_maintenance), but leaves the rest of the sorting to later
    /// calls once `should_stop` returns true. If a segment fills up before the previous one is
    /// sorted, a write has to finish that work.
    ///
    /// # Errors
    /// Same as [`sync`](Self::sync).
    pub fn run_maintenance_until(
        &mut self,
        should_stop: impl Fn() -> bool,
    ) -> Result<(), JournalFailure> {
        match &mut self.storage {
            Storage::Disk(disk) => disk.run_maintenance(&mut self.state, &should_stop),
            Storage::Memory | Storage::Cluster(_) => Ok(()),
        }
    }

    /// Checks that the data directory was not emptied or replaced while in use. Writes would
    /// otherwise go on into a file that no restart finds. Call this about once per second; it waits
    /// for the syncs in progress.
    ///
    /// # Errors
    /// Same as [`sync`](Self::sync), or a [data loss](JournalFailure::is_data_loss).
    pub fn verify_end(&mut self) -> Result<(), JournalFailure> {
        match &mut self.storage {
            Storage::Disk(disk) => disk.verify_end(),
            Storage::Memory | Storage::Cluster(_) => Ok(()),
        }
    }

    /// Appends an empty entry before a clean shutdown. Recovery takes a corrupt last entry for a
    /// torn write, so this makes corruption of the entry before it detectable. The empty entry is
    /// durable after the next [`sync`](Self::sync), and is omitted if the disk is full.
    pub fn mark_shutdown(&mut self) {
        if matches!(&self.storage, Storage::Disk(disk) if !disk.is_active_segment_empty()) {
            self.apply(&Command::NO_OP).ok();
        }
    }

    fn publish_synced(&mut self, sync: PendingSync, now: Now) -> GrownLogIter<'_> {
        self.set_time(now);
        self.state.logs.finish_sync(sync.number)
    }

    /// Returns the number of bytes that the next sync has to write. Sync after a few MiB: a larger
    /// sync is no faster and uses more memory.
    pub fn unsynced_bytes(&self) -> usize {
        match &self.storage {
            Storage::Disk(disk) => disk.unsynced_bytes(),
            Storage::Memory | Storage::Cluster(_) => 0,
        }
    }

    /// Returns whether further syncs, even empty ones, would advance background maintenance.
    pub fn has_pending_maintenance(&self) -> bool {
        matches!(&self.storage, Storage::Disk(disk) if disk.has_pending_maintenance())
    }

    /// Returns why there is no disk space for new payloads, or `None` if there is. Maintenance
    /// notices when space has been freed.
    pub fn disk_full_reason(&self) -> Option<&str> {
        match &self.storage {
            Storage::Disk(disk) => disk.full_reason(),
            Storage::Memory | Storage::Cluster(_) => None,
        }
    }

    /// Takes the errors of the reads that maintenance has stepped over since the last call.
    pub fn take_read_errors(&mut self) -> Vec<ReadError> {
        match &mut self.storage {
            Storage::Disk(disk) => disk.take_read_errors(),
            Storage::Memory | Storage::Cluster(_) => Vec::new(),
        }
    }

    /// Takes the warnings for the operator that have accumulated since the last call, one sentence
    /// each.
    pub fn take_warnings(&mut self) -> Vec<String> {
        match &mut self.storage {
            Storage::Disk(disk) => disk.take_warnings(),
            Storage::Memory | Storage::Cluster(_) => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::budget::ReadBudget;
    use crate::command::{MAX_NAME_BYTES, MAX_PAYLOAD_BYTES, ProducerSequence};

    const NOW: Now = Now { time_ms: 1_000, elapsed_ms: 0 };

    fn read(engine: &Engine, log: &str, from: Offset) -> Vec<(Offset, Vec<u8>)> {
        let Some(read) = engine.read(log, from, u64::MAX, &mut ReadBudget::new(u64::MAX, 0)) else {
            return Vec::new();
        };
        let payloads = read.fetch().unwrap();
        payloads.iter().map(|payload| (payload.offset, payload.bytes.to_vec())).collect()
    }

    #[test]
    fn sync_reports_grown_logs_and_makes_payloads_readable() {
        let mut engine = Engine::in_memory();
        for log_name in ["a", "b", "a"] {
            engine.append(log_name, b"m").unwrap();
        }
        assert_eq!(read(&engine, "a", 0), []);
        let grown: Vec<_> = engine
            .sync(NOW)
            .unwrap()
            .map(|(log_name, bytes)| (log_name.to_owned(), bytes))
            .collect();
        assert_eq!(grown, [("a".to_owned(), 2), ("b".to_owned(), 1)]);
        engine.append("a", b"n").unwrap();
        assert_eq!(read(&engine, "a", 0).len(), 2);
        assert_eq!(engine.sync(NOW).unwrap().count(), 1);
        assert_eq!(engine.sync(NOW).unwrap().count(), 0);
        assert_eq!(read(&engine, "a", 2), [(2, b"n".to_vec())]);
    }

    #[test]
    fn sync_does_not_advance_log_that_reused_deleted_slot() {
        let mut engine = Engine::in_memory();
        engine.append("dropped", b"m").unwrap();
        engine.append("other", b"m").unwrap();
        engine.begin_sync().unwrap();
        engine.apply(&Command::DeleteLog { log: "dropped" }).unwrap();
        engine.append("new", b"m").unwrap();
        assert_eq!(engine.finish_sync(NOW).unwrap().collect::<Vec<_>>(), [("other", 1)]);
        assert_eq!(engine.bounds("new").unwrap().high_watermark, 0);
        assert_eq!(engine.sync(NOW).unwrap().collect::<Vec<_>>(), [("new", 1)]);
    }

    #[test]
    fn outcomes_are_decided_in_order() {
        let mut engine = Engine::in_memory();
        let set = |value| Command::SetRegister { name: "r", value: Some(value) };
        let append = Command::Append(Append::new("k", b"m"));
        let mut write_batch = WriteBatch::from_iter([set(b"x"), set(b"y"), append]);
        write_batch.require_version("r", 0);
        let outcomes = engine.write(&write_batch).unwrap();
        assert_eq!(
            outcomes,
            [Outcome::RegisterSet(1), Outcome::RegisterSet(2), Outcome::Appended(0)]
        );
        assert_eq!(engine.write(&write_batch).unwrap(), [Outcome::Conflict; 3]);
        assert_eq!(engine.register("r"), Some((2, &b"y"[..])));
    }

    #[test]
    fn truncate_from_works_at_any_offset() {
        let mut engine = Engine::in_memory();
        for n in 0..5_000_u32 {
            engine.append("k", &n.to_le_bytes()).unwrap();
        }
        engine.sync(NOW).unwrap();
        for end in [0, 1, 17, 2_500, 4_999, 5_000, u64::MAX] {
            let read = engine.read("k", 3, u64::MAX, &mut ReadBudget::new(u64::MAX, 0)).unwrap();
            let mut payloads = read.fetch().unwrap();
            payloads.truncate_from(end);
            let offsets: Vec<_> = payloads.iter().map(|payload| payload.offset).collect();
            assert_eq!(offsets, (3..end.min(5_000)).collect::<Vec<_>>());
            assert_eq!(payloads.is_empty(), offsets.is_empty());
        }
    }

    #[test]
    fn only_first_payload_may_exceed_budget() {
        let mut engine = Engine::in_memory();
        for log in ["a", "b", "c"] {
            engine.append(log, &[0; 1_000]).unwrap();
        }
        engine.sync(NOW).unwrap();
        let mut budget = ReadBudget::new(10, 24);
        assert!(engine.read("none", 0, 10, &mut budget).is_none());
        assert!(engine.read("a", 1, 10, &mut budget).is_none());
        assert!(engine.read("b", 0, 10, &mut budget).is_some());
        assert!(engine.read("c", 0, 10, &mut budget).is_none());
    }

    #[test]
    fn unused_budget_carries_over_to_next_log() {
        let mut engine = Engine::in_memory();
        for log in ["a", "a", "b", "b"] {
            engine.append(log, &[0; 10]).unwrap();
        }
        engine.sync(NOW).unwrap();
        let mut budget = ReadBudget::new(30, 0);
        engine.read("a", 0, 15, &mut budget).unwrap();
        assert_eq!(budget.remaining_bytes(), 20);
        let read = engine.read("b", 0, u64::MAX, &mut budget).unwrap().fetch().unwrap();
        assert_eq!(read.iter().count(), 2);
    }

    #[test]
    fn deleted_log_restarts_at_zero_and_keeps_committed_offsets() {
        let mut engine = Engine::in_memory();
        engine.append("k", b"old").unwrap();
        engine.commit_offset("g", "k", 1).unwrap();
        engine.commit_offset("g", "other", 5).unwrap();
        engine.commit_offset("late", "k", 1).unwrap();
        assert_eq!(engine.groups().collect::<Vec<_>>(), ["g", "late"]);
        assert_eq!(engine.apply(&Command::DeleteLog { log: "k" }).unwrap(), Outcome::Done);
        assert_eq!(engine.apply(&Command::DeleteLog { log: "k" }).unwrap(), Outcome::NotFound);
        assert_eq!(
            engine.committed_offsets("g").map(|(log, _)| log).collect::<Vec<_>>(),
            ["k", "other"]
        );
        assert_eq!(engine.append("k", b"new").unwrap(), 0);
        engine.sync(NOW).unwrap();
        assert_eq!(read(&engine, "k", 0), [(0, b"new".to_vec())]);
    }

    #[test]
    fn advancing_offset_commit_is_capped_and_monotonic() {
        let mut engine = Engine::in_memory();
        let advance = |engine: &mut Engine, offset| {
            let mode = OffsetCommitMode::Advance;
            let commit = Command::CommitOffset { group: "", log: "k", offset, metadata: b"", mode };
            engine.apply(&commit).unwrap();
            engine.committed_offset("", "k").map(|committed| committed.offset)
        };
        assert_eq!(advance(&mut engine, 3), None);
        for _ in 0..5 {
            engine.append("k", b"m").unwrap();
        }
        assert_eq!(advance(&mut engine, 2), Some(2));
        assert_eq!(advance(&mut engine, 1), Some(2));
        assert_eq!(advance(&mut engine, 900), Some(4));
        engine.commit_offset("", "k", 1).unwrap();
        assert_eq!(engine.committed_offset("", "k").unwrap().offset, 1);
    }

    #[test]
    fn oversized_or_invalid_command_is_rejected_without_effect() {
        let mut engine = Engine::in_memory();
        let too_large = vec![0; MAX_PAYLOAD_BYTES + 1];
        let message = engine.append("k", &too_large).unwrap_err().to_string();
        assert_eq!(message, "the payload is too large: 1073741825 bytes, the limit is 1073741824");
        let too_long = "k".repeat(MAX_NAME_BYTES + 1);
        assert!(matches!(engine.append(&too_long, b"m"), Err(Rejection::TooLarge { .. })));
        let invalid = Command::Append(Append { count: 0, ..Append::new("k", b"m") });
        let good = Command::Append(Append::new("k", b"m"));
        let result = engine.apply_all(&[good, invalid], |_| panic!("no command should be applied"));
        assert!(matches!(result, Err(Rejection::Invalid(_))));
        let result = engine.write(&WriteBatch::from_iter([good, invalid, good]));
        assert!(matches!(result, Err(Rejection::Invalid(_))));
        let mut write_batch = WriteBatch::from(good);
        write_batch.push_append(&Append::new("k", b""), too_large.into());
        assert!(matches!(
            engine.write(&write_batch),
            Err(Rejection::TooLarge { part: "payload", .. })
        ));
        let mut write_batch = WriteBatch::from(good);
        write_batch.require_version(&too_long, 0);
        assert!(matches!(
            engine.write(&write_batch),
            Err(Rejection::TooLarge { part: "name", .. })
        ));
        assert_eq!(engine.log_names().count(), 0);
    }

    #[test]
    fn expired_producer_may_start_at_any_sequence_number() {
        let mut engine = Engine::in_memory();
        let append = |engine: &mut Engine, first_sequence| {
            let producer = Some(ProducerSequence { id: 9, epoch: 0, first_sequence });
            let payload = Append { producer, ..Append::new("k", b"m") };
            engine.apply(&Command::Append(payload)).unwrap()
        };
        assert_eq!(append(&mut engine, 5), Outcome::Appended(0));
        assert_eq!(append(&mut engine, 5), Outcome::Duplicate(0));
        assert_eq!(append(&mut engine, 7), Outcome::OutOfOrder);
        let expiration = crate::Expiration { time_ms: 1_000, max_count: 1 };
        engine.apply(&Command::ExpireProducers(expiration)).unwrap();
        assert_eq!(append(&mut engine, 7), Outcome::Appended(1));
    }
}
