//! Reads the payloads of a view's parts in the order in which a segment stores them: by slot, and
//! then by offset. It continues after whatever is unreadable.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, mpsc};
use std::{io, mem, thread};

use super::catalog::{Part, Source};
use super::storage::{Storage, StorageFile, segment_id, segment_location, to_damage};
use super::view::View;
use super::{Damage, Result};
use crate::chunk::Chunk;
use crate::chunk::frames::FramedPayload;
use crate::errors::ReadError;
use crate::files::open_error::OpenError;
use crate::files::{Directory, ReadFile};
use crate::objects::location::ObjectLocation;
use crate::objects::{ExternalPayload, read_payloads};
use crate::offset::Offset;
use crate::replica::packing::external_payloads;
use crate::sorted::file::{LogInSegment, NamedRow, SegmentReader, SortedSegment};
use crate::sorted::format::{SLOTS_PER_BLOCK, StoredChunk};
use crate::state::State;
use crate::state::log::LogSummary;

/// The size of the parts that are walked together. A directory's have to fit in the page cache,
/// and a bucket's in its block cache.
const DIRECTORY_GROUP_BYTES: u64 = 256 << 20;
const BUCKET_GROUP_BYTES: u64 = 16 << 20;
/// The maximum number of parts that are walked together.
const MAX_GROUP_PARTS: usize = 32;
/// The size of one read of a log's chunks.
const READ_BYTES: u64 = 1 << 20;
/// The distance by which prefetching stays ahead of reading.
const READAHEAD_BYTES: u64 = 16 << 20;
/// The size of the payloads that are fetched from data objects at once.
const FETCH_BYTES: u64 = 16 << 20;
/// The maximum number of items that wait for such a fetch.
const MAX_QUEUED_ITEMS: usize = 16_384;

/// How much a walk reads. Each level includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Depth {
    Rows,
    /// Chunks, in which the payloads of data objects are still pointers.
    Chunks,
    Payloads,
    /// Every byte of a sorted segment, including deleted payloads and the snapshot.
    Everything,
}

/// What a walk encounters in a part.
pub(super) enum Item {
    /// Payloads of the log in this slot.
    Chunk(u32, Chunk),
    /// The end of the payloads of the log in this slot, with the offset at which they began.
    Row(u32, Offset, LogSummary),
    /// A corrupt file, and its location if it is a data object.
    Damage(Damage, Option<ObjectLocation>),
}

/// The offsets to read, by the slot of a log in the view's state.
pub(super) type Selection = BTreeMap<u32, Range<Offset>>;

/// Receives each item, with the index of its part.
type Visitor<'a> = &'a mut dyn FnMut(usize, Item) -> Result<()>;

/// Returns the size of segments at which `total_bytes` take about a third of a bucket's segment
/// list, but at most the size of the largest segment.
pub(super) fn listable_segment_bytes(total_bytes: u64) -> u64 {
    (total_bytes / 2_048).min(1 << 30)
}

impl View {
    /// Selects the retained offsets of all logs.
    pub(super) fn select_all(&self) -> Selection {
        let logs = self.state.logs.iter_slots();
        logs.map(|(slot, _, log)| (slot, log.start_offset()..log.next_offset())).collect()
    }

    /// Splits the indexes of the parts from `first` on into groups to walk together.
    pub(super) fn groups(&self, first: usize) -> Vec<Range<usize>> {
        // A copy writes a segment for each group.
        let sizes = self.parts.iter().filter_map(Part::segment).map(|sorted| sorted.size_bytes());
        let max_bytes = match self.storage {
            Storage::Directory(_) => listable_segment_bytes(sizes.sum()).max(DIRECTORY_GROUP_BYTES),
            Storage::Bucket(_) => BUCKET_GROUP_BYTES,
        };
        let mut groups = Vec::<Range<usize>>::new();
        let mut group_bytes = 0;
        for (index, part) in self.parts.iter().enumerate().skip(first) {
            let part_bytes = part.segment().map_or(0, |sorted| sorted.size_bytes());
            group_bytes += part_bytes;
            match groups.last_mut() {
                Some(group) if group_bytes <= max_bytes && group.len() < MAX_GROUP_PARTS => {
                    group.end += 1;
                }
                _ => {
                    groups.push(index..index + 1);
                    group_bytes = part_bytes;
                }
            }
        }
        groups
    }

    /// Returns a function that starts reading the parts with some indexes, which will be walked in
    /// full soon. In a directory, one thread reads them in order until the function is dropped.
    pub(super) fn prefetcher(&self) -> impl Fn(Range<usize>) {
        let (sender, receiver) = mpsc::channel::<(String, u64)>();
        if let Storage::Directory(files) = &self.storage
            && let Ok(files) = files.reopen_read_only()
        {
            let prefetch = move || {
                for (name, size_bytes) in receiver {
                    files.open(&name).map(|file| file.prefetch(0..size_bytes)).ok();
                }
            };
            thread::Builder::new().name("prefetch".into()).spawn(prefetch).ok();
        }
        move |group| {
            for sorted in self.parts[group].iter().filter_map(Part::segment) {
                prefetch_object(&self.storage, sorted, 0..READAHEAD_BYTES);
                let own = (sorted.name(), sorted.trailer.size_bytes.min(DIRECTORY_GROUP_BYTES));
                let retained =
                    sorted.retained_wal_name().zip(Some(sorted.header.retained_wal_bytes.into()));
                for file in retained.into_iter().chain([own]) {
                    sender.send(file).ok(); // A bucket has no receiver.
                }
            }
        }
    }

    /// Visits the selected payloads in the parts with these indexes.
    pub(super) fn walk(
        &self,
        group: Range<usize>,
        selection: &Selection,
        depth: Depth,
        visit: Visitor<'_>,
    ) -> Result<()> {
        let mut readers = Vec::new();
        for index in group {
            readers.push((
                index,
                match &self.parts[index].source {
                    Source::Stored(sorted) => {
                        PartReader::Stored(Box::new(sorted.open(&self.storage)?), 0)
                    }
                    Source::Rebuilt(state) => PartReader::Frozen(state),
                    Source::Tail => PartReader::Frozen(&self.state),
                    Source::Lost => continue,
                },
            ));
        }
        let mut queue = ItemQueue::new(&self.storage, depth, visit);
        let mut blocks: BTreeSet<_> = selection.keys().map(|slot| slot / SLOTS_PER_BLOCK).collect();
        for (index, reader) in readers.iter().filter(|_| depth == Depth::Everything) {
            if let PartReader::Stored(reader, _) = reader {
                blocks.extend(0..reader.sorted.trailer.block_count());
                verify_metadata(&self.storage, reader)
                    .or_else(|error| queue.report(*index, error))?;
            }
        }
        for block in blocks {
            let mut rows = Vec::new();
            for (position, (index, reader)) in readers.iter().enumerate() {
                match reader.rows(block) {
                    Ok(found) => rows.extend(found.into_iter().map(|row| (position, row))),
                    Err(error) => queue.report(*index, error)?,
                }
            }
            rows.sort_by_key(|(_, row)| row.slot);
            for (position, row) in rows {
                let (index, reader) = &mut readers[position];
                let log = self.state.logs.get_by_slot(row.slot);
                let is_live = log.is_some_and(|(_, log)| log.id == row.summary.id);
                let offsets = selection.get(&row.slot).filter(|_| is_live);
                let has_offsets = offsets.is_some_and(|offsets| {
                    offsets.start < row.summary.next_offset && row.first_offset < offsets.end
                });
                if depth == Depth::Everything || depth > Depth::Rows && has_offsets {
                    reader.read(*index, &row, offsets.unwrap_or(&(0..0)), &mut queue)?;
                }
                if offsets.is_some() {
                    queue.push(*index, Item::Row(row.slot, row.first_offset, row.summary))?;
                }
            }
        }
        queue.flush()
    }
}

/// A chunk with the name of its log, or the reason why some are unreadable.
pub(super) type SegmentChunk<'a> = std::result::Result<(&'a str, &'a Chunk), Damage>;

/// Visits all chunks of a segment that belongs to no view. Payloads in data objects stay pointers.
pub(super) fn visit_segment_chunks(
    storage: &Storage,
    sorted: &SortedSegment,
    visit: &mut dyn FnMut(SegmentChunk<'_>) -> Result<()>,
) -> Result<()> {
    let reader = Arc::new(*sorted).open(storage)?;
    for block in 0..sorted.trailer.block_count() {
        let rows = match reader.read_rows(block) {
            Ok(rows) => rows,
            Err(error) => {
                visit(Err(to_damage(error)?))?;
                continue;
            }
        };
        for NamedRow { name, log, .. } in rows {
            for number in 0..log.chunk_count {
                let stored = reader.read_stored_chunk(&log, number);
                match stored.and_then(|stored| reader.load_chunk(stored)) {
                    Ok(chunk) => visit(Ok((&name, &chunk)))?,
                    Err(error) => visit(Err(to_damage(error)?))?,
                }
            }
        }
    }
    Ok(())
}

/// Starts reading a byte range of a segment, if it is in a bucket.
fn prefetch_object(storage: &Storage, sorted: &SortedSegment, range: Range<u64>) {
    if let Storage::Bucket(bucket) = storage {
        let end = range.end.min(sorted.trailer.size_bytes);
        bucket.prefetch(segment_location(segment_id(sorted)), range.start.min(end)..end);
    }
}

/// Verifies the header, the trailer and the snapshot of a segment.
fn verify_metadata(
    storage: &Storage,
    reader: &SegmentReader<StorageFile>,
) -> std::result::Result<(), OpenError> {
    let sorted = &reader.sorted;
    // A bucket's segments are read with the copies of these that the segment list holds.
    if storage.is_bucket() {
        let stored =
            SortedSegment::read_listed(storage, &sorted.name(), sorted.trailer.size_bytes)?;
        if (stored.header, stored.trailer) != (sorted.header, sorted.trailer) {
            return Err(OpenError::corrupt(&storage.segment_name(segment_id(sorted)), 0));
        }
    }
    if sorted.has_snapshot() {
        reader.restore_state_items(&mut State::default())?;
    }
    Ok(())
}

struct Row {
    slot: u32,
    first_offset: Offset,
    summary: LogSummary,
    /// The location of the payloads, if they are in a sorted segment.
    stored: Option<LogInSegment>,
}

enum PartReader<'a> {
    /// A sorted segment, and the byte position up to which it is being prefetched.
    Stored(Box<SegmentReader<StorageFile>>, u64),
    Frozen(&'a State),
}

impl PartReader<'_> {
    fn rows(&self, block: u32) -> std::result::Result<Vec<Row>, ReadError> {
        Ok(match self {
            Self::Stored(reader, _) => {
                let rows = reader.read_rows(block)?.into_iter();
                rows.map(|NamedRow { slot, log, .. }| Row {
                    slot,
                    first_offset: log.first_offset,
                    summary: log.summary,
                    stored: Some(log),
                })
                .collect()
            }
            Self::Frozen(state) => {
                let slots = block * SLOTS_PER_BLOCK..(block + 1) * SLOTS_PER_BLOCK;
                let rows = slots.filter_map(|slot| {
                    let (_, log) = state.logs.get_by_slot(slot)?;
                    let summary = log.frozen_summary(state.logs.epoch());
                    Some(Row {
                        slot,
                        first_offset: log.first_offset_in_memory(),
                        summary,
                        stored: None,
                    })
                });
                rows.collect()
            }
        })
    }

    /// Queues the payloads of a row that have any of `offsets`.
    fn read(
        &mut self,
        index: usize,
        row: &Row,
        offsets: &Range<Offset>,
        queue: &mut ItemQueue<'_>,
    ) -> Result<()> {
        let (reader, prefetched, log) = match (self, &row.stored) {
            (Self::Stored(reader, prefetched), Some(log)) => (reader, prefetched, log),
            (Self::Frozen(state), _) => {
                let logs = state.logs.get_by_slot(row.slot).into_iter();
                let mut chunks = logs.flat_map(|(_, log)| log.chunks_in_memory());
                return chunks.try_for_each(|chunk| {
                    queue.push_chunk(index, row.slot, chunk.clone(), offsets)
                });
            }
            (Self::Stored(..), None) => return Ok(()),
        };
        let reads_all = queue.depth == Depth::Everything;
        let end = if reads_all {
            log.summary.next_offset
        } else {
            offsets.end.min(log.summary.next_offset)
        };
        let mut from = if reads_all { 0 } else { offsets.start };
        // After an error, the chunks are read one by one, to lose no more than necessary.
        let mut remaining: Option<Range<u32>> = None;
        while from < end {
            let pos = log.byte_range.start
                + log.bytes_before(from).min(log.byte_range.end - log.byte_range.start);
            let is_scan = offsets.end.saturating_sub(offsets.start) > 1;
            if is_scan && pos + READAHEAD_BYTES / 2 > *prefetched {
                let ahead = (pos + READAHEAD_BYTES).next_multiple_of(READAHEAD_BYTES / 4);
                prefetch_object(queue.storage, &reader.sorted, pos.max(*prefetched)..ahead);
                *prefetched = ahead;
            }
            let chunks = match &mut remaining {
                None => reader.read_stored_chunks(log, from, READ_BYTES),
                Some(numbers) => match numbers.next() {
                    Some(number) => reader.read_stored_chunk(log, number).map(|chunk| vec![chunk]),
                    None => break,
                },
            };
            let initial_from = from;
            match chunks {
                Ok(chunks) => {
                    for chunk in chunks {
                        let next = chunk.next_offset();
                        if next > from && next > offsets.start && from < offsets.end {
                            match reader.load_chunk(chunk) {
                                Ok(chunk) => queue.push_chunk(index, row.slot, chunk, offsets)?,
                                Err(error) => queue.report(index, error)?,
                            }
                        }
                        from = from.max(next);
                    }
                    if from == initial_from && remaining.is_none() {
                        break;
                    }
                }
                Err(error) => {
                    let is_gone = error.is_deleted();
                    queue.report(index, error)?;
                    if is_gone {
                        break;
                    }
                    remaining.get_or_insert(0..log.chunk_count);
                }
            }
        }
        Ok(())
    }
}

/// Holds items back until enough pointers have accumulated to fetch their payloads concurrently.
struct ItemQueue<'a> {
    storage: &'a Storage,
    depth: Depth,
    visit: Visitor<'a>,
    items: Vec<(usize, Item)>,
    /// The size of the payloads in `items`.
    size_bytes: u64,
    /// The pointers in `items`, each with the size of its payload.
    pointers: Vec<ExternalPayload>,
    missing_objects: BTreeSet<ObjectLocation>,
}

impl<'a> ItemQueue<'a> {
    fn new(storage: &'a Storage, depth: Depth, visit: Visitor<'a>) -> Self {
        Self {
            storage,
            depth,
            visit,
            items: Vec::new(),
            size_bytes: 0,
            pointers: Vec::new(),
            missing_objects: BTreeSet::new(),
        }
    }

    fn report(&mut self, index: usize, error: impl Into<OpenError>) -> Result<()> {
        let damage = to_damage(error)?;
        self.push(index, Item::Damage(damage, None))
    }

    fn push(&mut self, index: usize, item: Item) -> Result<()> {
        if self.pointers.is_empty() {
            return (self.visit)(index, item);
        }
        if let Item::Chunk(_, chunk) = &item {
            self.size_bytes += u64::from(chunk.counts().bytes);
        }
        self.items.push((index, item));
        if self.size_bytes >= FETCH_BYTES || self.items.len() >= MAX_QUEUED_ITEMS {
            self.flush()?;
        }
        Ok(())
    }

    /// Queues the payloads of a chunk that have any of `offsets`.
    fn push_chunk(
        &mut self,
        index: usize,
        slot: u32,
        chunk: Chunk,
        offsets: &Range<Offset>,
    ) -> Result<()> {
        if chunk.is_empty()
            || chunk.next_offset() <= offsets.start
            || chunk.first_offset() >= offsets.end
        {
            return Ok(());
        }
        let has_pointers = self.depth >= Depth::Payloads
            && self.storage.is_bucket()
            && external_payloads(&chunk).next().is_some();
        if !has_pointers && chunk.first_offset() >= offsets.start {
            return self.push(index, Item::Chunk(slot, chunk));
        }
        // A small chunk can point to gigabytes, so it is queued in pieces.
        let mut from = chunk.seek(offsets.start);
        while from.pos < chunk.end_cursor().pos && chunk.offset_at(&from) < offsets.end {
            let mut to = from;
            while u64::from(to.bytes - from.bytes) < READ_BYTES
                && chunk.offset_at(&to) < offsets.end
                && chunk.next_payload(&mut to).is_some()
            {}
            if to.pos == from.pos {
                break;
            }
            let piece = chunk.copy_to_chunk(from, to);
            if has_pointers {
                self.pointers.extend(external_payloads(&piece));
            }
            self.push(index, Item::Chunk(slot, piece))?;
            from = to;
        }
        Ok(())
    }

    /// Fetches the payloads of the queued pointers, and visits the queued items.
    fn flush(&mut self) -> Result<()> {
        self.size_bytes = 0;
        let mut fetched = self.fetch()?.into_iter();
        for (index, item) in mem::take(&mut self.items) {
            let Item::Chunk(slot, chunk) = item else {
                (self.visit)(index, item)?;
                continue;
            };
            let mut open = Chunk::new(chunk.first_offset(), chunk.log_byte_range().start);
            let mut payloads = chunk.payloads(&chunk.start_cursor(), &chunk.end_cursor());
            while let Some(FramedPayload { payload, object_size }) = payloads.next_framed() {
                let external = object_size.and_then(|_| fetched.next());
                let bytes = match &external {
                    None => Some(payload.bytes),
                    Some(Ok(bytes)) => Some(&bytes[..]),
                    Some(Err(_)) => None,
                };
                if !bytes.is_some_and(|bytes| open.can_fit(bytes.len(), payload.count)) {
                    let skipped = if bytes.is_some() {
                        (0, 0)
                    } else {
                        (payload.count, object_size.unwrap_or(0))
                    };
                    let next = Chunk::new(
                        open.next_offset() + u64::from(skipped.0),
                        open.log_byte_range().end + u64::from(skipped.1),
                    );
                    let full = mem::replace(&mut open, next);
                    if !full.is_empty() {
                        (self.visit)(index, Item::Chunk(slot, full))?;
                    }
                }
                if let Some(bytes) = bytes {
                    open.push(bytes, None, payload.count, payload.time_ms);
                } else if let Some(Err((damage, location))) = external {
                    (self.visit)(index, Item::Damage(damage, Some(location)))?;
                }
            }
            if !open.is_empty() {
                (self.visit)(index, Item::Chunk(slot, open))?;
            }
        }
        Ok(())
    }

    /// Returns the payload of each queued pointer, or the damage that it is lost to.
    fn fetch(&mut self) -> Result<Vec<FetchedPayload>> {
        let pointers = mem::take(&mut self.pointers);
        let (Storage::Bucket(bucket), false) = (self.storage, pointers.is_empty()) else {
            return Ok(Vec::new());
        };
        let mut payloads = Vec::new();
        // After an error, the halves are read separately until the failing pointers are isolated.
        let mut pending = vec![&pointers[..]];
        while let Some(pointers) = pending.pop() {
            let location = pointers[0].pointer.object_location();
            let count = payloads.len();
            let result = if self.missing_objects.contains(&location) {
                Err(ReadError::Io {
                    file: location.object_key(),
                    error: io::ErrorKind::NotFound.into(),
                })
            } else {
                read_payloads(&**bucket, pointers, &mut |bytes| payloads.push(Ok(bytes.to_vec())))
            };
            let Err(error) = result else { continue };
            payloads.truncate(count);
            let is_missing = error.is_deleted();
            let damage = to_damage(error)?;
            if pointers.len() > 1 {
                let (first, second) = pointers.split_at(pointers.len() / 2);
                pending.extend([second, first]);
            } else {
                self.missing_objects.extend(is_missing.then_some(location));
                payloads.push(Err((damage, location)));
            }
        }
        Ok(payloads)
    }
}

type FetchedPayload = std::result::Result<Vec<u8>, (Damage, ObjectLocation)>;

impl StoredChunk {
    fn next_offset(&self) -> Offset {
        match self {
            Self::Inline(chunk) => chunk.next_offset(),
            Self::InWal(payload) => payload.first_offset + u64::from(payload.count),
        }
    }
}
