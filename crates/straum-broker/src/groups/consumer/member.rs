//! A member of a consumer group, and how it moves toward its target assignment.

use bytes::BufMut;

use crate::groups::member::{Member, MemberInfo, MemberState};
use crate::groups::memory::{Allowance, allocated_bytes};
use crate::groups::partitions::{PartitionId, PartitionRange, PartitionSet, Split};
use crate::groups::stored::{Reader, put_partitions};
use crate::groups::work::PlanError;

pub(super) type ConsumerMember = Member<ConsumerState>;

/// Whether the target assignment covers a member's subscription.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum SubscriptionStatus {
    /// No computation of the target assignment has included the subscription yet.
    #[default]
    New,
    /// The computation that is running includes the subscription.
    Planning,
    /// The target assignment covers the subscription.
    Planned,
    /// The subscription exceeds a limit. The member is removed once it has received the error.
    Rejected(PlanError),
}

/// The state of a member of a consumer group. Times are in milliseconds of the monotonic clock.
#[derive(Debug, Default)]
pub(in crate::groups) struct ConsumerState {
    /// The member epoch: the group epoch that the member has reached.
    pub(super) epoch: i32,
    /// The member epoch before `epoch`, which a member that missed a response still sends.
    pub(super) previous_epoch: i32,
    /// The partitions that the member may consume.
    pub(super) assigned: PartitionSet,
    /// The partitions that the member must revoke but may still own.
    pub(super) pending_revocation: PartitionSet,
    /// The member's target assignment.
    pub(super) target: PartitionSet,
    /// Whether `assigned` is known to equal `target`.
    pub(super) has_all_of_target: bool,
    pub(super) status: SubscriptionStatus,
    /// The deadline for revoking partitions.
    pub(super) revocation_deadline_ms: Option<u64>,
    /// Whether a static member has left temporarily.
    pub(super) has_left_temporarily: bool,
}

impl MemberState for ConsumerState {
    fn encode(&self) -> Option<Vec<u8>> {
        let mut out = vec![self.has_left_temporarily.into()];
        out.put_i32(self.epoch);
        out.put_i32(self.previous_epoch);
        put_partitions(&mut out, &self.pending_revocation);
        put_partitions(&mut out, &self.assigned);
        Some(out)
    }

    fn decode(value: &[u8], info: &MemberInfo, now_ms: u64) -> Option<Self> {
        let mut reader = Reader(value);
        let has_left_temporarily = reader.flag()?;
        let epoch = reader.i32()?;
        let previous_epoch = reader.i32()?;
        let pending_revocation = reader.partitions()?;
        let assigned = reader.partitions()?;
        Some(Self {
            previous_epoch,
            has_left_temporarily,
            revocation_deadline_ms: (!pending_revocation.is_empty())
                .then_some(now_ms + info.rebalance_timeout_ms),
            pending_revocation,
            ..Self::settled(epoch, assigned)
        })
    }

    /// Includes what the member will need once it has reached its target.
    fn memory_bytes(&self) -> usize {
        let held = self.assigned.ranges().len() + self.pending_revocation.ranges().len();
        let target = self.target.ranges().len();
        let peak_held = held.max(target).max(1);
        // The held ranges are kept twice: here and in the member's register.
        let ranges = target + 2 * peak_held;
        allocated_bytes(ranges * size_of::<PartitionRange>())
    }
}

impl ConsumerState {
    /// Creates the state of a member whose target assignment is its current assignment.
    pub(super) fn settled(epoch: i32, assigned: PartitionSet) -> Self {
        let target = assigned.without_epochs();
        let status = SubscriptionStatus::Planned;
        Self { epoch, assigned, target, has_all_of_target: true, status, ..Self::default() }
    }

    /// Returns whether a heartbeat in `epoch` must be rejected. `owned` has the partitions that the
    /// heartbeat reports, if it reports any.
    pub(super) fn is_fenced(
        &self,
        epoch: i32,
        owned: Option<impl Iterator<Item = PartitionId>>,
    ) -> bool {
        // The response with the new epoch may have been lost. If so, the member owns no partition
        // outside its assignment.
        let has_lost_response = || {
            let is_assigned = |partition| self.assigned.contains(partition);
            epoch == self.previous_epoch && owned.is_some_and(|mut owned| owned.all(is_assigned))
        };
        self.has_left_temporarily || (epoch != self.epoch && !has_lost_response())
    }

    /// Returns whether the member is in `epoch` and has nothing left to revoke. It then holds no
    /// partition outside its target assignment, but may still lack some of it.
    pub(super) fn has_reached_epoch(&self, epoch: i32) -> bool {
        self.epoch == epoch && self.pending_revocation.is_empty()
    }

    /// Returns whether the member is in `epoch` and holds exactly its target assignment.
    pub(super) fn has_reached_target(&self, epoch: i32) -> bool {
        self.has_reached_epoch(epoch) && self.has_all_of_target
    }
}

impl ConsumerMember {
    /// Returns when the member expires, unless it heartbeats and revokes its partitions in time.
    pub(super) fn expires_at_ms(&self) -> u64 {
        let session_ms = self.last_seen_ms + self.info().session_timeout_ms;
        let deadline_ms = self.state.revocation_deadline_ms;
        deadline_ms.map_or(session_ms, |deadline_ms| session_ms.min(deadline_ms))
    }

    /// Moves the member toward its target assignment. It first revokes partitions, until it no
    /// longer `may_own` any of them. Then it receives new partitions, except those that other
    /// members still hold. Returns whether its assignment has changed.
    ///
    /// `may_own` tells whether the client may still own any partition of a set: its request reports
    /// one of them as owned, or omits the report.
    pub(super) fn reconcile(
        &mut self,
        epoch: i32,
        may_own: impl Fn(&PartitionSet) -> bool,
        held_by_others: &PartitionSet,
        allowance: Allowance,
        now_ms: u64,
    ) -> bool {
        let deadline_ms = now_ms + self.info().rebalance_timeout_ms;
        if !self.state.pending_revocation.is_empty() && may_own(&self.state.pending_revocation) {
            return false;
        }
        self.mark_assignment_unsaved();

        let state = &mut self.state;
        let Split { inside: kept, outside: lost } = state.assigned.split(&state.target);
        state.assigned = kept;
        if !lost.is_empty() && may_own(&lost) {
            state.pending_revocation = lost;
            state.revocation_deadline_ms = Some(deadline_ms);
            return true;
        }
        state.pending_revocation = PartitionSet::default();
        state.revocation_deadline_ms = None;

        let missing = state.target.split(&state.assigned).outside;
        let Split { inside: withheld, outside: free } = missing.split(held_by_others);
        let old_bytes = state.memory_bytes();
        state.assigned.extend(&free, epoch);
        if !allowance.admits(old_bytes, state.memory_bytes()) {
            // Each range records the epoch in which it was assigned, and only adjacent ranges of
            // one epoch merge. Giving all of them the new epoch therefore saves memory. The price
            // is that an offset commit in flight, which has an older epoch, has to be retried.
            let all = std::mem::take(&mut state.assigned);
            state.assigned.extend(&all, epoch);
        }

        state.has_all_of_target = withheld.is_empty();
        if state.epoch != epoch {
            state.previous_epoch = std::mem::replace(&mut state.epoch, epoch);
        }
        !lost.is_empty() || !free.is_empty()
    }
}
