//! Classic members in a consumer group. Thanks to them, the consumers of a group can change their protocol one after the other, as
//! with Kafka. Such a member joins again whenever its assignment changes, and nobody is the leader.

use std::collections::BTreeSet;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_protocol_assignment::TopicPartition;
use kafka_protocol::messages::{
    HeartbeatRequest, JoinGroupRequest, JoinGroupResponse, SyncGroupRequest, SyncGroupResponse,
    TopicName,
};
use kafka_protocol::protocol::StrBytes;

use super::member::Member;
use super::{ConsumerGroup, by_topic};
use crate::groups::assignor::Partition;
use crate::groups::classic::migration::MigratingMember;
use crate::groups::classic::{CONSUMER, ClassicGroup};
use crate::groups::stored::text;
use crate::groups::{ClientInfo, Group, metadata, own};
use crate::metadata::image::MetadataImage;
use crate::protocol::batch::Refusal;

impl ConsumerGroup {
    /// The group that takes the place of a classic one, with all its members.
    pub(in crate::groups) fn upgraded(
        group: &ClassicGroup,
        image: &MetadataImage,
        now_ms: u64,
    ) -> Result<Self, Refusal> {
        let epoch = group.generation();
        let member = |MigratingMember { id, info, topic_names, owned }| {
            let assigned = partitions(owned, image);
            let member = Member {
                info,
                topic_names,
                epoch,
                target: assigned.clone(),
                assigned,
                last_seen_ms: now_ms,
                is_unsaved: true,
                ..Member::default()
            };
            (id, member)
        };
        let members = group.migrating_members()?.into_iter().map(member).collect();
        Ok(Self { epoch, members, ..Self::default() })
    }

    /// The members, for a downgrade to a classic group; `None` unless all of them are classic.
    pub(in crate::groups) fn migrating_members(&self) -> Option<Vec<MigratingMember>> {
        let migrate = |(id, member): (&StrBytes, &Member)| {
            member.is_classic().then(|| MigratingMember {
                id: id.clone(),
                info: member.info.clone(),
                topic_names: member.topic_names.clone(),
                owned: Vec::new(), // The members report their partitions when they join.
            })
        };
        (!self.members.is_empty()).then(|| self.members.iter().map(migrate).collect())?
    }

    /// Handles `JoinGroup` of a new or a known member.
    pub(in crate::groups) fn join_classic(
        &mut self,
        request: &JoinGroupRequest,
        client: ClientInfo,
        new_id: Option<StrBytes>,
        image: &MetadataImage,
        now_ms: u64,
    ) -> Result<JoinGroupResponse, ResponseError> {
        let consumer = request.protocols.first().filter(|_| *request.protocol_type == *CONSUMER);
        let read = consumer.and_then(|it| Some((it, metadata::subscription(&it.metadata)?)));
        let (protocol, subscription) = read.ok_or(ResponseError::InconsistentGroupProtocol)?;
        let instance = request.group_instance_id.as_ref();
        let is_known = new_id.is_none() && self.members.contains_key(&request.member_id);
        if new_id.is_none() {
            self.classic_member(&request.member_id, instance)?;
        }
        let id = new_id.unwrap_or_else(|| own(&request.member_id));
        let is_new = !is_known && self.add_member(&id, instance, None);
        let names: BTreeSet<_> = subscription.topics.iter().map(|it| TopicName(own(it))).collect();
        let member = self.members.get_mut(&id).ok_or(ResponseError::UnknownMemberId)?;
        let has_changed = names != member.topic_names;
        member.topic_names = names;
        member.info.update(request, client);
        member.is_unsaved = true;
        member.last_seen_ms = now_ms;
        self.update_targets(image, is_new || has_changed);
        let owned = subscription.owned_partitions.into_iter().map(|it| (it.topic, it.partitions));
        self.reconcile(&id, Some(&partitions(owned, image)), now_ms);
        let epoch = self.members.get(&id).map_or(0, |member| member.epoch);
        Ok(JoinGroupResponse::default()
            .with_generation_id(epoch)
            .with_protocol_type(Some(StrBytes::from_static_str(CONSUMER)))
            .with_protocol_name(Some(protocol.name.clone()))
            .with_member_id(id))
    }

    /// Handles `SyncGroup`, by which a member gets its assignment.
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
        let assigned = by_topic(&member.assigned, |topic, partitions| {
            let name = image.topic_by_id(topic).map_or("", |topic| &topic.name);
            let topic = TopicPartition::default().with_topic(TopicName(text(name)));
            topic.with_partitions(partitions)
        });
        Ok(SyncGroupResponse::default()
            .with_protocol_type(Some(StrBytes::from_static_str(CONSUMER)))
            .with_protocol_name(member.info.protocols.first().map(|protocol| protocol.name.clone()))
            .with_assignment(metadata::encode_assignment(assigned)))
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
        self.update_targets(image, false);
        if self.must_rejoin(id) { Err(ResponseError::RebalanceInProgress) } else { Ok(()) }
    }

    /// Removes a member that leaves. For a static member, the instance id is enough.
    pub(in crate::groups) fn leave_classic(
        &mut self,
        id: &StrBytes,
        instance: Option<&StrBytes>,
        image: &MetadataImage,
    ) -> Result<(), ResponseError> {
        let named = instance.filter(|_| id.is_empty()).and_then(|it| self.static_member(it));
        let id = named.map_or_else(|| id.clone(), |(id, _)| id.clone());
        self.classic_member(&id, instance)?;
        self.members.remove(&id);
        self.update_targets(image, true);
        Ok(())
    }

    fn classic_member(
        &mut self,
        id: &StrBytes,
        instance: Option<&StrBytes>,
    ) -> Result<&mut Member, ResponseError> {
        let known = instance.and_then(|instance| self.static_member(instance));
        if known.is_some_and(|(known, _)| known != id) {
            return Err(ResponseError::FencedInstanceId);
        }
        self.members.get_mut(id).ok_or(ResponseError::UnknownMemberId)
    }

    /// Whether a member would get or lose partitions if it joined again.
    fn must_rejoin(&self, id: &StrBytes) -> bool {
        let Some(member) = self.members.get(id) else { return false };
        if member.epoch != self.epoch || !member.revoked.is_empty() {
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

/// The partitions of topics that exist.
fn partitions(
    topics: impl IntoIterator<Item = (TopicName, Vec<i32>)>,
    image: &MetadataImage,
) -> BTreeSet<Partition> {
    let of_topic = |(name, partitions): (TopicName, Vec<i32>)| {
        let id = image.topic(&name).map(|topic| topic.id);
        partitions.into_iter().filter_map(move |partition| Some((id?, partition)))
    };
    topics.into_iter().flat_map(of_topic).collect()
}
