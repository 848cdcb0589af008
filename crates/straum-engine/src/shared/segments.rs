//! The sorted segments of a shared journal, which have its older records, and from which a replica starts.
//!
//! All replicas freeze their state at the same positions, which follow from the journal alone, and make a segment of
//! it. The first one puts it into the store, and then on the list of segments, which is a register. When that takes
//! effect, all remove the frozen records from memory. So the journal says which segments there are, and it does no
//! harm if two replicas put the same one.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::bytes::{ByteReader, put_varint};
use crate::command::RegisterVersion;
use crate::identity::Identity;
use crate::objects::{ObjectStorage, Objects};
use crate::offset::Position;
use crate::sorted::file::SortedSegment;
use crate::sorted::format::{HEADER_BYTES, Header, TRAILER_BYTES, Trailer};
use crate::sorted::state_writer::StateWriter;
use crate::sorted::writer::SegmentWriter;
use crate::state::State;
use crate::state::instances::Instance;

/// The register with the list of segments.
pub(crate) const SEGMENTS: &str = "segments";

/// The limits at which the state is frozen: a start reads at most this many entries, and about this size of commands
/// stays in memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FreezeLimits {
    pub(crate) entries: u64,
    pub(crate) bytes: u64,
}

/// Consecutive data objects of one instance, from the first to the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DataObjects {
    pub(crate) instance: u64,
    pub(crate) first: u64,
    pub(crate) last: u64,
}

impl DataObjects {
    pub(crate) fn has(&self, instance: u64, number: u64) -> bool {
        self.instance == instance && (self.first..=self.last).contains(&number)
    }

    /// Names objects, each by its instance and its number, with as few others as `most` ranges allow. There is at least
    /// one range for each instance.
    pub(crate) fn ranges(objects: &BTreeSet<(u64, u64)>, most: usize) -> Vec<Self> {
        let mut most_apart = 1;
        loop {
            let mut ranges: Vec<Self> = Vec::new();
            for &(instance, number) in objects {
                match ranges.last_mut() {
                    Some(range)
                        if range.instance == instance && number - range.last <= most_apart =>
                    {
                        range.last = number;
                    }
                    _ => ranges.push(Self { instance, first: number, last: number }),
                }
            }
            if ranges.len() <= most || most_apart == u64::MAX {
                return ranges;
            }
            most_apart = most_apart.saturating_mul(2);
        }
    }
}

/// A segment on the list, with the objects that it may refer to.
#[derive(Clone, Debug)]
pub(crate) struct ListedSegment {
    pub(crate) sorted: SortedSegment,
    pub(crate) data: Vec<DataObjects>,
    /// Whether the records of each log lie together in the objects, as far as they ever will.
    pub(crate) is_packed: bool,
}

impl ListedSegment {
    fn put(&self, out: &mut Vec<u8>) {
        let SortedSegment { header, trailer } = &self.sorted;
        out.extend_from_slice(&header.write());
        out.extend_from_slice(&trailer.write(header));
        out.push(u8::from(self.is_packed));
        put_varint(self.data.len() as u64, out);
        for DataObjects { instance, first, last } in &self.data {
            for number in [instance, first, last] {
                put_varint(*number, out);
            }
        }
    }

    fn take(reader: &mut ByteReader<'_>) -> Option<Self> {
        let header = Header::read(&reader.array::<HEADER_BYTES>()?).ok()?;
        let trailer = Trailer::read(&reader.array::<TRAILER_BYTES>()?, &header)?;
        let (is_packed, mut data) = (reader.byte()? != 0, Vec::new());
        for _ in 0..reader.varint()? {
            let (instance, first) = (reader.varint()?, reader.varint()?);
            data.push(DataObjects { instance, first, last: reader.varint()? });
        }
        Some(Self { sorted: SortedSegment { header, trailer }, data, is_packed })
    }
}

/// The list of all segments: the value of the register.
#[derive(Clone, Debug, Default)]
pub(crate) struct SegmentList {
    /// The epoch. It rises before unlisted segments are removed, so that no replica lists one any more that it was
    /// about to list.
    pub(crate) epoch: u64,
    /// The segments. Each begins where the one before ends.
    pub(crate) segments: Vec<ListedSegment>,
}

impl SegmentList {
    pub(crate) fn write(&self) -> Vec<u8> {
        let mut value = Vec::new();
        put_varint(self.epoch, &mut value);
        self.segments.iter().for_each(|segment| segment.put(&mut value));
        value
    }

    /// Decodes a list. None if the value is no list.
    fn read(value: &[u8]) -> Option<Self> {
        let mut reader = ByteReader(value);
        let mut list = Self { epoch: reader.varint()?, segments: Vec::new() };
        while !reader.is_empty() {
            let next = ListedSegment::take(&mut reader)?;
            let follows =
                list.segments.is_empty() || list.end() == next.sorted.header.first_position;
            list.segments.push(Some(next).filter(|_| follows)?);
        }
        Some(list)
    }

    /// The position after the last entry in a segment.
    pub(crate) fn end(&self) -> Position {
        self.segments.last().map_or(0, |last| last.sorted.trailer.end_position)
    }
}

/// The frozen state, as a segment that is not listed yet.
#[derive(Debug)]
struct FrozenSegment {
    segment: ListedSegment,
    /// The bytes of the segment. None if there is an object with them.
    bytes: Option<Vec<u8>>,
}

/// The segments of a journal of which everything before a position is applied.
#[derive(Debug)]
pub(crate) struct Segments {
    pub(crate) objects: Arc<dyn Objects>,
    limits: FreezeLimits,
    pub(crate) list: SegmentList,
    version: RegisterVersion,
    frozen: Option<FrozenSegment>,
    /// The position after the frozen entries, or after the sorted ones, if nothing is frozen.
    first_position: Position,
    /// The time of the entry at that position, in milliseconds since 1970.
    begun_at_ms: u64,
    /// The size of the commands since that position, in bytes.
    open_bytes: u64,
}

impl Segments {
    pub(crate) fn new(objects: Arc<dyn Objects>, limits: FreezeLimits) -> Self {
        Self {
            objects,
            limits,
            list: SegmentList::default(),
            version: 0,
            frozen: None,
            first_position: 0,
            begun_at_ms: 0,
            open_bytes: 0,
        }
    }

    /// Goes on from a segment whose state was restored. It may not be listed yet.
    pub(crate) fn restored(
        &mut self,
        state: &mut State,
        sorted: SortedSegment,
    ) -> Option<ObjectStorage> {
        self.learn(state)?;
        state.freeze();
        self.is_frozen_as(state, sorted, None);
        Some(self.stored())
    }

    /// Notes that an entry was applied whose commands have this size, and freezes the state if it is time. Returns the
    /// new storage of older records, if that has changed.
    ///
    /// # Errors
    /// The list of segments cannot be read.
    pub(crate) fn applied(
        &mut self,
        state: &mut State,
        identity: &Identity,
        next: Position,
        bytes: usize,
    ) -> Result<Option<ObjectStorage>, ()> {
        if self.open_bytes == 0 {
            self.begun_at_ms = state.time_ms;
        }
        self.open_bytes += bytes as u64 + std::mem::take(&mut state.added_bytes);
        let is_new = state.registers.get(SEGMENTS).map_or(0, |list| list.version) != self.version;
        if is_new {
            self.learn(state).ok_or(())?;
        }
        let FreezeLimits { entries, bytes } = self.limits;
        let is_full = next - self.first_position >= entries || self.open_bytes >= bytes;
        if is_full && self.frozen.is_none() {
            let header = Header {
                identity: *identity,
                kept_bytes: 0,
                base: None,
                first_position: self.first_position,
                base_time_ms: self.begun_at_ms,
            };
            // The segment is written at once: logs that are dropped later must be in it, too, or slots would not be
            // the same for all.
            state.freeze();
            let (sorted, bytes) = write(state, header, next);
            self.is_frozen_as(state, sorted, Some(bytes));
        }
        Ok(is_new.then(|| self.stored()))
    }

    /// Reads the list. If the frozen state is in it, removes the frozen records from memory.
    fn learn(&mut self, state: &mut State) -> Option<()> {
        let Some(register) = state.registers.get(SEGMENTS) else { return Some(()) };
        self.version = register.version;
        self.list = SegmentList::read(&register.value)?;
        if self.frozen.take_if(|_| self.list.end() >= self.first_position).is_some() {
            state.release_all();
        }
        Some(())
    }

    fn is_frozen_as(&mut self, state: &mut State, sorted: SortedSegment, bytes: Option<Vec<u8>>) {
        while !state.release_snapshots(usize::MAX) {}
        let data = state.instances.frozen.iter().filter(|instance| instance.first_object > 0);
        let data = data.map(|instance| {
            let Instance { id: instance, first_object: first, last_object: last, .. } = *instance;
            DataObjects { instance, first, last }
        });
        let data: Vec<_> = data.collect();
        let segment = ListedSegment { sorted, is_packed: data.is_empty(), data };
        self.frozen = Some(FrozenSegment { segment, bytes });
        self.first_position = sorted.trailer.end_position;
        self.open_bytes = 0;
    }

    /// The storage of older records.
    fn stored(&self) -> ObjectStorage {
        let mut stored = ObjectStorage::new(Arc::clone(&self.objects));
        let early = self.frozen.iter().filter(|frozen| frozen.bytes.is_none());
        let early = early.map(|frozen| frozen.segment.sorted);
        let all = self.list.segments.iter().map(|listed| listed.sorted).chain(early);
        all.for_each(|sorted| stored.sorted.push(sorted));
        stored
    }

    /// The data objects that segments may refer to, the frozen one included.
    pub(crate) fn data(&self) -> impl Iterator<Item = &DataObjects> {
        let frozen = self.frozen.iter().map(|frozen| &frozen.segment);
        self.list.segments.iter().chain(frozen).flat_map(|segment| &segment.data)
    }

    /// The first position of the frozen entries, if there are any.
    pub(crate) fn frozen_from(&self) -> Option<Position> {
        self.frozen.as_ref().map(|frozen| frozen.segment.sorted.header.first_position)
    }

    /// The number of entries that are in no listed segment.
    pub(crate) fn unsorted_entries(&self, next: Position) -> u64 {
        next - self.list.end()
    }

    /// The segment of the frozen state in this generation, with its bytes, unless there is an object with them.
    pub(crate) fn frozen(&self, generation: u32) -> Option<(SortedSegment, Option<Vec<u8>>)> {
        let FrozenSegment { segment, bytes } = self.frozen.as_ref()?;
        let Some(bytes) = bytes else { return Some((segment.sorted, None)) };
        let SortedSegment { header, trailer } = segment.sorted;
        let trailer = Trailer { generation, ..trailer };
        let mut bytes = bytes.clone();
        bytes.truncate(bytes.len() - TRAILER_BYTES);
        bytes.extend_from_slice(&trailer.write(&header));
        Some((SortedSegment { header, trailer }, Some(bytes)))
    }

    /// The list with the segment of the frozen state.
    pub(crate) fn list_with(&self, sorted: SortedSegment) -> Option<SegmentList> {
        let mut list = self.list.clone();
        list.segments.push(ListedSegment { sorted, ..self.frozen.as_ref()?.segment.clone() });
        Some(list)
    }
}

/// Makes a segment of the frozen state, with all entries before `end`.
pub(super) fn write(state: &State, header: Header, end: Position) -> (SortedSegment, Vec<u8>) {
    let mut contents = StateWriter::of(state, end);
    let mut writer = SegmentWriter::in_memory(header, 0);
    loop {
        if let Some(trailer) = contents.put_next(state, &mut writer) {
            return (SortedSegment { header, trailer }, writer.into_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_ranges_name_all_objects_and_no_more_others_than_they_must() {
        let objects = [(1, 1), (1, 2), (1, 4), (1, 90), (2, 91)].into();
        let ranges = |most| {
            let ranges = DataObjects::ranges(&objects, most);
            ranges.iter().map(|it| (it.instance, it.first, it.last)).collect::<Vec<_>>()
        };
        assert_eq!(ranges(9), [(1, 1, 2), (1, 4, 4), (1, 90, 90), (2, 91, 91)]);
        assert_eq!(ranges(3), [(1, 1, 4), (1, 90, 90), (2, 91, 91)]);
        assert_eq!(ranges(1), [(1, 1, 90), (2, 91, 91)]);
    }
}
