//! Simulates a broker's log compaction, one step at a time. The newest message of each key is
//! rewritten to a compacted prefix, which then replaces all payloads before an offset. Any replica
//! may compact, even concurrently with another.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use straum_engine::replica::Replica;
use straum_engine::{
    Append, COMPACTED_PREFIX, Command, LogBounds, Offset, Outcome, Payload, ReadBudget,
};

use super::{IGNORED_TOKEN, LOGS, SimulatedNode, Simulation};

pub(super) const COMPACTED_LOGS: [&str; 2] = [LOGS[2], LOGS[3]];

const KEY_COUNT: u64 = 7;

/// The maximum number of appends in flight.
const MAX_IN_FLIGHT: usize = 4;

/// A compaction pass over one log.
pub(super) struct CompactionPass {
    log: &'static str,
    id: u64,
    prefix: String,
    /// The range of offsets that remains to be scanned.
    from: Offset,
    end: Offset,
    newest_by_key: BTreeMap<u64, (Offset, String)>,
    /// The messages that remain to be rewritten. `None` until the scan is complete.
    survivors: Option<VecDeque<(Offset, String)>>,
    /// The offset after the last rewritten message.
    rewritten_end: Offset,
    /// The tokens of the appends in flight.
    in_flight: HashSet<u64>,
}

/// Returns the compaction key of a message.
pub(super) fn message_key(message: &str) -> u64 {
    message.split(':').next().unwrap().parse::<u64>().unwrap() % KEY_COUNT
}

/// Returns the offset at which a payload was first appended. A rewritten payload also spans the
/// deleted offsets before it.
pub(super) fn original_offset(payload: &Payload<'_>) -> Offset {
    payload.offset + u64::from(payload.count) - 1
}

impl CompactionPass {
    fn new(log: &'static str, number: u64, replica: &Replica) -> Option<Self> {
        let LogBounds { id, high_watermark: end, .. } = replica.engine().bounds(log)?;
        Some(Self {
            log,
            id,
            prefix: format!("{log}{COMPACTED_PREFIX}{number}"),
            from: 0,
            end,
            newest_by_key: BTreeMap::new(),
            survivors: None,
            rewritten_end: 0,
            in_flight: HashSet::new(),
        })
    }

    /// Scans the next payloads. Returns `None` if the read fails.
    fn scan_step(&mut self, replica: &Replica) -> Option<()> {
        let read =
            replica.engine().read(self.log, self.from, 50_000, &mut ReadBudget::new(50_000, 0));
        let payloads =
            read.map(straum_engine::ReadPlan::fetch).transpose().ok()?.unwrap_or_default();
        self.from = payloads.next_offset().unwrap_or(self.end);
        for payload in payloads.iter().filter(|payload| original_offset(payload) < self.end) {
            let message = String::from_utf8(payload.bytes.to_vec()).unwrap();
            self.newest_by_key.insert(message_key(&message), (original_offset(&payload), message));
        }
        if self.from >= self.end {
            let mut survivors: Vec<_> =
                std::mem::take(&mut self.newest_by_key).into_values().collect();
            survivors.sort_unstable();
            self.survivors = Some(survivors.into());
        }
        Some(())
    }
}

impl Simulation {
    /// Runs the next step of a replica's compaction pass, starting one if necessary.
    pub(crate) fn step_compaction(&mut self, node: usize) {
        self.last_token += 1;
        let now_ns = self.now_ns;
        let token = self.last_token;
        let log = COMPACTED_LOGS[self.rng.usize(..COMPACTED_LOGS.len())];
        let SimulatedNode { replica: Some(replica), compaction_pass: slot, .. } =
            &mut self.nodes[node]
        else {
            return;
        };
        let Some(mut pass) = slot.take().or_else(|| CompactionPass::new(log, token, replica))
        else {
            return;
        };
        let is_rewritten = pass.survivors.as_ref().is_some_and(VecDeque::is_empty);
        let max_in_flight = if is_rewritten { 0 } else { MAX_IN_FLIGHT };
        if !replica.is_ready() || pass.in_flight.len() > max_in_flight {
            *slot = Some(pass);
            return;
        }
        let Some(survivors) = &mut pass.survivors else {
            *slot = pass.scan_step(replica).map(|()| pass);
            return;
        };
        if let Some((offset, message)) = survivors.front() {
            let count = u32::try_from(offset + 1 - pass.rewritten_end).unwrap();
            let append = Append { count, ..Append::new(&pass.prefix, message.as_bytes()) };
            if replica.propose(now_ns, token, &Command::Append(append).into()).is_ok() {
                pass.in_flight.insert(token);
                pass.rewritten_end = offset + 1;
                survivors.pop_front();
            }
            *slot = Some(pass);
        } else {
            let CompactionPass { log, id, prefix, rewritten_end: end, .. } = pass;
            let compact = Command::Compact { log, id, prefix: &prefix, end, checkpoint: b"" };
            if replica.propose(now_ns, token, &compact.into()).is_ok() {
                self.pending_compactions.insert(token);
            }
        }
        self.poll_replica(node);
    }

    /// Handles the outcome of a compaction step. Returns `false` if the token belongs to something
    /// else.
    pub(super) fn handle_compaction_outcome(
        &mut self,
        node: usize,
        token: u64,
        outcome: &Outcome,
    ) -> bool {
        if self.pending_compactions.remove(&token) {
            *(if *outcome == Outcome::Done {
                &mut self.compaction_passes
            } else {
                &mut self.wasted_compaction_passes
            }) += 1;
            return true;
        }
        let pass = &mut self.nodes[node].compaction_pass;
        pass.as_mut().is_some_and(|pass| pass.in_flight.remove(&token))
    }

    /// Deletes unattached compacted prefixes that have not grown for the grace period, whose
    /// writers are presumed dead.
    pub(crate) fn delete_orphaned_prefixes(&mut self, node: usize) {
        let now_ns = self.now_ns;
        let grace_ns = self.grace_ns;
        let SimulatedNode { replica: Some(replica), orphaned_prefixes, .. } = &mut self.nodes[node]
        else {
            return;
        };
        let engine = replica.engine();
        let unattached = engine.unattached_prefixes();
        let unattached = unattached
            .map(|name| ((name.to_owned(), engine.bounds(name).unwrap().next_offset), now_ns));
        let mut unattached: HashMap<_, _> = unattached.collect();
        for (prefix, since_ns) in &mut unattached {
            *since_ns = orphaned_prefixes.get(prefix).copied().unwrap_or(now_ns);
        }
        *orphaned_prefixes = unattached;
        for ((prefix, _), since_ns) in &*orphaned_prefixes {
            if now_ns - since_ns >= grace_ns {
                replica
                    .propose(now_ns, IGNORED_TOKEN, &Command::DeleteLog { log: prefix }.into())
                    .ok();
            }
        }
        self.poll_replica(node);
    }
}
