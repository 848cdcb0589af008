//! The own entry for the next position, until that position is applied. It never changes: a replica always puts the
//! same entry at a position.

use std::sync::Arc;

use super::Effect;
use super::store_latency::{OpenRequest, StoreLatency};
use crate::objects::place::StorePlace;
use crate::offset::Position;

#[derive(Debug)]
pub(super) struct Proposal {
    pub(super) position: Position,
    pub(super) entry: Arc<[u8]>,
    asked: OpenRequest,
    stage: ProposalStage,
}

/// The stage of a proposal.
///
/// | stage | what comes | then |
/// |---|---|---|
/// | `Asked` | created | the entry is ours: it is applied |
/// | `Asked` | taken | `Taken` |
/// | `Asked` | failed | `Failed` |
/// | `Asked`, `Failed` | the time is over | `Unknown`: the position is read |
/// | `Unknown` | the entry at the position | it is applied, whoever's it is |
/// | `Unknown` | absent | put again: `Asked` |
/// | `Taken` | the entry at the position | it is applied, whoever's it is |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProposalStage {
    Asked,
    Failed,
    Unknown,
    Taken,
}

impl Proposal {
    /// Puts an entry.
    pub(super) fn new(
        position: Position,
        entry: Vec<u8>,
        now_ns: u64,
        store: &mut StoreLatency,
        effects: &mut Vec<Effect>,
    ) -> Self {
        let entry: Arc<[u8]> = entry.into();
        let proposal =
            Self { position, entry, asked: store.ask(now_ns), stage: ProposalStage::Asked };
        proposal.put(effects);
        proposal
    }

    fn put(&self, effects: &mut Vec<Effect>) {
        let place = StorePlace::Entry(self.position);
        effects.push(Effect::Put { place, bytes: Arc::clone(&self.entry) });
    }

    pub(super) fn created(&self, now_ns: u64, store: &mut StoreLatency) {
        store.answered(&self.asked, now_ns);
    }

    pub(super) fn taken(&mut self, now_ns: u64, store: &mut StoreLatency) {
        if self.stage == ProposalStage::Asked {
            store.answered(&self.asked, now_ns);
        }
        self.stage = ProposalStage::Taken;
    }

    /// The store could not answer. The position is read a while later.
    pub(super) fn failed(&mut self, now_ns: u64, store: &mut StoreLatency) {
        if self.stage == ProposalStage::Asked {
            self.stage = ProposalStage::Failed;
            store.failed(&mut self.asked, now_ns);
        }
    }

    /// Whether no answer came in time, so that the position has to be read now.
    pub(super) fn becomes_unknown(&mut self, now_ns: u64) -> bool {
        let due = self.asked.until_ns <= now_ns;
        let becomes = due && matches!(self.stage, ProposalStage::Asked | ProposalStage::Failed);
        if becomes {
            self.stage = ProposalStage::Unknown;
        }
        becomes
    }

    /// The position is empty. If it was read for this proposal, the same entry is put again.
    pub(super) fn absent(
        &mut self,
        now_ns: u64,
        store: &mut StoreLatency,
        effects: &mut Vec<Effect>,
    ) {
        if self.stage == ProposalStage::Unknown {
            self.stage = ProposalStage::Asked;
            store.ask_again(&mut self.asked, now_ns);
            self.put(effects);
        }
    }

    pub(super) fn wake_at_ns(&self) -> Option<u64> {
        matches!(self.stage, ProposalStage::Asked | ProposalStage::Failed)
            .then_some(self.asked.until_ns)
    }
}
