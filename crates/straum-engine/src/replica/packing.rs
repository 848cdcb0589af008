//! Repacks data objects so that the payloads of each log are contiguous. A replica uploads recent
//! payloads of all logs as one object, so one log is spread over many objects and reading it takes
//! one request per object. Packing merges many objects into one, grouped by log. In the segment,
//! only the pointers change. Packing also moves live payloads out of mostly dead objects, so that
//! those can be deleted.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::chunk::frames::FramedPayload;
use crate::chunk::{Chunk, ChunkCursor};
use crate::errors::ReadError;
use crate::objects::{
    BlockingObjectStore, DataObjectId, ExternalPayload, InMemorySegment, PayloadPointer,
    read_payloads,
};
use crate::replica::rewriting::segment_key;
use crate::replica::segments::DataObjectRange;
use crate::sorted::file::{NamedRow, SegmentReader, SortedSegment};
use crate::sorted::merging::{LogStartLookup, SegmentMerge};
use crate::sorted::writer::SegmentWriter;

/// The mean bytes per log in an object above which reads are efficient enough without packing.
const MIN_CONTIGUOUS_BYTES: u64 = 256 * 1024;

/// The maximum number of objects merged into one. All have their logs in the same order, so only
/// one block of each needs to be in memory.
const MAX_SOURCE_OBJECTS: usize = 64;

/// The maximum number of object ranges that a long-lived segment references. The segment list must
/// name them all.
pub(crate) const MAX_OBJECT_RANGES: usize = 64;

/// At most one in this many objects of the retained ranges may be there only to bridge a gap.
const MAX_BRIDGED_ONE_IN: u64 = 4;

/// The maximum size of a packed object, in bytes.
const MAX_PACKED_OBJECT_BYTES: u64 = 512 << 20;

/// The number of payload bytes read or moved per step.
const STEP_BYTES: u64 = 4 << 20;

/// A packed segment and the data objects that it references.
#[derive(Debug)]
pub(super) struct PackedSegment {
    pub(super) segment: InMemorySegment,
    pub(super) data_objects: Vec<DataObjectRange>,
}

/// A data object that the segment references.
#[derive(Clone, Copy, Debug, Default)]
struct SourceObject {
    /// The total size of the referenced payloads, in bytes.
    live_bytes: u64,
    /// The number of logs that these payloads belong to.
    logs: u64,
    /// The index of the packed object that replaces it.
    target_index: usize,
}

/// The data objects that a segment references.
type SourceObjects = BTreeMap<DataObjectId, SourceObject>;

/// Which data objects of a segment are packed, and which stay as they are.
struct PackingPlan {
    sources: SourceObjects,
    retained: Vec<DataObjectRange>,
}

/// A packed object that replaces several source objects. It yields the pointers to its payloads in
/// order.
#[derive(Debug)]
struct TargetObject {
    instance: u64,
    number: u64,
    byte_offset: u64,
    crcs: std::vec::IntoIter<u32>,
}

impl TargetObject {
    fn next_pointer(&mut self, size_bytes: u32) -> Option<PayloadPointer> {
        let Self { instance, number, byte_offset, .. } = *self;
        self.byte_offset += u64::from(size_bytes);
        Some(PayloadPointer { instance, number, byte_offset, crc: self.crcs.next()? })
    }
}

/// Packs the payloads of a segment into objects of a new instance, and returns the segment with
/// updated pointers. Returns `None` if nothing needs to move. Blocks on object storage.
pub(super) fn pack_segment(
    segment: &InMemorySegment,
    starts: &LogStartLookup<'_>,
    instance: u64,
    object_store: &dyn BlockingObjectStore,
) -> Result<Option<PackedSegment>, ReadError> {
    let reader = segment.sorted.open_without_wal(segment)?;
    let PackingPlan { sources, retained: mut data_objects } = plan_packing(&reader, object_store)?;
    if sources.is_empty() {
        return Ok(None);
    }

    let mut targets = Vec::new();
    while sources.values().any(|source| source.target_index == targets.len()) {
        targets.push(write_packed_object(
            &reader,
            &sources,
            instance,
            targets.len(),
            object_store,
        )?);
    }

    // The merge visits the pointers in the order in which their payloads were packed.
    let mut is_complete = true;
    let mut relocate = |chunk: Chunk| {
        rewrite_pointers(&chunk, |pointer, size_bytes| {
            let Some(source) = sources.get(&pointer.object()) else {
                return pointer;
            };
            let new_pointer = targets
                .get_mut(source.target_index)
                .and_then(|target| target.next_pointer(size_bytes));
            is_complete &= new_pointer.is_some();
            new_pointer.unwrap_or(pointer)
        })
    };
    let mut merge = SegmentMerge::new(segment, &[Arc::new(segment.sorted)])?;
    let mut writer = SegmentWriter::in_memory(merge.header, segment.sorted.trailer.generation);
    let trailer = loop {
        if let Some(trailer) = merge.write_next_with(starts, &mut writer, &mut relocate)? {
            break trailer;
        }
    };
    if !is_complete || targets.iter().any(|target| target.crcs.len() > 0) {
        return Err(ReadError::Corrupt { file: segment_key(&segment.sorted), byte: 0 });
    }

    let sorted = SortedSegment { header: merge.header, trailer };
    let segment = InMemorySegment { sorted, bytes: Arc::new(writer.into_bytes()) };
    data_objects.push(DataObjectRange { instance, first: 1, last: targets.len() as u64 });
    Ok(Some(PackedSegment { segment, data_objects }))
}

fn plan_packing(
    reader: &SegmentReader<InMemorySegment>,
    object_store: &dyn BlockingObjectStore,
) -> Result<PackingPlan, ReadError> {
    let mut sources = SourceObjects::new();
    let mut last = None;
    for_each_external_payload(reader, |slot, payload| {
        let object = payload.pointer.object();
        let source = sources.entry(object).or_default();
        source.live_bytes += u64::from(payload.size_bytes);
        source.logs += u64::from(last.replace((slot, object)) != Some((slot, object)));
    })?;

    let is_contiguous = |bytes: u64, logs: u64| bytes / MIN_CONTIGUOUS_BYTES >= logs;
    let total_bytes = sources.values().map(|source| source.live_bytes).sum();
    let total_logs = sources.values().map(|source| source.logs).sum();
    let retain_all = is_contiguous(total_bytes, total_logs) || sources.len() == 1;
    let contiguous: Vec<_> = sources
        .iter()
        .filter(|(_, source)| retain_all || is_contiguous(source.live_bytes, source.logs))
        .collect();
    let retained = retained_ranges(&mostly_live_objects(&contiguous, object_store)?);

    sources.retain(|object, _| {
        !retained.iter().any(|range| range.contains(object.instance, object.number))
    });
    assign_targets(&mut sources);
    Ok(PackingPlan { sources, retained })
}

/// Divides the source objects, in order, among as few packed objects as the limits allow.
fn assign_targets(sources: &mut SourceObjects) {
    let mut target_index = 0;
    let mut count = 0;
    let mut bytes = 0;
    for source in sources.values_mut() {
        if count == MAX_SOURCE_OBJECTS
            || (count > 0 && bytes + source.live_bytes > MAX_PACKED_OBJECT_BYTES)
        {
            target_index += 1;
            count = 0;
            bytes = 0;
        }
        count += 1;
        bytes += source.live_bytes;
        source.target_index = target_index;
    }
}

/// Returns ranges that cover the objects to retain. To limit their number, ranges may bridge gaps
/// and so include a few other objects. If they would include too many, only the longest gap-free
/// ranges are returned.
fn retained_ranges(objects: &BTreeSet<DataObjectId>) -> Vec<DataObjectRange> {
    // One range is left for the packed objects.
    let ranges = DataObjectRange::covering(objects, MAX_OBJECT_RANGES - 1);
    let count: u64 = ranges.iter().map(|range| range.last - range.first + 1).sum();
    let bridged_count = count - objects.len() as u64;
    if ranges.len() < MAX_OBJECT_RANGES && bridged_count <= count / MAX_BRIDGED_ONE_IN {
        return ranges;
    }
    let mut ranges = DataObjectRange::covering(objects, usize::MAX);
    ranges.sort_by_key(|range| Reverse(range.last - range.first));
    ranges.truncate(MAX_OBJECT_RANGES - 1);
    ranges
}

/// Returns the objects in which at least half of the bytes are referenced.
fn mostly_live_objects(
    sources: &[(&DataObjectId, &SourceObject)],
    object_store: &dyn BlockingObjectStore,
) -> Result<BTreeSet<DataObjectId>, ReadError> {
    let locations: Vec<_> = sources.iter().map(|(object, _)| object.location()).collect();
    let sizes = object_store.sizes(&locations);
    let sizes = sizes.map_err(|error| match (ReadError::Io { file: "data".into(), error }) {
        // The error does not say which object is missing.
        error if error.is_deleted() => locations
            .chunks(1)
            .find(|location| object_store.sizes(location).is_err())
            .map_or(error, |location| ReadError::missing(location[0].object_key())),
        error => error,
    })?;
    let with_sizes = sources.iter().zip(sizes);
    let live = with_sizes.filter(|((_, source), size_bytes)| source.live_bytes >= size_bytes / 2);
    Ok(live.map(|((object, _), _)| **object).collect())
}

fn write_packed_object(
    reader: &SegmentReader<InMemorySegment>,
    sources: &SourceObjects,
    instance: u64,
    target_index: usize,
    object_store: &dyn BlockingObjectStore,
) -> Result<TargetObject, ReadError> {
    let mut remaining = Vec::new();
    for_each_external_payload(reader, |_, payload| {
        let source = sources.get(&payload.pointer.object());
        if source.is_some_and(|source| source.target_index == target_index) {
            remaining.push(payload);
        }
    })?;

    let number = target_index as u64 + 1;
    let mut remaining = &remaining[..];
    let mut byte_offset = 0;
    let mut crcs = Vec::new();
    object_store.create(DataObjectId { instance, number }.location(), &mut || {
        let mut step_bytes = 0;
        let fitting = remaining.iter().take_while(|payload| {
            let is_first = step_bytes == 0;
            step_bytes += u64::from(payload.size_bytes);
            is_first || step_bytes <= STEP_BYTES
        });
        let (step, rest) = remaining.split_at(fitting.count());
        remaining = rest;
        let mut bytes = Vec::new();
        read_payloads(object_store, step, &mut |payload| {
            crcs.push(PayloadPointer::new(instance, number, byte_offset, payload).crc);
            byte_offset += payload.len() as u64;
            bytes.extend_from_slice(payload);
        })?;
        Ok((!step.is_empty()).then_some(bytes))
    })?;
    Ok(TargetObject { instance, number, byte_offset: 0, crcs: crcs.into_iter() })
}

/// Calls `visit` with every referenced payload and the slot of its log, always in the same order.
fn for_each_external_payload(
    reader: &SegmentReader<InMemorySegment>,
    mut visit: impl FnMut(u32, ExternalPayload),
) -> Result<(), ReadError> {
    for block_index in 0..reader.sorted.trailer.block_count() {
        let Some(block) = reader.read_row_block(block_index)? else { break };
        for NamedRow { slot, log: row, .. } in reader.decode_rows(&block)? {
            let mut from = row.first_offset;
            loop {
                let chunks = reader.read_chunks(&row, from, STEP_BYTES)?;
                for payload in chunks.iter().flat_map(external_payloads) {
                    visit(slot, payload);
                }
                match chunks.last().map(Chunk::next_offset) {
                    Some(next) if next > from && next < row.summary.next_offset => from = next,
                    _ => break,
                }
            }
        }
    }
    Ok(())
}

/// Returns the payloads of `chunk` that are stored in a data object.
pub(crate) fn external_payloads(chunk: &Chunk) -> impl Iterator<Item = ExternalPayload> {
    external_payloads_from(chunk, chunk.start_cursor())
}

/// Like [`external_payloads`], for the payloads from a cursor on.
pub(super) fn external_payloads_from(
    chunk: &Chunk,
    from: ChunkCursor,
) -> impl Iterator<Item = ExternalPayload> {
    let mut payloads = chunk.payloads(&from, &chunk.end_cursor());
    let frames = std::iter::from_fn(move || payloads.next_framed());
    frames.filter_map(|framed| {
        let pointer = PayloadPointer::decode(framed.payload.bytes)?;
        Some(ExternalPayload { pointer, size_bytes: framed.object_size? })
    })
}

/// Returns the payloads of `chunk` with each pointer mapped through `relocate`.
fn rewrite_pointers(
    chunk: &Chunk,
    mut relocate: impl FnMut(PayloadPointer, u32) -> PayloadPointer,
) -> Vec<Chunk> {
    let mut chunks = vec![Chunk::new(chunk.first_offset(), chunk.log_byte_range().start)];
    let mut payloads = chunk.payloads(&chunk.start_cursor(), &chunk.end_cursor());
    let mut encoded_pointer = Vec::new();
    while let Some(FramedPayload { payload, object_size }) = payloads.next_framed() {
        let mut bytes = payload.bytes;
        if let Some(size_bytes) = object_size
            && let Some(pointer) = PayloadPointer::decode(payload.bytes)
        {
            encoded_pointer.clear();
            relocate(pointer, size_bytes).encode(&mut encoded_pointer);
            bytes = &encoded_pointer;
        }
        if let Some(last) = chunks.last()
            && !last.can_fit(bytes.len(), payload.count)
        {
            chunks.push(Chunk::new(last.next_offset(), last.log_byte_range().end));
        }
        if let Some(last) = chunks.last_mut() {
            last.push(bytes, object_size, payload.count, payload.time_ms);
        }
    }
    chunks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::PayloadLocation;
    use crate::chunk::budget::LogBudget;
    use crate::command::{Append, Command, PayloadRef};
    use crate::identity::JournalId;
    use crate::objects::location::ObjectLocation;
    use crate::objects::{InMemoryObjectStore, ObjectColdStorage};
    use crate::read::{ColdLogId, ColdStorage};
    use crate::replica::segments::encode_segment;
    use crate::sorted::format::SortedHeader;
    use crate::sorted::merging::log_start_lookup;
    use crate::state::State;

    const LOGS: [&str; 3] = ["a", "b", "c"];

    fn test_payload(log: &str, object: u64) -> Vec<u8> {
        format!("{log} {object} ").repeat(50).into_bytes()
    }

    /// Builds a segment whose logs have one payload in each of many objects.
    fn scattered_segment(objects: u64, store: &InMemoryObjectStore) -> (State, InMemorySegment) {
        let contents =
            (1..=objects).map(|object| LOGS.map(|log| (log, test_payload(log, object))).to_vec());
        build_segment(&contents.collect::<Vec<_>>(), store)
    }

    /// Builds a segment from data objects, each given as a list of log names and payloads.
    fn build_segment(
        objects: &[Vec<(&str, Vec<u8>)>],
        store: &InMemoryObjectStore,
    ) -> (State, InMemorySegment) {
        let mut state = State::default();
        for (number, payloads) in (1..).zip(objects) {
            let mut object = Vec::new();
            for (log, payload) in payloads {
                let mut pointer = Vec::new();
                PayloadPointer::new(1, number, object.len() as u64, payload).encode(&mut pointer);
                let append = Append::new(log, &pointer);
                let size_bytes = u32::try_from(payload.len()).unwrap();
                state.apply(
                    &Command::AppendRef(PayloadRef { append, size_bytes }),
                    PayloadLocation::Memory,
                );
                object.extend(payload);
            }
            store
                .objects
                .lock()
                .unwrap()
                .insert(ObjectLocation::Data { instance: 1, number }, object);
        }
        let sync = state.logs.begin_sync();
        state.logs.finish_sync(sync);
        state.freeze();
        let journal_id = JournalId::new([1; 16]);
        let header = SortedHeader {
            journal_id,
            retained_wal_bytes: 0,
            base: None,
            first_position: 0,
            base_time_ms: 0,
            previous_checksum: 0,
        };
        let (sorted, bytes) = encode_segment(
            &state,
            header,
            crate::predecessor::JournalEnd { position: objects.len() as u64, checksum: 0 },
        );
        (state, InMemorySegment { sorted, bytes: Arc::new(bytes) })
    }

    #[test]
    fn packing_merges_objects_and_preserves_payloads() {
        let store = Arc::new(InMemoryObjectStore::default());
        let (state, segment) = scattered_segment(200, &store);
        let packed =
            pack_segment(&segment, &log_start_lookup(&state), 7, &*store).unwrap().unwrap();
        let last = 200_u64.div_ceil(MAX_SOURCE_OBJECTS as u64);
        assert_eq!(packed.data_objects, [DataObjectRange { instance: 7, first: 1, last }]);

        store
            .objects
            .lock()
            .unwrap()
            .retain(|location, _| !matches!(location, ObjectLocation::Data { instance: 1, .. }));
        let InMemorySegment { sorted, bytes } = packed.segment;
        let first_position = 0;
        let generation = sorted.trailer.generation;
        let location = ObjectLocation::Segment { first_position, generation };
        store.objects.lock().unwrap().insert(location, Arc::unwrap_or_clone(bytes));
        let mut cold_storage = ObjectColdStorage::new(store);
        cold_storage.sorted.push(sorted);
        for log in LOGS {
            let (slot, log_state) = state.logs.find(log).unwrap();
            let cold = ColdLogId { slot, id: log_state.id, start_offset: 0 };
            let payloads =
                cold_storage.locate(&cold, 0, LogBudget::unlimited()).unwrap().read_all().unwrap();
            let read = payloads.iter().map(|payload| payload.bytes.to_vec());
            assert!(read.eq((1..=200).map(|object| test_payload(log, object))));
        }
    }

    #[test]
    fn corrupt_payload_fails_packing() {
        let store = InMemoryObjectStore::default();
        let (state, segment) = scattered_segment(10, &store);
        store
            .objects
            .lock()
            .unwrap()
            .get_mut(&ObjectLocation::Data { instance: 1, number: 5 })
            .unwrap()[9] ^= 1;
        let error = pack_segment(&segment, &log_start_lookup(&state), 7, &store).unwrap_err();
        assert!(matches!(error, ReadError::Corrupt { .. }), "{error}");
    }

    #[test]
    fn single_object_is_not_repacked() {
        let store = InMemoryObjectStore::default();
        let (state, segment) = scattered_segment(1, &store);
        assert!(pack_segment(&segment, &log_start_lookup(&state), 7, &store).unwrap().is_none());
    }

    #[test]
    fn retained_ranges_bridge_small_gaps_or_keep_longest() {
        let count = |exists: fn(u64) -> bool| {
            let numbers = (1..=1_000).filter(|number| exists(*number));
            let objects = numbers.map(|number| DataObjectId { instance: 1, number });
            let ranges = retained_ranges(&objects.collect());
            assert!(ranges.len() < MAX_OBJECT_RANGES);
            ranges.iter().map(|range| range.last - range.first + 1).sum::<u64>()
        };
        assert_eq!(count(|number| number != 500), 999);
        assert!(count(|number| !number.is_multiple_of(10)) >= 900);
        assert_eq!(count(|number| number.is_multiple_of(2)), 63);
        assert_eq!(count(|number| number > 600 || number.is_multiple_of(2)), 401 + 62);
    }

    #[test]
    fn contiguous_object_is_retained_unless_mostly_dead() {
        let store = InMemoryObjectStore::default();
        let large = vec![1; 300_000];
        let small = vec![2; 1_000];
        let objects: Vec<_> = (1..=9)
            .map(|number| match number % 3 {
                0 => vec![("a", large.clone())],
                1 => vec![("b", large.clone())],
                _ => vec![("b", small.clone()), ("c", small.clone())],
            })
            .collect();
        let (state, segment) = build_segment(&objects, &store);
        let dead = ObjectLocation::Data { instance: 1, number: 4 };
        store.objects.lock().unwrap().get_mut(&dead).unwrap().extend(vec![3; 400_000]);
        let mut packed =
            pack_segment(&segment, &log_start_lookup(&state), 7, &store).unwrap().unwrap();
        packed.data_objects.sort_by_key(|range| (range.instance, range.first));
        let range = |instance, first, last| DataObjectRange { instance, first, last };
        let expected = [range(1, 1, 1), range(1, 3, 3), range(1, 6, 7), range(1, 9, 9)];
        assert_eq!(packed.data_objects[..4], expected);
        assert_eq!(packed.data_objects[4..], [range(7, 1, 1)]);
        let moved =
            store.objects.lock().unwrap()[&ObjectLocation::Data { instance: 7, number: 1 }].len();
        assert_eq!(moved, large.len() + 6 * small.len());
    }
}
