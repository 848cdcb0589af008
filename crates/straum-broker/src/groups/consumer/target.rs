//! When and where a consumer group's target assignment is computed. A cheap one is computed by the
//! request that needs it. Any other goes to the background assignor, and covers all changes since
//! the previous one; meanwhile, members keep their partitions.

use std::mem;
use std::sync::Arc;

use uuid::Uuid;

use super::ConsumerGroup;
use super::member::{ConsumerMember, SubscriptionStatus};
use crate::groups::assignor::Assignor;
use crate::groups::memory::{Allowance, Growth};
use crate::groups::partitions::PartitionRange;
use crate::groups::planner::{AssignmentJob, AssignmentOutcome, MEMBER_WORK, Plan, Subscriber};
use crate::groups::work::{INLINE_WORK, PlanError, TOO_MUCH_WORK, WORK_PER_MS};
use crate::groups::{Group, most_frequent};
use crate::metadata::image::MetadataImage;

/// How long a group that has outgrown a limit waits before it tries again, in milliseconds.
const RETRY_DELAY_MS: u64 = 10_000;

/// A group gets at most one part in this many of the background assignor's time.
const PACE: usize = 10;

/// The memory of a range of partitions in a target, an assignment and a register, with its topic.
const RANGE_BYTES: usize = 3 * size_of::<PartitionRange>() + size_of::<Uuid>();

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    /// The group waits for the background assignor.
    Queued,
    Running {
        is_stale: bool,
        is_restricted: bool,
    },
}

/// The state of a group's target assignment, apart from the members' shares of it.
#[derive(Debug, Default)]
pub(super) struct TargetState {
    /// The subscribed topics, sorted.
    pub(super) topics: Arc<[Uuid]>,
    /// The [`MetadataImage::topics_version`] from which it was computed, if that is known.
    topics_version: Option<u64>,
    ranges: usize,
    /// The number of members for which it was computed, or 0 if that is not known.
    member_count: usize,
    /// The group's least memory, in bytes, since it last had room to grow. `None` if it had room
    /// for its last change.
    pub(super) admitted_bytes: Option<usize>,
    /// Whether members or subscriptions have changed since the last job began.
    is_stale: bool,
    /// Whether the subscribed topics have outgrown a limit, so that only `topics` are assigned.
    is_capped: bool,
    phase: Phase,
    last_work: usize,
    not_before_ms: u64,
}

impl TargetState {
    /// Creates the state for members whose targets are what they have.
    pub(super) fn settled<'a>(members: impl Iterator<Item = &'a ConsumerMember>) -> Self {
        let ranges = members.flat_map(|member| member.state.target.ranges());
        let mut topics: Vec<_> = ranges.map(|range| range.topic).collect();
        let ranges = topics.len();
        topics.sort();
        topics.dedup();
        Self { topics: topics.into(), ranges, ..Self::default() }
    }

    /// Returns whether a change of members or subscriptions is not reflected yet.
    pub(super) fn is_pending(&self) -> bool {
        self.is_stale || matches!(self.phase, Phase::Running { is_stale: true, .. })
    }

    /// Returns whether `topics` has all subscribed topics, except perhaps the newest.
    pub(super) fn has_all_topics(&self) -> bool {
        !self.is_pending() && !self.is_capped && self.topics_version.is_some()
    }

    /// Returns when a tick must start the next job.
    pub(super) fn deadline_ms(&self) -> u64 {
        if self.is_stale && self.phase == Phase::Idle { self.not_before_ms } else { u64::MAX }
    }
}

impl ConsumerGroup {
    /// Notes that members or subscriptions have changed.
    pub(super) fn invalidate_target(&mut self) {
        self.target.is_stale = true;
        if self.members.is_empty() {
            self.epoch += i32::from(self.epoch > 0);
            self.target = TargetState::default();
        }
    }

    /// Recomputes the target assignment, or queues the group for that, if members, subscriptions or
    /// topics have changed. Returns the work done.
    pub(super) fn update_target(
        &mut self,
        image: &MetadataImage,
        allowance: Allowance,
        now_ms: u64,
    ) -> usize {
        let TargetState { is_stale, is_capped, topics_version, .. } = self.target;
        let is_current = !is_stale && !is_capped && topics_version == Some(image.topics_version());
        let is_ready = self.target.phase == Phase::Idle && now_ms >= self.target.not_before_ms;
        if is_current || !is_ready || self.members.is_empty() {
            return 0;
        }
        let min_work = self.members.len() * MEMBER_WORK + self.target.ranges;
        if self.target.last_work.max(min_work) > INLINE_WORK {
            self.target.phase = Phase::Queued;
            return 0;
        }
        let outcome = self.start_job(image).run_within(INLINE_WORK);
        let work = outcome.work.min(INLINE_WORK);
        if outcome.work > INLINE_WORK || matches!(outcome.plan, Err(TOO_MUCH_WORK)) {
            self.target.is_stale = is_stale;
            self.target.phase = Phase::Queued;
        } else {
            self.finish_job(outcome, allowance, now_ms);
        }
        work
    }

    /// Returns the memory of the ranges of departed members, which the next target gets regardless.
    pub(super) fn unassigned_bytes(&self) -> usize {
        let assigned = self.members.iter().map(|member| member.state.target.ranges().len()).sum();
        self.target.ranges.saturating_sub(assigned) * 3 * size_of::<PartitionRange>()
    }

    /// Returns whether the group waits for the background assignor.
    pub(in crate::groups) fn is_queued(&self) -> bool {
        self.target.phase == Phase::Queued
    }

    /// Returns the assignor that most members ask for.
    pub(super) fn assignor(&self) -> Assignor {
        let assignors = self.members.iter().filter_map(|member| member.info().assignor);
        most_frequent(assignors).unwrap_or_default()
    }

    /// Takes a snapshot of the members, from which to compute the target assignment.
    pub(in crate::groups) fn start_job(&mut self, image: &MetadataImage) -> AssignmentJob {
        let assignor = self.assignor();
        let mut members: Vec<_> = self.members.iter_mut().collect();
        if assignor == Assignor::Range {
            // A static member keeps its range when its member id changes.
            members.sort_by(|a, b| a.info().static_order().cmp(&b.info().static_order()));
        }
        let members = members.into_iter().map(|member| {
            let serial = member.serial;
            let status = &mut member.state.status;
            match status {
                SubscriptionStatus::Rejected(_) => {
                    return Subscriber { serial, ..Subscriber::default() };
                }
                SubscriptionStatus::Planned => {}
                _ => *status = SubscriptionStatus::Planning,
            }
            Subscriber {
                serial,
                client: member.info().client.clone(),
                topic_names: member.info().topic_names.clone(),
                pattern: member.info().pattern.clone(),
                target: member.state.target.clone(),
            }
        });
        let members = members.collect();
        let is_stale = mem::take(&mut self.target.is_stale);
        // A group that cannot have all its topics still shares the others among its members.
        let is_restricted = self.target.is_capped && is_stale;
        self.target.phase = Phase::Running { is_stale, is_restricted };
        let only_topics = is_restricted.then(|| Arc::clone(&self.target.topics));
        AssignmentJob { image: image.clone(), assignor, members, only_topics }
    }

    /// Adopts a job's target assignment if it fits. If not, the subscriptions that were new are
    /// rejected. Does nothing if the group was emptied or reloaded while the job ran.
    pub(in crate::groups) fn finish_job(
        &mut self,
        AssignmentOutcome { plan, work }: AssignmentOutcome,
        allowance: Allowance,
        now_ms: u64,
    ) {
        let Phase::Running { is_stale, is_restricted } = self.target.phase else { return };
        self.target.phase = Phase::Idle;
        self.target.last_work = work;
        if work > INLINE_WORK {
            self.target.not_before_ms = now_ms + (PACE * work / WORK_PER_MS) as u64;
        }
        let result = plan.and_then(|plan| self.adopt(plan, is_stale, allowance));
        let status =
            result.map_or_else(SubscriptionStatus::Rejected, |()| SubscriptionStatus::Planned);
        let mut had_new = false;
        for member in self.members.iter_mut() {
            if member.state.status == SubscriptionStatus::Planning {
                member.state.status = status;
                had_new = true;
            }
        }
        let target = &mut self.target;
        let Err(reason) = result else { return target.is_capped = is_restricted };
        target.is_stale |= is_stale;
        if had_new {
            return;
        }
        if target.is_capped || !target.is_stale {
            target.not_before_ms = target.not_before_ms.max(now_ms + RETRY_DELAY_MS);
        }
        if !mem::replace(&mut target.is_capped, true) {
            let member = self.members.iter().next().map(|member| &member.info().client);
            let (client_id, host) = member.map(|client| (&*client.id, &*client.host)).unzip();
            tracing::warn!(client_id, host, reason, "a consumer group gets no new partitions");
        }
    }

    fn adopt(
        &mut self,
        mut plan: Plan,
        is_stale: bool,
        allowance: Allowance,
    ) -> Result<(), PlanError> {
        let ranges = plan.targets.values().map(|target| target.ranges().len()).sum();
        // When members come or go, each that takes over partitions may split a range.
        let member_count = self.members.len();
        let splits = if member_count == self.target.member_count { 0 } else { member_count };
        let old_ranges = self.target.ranges + splits;
        // Dropped topics make no room for new ones, since members can be slow to revoke them.
        let added = plan.topics.iter().filter(|id| self.target.topics.binary_search(id).is_err());
        let new_ranges = (self.target.ranges + added.count()).max(ranges);
        let admits = |old, new| allowance.admits(old, new, Growth::ExistingMember);
        // Splits and pending revocations need no room, so that a group can always rebalance. They
        // must not add up, though.
        let bytes = self.memory_bytes();
        let least_bytes = self.target.admitted_bytes.unwrap_or(bytes).min(bytes);
        self.target.admitted_bytes = (!admits(0, 1)).then_some(least_bytes);
        if self.target.admitted_bytes.is_some_and(|admitted| bytes > admitted / 2 * 3)
            || !admits(old_ranges * RANGE_BYTES, new_ranges * RANGE_BYTES)
        {
            return Err("the group's assignment exceeds the memory limit");
        }
        let mut has_changed = is_stale;
        for member in self.members.iter_mut() {
            let target = plan.targets.remove(&member.serial).unwrap_or_default();
            if target != member.state.target {
                member.state.target = target;
                member.state.has_target = false;
                has_changed = true;
            }
        }
        self.epoch = self.epoch.max(1) + i32::from(has_changed); // As in Kafka, the first is 2.
        self.target.topics = plan.topics;
        self.target.ranges = ranges;
        self.target.member_count = member_count;
        self.target.topics_version = Some(plan.topics_version);
        Ok(())
    }
}
