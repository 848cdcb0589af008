//! Crash recovery. No file is modified until the whole journal is known to be usable.
//!
//! The table in `internals/formats.md`, "Recovery", lists the action for each kind of file.
//! Deletions and overwrites happen only if no file causes recovery to fail.
//!
//! Readable bytes are not necessarily durable: they may exist only in the page cache, because the
//! writing process died or an fsync failed. Only the last entry can be in that state, since each
//! entry is fsynced before the next is written. Recovery therefore rewrites and fsyncs the last
//! entry before it is acknowledged.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::DiskSettings;
use super::sorting::SortJob;
use super::wal::ActiveSegment;
use super::wal_format::{
    ENTRY_HEADER_BYTES, PrefixChecksums, WalEntry, WalSegmentHeader, read_entry,
};
use crate::bytes::ByteReader;
use crate::command::Command;
use crate::command::encoding::read_command;
use crate::files::header::{HeaderError, SEGMENT_HEADER_BYTES};
use crate::files::names::{FileKind, sorted_segment_name, wal_segment_name};
use crate::files::open_error::OpenError;
use crate::files::{File, FileSystem, ReadFile};
use crate::identity::JournalId;
use crate::offset::Position;
use crate::predecessor::JournalEnd;
use crate::sorted::SortedSegments;
use crate::sorted::file::SortedSegment;
use crate::sorted::format::SortedHeader;
use crate::state::State;

/// A block of zeros, used to overwrite a torn tail and to check the space after the last entry.
static ZEROS: [u8; 4096] = [0; 4096];

/// The remains of a write that a crash interrupted, at the end of the write-ahead log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The file name.
    pub file: String,
    /// The byte position in the file at which the tail starts.
    pub byte: u64,
}

#[derive(Debug)]
pub(crate) struct RecoveredJournal<F: FileSystem> {
    pub(crate) state: State,
    pub(crate) journal_id: JournalId,
    pub(crate) sorted: SortedSegments<F>,
    /// The files that hold the newest sorted segment once more.
    pub(crate) spares: Vec<String>,
    pub(crate) sort_job: Option<SortJob<F::File>>,
    pub(crate) active: Option<(ActiveSegment, F::File)>,
    pub(crate) end: JournalEnd,
    /// Whether the last entry was replayed, so that the state knows its effects.
    pub(crate) is_end_replayed: bool,
    /// The torn tail that was truncated, if any.
    pub(crate) torn_tail: Option<TornTail>,
    pub(crate) warnings: Vec<String>,
}

/// Recovers the journal in a directory. An empty directory becomes a new journal if the settings
/// provide an id for it.
pub(crate) fn recover<F: FileSystem>(
    files: &Arc<F>,
    settings: DiskSettings,
) -> Result<RecoveredJournal<F>, OpenError> {
    let listing = DirectoryListing::read(&**files)?;
    let mut plan = RecoveryPlan::build(files, &listing)?;
    let Some(journal_id) = plan.journal_id.or(settings.create_with_id) else {
        return Err(OpenError::NoJournal);
    };

    let mut replay = WalReplay::new(&**files, &plan, journal_id, settings)?;
    let last = match plan.wal_segments.split_last() {
        Some((last, full_segments)) => {
            full_segments
                .iter()
                .try_for_each(|name| replay.replay_closed_segment(&**files, name))?;
            Some(replay.replay_last_segment(&**files, last)?)
        }
        None => None,
    };

    let torn_tail = last.as_ref().and_then(LoadedSegment::torn_tail);
    let active = match last {
        Some(last) => {
            let name = wal_segment_name(last.header.first_position);
            Some(activate_segment(last).map_err(OpenError::io_error_mapper(&name))?)
        }
        None => None,
    };

    // New names must be durable before the files that they replace are deleted.
    files.sync_dir().map_err(OpenError::from_dir_io_error)?;
    for name in plan.obsolete.iter().chain(&listing.unfinished) {
        files.remove(name).map_err(OpenError::io_error_mapper(name))?;
    }
    files.sync_dir().map_err(OpenError::from_dir_io_error)?;

    let WalReplay { state, end, sort_job, .. } = replay;
    let is_end_replayed = end != plan.sorted.end();
    let sorted = std::mem::replace(&mut plan.sorted, SortedSegments::new(Arc::clone(files)));
    let warnings = plan.warnings;
    Ok(RecoveredJournal {
        state,
        journal_id,
        sorted,
        spares: plan.spares,
        sort_job,
        active,
        end,
        is_end_replayed,
        torn_tail,
        warnings,
    })
}

/// What the name of a sorted segment's file says. Names sort by position, and then by generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SortedName {
    first_position: Position,
    generation: u32,
}

impl SortedName {
    fn file_name(self) -> String {
        sorted_segment_name(self.first_position, self.generation)
    }
}

/// The directory's files, grouped by kind and sorted.
#[derive(Debug, Default)]
struct DirectoryListing {
    wal_segments: Vec<Position>,
    sorted: Vec<SortedName>,
    unfinished: Vec<String>,
}

impl DirectoryListing {
    fn read(files: &impl FileSystem) -> Result<Self, OpenError> {
        let mut listing = Self::default();
        for file in files.list_files().map_err(OpenError::from_dir_io_error)? {
            match FileKind::from_name(&file) {
                FileKind::Wal(position) => listing.wal_segments.push(position),
                FileKind::Sorted(first_position, generation) => {
                    listing.sorted.push(SortedName { first_position, generation });
                }
                FileKind::Unfinished => listing.unfinished.push(file),
                FileKind::Undo => return Err(OpenError::Incomplete),
                FileKind::Legacy => return Err(OpenError::UnsupportedVersion { file, version: 1 }),
                FileKind::Foreign => {}
            }
        }
        listing.wal_segments.sort_unstable();
        listing.sorted.sort_unstable();
        Ok(listing)
    }
}

/// The files to recover from and the files to delete.
#[derive(Debug)]
struct RecoveryPlan<F: FileSystem> {
    journal_id: Option<JournalId>,
    sorted: SortedSegments<F>,
    wal_segments: Vec<String>,
    /// Files that have been superseded.
    obsolete: Vec<String>,
    /// The earlier generations of the newest sorted segment. A copy or a repair leaves one.
    spares: Vec<String>,
    warnings: Vec<String>,
}

impl<F: FileSystem> RecoveryPlan<F> {
    fn build(files: &Arc<F>, listing: &DirectoryListing) -> Result<Self, OpenError> {
        let mut plan = Self {
            journal_id: None,
            sorted: SortedSegments::new(Arc::clone(files)),
            wal_segments: Vec::new(),
            obsolete: Vec::new(),
            spares: Vec::new(),
            warnings: Vec::new(),
        };
        plan.choose_sorted_segments(&**files, &listing.sorted)?;
        if plan.sorted.segments().last().is_some_and(|newest| newest.trailer.is_incomplete) {
            return Err(OpenError::Incomplete);
        }
        plan.choose_wal_segments(&**files, &listing.wal_segments)?;
        Ok(plan)
    }

    /// Chooses a contiguous sequence of sorted segments. Where several cover the same entries, the
    /// newest intact generation wins.
    fn choose_sorted_segments(
        &mut self,
        files: &impl FileSystem,
        names: &[SortedName],
    ) -> Result<(), OpenError> {
        let mut remaining = names;
        while let Some(&SortedName { first_position, .. }) = remaining.first() {
            let candidate_count =
                remaining.partition_point(|name| name.first_position == first_position);
            let (candidates, after) = remaining.split_at(candidate_count);
            let expected = self.sorted.end_position().unwrap_or(0);
            if expected != first_position {
                return Err(missing_segment_error(expected));
            }
            let chosen = self.choose_generation(files, candidates, after)?;
            if expected > 0 && chosen.header.previous_checksum != self.sorted.end().checksum {
                return Err(OpenError::Forked { file: chosen.name() });
            }

            let is_newest = after.is_empty();
            let spare_count = candidates
                .partition_point(|name| is_newest && name.generation < chosen.trailer.generation);
            let (spares, candidates) = candidates.split_at(spare_count);
            self.spares.extend(spares.iter().map(|name| name.file_name()));

            // A merged segment also replaces the later segments that it covers.
            let end = chosen.trailer.end_position;
            let covered = after.partition_point(|name| name.first_position < end);
            let (covered, after) = after.split_at(covered);
            let names = candidates.iter().chain(covered).map(|name| name.file_name());
            self.obsolete.extend(names.filter(|name| *name != chosen.name()));
            self.sorted.push(chosen);
            remaining = after;
        }
        Ok(())
    }

    /// Chooses among the sorted segments that start at the same position.
    fn choose_generation(
        &mut self,
        files: &impl FileSystem,
        candidates: &[SortedName],
        after: &[SortedName],
    ) -> Result<SortedSegment, OpenError> {
        let mut first_error = None;
        for candidate in candidates.iter().rev() {
            let name = candidate.file_name();
            let result = self.read_sorted_segment(files, &name).and_then(|sorted| {
                let end = sorted.trailer.end_position;
                let replaces_others =
                    candidates.len() > 1 || after.iter().any(|other| other.first_position < end);
                if replaces_others && !sorted.open_without_wal(files)?.verify_checksum()? {
                    return Err(OpenError::corrupt(&name, 0));
                }
                Ok(sorted)
            });
            match result {
                Ok(sorted) => return Ok(sorted),
                Err(error @ OpenError::Corrupt { .. }) if candidates.len() > 1 => {
                    self.warnings.push(format!(
                        "{error}; recovering from the segments that it was built from"
                    ));
                    first_error.get_or_insert(error);
                }
                Err(error) => return Err(first_error.unwrap_or(error)),
            }
        }
        Err(first_error.unwrap_or(OpenError::NoJournal))
    }

    fn read_sorted_segment(
        &mut self,
        files: &impl FileSystem,
        name: &str,
    ) -> Result<SortedSegment, OpenError> {
        let sorted = SortedSegment::read(files, name)?;
        self.check_journal_id(name, sorted.header.journal_id)?;
        Ok(sorted)
    }

    fn check_journal_id(&mut self, name: &str, journal_id: JournalId) -> Result<(), OpenError> {
        if *self.journal_id.get_or_insert(journal_id) != journal_id {
            return Err(OpenError::JournalIdMismatch { file: name.into() });
        }
        Ok(())
    }

    /// Returns `positions` without the WAL segments that sorted segments refer to. Those WAL
    /// segments must exist and have their original size.
    fn exclude_retained_wal_segments(
        &self,
        files: &impl FileSystem,
        positions: &[Position],
    ) -> Result<Vec<Position>, OpenError> {
        let mut remaining = positions.to_vec();
        for SortedHeader { journal_id, retained_wal_bytes, first_position, .. } in
            self.sorted.headers_with_retained_wal()
        {
            let name = wal_segment_name(first_position);
            let Ok(index) = remaining.binary_search(&first_position) else {
                return Err(OpenError::Missing { file: name });
            };
            remaining.remove(index);
            let (header, _) = open_segment(files, &name, first_position, journal_id)?;
            if header.size_bytes != retained_wal_bytes {
                return Err(OpenError::corrupt(&name, 0));
            }
        }
        Ok(remaining)
    }

    /// Chooses the WAL segments that follow the sorted segments.
    ///
    /// Older WAL segments remain if a crash interrupted their deletion after a sort. If the newest
    /// sorted segment is intact, those WAL segments are obsolete. If it is corrupt and they are all
    /// present, the sorted segment is discarded instead.
    fn choose_wal_segments(
        &mut self,
        files: &impl FileSystem,
        positions: &[Position],
    ) -> Result<(), OpenError> {
        let positions = &self.exclude_retained_wal_segments(files, positions)?[..];
        let mut end = self.sorted.end_position().unwrap_or(0);
        if positions.first().is_some_and(|first| *first < end)
            && let Some(newest) = self.sorted.segments().last().cloned()
            && !newest.open_without_wal(files)?.verify_checksum()?
        {
            let error = OpenError::corrupt(&newest.name(), 0);
            if positions.first() != Some(&newest.header.first_position) {
                return Err(error);
            }
            self.warnings
                .push(format!("{error}; recovering from the segments that it was built from"));
            let newest_index = self.sorted.segments().len() - 1;
            self.sorted.replace(newest_index..newest_index + 1, None);
            self.obsolete.push(newest.name());
            end = newest.header.first_position;
        }

        let replaced = positions.partition_point(|position| *position < end);
        let (replaced, segments) = positions.split_at(replaced);
        self.obsolete.extend(replaced.iter().map(|position| wal_segment_name(*position)));
        self.wal_segments = segments.iter().map(|position| wal_segment_name(*position)).collect();
        if self.wal_segments.is_empty() && end > 0 {
            return Err(OpenError::Missing { file: wal_segment_name(end) });
        }
        if let Some(name) = self.wal_segments.first().cloned() {
            let (header, _) = read_header(files, &name)?;
            self.check_journal_id(&name, header.journal_id)?;
        }
        Ok(())
    }
}

fn missing_segment_error(position: Position) -> OpenError {
    OpenError::Missing {
        file: format!("the sorted segment that starts at position {position:020}"),
    }
}

/// The state that is rebuilt by replaying the files in order.
struct WalReplay<T> {
    state: State,
    journal_id: JournalId,
    settings: DiskSettings,
    /// The end of the sorted segments.
    start: JournalEnd,
    end: JournalEnd,
    /// The headers of the segments replayed so far.
    segments: Vec<WalSegmentHeader>,
    sort_job: Option<SortJob<T>>,
}

impl<T: File> WalReplay<T> {
    /// Loads the state from the newest sorted segment, and the producers from its base segment.
    fn new<F: FileSystem<File = T>>(
        files: &F,
        plan: &RecoveryPlan<F>,
        journal_id: JournalId,
        settings: DiskSettings,
    ) -> Result<Self, OpenError> {
        let mut state = State::default();
        if let Some(newest) = plan.sorted.segments().last() {
            if !newest.has_snapshot() {
                // It was rewritten, so it had a successor.
                return Err(missing_segment_error(newest.trailer.end_position));
            }
            if let Some(position) = newest.header.base {
                let base = plan.sorted.segments().iter().rfind(|older| older.is_base_of(newest));
                let mut older = State::default();
                base.ok_or_else(|| missing_segment_error(position))?
                    .open_without_wal(files)?
                    .restore(&mut older)?;
                state.producers = older.producers;
            }
            newest.open_without_wal(files)?.restore(&mut state)?;
        }
        let end = plan.sorted.end();
        Ok(Self {
            state,
            journal_id,
            settings,
            start: end,
            end,
            segments: Vec::new(),
            sort_job: None,
        })
    }

    /// Replays a segment that is not the last one.
    fn replay_closed_segment<F: FileSystem<File = T>>(
        &mut self,
        files: &F,
        name: &str,
    ) -> Result<(), OpenError> {
        let segment = self.read_segment(files, name)?;
        let segment = self.apply_segment(segment, name)?;
        if segment.has_trailing_data() {
            return Err(OpenError::corrupt(name, segment.end));
        }
        Ok(())
    }

    /// Replays the last segment, which becomes the active one. First restarts the sort of the
    /// preceding segments, which originally started when this segment was created.
    fn replay_last_segment<F: FileSystem<File = T>>(
        &mut self,
        files: &F,
        name: &str,
    ) -> Result<LoadedSegment<T>, OpenError> {
        let segment = self.read_segment(files, name)?;
        let full_segments = std::mem::take(&mut self.segments);
        if let Some(first) = full_segments.first() {
            let header = SortedHeader {
                journal_id: self.journal_id,
                retained_wal_bytes: 0,
                base: None,
                first_position: first.first_position,
                base_time_ms: first.created_at_ms,
                previous_checksum: self.start.checksum,
            };
            self.sort_job =
                Some(SortJob::start(&mut self.state, header, full_segments, self.end, false));
        }

        let segment = self.apply_segment(segment, name)?;
        let tail = &segment.bytes[segment.end..];
        if segment.has_trailing_data()
            && find_entry_after(tail, 0, &self.journal_id, self.end.position).is_some()
        {
            return Err(OpenError::corrupt(name, segment.end));
        }
        Ok(segment)
    }

    /// Reads a segment and validates its name, header and size.
    fn read_segment<F: FileSystem<File = T>>(
        &self,
        files: &F,
        name: &str,
    ) -> Result<LoadedSegment<T>, OpenError> {
        let expected = wal_segment_name(self.end.position);
        if name != expected {
            return Err(OpenError::Missing { file: expected });
        }
        let (header, file) = open_segment(files, name, self.end.position, self.journal_id)?;
        let mut bytes = vec![0; header.size_bytes as usize];
        file.read_at(0, &mut bytes).map_err(OpenError::io_error_mapper(name))?;
        let last_entry_pos = SEGMENT_HEADER_BYTES;
        let end = SEGMENT_HEADER_BYTES;
        Ok(LoadedSegment { file, header, bytes, last_entry_pos, end })
    }

    /// Applies the entries of a segment.
    fn apply_segment(
        &mut self,
        mut segment: LoadedSegment<T>,
        name: &str,
    ) -> Result<LoadedSegment<T>, OpenError> {
        while let Some(entry) = read_entry(&segment.bytes[segment.end..], &self.journal_id)
            && entry.position == self.end.position
        {
            if self.end.position == 0 && entry.predecessor.checksum == !self.end.checksum {
                // A copy starts its WAL with the inverted checksum. It was interrupted before it
                // had stored its first sorted segment.
                return Err(OpenError::Incomplete);
            }
            if self.end.position > 0 && entry.predecessor.checksum != self.end.checksum {
                return Err(OpenError::Forked { file: name.into() });
            }
            self.apply_entry(&entry, name, segment.end)?;
            segment.last_entry_pos = segment.end;
            segment.end += entry.size_bytes;
            self.end = JournalEnd { position: entry.position + 1, checksum: entry.checksum };
        }
        self.segments.push(segment.header);
        Ok(segment)
    }

    /// Applies the entry that starts at byte `pos` of the segment `name`.
    fn apply_entry(
        &mut self,
        entry: &WalEntry<'_>,
        name: &str,
        pos: usize,
    ) -> Result<(), OpenError> {
        self.state.set_time(entry.time_ms);
        let end = pos + entry.size_bytes;
        let mut reader = ByteReader(entry.commands);
        self.state.logs.forget_last_appended();
        while !reader.is_empty() {
            let command = read_command(&mut reader).ok_or_else(|| OpenError::corrupt(name, pos))?;
            // The sort had finished before this command (see `check_compaction_allowed`). Its
            // result is missing, and the sort cannot be repeated.
            if self.sort_job.is_some() && matches!(command, Command::Compact { .. }) {
                return Err(missing_segment_error(self.start.position));
            }
            let command_end = (end - reader.remaining().len()) as u64;
            let location = self.settings.payload_location(&command, command_end, &self.journal_id);
            self.state.apply(&command, location);
        }
        let sync = self.state.logs.begin_sync();
        self.state.logs.finish_sync(sync);
        Ok(())
    }
}

/// Opens a segment and validates its header and size.
pub(crate) fn open_segment<F: FileSystem>(
    files: &F,
    name: &str,
    first_position: Position,
    journal_id: JournalId,
) -> Result<(WalSegmentHeader, F::File), OpenError> {
    let (header, file) = read_header(files, name)?;
    if header.journal_id != journal_id {
        return Err(OpenError::JournalIdMismatch { file: name.into() });
    }
    if header.first_position != first_position {
        return Err(OpenError::corrupt(name, 0));
    }
    let file_bytes = file.size_bytes().map_err(OpenError::io_error_mapper(name))?;
    let size_bytes = u64::from(header.size_bytes);
    if file_bytes != size_bytes {
        let byte = file_bytes.min(size_bytes);
        return Err(OpenError::Corrupt { file: name.into(), byte });
    }
    Ok((header, file))
}

/// Opens a segment and reads its header.
pub(crate) fn read_header<F: FileSystem>(
    files: &F,
    name: &str,
) -> Result<(WalSegmentHeader, F::File), OpenError> {
    let file = files.open(name).map_err(OpenError::io_error_mapper(name))?;
    let file_bytes = file.size_bytes().map_err(OpenError::io_error_mapper(name))?;
    if file_bytes < SEGMENT_HEADER_BYTES as u64 {
        return Err(OpenError::corrupt(name, 0));
    }
    let mut bytes = [0; SEGMENT_HEADER_BYTES];
    file.read_at(0, &mut bytes).map_err(OpenError::io_error_mapper(name))?;
    match WalSegmentHeader::decode(&bytes) {
        Ok(header) => Ok((header, file)),
        Err(HeaderError::UnsupportedVersion(version)) => {
            Err(OpenError::UnsupportedVersion { file: name.into(), version })
        }
        Err(HeaderError::Corrupt) => Err(OpenError::corrupt(name, 0)),
    }
}

struct LoadedSegment<T> {
    file: T,
    header: WalSegmentHeader,
    bytes: Vec<u8>,
    /// The byte position of the last applied entry.
    last_entry_pos: usize,
    /// The byte position after the last applied entry.
    end: usize,
}

impl<T> LoadedSegment<T> {
    /// Returns whether there are nonzero bytes after the last entry.
    fn has_trailing_data(&self) -> bool {
        !is_zero(&self.bytes[self.end..])
    }

    fn torn_tail(&self) -> Option<TornTail> {
        self.has_trailing_data().then(|| TornTail {
            file: wal_segment_name(self.header.first_position),
            byte: self.end as u64,
        })
    }
}

/// Prepares the last segment for appends: makes its last entry durable and zeroes the bytes after
/// it.
fn activate_segment<T: File>(segment: LoadedSegment<T>) -> io::Result<(ActiveSegment, T)> {
    let LoadedSegment { file, header, bytes, last_entry_pos, end } = segment;
    file.write_at(last_entry_pos as u64, &bytes[last_entry_pos..end])?;
    for range in torn_ranges(&bytes, end) {
        file.write_at(range.start as u64, &ZEROS[..range.len()])?;
    }
    file.sync()?;
    Ok((ActiveSegment { header, end: end as u64, last_entry_pos: last_entry_pos as u64 }, file))
}

/// Returns the byte position, from `from` on, at which an intact entry with a later position may
/// follow the corrupt entry that starts `bytes`. A crash cannot cause that, because an entry is
/// written only after the previous one was fsynced.
///
/// A producer can fill a payload with what look like the headers of large entries, so checking a
/// candidate must take constant time.
pub(crate) fn find_entry_after(
    bytes: &[u8],
    from: usize,
    journal_id: &JournalId,
    corrupt_position: Position,
) -> Option<usize> {
    let mut checksums = PrefixChecksums::new(bytes.get(from..)?);
    (from..bytes.len()).find(|pos| {
        // The position is bounded by the number of entries that fit since the corrupt one.
        let positions =
            corrupt_position + 1..=corrupt_position + (pos / (ENTRY_HEADER_BYTES + 1)) as u64;
        checksums.has_entry_at(pos - from, positions, journal_id)
    })
}

/// Returns the nonzero ranges after the last entry. Only these are overwritten, so that recovery
/// never allocates disk space.
fn torn_ranges(bytes: &[u8], end: usize) -> Vec<Range<usize>> {
    let starts = (end..bytes.len()).step_by(ZEROS.len());
    let ranges = starts.map(|start| start..bytes.len().min(start + ZEROS.len()));
    ranges.filter(|range| !is_zero(&bytes[range.clone()])).collect()
}

/// Compares whole blocks for speed: most of a segment may be empty, and every startup scans all of
/// it.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(ZEROS.len()).all(|block| *block == ZEROS[..block.len()])
}
