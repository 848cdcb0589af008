//! Consumer groups, whose partitions the broker assigns (KIP-848). In each heartbeat a member
//! reports its subscription and owned partitions, and receives its assignment. A partition moves to
//! its new owner only after the previous owner has revoked it. All members keep consuming during a
//! rebalance.

mod classic_members;
pub(crate) mod description;
mod member;
mod target;

use std::mem;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_group_heartbeat_response::{Assignment, TopicPartitions};
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::{ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse};
use kafka_protocol::protocol::StrBytes;
use member::{ConsumerMember, ConsumerState, SubscriptionStatus};
use straum_protocol::batch::StaticApiError;
use straum_protocol::consumer_protocol::TopicNames;
use target::TargetState;
use uuid::Uuid;

use super::assignor::Assignor;
use super::lag::Assignments;
use super::member::{MemberInfo, Members, Upserted, subscribed_topic_names};
use super::memory::{Allowance, allocated_bytes};
use super::partitions::{PartitionId, PartitionSet};
use super::rebalance_log::{Change, Reason};
use super::stored::{GroupType, RegisterChange, StoredGroup, StoredMember};
use super::{
    ClientInfo, FENCED_MEMBER_EPOCH, GROUP_TOO_LARGE, Group, OffsetCommitter, UNKNOWN_MEMBER,
    copy_str,
};
use crate::metadata::image::MetadataImage;
use crate::metadata::topics::MAX_TOTAL_PARTITIONS;

/// The heartbeat interval while the background assignor works on a change of members, in
/// milliseconds.
const ASSIGNING_HEARTBEAT_INTERVAL_MS: u64 = 500;

/// The epoch with which a member joins.
pub(super) const JOIN_EPOCH: i32 = 0;

/// The epoch with which a member leaves.
const LEAVE_EPOCH: i32 = -1;

/// The epoch with which a static member leaves temporarily.
const STATIC_LEAVE_EPOCH: i32 = -2;

/// A consumer group.
#[derive(Debug, Default)]
pub struct ConsumerGroup {
    /// The group epoch, which identifies the latest target assignment.
    epoch: i32,
    members: Members<ConsumerState>,
    target: TargetState,
}

impl ConsumerGroup {
    /// Creates a group in which each member's target assignment is its current assignment. The
    /// next heartbeat computes a new target assignment.
    fn with_members(epoch: i32, members: Members<ConsumerState>) -> Self {
        Self { epoch, target: TargetState::settled(members.iter()), members }
    }

    /// Returns the partitions that the members may consume, or have yet to revoke.
    pub(super) fn assignments(&self) -> Assignments {
        let mut assignments = Assignments::default();
        for member in self.members.iter() {
            assignments.ranges.extend(member.state.assigned.ranges());
            assignments.ranges.extend(member.state.pending_revocation.ranges());
        }
        assignments
    }

    /// Restores a group from its registers.
    pub(super) fn restore(
        stored: &StoredGroup,
        members: &[StoredMember<'_>],
        now_ms: u64,
    ) -> Option<Self> {
        Some(Self::with_members(stored.generation, Members::restore(members, now_ms)?))
    }

    /// Handles `ConsumerGroupHeartbeat`, which also joins and leaves the group.
    pub(super) fn heartbeat(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest,
        id: &StrBytes,
        client: ClientInfo,
        image: &MetadataImage,
        mut allowance: Allowance,
        now_ms: u64,
    ) -> Result<ConsumerGroupHeartbeatResponse, StaticApiError> {
        self.check_instance_id(request, id)?;
        let response = ConsumerGroupHeartbeatResponse::default().with_member_id(Some(id.clone()));
        if request.member_epoch < JOIN_EPOCH {
            self.leave(id, request.member_epoch)?;
            self.update_target(image, allowance, now_ms);
            return Ok(response.with_member_epoch(request.member_epoch));
        }

        let reported = request.topic_partitions.as_deref();
        let counts = reported.unwrap_or_default().iter().map(|topic| topic.partitions.len().max(1));
        if counts.sum::<usize>() > MAX_TOTAL_PARTITIONS as usize {
            return Err((ResponseError::InvalidRequest, "the member reports too many partitions"));
        }
        let owned = reported.map(|topics| {
            topics
                .iter()
                .flat_map(|topic| topic.partitions.iter().map(|number| (topic.topic_id, *number)))
        });
        let is_joining = request.member_epoch == JOIN_EPOCH;
        if !is_joining {
            let member = self.members.get(id).ok_or(UNKNOWN_MEMBER)?;
            if member.state.is_fenced(request.member_epoch, owned.clone()) {
                return Err(FENCED_MEMBER_EPOCH);
            }
        }

        let settings = image.group_settings(&request.group_id);
        if let Some(info) = self.updated_info(request, id, client, settings.session_timeout_ms)? {
            allowance = allowance.with_max_members(settings.max_consumer_members);
            allowance = self.members.admit(&info, allowance).map_err(|_| GROUP_TOO_LARGE)?;
            self.upsert_member(info, is_joining, None, now_ms);
        }
        self.members.get_mut(id).ok_or(UNKNOWN_MEMBER)?.last_seen_ms = now_ms;

        self.update_target(image, allowance, now_ms);
        let may_own = |lost: &PartitionSet| {
            owned.clone().is_none_or(|mut owned| owned.any(|partition| lost.contains(partition)))
        };
        let has_changed = self.reconcile(id, may_own, allowance, now_ms)?;

        let state = &self.members.get(id).ok_or(UNKNOWN_MEMBER)?.state;
        // Resend the assignment to a member that reports its partitions: an earlier response may
        // have been lost.
        let assignment = (owned.is_some() || has_changed).then(|| {
            Assignment::default().with_topic_partitions(state.assigned.by_topic(|id, numbers| {
                TopicPartitions::default().with_topic_id(id).with_partitions(numbers)
            }))
        });
        let mut interval_ms = settings.heartbeat_interval_ms;
        if self.target.is_pending() {
            interval_ms = interval_ms.min(ASSIGNING_HEARTBEAT_INTERVAL_MS);
        }
        Ok(response
            .with_member_epoch(state.epoch)
            .with_heartbeat_interval_ms(i32::try_from(interval_ms).unwrap_or(i32::MAX))
            .with_assignment(assignment))
    }

    /// Returns a member's info after a heartbeat, or `None` if it is unchanged. Fields that the
    /// request omits keep their values.
    fn updated_info(
        &self,
        request: &ConsumerGroupHeartbeatRequest,
        id: &StrBytes,
        client: ClientInfo,
        session_timeout_ms: u64,
    ) -> Result<Option<MemberInfo>, StaticApiError> {
        let instance = request.instance_id.as_ref();
        let previous = self.members.predecessor(id, instance).map(ConsumerMember::info);
        let mut info = previous.cloned().unwrap_or_default();
        if info.is_classic() {
            // The names are a slice of a protocol's metadata, which a copy does not keep alive.
            let TopicNames(names) = &mut info.topic_names;
            *names = names.to_vec().into();
            info.protocols = Box::default();
        }

        let is_joining = request.member_epoch == JOIN_EPOCH;
        if is_joining {
            info.id = copy_str(id);
            info.instance_id = instance.map(copy_str);
        }
        let has_moved = request.rack_id.is_some() && request.rack_id != info.rack_id;
        if is_joining || has_moved {
            info.rack_id = request.rack_id.as_ref().map(copy_str);
        }
        if let Some(names) = &request.subscribed_topic_names {
            info.topic_names = subscribed_topic_names(names)?;
        }
        if let Some(pattern) = &request.subscribed_topic_regex {
            info.pattern = copy_str(pattern);
        }
        if let Some(name) = &request.server_assignor {
            info.assignor = Assignor::from_name(name);
        }
        if let Ok(timeout_ms) = u64::try_from(request.rebalance_timeout_ms) {
            info.rebalance_timeout_ms = timeout_ms;
        }
        info.session_timeout_ms = session_timeout_ms;

        let is_resubscribed =
            previous.is_none_or(|previous| !previous.has_same_subscription(&info));
        let has_changed = is_joining || is_resubscribed || has_moved;
        // A plain heartbeat changes at most a timeout, so that it cannot be rejected. The member
        // keeps the client details with which it subscribed.
        let is_plain =
            request.subscribed_topic_names.is_none() && request.subscribed_topic_regex.is_none();
        if has_changed || !is_plain {
            info.client = client;
        }
        let is_updated = |previous: &MemberInfo| {
            previous.session_timeout_ms != info.session_timeout_ms
                || previous.rebalance_timeout_ms != info.rebalance_timeout_ms
                || !is_plain && *previous != info
        };
        Ok((has_changed || previous.is_some_and(is_updated)).then_some(info))
    }

    /// Adds or updates a member. A member that joins again has no partitions, but keeps its target
    /// assignment.
    fn upsert_member(
        &mut self,
        info: MemberInfo,
        is_joining: bool,
        client_reason: Option<&str>,
        now_ms: u64,
    ) {
        let member_count = self.members.len();
        let Upserted { member, previous } = self.members.upsert(info, now_ms);
        let info_bytes = member.info().memory_bytes();
        let has_grown = previous.as_ref().is_none_or(|old| old.memory_bytes() < info_bytes);
        if has_grown {
            // The growth was admitted, so the group had free memory for its last change.
            self.target.admitted_bytes = None;
        }
        if is_joining {
            let ConsumerState { target, status, .. } = mem::take(&mut member.state);
            member.state = ConsumerState { target, status, ..ConsumerState::default() };
        }
        let reason = if previous.is_some() && !is_joining {
            Reason::SubscriptionChanged
        } else {
            Reason::Joined
        };
        let change = member.info().change(reason).with_client_reason(client_reason);
        let is_resubscribed = previous.is_none_or(|old| !old.has_same_subscription(member.info()));
        if is_resubscribed {
            member.state.status = SubscriptionStatus::New;
        }
        // The member may have displaced another member that had its id.
        if is_resubscribed || self.members.len() < member_count {
            self.members.changes.push(change);
            self.invalidate_target();
        }
    }

    /// Rejects a request whose instance id belongs to another member.
    fn check_instance_id(
        &self,
        request: &ConsumerGroupHeartbeatRequest,
        id: &StrBytes,
    ) -> Result<(), StaticApiError> {
        let Some(instance) = &request.instance_id else { return Ok(()) };
        let is_joining = request.member_epoch == JOIN_EPOCH;
        // A classic static member stops without leaving the group.
        let is_replaceable = |member: &ConsumerMember| {
            member.state.has_left_temporarily || member.info().is_classic()
        };
        match self.members.get_static(instance, id) {
            Some(member) if member.id() == id => Ok(()),
            Some(member) if is_joining && is_replaceable(member) => Ok(()),
            Some(_) if is_joining => Err((
                ResponseError::UnreleasedInstanceId,
                "the instance id is still in use by another member",
            )),
            Some(_) => Err((
                ResponseError::FencedInstanceId,
                "the member was fenced by another member with the same instance id",
            )),
            None if is_joining => Ok(()),
            None => Err(UNKNOWN_MEMBER),
        }
    }

    fn leave(&mut self, id: &StrBytes, epoch: i32) -> Result<(), StaticApiError> {
        let member = self.members.get_mut(id).ok_or(UNKNOWN_MEMBER)?;
        if epoch == STATIC_LEAVE_EPOCH {
            // The member keeps its partitions until its session expires.
            member.state.has_left_temporarily = true;
            member.mark_assignment_unsaved();
        } else {
            let serial = member.serial;
            let reason = match member.state.status {
                SubscriptionStatus::Rejected(_) => Reason::SubscriptionRejected,
                _ => Reason::Left,
            };
            self.members.remove_where(|member| (member.serial == serial).then_some(reason));
            self.invalidate_target();
        }
        Ok(())
    }

    /// Handles `LeaveGroup`. Returns a result for each leaving member.
    pub(super) fn leave_classic(
        &mut self,
        leaving: &[MemberIdentity],
    ) -> Vec<Result<(), ResponseError>> {
        let results = self.members.leave(leaving, |_| ());
        if results.iter().any(Result::is_ok) {
            self.invalidate_target();
        }
        results
    }

    /// Moves a member toward its target assignment, and returns whether its assignment has changed.
    /// Removes the member instead if its subscription was rejected.
    fn reconcile(
        &mut self,
        id: &StrBytes,
        may_own: impl Fn(&PartitionSet) -> bool,
        allowance: Allowance,
        now_ms: u64,
    ) -> Result<bool, StaticApiError> {
        let member = self.members.get(id).ok_or(UNKNOWN_MEMBER)?;
        if let SubscriptionStatus::Rejected(reason) = member.state.status {
            self.leave(id, LEAVE_EPOCH)?;
            return Err((ResponseError::GroupMaxSizeReached, reason));
        }
        // A member needs an epoch even if the first target assignment is not ready.
        self.epoch = self.epoch.max(JOIN_EPOCH + 1);
        if member.state.has_reached_target(self.epoch) {
            return Ok(false);
        }
        let held = self.held_by_others(member);
        let member = self.members.get_mut(id).ok_or(UNKNOWN_MEMBER)?;
        Ok(member.reconcile(self.epoch, may_own, &held, allowance, now_ms))
    }

    /// Returns the partitions of a member's target assignment that it cannot have yet.
    fn held_by_others(&self, member: &ConsumerMember) -> PartitionSet {
        let mut held = Vec::new();
        for ConsumerMember { serial, state, .. } in self.members.iter() {
            if *serial != member.serial && !state.has_reached_epoch(self.epoch) {
                for partitions in [&state.assigned, &state.pending_revocation] {
                    partitions.for_each_overlap(&member.state.target, |range| held.push(range));
                }
            }
        }
        PartitionSet::new(held)
    }

    /// Returns the check of whether the sender may commit an offset for a partition. An earlier
    /// epoch is accepted if the member has owned the partition since that epoch, because the
    /// request may have been in flight (KIP-1251).
    pub(super) fn offset_commit_validator(
        &self,
        committer: &OffsetCommitter<'_>,
    ) -> impl Fn(PartitionId) -> Result<(), ResponseError> + use<'_> {
        let member = self.members.get(committer.member_id);
        let generation = committer.generation;
        move |partition| {
            if generation < 0 && self.members.is_empty() {
                return Ok(()); // Admin clients, and consumers with manually assigned partitions.
            }
            let member = member.ok_or(ResponseError::UnknownMemberId)?;
            let ConsumerState { epoch, assigned, pending_revocation, .. } = &member.state;
            let since = || assigned.epoch_of(partition).or(pending_revocation.epoch_of(partition));
            let is_current = *epoch == generation
                || since().is_some_and(|since| (since..*epoch).contains(&generation));
            if is_current && !member.state.has_left_temporarily {
                Ok(())
            } else if member.info().is_classic() {
                Err(ResponseError::IllegalGeneration)
            } else {
                Err(ResponseError::StaleMemberEpoch)
            }
        }
    }

    /// Returns whether the group has a member with this id that is not a classic one.
    pub(crate) fn has_consumer_protocol_member(&self, id: &StrBytes) -> bool {
        self.members.get(id).is_some_and(|member| !member.info().is_classic())
    }

    /// Checks whether a member may fetch committed offsets.
    ///
    /// # Errors
    /// Returns the error code for the client.
    pub(crate) fn validate_offset_fetch(
        &self,
        member_id: &StrBytes,
        epoch: i32,
    ) -> Result<(), ResponseError> {
        let member = self.members.get(member_id).ok_or(ResponseError::UnknownMemberId)?;
        let is_current = member.state.epoch == epoch && !member.state.has_left_temporarily;
        if is_current { Ok(()) } else { Err(ResponseError::StaleMemberEpoch) }
    }

    /// Removes members whose sessions have expired, or that failed to revoke partitions in time.
    /// Returns the work done on the target assignment.
    pub(super) fn tick(
        &mut self,
        image: &MetadataImage,
        allowance: Allowance,
        now_ms: u64,
    ) -> usize {
        let has_removed = self.members.remove_where(|member| {
            let has_expired = member.expires_at_ms() <= now_ms;
            has_expired.then(|| member.expiry_reason(Reason::RevocationTimedOut, now_ms))
        });
        if has_removed {
            self.invalidate_target();
        }
        if self.target.is_pending() { self.update_target(image, allowance, now_ms) } else { 0 }
    }

    /// Returns the sorted ids of the subscribed topics, or `None` while they are not known.
    pub(super) fn subscribed_topics(&self) -> Option<Arc<[Uuid]>> {
        let is_known = self.members.is_empty() || self.target.has_all_topics();
        is_known.then(|| Arc::clone(&self.target.topics))
    }

    /// Returns whether a change of members or subscriptions waits for a target assignment.
    pub(super) fn is_assigning(&self) -> bool {
        self.target.is_pending()
    }

    /// Takes the changes that have not been logged.
    pub(super) fn take_changes(&mut self) -> Vec<Change> {
        mem::take(&mut self.members.changes)
    }

    /// Returns the highest epoch that any member has reached.
    pub(super) fn max_member_epoch(&self) -> i32 {
        self.members.iter().map(|member| member.state.epoch).max().unwrap_or(self.epoch)
    }
}

impl Group for ConsumerGroup {
    fn member_count(&self) -> usize {
        self.members.len()
    }

    fn state(&self) -> &'static str {
        if self.members.is_empty() {
            "Empty"
        } else if self.target.is_pending() {
            "Assigning"
        } else if self.members.iter().all(|member| member.state.has_reached_target(self.epoch)) {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    fn generation(&self) -> i32 {
        self.epoch
    }

    fn next_deadline_ms(&self) -> u64 {
        let sessions = self.members.iter().map(ConsumerMember::expires_at_ms);
        sessions.fold(self.target.deadline_ms(), u64::min)
    }

    fn memory_bytes(&self) -> usize {
        self.members.memory_bytes()
            + allocated_bytes(size_of_val(&*self.target.topics))
            + self.unassigned_bytes()
    }

    fn register_bytes(&self) -> usize {
        self.members.register_bytes()
    }

    fn to_stored(&self) -> StoredGroup {
        StoredGroup {
            group_type: GroupType::Consumer,
            generation: self.epoch,
            ..StoredGroup::default()
        }
    }

    fn take_unsaved(&mut self) -> Vec<RegisterChange> {
        self.members.take_unsaved()
    }
}
