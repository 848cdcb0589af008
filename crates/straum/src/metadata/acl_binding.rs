//! ACL bindings, each of which allows or denies a principal an operation on some resources. The
//! codes and names are Kafka's.

use std::net::IpAddr;

use kafka_protocol::protocol::StrBytes;
use serde::{Deserialize, Serialize};

use crate::metadata::clients::User;

/// The wildcard for resource names, users and hosts.
pub const ALL: &str = "*";

/// The wildcard principal.
const ALL_USERS: &str = "User:*";

/// The name of the cluster as a resource.
pub const CLUSTER: &str = "kafka-cluster";

/// An enum with Kafka's codes and names.
macro_rules! numbered {
    ($(#[$doc:meta])* $name:ident { $($(#[$one:meta])* $variant:ident = $number:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
        #[repr(i8)]
        #[allow(missing_docs, reason = "they are Kafka's names")]
        pub enum $name { $($(#[$one])* $variant = $number,)* }

        impl $name {
            /// The value with this code.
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
    /// How a binding matches resource names.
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
    /// The effect of a binding.
    Permission { Deny = 2, Allow = 3, }
}

/// The resources that a binding applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Pattern {
    /// Their type.
    pub resource: ResourceType,
    /// Whether `name` is a literal name or a prefix.
    pub pattern: PatternType,
    /// A name, or [`ALL`].
    pub name: String,
}

/// The principals and operations that a binding applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Entry {
    /// A user, such as `User:alice`, or `User:*` for all.
    pub principal: String,
    /// The client's IP address, or [`ALL`].
    pub host: String,
    /// The operation.
    pub operation: Operation,
    /// Whether it is allowed or denied.
    pub permission: Permission,
}

impl Entry {
    /// The effect on a client's operation; `None` if the entry does not apply. Allowing an
    /// operation that changes or uses a resource implies allowing to describe it; denying one
    /// implies nothing.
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

    /// Whether the entry matches a client's principal and host.
    pub fn is_for(&self, user: User<'_>) -> bool {
        let host = user.host.strip_prefix('/').unwrap_or(user.host);
        (self.principal == user.principal || self.principal == ALL_USERS)
            && (self.host == ALL || self.host == host)
    }
}

/// An ACL binding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AclBinding {
    /// The resources.
    #[serde(flatten)]
    pub resources: Pattern,
    /// The access control entry.
    #[serde(flatten)]
    pub entry: Entry,
}

/// Normalizes an IP address. Java writes IPv6 in a longer form.
pub fn host(text: &str) -> String {
    text.parse().map_or_else(|_| text.to_owned(), |ip: IpAddr| ip.to_canonical().to_string())
}

/// Kafka's code for any resource type, pattern type, operation or permission.
const ANY: i8 = 1;

/// Kafka's code for all patterns that match a resource name.
const MATCHING: i8 = 2;

/// An ACL filter from a request. Unknown codes match nothing.
#[derive(Clone, Debug)]
pub struct Filter {
    /// A [`ResourceType`], or 1 for any.
    pub resource: i8,
    /// A [`PatternType`], 1 for any, or 2 for all bindings that apply to the resource `name`.
    pub pattern: i8,
    /// The name in the binding, or of a resource; `None` for any.
    pub name: Option<StrBytes>,
    /// The principal; `None` for any.
    pub principal: Option<StrBytes>,
    /// The host; `None` for any.
    pub host: Option<StrBytes>,
    /// An [`Operation`], or 1 for any.
    pub operation: i8,
    /// A [`Permission`], or 1 for any.
    pub permission: i8,
}

impl Filter {
    /// Whether a binding matches.
    pub fn chooses(&self, AclBinding { resources, entry }: &AclBinding) -> bool {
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
