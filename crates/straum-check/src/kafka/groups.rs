//! The consumer groups of a run: their protocols, and how many members they have.

use super::client::Client;
use super::member::GroupProtocol;
use super::member::classic::ClassicProtocol;
use super::member::consumer::ConsumerProtocol;
use super::requests::consumer_groups;
use super::run::{SESSION, SharedRun};

/// The largest number of members of all groups together, unless that leaves a group fewer than two.
const MAX_MEMBERS: usize = 60;

/// A consumer group. It reads the topic with the same number.
#[derive(Clone, Debug)]
pub(super) struct Group {
    pub(super) number: u32,
    pub(super) name: String,
    /// Whether the broker assigns the partitions (KIP-848).
    pub(super) is_assigned_by_broker: bool,
}

impl Group {
    pub(super) fn protocol(&self, run: &SharedRun) -> Box<dyn GroupProtocol> {
        let partitions = run.topics.partitions(&run.topics.of_group(self.number));
        if self.is_assigned_by_broker {
            let topic = run.topics.names[self.number as usize].clone();
            Box::new(ConsumerProtocol::new(self.name.clone(), topic))
        } else {
            Box::new(ClassicProtocol::new(self.name.clone(), partitions, SESSION))
        }
    }
}

/// The groups of a run. Every second one has the newer protocol, if the broker has it.
pub(super) fn groups(run: &SharedRun) -> Vec<Group> {
    let has_newer = Client::new(run).serves(&consumer_groups::NEEDED);
    let group = |number| Group {
        number,
        name: format!("{}-g{number}", run.topics.prefix),
        // Every second topic is compacted. So of four groups, each has another pair of protocol and topic.
        is_assigned_by_broker: has_newer && (number + number / 2) % 2 == 1,
    };
    (0..run.topics.groups).map(group).collect()
}

/// The number of members of each group, if there are so many clients of each kind.
pub(super) fn members(clients: usize, groups: u32) -> usize {
    clients.min((MAX_MEMBERS / groups.max(1) as usize).max(2))
}
