//! Consumer groups: their members and partition assignments. They are driven by requests and ticks,
//! do no I/O, and never read the clock. Groups and members are stored in registers, so that members
//! do not notice a restart.

pub mod assignor;
pub mod classic;
pub mod consumer;
pub mod coordinator;
mod long_values;
mod member;
mod metadata;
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

use crate::metadata::clients::User;
use crate::metadata::image::MetadataImage;
use crate::metadata::registers::{
    GROUP_PREFIX, MEMBER_PREFIX, UnreadableRegister, member_register,
};
use crate::metadata::shards::Shard;
use crate::protocol::batch::Refusal;
use assignor::Partition;
use classic::ClassicGroup;
use consumer::ConsumerGroup;
use stored::{RegisterChanges, StoredGroup, StoredMember};

/// The memory limit for all groups, in bytes. At the limit, joins are rejected.
const MAX_BYTES: usize = 256 * 1024 * 1024;

/// The memory limit for one group, in bytes, so that it cannot starve the others.
const MAX_GROUP_BYTES: usize = MAX_BYTES / 4;

/// The maximum length of the client-chosen prefix of a member id, in bytes.
const MAX_ID_NAME_BYTES: usize = 100;

/// The maximum length of a member id that the client generates, in bytes. Together with the longest
/// group id it must fit a register's name, since a rejected write unloads the whole shard.
const MAX_MEMBER_ID_BYTES: usize = 32_000;

/// The maximum metadata or assignment size of a member, in bytes. Kafka allows about 1 MB per
/// group, but a client sends its subscription once per assignor.
const MAX_MEMBER_BYTES: usize = 2 * 1024 * 1024;

/// A response that may come later.
pub type Pending<T> = oneshot::Receiver<T>;

/// A response that is ready immediately.
pub(crate) fn at_once<T>(answer: T) -> Pending<T> {
    let (sender, pending) = oneshot::channel();
    sender.send(answer).ok();
    pending
}

/// Copies a string, so that it does not keep the whole request in memory.
pub(crate) fn own(text: &StrBytes) -> StrBytes {
    StrBytes::from_string((**text).to_owned())
}

/// The most frequent value. Ties go to the greatest.
fn most_frequent<T: Ord>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut counts: BTreeMap<T, usize> = BTreeMap::new();
    for value in values {
        *counts.entry(value).or_default() += 1;
    }
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(value, _)| value)
}

/// The client of a member, as other clients see it.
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
    fn user(&self) -> User<'_> {
        User { principal: &self.principal, host: &self.host }
    }
}

/// The sender of an offset commit, as the request names it.
#[derive(Clone, Copy, Debug)]
pub struct Committer<'a> {
    /// The member id; empty if the sender is not a member.
    pub member_id: &'a StrBytes,
    /// The instance id of a static member.
    pub instance_id: Option<&'a StrBytes>,
    /// The generation or member epoch; -1 if the sender is not a member.
    pub generation: i32,
}

/// The common interface of classic and consumer groups.
pub trait Group {
    /// The number of members.
    fn member_count(&self) -> usize;
    /// Whether the group has a member with this id.
    fn has_member(&self, id: &StrBytes) -> bool;
    /// Kafka's name for the state of the group.
    fn state(&self) -> &'static str;
    /// The generation of a classic group, or the epoch of a consumer group.
    fn generation(&self) -> i32;
    /// The time at which the group needs a tick, in milliseconds of the monotonic clock.
    fn alarm_ms(&self) -> u64;
    /// The group's approximate memory use, in bytes.
    fn memory_bytes(&self) -> usize;
    /// The group as its register holds it.
    fn stored(&self) -> StoredGroup;
    /// The members that have changed since the last call, as their registers hold them.
    fn take_unsaved(&mut self) -> Vec<(StrBytes, StoredMember)>;
}

/// A group of either kind.
#[derive(Debug)]
pub enum AnyGroup {
    /// One of the members assigns the partitions.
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

    /// Whether the group has any members.
    pub fn has_members(&self) -> bool {
        self.member_count() > 0
    }

    /// Whether no rebalance is in progress.
    pub fn is_settled(&self) -> bool {
        ["Empty", "Stable"].contains(&self.state())
    }

    /// Turns a consumer group into a classic one if all its members are classic.
    fn downgrade_if_all_classic(&mut self, now_ms: u64) {
        if let Self::Consumer(group) = self
            && let Some(members) = group.migrating_members()
        {
            let (generation, highest) = (group.known_epoch(), group.generation());
            *self = Self::Classic(ClassicGroup::downgraded(generation, highest, members, now_ms));
        }
    }
}

/// A group, with the bookkeeping of [`Groups`].
#[derive(Debug)]
struct TrackedGroup {
    group: AnyGroup,
    /// The group as its register holds it.
    stored: StoredGroup,
    /// The members that have registers.
    stored_members: BTreeSet<StrBytes>,
    /// The number of members after the last change.
    member_count: usize,
    memory_bytes: usize,
    /// The time of the next tick, which is never later than the group needs it.
    alarm_ms: u64,
    /// When the group became empty, in milliseconds since 1970.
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
            alarm_ms: u64::MAX,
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
    alarms: BinaryHeap<Reverse<(u64, GroupId)>>,
    /// The changes that are not in the journal yet.
    unsaved: RegisterChanges,
    /// The id of the newest member.
    last_id: u128,
}

impl Groups {
    /// No groups. Member ids start after `first_id`.
    pub fn new(first_id: Uuid) -> Self {
        Self {
            by_id: BTreeMap::new(),
            memory_bytes: 0,
            alarms: BinaryHeap::new(),
            unsaved: RegisterChanges::new(),
            last_id: first_id.as_u128(),
        }
    }

    /// Adds the groups in registers, which are given as names and values.
    ///
    /// # Errors
    /// [`UnreadableRegister`]. No group was added.
    pub fn restore<'a>(
        &mut self,
        registers: impl Iterator<Item = (&'a str, &'a [u8])>,
        now: Now,
    ) -> Result<(), UnreadableRegister> {
        let mut groups = BTreeMap::new();
        let mut members: BTreeMap<String, Vec<StoredMember>> = BTreeMap::new();
        for (name, value) in registers {
            let cannot = |error| UnreadableRegister::new(name, &error);
            if let Some(group) = name.strip_prefix(GROUP_PREFIX) {
                let stored: StoredGroup = serde_json::from_slice(value).map_err(cannot)?;
                groups.insert(group.to_owned(), stored);
            } else if name.starts_with(MEMBER_PREFIX) {
                let stored: StoredMember = serde_json::from_slice(value).map_err(cannot)?;
                members.entry(stored.group.clone()).or_default().push(stored);
            }
        }
        for (name, stored) in groups {
            let members = members.remove(&name).unwrap_or_default();
            let group = AnyGroup::restore(&stored, &members, now.elapsed_ms);
            let tracked = TrackedGroup {
                stored_members: members.iter().map(|member| stored::text(&member.id)).collect(),
                empty_since_ms: stored.empty_since_ms,
                stored,
                ..TrackedGroup::new(group)
            };
            let id = GroupId(stored::text(&name));
            self.by_id.insert(id.clone(), tracked);
            self.track(&id, now);
        }
        Ok(())
    }

    /// Takes the register changes. They must be durable before any member gets a response.
    pub fn take_unsaved(&mut self) -> RegisterChanges {
        std::mem::take(&mut self.unsaved)
    }

    /// A new member id: a readable name, and a number that is unique across all groups.
    pub fn new_id(&mut self, name: &str) -> StrBytes {
        self.last_id = self.last_id.wrapping_add(1);
        let name = &name[..name.floor_char_boundary(MAX_ID_NAME_BYTES)];
        StrBytes::from_string(format!("{name}-{}", Uuid::from_u128(self.last_id)))
    }

    /// Handles `JoinGroup`. The response is ready when the join phase completes.
    ///
    /// # Errors
    /// The error code for the client. The group is unchanged.
    pub fn join(
        &mut self,
        request: &JoinGroupRequest,
        version: i16,
        client: ClientInfo,
        image: &MetadataImage,
        now: Now,
    ) -> Result<Pending<JoinGroupResponse>, ResponseError> {
        let metadata = request.protocols.iter().map(|protocol| protocol.metadata.len());
        self.check_room(&request.group_id, metadata.sum())?;
        let is_new = request.member_id.is_empty();
        let name = request.group_instance_id.as_ref().unwrap_or(&client.id);
        let new_id = is_new.then(|| self.new_id(name));
        if !is_new && !self.by_id.contains_key(&request.group_id) {
            return Err(ResponseError::UnknownMemberId);
        }
        self.change(&request.group_id, now, |group| {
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
                AnyGroup::Consumer(group) => {
                    group.join_classic(request, client, new_id, image, now.elapsed_ms).map(at_once)
                }
            }
        })
    }

    /// Handles `SyncGroup`, by which a classic member gets its assignment.
    ///
    /// # Errors
    /// The error code for the client. The group is unchanged.
    pub fn sync(
        &mut self,
        request: &SyncGroupRequest,
        image: &MetadataImage,
        now: Now,
    ) -> Result<Pending<SyncGroupResponse>, ResponseError> {
        let assignments = request.assignments.iter().map(|assigned| assigned.assignment.len());
        self.check_room(&request.group_id, assignments.max().unwrap_or(0))?;
        self.change_known(&request.group_id, now, |group| match group {
            AnyGroup::Classic(group) => group.sync(request, now.elapsed_ms),
            AnyGroup::Consumer(group) => {
                group.sync_classic(request, image, now.elapsed_ms).map(at_once)
            }
        })
    }

    /// Handles `Heartbeat` of a classic member.
    ///
    /// # Errors
    /// The error code for the client.
    pub fn heartbeat(
        &mut self,
        request: &HeartbeatRequest,
        image: &MetadataImage,
        now: Now,
    ) -> Result<(), ResponseError> {
        self.change_known(&request.group_id, now, |group| match group {
            AnyGroup::Classic(group) => group.heartbeat(request, now.elapsed_ms),
            AnyGroup::Consumer(group) => group.heartbeat_classic(request, image, now.elapsed_ms),
        })
    }

    /// Removes a classic member that leaves.
    ///
    /// # Errors
    /// The error code for the client. The group is unchanged.
    pub fn leave(
        &mut self,
        group: &GroupId,
        member_id: &StrBytes,
        instance_id: Option<&StrBytes>,
        image: &MetadataImage,
        now: Now,
    ) -> Result<(), ResponseError> {
        self.change_known(group, now, |group| match group {
            AnyGroup::Classic(group) => group.leave(member_id, instance_id, now.elapsed_ms),
            AnyGroup::Consumer(group) => group.leave_classic(member_id, instance_id, image),
        })
    }

    /// Handles `ConsumerGroupHeartbeat`, by which a member of a consumer group joins, reports its
    /// partitions, gets new ones and leaves.
    ///
    /// # Errors
    /// [`Refusal`].
    pub fn consumer_heartbeat(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest,
        client: ClientInfo,
        image: &MetadataImage,
        now: Now,
    ) -> Result<ConsumerGroupHeartbeatResponse, Refusal> {
        if request.member_id.len() > MAX_MEMBER_ID_BYTES {
            return Err((ResponseError::InvalidRequest, "the member id is too long"));
        }
        let unknown = (ResponseError::UnknownMemberId, "nobody is in the group");
        let names = request.subscribed_topic_names.iter().flatten();
        let bytes = names.map(|name| name.len()).sum();
        if request.member_epoch == 0 || bytes > 0 {
            self.check_room(&request.group_id, bytes)
                .map_err(|error| (error, "members have said too much"))?;
        }
        if request.member_epoch != 0 && !self.by_id.contains_key(&request.group_id) {
            return Err(unknown);
        }
        self.change(&request.group_id, now, |group| {
            let response = match group {
                AnyGroup::Consumer(group) => {
                    group.heartbeat(request, client, image, now.elapsed_ms)
                }
                AnyGroup::Classic(_) if request.member_epoch != 0 => Err(unknown),
                // The group stays classic if the member is rejected.
                AnyGroup::Classic(classic) => {
                    let mut upgraded = ConsumerGroup::upgraded(classic, image, now.elapsed_ms)?;
                    let response = upgraded.heartbeat(request, client, image, now.elapsed_ms)?;
                    classic.refuse_waiting();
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
    /// The error code for the client.
    pub fn check_commit(
        &mut self,
        group: &GroupId,
        by: &Committer<'_>,
        partition: Partition,
        now: Now,
    ) -> Result<(), ResponseError> {
        match self.by_id.get_mut(group).map(|tracked| &mut tracked.group) {
            None if by.generation < 0 => Ok(()),
            None => Err(ResponseError::IllegalGeneration),
            Some(AnyGroup::Classic(group)) => group.check_commit(by, now.elapsed_ms),
            Some(AnyGroup::Consumer(group)) => group.check_commit(by, partition),
        }
    }

    fn change_known<T>(
        &mut self,
        id: &GroupId,
        now: Now,
        change: impl FnOnce(&mut AnyGroup) -> Result<T, ResponseError>,
    ) -> Result<T, ResponseError> {
        if !self.by_id.contains_key(id) {
            return Err(ResponseError::UnknownMemberId);
        }
        self.change(id, now, change)
    }

    /// Changes a group, which is created if there is none.
    fn change<T>(&mut self, id: &GroupId, now: Now, change: impl FnOnce(&mut AnyGroup) -> T) -> T {
        let new = || TrackedGroup::new(AnyGroup::Classic(ClassicGroup::default()));
        let tracked = self.by_id.entry(GroupId(own(id))).or_insert_with(new);
        let outcome = change(&mut tracked.group);
        self.track(id, now);
        outcome
    }

    /// Brings the memory, the alarm and the registers of a group up to date after a change.
    fn track(&mut self, id: &GroupId, now: Now) {
        let Some(tracked) = self.by_id.get_mut(id) else { return };
        let group = &mut tracked.group;
        self.memory_bytes -= tracked.memory_bytes;
        tracked.memory_bytes = size_of::<TrackedGroup>() + id.len() + group.memory_bytes();
        self.memory_bytes += tracked.memory_bytes;
        let alarm_ms = group.alarm_ms();
        if alarm_ms < tracked.alarm_ms {
            tracked.alarm_ms = alarm_ms;
            self.alarms.push(Reverse((alarm_ms, GroupId(own(id)))));
        }
        let empty_since_ms = tracked.empty_since_ms.unwrap_or(now.time_ms);
        tracked.empty_since_ms = (!group.has_members()).then_some(empty_since_ms);
        let stored = StoredGroup { empty_since_ms: tracked.empty_since_ms, ..group.stored() };
        if stored != tracked.stored && stored.generation > 0 {
            stored::put(&mut self.unsaved, group_register(id), &stored);
            tracked.stored = stored;
        }
        let unsaved = group.take_unsaved();
        let has_changed = !unsaved.is_empty() || group.member_count() < tracked.member_count;
        for (member, stored) in unsaved {
            let stored = StoredMember { group: id.to_string(), ..stored };
            stored::put(&mut self.unsaved, member_register(id, &member), &stored);
            tracked.stored_members.insert(member);
        }
        if has_changed {
            let gone = tracked.stored_members.extract_if(.., |member| !group.has_member(member));
            self.unsaved.extend(gone.map(|member| (member_register(id, &member), None)));
        }
        tracked.member_count = group.member_count();
        if !group.has_members() && group.generation() == 0 && alarm_ms == u64::MAX {
            self.forget(id); // The request that created the group was rejected.
        }
    }

    /// Checks that this many more bytes fit within the memory limits.
    fn check_room(&self, group: &GroupId, bytes: usize) -> Result<(), ResponseError> {
        let group_bytes = self.by_id.get(group).map_or(0, |tracked| tracked.memory_bytes);
        let has_room = bytes <= MAX_MEMBER_BYTES
            && group_bytes < MAX_GROUP_BYTES
            && self.memory_bytes < MAX_BYTES;
        if has_room { Ok(()) } else { Err(ResponseError::GroupMaxSizeReached) }
    }

    /// The time of the next tick, in milliseconds of the monotonic clock.
    pub fn alarm_ms(&self) -> Option<u64> {
        self.alarms.peek().map(|Reverse((alarm_ms, _))| *alarm_ms)
    }

    /// Completes rebalances that are due, and removes members whose sessions have expired.
    pub fn tick(&mut self, image: &MetadataImage, now: Now) {
        while self.alarm_ms().is_some_and(|alarm_ms| alarm_ms <= now.elapsed_ms) {
            let Some(Reverse((alarm_ms, id))) = self.alarms.pop() else { return };
            // An earlier alarm may have replaced this one.
            let tracked = self.by_id.get_mut(&id).filter(|tracked| tracked.alarm_ms == alarm_ms);
            let Some(tracked) = tracked else { continue };
            tracked.alarm_ms = u64::MAX;
            match &mut tracked.group {
                AnyGroup::Classic(group) => group.tick(now.elapsed_ms),
                AnyGroup::Consumer(group) => group.tick(image, now.elapsed_ms),
            }
            tracked.group.downgrade_if_all_classic(now.elapsed_ms);
            self.track(&id, now);
        }
    }

    /// A group, if it has or had members.
    pub fn get(&self, id: &GroupId) -> Option<&AnyGroup> {
        self.by_id.get(id).map(|tracked| &tracked.group)
    }

    /// All groups, in the order of their ids.
    pub fn all(&self) -> impl Iterator<Item = (&GroupId, &AnyGroup)> {
        self.by_id.iter().map(|(id, tracked)| (id, &tracked.group))
    }

    /// When a group became empty, in milliseconds since 1970. `None` if it has members, or never
    /// had any.
    pub fn empty_since_ms(&self, id: &GroupId) -> Option<u64> {
        self.by_id.get(id)?.empty_since_ms
    }

    /// The topics that a group subscribes to; `None` if a subscription cannot be parsed.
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
    /// `SyncGroup` responses are cancelled.
    pub fn unload(&mut self, shard: Shard) {
        for (_, tracked) in self.by_id.extract_if(.., |id, _| Shard::of(id) == shard) {
            self.memory_bytes -= tracked.memory_bytes;
        }
        self.unsaved.retain(|register, _| Shard::of_groups_register(register) != Some(shard));
    }

    /// Removes a group, unless it has members.
    pub fn forget(&mut self, id: &GroupId) {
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
