//! Recovers a journal that was left in the middle of anything. No file is changed before it is certain that the whole
//! journal can be used.
//!
//! The table in `docs/format.md`, "Recovery", says what is done about which file. Its rows that remove or overwrite
//! take effect only if no row refuses.
//!
//! Bytes that can be read need not be on the disk: the process that wrote them may have died, or a sync may have
//! failed, while they stayed in the page cache. Only the last entry can be in that state, since each is synced before
//! the next is written. So it is written and synced once more before it is acknowledged.

use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use super::DiskSettings;
use super::sorting::Sorting;
use super::wal::ActiveSegment;
use super::wal_format::{ENTRY_HEADER_BYTES, Entry, SegmentHeader, read_entry};
use crate::bytes::ByteReader;
use crate::command::bytes::take_command;
use crate::files::header::{HeaderError, SEGMENT_HEADER_BYTES};
use crate::files::names::{FileKind, segment_name, sorted_name};
use crate::files::open_error::OpenError;
use crate::files::{File, Files, ReadFile};
use crate::identity::Identity;
use crate::offset::Position;
use crate::sorted::SortedSegments;
use crate::sorted::file::SortedSegment;
use crate::sorted::format::Header;
use crate::state::State;

/// Zeros, which overwrite a torn end, and follow the last entry.
static ZEROS: [u8; 4096] = [0; 4096];

#[derive(Debug)]
pub(crate) struct RecoveredJournal<F: Files> {
    pub(crate) state: State,
    pub(crate) identity: Identity,
    pub(crate) sorted: SortedSegments<F>,
    pub(crate) sorting: Option<Sorting<F::File>>,
    pub(crate) active: Option<(ActiveSegment, F::File)>,
    pub(crate) next_position: Position,
    /// The file and the byte from which on a torn end was cut off, if there was one.
    pub(crate) cut: Option<(String, u64)>,
    pub(crate) remarks: Vec<String>,
}

/// Recovers the journal in a folder. An empty folder becomes a journal if the settings have an identity for it.
pub(crate) fn recover<F: Files>(
    files: &Arc<F>,
    settings: DiskSettings,
) -> Result<RecoveredJournal<F>, OpenError> {
    let names = FileNames::read(&**files)?;
    let mut plan = RecoveryPlan::of(files, &names)?;
    let Some(identity) = plan.identity.or(settings.create) else {
        return Err(OpenError::NoJournal);
    };
    let mut replay = Replay::begin(&**files, &plan, identity, settings)?;
    let last = match plan.segments.split_last() {
        Some((last, full)) => {
            full.iter().try_for_each(|name| replay.full_segment(&**files, name))?;
            Some(replay.last_segment(&**files, last)?)
        }
        None => None,
    };
    let cut = last.as_ref().and_then(Segment::cut);
    let active = match last {
        Some(last) => {
            let name = segment_name(last.header.first_position);
            Some(make_active(last).map_err(OpenError::at(&name))?)
        }
        None => None,
    };
    // New names are durable before the files go that they replace.
    files.sync_names().map_err(OpenError::at_folder)?;
    for name in plan.useless.iter().chain(&names.unfinished) {
        files.remove(name).map_err(OpenError::at(name))?;
    }
    files.sync_names().map_err(OpenError::at_folder)?;
    let Replay { mut state, next_position, sorting, .. } = replay;
    let sync = state.logs.begin_sync();
    state.logs.finish_sync(sync);
    let sorted = std::mem::replace(&mut plan.sorted, SortedSegments::new(Arc::clone(files)));
    let remarks = plan.remarks;
    Ok(RecoveredJournal { state, identity, sorted, sorting, active, next_position, cut, remarks })
}

/// The names in the folder, by kind and in order.
#[derive(Debug, Default)]
struct FileNames {
    segments: Vec<Position>,
    sorted: Vec<(Position, u32)>,
    unfinished: Vec<String>,
}

impl FileNames {
    fn read(files: &impl Files) -> Result<Self, OpenError> {
        let mut names = Self::default();
        for file in files.names().map_err(OpenError::at_folder)? {
            match FileKind::of(&file) {
                FileKind::Segment(position) => names.segments.push(position),
                FileKind::Sorted(position, generation) => names.sorted.push((position, generation)),
                FileKind::Unfinished => names.unfinished.push(file),
                FileKind::Old => return Err(OpenError::Version { file, version: 1 }),
                FileKind::Foreign => return Err(OpenError::Foreign { file }),
            }
        }
        names.segments.sort_unstable();
        names.sorted.sort_unstable();
        Ok(names)
    }
}

/// The files that count, and those that do not.
#[derive(Debug)]
struct RecoveryPlan<F: Files> {
    identity: Option<Identity>,
    sorted: SortedSegments<F>,
    segments: Vec<String>,
    /// Files that others have replaced.
    useless: Vec<String>,
    remarks: Vec<String>,
}

impl<F: Files> RecoveryPlan<F> {
    fn of(files: &Arc<F>, names: &FileNames) -> Result<Self, OpenError> {
        let sorted = SortedSegments::new(Arc::clone(files));
        let (segments, useless) = (Vec::new(), Vec::new());
        let mut plan = Self { identity: None, sorted, segments, useless, remarks: Vec::new() };
        plan.choose_sorted(&**files, &names.sorted)?;
        plan.choose_segments(&**files, &names.segments)?;
        Ok(plan)
    }

    /// Chooses the sorted segments, which follow each other. Of those with the same entries, the newest generation
    /// counts, if it is whole.
    fn choose_sorted(
        &mut self,
        files: &impl Files,
        names: &[(Position, u32)],
    ) -> Result<(), OpenError> {
        let mut left = names;
        while let Some((first_position, _)) = left.first() {
            let here = left.partition_point(|(position, _)| position == first_position);
            let (candidates, after) = left.split_at(here);
            let expected = self.sorted.end_position().unwrap_or(0);
            if expected != *first_position {
                return Err(missing(expected));
            }
            let chosen = self.choose_generation(files, candidates, after)?;
            let end = chosen.trailer.end_position;
            let covered = after.partition_point(|(position, _)| *position < end);
            let (covered, after) = after.split_at(covered);
            let replaced = candidates.iter().chain(covered);
            let names = replaced.map(|(position, generation)| sorted_name(*position, *generation));
            self.useless.extend(names.filter(|name| *name != chosen.name()));
            self.sorted.push(chosen);
            left = after;
        }
        Ok(())
    }

    /// Chooses one of the files that begin at the same position.
    fn choose_generation(
        &mut self,
        files: &impl Files,
        candidates: &[(Position, u32)],
        after: &[(Position, u32)],
    ) -> Result<SortedSegment, OpenError> {
        let mut first_error = None;
        for (position, generation) in candidates.iter().rev() {
            let name = sorted_name(*position, *generation);
            let read = self.read_sorted(files, &name).and_then(|sorted| {
                let end = sorted.trailer.end_position;
                let replaces = candidates.len() > 1 || after.iter().any(|(other, _)| *other < end);
                if replaces && !sorted.open_rows(files)?.is_whole()? {
                    return Err(OpenError::damaged(&name, 0));
                }
                Ok(sorted)
            });
            match read {
                Ok(sorted) => return Ok(sorted),
                Err(error @ OpenError::Damaged { .. }) if candidates.len() > 1 => {
                    self.remarks.push(format!("{error}; what it was made of is still there"));
                    first_error.get_or_insert(error);
                }
                Err(error) => return Err(first_error.unwrap_or(error)),
            }
        }
        Err(first_error.unwrap_or(OpenError::NoJournal))
    }

    fn read_sorted(&mut self, files: &impl Files, name: &str) -> Result<SortedSegment, OpenError> {
        let sorted = SortedSegment::read(files, name)?;
        self.belongs(name, sorted.header.identity)?;
        Ok(sorted)
    }

    fn belongs(&mut self, name: &str, identity: Identity) -> Result<(), OpenError> {
        if *self.identity.get_or_insert(identity) != identity {
            return Err(OpenError::OtherJournal { file: name.into() });
        }
        Ok(())
    }

    /// The positions without those of segments that sorted ones refer to. These must be there, with the size that they
    /// had.
    fn without_kept(
        &self,
        files: &impl Files,
        positions: &[Position],
    ) -> Result<Vec<Position>, OpenError> {
        let mut left = positions.to_vec();
        for Header { identity, kept_bytes, first_position, .. } in self.sorted.kept() {
            let name = segment_name(first_position);
            let Ok(index) = left.binary_search(&first_position) else {
                return Err(OpenError::Missing { file: name });
            };
            left.remove(index);
            let (header, _) = open_segment(files, &name, first_position, identity)?;
            if header.size_bytes != kept_bytes {
                return Err(OpenError::damaged(&name, 0));
            }
        }
        Ok(left)
    }

    /// Chooses the segments of the write-ahead log, which follow the sorted ones. Older ones were not removed when the
    /// newest sorted segment replaced them: they go if that is whole. Otherwise the sorted one goes, if they are all
    /// there.
    fn choose_segments(
        &mut self,
        files: &impl Files,
        positions: &[Position],
    ) -> Result<(), OpenError> {
        let positions = &self.without_kept(files, positions)?[..];
        let mut end = self.sorted.end_position().unwrap_or(0);
        if positions.first().is_some_and(|first| *first < end)
            && let Some(newest) = self.sorted.all().last().cloned()
            && !newest.open_rows(files)?.is_whole()?
        {
            let error = OpenError::damaged(&newest.name(), 0);
            if positions.first() != Some(&newest.header.first_position) {
                return Err(error);
            }
            self.remarks.push(format!("{error}; what it was made of is still there"));
            let newest_index = self.sorted.all().len() - 1;
            self.sorted.replace(newest_index..newest_index + 1, None);
            self.useless.push(newest.name());
            end = newest.header.first_position;
        }
        let replaced = positions.partition_point(|position| *position < end);
        let (replaced, segments) = positions.split_at(replaced);
        self.useless.extend(replaced.iter().map(|position| segment_name(*position)));
        self.segments = segments.iter().map(|position| segment_name(*position)).collect();
        if self.segments.is_empty() && end > 0 {
            return Err(OpenError::Missing { file: segment_name(end) });
        }
        if let Some(name) = self.segments.first().cloned() {
            let (header, _) = read_header(files, &name)?;
            self.belongs(&name, header.identity)?;
        }
        Ok(())
    }
}

fn missing(position: Position) -> OpenError {
    OpenError::Missing { file: format!("the sorted segment that begins with {position:020}") }
}

/// The state, as it comes of one file after the other.
struct Replay<T> {
    state: State,
    identity: Identity,
    settings: DiskSettings,
    next_position: Position,
    /// The headers of the segments so far.
    segments: Vec<SegmentHeader>,
    sorting: Option<Sorting<T>>,
}

impl<T: File> Replay<T> {
    /// Begins with the state of the newest sorted segment, and the producers of its base.
    fn begin<F: Files<File = T>>(
        files: &F,
        plan: &RecoveryPlan<F>,
        identity: Identity,
        settings: DiskSettings,
    ) -> Result<Self, OpenError> {
        let mut state = State::default();
        if let Some(newest) = plan.sorted.all().last() {
            if let Some(position) = newest.header.base {
                let base = plan.sorted.all().iter().rfind(|older| older.is_base_of(newest));
                let mut older = State::default();
                base.ok_or_else(|| missing(position))?.open_rows(files)?.restore(&mut older)?;
                state.producers = older.producers;
            }
            newest.open_rows(files)?.restore(&mut state)?;
        }
        let next_position = plan.sorted.end_position().unwrap_or(0);
        Ok(Self { state, identity, settings, next_position, segments: Vec::new(), sorting: None })
    }

    /// Applies a segment that another one follows.
    fn full_segment<F: Files<File = T>>(&mut self, files: &F, name: &str) -> Result<(), OpenError> {
        let segment = self.read(files, name)?;
        let segment = self.apply(segment, name)?;
        if segment.has_rest() {
            return Err(OpenError::damaged(name, segment.end));
        }
        Ok(())
    }

    /// Applies the last segment, to which more will be appended. The segments before it are sorted from now on, as
    /// they would have been since this one was begun.
    fn last_segment<F: Files<File = T>>(
        &mut self,
        files: &F,
        name: &str,
    ) -> Result<Segment<T>, OpenError> {
        let segment = self.read(files, name)?;
        let full = std::mem::take(&mut self.segments);
        if let Some(first) = full.first() {
            let header = Header {
                identity: self.identity,
                kept_bytes: 0,
                base: None,
                first_position: first.first_position,
                base_time_ms: first.begun_at_ms,
            };
            let segments =
                full.iter().map(|one| (one.first_position, u64::from(one.size_bytes))).collect();
            self.sorting =
                Some(Sorting::begin(&mut self.state, header, segments, self.next_position, false));
        }
        let segment = self.apply(segment, name)?;
        if segment.has_rest()
            && has_entry_beyond(&segment.bytes[segment.end..], &self.identity, self.next_position)
        {
            return Err(OpenError::damaged(name, segment.end));
        }
        Ok(segment)
    }

    /// Reads a segment, and checks its name, its header and its size.
    fn read<F: Files<File = T>>(&self, files: &F, name: &str) -> Result<Segment<T>, OpenError> {
        let expected = segment_name(self.next_position);
        if name != expected {
            return Err(OpenError::Missing { file: expected });
        }
        let (header, file) = open_segment(files, name, self.next_position, self.identity)?;
        let mut bytes = vec![0; header.size_bytes as usize];
        file.read_at(0, &mut bytes).map_err(OpenError::at(name))?;
        let (last, end) = (SEGMENT_HEADER_BYTES, SEGMENT_HEADER_BYTES);
        Ok(Segment { file, header, bytes, last, end })
    }

    /// Applies the entries of a segment.
    fn apply(&mut self, mut segment: Segment<T>, name: &str) -> Result<Segment<T>, OpenError> {
        while let Some(entry) = read_entry(&segment.bytes[segment.end..], &self.identity)
            && entry.position == self.next_position
        {
            self.apply_entry(&entry, segment.end)
                .ok_or_else(|| OpenError::damaged(name, segment.end))?;
            segment.last = segment.end;
            segment.end += ENTRY_HEADER_BYTES + entry.payload.len();
            self.next_position += 1;
        }
        self.segments.push(segment.header);
        Ok(segment)
    }

    /// Applies an entry that begins at a byte of its segment. None if it holds anything but commands.
    fn apply_entry(&mut self, entry: &Entry<'_>, at: usize) -> Option<()> {
        self.state.set_time(entry.time_ms);
        let end = at + ENTRY_HEADER_BYTES + entry.payload.len();
        let mut reader = ByteReader(entry.payload);
        while !reader.is_empty() {
            let command = take_command(&mut reader)?;
            let end = (end - reader.0.len()) as u64;
            self.state.apply(&command, self.settings.location(&command, end, &self.identity));
        }
        Some(())
    }
}

/// Opens a segment, and checks its header and its size.
fn open_segment<F: Files>(
    files: &F,
    name: &str,
    first_position: Position,
    identity: Identity,
) -> Result<(SegmentHeader, F::File), OpenError> {
    let (header, file) = read_header(files, name)?;
    if header.identity != identity {
        return Err(OpenError::OtherJournal { file: name.into() });
    }
    if header.first_position != first_position {
        return Err(OpenError::damaged(name, 0));
    }
    let file_bytes = file.size_bytes().map_err(OpenError::at(name))?;
    let size_bytes = u64::from(header.size_bytes);
    if file_bytes != size_bytes {
        let byte = file_bytes.min(size_bytes);
        return Err(OpenError::Damaged { file: name.into(), byte });
    }
    Ok((header, file))
}

/// Reads the header of a segment, and returns the open file, too.
fn read_header<F: Files>(files: &F, name: &str) -> Result<(SegmentHeader, F::File), OpenError> {
    let file = files.open(name).map_err(OpenError::at(name))?;
    let file_bytes = file.size_bytes().map_err(OpenError::at(name))?;
    if file_bytes < SEGMENT_HEADER_BYTES as u64 {
        return Err(OpenError::damaged(name, 0));
    }
    let mut bytes = [0; SEGMENT_HEADER_BYTES];
    file.read_at(0, &mut bytes).map_err(OpenError::at(name))?;
    match SegmentHeader::read(&bytes) {
        Ok(header) => Ok((header, file)),
        Err(HeaderError::Version(version)) => {
            Err(OpenError::Version { file: name.into(), version })
        }
        Err(HeaderError::Damaged) => Err(OpenError::damaged(name, 0)),
    }
}

struct Segment<T> {
    file: T,
    header: SegmentHeader,
    bytes: Vec<u8>,
    /// The beginning of the last entry that was applied.
    last: usize,
    end: usize,
}

impl<T> Segment<T> {
    /// Whether there is anything but zeros behind the last entry.
    fn has_rest(&self) -> bool {
        !is_zero(&self.bytes[self.end..])
    }

    /// The place at which its torn end is cut off, if it has one.
    fn cut(&self) -> Option<(String, u64)> {
        self.has_rest().then(|| (segment_name(self.header.first_position), self.end as u64))
    }
}

/// Prepares the last segment for appends: makes its last entry durable, and the bytes behind it zero.
fn make_active<T: File>(segment: Segment<T>) -> io::Result<(ActiveSegment, T)> {
    let Segment { file, header, bytes, last, end } = segment;
    file.write_at(last as u64, &bytes[last..end])?;
    for range in torn_ranges(&bytes, end) {
        file.write_at(range.start as u64, &ZEROS[..range.len()])?;
    }
    file.sync()?;
    Ok((ActiveSegment { header, end: end as u64 }, file))
}

/// Whether there may be a whole entry of a later position behind a broken one. A crash cannot have left that, since an
/// entry is written only after the one before it was synced.
///
/// Bytes that look like entries again and again would take forever to check. After 16 times the size of the segment
/// the answer is yes.
fn has_entry_beyond(bytes: &[u8], identity: &Identity, broken: Position) -> bool {
    let mut left_bytes = 16 * bytes.len();
    for at in 0..bytes.len() {
        // As many entries as have room between the broken one and this.
        let positions = broken + 1..=broken + (at / (ENTRY_HEADER_BYTES + 1)) as u64;
        let Some(payload) = plausible_payload(&bytes[at..], positions) else { continue };
        let size_bytes = commands_bytes(payload);
        let is_plausible = size_bytes == payload.len();
        if size_bytes > left_bytes || is_plausible && read_entry(&bytes[at..], identity).is_some() {
            return true;
        }
        left_bytes -= size_bytes;
    }
    false
}

/// The payload of bytes that look like an entry with one of these positions at first sight.
fn plausible_payload(bytes: &[u8], positions: RangeInclusive<Position>) -> Option<&[u8]> {
    let mut reader = ByteReader(bytes);
    let size_bytes = reader.u32()? as usize;
    reader.u32()?;
    let position = reader.u64()?;
    reader.u64()?;
    reader
        .0
        .get(..size_bytes)
        .filter(|payload| positions.contains(&position) && !payload.is_empty())
}

/// The size of the commands with which a payload begins, in bytes. Numbers in a record may look like a header again and again,
/// but hardly ever like commands up to the end: that is known long before their checksum would be.
fn commands_bytes(payload: &[u8]) -> usize {
    let mut reader = ByteReader(payload);
    let mut left_bytes = payload.len();
    while take_command(&mut reader).is_some() {
        left_bytes = reader.0.len();
    }
    payload.len() - left_bytes
}

/// The ranges behind the last entry that are not zero. The others stay untouched, so that this never needs room on the
/// disk.
fn torn_ranges(bytes: &[u8], end: usize) -> Vec<Range<usize>> {
    let starts = (end..bytes.len()).step_by(ZEROS.len());
    let ranges = starts.map(|start| start..bytes.len().min(start + ZEROS.len()));
    ranges.filter(|range| !is_zero(&bytes[range.clone()])).collect()
}

/// Compares blocks, not bytes: most of a segment may be empty, and each start looks at all of it.
fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(ZEROS.len()).all(|block| *block == ZEROS[..block.len()])
}
