//! Kafka's rules (ACLs), each of which allows or denies a user an operation on some resources. The numbers and names are Kafka's.

use std::net::IpAddr;

use kafka_protocol::protocol::StrBytes;
use serde::{Deserialize, Serialize};

use crate::metadata::clients::User;

/// The name that stands for all resources, users or addresses.
pub const ALL: &str = "*";

/// The principal that stands for all users.
const ALL_USERS: &str = "User:*";

/// The name of the cluster as a resource.
pub const CLUSTER: &str = "kafka-cluster";

/// An enumeration with Kafka's numbers and names.
macro_rules! numbered {
    ($(#[$doc:meta])* $name:ident { $($(#[$one:meta])* $variant:ident = $number:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
        #[repr(i8)]
        #[allow(missing_docs, reason = "they are Kafka's names")]
        pub enum $name { $($(#[$one])* $variant = $number,)* }

        impl $name {
            /// The value with this number.
            pub fn of(number: i8) -> Option<Self> {
                match number {
                    $($number => Some(Self::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

numbered! {
    /// The type of a resource.
    ResourceType { Topic = 2, Group = 3, Cluster = 4, TransactionalId = 5, DelegationToken = 6, User = 7, }
}

numbered! {
    /// The way in which a rule names resources.
    PatternType { Literal = 3, Prefixed = 4, }
}

numbered! {
    /// An operation on a resource.
    Operation {
        All = 2,
        Read = 3,
        Write = 4,
        Create = 5,
        Delete = 6,
        Alter = 7,
        Describe = 8,
        ClusterAction = 9,
        DescribeConfigs = 10,
        AlterConfigs = 11,
        IdempotentWrite = 12,
        CreateTokens = 13,
        DescribeTokens = 14,
        TwoPhaseCommit = 15,
    }
}

numbered! {
    /// The effect of a rule.
    Permission { Deny = 2, Allow = 3, }
}

/// The resources for which a rule holds.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Pattern {
    /// Their type.
    pub resource: ResourceType,
    /// Whether `name` is their name, or what their names begin with.
    pub pattern: PatternType,
    /// A name, or [`ALL`].
    pub name: String,
}

/// The users and operations for which a rule holds.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Entry {
    /// A user, such as `User:alice`, or `User:*` for all.
    pub principal: String,
    /// The address from which clients come, or [`ALL`].
    pub host: String,
    /// The operation.
    pub operation: Operation,
    /// Whether it is allowed or denied.
    pub permission: Permission,
}

impl Entry {
    /// The effect on an operation of a client; `None` if the rule is not about it. To be allowed to change or use something includes to
    /// be allowed to describe it, and to be denied the one does not include the other.
    pub fn effect(&self, user: User<'_>, operation: Operation) -> Option<Permission> {
        use Operation::{All, Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
        let is_about = match (self.permission, operation) {
            (_, operation) if self.operation == operation => true,
            (Permission::Allow, Describe) => {
                matches!(self.operation, All | Read | Write | Delete | Alter)
            }
            (Permission::Allow, DescribeConfigs) => matches!(self.operation, All | AlterConfigs),
            _ => self.operation == All,
        };
        (is_about && self.is_for(user)).then_some(self.permission)
    }

    /// Whether the rule is for a client, whatever it does.
    pub fn is_for(&self, user: User<'_>) -> bool {
        let host = user.host.strip_prefix('/').unwrap_or(user.host);
        (self.principal == user.principal || self.principal == ALL_USERS)
            && (self.host == ALL || self.host == host)
    }
}

/// A rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rule {
    /// The resources.
    #[serde(flatten)]
    pub resources: Pattern,
    /// All else.
    #[serde(flatten)]
    pub entry: Entry,
}

/// An address as the broker writes it, which is shorter than Java's for IPv6.
pub fn host(text: &str) -> String {
    text.parse().map_or_else(|_| text.to_owned(), |ip: IpAddr| ip.to_canonical().to_string())
}

/// Kafka's number for any resource, pattern, operation or effect.
const ANY: i8 = 1;

/// Kafka's number for the patterns that a resource of a name matches.
const MATCHING: i8 = 2;

/// A choice of rules, as requests make it. Numbers that stand for nothing choose no rule.
#[derive(Clone, Debug)]
pub struct Filter {
    /// A [`ResourceType`], or 1 for any.
    pub resource: i8,
    /// A [`PatternType`], 1 for any, or 2 for all rules that hold for the resource called `name`.
    pub pattern: i8,
    /// The name in the rule, or of a resource; `None` for any.
    pub name: Option<StrBytes>,
    /// The principal in the rule; `None` for any.
    pub principal: Option<StrBytes>,
    /// The address in the rule; `None` for any.
    pub host: Option<StrBytes>,
    /// An [`Operation`], or 1 for any.
    pub operation: i8,
    /// A [`Permission`], or 1 for any.
    pub permission: i8,
}

impl Filter {
    /// Whether a rule is chosen.
    pub fn chooses(&self, Rule { resources, entry }: &Rule) -> bool {
        let is = |wanted: i8, number: i8| wanted == ANY || wanted == number;
        let is_text = |wanted: &Option<StrBytes>, text: &str| {
            wanted.as_ref().is_none_or(|wanted| **wanted == *text)
        };
        let has_name = |name: &StrBytes| match resources.pattern {
            _ if **name == *resources.name => true,
            PatternType::Literal => self.pattern == MATCHING && resources.name == ALL,
            PatternType::Prefixed => self.pattern == MATCHING && name.starts_with(&resources.name),
        };
        let host_wanted = self.host.as_deref().map(host);
        is(self.resource, resources.resource as i8)
            && (self.pattern == MATCHING || is(self.pattern, resources.pattern as i8))
            && self.name.as_ref().is_none_or(has_name)
            && is_text(&self.principal, &entry.principal)
            && host_wanted.is_none_or(|wanted| wanted == entry.host)
            && is(self.operation, entry.operation as i8)
            && is(self.permission, entry.permission as i8)
    }
}
