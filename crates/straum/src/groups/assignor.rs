//! The assignment of partitions to the members of a consumer group (KIP-848). Each partition goes to one subscriber of its topic.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;

use uuid::Uuid;

/// A partition: the id of its topic, and its number.
pub type Partition = (Uuid, i32);

/// The number of partitions of each topic.
pub type PartitionCounts = BTreeMap<Uuid, u32>;

/// A strategy to assign partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Assignor {
    /// Members get about equally many partitions, and keep most of those that they have.
    #[default]
    Uniform,
    /// Each member gets a range of each topic. Topics with equally many partitions are divided alike.
    Range,
}

impl Assignor {
    /// The assignor's name in Kafka's protocol.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// The assignor with this name.
    pub fn of(name: &str) -> Option<Self> {
        [Self::Uniform, Self::Range].into_iter().find(|assignor| assignor.name() == name)
    }
}

/// A member, as an assignor sees it.
#[derive(Clone, Debug, Default)]
pub struct Subscriber {
    /// The topics to which the member subscribes.
    pub topics: Rc<PartitionCounts>,
    /// The member's partitions. [`assign`] replaces them.
    pub partitions: BTreeSet<Partition>,
}

/// Assigns the partitions of `topics` to the members that subscribe to them.
pub fn assign(assignor: Assignor, members: &mut [Subscriber], topics: &PartitionCounts) {
    match assignor {
        Assignor::Uniform => uniform(members, topics),
        Assignor::Range => range(members, topics),
    }
}

fn partitions(topic: Uuid, count: u32) -> impl Iterator<Item = Partition> {
    (0..count).filter_map(move |number| Some((topic, i32::try_from(number).ok()?)))
}

fn subscribers(members: &[Subscriber], topic: Uuid) -> Vec<usize> {
    (0..members.len()).filter(|member| members[*member].topics.contains_key(&topic)).collect()
}

fn range(members: &mut [Subscriber], topics: &PartitionCounts) {
    for member in members.iter_mut() {
        member.partitions.clear();
    }
    for (topic, count) in topics {
        let subscribers = subscribers(members, *topic);
        for (number, partition) in partitions(*topic, *count).enumerate() {
            // If the division leaves a rest, the first subscribers get one more.
            let at = number * subscribers.len() / *count as usize;
            if let Some(subscriber) = subscribers.get(at) {
                members[*subscriber].partitions.insert(partition);
            }
        }
    }
}

fn uniform(members: &mut [Subscriber], topics: &PartitionCounts) {
    let mut owners = retain_owned(members, topics);
    let mut loads = MemberLoads::of(members);
    for (topic, count) in topics {
        for partition in partitions(*topic, *count) {
            if let Entry::Vacant(owner) = owners.entry(partition)
                && let Some(least) = loads.least_loaded(members, *topic)
            {
                owner.insert(least);
                members[least].partitions.insert(partition);
                loads.change(least, 1);
            }
        }
    }
    while balance(members, topics, &mut owners, &mut loads) {}
}

/// Takes away partitions that no longer exist, or to whose topic the member no longer subscribes. Returns the owners of the others.
fn retain_owned(members: &mut [Subscriber], topics: &PartitionCounts) -> HashMap<Partition, usize> {
    let mut owners = HashMap::new();
    for (at, member) in members.iter_mut().enumerate() {
        let Subscriber { topics: subscribed, partitions } = member;
        partitions.retain(|(topic, number)| {
            let count = topics.get(topic).filter(|_| subscribed.contains_key(topic));
            let exists = count.is_some_and(|count| i64::from(*number) < i64::from(*count));
            exists && owners.insert((*topic, *number), at).is_none()
        });
    }
    owners
}

/// Moves partitions to subscribers that have at least two fewer than the owner. Returns whether any has moved.
fn balance(
    members: &mut [Subscriber],
    topics: &PartitionCounts,
    owners: &mut HashMap<Partition, usize>,
    loads: &mut MemberLoads,
) -> bool {
    let mut has_moved = false;
    for (topic, count) in topics {
        for partition in partitions(*topic, *count) {
            let Some(least) = loads.least_loaded(members, *topic) else { break };
            let Some(owner) = owners.get_mut(&partition) else { break };
            if loads.counts[*owner] > loads.counts[least] + 1 {
                members[*owner].partitions.remove(&partition);
                members[least].partitions.insert(partition);
                loads.change(*owner, -1);
                loads.change(least, 1);
                *owner = least;
                has_moved = true;
            }
        }
    }
    has_moved
}

/// The number of partitions that each member has.
struct MemberLoads {
    counts: Vec<usize>,
    /// Pairs of a count and a member, the lowest count first.
    order: BTreeSet<(usize, usize)>,
}

impl MemberLoads {
    fn of(members: &[Subscriber]) -> Self {
        let counts: Vec<_> = members.iter().map(|member| member.partitions.len()).collect();
        let order = counts.iter().copied().zip(0..).collect();
        Self { counts, order }
    }

    /// The subscriber of a topic that has the fewest partitions. As most members subscribe to the same topics, the search is short.
    fn least_loaded(&self, members: &[Subscriber], topic: Uuid) -> Option<usize> {
        let mut subscribers =
            self.order.iter().filter(|(_, member)| members[*member].topics.contains_key(&topic));
        subscribers.next().map(|(_, member)| *member)
    }

    fn change(&mut self, member: usize, by: isize) {
        let count = &mut self.counts[member];
        self.order.remove(&(*count, member));
        *count = count.saturating_add_signed(by);
        self.order.insert((*count, member));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn topic(number: u128) -> Uuid {
        Uuid::from_u128(number)
    }

    #[test]
    fn neighbours_of_equal_topics_go_together() {
        let topics = BTreeMap::from([(topic(1), 5), (topic(2), 5)]);
        let member = Subscriber { topics: Rc::new(topics.clone()), ..Subscriber::default() };
        let mut members = vec![member; 2];
        assign(Assignor::Range, &mut members, &topics);
        let numbers = |member: &Subscriber, wanted: u128| -> Vec<i32> {
            let of_topic = member.partitions.iter().filter(|(id, _)| *id == topic(wanted));
            of_topic.map(|(_, number)| *number).collect()
        };
        for wanted in [1, 2] {
            assert_eq!(numbers(&members[0], wanted), [0, 1, 2]);
            assert_eq!(numbers(&members[1], wanted), [3, 4]);
        }
    }

    #[test]
    fn a_newcomer_takes_its_share_and_nothing_else_moves() {
        let topics = BTreeMap::from([(topic(1), 9)]);
        let member = Subscriber { topics: Rc::new(topics.clone()), ..Subscriber::default() };
        let mut members = vec![member.clone(), member.clone()];
        assign(Assignor::Uniform, &mut members, &topics);
        let before = members.clone();
        members.push(member);
        assign(Assignor::Uniform, &mut members, &topics);
        assert!(members.iter().all(|member| member.partitions.len() == 3));
        assert!((0..2).all(|at| members[at].partitions.is_subset(&before[at].partitions)));
    }

    proptest! {
        #[test]
        fn each_partition_goes_to_one_subscriber_and_nobody_has_two_too_many(
            counts in prop::collection::vec(0_u32..8, 1..5),
            subscriptions in prop::collection::vec(prop::collection::btree_set(0_u128..5, 0..5), 1..6),
            later in prop::collection::vec(prop::collection::btree_set(0_u128..5, 0..5), 1..6),
            is_range: bool,
        ) {
            let topics: BTreeMap<_, _> = (0..).map(topic).zip(counts).collect();
            let assignor = if is_range { Assignor::Range } else { Assignor::Uniform };
            let mut members: Vec<Subscriber> = Vec::new();
            for subscriptions in [subscriptions, later] {
                members.resize(subscriptions.len(), Subscriber::default());
                for (member, subscribed) in members.iter_mut().zip(subscriptions) {
                    member.topics = Rc::new(subscribed.into_iter().map(|it| (topic(it), 1)).collect());
                }
                assign(assignor, &mut members, &topics);
                for (topic, count) in &topics {
                    let subscribers = subscribers(&members, *topic);
                    for partition in partitions(*topic, *count) {
                        let has = |at: &usize| members[*at].partitions.contains(&partition);
                        let owners: Vec<_> = (0..members.len()).filter(has).collect();
                        prop_assert_eq!(owners.len(), usize::from(!subscribers.is_empty()));
                        let Some(owner) = owners.first() else { continue };
                        prop_assert!(subscribers.contains(owner));
                        let load = |at: &usize| members[*at].partitions.len();
                        let least = subscribers.iter().map(load).min().unwrap();
                        prop_assert!(is_range || load(owner) <= least + 1);
                    }
                }
                let all: usize = members.iter().map(|member| member.partitions.len()).sum();
                prop_assert!(all <= topics.values().sum::<u32>() as usize);
            }
        }
    }
}
