//! Turns the frozen state into a sorted segment: writes it, puts it into the store, and then on the list. The replica
//! that created its last entry begins at once. The others begin only if it is not on the list after a while.

use std::sync::Arc;

use super::format::Batch;
use super::rewriting::place_of;
use super::segments::{SEGMENTS, SegmentList, Segments};
use super::store_latency::StoreLatency;
use super::{PutAnswer, Replica, SECOND_NS};
use crate::command::write_batch::WriteBatch;
use crate::command::{Command, MAX_VALUE_BYTES, RegisterVersion};
use crate::objects::place::StorePlace;
use crate::offset::Position;
use crate::sorted::file::SortedSegment;

/// The approximate time that a replica leaves to others to make a segment.
const PATIENCE_NS: u64 = 20 * SECOND_NS;

/// The segment that is being made, and its stage.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NewSegment {
    first_position: Position,
    stage: SegmentStage,
}

#[derive(Clone, Copy, Debug, Default)]
enum SegmentStage {
    /// Nothing has been done yet.
    #[default]
    Begin,
    /// It is made at this time, if no other replica has done so before.
    Wait { until_ns: u64, generation: u32 },
    /// It is being put into the store.
    Put(SortedSegment),
    /// It is in the store. The command is under way that puts it on the list of this version.
    List(SortedSegment, RegisterVersion),
}

impl SegmentStage {
    fn wait(now_ns: u64, generation: u32, store: &mut StoreLatency) -> Self {
        Self::Wait { until_ns: now_ns + store.random.around(PATIENCE_NS), generation }
    }
}

impl NewSegment {
    pub(super) fn wake_at_ns(self) -> Option<u64> {
        match self.stage {
            SegmentStage::Wait { until_ns, .. } => Some(until_ns),
            _ => None,
        }
    }
}

impl Replica {
    pub(super) fn advance_sorting(&mut self, now_ns: u64) {
        let frozen = self.applied.segments().and_then(Segments::frozen_from);
        let Some(first_position) = frozen else {
            self.new_segment = NewSegment::default();
            return;
        };
        if self.new_segment.first_position != first_position {
            self.new_segment = NewSegment { first_position, stage: SegmentStage::Begin };
        }
        match self.new_segment.stage {
            SegmentStage::Begin if self.has_created_last => self.write_segment(now_ns, 0),
            SegmentStage::Begin => {
                self.new_segment.stage = SegmentStage::wait(now_ns, 0, &mut self.store);
            }
            SegmentStage::Wait { until_ns, generation } if until_ns <= now_ns => {
                self.write_segment(now_ns, generation);
            }
            SegmentStage::List(sorted, version) if self.list_version() != version => {
                self.list_segment(sorted);
            }
            _ => {}
        }
    }

    pub(super) fn list_version(&self) -> RegisterVersion {
        self.applied.engine().register(SEGMENTS).map_or(0, |(version, _)| version)
    }

    fn write_segment(&mut self, now_ns: u64, generation: u32) {
        let frozen = self.applied.segments().and_then(|segments| segments.frozen(generation));
        match frozen {
            Some((sorted, Some(bytes))) => {
                self.new_segment.stage = SegmentStage::Put(sorted);
                self.put_object(now_ns, place_of(&sorted), Arc::from(bytes));
            }
            Some((sorted, None)) => self.list_segment(sorted),
            None => {}
        }
    }

    pub(super) fn handle_segment_put(&mut self, now_ns: u64, place: StorePlace, answer: PutAnswer) {
        if let SegmentStage::Put(sorted) = self.new_segment.stage
            && place_of(&sorted) == place
        {
            match answer {
                PutAnswer::Created => self.list_segment(sorted),
                // Another replica has put it, and will list it. Or this one has, and the first answer was lost.
                PutAnswer::Taken => {
                    let generation = sorted.trailer.generation + 1;
                    self.new_segment.stage =
                        SegmentStage::wait(now_ns, generation, &mut self.store);
                }
                PutAnswer::Unknown => {}
            }
        }
    }

    fn list_segment(&mut self, sorted: SortedSegment) {
        let list = self.applied.segments().and_then(|segments| segments.list_with(sorted));
        let Some(list) = list else { return };
        self.new_segment.stage = SegmentStage::List(sorted, self.list_version());
        self.put_own_list(&list);
    }

    /// Replaces the list of segments, like [`put_list`](Self::put_list), as this replica's own change.
    pub(super) fn put_own_list(&mut self, list: &SegmentList) {
        self.own_lists.1 += 1;
        self.put_list(list, self.own_lists);
    }

    /// Replaces the list of segments, if it has not changed until then. The batch has an instance of its own, since it
    /// must not wait for the commands of clients. False if the list is too long: then nothing more is sorted, and no
    /// command is taken, until there are fewer segments.
    pub(super) fn put_list(&mut self, list: &SegmentList, (instance, number): (u64, u64)) -> bool {
        let value = list.write();
        if value.len() > MAX_VALUE_BYTES {
            return false;
        }
        let mut batch = WriteBatch::from(Command::Set { name: SEGMENTS, value: Some(&value) });
        batch.require(SEGMENTS, self.list_version());
        let mut payload = Vec::new();
        batch.encode(&mut payload);
        self.pool.add(&Batch { instance, number, payload: &payload }, &self.applied);
        true
    }
}
