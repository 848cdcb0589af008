//! All rules for who may do what. They decide like Kafka's `StandardAuthorizer`: who is denied something may not do it, else who is
//! allowed it may, else nobody. Super users may do everything.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kafka_protocol::error::ResponseError;
use straum::files::Files;
use straum::{Command, Engine, Refused};

use crate::metadata::clients::{ANONYMOUS, User};
use crate::metadata::registers::{ACL_PREFIX, ACLS, CommandSink};
use crate::metadata::rules::{
    ALL, CLUSTER, Entry, Filter, Operation, Pattern, PatternType, Permission, ResourceType, Rule,
};

/// Something that a client wants to use, with its name.
#[derive(Clone, Copy, Debug)]
pub enum Resource<'a> {
    /// A topic.
    Topic(&'a str),
    /// A consumer group.
    Group(&'a str),
    /// A transactional id.
    TransactionalId(&'a str),
    /// The cluster as a whole.
    Cluster,
}

impl<'a> Resource<'a> {
    fn parts(self) -> (ResourceType, &'a str) {
        match self {
            Self::Topic(name) => (ResourceType::Topic, name),
            Self::Group(name) => (ResourceType::Group, name),
            Self::TransactionalId(name) => (ResourceType::TransactionalId, name),
            Self::Cluster => (ResourceType::Cluster, CLUSTER),
        }
    }

    /// The error for a client that may not use it.
    pub fn refusal(self) -> ResponseError {
        match self {
            Self::Topic(_) => ResponseError::TopicAuthorizationFailed,
            Self::Group(_) => ResponseError::GroupAuthorizationFailed,
            Self::TransactionalId(_) => ResponseError::TransactionalIdAuthorizationFailed,
            Self::Cluster => ResponseError::ClusterAuthorizationFailed,
        }
    }

    /// The operations that there are for a resource of this type.
    fn operations(self) -> &'static [Operation] {
        use Operation::{
            Alter, AlterConfigs, ClusterAction, Create, Delete, Describe, DescribeConfigs,
            IdempotentWrite, Read, Write,
        };
        match self {
            Self::Topic(_) => {
                &[Read, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs]
            }
            Self::Group(_) => &[Read, Delete, Describe, DescribeConfigs, AlterConfigs],
            Self::TransactionalId(_) => &[Write, Describe],
            Self::Cluster => &[
                Create,
                Alter,
                Describe,
                ClusterAction,
                DescribeConfigs,
                AlterConfigs,
                IdempotentWrite,
            ],
        }
    }
}

/// The rules for one type of resource, by the names in them.
#[derive(Debug, Default)]
struct Patterns {
    literal: HashMap<Box<str>, Vec<Entry>>,
    prefixed: HashMap<Box<str>, Vec<Entry>>,
    /// The lengths of the prefixes, in bytes.
    prefix_lengths: BTreeSet<usize>,
}

impl Patterns {
    fn of(&mut self, pattern: PatternType) -> &mut HashMap<Box<str>, Vec<Entry>> {
        match pattern {
            PatternType::Literal => &mut self.literal,
            PatternType::Prefixed => &mut self.prefixed,
        }
    }

    fn add(&mut self, pattern: PatternType, name: &str, entry: Entry) {
        let entries = self.of(pattern).entry(name.into()).or_default();
        if !entries.contains(&entry) {
            entries.push(entry);
        }
        if pattern == PatternType::Prefixed {
            self.prefix_lengths.insert(name.len());
        }
    }

    fn remove(&mut self, pattern: PatternType, name: &str, entry: &Entry) {
        let named = self.of(pattern);
        let Some(entries) = named.get_mut(name) else { return };
        entries.retain(|it| it != entry);
        if entries.is_empty() {
            named.remove(name);
            self.prefix_lengths = self.prefixed.keys().map(|name| name.len()).collect();
        }
    }

    /// The rules that hold for a resource.
    fn matching<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Entry> {
        let lengths = self.prefix_lengths.range(..=name.len());
        let prefixes = lengths.filter_map(|length| self.prefixed.get(name.get(..*length)?));
        [name, ALL].into_iter().filter_map(|name| self.literal.get(name)).chain(prefixes).flatten()
    }

    fn rules(&self, resource: ResourceType) -> impl Iterator<Item = Rule> {
        let literal = self.literal.iter().map(|named| (PatternType::Literal, named));
        let prefixed = self.prefixed.iter().map(|named| (PatternType::Prefixed, named));
        literal.chain(prefixed).flat_map(move |(pattern, (name, entries))| {
            let resources = Pattern { resource, pattern, name: name.to_string() };
            entries
                .iter()
                .map(move |entry| Rule { resources: resources.clone(), entry: entry.clone() })
        })
    }
}

/// All rules, and whether they count.
#[derive(Debug, Default)]
pub struct Acls {
    /// Whether rules count. If not, everybody may do everything. Other threads look at it, too.
    are_on: Arc<AtomicBool>,
    /// Whether this broker is started with rules that count, whatever the journal says.
    are_on_here: bool,
    /// The principals of super users.
    super_users: HashSet<String>,
    by_type: BTreeMap<ResourceType, Patterns>,
}

impl Acls {
    /// Reads all rules from the journal again.
    ///
    /// # Errors
    /// A rule that cannot be read, and the reason.
    pub fn reload<F: Files>(&mut self, engine: &Engine<F>) -> Result<(), String> {
        self.by_type.clear();
        self.learn(ACLS, engine)?;
        let rules: Vec<_> = engine.registers(ACL_PREFIX).map(|(name, ..)| name).collect();
        rules.into_iter().try_for_each(|rule| self.learn(rule, engine))
    }

    /// Follows a change of a register.
    ///
    /// # Errors
    /// The errors of [`reload`](Self::reload). Nothing has changed.
    pub fn learn<F: Files>(&mut self, register: &str, engine: &Engine<F>) -> Result<(), String> {
        let is_there = engine.register(register).is_some();
        if register == ACLS {
            self.are_on.store(is_there || self.are_on_here, Ordering::Relaxed);
        }
        let Some(stored) = register.strip_prefix(ACL_PREFIX) else { return Ok(()) };
        let rule: Rule = serde_json::from_str(stored)
            .map_err(|error| format!("the rule {stored} cannot be read: {error}"))?;
        if is_there {
            self.add(rule);
        } else {
            self.remove(&rule);
        }
        Ok(())
    }

    /// Sets who may do everything at this broker, and whether rules count here before the journal says so.
    pub fn set_options(&mut self, super_users: HashSet<String>, are_on: bool) {
        (self.super_users, self.are_on_here) = (super_users, are_on);
        self.are_on.fetch_or(are_on, Ordering::Relaxed);
    }

    /// The command by which rules count at all brokers, for good. `None` if they do, or if that is not wanted.
    pub fn turning_on<F: Files>(&self, engine: &Engine<F>) -> Option<Command<'static>> {
        let is_due = self.are_on_here && engine.register(ACLS).is_none();
        is_due.then_some(Command::Set { name: ACLS, value: Some(b""), if_version: None })
    }

    /// Whether rules count.
    pub fn are_on(&self) -> bool {
        self.are_on.load(Ordering::Relaxed)
    }

    /// Says whether rules count, on other threads.
    pub fn switch(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.are_on)
    }

    /// Whether a client may do everything.
    pub fn is_super_user(&self, user: User<'_>) -> bool {
        self.super_users.contains(user.principal)
    }

    /// Whether a client may change users and rules. Before rules count, only super users may: else anybody could set an administrator's
    /// password. Without any, it is whoever needs no login.
    pub fn may_administer(&self, user: User<'_>) -> bool {
        if self.are_on() {
            return self.may(user, Operation::Alter, Resource::Cluster);
        }
        self.is_super_user(user) || self.super_users.is_empty() && user.principal == &*ANONYMOUS
    }

    /// Whether a client may do something.
    pub fn may(&self, user: User<'_>, operation: Operation, resource: Resource<'_>) -> bool {
        !self.are_on() || self.is_super_user(user) || self.is_allowed(user, operation, resource)
    }

    fn is_allowed(&self, user: User<'_>, operation: Operation, resource: Resource<'_>) -> bool {
        let (kind, name) = resource.parts();
        let Some(patterns) = self.by_type.get(&kind) else { return false };
        let mut is_allowed = false;
        for entry in patterns.matching(name) {
            match entry.effect(user, operation) {
                Some(Permission::Deny) => return false,
                Some(Permission::Allow) => is_allowed = true,
                None => {}
            }
        }
        is_allowed
    }

    /// Whether there can be a topic with which a client may do something (KIP-679).
    pub fn may_with_some_topic(&self, user: User<'_>, operation: Operation) -> bool {
        if !self.are_on() || self.is_super_user(user) {
            return true;
        }
        let Some(topics) = self.by_type.get(&ResourceType::Topic) else { return false };
        let has = |named: &HashMap<Box<str>, Vec<Entry>>, name: &str, permission| {
            named.get(name).into_iter().flatten().any(|entry| {
                let is_about = [operation, Operation::All].contains(&entry.operation);
                is_about && entry.permission == permission && entry.is_for(user)
            })
        };
        let is_denied = |named, name: &str| has(named, name, Permission::Deny);
        let is_prefix_denied = |name: &str| {
            let lengths = topics.prefix_lengths.range(..=name.len());
            lengths
                .filter_map(|length| name.get(..*length))
                .any(|it| is_denied(&topics.prefixed, it))
        };
        let is_allowed =
            |named, name: &str| has(named, name, Permission::Allow) && !is_prefix_denied(name);
        !is_denied(&topics.literal, ALL)
            && (has(&topics.literal, ALL, Permission::Allow)
                || topics.prefixed.keys().any(|name| is_allowed(&topics.prefixed, name))
                || topics.literal.keys().any(|name| {
                    is_allowed(&topics.literal, name) && !is_denied(&topics.literal, name)
                }))
    }

    /// All operations that a client may do with a resource, as a set of bits.
    pub fn operations(&self, user: User<'_>, resource: Resource<'_>) -> i32 {
        let all = resource.operations().iter();
        let allowed = all.filter(|operation| self.may(user, **operation, resource));
        allowed.fold(0, |bits, operation| bits | 1 << *operation as i32)
    }

    /// The rules that a filter chooses, in order.
    pub fn chosen(&self, filter: &Filter) -> BTreeSet<Rule> {
        let all = self.by_type.iter().flat_map(|(resource, patterns)| patterns.rules(*resource));
        all.filter(|rule| filter.chooses(rule)).collect()
    }

    /// Writes rules into the journal, or removes them. Each has a register of its own, so that two who change rules at two brokers undo
    /// nothing of each other.
    ///
    /// # Errors
    /// [`Refused`]. Nothing has changed.
    pub fn put(
        &mut self,
        journal: &mut impl CommandSink,
        rules: &BTreeSet<Rule>,
        are_there: bool,
    ) -> Result<(), Refused> {
        let name = |rule| {
            let rule = serde_json::to_string(rule);
            rule.map(|rule| format!("{ACL_PREFIX}{rule}"))
                .map_err(|_| Refused::Malformed("a rule cannot be written down"))
        };
        let names = rules.iter().map(name).collect::<Result<Vec<_>, _>>()?;
        let value = are_there.then_some(&b""[..]);
        let set = names.iter().map(|name| Command::Set { name, value, if_version: None });
        journal.change(&set.collect::<Vec<_>>())?;
        for rule in rules {
            if are_there { self.add(rule.clone()) } else { self.remove(rule) }
        }
        Ok(())
    }

    fn add(&mut self, Rule { resources, entry }: Rule) {
        let patterns = self.by_type.entry(resources.resource).or_default();
        patterns.add(resources.pattern, &resources.name, entry);
    }

    fn remove(&mut self, Rule { resources, entry }: &Rule) {
        if let Some(patterns) = self.by_type.get_mut(&resources.resource) {
            patterns.remove(resources.pattern, &resources.name, entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use PatternType::{Literal, Prefixed};
    use Permission::{Allow, Deny};

    const ALICE: User<'_> = User { principal: "User:alice", host: "/127.0.0.1" };

    fn any<T: Clone>(random: &mut fastrand::Rng, all: &[T]) -> T {
        all[random.usize(..all.len())].clone()
    }

    fn any_rule(random: &mut fastrand::Rng) -> Rule {
        let text = |text: &str| text.to_owned();
        let resources = Pattern {
            resource: any(random, &[ResourceType::Topic, ResourceType::Group]),
            pattern: any(random, &[Literal, Prefixed]),
            name: any(random, &["a", "ab", "abc", "é", "*"].map(text)),
        };
        let entry = Entry {
            principal: any(random, &["User:alice", "User:bob", "User:*"].map(text)),
            host: any(random, &["127.0.0.1", "10.0.0.1", "*"].map(text)),
            operation: any(random, &[Operation::Read, Operation::Write, Operation::All]),
            permission: any(random, &[Allow, Allow, Deny]),
        };
        Rule { resources, entry }
    }

    /// The decision as Kafka's documentation has it: all rules are looked at.
    fn is_allowed(rules: &BTreeSet<Rule>, operation: Operation, name: &str) -> bool {
        let mut effects = rules.iter().filter_map(|Rule { resources, entry }| {
            let is_meant = match resources.pattern {
                Literal => resources.name == name || resources.name == ALL,
                Prefixed => name.starts_with(&resources.name),
            };
            let is_meant = is_meant && resources.resource == ResourceType::Topic;
            is_meant.then(|| entry.effect(ALICE, operation))?
        });
        let effects: Vec<_> = effects.by_ref().collect();
        effects.contains(&Allow) && !effects.contains(&Deny)
    }

    #[test]
    fn rules_decide_as_if_all_were_looked_at_also_after_a_restart() {
        for seed in 0..200 {
            let random = &mut fastrand::Rng::with_seed(seed);
            let (mut engine, mut acls) = (Engine::in_memory(), Acls::default());
            acls.set_options(HashSet::new(), true);
            let mut all = BTreeSet::new();
            for _ in 0..30 {
                let rule = any_rule(random);
                let is_new = random.u8(..4) > 0;
                let chosen = if is_new { rule } else { all.pop_first().unwrap_or(rule) };
                acls.put(&mut engine, &[chosen.clone()].into(), is_new).unwrap();
                if is_new {
                    all.insert(chosen)
                } else {
                    all.remove(&chosen)
                };
            }
            let mut again = Acls::default();
            again.set_options(HashSet::new(), true);
            again.reload(&engine).unwrap();
            for name in ["a", "ab", "abc", "abcd", "é", "éa", "b", "*"] {
                for operation in [Operation::Read, Operation::Write, Operation::Describe] {
                    let may = |acls: &Acls| acls.may(ALICE, operation, Resource::Topic(name));
                    let expected = is_allowed(&all, operation, name);
                    assert_eq!([may(&acls), may(&again)], [expected; 2], "{seed} {name} {all:?}");
                }
            }
        }
    }

    #[test]
    fn some_topic_can_be_written_to_unless_a_denial_covers_all_that_is_allowed() {
        let may = |rules: &[(Permission, PatternType, &str)]| {
            let mut acls = Acls::default();
            acls.set_options(HashSet::new(), true);
            for (permission, pattern, name) in rules {
                let (principal, host) = (ALICE.principal.to_owned(), ALL.to_owned());
                let (resource, name) = (ResourceType::Topic, (*name).to_owned());
                let resources = Pattern { resource, pattern: *pattern, name };
                let operation = Operation::Write;
                let entry = Entry { principal, host, operation, permission: *permission };
                acls.add(Rule { resources, entry });
            }
            acls.may_with_some_topic(ALICE, Operation::Write)
        };
        assert!(!may(&[]));
        assert!(may(&[(Allow, Literal, "a"), (Deny, Literal, "b")]));
        assert!(!may(&[(Allow, Literal, "a"), (Deny, Literal, "a")]));
        assert!(!may(&[(Allow, Literal, "ab"), (Deny, Prefixed, "a")]));
        assert!(may(&[(Allow, Prefixed, "a"), (Deny, Prefixed, "ab")]));
        assert!(!may(&[(Allow, Prefixed, "ab"), (Deny, Prefixed, "a")]));
        assert!(!may(&[(Allow, Literal, "*"), (Deny, Literal, "*")]));
        assert!(may(&[(Allow, Literal, "*"), (Deny, Prefixed, "a")]));
    }
}
