//! Computes the target assignment of a consumer group from a snapshot of its members, on any
//! thread. Nothing is kept between runs, so a pattern costs only its text.

use std::sync::Arc;

use foldhash::HashMap;
use kafka_protocol::protocol::StrBytes;
use regex_automata::hybrid::dfa::DFA;
use straum_protocol::acl::Operation;
use straum_protocol::consumer_protocol::TopicNames;
use straum_protocol::convert::lossless_cast;
use uuid::Uuid;

use super::ClientInfo;
use super::assignor::{Assignor, SubscribedTopic, Subscriptions, assign};
use super::partitions::PartitionSet;
use super::work::{BACKGROUND_WORK, PlanError, TOO_MUCH_WORK, WorkBudget};
use crate::metadata::acls::Resource;
use crate::metadata::image::MetadataImage;
use crate::metadata::patterns::{self, PatternError, Verdict, run_dfa};
use crate::metadata::topics::Topic;

/// The maximum number of topics of a group's different subscriptions, added up.
const MAX_SUBSCRIBED_TOPICS: usize = 2_000_000;

/// The memory for the states of a pattern's automaton while it runs, in bytes.
const DFA_CACHE_BYTES: usize = 2 * 1024 * 1024;

/// The work to copy a member into a snapshot and to apply its result.
pub(super) const MEMBER_WORK: usize = 60;

/// The work to find or to authorize a topic.
const LOOKUP_WORK: usize = 30;

/// The number of bytes of a subscription that one unit of work hashes.
const SUBSCRIPTION_BYTES_PER_WORK: usize = 16;

/// The work to continue a scan of the topics at another name.
const SEEK_WORK: usize = 4 * LOOKUP_WORK;

/// The work to parse a pattern, without its bytes.
const PATTERN_WORK: usize = 2_000;

/// The work to parse one byte of a pattern.
const PATTERN_BYTE_WORK: usize = 30;

/// The number of bytes of a pattern's NFA that one unit of work compiles.
const NFA_BYTES_PER_WORK: usize = 2;

/// The work to build one byte of the states of a pattern's DFA.
const DFA_BYTE_WORK: usize = 2;

/// A member's subscription and its previous target assignment.
#[derive(Debug, Default)]
pub(super) struct Subscriber {
    pub(super) serial: u64,
    pub(super) client: ClientInfo,
    pub(super) topic_names: TopicNames,
    pub(super) pattern: StrBytes,
    pub(super) target: PartitionSet,
}

/// The input for a group's next target assignment.
#[derive(Debug)]
pub struct AssignmentJob {
    pub(super) image: MetadataImage,
    pub(super) assignor: Assignor,
    pub(super) members: Vec<Subscriber>,
    /// If set, only these topics are assigned. They are sorted.
    pub(super) only_topics: Option<Arc<[Uuid]>>,
}

/// The result of an [`AssignmentJob`].
#[derive(Debug)]
pub struct AssignmentOutcome {
    pub(super) plan: Result<Plan, PlanError>,
    pub(super) work: usize,
}

/// A target assignment.
#[derive(Debug)]
pub(super) struct Plan {
    /// The partitions of each member, by serial.
    pub(super) targets: HashMap<u64, PartitionSet>,
    /// The subscribed topics, sorted.
    pub(super) topics: Arc<[Uuid]>,
    pub(super) topics_version: u64,
}

impl AssignmentJob {
    /// Computes the target assignment. This can take seconds.
    pub fn run(&self) -> AssignmentOutcome {
        self.run_within(BACKGROUND_WORK)
    }

    pub(super) fn run_within(&self, max_work: usize) -> AssignmentOutcome {
        let mut budget = WorkBudget::new(max_work);
        AssignmentOutcome { plan: self.plan(&mut budget), work: budget.spent() }
    }

    fn plan(&self, budget: &mut WorkBudget) -> Result<Plan, PlanError> {
        budget.spend(self.members.len() * MEMBER_WORK)?;
        let subscriptions = self.resolve_subscriptions(budget)?;
        let previous: Vec<_> = self.members.iter().map(|member| &member.target).collect();
        let targets = assign(self.assignor, &subscriptions, &previous, budget)?;
        let mut topics: Vec<_> = subscriptions.topics.iter().map(|topic| topic.id).collect();
        topics.sort_unstable();
        Ok(Plan {
            targets: self.members.iter().map(|member| member.serial).zip(targets).collect(),
            topics: topics.into(),
            topics_version: self.image.topics_version(),
        })
    }

    /// Returns the indexes of the members that have the same subscription and permissions, and
    /// therefore the same topics. Lists with the same pattern are adjacent.
    fn group_equivalent_members(
        &self,
        budget: &mut WorkBudget,
    ) -> Result<Vec<Vec<usize>>, PlanError> {
        let acls = self.image.acls();
        // Only a large job has the time to look through all bindings. A small job assumes that some
        // binding names a host.
        let uses_hosts = acls.are_enforced() && (budget.fits_inline() || acls.has_host_bindings());
        let mut alike = HashMap::<_, Vec<usize>>::default();
        for (index, Subscriber { client, topic_names, pattern, .. }) in
            self.members.iter().enumerate()
        {
            let TopicNames(encoded_names) = topic_names;
            budget.spend((encoded_names.len() + pattern.len()) / SUBSCRIPTION_BYTES_PER_WORK)?;
            let principal = acls.are_enforced().then_some(&client.principal);
            let key = (pattern, topic_names, principal, uses_hosts.then_some(&client.host));
            alike.entry(key).or_default().push(index);
        }
        let mut alike: Vec<_> = alike.into_values().collect();
        alike.sort_unstable_by_key(|members| (&self.members[members[0]].pattern, members[0]));
        Ok(alike)
    }

    /// Finds the topics of each member. Members with the same subscription and permissions need
    /// only one lookup, and members with the same pattern only one scan.
    fn resolve_subscriptions(&self, budget: &mut WorkBudget) -> Result<Subscriptions, PlanError> {
        let mut subscriptions = Subscriptions::default();
        let mut topic_indexes = HashMap::<Uuid, u32>::default();
        let mut classes = HashMap::<Vec<u32>, usize>::default();
        let mut last_pattern = "";
        let mut matched = Vec::new();
        let mut subscribed_topics = 0;
        for members in self.group_equivalent_members(budget)? {
            let Subscriber { client, topic_names, pattern, .. } = &self.members[members[0]];
            if **pattern != *last_pattern {
                last_pattern = pattern;
                matched = matching_topics(pattern, &self.image, budget)?;
            }

            let named = topic_names.iter().map(|name| self.image.topic(name));
            let mut indexes = Vec::new();
            for topic in named.chain(matched.iter().copied().map(Some)) {
                budget.spend(LOOKUP_WORK)?;
                let Some(topic) = topic.filter(|topic| self.is_assignable(topic, client)) else {
                    continue;
                };
                indexes.push(*topic_indexes.entry(topic.id).or_insert_with(|| {
                    let id = topic.id;
                    let partitions = lossless_cast(topic.partition_count());
                    subscriptions.topics.push(SubscribedTopic {
                        id,
                        partitions,
                        classes: Vec::new(),
                    });
                    lossless_cast(subscriptions.topics.len() - 1)
                }));
            }
            indexes.sort_unstable();
            indexes.dedup();
            indexes.shrink_to_fit();

            // Different subscriptions that resolve to the same topics form one class.
            let class = *classes.entry(indexes).or_insert_with_key(|indexes| {
                let class = subscriptions.classes.len();
                for index in indexes {
                    subscriptions.topics[*index as usize].classes.push(lossless_cast(class));
                }
                subscribed_topics += indexes.len();
                subscriptions.classes.push(Vec::new());
                class
            });
            subscriptions.classes[class].extend(members);
            if subscribed_topics > MAX_SUBSCRIBED_TOPICS {
                return Err("the group subscribes to too many topics");
            }
        }
        Ok(subscriptions)
    }

    fn is_assignable(&self, topic: &Topic, client: &ClientInfo) -> bool {
        let resource = Resource::Topic(&topic.name);
        self.image.acls().is_authorized(client.identity(), Operation::Describe, resource)
            && self.only_topics.as_ref().is_none_or(|only| only.binary_search(&topic.id).is_ok())
    }
}

/// Returns the topics whose names match a pattern. Once a prefix is ruled out, its topics are
/// skipped, so `orders.*` costs the same in any cluster.
fn matching_topics<'a>(
    pattern: &str,
    image: &'a MetadataImage,
    budget: &mut WorkBudget,
) -> Result<Vec<&'a Topic>, PlanError> {
    budget.spend(PATTERN_WORK + PATTERN_BYTE_WORK * pattern.len())?;
    let nfa = match patterns::compile_nfa(pattern, NFA_BYTES_PER_WORK * budget.remaining()) {
        Ok(nfa) => nfa,
        Err(PatternError::TooComplex) => return Err(TOO_MUCH_WORK),
        // Heartbeats reject such a pattern, so an earlier release has stored it. Failing here would
        // keep the group's other members from getting partitions.
        Err(error) => {
            let reason = error.message();
            tracing::warn!(reason, "a group member's stored pattern now matches no topic");
            return Ok(Vec::new());
        }
    };
    budget.spend(nfa.memory_usage() / NFA_BYTES_PER_WORK)?;
    let transition_cost = patterns::transition_cost(&nfa);
    // The growth of the cache reflects the states that transitions visit, but not the edges.
    let edge_work = transition_cost.saturating_sub(nfa.states().len()) / 8;
    let config = DFA::config().cache_capacity(DFA_CACHE_BYTES).skip_cache_capacity_check(true);
    let dfa = DFA::builder().configure(config).build_from_nfa(nfa).map_err(|_| TOO_MUCH_WORK)?;
    let mut cache = dfa.create_cache();

    let mut built_bytes = 0;
    let mut topics = image.topics_from("");
    let mut matches = Vec::new();
    let mut dead_prefix = None;
    while let Some(topic) = topics.next() {
        if let Some(prefix) = dead_prefix.take().filter(|prefix| topic.name.starts_with(prefix)) {
            budget.spend(SEEK_WORK)?;
            topics = image.topics_from(&format!("{prefix}{}", char::MAX));
            continue;
        }
        // The broker's thread must assume that each byte builds a new state.
        let byte_work = if budget.fits_inline() { transition_cost } else { 1 };
        budget.spend(LOOKUP_WORK / 2 + topic.name.len() * byte_work / 2)?;
        let charge = || budget.spend(edge_work).ok();
        match run_dfa(&dfa, &mut cache, topic.name.bytes(), charge).ok_or(TOO_MUCH_WORK)? {
            Verdict::Match => matches.push(topic),
            Verdict::NoMatch => {}
            Verdict::DeadPrefix(length) => dead_prefix = topic.name.get(..length),
        }
        let total_bytes = cache.clear_count() * DFA_CACHE_BYTES + cache.memory_usage();
        budget.spend(DFA_BYTE_WORK * total_bytes.saturating_sub(built_bytes))?;
        built_bytes = built_bytes.max(total_bytes);
    }
    Ok(matches)
}

#[cfg(test)]
mod tests {

    use straum_engine::{Engine, WriteBatch};

    use super::*;
    use crate::groups::work::INLINE_WORK;
    use crate::metadata::acls::AclOptions;
    use crate::metadata::configs::TopicConfigs;
    use crate::metadata::topics::{ReplicaPlacement, push_upsert_command};

    #[test]
    fn scan_agrees_with_regex_and_skips_dead_prefixes() {
        let mut engine = Engine::in_memory();
        let mut batch = WriteBatch::default();
        let names = (0..2_000).map(|n| format!("{}{}", ["a", "ab.", "b-", "orders"][n % 4], n / 4));
        for (id, name) in (1..).zip(names) {
            let configs = TopicConfigs::default();
            push_upsert_command(
                &mut batch,
                &name,
                Uuid::from_u128(id),
                1,
                &configs,
                &ReplicaPlacement::default(),
            );
        }
        engine.write(&batch).unwrap();
        let image = MetadataImage::load(&engine, AclOptions::default()).unwrap();
        let scan = |pattern, work| {
            let topics = matching_topics(pattern, &image, &mut WorkBudget::new(work))?;
            Ok::<Vec<_>, PlanError>(topics.into_iter().map(|topic| topic.id).collect())
        };
        for pattern in ["a.*", r"a\d", ".*7", "(?i)ORDERS1|b-4.?", "a|a1|a12", r".*\b4", "x"] {
            let mut matcher = patterns::Matcher::new(pattern).unwrap();
            let all = image.topics_from("").filter(|topic| matcher.is_match(&topic.name).unwrap());
            let expected = all.map(|topic| topic.id).collect();
            assert_eq!(scan(pattern, BACKGROUND_WORK), Ok(expected), "{pattern}");
        }
        assert_eq!(scan("orders49.*", INLINE_WORK).unwrap().len(), 11);
        assert_eq!(scan(".*49", INLINE_WORK), Err(TOO_MUCH_WORK));
        assert_eq!(scan(r"\141.*", INLINE_WORK), Ok(Vec::new()), "0.2.0 may have stored it");
    }
}
