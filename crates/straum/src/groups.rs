//! Consumer groups: their members and partition assignments. Groups are driven by requests and
//! ticks; they do no I/O and never read the clock. Groups and members are stored in registers, so
//! that a broker restart does not cause a rebalance.

pub mod assignor;
pub mod classic;
pub mod consumer;
mod consumer_protocol;
pub mod coordinator;
mod member;
mod multipart_values;
pub mod offsets;
pub mod stored;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::ops::{Deref, DerefMut};

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, GroupId, HeartbeatRequest,
    JoinGroupRequest, JoinGroupResponse, SyncGroupRequest, SyncGroupResponse,
};
use kafka_protocol::protocol::StrBytes;
use straum_engine::Now;
use tokio::sync::oneshot;
use uuid::Uuid;

use crate::metadata::clients::ClientIdentity;
use crate::metadata::image::MetadataImage;
use crate::metadata::registers::{
    GROUP_PREFIX, MEMBER_PREFIX, UnreadableRegister, member_register,
};
use crate::metadata::shards::Shard;
use crate::protocol::batch::StaticApiError;
use assignor::PartitionId;
use classic::ClassicGroup;
use consumer::ConsumerGroup;
use stored::{RegisterChanges, StoredGroup, StoredMember};

/// The memory limit for all groups, in bytes. At the limit, joins are rejected.
const MAX_TOTAL_BYTES: usize = 256 * 1024 * 1024;

/// The memory limit for one group, in bytes, so that it cannot starve the others.
const MAX_GROUP_BYTES: usize = MAX_TOTAL_BYTES / 4;

/// The maximum length of the client-chosen prefix of a member id, in bytes.
const MAX_ID_PREFIX_BYTES: usize = 100;

/// The maximum length of a client-generated member id, in bytes. Together with the longest group id
/// it must fit in a register name, because a rejected write unloads the whole shard.
const MAX_MEMBER_ID_BYTES: usize = 32_000;

/// The maximum metadata or assignment size of a member, in bytes. Kafka allows about 1 MB per
/// group, but a client sends its subscription once per assignor.
const MAX_MEMBER_BYTES: usize = 2 * 1024 * 1024;

/// A response that may be delayed.
pub type DelayedResponse<T> = oneshot::Receiver<T>;

/// Wraps a response that is ready immediately.
pub(crate) fn ready_response<T>(response: T) -> DelayedResponse<T> {
    let (sender, pending) = oneshot::channel();
    sender.send(response).ok();
    pending
}

/// Copies a string, so that it does not keep the whole request in memory.
pub(crate) fn copy_str(text: &StrBytes) -> StrBytes {
    StrBytes::from_string((**text).to_owned())
}

/// Returns the most frequent value. Ties go to the greatest value.
fn most_frequent<T: Ord>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut counts: BTreeMap<T, usize> = BTreeMap::new();
    for value in values {
        *counts.entry(value).or_default() += 1;
    }
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(value, _)| value)
}

/// The client behind a group member.
#[derive(Clone, Debug, Default)]
pub struct ClientInfo {
    /// The client's `client.id`.
    pub id: StrBytes,
    /// The client's address.
    pub host: StrBytes,
    /// The principal. Its permissions decide which topics a pattern matches.
    pub principal: StrBytes,
}

impl ClientInfo {
    fn identity(&self) -> ClientIdentity<'_> {
        ClientIdentity { principal: &self.principal, host: &self.host }
    }
}

/// The sender of an offset commit, as identified in the request.
#[derive(Clone, Copy, Debug)]
pub struct OffsetCommitter<'a> {
    /// The member id; empty if the sender is not a member.
    pub member_id: &'a StrBytes,
    /// The instance id of a static member.
    pub instance_id: Option<&'a StrBytes>,
    /// The generation or member epoch; -1 if the sender is not a member.
    pub generation: i32,
}

/// The common interface of classic and consumer groups.
pub trait Group {
    /// Returns the number of members.
    fn member_count(&self) -> usize;
    /// Returns whether the group has a member with this id.
    fn has_member(&self, id: &StrBytes) -> bool;
    /// Returns Kafka's name for the group's state.
    fn state(&self) -> &'static str;
    /// Returns the generation of a classic group, or the epoch of a consumer group.
    fn generation(&self) -> i32;
    /// Returns when the group next needs a tick, in milliseconds of the monotonic clock.
    fn next_deadline_ms(&self) -> u64;
    /// Returns the group's approximate memory use, in bytes.
    fn memory_bytes(&self) -> usize;
    /// Returns the group in its stored form.
    fn to_stored(&self) -> StoredGroup;
    /// Returns the members that have changed since the last call, in their stored form.
    fn take_unsaved(&mut self) -> Vec<(StrBytes, StoredMember)>;
}

/// A classic group or a consumer group.
#[derive(Debug)]
pub enum AnyGroup {
    /// The group leader assigns the partitions.
    Classic(ClassicGroup),
    /// The broker assigns the partitions (KIP-848).
    Consumer(ConsumerGroup),
}

impl Deref for AnyGroup {
    type Target = dyn Group;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Classic(group) => group,
            Self::Consumer(group) => group,
        }
    }
}

impl DerefMut for AnyGroup {
    fn deref_mut(&mut self) -> &mut Self::Target {
        match self {
            Self::Classic(group) => group,
            Self::Consumer(group) => group,
        }
    }
}

impl AnyGroup {
    fn restore(stored: &StoredGroup, members: &[StoredMember], now_ms: u64) -> Self {
        if stored.is_consumer {
            Self::Consumer(ConsumerGroup::restore(stored, members, now_ms))
        } else {
            Self::Classic(ClassicGroup::restore(stored, members, now_ms))
        }
    }

    /// Returns whether the group has any members.
    pub fn has_members(&self) -> bool {
        self.member_count() > 0
    }

    /// Returns whether the group is empty or stable, that is, not rebalancing.
    pub fn is_empty_or_stable(&self) -> bool {
        ["Empty", "Stable"].contains(&self.state())
    }

    /// Turns a consumer group into a classic one if all its members are classic.
    fn downgrade_if_all_classic(&mut self, now_ms: u64) {
        if let Self::Consumer(group) = self
            && let Some(members) = group.migrating_members()
        {
            let (generation, group_epoch) = (group.max_member_epoch(), group.generation());
            *self = Self::Classic(ClassicGroup::from_consumer_group(
                generation,
                group_epoch,
                members,
                now_ms,
            ));
        }
    }
}

/// A group, with the bookkeeping of [`Groups`].
#[derive(Debug)]
struct TrackedGroup {
    group: AnyGroup,
    /// The group as last written to its register.
    stored: StoredGroup,
    /// The members that have registers.
    stored_members: BTreeSet<StrBytes>,
    /// The number of members after the last change.
    member_count: usize,
    memory_bytes: usize,
    /// The time of the next tick. It is never later than the group's next deadline.
    deadline_ms: u64,
    /// When the group became empty, in milliseconds since the Unix epoch.
    empty_since_ms: Option<u64>,
}

impl TrackedGroup {
    fn new(group: AnyGroup) -> Self {
        Self {
            group,
            stored: StoredGroup::default(),
            stored_members: BTreeSet::new(),
            member_count: 0,
            memory_bytes: 0,
            deadline_ms: u64::MAX,
            empty_since_ms: None,
        }
    }
}

/// All groups that have, or had, members.
#[derive(Debug)]
pub struct Groups {
    by_id: BTreeMap<GroupId, TrackedGroup>,
    memory_bytes: usize,
    /// The times at which groups need a tick, earliest first.
    deadlines: BinaryHeap<Reverse<(u64, GroupId)>>,
    /// The changes that are not in the journal yet.
    unsaved: RegisterChanges,
    /// The id of the newest member.
    last_member_id: u128,
}

impl Groups {
    /// Creates an empty set of groups. Member ids start after `first_id`.
    pub fn new(first_id: Uuid) -> Self {
        Self {
            by_id: BTreeMap::new(),
            memory_bytes: 0,
            deadlines: BinaryHeap::new(),
            unsaved: RegisterChanges::new(),
            last_member_id: first_id.as_u128(),
        }
    }

    /// Loads groups from register names and values.
    ///
    /// # Errors
    /// Fails if a register is unreadable. In that case no group is loaded.
    pub fn restore<'a>(
        &mut self,
        registers: impl Iterator<Item = (&'a str, &'a [u8])>,
        now: Now,
    ) -> Result<(), UnreadableRegister> {
        let mut groups = BTreeMap::new();
        let mut members: BTreeMap<String, Vec<StoredMember>> = BTreeMap::new();
        for (name, value) in registers {
            let unreadable = |error| UnreadableRegister::new(name, &error);
            if let Some(group) = name.strip_prefix(GROUP_PREFIX) {
                let stored: StoredGroup = serde_json::from_slice(value).map_err(unreadable)?;
                groups.insert(group.to_owned(), stored);
            } else if name.starts_with(MEMBER_PREFIX) {
                let stored: StoredMember = serde_json::from_slice(value).map_err(unreadable)?;
                members.entry(stored.group.clone()).or_default().push(stored);
            }
        }
        for (name, stored) in groups {
            let members = members.remove(&name).unwrap_or_default();
            let group = AnyGroup::restore(&stored, &members, now.elapsed_ms);
            let tracked = TrackedGroup {
                stored_members: members
                    .iter()
                    .map(|member| stored::to_str_bytes(&member.id))
                    .collect(),
                empty_since_ms: stored.empty_since_ms,
                stored,
                ..TrackedGroup::new(group)
            };
            let id = GroupId(stored::to_str_bytes(&name));
            self.by_id.insert(id.clone(), tracked);
            self.update_bookkeeping(&id, now);
        }
        Ok(())
    }

    /// Takes the register changes. They must be durable before any member gets a response.
    pub fn take_unsaved(&mut self) -> RegisterChanges {
        std::mem::take(&mut self.unsaved)
    }

    /// Generates a member id: `prefix` followed by a UUID that is unique across all groups.
    pub fn new_member_id(&mut self, prefix: &str) -> StrBytes {
        self.last_member_id = self.last_member_id.wrapping_add(1);
        let prefix = &prefix[..prefix.floor_char_boundary(MAX_ID_PREFIX_BYTES)];
        StrBytes::from_string(format!("{prefix}-{}", Uuid::from_u128(self.last_member_id)))
    }

    /// Handles `JoinGroup`. The response is ready when the join phase completes.
    ///
    /// # Errors
    /// Returns the error code for the client. The group is unchanged.
    pub fn join(
        &mut self,
        request: &JoinGroupRequest,
        version: i16,
        client: ClientInfo,
        image: &MetadataImage,
        now: Now,
    ) -> Result<DelayedResponse<JoinGroupResponse>, ResponseError> {
        let metadata = request.protocols.iter().map(|protocol| protocol.metadata.len());
        self.check_memory_limits(&request.group_id, metadata.sum())?;
        let is_new = request.member_id.is_empty();
        let name = request.group_instance_id.as_ref().unwrap_or(&client.id);
        let new_id = is_new.then(|| self.new_member_id(name));
        if !is_new && !self.by_id.contains_key(&request.group_id) {
            return Err(ResponseError::UnknownMemberId);
        }
        self.update_or_create(&request.group_id, now, |group| {
            if let AnyGroup::Consumer(empty) = group
                && empty.member_count() == 0
            {
                let generation = empty.generation();
                let stored = StoredGroup { generation, ..StoredGroup::default() };
                *group = AnyGroup::restore(&stored, &[], now.elapsed_ms);
            }
            match group {
                AnyGroup::Classic(group) => {
                    group.join(request, version, client, new_id, now.elapsed_ms)
                }
                AnyGroup::Consumer(group) => group
                    .join_classic(request, client, new_id, image, now.elapsed_ms)
                    .map(ready_response),
            }
        })
    }

    /// Handles `SyncGroup`, by which a classic member gets its assignment.
    ///
    /// # Errors
    /// Returns the error code for the client. The group is unchanged.
    pub fn sync(
        &mut self,
        request: &SyncGroupRequest,
        image: &MetadataImage,
        now: Now,
    ) -> Result<DelayedResponse<SyncGroupResponse>, ResponseError> {
        let assignments = request.assignments.iter().map(|assigned| assigned.assignment.len());
        self.check_memory_limits(&request.group_id, assignments.max().unwrap_or(0))?;
        self.update_existing(&request.group_id, now, |group| match group {
            AnyGroup::Classic(group) => group.sync(request, now.elapsed_ms),
            AnyGroup::Consumer(group) => {
                group.sync_classic(request, image, now.elapsed_ms).map(ready_response)
            }
        })
    }

    /// Handles `Heartbeat` of a classic member.
    ///
    /// # Errors
    /// Returns the error code for the client.
    pub fn heartbeat(
        &mut self,
        request: &HeartbeatRequest,
        image: &MetadataImage,
        now: Now,
    ) -> Result<(), ResponseError> {
        self.update_existing(&request.group_id, now, |group| match group {
            AnyGroup::Classic(group) => group.heartbeat(request, now.elapsed_ms),
            AnyGroup::Consumer(group) => group.heartbeat_classic(request, image, now.elapsed_ms),
        })
    }

    /// Handles `LeaveGroup` for one classic member.
    ///
    /// # Errors
    /// Returns the error code for the client. The group is unchanged.
    pub fn leave(
        &mut self,
        group: &GroupId,
        member_id: &StrBytes,
        instance_id: Option<&StrBytes>,
        image: &MetadataImage,
        now: Now,
    ) -> Result<(), ResponseError> {
        self.update_existing(group, now, |group| match group {
            AnyGroup::Classic(group) => group.leave(member_id, instance_id, now.elapsed_ms),
            AnyGroup::Consumer(group) => group.leave_classic(member_id, instance_id, image),
        })
    }

    /// Handles `ConsumerGroupHeartbeat`, with which a member joins, reports its partitions,
    /// receives its assignment and leaves.
    ///
    /// # Errors
    /// Returns the error code and message for the client.
    pub fn consumer_heartbeat(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest,
        client: ClientInfo,
        image: &MetadataImage,
        now: Now,
    ) -> Result<ConsumerGroupHeartbeatResponse, StaticApiError> {
        if request.member_id.len() > MAX_MEMBER_ID_BYTES {
            return Err((ResponseError::InvalidRequest, "the member id is too long"));
        }
        let unknown_member = (ResponseError::UnknownMemberId, "the member is not in the group");
        let names = request.subscribed_topic_names.iter().flatten();
        let bytes = names.map(|name| name.len()).sum();
        if request.member_epoch == 0 || bytes > 0 {
            self.check_memory_limits(&request.group_id, bytes)
                .map_err(|error| (error, "group metadata exceeds the memory limit"))?;
        }
        if request.member_epoch != 0 && !self.by_id.contains_key(&request.group_id) {
            return Err(unknown_member);
        }
        self.update_or_create(&request.group_id, now, |group| {
            let response = match group {
                AnyGroup::Consumer(group) => {
                    group.heartbeat(request, client, image, now.elapsed_ms)
                }
                AnyGroup::Classic(_) if request.member_epoch != 0 => Err(unknown_member),
                // The group stays classic if the member is rejected.
                AnyGroup::Classic(classic) => {
                    let mut upgraded =
                        ConsumerGroup::from_classic_group(classic, image, now.elapsed_ms)?;
                    let response = upgraded.heartbeat(request, client, image, now.elapsed_ms)?;
                    classic.fail_pending_requests();
                    *group = AnyGroup::Consumer(upgraded);
                    Ok(response)
                }
            };
            group.downgrade_if_all_classic(now.elapsed_ms);
            response
        })
    }

    /// Checks whether the sender may commit an offset for a partition.
    ///
    /// # Errors
    /// Returns the error code for the client.
    pub fn validate_offset_commit(
        &mut self,
        group: &GroupId,
        committer: &OffsetCommitter<'_>,
        partition: PartitionId,
        now: Now,
    ) -> Result<(), ResponseError> {
        match self.by_id.get_mut(group).map(|tracked| &mut tracked.group) {
            None if committer.generation < 0 => Ok(()),
            None => Err(ResponseError::IllegalGeneration),
            Some(AnyGroup::Classic(group)) => {
                group.validate_offset_commit(committer, now.elapsed_ms)
            }
            Some(AnyGroup::Consumer(group)) => group.validate_offset_commit(committer, partition),
        }
    }

    fn update_existing<T>(
        &mut self,
        id: &GroupId,
        now: Now,
        change: impl FnOnce(&mut AnyGroup) -> Result<T, ResponseError>,
    ) -> Result<T, ResponseError> {
        if !self.by_id.contains_key(id) {
            return Err(ResponseError::UnknownMemberId);
        }
        self.update_or_create(id, now, change)
    }

    /// Modifies a group, creating it if it does not exist.
    fn update_or_create<T>(
        &mut self,
        id: &GroupId,
        now: Now,
        change: impl FnOnce(&mut AnyGroup) -> T,
    ) -> T {
        let new = || TrackedGroup::new(AnyGroup::Classic(ClassicGroup::default()));
        let tracked = self.by_id.entry(GroupId(copy_str(id))).or_insert_with(new);
        let outcome = change(&mut tracked.group);
        self.update_bookkeeping(id, now);
        outcome
    }

    /// Updates a group's memory accounting, deadline and registers after a change.
    fn update_bookkeeping(&mut self, id: &GroupId, now: Now) {
        let Some(tracked) = self.by_id.get_mut(id) else { return };
        let group = &mut tracked.group;
        self.memory_bytes -= tracked.memory_bytes;
        tracked.memory_bytes = size_of::<TrackedGroup>() + id.len() + group.memory_bytes();
        self.memory_bytes += tracked.memory_bytes;
        let deadline_ms = group.next_deadline_ms();
        if deadline_ms < tracked.deadline_ms {
            tracked.deadline_ms = deadline_ms;
            self.deadlines.push(Reverse((deadline_ms, GroupId(copy_str(id)))));
        }
        let empty_since_ms = tracked.empty_since_ms.unwrap_or(now.time_ms);
        tracked.empty_since_ms = (!group.has_members()).then_some(empty_since_ms);
        let stored = StoredGroup { empty_since_ms: tracked.empty_since_ms, ..group.to_stored() };
        if stored != tracked.stored && stored.generation > 0 {
            stored::put_json(&mut self.unsaved, group_register(id), &stored);
            tracked.stored = stored;
        }
        let unsaved = group.take_unsaved();
        let has_changed = !unsaved.is_empty() || group.member_count() < tracked.member_count;
        for (member, stored) in unsaved {
            let stored = StoredMember { group: id.to_string(), ..stored };
            stored::put_json(&mut self.unsaved, member_register(id, &member), &stored);
            tracked.stored_members.insert(member);
        }
        if has_changed {
            let removed = tracked.stored_members.extract_if(.., |member| !group.has_member(member));
            self.unsaved.extend(removed.map(|member| (member_register(id, &member), None)));
        }
        tracked.member_count = group.member_count();
        if !group.has_members() && group.generation() == 0 && deadline_ms == u64::MAX {
            self.remove_if_empty(id); // The request that created the group was rejected.
        }
    }

    /// Checks that `bytes` more fit within the memory limits.
    fn check_memory_limits(&self, group: &GroupId, bytes: usize) -> Result<(), ResponseError> {
        let group_bytes = self.by_id.get(group).map_or(0, |tracked| tracked.memory_bytes);
        let fits = bytes <= MAX_MEMBER_BYTES
            && group_bytes < MAX_GROUP_BYTES
            && self.memory_bytes < MAX_TOTAL_BYTES;
        if fits { Ok(()) } else { Err(ResponseError::GroupMaxSizeReached) }
    }

    /// Returns the time of the next tick, in milliseconds of the monotonic clock.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.deadlines.peek().map(|Reverse((deadline_ms, _))| *deadline_ms)
    }

    /// Completes rebalances that are due, and removes members whose sessions have expired.
    pub fn tick(&mut self, image: &MetadataImage, now: Now) {
        while self.next_deadline_ms().is_some_and(|deadline_ms| deadline_ms <= now.elapsed_ms) {
            let Some(Reverse((deadline_ms, id))) = self.deadlines.pop() else { return };
            // An earlier deadline may have superseded this one.
            let tracked =
                self.by_id.get_mut(&id).filter(|tracked| tracked.deadline_ms == deadline_ms);
            let Some(tracked) = tracked else { continue };
            tracked.deadline_ms = u64::MAX;
            match &mut tracked.group {
                AnyGroup::Classic(group) => group.tick(now.elapsed_ms),
                AnyGroup::Consumer(group) => group.tick(image, now.elapsed_ms),
            }
            tracked.group.downgrade_if_all_classic(now.elapsed_ms);
            self.update_bookkeeping(&id, now);
        }
    }

    /// Returns a group, if it has or had members.
    pub fn get(&self, id: &GroupId) -> Option<&AnyGroup> {
        self.by_id.get(id).map(|tracked| &tracked.group)
    }

    /// Iterates over all groups in id order.
    pub fn iter(&self) -> impl Iterator<Item = (&GroupId, &AnyGroup)> {
        self.by_id.iter().map(|(id, tracked)| (id, &tracked.group))
    }

    /// Returns when a group became empty, in milliseconds since the Unix epoch. Returns `None` if
    /// it has members or never had any.
    pub fn empty_since_ms(&self, id: &GroupId) -> Option<u64> {
        self.by_id.get(id)?.empty_since_ms
    }

    /// Returns the topics that a group subscribes to, or `None` if a subscription cannot be parsed.
    pub fn subscribed_topics(
        &self,
        group: &GroupId,
        image: &MetadataImage,
    ) -> Option<BTreeSet<String>> {
        match self.get(group) {
            Some(AnyGroup::Classic(group)) => group.subscribed_topics(),
            Some(AnyGroup::Consumer(group)) => Some(group.subscribed_topics(image)),
            None => Some(BTreeSet::new()),
        }
    }

    /// Drops a shard's groups from memory, with their unsaved changes. Pending `JoinGroup` and
    /// `SyncGroup` responses are canceled.
    pub fn unload_shard(&mut self, shard: Shard) {
        for (_, tracked) in self.by_id.extract_if(.., |id, _| Shard::for_id(id) == shard) {
            self.memory_bytes -= tracked.memory_bytes;
        }
        self.unsaved.retain(|register, _| Shard::from_group_register(register) != Some(shard));
    }

    /// Removes a group, unless it has members.
    pub fn remove_if_empty(&mut self, id: &GroupId) {
        if self.by_id.get(id).is_some_and(|tracked| !tracked.group.has_members())
            && let Some(tracked) = self.by_id.remove(id)
        {
            self.memory_bytes -= tracked.memory_bytes;
            self.unsaved.insert(group_register(id), None);
        }
    }
}

fn group_register(id: &GroupId) -> String {
    format!("{GROUP_PREFIX}{}", &***id)
}
