//! The membership of share groups (KIP-932). Every member is assigned all partitions of the topics
//! that it subscribes to, so nothing is revoked and there is no rebalance. The state of records is
//! not here but in the engine, and fetches do not depend on membership.

use bytes::BufMut;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::share_group_describe_response::{self as described, DescribedGroup};
use kafka_protocol::messages::share_group_heartbeat_response::{Assignment, TopicPartitions};
use kafka_protocol::messages::{
    ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse, TopicName,
};
use kafka_protocol::protocol::StrBytes;
use straum_engine::{Engine, RegisterVersion};
use straum_protocol::acl::Operation;
use straum_protocol::batch::StaticApiError;
use straum_protocol::convert::lossless_cast;
use uuid::Uuid;

use super::member::{Member, MemberInfo, MemberState, Members, Upserted, subscribed_topic_names};
use super::memory::{Allowance, allocated_bytes};
use super::partitions::{PartitionRange, PartitionSet};
use super::rebalance_log::{Change, Reason};
use super::stored::{
    GroupType, Reader, RegisterChange, StoredGroup, StoredMember, group_register, put_partitions,
    to_str_bytes,
};
use super::{ClientInfo, FENCED_MEMBER_EPOCH, GROUP_TOO_LARGE, Group, UNKNOWN_MEMBER, copy_str};
use crate::metadata::acls::Resource;
use crate::metadata::image::MetadataImage;
use crate::metadata::topics::Topic;

/// The epoch with which a member joins.
pub(super) const JOIN_EPOCH: i32 = 0;

/// The epoch with which a member leaves.
const LEAVE_EPOCH: i32 = -1;

/// The epoch of a group that has never had a member, as in Kafka.
const INITIAL_GROUP_EPOCH: i32 = 1;

/// Returns the name and version of a group's register, if it is stored as a share group. Unlike
/// the group's members, this is known at every broker. The version changes with the group epoch.
pub fn share_group_register(engine: &Engine, id: &str) -> Option<(String, RegisterVersion)> {
    let register = group_register(id);
    let (version, value) = engine.register(&register)?;
    (GroupType::decode(&mut Reader(value))? == GroupType::Share).then_some((register, version))
}

/// The state of a member of a share group.
#[derive(Debug, Default)]
struct ShareState {
    /// The group epoch in which the member's subscription or assignment last changed.
    epoch: i32,
    previous_epoch: i32,
    assigned: PartitionSet,
    /// The image's topics version from which `assigned` was derived. It is not stored.
    topics_version: Option<u64>,
}

impl MemberState for ShareState {
    fn encode(&self) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        out.put_i32(self.epoch);
        out.put_i32(self.previous_epoch);
        put_partitions(&mut out, &self.assigned);
        Some(out)
    }

    fn decode(value: &[u8], _: &MemberInfo, _: u64) -> Option<Self> {
        let mut reader = Reader(value);
        Some(Self {
            epoch: reader.i32()?,
            previous_epoch: reader.i32()?,
            assigned: reader.partitions()?,
            topics_version: None,
        })
    }

    fn memory_bytes(&self) -> usize {
        assignment_bytes(&self.assigned)
    }
}

/// Returns the topics in the register of a member's assignment, or `None` if it is malformed.
pub(super) fn stored_topic_ids(assignment: &[u8], info: &MemberInfo) -> Option<Box<[Uuid]>> {
    let state = ShareState::decode(assignment, info, 0)?;
    Some(state.assigned.ranges().iter().map(|range| range.topic).collect())
}

/// Returns the memory of an assignment, here and in its register.
fn assignment_bytes(assigned: &PartitionSet) -> usize {
    allocated_bytes(2 * assigned.ranges().len().max(1) * size_of::<PartitionRange>())
}

fn expires_at_ms(member: &Member<ShareState>) -> u64 {
    member.last_seen_ms + member.info().session_timeout_ms
}

/// Returns all partitions of the subscribed topics that a member may describe.
fn assign(info: &MemberInfo, image: &MetadataImage) -> PartitionSet {
    let topics = info.topic_names.iter().filter_map(|name| image.topic(name));
    let is_visible = |topic: &&Topic| {
        let resource = Resource::Topic(&topic.name);
        image.acls().is_authorized(info.client.identity(), Operation::Describe, resource)
    };
    let ranges = topics.filter(is_visible).map(|topic| PartitionRange {
        topic: topic.id,
        start: 0,
        end: lossless_cast(topic.partition_count()),
        epoch: 0,
    });
    PartitionSet::new(ranges.collect())
}

/// A share group.
#[derive(Debug)]
pub struct ShareGroup {
    /// The group epoch. It rises when a member joins or leaves, and when a subscription or an
    /// assignment changes.
    epoch: i32,
    members: Members<ShareState>,
}

impl Default for ShareGroup {
    fn default() -> Self {
        Self { epoch: INITIAL_GROUP_EPOCH, members: Members::default() }
    }
}

impl ShareGroup {
    /// Restores a group from its registers.
    pub(super) fn restore(
        stored: &StoredGroup,
        members: &[StoredMember<'_>],
        now_ms: u64,
    ) -> Option<Self> {
        Some(Self { epoch: stored.generation, members: Members::restore(members, now_ms)? })
    }

    /// Handles `ShareGroupHeartbeat`, which also joins and leaves the group. The group is unchanged
    /// if it fails.
    pub(super) fn heartbeat(
        &mut self,
        request: &ShareGroupHeartbeatRequest,
        client: ClientInfo,
        image: &MetadataImage,
        allowance: Allowance,
        now_ms: u64,
    ) -> Result<ShareGroupHeartbeatResponse, StaticApiError> {
        let id = &request.member_id;
        let response = ShareGroupHeartbeatResponse::default().with_member_id(Some(id.clone()));
        // If another client could replace a member's subscription, it could make that member
        // consume a topic that the client may not read, and so copy it into the dead-letter topic.
        let owner = self.members.get(id).map(|member| member.info().client.identity());
        let has_other_owner = owner.is_some_and(|owner| owner != client.identity());
        if request.member_epoch != JOIN_EPOCH && has_other_owner {
            let reason = "another principal or host has joined with this member id";
            return Err((ResponseError::FencedMemberEpoch, reason));
        }
        if request.member_epoch == LEAVE_EPOCH {
            let has_left =
                self.remove_members(|member| (member.id() == id).then_some(Reason::Left));
            return has_left.then(|| response.with_member_epoch(LEAVE_EPOCH)).ok_or(UNKNOWN_MEMBER);
        }
        self.check_epoch(id, request.member_epoch)?;

        let settings = image.group_settings(&request.group_id).share;
        match self.updated_info(request, client, settings.session_timeout_ms)? {
            Some(info) => {
                let allowance = allowance.with_max_members(settings.max_members);
                self.upsert_member(info, image, allowance, now_ms)?;
            }
            None => self.refresh_assignment(id, image, allowance),
        }
        let member = self.members.get_mut(id).ok_or(UNKNOWN_MEMBER)?;
        member.last_seen_ms = now_ms;

        // A member sends its subscription again after a failure, when it may have lost a response.
        let needs_assignment =
            request.member_epoch != member.state.epoch || request.subscribed_topic_names.is_some();
        let assignment = needs_assignment.then(|| {
            let topics = member.state.assigned.by_topic(|id, numbers| {
                TopicPartitions::default().with_topic_id(id).with_partitions(numbers)
            });
            Assignment::default().with_topic_partitions(topics)
        });
        let interval_ms = i32::try_from(settings.heartbeat_interval_ms).unwrap_or(i32::MAX);
        Ok(response
            .with_member_epoch(member.state.epoch)
            .with_heartbeat_interval_ms(interval_ms)
            .with_assignment(assignment))
    }

    /// Accepts a member's previous epoch too: the response with the new epoch may have been lost.
    fn check_epoch(&self, id: &StrBytes, epoch: i32) -> Result<(), StaticApiError> {
        if epoch == JOIN_EPOCH {
            return Ok(());
        }
        let state = &self.members.get(id).ok_or(UNKNOWN_MEMBER)?.state;
        if epoch == state.epoch || epoch == state.previous_epoch {
            return Ok(());
        }
        Err(FENCED_MEMBER_EPOCH)
    }

    /// Returns a member's info after a heartbeat, or `None` if it is unchanged. Fields that the
    /// request omits keep their values.
    fn updated_info(
        &self,
        request: &ShareGroupHeartbeatRequest,
        client: ClientInfo,
        session_timeout_ms: u64,
    ) -> Result<Option<MemberInfo>, StaticApiError> {
        let previous = self.members.get(&request.member_id).map(Member::info);
        let joining = || MemberInfo { id: copy_str(&request.member_id), ..MemberInfo::default() };
        let mut info = previous.cloned().unwrap_or_else(joining);
        info.session_timeout_ms = session_timeout_ms;
        if let Some(rack_id) = &request.rack_id {
            info.rack_id = Some(copy_str(rack_id));
        }
        if let Some(names) = &request.subscribed_topic_names {
            info.topic_names = subscribed_topic_names(names)?;
            info.client = client;
        }
        Ok((previous != Some(&info)).then_some(info))
    }

    /// Adds or updates a member, if it and its assignment fit.
    fn upsert_member(
        &mut self,
        info: MemberInfo,
        image: &MetadataImage,
        allowance: Allowance,
        now_ms: u64,
    ) -> Result<(), StaticApiError> {
        let allowance = self.members.admit(&info, allowance).map_err(|_| GROUP_TOO_LARGE)?;
        let assigned = assign(&info, image);
        let old_bytes = self.members.get(&info.id).map_or(0, |old| old.state.memory_bytes());
        if !allowance.admits(old_bytes, assignment_bytes(&assigned)) {
            return Err(GROUP_TOO_LARGE);
        }

        let Upserted { member, previous } = self.members.upsert(info, now_ms);
        member.state.topics_version = Some(image.topics_version());
        let reason = match previous {
            None => Reason::Joined,
            Some(old) if !old.has_same_subscription(member.info()) => Reason::SubscriptionChanged,
            Some(_) if assigned != member.state.assigned => Reason::PartitionsChanged,
            Some(_) => return Ok(()),
        };
        let change = reassign(member, assigned, reason, &mut self.epoch);
        self.members.changes.push(change);
        Ok(())
    }

    /// Brings an assignment up to date with the topics and ACLs. If there is no memory for that,
    /// the member keeps what it has until a later heartbeat.
    fn refresh_assignment(&mut self, id: &StrBytes, image: &MetadataImage, allowance: Allowance) {
        let version = Some(image.topics_version());
        let member =
            self.members.get_mut(id).filter(|member| member.state.topics_version != version);
        let Some(member) = member else { return };
        let assigned = assign(member.info(), image);
        let old_bytes = member.state.memory_bytes();
        let new_bytes = assignment_bytes(&assigned);
        if allowance.admits(old_bytes, new_bytes) {
            member.state.topics_version = version;
            if assigned != member.state.assigned {
                let change = reassign(member, assigned, Reason::PartitionsChanged, &mut self.epoch);
                self.members.changes.push(change);
            }
        }
    }

    /// Removes the members for which `reason` returns a reason. Returns whether there were any.
    fn remove_members(&mut self, reason: impl Fn(&Member<ShareState>) -> Option<Reason>) -> bool {
        let has_removed = self.members.remove_where(reason);
        if has_removed {
            self.epoch = next_epoch(self.epoch);
        }
        has_removed
    }

    /// Removes members whose sessions have expired.
    pub(super) fn tick(&mut self, now_ms: u64) {
        self.remove_members(|member| {
            (expires_at_ms(member) <= now_ms).then_some(Reason::SessionExpired)
        });
    }

    /// Takes the changes that have not been logged.
    pub(super) fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.members.changes)
    }

    /// Takes a snapshot for `ShareGroupDescribe`.
    pub(crate) fn snapshot(&self) -> ShareGroupSnapshot {
        let members = self.members.iter().map(|member| MemberSnapshot {
            info: member.info().clone(),
            epoch: member.state.epoch,
            assigned: member.state.assigned.clone(),
        });
        let group = DescribedGroup::default()
            .with_group_state(StrBytes::from_static_str(self.state()))
            .with_group_epoch(self.epoch)
            .with_assignment_epoch(self.epoch)
            .with_assignor_name(StrBytes::from_static_str("simple"));
        ShareGroupSnapshot { group, members: members.collect() }
    }
}

/// Epochs are only compared for equality, so they can start again.
fn next_epoch(epoch: i32) -> i32 {
    epoch.checked_add(1).unwrap_or(INITIAL_GROUP_EPOCH)
}

/// Gives a member an assignment in a new epoch of its group. Returns the change for the log.
fn reassign(
    member: &mut Member<ShareState>,
    assigned: PartitionSet,
    reason: Reason,
    group_epoch: &mut i32,
) -> Change {
    *group_epoch = next_epoch(*group_epoch);
    member.state.previous_epoch = std::mem::replace(&mut member.state.epoch, *group_epoch);
    member.state.assigned = assigned;
    member.mark_assignment_unsaved();
    member.info().change(reason)
}

impl Group for ShareGroup {
    fn member_count(&self) -> usize {
        self.members.len()
    }

    fn state(&self) -> &'static str {
        if self.members.is_empty() { "Empty" } else { "Stable" }
    }

    fn generation(&self) -> i32 {
        self.epoch
    }

    fn next_deadline_ms(&self) -> u64 {
        self.members.iter().map(expires_at_ms).min().unwrap_or(u64::MAX)
    }

    fn memory_bytes(&self) -> usize {
        self.members.memory_bytes()
    }

    fn register_bytes(&self) -> usize {
        self.members.register_bytes()
    }

    fn to_stored(&self) -> StoredGroup {
        StoredGroup { group_type: GroupType::Share, generation: self.epoch, ..Default::default() }
    }

    fn take_unsaved(&mut self) -> Vec<RegisterChange> {
        self.members.take_unsaved()
    }
}

/// A share group as of one moment. Its description can be many times larger, so its size can be
/// checked before it is built.
#[derive(Debug)]
pub(crate) struct ShareGroupSnapshot {
    /// The description without members.
    group: DescribedGroup,
    members: Vec<MemberSnapshot>,
}

#[derive(Debug)]
struct MemberSnapshot {
    info: MemberInfo,
    epoch: i32,
    assigned: PartitionSet,
}

impl ShareGroupSnapshot {
    /// Returns the memory that [`describe`](Self::describe) allocates, in bytes.
    pub(crate) fn description_bytes(&self, image: &MetadataImage) -> usize {
        let members = self.members.iter().map(|member| {
            let name_bytes = member.info.topic_names.iter().count() * size_of::<TopicName>();
            let assignment_bytes =
                member.assigned.description_bytes::<described::TopicPartitions>(image);
            size_of::<described::Member>() + name_bytes + assignment_bytes
        });
        members.sum()
    }

    /// Describes the group. The group id is left unset.
    pub(crate) fn describe(self, image: &MetadataImage) -> DescribedGroup {
        let members = self.members.into_iter().map(|MemberSnapshot { info, epoch, assigned }| {
            let mut topics = assigned.by_topic(|id, numbers| {
                let name = image.topic_by_id(id).map_or("", |topic| &topic.name);
                described::TopicPartitions::default()
                    .with_topic_id(id)
                    .with_topic_name(TopicName(to_str_bytes(name)))
                    .with_partitions(numbers)
            });
            // A topic without a name was deleted since the last heartbeat.
            topics.retain(|topic| !topic.topic_name.is_empty());
            described::Member::default()
                .with_member_id(info.id)
                .with_rack_id(info.rack_id)
                .with_member_epoch(epoch)
                .with_client_id(info.client.id)
                .with_client_host(info.client.host)
                .with_subscribed_topic_names(info.topic_names.to_vec())
                .with_assignment(described::Assignment::default().with_topic_partitions(topics))
        });
        self.group.with_members(members.collect())
    }
}
