//! Finds objects that can be garbage collected. A paused replica may still be about to reference an
//! unreferenced object, so an object is deleted only once that has become impossible.
//!
//! - A segment can be listed only in the list epoch in which it was started, so the epoch is bumped
//!   first.
//! - A replica references its data objects in order, so all objects before the last referenced one
//!   are settled. Later objects can never be referenced once an entry has terminated the instance.
//!   If the replica is still alive, it sees that entry and restarts.

use std::collections::{BTreeSet, HashMap};

use super::Replica;
use super::format::CommitGroup;
use super::rewriting::segment_location;
use super::segments::DataObjectRange;
use crate::command::Command;
use crate::command::encoding::put_command;
use crate::objects::location::ObjectLocation;
use crate::offset::Position;
use crate::state::instances::{FINAL_COMMIT_GROUP, MAX_INSTANCES};

/// The maximum number of instances terminated at once. Each terminated instance evicts another from
/// the instance table, and live instances need time to write before they become the oldest.
const MAX_TERMINATED_INSTANCES: usize = MAX_INSTANCES / 4;

/// Unlisted segments that can be deleted once the segment list has moved past `epoch`.
#[derive(Debug, Default)]
pub(super) struct ObsoleteSegments {
    epoch: u64,
    segments: BTreeSet<ObjectLocation>,
}

/// The objects that may hold live payloads or may be read at startup.
#[derive(Debug, Default)]
struct LiveObjects {
    /// The data objects of each instance. Once all are added, both the starts and the ends ascend.
    data: HashMap<u64, Vec<DataObjectRange>>,
    segments: BTreeSet<ObjectLocation>,
    /// Segments that start at or after this position may be about to be listed, or are spares of the
    /// newest snapshot.
    segments_end: Position,
}

impl LiveObjects {
    fn add(&mut self, data: &DataObjectRange) {
        self.data.entry(data.instance).or_default().push(*data);
    }

    fn contains_data_object(&self, instance: u64, number: u64) -> bool {
        let Some(ranges) = self.data.get(&instance) else { return false };
        let after = ranges.partition_point(|range| range.first <= number);
        ranges[..after].last().is_some_and(|range| number <= range.last)
    }
}

impl Replica {
    /// Returns the `candidates` that can be deleted. Each candidate must be older than the longest
    /// time that a request can be in flight or that a live replica takes to reference an object. A
    /// replica that takes longer has to restart. Complete a [read barrier](Self::read_barrier)
    /// after listing the candidates, because a stale replica would declare live peers dead. Call
    /// this periodically: some objects become deletable only after another entry.
    pub fn find_garbage(
        &mut self,
        now_ns: u64,
        candidates: &[ObjectLocation],
    ) -> Vec<ObjectLocation> {
        if !self.is_ready()
            || self.fetcher.is_behind(self.applied.next_position())
            || self.has_sorting_backlog()
        {
            return Vec::new();
        }

        let live = self.live_objects();
        let mut garbage = Vec::new();
        let mut segments = BTreeSet::new();
        let mut to_terminate = BTreeSet::new();
        for location in candidates {
            match *location {
                ObjectLocation::Data { instance, number }
                    if !live.contains_data_object(instance, number) =>
                {
                    let instance_state = self.applied.state().instances.get(instance);
                    if instance_state.is_some_and(|state| {
                        number <= state.last_object || state.last_commit_group == FINAL_COMMIT_GROUP
                    }) {
                        garbage.push(*location);
                    } else if !self.local_requests.is_local_instance(instance) {
                        to_terminate.insert(instance);
                    }
                }
                ObjectLocation::Segment { first_position, .. }
                    if first_position < live.segments_end && !live.segments.contains(location) =>
                {
                    segments.insert(*location);
                }
                _ => {}
            }
        }
        for instance in to_terminate.into_iter().take(MAX_TERMINATED_INSTANCES) {
            self.terminate_instance(instance);
        }

        let Some(mut list) = self.applied.segment_tracker().map(|segments| segments.list.clone())
        else {
            return garbage;
        };
        if self.obsolete_segments.epoch != list.epoch {
            garbage.extend(segments.intersection(&self.obsolete_segments.segments));
        }
        if !segments.is_empty() {
            self.obsolete_segments = ObsoleteSegments { epoch: list.epoch, segments };
            list.epoch += 1;
            self.propose_segment_list(&list);
        }
        self.advance(now_ns);
        garbage
    }

    /// Returns a test for the data objects that are referenced now. They need not be among the
    /// candidates for [`find_garbage`](Self::find_garbage).
    pub fn data_objects_in_use(&self) -> impl Fn(ObjectLocation) -> bool + use<> {
        let live = self.live_objects();
        move |location| {
            matches!(location, ObjectLocation::Data { instance, number }
                if live.contains_data_object(instance, number))
        }
    }

    /// Returns the objects that the applied state references.
    fn live_objects(&self) -> LiveObjects {
        let mut live = LiveObjects::default();
        let instances = self.applied.state().instances.iter();
        instances.filter_map(DataObjectRange::unsorted_of).for_each(|data| live.add(&data));
        if let Some(segments) = self.applied.segment_tracker() {
            segments.data_objects().for_each(|data| live.add(data));
            let list = &segments.list;
            live.segments =
                list.segments.iter().map(|listed| segment_location(&listed.sorted)).collect();
            let newest = list.segments.last();
            live.segments_end = newest.map_or(0, |newest| newest.sorted.header.first_position);
        }
        for ranges in live.data.values_mut() {
            ranges.sort_unstable_by_key(|range| (range.first, range.last));
            // Make the ends ascend too. Ranges overlap only in segments that a repair wrote.
            let mut end = 0;
            for range in ranges {
                end = end.max(range.last);
                range.last = end;
            }
        }
        live
    }

    /// Terminates an instance, so that none of its commit groups takes effect afterwards.
    fn terminate_instance(&mut self, instance: u64) {
        let mut body = Vec::new();
        put_command(&Command::NO_OP, &mut body);
        let group = CommitGroup { instance, number: FINAL_COMMIT_GROUP, body: &body };
        self.pool.add(&group, &self.applied);
    }
}
