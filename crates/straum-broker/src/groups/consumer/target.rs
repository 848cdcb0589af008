//! When and where a consumer group's target assignment is computed. A cheap assignment is computed
//! by the request that needs it. An expensive assignment goes to the background assignor, and
//! covers all changes since the previous assignment. Meanwhile, members keep their partitions.

use std::mem;
use std::sync::Arc;

use uuid::Uuid;

use super::ConsumerGroup;
use super::member::{ConsumerMember, SubscriptionStatus};
use crate::groups::assignor::Assignor;
use crate::groups::memory::Allowance;
use crate::groups::partitions::PartitionRange;
use crate::groups::planner::{AssignmentJob, AssignmentOutcome, MEMBER_WORK, Plan, Subscriber};
use crate::groups::rebalance_log::{Change, Reason};
use crate::groups::work::{INLINE_WORK, PlanError, TOO_MUCH_WORK, WORK_PER_MS};
use crate::groups::{Group, most_frequent};
use crate::metadata::image::MetadataImage;

/// How long a group that has outgrown a limit waits before it tries again, in milliseconds.
const RETRY_DELAY_MS: u64 = 10_000;

/// After a background job, a group waits this many times as long as the job took, so that it cannot
/// monopolize the background assignor.
const PAUSE_FACTOR: usize = 10;

/// The memory of a range of partitions in a target, an assignment and a register.
const RANGE_BYTES: usize = 3 * size_of::<PartitionRange>();

/// [`RANGE_BYTES`], plus an entry in the group's list of topics.
const RANGE_WITH_TOPIC_BYTES: usize = RANGE_BYTES + size_of::<Uuid>();

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    /// The group waits for the background assignor.
    Queued,
    /// A job computes the target assignment.
    Running {
        /// Whether members or subscriptions had changed when the job began.
        is_stale: bool,
        /// Whether the job assigns only the topics that the group already has.
        is_restricted: bool,
    },
}

/// The state of a group's target assignment, apart from each member's own partitions.
#[derive(Debug, Default)]
pub(super) struct TargetState {
    /// The subscribed topics, sorted.
    pub(super) topics: Arc<[Uuid]>,
    /// The [`MetadataImage::topics_version`] of the last target assignment, if that is known.
    topics_version: Option<u64>,
    /// The number of partition ranges in the last target assignment.
    ranges: usize,
    /// The number of members in the last target assignment, or 0 if that is not known.
    member_count: usize,
    /// The least memory that the group has used since it last had free memory, in bytes. `None` if
    /// it had free memory for its last change.
    pub(super) admitted_bytes: Option<usize>,
    /// Whether members or subscriptions have changed since the last job began.
    is_stale: bool,
    /// Whether the subscribed topics have outgrown a limit, so that only `topics` are assigned.
    is_capped: bool,
    phase: Phase,
    /// The work of the last job, which predicts whether the next job can run inline.
    last_work: usize,
    /// The earliest start of the next job, in milliseconds of the monotonic clock.
    not_before_ms: u64,
}

impl TargetState {
    /// Creates the state for members whose target assignments are their current assignments.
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

        // If the job turns out to be too large, the background assignor repeats it.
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

    /// Returns the memory of the ranges of departed members. It stays reserved, because the next
    /// target assignment gives these ranges to the remaining members even if memory is scarce.
    pub(super) fn unassigned_bytes(&self) -> usize {
        let assigned = self.members.iter().map(|member| member.state.target.ranges().len()).sum();
        self.target.ranges.saturating_sub(assigned) * RANGE_BYTES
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
            members.sort_by(|left, right| left.info().cmp_static_first(right.info()));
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
        // A group that cannot have all its topics must still divide its current topics among the
        // members, when they change.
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
            self.target.not_before_ms = now_ms + (PAUSE_FACTOR * work / WORK_PER_MS) as u64;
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

        match result {
            Ok(()) => self.target.is_capped = is_restricted,
            Err(reason) => {
                self.target.is_stale |= is_stale;
                // Without new subscriptions to reject, the topics must have outgrown a limit.
                if !had_new {
                    self.cap_topics(reason, now_ms);
                }
            }
        }
    }

    /// Restricts the group to the topics that it already has, until a later job succeeds.
    fn cap_topics(&mut self, reason: PlanError, now_ms: u64) {
        let target = &mut self.target;
        // A change of members gets one immediate retry, which is restricted to the current topics.
        if target.is_capped || !target.is_stale {
            target.not_before_ms = target.not_before_ms.max(now_ms + RETRY_DELAY_MS);
        }
        let was_capped = mem::replace(&mut target.is_capped, true);
        if !was_capped {
            let client = self.members.iter().next().map(|member| &member.info().client);
            let client_id = client.map(|client| &*client.id);
            let host = client.map(|client| &*client.host);
            tracing::warn!(client_id, host, reason, "a consumer group gets no new partitions");
        }
    }

    /// Makes a plan the target assignment, unless it needs too much memory.
    fn adopt(
        &mut self,
        mut plan: Plan,
        is_stale: bool,
        allowance: Allowance,
    ) -> Result<(), PlanError> {
        debug_assert!(plan.topics.is_sorted());
        let ranges = plan.targets.values().map(|target| target.ranges().len()).sum();
        // When members come or go, each member that takes over partitions may split a range.
        let member_count = self.members.len();
        let splits = if member_count == self.target.member_count { 0 } else { member_count };
        let old_ranges = self.target.ranges + splits;
        // Dropped topics free no memory for new topics, since members can be slow to revoke them.
        let added = plan.topics.iter().filter(|id| self.target.topics.binary_search(id).is_err());
        let new_ranges = (self.target.ranges + added.count()).max(ranges);

        // Splits and pending revocations need no free memory, so that a group can always rebalance.
        // To keep them from adding up, a group without free memory may grow only by half.
        let has_free_memory = allowance.admits(0, 1);
        let bytes = self.memory_bytes();
        let least_bytes = self.target.admitted_bytes.unwrap_or(bytes).min(bytes);
        self.target.admitted_bytes = (!has_free_memory).then_some(least_bytes);
        let has_grown_by_half = !has_free_memory && bytes > least_bytes / 2 * 3;
        if has_grown_by_half
            || !allowance
                .admits(old_ranges * RANGE_WITH_TOPIC_BYTES, new_ranges * RANGE_WITH_TOPIC_BYTES)
        {
            return Err("the group's assignment exceeds the memory limit");
        }

        let mut has_changed = is_stale;
        for member in self.members.iter_mut() {
            let target = plan.targets.remove(&member.serial).unwrap_or_default();
            if target != member.state.target {
                member.state.target = target;
                member.state.has_all_of_target = false;
                has_changed = true;
            }
        }
        if has_changed && !is_stale {
            self.members.changes.push(Change::of_group(Reason::PartitionsChanged));
        }
        // As in Kafka, the first target assignment has epoch 2.
        self.epoch = self.epoch.max(1) + i32::from(has_changed);
        self.target.topics = plan.topics;
        self.target.ranges = ranges;
        self.target.member_count = member_count;
        self.target.topics_version = Some(plan.topics_version);
        Ok(())
    }
}
