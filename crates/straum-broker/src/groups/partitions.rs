//! Sets of partitions. They hold ranges, so that a member's cost follows the number of its topics
//! rather than of its partitions.

use uuid::Uuid;

use super::memory::allocated_bytes;
use crate::metadata::image::MetadataImage;

/// A topic id and a partition number.
pub type PartitionId = (Uuid, i32);

/// Consecutive partitions of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PartitionRange {
    pub(super) topic: Uuid,
    pub(super) start: u16,
    /// The number after the last partition's.
    pub(super) end: u16,
    /// The epoch in which the partitions were assigned; 0 in a target assignment.
    pub(super) epoch: i32,
}

impl PartitionRange {
    /// Returns the range of one partition, or `None` if no topic can have it.
    pub(super) fn single((topic, number): PartitionId) -> Option<Self> {
        let start = u16::try_from(number).ok()?;
        Some(Self { topic, start, end: start.checked_add(1)?, epoch: 0 })
    }

    pub(super) fn partition_count(&self) -> usize {
        usize::from(self.end - self.start)
    }

    /// Returns whether all partitions of this range sort before those of `other`.
    fn precedes(&self, other: &Self) -> bool {
        (self.topic.as_u128(), self.end) <= (other.topic.as_u128(), other.start)
    }
}

/// A set of partitions, as sorted ranges that do not overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PartitionSet(Box<[PartitionRange]>);

/// The two parts into which [`PartitionSet::split`] divides a set.
#[derive(Debug)]
pub(super) struct Split {
    /// The partitions that are also in the other set.
    pub(super) inside: PartitionSet,
    /// The partitions that are not in the other set.
    pub(super) outside: PartitionSet,
}

impl PartitionSet {
    /// Sorts ranges, and merges those that overlap, or that are adjacent and have the same epoch.
    pub(super) fn new(mut ranges: Vec<PartitionRange>) -> Self {
        ranges.sort_by_key(|range| (range.topic.as_u128(), range.start));
        ranges.dedup_by(|next, last| {
            let is_merged = next.topic == last.topic
                && (next.start < last.end || next.start == last.end && next.epoch == last.epoch);
            if is_merged {
                last.end = last.end.max(next.end);
            }
            is_merged
        });
        Self(ranges.into())
    }

    pub(super) fn ranges(&self) -> &[PartitionRange] {
        &self.0
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the epoch in which a partition was assigned, or `None` if it is not in the set.
    pub(super) fn epoch_of(&self, partition: PartitionId) -> Option<i32> {
        let single = PartitionRange::single(partition)?;
        let range = self.0.get(self.0.partition_point(|range| range.precedes(&single)))?;
        (!single.precedes(range)).then_some(range.epoch)
    }

    pub(super) fn contains(&self, partition: PartitionId) -> bool {
        self.epoch_of(partition).is_some()
    }

    /// Divides the partitions by whether they are also in `other`. They keep their epochs.
    pub(super) fn split(&self, other: &Self) -> Split {
        let mut inside = Vec::new();
        let mut outside = Vec::new();
        let mut others = other.ranges();
        for mut range in self.0.iter().copied() {
            for overlap in overlaps(range, &mut others) {
                if range.start < overlap.start {
                    outside.push(PartitionRange { end: overlap.start, ..range });
                }
                inside.push(overlap);
                range.start = overlap.end;
            }
            if range.start < range.end {
                outside.push(range);
            }
        }
        Split { inside: Self(inside.into()), outside: Self(outside.into()) }
    }

    /// Visits the partitions that are also in `other`.
    pub(super) fn for_each_overlap(&self, other: &Self, mut visit: impl FnMut(PartitionRange)) {
        let mut others = other.ranges();
        for range in &self.0 {
            overlaps(*range, &mut others).for_each(&mut visit);
        }
    }

    /// Adds partitions that are not in the set yet, as assigned in `epoch`.
    pub(super) fn extend(&mut self, added: &Self, epoch: i32) {
        if !added.is_empty() {
            let added = added.0.iter().map(|range| PartitionRange { epoch, ..*range });
            *self = Self::new(self.0.iter().copied().chain(added).collect());
        }
    }

    /// Returns the same partitions as a target assignment.
    pub(super) fn without_epochs(&self) -> Self {
        let mut target = Self::default();
        target.extend(self, 0);
        target
    }

    /// Returns the memory of a description that has a `T` for each topic, with its name and its
    /// partition numbers, in bytes.
    pub(super) fn description_bytes<T>(&self, image: &MetadataImage) -> usize {
        let range_bytes = |range: &PartitionRange| {
            let name_bytes = image.topic_by_id(range.topic).map_or(0, |topic| topic.name.len());
            let number_bytes = range.partition_count() * size_of::<i32>();
            size_of::<T>() + allocated_bytes(name_bytes) + allocated_bytes(number_bytes)
        };
        self.0.iter().map(range_bytes).sum()
    }

    /// Groups the partitions by topic, as Kafka's messages do.
    pub(super) fn by_topic<T>(&self, build: impl Fn(Uuid, Vec<i32>) -> T) -> Vec<T> {
        let topics = self.0.chunk_by(|left, right| left.topic == right.topic).map(|ranges| {
            let numbers = ranges.iter().flat_map(|range| range.start..range.end);
            build(ranges[0].topic, numbers.map(i32::from).collect())
        });
        topics.collect()
    }
}

/// Returns the parts of `range` that are in `others`, and drops the `others` that precede it.
fn overlaps<'a>(
    range: PartitionRange,
    others: &mut &'a [PartitionRange],
) -> impl Iterator<Item = PartitionRange> + use<'a> {
    // A galloping search is as fast for equal sets as for a small and a large one.
    let mut bound = 1;
    while others.get(bound).is_some_and(|other| other.precedes(&range)) {
        bound *= 2;
    }
    let near = &others[..bound.min(others.len())];
    *others = &others[near.partition_point(|other| other.precedes(&range))..];
    others.iter().take_while(move |other| !range.precedes(other)).map(move |other| PartitionRange {
        start: range.start.max(other.start),
        end: range.end.min(other.end),
        ..range
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use straum_test_scale::scaled;

    use super::*;

    fn to_set(model: &BTreeSet<(u8, i32)>) -> PartitionSet {
        let single = |(topic, number): &(u8, i32)| {
            PartitionRange::single((Uuid::from_u128((*topic).into()), *number)).unwrap()
        };
        PartitionSet::new(model.iter().map(single).collect())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(scaled(256)))]

        #[test]
        fn split_matches_intersection_and_difference(
            left in prop::collection::btree_set((0_u8..3, 0..12), 0..30),
            right in prop::collection::btree_set((0_u8..3, 0..12), 0..30),
        ) {
            let Split { mut inside, outside } = to_set(&left).split(&to_set(&right));
            prop_assert_eq!(&inside, &to_set(&(&left & &right)));
            prop_assert_eq!(&outside, &to_set(&(&left - &right)));
            inside.extend(&outside, 7);
            prop_assert_eq!(inside.without_epochs(), to_set(&left));
            for partition @ (topic, number) in &left | &right {
                let epoch = if right.contains(&partition) { 0 } else { 7 };
                let found = inside.epoch_of((Uuid::from_u128(topic.into()), number));
                prop_assert_eq!(found, left.contains(&partition).then_some(epoch));
            }
        }
    }
}
