//! Determines which records of a compacted log may have been superseded by a later record with the
//! same key, and the earliest time this could have happened.

use std::collections::{HashMap, HashSet};

use super::log::ObservedLog;
use crate::history::{History, Offset, Outcome};
use crate::time::Nanos;

/// Sets `superseded_ns` on every message that may have been superseded.
pub(super) fn mark_superseded(history: &History, log: &mut ObservedLog<'_>) {
    let unobserved = highest_unobserved_offset(log);
    let mut unplaced = records_without_offset(history, log);
    // For each record key, the earliest send time among records at higher offsets.
    let mut later: HashMap<u32, Nanos> = HashMap::new();
    let add = |later: &mut HashMap<u32, Nanos>, key, sent: Nanos| {
        let earliest = later.entry(key).or_insert(sent);
        *earliest = sent.min(*earliest);
    };
    for placement in log.placements.iter().rev() {
        if unobserved.is_some_and(|unobserved| unobserved > placement.offset) {
            // A record without an offset may be at the unobserved offset, above this placement.
            unplaced.drain(..).for_each(|record| add(&mut later, record.key, record.sent_ns));
        }
        let message = &mut log.messages[placement.message];
        let (Some(record), Some(send)) = (message.record, message.send) else { continue };
        let sent_ns = history.operations[send].invoked_ns;
        message.superseded_ns =
            later.get(&record.key).map(|later_sent_ns| sent_ns.max(*later_sent_ns));
        add(&mut later, record.key, sent_ns);
    }
}

struct UnplacedRecord {
    key: u32,
    sent_ns: Nanos,
}

/// Returns each record that may be in the log at an unknown offset.
fn records_without_offset(history: &History, log: &ObservedLog<'_>) -> Vec<UnplacedRecord> {
    let placed: HashSet<usize> = log.placements.iter().map(|placement| placement.message).collect();
    let unplaced = log.messages.iter().enumerate().filter(|(id, _)| !placed.contains(id));
    let sent = unplaced.filter_map(|(_, message)| {
        let send = &history.operations[message.send?];
        let may_exist = !matches!(send.outcome, Outcome::Fail(_));
        may_exist.then_some(UnplacedRecord { key: message.record?.key, sent_ns: send.invoked_ns })
    });
    sent.collect()
}

/// Returns the highest offset with no known message. A record with an unknown offset can only be at
/// or below it.
fn highest_unobserved_offset(log: &ObservedLog<'_>) -> Option<Offset> {
    let mut candidate = log.end.saturating_sub(1);
    for placement in log.placements.iter().rev() {
        if placement.offset < candidate {
            break;
        }
        candidate = placement.offset.saturating_sub(1);
    }
    (candidate >= 0).then_some(candidate)
}
