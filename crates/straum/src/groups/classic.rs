//! Classic groups, whose members assign the partitions. For each generation all members join, the leader decides who gets which
//! partitions, and all members sync to get theirs.
//!
//! States and errors are those of Apache Kafka, but for one: a member whose client is gone while it waits has not joined.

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

use super::stored::{StoredGroup, StoredMember, text};
use super::{ClientInfo, Committer, Group, Pending, at_once, metadata, most_frequent, own};
use member::Member;

/// The first generation waits so long after each member that joins, so that members that start together share it.
const INITIAL_REBALANCE_DELAY_MS: u64 = 200;

/// The first version of `JoinGroup` in which a member gets its id before it joins (KIP-394). A client that never hears of its id
/// leaves no member behind.
const MEMBER_ID_REQUIRED_VERSION: i16 = 4;

/// The first version of `JoinGroup` that can tell a leader to assign nothing (KIP-814).
const SKIP_ASSIGNMENT_VERSION: i16 = 9;

/// The protocol type of consumers. The workers of Kafka Connect have another one.
pub(super) const CONSUMER: &str = "consumer";

/// A classic group. Times are in milliseconds of the monotonic clock.
#[derive(Debug, Default)]
pub struct ClassicGroup {
    state: State,
    generation: i32,
    /// The next generation has a higher number than this, too.
    highest_generation: i32,
    /// The kind of the members: `consumer`, `connect` and so on.
    protocol_type: StrBytes,
    /// The assignment protocol of this generation.
    protocol: StrBytes,
    leader: StrBytes,
    members: BTreeMap<StrBytes, Member>,
    /// The ids of static members, by their instance ids (KIP-345).
    static_members: HashMap<StrBytes, StrBytes>,
    /// Ids that clients have got but not used yet, with the times at which they expire.
    reserved_ids: BTreeMap<StrBytes, u64>,
}

/// The longest time for which an id is kept that a client has not used, in milliseconds. Clients come back with it at once.
const MAX_RESERVED_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Empty,
    /// Members join until `until_ms`. The first generation may put that off up to `max_until_ms`.
    PreparingRebalance { until_ms: u64, max_until_ms: Option<u64> },
    /// The members wait for their leader.
    CompletingRebalance,
    /// Every member can get its assignment.
    Stable,
}

impl ClassicGroup {
    /// The group in registers. If a rebalance was under way, all members must join again.
    pub(super) fn restore(stored: &StoredGroup, members: &[StoredMember], now_ms: u64) -> Self {
        let members = members.iter().map(|it| Member::restore(it, now_ms)).collect();
        let mut group = Self {
            generation: stored.generation,
            protocol_type: text(&stored.protocol_type),
            protocol: text(&stored.protocol),
            leader: text(&stored.leader),
            static_members: static_members(&members),
            members,
            ..Self::default()
        };
        if !group.members.is_empty() {
            group.state = State::Stable;
            if !stored.is_stable {
                group.prepare_rebalance(now_ms);
            }
        }
        group
    }

    /// Lets a member join the next generation, or tells it about this one if nothing has changed. `new_id` is for a member that
    /// has no id yet.
    pub(super) fn join(
        &mut self,
        request: &JoinGroupRequest,
        version: i16,
        client: ClientInfo,
        new_id: Option<StrBytes>,
        now_ms: u64,
    ) -> Result<Pending<JoinGroupResponse>, ResponseError> {
        let instance = request.group_instance_id.as_ref();
        if !self.has_common_protocol(request) {
            return Err(ResponseError::InconsistentGroupProtocol);
        }
        let id = match (new_id, instance) {
            (Some(id), None) if version >= MEMBER_ID_REQUIRED_VERSION => {
                let session_timeout_ms = u64::try_from(request.session_timeout_ms).unwrap_or(0);
                let reserved_ms = session_timeout_ms.min(MAX_RESERVED_MS);
                self.reserved_ids.insert(id.clone(), now_ms + reserved_ms);
                let error = ResponseError::MemberIdRequired.code();
                let response = JoinGroupResponse::default().with_error_code(error);
                return Ok(at_once(response.with_member_id(id)));
            }
            (Some(id), _) => id,
            (None, _) => {
                let is_reserved = self.reserved_ids.remove(&request.member_id).is_some();
                if !is_reserved {
                    self.check_member(&request.member_id, instance)?;
                }
                own(&request.member_id)
            }
        };
        if self.members.is_empty() {
            self.protocol_type = own(&request.protocol_type);
        }
        let is_back = instance.is_some_and(|instance| self.replace_static(instance, &id));
        let is_new = !self.members.contains_key(&id);
        let member = self.members.entry(id.clone()).or_default();
        let has_lost = member.has_lost_partitions(&self.protocol);
        let has_changed = member.update(request, client, now_ms);
        member.refuse(ResponseError::RebalanceInProgress); // The client no longer waits for an earlier request.
        match self.state {
            State::Stable if is_back && !has_lost && self.choose_protocol() == self.protocol => {
                return Ok(at_once(self.rejoin_response(&id, version)));
            }
            // A leader joins again when it has seen new partitions.
            State::Stable if !is_back && !has_changed && id != self.leader => {
                return Ok(at_once(self.join_response(&id)));
            }
            State::CompletingRebalance if !is_back && !has_changed => {
                return Ok(at_once(self.join_response(&id)));
            }
            _ => {}
        }
        let (joining, joined) = oneshot::channel();
        if let Some(member) = self.members.get_mut(&id) {
            member.joining = Some(joining);
        }
        self.prepare_rebalance(now_ms);
        if let State::PreparingRebalance { until_ms, max_until_ms: Some(max_ms) } = &mut self.state
            && is_new
        {
            *until_ms = (now_ms + INITIAL_REBALANCE_DELAY_MS).min(*max_ms);
        }
        self.complete_join(now_ms);
        Ok(joined)
    }

    /// Whether all other members support one of the protocols in a request.
    fn has_common_protocol(&self, request: &JoinGroupRequest) -> bool {
        let others = self.members.iter().filter(|(id, _)| **id != request.member_id);
        let others: Vec<_> = others.map(|(_, member)| member).collect();
        if others.is_empty() {
            return !request.protocol_type.is_empty() && !request.protocols.is_empty();
        }
        let is_common = |name| others.iter().all(|member| member.supports(name));
        request.protocol_type == self.protocol_type
            && request.protocols.iter().any(|protocol| is_common(&protocol.name))
    }

    /// Notes the id of a static member. If it had another id before, the new one takes its place: then this returns true.
    fn replace_static(&mut self, instance: &StrBytes, id: &StrBytes) -> bool {
        let old_id = self.static_members.insert(own(instance), id.clone());
        let Some(old_id) = old_id.filter(|old_id| old_id != id) else { return false };
        let Some(mut member) = self.members.remove(&old_id) else { return false };
        member.refuse(ResponseError::FencedInstanceId);
        member.is_unsaved = member.had_generation;
        self.members.insert(id.clone(), member);
        if self.leader == old_id {
            self.leader = id.clone();
        }
        true
    }

    /// The response to a static member that comes back to an unchanged generation. Nobody is to assign anything.
    fn rejoin_response(&self, id: &StrBytes, version: i16) -> JoinGroupResponse {
        let response = self.join_response(id);
        if *id != self.leader || version >= SKIP_ASSIGNMENT_VERSION {
            return response.with_skip_assignment(*id == self.leader);
        }
        // An old client that knows it is the leader would assign.
        response.with_leader(StrBytes::default()).with_members(Vec::new())
    }

    /// The response to a member of this generation. Only the leader's lists the members.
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

    /// Has all members join the next generation, unless they do so already.
    fn prepare_rebalance(&mut self, now_ms: u64) {
        if let State::PreparingRebalance { .. } = self.state {
            return;
        }
        for member in self.members.values_mut() {
            member.sync_by_ms = None;
            if member.syncing.is_some() {
                member.last_seen_ms = now_ms; // It was there all the time.
                member.refuse(ResponseError::RebalanceInProgress);
            }
        }
        let by_ms = now_ms + self.join_timeout_ms();
        let is_first = self.state == State::Empty;
        let until_ms = if is_first { now_ms + INITIAL_REBALANCE_DELAY_MS } else { by_ms };
        let max_until_ms = is_first.then_some(by_ms);
        self.state = State::PreparingRebalance { until_ms, max_until_ms };
    }

    fn join_timeout_ms(&self) -> u64 {
        let timeouts_ms = self.members.values().map(|member| member.info.rebalance_timeout_ms);
        timeouts_ms.max().unwrap_or(0).max(INITIAL_REBALANCE_DELAY_MS)
    }

    /// Begins the next generation if all members have joined, or the time for that is over.
    fn complete_join(&mut self, now_ms: u64) {
        let State::PreparingRebalance { until_ms, max_until_ms } = self.state else { return };
        for member in self.members.values_mut() {
            if member.joining.as_ref().is_some_and(oneshot::Sender::is_closed) {
                member.joining = None;
                member.last_seen_ms = now_ms;
            }
        }
        let has_joined = |member: &Member| member.joining.is_some();
        self.retain(|member| has_joined(member) || member.had_generation);
        let have_all = self.members.values().all(has_joined);
        if now_ms < until_ms && (max_until_ms.is_some() || !have_all) {
            return;
        }
        self.retain(|member| has_joined(member) || member.info.instance_id.is_some());
        if self.members.is_empty() {
            self.state = State::Empty;
            self.generation += 1;
            self.protocol = StrBytes::default();
            return;
        }
        let Some((first, _)) = self.members.iter().find(|(_, member)| has_joined(member)) else {
            // Only static members are left, and none is back. Their sessions end before this deadline.
            let until_ms = now_ms + self.join_timeout_ms();
            self.state = State::PreparingRebalance { until_ms, max_until_ms: None };
            return;
        };
        if !self.members.get(&self.leader).is_some_and(has_joined) {
            self.leader = first.clone();
        }
        self.begin_generation(now_ms);
    }

    fn begin_generation(&mut self, now_ms: u64) {
        self.generation = self.generation.max(self.highest_generation) + 1;
        self.protocol = self.choose_protocol();
        self.state = State::CompletingRebalance;
        let mut joined = Vec::new();
        for (id, member) in &mut self.members {
            member.assignment = Bytes::new();
            (member.had_generation, member.is_unsaved) = (true, true);
            member.sync_by_ms = Some(now_ms + member.info.rebalance_timeout_ms);
            if let Some(joining) = member.joining.take() {
                member.last_seen_ms = now_ms;
                joined.push((id.clone(), joining));
            }
        }
        for (id, joining) in joined {
            joining.send(self.join_response(&id)).ok();
        }
    }

    /// The protocol that most members prefer, among those that all members support.
    fn choose_protocol(&self) -> StrBytes {
        let is_common = |name: &StrBytes| self.members.values().all(|member| member.supports(name));
        let preferred = self.members.values().filter_map(|member| {
            let mut names = member.info.protocols.iter().map(|protocol| &protocol.name);
            names.find(|name| is_common(name))
        });
        most_frequent(preferred).cloned().unwrap_or_default()
    }

    /// Gives a member its assignment of this generation, as soon as the leader has sent it.
    pub(super) fn sync(
        &mut self,
        request: &SyncGroupRequest,
        now_ms: u64,
    ) -> Result<Pending<SyncGroupResponse>, ResponseError> {
        let (id, instance) = (&request.member_id, request.group_instance_id.as_ref());
        self.check_generation(id, instance, request.generation_id)?;
        let differs = |given: &Option<StrBytes>, ours| given.as_ref().is_some_and(|it| it != ours);
        if differs(&request.protocol_type, &self.protocol_type)
            || differs(&request.protocol_name, &self.protocol)
        {
            return Err(ResponseError::InconsistentGroupProtocol);
        }
        if let State::PreparingRebalance { .. } = self.state {
            return Err(ResponseError::RebalanceInProgress);
        }
        let (syncing, synced) = oneshot::channel();
        let member = self.members.get_mut(id).ok_or(ResponseError::UnknownMemberId)?;
        member.refuse(ResponseError::RebalanceInProgress); // The client no longer waits for an earlier request.
        member.syncing = Some(syncing);
        member.sync_by_ms = None;
        member.last_seen_ms = now_ms;
        if self.state == State::CompletingRebalance && *id == self.leader {
            for assigned in &request.assignments {
                if let Some(member) = self.members.get_mut(&assigned.member_id) {
                    member.assignment = Bytes::copy_from_slice(&assigned.assignment);
                    member.is_unsaved = true;
                }
            }
            self.state = State::Stable;
        }
        if self.state == State::Stable {
            self.send_assignments(now_ms);
        }
        Ok(synced)
    }

    fn send_assignments(&mut self, now_ms: u64) {
        for member in self.members.values_mut() {
            let Some(syncing) = member.syncing.take() else { continue };
            member.last_seen_ms = now_ms;
            let synced = SyncGroupResponse::default()
                .with_protocol_type(Some(self.protocol_type.clone()))
                .with_protocol_name(Some(self.protocol.clone()))
                .with_assignment(member.assignment.clone());
            syncing.send(synced).ok();
        }
    }

    /// Prolongs the session of a member.
    pub(super) fn heartbeat(
        &mut self,
        request: &HeartbeatRequest,
        now_ms: u64,
    ) -> Result<(), ResponseError> {
        let instance = request.group_instance_id.as_ref();
        self.check_generation(&request.member_id, instance, request.generation_id)?;
        self.prolong_session(&request.member_id, now_ms);
        match self.state {
            State::PreparingRebalance { .. } => Err(ResponseError::RebalanceInProgress),
            _ => Ok(()),
        }
    }

    fn prolong_session(&mut self, id: &StrBytes, now_ms: u64) {
        if let Some(member) = self.members.get_mut(id) {
            member.last_seen_ms = now_ms;
        }
    }

    /// Removes a member that leaves. For a static member, the instance id is enough.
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
        if self.reserved_ids.remove(&id).is_none() {
            self.check_member(&id, instance)?;
            self.remove(&[id]);
            self.prepare_rebalance(now_ms);
        }
        self.complete_join(now_ms);
        Ok(())
    }

    /// Checks whether the sender of a commit may commit offsets.
    pub(super) fn check_commit(
        &mut self,
        by: &Committer<'_>,
        now_ms: u64,
    ) -> Result<(), ResponseError> {
        if by.generation < 0 && self.state == State::Empty {
            return Ok(()); // Tools, and consumers that choose their partitions themselves.
        }
        if by.generation < 0 && by.member_id.is_empty() && by.instance_id.is_none() {
            return Err(ResponseError::UnknownMemberId);
        }
        self.check_generation(by.member_id, by.instance_id, by.generation)?;
        self.prolong_session(by.member_id, now_ms);
        match self.state {
            State::CompletingRebalance => Err(ResponseError::RebalanceInProgress),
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
            Some(Some(known)) if known != id => Err(ResponseError::FencedInstanceId),
            Some(None) => Err(ResponseError::UnknownMemberId),
            _ if self.members.contains_key(id) => Ok(()),
            _ => Err(ResponseError::UnknownMemberId),
        }
    }

    /// Removes members whose sessions have ended, and completes a rebalance that is due.
    pub(super) fn tick(&mut self, now_ms: u64) {
        self.reserved_ids.retain(|_, expires_at_ms| *expires_at_ms > now_ms);
        let has_expired = |(_, member): &(&StrBytes, &Member)| member.expires_at_ms() <= now_ms;
        let expired = self.members.iter().filter(has_expired);
        let expired: Vec<_> = expired.map(|(id, _)| id.clone()).collect();
        if !expired.is_empty() {
            self.remove(&expired);
            self.prepare_rebalance(now_ms);
        }
        self.complete_join(now_ms);
    }

    fn remove(&mut self, ids: &[StrBytes]) {
        for id in ids {
            if let Some(mut member) = self.members.remove(id) {
                member.refuse(ResponseError::UnknownMemberId);
            }
        }
        self.retain(|_| true);
    }

    fn retain(&mut self, stays: impl Fn(&Member) -> bool) {
        self.members.retain(|_, member| stays(member));
        self.static_members.retain(|_, id| self.members.contains_key(id));
    }

    /// The kind of the members: `consumer`, `connect` and so on.
    pub fn protocol_type(&self) -> &StrBytes {
        &self.protocol_type
    }

    /// The names of the topics to which members subscribe; `None` if a subscription cannot be read, as that of members that are no
    /// consumers.
    pub(super) fn subscribed_topics(&self) -> Option<BTreeSet<String>> {
        let mut topics = BTreeSet::new();
        for member in self.members.values() {
            let subscription = metadata::subscription(&member.metadata(&self.protocol))?;
            topics.extend(subscription.topics.iter().map(ToString::to_string));
        }
        Some(topics)
    }

    /// The description of the group, without its id.
    pub fn describe(&self) -> DescribedGroup {
        let is_stable = self.state == State::Stable;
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
            State::Empty => "Empty",
            State::PreparingRebalance { .. } => "PreparingRebalance",
            State::CompletingRebalance => "CompletingRebalance",
            State::Stable => "Stable",
        }
    }

    fn generation(&self) -> i32 {
        self.generation
    }

    fn alarm_ms(&self) -> u64 {
        let members = self.members.values().map(Member::expires_at_ms);
        let joining = match self.state {
            State::PreparingRebalance { until_ms, .. } => Some(until_ms),
            _ => None,
        };
        let all = members.chain(self.reserved_ids.values().copied()).chain(joining);
        all.min().unwrap_or(u64::MAX)
    }

    fn memory_bytes(&self) -> usize {
        let protocols = self.members.values().flat_map(|member| &member.info.protocols);
        let protocols = protocols.map(|it| it.name.len() + it.metadata.len() + size_of_val(it));
        let assignments = self.members.values().map(|member| member.assignment.len());
        let reserved_ids = self.reserved_ids.keys().map(|id| size_of_val(id) + id.len());
        protocols.chain(assignments).chain(reserved_ids).sum()
    }

    fn stored(&self) -> StoredGroup {
        StoredGroup {
            generation: self.generation,
            is_stable: self.state == State::Stable,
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

/// The ids of static members, by their instance ids.
fn static_members(members: &BTreeMap<StrBytes, Member>) -> HashMap<StrBytes, StrBytes> {
    let static_member =
        |(id, member): (&StrBytes, &Member)| Some((member.info.instance_id.clone()?, id.clone()));
    members.iter().filter_map(static_member).collect()
}
