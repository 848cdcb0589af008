//! Read barriers: each completes once every entry that was in the journal when it started has been applied.
//!
//! The journal has no gaps. So when a read finds position *p* absent, everything that was there when the read began is
//! before *p*.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::Token;
use crate::offset::Position;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum BarrierReason {
    /// The replica has just started.
    Start,
    /// The replica has fallen behind.
    CatchUp,
    /// The replica has not confirmed the journal's end for a while, and a client reads from it.
    Refresh,
    /// The caller asked for a linearizable read.
    Read(Token),
}

#[derive(Debug, Default)]
pub(super) struct ReadBarriers {
    /// The time at which each pending barrier started.
    since_ns: HashMap<BarrierReason, u64>,
    in_order: BTreeSet<(u64, BarrierReason)>,
    /// Positions that were found absent and are not reached yet, each with the time at which the latest such read
    /// began.
    absent: BTreeMap<Position, u64>,
    /// The time up to which everything is here that was in the journal.
    known_at_ns: Option<u64>,
}

impl ReadBarriers {
    /// Starts a barrier, unless one with the same reason is pending.
    pub(super) fn start(&mut self, reason: BarrierReason, now_ns: u64) {
        let since_ns = *self.since_ns.entry(reason).or_insert(now_ns);
        self.in_order.insert((since_ns, reason));
    }

    pub(super) fn is_pending(&self, reason: BarrierReason) -> bool {
        self.since_ns.contains_key(&reason)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.since_ns.is_empty()
    }

    pub(super) fn forget(&mut self, reason: BarrierReason) {
        if let Some(since_ns) = self.since_ns.remove(&reason) {
            self.in_order.remove(&(since_ns, reason));
        }
    }

    /// Notes that a position was absent, by a read that began at this time.
    pub(super) fn absent(&mut self, asked_at_ns: u64, position: Position) {
        let latest_ns = self.absent.entry(position).or_default();
        *latest_ns = asked_at_ns.max(*latest_ns);
    }

    /// Removes and returns the barriers that are complete once everything before `next` is applied.
    pub(super) fn take_completed(&mut self, next: Position) -> Vec<BarrierReason> {
        while let Some(lowest) = self.absent.first_entry()
            && *lowest.key() <= next
        {
            self.known_at_ns = self.known_at_ns.max(Some(lowest.remove()));
        }
        let mut completed = Vec::new();
        while let Some((since_ns, reason)) = self.in_order.first().copied()
            && Some(since_ns) <= self.known_at_ns
        {
            self.forget(reason);
            completed.push(reason);
        }
        completed
    }

    /// The time up to which everything is here that was in the journal.
    pub(super) fn known_at_ns(&self) -> u64 {
        self.known_at_ns.unwrap_or(0)
    }

    /// The position up to which entries have to be read.
    pub(super) fn end(&self) -> Option<Position> {
        let (latest_ns, _) = self.in_order.last()?;
        let seen = self.absent.iter().find(|(_, asked_at_ns)| *asked_at_ns >= latest_ns);
        Some(seen.map_or(Position::MAX, |(position, _)| *position))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_barrier_completes_at_a_position_that_was_absent_after_it_started() {
        let mut barriers = ReadBarriers::default();
        barriers.start(BarrierReason::Start, 10);
        barriers.start(BarrierReason::Read(1), 20);
        barriers.absent(15, 7);
        assert_eq!(barriers.end(), Some(Position::MAX));
        assert_eq!(barriers.take_completed(6), []);
        assert_eq!(barriers.take_completed(7), [BarrierReason::Start]);
        assert_eq!(barriers.known_at_ns(), 15);
        barriers.absent(20, 9);
        assert_eq!(barriers.end(), Some(9));
        assert_eq!(barriers.take_completed(9), [BarrierReason::Read(1)]);
        assert!(barriers.is_empty() && barriers.end().is_none());
    }

    #[test]
    fn of_several_positions_that_are_absent_the_lowest_counts() {
        let mut barriers = ReadBarriers::default();
        barriers.start(BarrierReason::Start, 10);
        barriers.start(BarrierReason::Refresh, 30);
        barriers.absent(40, 9);
        barriers.absent(20, 5);
        assert_eq!(barriers.end(), Some(9));
        assert_eq!(barriers.take_completed(5), [BarrierReason::Start]);
        assert_eq!(barriers.take_completed(8), []);
        assert_eq!(barriers.take_completed(9), [BarrierReason::Refresh]);
    }

    #[test]
    fn a_cancelled_barrier_does_not_complete_and_its_token_can_be_reused() {
        let mut barriers = ReadBarriers::default();
        barriers.start(BarrierReason::Read(1), 10);
        barriers.forget(BarrierReason::Read(1));
        barriers.start(BarrierReason::Read(1), 30);
        barriers.absent(20, 0);
        assert_eq!(barriers.take_completed(0), []);
        barriers.absent(30, 0);
        assert_eq!(barriers.take_completed(0), [BarrierReason::Read(1)]);
    }
}
