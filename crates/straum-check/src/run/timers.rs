//! Timers for the next operation and for worker wake-ups.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;

use crate::time::{Nanos, SECOND, from_seconds};
use crate::workload::generator::MIN_RATE;

/// Maximum time that operations may fall behind schedule before the schedule is shifted.
const MAX_BACKLOG: Nanos = SECOND;

pub(super) struct Timers {
    rng: Rng,
    /// Average operations per second.
    rate: f64,
    /// The time of the next operation, provided that a worker is idle.
    pub(super) next_operation: Nanos,
    /// Pending wake-ups, in time order.
    wakeups: BTreeSet<Wakeup>,
    /// The pending wake-up of each worker that has one.
    by_worker: BTreeMap<usize, Nanos>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Wakeup {
    at: Nanos,
    worker: usize,
}

impl Timers {
    /// Creates timers for an average of `rate` operations per second.
    pub(super) fn new(rate: f64, seed: u64) -> Self {
        Self {
            rng: Rng::with_seed(seed),
            rate: rate.max(MIN_RATE),
            next_operation: 0,
            wakeups: BTreeSet::new(),
            by_worker: BTreeMap::new(),
        }
    }

    pub(super) fn is_operation_due(&mut self, now: Nanos) -> bool {
        self.next_operation = self.next_operation.max(now.saturating_sub(MAX_BACKLOG));
        self.next_operation <= now
    }

    /// Schedules the next operation after one has started.
    pub(super) fn schedule_next_operation(&mut self) {
        let gap = from_seconds(2.0 * self.rng.f64() / self.rate);
        self.next_operation = self.next_operation.saturating_add(gap);
    }

    /// Schedules a wake-up for the worker, replacing any pending one.
    pub(super) fn wake_at(&mut self, at: Nanos, worker: usize) {
        if let Some(previous) = self.by_worker.insert(worker, at) {
            self.wakeups.remove(&Wakeup { at: previous, worker });
        }
        self.wakeups.insert(Wakeup { at, worker });
    }

    pub(super) fn next_wakeup(&self) -> Option<Nanos> {
        self.wakeups.first().map(|wakeup| wakeup.at)
    }

    /// Removes and returns the next worker whose wake-up is due.
    pub(super) fn take_due_worker(&mut self, now: Nanos) -> Option<usize> {
        self.next_wakeup().filter(|at| *at <= now)?;
        let worker = self.wakeups.pop_first()?.worker;
        self.by_worker.remove(&worker);
        Some(worker)
    }
}
