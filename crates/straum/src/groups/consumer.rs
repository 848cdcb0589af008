//! Consumer groups, whose partitions the broker assigns (KIP-848). In each heartbeat a member
//! reports its subscription and owned partitions, and receives its assignment. A partition moves to
//! its new owner only after the previous owner has revoked it. All members keep consuming during a
//! rebalance.

mod classic_members;
mod member;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_group_describe_response as described;
use kafka_protocol::messages::consumer_group_heartbeat_response::{Assignment, TopicPartitions};
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicName,
};
use kafka_protocol::protocol::StrBytes;
use uuid::Uuid;

use super::assignor::{Assignor, PartitionCounts, PartitionId, Subscriber, assign};
use super::member::MemberInfo;
use super::stored::{StoredGroup, StoredMember, to_str_bytes};
use super::{ClientInfo, Group, OffsetCommitter, copy_str, most_frequent};
use crate::metadata::image::MetadataImage;
use crate::metadata::patterns::MAX_COMPILED_BYTES;
use crate::protocol::batch::StaticApiError;
use member::{ConsumerMember, TopicPattern};

/// The heartbeat interval, in milliseconds. This is Kafka's default.
const HEARTBEAT_INTERVAL_MS: i32 = 5_000;

/// The session timeout, in milliseconds. This is Kafka's default.
const SESSION_TIMEOUT_MS: u64 = 45_000;

/// The epoch with which a member joins.
const JOIN_EPOCH: i32 = 0;

/// The epoch with which a static member leaves temporarily. Epoch -1 leaves permanently.
const STATIC_LEAVE_EPOCH: i32 = -2;

const UNKNOWN_MEMBER: StaticApiError =
    (ResponseError::UnknownMemberId, "the member is not in the group");

/// A consumer group.
#[derive(Debug, Default)]
pub struct ConsumerGroup {
    /// The group epoch, which identifies the latest target assignment.
    epoch: i32,
    assignor: Assignor,
    members: BTreeMap<StrBytes, ConsumerMember>,
    /// The subscribed topics as of the latest target assignment.
    topics: PartitionCounts,
    /// The [`MetadataImage::topics_version`] from which the target assignment was computed.
    topics_version: u64,
}

impl ConsumerGroup {
    /// Restores a group from its registers.
    pub(super) fn restore(stored: &StoredGroup, members: &[StoredMember], now_ms: u64) -> Self {
        let mut patterns = BTreeMap::new(); // Most members share the same pattern.
        let mut pattern = |regex: &str| {
            let entry = patterns.entry(regex.to_owned());
            entry.or_insert_with_key(|regex| TopicPattern::new(&to_str_bytes(regex)).ok()).clone()
        };
        let members =
            members.iter().map(|member| ConsumerMember::restore(member, &mut pattern, now_ms));
        let members: BTreeMap<_, _> = members.collect();
        let mut topics = PartitionCounts::default();
        if members.values().all(|member| member.has_reached_target(stored.generation)) {
            // The targets stay valid if these are all the partitions. Otherwise some were being
            // moved.
            let assigned = members.values().flat_map(|member| &member.assigned);
            assigned.for_each(|(topic, _)| *topics.entry(*topic).or_default() += 1);
        }
        Self { epoch: stored.generation, members, topics, ..Self::default() }
    }

    /// Handles `ConsumerGroupHeartbeat`, which also joins and leaves the group.
    pub(super) fn heartbeat(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest,
        client: ClientInfo,
        image: &MetadataImage,
        now_ms: u64,
    ) -> Result<ConsumerGroupHeartbeatResponse, StaticApiError> {
        let id = copy_str(&request.member_id);
        self.check_instance_id(request)?;
        if request.member_epoch < JOIN_EPOCH {
            self.leave(request, image)?;
            let response = ConsumerGroupHeartbeatResponse::default();
            return Ok(response.with_member_id(Some(id)).with_member_epoch(request.member_epoch));
        }
        let owned = request.topic_partitions.as_ref().map(|owned| {
            let partitions = owned
                .iter()
                .flat_map(|topic| topic.partitions.iter().map(|number| (topic.topic_id, *number)));
            partitions.collect::<BTreeSet<_>>()
        });
        let pattern = request.subscribed_topic_regex.as_ref();
        let pattern = pattern.map(|text| self.compile_pattern(text)).transpose()?;
        let is_joining = request.member_epoch == JOIN_EPOCH;
        let (instance, rack) = (request.instance_id.as_ref(), request.rack_id.as_ref());
        let is_new = is_joining && self.add_member(&id, instance, rack);
        let member = self.members.get_mut(&id).ok_or(UNKNOWN_MEMBER)?;
        // The response with the new epoch may have been lost. If so, the member owns no partition
        // outside its assignment.
        let is_behind = request.member_epoch == member.previous_epoch
            && owned.as_ref().is_some_and(|owned| owned.is_subset(&member.assigned));
        if !is_joining && request.member_epoch != member.epoch && !is_behind {
            let reason =
                "the member epoch is fenced; the member must abandon all its partitions and rejoin";
            return Err((ResponseError::FencedMemberEpoch, reason));
        }
        member.last_seen_ms = now_ms;
        member.info.session_timeout_ms = SESSION_TIMEOUT_MS;
        member.info.client = client;
        let previously_assigned = member.assigned.clone();
        let has_changed = member.update(request, pattern);
        self.update_target_assignment(image, is_new || has_changed);
        self.reconcile(&id, owned.as_ref(), now_ms);
        let member = &self.members[&id];
        // Resend the assignment to a member that reports its partitions: an earlier response may
        // have been lost.
        let assignment = (owned.is_some() || member.assigned != previously_assigned).then(|| {
            Assignment::default()
                .with_topic_partitions(group_by_topic(&member.assigned, |id, numbers| {
                    TopicPartitions::default().with_topic_id(id).with_partitions(numbers)
                }))
        });
        Ok(ConsumerGroupHeartbeatResponse::default()
            .with_member_id(Some(id))
            .with_member_epoch(member.epoch)
            .with_heartbeat_interval_ms(HEARTBEAT_INTERVAL_MS)
            .with_assignment(assignment))
    }

    /// Compiles a pattern, unless another member has the same one.
    fn compile_pattern(&self, text: &StrBytes) -> Result<TopicPattern, StaticApiError> {
        let mut compiled = self.members.values().filter_map(|member| member.pattern.as_ref());
        compiled
            .find(|pattern| pattern.text == *text)
            .cloned()
            .map_or_else(|| TopicPattern::new(text), Ok)
    }

    /// Rejects a request whose instance id belongs to another member.
    fn check_instance_id(
        &self,
        request: &ConsumerGroupHeartbeatRequest,
    ) -> Result<(), StaticApiError> {
        let Some(instance) = &request.instance_id else { return Ok(()) };
        let is_joining = request.member_epoch == JOIN_EPOCH;
        match self.static_member(instance) {
            Some((id, _)) if *id == request.member_id => Ok(()),
            Some((_, member)) if is_joining && member.has_left_temporarily => Ok(()),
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

    fn static_member(&self, instance: &StrBytes) -> Option<(&StrBytes, &ConsumerMember)> {
        self.members.iter().find(|(_, member)| member.info.instance_id.as_ref() == Some(instance))
    }

    /// Adds a member without partitions. A rejoining member keeps its subscription and target
    /// assignment. Returns whether the member is new.
    fn add_member(
        &mut self,
        id: &StrBytes,
        instance: Option<&StrBytes>,
        rack: Option<&StrBytes>,
    ) -> bool {
        let replaced = instance.and_then(|instance| self.static_member(instance));
        let previous_id = replaced.map_or_else(|| id.clone(), |(old_id, _)| old_id.clone());
        let previous = self.members.remove(&previous_id);
        let is_new = previous.is_none();
        let ConsumerMember { topic_names, pattern, assignor, target, .. } =
            previous.unwrap_or_default();
        let member = ConsumerMember {
            info: MemberInfo { instance_id: instance.map(copy_str), ..MemberInfo::default() },
            rack_id: rack.map(copy_str),
            topic_names,
            pattern,
            assignor,
            target,
            ..ConsumerMember::default()
        };
        self.members.insert(id.clone(), member);
        is_new
    }

    fn leave(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest,
        image: &MetadataImage,
    ) -> Result<(), StaticApiError> {
        let member = self.members.get_mut(&request.member_id).ok_or(UNKNOWN_MEMBER)?;
        if request.member_epoch == STATIC_LEAVE_EPOCH {
            // The member keeps its partitions until its session expires.
            (member.has_left_temporarily, member.is_unsaved) = (true, true);
            return Ok(());
        }
        self.members.remove(&request.member_id);
        self.update_target_assignment(image, true);
        Ok(())
    }

    /// Recomputes the target assignment if members, subscriptions or topics have changed.
    fn update_target_assignment(&mut self, image: &MetadataImage, has_changed: bool) {
        if !has_changed && image.topics_version() == self.topics_version {
            return;
        }
        self.topics_version = image.topics_version();
        let (subscriptions, all_topics) = self.subscriptions(image);
        if !has_changed && all_topics == self.topics {
            return;
        }
        self.topics = all_topics;
        self.epoch += 1;
        let assignors = self.members.values().filter_map(|member| member.assignor);
        self.assignor = most_frequent(assignors).unwrap_or_default();
        let subscriber = |(member, topics): (&ConsumerMember, _)| {
            let partitions = member.target.clone();
            Subscriber { topics, partitions }
        };
        let members = self.members.values().zip(subscriptions);
        let mut subscribers: Vec<_> = members.map(subscriber).collect();
        assign(self.assignor, &mut subscribers, &self.topics);
        for (member, subscriber) in self.members.values_mut().zip(subscribers) {
            member.target = subscriber.partitions;
        }
    }

    /// Returns the subscribed topics of each member, and their union. Members with the same
    /// subscription and permissions share one lookup.
    fn subscriptions(&self, image: &MetadataImage) -> (Vec<Rc<PartitionCounts>>, PartitionCounts) {
        let mut cache = BTreeMap::new();
        let mut subscriptions = Vec::new();
        for member in self.members.values() {
            let pattern = member.pattern.as_ref().map(|pattern| &pattern.text);
            let look_up = || Rc::new(member.subscribed_topics(image));
            let user = image.acls().are_enforced().then(|| member.info.client.identity());
            let subscription = (&member.topic_names, pattern, user);
            let subscribed = cache.entry(subscription).or_insert_with(look_up);
            subscriptions.push(Rc::clone(subscribed));
        }
        let union =
            cache.values().flat_map(|topics| topics.iter()).map(|(id, count)| (*id, *count));
        (subscriptions, union.collect())
    }

    fn reconcile(&mut self, id: &StrBytes, owned: Option<&BTreeSet<PartitionId>>, now_ms: u64) {
        let epoch = self.epoch;
        let Some(member) = self.members.get(id) else { return };
        if member.has_reached_target(epoch) {
            return;
        }
        let others = self.members.iter().filter(|(other, _)| *other != id);
        let held = others.flat_map(|(_, other)| other.held_partitions());
        let held = held.filter(|partition| member.target.contains(partition)).copied().collect();
        if let Some(member) = self.members.get_mut(id) {
            member.reconcile(epoch, owned, &held, now_ms);
            member.is_unsaved = true;
        }
    }

    /// Checks whether the sender may commit an offset for a partition. An earlier epoch is accepted
    /// if the member has owned the partition since that epoch, because the request may have been in
    /// flight (KIP-1251).
    pub(super) fn validate_offset_commit(
        &self,
        committer: &OffsetCommitter<'_>,
        partition: PartitionId,
    ) -> Result<(), ResponseError> {
        if committer.generation < 0 && self.members.is_empty() {
            return Ok(()); // Admin clients, and consumers with manually assigned partitions.
        }
        let member = self.members.get(committer.member_id).ok_or(ResponseError::UnknownMemberId)?;
        let assignment_epoch = member.assignment_epochs.get(&partition);
        if member.epoch == committer.generation
            || assignment_epoch
                .is_some_and(|since| (*since..member.epoch).contains(&committer.generation))
        {
            Ok(())
        } else if member.is_classic() {
            Err(ResponseError::IllegalGeneration)
        } else {
            Err(ResponseError::StaleMemberEpoch)
        }
    }

    /// Checks whether a member may fetch committed offsets.
    ///
    /// # Errors
    /// Returns the error code for the client.
    pub fn validate_offset_fetch(
        &self,
        member_id: &StrBytes,
        epoch: i32,
    ) -> Result<(), ResponseError> {
        let member = self.members.get(member_id).ok_or(ResponseError::UnknownMemberId)?;
        if member.epoch == epoch { Ok(()) } else { Err(ResponseError::StaleMemberEpoch) }
    }

    /// Removes members whose sessions have expired, or that failed to revoke partitions in time.
    pub(super) fn tick(&mut self, image: &MetadataImage, now_ms: u64) {
        let previous_count = self.members.len();
        self.members.retain(|_, member| member.expires_at_ms() > now_ms);
        if self.members.len() < previous_count {
            self.update_target_assignment(image, true);
        }
    }

    /// Returns the names of the subscribed topics.
    pub(super) fn subscribed_topics(&self, image: &MetadataImage) -> BTreeSet<String> {
        let (_, all_topics) = self.subscriptions(image);
        all_topics.keys().filter_map(|id| Some(image.topic_by_id(*id)?.name.to_string())).collect()
    }

    /// Returns the highest epoch that any member has reached.
    pub(super) fn max_member_epoch(&self) -> i32 {
        self.members.values().map(|member| member.epoch).max().unwrap_or(self.epoch)
    }

    /// Describes the group for `ConsumerGroupDescribe`. The group id is left unset.
    pub fn describe(&self, image: &MetadataImage) -> described::DescribedGroup {
        let assignment = |partitions| {
            let describe_topic = |id, numbers| {
                let name = image.topic_by_id(id).map_or("", |topic| &topic.name);
                described::TopicPartitions::default()
                    .with_topic_id(id)
                    .with_topic_name(TopicName(to_str_bytes(name)))
                    .with_partitions(numbers)
            };
            described::Assignment::default()
                .with_topic_partitions(group_by_topic(partitions, describe_topic))
        };
        let members = self.members.iter().map(|(id, member)| {
            let pattern = member.pattern.as_ref().map(|pattern| pattern.text.clone());
            described::Member::default()
                .with_member_id(id.clone())
                .with_instance_id(member.info.instance_id.clone())
                .with_rack_id(member.rack_id.clone())
                .with_member_epoch(member.epoch)
                .with_client_id(member.info.client.id.clone())
                .with_client_host(member.info.client.host.clone())
                .with_subscribed_topic_names(member.topic_names.iter().cloned().collect())
                .with_subscribed_topic_regex(pattern)
                .with_assignment(assignment(&member.assigned))
                .with_target_assignment(assignment(&member.target))
                .with_member_type(i8::from(!member.is_classic()))
        });
        described::DescribedGroup::default()
            .with_group_state(StrBytes::from_static_str(self.state()))
            .with_group_epoch(self.epoch)
            .with_assignment_epoch(self.epoch)
            .with_assignor_name(StrBytes::from_static_str(self.assignor.name()))
            .with_members(members.collect())
    }
}

impl Group for ConsumerGroup {
    fn member_count(&self) -> usize {
        self.members.len()
    }

    fn has_member(&self, id: &StrBytes) -> bool {
        self.members.contains_key(id)
    }

    fn state(&self) -> &'static str {
        if self.members.is_empty() {
            "Empty"
        } else if self.members.values().all(|member| member.has_reached_target(self.epoch)) {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    fn generation(&self) -> i32 {
        self.epoch
    }

    fn next_deadline_ms(&self) -> u64 {
        self.members.values().map(ConsumerMember::expires_at_ms).min().unwrap_or(u64::MAX)
    }

    fn memory_bytes(&self) -> usize {
        let member_bytes = |(id, member): (&StrBytes, &ConsumerMember)| {
            let info = &member.info;
            let names = member.topic_names.iter().map(|name| name.len() + size_of::<TopicName>());
            let texts = [
                Some(id),
                Some(&info.client.id),
                info.instance_id.as_ref(),
                member.rack_id.as_ref(),
            ];
            let texts = texts.into_iter().flatten().map(|text| text.len());
            let protocols = info.protocols.iter().map(|protocol| protocol.metadata.len());
            size_of::<ConsumerMember>() + names.chain(texts).chain(protocols).sum::<usize>()
        };
        let patterns = self.members.values().filter_map(|member| member.pattern.as_ref());
        let patterns: BTreeSet<_> = patterns.map(|pattern| &pattern.text).collect();
        patterns.len() * MAX_COMPILED_BYTES + self.members.iter().map(member_bytes).sum::<usize>()
    }

    fn to_stored(&self) -> StoredGroup {
        StoredGroup { is_consumer: true, generation: self.epoch, ..StoredGroup::default() }
    }

    fn take_unsaved(&mut self) -> Vec<(StrBytes, StoredMember)> {
        self.members.iter_mut().filter_map(|(id, member)| member.take_unsaved(id)).collect()
    }
}

/// Groups partitions by topic, as Kafka's messages do.
fn group_by_topic<T>(
    partitions: &BTreeSet<PartitionId>,
    build: impl Fn(Uuid, Vec<i32>) -> T,
) -> Vec<T> {
    let mut topics: BTreeMap<Uuid, Vec<i32>> = BTreeMap::new();
    for (topic, number) in partitions {
        topics.entry(*topic).or_default().push(*number);
    }
    topics.into_iter().map(|(topic, numbers)| build(topic, numbers)).collect()
}
