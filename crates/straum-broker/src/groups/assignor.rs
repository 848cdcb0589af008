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

/// The work to set up a topic, without its partitions. Each partition adds one unit.
const TOPIC_WORK: usize = 30;

/// The work to add a range of partitions to a member's new assignment.
const NEW_RANGE_WORK: usize = 5;

/// The work to look up a range of a member's previous assignment, without its partitions.
const PREVIOUS_RANGE_WORK: usize = 3;

/// The work to list and sort one subscriber of a topic.
const SUBSCRIBER_WORK: usize = 2;

/// The number of partitions whose owners one unit of work checks.
const PARTITIONS_PER_WORK: usize = 8;

/// The number of classes whose least loaded members one unit of work compares.
const CLASSES_PER_WORK: usize = 4;

/// A partition assignment strategy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Assignor {
    /// Balances partition counts across members, and keeps existing assignments where possible.
    #[default]
    Uniform,
    /// Gives each member a contiguous range of each topic. Topics with the same partition count are
    /// divided in the same way.
    Range,
}

impl Assignor {
    /// Returns the assignor's name in the Kafka protocol.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// Returns the assignor with this name.
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        [Self::Uniform, Self::Range].into_iter().find(|assignor| assignor.name() == name)
    }
}

/// Who subscribes to what. Members with the same topics form a class.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    pub(super) topics: Vec<SubscribedTopic>,
    /// The indexes of each class's members. Each member is in exactly one class.
    pub(super) classes: Vec<Vec<usize>>,
}

/// A topic with at least one subscriber.
#[derive(Debug)]
pub(super) struct SubscribedTopic {
    pub(super) id: Uuid,
    pub(super) partitions: u16,
    /// The indexes of the classes that subscribe to the topic, sorted.
    pub(super) classes: Vec<u16>,
}

/// Returns each member's partitions, given its `previous` partitions. If the budget runs out during
/// balancing, the assignment is complete but uneven.
pub(super) fn assign(
    assignor: Assignor,
    subscriptions: &Subscriptions,
    previous: &[&PartitionSet],
    budget: &mut WorkBudget,
) -> Result<Vec<PartitionSet>, PlanError> {
    let topics = &subscriptions.topics;
    debug_assert!(
        topics.iter().all(|topic| !topic.classes.is_empty() && topic.classes.is_sorted())
    );
    debug_assert_eq!(subscriptions.classes.iter().map(Vec::len).sum::<usize>(), previous.len());

    budget.spend(topics.iter().map(|topic| TOPIC_WORK + usize::from(topic.partitions)).sum())?;
    let owners = match assignor {
        Assignor::Uniform => assign_uniform(subscriptions, previous, budget)?,
        Assignor::Range => assign_range(subscriptions, budget)?,
    };

    let mut ranges = vec![Vec::new(); previous.len()];
    for (topic, owners) in topics.iter().zip(owners) {
        let mut start = 0;
        for same_owner in owners.chunk_by(u16::eq) {
            budget.spend(NEW_RANGE_WORK).ok();
            let owner = same_owner[0];
            debug_assert_ne!(owner, UNASSIGNED);
            let end = start + lossless_cast::<_, u16>(same_owner.len());
            ranges[usize::from(owner)].push(PartitionRange {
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
    // Topics with the same subscribers need only one list of those members.
    let mut topics_by_classes = HashMap::<&[u16], Vec<usize>>::default();
    for (index, topic) in topics.iter().enumerate() {
        topics_by_classes.entry(&topic.classes).or_default().push(index);
    }

    let mut owners = vec![Vec::new(); topics.len()];
    for (subscribed, indexes) in topics_by_classes {
        let members = subscribed.iter().flat_map(|class| &classes[usize::from(*class)]);
        let mut members: Vec<u16> = members.map(|member| lossless_cast(*member)).collect();
        budget.spend(SUBSCRIBER_WORK * members.len())?;
        members.sort_unstable();
        for index in indexes {
            // As in Kafka, the first subscribers get one more partition each.
            let count = usize::from(topics[index].partitions);
            let portion = |rank| count / members.len() + usize::from(rank < count % members.len());
            let ranks = members.iter().take(count).enumerate();
            owners[index] =
                ranks.flat_map(|(rank, member)| repeat_n(*member, portion(rank))).collect();
        }
    }
    Ok(owners)
}

fn assign_uniform(
    subscriptions: &Subscriptions,
    previous: &[&PartitionSet],
    budget: &mut WorkBudget,
) -> Result<Owners, PlanError> {
    let KeptAssignment { owners: kept, mut loads } =
        keep_valid_assignments(subscriptions, previous, budget)?;
    let mut owners = kept.clone();
    let topics = &subscriptions.topics;
    for (topic, owners) in topics.iter().zip(&mut owners) {
        for owner in owners.iter_mut().filter(|owner| **owner == UNASSIGNED) {
            *owner = loads.least_loaded(topic, budget)?.member;
            loads.adjust(*owner, 1);
        }
    }

    // Members above the average give up partitions first, so that few partitions move. Errors are
    // ignored, because every partition has an owner by now.
    let total = loads.counts.iter().sum::<usize>();
    let members = previous.len().max(1);
    let mut balance = |keep_count| balance(topics, &mut owners, &mut loads, keep_count, budget);
    balance(total.div_ceil(members)).and_then(|_| balance(total / members)).ok();
    while balance(0) == Ok(true) {}

    for (owners, kept) in owners.iter_mut().zip(kept) {
        if *owners != kept {
            sort_new_owners(owners, &kept);
        }
    }
    Ok(owners)
}

/// Sorts the owners of the partitions of a topic that have moved. These partitions are
/// interchangeable, and sorting gives each new owner a few long ranges instead of many short ones.
fn sort_new_owners(owners: &mut [u16], kept: &[u16]) {
    let moved = owners.iter_mut().zip(kept).filter(|(owner, kept)| **owner != **kept);
    let moved: Vec<_> = moved.map(|(owner, _)| owner).collect();
    let mut sorted: Vec<_> = moved.iter().map(|owner| **owner).collect();
    sorted.sort_unstable();
    for (owner, member) in moved.into_iter().zip(sorted) {
        *owner = member;
    }
}

/// The part of the previous assignment that is still valid.
struct KeptAssignment {
    owners: Owners,
    loads: MemberLoads,
}

/// Returns the previous owners of the partitions, if they still subscribe to their topics.
fn keep_valid_assignments(
    Subscriptions { topics, classes }: &Subscriptions,
    previous: &[&PartitionSet],
    budget: &mut WorkBudget,
) -> Result<KeptAssignment, PlanError> {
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
                budget
                    .spend(PREVIOUS_RANGE_WORK + range.partition_count() / PARTITIONS_PER_WORK)?;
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
        let load = |member: &usize| Load { count: counts[*member], member: lossless_cast(*member) };
        order.push(members.iter().map(load).collect::<BTreeSet<_>>());
    }
    let least = order.iter().filter_map(|members| members.first().copied()).collect();
    Ok(KeptAssignment { owners, loads: MemberLoads { counts, class_of, order, least } })
}

/// Moves partitions from owners that have more than `keep_count` to subscribers that have at least
/// two fewer than the owner. Returns whether any partition moved.
fn balance(
    topics: &[SubscribedTopic],
    owners: &mut Owners,
    loads: &mut MemberLoads,
    keep_count: usize,
    budget: &mut WorkBudget,
) -> Result<bool, PlanError> {
    let mut has_moved = false;
    for (topic, owners) in topics.iter().zip(owners) {
        budget.spend(owners.len() / PARTITIONS_PER_WORK)?;
        let mut least = loads.least_loaded(topic, budget)?;
        // As in Kafka, a member keeps its first partitions.
        for owner in owners.iter_mut().rev() {
            if loads.counts[usize::from(*owner)] > keep_count.max(least.count + 1) {
                loads.adjust(*owner, -1);
                loads.adjust(least.member, 1);
                *owner = least.member;
                has_moved = true;
                least = loads.least_loaded(topic, budget)?;
            }
        }
    }
    Ok(has_moved)
}

/// A member's number of partitions. Loads sort by that number, and then by member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Load {
    count: usize,
    /// The member's index.
    member: u16,
}

/// The number of partitions that each member has.
struct MemberLoads {
    /// The number of partitions, by member index.
    counts: Vec<usize>,
    /// The class, by member index.
    class_of: Vec<u16>,
    /// The loads of each class's members, lowest first.
    order: Vec<BTreeSet<Load>>,
    /// The lowest load of each class.
    least: Vec<Load>,
}

impl MemberLoads {
    /// Returns the lowest load among a topic's subscribers.
    fn least_loaded(
        &self,
        topic: &SubscribedTopic,
        budget: &mut WorkBudget,
    ) -> Result<Load, PlanError> {
        budget.spend(MOVE_WORK + topic.classes.len() / CLASSES_PER_WORK)?;
        let least = topic.classes.iter().map(|class| self.least[usize::from(*class)]).min();
        Ok(least.unwrap_or_else(|| unreachable!("every topic has a subscriber")))
    }

    fn adjust(&mut self, member: u16, delta: isize) {
        let class = usize::from(self.class_of[usize::from(member)]);
        let count = &mut self.counts[usize::from(member)];
        let order = &mut self.order[class];
        let was_present = order.remove(&Load { count: *count, member });
        debug_assert!(was_present, "`order` mirrors `counts`");
        *count = count.saturating_add_signed(delta);
        order.insert(Load { count: *count, member });
        self.least[class] = order.first().copied().unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use straum_test_scale::scaled;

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
            let subscribed = (0..).zip(classes).filter(|(_, (topics, _))| topics.contains(&topic));
            let classes = subscribed.map(|(class, _)| class).collect();
            SubscribedTopic { id: Uuid::from_u128(topic as u128), partitions: *partitions, classes }
        });
        let subscriptions = Subscriptions {
            topics: topics.filter(|topic| !topic.classes.is_empty()).collect(),
            classes: classes
                .iter()
                .map(|(_, size)| members.by_ref().take(*size).collect())
                .collect(),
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
            assert!(after.iter().zip(&before).all(|(new, old)| new.split(old).outside.is_empty()));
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
        #![proptest_config(ProptestConfig::with_cases(scaled(256)))]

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
                        let mut assignments = subscribers.clone().map(|(_, member)| *member);
                        let owner = assignments.find(|member| member.contains(partition));
                        prop_assert!(owner.is_some());
                        prop_assert!(is_range || load(owner.unwrap()) <= min_load + 1);
                        expected += 1;
                    }
                }
                prop_assert_eq!(members.iter().map(load).sum::<usize>(), expected);
            }
        }
    }
}
