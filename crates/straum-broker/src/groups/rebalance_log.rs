//! Logs rebalances and their reasons. A group notes each [`Change`] while it is updated, and the
//! table of groups logs the changes afterwards, so an update that is abandoned logs nothing.
//!
//! The change that starts a rebalance is logged at info level, and so is each member that misses a
//! deadline. Other changes during a rebalance are logged at debug level, because every member of a
//! classic group rejoins.

use super::{AnyGroup, ClientInfo};
use crate::logging::truncate_for_log;

/// Why a group must rebalance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    Joined,
    Rejoined,
    LeaderRejoined,
    StaticMemberRestarted,
    SubscriptionChanged,
    SubscriptionRejected,
    Left,
    Disconnected,
    SessionExpired,
    JoinTimedOut,
    SyncTimedOut,
    RevocationTimedOut,
    PartitionsChanged,
    /// The group's shard was loaded while a rebalance was in progress.
    Restored,
    /// The target assignment now covers changes that were logged earlier.
    AssignmentComputed,
}

impl Reason {
    fn description(self) -> &'static str {
        match self {
            Self::Joined => "a member joined",
            Self::Rejoined => "a member rejoined",
            Self::LeaderRejoined => "the leader rejoined",
            Self::StaticMemberRestarted => "a static member restarted",
            Self::SubscriptionChanged => "a member changed its subscription or metadata",
            Self::SubscriptionRejected => "a member's subscription exceeded a limit",
            Self::Left => "a member left",
            Self::Disconnected => "a member disconnected while it was joining",
            Self::SessionExpired => "a member's session expired",
            Self::JoinTimedOut => "a member did not rejoin in time",
            Self::SyncTimedOut => "a member did not send SyncGroup in time",
            Self::RevocationTimedOut => "a member did not revoke its partitions in time",
            Self::PartitionsChanged => "the partitions to assign changed",
            Self::Restored => "the coordinator changed during a rebalance",
            Self::AssignmentComputed => "the assignment for earlier changes is ready",
        }
    }

    fn is_missed_deadline(self) -> bool {
        matches!(
            self,
            Self::SessionExpired
                | Self::JoinTimedOut
                | Self::SyncTimedOut
                | Self::RevocationTimedOut
        )
    }
}

/// A change that starts a rebalance, or that happens during a rebalance. Its strings are truncated.
#[derive(Clone, Debug)]
pub(super) struct Change {
    reason: Reason,
    member_id: Option<String>,
    client_id: Option<String>,
    host: Option<String>,
    /// The client's own explanation (KIP-800).
    client_reason: Option<String>,
}

impl Change {
    /// Creates a change that no single member has caused.
    pub(super) fn of_group(reason: Reason) -> Self {
        Self { reason, member_id: None, client_id: None, host: None, client_reason: None }
    }

    pub(super) fn of_member(reason: Reason, member_id: &str, client: &ClientInfo) -> Self {
        Self {
            member_id: Some(truncate_for_log(member_id).to_owned()),
            client_id: Some(truncate_for_log(&client.id).to_owned()),
            host: Some(client.host.trim_start_matches('/').to_owned()),
            ..Self::of_group(reason)
        }
    }

    pub(super) fn with_client_reason(mut self, reason: Option<&str>) -> Self {
        let reason = reason.filter(|reason| !reason.is_empty());
        self.client_reason = reason.map(|reason| truncate_for_log(reason).to_owned());
        self
    }
}

/// Logs a change with the given fields, and then the fields of the change.
macro_rules! log_change {
    ($level:ident, $message:literal, $change:expr, $($field:ident),+) => {{
        let Change { reason, member_id, client_id, host, client_reason } = $change;
        tracing::event!(
            tracing::Level::$level,
            $($field,)+
            reason = reason.description(),
            member_id,
            client_id,
            host,
            client_reason,
            $message
        );
    }};
}

/// What the log must know about a group as it was before an update.
#[derive(Clone, Copy, Debug)]
pub(super) struct GroupBefore {
    protocol: &'static str,
    generation: i32,
    has_members: bool,
    is_preparing: bool,
}

impl GroupBefore {
    pub(super) fn of(group: &AnyGroup) -> Self {
        Self {
            protocol: protocol_name(group),
            generation: group.generation(),
            has_members: group.has_members(),
            is_preparing: is_preparing(group),
        }
    }
}

fn protocol_name(group: &AnyGroup) -> &'static str {
    match group {
        AnyGroup::Classic(_) => "classic",
        AnyGroup::Consumer(_) => "consumer",
        AnyGroup::Share(_) => "share",
    }
}

/// Returns whether the group's next generation or epoch is already due to an earlier change.
fn is_preparing(group: &AnyGroup) -> bool {
    match group {
        AnyGroup::Classic(group) => group.is_preparing_rebalance(),
        AnyGroup::Consumer(group) => group.is_assigning(),
        AnyGroup::Share(_) => false,
    }
}

fn take_changes(group: &mut AnyGroup) -> Vec<Change> {
    match group {
        AnyGroup::Classic(group) => group.take_changes(),
        AnyGroup::Consumer(group) => group.take_changes(),
        AnyGroup::Share(group) => group.take_changes(),
    }
}

/// Takes the changes that an update has made to a group, and logs them with their effect.
pub(super) fn log_update(id: &str, before: GroupBefore, updated: &mut AnyGroup) {
    let mut changes = take_changes(updated).into_iter();
    let group = truncate_for_log(id);
    let protocol = protocol_name(updated);
    let generation = updated.generation();
    let members = updated.member_count();
    let is_classic = matches!(updated, AnyGroup::Classic(_));
    let has_advanced = generation != before.generation;

    if before.has_members && protocol != before.protocol {
        tracing::info!(group, protocol, "group changed its protocol");
    }
    if has_advanced && !is_classic {
        let earlier = before.is_preparing.then(|| Change::of_group(Reason::AssignmentComputed));
        if let Some(cause) = changes.next().or(earlier) {
            let epoch = generation;
            log_change!(INFO, "group epoch bumped", cause, group, protocol, epoch, members);
        }
    } else if !before.is_preparing
        && let Some(cause) = changes.next()
    {
        log_start(group, before, cause);
    }
    changes.for_each(|change| log_further_change(group, change));

    // A downgrade also changes the generation, but completes no rebalance.
    if has_advanced && is_classic && protocol == before.protocol {
        if members == 0 {
            tracing::info!(group, generation, "group is empty");
        } else {
            tracing::info!(group, generation, members, "group stabilized");
        }
    }
}

/// Logs the rebalance with which a restored group starts, if there is a rebalance.
pub(super) fn log_restored(id: &str, group: &AnyGroup) {
    if is_preparing(group) {
        log_start(truncate_for_log(id), GroupBefore::of(group), Change::of_group(Reason::Restored));
    }
}

fn log_start(group: &str, GroupBefore { generation, .. }: GroupBefore, cause: Change) {
    log_change!(INFO, "preparing to rebalance", cause, group, generation);
}

fn log_further_change(group: &str, change: Change) {
    if change.reason.is_missed_deadline() {
        log_change!(INFO, "group member expired", change, group);
    } else {
        log_change!(DEBUG, "group changed during a rebalance", change, group);
    }
}
