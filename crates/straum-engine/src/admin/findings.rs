//! What is known to be wrong with a storage: its corrupt files, and the offsets that they cost.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{AdminError, Damage, Result};
use crate::offset::Offset;
use crate::state::log::LogId;

/// The maximum number of offsets that one placeholder occupies.
const MAX_PLACEHOLDER_OFFSETS: u32 = 1 << 31;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Findings {
    pub(super) damage: Vec<Damage>,
    /// The offsets whose payloads are lost. Invariant: the ranges of a log are sorted and disjoint.
    pub(super) holes: BTreeMap<LogId, Vec<Range<Offset>>>,
}

impl Findings {
    /// Adds damage, unless its file is already reported.
    pub(super) fn add_damage(&mut self, damage: Damage) {
        if !self.damage.iter().rev().any(|known| known.file == damage.file) {
            self.damage.push(damage);
        }
    }

    pub(super) fn add_hole(&mut self, log: LogId, mut hole: Range<Offset>) {
        if hole.is_empty() {
            return;
        }
        let holes = self.holes.entry(log).or_default();
        let first = holes.partition_point(|other| other.end < hole.start);
        let end = holes.partition_point(|other| other.start <= hole.end);
        if first < end {
            hole = hole.start.min(holes[first].start)..hole.end.max(holes[end - 1].end);
        }
        holes.splice(first..end, [hole]);
    }

    pub(super) fn holes_of(&self, log: LogId) -> &[Range<Offset>] {
        self.holes.get(&log).map_or(&[], Vec::as_slice)
    }

    /// Returns whether any of the offsets is lost.
    pub(super) fn overlaps_hole(&self, log: LogId, offsets: &Range<Offset>) -> bool {
        let holes = self.holes_of(log);
        let after = holes.get(holes.partition_point(|hole| hole.end <= offsets.start));
        !offsets.is_empty() && after.is_some_and(|hole| hole.start < offsets.end)
    }

    /// Checks that offsets which a read has skipped are known to be lost.
    pub(super) fn check_lost(&self, log: LogId, offsets: Range<Offset>) -> Result<()> {
        let holes = self.holes_of(log);
        let hole = holes.get(holes.partition_point(|hole| hole.end < offsets.end));
        let is_lost = offsets.is_empty() || hole.is_some_and(|hole| hole.start <= offsets.start);
        is_lost.then_some(()).ok_or(AdminError::Unstable)
    }

    /// Returns the number of lost offsets in all logs.
    pub(super) fn lost_offsets(&self) -> u64 {
        self.holes.values().flatten().map(|hole| hole.end - hole.start).sum()
    }
}

/// Splits a range of offsets into the offset counts of its placeholders.
pub(super) fn placeholder_counts(offsets: Range<Offset>) -> impl Iterator<Item = u32> {
    let end = offsets.end;
    offsets.step_by(MAX_PLACEHOLDER_OFFSETS as usize).map(move |start| {
        u32::try_from(end - start).unwrap_or(u32::MAX).min(MAX_PLACEHOLDER_OFFSETS)
    })
}
