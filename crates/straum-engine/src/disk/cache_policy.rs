//! Decides whether a segment is written through the page cache or with direct I/O.
//!
//! The page cache serves lagging readers and is cheap at low write rates. Under heavy load it costs
//! a fifth of the throughput and a third of the CPU time, so it is bypassed while segments fill
//! quickly and no reader is lagging. A reader that falls behind reads the bypassed part from disk,
//! and everything written afterward from the cache.

/// The fill time below which a segment counts as filling quickly: 67 MB/s at the default segment
/// size.
const FAST_FILL_MS: u64 = 500;

/// The time after a read of a sorted segment during which a lagging reader is assumed to exist.
const LAGGING_READER_WINDOW_MS: u64 = 2_000;

/// Tracks when a lagging reader was last seen. A wrong clock affects only performance.
#[derive(Debug, Default)]
pub(super) struct PageCachePolicy {
    /// The end time of the last segment during which a lagging reader was seen, in Unix
    /// milliseconds.
    read_at_ms: Option<u64>,
}

impl PageCachePolicy {
    /// Returns whether the next segment should bypass the page cache. `created_at_ms` is the
    /// creation time of the previous segment, and `was_read` is whether any sorted segment has been
    /// read since then.
    pub(super) fn should_bypass_cache(
        &mut self,
        created_at_ms: u64,
        now_ms: u64,
        was_read: bool,
    ) -> bool {
        if was_read {
            self.read_at_ms = Some(now_ms);
        }
        let has_reader =
            self.read_at_ms.is_some_and(|at_ms| now_ms.abs_diff(at_ms) < LAGGING_READER_WINDOW_MS);
        !has_reader && now_ms.abs_diff(created_at_ms) < FAST_FILL_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_is_bypassed_only_under_load_without_lagging_readers() {
        let mut policy = PageCachePolicy::default();
        assert!(!policy.should_bypass_cache(0, 10_000, false));
        assert!(policy.should_bypass_cache(10_000, 10_100, false));
        assert!(!policy.should_bypass_cache(10_100, 10_200, true));
        assert!(
            !policy.should_bypass_cache(10_200, 10_300, false),
            "a lagging reader was seen recently"
        );
        assert!(policy.should_bypass_cache(12_200, 12_300, false));
    }
}
