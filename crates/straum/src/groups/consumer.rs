//! Consumer groups, whose partitions the broker assigns (KIP-848). With each heartbeat a member reports its subscription and its
//! partitions, and gets its assignment. A partition goes to its next owner when the last one has given it up. Meanwhile all
//! members go on.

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

use super::assignor::{Assignor, Partition, PartitionCounts, Subscriber, assign};
use super::member::MemberInfo;
use super::stored::{StoredGroup, StoredMember, text};
use super::{ClientInfo, Committer, Group, most_frequent, own};
use crate::metadata::image::MetadataImage;
use crate::metadata::patterns::MAX_COMPILED_BYTES;
use crate::protocol::batch::Refusal;
use member::{Member, Pattern};

/// The time between the heartbeats of a member, in milliseconds: Kafka's default.
const HEARTBEAT_MS: i32 = 5_000;

/// The time after which a silent member is removed, in milliseconds: Kafka's default.
const SESSION_MS: u64 = 45_000;

/// The epoch with which a member joins.
const JOIN_EPOCH: i32 = 0;

/// The epoch with which a static member leaves for a while. With -1 a member leaves for good.
const STATIC_LEAVE_EPOCH: i32 = -2;

const UNKNOWN: Refusal = (ResponseError::UnknownMemberId, "it is no member of the group");

/// A consumer group.
#[derive(Debug, Default)]
pub struct ConsumerGroup {
    /// The number of the newest target assignment.
    epoch: i32,
    assignor: Assignor,
    members: BTreeMap<StrBytes, Member>,
    /// The topics to which members subscribe, as they were at the newest target assignment.
    topics: PartitionCounts,
    /// The [`MetadataImage::topics_version`] from which the target assignment was computed.
    topics_version: u64,
}

impl ConsumerGroup {
    /// The group in registers.
    pub(super) fn restore(stored: &StoredGroup, members: &[StoredMember], now_ms: u64) -> Self {
        let mut patterns = BTreeMap::new(); // Most members have the same one.
        let mut pattern = |its: &str| {
            let known = patterns.entry(its.to_owned());
            known.or_insert_with_key(|its| Pattern::new(&text(its)).ok()).clone()
        };
        let members = members.iter().map(|it| Member::restore(it, &mut pattern, now_ms));
        let members: BTreeMap<_, _> = members.collect();
        let mut topics = PartitionCounts::default();
        if members.values().all(|member| member.has_reached_target(stored.generation)) {
            // If these are all partitions, the targets stay. Else some were on their way.
            let assigned = members.values().flat_map(|member| &member.assigned);
            assigned.for_each(|(topic, _)| *topics.entry(*topic).or_default() += 1);
        }
        Self { epoch: stored.generation, members, topics, ..Self::default() }
    }

    /// Handles a heartbeat, by which a member also joins and leaves.
    pub(super) fn heartbeat(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest,
        client: ClientInfo,
        image: &MetadataImage,
        now_ms: u64,
    ) -> Result<ConsumerGroupHeartbeatResponse, Refusal> {
        let id = own(&request.member_id);
        self.check_instance(request)?;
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
        let pattern = pattern.map(|text| self.pattern(text)).transpose()?;
        let joins = request.member_epoch == JOIN_EPOCH;
        let (instance, rack) = (request.instance_id.as_ref(), request.rack_id.as_ref());
        let is_new = joins && self.add_member(&id, instance, rack);
        let member = self.members.get_mut(&id).ok_or(UNKNOWN)?;
        // A response with a new epoch may have been lost. Then the member has no more partitions than before.
        let is_behind = request.member_epoch == member.previous_epoch
            && owned.as_ref().is_some_and(|owned| owned.is_subset(&member.assigned));
        if !joins && request.member_epoch != member.epoch && !is_behind {
            let reason = "it is to give up all partitions and join";
            return Err((ResponseError::FencedMemberEpoch, reason));
        }
        member.last_seen_ms = now_ms;
        member.info.session_timeout_ms = SESSION_MS;
        member.info.client = client;
        let before = member.assigned.clone();
        let has_changed = member.update(request, pattern);
        self.update_targets(image, is_new || has_changed);
        self.reconcile(&id, owned.as_ref(), now_ms);
        let member = &self.members[&id];
        // A member that reports its partitions gets its assignment again, as an earlier response may have been lost.
        let assignment = (owned.is_some() || member.assigned != before).then(|| {
            Assignment::default()
                .with_topic_partitions(by_topic(&member.assigned, |id, numbers| {
                    TopicPartitions::default().with_topic_id(id).with_partitions(numbers)
                }))
        });
        Ok(ConsumerGroupHeartbeatResponse::default()
            .with_member_id(Some(id))
            .with_member_epoch(member.epoch)
            .with_heartbeat_interval_ms(HEARTBEAT_MS)
            .with_assignment(assignment))
    }

    /// Compiles a pattern, unless another member has the same one.
    fn pattern(&self, text: &StrBytes) -> Result<Pattern, Refusal> {
        let mut known = self.members.values().filter_map(|member| member.pattern.as_ref());
        known.find(|known| known.text == *text).cloned().map_or_else(|| Pattern::new(text), Ok)
    }

    /// Refuses a member whose instance id belongs to another one.
    fn check_instance(&self, request: &ConsumerGroupHeartbeatRequest) -> Result<(), Refusal> {
        let Some(instance) = &request.instance_id else { return Ok(()) };
        let joins = request.member_epoch == JOIN_EPOCH;
        match self.static_member(instance) {
            Some((id, _)) if *id == request.member_id => Ok(()),
            Some((_, member)) if joins && member.is_away => Ok(()),
            Some(_) if joins => {
                Err((ResponseError::UnreleasedInstanceId, "another member has this instance id"))
            }
            Some(_) => {
                Err((ResponseError::FencedInstanceId, "another member has this instance id now"))
            }
            None if joins => Ok(()),
            None => Err(UNKNOWN),
        }
    }

    fn static_member(&self, instance: &StrBytes) -> Option<(&StrBytes, &Member)> {
        self.members.iter().find(|(_, member)| member.info.instance_id.as_ref() == Some(instance))
    }

    /// Adds a member without partitions. If it was there before, it keeps its subscription and its target, and this returns false.
    fn add_member(
        &mut self,
        id: &StrBytes,
        instance: Option<&StrBytes>,
        rack: Option<&StrBytes>,
    ) -> bool {
        let before = instance.and_then(|instance| self.static_member(instance));
        let before = before.map_or_else(|| id.clone(), |(before, _)| before.clone());
        let before = self.members.remove(&before);
        let is_new = before.is_none();
        let Member { topic_names, pattern, assignor, target, .. } = before.unwrap_or_default();
        let member = Member {
            info: MemberInfo { instance_id: instance.map(own), ..MemberInfo::default() },
            rack_id: rack.map(own),
            topic_names,
            pattern,
            assignor,
            target,
            ..Member::default()
        };
        self.members.insert(id.clone(), member);
        is_new
    }

    fn leave(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest,
        image: &MetadataImage,
    ) -> Result<(), Refusal> {
        let member = self.members.get_mut(&request.member_id).ok_or(UNKNOWN)?;
        if request.member_epoch == STATIC_LEAVE_EPOCH {
            // The member keeps its partitions until its session ends.
            (member.is_away, member.is_unsaved) = (true, true);
            return Ok(());
        }
        self.members.remove(&request.member_id);
        self.update_targets(image, true);
        Ok(())
    }

    /// Assigns all partitions anew if members, subscriptions or topics have changed.
    fn update_targets(&mut self, image: &MetadataImage, has_changed: bool) {
        if !has_changed && image.topics_version() == self.topics_version {
            return;
        }
        self.topics_version = image.topics_version();
        let (subscriptions, all) = self.subscriptions(image);
        if !has_changed && all == self.topics {
            return;
        }
        self.topics = all;
        self.epoch += 1;
        let assignors = self.members.values().filter_map(|member| member.assignor);
        self.assignor = most_frequent(assignors).unwrap_or_default();
        let subscriber = |(member, topics): (&Member, _)| {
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

    /// The topics of each member, and those of all. Members with the same subscription, and the same rights, share
    /// one lookup.
    fn subscriptions(&self, image: &MetadataImage) -> (Vec<Rc<PartitionCounts>>, PartitionCounts) {
        let mut known = BTreeMap::new();
        let mut subscriptions = Vec::new();
        for member in self.members.values() {
            let pattern = member.pattern.as_ref().map(|pattern| &pattern.text);
            let look_up = || Rc::new(member.subscribed_topics(image));
            let user = image.acls().are_enforced().then(|| member.info.client.user());
            let subscription = (&member.topic_names, pattern, user);
            let subscribed = known.entry(subscription).or_insert_with(look_up);
            subscriptions.push(Rc::clone(subscribed));
        }
        let all = known.values().flat_map(|it| it.iter()).map(|(id, count)| (*id, *count));
        (subscriptions, all.collect())
    }

    fn reconcile(&mut self, id: &StrBytes, owned: Option<&BTreeSet<Partition>>, now_ms: u64) {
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

    /// Checks whether the sender of a commit may commit an offset of a partition. An earlier epoch is accepted if the member has
    /// had the partition since then, as its commit may have been on its way (KIP-1251).
    pub(super) fn check_commit(
        &self,
        by: &Committer<'_>,
        partition: Partition,
    ) -> Result<(), ResponseError> {
        if by.generation < 0 && self.members.is_empty() {
            return Ok(()); // Tools, and consumers that choose their partitions themselves.
        }
        let member = self.members.get(by.member_id).ok_or(ResponseError::UnknownMemberId)?;
        let since = member.assigned_since.get(&partition);
        if member.epoch == by.generation
            || since.is_some_and(|since| (*since..member.epoch).contains(&by.generation))
        {
            Ok(())
        } else if member.is_classic() {
            Err(ResponseError::IllegalGeneration)
        } else {
            Err(ResponseError::StaleMemberEpoch)
        }
    }

    /// Checks whether a member may read the committed offsets.
    ///
    /// # Errors
    /// The error code for the client.
    pub fn check_fetch(&self, member_id: &StrBytes, epoch: i32) -> Result<(), ResponseError> {
        let member = self.members.get(member_id).ok_or(ResponseError::UnknownMemberId)?;
        if member.epoch == epoch { Ok(()) } else { Err(ResponseError::StaleMemberEpoch) }
    }

    /// Removes members whose sessions have ended, or that do not give up their revoked partitions.
    pub(super) fn tick(&mut self, image: &MetadataImage, now_ms: u64) {
        let before = self.members.len();
        self.members.retain(|_, member| member.expires_at_ms() > now_ms);
        if self.members.len() < before {
            self.update_targets(image, true);
        }
    }

    /// The names of the topics to which members subscribe.
    pub(super) fn subscribed_topics(&self, image: &MetadataImage) -> BTreeSet<String> {
        let (_, all) = self.subscriptions(image);
        all.keys().filter_map(|id| Some(image.topic_by_id(*id)?.name.to_string())).collect()
    }

    /// The highest epoch that a member has reached.
    pub(super) fn known_epoch(&self) -> i32 {
        self.members.values().map(|member| member.epoch).max().unwrap_or(self.epoch)
    }

    /// The description of the group, without its id.
    pub fn describe(&self, image: &MetadataImage) -> described::DescribedGroup {
        let assignment = |partitions| {
            let of_topic = |id, numbers| {
                let name = image.topic_by_id(id).map_or("", |topic| &topic.name);
                described::TopicPartitions::default()
                    .with_topic_id(id)
                    .with_topic_name(TopicName(text(name)))
                    .with_partitions(numbers)
            };
            described::Assignment::default().with_topic_partitions(by_topic(partitions, of_topic))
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

    fn alarm_ms(&self) -> u64 {
        self.members.values().map(Member::expires_at_ms).min().unwrap_or(u64::MAX)
    }

    fn memory_bytes(&self) -> usize {
        let of_member = |(id, member): (&StrBytes, &Member)| {
            let info = &member.info;
            let names = member.topic_names.iter().map(|name| name.len() + size_of::<TopicName>());
            let texts = [
                Some(id),
                Some(&info.client.id),
                info.instance_id.as_ref(),
                member.rack_id.as_ref(),
            ];
            let texts = texts.into_iter().flatten().map(|text| text.len());
            let protocols = info.protocols.iter().map(|it| it.metadata.len());
            size_of::<Member>() + names.chain(texts).chain(protocols).sum::<usize>()
        };
        let patterns = self.members.values().filter_map(|member| member.pattern.as_ref());
        let patterns: BTreeSet<_> = patterns.map(|pattern| &pattern.text).collect();
        patterns.len() * MAX_COMPILED_BYTES + self.members.iter().map(of_member).sum::<usize>()
    }

    fn stored(&self) -> StoredGroup {
        StoredGroup { is_consumer: true, generation: self.epoch, ..StoredGroup::default() }
    }

    fn take_unsaved(&mut self) -> Vec<(StrBytes, StoredMember)> {
        self.members.iter_mut().filter_map(|(id, member)| member.take_unsaved(id)).collect()
    }
}

/// Groups partitions by topic, as Kafka's messages do.
fn by_topic<T>(partitions: &BTreeSet<Partition>, of_topic: impl Fn(Uuid, Vec<i32>) -> T) -> Vec<T> {
    let mut topics: BTreeMap<Uuid, Vec<i32>> = BTreeMap::new();
    for (topic, number) in partitions {
        topics.entry(*topic).or_default().push(*number);
    }
    topics.into_iter().map(|(topic, numbers)| of_topic(topic, numbers)).collect()
}
