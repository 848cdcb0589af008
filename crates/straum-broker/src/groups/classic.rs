//! Classic groups, which assign partitions on the client side. In each generation all members join,
//! the leader computes the assignment, and all members sync to receive theirs.
//!
//! States and errors match Apache Kafka, with two exceptions: a member that disconnects while it
//! waits for its `JoinGroup` response does not count as joined, and a static member that returns
//! with other topics causes a rebalance.

mod member;
pub(super) mod migration;

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use kafka_protocol::messages::join_group_response::JoinGroupResponseMember;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::{
    HeartbeatRequest, JoinGroupRequest, JoinGroupResponse, SyncGroupRequest, SyncGroupResponse,
};
use kafka_protocol::protocol::StrBytes;
use member::{ClassicMember, ClassicState, assignment_memory_bytes};
use straum_protocol::consumer_protocol::{MAX_TOPIC_NAMES, TopicNames, read_subscription};
use tokio::sync::oneshot;
use uuid::Uuid;

use super::lag::Assignments;
use super::member::{MemberInfo, Members, Upserted};
use super::memory::Allowance;
use super::rebalance_log::{Change, Reason};
use super::stored::{RegisterChange, StoredGroup, StoredMember};
use super::{
    DelayedResponse, Group, MAX_MEMBERS, OffsetCommitter, copy_str, most_frequent, ready_response,
};
use crate::metadata::group_configs::GroupSettings;
use crate::metadata::image::MetadataImage;

/// The maximum size of the assignments in a `SyncGroup` request, in bytes. They are one write
/// batch, which a cluster journal limits to 24 MiB. Kafka allows about 1 MB.
const MAX_ASSIGNMENTS_BYTES: usize = 16 * 1024 * 1024;

/// The maximum number of assignments in a `SyncGroup` request. It exceeds the number of members,
/// because members may have left since the leader got their list.
const MAX_ASSIGNMENTS: usize = 2 * MAX_MEMBERS;

/// The memory of an unused member id, in bytes, in the worst case: alone in a node of its map.
const PENDING_MEMBER_BYTES: usize = 700;

/// The maximum lifetime of an unused member id, in milliseconds. Clients rejoin with the id
/// immediately.
const MAX_PENDING_MEMBER_MS: u64 = 60_000;

/// The size of what precedes the topic names in a subscription: its version and their count.
const SUBSCRIPTION_HEADER_BYTES: usize = size_of::<i16>() + size_of::<i32>();

/// The minimum time that members have to join, in milliseconds.
const MIN_JOIN_TIMEOUT_MS: u64 = 200;

/// The first `JoinGroup` version in which a member gets its id before it joins (KIP-394). A client
/// that never receives its id then leaves no member behind.
pub(super) const MEMBER_ID_REQUIRED_VERSION: i16 = 4;

/// The first `JoinGroup` version that can tell the leader to skip the assignment (KIP-814).
const SKIP_ASSIGNMENT_VERSION: i16 = 9;

/// The protocol type of consumers. Kafka Connect workers use a different one.
pub(super) const CONSUMER_PROTOCOL_TYPE: &str = "consumer";

/// A classic group. Times are in milliseconds of the monotonic clock.
#[derive(Debug, Default)]
pub struct ClassicGroup {
    state: ClassicGroupState,
    generation: i32,
    /// The highest epoch before a downgrade. The next generation must exceed it.
    highest_generation: i32,
    /// The protocol type, such as `consumer` or `connect`.
    protocol_type: StrBytes,
    /// The assignment protocol of this generation.
    protocol: StrBytes,
    leader: StrBytes,
    members: Members<ClassicState>,
    /// Member ids that were issued but not used yet, with their expiration times.
    pending_member_ids: BTreeMap<StrBytes, u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ClassicGroupState {
    #[default]
    Empty,
    /// Members may join until `until_ms`. The first rebalance may extend that up to `max_until_ms`.
    PreparingRebalance { until_ms: u64, max_until_ms: Option<u64> },
    /// The members are waiting for the leader's assignment.
    CompletingRebalance,
    /// Every member can get its assignment.
    Stable,
}

impl ClassicGroup {
    /// Creates a group without members that continues after `generation`.
    pub(super) fn empty(generation: i32) -> Self {
        Self { generation, ..Self::default() }
    }

    /// Restores a group from its registers. If a rebalance was in progress, all members must
    /// rejoin.
    pub(super) fn restore(
        stored: &StoredGroup,
        members: &[StoredMember<'_>],
        now_ms: u64,
    ) -> Option<Self> {
        let mut group = Self {
            generation: stored.generation,
            protocol_type: stored.protocol_type.clone(),
            protocol: stored.protocol.clone(),
            leader: stored.leader.clone(),
            members: Members::restore(members, now_ms)?,
            ..Self::default()
        };
        group.resume(stored.is_stable, now_ms);
        Some(group)
    }

    /// Sets the state of a group that has taken over its members.
    fn resume(&mut self, is_stable: bool, now_ms: u64) {
        if !self.members.is_empty() {
            self.state = ClassicGroupState::Stable;
            if !is_stable {
                self.prepare_rebalance(now_ms);
            }
        }
    }

    /// Handles `JoinGroup`: adds a member to the next generation, or returns the current generation
    /// if nothing has changed. If the request has no member id, `info` has a newly generated id.
    pub(super) fn join(
        &mut self,
        request: &JoinGroupRequest,
        version: i16,
        info: MemberInfo,
        settings: &GroupSettings,
        allowance: Allowance,
        now_ms: u64,
    ) -> Result<DelayedResponse<JoinGroupResponse>, ResponseError> {
        let id = info.id.clone();
        let instance = request.group_instance_id.as_ref();
        if !self.has_common_protocol(request) {
            return Err(ResponseError::InconsistentGroupProtocol);
        }
        let is_reserved = self.pending_member_ids.contains_key(&id);
        if !request.member_id.is_empty() && !is_reserved {
            self.check_member(&id, instance)?;
        }
        let reserved_bytes = if is_reserved { PENDING_MEMBER_BYTES } else { 0 };
        let allowance = allowance.with_max_members(settings.max_classic_members);
        self.members.admit(&info, allowance.after_freeing(reserved_bytes))?;

        let is_new_dynamic = request.member_id.is_empty() && instance.is_none();
        if is_new_dynamic && version >= MEMBER_ID_REQUIRED_VERSION {
            return self.issue_member_id(&info, now_ms).map(ready_response);
        }
        self.remove_pending_member_id(&id);
        if self.members.is_empty() {
            self.protocol_type = copy_str(&request.protocol_type);
        }

        // A static member that has restarted joins with a new member id, and replaces its old self.
        let replaced = self.members.predecessor(&id, instance).filter(|old| *old.id() != id);
        let is_static_rejoin = replaced.is_some();
        let has_lost_partitions =
            replaced.is_some_and(|old| old.has_lost_partitions(&self.protocol));
        let has_other_topics = *self.protocol_type == *CONSUMER_PROTOCOL_TYPE
            && replaced
                .is_some_and(|old| !old.info().topic_names.has_same_names(&info.topic_names));
        let previous_leader = self.leader.clone();
        if replaced.is_some_and(|old| *old.id() == self.leader) {
            self.leader = id.clone();
        }

        let Upserted { member, previous } = self.members.upsert(info, now_ms);
        let is_new = previous.is_none();
        let has_changed = previous.is_none_or(|old| old.protocols != member.info().protocols);
        // This request supersedes the member's earlier requests.
        member.fail_pending_requests(if is_static_rejoin {
            ResponseError::FencedInstanceId
        } else {
            ResponseError::RebalanceInProgress
        });

        // In these cases the member continues in the current generation, without a rebalance.
        match self.state {
            ClassicGroupState::Stable
                if is_static_rejoin
                    && !has_lost_partitions
                    && !has_other_topics
                    && self.select_protocol() == self.protocol =>
            {
                return Ok(ready_response(self.rejoin_response(&id, previous_leader, version)));
            }
            // The leader rejoins to trigger a rebalance when it sees new partitions.
            ClassicGroupState::Stable if !is_static_rejoin && !has_changed && id != self.leader => {
                return Ok(ready_response(self.join_response(&id)));
            }
            ClassicGroupState::CompletingRebalance if !is_static_rejoin && !has_changed => {
                return Ok(ready_response(self.join_response(&id)));
            }
            _ => {}
        }

        let reason = if is_new {
            Reason::Joined
        } else if is_static_rejoin {
            Reason::StaticMemberRestarted
        } else if has_changed {
            Reason::SubscriptionChanged
        } else if id == self.leader {
            Reason::LeaderRejoined
        } else {
            Reason::Rejoined
        };
        let (sender, response) = oneshot::channel();
        if let Some(member) = self.members.get_mut(&id) {
            member.state.awaiting_join = Some(sender);
            let change = member.info().change(reason);
            self.members.changes.push(change.with_client_reason(request.reason.as_deref()));
        }
        self.prepare_rebalance(now_ms);
        // In a group's first rebalance, each new member restarts the wait for further members.
        if let ClassicGroupState::PreparingRebalance { until_ms, max_until_ms: Some(max_ms) } =
            &mut self.state
            && is_new
        {
            *until_ms = (now_ms + settings.initial_rebalance_delay_ms).min(*max_ms);
        }
        self.try_complete_join(now_ms);
        Ok(response)
    }

    /// Reserves a new member's id, and returns the response that asks it to join again with the id.
    fn issue_member_id(
        &mut self,
        info: &MemberInfo,
        now_ms: u64,
    ) -> Result<JoinGroupResponse, ResponseError> {
        if self.pending_member_ids.len() >= MAX_MEMBERS {
            return Err(ResponseError::GroupMaxSizeReached);
        }
        let reserved_ms = info.session_timeout_ms.min(MAX_PENDING_MEMBER_MS);
        self.pending_member_ids.insert(info.id.clone(), now_ms + reserved_ms);
        Ok(JoinGroupResponse::default()
            .with_error_code(ResponseError::MemberIdRequired.code())
            .with_member_id(info.id.clone()))
    }

    fn remove_pending_member_id(&mut self, id: &StrBytes) -> bool {
        let was_pending = self.pending_member_ids.remove(id).is_some();
        if self.pending_member_ids.is_empty() {
            self.pending_member_ids.clear(); // Frees the root node.
        }
        was_pending
    }

    /// Returns whether all other members support one of the request's protocols.
    fn has_common_protocol(&self, request: &JoinGroupRequest) -> bool {
        let own = self.members.get(&request.member_id).map(|member| member.serial);
        let others = self.members.iter().filter(|member| Some(member.serial) != own);
        if others.clone().next().is_none() {
            return !request.protocol_type.is_empty()
                && !request.protocols.is_empty()
                && (own.is_none() || request.protocol_type == self.protocol_type);
        }
        let is_common = |name| others.clone().all(|member| member.supports_protocol(name));
        request.protocol_type == self.protocol_type
            && request.protocols.iter().any(|protocol| is_common(&protocol.name))
    }

    /// Builds the response to a static member that rejoins an unchanged generation. No new
    /// assignment is needed.
    fn rejoin_response(
        &self,
        id: &StrBytes,
        previous_leader: StrBytes,
        version: i16,
    ) -> JoinGroupResponse {
        let response = self.join_response(id);
        if *id != self.leader || version >= SKIP_ASSIGNMENT_VERSION {
            return response.with_skip_assignment(*id == self.leader);
        }
        // An old client would compute an assignment if it learned that it is the leader.
        response.with_leader(previous_leader).with_members(Vec::new())
    }

    /// Builds the `JoinGroup` response for this generation. Only the leader's response lists the
    /// members.
    fn join_response(&self, id: &StrBytes) -> JoinGroupResponse {
        let response = JoinGroupResponse::default()
            .with_generation_id(self.generation)
            .with_protocol_type(Some(self.protocol_type.clone()))
            .with_protocol_name(Some(self.protocol.clone()))
            .with_leader(self.leader.clone())
            .with_member_id(id.clone());
        if *id != self.leader {
            return response;
        }
        let members = self.members.iter().map(|member| {
            JoinGroupResponseMember::default()
                .with_member_id(member.id().clone())
                .with_group_instance_id(member.info().instance_id.clone())
                .with_metadata(member.metadata(&self.protocol))
        });
        response.with_members(members.collect())
    }

    /// Starts a rebalance, unless one is already being prepared.
    fn prepare_rebalance(&mut self, now_ms: u64) {
        if self.is_preparing_rebalance() {
            return;
        }
        for member in self.members.iter_mut() {
            member.state.sync_deadline_ms = None;
            if member.state.awaiting_sync.is_some() {
                member.last_seen_ms = now_ms; // The member was alive while it waited.
                member.fail_pending_requests(ResponseError::RebalanceInProgress);
            }
        }
        let until_ms = now_ms + self.join_timeout_ms();
        let max_until_ms = (self.state == ClassicGroupState::Empty).then_some(until_ms);
        self.state = ClassicGroupState::PreparingRebalance { until_ms, max_until_ms };
    }

    fn join_timeout_ms(&self) -> u64 {
        let timeouts_ms = self.members.iter().map(|member| member.info().rebalance_timeout_ms);
        timeouts_ms.max().unwrap_or(0).max(MIN_JOIN_TIMEOUT_MS)
    }

    /// Starts the next generation if all members have joined or the rebalance timeout has expired.
    fn try_complete_join(&mut self, now_ms: u64) {
        let ClassicGroupState::PreparingRebalance { until_ms, max_until_ms } = self.state else {
            return;
        };

        // A member that has disconnected while it waited no longer counts as joined.
        for member in self.members.iter_mut() {
            if member.state.awaiting_join.as_ref().is_some_and(oneshot::Sender::is_closed) {
                member.state.awaiting_join = None;
                member.last_seen_ms = now_ms;
            }
        }
        let has_joined = |member: &ClassicMember| member.state.awaiting_join.is_some();
        self.members.remove_where(|member| {
            (!has_joined(member) && !member.state.had_generation).then_some(Reason::Disconnected)
        });
        let all_joined = self.members.iter().all(has_joined);
        let is_first_rebalance = max_until_ms.is_some();
        if now_ms < until_ms && (is_first_rebalance || !all_joined) {
            return;
        }

        // A static member that has not rejoined stays in the group until its session expires.
        self.members.remove_where(|member| {
            let is_dynamic = member.info().instance_id.is_none();
            (is_dynamic && !has_joined(member)).then_some(Reason::JoinTimedOut)
        });
        if self.members.is_empty() {
            self.state = ClassicGroupState::Empty;
            self.generation += 1;
            self.protocol = StrBytes::default();
            self.leader = StrBytes::default();
            return;
        }
        let Some(first) = self.members.iter().find(|member| has_joined(member)) else {
            // Only static members are left, and none has rejoined. Their sessions expire before
            // this deadline.
            let until_ms = now_ms + self.join_timeout_ms();
            self.state = ClassicGroupState::PreparingRebalance { until_ms, max_until_ms: None };
            return;
        };
        if !self.members.get(&self.leader).is_some_and(has_joined) {
            self.leader = first.id().clone();
        }
        self.start_generation(now_ms);
    }

    fn start_generation(&mut self, now_ms: u64) {
        debug_assert!(self.members.get(&self.leader).is_some(), "the leader is a member");
        self.generation = self.generation.max(self.highest_generation) + 1;
        self.protocol = self.select_protocol();
        self.state = ClassicGroupState::CompletingRebalance;
        let mut joined = Vec::new();
        for member in self.members.iter_mut() {
            if !member.state.had_generation {
                member.state.had_generation = true;
                member.mark_assignment_unsaved();
            }
            member.state.sync_deadline_ms = Some(now_ms + member.info().rebalance_timeout_ms);
            if let Some(sender) = member.state.awaiting_join.take() {
                member.last_seen_ms = now_ms;
                joined.push((member.id().clone(), sender));
            }
        }
        for (id, sender) in joined {
            sender.send(self.join_response(&id)).ok();
        }
    }

    /// Selects the protocol that most members prefer, among those that all members support.
    fn select_protocol(&self) -> StrBytes {
        let candidates = self.members.iter().take(1).flat_map(|first| &first.info().protocols);
        let is_common =
            |name: &&StrBytes| self.members.iter().all(|member| member.supports_protocol(name));
        let common: Vec<_> = candidates.map(|protocol| &protocol.name).filter(is_common).collect();
        let preferred = self.members.iter().filter_map(|member| {
            let mut names = member.info().protocols.iter().map(|protocol| &protocol.name);
            names.find(|name| common.contains(name))
        });
        most_frequent(preferred).cloned().unwrap_or_default()
    }

    /// Handles `SyncGroup`. The response is ready once the leader has sent the assignment.
    pub(super) fn sync(
        &mut self,
        request: &SyncGroupRequest,
        allowance: Allowance,
        now_ms: u64,
    ) -> Result<DelayedResponse<SyncGroupResponse>, ResponseError> {
        let id = &request.member_id;
        let instance = request.group_instance_id.as_ref();
        self.check_generation(id, instance, request.generation_id)?;
        let differs = |requested: &Option<StrBytes>, actual| {
            requested.as_ref().is_some_and(|name| name != actual)
        };
        if differs(&request.protocol_type, &self.protocol_type)
            || differs(&request.protocol_name, &self.protocol)
        {
            return Err(ResponseError::InconsistentGroupProtocol);
        }
        if self.is_preparing_rebalance() {
            return Err(ResponseError::RebalanceInProgress);
        }

        if self.state == ClassicGroupState::CompletingRebalance && *id == self.leader {
            self.store_assignments(request, allowance)?;
            self.state = ClassicGroupState::Stable;
        }

        let (sender, response) = oneshot::channel();
        let member = self.members.get_mut(id).ok_or(ResponseError::UnknownMemberId)?;
        // This request supersedes the member's earlier requests.
        member.fail_pending_requests(ResponseError::RebalanceInProgress);
        member.state.awaiting_sync = Some(sender);
        member.state.sync_deadline_ms = None;
        member.last_seen_ms = now_ms;
        if self.state == ClassicGroupState::Stable {
            self.send_assignments(now_ms);
        }
        Ok(response)
    }

    /// Replaces all assignments with those of the leader's request, if they fit.
    fn store_assignments(
        &mut self,
        request: &SyncGroupRequest,
        allowance: Allowance,
    ) -> Result<(), ResponseError> {
        let entries = request.assignments.iter();
        let sizes = entries.clone().map(|entry| entry.member_id.len() + entry.assignment.len());
        if entries.len() > MAX_ASSIGNMENTS || sizes.sum::<usize>() > MAX_ASSIGNMENTS_BYTES {
            return Err(ResponseError::GroupMaxSizeReached);
        }

        let entries: HashMap<_, _> =
            entries.map(|entry| (&entry.member_id, &*entry.assignment)).collect();
        let assignment = |member: &ClassicMember| entries.get(member.id()).copied().unwrap_or(&[]);
        let mut old_bytes = 0;
        let mut new_bytes = 0;
        for member in self.members.iter() {
            old_bytes += assignment_memory_bytes(&member.state.assignment);
            new_bytes += assignment_memory_bytes(assignment(member));
        }
        if !allowance.admits(old_bytes, new_bytes) {
            return Err(ResponseError::GroupMaxSizeReached);
        }

        for member in self.members.iter_mut() {
            let assignment = assignment(member);
            if member.state.assignment != assignment {
                member.state.assignment = Bytes::copy_from_slice(assignment);
                member.mark_assignment_unsaved();
            }
        }
        Ok(())
    }

    fn send_assignments(&mut self, now_ms: u64) {
        for member in self.members.iter_mut() {
            let Some(sender) = member.state.awaiting_sync.take() else { continue };
            member.last_seen_ms = now_ms;
            let response = SyncGroupResponse::default()
                .with_protocol_type(Some(self.protocol_type.clone()))
                .with_protocol_name(Some(self.protocol.clone()))
                .with_assignment(member.state.assignment.clone());
            sender.send(response).ok();
        }
    }

    /// Handles `Heartbeat`, which renews the member's session.
    pub(super) fn heartbeat(
        &mut self,
        request: &HeartbeatRequest,
        now_ms: u64,
    ) -> Result<(), ResponseError> {
        let instance = request.group_instance_id.as_ref();
        self.check_generation(&request.member_id, instance, request.generation_id)?;
        self.renew_session(&request.member_id, now_ms);
        match self.state {
            ClassicGroupState::PreparingRebalance { .. } => Err(ResponseError::RebalanceInProgress),
            _ => Ok(()),
        }
    }

    fn renew_session(&mut self, id: &StrBytes, now_ms: u64) {
        if let Some(member) = self.members.get_mut(id) {
            member.last_seen_ms = now_ms;
        }
    }

    /// Handles `LeaveGroup`. Returns a result for each leaving member.
    pub(super) fn leave(
        &mut self,
        leaving: &[MemberIdentity],
        now_ms: u64,
    ) -> Vec<Result<(), ResponseError>> {
        let mut results = self
            .members
            .leave(leaving, |member| member.fail_pending_requests(ResponseError::UnknownMemberId));
        if results.iter().any(Result::is_ok) {
            self.prepare_rebalance(now_ms);
        }
        for (member, result) in leaving.iter().zip(&mut results) {
            if self.remove_pending_member_id(&member.member_id) {
                *result = Ok(());
            }
        }
        self.try_complete_join(now_ms);
        results
    }

    /// Checks whether the sender may commit offsets.
    pub(super) fn validate_offset_commit(
        &mut self,
        committer: &OffsetCommitter<'_>,
        now_ms: u64,
    ) -> Result<(), ResponseError> {
        if committer.generation < 0 && self.state == ClassicGroupState::Empty {
            return Ok(()); // Admin clients, and consumers with manually assigned partitions.
        }
        if committer.generation < 0
            && committer.member_id.is_empty()
            && committer.instance_id.is_none()
        {
            return Err(ResponseError::UnknownMemberId);
        }
        self.check_generation(committer.member_id, committer.instance_id, committer.generation)?;
        self.renew_session(committer.member_id, now_ms);
        match self.state {
            ClassicGroupState::CompletingRebalance => Err(ResponseError::RebalanceInProgress),
            _ => Ok(()),
        }
    }

    fn check_generation(
        &self,
        id: &StrBytes,
        instance: Option<&StrBytes>,
        generation: i32,
    ) -> Result<(), ResponseError> {
        self.check_member(id, instance)?;
        if generation == self.generation { Ok(()) } else { Err(ResponseError::IllegalGeneration) }
    }

    fn check_member(
        &self,
        id: &StrBytes,
        instance: Option<&StrBytes>,
    ) -> Result<(), ResponseError> {
        let member = match instance {
            Some(instance) => self.members.get_static(instance, id),
            None => self.members.get(id),
        };
        let is_current = member.ok_or(ResponseError::UnknownMemberId)?.id() == id;
        if is_current { Ok(()) } else { Err(ResponseError::FencedInstanceId) }
    }

    /// Removes members whose sessions have expired, and completes a rebalance that is due.
    pub(super) fn tick(&mut self, now_ms: u64) {
        let pending = std::mem::take(&mut self.pending_member_ids).into_iter();
        self.pending_member_ids = pending.filter(|(_, until_ms)| *until_ms > now_ms).collect();
        let has_removed = self.members.remove_where(|member| {
            let has_expired = member.expires_at_ms() <= now_ms;
            has_expired.then(|| member.expiry_reason(Reason::SyncTimedOut, now_ms))
        });
        if has_removed {
            self.prepare_rebalance(now_ms);
        }
        self.try_complete_join(now_ms);
    }

    /// Returns whether the group waits for its members to join the next generation.
    pub(super) fn is_preparing_rebalance(&self) -> bool {
        matches!(self.state, ClassicGroupState::PreparingRebalance { .. })
    }

    /// Takes the changes that have not been logged.
    pub(super) fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.members.changes)
    }

    /// Returns the protocol type, such as `consumer` or `connect`.
    pub(crate) fn protocol_type(&self) -> &StrBytes {
        &self.protocol_type
    }

    /// Returns the latest assignments. During a rebalance, they are those of an earlier generation.
    pub(super) fn assignments(&self) -> Assignments {
        let encoded = self.members.iter().map(|member| member.state.assignment.clone());
        Assignments { encoded: encoded.collect(), ..Assignments::default() }
    }

    /// Returns the sorted ids of the subscribed topics. Returns `None` if a subscription cannot be
    /// parsed, as with members that are not consumers, or if there are too many names to look up.
    pub(super) fn subscribed_topics(&self, image: &MetadataImage) -> Option<Vec<Uuid>> {
        let mut topics = Vec::new();
        let mut previous = None;
        let mut lookups = 0;
        for member in self.members.iter() {
            let metadata = member.metadata(&self.protocol);
            // Most members have the same topics, which are at the start of the metadata.
            if previous.as_ref().is_some_and(|previous: &Bytes| metadata.starts_with(previous)) {
                continue;
            }
            let names = read_subscription(&metadata)?.topics;
            for name in names.iter() {
                lookups += 1;
                topics.extend(image.topic(name).map(|topic| topic.id));
                if lookups > MAX_TOPIC_NAMES {
                    return None;
                }
            }
            let TopicNames(encoded_names) = &names;
            previous = Some(metadata.slice(..SUBSCRIPTION_HEADER_BYTES + encoded_names.len()));
        }
        topics.sort_unstable();
        Some(topics)
    }

    /// Describes the group for `DescribeGroups`. The group id is left unset.
    pub(crate) fn describe(&self) -> DescribedGroup {
        let is_stable = self.state == ClassicGroupState::Stable;
        let members = self.members.iter().map(|member| {
            let described = DescribedGroupMember::default()
                .with_member_id(member.id().clone())
                .with_group_instance_id(member.info().instance_id.clone())
                .with_client_id(member.info().client.id.clone())
                .with_client_host(member.info().client.host.clone());
            if !is_stable {
                return described;
            }
            let metadata = member.metadata(&self.protocol);
            described
                .with_member_metadata(metadata)
                .with_member_assignment(member.state.assignment.clone())
        });
        let protocol = if is_stable { self.protocol.clone() } else { StrBytes::default() };
        DescribedGroup::default()
            .with_group_state(StrBytes::from_static_str(self.state()))
            .with_protocol_type(self.protocol_type.clone())
            .with_protocol_data(protocol)
            .with_members(members.collect())
    }
}

impl Group for ClassicGroup {
    fn member_count(&self) -> usize {
        self.members.len()
    }

    fn state(&self) -> &'static str {
        match self.state {
            ClassicGroupState::Empty => "Empty",
            ClassicGroupState::PreparingRebalance { .. } => "PreparingRebalance",
            ClassicGroupState::CompletingRebalance => "CompletingRebalance",
            ClassicGroupState::Stable => "Stable",
        }
    }

    fn generation(&self) -> i32 {
        self.generation
    }

    fn next_deadline_ms(&self) -> u64 {
        let members = self.members.iter().map(ClassicMember::expires_at_ms);
        let join_deadline_ms = match self.state {
            ClassicGroupState::PreparingRebalance { until_ms, .. } => Some(until_ms),
            _ => None,
        };
        let deadlines =
            members.chain(self.pending_member_ids.values().copied()).chain(join_deadline_ms);
        deadlines.min().unwrap_or(u64::MAX)
    }

    fn memory_bytes(&self) -> usize {
        self.members.memory_bytes() + self.pending_member_ids.len() * PENDING_MEMBER_BYTES
    }

    fn register_bytes(&self) -> usize {
        self.members.register_bytes()
    }

    fn to_stored(&self) -> StoredGroup {
        StoredGroup {
            generation: self.generation,
            is_stable: self.state == ClassicGroupState::Stable,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            ..StoredGroup::default()
        }
    }

    fn take_unsaved(&mut self) -> Vec<RegisterChange> {
        self.members.take_unsaved()
    }
}
