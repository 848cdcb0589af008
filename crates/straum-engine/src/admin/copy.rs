//! Copies a journal, also while it is in use, and between a directory and a bucket.
//!
//! The copy is a journal of its own, with another id and other positions, but with the same logs,
//! offsets and state. It grows by logs rather than by files: each run appends the payloads beyond
//! those that the copy's newest segment lists. It is therefore irrelevant how the source has
//! rewritten its segments meanwhile, and resuming an interrupted run is an ordinary run.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::output::{Chunks, Output, pipe};
use super::repair::REPAIR_REGISTER;
use super::replay::INTERRUPTED;
use super::storage::{Listing, Storage, segment_location};
use super::verify::retained_bytes;
use super::view::{Extent, View, segment_id};
use super::walk::{Depth, Item, Selection, listable_segment_bytes};
use super::{AdminError, Damage, Progress, RecordFormat, Result, TopicNames, io_error};
use crate::bytes::{ByteReader, put_varint};
use crate::files::FileSystem;
use crate::files::names::{sorted_segment_name, wal_segment_name};
use crate::files::open_error::OpenError;
use crate::identity::JournalId;
use crate::offset::{Offset, Position};
use crate::predecessor::JournalEnd;
use crate::replica::segments::ListedSegment;
use crate::sorted::file::{NamedRow, SortedSegment};
use crate::sorted::merging::{SegmentMerge, log_start_lookup};
use crate::state::State;
use crate::system;

/// The register in which a copy records its source. It exists in any journal that began as a copy.
pub const ORIGIN_REGISTER: &str = "copy/origin";
/// The number of attempts in a row that may find the source corrupt without copying anything, or
/// in the same file. A file that a running broker has just replaced looks like damage.
const MAX_FRUITLESS_ATTEMPTS: u32 = 5;
/// The number of logs whose last payload is compared with the source on the next run.
const COMPARED_LOGS: usize = 32;
/// Adjacent segments of a copy are merged while their live payloads stay below this size.
const MERGED_BYTES: u64 = 16 << 20;
/// That size is at least 16 times as large in a bucket with this many segments, which has to list
/// them all.
const MANY_SEGMENTS: usize = 512;
/// The maximum number of segments that are merged at once.
const MAX_MERGED_SEGMENTS: usize = 64;

/// The result of [`copy()`]. Sizes are those of payloads, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyReport {
    /// The size of what this run copied.
    pub copied_bytes: u64,
    /// The size of what the copy retains.
    pub size_bytes: u64,
    /// The time of the source's last entry, in Unix milliseconds.
    pub time_ms: u64,
}

/// What a copy remembers about its source.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Origin {
    journal_id: JournalId,
    /// The end of the source's journal when it was last read.
    source_end: Position,
    /// The copy has all payloads of the source's entries before this position.
    copied_end: Position,
    /// The end of the copy's own journal. If it is not, a broker has continued the journal.
    own_end: Position,
    /// The value of the source's [`REPAIR_REGISTER`], or empty if it was never repaired.
    last_repair: Vec<u8>,
}

impl Origin {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = self.journal_id.bytes().to_vec();
        for number in [self.source_end, self.copied_end, self.own_end] {
            put_varint(number, &mut bytes);
        }
        bytes.extend(&self.last_repair);
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = ByteReader(bytes);
        Some(Self {
            journal_id: JournalId::new(reader.array()?),
            source_end: reader.varint()?,
            copied_end: reader.varint()?,
            own_end: reader.varint()?,
            last_repair: reader.0.to_vec(),
        })
    }
}

/// Makes `destination` a copy of `source` as of one entry, which is no older than this call. The
/// destination must be empty or an earlier copy of the same source, and a directory must be
/// [locked](Storage::lock_directory). Registers whose names start with one of `omitted_registers`
/// are not copied.
///
/// Until this returns, the destination may be incomplete, and brokers refuse to start on it.
/// Another run completes it, and a repair takes it back to the last run that completed.
///
/// # Errors
/// [`AdminError`]. What was copied until then is not copied again.
pub fn copy(
    source: &Storage,
    destination: &Storage,
    format: &RecordFormat,
    omitted_registers: &[&str],
    progress: Progress<'_>,
) -> Result<CopyReport> {
    let (copied_bytes, mut fruitless_attempts, mut last_file) = (AtomicU64::new(0), 0, None);
    loop {
        let before_bytes = copied_bytes.load(Ordering::Relaxed);
        let attempt = || {
            let view = View::open(source, format, Extent::Complete)?;
            view.require_complete()?;
            let mut run = CopyRun::resume(view, destination, format)?;
            run.copy_payloads(&copied_bytes, progress)?;
            let report = CopyReport {
                copied_bytes: copied_bytes.load(Ordering::Relaxed),
                size_bytes: retained_bytes(&run.view.state),
                time_ms: run.view.state.time_ms,
            };
            match run.finish(omitted_registers) {
                Err(AdminError::Storage(error @ OpenError::Corrupt { .. })) => {
                    Err(AdminError::CorruptDestination(destination.to_damage(error)?))
                }
                result => result.map(|()| report),
            }
        };
        let damage = match attempt() {
            Err(AdminError::CorruptSource(damage)) => damage,
            result => return result,
        };
        let is_repeated = last_file.replace(damage.file.clone()).as_ref() == Some(&damage.file);
        let has_progressed = copied_bytes.load(Ordering::Relaxed) > before_bytes && !is_repeated;
        fruitless_attempts = if has_progressed { 0 } else { fruitless_attempts + 1 };
        if fruitless_attempts == MAX_FRUITLESS_ATTEMPTS {
            return Err(AdminError::CorruptSource(damage));
        }
    }
}

struct CopyRun<'a> {
    view: View,
    output: Output<'a>,
    origin: Origin,
}

impl<'a> CopyRun<'a> {
    /// Finds out what the destination already has.
    fn resume(view: View, destination: &'a Storage, format: &RecordFormat) -> Result<Self> {
        let last_repair = view.state.registers.get(REPAIR_REGISTER);
        let mut origin = Origin {
            journal_id: view.journal_id,
            source_end: view.end.position,
            copied_end: 0,
            own_end: 0,
            last_repair: last_repair.map_or_else(Vec::new, |register| register.value.to_vec()),
        };
        let copy = match View::open(destination, format, Extent::Incomplete) {
            Err(AdminError::Storage(OpenError::NoJournal))
                if destination.list()?.segments.is_empty() =>
            {
                let journal_id = system::random_journal_id().map_err(io_error("random bytes"))?;
                let output = Output::new(
                    destination,
                    &Listing::default(),
                    journal_id,
                    JournalEnd::default(),
                );
                return Ok(Self { view, output, origin });
            }
            result => result?,
        };
        let stored = copy.state.registers.get(ORIGIN_REGISTER);
        let previous = stored.and_then(|register| Origin::decode(&register.value));
        let segments = copy.parts.iter().filter_map(|part| part.segment());
        let mut output = Output::new(destination, &copy.listing, copy.journal_id, copy.end);
        output.segments = segments
            .map(|sorted| ListedSegment {
                sorted: **sorted,
                data_objects: Vec::new(),
                is_packed: true,
            })
            .collect();
        let is_ours = |previous: &Origin| {
            previous.journal_id == view.journal_id
                && previous.own_end == output.sorted_end().position
        };
        if copy.has_commands {
            return Err(AdminError::ForeignDestination);
        }
        if let Some(damage) =
            copy.findings.damage.iter().find(|damage| damage.problem != INTERRUPTED)
        {
            if destination.list()?.segments != copy.listing.segments {
                return Err(AdminError::InUse); // Another run has changed it meanwhile.
            }
            return Err(AdminError::CorruptDestination(damage.clone()));
        }
        if !copy.listing.segments.is_empty() && !previous.as_ref().is_some_and(is_ours) {
            return Err(AdminError::ForeignDestination);
        }
        // Without a snapshot, no segment list shows this.
        if copy.parts.first().is_some_and(|first| first.positions.start > 0) {
            let damage = Damage::new(destination.segment_name((0, 0)), "is missing");
            return Err(AdminError::CorruptDestination(damage));
        }
        // The state of a repaired source does not describe the payloads that were copied before.
        let is_outdated = |previous: &Origin| {
            previous.source_end > view.end.position || previous.last_repair != origin.last_repair
        };
        if previous.as_ref().is_some_and(is_outdated) || has_diverged(&view, &copy)? {
            return Err(AdminError::DivergedSource);
        }
        for (slot, _, copied) in copy.state.logs.iter_slots() {
            if view.state.logs.get_by_slot(slot).is_some_and(|(_, log)| log.id == copied.id) {
                output.logs.insert(slot, copied.frozen_summary(copy.state.logs.epoch()));
            }
        }
        origin.copied_end = previous.map_or(0, |previous| previous.copied_end);
        Ok(Self { view, output, origin })
    }

    /// Appends the retained payloads that the destination lacks.
    fn copy_payloads(&mut self, copied_bytes: &AtomicU64, progress: Progress<'_>) -> Result<()> {
        let Self { view, output, origin } = self;
        let (mut remaining, mut total_bytes) =
            (Selection::new(), copied_bytes.load(Ordering::Relaxed));
        for (slot, _, log) in view.state.logs.iter_slots() {
            let copied = output.logs.get(&slot);
            let start = copied.map_or(0, |copied| copied.next_offset).max(log.start_offset());
            if start < log.next_offset() {
                remaining.insert(slot, start..log.next_offset());
                total_bytes += log.size_bytes().min(
                    log.end_bytes().saturating_sub(copied.map_or(0, |copied| copied.end_bytes)),
                );
            }
        }
        let copied_ends: BTreeMap<_, _> =
            output.logs.iter().map(|(slot, copied)| (*slot, copied.next_offset)).collect();
        let append_segment =
            |output: &mut Output<'_>, origin: &mut Origin, chunks: &mut Chunks<'_>| {
                let first = output.sorted_end().position;
                output.append_anchor(view.state.time_ms)?;
                origin.own_end = output.end.position;
                let register = Some((ORIGIN_REGISTER, &*origin.encode()));
                output.write_payloads(&view.state, (first, output.end), register, chunks)?;
                output.commit()
            };
        // Mark the destination as incomplete at once, so that no broker starts on it. The fork
        // stops one that has already started, or does so before the segment exists.
        output.break_chain();
        pipe(|_| Ok(()), |chunks| append_segment(output, origin, chunks))?;
        let listed = output.storage.list()?.segments;
        if listed.iter().any(|(id, _)| !output.existing.contains(id)) {
            return Err(AdminError::InUse); // Another copy was finishing when this one started.
        }
        let first = view.parts.partition_point(|part| part.positions.end <= origin.copied_end);
        let groups = view.groups(first.min(view.parts.len() - 1));
        let prefetch = view.prefetcher();
        let mut last_damage = view.findings.damage.last().cloned();
        for (number, group) in groups.iter().enumerate() {
            let upcoming =
                &groups[if number == 0 { 0 } else { number + 1 }..groups.len().min(number + 2)];
            upcoming
                .iter()
                .filter(|_| !remaining.is_empty())
                .for_each(|group| prefetch(group.clone()));
            if last_damage.is_none() {
                origin.copied_end = origin.copied_end.max(view.parts[group.start].positions.start);
            }
            let selection = remaining.clone();
            let produce = |emit: &mut dyn FnMut(_, _) -> Result<()>| {
                view.walk(group.clone(), &selection, Depth::Payloads, &mut |_, item| match item {
                    Item::Chunk(slot, chunk) => {
                        let Some(offsets) = remaining.get_mut(&slot) else { return Ok(()) };
                        if chunk.first_offset() > offsets.start {
                            return Err(lost(view, slot, last_damage.take()));
                        }
                        if chunk.next_offset() <= offsets.start {
                            return Ok(());
                        }
                        let chunk = match chunk.seek(offsets.start) {
                            from if from.pos == 0 => chunk,
                            from => chunk.copy_to_chunk(from, chunk.end_cursor()),
                        };
                        // A payload that spans the copy's end would make offsets overlap.
                        if copied_ends.get(&slot).is_some_and(|end| chunk.first_offset() < *end) {
                            return Err(AdminError::DivergedSource);
                        }
                        offsets.start = chunk.next_offset();
                        let size_bytes = chunk.counts().bytes.into();
                        progress(
                            copied_bytes.fetch_add(size_bytes, Ordering::Relaxed) + size_bytes,
                            total_bytes,
                        );
                        emit(slot, chunk)
                    }
                    Item::Row(slot, _, summary) if remaining[&slot].start < summary.next_offset => {
                        Err(lost(view, slot, last_damage.take()))
                    }
                    Item::Row(..) => Ok(()),
                    // The next row or chunk shows whether anything needed was lost.
                    Item::Damage(damage, _) => {
                        last_damage = Some(damage);
                        Ok(())
                    }
                })
            };
            pipe(produce, |chunks| {
                while chunks.peek().is_some() {
                    append_segment(output, origin, chunks)?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Writes the state, which completes the copy, and reclaims the space of deleted payloads.
    fn finish(self, omitted_registers: &[&str]) -> Result<()> {
        let Self { view: View { mut state, parts, .. }, mut output, mut origin } = self;
        state.release_frozen();
        let registers = state.registers.iter_from(Box::default()).map(|(name, _)| name);
        let omitted = registers
            .filter(|name| omitted_registers.iter().any(|prefix| name.starts_with(prefix)));
        for name in omitted.cloned().collect::<Vec<_>>() {
            state.registers.remove(&name);
        }
        // If the source is a copy too, the tail's anchors may be those of segments that it has
        // received since it was listed.
        origin.copied_end = parts.last().map_or(0, |tail| tail.positions.start);
        let mut write_state = |output: &mut Output<'_>, state: &mut State| {
            origin.own_end = output.end.position + 1;
            output.write_state(state, Some((ORIGIN_REGISTER, &origin.encode())))?;
            output.commit()
        };
        // In a directory, a merged segment hides its sources from the previous copy, so a snapshot
        // must come first. In a bucket, a snapshot must not list segments that are about to be
        // deleted.
        let is_bucket = matches!(output.storage, Storage::Bucket(_));
        if is_bucket {
            merge_segments(&mut output, &state)?;
        }
        write_state(&mut output, &mut state)?;
        let end = output.end.position;
        if !is_bucket {
            merge_segments(&mut output, &state)?;
        }
        // A second snapshot keeps one corrupt file from ruining a backup.
        output.mark_completed();
        write_state(&mut output, &mut state)?;
        delete_replaced_files(&mut output, end, state.time_ms)
    }
}

fn lost(view: &View, slot: u32, damage: Option<Damage>) -> AdminError {
    AdminError::CorruptSource(damage.unwrap_or_else(|| {
        let name = view.state.logs.get_by_slot(slot).map_or("", |(name, _)| name);
        Damage::new(TopicNames::new(&view.state).name_log(name).to_string(), "lacks records")
    }))
}

/// Returns whether the source no longer has what the copy got from it. Besides the end offsets of
/// all logs, this compares the last copied payloads of those that were written to most recently.
fn has_diverged(source: &View, copy: &View) -> Result<bool> {
    let mut common = Vec::new();
    for (slot, name, copied) in copy.state.logs.iter_slots() {
        let log = source.state.logs.get_by_slot(slot).filter(|(_, log)| log.id == copied.id);
        let Some((source_name, log)) = log else { continue };
        if source_name != name || log.next_offset() < copied.next_offset() {
            return Ok(true);
        }
        if copied.next_offset() > copied.start_offset().max(log.start_offset()) {
            common.push((Reverse(copied.max_time_ms()), slot, copied.next_offset() - 1));
        }
    }
    common.sort_unstable();
    for (_, slot, offset) in common.into_iter().take(COMPARED_LOGS) {
        let original = read_payload(source, slot, offset)?;
        if original.zip(read_payload(copy, slot, offset)?).is_some_and(|(a, b)| a != b) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the payload that occupies an offset, unless it is unreadable.
fn read_payload(view: &View, slot: u32, offset: Offset) -> Result<Option<Vec<u8>>> {
    let selection = Selection::from([(slot, offset..offset + 1)]);
    let (mut candidates, mut payload) = (0..view.parts.len(), None);
    while payload.is_none() && !candidates.is_empty() {
        let (index, mut is_reached) = (candidates.start.midpoint(candidates.end), false);
        view.walk(index..index + 1, &selection, Depth::Payloads, &mut |_, item| {
            match item {
                Item::Chunk(_, chunk) => {
                    payload = chunk
                        .next_payload(&mut chunk.seek(offset))
                        .map(|payload| payload.bytes.to_vec());
                }
                Item::Row(.., summary) => is_reached = summary.next_offset > offset,
                Item::Damage(..) => {}
            }
            Ok(())
        })?;
        candidates = if is_reached { candidates.start..index } else { index + 1..candidates.end };
    }
    Ok(payload)
}

/// Merges small segments, and rewrites mostly dead ones if over half of the copy is dead. The
/// newest segment stays as it is.
fn merge_segments(output: &mut Output<'_>, state: &State) -> Result<()> {
    let stored_bytes = |listed: &ListedSegment| listed.sorted.payload_section_bytes();
    let total_bytes: u64 = output.segments.iter().map(stored_bytes).sum();
    let is_mostly_dead = total_bytes / 2 > retained_bytes(state);
    let mut remaining = std::mem::take(&mut output.segments);
    let newest = remaining.pop();
    let mut live_sizes = Vec::new();
    for listed in &remaining {
        live_sizes.push(if is_mostly_dead {
            live_bytes(output.storage, &listed.sorted, state)?
        } else {
            stored_bytes(listed)
        });
    }
    let is_crowded =
        matches!(output.storage, Storage::Bucket(_)) && remaining.len() > MANY_SEGMENTS;
    let merged_bytes = if is_crowded {
        listable_segment_bytes(total_bytes).max(16 * MERGED_BYTES)
    } else {
        MERGED_BYTES
    };
    let mut run: Range<usize> = 0..0;
    while run.end < remaining.len() {
        run = run.end..run.end + 1;
        while run.len() < MAX_MERGED_SEGMENTS
            && live_sizes
                .get(run.start..=run.end)
                .is_some_and(|sizes| sizes.iter().sum::<u64>() <= merged_bytes)
        {
            run.end += 1;
        }
        let first = &remaining[run.start];
        if run.len() == 1 && live_sizes[run.start] >= stored_bytes(first).div_ceil(2) {
            output.segments.push(first.clone());
            continue;
        }
        let sources: Vec<_> =
            remaining[run.clone()].iter().map(|listed| Arc::new(listed.sorted)).collect();
        let mut merge = SegmentMerge::new(output.storage, &sources)?;
        let writer = output.segment_writer(merge.header, merge.generation);
        let sorted = output.store(writer, |writer| {
            merge.write_next_with(&log_start_lookup(state), writer, &mut |chunk| vec![chunk])
        })?;
        output.segments.push(ListedSegment { sorted, ..first.clone() });
    }
    output.segments.extend(newest);
    Ok(())
}

/// Returns the size of a segment's payloads that `state` retains.
fn live_bytes(storage: &Storage, sorted: &SortedSegment, state: &State) -> Result<u64> {
    let (reader, starts, mut live_bytes) =
        (sorted.open_without_wal(storage)?, log_start_lookup(state), 0);
    for block in 0..sorted.trailer.block_count() {
        for NamedRow { slot, log, .. } in reader.read_rows(block)? {
            let start = starts(slot, log.summary.id).map_or(Offset::MAX, |start| start.offset);
            live_bytes += reader.live_bytes(&log, start)?;
        }
    }
    Ok(live_bytes)
}

/// Deletes the files before position `end` that the output does not use.
fn delete_replaced_files(output: &mut Output<'_>, end: Position, time_ms: u64) -> Result<()> {
    if let Storage::Bucket(_) = output.storage {
        // This stops a copy that has started from the first snapshot, and needs these segments.
        output.append_anchor(time_ms)?;
    }
    let used: BTreeSet<_> =
        output.segments.iter().map(|listed| segment_id(&listed.sorted)).collect();
    let mut replaced = output.existing.difference(&used).copied().filter(|(first, _)| *first < end);
    match output.storage {
        Storage::Directory(files) => {
            let listing = output.storage.list()?;
            let wal_segments = listing.wal_segments.iter().filter(|first| **first < end);
            let names = replaced.map(|(first, generation)| sorted_segment_name(first, generation));
            for name in names
                .chain(wal_segments.map(|first| wal_segment_name(*first)))
                .chain(listing.unfinished)
            {
                files.remove(&name).map_err(io_error(&name))?;
            }
            Ok(())
        }
        Storage::Bucket(bucket) => replaced.try_for_each(|id| {
            bucket.delete(segment_location(id)).map_err(io_error(&output.storage.segment_name(id)))
        }),
    }
}
