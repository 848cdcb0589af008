//! The names of the journal's registers. No request exposes a register directly.

use std::fmt;

use straum_engine::Command;
pub use straum_engine::TOPIC_PREFIX;

/// The cluster id.
pub const CLUSTER_ID: &str = "cluster/id";

/// The name that every broker's `--cluster-name` must match. An unnamed cluster has none.
pub(crate) const CLUSTER_NAME: &str = "cluster/name";

/// The cluster version, in decimal. It names the newest formats that brokers may write.
pub(crate) const CLUSTER_VERSION: &str = "cluster/version";

/// The leader epoch of all partitions, and the brokers for which it was raised, in JSON.
pub(crate) const LEADER_EPOCH: &str = "cluster/leader-epoch";

/// The prefix of shard registers. Each holds the id of the broker that owns the shard.
pub const COORDINATOR_PREFIX: &str = "coordinator/";

/// The secret that authenticates inter-broker connections.
pub const PEER_SECRET: &str = "links/secret";

/// The cluster-wide dynamic broker configs, in JSON. They are the defaults for topic configs.
pub const BROKER_CONFIGS: &str = "configs";

/// The static broker configs, in JSON: the options of the broker that created the cluster, or of a
/// standalone broker's latest start.
pub(crate) const STATIC_BROKER_CONFIGS: &str = "configs/static";

/// The prefix of group configs. The group id is the rest of the name, and the value holds its
/// overrides in JSON.
pub(crate) const GROUP_CONFIGS_PREFIX: &str = "configs/group/";

/// An empty register whose presence enforces ACLs cluster-wide.
pub const ACLS_ENFORCED: &str = "acls";

/// The prefix of ACL bindings. The binding is the rest of the name, in JSON; the value is empty.
pub const ACL_PREFIX: &str = "acl/";

/// An empty register that exists once the `--users` file has been imported.
pub const USERS_IMPORTED: &str = "users";

/// The secret from which all brokers derive the same fake credential for an unknown user.
pub(crate) const FAKE_CREDENTIAL_SECRET: &str = "users/secret";

/// The prefix of SCRAM credentials: `user/MECHANISM/NAME`.
pub(crate) const USER_PREFIX: &str = "user/";

/// The prefix of client quotas. The entity is the rest of the name, and the value holds its rates,
/// both in JSON.
pub(crate) const QUOTA_PREFIX: &str = "quota/";

/// An empty register that every change of client quotas rewrites.
pub(crate) const QUOTAS_VERSION: &str = "quotas";

/// An empty register that every deletion of an ACL or a credential rewrites, as does the creation
/// of an ACL that can end a permission.
pub(crate) const REVOCATIONS: &str = "revocations";

/// The prefix of broker registrations. Each rewrite is a heartbeat.
pub const BROKER_PREFIX: &str = "broker/";

/// The prefix of consumer groups and their members. The group's shard follows it.
pub(crate) const GROUP_PREFIX: &str = "groups/";

/// The prefix of the continuation registers of member values that exceed one register.
pub const CONTINUATION_PREFIX: &str = "groups-rest/";

/// The prefix of outboxes. The outbox's id is the rest of the name, and the value holds the claim
/// that was published last, in JSON.
pub(crate) const OUTBOX_PREFIX: &str = "outbox/";

/// What a register holds, in an operator's terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegisterSubject<'a> {
    /// The kind of thing, such as "user".
    pub kind: &'static str,
    /// Its name. Empty if there is only one such thing.
    pub name: &'a str,
}

/// Returns what a register holds, or `None` if brokers and clients maintain it by themselves.
pub fn describe_register(register: &str) -> Option<RegisterSubject<'_>> {
    let kinds = [
        (TOPIC_PREFIX, "topic"),
        (ACL_PREFIX, "ACL"),
        (USER_PREFIX, "user"),
        (QUOTA_PREFIX, "quota"),
        (GROUP_CONFIGS_PREFIX, "configs of group"),
        (BROKER_CONFIGS, "broker configs"),
        (STATIC_BROKER_CONFIGS, "static broker configs"),
        (ACLS_ENFORCED, "enforcement of ACLs"),
        (CLUSTER_VERSION, "cluster version"),
    ];
    kinds.into_iter().find_map(|(prefix, kind)| {
        let name = register.strip_prefix(prefix)?;
        (name.is_empty() || prefix.ends_with('/')).then_some(RegisterSubject { kind, name })
    })
}

/// Returns the command that writes a register.
pub fn set_register<'a>(name: &'a str, value: &'a [u8]) -> Command<'a> {
    Command::SetRegister { name, value: Some(value) }
}

/// Returns the command that deletes a register.
pub fn delete_register(name: &str) -> Command<'_> {
    Command::SetRegister { name, value: None }
}

/// Serializes a register's value.
///
/// # Panics
/// Panics if the type has no JSON form, such as a map whose keys are not strings.
#[expect(clippy::expect_used, reason = "failure depends only on the type, not on input")]
pub fn to_json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("stored types serialize to JSON")
}

/// The error for a register whose value this build cannot interpret. The broker must stop serving.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreadableRegister {
    register: String,
    reason: String,
}

impl UnreadableRegister {
    /// Creates an error that names the register and the cause.
    pub(crate) fn new(register: &str, reason: &impl fmt::Display) -> Self {
        Self { register: register.into(), reason: reason.to_string() }
    }
}

impl fmt::Display for UnreadableRegister {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot read the metadata entry {}: {}", self.register, self.reason)
    }
}

impl std::error::Error for UnreadableRegister {}
