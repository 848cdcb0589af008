//! The engine: many logs that change only through one journal. This file has all changes, `reads.rs` all reads. I/O is
//! left to the storage.

pub(crate) mod reads;

use std::collections::VecDeque;
use std::sync::Arc;

use crate::chunk::RecordLocation;
use crate::command::limits::check;
use crate::command::write_batch::WriteBatch;
use crate::command::{Append, Command, OffsetCommitMode, Outcome};
use crate::disk::DiskStorage;
use crate::disk::wal::Flush;
use crate::errors::{JournalFailure, Refused};
use crate::files::Files;
use crate::files::real::RealFiles;
use crate::objects::ObjectStorage;
use crate::offset::Offset;
use crate::state::State;
use crate::state::logs::GrownLogs;
use crate::time::Now;

/// Many logs that change only through one journal.
///
/// A command takes effect at once for the commands after it. Its outcome may be shown to others when
/// [`sync`](Self::sync) has returned, and only then can its records be read.
#[derive(Debug)]
pub struct Engine<F: Files = RealFiles> {
    state: State,
    storage: Storage<F>,
    /// The syncs that have begun, the oldest first.
    begun: VecDeque<BegunSync>,
}

#[derive(Clone, Copy, Debug)]
struct BegunSync {
    number: u32,
    /// The number of all steps on the disk, up to its last one.
    steps: u64,
}

#[derive(Debug)]
enum Storage<F: Files> {
    /// Memory only.
    Memory,
    Disk(Box<DiskStorage<F>>),
    /// A store that many replicas share. Older records are read from there.
    Shared(Arc<ObjectStorage>),
}

impl Engine {
    /// An engine in memory. Everything is gone when it is dropped.
    pub fn in_memory() -> Self {
        Self::new(State::default(), Storage::Memory)
    }
}

/// Methods for replicas of a shared journal.
impl Engine {
    /// An engine with a state. Its older records are in the object store.
    pub(crate) fn shared(state: State, stored: ObjectStorage) -> Self {
        Self::new(state, Storage::Shared(Arc::new(stored)))
    }

    /// Replaces the storage of older records.
    pub(crate) fn store_at(&mut self, stored: ObjectStorage) {
        self.storage = Storage::Shared(Arc::new(stored));
    }

    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    pub(crate) fn state_mut(&mut self) -> &mut State {
        &mut self.state
    }

    /// Applies a command of an entry.
    ///
    /// # Errors
    /// [`Refused`]; nothing has changed.
    pub(crate) fn apply_from_entry(&mut self, command: &Command<'_>) -> Result<Outcome, Refused> {
        if !matches!(command, Command::AppendReference(_)) {
            check(command)?;
        }
        Ok(self.state.apply(command, RecordLocation::Memory))
    }
}

impl Default for Engine {
    fn default() -> Self {
        Self::in_memory()
    }
}

/// Commands.
impl<F: Files> Engine<F> {
    fn new(state: State, storage: Storage<F>) -> Self {
        Self { state, storage, begun: VecDeque::new() }
    }

    pub(crate) fn on_disk(state: State, storage: DiskStorage<F>) -> Self {
        Self::new(state, Storage::Disk(Box::new(storage)))
    }

    /// Appends a record to the log of a key and returns its offset.
    ///
    /// # Errors
    /// [`Refused`]; nothing was appended.
    pub fn append(&mut self, log: &str, record: &[u8]) -> Result<Offset, Refused> {
        let outcome = self.apply(&Command::Append(Append::record(log, record)))?;
        outcome.offset().ok_or_else(|| match outcome {
            Outcome::UnknownPartition => {
                Refused::Malformed("the log name is reserved for a partition that does not exist")
            }
            _ => Refused::Full("the log has no more offsets".into()),
        })
    }

    /// Commits a group's offset in a log. The offset may go back, and need not exist.
    ///
    /// # Errors
    /// [`Refused`]; nothing was recorded.
    pub fn commit(&mut self, group: &str, log: &str, offset: Offset) -> Result<(), Refused> {
        let command =
            Command::Commit { group, log, offset, metadata: b"", mode: OffsetCommitMode::Set };
        self.apply(&command).map(|_| ())
    }

    /// Carries a command out. Its outcome may be shown after the next [`sync`](Self::sync).
    ///
    /// # Errors
    /// [`Refused`]; nothing has changed.
    pub fn apply(&mut self, command: &Command<'_>) -> Result<Outcome, Refused> {
        let mut outcome = Outcome::Done;
        self.apply_all(std::slice::from_ref(command), |decided| outcome = decided)?;
        Ok(outcome)
    }

    /// Carries commands out, all of them or none, and nothing else between them. The outcome of each is given to
    /// `outcome`, in their order, and may be shown after the next [`sync`](Self::sync).
    ///
    /// # Errors
    /// [`Refused`]; nothing has changed.
    pub fn apply_all(
        &mut self,
        commands: &[Command<'_>],
        outcome: impl FnMut(Outcome),
    ) -> Result<(), Refused> {
        commands.iter().try_for_each(check)?;
        self.apply_checked(commands, outcome)
    }

    /// Applies a write batch, and returns the outcome of each command. The outcomes may be shown after the next
    /// [`sync`](Self::sync), conflicts too. A batch whose conditions fail is not written to the write-ahead log.
    ///
    /// # Errors
    /// [`Refused`]; nothing has changed.
    pub fn write(&mut self, batch: &WriteBatch) -> Result<Vec<Outcome>, Refused> {
        batch.check()?;
        if !self.state.satisfies(batch.conditions()) {
            return Ok(vec![Outcome::Conflict; batch.len()]);
        }
        let mut commands = Vec::with_capacity(batch.len());
        commands.extend(batch.commands());
        let mut outcomes = Vec::with_capacity(batch.len());
        self.apply_checked(&commands, |outcome| outcomes.push(outcome))?;
        Ok(outcomes)
    }

    #[inline]
    fn apply_checked(
        &mut self,
        commands: &[Command<'_>],
        mut outcome: impl FnMut(Outcome),
    ) -> Result<(), Refused> {
        if let Storage::Disk(disk) = &mut self.storage
            && !commands.iter().all(|command| self.state.is_done_already(command))
        {
            return disk.apply(&mut self.state, commands, outcome);
        }
        for command in commands {
            outcome(self.state.apply(command, RecordLocation::Memory));
        }
        Ok(())
    }

    /// The time of the newest change, in milliseconds since 1970.
    pub fn time_ms(&self) -> u64 {
        self.state.time_ms
    }

    /// Sets the time of the commands to come. Commands that wait for a sync keep theirs.
    pub fn set_time(&mut self, now: Now) {
        match &self.storage {
            Storage::Disk(disk) if disk.has_open_batch() => {}
            _ => self.state.set_time(now.time_ms),
        }
    }

    /// Makes every command so far as durable as the storage promises: on disk, it survives `kill -9` and power loss.
    /// Returns the logs that grew, each with the bytes of the records that can be read since.
    ///
    /// On disk, this also does some of the work that keeps memory small: it sorts full segments, and frees the
    /// space of deleted records.
    ///
    /// # Errors
    /// [`JournalFailure`]. No outcome since the last sync may be shown, and every later command is refused. The
    /// process must end, and recover when it starts again.
    pub fn sync(&mut self, now: Now) -> Result<GrownLogs<'_>, JournalFailure> {
        self.begun.clear();
        let (sync, _) = self.next_sync()?;
        self.wait_for_disk(sync)?;
        self.work()?;
        Ok(self.show_synced(sync, now))
    }

    /// Begins a sync of every command so far. The returned [`Flush`] waits for the disk, and can do so on another
    /// thread while commands go on here. None if there is no disk. If nobody runs it,
    /// [`finish_sync`](Self::finish_sync) does. More syncs may begin before it is finished: the disk takes one after the other.
    /// Each holds 2 MiB of memory or more until then.
    ///
    /// # Errors
    /// The errors of [`sync`](Self::sync).
    pub fn begin_sync(&mut self) -> Result<Option<Flush<F>>, JournalFailure> {
        let (sync, flush) = self.next_sync()?;
        self.begun.push_back(sync);
        Ok(flush)
    }

    fn next_sync(&mut self) -> Result<(BegunSync, Option<Flush<F>>), JournalFailure> {
        let flush = match &mut self.storage {
            Storage::Disk(disk) => Some(disk.begin_sync()?),
            Storage::Memory | Storage::Shared(_) => None,
        };
        let steps = flush.as_ref().map_or(0, |flush| flush.steps);
        Ok((BegunSync { number: self.state.logs.begin_sync(), steps }, flush))
    }

    /// Finishes the oldest sync that was begun, like [`sync`](Self::sync) for the commands before that. The work on
    /// segments is left to [`work`](Self::work).
    ///
    /// # Errors
    /// The errors of [`sync`](Self::sync).
    pub fn finish_sync(&mut self, now: Now) -> Result<GrownLogs<'_>, JournalFailure> {
        let none = BegunSync { number: self.state.logs.last_sync(), steps: 0 };
        let sync = self.begun.pop_front().unwrap_or(none);
        self.wait_for_disk(sync)?;
        Ok(self.show_synced(sync, now))
    }

    fn wait_for_disk(&mut self, sync: BegunSync) -> Result<(), JournalFailure> {
        match &mut self.storage {
            Storage::Disk(disk) => disk.finish_sync(sync.steps),
            Storage::Memory | Storage::Shared(_) => Ok(()),
        }
    }

    /// Sorts some more of a full segment, if there is one, and frees the space of deleted records. The more was written, the
    /// more is done. Call it once for each sync, best while a [`Flush`] waits for the disk. Where segments are replaced or
    /// removed, it makes every command so far durable first.
    ///
    /// # Errors
    /// The errors of [`sync`](Self::sync).
    pub fn work(&mut self) -> Result<(), JournalFailure> {
        match &mut self.storage {
            Storage::Disk(disk) => disk.work(&mut self.state),
            Storage::Memory | Storage::Shared(_) => Ok(()),
        }
    }

    fn show_synced(&mut self, sync: BegunSync, now: Now) -> GrownLogs<'_> {
        self.set_time(now);
        self.state.logs.finish_sync(sync.number)
    }

    /// The bytes that the next sync has to write. After some MiB it is time for one: a larger sync is no faster, and
    /// takes more memory.
    pub fn unsynced_bytes(&self) -> usize {
        match &self.storage {
            Storage::Disk(disk) => disk.unsynced_bytes(),
            Storage::Memory | Storage::Shared(_) => 0,
        }
    }

    /// Messages for the operator since the last call, one sentence each.
    pub fn remarks(&mut self) -> Vec<String> {
        match &mut self.storage {
            Storage::Disk(disk) => disk.remarks(),
            Storage::Memory | Storage::Shared(_) => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::budget::Budget;
    use crate::command::{MAX_NAME_BYTES, MAX_RECORD_BYTES, Producer};

    const NOW: Now = Now { time_ms: 1_000, elapsed_ms: 0 };

    fn read(engine: &Engine, log: &str, from: Offset) -> Vec<(Offset, Vec<u8>)> {
        let Some(read) = engine.read(log, from, u64::MAX, &mut Budget::new(u64::MAX, 0)) else {
            return Vec::new();
        };
        let records = read.fetch().unwrap();
        records.iter().map(|record| (record.offset, record.bytes.to_vec())).collect()
    }

    #[test]
    fn a_sync_says_which_logs_grew_and_only_what_is_synced_is_read() {
        let mut engine = Engine::in_memory();
        for key in ["a", "b", "a"] {
            engine.append(key, b"m").unwrap();
        }
        assert_eq!(read(&engine, "a", 0), []);
        let grown: Vec<_> =
            engine.sync(NOW).unwrap().map(|(key, bytes)| (key.to_owned(), bytes)).collect();
        assert_eq!(grown, [("a".to_owned(), 2), ("b".to_owned(), 1)]);
        engine.append("a", b"n").unwrap();
        assert_eq!(read(&engine, "a", 0).len(), 2);
        assert_eq!(engine.sync(NOW).unwrap().count(), 1);
        assert_eq!(engine.sync(NOW).unwrap().count(), 0);
        assert_eq!(read(&engine, "a", 2), [(2, b"n".to_vec())]);
    }

    #[test]
    fn a_log_in_the_place_of_a_dropped_one_does_not_grow_by_its_sync() {
        let mut engine = Engine::in_memory();
        engine.append("dropped", b"m").unwrap();
        engine.append("other", b"m").unwrap();
        engine.begin_sync().unwrap();
        engine.apply(&Command::Drop { log: "dropped" }).unwrap();
        engine.append("new", b"m").unwrap();
        assert_eq!(engine.finish_sync(NOW).unwrap().collect::<Vec<_>>(), [("other", 1)]);
        assert_eq!(engine.bounds("new").unwrap().high_watermark, 0);
        assert_eq!(engine.sync(NOW).unwrap().collect::<Vec<_>>(), [("new", 1)]);
    }

    #[test]
    fn outcomes_are_decided_in_order() {
        let mut engine = Engine::in_memory();
        let set = |value| Command::Set { name: "r", value: Some(value) };
        let append = Command::Append(Append::record("k", b"m"));
        let mut batch = WriteBatch::from_iter([set(b"x"), set(b"y"), append]);
        batch.require("r", 0);
        let outcomes = engine.write(&batch).unwrap();
        assert_eq!(outcomes, [Outcome::Set(1), Outcome::Set(2), Outcome::Appended(0)]);
        assert_eq!(engine.write(&batch).unwrap(), [Outcome::Conflict; 3]);
        assert_eq!(engine.register("r"), Some((2, &b"y"[..])));
    }

    #[test]
    fn records_end_before_any_offset() {
        let mut engine = Engine::in_memory();
        for n in 0..5_000_u32 {
            engine.append("k", &n.to_le_bytes()).unwrap();
        }
        engine.sync(NOW).unwrap();
        for end in [0, 1, 17, 2_500, 4_999, 5_000, u64::MAX] {
            let read = engine.read("k", 3, u64::MAX, &mut Budget::new(u64::MAX, 0)).unwrap();
            let mut records = read.fetch().unwrap();
            records.end_before(end);
            let offsets: Vec<_> = records.iter().map(|record| record.offset).collect();
            assert_eq!(offsets, (3..end.min(5_000)).collect::<Vec<_>>());
            assert_eq!(records.is_empty(), offsets.is_empty());
        }
    }

    #[test]
    fn only_the_first_record_of_a_budget_may_exceed_it() {
        let mut engine = Engine::in_memory();
        for log in ["a", "b", "c"] {
            engine.append(log, &[0; 1_000]).unwrap();
        }
        engine.sync(NOW).unwrap();
        let mut budget = Budget::new(10, 24);
        assert!(engine.read("none", 0, 10, &mut budget).is_none());
        assert!(engine.read("a", 1, 10, &mut budget).is_none());
        assert!(engine.read("b", 0, 10, &mut budget).is_some());
        assert!(engine.read("c", 0, 10, &mut budget).is_none());
    }

    #[test]
    fn what_a_record_that_did_not_fit_has_left_is_there_for_the_next_log() {
        let mut engine = Engine::in_memory();
        for log in ["a", "a", "b", "b"] {
            engine.append(log, &[0; 10]).unwrap();
        }
        engine.sync(NOW).unwrap();
        let mut budget = Budget::new(30, 0);
        engine.read("a", 0, 15, &mut budget).unwrap();
        assert_eq!(budget.left_bytes(), 20);
        let read = engine.read("b", 0, u64::MAX, &mut budget).unwrap().fetch().unwrap();
        assert_eq!(read.iter().count(), 2);
    }

    #[test]
    fn a_dropped_log_begins_again_and_keeps_its_committed_offsets() {
        let mut engine = Engine::in_memory();
        engine.append("k", b"old").unwrap();
        engine.commit("g", "k", 1).unwrap();
        engine.commit("g", "other", 5).unwrap();
        engine.commit("late", "k", 1).unwrap();
        assert_eq!(engine.groups().collect::<Vec<_>>(), ["g", "late"]);
        assert_eq!(engine.apply(&Command::Drop { log: "k" }).unwrap(), Outcome::Done);
        assert_eq!(engine.apply(&Command::Drop { log: "k" }).unwrap(), Outcome::Absent);
        assert_eq!(engine.commits("g").map(|(log, _)| log).collect::<Vec<_>>(), ["k", "other"]);
        assert_eq!(engine.append("k", b"new").unwrap(), 0);
        engine.sync(NOW).unwrap();
        assert_eq!(read(&engine, "k", 0), [(0, b"new".to_vec())]);
    }

    #[test]
    fn a_raised_commit_names_a_record_that_exists_and_never_goes_back() {
        let mut engine = Engine::in_memory();
        let raise = |engine: &mut Engine, offset| {
            let mode = OffsetCommitMode::Raise;
            let commit = Command::Commit { group: "", log: "k", offset, metadata: b"", mode };
            engine.apply(&commit).unwrap();
            engine.committed("", "k").map(|committed| committed.offset)
        };
        assert_eq!(raise(&mut engine, 3), None);
        for _ in 0..5 {
            engine.append("k", b"m").unwrap();
        }
        assert_eq!(raise(&mut engine, 2), Some(2));
        assert_eq!(raise(&mut engine, 1), Some(2));
        assert_eq!(raise(&mut engine, 900), Some(4));
        engine.commit("", "k", 1).unwrap();
        assert_eq!(engine.committed("", "k").unwrap().offset, 1);
    }

    #[test]
    fn what_is_too_large_or_impossible_is_refused_and_changes_nothing() {
        let mut engine = Engine::in_memory();
        let too_large = vec![0; MAX_RECORD_BYTES + 1];
        let refused = engine.append("k", &too_large).unwrap_err().to_string();
        assert_eq!(refused, "the record has 1073741825 bytes, the limit is 1073741824");
        let too_long = "k".repeat(MAX_NAME_BYTES + 1);
        assert!(matches!(engine.append(&too_long, b"m"), Err(Refused::TooLarge { .. })));
        let none = Command::Append(Append { count: 0, ..Append::record("k", b"m") });
        let good = Command::Append(Append::record("k", b"m"));
        let refused = engine.apply_all(&[good, none], |_| panic!("nothing is carried out"));
        assert!(matches!(refused, Err(Refused::Malformed(_))));
        let refused = engine.write(&WriteBatch::from_iter([good, none, good]));
        assert!(matches!(refused, Err(Refused::Malformed(_))));
        let mut batch = WriteBatch::from(good);
        batch.push_append(&Append::record("k", b""), too_large.into());
        assert!(matches!(engine.write(&batch), Err(Refused::TooLarge { what: "record", .. })));
        let mut batch = WriteBatch::from(good);
        batch.require(&too_long, 0);
        assert!(matches!(engine.write(&batch), Err(Refused::TooLarge { what: "name", .. })));
        assert_eq!(engine.keys().count(), 0);
    }

    #[test]
    fn a_producer_is_forgotten_a_day_after_its_last_record() {
        let mut engine = Engine::in_memory();
        let append = |engine: &mut Engine, first_sequence| {
            let producer = Some(Producer { id: 9, epoch: 0, first_sequence });
            let record = Append { producer, ..Append::record("k", b"m") };
            engine.apply(&Command::Append(record)).unwrap()
        };
        assert_eq!(append(&mut engine, 5), Outcome::Appended(0));
        assert_eq!(append(&mut engine, 5), Outcome::Duplicate(0));
        assert_eq!(append(&mut engine, 7), Outcome::OutOfOrder);
        let day_ms = 24 * 60 * 60 * 1_000;
        engine.set_time(Now { time_ms: day_ms, elapsed_ms: 0 });
        assert_eq!(append(&mut engine, 7), Outcome::Appended(1));
    }
}
