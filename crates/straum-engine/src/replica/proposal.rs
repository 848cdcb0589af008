//! This replica's entry for the next position, held until that position is applied. It is
//! immutable: a replica puts the same entry at a given position, unless it withdraws the proposal.

use std::sync::Arc;

use bytes::Bytes;

use super::Effect;
use super::store_latency::{InFlightRequest, StoreLatency, transfer_ns};
use crate::objects::location::ObjectLocation;
use crate::offset::Position;

#[derive(Debug)]
pub(super) struct Proposal {
    pub(super) position: Position,
    pub(super) entry: Arc<[u8]>,
    request: InFlightRequest,
    stage: ProposalStage,
}

/// The stage of a proposal.
///
/// | Stage | Event | Result |
/// |---|---|---|
/// | `InFlight` | created | the proposed entry is applied |
/// | `InFlight` | already exists | `AlreadyExists` |
/// | any | missing object | the proposal is withdrawn |
/// | `InFlight` | error | `Failed` |
/// | `InFlight`, `Failed` | timeout | `Unknown`: the position is read |
/// | `Unknown` | entry found | it is applied, no matter which replica created it |
/// | `Unknown` | not found | the put is retried: `InFlight` |
/// | `AlreadyExists` | entry found | it is applied, no matter which replica created it |
/// | `AlreadyExists` | a later read finds nothing | the store has lost the entry |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProposalStage {
    InFlight,
    Failed,
    Unknown,
    /// The put was rejected at this time.
    AlreadyExists(u64),
}

impl Proposal {
    /// Creates a proposal and starts its put.
    pub(super) fn new(
        position: Position,
        entry: Vec<u8>,
        now_ns: u64,
        latency: &mut StoreLatency,
        effects: &mut Vec<Effect>,
    ) -> Self {
        let entry: Arc<[u8]> = entry.into();
        let mut proposal = Self {
            position,
            entry,
            request: latency.start_request(now_ns),
            stage: ProposalStage::InFlight,
        };
        proposal.emit_put(effects);
        proposal
    }

    fn emit_put(&mut self, effects: &mut Vec<Effect>) {
        self.request.deadline_ns += transfer_ns(self.entry.len());
        let location = ObjectLocation::Entry(self.position);
        effects.push(Effect::Put { location, bytes: Bytes::from_owner(Arc::clone(&self.entry)) });
    }

    pub(super) fn handle_created(&self, now_ns: u64, latency: &mut StoreLatency) {
        latency.record_response(&self.request, now_ns);
    }

    pub(super) fn handle_already_exists(&mut self, now_ns: u64, latency: &mut StoreLatency) {
        if self.stage == ProposalStage::InFlight {
            latency.record_response(&self.request, now_ns);
        }
        self.stage = ProposalStage::AlreadyExists(now_ns);
    }

    /// Returns whether the position was known to be occupied before a read of it started.
    pub(super) fn was_occupied(&self, requested_at_ns: u64) -> bool {
        matches!(self.stage, ProposalStage::AlreadyExists(at_ns) if at_ns < requested_at_ns)
    }

    /// Handles a failed put. The position is read after a backoff.
    pub(super) fn handle_failure(&mut self, now_ns: u64, latency: &mut StoreLatency) {
        if self.stage == ProposalStage::InFlight {
            self.stage = ProposalStage::Failed;
            latency.record_failure(&mut self.request, now_ns);
        }
    }

    /// Moves to `Unknown` if the put has timed out. Returns whether it did, in which case the
    /// position must be read.
    pub(super) fn check_timeout(&mut self, now_ns: u64) -> bool {
        let due = self.request.deadline_ns <= now_ns;
        let timed_out =
            due && matches!(self.stage, ProposalStage::InFlight | ProposalStage::Failed);
        if timed_out {
            self.stage = ProposalStage::Unknown;
        }
        timed_out
    }

    /// Handles a read that found the position empty. If the read was for this proposal, retries the
    /// same put.
    pub(super) fn handle_not_found(
        &mut self,
        now_ns: u64,
        latency: &mut StoreLatency,
        effects: &mut Vec<Effect>,
    ) {
        if self.stage == ProposalStage::Unknown {
            self.stage = ProposalStage::InFlight;
            latency.retry_request(&mut self.request, now_ns);
            self.emit_put(effects);
        }
    }

    pub(super) fn next_timeout_ns(&self) -> Option<u64> {
        matches!(self.stage, ProposalStage::InFlight | ProposalStage::Failed)
            .then_some(self.request.deadline_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::SECOND_NS;

    #[test]
    fn put_of_a_large_entry_is_not_repeated_while_it_may_be_uploading() {
        let latency = &mut StoreLatency::new(1);
        let mut proposal = Proposal::new(0, vec![0; 8 << 20], 0, latency, &mut Vec::new());
        assert!(!proposal.check_timeout(8 * SECOND_NS));
        assert!(proposal.check_timeout(10 * SECOND_NS));
    }
}
