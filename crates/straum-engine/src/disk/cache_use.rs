//! Decides whether a segment is written through the system's page cache, or past it (direct I/O).
//!
//! The cache serves readers that are behind, and costs little as long as little is written. Under heavy load it costs a fifth of
//! the rate, and a third of the CPU time. So it is left out while segments fill fast and no reader is behind. One that falls
//! behind then reads that part from the disk, and all that is written from then on from the cache.

/// A segment fills fast if that takes less than this, in milliseconds: 67 MB a second for one of the usual size.
const FAST_MS: u64 = 500;

/// A reader of sorted segments is expected again for so long, in milliseconds.
const READER_MS: u64 = 2_000;

/// The last sign of a reader that is behind. A wrong clock costs speed, and nothing else.
#[derive(Debug, Default)]
pub(super) struct CacheUse {
    /// The end of the last segment during which one has read, in milliseconds since 1970.
    read_at_ms: Option<u64>,
}

impl CacheUse {
    /// Whether the next segment bypasses the cache. The one before was begun at `begun_at_ms`, and `was_read` tells whether records of
    /// sorted segments were read since.
    pub(super) fn bypasses(&mut self, begun_at_ms: u64, now_ms: u64, was_read: bool) -> bool {
        if was_read {
            self.read_at_ms = Some(now_ms);
        }
        let has_reader = self.read_at_ms.is_some_and(|at_ms| now_ms.abs_diff(at_ms) < READER_MS);
        !has_reader && now_ms.abs_diff(begun_at_ms) < FAST_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_is_left_out_only_while_much_is_written_and_nobody_is_behind() {
        let mut cache = CacheUse::default();
        assert!(!cache.bypasses(0, 10_000, false));
        assert!(cache.bypasses(10_000, 10_100, false));
        assert!(!cache.bypasses(10_100, 10_200, true));
        assert!(!cache.bypasses(10_200, 10_300, false), "the reader is busy with what it got");
        assert!(cache.bypasses(12_200, 12_300, false));
    }
}
