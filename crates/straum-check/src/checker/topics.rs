//! Checks that the admin requests of each topic are linearizable: `nonlinearizable-topic`.
//!
//! Uses the Wing and Gong search with Lowe's memoization, like Knossos and Porcupine.

use std::collections::{BTreeMap, HashSet};

use super::findings::AnomalyCollector;
use super::kinds::AnomalyKind;
use super::labels::HistoryLabels;
use crate::history::{
    Action, AdminRequest, History, INVALID_PARTITIONS, METADATA_LAG, Operation, Outcome,
    TOPIC_ALREADY_EXISTS, UNKNOWN_TOPIC_OR_PARTITION,
};
use crate::time::Nanos;

/// Maximum number of partial linearizations explored per topic.
const MAX_EXPLORED: usize = 200_000;

/// The model's state: `None` while the topic does not exist.
type TopicState<'h> = Option<TopicModel<'h>>;

#[derive(Clone, PartialEq, Eq, Hash)]
struct TopicModel<'h> {
    partitions: i32,
    configs: BTreeMap<&'h str, &'h str>,
}

/// An admin request and the interval in which it may have taken effect.
struct AdminCall<'h> {
    index: usize,
    request: &'h AdminRequest,
    from_ns: Nanos,
    /// `None` if the request may take effect at any later time, or never.
    response: Option<AdminResponse>,
}

#[derive(Clone, Copy)]
struct AdminResponse {
    at_ns: Nanos,
    code: i64,
}

/// A partial linearization. The order of its calls does not matter, only the resulting state.
#[derive(Clone, PartialEq, Eq, Hash)]
struct PartialLinearization<'h> {
    /// Whether each call is included.
    is_linearized: Vec<bool>,
    topic: TopicState<'h>,
}

/// The time by which an operation must have taken effect.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Deadline {
    at_ns: Nanos,
    operation: usize,
}

enum LinearizationResult {
    Linearizable,
    /// The longest partial linearization cannot be extended with this operation.
    StuckAt(usize),
    LimitReached,
}

/// Checks every topic. Returns `false` if any search reached its limit.
pub(super) fn check<'h>(history: &'h History, findings: &mut AnomalyCollector<'h>) -> bool {
    let mut topics: BTreeMap<&str, Vec<AdminCall<'_>>> = BTreeMap::new();
    for (index, operation) in history.operations.iter().enumerate() {
        if let Action::Admin { topic, request } = &operation.action {
            topics.entry(topic).or_default().extend(AdminCall::new(history, index, request));
        }
    }
    let mut is_complete = true;
    for (topic, calls) in topics {
        match search_linearization(&calls) {
            LinearizationResult::Linearizable => {}
            LinearizationResult::LimitReached => is_complete = false,
            LinearizationResult::StuckAt(stuck) => {
                let until_ns = history.operations[stuck].completed_ns;
                let before = calls.iter().map(|call| call.index);
                let before =
                    before.filter(|&index| history.operations[index].invoked_ns <= until_ns);
                let evidence: Vec<_> = before.collect();
                findings.add(AnomalyKind::NonlinearizableTopic, None, &evidence, || {
                    let op_label = HistoryLabels(history).format_operation(stuck);
                    format!(
                        "topic {topic:?}: no linearization of its requests explains the response \
                         to {op_label}"
                    )
                });
            }
        }
    }
    is_complete
}

impl<'h> AdminCall<'h> {
    /// Returns `None` for an indeterminate read, which constrains nothing.
    fn new(history: &History, index: usize, request: &'h AdminRequest) -> Option<Self> {
        let operation = &history.operations[index];
        let response = match &operation.outcome {
            Outcome::Ok => Some(AdminResponse { at_ns: operation.completed_ns, code: 0 }),
            Outcome::Fail(error) => {
                Some(AdminResponse { at_ns: operation.completed_ns, code: error.code })
            }
            Outcome::Info(_) if request.is_read() => return None,
            Outcome::Info(_) => None,
        };
        let from_ns = if request.is_read() {
            oldest_visible_time(history, operation)
        } else {
            operation.invoked_ns
        };
        Some(Self { index, request, from_ns, response })
    }

    /// Returns whether the request is a read or was rejected.
    fn changes_nothing(&self) -> bool {
        self.request.is_read() || self.response.is_some_and(|response| response.code != 0)
    }

    /// Applies the request to the model. Returns `None` if the model's response differs from the
    /// observed one.
    fn apply(&self, before: &TopicState<'h>) -> Option<TopicState<'h>> {
        let mut after = before.clone();
        let code = match (self.request, &mut after) {
            (AdminRequest::CreateTopic { .. }, Some(_)) => TOPIC_ALREADY_EXISTS,
            (&AdminRequest::CreateTopic { partitions }, None) => {
                after = Some(TopicModel { partitions, configs: BTreeMap::new() });
                0
            }
            (_, None) => UNKNOWN_TOPIC_OR_PARTITION,
            (&AdminRequest::CreatePartitions { count }, Some(topic))
                if count > topic.partitions =>
            {
                topic.partitions = count;
                0
            }
            (AdminRequest::CreatePartitions { .. }, Some(_)) => INVALID_PARTITIONS,
            (AdminRequest::SetConfig { name, value }, Some(topic)) => {
                topic.configs.insert(name, value);
                0
            }
            (AdminRequest::DeleteTopic, Some(_)) => {
                after = None;
                0
            }
            (AdminRequest::Metadata { partitions }, Some(topic)) => {
                (*partitions == topic.partitions).then_some(0)?
            }
            (AdminRequest::DescribeConfigs { configs }, Some(topic)) => {
                let configs = configs.iter().map(|(name, value)| (&**name, &**value));
                configs.eq(topic.configs.clone()).then_some(0)?
            }
        };
        // An indeterminate request that was rejected is equivalent to one that never ran.
        let expected = self.response.map_or(0, |response| response.code);
        (i64::from(code) == expected).then_some(after)
    }
}

/// Returns the time of the oldest state that a read may observe. Brokers serve metadata from a
/// cache, which a fault can leave arbitrarily stale.
fn oldest_visible_time(history: &History, read: &Operation) -> Nanos {
    let since_ns = read.invoked_ns.saturating_sub(METADATA_LAG);
    let mut faults = history.faults.iter().filter(|fault| fault.group.is_none());
    let overlaps_fault = faults.any(|fault| {
        fault.from_ns <= read.completed_ns && fault.until_ns.is_none_or(|until| until >= since_ns)
    });
    if overlaps_fault { 0 } else { since_ns }
}

fn search_linearization(calls: &[AdminCall<'_>]) -> LinearizationResult {
    let mut stack =
        vec![PartialLinearization { is_linearized: vec![false; calls.len()], topic: None }];
    let mut explored = HashSet::new();
    let mut furthest = Deadline::default();
    while let Some(PartialLinearization { is_linearized, topic }) = stack.pop() {
        let pending = || calls.iter().enumerate().filter(|(index, _)| !is_linearized[*index]);
        let deadlines = pending().filter_map(|(_, call)| {
            Some(Deadline { at_ns: call.response?.at_ns, operation: call.index })
        });
        let Some(deadline) = deadlines.min() else {
            return LinearizationResult::Linearizable;
        };
        furthest = furthest.max(deadline);

        // The next call must have started before the earliest pending response.
        let possible = pending().filter(|(_, call)| call.from_ns <= deadline.at_ns);
        let mut next: Vec<_> =
            possible.filter_map(|(index, call)| Some((index, call.apply(&topic)?))).collect();
        // A call that changes nothing does not constrain the order of the others, so there is no
        // need to branch.
        if let Some(position) = next.iter().position(|(index, _)| calls[*index].changes_nothing()) {
            next = vec![next.swap_remove(position)];
        }

        for (index, topic) in next {
            let mut extended = PartialLinearization { is_linearized: is_linearized.clone(), topic };
            extended.is_linearized[index] = true;
            if explored.insert(extended.clone()) {
                stack.push(extended);
            }
        }
        if explored.len() > MAX_EXPLORED {
            return LinearizationResult::LimitReached;
        }
    }
    LinearizationResult::StuckAt(furthest.operation)
}
