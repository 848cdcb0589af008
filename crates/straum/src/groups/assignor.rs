//! Server-side partition assignors for consumer groups (KIP-848). Each partition is assigned to
//! exactly one subscriber of its topic.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;

use uuid::Uuid;

/// A topic id and a partition number.
pub type PartitionId = (Uuid, i32);

/// The number of partitions of each topic.
pub type PartitionCounts = BTreeMap<Uuid, u32>;

/// A partition assignment strategy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Assignor {
    /// Balances partition counts across members, and keeps existing assignments where possible.
    #[default]
    Uniform,
    /// Gives each member a contiguous range of each topic. Topics with the same partition count are
    /// divided in the same way.
    Range,
}

impl Assignor {
    /// Returns the assignor's name in the Kafka protocol.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// Returns the assignor with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Uniform, Self::Range].into_iter().find(|assignor| assignor.name() == name)
    }
}

/// A member's subscription and assignment, as input to an assignor.
#[derive(Clone, Debug, Default)]
pub struct Subscriber {
    /// The topics that the member subscribes to.
    pub topics: Rc<PartitionCounts>,
    /// The member's partitions. [`assign`] replaces them.
    pub partitions: BTreeSet<PartitionId>,
}

/// Assigns the partitions of `topics` to the members that subscribe to them.
pub fn assign(assignor: Assignor, members: &mut [Subscriber], topics: &PartitionCounts) {
    match assignor {
        Assignor::Uniform => assign_uniform(members, topics),
        Assignor::Range => assign_range(members, topics),
    }
}

fn topic_partitions(topic: Uuid, count: u32) -> impl Iterator<Item = PartitionId> {
    (0..count).filter_map(move |number| Some((topic, i32::try_from(number).ok()?)))
}

fn topic_subscribers(members: &[Subscriber], topic: Uuid) -> Vec<usize> {
    (0..members.len()).filter(|member| members[*member].topics.contains_key(&topic)).collect()
}

fn assign_range(members: &mut [Subscriber], topics: &PartitionCounts) {
    for member in members.iter_mut() {
        member.partitions.clear();
    }
    for (topic, count) in topics {
        let subscribers = topic_subscribers(members, *topic);
        for (number, partition) in topic_partitions(*topic, *count).enumerate() {
            // The remainder is spread over the subscribers, starting with the first.
            let index = number * subscribers.len() / *count as usize;
            if let Some(subscriber) = subscribers.get(index) {
                members[*subscriber].partitions.insert(partition);
            }
        }
    }
}

fn assign_uniform(members: &mut [Subscriber], topics: &PartitionCounts) {
    let mut owners = drop_invalid_assignments(members, topics);
    let mut loads = MemberLoads::new(members);
    for (topic, count) in topics {
        for partition in topic_partitions(*topic, *count) {
            if let Entry::Vacant(owner) = owners.entry(partition)
                && let Some(least_loaded) = loads.least_loaded(members, *topic)
            {
                owner.insert(least_loaded);
                members[least_loaded].partitions.insert(partition);
                loads.adjust(least_loaded, 1);
            }
        }
    }
    while balance(members, topics, &mut owners, &mut loads) {}
}

/// Removes partitions that no longer exist or whose topic the member no longer subscribes to.
/// Returns the owners of the remaining partitions.
fn drop_invalid_assignments(
    members: &mut [Subscriber],
    topics: &PartitionCounts,
) -> HashMap<PartitionId, usize> {
    let mut owners = HashMap::new();
    for (index, member) in members.iter_mut().enumerate() {
        let Subscriber { topics: subscribed, partitions } = member;
        partitions.retain(|(topic, number)| {
            let count = topics.get(topic).filter(|_| subscribed.contains_key(topic));
            let exists = count.is_some_and(|count| i64::from(*number) < i64::from(*count));
            exists && owners.insert((*topic, *number), index).is_none()
        });
    }
    owners
}

/// Moves partitions to subscribers that have at least two fewer than the owner. Returns whether any
/// partition moved.
fn balance(
    members: &mut [Subscriber],
    topics: &PartitionCounts,
    owners: &mut HashMap<PartitionId, usize>,
    loads: &mut MemberLoads,
) -> bool {
    let mut has_moved = false;
    for (topic, count) in topics {
        for partition in topic_partitions(*topic, *count) {
            let Some(least_loaded) = loads.least_loaded(members, *topic) else { break };
            let Some(owner) = owners.get_mut(&partition) else { break };
            if loads.counts[*owner] > loads.counts[least_loaded] + 1 {
                members[*owner].partitions.remove(&partition);
                members[least_loaded].partitions.insert(partition);
                loads.adjust(*owner, -1);
                loads.adjust(least_loaded, 1);
                *owner = least_loaded;
                has_moved = true;
            }
        }
    }
    has_moved
}

/// The number of partitions that each member has.
struct MemberLoads {
    counts: Vec<usize>,
    /// Pairs of a partition count and a member index, lowest count first.
    order: BTreeSet<(usize, usize)>,
}

impl MemberLoads {
    fn new(members: &[Subscriber]) -> Self {
        let counts: Vec<_> = members.iter().map(|member| member.partitions.len()).collect();
        let order = counts.iter().copied().zip(0..).collect();
        Self { counts, order }
    }

    /// Returns the subscriber of a topic that has the fewest partitions. The search is short,
    /// because most members subscribe to the same topics.
    fn least_loaded(&self, members: &[Subscriber], topic: Uuid) -> Option<usize> {
        let mut subscribers =
            self.order.iter().filter(|(_, member)| members[*member].topics.contains_key(&topic));
        subscribers.next().map(|(_, member)| *member)
    }

    fn adjust(&mut self, member: usize, delta: isize) {
        let count = &mut self.counts[member];
        self.order.remove(&(*count, member));
        *count = count.saturating_add_signed(delta);
        self.order.insert((*count, member));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn topic_id(number: u128) -> Uuid {
        Uuid::from_u128(number)
    }

    #[test]
    fn range_assignor_copartitions_equal_sized_topics() {
        let topics = BTreeMap::from([(topic_id(1), 5), (topic_id(2), 5)]);
        let member = Subscriber { topics: Rc::new(topics.clone()), ..Subscriber::default() };
        let mut members = vec![member; 2];
        assign(Assignor::Range, &mut members, &topics);
        let numbers = |member: &Subscriber, topic_number: u128| -> Vec<i32> {
            let of_topic = member.partitions.iter().filter(|(id, _)| *id == topic_id(topic_number));
            of_topic.map(|(_, number)| *number).collect()
        };
        for topic_number in [1, 2] {
            assert_eq!(numbers(&members[0], topic_number), [0, 1, 2]);
            assert_eq!(numbers(&members[1], topic_number), [3, 4]);
        }
    }

    #[test]
    fn uniform_assignor_moves_partitions_only_to_new_member() {
        let topics = BTreeMap::from([(topic_id(1), 9)]);
        let member = Subscriber { topics: Rc::new(topics.clone()), ..Subscriber::default() };
        let mut members = vec![member.clone(), member.clone()];
        assign(Assignor::Uniform, &mut members, &topics);
        let before = members.clone();
        members.push(member);
        assign(Assignor::Uniform, &mut members, &topics);
        assert!(members.iter().all(|member| member.partitions.len() == 3));
        assert!((0..2).all(|index| members[index].partitions.is_subset(&before[index].partitions)));
    }

    proptest! {
        #[test]
        fn assignment_is_complete_exclusive_and_balanced(
            counts in prop::collection::vec(0_u32..8, 1..5),
            subscriptions in prop::collection::vec(prop::collection::btree_set(0_u128..5, 0..5), 1..6),
            later in prop::collection::vec(prop::collection::btree_set(0_u128..5, 0..5), 1..6),
            is_range: bool,
        ) {
            let topics: BTreeMap<_, _> = (0..).map(topic_id).zip(counts).collect();
            let assignor = if is_range { Assignor::Range } else { Assignor::Uniform };
            let mut members: Vec<Subscriber> = Vec::new();
            for subscriptions in [subscriptions, later] {
                members.resize(subscriptions.len(), Subscriber::default());
                for (member, subscribed) in members.iter_mut().zip(subscriptions) {
                    member.topics = Rc::new(subscribed.into_iter().map(|id| (topic_id(id), 1)).collect());
                }
                assign(assignor, &mut members, &topics);
                for (topic, count) in &topics {
                    let subscribers = topic_subscribers(&members, *topic);
                    for partition in topic_partitions(*topic, *count) {
                        let is_owner = |index: &usize| members[*index].partitions.contains(&partition);
                        let owners: Vec<_> = (0..members.len()).filter(is_owner).collect();
                        prop_assert_eq!(owners.len(), usize::from(!subscribers.is_empty()));
                        let Some(owner) = owners.first() else { continue };
                        prop_assert!(subscribers.contains(owner));
                        let load = |index: &usize| members[*index].partitions.len();
                        let min_load = subscribers.iter().map(load).min().unwrap();
                        prop_assert!(is_range || load(owner) <= min_load + 1);
                    }
                }
                let assigned: usize = members.iter().map(|member| member.partitions.len()).sum();
                prop_assert!(assigned <= topics.values().sum::<u32>() as usize);
            }
        }
    }
}
