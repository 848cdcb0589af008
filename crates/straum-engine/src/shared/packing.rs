//! Packs the records of each log together. A replica puts the records of a moment into one object, for all logs, so the
//! records of one log lie in many objects, and reading them takes a request for each. Packing makes one object of
//! many, in which the records of each log lie together. Only the places of the records change in the segment. It also
//! moves records out of objects of which most is dead, so that these can go.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::chunk::Chunk;
use crate::errors::ReadError;
use crate::objects::place::StorePlace;
use crate::objects::{Objects, RecordPlace, SegmentInMemory, read_records};
use crate::shared::segments::DataObjects;
use crate::sorted::file::{SegmentReader, SortedSegment};
use crate::sorted::merging::{LogStarts, SegmentMerge};
use crate::sorted::writer::SegmentWriter;

/// The mean size of a log's records in an object that is good enough for reads, in bytes.
const TOGETHER_BYTES: u64 = 256 * 1024;

/// The largest number of objects that become one. Each has the logs in the same order, so it is enough to have a block
/// of each in memory.
const SOURCES: usize = 64;

/// The largest number of ranges of objects to which a segment refers for long, since the list has to name them all.
pub(super) const MOST_RANGES: usize = 64;

/// The largest size of packed objects, in bytes.
const TARGET_BYTES: u64 = 512 << 20;

/// The size of the records that are read or moved at once, in bytes.
const STEP_BYTES: u64 = 4 << 20;

/// A segment whose records lie together, with the objects that it refers to.
#[derive(Debug)]
pub(super) struct PackedSegment {
    pub(super) segment: SegmentInMemory,
    pub(super) data: Vec<DataObjects>,
}

/// An object to which a segment refers.
#[derive(Clone, Copy, Debug, Default)]
struct SourceObject {
    /// The size of the records to which the segment refers, in bytes.
    left_bytes: u64,
    /// The number of logs that these are of.
    logs: u64,
    /// The index of the object that takes its place.
    packed: usize,
}

/// The objects to which a segment refers, by instance and number.
type SourceObjects = BTreeMap<(u64, u64), SourceObject>;

/// An object that takes the place of others. It returns the places of its records in order.
#[derive(Debug)]
struct TargetObject {
    instance: u64,
    number: u64,
    at: u64,
    crcs: std::vec::IntoIter<u32>,
}

impl TargetObject {
    fn next(&mut self, size_bytes: u32) -> Option<RecordPlace> {
        let Self { instance, number, at, .. } = *self;
        self.at += u64::from(size_bytes);
        Some(RecordPlace { instance, number, at, crc: self.crcs.next()? })
    }
}

/// Packs the records of a segment into objects of a new instance, and returns the segment with their new places. None
/// if all can stay where they are. It waits for the store.
pub(super) fn pack(
    segment: &SegmentInMemory,
    starts: &LogStarts<'_>,
    instance: u64,
    objects: &dyn Objects,
) -> Result<Option<PackedSegment>, ReadError> {
    let open = segment.sorted.open_rows(segment)?;
    let (sources, mut data) = sources(&open, objects)?;
    if sources.is_empty() {
        return Ok(None);
    }
    let mut targets = Vec::new();
    while sources.values().any(|source| source.packed == targets.len()) {
        targets.push(put_together(&open, &sources, (instance, targets.len()), objects)?);
    }
    let mut is_whole = true;
    let mut change = |chunk: Chunk| {
        rewrite(&chunk, |place, size_bytes| {
            let Some(source) = sources.get(&(place.instance, place.number)) else { return place };
            let new = targets.get_mut(source.packed).and_then(|target| target.next(size_bytes));
            is_whole &= new.is_some();
            new.unwrap_or(place)
        })
    };
    let mut merging = SegmentMerge::begin(segment, &[Arc::new(segment.sorted)])?;
    let mut writer = SegmentWriter::in_memory(merging.header, segment.sorted.trailer.generation);
    let trailer = loop {
        if let Some(trailer) = merging.put_next_as(starts, &mut writer, &mut change)? {
            break trailer;
        }
    };
    if !is_whole || targets.iter().any(|target| target.crcs.len() > 0) {
        return Err(ReadError::Damaged { file: segment.sorted.name(), byte: 0 });
    }
    let sorted = SortedSegment { header: merging.header, trailer };
    let segment = SegmentInMemory { sorted, bytes: Arc::new(writer.into_bytes()) };
    data.push(DataObjects { instance, first: 1, last: targets.len() as u64 });
    Ok(Some(PackedSegment { segment, data }))
}

/// The objects whose records move, and those that stay.
fn sources(
    open: &SegmentReader<SegmentInMemory>,
    objects: &dyn Objects,
) -> Result<(SourceObjects, Vec<DataObjects>), ReadError> {
    let (mut sources, mut last) = (SourceObjects::new(), None);
    each_place(open, |slot, place, size_bytes| {
        let object = (place.instance, place.number);
        let source = sources.entry(object).or_default();
        source.left_bytes += u64::from(size_bytes);
        source.logs += u64::from(last.replace((slot, object)) != Some((slot, object)));
    })?;
    let are_together = |bytes: u64, logs: u64| bytes / TOGETHER_BYTES >= logs;
    let all = sources
        .values()
        .fold((0, 0), |(bytes, logs), source| (bytes + source.left_bytes, logs + source.logs));
    let all_stay = are_together(all.0, all.1) || sources.len() == 1;
    let together = sources
        .iter()
        .filter(|(_, source)| all_stay || are_together(source.left_bytes, source.logs));
    let staying = named(&half_alive(&together.collect::<Vec<_>>(), objects)?);
    sources.retain(|(instance, number), _| !staying.iter().any(|it| it.has(*instance, *number)));
    let (mut packed, mut count, mut bytes) = (0, 0, 0);
    for source in sources.values_mut() {
        if count == SOURCES || (count > 0 && bytes + source.left_bytes > TARGET_BYTES) {
            (packed, count, bytes) = (packed + 1, 0, 0);
        }
        (count, bytes) = (count + 1, bytes + source.left_bytes);
        source.packed = packed;
    }
    Ok((sources, staying))
}

/// The ranges of objects that stay: all of these, with a few between them if there are many gaps. If there are too many
/// between them, only the longest ranges stay.
fn named(objects: &BTreeSet<(u64, u64)>) -> Vec<DataObjects> {
    let ranges = DataObjects::ranges(objects, MOST_RANGES - 1);
    let count: u64 = ranges.iter().map(|range| range.last - range.first + 1).sum();
    if ranges.len() < MOST_RANGES && count - objects.len() as u64 <= count / 4 {
        return ranges;
    }
    let mut ranges = DataObjects::ranges(objects, usize::MAX);
    ranges.sort_by_key(|range| Reverse(range.last - range.first));
    ranges.truncate(MOST_RANGES - 1);
    ranges
}

/// The objects to at least half of which a segment refers.
fn half_alive(
    sources: &[(&(u64, u64), &SourceObject)],
    objects: &dyn Objects,
) -> Result<BTreeSet<(u64, u64)>, ReadError> {
    let place = |(instance, number): (u64, u64)| StorePlace::Data { instance, number };
    let places: Vec<_> = sources.iter().map(|(object, _)| place(**object)).collect();
    let sizes = objects.sizes(&places);
    let sizes = sizes.map_err(|error| ReadError::Io { file: "data".into(), error })?;
    let all = sources.iter().zip(sizes);
    let alive = all.filter(|((_, source), size_bytes)| source.left_bytes >= size_bytes / 2);
    Ok(alive.map(|((object, _), _)| **object).collect())
}

fn put_together(
    open: &SegmentReader<SegmentInMemory>,
    sources: &SourceObjects,
    (instance, packed): (u64, usize),
    objects: &dyn Objects,
) -> Result<TargetObject, ReadError> {
    let mut wanted = Vec::new();
    each_place(open, |_, place, size_bytes| {
        let source = sources.get(&(place.instance, place.number));
        if source.is_some_and(|source| source.packed == packed) {
            wanted.push((place, size_bytes));
        }
    })?;
    let number = packed as u64 + 1;
    let (mut wanted, mut at, mut crcs) = (&wanted[..], 0, Vec::new());
    objects.create(StorePlace::Data { instance, number }, &mut || {
        let mut step_bytes = 0;
        let count = wanted.iter().take_while(|(_, size_bytes)| {
            let is_first = step_bytes == 0;
            step_bytes += u64::from(*size_bytes);
            is_first || step_bytes <= STEP_BYTES
        });
        let (step, rest) = wanted.split_at(count.count());
        wanted = rest;
        let mut bytes = Vec::new();
        read_records(objects, step, &mut |record| {
            crcs.push(RecordPlace::of(instance, number, at, record).crc);
            at += record.len() as u64;
            bytes.extend_from_slice(record);
        })?;
        Ok((!step.is_empty()).then_some(bytes))
    })?;
    Ok(TargetObject { instance, number, at: 0, crcs: crcs.into_iter() })
}

/// Visits every place that a segment refers to, with the slot of the log and the size of the record in bytes, always
/// in the same order.
fn each_place(
    open: &SegmentReader<SegmentInMemory>,
    mut visit: impl FnMut(u32, RecordPlace, u32),
) -> Result<(), ReadError> {
    for number in 0..open.sorted.trailer.blocks() {
        let Some(block) = open.block(number)? else { break };
        for (_, slot, located) in open.rows(&block)? {
            let mut from = located.first_offset;
            loop {
                let chunks = open.chunks(&located, from, STEP_BYTES)?;
                for (place, size_bytes) in chunks.iter().flat_map(places) {
                    visit(slot, place, size_bytes);
                }
                match chunks.last().map(Chunk::next_offset) {
                    Some(next) if next > from && next < located.summary.next_offset => from = next,
                    _ => break,
                }
            }
        }
    }
    Ok(())
}

/// The places of a chunk's records that lie in objects, with their sizes in bytes.
pub(super) fn places(chunk: &Chunk) -> impl Iterator<Item = (RecordPlace, u32)> {
    let mut records = chunk.records(&chunk.start(), &chunk.end());
    let all = std::iter::from_fn(move || records.next_with_size());
    all.filter_map(|(record, in_object)| Some((RecordPlace::read(record.bytes)?, in_object?)))
}

/// The same records, with other places.
fn rewrite(
    chunk: &Chunk,
    mut place_now: impl FnMut(RecordPlace, u32) -> RecordPlace,
) -> Vec<Chunk> {
    let mut chunks = vec![Chunk::new(chunk.first_offset(), chunk.log_bytes().start)];
    let mut records = chunk.records(&chunk.start(), &chunk.end());
    let mut moved = Vec::new();
    while let Some((record, in_object)) = records.next_with_size() {
        let mut bytes = record.bytes;
        if let Some(size_bytes) = in_object
            && let Some(place) = RecordPlace::read(record.bytes)
        {
            moved.clear();
            place_now(place, size_bytes).put(&mut moved);
            bytes = &moved;
        }
        if let Some(last) = chunks.last()
            && !last.has_room(bytes.len(), record.count)
        {
            chunks.push(Chunk::new(last.next_offset(), last.log_bytes().end));
        }
        if let Some(last) = chunks.last_mut() {
            last.push(bytes, in_object, record.count, record.time_ms);
        }
    }
    chunks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::RecordLocation;
    use crate::chunk::budget::LogBudget;
    use crate::command::{Append, Command, RecordReference};
    use crate::identity::Identity;
    use crate::objects::{ObjectStorage, ObjectsInMemory};
    use crate::read::{ColdLogId, ColdStorage};
    use crate::shared::segments::write;
    use crate::sorted::format::Header;
    use crate::sorted::merging::starts;
    use crate::state::State;

    const LOGS: [&str; 3] = ["a", "b", "c"];

    fn record(log: &str, object: u64) -> Vec<u8> {
        format!("{log} {object} ").repeat(50).into_bytes()
    }

    /// A segment whose logs have one record in each of many objects.
    fn scattered(objects: u64, store: &ObjectsInMemory) -> (State, SegmentInMemory) {
        let all = (1..=objects).map(|object| LOGS.map(|log| (log, record(log, object))).to_vec());
        segment_of(&all.collect::<Vec<_>>(), store)
    }

    /// A segment with the records of these objects, each with its log.
    fn segment_of(
        objects: &[Vec<(&str, Vec<u8>)>],
        store: &ObjectsInMemory,
    ) -> (State, SegmentInMemory) {
        let mut state = State::default();
        for (number, records) in (1..).zip(objects) {
            let mut object = Vec::new();
            for (log, record) in records {
                let mut place = Vec::new();
                RecordPlace::of(1, number, object.len() as u64, record).put(&mut place);
                let append = Append::record(log, &place);
                let size_bytes = u32::try_from(record.len()).unwrap();
                state.apply(
                    &Command::AppendReference(RecordReference { append, size_bytes }),
                    RecordLocation::Memory,
                );
                object.extend(record);
            }
            store.0.lock().unwrap().insert(StorePlace::Data { instance: 1, number }, object);
        }
        let sync = state.logs.begin_sync();
        state.logs.finish_sync(sync);
        state.freeze();
        let identity = Identity::new([1; 16]);
        let header =
            Header { identity, kept_bytes: 0, base: None, first_position: 0, base_time_ms: 0 };
        let (sorted, bytes) = write(&state, header, objects.len() as u64);
        (state, SegmentInMemory { sorted, bytes: Arc::new(bytes) })
    }

    #[test]
    fn records_in_many_objects_come_together_in_few_and_are_what_they_were() {
        let store = Arc::new(ObjectsInMemory::default());
        let (state, segment) = scattered(200, &store);
        let packed = pack(&segment, &starts(&state), 7, &*store).unwrap().unwrap();
        let last = 200_u64.div_ceil(SOURCES as u64);
        assert_eq!(packed.data, [DataObjects { instance: 7, first: 1, last }]);

        store
            .0
            .lock()
            .unwrap()
            .retain(|place, _| !matches!(place, StorePlace::Data { instance: 1, .. }));
        let SegmentInMemory { sorted, bytes } = packed.segment;
        let (first_position, generation) = (0, sorted.trailer.generation);
        let place = StorePlace::Segment { first_position, generation };
        store.0.lock().unwrap().insert(place, Arc::unwrap_or_clone(bytes));
        let mut stored = ObjectStorage::new(store);
        stored.sorted.push(sorted);
        for log in LOGS {
            let (slot, known) = state.logs.find(log).unwrap();
            let cold = ColdLogId { slot, id: known.id, start_offset: 0 };
            let records = stored.locate(&cold, 0, LogBudget::unlimited()).unwrap().read().unwrap();
            let read = records.iter().map(|record| record.bytes.to_vec());
            assert!(read.eq((1..=200).map(|object| record(log, object))));
        }
    }

    #[test]
    fn a_record_that_is_not_what_was_put_there_is_not_moved() {
        let store = ObjectsInMemory::default();
        let (state, segment) = scattered(10, &store);
        store.0.lock().unwrap().get_mut(&StorePlace::Data { instance: 1, number: 5 }).unwrap()
            [9] ^= 1;
        let damaged = pack(&segment, &starts(&state), 7, &store).unwrap_err();
        assert!(matches!(damaged, ReadError::Damaged { .. }), "{damaged}");
    }

    #[test]
    fn what_lies_in_one_object_stays_there() {
        let store = ObjectsInMemory::default();
        let (state, segment) = scattered(1, &store);
        assert!(pack(&segment, &starts(&state), 7, &store).unwrap().is_none());
    }
    #[test]
    fn all_objects_stay_that_the_list_can_name_with_few_others_and_else_the_longest_ranges() {
        let count = |is_there: fn(u64) -> bool| {
            let objects = (1..=1_000).filter(|number| is_there(*number)).map(|number| (1, number));
            let ranges = named(&objects.collect());
            assert!(ranges.len() < MOST_RANGES);
            ranges.iter().map(|range| range.last - range.first + 1).sum::<u64>()
        };
        assert_eq!(count(|number| number != 500), 999);
        assert!(count(|number| !number.is_multiple_of(10)) >= 900);
        assert_eq!(count(|number| number.is_multiple_of(2)), 63);
        assert_eq!(count(|number| number > 600 || number.is_multiple_of(2)), 401 + 62);
    }

    #[test]
    fn an_object_with_much_of_one_log_stays_unless_most_of_it_is_dead() {
        let store = ObjectsInMemory::default();
        let (much, little) = (vec![1; 300_000], vec![2; 1_000]);
        let objects: Vec<_> = (1..=9)
            .map(|number| match number % 3 {
                0 => vec![("a", much.clone())],
                1 => vec![("b", much.clone())],
                _ => vec![("b", little.clone()), ("c", little.clone())],
            })
            .collect();
        let (state, segment) = segment_of(&objects, &store);
        let dead = StorePlace::Data { instance: 1, number: 4 };
        store.0.lock().unwrap().get_mut(&dead).unwrap().extend(vec![3; 400_000]);
        let mut packed = pack(&segment, &starts(&state), 7, &store).unwrap().unwrap();
        packed.data.sort_by_key(|range| (range.instance, range.first));
        let range = |instance, first, last| DataObjects { instance, first, last };
        let expected = [range(1, 1, 1), range(1, 3, 3), range(1, 6, 7), range(1, 9, 9)];
        assert_eq!(packed.data[..4], expected);
        assert_eq!(packed.data[4..], [range(7, 1, 1)]);
        let moved = store.0.lock().unwrap()[&StorePlace::Data { instance: 7, number: 1 }].len();
        assert_eq!(moved, much.len() + 6 * little.len());
    }
}
