//! Decides which segments to merge, from their sizes and their numbers of data objects.
//!
//! Small segments are merged eight at a time, until they exceed 128 MiB. Merging those again would
//! write every pointer once more, so that happens only while the segment list is long. Merging ends
//! when no two neighbors fit into one segment, so the segments then average over half a limit.

use std::ops::Range;

/// The maximum number of segments merged at once.
pub(super) const MERGE_FAN_IN: usize = 8;

/// The maximum size of a segment that a tiered merge takes, in bytes.
const MAX_TIERED_BYTES: u64 = 128 << 20;

/// The maximum size of a merged segment, in bytes. Positions within a log's payloads have 32 bits,
/// and pointers can grow when they are rewritten.
const MAX_SEGMENT_BYTES: u64 = 3 << 30;

/// The maximum number of data objects that a merged segment refers to. A rewrite needs about 200
/// bytes of memory for each.
const MAX_SEGMENT_OBJECTS: u64 = 1 << 19;

/// The number of newest segments that only tiered merges take. Otherwise a large segment would be
/// written again for every few small ones that follow it.
const RECENT_SEGMENTS: usize = 2 * MERGE_FAN_IN;

/// What the policy knows of a segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct MergeCandidate {
    pub(super) size_bytes: u64,
    /// The part that a merge copies, which excludes the snapshot.
    pub(super) copied_bytes: u64,
    /// The number of data objects that it refers to.
    pub(super) object_count: u64,
    pub(super) is_readable: bool,
}

/// Selects adjacent segments to merge.
pub(super) fn select_merge(
    segments: &[MergeCandidate],
    is_list_long: bool,
) -> Option<Range<usize>> {
    select_tier(segments).or_else(|| select_consolidation(segments).filter(|_| is_list_long))
}

/// Selects small segments of similar sizes. The smallest come first, since they shorten the list
/// fastest. Among those, the oldest come first, so that none is stranded between larger ones.
fn select_tier(segments: &[MergeCandidate]) -> Option<Range<usize>> {
    let is_small =
        |segment: &MergeCandidate| segment.is_readable && segment.copied_bytes <= MAX_TIERED_BYTES;
    // The largest input is at most half of all inputs, which bounds write amplification.
    let is_balanced = |window: &[MergeCandidate]| {
        let sizes = window.iter().map(|segment| segment.size_bytes);
        2 * sizes.clone().max().unwrap_or(0) <= sizes.sum()
    };
    let has_few_objects = |window: &[MergeCandidate]| {
        window.iter().map(|segment| segment.object_count).sum::<u64>() <= MAX_SEGMENT_OBJECTS
    };
    let mut costs = segments
        .windows(MERGE_FAN_IN)
        .enumerate()
        .filter(|(_, window)| {
            window.iter().all(is_small) && is_balanced(window) && has_few_objects(window)
        })
        .map(|(start, window)| {
            (start, window.iter().map(|segment| segment.copied_bytes).sum::<u64>())
        });
    let lowest_bytes = costs.clone().map(|(_, bytes)| bytes).min()?;
    // Windows within a factor of two count as equally cheap.
    let (start, _) = costs.find(|(_, bytes)| *bytes <= 2 * lowest_bytes)?;
    Some(start..start + MERGE_FAN_IN)
}

/// Selects the oldest neighbors that fit into one segment, as many as possible.
fn select_consolidation(segments: &[MergeCandidate]) -> Option<Range<usize>> {
    let longest_range = |start: usize| {
        let mut total_bytes = 0;
        let mut total_objects = 0;
        let fitting = segments[start..].iter().take(MERGE_FAN_IN).take_while(|segment| {
            total_bytes += segment.copied_bytes;
            total_objects += segment.object_count;
            segment.is_readable
                && total_bytes <= MAX_SEGMENT_BYTES
                && total_objects <= MAX_SEGMENT_OBJECTS
        });
        start..start + fitting.count()
    };
    let oldest = (0..segments.len()).map(longest_range).find(|range| range.len() > 1);
    oldest.filter(|range| range.end + RECENT_SEGMENTS <= segments.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn segment(copied_bytes: u64, snapshot_bytes: u64) -> MergeCandidate {
        let size_bytes = copied_bytes + snapshot_bytes;
        MergeCandidate { size_bytes, copied_bytes, object_count: 0, is_readable: true }
    }

    /// Merges until nothing is selected. Returns the number of bytes written.
    fn merge_all(segments: &mut Vec<MergeCandidate>, is_list_long: bool) -> u64 {
        let mut written_bytes = 0;
        while let Some(range) = select_merge(segments, is_list_long) {
            let bytes = segments[range.clone()].iter().map(|segment| segment.copied_bytes).sum();
            assert!(bytes <= MAX_SEGMENT_BYTES);
            segments.splice(range, [segment(bytes, 0)]);
            written_bytes += bytes;
        }
        written_bytes
    }

    #[test]
    fn segments_grow_large_whatever_the_write_rate_and_the_size_of_the_state() {
        for (burst, snapshot_mib) in [(1, 0), (15, 0), (100, 0), (15, 200)] {
            for (is_list_long, min_mib, max_writes) in [(false, 128, 3), (true, 1_536, 5)] {
                let mut segments = Vec::new();
                let mut new_bytes = 0;
                let mut written_bytes = 0;
                for number in 1..=12_000 {
                    let bytes = 8 * MIB + number * number % 1_000 * 1_000;
                    segments.push(segment(bytes, snapshot_mib * MIB));
                    new_bytes += bytes;
                    if number % burst == 0 {
                        written_bytes += merge_all(&mut segments, is_list_long);
                    }
                }
                let sizes: Vec<_> =
                    segments.iter().map(|segment| segment.copied_bytes / MIB).collect();
                let old = &sizes[..sizes.len() - RECENT_SEGMENTS - MERGE_FAN_IN];
                let mean_mib = old.iter().sum::<u64>() / old.len() as u64;
                assert!(mean_mib >= min_mib, "{burst}: {sizes:?}");
                assert!(written_bytes <= max_writes * new_bytes, "{burst}: {written_bytes}");
            }
        }
    }

    #[test]
    fn merge_is_limited_by_the_number_of_objects() {
        let object_count = MAX_SEGMENT_OBJECTS / 3;
        let segments = [MergeCandidate { object_count, ..segment(MIB, 0) }; 100];
        assert_eq!(select_merge(&segments, false), None);
        assert_eq!(select_merge(&segments, true), Some(0..3));
    }

    #[test]
    fn long_list_is_consolidated_around_unreadable_segment() {
        let sizes = [188, 8, 900, 0, 8, 68, 600, 3, 248].into_iter().cycle().take(180);
        let mut segments: Vec<_> = sizes.map(|mib| segment(mib * MIB, 0)).collect();
        segments[1].is_readable = false;
        assert_eq!(merge_all(&mut segments, false), 0);
        merge_all(&mut segments, true);
        assert!(!segments[1].is_readable);
        for pair in segments[2..segments.len() - RECENT_SEGMENTS - MERGE_FAN_IN].windows(2) {
            assert!(pair[0].copied_bytes + pair[1].copied_bytes > MAX_SEGMENT_BYTES);
        }
    }
}
