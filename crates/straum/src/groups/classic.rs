//! Classic groups, which assign partitions on the client side. In each generation all members join,
//! the leader computes the assignment, and all members sync to receive theirs.
//!
//! States and errors match Apache Kafka, with one exception: a member that disconnects while it
//! waits for its `JoinGroup` response does not count as joined.

mod member;
pub(super) mod migration;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use kafka_protocol::messages::join_group_response::JoinGroupResponseMember;
use kafka_protocol::messages::{
    HeartbeatRequest, JoinGroupRequest, JoinGroupResponse, SyncGroupRequest, SyncGroupResponse,
};
use kafka_protocol::protocol::StrBytes;
use tokio::sync::oneshot;

use super::stored::{StoredGroup, StoredMember, to_str_bytes};
use super::{
    ClientInfo, DelayedResponse, Group, OffsetCommitter, consumer_protocol, copy_str,
    most_frequent, ready_response,
};
use member::ClassicMember;

/// How long the first rebalance waits after each new member, in milliseconds, so that members that
/// start together join the same generation.
const INITIAL_REBALANCE_DELAY_MS: u64 = 200;

/// The first `JoinGroup` version in which a member gets its id before it joins (KIP-394). A client
/// that never receives its id then leaves no member behind.
const MEMBER_ID_REQUIRED_VERSION: i16 = 4;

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
    members: BTreeMap<StrBytes, ClassicMember>,
    /// The member ids of static members, by instance id (KIP-345).
    static_members: HashMap<StrBytes, StrBytes>,
    /// Member ids that were issued but not used yet, with their expiration times.
    pending_member_ids: BTreeMap<StrBytes, u64>,
}

/// The maximum lifetime of an unused member id, in milliseconds. Clients rejoin with it
/// immediately.
const MAX_PENDING_MEMBER_MS: u64 = 60_000;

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
    /// Restores a group from its registers. If a rebalance was in progress, all members must
    /// rejoin.
    pub(super) fn restore(stored: &StoredGroup, members: &[StoredMember], now_ms: u64) -> Self {
        let members = members.iter().map(|member| ClassicMember::restore(member, now_ms)).collect();
        let mut group = Self {
            generation: stored.generation,
            protocol_type: to_str_bytes(&stored.protocol_type),
            protocol: to_str_bytes(&stored.protocol),
            leader: to_str_bytes(&stored.leader),
            static_members: index_static_members(&members),
            members,
            ..Self::default()
        };
        if !group.members.is_empty() {
            group.state = ClassicGroupState::Stable;
            if !stored.is_stable {
                group.prepare_rebalance(now_ms);
            }
        }
        group
    }

    /// Handles `JoinGroup`: adds a member to the next generation, or returns the current one if
    /// nothing has changed. `new_id` is the id for a member that has none yet.
    pub(super) fn join(
        &mut self,
        request: &JoinGroupRequest,
        version: i16,
        client: ClientInfo,
        new_id: Option<StrBytes>,
        now_ms: u64,
    ) -> Result<DelayedResponse<JoinGroupResponse>, ResponseError> {
        let instance = request.group_instance_id.as_ref();
        if !self.has_common_protocol(request) {
            return Err(ResponseError::InconsistentGroupProtocol);
        }
        let id = match (new_id, instance) {
            (Some(id), None) if version >= MEMBER_ID_REQUIRED_VERSION => {
                let session_timeout_ms = u64::try_from(request.session_timeout_ms).unwrap_or(0);
                let reserved_ms = session_timeout_ms.min(MAX_PENDING_MEMBER_MS);
                self.pending_member_ids.insert(id.clone(), now_ms + reserved_ms);
                let error = ResponseError::MemberIdRequired.code();
                let response = JoinGroupResponse::default().with_error_code(error);
                return Ok(ready_response(response.with_member_id(id)));
            }
            (Some(id), _) => id,
            (None, _) => {
                let is_reserved = self.pending_member_ids.remove(&request.member_id).is_some();
                if !is_reserved {
                    self.check_member(&request.member_id, instance)?;
                }
                copy_str(&request.member_id)
            }
        };
        if self.members.is_empty() {
            self.protocol_type = copy_str(&request.protocol_type);
        }
        let is_static_rejoin =
            instance.is_some_and(|instance| self.replace_static_member(instance, &id));
        let is_new = !self.members.contains_key(&id);
        let member = self.members.entry(id.clone()).or_default();
        let has_lost_partitions = member.has_lost_partitions(&self.protocol);
        let has_changed = member.update(request, client, now_ms);
        member.fail_pending_requests(ResponseError::RebalanceInProgress); // Supersedes any earlier request.
        match self.state {
            ClassicGroupState::Stable
                if is_static_rejoin
                    && !has_lost_partitions
                    && self.select_protocol() == self.protocol =>
            {
                return Ok(ready_response(self.rejoin_response(&id, version)));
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
        let (sender, response) = oneshot::channel();
        if let Some(member) = self.members.get_mut(&id) {
            member.awaiting_join = Some(sender);
        }
        self.prepare_rebalance(now_ms);
        if let ClassicGroupState::PreparingRebalance { until_ms, max_until_ms: Some(max_ms) } =
            &mut self.state
            && is_new
        {
            *until_ms = (now_ms + INITIAL_REBALANCE_DELAY_MS).min(*max_ms);
        }
        self.try_complete_join(now_ms);
        Ok(response)
    }

    /// Returns whether all other members support one of the request's protocols.
    fn has_common_protocol(&self, request: &JoinGroupRequest) -> bool {
        let others = self.members.iter().filter(|(id, _)| **id != request.member_id);
        let others: Vec<_> = others.map(|(_, member)| member).collect();
        if others.is_empty() {
            return !request.protocol_type.is_empty() && !request.protocols.is_empty();
        }
        let is_common = |name| others.iter().all(|member| member.supports_protocol(name));
        request.protocol_type == self.protocol_type
            && request.protocols.iter().any(|protocol| is_common(&protocol.name))
    }

    /// Records the member id of a static member. Returns true if it replaces an earlier id, which
    /// is fenced.
    fn replace_static_member(&mut self, instance: &StrBytes, id: &StrBytes) -> bool {
        let old_id = self.static_members.insert(copy_str(instance), id.clone());
        let Some(old_id) = old_id.filter(|old_id| old_id != id) else { return false };
        let Some(mut member) = self.members.remove(&old_id) else { return false };
        member.fail_pending_requests(ResponseError::FencedInstanceId);
        member.is_unsaved = member.had_generation;
        self.members.insert(id.clone(), member);
        if self.leader == old_id {
            self.leader = id.clone();
        }
        true
    }

    /// Builds the response to a static member that rejoins an unchanged generation. No new
    /// assignment is needed.
    fn rejoin_response(&self, id: &StrBytes, version: i16) -> JoinGroupResponse {
        let response = self.join_response(id);
        if *id != self.leader || version >= SKIP_ASSIGNMENT_VERSION {
            return response.with_skip_assignment(*id == self.leader);
        }
        // An old client would compute an assignment if it learned that it is the leader.
        response.with_leader(StrBytes::default()).with_members(Vec::new())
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
        let members = self.members.iter().map(|(id, member)| {
            JoinGroupResponseMember::default()
                .with_member_id(id.clone())
                .with_group_instance_id(member.info.instance_id.clone())
                .with_metadata(member.metadata(&self.protocol))
        });
        response.with_members(members.collect())
    }

    /// Starts a rebalance, unless one is already being prepared.
    fn prepare_rebalance(&mut self, now_ms: u64) {
        if let ClassicGroupState::PreparingRebalance { .. } = self.state {
            return;
        }
        for member in self.members.values_mut() {
            member.sync_deadline_ms = None;
            if member.awaiting_sync.is_some() {
                member.last_seen_ms = now_ms; // It was alive while it waited.
                member.fail_pending_requests(ResponseError::RebalanceInProgress);
            }
        }
        let deadline_ms = now_ms + self.join_timeout_ms();
        let is_first = self.state == ClassicGroupState::Empty;
        let until_ms = if is_first { now_ms + INITIAL_REBALANCE_DELAY_MS } else { deadline_ms };
        let max_until_ms = is_first.then_some(deadline_ms);
        self.state = ClassicGroupState::PreparingRebalance { until_ms, max_until_ms };
    }

    fn join_timeout_ms(&self) -> u64 {
        let timeouts_ms = self.members.values().map(|member| member.info.rebalance_timeout_ms);
        timeouts_ms.max().unwrap_or(0).max(INITIAL_REBALANCE_DELAY_MS)
    }

    /// Starts the next generation if all members have joined or the rebalance timeout has expired.
    fn try_complete_join(&mut self, now_ms: u64) {
        let ClassicGroupState::PreparingRebalance { until_ms, max_until_ms } = self.state else {
            return;
        };
        for member in self.members.values_mut() {
            if member.awaiting_join.as_ref().is_some_and(oneshot::Sender::is_closed) {
                member.awaiting_join = None;
                member.last_seen_ms = now_ms;
            }
        }
        let has_joined = |member: &ClassicMember| member.awaiting_join.is_some();
        self.retain_members(|member| has_joined(member) || member.had_generation);
        let all_joined = self.members.values().all(has_joined);
        if now_ms < until_ms && (max_until_ms.is_some() || !all_joined) {
            return;
        }
        self.retain_members(|member| has_joined(member) || member.info.instance_id.is_some());
        if self.members.is_empty() {
            self.state = ClassicGroupState::Empty;
            self.generation += 1;
            self.protocol = StrBytes::default();
            return;
        }
        let Some((first, _)) = self.members.iter().find(|(_, member)| has_joined(member)) else {
            // Only static members are left, and none has rejoined. Their sessions expire before
            // this deadline.
            let until_ms = now_ms + self.join_timeout_ms();
            self.state = ClassicGroupState::PreparingRebalance { until_ms, max_until_ms: None };
            return;
        };
        if !self.members.get(&self.leader).is_some_and(has_joined) {
            self.leader = first.clone();
        }
        self.start_generation(now_ms);
    }

    fn start_generation(&mut self, now_ms: u64) {
        self.generation = self.generation.max(self.highest_generation) + 1;
        self.protocol = self.select_protocol();
        self.state = ClassicGroupState::CompletingRebalance;
        let mut joined = Vec::new();
        for (id, member) in &mut self.members {
            member.assignment = Bytes::new();
            (member.had_generation, member.is_unsaved) = (true, true);
            member.sync_deadline_ms = Some(now_ms + member.info.rebalance_timeout_ms);
            if let Some(sender) = member.awaiting_join.take() {
                member.last_seen_ms = now_ms;
                joined.push((id.clone(), sender));
            }
        }
        for (id, sender) in joined {
            sender.send(self.join_response(&id)).ok();
        }
    }

    /// Selects the protocol that most members prefer, among those that all members support.
    fn select_protocol(&self) -> StrBytes {
        let is_common =
            |name: &StrBytes| self.members.values().all(|member| member.supports_protocol(name));
        let preferred = self.members.values().filter_map(|member| {
            let mut names = member.info.protocols.iter().map(|protocol| &protocol.name);
            names.find(|name| is_common(name))
        });
        most_frequent(preferred).cloned().unwrap_or_default()
    }

    /// Handles `SyncGroup`. The response is ready once the leader has sent the assignment.
    pub(super) fn sync(
        &mut self,
        request: &SyncGroupRequest,
        now_ms: u64,
    ) -> Result<DelayedResponse<SyncGroupResponse>, ResponseError> {
        let (id, instance) = (&request.member_id, request.group_instance_id.as_ref());
        self.check_generation(id, instance, request.generation_id)?;
        let differs = |requested: &Option<StrBytes>, actual| {
            requested.as_ref().is_some_and(|name| name != actual)
        };
        if differs(&request.protocol_type, &self.protocol_type)
            || differs(&request.protocol_name, &self.protocol)
        {
            return Err(ResponseError::InconsistentGroupProtocol);
        }
        if let ClassicGroupState::PreparingRebalance { .. } = self.state {
            return Err(ResponseError::RebalanceInProgress);
        }
        let (sender, response) = oneshot::channel();
        let member = self.members.get_mut(id).ok_or(ResponseError::UnknownMemberId)?;
        member.fail_pending_requests(ResponseError::RebalanceInProgress); // Supersedes any earlier request.
        member.awaiting_sync = Some(sender);
        member.sync_deadline_ms = None;
        member.last_seen_ms = now_ms;
        if self.state == ClassicGroupState::CompletingRebalance && *id == self.leader {
            for assigned in &request.assignments {
                if let Some(member) = self.members.get_mut(&assigned.member_id) {
                    member.assignment = Bytes::copy_from_slice(&assigned.assignment);
                    member.is_unsaved = true;
                }
            }
            self.state = ClassicGroupState::Stable;
        }
        if self.state == ClassicGroupState::Stable {
            self.send_assignments(now_ms);
        }
        Ok(response)
    }

    fn send_assignments(&mut self, now_ms: u64) {
        for member in self.members.values_mut() {
            let Some(sender) = member.awaiting_sync.take() else { continue };
            member.last_seen_ms = now_ms;
            let response = SyncGroupResponse::default()
                .with_protocol_type(Some(self.protocol_type.clone()))
                .with_protocol_name(Some(self.protocol.clone()))
                .with_assignment(member.assignment.clone());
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

    /// Handles `LeaveGroup` for one member. A static member may be identified by its instance id
    /// alone.
    pub(super) fn leave(
        &mut self,
        id: &StrBytes,
        instance: Option<&StrBytes>,
        now_ms: u64,
    ) -> Result<(), ResponseError> {
        let id = match instance {
            Some(instance) if id.is_empty() => self.static_members.get(instance).cloned(),
            _ => Some(id.clone()),
        };
        let id = id.ok_or(ResponseError::UnknownMemberId)?;
        if self.pending_member_ids.remove(&id).is_none() {
            self.check_member(&id, instance)?;
            self.remove_members(&[id]);
            self.prepare_rebalance(now_ms);
        }
        self.try_complete_join(now_ms);
        Ok(())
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
        match instance.map(|instance| self.static_members.get(instance)) {
            Some(Some(current_id)) if current_id != id => Err(ResponseError::FencedInstanceId),
            Some(None) => Err(ResponseError::UnknownMemberId),
            _ if self.members.contains_key(id) => Ok(()),
            _ => Err(ResponseError::UnknownMemberId),
        }
    }

    /// Removes members whose sessions have expired, and completes a rebalance that is due.
    pub(super) fn tick(&mut self, now_ms: u64) {
        self.pending_member_ids.retain(|_, expires_at_ms| *expires_at_ms > now_ms);
        let has_expired =
            |(_, member): &(&StrBytes, &ClassicMember)| member.expires_at_ms() <= now_ms;
        let expired = self.members.iter().filter(has_expired);
        let expired: Vec<_> = expired.map(|(id, _)| id.clone()).collect();
        if !expired.is_empty() {
            self.remove_members(&expired);
            self.prepare_rebalance(now_ms);
        }
        self.try_complete_join(now_ms);
    }

    fn remove_members(&mut self, ids: &[StrBytes]) {
        for id in ids {
            if let Some(mut member) = self.members.remove(id) {
                member.fail_pending_requests(ResponseError::UnknownMemberId);
            }
        }
        self.retain_members(|_| true);
    }

    fn retain_members(&mut self, predicate: impl Fn(&ClassicMember) -> bool) {
        self.members.retain(|_, member| predicate(member));
        self.static_members.retain(|_, id| self.members.contains_key(id));
    }

    /// Returns the protocol type, such as `consumer` or `connect`.
    pub fn protocol_type(&self) -> &StrBytes {
        &self.protocol_type
    }

    /// Returns the names of the subscribed topics, or `None` if a subscription cannot be parsed, as
    /// with members that are not consumers.
    pub(super) fn subscribed_topics(&self) -> Option<BTreeSet<String>> {
        let mut topics = BTreeSet::new();
        for member in self.members.values() {
            let subscription =
                consumer_protocol::decode_subscription(&member.metadata(&self.protocol))?;
            topics.extend(subscription.topics.iter().map(ToString::to_string));
        }
        Some(topics)
    }

    /// Describes the group for `DescribeGroups`. The group id is left unset.
    pub fn describe(&self) -> DescribedGroup {
        let is_stable = self.state == ClassicGroupState::Stable;
        let members = self.members.iter().map(|(id, member)| {
            let described = DescribedGroupMember::default()
                .with_member_id(id.clone())
                .with_group_instance_id(member.info.instance_id.clone())
                .with_client_id(member.info.client.id.clone())
                .with_client_host(member.info.client.host.clone());
            if !is_stable {
                return described;
            }
            let metadata = member.metadata(&self.protocol);
            described
                .with_member_metadata(metadata)
                .with_member_assignment(member.assignment.clone())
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

    fn has_member(&self, id: &StrBytes) -> bool {
        self.members.contains_key(id)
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
        let members = self.members.values().map(ClassicMember::expires_at_ms);
        let join_deadline_ms = match self.state {
            ClassicGroupState::PreparingRebalance { until_ms, .. } => Some(until_ms),
            _ => None,
        };
        let deadlines =
            members.chain(self.pending_member_ids.values().copied()).chain(join_deadline_ms);
        deadlines.min().unwrap_or(u64::MAX)
    }

    fn memory_bytes(&self) -> usize {
        let protocols = self.members.values().flat_map(|member| &member.info.protocols);
        let protocols = protocols
            .map(|protocol| protocol.name.len() + protocol.metadata.len() + size_of_val(protocol));
        let assignments = self.members.values().map(|member| member.assignment.len());
        let reserved_ids = self.pending_member_ids.keys().map(|id| size_of_val(id) + id.len());
        protocols.chain(assignments).chain(reserved_ids).sum()
    }

    fn to_stored(&self) -> StoredGroup {
        StoredGroup {
            generation: self.generation,
            is_stable: self.state == ClassicGroupState::Stable,
            protocol_type: self.protocol_type.to_string(),
            protocol: self.protocol.to_string(),
            leader: self.leader.to_string(),
            ..StoredGroup::default()
        }
    }

    fn take_unsaved(&mut self) -> Vec<(StrBytes, StoredMember)> {
        self.members.iter_mut().filter_map(|(id, member)| member.take_unsaved(id)).collect()
    }
}

/// Maps the instance id of each static member to its member id.
fn index_static_members(
    members: &BTreeMap<StrBytes, ClassicMember>,
) -> HashMap<StrBytes, StrBytes> {
    let static_member = |(id, member): (&StrBytes, &ClassicMember)| {
        Some((member.info.instance_id.clone()?, id.clone()))
    };
    members.iter().filter_map(static_member).collect()
}
