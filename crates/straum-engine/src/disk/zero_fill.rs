//! Decides when to write zeros ahead of the WAL's end, over space that already reads as zeros.
//!
//! Preallocated extents are marked as unwritten. The first fsync of such a block must also update
//! that metadata, which doubles its latency on ext4. A small entry is therefore padded with zeros,
//! so that later entries land in blocks that are already written. The cost is that those bytes are
//! written twice.

use std::ops::Range;

/// The entry size from which writing the bytes twice costs more than the metadata update.
const LARGE_ENTRY_BYTES: u64 = 96 * 1024;

/// The alignment of the end of the zero fill, unless the segment ends first.
const FILL_STEP_BYTES: u64 = 512 * 1024;

/// Tracks how far the active segment has been zero-filled.
#[derive(Debug, Default)]
pub(super) struct ZeroFillTracker {
    /// The byte position at which the last zero fill ended.
    end: u64,
}

impl ZeroFillTracker {
    /// Returns the byte position up to which `entry` should be padded with zeros, if at all.
    pub(super) fn padding_end(&mut self, entry: Range<u64>, segment_bytes: u64) -> Option<u64> {
        if entry.end <= self.end || entry.end - entry.start >= LARGE_ENTRY_BYTES {
            return None;
        }
        self.end =
            (entry.end + LARGE_ENTRY_BYTES).next_multiple_of(FILL_STEP_BYTES).min(segment_bytes);
        Some(self.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT_BYTES: u64 = 2 * FILL_STEP_BYTES + 5_000;

    #[test]
    fn small_entries_are_zero_filled_in_steps_within_segment() {
        let mut zero_fill = ZeroFillTracker::default();
        let entries = (0..SEGMENT_BYTES / 1_000).map(|n| n * 1_000..(n + 1) * 1_000);
        let ends: Vec<_> =
            entries.filter_map(|entry| zero_fill.padding_end(entry, SEGMENT_BYTES)).collect();
        assert_eq!(ends, [FILL_STEP_BYTES, 2 * FILL_STEP_BYTES, SEGMENT_BYTES]);
    }

    #[test]
    fn large_entries_are_written_once() {
        assert_eq!(
            ZeroFillTracker::default().padding_end(0..LARGE_ENTRY_BYTES, SEGMENT_BYTES),
            None
        );
    }
}
