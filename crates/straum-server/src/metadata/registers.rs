//! The names of all registers, and the trait for what can change them. Each kind of value has a file of its own.

use straum::files::Files;
use straum::{Command, Engine, Refused};

/// The id of the cluster.
pub const CLUSTER_ID: &str = "cluster/id";

/// The prefix of the registers of shards. Each has the id of the broker that coordinates the shard.
pub const COORDINATOR_PREFIX: &str = "coordinator/";

/// The secret by which the brokers of a store know each other. No request shows a register.
pub const LINKS_SECRET: &str = "links/secret";

/// The newest thing that all brokers of a store know, and may write into the journal. Its number is in `nodes.rs`.
pub const FEATURES: &str = "features";

/// An empty register, whose version rises with every change of a topic.
pub const TOPICS: &str = "topics";

/// The configurations that all brokers share, in JSON. They count as topics, whose defaults they are.
pub const CONFIGS: &str = "configs";

/// An empty register. When it is there, rules count at all brokers.
pub const ACLS: &str = "acls";

/// The prefix of rules' registers. They are empty: each has its rule in its name, in JSON.
pub const ACL_PREFIX: &str = "acl/";

/// An empty register, which is there when the file of `--users` has counted.
pub const USERS: &str = "users";

/// The secret by which all brokers tell strangers the same of users who are not there. It is never changed.
pub const USERS_SECRET: &str = "users/secret";

/// The prefix of users' credentials: `user/MECHANISM/NAME`.
pub const USER_PREFIX: &str = "user/";

/// The prefix of topics' registers.
pub const TOPIC_PREFIX: &str = "topic/";

/// The prefix of brokers' registers.
pub const BROKER_PREFIX: &str = "broker/";

/// The prefix of consumer groups' registers.
pub const GROUP_PREFIX: &str = "group/";

/// The prefix of group members' registers.
pub const MEMBER_PREFIX: &str = "member/";

/// The prefix of the registers in which the long values of groups and members go on. It begins like that of members, so that only
/// the coordinator changes them.
pub const REST_PREFIX: &str = "member/rest/";

/// The name of a member's register. The group's length keeps names apart that have slashes.
pub fn member_register(group: &str, member: &str) -> String {
    format!("{MEMBER_PREFIX}{}/{group}/{member}", group.len())
}

/// A journal that carries out commands.
pub trait CommandSink {
    /// Carries out all commands, or none.
    ///
    /// # Errors
    /// [`Refused`]. Nothing has changed.
    fn change(&mut self, commands: &[Command<'_>]) -> Result<(), Refused>;
}

impl<F: Files> CommandSink for Engine<F> {
    fn change(&mut self, commands: &[Command<'_>]) -> Result<(), Refused> {
        self.apply_all(commands, |_| ())
    }
}
