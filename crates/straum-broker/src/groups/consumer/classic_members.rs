//! Classic members in a consumer group. They allow a rolling upgrade of a group's consumers to the
//! new protocol, as in Kafka. A classic member rejoins whenever its assignment changes, and the
//! group has no leader.

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{
    HeartbeatRequest, JoinGroupRequest, JoinGroupResponse, SyncGroupRequest, SyncGroupResponse,
};
use kafka_protocol::protocol::StrBytes;
use straum_protocol::batch::StaticApiError;
use straum_protocol::consumer_protocol::{NamedPartitions, Subscription, read_subscription};

use super::ConsumerGroup;
use super::member::{ConsumerMember, ConsumerState, SubscriptionStatus};
use crate::groups::Group;
use crate::groups::classic::migration::MAX_RESOLVED_BYTES;
use crate::groups::classic::{CONSUMER_PROTOCOL_TYPE, ClassicGroup, MEMBER_ID_REQUIRED_VERSION};
use crate::groups::consumer_protocol::{encode_assignment, resolve_partitions};
use crate::groups::member::MemberInfo;
use crate::groups::memory::Allowance;
use crate::groups::partitions::PartitionSet;
use crate::metadata::image::MetadataImage;

/// The size of a topic in an encoded assignment, without its name and its partition numbers: the
/// lengths of both.
const ENCODED_TOPIC_BYTES: usize = size_of::<i16>() + size_of::<i32>();

impl ConsumerMember {
    fn encode_assignment(&self, partitions: &PartitionSet, image: &MetadataImage) -> Bytes {
        let subscription = self.info().protocols.first().map(|protocol| &*protocol.metadata);
        encode_assignment(partitions, subscription.unwrap_or_default(), image)
    }
}

impl ConsumerGroup {
    /// Creates the consumer group that replaces a classic group, with all its members.
    pub(in crate::groups) fn from_classic_group(
        group: &ClassicGroup,
        image: &MetadataImage,
        now_ms: u64,
    ) -> Result<Self, StaticApiError> {
        let epoch = group.generation();
        let state = |owned: NamedPartitions<'_>| {
            let mut assigned = PartitionSet::default();
            assigned.extend(&resolve_partitions(owned, image), epoch);
            ConsumerState::settled(epoch, assigned)
        };
        Ok(Self::with_members(epoch, group.migrating_members(state, now_ms)?))
    }

    /// Returns the classic group that replaces this one, if all its members are classic and their
    /// partitions can be encoded in one step.
    pub(in crate::groups) fn to_classic_group(
        &self,
        image: &MetadataImage,
        now_ms: u64,
    ) -> Option<ClassicGroup> {
        let is_classic = |member: &ConsumerMember| member.info().is_classic();
        if self.members.is_empty() || !self.members.iter().all(is_classic) {
            return None;
        }
        let states = self.members.iter().map(|member| &member.state);
        let owned = states.flat_map(|state| [&state.assigned, &state.pending_revocation]);
        let mut encoded_bytes = 0;
        for range in owned.flat_map(PartitionSet::ranges) {
            let name_bytes = image.topic_by_id(range.topic).map_or(0, |topic| topic.name.len());
            let number_bytes = range.partition_count() * size_of::<i32>();
            encoded_bytes += ENCODED_TOPIC_BYTES + name_bytes + number_bytes;
            if encoded_bytes > MAX_RESOLVED_BYTES {
                return None;
            }
        }

        let assignment = |member: &ConsumerMember| {
            let mut owned = member.state.assigned.clone();
            owned.extend(&member.state.pending_revocation, 0);
            member.encode_assignment(&owned, image)
        };
        let generation = self.max_member_epoch();
        Some(ClassicGroup::from_consumer_group(
            generation,
            self.epoch,
            &self.members,
            assignment,
            now_ms,
        ))
    }

    /// Handles `JoinGroup`. If the request has no member id, `info` has a newly generated id.
    pub(in crate::groups) fn join_classic(
        &mut self,
        request: &JoinGroupRequest,
        version: i16,
        mut info: MemberInfo,
        image: &MetadataImage,
        allowance: Allowance,
        now_ms: u64,
    ) -> Result<JoinGroupResponse, ResponseError> {
        let protocol = request.protocols.first().filter(|_| self.has_common_protocol(request));
        let subscription = protocol.and_then(|protocol| read_subscription(&protocol.metadata));
        let (Some(protocol), Some(Subscription { owned, .. })) = (protocol, subscription) else {
            let error = ResponseError::InconsistentGroupProtocol.code();
            return Ok(JoinGroupResponse::default().with_error_code(error));
        };
        if owned.encoded_bytes() > MAX_RESOLVED_BYTES {
            return Err(ResponseError::GroupMaxSizeReached);
        }

        let id = info.id.clone();
        let is_dynamic = request.group_instance_id.is_none();
        if request.member_id.is_empty() && is_dynamic && version >= MEMBER_ID_REQUIRED_VERSION {
            let error = ResponseError::MemberIdRequired.code();
            return Ok(JoinGroupResponse::default().with_error_code(error).with_member_id(id));
        }
        // As in Kafka, issued ids are not remembered: a dynamic member may join with any id.
        let is_joining =
            request.member_id.is_empty() || is_dynamic && self.members.get(&id).is_none();
        if !is_joining {
            let member = self.classic_member(&id, request.group_instance_id.as_ref())?;
            info.instance_id.clone_from(&member.info().instance_id);
        }

        let allowance = self.members.admit(&info, allowance)?;
        self.upsert_member(info, is_joining, request.reason.as_deref(), now_ms);
        self.update_target(image, allowance, now_ms);
        let may_own =
            |lost: &PartitionSet| !lost.split(&resolve_partitions(owned, image)).inside.is_empty();
        self.reconcile(&id, may_own, allowance, now_ms).map_err(|(error, _)| error)?;

        let epoch = self.members.get(&id).map_or(0, |member| member.state.epoch);
        Ok(JoinGroupResponse::default()
            .with_generation_id(epoch)
            .with_protocol_type(Some(StrBytes::from_static_str(CONSUMER_PROTOCOL_TYPE)))
            .with_protocol_name(Some(protocol.name.clone()))
            .with_member_id(id))
    }

    /// Returns whether the request is a consumer's, and all other classic members support one of
    /// its protocols. The members will need a common protocol after a downgrade.
    fn has_common_protocol(&self, request: &JoinGroupRequest) -> bool {
        let own = self.members.predecessor(&request.member_id, request.group_instance_id.as_ref());
        let own = own.map(|member| member.serial);
        let classic = self.members.iter().filter(|member| member.info().is_classic());
        let others = classic.filter(|member| Some(member.serial) != own);
        let is_common = |name| others.clone().all(|member| member.supports_protocol(name));
        *request.protocol_type == *CONSUMER_PROTOCOL_TYPE
            && request.protocols.iter().any(|protocol| is_common(&protocol.name))
    }

    /// Handles `SyncGroup`, which returns the member's assignment.
    pub(in crate::groups) fn sync_classic(
        &mut self,
        request: &SyncGroupRequest,
        image: &MetadataImage,
        now_ms: u64,
    ) -> Result<SyncGroupResponse, ResponseError> {
        let member = self.classic_member(&request.member_id, request.group_instance_id.as_ref())?;
        if member.state.epoch != request.generation_id {
            return Err(ResponseError::IllegalGeneration);
        }
        // A member that joined before the upgrade may name any of its protocols.
        let first = member.info().protocols.first().map(|protocol| protocol.name.clone());
        let protocol = request.protocol_name.clone().or(first);
        if request.protocol_type.as_deref().is_some_and(|name| name != CONSUMER_PROTOCOL_TYPE)
            || protocol.as_ref().is_some_and(|name| !member.supports_protocol(name))
        {
            return Err(ResponseError::InconsistentGroupProtocol);
        }
        member.last_seen_ms = now_ms;
        Ok(SyncGroupResponse::default()
            .with_protocol_type(Some(StrBytes::from_static_str(CONSUMER_PROTOCOL_TYPE)))
            .with_protocol_name(protocol)
            .with_assignment(member.encode_assignment(&member.state.assigned, image)))
    }

    /// Handles `Heartbeat`.
    pub(in crate::groups) fn heartbeat_classic(
        &mut self,
        request: &HeartbeatRequest,
        image: &MetadataImage,
        allowance: Allowance,
        now_ms: u64,
    ) -> Result<(), ResponseError> {
        let id = &request.member_id;
        let member = self.classic_member(id, request.group_instance_id.as_ref())?;
        if member.state.epoch != request.generation_id {
            return Err(ResponseError::IllegalGeneration);
        }
        member.last_seen_ms = now_ms;
        self.update_target(image, allowance, now_ms);
        if self.must_rejoin(id) { Err(ResponseError::RebalanceInProgress) } else { Ok(()) }
    }

    fn classic_member(
        &mut self,
        id: &StrBytes,
        instance: Option<&StrBytes>,
    ) -> Result<&mut ConsumerMember, ResponseError> {
        let holder = instance.and_then(|instance| self.members.get_static(instance, id));
        if holder.is_some_and(|holder| holder.id() != id) {
            return Err(ResponseError::FencedInstanceId);
        }
        let member = self.members.get_mut(id).filter(|member| member.info().is_classic());
        member.ok_or(ResponseError::UnknownMemberId)
    }

    /// Returns whether a member would gain or lose partitions by rejoining.
    fn must_rejoin(&self, id: &StrBytes) -> bool {
        let Some(member) = self.members.get(id) else { return false };
        let state = &member.state;
        if !state.has_reached_epoch(self.epoch)
            || matches!(state.status, SubscriptionStatus::Rejected(_))
        {
            return true;
        }
        if state.has_all_of_target {
            return false;
        }
        let missing = state.target.split(&state.assigned).outside;
        let free = missing.split(&self.held_by_others(member)).outside;
        !free.is_empty()
    }
}
