//! Decides when zeros are written behind an entry, over room that reads as zeros already.
//!
//! Reserved room is marked as unwritten. The first sync of a block there also has to change that mark, which takes as long again on
//! ext4. So a small entry takes zeros along, and those that follow go into blocks that were written before. That writes their bytes twice.

use std::ops::Range;

/// An entry of this size, in bytes, takes longer to write twice than the mark takes to change.
const LARGE_ENTRY_BYTES: u64 = 96 * 1024;

/// Zeros end at a multiple of this, in bytes, or with the segment.
const STEP_BYTES: u64 = 512 * 1024;

/// The part of a segment that was written.
#[derive(Debug, Default)]
pub(super) struct ZerosAhead {
    /// The end of the last zeros, in bytes.
    end: u64,
}

impl ZerosAhead {
    /// The byte of the segment up to which zeros follow an entry. None if there are none.
    pub(super) fn behind(&mut self, entry: Range<u64>, segment_bytes: u64) -> Option<u64> {
        if entry.end <= self.end || entry.end - entry.start >= LARGE_ENTRY_BYTES {
            return None;
        }
        self.end = (entry.end + LARGE_ENTRY_BYTES).next_multiple_of(STEP_BYTES).min(segment_bytes);
        Some(self.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT_BYTES: u64 = 2 * STEP_BYTES + 5_000;

    #[test]
    fn few_of_many_small_entries_take_zeros_along_and_none_beyond_the_segment() {
        let mut zeros = ZerosAhead::default();
        let entries = (0..SEGMENT_BYTES / 1_000).map(|n| n * 1_000..(n + 1) * 1_000);
        let ends: Vec<_> = entries.filter_map(|it| zeros.behind(it, SEGMENT_BYTES)).collect();
        assert_eq!(ends, [STEP_BYTES, 2 * STEP_BYTES, SEGMENT_BYTES]);
    }

    #[test]
    fn large_entries_are_written_once() {
        assert_eq!(ZerosAhead::default().behind(0..LARGE_ENTRY_BYTES, SEGMENT_BYTES), None);
    }
}
