//! Server-side partition assignors for consumer groups (KIP-848). Each partition is assigned to
//! exactly one subscriber of its topic.

use std::collections::BTreeSet;
use std::iter::repeat_n;

use foldhash::HashMap;
use straum_protocol::convert::lossless_cast;
use uuid::Uuid;

use super::partitions::{PartitionRange, PartitionSet};
use super::work::{PlanError, WorkBudget};

/// The owner of a partition that has none.
const UNASSIGNED: u16 = u16::MAX;

/// The work to change a member's load.
const MOVE_WORK: usize = 15;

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

/// Who subscribes to what. Members with the same topics form a class.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    pub(super) topics: Vec<SubscribedTopic>,
    /// The indexes of each class's members. Each member is in exactly one.
    pub(super) classes: Vec<Vec<usize>>,
}

/// A topic with at least one subscriber.
#[derive(Debug)]
pub(super) struct SubscribedTopic {
    pub(super) id: Uuid,
    pub(super) partitions: u16,
    /// The indexes of the classes that subscribe to it, sorted.
    pub(super) classes: Vec<u16>,
}

/// Returns each member's partitions, given its `previous` ones. If the budget runs out during
/// balancing, the assignment is complete but uneven.
pub(super) fn assign(
    assignor: Assignor,
    subscriptions: &Subscriptions,
    previous: &[&PartitionSet],
    budget: &mut WorkBudget,
) -> Result<Vec<PartitionSet>, PlanError> {
    let topics = &subscriptions.topics;
    budget.spend(topics.iter().map(|topic| 30 + usize::from(topic.partitions)).sum())?;
    let owners = match assignor {
        Assignor::Uniform => assign_uniform(subscriptions, previous, budget)?,
        Assignor::Range => assign_range(subscriptions, budget)?,
    };
    let mut ranges = vec![Vec::new(); previous.len()];
    for (topic, owners) in topics.iter().zip(owners) {
        let mut start = 0;
        for same in owners.chunk_by(u16::eq) {
            budget.spend(5).ok();
            let end = start + lossless_cast::<_, u16>(same.len());
            ranges[usize::from(same[0])].push(PartitionRange {
                topic: topic.id,
                start,
                end,
                epoch: 0,
            });
            start = end;
        }
    }
    Ok(ranges.into_iter().map(PartitionSet::new).collect())
}

/// The index of the member that owns each partition of each topic.
type Owners = Vec<Vec<u16>>;

fn assign_range(
    Subscriptions { topics, classes }: &Subscriptions,
    budget: &mut WorkBudget,
) -> Result<Owners, PlanError> {
    let mut alike = HashMap::<&[u16], Vec<usize>>::default();
    for (index, topic) in topics.iter().enumerate() {
        alike.entry(&topic.classes).or_default().push(index);
    }
    let mut owners = vec![Vec::new(); topics.len()];
    for (subscribed, indexes) in alike {
        let members = subscribed.iter().flat_map(|class| &classes[usize::from(*class)]);
        let mut members: Vec<u16> = members.map(|member| lossless_cast(*member)).collect();
        budget.spend(2 * members.len())?;
        members.sort_unstable();
        for index in indexes {
            // As in Kafka, the first subscribers get one more partition each.
            let count = usize::from(topics[index].partitions);
            let share = |rank| count / members.len() + usize::from(rank < count % members.len());
            let ranks = members.iter().take(count).enumerate();
            owners[index] =
                ranks.flat_map(|(rank, member)| repeat_n(*member, share(rank))).collect();
        }
    }
    Ok(owners)
}

fn assign_uniform(
    subscriptions: &Subscriptions,
    previous: &[&PartitionSet],
    budget: &mut WorkBudget,
) -> Result<Owners, PlanError> {
    let (mut loads, kept) = keep_valid_assignments(subscriptions, previous, budget)?;
    let mut owners = kept.clone();
    let topics = &subscriptions.topics;
    for (topic, owners) in topics.iter().zip(&mut owners) {
        for owner in owners.iter_mut().filter(|owner| **owner == UNASSIGNED) {
            (_, *owner) = loads.least_loaded(topic, budget)?;
            loads.adjust(*owner, 1);
        }
    }
    // Members above the average give first, so that few partitions move.
    let total = loads.counts.iter().sum::<usize>();
    let members = previous.len().max(1);
    let mut balance = |floor| balance(topics, &mut owners, &mut loads, floor, budget);
    balance(total.div_ceil(members)).and_then(|_| balance(total / members)).ok();
    while balance(0) == Ok(true) {}
    // Partitions that have moved are interchangeable. Sorting their owners keeps ranges whole.
    for (owners, kept) in owners.iter_mut().zip(kept).filter(|(owners, kept)| *owners != kept) {
        let moved = owners.iter_mut().zip(kept).filter(|(owner, kept)| **owner != *kept);
        let moved: Vec<_> = moved.map(|(owner, _)| owner).collect();
        let mut sorted: Vec<_> = moved.iter().map(|owner| **owner).collect();
        sorted.sort_unstable();
        moved.into_iter().zip(sorted).for_each(|(owner, member)| *owner = member);
    }
    Ok(owners)
}

/// Returns the previous owners of the partitions, if they still subscribe to their topics.
fn keep_valid_assignments(
    Subscriptions { topics, classes }: &Subscriptions,
    previous: &[&PartitionSet],
    budget: &mut WorkBudget,
) -> Result<(MemberLoads, Owners), PlanError> {
    let indexes: HashMap<_, _> = topics.iter().map(|topic| topic.id).zip(0_usize..).collect();
    let mut owners: Owners =
        topics.iter().map(|topic| vec![UNASSIGNED; topic.partitions.into()]).collect();
    let mut counts = vec![0; previous.len()];
    let mut class_of = vec![0; previous.len()];
    let mut order = Vec::new();
    for (class, members) in (0..).zip(classes) {
        for member in members.iter().copied() {
            class_of[member] = class;
            for range in previous[member].ranges() {
                budget.spend(3 + usize::from(range.end - range.start) / 8)?;
                let Some(index) = indexes.get(&range.topic).copied() else { continue };
                if topics[index].classes.binary_search(&class).is_err() {
                    continue;
                }
                let range =
                    owners[index].iter_mut().take(range.end.into()).skip(range.start.into());
                for owner in range.filter(|owner| **owner == UNASSIGNED) {
                    *owner = lossless_cast(member);
                    counts[member] += 1;
                }
            }
        }
        let load = |member: &usize| (counts[*member], lossless_cast(*member));
        order.push(members.iter().map(load).collect::<BTreeSet<_>>());
    }
    let least = order.iter().filter_map(|members| members.first().copied()).collect();
    Ok((MemberLoads { counts, class_of, order, least }, owners))
}

/// Moves partitions from owners that have more than `floor` to subscribers that have at least two
/// fewer. Returns whether any partition moved.
fn balance(
    topics: &[SubscribedTopic],
    owners: &mut Owners,
    loads: &mut MemberLoads,
    floor: usize,
    budget: &mut WorkBudget,
) -> Result<bool, PlanError> {
    let mut has_moved = false;
    for (topic, owners) in topics.iter().zip(owners) {
        budget.spend(owners.len() / 8)?;
        let (mut least_count, mut least_loaded) = loads.least_loaded(topic, budget)?;
        // As in Kafka, a member keeps its first partitions.
        for owner in owners.iter_mut().rev() {
            if loads.counts[usize::from(*owner)] > floor.max(least_count + 1) {
                loads.adjust(*owner, -1);
                loads.adjust(least_loaded, 1);
                *owner = least_loaded;
                has_moved = true;
                (least_count, least_loaded) = loads.least_loaded(topic, budget)?;
            }
        }
    }
    Ok(has_moved)
}

/// The number of partitions that each member has.
struct MemberLoads {
    counts: Vec<usize>,
    class_of: Vec<u16>,
    /// For each class, pairs of a partition count and a member index, lowest count first.
    order: Vec<BTreeSet<(usize, u16)>>,
    /// The first pair of each class.
    least: Vec<(usize, u16)>,
}

impl MemberLoads {
    /// Returns the lowest partition count among a topic's subscribers, and a member that has it.
    fn least_loaded(
        &self,
        topic: &SubscribedTopic,
        budget: &mut WorkBudget,
    ) -> Result<(usize, u16), PlanError> {
        budget.spend(MOVE_WORK + topic.classes.len() / 4)?;
        let least = topic.classes.iter().map(|class| self.least[usize::from(*class)]).min();
        Ok(least.unwrap_or_else(|| unreachable!("every topic has a subscriber")))
    }

    fn adjust(&mut self, member: u16, delta: isize) {
        let class = usize::from(self.class_of[usize::from(member)]);
        let count = &mut self.counts[usize::from(member)];
        let order = &mut self.order[class];
        order.remove(&(*count, member));
        *count = count.saturating_add_signed(delta);
        order.insert((*count, member));
        self.least[class] = order.first().copied().unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::groups::work::BACKGROUND_WORK;

    /// Assigns topics 0, 1, ... with `counts` partitions to classes, each given by its topics and
    /// its number of members. Returns the partitions of each member and the work done.
    fn run(
        assignor: Assignor,
        counts: &[u16],
        classes: &[(BTreeSet<usize>, usize)],
        previous: &[PartitionSet],
    ) -> (Vec<PartitionSet>, usize) {
        let mut members = 0..;
        let topics = counts.iter().enumerate().map(|(topic, partitions)| {
            let subscribed = (0..).zip(classes).filter(|(_, class)| class.0.contains(&topic));
            let classes = subscribed.map(|(class, _)| class).collect();
            SubscribedTopic { id: Uuid::from_u128(topic as u128), partitions: *partitions, classes }
        });
        let subscriptions = Subscriptions {
            topics: topics.filter(|topic| !topic.classes.is_empty()).collect(),
            classes: classes.iter().map(|class| members.by_ref().take(class.1).collect()).collect(),
        };
        let none = PartitionSet::default();
        let previous: Vec<_> =
            (0..members.start).map(|n| previous.get(n).unwrap_or(&none)).collect();
        let mut budget = WorkBudget::new(BACKGROUND_WORK);
        (assign(assignor, &subscriptions, &previous, &mut budget).unwrap(), budget.spent())
    }

    fn load(partitions: &PartitionSet) -> usize {
        partitions.by_topic(|_, numbers| numbers.len()).iter().sum()
    }

    #[test]
    fn range_assignor_copartitions_equal_sized_topics() {
        let (members, _) = run(Assignor::Range, &[5, 5], &[([0, 1].into(), 2)], &[]);
        assert_eq!(members[0].by_topic(|_, numbers| numbers), [[0, 1, 2]; 2]);
        assert_eq!(members[1].by_topic(|_, numbers| numbers), [[3, 4]; 2]);
    }

    #[test]
    fn range_assignor_gives_remainder_to_first_members() {
        for (partitions, expected) in [(10, [3, 3, 2, 2]), (2, [1, 1, 0, 0])] {
            let (members, _) = run(Assignor::Range, &[partitions], &[([0].into(), 4)], &[]);
            assert_eq!(members.iter().map(load).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn uniform_assignor_moves_partitions_only_to_new_member() {
        for (partitions, members) in [(9, 2), (1_000, 10), (10_000, 999)] {
            let assign = |members, previous: &[_]| {
                run(Assignor::Uniform, &[partitions], &[([0].into(), members)], previous).0
            };
            let before = assign(members, &[]);
            assert!(before.iter().all(|member| member.ranges().len() == 1));
            let after = assign(members + 1, &before);
            assert!(after.iter().all(|new| load(new).abs_diff(load(&after[members])) <= 1));
            assert!(after.iter().zip(&before).all(|(new, old)| new.split(old).1.is_empty()));
            assert_eq!(after[0].ranges()[0].start, before[0].ranges()[0].start);
        }
    }

    #[test]
    fn work_is_linear_with_a_different_subscription_per_member() {
        let classes: Vec<_> = (0..1_000).map(|topic| ([topic].into(), 1)).collect();
        for assignor in [Assignor::Uniform, Assignor::Range] {
            let (before, _) = run(assignor, &[10; 1_000], &classes[..999], &[]);
            let (_, work) = run(assignor, &[10; 1_000], &classes, &before);
            assert!(work < 200_000, "{work}");
        }
    }

    fn classes() -> impl Strategy<Value = Vec<(BTreeSet<usize>, usize)>> {
        prop::collection::vec((prop::collection::btree_set(0_usize..5, 0..5), 1_usize..3), 1..5)
    }

    proptest! {
        #[test]
        fn assignment_is_complete_exclusive_and_balanced(
            counts in prop::collection::vec(1_u16..12, 1..5),
            first in classes(),
            later in classes(),
            is_range: bool,
        ) {
            let assignor = if is_range { Assignor::Range } else { Assignor::Uniform };
            let mut members = Vec::new();
            for classes in [first, later] {
                (members, _) = run(assignor, &counts, &classes, &members);
                let subscriptions = classes.iter().flat_map(|(topics, count)| vec![topics; *count]);
                let all: Vec<_> = subscriptions.zip(&members).collect();
                let mut expected = 0;
                for (topic, count) in counts.iter().enumerate() {
                    let subscribers = all.iter().filter(|(topics, _)| topics.contains(&topic));
                    let loads = subscribers.clone().map(|(_, member)| load(member));
                    let Some(min_load) = loads.min() else { continue };
                    for number in 0..*count {
                        let partition = (Uuid::from_u128(topic as u128), number.into());
                        let owner = subscribers.clone().find(|(_, member)| member.contains(partition));
                        prop_assert!(owner.is_some());
                        prop_assert!(is_range || load(owner.unwrap().1) <= min_load + 1);
                        expected += 1;
                    }
                }
                prop_assert_eq!(members.iter().map(load).sum::<usize>(), expected);
            }
        }
    }
}
