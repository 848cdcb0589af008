//! The names of the journal's registers. No request exposes a register directly.

use std::fmt;

use straum_engine::Command;
pub use straum_engine::TOPIC_PREFIX;

/// The cluster id.
pub const CLUSTER_ID: &str = "cluster/id";

/// The cluster version, in decimal: the newest format that brokers may write to the journal.
pub const CLUSTER_VERSION: &str = "cluster/version";

/// The prefix of shard registers. Each holds the id of the broker that owns the shard.
pub const COORDINATOR_PREFIX: &str = "coordinator/";

/// The secret that authenticates inter-broker connections.
pub const LINKS_SECRET: &str = "links/secret";

/// The cluster-wide dynamic broker configs, in JSON. They are the defaults of topic configs.
pub const CONFIGS: &str = "configs";

/// An empty register whose presence enforces ACLs cluster-wide.
pub const ACLS: &str = "acls";

/// The prefix of ACL bindings. The binding is the rest of the name, in JSON; the value is empty.
pub const ACL_PREFIX: &str = "acl/";

/// An empty register that exists once the `--users` file has been imported.
pub const USERS: &str = "users";

/// The secret from which all brokers derive the same fake credential for an unknown user.
pub const USERS_SECRET: &str = "users/secret";

/// The prefix of SCRAM credentials: `user/MECHANISM/NAME`.
pub const USER_PREFIX: &str = "user/";

/// The prefix of broker registrations. Each rewrite is a heartbeat.
pub const BROKER_PREFIX: &str = "broker/";

/// The prefix of consumer groups.
pub const GROUP_PREFIX: &str = "group/";

/// The prefix of group members.
pub const MEMBER_PREFIX: &str = "member/";

/// The prefix of the continuation registers of group and member values that exceed one register.
pub const REST_PREFIX: &str = "member/rest/";

/// The name of a member's register. The length of the group id disambiguates ids with slashes.
pub fn member_register(group: &str, member: &str) -> String {
    format!("{MEMBER_PREFIX}{}/{group}/{member}", group.len())
}

/// The command that writes a register.
pub fn set<'a>(name: &'a str, value: &'a [u8]) -> Command<'a> {
    Command::Set { name, value: Some(value) }
}

/// The command that deletes a register.
pub fn delete(name: &str) -> Command<'_> {
    Command::Set { name, value: None }
}

/// Serializes a register's value.
///
/// # Panics
/// If the type has no JSON form, such as a map whose keys are not strings.
#[expect(clippy::expect_used, reason = "it depends on the type alone, not on input")]
pub fn to_json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("stored types serialize to JSON")
}

/// A register holds a value that this build cannot interpret. The broker must not serve from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreadableRegister {
    register: String,
    reason: String,
}

impl UnreadableRegister {
    /// An error that names the register and the cause.
    pub fn new(register: &str, reason: &impl fmt::Display) -> Self {
        Self { register: register.into(), reason: reason.to_string() }
    }
}

impl fmt::Display for UnreadableRegister {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot read the metadata entry {}: {}", self.register, self.reason)
    }
}

impl std::error::Error for UnreadableRegister {}
