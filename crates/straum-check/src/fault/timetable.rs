//! Seeded timing of fault starts and heals.

use std::collections::BTreeMap;

use fastrand::Rng;

use crate::time::Nanos;

/// Returns one of many independent generators that a seed determines.
pub(crate) fn derive_rng(seed: u64, number: u64) -> Rng {
    /// 2^64 divided by the golden ratio, which spreads consecutive numbers over all bits.
    const MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;
    Rng::with_seed(seed ^ number.wrapping_mul(MULTIPLIER))
}

/// The times at which each kind of fault starts and heals. Kinds are independent of each other, and
/// the seed determines all times.
#[derive(Debug)]
pub(crate) struct FaultTimetable<K> {
    entries: Vec<TimetableEntry<K>>,
}

/// The next start or heal of one kind of fault.
#[derive(Debug)]
pub(crate) struct TimetableEntry<K> {
    pub(crate) kind: K,
    pub(crate) is_active: bool,
    due_ns: Nanos,
    pub(crate) rng: Rng,
}

impl<K> FaultTimetable<K> {
    /// Creates a timetable. Each kind's map key is mixed into the seed to give it its own RNG.
    pub(crate) fn new(kinds: BTreeMap<u64, K>, interval: Nanos, seed: u64) -> Self {
        let entry = |(number, kind): (u64, K)| {
            let rng = derive_rng(seed, number + 1);
            let mut entry = TimetableEntry { kind, is_active: false, due_ns: 0, rng };
            entry.schedule_next(interval);
            entry
        };
        Self { entries: kinds.into_iter().map(entry).collect() }
    }

    pub(crate) fn next_due(&self) -> Option<Nanos> {
        self.entries.iter().map(|entry| entry.due_ns).min()
    }

    /// Toggles and returns the next fault that is due. The caller must then call `schedule_next` on
    /// it.
    pub(crate) fn toggle_next_due(&mut self, now: Nanos) -> Option<&mut TimetableEntry<K>> {
        let due = self.entries.iter_mut().filter(|entry| entry.due_ns <= now);
        let entry = due.min_by_key(|entry| entry.due_ns)?;
        entry.is_active = !entry.is_active;
        Some(entry)
    }
}

impl<K> TimetableEntry<K> {
    /// Schedules the next transition, between 0 and twice the interval after this one.
    pub(crate) fn schedule_next(&mut self, interval: Nanos) {
        self.due_ns += self.rng.u64(0..=interval.saturating_mul(2)).max(1);
    }
}
