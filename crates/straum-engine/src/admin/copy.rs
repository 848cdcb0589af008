//! Copies a journal, also while it is in use, and between a directory and a bucket.
//!
//! The copy is a journal of its own, with another id and other positions, but with the same logs,
//! offsets and state. It grows by logs rather than by files: each run appends the payloads beyond
//! those that the copy's newest segment lists. It is therefore irrelevant how the source has
//! rewritten its segments meanwhile, and resuming an interrupted run is an ordinary run.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::catalog::{Catalog, Part, elect_journal_id};
use super::divergence::{HISTORY_REGISTER, check_continues, encode_history};
use super::entries::{JournalItem, is_empty};
use super::output::{Chunks, Emit, Output, Purpose, fence_checksum, pipe};
use super::repair::REPAIR_REGISTER;
use super::storage::{Listing, Storage, segment_id, segment_location, to_damage};
use super::verify::retained_bytes;
use super::view::View;
use super::walk::{Depth, Item, Selection, listable_segment_bytes};
use super::{AdminError, Damage, Progress, RecordFormat, Result, TopicNames, io_error};
use crate::bytes::{ByteReader, put_varint};
use crate::files::FileSystem;
use crate::files::names::{sorted_segment_name, wal_segment_name};
use crate::files::open_error::OpenError;
use crate::identity::JournalId;
use crate::offset::{Offset, Position};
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

    fn load(state: &State) -> Option<Self> {
        let mut reader = ByteReader(&state.registers.get(ORIGIN_REGISTER)?.value);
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
    let copied_bytes = AtomicU64::new(0);
    let mut fruitless_attempts = 0;
    let mut last_file = None;
    loop {
        let before_bytes = copied_bytes.load(Ordering::Relaxed);
        let attempt = || {
            let view = View::open(source, format)?;
            view.require_complete()?;
            let mut run = CopyRun::resume(view, destination, omitted_registers)?;
            run.copy_payloads(&copied_bytes, progress)?;
            let report = CopyReport {
                copied_bytes: copied_bytes.load(Ordering::Relaxed),
                size_bytes: retained_bytes(&run.view.state),
                time_ms: run.view.state.time_ms,
            };
            match run.finish(omitted_registers) {
                Err(AdminError::Storage(error @ OpenError::Corrupt { .. })) => {
                    Err(AdminError::CorruptDestination(to_damage(error)?))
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
    /// The first position that nothing in the destination has used.
    unused_position: Position,
}

/// What an earlier run has left in a destination, whether or not that run has completed.
struct Destination {
    journal_id: JournalId,
    listing: Listing,
    /// The segments in order.
    parts: Vec<Part>,
    /// What the newest segment holds of the state.
    state: State,
    unused_position: Position,
}

impl Destination {
    /// Fails unless the storage is empty, or an intact copy to which no broker has written.
    fn open(storage: &Storage) -> Result<Self> {
        let listing = storage.list()?;
        let journal_id = match elect_journal_id(storage, &listing)? {
            Some(journal_id) => journal_id,
            None => system::random_journal_id().map_err(io_error("random bytes"))?,
        };
        let mut catalog = Catalog::new(storage, &listing, journal_id);
        let newest = listing.segment_ids().next_back();
        let newest = newest.map(|id| catalog.get(id)).transpose()?.flatten();
        let state =
            newest.map(|newest| catalog.restore(&newest, State::default())).transpose()?.flatten();
        if let Some(damage) = catalog.damage.pop() {
            return Err(AdminError::CorruptDestination(damage));
        }
        let state = state.unwrap_or_default();
        let sorted_end = newest.map_or(0, |newest| newest.trailer.end_position);
        let is_unmodified = Origin::load(&state).is_some_and(|origin| origin.own_end == sorted_end);
        let mut is_foreign = newest.is_some() && !is_unmodified;

        let mut unused_position = sorted_end;
        catalog.read_entries(sorted_end..Position::MAX, &mut |item| {
            match item {
                JournalItem::Entry(position, entry, _) => {
                    is_foreign |= !is_empty(&entry);
                    unused_position = unused_position.max(position + 1);
                }
                JournalItem::Reached(position) => unused_position = unused_position.max(position),
                JournalItem::Unusable(_) => is_foreign = true,
                JournalItem::Damage(_) | JournalItem::OpenEnd => {}
            }
            Ok(())
        })?;
        if is_foreign {
            return Err(AdminError::ForeignDestination);
        }

        let parts =
            newest.map(|newest| catalog.parts_by_name(newest)).transpose()?.unwrap_or_default();
        if let Some(damage) = catalog.damage.pop() {
            return Err(AdminError::CorruptDestination(damage));
        }
        Ok(Self { journal_id, listing, parts, state, unused_position })
    }
}

impl<'a> CopyRun<'a> {
    /// Finds out what the destination already has, and checks that the source continues it.
    fn resume(view: View, storage: &'a Storage, omitted_registers: &[&str]) -> Result<Self> {
        let Destination { journal_id, listing, parts, state, unused_position } =
            Destination::open(storage)?;
        let last_repair = view.state.registers.get(REPAIR_REGISTER);
        let mut origin = Origin {
            journal_id: view.journal_id,
            source_end: view.end.position,
            copied_end: 0,
            own_end: 0,
            last_repair: last_repair.map_or_else(Vec::new, |register| register.value.to_vec()),
        };
        let previous = Origin::load(&state);
        let copy = View::of_segments(storage, journal_id, listing, parts, state);
        if let Some(previous) = previous {
            if previous.journal_id != view.journal_id {
                return Err(AdminError::ForeignDestination);
            }
            if previous.source_end > view.end.position || previous.last_repair != origin.last_repair
            {
                return Err(AdminError::DivergedSource);
            }
            check_continues(&view, &copy, omitted_registers)?;
            origin.copied_end = previous.copied_end;
        }

        let mut output = Output::new(storage, &copy.listing, journal_id, Purpose::Copy)?;
        for sorted in copy.parts.iter().filter_map(Part::segment) {
            output.push_segment(**sorted, &BTreeSet::new());
        }
        for (slot, _, copied) in copy.state.logs.iter_slots() {
            if view.state.logs.get_by_slot(slot).is_some_and(|(_, log)| log.id == copied.id) {
                output.logs.insert(slot, copied.frozen_summary(copy.state.logs.epoch()));
            }
        }
        Ok(Self { view, output, origin, unused_position })
    }

    /// Appends the retained payloads that the destination lacks.
    fn copy_payloads(&mut self, copied_bytes: &AtomicU64, progress: Progress<'_>) -> Result<()> {
        let Self { view, output, origin, unused_position } = self;
        let mut remaining = Selection::new();
        let mut total_bytes = copied_bytes.load(Ordering::Relaxed);
        for (slot, _, log) in view.state.logs.iter_slots() {
            let copied = output.logs.get(&slot);
            let start = copied.map_or(0, |copied| copied.next_offset).max(log.start_offset());
            if start < log.next_offset() {
                remaining.insert(slot, start..log.next_offset());
                let copied_end_bytes = copied.map_or(0, |copied| copied.end_bytes);
                total_bytes +=
                    log.size_bytes().min(log.end_bytes().saturating_sub(copied_end_bytes));
            }
        }

        let history = encode_history(view);
        output.put_anchor(
            *unused_position,
            fence_checksum(output.sorted_end()),
            view.state.time_ms,
        )?;
        let mut append_segment = |origin: &mut Origin, chunks: &mut Chunks<'_>| {
            *unused_position += 1;
            origin.own_end = *unused_position;
            let first = output.sorted_end().position;
            let end = output.invented_end(origin.own_end);
            let registers =
                [(HISTORY_REGISTER, history.clone()), (ORIGIN_REGISTER, origin.encode())];
            output.write_payloads(&view.state, first, end, Some(end), &registers, chunks)?;
            output.publish()
        };
        // An empty segment marks the destination as incomplete at once.
        pipe(|_| Ok(()), |chunks| append_segment(origin, chunks))?;

        let first = view.parts.partition_point(|part| part.positions.end <= origin.copied_end);
        let groups = view.groups(first.min(view.parts.len() - 1));
        let prefetch = view.prefetcher();
        let mut last_damage = view.findings.damage.last().cloned();
        for (number, group) in groups.iter().enumerate() {
            let first_unfetched = if number == 0 { 0 } else { number + 1 };
            if !remaining.is_empty() {
                groups[first_unfetched..groups.len().min(number + 2)]
                    .iter()
                    .cloned()
                    .for_each(&prefetch);
            }
            if last_damage.is_none() {
                origin.copied_end = origin.copied_end.max(view.parts[group.start].positions.start);
            }
            let produce = |emit: Emit<'_>| {
                read_group(view, group, &mut remaining, &mut last_damage, &mut |slot, chunk| {
                    let size_bytes = u64::from(chunk.counts().bytes);
                    let before_bytes = copied_bytes.fetch_add(size_bytes, Ordering::Relaxed);
                    progress(before_bytes + size_bytes, total_bytes);
                    emit(slot, chunk)
                })
            };
            pipe(produce, |chunks| {
                while chunks.peek().is_some() {
                    append_segment(origin, chunks)?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Commits the copy, and reclaims the space of deleted payloads.
    fn finish(self, omitted_registers: &[&str]) -> Result<()> {
        let Self { view, mut output, mut origin, unused_position } = self;
        let history = encode_history(&view);
        origin.copied_end = view.tail_start();
        let mut state = view.state;
        state.release_frozen();
        let registers = state.registers.iter_from(Box::default()).map(|(name, _)| name);
        let omitted = registers
            .filter(|name| omitted_registers.iter().any(|prefix| name.starts_with(prefix)));
        for name in omitted.cloned().collect::<Vec<_>>() {
            state.registers.remove(&name);
        }

        merge_segments(&mut output, &state)?;
        let fence = fence_checksum(output.sorted_end());
        let end = output.put_anchor(unused_position, fence, state.time_ms)?;
        origin.own_end = end.position;
        let registers = [(HISTORY_REGISTER, history), (ORIGIN_REGISTER, origin.encode())];
        output.commit(&mut state, &registers, end)?;
        delete_replaced_files(&output)?;
        output.store_spare_snapshot(&state, end)
    }
}

/// Emits the `remaining` payloads that a group of parts holds, and removes them from `remaining`.
/// Fails if any are lost, with `last_damage` as the likely cause.
fn read_group(
    view: &View,
    group: &Range<usize>,
    remaining: &mut Selection,
    last_damage: &mut Option<Damage>,
    emit: Emit<'_>,
) -> Result<()> {
    let selection = remaining.clone();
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
            offsets.start = chunk.next_offset();
            emit(slot, chunk)
        }
        Item::Row(slot, _, summary) if remaining[&slot].start < summary.next_offset => {
            Err(lost(view, slot, last_damage.take()))
        }
        Item::Row(..) => Ok(()),
        // The next row or chunk shows whether anything needed was lost.
        Item::Damage(damage, _) => {
            *last_damage = Some(damage);
            Ok(())
        }
    })
}

fn lost(view: &View, slot: u32, damage: Option<Damage>) -> AdminError {
    AdminError::CorruptSource(damage.unwrap_or_else(|| {
        let name = view.state.logs.get_by_slot(slot).map_or("", |(name, _)| name);
        Damage::new(TopicNames::new(&view.state).name_log(name).to_string(), "lacks records")
    }))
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
    let is_crowded = output.storage.is_bucket() && remaining.len() > MANY_SEGMENTS;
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
        let generation = output.unused_generation(merge.header.first_position);
        let sorted = output.store(merge.header, generation, |writer| {
            merge.write_next_with(&log_start_lookup(state), writer, &mut |chunk| vec![chunk])
        })?;
        output.segments.push(ListedSegment { sorted, ..first.clone() });
    }
    output.segments.extend(newest);
    Ok(())
}

/// Returns the size of a segment's payloads that `state` retains.
fn live_bytes(storage: &Storage, sorted: &SortedSegment, state: &State) -> Result<u64> {
    let reader = sorted.open_without_wal(storage)?;
    let starts = log_start_lookup(state);
    let mut live_bytes = 0;
    for block in 0..sorted.trailer.block_count() {
        for NamedRow { slot, log, .. } in reader.read_rows(block)? {
            let start = starts(slot, log.summary.id).map_or(Offset::MAX, |start| start.offset);
            live_bytes += reader.live_bytes(&log, start)?;
        }
    }
    Ok(live_bytes)
}

/// Deletes the files that the committed output does not use.
fn delete_replaced_files(output: &Output<'_>) -> Result<()> {
    let used: BTreeSet<_> =
        output.segments.iter().map(|listed| segment_id(&listed.sorted)).collect();
    let mut replaced = output.existing.difference(&used).copied();
    match output.storage {
        Storage::Directory(files) => {
            let mut wal_segments = output.storage.list()?.wal_segments;
            wal_segments.retain(|first| *first < output.sorted_end().position);
            let names = replaced.map(|(first, generation)| sorted_segment_name(first, generation));
            for name in names.chain(wal_segments.into_iter().map(wal_segment_name)) {
                files.remove(&name).map_err(io_error(&name))?;
            }
            Ok(())
        }
        Storage::Bucket(bucket) => replaced.try_for_each(|id| {
            bucket.delete(segment_location(id)).map_err(io_error(&output.storage.segment_name(id)))
        }),
    }
}
