//! The nemesis: the schedule of upcoming faults and the record of past ones.

use crate::fault::{FaultSchedule, NemesisAction};
use crate::history::Fault;
use crate::time::Nanos;

pub(super) struct Nemesis {
    pub(super) schedule: FaultSchedule,
    /// The faults injected so far, for the history.
    pub(super) faults: Vec<Fault>,
}

impl Nemesis {
    /// Records that a fault started or was healed. A fault without a target is ignored.
    pub(super) fn record_action(&mut self, now: Nanos, action: &NemesisAction) {
        let kind = action.kind().name();
        let detail = action.to_string();
        if action.is_heal() {
            let open = |fault: &&mut Fault| fault.kind == kind && fault.until_ns.is_none();
            if let Some(fault) = self.faults.iter_mut().find(open) {
                fault.until_ns = Some(now);
            }
        } else if !detail.is_empty() {
            self.faults.push(Fault {
                kind: kind.into(),
                detail,
                from_ns: now,
                until_ns: None,
                group: None,
            });
        }
    }

    /// Returns a description of each active fault.
    pub(super) fn active_faults(&self) -> Vec<String> {
        let active = self.faults.iter().filter(|fault| fault.until_ns.is_none());
        active.map(|fault| format!("{} {}", fault.kind, fault.detail)).collect()
    }
}
