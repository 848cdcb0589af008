//! On-disk storage. Once fsynced, commands survive `kill -9` and power loss. A failed write or
//! fsync is fatal.
//!
//! This module coordinates its submodules. Commands are appended to the write-ahead log (`wal.rs`).
//! A full WAL segment is sorted while the next one fills (`sorting.rs`). The sorted segment then
//! replaces the WAL segment, or refers to it if most of its payloads are large. At most two
//! segments are therefore unsorted, and only their payloads are in memory, except for large
//! payloads that nobody is reading (`wal_refs.rs`). Sorted segments with many dead payloads are
//! rewritten (`rewriting.rs`). Startup is handled by `recovery.rs`, and a full disk by `space.rs`.

mod cache_policy;
mod entry_buffer;
pub(crate) mod recovery;
pub(crate) mod rewriting;
pub(crate) mod sorting;
mod space;
pub(crate) mod wal;
pub(crate) mod wal_format;
mod wal_refs;
mod zero_fill;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use self::cache_policy::PageCachePolicy;
use self::recovery::{RecoveredJournal, TornTail, recover};
use self::rewriting::{RewriteLimits, SegmentReplacement, SegmentRewriter};
use self::sorting::SortJob;
use self::space::{DiskSpace, WriteClass, only_shrinks_state, shrinks_snapshot};
use self::wal::{ActiveSegment, Wal, WalFlush};
use self::wal_refs::{RecentReaders, WalRefReader};
use crate::chunk::{PayloadLocation, WalLocation, WalRef};
use crate::command::encoding::encoded_len;
use crate::command::{Append, Command, Outcome};
use crate::errors::{JournalFailure, ReadError, Rejection};
use crate::files::names::wal_segment_name;
use crate::files::open_error::OpenError;
use crate::files::{FileSystem, ignore_not_found, is_out_of_space};
use crate::identity::JournalId;
use crate::offset::Position;
use crate::read::ColdStorage;
use crate::sorted::SortedSegments;
use crate::sorted::file::SortedSegment;
use crate::sorted::format::SortedHeader;
use crate::state::State;

/// The maximum segment size (1 GiB).
pub(crate) const MAX_SEGMENT_BYTES: u32 = 1 << 30;

/// The bytes of maintenance work done per appended byte. It ensures that a segment is sorted before
/// the next one is full.
const MAINTENANCE_WORK_FACTOR: usize = 5;

#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskSettings {
    /// The size of new segments. An entry that exceeds it gets a segment sized to fit.
    pub(crate) segment_bytes: u32,
    /// The id to give a new journal, or `None` if the journal must already exist.
    pub(crate) create_with_id: Option<JournalId>,
}

/// The minimum size of a large payload, at the default segment size. Reading such a payload on its
/// own costs little more than reading it together with others.
const LARGE_PAYLOAD_BYTES: u32 = 8 * 1024;

/// Smaller segments lower the threshold for large payloads to their size divided by this value, but
/// not below [`MIN_LARGE_PAYLOAD_BYTES`].
const LARGE_PAYLOAD_DIVISOR: u32 = 512;
const MIN_LARGE_PAYLOAD_BYTES: u32 = 32;

/// A slice of maintenance work is the segment size divided by this value, up to the maximum.
const SLICES_PER_SEGMENT: usize = 256;
const MAX_SLICE_BYTES: usize = 256 * 1024;

/// A disk counts as far from full if it has more free space than this many segments.
const AMPLE_FREE_SEGMENTS: u64 = 16;

/// Producer state is written incrementally once the producer count exceeds the segment size divided
/// by this value: 8,192 producers at the default segment size.
const SEGMENT_BYTES_PER_PRODUCER: u32 = 4_096;

impl DiskSettings {
    /// Returns the location of the payload of a command that ends at byte `end` of a segment. If a
    /// segment consists mostly of large payloads, they stay there and are not written a second
    /// time.
    #[expect(clippy::cast_possible_truncation, reason = "a segment has at most 1 GiB")]
    fn payload_location(
        &self,
        command: &Command<'_>,
        end: u64,
        journal_id: &JournalId,
    ) -> PayloadLocation {
        let large_bytes = (self.segment_bytes / LARGE_PAYLOAD_DIVISOR)
            .clamp(MIN_LARGE_PAYLOAD_BYTES, LARGE_PAYLOAD_BYTES) as usize;
        match command {
            Command::Append(Append { payload, .. }) if payload.len() >= large_bytes => {
                let pos = end - payload.len() as u64;
                PayloadLocation::Wal(WalLocation {
                    pos: pos as u32,
                    crc: journal_id.checksum(&[pos], payload),
                })
            }
            _ => PayloadLocation::Memory,
        }
    }
}

/// The factor by which a slice of rewrite work is larger on a full disk, where it delays no append.
const FULL_DISK_WORK_FACTOR: usize = 16;

/// A journal stored in a directory.
#[derive(Debug)]
pub(crate) struct DiskStorage<F: FileSystem> {
    files: Arc<F>,
    settings: DiskSettings,
    wal: Wal<F>,
    cache_policy: PageCachePolicy,
    sorted: Arc<SortedSegments<F>>,
    /// The files that hold the newest sorted segment once more, after a copy or a repair. They are
    /// deleted before that segment can be merged, or they would look like an interrupted merge.
    spares: Vec<String>,
    /// The job that sorts the segments before the active one. Invariant: it exists exactly while
    /// the state is frozen, and no segment is rolled meanwhile.
    sort_job: Option<SortJob<F::File>>,
    /// The size of the transaction markers appended since the active segment was created. They
    /// occupy memory but are not in the segment.
    marker_bytes: u64,
    /// The position after the last entry that may have deleted payloads.
    deletions_end: Position,
    /// The sort work that is due.
    sort_debt_bytes: usize,
    rewriter: SegmentRewriter<F::File>,
    rewrite_debt_bytes: usize,
    /// Sorted segments that have been replaced but may still be in use by reads.
    retired: VecDeque<Arc<SortedSegment>>,
    /// The names of the WAL segments that have been replaced but may still be in use by reads.
    retired_wal: Vec<String>,
    pub(crate) readers: RecentReaders,
    pub(crate) wal_refs: Arc<WalRefReader<F>>,
    /// Whether the active segment will probably be retained, because the previous segment was.
    /// Otherwise sorting needs its large payloads, and would have to read them back.
    expects_retention: bool,
    /// Whether the sort ran out of disk space in the last round of maintenance.
    is_sort_stalled: bool,
    space: DiskSpace,
    /// The fatal failure, if any. It blocks all further appends and syncs.
    failure: Option<JournalFailure>,
    warnings: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct OpenedJournal<F: FileSystem> {
    /// The storage, with everything that was acknowledged.
    pub(crate) storage: DiskStorage<F>,
    /// The state that results from replaying the journal.
    pub(crate) state: State,
    /// The torn tail that was truncated, if any.
    pub(crate) torn_tail: Option<TornTail>,
    /// Whether the journal was newly created.
    pub(crate) created: bool,
}

impl<F: FileSystem> DiskStorage<F> {
    /// Opens the journal in `files`, or creates one if it is missing and the settings allow it.
    ///
    /// # Errors
    /// Returns [`OpenError`] if the journal cannot be opened. The attempt loses no data.
    pub(crate) fn open(
        files: Arc<F>,
        settings: DiskSettings,
    ) -> Result<OpenedJournal<F>, OpenError> {
        let RecoveredJournal {
            state,
            journal_id,
            sorted,
            spares,
            sort_job,
            active,
            end,
            is_end_replayed,
            torn_tail,
            warnings,
        } = recover(&files, settings)?;
        let space = DiskSpace::new(&*files, settings, active.as_ref().map(|(active, _)| active));
        let mut wal = Wal::new(Arc::clone(&files), journal_id, active, end);
        if !is_end_replayed {
            wal.set_predecessor(|_| ());
        }
        let storage = Self {
            wal,
            wal_refs: Arc::new(WalRefReader { files: Arc::clone(&files), journal_id }),
            files,
            settings,
            cache_policy: PageCachePolicy::default(),
            sorted: Arc::new(sorted),
            spares,
            sort_job,
            marker_bytes: 0,
            deletions_end: end.position,
            sort_debt_bytes: 0,
            rewriter: SegmentRewriter::default(),
            rewrite_debt_bytes: 0,
            retired: VecDeque::new(),
            retired_wal: Vec::new(),
            readers: RecentReaders::default(),
            expects_retention: true,
            is_sort_stalled: false,
            space,
            failure: None,
            warnings,
        };
        let created = storage.is_new();
        Ok(OpenedJournal { storage, state, torn_tail, created })
    }

    /// Returns whether the journal has no segment yet.
    fn is_new(&self) -> bool {
        self.wal.active_segment().is_none() && self.wal.end().position == 0
    }

    pub(crate) fn has_open_commit_group(&self) -> bool {
        self.wal.has_open_commit_group()
    }

    pub(crate) fn journal_id(&self) -> JournalId {
        self.wal.journal_id
    }

    pub(crate) fn unsynced_bytes(&self) -> usize {
        self.wal.commit_group_bytes()
    }

    pub(crate) fn cold_storage(&self) -> Arc<dyn ColdStorage> {
        Arc::clone(&self.sorted) as Arc<dyn ColdStorage>
    }

    pub(crate) fn take_warnings(&mut self) -> Vec<String> {
        std::mem::take(&mut self.warnings)
    }

    pub(crate) fn take_read_errors(&mut self) -> Vec<ReadError> {
        std::mem::take(&mut self.rewriter.read_errors)
    }

    pub(crate) fn has_pending_maintenance(&self) -> bool {
        self.sort_job.is_some() && !self.is_sort_stalled || self.has_rewrite_work()
    }

    fn has_rewrite_work(&self) -> bool {
        self.sorted.segments().len() > 1 && self.rewriter.has_work(self.settings.segment_bytes)
    }

    /// Atomically adds commands to the open commit group and applies them. Passes each outcome to
    /// `on_outcome`, in order.
    ///
    /// # Errors
    /// Returns a [`Rejection`] if nothing was applied.
    pub(crate) fn apply(
        &mut self,
        state: &mut State,
        commands: &[Command<'_>],
        may_use_reserve: bool,
        mut on_outcome: impl FnMut(Outcome),
    ) -> Result<(), Rejection> {
        // A large state may be what fills the disk, so a write that shrinks it may use the reserve.
        let may_use_reserve =
            may_use_reserve || self.settings.is_large(state) && only_shrinks_state(commands, state);
        self.ensure_capacity(state, commands, WriteClass::of(commands, may_use_reserve))?;
        for command in commands {
            if self.rewriter.track_command(command, state) {
                self.deletions_end = self.wal.end().position + 1;
                self.track_deletion();
            }
            self.space.has_pinned_garbage |= shrinks_snapshot(command);
            let end = self.wal.push(command, state.time_ms);
            let location = self.payload_location(state, command, end);
            on_outcome(state.apply(command, location));
        }
        self.marker_bytes += std::mem::take(&mut state.marker_bytes);
        Ok(())
    }

    /// Like [`DiskSettings::payload_location`], but keeps a large payload out of memory if it will
    /// probably not be needed there. The first payload of a log stays in memory, because a consumer
    /// may be waiting for a log that does not exist yet.
    fn payload_location(&self, state: &State, command: &Command<'_>, end: u64) -> PayloadLocation {
        let location = self.settings.payload_location(command, end, &self.wal.journal_id);
        if let (PayloadLocation::Wal(location), Command::Append(append)) = (location, command)
            && self.expects_retention
            && let Some(active) = self.wal.active_segment()
            && let Some((slot, _)) = state.logs.find(append.log)
            && !self.readers.has_reader(slot, state.time_ms)
        {
            return PayloadLocation::WalOnly(WalRef {
                segment: active.header.first_position,
                location,
            });
        }
        location
    }

    /// Rolls to a new segment if the commands do not fit into the active one.
    fn ensure_capacity(
        &mut self,
        state: &mut State,
        commands: &[Command<'_>],
        class: WriteClass,
    ) -> Result<(), Rejection> {
        self.check_healthy()?;
        self.check_compaction_allowed(commands)?;
        self.describe_predecessor(state);
        let size_bytes = commands.iter().map(encoded_len).sum();
        if !self.can_fit(size_bytes, class)
            || self.exceeds_memory_limit()
            || !self.reserve_for_state(state, class)
        {
            self.make_room(state, size_bytes, class)?;
            self.describe_predecessor(state); // Finishing a sort may have added an entry.
            self.check_compaction_allowed(commands)?;
        }
        Ok(())
    }

    /// Passes the effects of the last sealed entry to the WAL, before a command changes the state.
    fn describe_predecessor(&mut self, state: &mut State) {
        if !self.wal.has_predecessor() {
            self.wal.set_predecessor(|out| state.encode_entry_effects(out));
            state.logs.forget_last_appended();
        }
    }

    /// Checks that a restart would find the last entry.
    ///
    /// # Errors
    /// Returns [`JournalFailure`] if it would not, or if the journal has failed.
    pub(crate) fn verify_end(&mut self) -> Result<(), JournalFailure> {
        self.finish_sync(self.wal.queued_op_count())?;
        let is_stored = self.wal.is_stored(&self.files).unwrap_or_else(|error| {
            // Other errors, such as running out of file descriptors, are no evidence of a loss.
            ![io::ErrorKind::NotFound, io::ErrorKind::UnexpectedEof].contains(&error.kind())
        });
        let reason = match self.wal.active_segment() {
            _ if !self.files.is_in_place() => "the data directory was moved or replaced".into(),
            Some(active) if !is_stored => {
                let name = wal_segment_name(active.header.first_position);
                format!("{name} was deleted, replaced or corrupted")
            }
            _ => return Ok(()),
        };
        let error = io::Error::new(io::ErrorKind::InvalidData, reason);
        Err(self.mark_failed(JournalFailure::VERIFY_END, &error))
    }

    pub(crate) fn is_active_segment_empty(&self) -> bool {
        self.wal.is_empty()
    }

    /// Rejects compaction commands while a segment is being sorted.
    ///
    /// A sorted segment stores each log's start offset as of the time it is written, but recovery
    /// replays all commands since the sort started. Compaction is the only command whose outcome
    /// would change if a log's start offset had already advanced.
    fn check_compaction_allowed(&self, commands: &[Command<'_>]) -> Result<(), Rejection> {
        let has_compaction =
            || commands.iter().any(|command| matches!(command, Command::Compact { .. }));
        if self.sort_job.is_some() && has_compaction() { Err(Rejection::Busy) } else { Ok(()) }
    }

    /// Returns whether transaction markers have added a segment's worth of data to memory.
    fn exceeds_memory_limit(&self) -> bool {
        self.marker_bytes >= u64::from(self.settings.segment_bytes)
    }

    /// Seals the open commit group. Once the returned [`WalFlush`] has run, all commands so far are
    /// durable.
    ///
    /// # Errors
    /// Returns [`JournalFailure`] if the journal has failed. No command in the commit group may be
    /// acknowledged.
    pub(crate) fn begin_sync(&mut self) -> Result<WalFlush<F>, JournalFailure> {
        self.space.rejected = None;
        self.check_healthy()?;
        self.seal_commit_group();
        Ok(self.wal.pending_flush())
    }

    fn seal_commit_group(&mut self) {
        // Maintenance also makes progress while the journal is idle.
        let due_bytes = match self.wal.commit_group_bytes() {
            0 => self.work_slice_bytes(),
            commit_group_bytes => MAINTENANCE_WORK_FACTOR * commit_group_bytes,
        };
        self.sort_debt_bytes = self.sort_debt_bytes.saturating_add(due_bytes);
        self.rewrite_debt_bytes = self.rewrite_debt_bytes.saturating_add(due_bytes);
        self.wal.seal_commit_group();
    }

    /// Waits until the first `ops` WAL operations are durable (see [`WalFlush::ops`]).
    ///
    /// # Errors
    /// Returns [`JournalFailure`] if the journal has failed. No command since the last finished
    /// sync may be acknowledged.
    pub(crate) fn finish_sync(&mut self, ops: u64) -> Result<(), JournalFailure> {
        self.check_healthy()?;
        self.wal
            .wait_until_durable(ops)
            .map_err(|error| self.mark_failed("write to the write-ahead log", &error))
    }

    /// Performs some of the maintenance that is due. Segments are replaced and deleted based on the
    /// in-memory state, so that state is made durable first.
    ///
    /// # Errors
    /// Returns [`JournalFailure`] if the journal has failed. Commands that are not yet durable may
    /// not be acknowledged.
    pub(crate) fn run_maintenance(
        &mut self,
        state: &mut State,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<(), JournalFailure> {
        match self.run_due_maintenance(state, should_stop) {
            // A full disk is reported by rejecting appends.
            Ok(()) | Err(Rejection::NoCapacity(_)) => Ok(()),
            Err(_) => Err(self.failure.clone().unwrap_or_else(|| {
                JournalFailure::new("run maintenance", &io::Error::other("the storage has failed"))
            })),
        }
    }

    /// Seals the open commit group, for a segment that may omit the payloads deleted so far.
    /// Recovery takes a corrupt last entry for a torn write, and would then undo its deletions. An
    /// empty entry therefore follows an entry with a deletion.
    fn seal_deletions(&mut self, state: &mut State) {
        self.wal.seal_commit_group();
        if self.wal.end().position == self.deletions_end && !self.wal.is_empty() {
            self.describe_predecessor(state);
            if self.wal.can_fit(encoded_len(&Command::NO_OP)) {
                self.wal.push(&Command::NO_OP, state.time_ms);
                self.wal.seal_commit_group();
            }
        }
    }

    fn make_durable(&mut self) -> Result<(), JournalFailure> {
        self.wal.seal_commit_group();
        self.finish_sync(self.wal.queued_op_count())
    }

    fn run_due_maintenance(
        &mut self,
        state: &mut State,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<(), Rejection> {
        let sort_result = self.run_due_sort_work(state, should_stop);
        self.is_sort_stalled = sort_result.is_err();
        // Rewrite even if sorting ran out of space, because rewriting frees some.
        self.check_healthy()?;
        let rewrite_result = self.run_due_rewrite_work(state);
        self.check_healthy()?;
        self.delete_retired_segments()?;
        self.manage_space(state)?;
        sort_result.and(rewrite_result)
    }

    /// Closes the active segment and creates a new one of `size_bytes`. No sort may be running.
    /// This is the only point at which a full disk is recoverable, because nothing has been
    /// attempted except reserving space.
    fn roll_segment(&mut self, state: &mut State, size_bytes: u32) -> Result<(), Rejection> {
        assert!(self.sort_job.is_none(), "at most two segments may be unsorted");
        self.wal.seal_commit_group();
        let is_direct = self.wal.active_segment().is_some_and(|active| {
            let was_read = self.sorted.take_read_flag();
            self.cache_policy.should_bypass_cache(
                active.header.created_at_ms,
                state.time_ms,
                was_read,
            )
        });
        let previous = self
            .wal
            .roll_segment(&*self.files, size_bytes, state.time_ms, is_direct)
            .map_err(|error| self.classify_io_error("create a segment", &error))?;
        self.marker_bytes = 0;
        if let Some(previous) = previous.filter(|previous| !previous.is_empty()) {
            self.start_sort(state, &previous);
        }
        Ok(())
    }

    fn start_sort(&mut self, state: &mut State, previous: &ActiveSegment) {
        let header = SortedHeader {
            journal_id: self.wal.journal_id,
            retained_wal_bytes: 0,
            base: None,
            first_position: previous.header.first_position,
            base_time_ms: previous.header.created_at_ms,
            previous_checksum: self.sorted.end().checksum,
        };
        let segments = vec![previous.header];
        let end = self.wal.end();
        let use_incremental_producers = self.use_incremental_producers(state);
        let mut sort_job = SortJob::start(state, header, segments, end, use_incremental_producers);
        sort_job.source_ops = self.wal.queued_op_count();
        self.expects_retention = sort_job.retains_wal();
        self.space.has_pinned_garbage &= sort_job.retains_wal();
        self.space.frozen_bytes = state.snapshot_bytes();
        self.sort_job = Some(sort_job);
        self.sort_debt_bytes = 0;
    }

    /// Returns whether sorted segments should omit the producers that a base segment already has.
    /// The base is pinned until a later segment is sorted, which a nearly full disk cannot afford.
    fn use_incremental_producers(&self, state: &State) -> bool {
        let segment_bytes = self.settings.segment_bytes;
        state.producers.len() > u64::from(segment_bytes / SEGMENT_BYTES_PER_PRODUCER)
            && self.full_reason().is_none()
            && self
                .files
                .free_bytes()
                .is_ok_and(|free| free > AMPLE_FREE_SEGMENTS * u64::from(segment_bytes))
    }

    /// Returns the size of the next segment. It exceeds the configured size if the metadata of all
    /// logs would outweigh the payloads of a sorted segment.
    fn next_segment_bytes(&self, state: &State) -> u32 {
        let metadata_bytes = u32::try_from(state.estimated_metadata_bytes()).unwrap_or(u32::MAX);
        self.settings.segment_bytes.max(metadata_bytes.min(MAX_SEGMENT_BYTES))
    }

    /// Does the sort work that is due. Defers some of it while other threads are writing the WAL,
    /// so that they do not run out of entries.
    fn run_due_sort_work(
        &mut self,
        state: &mut State,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<(), Rejection> {
        let initial_ops = self.wal.completed_op_count();
        while let Some(sort_job) = &self.sort_job
            && self.sort_debt_bytes >= self.work_slice_bytes()
        {
            let completed_ops = self.wal.completed_op_count();
            let would_wait = sort_job.awaited_ops() > completed_ops;
            let is_urgent = self.sort_debt_bytes >= self.settings.segment_bytes as usize;
            let should_defer = would_wait || completed_ops > initial_ops;
            if should_defer && !is_urgent || should_stop() {
                break;
            }
            self.run_sort_slice(state)?;
        }
        Ok(())
    }

    fn finish_sort(&mut self, state: &mut State) -> Result<(), Rejection> {
        while self.sort_job.is_some() {
            self.run_sort_slice(state)?;
        }
        Ok(())
    }

    /// Returns the approximate size of one slice of maintenance work. It is small enough that it
    /// barely delays the next fsync.
    fn work_slice_bytes(&self) -> usize {
        (self.settings.segment_bytes as usize / SLICES_PER_SEGMENT).clamp(1, MAX_SLICE_BYTES)
    }

    /// Sorts one more slice. Changes nothing if the disk is full.
    fn run_sort_slice(&mut self, state: &mut State) -> Result<(), Rejection> {
        let slice_bytes = self.work_slice_bytes();
        let awaited_ops = self.sort_job.as_ref().map_or(0, SortJob::awaited_ops);
        if awaited_ops > 0 {
            self.finish_sync(awaited_ops)?;
        }
        let Some(sort_job) = &mut self.sort_job else { return Ok(()) };
        debug_assert!(state.flushing_epoch().is_some() || sort_job.is_releasing());
        let slice = sort_job.run_slice(&*self.files, &self.wal_refs, state, slice_bytes);
        if sort_job.is_written() && sort_job.required_ops.is_none() {
            self.seal_deletions(state);
            if let Some(sort_job) = &mut self.sort_job {
                sort_job.required_ops = Some(self.wal.queued_op_count());
            }
        }

        let slice = slice.map_err(|error| self.classify_io_error("sort a segment", &error))?;
        self.sort_debt_bytes = self.sort_debt_bytes.saturating_sub(slice.worked_bytes);
        if let Some(sorted) = slice.installed {
            if let Some(previous) = self.sorted.segments().last() {
                self.rewriter.track_superseded_segment(
                    previous,
                    &sorted,
                    self.settings.segment_bytes,
                );
            }
            Arc::make_mut(&mut self.sorted).push(sorted);
            let spares = std::mem::take(&mut self.spares);
            self.delete_files(spares)?;
            if self.full_reason().is_some() {
                self.rewriter.request_pass();
            }
        }

        // Until the job is done, frozen chunks may still refer to the replaced WAL segments.
        if let Some(done) = self.sort_job.take_if(|sort_job| sort_job.is_done()) {
            self.retired_wal.extend(done.replaced_wal_names());
            self.delete_retired_segments()?;
        }
        Ok(())
    }

    /// Finds and rewrites sorted segments with many dead payloads. Does one slice of work, if that
    /// much is due.
    fn run_due_rewrite_work(&mut self, state: &mut State) -> Result<(), Rejection> {
        let slice_bytes = self.work_slice_bytes();
        if self.rewrite_debt_bytes < slice_bytes || !self.has_rewrite_work() {
            return Ok(());
        }
        self.rewrite_debt_bytes = 0;
        if self.rewriter.may_install_segment() {
            self.seal_deletions(state);
            self.make_durable()?;
        }

        let is_disk_full = self.full_reason().is_some();
        let limits = RewriteLimits {
            segment_bytes: self.settings.segment_bytes,
            slice_bytes: slice_bytes * if is_disk_full { FULL_DISK_WORK_FACTOR } else { 1 },
            is_disk_full,
            has_reserve: self.space.has_reserve(),
            drops_snapshots: self.space.is_deletion_blocked,
        };
        let result = self.rewriter.run_slice(&*self.files, self.sorted.segments(), state, limits);
        let rewritten = match result {
            Ok(rewritten) => rewritten,
            Err(error) if is_out_of_space(error.kind()) => return self.release_reserve(),
            Err(error) => return Err(self.mark_failed("rewrite a segment", &error).into()),
        };
        if let Some(SegmentReplacement { range, sorted }) = rewritten {
            let replaced = Arc::make_mut(&mut self.sorted).replace(range, Some(sorted));
            self.retired.extend(replaced);
        }
        Ok(())
    }

    /// Deletes the files of retired segments that no read uses anymore. They are deleted in order,
    /// so that there is never a gap.
    fn delete_retired_segments(&mut self) -> Result<(), Rejection> {
        // A read plan that holds the reader may still open any WAL segment.
        if Arc::strong_count(&self.wal_refs) > 1 {
            return Ok(());
        }
        let wal_names = std::mem::take(&mut self.retired_wal);
        self.delete_files(wal_names)?;
        while let Some(oldest) = self.retired.pop_front() {
            let oldest = match Arc::try_unwrap(oldest) {
                Ok(oldest) => oldest,
                Err(in_use) => {
                    self.retired.push_front(in_use);
                    break;
                }
            };
            self.delete_files(oldest.file_names())?;
        }
        Ok(())
    }

    fn delete_files(&mut self, names: impl IntoIterator<Item = String>) -> Result<(), Rejection> {
        let removed = names.into_iter().try_for_each(|name| {
            ignore_not_found(self.files.remove(&name))?;
            self.files.sync_dir()
        });
        Ok(removed.map_err(|error| self.mark_failed("delete a segment", &error))?)
    }

    fn check_healthy(&self) -> Result<(), JournalFailure> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Converts an I/O error into a rejection. Running out of space is recoverable; any other error
    /// fails the journal.
    fn classify_io_error(&mut self, operation: &'static str, error: &io::Error) -> Rejection {
        if is_out_of_space(error.kind()) {
            return Rejection::NoCapacity(format!("out of disk space ({error})"));
        }
        self.mark_failed(operation, error).into()
    }

    fn mark_failed(&mut self, operation: &'static str, error: &io::Error) -> JournalFailure {
        let failure = JournalFailure::new(operation, error);
        self.failure = Some(failure.clone());
        self.wal.close();
        failure
    }
}
