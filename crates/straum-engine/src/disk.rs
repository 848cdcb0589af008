//! The storage on disk: synced commands survive `kill -9` and power loss. After a write or a sync has failed, nothing
//! goes on.
//!
//! This file puts the work of the others in order. Commands go to the write-ahead log (`wal.rs`). A full segment of it
//! is sorted while the next one fills (`sorting.rs`). Then a sorted segment replaces it, or stands beside it, if its
//! records are large. So there are never more than two unsorted segments, and never more records in memory than
//! theirs. Sorted segments are rewritten when many of their records are dead (`rewriting.rs`). A start
//! is `recovery.rs`.

mod cache_use;
mod entry_buffer;
pub(crate) mod recovery;
pub(crate) mod rewriting;
pub(crate) mod sorting;
pub(crate) mod wal;
pub(crate) mod wal_format;
mod zeros_ahead;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use self::cache_use::CacheUse;
use self::recovery::{RecoveredJournal, recover};
use self::rewriting::{RewriteSizes, Rewriter};
use self::sorting::Sorting;
use self::wal::{ActiveSegment, Flush, Wal};
use self::wal_format::ENTRY_HEADER_BYTES;
use crate::chunk::{RecordLocation, WalPlace};
use crate::command::bytes::command_bytes;
use crate::command::{Append, Command, Outcome};
use crate::errors::{JournalFailure, Refused};
use crate::files::Files;
use crate::files::header::SEGMENT_HEADER_BYTES;
use crate::files::open_error::OpenError;
use crate::identity::Identity;
use crate::read::ColdStorage;
use crate::sorted::SortedSegments;
use crate::sorted::file::SortedSegment;
use crate::sorted::format::Header;
use crate::state::State;

/// The largest segment, in bytes (1 GiB).
pub(crate) const MOST_SEGMENT_BYTES: u32 = 1 << 30;

/// The bytes of sorting for each appended byte: a segment is sorted before the next one is full.
const WORK_FACTOR: usize = 5;

#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskSettings {
    /// The size of new segments, in bytes. A larger entry gets a segment of its own size.
    pub(crate) segment_bytes: u32,
    /// The identity of a new journal. None if there must be one already.
    pub(crate) create: Option<Identity>,
}

/// The size of a large record, in bytes, in segments of the usual size. Reading such a record alone costs little more
/// than reading it with others.
const LARGE_BYTES: u32 = 8 * 1024;

/// Producers are many if there is one for so many bytes of a segment: 8,192 with segments of the usual size.
const BYTES_FOR_A_PRODUCER: u32 = 4_096;

impl DiskSettings {
    /// The location of the record of a command that ends at a byte of a segment. A large record stays in the segment
    /// and need not be written a second time, if most of the segment is such records.
    #[expect(clippy::cast_possible_truncation, reason = "a segment has at most 1 GiB")]
    fn location(&self, command: &Command<'_>, end: u64, identity: &Identity) -> RecordLocation {
        let large_bytes = (self.segment_bytes / 512).clamp(32, LARGE_BYTES) as usize;
        match command {
            Command::Append(Append { record, .. }) if record.len() >= large_bytes => {
                let at = end - record.len() as u64;
                RecordLocation::Segment(WalPlace {
                    at: at as u32,
                    crc: identity.checksum(&[at], record),
                })
            }
            _ => RecordLocation::Memory,
        }
    }
}

/// The part of a segment that is reserved for commands that make room: one byte in this many.
const SPARE_SHARE: usize = 1_024;

/// A journal in a folder.
#[derive(Debug)]
pub(crate) struct DiskStorage<F: Files> {
    files: Arc<F>,
    settings: DiskSettings,
    wal: Wal<F>,
    cache_use: CacheUse,
    sorted: Arc<SortedSegments<F>>,
    /// The sorting of the segments before the active one, whose records are frozen in the state.
    sorting: Option<Sorting<F::File>>,
    /// The size of what ends of transactions have appended since the active segment was begun, in bytes. It is in memory,
    /// though not in the segment.
    added_bytes: u64,
    /// The bytes of sorting that are due.
    owed_bytes: usize,
    rewriter: Rewriter<F::File>,
    rewriting_owed_bytes: usize,
    /// Sorted segments that were replaced, and that reads may still use.
    retired: VecDeque<Arc<SortedSegment>>,
    /// The reason why there was no room for another segment. It is tried again after the next sync.
    full: Option<String>,
    /// The failure after which nothing may be appended or synced.
    failure: Option<JournalFailure>,
    remarks: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct OpenedJournal<F: Files> {
    /// The storage, with everything that was acknowledged.
    pub(crate) storage: DiskStorage<F>,
    /// The state that comes of its commands.
    pub(crate) state: State,
    /// The file and the byte from which on a torn end was cut off, if there was one.
    pub(crate) cut: Option<(String, u64)>,
    /// Whether there was no journal.
    pub(crate) created: bool,
}

impl<F: Files> DiskStorage<F> {
    /// Opens the journal in `files`, or begins one if there is none and that was asked for.
    ///
    /// # Errors
    /// [`OpenError`]; nothing was lost.
    pub(crate) fn open(
        files: Arc<F>,
        settings: DiskSettings,
    ) -> Result<OpenedJournal<F>, OpenError> {
        let RecoveredJournal {
            state,
            identity,
            sorted,
            sorting,
            active,
            next_position,
            cut,
            remarks,
        } = recover(&files, settings)?;
        let storage = Self {
            wal: Wal::new(Arc::clone(&files), identity, active, next_position),
            files,
            settings,
            cache_use: CacheUse::default(),
            sorted: Arc::new(sorted),
            sorting,
            added_bytes: 0,
            owed_bytes: 0,
            rewriter: Rewriter::default(),
            rewriting_owed_bytes: 0,
            retired: VecDeque::new(),
            full: None,
            failure: None,
            remarks,
        };
        let created = storage.wal.active().is_none() && storage.wal.next_position() == 0;
        Ok(OpenedJournal { storage, state, cut, created })
    }

    pub(crate) fn has_open_batch(&self) -> bool {
        self.wal.has_open_batch()
    }

    pub(crate) fn unsynced_bytes(&self) -> usize {
        self.wal.batch_bytes()
    }

    pub(crate) fn cold_storage(&self) -> Arc<dyn ColdStorage> {
        Arc::clone(&self.sorted) as Arc<dyn ColdStorage>
    }

    pub(crate) fn remarks(&mut self) -> Vec<String> {
        std::mem::take(&mut self.remarks)
    }

    /// Adds commands to the open batch and applies them, all of them or none. Gives each outcome to `outcome`, in
    /// order.
    ///
    /// # Errors
    /// [`Refused`]; nothing has changed.
    pub(crate) fn apply(
        &mut self,
        state: &mut State,
        commands: &[Command<'_>],
        mut outcome: impl FnMut(Outcome),
    ) -> Result<(), Refused> {
        self.make_room(state, commands)?;
        for command in commands {
            self.rewriter.note(command, state);
            let end = self.wal.push(command, state.time_ms);
            outcome(state.apply(command, self.settings.location(command, end, &self.wal.identity)));
        }
        self.added_bytes += std::mem::take(&mut state.added_bytes);
        Ok(())
    }

    /// Begins another segment if the active one has no room for the commands.
    fn make_room(&mut self, state: &mut State, commands: &[Command<'_>]) -> Result<(), Refused> {
        self.healthy()?;
        self.allow_compaction(commands)?;
        let size_bytes = commands.iter().map(command_bytes).sum();
        if !self.has_room(size_bytes, commands) || self.is_outgrown() {
            let headers_bytes = SEGMENT_HEADER_BYTES + ENTRY_HEADER_BYTES;
            Refused::at_most("request", size_bytes, MOST_SEGMENT_BYTES as usize - headers_bytes)?;
            if let Some(reason) = &self.full {
                return Err(Refused::Full(reason.clone()));
            }
            self.end_batch();
            #[expect(clippy::expect_used, reason = "the size was checked above")]
            let least_bytes = u32::try_from(size_bytes + headers_bytes).expect("at most 1 GiB");
            self.begin_segment(state, least_bytes)?;
            self.allow_compaction(commands)?;
        }
        Ok(())
    }

    /// Refuses to put copies in the place of records while a segment is sorted. A sorted segment says where logs begin when
    /// it is written, and a start repeats all commands since it was begun: no other command minds that some logs begin
    /// later already.
    fn allow_compaction(&self, commands: &[Command<'_>]) -> Result<(), Refused> {
        let compacts = || commands.iter().any(|command| matches!(command, Command::Compact { .. }));
        if self.sorting.is_some() && compacts() { Err(Refused::Busy) } else { Ok(()) }
    }

    /// Whether as much was added in memory as a segment may have.
    fn is_outgrown(&self) -> bool {
        self.added_bytes >= u64::from(self.settings.segment_bytes)
    }

    /// Whether commands of this size fit into the active segment. Its last bytes are reserved for commands that make
    /// room, so that a full disk can be emptied, also after a restart.
    fn has_room(&self, size_bytes: usize, commands: &[Command<'_>]) -> bool {
        let spare_bytes = self.settings.segment_bytes as usize / SPARE_SHARE;
        let makes_room = || {
            matches!(
                commands.first(),
                Some(Command::DeleteTopic { .. } | Command::Drop { .. } | Command::Cut { .. })
            )
        };
        self.wal.has_room(size_bytes + spare_bytes)
            || self.wal.has_room(size_bytes) && (makes_room() || self.wal.is_empty())
    }

    /// Ends the open batch. When the returned [`Flush`] was run, everything so far is durable.
    ///
    /// # Errors
    /// [`JournalFailure`]: nobody may be told of any command of the batch.
    pub(crate) fn begin_sync(&mut self) -> Result<Flush<F>, JournalFailure> {
        self.full = None;
        self.healthy()?;
        self.end_batch();
        Ok(self.wal.flush())
    }

    fn end_batch(&mut self) {
        // The work goes on in an idle journal, too.
        let due_bytes = match self.wal.batch_bytes() {
            0 => self.slice_bytes(),
            batch_bytes => WORK_FACTOR * batch_bytes,
        };
        self.owed_bytes = self.owed_bytes.saturating_add(due_bytes);
        self.rewriting_owed_bytes = self.rewriting_owed_bytes.saturating_add(due_bytes);
        self.wal.end_batch();
    }

    /// Makes a sync durable that has so many steps ([`Flush::steps`]).
    ///
    /// # Errors
    /// [`JournalFailure`]: nobody may be told of any command since the last sync that was finished.
    pub(crate) fn finish_sync(&mut self, steps: u64) -> Result<(), JournalFailure> {
        self.healthy()?;
        self.wal.finish(steps).map_err(|error| self.fail("write the journal", &error))
    }

    /// Does some of the work that is due. Segments are replaced and removed by the state in memory, so everything in there
    /// is made durable before that.
    ///
    /// # Errors
    /// [`JournalFailure`]: nobody may be told of any command that is not durable.
    pub(crate) fn work(&mut self, state: &mut State) -> Result<(), JournalFailure> {
        match self.do_owed_work(state) {
            Ok(()) | Err(Refused::Full(_)) => Ok(()), // Appends are refused when there is no room left.
            Err(_) => Err(self.failure.clone().unwrap_or_else(|| {
                JournalFailure::new("go on", &io::Error::other("the journal has failed"))
            })),
        }
    }

    fn make_durable(&mut self) -> Result<(), JournalFailure> {
        self.wal.end_batch();
        self.finish_sync(self.wal.steps())
    }

    fn do_owed_work(&mut self, state: &mut State) -> Result<(), Refused> {
        let sorted = self.sort_owed(state);
        // This makes room, if there was none for sorting.
        self.healthy()?;
        let rewritten = self.rewrite_dead_segments(state);
        self.healthy()?;
        self.remove_retired()?;
        sorted.and(rewritten)
    }

    /// Ends the active segment and begins another, of at least this size. The journal survives a full disk only here, where
    /// nothing but the reservation of room has been tried.
    fn begin_segment(&mut self, state: &mut State, least_bytes: u32) -> Result<(), Refused> {
        let begun = self.sort_all(state).and_then(|()| {
            let size_bytes = self.next_segment_bytes(state).max(least_bytes);
            let is_direct = self.wal.active().is_some_and(|active| {
                let was_read = self.sorted.take_was_read();
                self.cache_use.bypasses(active.header.begun_at_ms, state.time_ms, was_read)
            });
            let begun = self.leaves_room(size_bytes).and_then(|()| {
                self.wal.begin_segment(&*self.files, size_bytes, state.time_ms, is_direct)
            });
            begun.map_err(|error| self.refused("begin a segment", &error))
        });
        let ended = begun.inspect_err(|refused| {
            if let Refused::Full(reason) = refused {
                self.full = Some(reason.clone());
            }
        })?;
        self.added_bytes = 0;
        if let Some(ended) = ended.filter(|ended| !ended.is_empty()) {
            self.begin_sorting(state, &ended);
        }
        Ok(())
    }

    /// Refuses another segment of this size if that leaves no room to sort the active one, and to rewrite others without
    /// their dead records. Else a full disk could not be emptied.
    fn leaves_room(&self, size_bytes: u32) -> io::Result<()> {
        let Some(active) = self.wal.active() else { return Ok(()) };
        let sorted_bytes = active.size_bytes() + active.size_bytes() / 8;
        if self.files.free_bytes()? < u64::from(size_bytes) + sorted_bytes {
            let reason = "the room that is left on the disk is needed to free more";
            return Err(io::Error::new(io::ErrorKind::StorageFull, reason));
        }
        Ok(())
    }

    fn begin_sorting(&mut self, state: &mut State, ended: &ActiveSegment) {
        assert!(self.sorting.is_none(), "one segment is sorted at a time");
        let header = Header {
            identity: self.wal.identity,
            kept_bytes: 0,
            base: None,
            first_position: ended.header.first_position,
            base_time_ms: ended.header.begun_at_ms,
        };
        let segments = vec![(ended.header.first_position, ended.size_bytes())];
        let (end, wants_base) = (self.wal.next_position(), self.wants_base(state));
        self.sorting = Some(Sorting::begin(state, header, segments, end, wants_base));
        self.owed_bytes = 0;
    }

    /// Whether sorted segments are to leave out producers that an older one has. That one stays until a later segment is sorted,
    /// which never happens on a full disk.
    fn wants_base(&self, state: &State) -> bool {
        let segment_bytes = self.settings.segment_bytes;
        state.producers.count() > u64::from(segment_bytes / BYTES_FOR_A_PRODUCER)
            && self.files.free_bytes().is_ok_and(|free| free > 16 * u64::from(segment_bytes))
    }

    /// The size of the next segment. It is larger than the setting if there are so many logs that their metadata would
    /// outweigh the records of a sorted segment.
    fn next_segment_bytes(&self, state: &State) -> u32 {
        let stored_bytes = u32::try_from(state.stored_bytes()).unwrap_or(u32::MAX);
        self.settings.segment_bytes.max(stored_bytes.min(MOST_SEGMENT_BYTES))
    }

    /// Sorts as much as is due. While other threads keep the disk busy, some is put off rather than letting them run out of entries.
    fn sort_owed(&mut self, state: &mut State) -> Result<(), Refused> {
        let done_before = self.wal.done();
        while let Some(sorting) = &self.sorting
            && self.owed_bytes >= self.slice_bytes()
        {
            let done = self.wal.done();
            let would_wait = sorting.replaces_next() && sorting.needed_steps > Some(done);
            let is_urgent = self.owed_bytes >= self.settings.segment_bytes as usize;
            if (would_wait || done > done_before) && !is_urgent {
                break;
            }
            self.sort_slice(state)?;
        }
        Ok(())
    }

    fn sort_all(&mut self, state: &mut State) -> Result<(), Refused> {
        while self.sorting.is_some() {
            self.sort_slice(state)?;
        }
        Ok(())
    }

    /// The approximate size of one step of work, in bytes: so little that the next sync hardly waits for the disk.
    fn slice_bytes(&self) -> usize {
        (self.settings.segment_bytes as usize / 256).clamp(1, 256 * 1024)
    }

    /// Sorts another slice. If there is no room for it, nothing has changed.
    fn sort_slice(&mut self, state: &mut State) -> Result<(), Refused> {
        let slice_bytes = self.slice_bytes();
        let replacing = self.sorting.as_ref().filter(|sorting| sorting.replaces_next());
        if let Some(steps) = replacing.and_then(|sorting| sorting.needed_steps) {
            self.finish_sync(steps)?;
        }
        let Some(sorting) = &mut self.sorting else { return Ok(()) };
        let slice = sorting.slice(&*self.files, state, slice_bytes);
        if sorting.is_written() && sorting.needed_steps.is_none() {
            self.wal.end_batch();
            sorting.needed_steps = Some(self.wal.steps());
        }
        let is_done = sorting.is_done();
        let slice = slice.map_err(|error| self.refused("sort a segment", &error))?;
        self.owed_bytes = self.owed_bytes.saturating_sub(slice.worked_bytes);
        if let Some(sorted) = slice.replaced {
            if let Some(before) = self.sorted.all().last() {
                self.rewriter.note_older(before, &sorted, self.settings.segment_bytes);
            }
            Arc::make_mut(&mut self.sorted).push(sorted);
        }
        if is_done {
            self.sorting = None;
        }
        Ok(())
    }

    /// Looks for sorted segments with many dead records, and rewrites them: one slice at a time, if enough is due.
    fn rewrite_dead_segments(&mut self, state: &State) -> Result<(), Refused> {
        let slice_bytes = self.slice_bytes();
        let has_work =
            self.sorted.all().len() > 1 && self.rewriter.has_work(self.settings.segment_bytes);
        if self.rewriting_owed_bytes < slice_bytes || !has_work {
            return Ok(());
        }
        self.rewriting_owed_bytes = 0;
        if self.rewriter.may_replace() {
            self.make_durable()?;
        }
        let sizes = RewriteSizes { segment_bytes: self.settings.segment_bytes, slice_bytes };
        let rewritten = self
            .rewriter
            .slice(&self.files, self.sorted.all(), state, sizes)
            .map_err(|error| self.refused("rewrite a segment", &error))?;
        self.remarks.extend(self.rewriter.remark());
        if let Some((range, sorted)) = rewritten {
            let gone = Arc::make_mut(&mut self.sorted).replace(range, Some(sorted));
            self.retired.extend(gone);
        }
        Ok(())
    }

    /// Removes the files of retired segments that no read uses any more. They go in order, so that none is missing
    /// between two others.
    fn remove_retired(&mut self) -> Result<(), Refused> {
        while let Some(oldest) = self.retired.pop_front() {
            let oldest = match Arc::try_unwrap(oldest) {
                Ok(oldest) => oldest,
                Err(in_use) => {
                    self.retired.push_front(in_use);
                    break;
                }
            };
            let removed = oldest.names().try_for_each(|name| {
                self.files.remove(&name)?;
                self.files.sync_names()
            });
            removed.map_err(|error| self.fail("remove a segment", &error))?;
        }
        Ok(())
    }

    fn healthy(&self) -> Result<(), JournalFailure> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Turns an error into a refusal. If only room is missing, later commands may be taken.
    fn refused(&mut self, doing: &'static str, error: &io::Error) -> Refused {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Refused::Full(error.to_string())
            }
            _ => self.fail(doing, error).into(),
        }
    }

    fn fail(&mut self, doing: &'static str, error: &io::Error) -> JournalFailure {
        let failed = JournalFailure::new(doing, error);
        self.failure = Some(failed.clone());
        self.wal.close();
        failed
    }
}
