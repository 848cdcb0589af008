//! Classic members in a consumer group. They allow a rolling upgrade of a group's consumers to the
//! new protocol, as in Kafka. A classic member rejoins whenever its assignment changes, and the
//! group has no leader.

use std::collections::BTreeSet;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_protocol_assignment::TopicPartition;
use kafka_protocol::messages::{
    HeartbeatRequest, JoinGroupRequest, JoinGroupResponse, SyncGroupRequest, SyncGroupResponse,
    TopicName,
};
use kafka_protocol::protocol::StrBytes;

use super::member::ConsumerMember;
use super::{ConsumerGroup, group_by_topic};
use crate::groups::assignor::PartitionId;
use crate::groups::classic::migration::MigratingMember;
use crate::groups::classic::{CONSUMER_PROTOCOL_TYPE, ClassicGroup};
use crate::groups::stored::to_str_bytes;
use crate::groups::{ClientInfo, Group, consumer_protocol, copy_str};
use crate::metadata::image::MetadataImage;
use crate::protocol::batch::StaticApiError;

impl ConsumerGroup {
    /// Creates the consumer group that replaces a classic group, with all its members.
    pub(in crate::groups) fn from_classic_group(
        group: &ClassicGroup,
        image: &MetadataImage,
        now_ms: u64,
    ) -> Result<Self, StaticApiError> {
        let epoch = group.generation();
        let member = |MigratingMember { id, info, topic_names, owned }| {
            let assigned = resolve_partitions(owned, image);
            let member = ConsumerMember {
                info,
                topic_names,
                epoch,
                target: assigned.clone(),
                assigned,
                last_seen_ms: now_ms,
                is_unsaved: true,
                ..ConsumerMember::default()
            };
            (id, member)
        };
        let members = group.migrating_members()?.into_iter().map(member).collect();
        Ok(Self { epoch, members, ..Self::default() })
    }

    /// Returns the members for a downgrade to a classic group, or `None` unless all of them are
    /// classic.
    pub(in crate::groups) fn migrating_members(&self) -> Option<Vec<MigratingMember>> {
        let migrate = |(id, member): (&StrBytes, &ConsumerMember)| {
            member.is_classic().then(|| MigratingMember {
                id: id.clone(),
                info: member.info.clone(),
                topic_names: member.topic_names.clone(),
                owned: Vec::new(), // The members report their partitions when they join.
            })
        };
        (!self.members.is_empty()).then(|| self.members.iter().map(migrate).collect())?
    }

    /// Handles `JoinGroup` from a new or existing member.
    pub(in crate::groups) fn join_classic(
        &mut self,
        request: &JoinGroupRequest,
        client: ClientInfo,
        new_id: Option<StrBytes>,
        image: &MetadataImage,
        now_ms: u64,
    ) -> Result<JoinGroupResponse, ResponseError> {
        let consumer =
            request.protocols.first().filter(|_| *request.protocol_type == *CONSUMER_PROTOCOL_TYPE);
        let parsed = consumer.and_then(|protocol| {
            Some((protocol, consumer_protocol::decode_subscription(&protocol.metadata)?))
        });
        let (protocol, subscription) = parsed.ok_or(ResponseError::InconsistentGroupProtocol)?;
        let instance = request.group_instance_id.as_ref();
        let is_known = new_id.is_none() && self.members.contains_key(&request.member_id);
        if new_id.is_none() {
            self.classic_member(&request.member_id, instance)?;
        }
        let id = new_id.unwrap_or_else(|| copy_str(&request.member_id));
        let is_new = !is_known && self.add_member(&id, instance, None);
        let names: BTreeSet<_> =
            subscription.topics.iter().map(|name| TopicName(copy_str(name))).collect();
        let member = self.members.get_mut(&id).ok_or(ResponseError::UnknownMemberId)?;
        let has_changed = names != member.topic_names;
        member.topic_names = names;
        member.info.update(request, client);
        member.is_unsaved = true;
        member.last_seen_ms = now_ms;
        self.update_target_assignment(image, is_new || has_changed);
        let owned =
            subscription.owned_partitions.into_iter().map(|entry| (entry.topic, entry.partitions));
        self.reconcile(&id, Some(&resolve_partitions(owned, image)), now_ms);
        let epoch = self.members.get(&id).map_or(0, |member| member.epoch);
        Ok(JoinGroupResponse::default()
            .with_generation_id(epoch)
            .with_protocol_type(Some(StrBytes::from_static_str(CONSUMER_PROTOCOL_TYPE)))
            .with_protocol_name(Some(protocol.name.clone()))
            .with_member_id(id))
    }

    /// Handles `SyncGroup`, which returns the member's assignment.
    pub(in crate::groups) fn sync_classic(
        &mut self,
        request: &SyncGroupRequest,
        image: &MetadataImage,
        now_ms: u64,
    ) -> Result<SyncGroupResponse, ResponseError> {
        let member = self.classic_member(&request.member_id, request.group_instance_id.as_ref())?;
        if member.epoch != request.generation_id {
            return Err(ResponseError::IllegalGeneration);
        }
        member.last_seen_ms = now_ms;
        let assigned = group_by_topic(&member.assigned, |topic, partitions| {
            let name = image.topic_by_id(topic).map_or("", |topic| &topic.name);
            let topic = TopicPartition::default().with_topic(TopicName(to_str_bytes(name)));
            topic.with_partitions(partitions)
        });
        Ok(SyncGroupResponse::default()
            .with_protocol_type(Some(StrBytes::from_static_str(CONSUMER_PROTOCOL_TYPE)))
            .with_protocol_name(member.info.protocols.first().map(|protocol| protocol.name.clone()))
            .with_assignment(consumer_protocol::encode_assignment(assigned)))
    }

    /// Handles `Heartbeat`.
    pub(in crate::groups) fn heartbeat_classic(
        &mut self,
        request: &HeartbeatRequest,
        image: &MetadataImage,
        now_ms: u64,
    ) -> Result<(), ResponseError> {
        let id = &request.member_id;
        let member = self.classic_member(id, request.group_instance_id.as_ref())?;
        if member.epoch != request.generation_id {
            return Err(ResponseError::IllegalGeneration);
        }
        member.last_seen_ms = now_ms;
        self.update_target_assignment(image, false);
        if self.must_rejoin(id) { Err(ResponseError::RebalanceInProgress) } else { Ok(()) }
    }

    /// Handles `LeaveGroup` for one member. A static member may be identified by its instance id
    /// alone.
    pub(in crate::groups) fn leave_classic(
        &mut self,
        id: &StrBytes,
        instance: Option<&StrBytes>,
        image: &MetadataImage,
    ) -> Result<(), ResponseError> {
        let static_member =
            instance.filter(|_| id.is_empty()).and_then(|instance| self.static_member(instance));
        let id = static_member.map_or_else(|| id.clone(), |(id, _)| id.clone());
        self.classic_member(&id, instance)?;
        self.members.remove(&id);
        self.update_target_assignment(image, true);
        Ok(())
    }

    fn classic_member(
        &mut self,
        id: &StrBytes,
        instance: Option<&StrBytes>,
    ) -> Result<&mut ConsumerMember, ResponseError> {
        let holder = instance.and_then(|instance| self.static_member(instance));
        if holder.is_some_and(|(holder_id, _)| holder_id != id) {
            return Err(ResponseError::FencedInstanceId);
        }
        self.members.get_mut(id).ok_or(ResponseError::UnknownMemberId)
    }

    /// Returns whether a member would gain or lose partitions by rejoining.
    fn must_rejoin(&self, id: &StrBytes) -> bool {
        let Some(member) = self.members.get(id) else { return false };
        if member.epoch != self.epoch || !member.pending_revocation.is_empty() {
            return true;
        }
        let mut free: BTreeSet<_> = member.target.difference(&member.assigned).collect();
        if !free.is_empty() {
            let others = self.members.iter().filter(|(other, _)| *other != id);
            for held in others.flat_map(|(_, other)| other.held_partitions()) {
                free.remove(held);
            }
        }
        !free.is_empty()
    }
}

/// Resolves topic names to ids, skipping topics that do not exist.
fn resolve_partitions(
    topics: impl IntoIterator<Item = (TopicName, Vec<i32>)>,
    image: &MetadataImage,
) -> BTreeSet<PartitionId> {
    let resolve_topic = |(name, partitions): (TopicName, Vec<i32>)| {
        let id = image.topic(&name).map(|topic| topic.id);
        partitions.into_iter().filter_map(move |partition| Some((id?, partition)))
    };
    topics.into_iter().flat_map(resolve_topic).collect()
}
