//! When producers were able to write. During an outage, a producer that waits to retry a batch
//! seems idle, and evicting it would duplicate that batch. Idleness therefore counts only the time
//! in service.
//!
//! Nothing is stored. For the time before its start, a broker goes by when the producers in the
//! state last wrote. All times are in milliseconds, by the clock of `Broker::now`.

use std::collections::VecDeque;
use std::ops::Range;

use straum_engine::Engine;

/// The time in service for which one write is evidence, in milliseconds.
const EVIDENCE_MS: u64 = 60_000;

/// The maximum number of earlier periods. With [`EVIDENCE_MS`] each, they exceed the hour for which
/// a transactional id must be idle.
const MAX_PERIODS: usize = 120;

/// A step of the clock that shows that the process was paused, in milliseconds. Background tasks
/// otherwise advance the clock every second.
const MIN_PAUSE_MS: u64 = 30_000;

/// The periods in which producers are known to have been served.
#[derive(Debug, Default)]
pub(super) struct ServiceHistory {
    /// The start of the current period, or `None` during an interruption.
    since_ms: Option<u64>,
    /// Invariant: the periods do not overlap, and the newest is first.
    earlier: VecDeque<Range<u64>>,
}

impl ServiceHistory {
    /// Returns the history of a broker that starts alone. Its start ends an interruption, which
    /// began no earlier than the last write of a producer.
    pub(super) fn after_restart(engine: &Engine, now_ms: u64) -> Self {
        let before = engine.last_producer_write_ms(now_ms).map(|written_ms| 0..written_ms);
        Self { since_ms: Some(now_ms), earlier: before.into_iter().collect() }
    }

    /// Returns the history of a broker that joins other brokers. They may have just ended an outage,
    /// so the last write proves little: only minutes in which a producer wrote count.
    pub(super) fn after_joining(engine: &Engine, now_ms: u64) -> Self {
        let mut earlier = VecDeque::new();
        let mut until_ms = now_ms;
        while earlier.len() < MAX_PERIODS
            && let Some(written_ms) = engine.last_producer_write_ms(until_ms)
        {
            until_ms = written_ms.saturating_sub(EVIDENCE_MS);
            earlier.push_back(until_ms..written_ms);
        }
        Self { since_ms: Some(now_ms), earlier }
    }

    /// Ends the current period, if there is one.
    pub(super) fn interrupt(&mut self, now_ms: u64) {
        if let Some(since_ms) = self.since_ms.take() {
            self.earlier.push_front(since_ms..now_ms);
            self.earlier.truncate(MAX_PERIODS);
        }
    }

    /// Begins a period, unless the broker is in service already.
    pub(super) fn resume(&mut self, now_ms: u64) {
        self.since_ms.get_or_insert(now_ms);
    }

    /// Leaves out a step of the clock if the process was paused during that step.
    pub(super) fn on_clock_step(&mut self, from_ms: u64, elapsed_ms: u64) {
        if elapsed_ms >= MIN_PAUSE_MS && self.since_ms.is_some() {
            self.interrupt(from_ms);
            self.resume(from_ms + elapsed_ms);
        }
    }

    /// See [`Broker::idle_cutoff_ms`](super::Broker::idle_cutoff_ms).
    pub(super) fn idle_cutoff_ms(&self, now_ms: u64, idle_ms: u64) -> Option<u64> {
        let current = self.since_ms.map(|since_ms| since_ms..now_ms);
        let mut missing_ms = idle_ms;
        for period in current.iter().chain(&self.earlier) {
            let length_ms = period.end.saturating_sub(period.start);
            if missing_ms <= length_ms {
                return Some(period.end - missing_ms);
            }
            missing_ms -= length_ms;
        }
        None
    }
}
