//! The authorizer. It decides like Kafka's `StandardAuthorizer`: a matching DENY binding wins, then
//! a matching ALLOW binding, and otherwise access is denied. Super users are always allowed.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use rpds::{HashTrieMapSync, RedBlackTreeMapSync};
use straum_engine::RegisterVersion;

use crate::metadata::acl_binding::{
    ALL, AclBinding, CLUSTER, Entry, Filter, Operation, PatternType, Permission, ResourceType,
};
use crate::metadata::clients::{ANONYMOUS, User};
use crate::metadata::registers::{ACL_PREFIX, to_json};

/// A named resource to authorize.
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

    /// The error when authorization fails.
    pub fn refusal(self) -> ResponseError {
        match self {
            Self::Topic(_) => ResponseError::TopicAuthorizationFailed,
            Self::Group(_) => ResponseError::GroupAuthorizationFailed,
            Self::TransactionalId(_) => ResponseError::TransactionalIdAuthorizationFailed,
            Self::Cluster => ResponseError::ClusterAuthorizationFailed,
        }
    }

    /// The operations that apply to this resource type.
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

/// ACL entries by resource name or prefix.
type EntriesByName = HashTrieMapSync<Box<str>, Vec<Entry>>;

/// The bindings of one resource type, indexed for authorization.
#[derive(Clone, Debug, Default)]
struct Patterns {
    literal: EntriesByName,
    prefixed: EntriesByName,
    /// The number of prefixed bindings for each prefix length, in bytes.
    prefix_lengths: RedBlackTreeMapSync<usize, usize>,
}

impl Patterns {
    /// Adds a binding that is absent, or removes one that is present.
    fn set(&mut self, AclBinding { resources, entry }: &AclBinding, is_added: bool) {
        let name = resources.name.as_str();
        let by_name = match resources.pattern {
            PatternType::Literal => &mut self.literal,
            PatternType::Prefixed => {
                let count = self.prefix_lengths.get(&name.len()).copied().unwrap_or(0);
                match if is_added { count + 1 } else { count - 1 } {
                    0 => _ = self.prefix_lengths.remove_mut(&name.len()),
                    count => self.prefix_lengths.insert_mut(name.len(), count),
                }
                &mut self.prefixed
            }
        };
        match by_name.get_mut(name) {
            None => by_name.insert_mut(name.into(), vec![entry.clone()]),
            Some(entries) if is_added => entries.push(entry.clone()),
            Some(entries) if entries.len() > 1 => entries.retain(|it| it != entry),
            Some(_) => _ = by_name.remove_mut(name),
        }
    }

    /// The prefixes of `name` for which there may be bindings.
    fn prefixes<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.prefix_lengths.range(..=name.len()).filter_map(|(length, _)| name.get(..*length))
    }

    /// The entries that apply to a resource.
    fn matching<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Entry> {
        let prefixed = self.prefixes(name).filter_map(|prefix| self.prefixed.get(prefix));
        [name, ALL].into_iter().filter_map(|name| self.literal.get(name)).chain(prefixed).flatten()
    }
}

/// The name of a binding's register. One register per binding lets concurrent changes commute.
pub fn register(binding: &AclBinding) -> String {
    format!("{ACL_PREFIX}{}", to_json(binding))
}

/// All ACL bindings, and whether they are enforced.
#[derive(Clone, Debug)]
pub struct Acls {
    are_enforced: bool,
    super_users: Arc<HashSet<String>>,
    /// Each binding with the version of its register.
    bindings: RedBlackTreeMapSync<AclBinding, RegisterVersion>,
    by_type: BTreeMap<ResourceType, Patterns>,
}

impl Acls {
    /// No bindings, not enforced. Super users are principals such as `User:admin`.
    pub(super) fn new(super_users: HashSet<String>) -> Self {
        Self {
            are_enforced: false,
            super_users: Arc::new(super_users),
            bindings: RedBlackTreeMapSync::default(),
            by_type: BTreeMap::new(),
        }
    }

    /// Applies a change of a binding's register or of [`ACLS`](super::registers::ACLS). The version
    /// is `None` if the register was deleted.
    pub(super) fn update(
        &mut self,
        register: &str,
        version: Option<RegisterVersion>,
    ) -> serde_json::Result<()> {
        let Some(json) = register.strip_prefix(ACL_PREFIX) else {
            self.are_enforced = version.is_some();
            return Ok(());
        };
        let binding: AclBinding = serde_json::from_str(json)?;
        if self.bindings.contains_key(&binding) != version.is_some() {
            let patterns = self.by_type.entry(binding.resources.resource).or_default();
            patterns.set(&binding, version.is_some());
        }
        match version {
            Some(version) => self.bindings.insert_mut(binding, version),
            None => _ = self.bindings.remove_mut(&binding),
        }
        Ok(())
    }

    /// Whether ACLs are enforced. If not, every operation is allowed.
    pub fn are_enforced(&self) -> bool {
        self.are_enforced
    }

    /// Whether a client may do everything.
    pub fn is_super_user(&self, user: User<'_>) -> bool {
        self.super_users.contains(user.principal)
    }

    /// Whether a client may change users and ACLs. Until ACLs are enforced, only super users may,
    /// or anybody could set an administrator's password. If there are none, anonymous clients may.
    pub fn may_administer(&self, user: User<'_>) -> bool {
        if self.are_enforced {
            return self.may(user, Operation::Alter, Resource::Cluster);
        }
        self.is_super_user(user) || self.super_users.is_empty() && user.principal == &*ANONYMOUS
    }

    /// Authorizes an operation on a resource.
    pub fn may(&self, user: User<'_>, operation: Operation, resource: Resource<'_>) -> bool {
        !self.are_enforced || self.is_super_user(user) || self.is_allowed(user, operation, resource)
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

    /// Whether an operation is authorized on at least one possible topic (KIP-679).
    pub fn may_with_some_topic(&self, user: User<'_>, operation: Operation) -> bool {
        if !self.are_enforced || self.is_super_user(user) {
            return true;
        }
        let Some(topics) = self.by_type.get(&ResourceType::Topic) else { return false };
        let has = |named: &EntriesByName, name: &str, permission| {
            named.get(name).into_iter().flatten().any(|entry| {
                let is_about = [operation, Operation::All].contains(&entry.operation);
                is_about && entry.permission == permission && entry.is_for(user)
            })
        };
        let is_denied = |named, name: &str| has(named, name, Permission::Deny);
        let is_prefix_denied =
            |name: &str| topics.prefixes(name).any(|it| is_denied(&topics.prefixed, it));
        let is_allowed =
            |named, name: &str| has(named, name, Permission::Allow) && !is_prefix_denied(name);
        !is_denied(&topics.literal, ALL)
            && (has(&topics.literal, ALL, Permission::Allow)
                || topics.prefixed.keys().any(|name| is_allowed(&topics.prefixed, name))
                || topics.literal.keys().any(|name| {
                    is_allowed(&topics.literal, name) && !is_denied(&topics.literal, name)
                }))
    }

    /// The authorized operations on a resource, as a bit set.
    pub fn operations(&self, user: User<'_>, resource: Resource<'_>) -> i32 {
        let all = resource.operations().iter();
        let allowed = all.filter(|operation| self.may(user, **operation, resource));
        allowed.fold(0, |bits, operation| bits | 1 << *operation as i32)
    }

    /// The bindings that match a filter, in order, each with the version of its register.
    pub fn matching<'a>(
        &'a self,
        filter: &'a Filter,
    ) -> impl Iterator<Item = (&'a AclBinding, RegisterVersion)> {
        let matching = self.bindings.iter().filter(|(binding, _)| filter.chooses(binding));
        matching.map(|(binding, version)| (binding, *version))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::metadata::acl_binding::Pattern;
    use crate::metadata::registers::ACLS;
    use PatternType::{Literal, Prefixed};
    use Permission::{Allow, Deny};

    const ALICE: User<'_> = User { principal: "User:alice", host: "/127.0.0.1" };

    fn enforced(bindings: impl IntoIterator<Item = AclBinding>) -> Acls {
        let mut acls = Acls::new(HashSet::new());
        for name in bindings.into_iter().map(|it| register(&it)).chain([ACLS.into()]) {
            acls.update(&name, Some(1)).unwrap();
        }
        acls
    }

    fn any<T: Clone>(random: &mut fastrand::Rng, all: &[T]) -> T {
        all[random.usize(..all.len())].clone()
    }

    fn any_rule(random: &mut fastrand::Rng) -> AclBinding {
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
        AclBinding { resources, entry }
    }

    /// The decision as Kafka's documentation has it: all rules are looked at.
    fn is_allowed(rules: &BTreeSet<AclBinding>, operation: Operation, name: &str) -> bool {
        let mut effects = rules.iter().filter_map(|AclBinding { resources, entry }| {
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
            let (mut acls, mut all) = (enforced([]), BTreeSet::new());
            for _ in 0..30 {
                let rule = any_rule(random);
                let is_new = random.u8(..4) > 0;
                let chosen = if is_new { rule } else { all.pop_first().unwrap_or(rule) };
                acls.update(&register(&chosen), is_new.then_some(1)).unwrap();
                if is_new {
                    all.insert(chosen);
                }
            }
            let again = enforced(all.clone());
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
            let bindings = rules.iter().map(|(permission, pattern, name)| {
                let (principal, host) = (ALICE.principal.to_owned(), ALL.to_owned());
                let (resource, name) = (ResourceType::Topic, (*name).to_owned());
                let resources = Pattern { resource, pattern: *pattern, name };
                let operation = Operation::Write;
                let entry = Entry { principal, host, operation, permission: *permission };
                AclBinding { resources, entry }
            });
            enforced(bindings).may_with_some_topic(ALICE, Operation::Write)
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
