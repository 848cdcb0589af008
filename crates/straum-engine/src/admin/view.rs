//! The most that can be read from a storage: its segments in order, and the state at the end of
//! its journal.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use super::entries::{JournalItem, get_entry, is_anchor, read_entries};
use super::replay::{COMPLETED_RUN_CHECKSUM, FORKED, Findings, INTERRUPTED, Replay};
use super::storage::{Listing, SegmentId, Storage, StoredEntry, segment_location};
use super::{AdminError, Damage, RecordFormat, Result, io_error};
use crate::command::{COMPACTED_PREFIX, Command};
use crate::disk::recovery::{open_segment, read_header};
use crate::files::names::{UNDO_FILE, sorted_segment_name, wal_segment_name};
use crate::files::open_error::OpenError;
use crate::files::{Directory, File, ReadFile};
use crate::identity::JournalId;
use crate::objects::location::ObjectLocation;
use crate::offset::{MAX_OFFSET, Position};
use crate::predecessor::JournalEnd;
use crate::replica::format::{CommitGroup, FormatError, decode_entry, entry_checksum};
use crate::replica::segments::{DataObjectRange, SEGMENT_LIST_REGISTER, SegmentList};
use crate::sorted::file::{NamedRow, SortedSegment};
use crate::state::State;
use crate::state::compacted_prefix::CompactedPrefix;
use crate::state::snapshot_map::SnapshotMap;

/// The number of log ids skipped when the next one is not known exactly, so that none is reused.
const SKIPPED_LOG_IDS: u64 = 1 << 32;
/// The number of files that vote on the journal's id.
const ID_VOTES: usize = 5;

/// The payloads that a range of entries appended.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) positions: Range<Position>,
    pub(super) source: Source,
    /// The data objects that the segment list records for it, if it is listed.
    pub(super) data_objects: Option<Vec<DataObjectRange>>,
    pub(super) is_corrupt: bool,
}

#[derive(Debug)]
pub(super) enum Source {
    Stored(Arc<SortedSegment>),
    /// The frozen payloads of a state that was rebuilt from the journal.
    Rebuilt(Box<State>),
    /// The frozen payloads of the view's state.
    Tail,
    Lost,
}

impl Part {
    fn new(positions: Range<Position>, source: Source) -> Self {
        let is_corrupt = matches!(source, Source::Lost);
        Self { positions, source, data_objects: None, is_corrupt }
    }

    fn from_segment(sorted: SortedSegment) -> Self {
        let positions = sorted.header.first_position..sorted.trailer.end_position;
        Self::new(positions, Source::Stored(Arc::new(sorted)))
    }

    pub(super) fn segment(&self) -> Option<&Arc<SortedSegment>> {
        if let Source::Stored(sorted) = &self.source { Some(sorted) } else { None }
    }
}

pub(super) fn segment_id(sorted: &SortedSegment) -> SegmentId {
    (sorted.header.first_position, sorted.trailer.generation)
}

#[derive(Debug)]
pub(super) struct View {
    pub(super) storage: Storage,
    pub(super) journal_id: JournalId,
    pub(super) listing: Listing,
    /// The parts in order, without gaps. The last one is the [tail](Source::Tail).
    pub(super) parts: Vec<Part>,
    /// The frozen state after the last entry.
    pub(super) state: State,
    pub(super) findings: Findings,
    /// The end of the entries that were applied.
    pub(super) end: JournalEnd,
    /// The first position that nothing in the storage has used.
    pub(super) unused_position: Position,
    /// Whether the tail has entries other than anchors.
    pub(super) has_commands: bool,
    /// Whether the view omits the segments of an interrupted copy or repair.
    is_rolled_back: bool,
    /// Whether the state may lack the effects of some entries.
    pub(super) is_degraded: bool,
}

/// Which state of a storage a [`View`] shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extent {
    /// The last complete state.
    Complete,
    /// The same, of a journal that is known to have lost its last entries.
    Truncated,
    /// The state that an interrupted copy had reached.
    Incomplete,
}

impl View {
    pub(super) fn open(storage: &Storage, format: &RecordFormat, extent: Extent) -> Result<Self> {
        let includes_incomplete = extent == Extent::Incomplete;
        let listing = storage.list()?;
        let mut catalog = Catalog::new(storage, &listing)?;
        let is_rolled_back = !includes_incomplete && catalog.omit_incomplete()?;
        let (snapshot, mut replay) =
            catalog.newest_snapshot(format, Position::MAX, includes_incomplete)?;
        let start = replay.end;
        if !includes_incomplete {
            catalog.omit_uncommitted_tail(start.position)?;
        }
        let sorted_end = catalog.sorted_end()?.max(start.position);
        catalog.replay(&mut replay)?;
        let is_exact = replay.first_gap.unwrap_or(replay.end.position) >= sorted_end
            && !catalog.has_copied_payloads(start.position, replay.first_fork)?;
        let packed_end = packed_end(&replay.state, sorted_end).max(start.position);
        if is_exact && packed_end > start.position {
            // The entries may refer to data objects that were deleted after they were packed.
            drop(replay);
            replay = catalog.newest_snapshot(format, Position::MAX, includes_incomplete)?.1;
            catalog.replay_range(&mut replay, start.position..packed_end)?;
            replay.state.freeze();
            replay.state.release_frozen();
            catalog.replay(&mut replay)?;
        }
        let parts_end = if is_exact { packed_end } else { sorted_end };
        let is_current = is_exact && replay.first_gap.is_none();
        let mut parts = catalog.parts(&replay.state, is_current, snapshot, parts_end)?;
        if !is_exact {
            drop(replay);
            replay = catalog.piece_together(format, snapshot, &mut parts, sorted_end)?;
            let is_snapshot = replay.end == start;
            catalog.replay(&mut replay)?;
            // The rows that a copy or a repair writes before its snapshot need not cover all logs,
            // and the anchors of its lost segments do not show what those held.
            let may_lack_logs = match parts.last().and_then(Part::segment) {
                None => replay.first_gap == Some(0),
                Some(newest) if newest.trailer.is_incomplete => !is_snapshot,
                Some(newest) => {
                    !newest.has_snapshot() && (!replay.has_commands || replay.first_fork.is_some())
                }
            };
            replay.findings.has_unknown_losses |= may_lack_logs;
            replay.findings.may_lack_compacted_records = may_lack_logs;
        } else if replay.end == start && start.position > 0 {
            catalog.check_last_entry(&mut replay)?;
        }
        if replay.completed_run.is_some_and(|end| end > start.position) {
            let problem = "lacks the segments of its last copy or repair";
            replay.lose_end(Damage::new("the journal", problem));
        }
        catalog.check_end(&mut replay, sorted_end)?;
        if extent == Extent::Truncated || catalog.may_end_early(&parts, &replay.state, is_exact)? {
            replay.handle(JournalItem::OpenEnd);
        }
        if is_exact {
            catalog.check_newest_segment(&replay, sorted_end);
            if replay.findings.damage.is_empty() {
                catalog.check_resumption([start, replay.end])?;
            }
        }
        replay.reached = replay.reached.max(sorted_end);
        if replay.is_degraded {
            replay.state.logs.next_id += SKIPPED_LOG_IDS;
        }
        replay.finish();
        catalog.check_later_segments(&replay.state, start.position)?;

        let Catalog { journal_id, damage, .. } = catalog;
        let Replay { state, mut findings, end, reached, has_commands, is_degraded, .. } = replay;
        let later_damage = std::mem::take(&mut findings.damage);
        damage.into_iter().chain(later_damage).for_each(|damage| findings.add_damage(damage));
        findings.may_have_forked |= findings.damage.iter().any(|damage| damage.problem == FORKED);
        if is_rolled_back && state.logs.count() == 0 && state.registers.len() == 0 {
            return Err(OpenError::Incomplete.into());
        }
        // A first copy appends an anchor before it stores the segment that marks it as incomplete.
        let has_only_anchors = listing.segments.is_empty() && end.position > 0 && !has_commands;
        if has_only_anchors && !includes_incomplete && !findings.has_losses() {
            return Err(OpenError::Incomplete.into());
        }
        let tail_start = parts.last().map_or(0, |last| last.positions.end);
        parts.push(Part::new(tail_start..end.position.max(tail_start), Source::Tail));
        let after_files = listing.wal_segments.last().map_or(0, |last| last + 1);
        let after_segments = listing.segments.last().map_or(0, |((first, _), _)| first + 1);
        Ok(Self {
            storage: storage.clone(),
            journal_id,
            parts,
            state,
            findings,
            end,
            unused_position: reached.max(tail_start).max(after_files).max(after_segments),
            has_commands,
            is_rolled_back,
            is_degraded,
            listing,
        })
    }

    /// Fails if the view lacks anything that was acknowledged.
    pub(super) fn require_complete(&self) -> Result<()> {
        if self.is_rolled_back {
            return Err(OpenError::Incomplete.into());
        }
        match self.findings.damage.last() {
            Some(damage) if self.is_degraded || self.findings.has_losses() => {
                Err(AdminError::CorruptSource(damage.clone()))
            }
            None if self.findings.has_losses() => {
                Err(AdminError::CorruptSource(Damage::new("the journal", "has lost entries")))
            }
            _ => Ok(()),
        }
    }

    /// Replays the entries at `positions`, if the journal still has all of them and all since an
    /// earlier snapshot. Returns a state whose frozen payloads are those of these entries.
    pub(super) fn rebuild(
        &self,
        format: &RecordFormat,
        positions: &Range<Position>,
    ) -> Result<Option<State>> {
        let mut catalog = Catalog::with_id(&self.storage, &self.listing, self.journal_id);
        if !catalog.has_entry(positions.start)? {
            return Ok(None);
        }
        let (_, mut replay) = catalog.newest_snapshot(format, positions.start, false)?;
        for end in [positions.start, positions.end] {
            replay.state.release_frozen();
            let entries = replay.end.position..end;
            if !entries.is_empty() {
                if !catalog.has_entry(entries.start)? {
                    return Ok(None);
                }
                catalog.replay_range(&mut replay, entries)?;
            }
            replay.finish();
            if replay.end.position != end || replay.findings.has_losses() {
                return Ok(None);
            }
        }
        Ok(Some(replay.state))
    }
}

/// Reads the headers and trailers of segments on demand, and collects their damage.
struct Catalog<'a> {
    storage: &'a Storage,
    listing: &'a Listing,
    journal_id: JournalId,
    /// The segments to consider, in order.
    ids: Vec<SegmentId>,
    /// The segments that were read. `None` if a segment is unreadable.
    segments: BTreeMap<SegmentId, Option<SortedSegment>>,
    /// The segments whose trailer was lost and has been reconstructed.
    salvaged: BTreeSet<SegmentId>,
    /// Those of them whose end position is a guess.
    open_ended: BTreeSet<SegmentId>,
    damage: Vec<Damage>,
}

impl<'a> Catalog<'a> {
    /// Determines the journal's id by a vote of the newest files, so that one foreign file does
    /// not condemn all others.
    fn new(storage: &'a Storage, listing: &'a Listing) -> Result<Self> {
        let mut votes = Vec::new();
        for (id, size_bytes) in listing.segments.iter().rev() {
            match read_segment(storage, *id, *size_bytes) {
                Ok(sorted) => votes.push(sorted.header.journal_id),
                Err(error) => _ = storage.to_damage(error)?,
            }
            if votes.len() == ID_VOTES {
                break;
            }
        }
        match storage {
            Storage::Directory(files) => {
                for first in listing.wal_segments.iter().rev().take(ID_VOTES) {
                    let name = wal_segment_name(*first);
                    match read_header(&**files, &name) {
                        Ok((header, _)) => votes.push(header.journal_id),
                        Err(error) => _ = storage.to_damage(error)?,
                    }
                }
            }
            Storage::Bucket(bucket) if votes.len() < 2 => {
                let later = bucket.find_entry_after(0).map_err(io_error("entry/"))?;
                for position in [0].into_iter().chain(later.into_iter().flat_map(|at| [at, at + 1]))
                {
                    let StoredEntry::Found(bytes) = get_entry(&**bucket, position)? else {
                        continue;
                    };
                    match decode_entry(&bytes, position) {
                        Ok((id, _)) => votes.push(id),
                        Err(FormatError::Version(version)) if votes.is_empty() => {
                            let file = bucket.object_key(ObjectLocation::Entry(position));
                            let version = version.into();
                            return Err(OpenError::UnsupportedVersion { file, version }.into());
                        }
                        Err(_) => {}
                    }
                }
            }
            Storage::Bucket(_) => {}
        }
        let winner =
            votes.iter().rev().max_by_key(|id| votes.iter().filter(|other| other == id).count());
        let journal_id = match winner {
            Some(id) => *id,
            None => salvage_journal_id(storage, listing).ok_or(OpenError::NoJournal)?,
        };
        let mut catalog = Self::with_id(storage, listing, journal_id);
        if listing.has_undo_file {
            catalog.damage.push(Damage::new(UNDO_FILE, "was left by an interrupted repair"));
        }
        Ok(catalog)
    }

    fn with_id(storage: &'a Storage, listing: &'a Listing, journal_id: JournalId) -> Self {
        let ids = listing.segments.iter().map(|(id, _)| *id).collect();
        let (segments, salvaged, open_ended, damage) = Default::default();
        Self { storage, listing, journal_id, ids, segments, salvaged, open_ended, damage }
    }

    fn report(&mut self, error: impl Into<OpenError>) -> Result<()> {
        self.damage.push(self.storage.to_damage(error)?);
        Ok(())
    }

    /// Returns a segment, or `None` if it is unreadable.
    fn get(&mut self, id: SegmentId) -> Result<Option<SortedSegment>> {
        if let Some(known) = self.segments.get(&id) {
            return Ok(*known);
        }
        let listed = self.listing.segments.binary_search_by_key(&id, |(id, _)| *id).ok();
        let size_bytes = listed.and_then(|index| self.listing.segments[index].1);
        let sorted = match read_segment(self.storage, id, size_bytes) {
            Ok(sorted) if sorted.header.journal_id == self.journal_id => Some(sorted),
            Ok(sorted) => {
                self.report(OpenError::JournalIdMismatch { file: sorted.name() })?;
                None
            }
            Err(error) => {
                self.report(error)?;
                self.find_listed(id)?.or_else(|| self.salvage(id))
            }
        };
        self.segments.insert(id, sorted);
        Ok(sorted)
    }

    /// Takes the trailer of a bucket's newest segment from the entry that lists it. No snapshot has
    /// that list yet.
    fn find_listed(&mut self, id: SegmentId) -> Result<Option<SortedSegment>> {
        let Storage::Bucket(_) = self.storage else { return Ok(None) };
        for index in (self.generations(id.0).end..self.ids.len()).rev() {
            // What an interrupted repair has left does not count.
            if !self.get(self.ids[index])?.is_some_and(|later| later.trailer.is_incomplete) {
                return Ok(None);
            }
        }
        let (mut found, positions) = (None, id.0..Position::MAX);
        read_entries(self.storage, self.listing, self.journal_id, positions, &mut |item| {
            let JournalItem::Entry(_, entry, _) = item else { return Ok(()) };
            let batches = entry.groups.iter().flat_map(CommitGroup::write_batches);
            for command in batches.flat_map(|batch| batch.commands) {
                if let Command::SetRegister { name: SEGMENT_LIST_REGISTER, value: Some(list) } =
                    command
                    && let Some(list) = SegmentList::decode(list)
                {
                    let mut segments = list.segments.iter().map(|listed| listed.sorted);
                    found = segments.rfind(|sorted| segment_id(sorted) == id).or(found);
                }
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Reconstructs the trailer of a file. A bucket needs no such thing, since its segment list has
    /// a copy of every trailer.
    fn salvage(&mut self, id @ (first, generation): SegmentId) -> Option<SortedSegment> {
        let Storage::Directory(files) = self.storage else { return None };
        let starts = self.ids.iter().map(|(first, _)| first).chain(&self.listing.wal_segments);
        let end = *starts.filter(|start| **start > first).min()?;
        let file = files.open(&sorted_segment_name(first, generation)).ok()?;
        let mut sorted = SortedSegment::salvage(&file, file.size_bytes().ok()?, end, generation)?;
        sorted.trailer.next_log_id = MAX_OFFSET; // Accept any id in the rows.
        let header = sorted.header;
        if header.journal_id != self.journal_id || header.first_position != first {
            return None;
        }
        // A copy or a repair stores payloads without any of the journal's registers.
        let (mut state, reader) = (State::default(), sorted.open_without_wal(self.storage).ok()?);
        sorted.trailer.is_incomplete = sorted.has_snapshot()
            && reader.restore_state_items(&mut state).is_ok()
            && state.registers.iter_from(Box::default()).all(|(_, it)| it.version == 0);
        self.salvaged.insert(id);
        self.open_ended.extend((!sorted.confirms_end(&file)).then_some(id));
        Some(sorted)
    }

    /// Omits the newest segments if an interrupted copy or repair wrote them, and returns whether
    /// it did. If a broker has written after them, they were complete, and only the snapshot that
    /// followed them is lost.
    fn omit_incomplete(&mut self) -> Result<bool> {
        let Some(id) = self.ids.last().copied() else { return Ok(false) };
        if !self.is_incomplete(self.ids.len() - 1)? {
            return Ok(false);
        }
        let (count, mut checked_from) = (self.ids.len(), Position::MAX);
        // In a bucket, a copy may already have merged such a segment into a later generation.
        while let Some((first, _)) = self.ids.last().copied()
            && let Range { start, end } = self.generations(first)
            && (self.is_incomplete(end - 1)?
                || matches!(self.storage, Storage::Bucket(_)) && self.is_incomplete(start)?)
            && let from = self.sorted_end()?.min(checked_from)
            && !self.has_commands(from..checked_from)?
        {
            self.ids.pop();
            checked_from = from;
        }
        let is_omitted = self.ids.len() < count;
        let problem = if is_omitted { INTERRUPTED } else { "is not followed by a snapshot" };
        self.damage.push(Damage::new(self.storage.segment_name(id), problem));
        Ok(is_omitted)
    }

    /// Omits what a repair has written from `start` on in place of later segments that still exist.
    fn omit_uncommitted_tail(&mut self, start: Position) -> Result<()> {
        let Storage::Bucket(_) = self.storage else { return Ok(()) };
        for index in (self.ids.partition_point(|(first, _)| *first < start)..self.ids.len()).rev() {
            if let Some(SortedSegment { header, trailer }) = self.get(self.ids[index])?
                && trailer.is_incomplete
                && let covered = (header.first_position + 1..trailer.end_position)
                && self.ids[index..].iter().any(|(first, _)| covered.contains(first))
            {
                self.ids.remove(index);
            }
        }
        Ok(())
    }

    /// An unreadable segment counts like the one before it, unless that is its replacement or a
    /// broker has written since.
    fn is_incomplete(&mut self, index: usize) -> Result<bool> {
        if let Some(sorted) = self.get(self.ids[index])? {
            return Ok(sorted.trailer.is_incomplete);
        }
        let previous = self.get(self.ids[index.saturating_sub(1)])?;
        let (first, _) = self.ids[index];
        let previous =
            previous.filter(|it| it.header.first_position == first || it.end().position <= first);
        Ok(previous.is_some_and(|sorted| sorted.trailer.is_incomplete)
            && !self.has_commands(first..Position::MAX)?)
    }

    fn has_commands(&self, positions: Range<Position>) -> Result<bool> {
        let mut has_commands = false;
        read_entries(self.storage, self.listing, self.journal_id, positions, &mut |item| {
            has_commands |= matches!(item, JournalItem::Entry(_, entry, _) if !is_anchor(&entry));
            Ok(())
        })?;
        Ok(has_commands)
    }

    /// Returns whether a copy or a repair wrote a segment from `start` on. No entry has its
    /// payloads, unless it only replaces a segment before the `fork` with which that began in a
    /// bucket.
    fn has_copied_payloads(&mut self, start: Position, fork: Option<Position>) -> Result<bool> {
        let fork = fork.filter(|_| matches!(self.storage, Storage::Bucket(_))).unwrap_or(0);
        for index in self.ids.partition_point(|(first, _)| *first < start)..self.ids.len() {
            let trailer = self.get(self.ids[index])?.map(|sorted| sorted.trailer);
            if trailer.is_some_and(|it| it.is_incomplete && it.end_position > fork) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns a position that the sorted segments are known to have reached.
    fn sorted_end(&mut self) -> Result<Position> {
        let Some(id) = self.ids.last().copied() else { return Ok(0) };
        Ok(self.get(id)?.map_or(id.0 + 1, |sorted| sorted.trailer.end_position))
    }

    /// Starts a replay from the newest intact snapshot that ends at or before `limit`, or from the
    /// beginning of the journal.
    fn newest_snapshot<'f>(
        &mut self,
        format: &'f RecordFormat,
        limit: Position,
        includes_incomplete: bool,
    ) -> Result<(Option<SortedSegment>, Replay<'f>)> {
        for id in self.ids.clone().into_iter().rev().filter(|(first, _)| *first < limit) {
            let is_candidate = |sorted: &SortedSegment| {
                sorted.has_snapshot()
                    && sorted.trailer.end_position <= limit
                    && (includes_incomplete || !sorted.trailer.is_incomplete)
            };
            let Some(sorted) = self.get(id)?.filter(is_candidate) else { continue };
            let mut state = State::default();
            let mut has_producers = true;
            if let Some(base) = sorted.header.base {
                let base = self.get((base, 0))?;
                match base.map(|base| self.restore(&base, State::default())).transpose()?.flatten()
                {
                    Some(older) => state.producers = older.producers,
                    None => has_producers = false,
                }
            }
            let Some(mut state) = self.restore(&sorted, state)? else { continue };
            let is_salvaged = self.salvaged.contains(&id);
            if is_salvaged {
                state.logs.next_id = self.unused_log_id(&state);
                state.last_version = state.max_version_in_use();
            }
            let mut replay = Replay::new(format, state, sorted.end());
            (replay.has_checksum, replay.has_last_version) = (!is_salvaged, !is_salvaged);
            replay.has_log_ids = !is_salvaged;
            replay.findings.has_unknown_losses = self.open_ended.contains(&id);
            replay.is_degraded = !has_producers;
            if replay.findings.has_unknown_losses {
                replay.degrade();
            }
            return Ok((Some(sorted), replay));
        }
        Ok((None, Replay::new(format, State::default(), JournalEnd::default())))
    }

    fn restore(&mut self, sorted: &SortedSegment, mut state: State) -> Result<Option<State>> {
        match sorted.open_without_wal(self.storage)?.restore(&mut state) {
            Ok(()) => Ok(Some(state)),
            Err(error) => self.report(error).map(|()| None),
        }
    }

    /// Returns a log id that no segment has used, without relying on the newest trailer.
    fn unused_log_id(&self, state: &State) -> u64 {
        let intact = self.segments.iter().filter(|(id, _)| !self.salvaged.contains(id));
        let recorded = intact.filter_map(|(_, sorted)| Some(sorted.as_ref()?.trailer.next_log_id));
        let used = state.logs.iter().map(|(_, log)| log.id);
        recorded.chain(used).max().unwrap_or(0) + SKIPPED_LOG_IDS
    }

    fn has_entry(&self, position: Position) -> Result<bool> {
        Ok(match self.storage {
            Storage::Directory(_) => self.listing.wal_segments.contains(&position),
            Storage::Bucket(bucket) => {
                matches!(get_entry(&**bucket, position)?, StoredEntry::Found(_))
            }
        })
    }

    fn replay(&self, replay: &mut Replay<'_>) -> Result<()> {
        self.replay_range(replay, replay.end.position..Position::MAX)
    }

    fn replay_range(&self, replay: &mut Replay<'_>, positions: Range<Position>) -> Result<()> {
        read_entries(self.storage, self.listing, self.journal_id, positions, &mut |item| {
            replay.handle(item);
            Ok(())
        })
    }

    /// Returns whether the newest segment that a broker wrote is lost, and with it the evidence of
    /// how far the journal had reached.
    fn may_end_early(&mut self, parts: &[Part], state: &State, is_exact: bool) -> Result<bool> {
        // A segment is rewritten only once it has a successor.
        let is_rewritten = |it: &SortedSegment| !it.has_snapshot() && !it.trailer.is_incomplete;
        if !is_exact && parts.last().and_then(Part::segment).is_some_and(|it| is_rewritten(it)) {
            return Ok(true);
        }
        let (Storage::Bucket(bucket), Some(&id @ (first, _))) = (self.storage, self.ids.last())
        else {
            return Ok(false);
        };
        if let Some(newest) = self.get(id)? {
            let mut listed = segment_list(state).segments.into_iter();
            return Ok(is_rewritten(&newest) && listed.all(|it| segment_id(&it.sorted).0 <= first));
        }
        // The second snapshot of a copy or a repair only repeats the first.
        let StoredEntry::Found(bytes) = get_entry(&**bucket, first)? else { return Ok(true) };
        let previous = self.get(self.ids[self.ids.len().saturating_sub(2)])?;
        let is_repetition = decode_entry(&bytes, first)
            .is_ok_and(|(_, entry)| entry.predecessor.checksum == COMPLETED_RUN_CHECKSUM);
        Ok(!is_repetition || previous.is_none_or(|it| it.end().position != first))
    }

    /// Reports a journal that brokers have found to have lost its end, or whose last WAL segment is
    /// missing.
    fn check_end(&self, replay: &mut Replay<'_>, sorted_end: Position) -> Result<()> {
        if let Storage::Bucket(bucket) = self.storage
            && let Some(reason) = bucket.halt_reason().map_err(io_error("entry/"))?
        {
            let problem = format!("needs a repair because {reason}");
            replay.lose_end(Damage::new("the journal", problem));
            replay.findings.may_have_forked = true;
        }
        // A WAL segment is sorted only once it has a successor, but it may outlast that.
        if self.listing.wal_segments.last().is_some_and(|last| *last < sorted_end) {
            let name = wal_segment_name(replay.end.position.max(sorted_end));
            replay.lose_end(Damage::new(name, "is missing"));
        }
        Ok(())
    }

    /// Checks that a bucket's journal ends with its newest snapshot, and was not cut off there.
    fn check_last_entry(&self, replay: &mut Replay<'_>) -> Result<()> {
        let Storage::Bucket(bucket) = self.storage else { return Ok(()) };
        let position = replay.end.position - 1;
        let problem = match get_entry(&**bucket, position)? {
            StoredEntry::Found(bytes)
                if entry_checksum(&bytes, position) == Ok(replay.end.checksum) =>
            {
                return Ok(());
            }
            StoredEntry::Found(_) => FORKED,
            StoredEntry::Corrupt => "is corrupt",
            StoredEntry::Absent => "is missing",
        };
        let key = bucket.object_key(ObjectLocation::Entry(position));
        replay.lose_end(Damage::new(key, problem));
        replay.handle(JournalItem::Unusable(position));
        Ok(())
    }

    /// Reports an entry before one of `ends` that the view does not need, but a broker would.
    fn check_resumption(&mut self, ends: [JournalEnd; 2]) -> Result<()> {
        let Storage::Bucket(bucket) = self.storage else { return Ok(()) };
        for end in ends {
            if self.damage.is_empty() && bucket.rejects_end(end).map_err(io_error("entry/"))? {
                let problem = format!("has a missing or corrupt row before entry {}", end.position);
                self.damage.push(Damage::new("the journal", problem));
            }
        }
        Ok(())
    }

    /// Reports that a directory's newest segment is missing, if a broker cannot sort its entries
    /// again: its predecessor has been rewritten since, or a log has been compacted.
    fn check_newest_segment(&mut self, replay: &Replay<'_>, sorted_end: Position) {
        let Some(active) = self.listing.wal_segments.last().copied() else { return };
        let newest = self.ids.last().and_then(|id| *self.segments.get(id)?);
        let is_needed = newest.is_some_and(|newest| !newest.has_snapshot())
            || replay.last_compaction >= Some(active);
        if is_needed && sorted_end < active && self.damage.is_empty() {
            self.damage.push(Damage::new(sorted_segment_name(sorted_end, 0), "is missing"));
        }
    }

    /// Reports the listed segments from `start` on that do not exist. The view does not need them,
    /// but a broker would.
    fn check_later_segments(&mut self, state: &State, start: Position) -> Result<()> {
        for listed in segment_list(state).segments {
            if listed.sorted.header.first_position >= start {
                self.get(segment_id(&listed.sorted))?;
            }
        }
        Ok(())
    }

    /// Returns the parts for the entries before `end`: the listed segments, if this is a shared
    /// journal, and then those that the file names suggest. `is_current` is whether a broker would
    /// have the same list.
    fn parts(
        &mut self,
        state: &State,
        is_current: bool,
        snapshot: Option<SortedSegment>,
        end: Position,
    ) -> Result<Vec<Part>> {
        let (mut parts, segments) = (Vec::new(), segment_list(state).segments);
        // What an interrupted copy has merged can end inside a segment that replaced its output.
        let is_boundary = |position: Position| {
            let mut ends = segments.iter().map(|listed| listed.sorted.trailer.end_position);
            ends.find(|end| *end >= position).is_none_or(|end| end == position)
        };
        for listed in &segments {
            let id = segment_id(&listed.sorted);
            if id.0 >= end || parts.last().is_some_and(|last: &Part| id.0 < last.positions.end) {
                continue;
            }
            let is_listed = self.ids.binary_search(&id).is_ok();
            // An older snapshot lists segments that have been merged and deleted since. An earlier
            // generation can stand in for a missing one, too, but only after a repair.
            if !is_listed
                && let Some(other) = self.ids.iter().rfind(|other| other.0 == id.0).copied()
                && let Some(merged) = self.repaired_original(id.0)?.or(self.get(other)?)
                && merged.trailer.end_position >= listed.sorted.trailer.end_position
                && merged.trailer.end_position <= end
                && is_boundary(merged.trailer.end_position)
            {
                let is_corrupt = is_current && self.get(id)?.is_none();
                parts.push(Part { is_corrupt, ..Part::from_segment(merged) });
                continue;
            }
            let is_corrupt = !is_listed && self.get(id)?.is_none();
            let data_objects = Some(listed.data_objects.clone());
            parts.push(Part { data_objects, is_corrupt, ..Part::from_segment(listed.sorted) });
        }
        let mut position = match (parts.last(), self.storage, self.ids.first()) {
            (Some(last), ..) => last.positions.end,
            (None, Storage::Bucket(_), Some((first, _))) => *first,
            _ => 0,
        };
        while position < end {
            let Range { start: from, end: to } = self.generations(position);
            let next_start = self.ids.get(to).map_or(end, |(first, _)| end.min(*first));
            let mut part = Part::new(position..next_start, Source::Lost);
            let is_bucket = matches!(self.storage, Storage::Bucket(_));
            if let Some(snapshot) =
                snapshot.filter(|sorted| is_bucket && sorted.header.first_position == position)
            {
                part = Part::from_segment(snapshot);
            } else if is_bucket && let Some(original) = self.repaired_original(position)? {
                part = Part::from_segment(original);
            } else if from == to {
                let name = self.storage.segment_name((position, 0));
                self.damage.push(Damage::new(name, "is missing"));
            } else {
                for index in (from..to).rev() {
                    let id = self.ids[index];
                    if let Some(sorted) = self.get(id)? {
                        let is_corrupt = index + 1 < to || self.salvaged.contains(&id);
                        part = Part {
                            is_corrupt: is_corrupt | !self.has_retained_wal(&sorted)?,
                            ..Part::from_segment(sorted)
                        };
                        break;
                    }
                }
            }
            position = part.positions.end;
            parts.push(part);
        }
        self.drop_forked(&mut parts);
        Ok(parts)
    }

    /// Returns the indexes of the `ids` that start at a position.
    fn generations(&self, position: Position) -> Range<usize> {
        let start = self.ids.partition_point(|(first, _)| *first < position);
        start..self.ids.partition_point(|(first, _)| *first <= position)
    }

    /// Returns the segment at a position that an interrupted repair has rewritten. The rewrite
    /// lacks the rows of empty logs, and has start offsets from the end of the journal.
    fn repaired_original(&mut self, position: Position) -> Result<Option<SortedSegment>> {
        let mut indexes = self.generations(position);
        let newest = indexes.next_back().map(|index| self.get(self.ids[index])).transpose()?;
        let Some(rewrite) = newest.flatten().filter(|sorted| sorted.trailer.is_incomplete) else {
            return Ok(None);
        };
        for index in indexes.rev() {
            if let Some(sorted) = self.get(self.ids[index])?
                && !sorted.trailer.is_incomplete
                && sorted.trailer.end_position == rewrite.trailer.end_position
            {
                return Ok(Some(sorted));
            }
        }
        Ok(None)
    }

    /// Returns whether a segment's retained WAL segment, if any, has the right header and size.
    fn has_retained_wal(&mut self, sorted: &SortedSegment) -> Result<bool> {
        let (Storage::Directory(files), Some(name)) = (self.storage, sorted.retained_wal_name())
        else {
            return Ok(true);
        };
        match open_segment(&**files, &name, sorted.header.first_position, self.journal_id) {
            Ok((header, _)) if header.size_bytes == sorted.header.retained_wal_bytes => Ok(true),
            Ok(_) => self.report(OpenError::corrupt(&name, 0)).map(|()| false),
            Err(error) => self.report(error).map(|()| false),
        }
    }

    /// Gives up the segments that their successor does not continue.
    fn drop_forked(&mut self, parts: &mut [Part]) {
        for index in 1..parts.len() {
            if let (Some(earlier), Some(later)) =
                (parts[index - 1].segment(), parts[index].segment())
                && earlier.trailer.last_checksum != later.header.previous_checksum
                && !self.salvaged.contains(&segment_id(earlier))
            {
                let name = self.storage.segment_name(segment_id(earlier));
                self.damage.push(Damage::new(name, FORKED));
                parts[index - 1] = Part::new(parts[index - 1].positions.clone(), Source::Lost);
            }
        }
    }

    /// Returns whether a bucket has lost all rows of an unpacked segment, but none of its entries.
    fn is_better_replayed(&mut self, sorted: &SortedSegment) -> Result<bool> {
        let is_original = sorted.has_snapshot() && !sorted.trailer.is_incomplete;
        if matches!(self.storage, Storage::Directory(_)) || !is_original {
            return Ok(false);
        }
        let reader = sorted.open_without_wal(self.storage)?;
        for block in 0..sorted.trailer.block_count().max(1) {
            let Err(error) = reader.read_rows(block) else { return Ok(false) };
            self.report(error)?;
        }
        let positions = sorted.header.first_position..sorted.trailer.end_position;
        for position in positions.clone() {
            if !self.has_entry(position)? {
                return Ok(false);
            }
        }
        self.has_commands(positions)
    }

    /// Starts a replay after the last readable segment, although that has no intact snapshot. The
    /// logs come from the newest readable rows, and everything else from an older snapshot.
    fn piece_together<'f>(
        &mut self,
        format: &'f RecordFormat,
        snapshot: Option<SortedSegment>,
        parts: &mut Vec<Part>,
        sorted_end: Position,
    ) -> Result<Replay<'f>> {
        while let Some(last) = parts.last()
            && last.segment().map_or(Ok(true), |sorted| self.is_better_replayed(sorted))?
        {
            parts.pop();
        }
        let segments: Vec<_> = parts.iter().rev().filter_map(Part::segment).collect();
        let end = segments.first().map_or_else(JournalEnd::default, |newest| newest.end());
        // A rewrite of the snapshot's segment has start offsets from a later time.
        let original = snapshot.filter(|snapshot| snapshot.trailer.end_position == end.position);
        let (mut state, mut has_all_rows) = (State::default(), true);
        for number in
            0..segments.iter().map(|sorted| sorted.trailer.block_count()).max().unwrap_or(0)
        {
            for sorted in original.iter().chain(segments.iter().map(|sorted| &***sorted)) {
                let reader = sorted.open_without_wal(self.storage)?;
                match reader.read_rows(number) {
                    // The end of its index may be lost along with its trailer.
                    _ if number >= sorted.trailer.block_count()
                        && self.open_ended.contains(&segment_id(sorted)) => {}
                    Ok(rows) => {
                        for NamedRow { name, slot, log } in rows {
                            state.logs.restore(slot, &name, log.summary);
                        }
                        break;
                    }
                    Err(error) => self.report(error)?,
                }
                has_all_rows = false;
            }
        }
        state.logs.finish_restore(self.unused_log_id(&state));
        if let Some(snapshot) = snapshot {
            snapshot.open_without_wal(self.storage)?.restore_state_items(&mut state)?;
            state.last_version = snapshot.trailer.last_version;
        }
        state.set_time(segments.first().map_or(0, |newest| newest.trailer.newest_time_ms));
        let start = snapshot.map_or(0, |snapshot| snapshot.trailer.end_position);
        let is_open_ended =
            segments.first().is_some_and(|newest| self.open_ended.contains(&segment_id(newest)));
        let has_unknown_losses = !has_all_rows || is_open_ended;
        let mut findings = Findings { has_unknown_losses, ..Findings::default() };
        if start < end.position {
            findings.lost_entries.push(start..end.position);
            findings.undecided_logs = state.logs.iter().map(|(_, log)| log.id).collect();
            (state.producers, state.transactions) = Default::default();
            reattach_compacted_prefixes(&mut state);
        }
        state.rebuild_producer_index();
        state.rebuild_transaction_indexes();
        state.rebuild_topic_indexes();
        let names: Vec<_> = state.logs.iter().map(|(name, _)| name.to_owned()).collect();
        let mut replay = Replay::new(format, state, end);
        // Neither a salvaged trailer has a checksum, nor one that a repair has derived from it.
        replay.has_checksum &= end.checksum != 0;
        (replay.findings, replay.reached) = (findings, sorted_end.max(end.position));
        replay.degrade();
        if start < end.position {
            replay.doubt_start_offsets();
        }
        for name in &names {
            replay.ensure_partition(name);
        }
        if let Some(newest) = segments
            .first()
            .filter(|newest| !newest.has_snapshot() && !newest.trailer.is_incomplete)
        {
            let name = self.storage.segment_name(segment_id(newest));
            self.damage
                .push(Damage::new(name, "is the last readable segment, and has no snapshot"));
        }
        Ok(replay)
    }
}

fn read_segment(
    storage: &Storage,
    id: SegmentId,
    size_bytes: Option<u64>,
) -> std::result::Result<SortedSegment, OpenError> {
    let name = &sorted_segment_name(id.0, id.1);
    let size_bytes = match (storage, size_bytes) {
        (Storage::Directory(files), _) => return SortedSegment::read(&**files, name),
        (Storage::Bucket(_), Some(size_bytes)) => size_bytes,
        (Storage::Bucket(bucket), None) => {
            let sizes = bucket.sizes(&[segment_location(id)]);
            sizes.map_err(OpenError::io_error_mapper(name))?.into_iter().sum()
        }
    };
    let file = storage.open(name).map_err(OpenError::io_error_mapper(name))?;
    SortedSegment::read_from(&file, size_bytes, name)
}

/// Takes the journal's id from the corrupt header of the only WAL segment. The checksums of its
/// entries show whether that part of the header is intact.
fn salvage_journal_id(storage: &Storage, listing: &Listing) -> Option<JournalId> {
    let (mut id, name) = ([0; 16], wal_segment_name(*listing.wal_segments.last()?));
    storage.open(&name).ok()?.read_at(16, &mut id).ok();
    Some(JournalId::new(id))
}

fn segment_list(state: &State) -> SegmentList {
    let register = state.registers.get(SEGMENT_LIST_REGISTER);
    register.and_then(|register| SegmentList::decode(&register.value)).unwrap_or_default()
}

/// Returns the end of the last listed segment up to `end` that was packed or merged, or else 0.
fn packed_end(state: &State, end: Position) -> Position {
    let segments = segment_list(state).segments.into_iter().map(|listed| listed.sorted);
    let packed = segments.filter(|sorted| !sorted.has_snapshot());
    packed.map(|sorted| sorted.trailer.end_position).rfind(|it| *it <= end).unwrap_or(0)
}

/// Attaches each compacted prefix that ends where its log starts.
fn reattach_compacted_prefixes(state: &mut State) {
    let prefixes = state.logs.iter().filter_map(|(name, prefix)| {
        let log = state.logs.get(name.split_once(COMPACTED_PREFIX)?.0)?;
        let is_attached = log.start_offset() > 0 && prefix.next_offset() == log.start_offset();
        is_attached
            .then(|| (log.id, CompactedPrefix { log_name: name.into(), checkpoint: [].into() }))
    });
    let prefixes: Vec<_> = prefixes.collect();
    state.compacted_prefixes = SnapshotMap::default();
    for (id, prefix) in prefixes {
        state.compacted_prefixes.insert(id, prefix);
    }
}
