//! Finds the objects that are not needed any more. An object that is on no list may still get there, by a replica that
//! was halted when it was about to list it. So it is removed only when that has become impossible.
//!
//! - A segment gets on the list only in the epoch of the list in which it was begun, so that epoch ends first.
//! - A replica refers to its objects in their order, so all before the last one that it has referred to are settled.
//!   Objects after it can never count any more when an entry has ended the instance. If the replica still lives, it
//!   finds that out, and starts again.

use std::collections::{BTreeSet, HashMap};

use super::Replica;
use super::format::Batch;
use super::rewriting::place_of;
use super::segments::DataObjects;
use crate::command::Command;
use crate::command::bytes::put_command;
use crate::objects::place::StorePlace;
use crate::offset::Position;
use crate::state::instances::{LAST_BATCH, MOST_INSTANCES};

/// The largest number of instances that are ended at once. Each of them is remembered in the place of another one, and
/// those that live must write something before they are the oldest.
const MOST_ENDED: usize = MOST_INSTANCES / 4;

/// Segments that are not needed if the list is in a later epoch than when they were found.
#[derive(Debug, Default)]
pub(super) struct ObsoleteSegments {
    epoch: u64,
    segments: BTreeSet<StorePlace>,
}

/// The objects that records may lie in, and that a start may read.
#[derive(Debug, Default)]
struct NeededObjects {
    /// The numbers of data objects by instance, as ranges from first to last.
    data: HashMap<u64, Vec<(u64, u64)>>,
    segments: BTreeSet<StorePlace>,
    /// Segments that begin here or later may be about to be listed.
    segments_end: Position,
}

impl NeededObjects {
    fn add(&mut self, data: &DataObjects) {
        self.data.entry(data.instance).or_default().push((data.first, data.last));
    }

    fn has_data(&self, instance: u64, number: u64) -> bool {
        let Some(ranges) = self.data.get(&instance) else { return false };
        // The ranges do not overlap, since an instance refers to each object once, in order.
        let after = ranges.partition_point(|(first, _)| *first <= number);
        ranges[..after].last().is_some_and(|(_, last)| number <= *last)
    }
}

impl Replica {
    /// Returns those of the objects that are not needed. They must have been in the store for longer than any request
    /// is on its way, and than a living replica takes to refer to one: an hour is long. Complete a
    /// [read barrier](Self::read_barrier) after listing them, since a stale replica takes others for dead. Call this
    /// again after a while: some objects need an entry first.
    pub fn unneeded(&mut self, now_ns: u64, old: &[StorePlace]) -> Vec<StorePlace> {
        if !self.is_ready()
            || self.fetch.is_behind(self.applied.next())
            || self.waits_to_be_sorted()
        {
            return Vec::new();
        }
        let needed = self.needed();
        let mut unneeded = Vec::new();
        let mut segments = BTreeSet::new();
        let mut ended = BTreeSet::new();
        for place in old {
            match *place {
                StorePlace::Data { instance, number } if !needed.has_data(instance, number) => {
                    let found = self.applied.state().instances.get(instance);
                    if found
                        .is_some_and(|it| number <= it.last_object || it.last_batch == LAST_BATCH)
                    {
                        unneeded.push(*place);
                    } else if !self.own.is_of(instance) {
                        ended.insert(instance);
                    }
                }
                StorePlace::Segment { first_position, .. }
                    if first_position < needed.segments_end && !needed.segments.contains(place) =>
                {
                    segments.insert(*place);
                }
                _ => {}
            }
        }
        for instance in ended.into_iter().take(MOST_ENDED) {
            self.end_instance(instance);
        }
        let Some(mut list) = self.applied.segments().map(|segments| segments.list.clone()) else {
            return unneeded;
        };
        if self.obsolete.epoch != list.epoch {
            unneeded.extend(segments.intersection(&self.obsolete.segments));
        }
        if !segments.is_empty() {
            self.obsolete = ObsoleteSegments { epoch: list.epoch, segments };
            list.epoch += 1;
            self.put_own_list(&list);
        }
        self.advance(now_ns);
        unneeded
    }

    /// The objects that are needed by everything that was applied.
    fn needed(&self) -> NeededObjects {
        let mut needed = NeededObjects::default();
        for instance in
            self.applied.state().instances.all().filter(|instance| instance.first_object > 0)
        {
            needed.add(&DataObjects {
                instance: instance.id,
                first: instance.first_object,
                last: instance.last_object,
            });
        }
        if let Some(segments) = self.applied.segments() {
            segments.data().for_each(|data| needed.add(data));
            let list = &segments.list;
            needed.segments = list.segments.iter().map(|one| place_of(&one.sorted)).collect();
            needed.segments_end = list.end();
        }
        for ranges in needed.data.values_mut() {
            ranges.sort_unstable();
        }
        needed
    }

    /// Ends an instance: no batch of it takes effect any more.
    fn end_instance(&mut self, instance: u64) {
        let mut payload = Vec::new();
        put_command(&Command::Uncommit { group: "", log: "" }, &mut payload); // Which does nothing.
        let batch = Batch { instance, number: LAST_BATCH, payload: &payload };
        self.pool.add(&batch, &self.applied);
    }
}
