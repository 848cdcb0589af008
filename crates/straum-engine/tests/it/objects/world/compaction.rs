//! Compaction as a broker does it, a step at a time: the newest record of each key is copied, and the copies take the place
//! of all records before an offset. Any replica may do so, also when another one is at it.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use straum_engine::shared::Replica;
use straum_engine::{Append, Budget, COPIES, Command, LogBounds, Offset, Outcome, Record};

use super::{LOGS, NOBODY, Seat, World};

/// The logs that are compacted.
pub(super) const COMPACTED: [&str; 2] = [LOGS[2], LOGS[3]];

const KEYS: u64 = 7;

/// The largest number of copies on their way.
const MOST_WAITING: usize = 4;

/// A pass over a log.
pub(super) struct Pass {
    log: &'static str,
    id: u64,
    copies: String,
    /// The next offset to look at, and the first one that is not.
    from: Offset,
    end: Offset,
    newest: BTreeMap<u64, (Offset, String)>,
    /// The records that are still to be copied. None before all are known.
    left: Option<VecDeque<(Offset, String)>>,
    /// The offset behind the last copy.
    copied: Offset,
    /// The tokens of copies on their way.
    waits: HashSet<u64>,
}

/// The key of a message.
pub(super) fn key(message: &str) -> u64 {
    message.split(':').next().unwrap().parse::<u64>().unwrap() % KEYS
}

/// The offset that a record had when it was appended. A copy also has those before it that nobody has any more.
pub(super) fn offset(record: &Record<'_>) -> Offset {
    record.offset + u64::from(record.count) - 1
}

impl Pass {
    fn begin(log: &'static str, number: u64, replica: &Replica) -> Option<Self> {
        let LogBounds { id, high_watermark: end, .. } = replica.engine().bounds(log)?;
        Some(Self {
            log,
            id,
            copies: format!("{log}{COPIES}{number}"),
            from: 0,
            end,
            newest: BTreeMap::new(),
            left: None,
            copied: 0,
            waits: HashSet::new(),
        })
    }

    /// Looks at some more records. None if they cannot be read.
    fn look(&mut self, replica: &Replica) -> Option<()> {
        let read = replica.engine().read(self.log, self.from, 50_000, &mut Budget::new(50_000, 0));
        let records = read.map(straum_engine::Read::fetch).transpose().ok()?.unwrap_or_default();
        self.from = records.next_offset().unwrap_or(self.end);
        for record in records.iter().filter(|record| offset(record) < self.end) {
            let message = String::from_utf8(record.bytes.to_vec()).unwrap();
            self.newest.insert(key(&message), (offset(&record), message));
        }
        if self.from >= self.end {
            let mut left: Vec<_> = std::mem::take(&mut self.newest).into_values().collect();
            left.sort_unstable();
            self.left = Some(left.into());
        }
        Some(())
    }
}

impl World {
    /// Does the next step of a replica's pass, or begins one.
    pub(crate) fn compact(&mut self, seat: usize) {
        self.messages += 1;
        let (now_ns, token) = (self.now_ns, self.messages);
        let log = COMPACTED[self.rng.usize(..COMPACTED.len())];
        let Seat { replica: Some(replica), pass: its, .. } = &mut self.seats[seat] else { return };
        let Some(mut pass) = its.take().or_else(|| Pass::begin(log, token, replica)) else {
            return;
        };
        let is_copied = pass.left.as_ref().is_some_and(VecDeque::is_empty);
        let most_waiting = if is_copied { 0 } else { MOST_WAITING };
        if !replica.is_ready() || pass.waits.len() > most_waiting {
            *its = Some(pass);
            return;
        }
        let Some(left) = &mut pass.left else {
            *its = pass.look(replica).map(|()| pass);
            return;
        };
        if let Some((offset, message)) = left.front() {
            let count = u32::try_from(offset + 1 - pass.copied).unwrap();
            let append = Append { count, ..Append::record(&pass.copies, message.as_bytes()) };
            if replica.propose(now_ns, token, &Command::Append(append).into()).is_ok() {
                pass.waits.insert(token);
                pass.copied = offset + 1;
                left.pop_front();
            }
            *its = Some(pass);
        } else {
            let Pass { log, id, copies, copied: end, .. } = pass;
            let compact = Command::Compact { log, id, copies: &copies, end, note: b"" };
            if replica.propose(now_ns, token, &compact.into()).is_ok() {
                self.compacting.insert(token);
            }
        }
        self.follow(seat);
    }

    /// Takes the outcome of a step. False if it is of something else.
    pub(super) fn is_of_pass(&mut self, seat: usize, token: u64, outcome: &Outcome) -> bool {
        if self.compacting.remove(&token) {
            *(if *outcome == Outcome::Done { &mut self.passes } else { &mut self.vain_passes }) +=
                1;
            return true;
        }
        let pass = &mut self.seats[seat].pass;
        pass.as_mut().is_some_and(|pass| pass.waits.remove(&token))
    }

    /// Drops copies that no log has, and that have not grown for long: whoever made them is no more.
    pub(crate) fn drop_lost_copies(&mut self, seat: usize) {
        let (now_ns, grace_ns) = (self.now_ns, self.grace_ns);
        let Seat { replica: Some(replica), lost, .. } = &mut self.seats[seat] else { return };
        let engine = replica.engine();
        let all = engine.unattached_copies();
        let all =
            all.map(|key| ((key.to_owned(), engine.bounds(key).unwrap().next_offset), now_ns));
        let mut all: HashMap<_, _> = all.collect();
        for (copies, since_ns) in &mut all {
            *since_ns = lost.get(copies).copied().unwrap_or(now_ns);
        }
        *lost = all;
        for ((copies, _), since_ns) in &*lost {
            if now_ns - since_ns >= grace_ns {
                replica.propose(now_ns, NOBODY, &Command::Drop { log: copies }.into()).ok();
            }
        }
        self.follow(seat);
    }
}
