//! Converts full WAL segments into a sorted segment. The frozen payloads are written one slice at a
//! time, so that no sync waits for the whole file. The WAL segments are deleted once the sorted
//! segment has been verified and renamed into place. A WAL segment of mostly large payloads is
//! retained instead, and those payloads are not copied.

use std::io;

use super::wal_format::WalSegmentHeader;
use super::wal_refs::WalRefReader;
use crate::files::names::{sorted_segment_name, wal_segment_name};
use crate::files::{File, FileSystem};
use crate::predecessor::JournalEnd;
use crate::sorted::file::SortedSegment;
use crate::sorted::format::{SortedHeader, SortedTrailer};
use crate::sorted::state_writer::{StateWriter, VISIT_COST_BYTES};
use crate::sorted::writer::{ReadBackVerifier, SegmentWriter, temp_name};
use crate::state::State;
use crate::state::changed_producers::ChangedProducers;

/// The cost of writing a byte relative to reading one.
const WRITE_TO_READ_COST_RATIO: usize = 4;

/// A completely written sorted segment that is not live yet.
#[derive(Debug)]
pub(super) struct WrittenFile<T> {
    pub(super) verifier: ReadBackVerifier<T>,
    pub(super) trailer: SortedTrailer,
}

#[derive(Debug)]
pub(crate) struct SortJob<T> {
    header: SortedHeader,
    state_writer: StateWriter,
    /// The WAL segments that are being replaced.
    segments: Vec<WalSegmentHeader>,
    phase: SortPhase,
    /// The writer of the new file. `None` until the file has been created, and again once it is
    /// complete.
    writer: Option<SegmentWriter<T>>,
    /// The complete file, while it is being verified.
    written: Option<WrittenFile<T>>,
    /// The number of WAL operations that write the segments being replaced.
    pub(crate) source_ops: u64,
    /// The number of WAL operations that must be durable before the file is swapped in. The file
    /// stores start offsets, which commands in later segments may have advanced. Invariant: set
    /// before the phase is `Install`.
    pub(crate) required_ops: Option<u64>,
}

/// The phases of a sort, in order.
#[derive(Clone, Copy, Debug)]
enum SortPhase {
    Write,
    /// Flush the writer, which has received everything up to this trailer.
    Flush(SortedTrailer),
    Verify,
    /// Rename the file into place, once all commands that it reflects are durable.
    Install,
    /// Evict the frozen payloads from memory, continuing at this slot. The new file is now live.
    Release(u32),
    /// Nothing is frozen anymore.
    Done,
}

#[derive(Debug)]
pub(crate) struct SortProgress {
    pub(crate) worked_bytes: usize,
    /// The new sorted segment, if this slice made it live.
    pub(crate) installed: Option<SortedSegment>,
}

impl<T: File> SortJob<T> {
    /// Freezes the state and starts the sort. All in-memory payloads must be in `segments`.
    ///
    /// If there is a single segment and large payloads make up at least half of it, it is retained
    /// and they stay in it. With `use_incremental_producers`, the new segment either has a base or
    /// becomes one.
    pub(crate) fn start(
        state: &mut State,
        header: SortedHeader,
        segments: Vec<WalSegmentHeader>,
        end: JournalEnd,
        use_incremental_producers: bool,
    ) -> Self {
        let large_bytes = state.freeze();
        let retained_wal_bytes = match segments[..] {
            [only] if should_retain_wal(large_bytes, only.size_bytes.into()) => only.size_bytes,
            _ => 0,
        };

        let mut state_writer = StateWriter::new(state, end);
        let producer_count = state.producers.len();
        let changed = state
            .changed_producers
            .as_mut()
            .filter(|_| use_incremental_producers)
            .and_then(|changed| changed.for_next_segment(producer_count));
        if changed.is_none() {
            state.changed_producers =
                use_incremental_producers.then(|| ChangedProducers::since(header.first_position));
        }

        let header = SortedHeader {
            retained_wal_bytes,
            base: changed.as_ref().map(|changed| changed.base),
            ..header
        };
        state_writer.producers = changed.map(|changed| changed.keys);
        Self {
            header,
            state_writer,
            segments,
            phase: SortPhase::Write,
            writer: None,
            written: None,
            source_ops: 0,
            required_ops: None,
        }
    }

    /// Returns whether the WAL segment is retained, including any payloads that are already dead.
    pub(crate) fn retains_wal(&self) -> bool {
        self.header.retained_wal_bytes > 0
    }

    /// Returns the names of the WAL segments that the new file makes obsolete.
    pub(crate) fn replaced_wal_names(&self) -> impl Iterator<Item = String> {
        let replaced = self.segments.iter().filter(|_| !self.retains_wal());
        replaced.map(|segment| wal_segment_name(segment.first_position))
    }

    /// Returns the number of WAL operations that must be complete before the next slice.
    pub(crate) fn awaited_ops(&self) -> u64 {
        match self.phase {
            // Sorting reads large payloads back from the WAL.
            SortPhase::Write if !self.retains_wal() => self.source_ops,
            SortPhase::Install => self.required_ops.unwrap_or(0),
            _ => 0,
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        matches!(self.phase, SortPhase::Done)
    }

    /// Returns whether the file is live, and only the frozen state remains to be released.
    pub(crate) fn is_releasing(&self) -> bool {
        matches!(self.phase, SortPhase::Release(_) | SortPhase::Done)
    }

    /// Returns whether the file is completely written but not yet live.
    pub(crate) fn is_written(&self) -> bool {
        self.written.is_some()
    }

    /// Does about `slice_bytes` of work, and always makes progress.
    ///
    /// # Errors
    /// Returns any file system error. If the disk is full, the same slice can be retried.
    pub(crate) fn run_slice<F: FileSystem<File = T>>(
        &mut self,
        files: &F,
        wal_refs: &WalRefReader<F>,
        state: &mut State,
        slice_bytes: usize,
    ) -> io::Result<SortProgress> {
        let mut worked_bytes = 0;
        let mut open_wal = None;
        while worked_bytes < slice_bytes {
            match &mut self.phase {
                SortPhase::Verify => {
                    worked_bytes += slice_bytes / WRITE_TO_READ_COST_RATIO + 1;
                    if let Some(written) = &mut self.written
                        && written.verifier.verify_slice(slice_bytes)?
                    {
                        self.phase = SortPhase::Install;
                        break;
                    }
                }
                SortPhase::Install => {
                    return Ok(SortProgress { worked_bytes, installed: self.install(files)? });
                }
                SortPhase::Release(slot) => {
                    worked_bytes += VISIT_COST_BYTES;
                    self.phase = release_frozen_log(state, *slot);
                }
                SortPhase::Done => break,
                SortPhase::Write | SortPhase::Flush(_) => {
                    if !self.retains_wal()
                        && let Some(chunk) = self.state_writer.next_chunk_mut()
                        && let Some(loaded) =
                            wal_refs.load(chunk, &mut open_wal).map_err(io::Error::other)?
                    {
                        *chunk = loaded.into();
                    }
                    worked_bytes +=
                        VISIT_COST_BYTES + self.write_next(files, state, slice_bytes)?;
                }
            }
        }
        Ok(SortProgress { worked_bytes, installed: None })
    }

    /// Writes the next log, chunk or state item, and returns the work done in bytes.
    fn write_next(
        &mut self,
        files: &impl FileSystem<File = T>,
        state: &State,
        slice_bytes: usize,
    ) -> io::Result<usize> {
        let mut writer = match self.writer.take() {
            Some(writer) => writer,
            None => SegmentWriter::create(files, self.header, 0)?,
        };
        let before_bytes = writer.buffered_bytes();
        if let SortPhase::Write = self.phase
            && let Some(trailer) = self.state_writer.write_next(state, &mut writer)
        {
            self.phase = SortPhase::Flush(trailer);
        }
        let worked_bytes = writer.buffered_bytes() - before_bytes;

        let is_end = matches!(self.phase, SortPhase::Flush(_));
        if (writer.buffered_bytes() >= slice_bytes || is_end)
            && let Err(error) = writer.flush()
        {
            self.writer = Some(writer);
            return Err(error);
        }
        if let SortPhase::Flush(trailer) = &self.phase {
            self.written =
                Some(WrittenFile { verifier: writer.start_verification()?, trailer: *trailer });
            self.phase = SortPhase::Verify;
        } else {
            self.writer = Some(writer);
        }
        Ok(worked_bytes)
    }

    /// Makes the complete, verified file live.
    fn install(&mut self, files: &impl FileSystem) -> io::Result<Option<SortedSegment>> {
        assert!(self.required_ops.is_some(), "the commands that the file reflects must be durable");
        let Some(written) = &self.written else { return Ok(None) };
        let sorted = SortedSegment { header: self.header, trailer: written.trailer };
        install_segment(files, &sorted)?;
        self.written = None;
        self.phase = SortPhase::Release(0);
        Ok(Some(sorted))
    }
}

/// Returns whether a WAL segment has so many large payloads that they stay in it.
pub(super) fn should_retain_wal(large_bytes: u64, segment_bytes: u64) -> bool {
    large_bytes >= segment_bytes / 2
}

/// Durably renames a complete file to its final name.
pub(crate) fn install_segment(files: &impl FileSystem, sorted: &SortedSegment) -> io::Result<()> {
    let SortedSegment { header, trailer } = sorted;
    let name = sorted_segment_name(header.first_position, trailer.generation);
    let renamed = files.rename(&temp_name(header, trailer.generation), &name);
    // Hide the error kind, so that a failure here is never treated as a recoverable full disk.
    renamed.and_then(|()| files.sync_dir()).map_err(io::Error::other)
}

fn release_frozen_log(state: &mut State, slot: u32) -> SortPhase {
    if slot as usize >= state.logs.slot_count() {
        return if state.release_snapshots(1) { SortPhase::Done } else { SortPhase::Release(slot) };
    }
    let epoch = state.logs.epoch();
    if let Some(log) = state.logs.get_by_slot_mut(slot) {
        log.release_frozen(epoch);
    }
    SortPhase::Release(slot + 1)
}
