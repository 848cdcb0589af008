//! On-disk storage. Once fsynced, commands survive `kill -9` and power loss. A failed write or
//! fsync is fatal.
//!
//! This module coordinates its submodules. Commands are appended to the write-ahead log (`wal.rs`).
//! A full WAL segment is sorted while the next one fills (`sorting.rs`). The sorted segment then
//! replaces the WAL segment, or refers to it if most of its payloads are large. At most two
//! segments are therefore unsorted, and only their payloads are in memory. Sorted segments with
//! many dead payloads are rewritten (`rewriting.rs`). Startup is handled by `recovery.rs`.

mod cache_policy;
mod entry_buffer;
pub(crate) mod recovery;
pub(crate) mod rewriting;
pub(crate) mod sorting;
pub(crate) mod wal;
pub(crate) mod wal_format;
mod zero_fill;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use self::cache_policy::PageCachePolicy;
use self::recovery::{RecoveredJournal, recover};
use self::rewriting::{RewriteSizes, SegmentRewriter};
use self::sorting::SortJob;
use self::wal::{ActiveSegment, Wal, WalFlush};
use self::wal_format::ENTRY_HEADER_BYTES;
use crate::chunk::{PayloadLocation, WalLocation};
use crate::command::encoding::encoded_len;
use crate::command::{Append, Command, Outcome};
use crate::errors::{JournalFailure, Rejection};
use crate::files::FileSystem;
use crate::files::header::SEGMENT_HEADER_BYTES;
use crate::files::open_error::OpenError;
use crate::identity::JournalId;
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
        let large_bytes = (self.segment_bytes / 512).clamp(32, LARGE_PAYLOAD_BYTES) as usize;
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

/// The segment size divided by this value is reserved for commands that free disk space.
const RESERVE_DIVISOR: usize = 1_024;

/// A journal stored in a directory.
#[derive(Debug)]
pub(crate) struct DiskStorage<F: FileSystem> {
    files: Arc<F>,
    settings: DiskSettings,
    wal: Wal<F>,
    cache_policy: PageCachePolicy,
    sorted: Arc<SortedSegments<F>>,
    /// The job that sorts the segments before the active one. Their payloads are frozen in the
    /// state.
    sort_job: Option<SortJob<F::File>>,
    /// The size of the transaction markers appended since the active segment was created. They
    /// occupy memory but are not in the segment.
    marker_bytes: u64,
    /// The sort work that is due.
    sort_debt_bytes: usize,
    rewriter: SegmentRewriter<F::File>,
    rewrite_debt_bytes: usize,
    /// Sorted segments that have been replaced but may still be in use by reads.
    retired: VecDeque<Arc<SortedSegment>>,
    /// The reason why the last attempt to allocate a segment ran out of space. It is retried after
    /// the next sync.
    disk_full_reason: Option<String>,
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
    /// The file and byte position at which a torn tail was truncated, if any.
    pub(crate) torn_tail: Option<(String, u64)>,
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
            sort_job,
            active,
            next_position,
            torn_tail,
            warnings,
        } = recover(&files, settings)?;
        let storage = Self {
            wal: Wal::new(Arc::clone(&files), journal_id, active, next_position),
            files,
            settings,
            cache_policy: PageCachePolicy::default(),
            sorted: Arc::new(sorted),
            sort_job,
            marker_bytes: 0,
            sort_debt_bytes: 0,
            rewriter: SegmentRewriter::default(),
            rewrite_debt_bytes: 0,
            retired: VecDeque::new(),
            disk_full_reason: None,
            failure: None,
            warnings,
        };
        let created = storage.wal.active_segment().is_none() && storage.wal.next_position() == 0;
        Ok(OpenedJournal { storage, state, torn_tail, created })
    }

    pub(crate) fn has_open_commit_group(&self) -> bool {
        self.wal.has_open_commit_group()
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

    /// Atomically adds commands to the open commit group and applies them. Passes each outcome to
    /// `on_outcome`, in order.
    ///
    /// # Errors
    /// Returns a [`Rejection`] if nothing was applied.
    pub(crate) fn apply(
        &mut self,
        state: &mut State,
        commands: &[Command<'_>],
        mut on_outcome: impl FnMut(Outcome),
    ) -> Result<(), Rejection> {
        self.ensure_capacity(state, commands)?;
        for command in commands {
            self.rewriter.track_command(command, state);
            let end = self.wal.push(command, state.time_ms);
            on_outcome(state.apply(
                command,
                self.settings.payload_location(command, end, &self.wal.journal_id),
            ));
        }
        self.marker_bytes += std::mem::take(&mut state.marker_bytes);
        Ok(())
    }

    /// Rolls to a new segment if the commands do not fit into the active one.
    fn ensure_capacity(
        &mut self,
        state: &mut State,
        commands: &[Command<'_>],
    ) -> Result<(), Rejection> {
        self.check_healthy()?;
        self.check_compaction_allowed(commands)?;
        let size_bytes = commands.iter().map(encoded_len).sum();
        if !self.can_fit(size_bytes, commands) || self.exceeds_memory_limit() {
            let headers_bytes = SEGMENT_HEADER_BYTES + ENTRY_HEADER_BYTES;
            Rejection::check_size(
                "request",
                size_bytes,
                MAX_SEGMENT_BYTES as usize - headers_bytes,
            )?;
            if let Some(reason) = &self.disk_full_reason {
                return Err(Rejection::NoCapacity(reason.clone()));
            }
            self.seal_commit_group();
            #[expect(clippy::expect_used, reason = "the size was checked above")]
            let min_bytes = u32::try_from(size_bytes + headers_bytes).expect("at most 1 GiB");
            self.roll_segment(state, min_bytes)?;
            self.check_compaction_allowed(commands)?;
        }
        Ok(())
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

    /// Returns whether commands of `size_bytes` fit into the active segment. The end of the segment
    /// is reserved for commands that free space, so that data can be deleted from a full disk, even
    /// after a restart.
    fn can_fit(&self, size_bytes: usize, commands: &[Command<'_>]) -> bool {
        let reserved_bytes = self.settings.segment_bytes as usize / RESERVE_DIVISOR;
        let frees_space = || {
            matches!(
                commands.first(),
                Some(
                    Command::DeleteTopic { .. }
                        | Command::DeleteLog { .. }
                        | Command::Truncate { .. }
                )
            )
        };
        self.wal.can_fit(size_bytes + reserved_bytes)
            || self.wal.can_fit(size_bytes) && (frees_space() || self.wal.is_empty())
    }

    /// Seals the open commit group. Once the returned [`WalFlush`] has run, all commands so far are
    /// durable.
    ///
    /// # Errors
    /// Returns [`JournalFailure`] if the journal has failed. No command in the commit group may be
    /// acknowledged.
    pub(crate) fn begin_sync(&mut self) -> Result<WalFlush<F>, JournalFailure> {
        self.disk_full_reason = None;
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
    pub(crate) fn run_maintenance(&mut self, state: &mut State) -> Result<(), JournalFailure> {
        match self.run_due_maintenance(state) {
            Ok(()) | Err(Rejection::NoCapacity(_)) => Ok(()), // A full disk is reported by rejecting appends.
            Err(_) => Err(self.failure.clone().unwrap_or_else(|| {
                JournalFailure::new("run maintenance", &io::Error::other("the storage has failed"))
            })),
        }
    }

    fn make_durable(&mut self) -> Result<(), JournalFailure> {
        self.wal.seal_commit_group();
        self.finish_sync(self.wal.queued_op_count())
    }

    fn run_due_maintenance(&mut self, state: &mut State) -> Result<(), Rejection> {
        let sort_result = self.run_due_sort_work(state);
        // Rewrite even if sorting ran out of space, because rewriting frees some.
        self.check_healthy()?;
        let rewrite_result = self.run_due_rewrite_work(state);
        self.check_healthy()?;
        self.delete_retired_segments()?;
        sort_result.and(rewrite_result)
    }

    /// Closes the active segment and creates a new one of at least `min_bytes`. This is the only
    /// point at which a full disk is recoverable, because nothing has been attempted except
    /// reserving space.
    fn roll_segment(&mut self, state: &mut State, min_bytes: u32) -> Result<(), Rejection> {
        let result = self.finish_sort(state).and_then(|()| {
            let size_bytes = self.next_segment_bytes(state).max(min_bytes);
            let is_direct = self.wal.active_segment().is_some_and(|active| {
                let was_read = self.sorted.take_read_flag();
                self.cache_policy.should_bypass_cache(
                    active.header.created_at_ms,
                    state.time_ms,
                    was_read,
                )
            });
            let result = self.check_disk_headroom(size_bytes).and_then(|()| {
                self.wal.roll_segment(&*self.files, size_bytes, state.time_ms, is_direct)
            });
            result.map_err(|error| self.classify_io_error("create a segment", &error))
        });
        let previous = result.inspect_err(|rejection| {
            if let Rejection::NoCapacity(reason) = rejection {
                self.disk_full_reason = Some(reason.clone());
            }
        })?;
        self.marker_bytes = 0;
        if let Some(previous) = previous.filter(|previous| !previous.is_empty()) {
            self.start_sort(state, &previous);
        }
        Ok(())
    }

    /// Fails if a new segment of `size_bytes` would leave too little space to sort the active
    /// segment and to rewrite others. Without that headroom, a full disk could never be reclaimed.
    fn check_disk_headroom(&self, size_bytes: u32) -> io::Result<()> {
        let Some(active) = self.wal.active_segment() else { return Ok(()) };
        let sorted_bytes = active.size_bytes() + active.size_bytes() / 8;
        if self.files.free_bytes()? < u64::from(size_bytes) + sorted_bytes {
            let reason = "the remaining disk space is reserved for reclaiming deleted data";
            return Err(io::Error::new(io::ErrorKind::StorageFull, reason));
        }
        Ok(())
    }

    fn start_sort(&mut self, state: &mut State, previous: &ActiveSegment) {
        assert!(self.sort_job.is_none(), "only one sort may run at a time");
        let header = SortedHeader {
            journal_id: self.wal.journal_id,
            retained_wal_bytes: 0,
            base: None,
            first_position: previous.header.first_position,
            base_time_ms: previous.header.created_at_ms,
        };
        let segments = vec![(previous.header.first_position, previous.size_bytes())];
        let (end, use_incremental_producers) =
            (self.wal.next_position(), self.use_incremental_producers(state));
        self.sort_job =
            Some(SortJob::start(state, header, segments, end, use_incremental_producers));
        self.sort_debt_bytes = 0;
    }

    /// Returns whether sorted segments should omit the producers that a base segment already has.
    /// The base is pinned until a later segment is sorted, which never happens on a full disk.
    fn use_incremental_producers(&self, state: &State) -> bool {
        let segment_bytes = self.settings.segment_bytes;
        state.producers.approx_len() > u64::from(segment_bytes / SEGMENT_BYTES_PER_PRODUCER)
            && self.files.free_bytes().is_ok_and(|free| free > 16 * u64::from(segment_bytes))
    }

    /// Returns the size of the next segment. It exceeds the configured size if the metadata of all
    /// logs would outweigh the payloads of a sorted segment.
    fn next_segment_bytes(&self, state: &State) -> u32 {
        let metadata_bytes = u32::try_from(state.estimated_metadata_bytes()).unwrap_or(u32::MAX);
        self.settings.segment_bytes.max(metadata_bytes.min(MAX_SEGMENT_BYTES))
    }

    /// Does the sort work that is due. Defers some of it while other threads are writing the WAL,
    /// so that they do not run out of entries.
    fn run_due_sort_work(&mut self, state: &mut State) -> Result<(), Rejection> {
        let initial_ops = self.wal.completed_op_count();
        while let Some(sort_job) = &self.sort_job
            && self.sort_debt_bytes >= self.work_slice_bytes()
        {
            let completed_ops = self.wal.completed_op_count();
            let would_wait =
                sort_job.is_ready_to_install() && sort_job.required_ops > Some(completed_ops);
            let is_urgent = self.sort_debt_bytes >= self.settings.segment_bytes as usize;
            if (would_wait || completed_ops > initial_ops) && !is_urgent {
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
        (self.settings.segment_bytes as usize / 256).clamp(1, 256 * 1024)
    }

    /// Sorts one more slice. Changes nothing if the disk is full.
    fn run_sort_slice(&mut self, state: &mut State) -> Result<(), Rejection> {
        let slice_bytes = self.work_slice_bytes();
        let installable_job =
            self.sort_job.as_ref().filter(|sort_job| sort_job.is_ready_to_install());
        if let Some(ops) = installable_job.and_then(|sort_job| sort_job.required_ops) {
            self.finish_sync(ops)?;
        }
        let Some(sort_job) = &mut self.sort_job else { return Ok(()) };
        let slice = sort_job.run_slice(&*self.files, state, slice_bytes);
        if sort_job.is_written() && sort_job.required_ops.is_none() {
            self.wal.seal_commit_group();
            sort_job.required_ops = Some(self.wal.queued_op_count());
        }
        let is_done = sort_job.is_done();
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
        }
        if is_done {
            self.sort_job = None;
        }
        Ok(())
    }

    /// Finds and rewrites sorted segments with many dead payloads. Does one slice of work, if that
    /// much is due.
    fn run_due_rewrite_work(&mut self, state: &State) -> Result<(), Rejection> {
        let slice_bytes = self.work_slice_bytes();
        let has_work =
            self.sorted.segments().len() > 1 && self.rewriter.has_work(self.settings.segment_bytes);
        if self.rewrite_debt_bytes < slice_bytes || !has_work {
            return Ok(());
        }
        self.rewrite_debt_bytes = 0;
        if self.rewriter.may_install_segment() {
            self.make_durable()?;
        }
        let sizes = RewriteSizes { segment_bytes: self.settings.segment_bytes, slice_bytes };
        let rewritten = self
            .rewriter
            .run_slice(&self.files, self.sorted.segments(), state, sizes)
            .map_err(|error| self.classify_io_error("rewrite a segment", &error))?;
        self.warnings.extend(self.rewriter.take_warning());
        if let Some((range, sorted)) = rewritten {
            let replaced = Arc::make_mut(&mut self.sorted).replace(range, Some(sorted));
            self.retired.extend(replaced);
        }
        Ok(())
    }

    /// Deletes the files of retired segments that no read uses anymore. They are deleted in order,
    /// so that there is never a gap.
    fn delete_retired_segments(&mut self) -> Result<(), Rejection> {
        while let Some(oldest) = self.retired.pop_front() {
            let oldest = match Arc::try_unwrap(oldest) {
                Ok(oldest) => oldest,
                Err(in_use) => {
                    self.retired.push_front(in_use);
                    break;
                }
            };
            let removed = oldest.file_names().try_for_each(|name| {
                self.files.remove(&name)?;
                self.files.sync_dir()
            });
            removed.map_err(|error| self.mark_failed("delete a segment", &error))?;
        }
        Ok(())
    }

    fn check_healthy(&self) -> Result<(), JournalFailure> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Converts an I/O error into a rejection. Running out of space is recoverable; any other error
    /// fails the journal.
    fn classify_io_error(&mut self, operation: &'static str, error: &io::Error) -> Rejection {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Rejection::NoCapacity(format!("out of disk space ({error})"))
            }
            _ => self.mark_failed(operation, error).into(),
        }
    }

    fn mark_failed(&mut self, operation: &'static str, error: &io::Error) -> JournalFailure {
        let failure = JournalFailure::new(operation, error);
        self.failure = Some(failure.clone());
        self.wal.close();
        failure
    }
}
