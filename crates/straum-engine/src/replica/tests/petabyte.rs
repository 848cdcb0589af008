//! The segment list of a cluster that retains a petabyte. The merge policy and the encoding are the
//! real ones, and the segments are only sizes. `bench/petabyte` starts a broker on each result.

use std::collections::BTreeMap;
use std::path::Path;
use std::{env, fs};

use crate::chunk::PayloadLocation;
use crate::command::Command;
use crate::identity::JournalId;
use crate::objects::location::ObjectLocation;
use crate::offset::Position;
use crate::predecessor::JournalEnd;
use crate::replica::merge_policy::{MergeCandidate, select_merge};
use crate::replica::rewriting::segment_location;
use crate::replica::segments::{
    DataObjectRange, ListedSegment, MAX_SEGMENT_LIST_BYTES, SEGMENT_LIST_REGISTER, SegmentList,
    SegmentListSize, encode_segment,
};
use crate::replica::{encode_empty_entry, entry_checksum};
use crate::sorted::file::SortedSegment;
use crate::sorted::format::{SortedHeader, TRAILER_BYTES};
use crate::state::State;

const PETABYTE: u64 = 1_000_000_000_000_000;

/// The size of a pointer in a segment. `only_the_first_merge_copies_payloads` checks it.
const POINTER_BYTES: u64 = 30;

const OBJECT_BYTES: u64 = 4 << 20;

/// Each writer restarts this often while the petabyte is written: every week for a year.
const RESTARTS: u64 = 52;

/// The simulation starts with segments of about this size, and skips the merges that made them.
const INITIAL_SEGMENT_BYTES: u64 = 64 << 20;

/// The number of new segments between two rounds of merges.
const BURST_SEGMENTS: usize = 64;

fn journal_id() -> JournalId {
    JournalId::new([1; 16])
}

/// Encodes a state as the segment of one position.
fn encode(mut state: State, position: Position, checksum: u32) -> (SortedSegment, Vec<u8>) {
    let header = SortedHeader {
        journal_id: journal_id(),
        retained_wal_bytes: 0,
        base: None,
        first_position: position,
        base_time_ms: 0,
        previous_checksum: 0,
    };
    state.freeze();
    encode_segment(&state, header, JournalEnd { position: position + 1, checksum })
}

#[derive(Default)]
struct Cluster {
    segments: Vec<MergeCandidate>,
    /// The data objects of each segment.
    objects: Vec<Vec<DataObjectRange>>,
}

fn segment_of(size_bytes: u64, objects: &[DataObjectRange]) -> MergeCandidate {
    let object_count = objects.iter().map(DataObjectRange::count).sum();
    MergeCandidate { size_bytes, copied_bytes: size_bytes, object_count, is_readable: true }
}

impl Cluster {
    fn list(&self) -> SegmentList {
        let (empty, _) = encode(State::default(), 0, 0);
        let mut list = SegmentList::default();
        for (segment, data_objects) in self.segments.iter().zip(self.objects.clone()) {
            let mut sorted = empty;
            sorted.header.first_position = list.end_position();
            sorted.trailer.end_position = list.end_position() + 1;
            sorted.trailer.state_pos = segment.size_bytes;
            sorted.trailer.index_pos = segment.size_bytes;
            sorted.trailer.size_bytes = segment.size_bytes + TRAILER_BYTES as u64;
            list.segments.push(ListedSegment { sorted, data_objects, is_packed: true });
        }
        list
    }

    fn merge_all(&mut self, is_list_long: bool) {
        while let Some(sources) = select_merge(&self.segments, is_list_long) {
            let size_bytes = self.segments.drain(sources.clone()).map(|old| old.size_bytes).sum();
            let mut by_instance = BTreeMap::new();
            for range in self.objects.drain(sources.clone()).flatten() {
                by_instance.entry(range.instance).or_insert(range).last = range.last;
            }
            let ranges: Vec<_> = by_instance.into_values().collect();
            self.segments.insert(sources.start, segment_of(size_bytes, &ranges));
            self.objects.insert(sources.start, ranges);
        }
    }
}

/// Writes a petabyte in batches of one size. `writer_count` instances create the data objects.
fn simulate(batch_bytes: u64, writer_count: u64) -> SegmentList {
    let mut rng = fastrand::Rng::with_seed(1);
    let mut cluster = Cluster::default();
    let mut written_bytes = 0;
    while written_bytes < PETABYTE {
        for _ in 0..BURST_SEGMENTS {
            let size_bytes = rng.u64(INITIAL_SEGMENT_BYTES / 2..INITIAL_SEGMENT_BYTES * 3 / 2);
            let restart = written_bytes / (PETABYTE / RESTARTS);
            let first = written_bytes / OBJECT_BYTES / writer_count + 1;
            written_bytes += size_bytes / POINTER_BYTES * batch_bytes;
            let last = written_bytes / OBJECT_BYTES / writer_count;
            let instances = (0..writer_count).map(|writer| !(restart * writer_count + writer));
            let ranges: Vec<_> =
                instances.map(|instance| DataObjectRange { instance, first, last }).collect();
            cluster.segments.push(segment_of(size_bytes, &ranges));
            cluster.objects.push(ranges);
        }
        let bytes = cluster.list().encode().len();
        let size = SegmentListSize { bytes, limit_bytes: MAX_SEGMENT_LIST_BYTES };
        assert!(!size.is_full(), "the list is full after {written_bytes} bytes");
        cluster.merge_all(size.is_long());
    }
    cluster.list()
}

/// Writes what a starting broker reads: a snapshot with the list, its last entry, and the keys of
/// the listed segments.
fn write_bucket(list: &SegmentList, dir: &Path) {
    let write = |location: ObjectLocation, bytes: &[u8]| {
        let path = dir.join(location.object_key());
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    };
    list.segments.iter().for_each(|listed| write(segment_location(&listed.sorted), &[]));

    let position = list.end_position();
    let entry = encode_empty_entry(&journal_id(), JournalEnd { position, checksum: 0 }, 1, 0);
    write(ObjectLocation::Entry(position), &[&position.to_le_bytes(), &entry[..]].concat());

    let mut state = State::default();
    let command = Command::SetRegister { name: SEGMENT_LIST_REGISTER, value: Some(&list.encode()) };
    state.apply(&command, PayloadLocation::Memory);
    let (snapshot, bytes) = encode(state, position, entry_checksum(&entry, position).unwrap());
    write(segment_location(&snapshot), &bytes);
}

#[test]
#[ignore = "slow"]
fn segment_list_holds_a_petabyte() {
    // One broker creates the objects of low-latency topics, and each those of diskless ones.
    for (batch_kib, writer_count) in [(4, 3), (16, 1), (16, 30)] {
        let list = simulate(batch_kib << 10, writer_count);
        if let Some(dir) = env::var_os("STRAUM_PETABYTE_DIR") {
            write_bucket(&list, &Path::new(&dir).join(format!("{batch_kib}-{writer_count}")));
        }
    }
}
