//! The consumer groups of a run, with their rebalance protocols and sizes.

use super::rebalance::GroupProtocol;
use super::rebalance::classic::ClassicProtocol;
use super::rebalance::consumer::ConsumerProtocol;
use crate::kafka::client::Client;
use crate::kafka::state::{SESSION_TIMEOUT, SharedRunState};
use crate::kafka::wire::requests::consumer_groups;

/// The maximum total number of members across all groups.
const MAX_MEMBERS: usize = 60;

/// The size below which [`MAX_MEMBERS`] does not reduce a group, because a rebalance needs two.
const MIN_LIMITED_GROUP_SIZE: usize = 2;

/// A consumer group. Group *n* consumes topic *n*.
#[derive(Clone, Debug)]
pub(crate) struct ConsumerGroup {
    pub(crate) number: u32,
    pub(crate) name: String,
    /// Whether the group uses the consumer protocol (KIP-848), in which the broker assigns
    /// partitions.
    pub(super) uses_consumer_protocol: bool,
}

impl ConsumerGroup {
    pub(super) fn new_protocol(&self, run: &SharedRunState) -> Box<dyn GroupProtocol> {
        let partitions = run.topics.partitions(&run.topics.group_keys(self.number));
        if self.uses_consumer_protocol {
            let topic = run.topics.names[self.number as usize].clone();
            Box::new(ConsumerProtocol::new(self.name.clone(), topic))
        } else {
            Box::new(ClassicProtocol::new(self.name.clone(), partitions, SESSION_TIMEOUT))
        }
    }
}

/// Returns the groups of a run. Half of them use the consumer protocol if the broker supports it.
pub(crate) fn plan_groups(run: &SharedRunState) -> Vec<ConsumerGroup> {
    let has_consumer_protocol = Client::new(run).supports_apis(&consumer_groups::REQUIRED_APIS);
    let group = |number| ConsumerGroup {
        number,
        name: format!("{}-g{number}", run.topics.prefix),
        // Odd topics are compacted, so four groups cover every combination of protocol and cleanup
        // policy.
        uses_consumer_protocol: has_consumer_protocol && (number + number / 2) % 2 == 1,
    };
    (0..run.topics.groups).map(group).collect()
}

/// Returns the number of members per group, given the number of clients of each kind.
pub(crate) fn members_per_group(clients: usize, groups: u32) -> usize {
    let limit = MAX_MEMBERS / groups.max(1) as usize;
    clients.min(limit.max(MIN_LIMITED_GROUP_SIZE))
}
