//! Counts what share groups did with their records.

use serde::Serialize;

use crate::history::share::{AcknowledgeType, ShareAction};
use crate::history::{Action, History, Outcome};

/// Record counts for share groups. Only successful operations count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct QueueStats {
    /// The number of deliveries, including redeliveries.
    pub deliveries: u64,
    /// The number of records that were accepted.
    pub accepted: u64,
    /// The number of dead letters.
    pub dead_letters: u64,
}

/// Counts the records. Returns `None` if the run has no share groups.
pub(super) fn measure_queue(history: &History) -> Option<QueueStats> {
    let mut all_stats = None;
    for operation in &history.operations {
        let Action::Share(action) = &operation.action else { continue };
        let stats: &mut QueueStats = all_stats.get_or_insert_default();
        match action {
            ShareAction::Acquire(deliveries) => stats.deliveries += deliveries.len() as u64,
            ShareAction::Acknowledge { offsets, .. } if operation.outcome == Outcome::Ok => {
                let accepted = offsets.iter().filter(|(_, kind)| *kind == AcknowledgeType::Accept);
                stats.accepted += accepted.count() as u64;
            }
            ShareAction::DeadLetters(letters) => stats.dead_letters += letters.len() as u64,
            ShareAction::Acknowledge { .. } | ShareAction::Backoff { .. } | ShareAction::Lag(_) => {
            }
        }
    }
    all_stats
}
