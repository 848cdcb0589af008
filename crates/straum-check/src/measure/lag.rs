//! The realtime lag of polls: the age of the first message that a poll missed.
//!
//! The definition follows `realtime-lag` in Jepsen's `kafka` workload and is conservative. It
//! measures from the time a later offset was known to exist until the poll's invocation, not its
//! completion.

use serde::Serialize;

use super::to_millis;
use crate::history::end_offsets::EndOffsetTimeline;
use crate::history::{Action, History, KeyId, Offset, Operation, Outcome};
use crate::time::Nanos;

/// The poll with the highest lag in a run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct WorstLag {
    /// The age of the oldest message that the poll missed.
    pub lag_ms: f64,
    /// The poll, as an index into the history's operations.
    pub operation: usize,
    /// The key on which the poll lagged.
    pub key: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PollLag {
    pub(super) operation: usize,
    pub(super) key: KeyId,
    pub(super) lag_ns: Nanos,
}

/// Returns the lag of every successful poll on its most lagging key. The final polls are excluded
/// because they start from the beginning.
pub(super) fn poll_lags(history: &History) -> Vec<PollLag> {
    let end_offsets = EndOffsetTimeline::new(history, Operation::message_end_offsets);
    let polls = history.operations.iter().enumerate().filter(|(_, operation)| !operation.is_final);
    polls.filter_map(|(index, operation)| poll_lag(&end_offsets, index, operation)).collect()
}

/// Returns the highest lag, or `None` if no poll lagged.
pub(super) fn worst_lag(history: &History, lags: &[PollLag]) -> Option<WorstLag> {
    let worst = lags.iter().max_by_key(|lag| lag.lag_ns).filter(|lag| lag.lag_ns > 0)?;
    Some(WorstLag {
        lag_ms: to_millis(worst.lag_ns),
        operation: worst.operation,
        key: history.keys.get(worst.key as usize)?.clone(),
    })
}

/// Returns the lag of an operation on its most lagging key, if it is a successful poll.
fn poll_lag(end_offsets: &EndOffsetTimeline, index: usize, poll: &Operation) -> Option<PollLag> {
    let Action::Poll { from, messages } = &poll.action else { return None };
    if poll.outcome != Outcome::Ok {
        return None;
    }
    let lag_on = |key: KeyId, requested: Offset| {
        let polled =
            messages.iter().filter(|(log_key, _)| *log_key == key).flat_map(|(_, polled)| polled);
        let position =
            polled.map(|(offset, _)| offset.saturating_add(1)).fold(requested, Offset::max);
        if requested == 0 && position > 0 {
            return 0; // Reading from the beginning, like the final polls.
        }
        let missed = end_offsets.first_above(key, position);
        missed.map_or(0, |end| poll.invoked_ns.saturating_sub(end.observed_ns))
    };
    let lags = from.iter().map(|&(key, requested)| PollLag {
        operation: index,
        key,
        lag_ns: lag_on(key, requested),
    });
    lags.max_by_key(|lag| (lag.lag_ns, lag.key))
}
