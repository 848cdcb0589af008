//! Checks that the admin requests of each topic are linearizable: `nonlinearizable-topic`.
//!
//! The search is that of Wing and Gong with Lowe's memoization, as in Knossos and Porcupine.

use std::collections::{BTreeMap, HashSet};

use super::findings::AnomalyCollector;
use super::labels::Labels;
use super::names::AnomalyName;
use crate::history::{
    Action, AdminRequest, History, INVALID_PARTITIONS, METADATA_LAG, Operation, Outcome,
    TOPIC_ALREADY_EXISTS, UNKNOWN_TOPIC_OR_PARTITION,
};
use crate::time::Nanos;

/// The largest number of partial linearizations that are explored for one topic.
const MAX_EXPLORED: usize = 200_000;

/// None while the topic does not exist.
type State<'h> = Option<Topic<'h>>;

#[derive(Clone, PartialEq, Eq, Hash)]
struct Topic<'h> {
    partitions: i32,
    configs: BTreeMap<&'h str, &'h str>,
}

/// A request, with the interval in which it took effect.
struct Call<'h> {
    index: usize,
    request: &'h AdminRequest,
    from_ns: Nanos,
    /// The time and the error code of the response. None if the request may take effect at any later time, or never.
    response: Option<(Nanos, i64)>,
}

enum Search {
    Linearizable,
    /// The longest linearization cannot go on with this operation.
    StuckAt(usize),
    LimitReached,
}

/// Returns false if the search reached its limit for some topic.
pub(super) fn check<'h>(history: &'h History, findings: &mut AnomalyCollector<'h>) -> bool {
    let mut topics: BTreeMap<&str, Vec<Call<'_>>> = BTreeMap::new();
    for (index, operation) in history.operations.iter().enumerate() {
        if let Action::Admin { topic, request } = &operation.action {
            topics.entry(topic).or_default().extend(Call::new(history, index, request));
        }
    }
    let mut is_complete = true;
    for (topic, calls) in topics {
        match search(&calls) {
            Search::Linearizable => {}
            Search::LimitReached => is_complete = false,
            Search::StuckAt(stuck) => {
                let until_ns = history.operations[stuck].completed_ns;
                let before = calls.iter().map(|call| call.index);
                let before = before.filter(|&it| history.operations[it].invoked_ns <= until_ns);
                let evidence: Vec<_> = before.collect();
                findings.add(AnomalyName::NonlinearizableTopic, None, &evidence, || {
                    let by = Labels(history).operation(stuck);
                    format!(
                        "topic {topic:?}: no order of its requests explains the response to {by}"
                    )
                });
            }
        }
    }
    is_complete
}

impl<'h> Call<'h> {
    /// None for a read without a response, which says nothing.
    fn new(history: &History, index: usize, request: &'h AdminRequest) -> Option<Self> {
        let operation = &history.operations[index];
        let response = match &operation.outcome {
            Outcome::Ok => Some((operation.completed_ns, 0)),
            Outcome::Fail(error) => Some((operation.completed_ns, error.code)),
            Outcome::Info(_) if request.is_read() => return None,
            Outcome::Info(_) => None,
        };
        let from_ns = if request.is_read() {
            oldest_visible(history, operation)
        } else {
            operation.invoked_ns
        };
        Some(Self { index, request, from_ns, response })
    }

    /// Whether the request is a read or was rejected.
    fn changes_nothing(&self) -> bool {
        self.request.is_read() || self.response.is_some_and(|(_, code)| code != 0)
    }

    /// Runs the request on the model. None if the response would have been another one.
    fn apply(&self, before: &State<'h>) -> Option<State<'h>> {
        let mut after = before.clone();
        let code = match (self.request, &mut after) {
            (AdminRequest::CreateTopic { .. }, Some(_)) => TOPIC_ALREADY_EXISTS,
            (&AdminRequest::CreateTopic { partitions }, None) => {
                after = Some(Topic { partitions, configs: BTreeMap::new() });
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
        // An indefinite request that was rejected is the same as one that never ran.
        let expected = self.response.map_or(0, |(_, code)| code);
        (i64::from(code) == expected).then_some(after)
    }
}

/// The earliest time whose state a read may return. A broker answers from a cache, which a fault may delay without limit.
fn oldest_visible(history: &History, read: &Operation) -> Nanos {
    let since_ns = read.invoked_ns.saturating_sub(METADATA_LAG);
    let mut faults = history.faults.iter().filter(|fault| fault.group.is_none());
    let is_disturbed = faults.any(|fault| {
        fault.from_ns <= read.completed_ns && fault.until_ns.is_none_or(|until| until >= since_ns)
    });
    if is_disturbed { 0 } else { since_ns }
}

fn search(calls: &[Call<'_>]) -> Search {
    // A partial linearization is known by the calls that it contains and the state after them.
    let mut stack = vec![(vec![false; calls.len()], None)];
    let mut explored = HashSet::new();
    let mut furthest = (0, 0);
    while let Some((done, topic)) = stack.pop() {
        let open = || calls.iter().enumerate().filter(|(at, _)| !done[*at]);
        let responses = open().filter_map(|(_, call)| Some((call.response?.0, call.index)));
        let Some((deadline_ns, due)) = responses.min() else { return Search::Linearizable };
        furthest = furthest.max((deadline_ns, due));
        let possible = open().filter(|(_, call)| call.from_ns <= deadline_ns);
        let mut next: Vec<_> =
            possible.filter_map(|(at, call)| Some((at, call.apply(&topic)?))).collect();
        // Taking a call that changes nothing excludes no order of the others, so there is no need to branch.
        if let Some(position) = next.iter().position(|(at, _)| calls[*at].changes_nothing()) {
            next = vec![next.swap_remove(position)];
        }
        for (at, topic) in next {
            let mut done = done.clone();
            done[at] = true;
            if explored.insert((done.clone(), topic.clone())) {
                stack.push((done, topic));
            }
        }
        if explored.len() > MAX_EXPLORED {
            return Search::LimitReached;
        }
    }
    Search::StuckAt(furthest.1)
}
