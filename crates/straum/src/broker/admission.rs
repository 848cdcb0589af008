//! Decides whether a client's write batch reaches the journal. One that would grow the state beyond
//! its share of `--memory` is rejected, and one that repeats offset commits is not written. Neither
//! changes the effect of a command, so brokers with different budgets still agree on the state.

use std::collections::{BTreeMap, HashMap};
use std::hash::BuildHasher;

use foldhash::fast::FixedState;
use straum_engine::{Command, Outcome, RequestToken, StateSize, WriteBatch};

use crate::broker::handle::BrokerError;
use crate::broker::{Broker, CompletionCallback, JournalBackend, WriteError, WriteResult};

/// The last eighth of the limit is a reserve, which senders can use only in rations.
const RESERVE_DIVISOR: u64 = 8;

/// A user's ration is a quarter of what is left of the reserve, and that of each of its client ids
/// a sixteenth. Whoever has filled the rest therefore cannot lock out the others.
const RATION_DIVISORS: [u64; 2] = [4, 16];

/// The minimum interval between warnings, in milliseconds.
const WARNING_INTERVAL_MS: u64 = 10_000;

/// A repeated offset commit is written once the stored one is older than this fraction of
/// `offsets.retention.minutes`.
const REFRESH_DIVISOR: u64 = 100;

/// What admission remembers of earlier write batches.
#[derive(Debug, Default)]
pub(super) struct Admission {
    /// How much of the reserve each sender has used since it was last untouched, in bytes.
    rations: HashMap<u64, u64>,
    /// The proposals that a shared journal has yet to apply, each with its growth in bytes.
    in_flight: BTreeMap<RequestToken, u64>,
    in_flight_bytes: u64,
    /// The last proposal that changes offsets, by [`group_bucket`].
    last_offset_writes: HashMap<u16, RequestToken>,
    next_warning_ms: u64,
}

/// Hashes a group id into a range that bounds memory. A collision only causes a needless write.
fn group_bucket(group: &str) -> u16 {
    (FixedState::default().hash_one(group) >> 50) as u16
}

impl Admission {
    /// Records a write batch that is proposed to a shared journal.
    pub(super) fn begin(&mut self, token: RequestToken, batch: &WriteBatch, growth_bytes: u64) {
        self.in_flight.insert(token, growth_bytes);
        self.in_flight_bytes += growth_bytes;
        for group in batch.target_groups() {
            self.last_offset_writes.insert(group_bucket(group), token);
        }
    }

    /// Records that a proposal was applied.
    pub(super) fn finish(&mut self, token: RequestToken) {
        self.in_flight_bytes -= self.in_flight.remove(&token).unwrap_or(0);
    }

    fn may_have_offset_write_in_flight(&self, group: &str) -> bool {
        let last = self.last_offset_writes.get(&group_bucket(group));
        last.is_some_and(|token| self.in_flight.contains_key(token))
    }

    /// Returns whether a sender may grow a state of `used_bytes`, and if so, charges its rations.
    fn allows(
        &mut self,
        sender: [u64; 2],
        growth_bytes: u64,
        used_bytes: u64,
        limit_bytes: u64,
    ) -> bool {
        if used_bytes + growth_bytes <= limit_bytes - limit_bytes / RESERVE_DIVISOR {
            self.rations = HashMap::new();
            return true;
        }
        let free_bytes = limit_bytes.saturating_sub(used_bytes);
        let rations = sender.map(|key| self.rations.get(&key).unwrap_or(&0) + growth_bytes);
        let fits = rations.iter().zip(RATION_DIVISORS).all(|(bytes, it)| *bytes <= free_bytes / it);
        if fits {
            self.rations.extend(sender.into_iter().zip(rations));
        }
        fits
    }
}

impl Broker {
    /// Returns the estimated memory of the engine's state and the metadata image, in bytes. The
    /// registers of loaded groups count against the groups' share instead.
    pub fn state_bytes(&self) -> u64 {
        let group_bytes = self.coordinator.groups().register_bytes() as u64;
        self.engine().state_size().bytes.saturating_sub(group_bytes) + self.image.memory_bytes()
    }

    /// Returns the limit of [`state_bytes`](Self::state_bytes): the state's share of `--memory`.
    pub fn state_limit_bytes(&self) -> u64 {
        self.options.memory.state_bytes as u64
    }

    /// Returns by how many bytes a write batch grows the state at most, if there is room for that.
    pub(super) fn admit_growth(&mut self, batch: &WriteBatch) -> Result<u64, WriteError> {
        let (limit_bytes, used_bytes) =
            (self.state_limit_bytes(), self.state_bytes() + self.admission.in_flight_bytes);
        // Far from the limit, Produce does not pay for looking up its producers.
        let max_bytes = batch.len() as u64 * StateSize::MAX_APPEND_GROWTH_BYTES;
        if batch.has_only_appends() && used_bytes + max_bytes <= limit_bytes / 2 {
            return Ok(max_bytes);
        }
        let engine = self.engine();
        let growth = |command: Command<'_>| {
            engine.growth_bytes(&command) + self.image.growth_bytes(engine, &command)
        };
        let growth_bytes = batch.commands().map(growth).sum();
        if growth_bytes == 0
            || self.admission.allows(batch.sender, growth_bytes, used_bytes, limit_bytes)
        {
            return Ok(growth_bytes);
        }
        if self.now.elapsed_ms >= self.admission.next_warning_ms {
            self.admission.next_warning_ms = self.now.elapsed_ms + WARNING_INTERVAL_MS;
            let StateSize { producers, transactional_ids, committed_offsets, .. } =
                self.engine().state_size();
            tracing::warn!(
                used_bytes,
                limit_bytes,
                growth_bytes,
                producers,
                transactional_ids,
                committed_offsets,
                "rejecting writes that add state; raise --memory, or delete unused topics and groups"
            );
        }
        Err(WriteError::StateFull)
    }

    /// Returns whether a write batch repeats recent offset commits, and no earlier write that could
    /// change those offsets is in flight.
    pub(super) fn is_redundant(&self, batch: &WriteBatch) -> bool {
        batch.target_groups().next().is_some() && {
            let refresh_ms = self.image.broker_configs().offsets_retention_ms() / REFRESH_DIVISOR;
            self.engine().repeats_offset_commits(batch, self.now.time_ms.saturating_sub(refresh_ms))
                && !batch
                    .target_groups()
                    .any(|it| self.admission.may_have_offset_write_in_flight(it))
        }
    }

    /// Completes a [redundant](Self::is_redundant) write batch as a linearizable read. It succeeds
    /// if the write would still have had no effect, which includes the coordinator epoch.
    pub(super) fn confirm_redundant(
        &mut self,
        batch: &WriteBatch,
        callback: Box<dyn FnOnce(WriteResult) + Send>,
    ) {
        let outcomes = vec![Outcome::Done; batch.len()];
        let JournalBackend::Cluster(cluster) = &mut self.journal else {
            return self.completions.push(Box::new(move || callback(Ok(outcomes))));
        };
        let batch = batch.clone();
        let confirm = move |broker: Result<&Self, BrokerError>| -> CompletionCallback {
            let result = match broker {
                Ok(broker) if broker.engine().repeats_offset_commits(&batch, 0) => Ok(outcomes),
                Ok(_) => Err(WriteError::Conflict),
                Err(_) => Err(WriteError::Unavailable),
            };
            Box::new(move || callback(result))
        };
        cluster.read_after_barrier(Box::new(confirm), self.now);
    }
}
