//! Deletes expired offsets (`offsets.retention.minutes`, KIP-211), and empty groups that have no
//! offsets left and whose lag is no longer reported. A share group that has share-partitions never
//! expires. A sweep takes as many jobs as it needs. Failures are ignored, because the next sweep
//! finds the same offsets again.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kafka_protocol::messages::GroupId;
use kafka_protocol::protocol::StrBytes;

use crate::broker::coordination::{CoordinatorContext, GroupContext};
use crate::broker::handle::BrokerHandle;
use crate::groups::offsets;

/// The number of offsets or groups that one job visits.
const STEP_ITEMS: usize = 1_000;

/// An item counts once more for each this many bytes of its group id.
const GROUP_ID_BYTES_PER_ITEM: usize = 256;

/// Reading a group's subscriptions counts as one item for each this many bytes of its memory.
const GROUP_BYTES_PER_ITEM: usize = 256;

/// Removing a group counts this many times as much as visiting it.
const REMOVAL_FACTOR: usize = 2;

/// The position of a sweep.
#[derive(Debug)]
pub enum ExpirySweep {
    /// At a committed offset.
    Offsets {
        /// The offset's group.
        group: String,
        /// The offset's log.
        log: String,
    },
    /// After a group that is in memory, or before the first.
    EmptyGroups(Option<GroupId>),
}

impl Default for ExpirySweep {
    fn default() -> Self {
        Self::Offsets { group: String::new(), log: String::new() }
    }
}

/// The result of one job of a sweep.
pub struct StepResult {
    /// The rest of the sweep, or `None` at its end.
    pub(super) rest: Option<ExpirySweep>,
    /// The completion of the job's last write.
    written: Option<BoxFuture<'static, ()>>,
}

/// The logs in which a group's committed offsets are older than the retention time.
struct OldOffsets {
    id: GroupId,
    logs: Vec<String>,
}

impl ExpirySweep {
    /// Runs the sweep to its end, or until a shard that it visits is unloaded.
    pub async fn run(mut self, broker: &BrokerHandle) {
        while let Ok(StepResult { rest, written }) =
            broker.run_in_coordinator(|context| self.step(context)).await
        {
            if let Some(written) = written {
                written.await;
            }
            let Some(rest) = rest else { return };
            self = rest;
        }
    }

    /// Runs one job of the sweep.
    pub fn step(self, context: &mut CoordinatorContext<'_>) -> StepResult {
        match self {
            Self::Offsets { group, log } => expire_offsets(context, &group, &log),
            Self::EmptyGroups(after) => {
                StepResult { rest: remove_empty_groups(context, after.as_ref()), written: None }
            }
        }
    }
}

fn item_weight(group: &str) -> usize {
    1 + group.len() / GROUP_ID_BYTES_PER_ITEM
}

fn expire_offsets(context: &mut CoordinatorContext<'_>, group: &str, log: &str) -> StepResult {
    let broker = context.broker();
    let retention_ms = broker.image().broker_configs().offsets_retention_ms();
    let mut old: Vec<OldOffsets> = Vec::new();
    let mut next = ExpirySweep::EmptyGroups(None);
    let mut items = 0;
    for (group, log, committed) in broker.engine().committed_offsets_from(group, log) {
        if items >= STEP_ITEMS {
            next = ExpirySweep::Offsets { group: group.into(), log: log.into() };
            break;
        }
        items += item_weight(group);
        if broker.now().time_ms < committed.time_ms.saturating_add(retention_ms) {
            continue;
        }
        if let Some(last) = old.last_mut().filter(|last| last.id.as_str() == group) {
            last.logs.push(log.into());
        } else {
            let id = GroupId(StrBytes::from_string(group.into()));
            // The group's subscriptions must be read, which takes up to one step.
            let group_bytes =
                broker.coordinator().groups().get(&id).map_or(0, |group| group.memory_bytes());
            items += group_bytes / GROUP_BYTES_PER_ITEM;
            old.push(OldOffsets { id, logs: vec![log.into()] });
        }
    }

    let mut written = None;
    for OldOffsets { id, logs } in old {
        let Ok(mut group) = context.group(&id) else { continue };
        let GroupContext { engine, image, now, .. } = group;
        let expired =
            offsets::expiration_commands(&id, &logs, group.groups, engine, image, now.time_ms);
        if !expired.is_empty() {
            written = Some(group.propose(expired.into_iter().collect()).map(drop).boxed());
        }
    }
    StepResult { rest: Some(next), written }
}

fn remove_empty_groups(
    context: &mut CoordinatorContext<'_>,
    after: Option<&GroupId>,
) -> Option<ExpirySweep> {
    let broker = context.broker();
    let groups = broker.coordinator().groups();
    let now = broker.now();
    let retention_ms = broker.image().broker_configs().offsets_retention_ms();

    let mut items = 0;
    let mut unused = Vec::new();
    let mut expired = Vec::new();
    let mut last = None;
    for (id, group) in groups.iter_after(after.map(|id| id.as_str())) {
        items += item_weight(id);
        let has_expired = groups.have_last_assignments_expired(id, now);
        if has_expired == Some(true) {
            items += item_weight(id);
            expired.push(id.clone());
        }
        let is_unused = if group.is_share() {
            groups.has_share_group_expired(id, retention_ms, now)
                && broker.engine().share_partitions(id).next().is_none()
        } else {
            has_expired != Some(false)
                && !group.has_members()
                && broker.engine().committed_offsets(id).next().is_none()
        };
        if is_unused {
            items += REMOVAL_FACTOR * item_weight(id);
            unused.push(id.clone());
        }
        if items >= STEP_ITEMS {
            last = Some(id.clone());
            break;
        }
    }

    for id in expired {
        if let Ok(group) = context.group(&id) {
            group.groups.forget_last_assignments(&id, now);
        }
    }
    for id in unused {
        if let Ok(group) = context.group(&id) {
            group.groups.remove_if_empty(&id);
        }
    }
    last.map(|id| ExpirySweep::EmptyGroups(Some(id)))
}
