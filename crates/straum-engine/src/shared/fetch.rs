//! Reads missing entries from the store, one by one or by runs.
//!
//! There are three reasons to read an entry. It is known to exist, and no message brought it in time. Or a read
//! barrier is pending. Or the own proposal needs to know the entry at its position.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Effect;
use super::read_barriers::{BarrierReason, ReadBarriers};
use super::runs::RUN_ENTRIES;
use super::store_latency::{OpenRequest, StoreLatency};
use crate::objects::place::StorePlace;
use crate::offset::Position;

/// The largest number of entries that are requested at once.
const MOST_ENTRIES: u64 = 64;

/// The largest number of runs that are requested at once.
const MOST_RUNS: u64 = 16;

/// The largest size of entries that wait for earlier ones, in bytes (16 MiB). Others are read again when it is their
/// turn.
const KEPT_BYTES: usize = 16 << 20;

#[derive(Debug)]
pub(super) struct EntryFetcher {
    /// Entries that wait for earlier ones.
    learnt: BTreeMap<Position, Arc<[u8]>>,
    /// Their total size, in bytes.
    learnt_bytes: usize,
    /// All entries before this position exist, as far as is known, and since this time.
    known_end: Position,
    known_since_ns: u64,
    /// The time since which the next entry is known to exist, and is missing.
    behind_since_ns: Option<u64>,
    asked: BTreeMap<StorePlace, OpenRequest>,
    pub(super) barriers: ReadBarriers,
    /// The numbers of entries and of runs that are requested at once: more after some were found, and fewer entries
    /// after one was absent.
    entries_at_once: u64,
    runs_at_once: u64,
    has_runs: bool,
    /// The first run that was not found.
    missing_run: Option<u64>,
    /// Whether the own proposal needs the entry at the next position.
    pub(super) look: bool,
}

fn bytes_of(entries: &BTreeMap<Position, Arc<[u8]>>) -> usize {
    entries.values().map(|entry| entry.len()).sum()
}

impl EntryFetcher {
    pub(super) fn new(has_runs: bool) -> Self {
        Self {
            has_runs,
            learnt: BTreeMap::new(),
            learnt_bytes: 0,
            known_end: 0,
            known_since_ns: 0,
            behind_since_ns: None,
            asked: BTreeMap::new(),
            barriers: ReadBarriers::default(),
            entries_at_once: 1,
            runs_at_once: 1,
            missing_run: None,
            look: false,
        }
    }

    /// Removes and returns the read barriers that have completed.
    pub(super) fn take_completed(&mut self, next: Position) -> Vec<BarrierReason> {
        let completed = self.barriers.take_completed(next);
        if self.barriers.is_empty() {
            self.entries_at_once = 1;
            self.runs_at_once = 1;
            self.missing_run = None;
        }
        completed
    }

    pub(super) fn exists(&mut self, position: Position, now_ns: u64) {
        if self.known_end <= position {
            self.known_end = position.saturating_add(1);
            self.known_since_ns = now_ns;
        }
    }

    /// Notes that a position is absent. If the read began after a report of later entries, that report was wrong.
    fn does_not_exist(&mut self, position: Position, asked_at_ns: u64) {
        if self.known_end > position && self.known_since_ns <= asked_at_ns {
            self.known_end = position;
            let wrong = self.learnt.split_off(&position);
            self.learnt_bytes -= bytes_of(&wrong);
        }
    }

    pub(super) fn learn(&mut self, position: Position, next: Position, entry: &[u8], now_ns: u64) {
        self.exists(position, now_ns);
        let has_room = self.learnt_bytes + entry.len() <= KEPT_BYTES;
        if (position == next || (position > next && has_room))
            && !self.learnt.contains_key(&position)
        {
            self.learnt_bytes += entry.len();
            self.learnt.insert(position, entry.into());
        }
    }

    pub(super) fn take(&mut self, position: Position) -> Option<Arc<[u8]>> {
        let taken = self.learnt.remove(&position)?;
        self.learnt_bytes -= taken.len();
        self.behind_since_ns = None;
        Some(taken)
    }

    pub(super) fn is_behind(&self, next: Position) -> bool {
        self.known_end > next
    }

    /// The number of entries that are known to exist and are not applied.
    pub(super) fn behind_by(&self, next: Position) -> u64 {
        self.known_end.saturating_sub(next)
    }

    /// Ends a request that was answered. None if there was none.
    fn close(
        &mut self,
        place: StorePlace,
        now_ns: u64,
        store: &mut StoreLatency,
    ) -> Option<OpenRequest> {
        let asked = self.asked.remove(&place)?;
        store.answered(&asked, now_ns);
        Some(asked)
    }

    /// Notes that an entry was found. It counts even if a message brought the entry before, here and in
    /// [`absent`](Self::absent): otherwise a replica far from the store would never reach the end while others write.
    pub(super) fn found_entry(&mut self, at: Position, now_ns: u64, store: &mut StoreLatency) {
        self.close(StorePlace::Entry(at), now_ns, store);
        self.entries_at_once = (2 * self.entries_at_once).min(MOST_ENTRIES);
    }

    pub(super) fn found_run(&mut self, run: u64, now_ns: u64, store: &mut StoreLatency) {
        if self.close(StorePlace::Run(run), now_ns, store).is_some() {
            self.runs_at_once = (2 * self.runs_at_once).min(MOST_RUNS);
        }
    }

    pub(super) fn absent(
        &mut self,
        place: StorePlace,
        asked_at_ns: u64,
        now_ns: u64,
        store: &mut StoreLatency,
    ) {
        let was_open = self.close(place, now_ns, store).is_some();
        match place {
            StorePlace::Run(run) if was_open => {
                self.missing_run = Some(self.missing_run.map_or(run, |other| other.min(run)));
            }
            StorePlace::Entry(position) => {
                if was_open {
                    self.does_not_exist(position, asked_at_ns);
                }
                self.entries_at_once = (self.entries_at_once / 2).max(1);
                self.barriers.absent(asked_at_ns, position);
            }
            _ => {}
        }
    }

    pub(super) fn failed(&mut self, place: StorePlace, now_ns: u64, store: &mut StoreLatency) {
        if let Some(asked) = self.asked.get_mut(&place) {
            store.failed(asked, now_ns);
        }
    }

    /// Whether this run is the first one that was not found.
    pub(super) fn is_missing_run(&self, run: u64) -> bool {
        self.missing_run == Some(run)
    }

    /// Requests missing entries, and repeats requests without an answer.
    pub(super) fn request_missing(
        &mut self,
        next: Position,
        courtesy_ns: u64,
        now_ns: u64,
        store: &mut StoreLatency,
        effects: &mut Vec<Effect>,
    ) {
        self.drop_useless(next);
        for (place, asked) in &mut self.asked {
            if asked.until_ns <= now_ns {
                store.ask_again(asked, now_ns);
                effects.push(Effect::Get { place: *place });
            }
        }
        self.notice_gap(next, now_ns);
        let gap = self.read_gap_at_ns(courtesy_ns).is_some_and(|at_ns| at_ns <= now_ns);
        for place in self.wanted(next, gap) {
            self.asked.insert(place, store.ask(now_ns));
            effects.push(Effect::Get { place });
        }
    }

    fn drop_useless(&mut self, next: Position) {
        let needed = self.learnt.split_off(&next);
        self.learnt_bytes -= bytes_of(&self.learnt);
        self.learnt = needed;
        debug_assert_eq!(self.learnt_bytes, bytes_of(&self.learnt));
        self.asked.retain(|place, _| match place {
            StorePlace::Entry(position) => *position >= next,
            StorePlace::Run(run) => (run + 1) * RUN_ENTRIES > next,
            _ => false,
        });
        self.missing_run = self.missing_run.filter(|run| (run + 1) * RUN_ENTRIES > next);
    }

    fn notice_gap(&mut self, next: Position, now_ns: u64) {
        let gap = self.is_behind(next) && !self.learnt.contains_key(&next);
        self.behind_since_ns = gap.then(|| self.behind_since_ns.unwrap_or(now_ns));
    }

    fn read_gap_at_ns(&self, courtesy_ns: u64) -> Option<u64> {
        self.behind_since_ns.map(|since_ns| since_ns + courtesy_ns)
    }

    /// The entries and runs to request now.
    fn wanted(&mut self, next: Position, gap: bool) -> Vec<StorePlace> {
        let mut wanted = self.wanted_runs(next);
        let gap_end = if gap { self.known_end.min(next + MOST_ENTRIES) } else { next };
        let look_end = next + u64::from(std::mem::take(&mut self.look));
        let end = gap_end.max(look_end).max(self.barrier_end(next));
        let in_run = |position: &Position| {
            if *position < look_end {
                return false; // The proposal waits for it, and reads it once.
            }
            let run = StorePlace::Run(position / RUN_ENTRIES);
            wanted.contains(&run) || self.asked.contains_key(&run)
        };
        let entries = (next..end)
            .filter(|position| !self.learnt.contains_key(position) && !in_run(position))
            .map(StorePlace::Entry)
            .filter(|place| !self.asked.contains_key(place));
        let entries: Vec<_> = entries.collect();
        wanted.extend(entries);
        wanted
    }

    /// The position up to which the read barriers require reads.
    fn barrier_end(&self, next: Position) -> Position {
        self.barriers.end().map_or(next, |end| end.min(next + self.entries_at_once))
    }

    fn wanted_runs(&self, next: Position) -> Vec<StorePlace> {
        let far = self.barriers.is_pending(BarrierReason::Start)
            || (!self.barriers.is_empty()
                && (self.entries_at_once == MOST_ENTRIES || self.behind_by(next) > RUN_ENTRIES));
        if !far || !self.has_runs {
            return Vec::new();
        }
        let first = next / RUN_ENTRIES;
        let end = self.missing_run.unwrap_or(u64::MAX).min(first + self.runs_at_once);
        let known = |run: u64| {
            let positions = (run * RUN_ENTRIES).max(next)..(run + 1) * RUN_ENTRIES;
            self.learnt.range(positions.clone()).count() as u64 == positions.end - positions.start
        };
        (first..end)
            .filter(|run| !known(*run))
            .map(StorePlace::Run)
            .filter(|place| !self.asked.contains_key(place))
            .collect()
    }

    /// The time to go on, if nothing happens before.
    pub(super) fn wake_at_ns(&self, courtesy_ns: u64) -> Option<u64> {
        let again = self.asked.values().map(|asked| asked.until_ns);
        let gap = self.read_gap_at_ns(courtesy_ns).filter(|_| self.asked.is_empty());
        again.chain(gap).min()
    }
}
