//! ACL bindings, each of which allows or denies a principal an operation on some resources. The
//! codes and names are Kafka's.

use std::net::IpAddr;

use ipnet::IpNet;
use kafka_protocol::protocol::StrBytes;
use serde::{Deserialize, Serialize};

/// The wildcard for resource names, users and hosts.
pub const WILDCARD: &str = "*";

/// The principal that matches all users.
pub const WILDCARD_PRINCIPAL: &str = "User:*";

/// The resource name of the cluster.
pub const CLUSTER_RESOURCE_NAME: &str = "kafka-cluster";

/// Defines an enum with Kafka's codes and names.
macro_rules! kafka_enum {
    (
        $(#[$doc:meta])*
        $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $number:literal,)* }
    ) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
        #[repr(i8)]
        #[allow(missing_docs, reason = "the variants have Kafka's names")]
        pub enum $name { $($(#[$variant_doc])* $variant = $number,)* }

        impl $name {
            /// Returns the variant with this code.
            pub fn from_code(code: i8) -> Option<Self> {
                match code {
                    $($number => Some(Self::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

kafka_enum! {
    /// The type of a resource.
    ResourceType {
        Topic = 2,
        Group = 3,
        Cluster = 4,
        TransactionalId = 5,
        DelegationToken = 6,
        User = 7,
    }
}

kafka_enum! {
    /// How a binding matches resource names.
    PatternType { Literal = 3, Prefixed = 4, }
}

kafka_enum! {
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

kafka_enum! {
    /// The effect of a binding.
    Permission { Deny = 2, Allow = 3, }
}

/// The resources that a binding applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ResourcePattern {
    /// The resource type.
    pub resource: ResourceType,
    /// Whether `name` is a literal name or a prefix.
    pub pattern: PatternType,
    /// A resource name or prefix, or [`WILDCARD`].
    pub name: String,
}

/// An access control entry: the principal, host and operation that a binding allows or denies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AccessControlEntry {
    /// A principal, such as `User:alice`, or `User:*` for all users.
    pub principal: String,
    /// The client's IP address, a subnet such as `10.0.0.0/8` (KIP-1276), or [`WILDCARD`].
    pub host: String,
    /// The operation.
    pub operation: Operation,
    /// Whether the operation is allowed or denied.
    pub permission: Permission,
}

/// The principal and host that ACLs are matched against.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientIdentity<'a> {
    /// The principal, such as `User:alice`.
    pub principal: &'a str,
    /// The IP address, with a leading slash.
    pub host: &'a str,
}

impl AccessControlEntry {
    /// Returns whether the entry allows or denies a user's operation, or `None` if it does not
    /// apply. Allowing an operation that uses or changes a resource also allows describing it. A
    /// denial implies nothing.
    pub fn permission_for(
        &self,
        user: ClientIdentity<'_>,
        operation: Operation,
    ) -> Option<Permission> {
        use Operation::{All, Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
        let matches_operation = match (self.permission, operation) {
            (_, operation) if self.operation == operation => true,
            (Permission::Allow, Describe) => {
                matches!(self.operation, All | Read | Write | Delete | Alter)
            }
            (Permission::Allow, DescribeConfigs) => matches!(self.operation, All | AlterConfigs),
            _ => self.operation == All,
        };
        (matches_operation && self.matches_user(user)).then_some(self.permission)
    }

    /// Returns whether the entry matches a user's principal and host.
    pub fn matches_user(&self, user: ClientIdentity<'_>) -> bool {
        let host = user.host.strip_prefix('/').unwrap_or(user.host);
        (self.principal == user.principal || self.principal == WILDCARD_PRINCIPAL)
            && (self.host == WILDCARD || self.host == host || includes_client(&self.host, host))
    }
}

/// An ACL binding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AclBinding {
    /// The resource pattern.
    #[serde(flatten)]
    pub resources: ResourcePattern,
    /// The access control entry.
    #[serde(flatten)]
    pub entry: AccessControlEntry,
}

impl AclBinding {
    /// Describes the binding without its resource, as in
    /// `Allow Read (Literal) from * for User:bob`.
    pub fn describe_entry(&self) -> String {
        let AccessControlEntry { principal, host, operation, permission } = &self.entry;
        let pattern = self.resources.pattern;
        format!("{permission:?} {operation:?} ({pattern:?}) from {host} for {principal}")
    }
}

/// Returns whether `text` can be the host of a binding. As in Kafka, only a subnet's syntax is
/// checked.
pub fn is_valid_host(text: &str) -> bool {
    // The address of a client is never IPv4-mapped.
    let is_subnet = |subnet: IpNet| subnet.addr() == subnet.addr().to_canonical();
    if text.contains('/') { text.parse().is_ok_and(is_subnet) } else { !text.is_empty() }
}

/// Returns whether an address or a subnet includes a client. Java formats IPv6 addresses in a
/// longer form, so comparing the text is not enough.
fn includes_client(host: &str, client: &str) -> bool {
    let Ok(client) = client.parse::<IpAddr>() else { return false };
    host.parse().is_ok_and(|address: IpAddr| address.to_canonical() == client)
        || host.parse().is_ok_and(|subnet: IpNet| subnet.contains(&client))
}

/// Kafka's code for any resource type, pattern type, operation or permission.
pub const ANY: i8 = 1;

/// Kafka's code for all patterns that match a resource name.
const MATCH: i8 = 2;

/// An ACL filter from a request. Unknown codes match nothing.
#[derive(Clone, Debug)]
pub struct AclBindingFilter {
    /// A [`ResourceType`], or [`ANY`].
    pub resource_type: i8,
    /// A [`PatternType`], [`ANY`], or `MATCH` for all bindings that apply to the resource `name`.
    pub pattern_type: i8,
    /// The name in the binding, or of a resource; `None` for any.
    pub name: Option<StrBytes>,
    /// The principal; `None` for any.
    pub principal: Option<StrBytes>,
    /// The host, as it is written in the binding; `None` for any.
    pub host: Option<StrBytes>,
    /// An [`Operation`], or [`ANY`].
    pub operation: i8,
    /// A [`Permission`], or [`ANY`].
    pub permission: i8,
}

impl AclBindingFilter {
    /// Returns whether the filter has a code that Kafka does not define.
    pub fn has_unknown_code(&self) -> bool {
        let is_known = |code, is_concrete| code == ANY || is_concrete;
        !(is_known(self.resource_type, ResourceType::from_code(self.resource_type).is_some())
            && (ANY..=PatternType::Prefixed as i8).contains(&self.pattern_type)
            && is_known(self.operation, Operation::from_code(self.operation).is_some())
            && is_known(self.permission, Permission::from_code(self.permission).is_some()))
    }

    /// Returns whether a binding matches the filter.
    pub fn matches(&self, AclBinding { resources, entry }: &AclBinding) -> bool {
        let matches_code = |filter: i8, code: i8| filter == ANY || filter == code;
        let matches_text = |filter: &Option<StrBytes>, text: &str| {
            filter.as_ref().is_none_or(|filter| **filter == *text)
        };
        let matches_name = |name: &StrBytes| match resources.pattern {
            _ if **name == *resources.name => true,
            PatternType::Literal => self.pattern_type == MATCH && resources.name == WILDCARD,
            PatternType::Prefixed => {
                self.pattern_type == MATCH && name.starts_with(&resources.name)
            }
        };
        matches_code(self.resource_type, resources.resource as i8)
            && (self.pattern_type == MATCH
                || matches_code(self.pattern_type, resources.pattern as i8))
            && self.name.as_ref().is_none_or(matches_name)
            && matches_text(&self.principal, &entry.principal)
            && matches_text(&self.host, &entry.host)
            && matches_code(self.operation, entry.operation as i8)
            && matches_code(self.permission, entry.permission as i8)
    }
}
