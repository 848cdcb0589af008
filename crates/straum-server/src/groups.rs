//! Consumer groups: their members, and the partitions that each member consumes. Requests and the clock drive them. They never do
//! I/O and never ask for the time. Registers of the journal hold groups and members, so that members do not notice a restart.

pub mod assignor;
pub mod classic;
pub mod consumer;
mod member;
mod metadata;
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
use straum::Now;
use tokio::sync::oneshot;
use uuid::Uuid;

use crate::metadata::clients::User;
use crate::metadata::registers::{GROUP_PREFIX, MEMBER_PREFIX, member_register};
use crate::metadata::topics::Topics;
use crate::protocol::batch::Refusal;
use assignor::Partition;
use classic::ClassicGroup;
use consumer::ConsumerGroup;
use stored::{RegisterChanges, StoredGroup, StoredMember};

/// The memory for all groups, in bytes. When it is full, nobody can join.
const MAX_BYTES: usize = 256 * 1024 * 1024;

/// The memory for one group, in bytes. Who fills it keeps members of this group out, and of no other.
const MAX_GROUP_BYTES: usize = MAX_BYTES / 4;

/// The longest name in a new member id, in bytes. Clients choose the name.
const MAX_ID_NAME_BYTES: usize = 100;

/// The largest metadata or assignment of a member, in bytes. Kafka keeps about a megabyte for a whole group; but a client sends its
/// subscription once for each of its assignors.
const MAX_MEMBER_BYTES: usize = 2 * 1024 * 1024;

/// An answer that may come later.
pub type Pending<T> = oneshot::Receiver<T>;

/// An answer that is there already.
pub(crate) fn at_once<T>(answer: T) -> Pending<T> {
    let (sender, pending) = oneshot::channel();
    sender.send(answer).ok();
    pending
}

/// Copies a text, so that it does not keep the whole request in memory.
pub(crate) fn own(text: &StrBytes) -> StrBytes {
    StrBytes::from_string((**text).to_owned())
}

/// The value that comes up most often. Among equals, it is the greatest.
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
    /// The name that the client gives itself.
    pub id: StrBytes,
    /// The client's address.
    pub host: StrBytes,
    /// The user. Its rights decide which topics a pattern matches.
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
    /// The member's id; empty if the sender is no member.
    pub member_id: &'a StrBytes,
    /// The instance id of a static member.
    pub instance_id: Option<&'a StrBytes>,
    /// The generation, or the member's epoch; -1 if the sender is no member.
    pub generation: i32,
}

/// The functions that both kinds of groups have.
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
    /// The memory that the group takes, in bytes, roughly.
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

    /// Whether no member is about to get other partitions.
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

/// A group, with the facts that [`Groups`] keeps about it.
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
    /// The time since which the group has no members, in milliseconds since 1970.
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
    /// The times at which groups need a tick, the next one first.
    alarms: BinaryHeap<Reverse<(u64, GroupId)>>,
    /// The changes that are not in the journal yet.
    unsaved: RegisterChanges,
    /// The id of the newest member.
    last_id: u128,
}

impl Groups {
    /// No groups. The ids of members will follow `first_id`.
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
    /// The name of a register that cannot be read, and the reason.
    pub fn restore<'a>(
        &mut self,
        registers: impl Iterator<Item = (&'a str, &'a [u8])>,
        now: Now,
    ) -> Result<(), String> {
        let mut groups = BTreeMap::new();
        let mut members: BTreeMap<String, Vec<StoredMember>> = BTreeMap::new();
        for (name, value) in registers {
            let cannot = |error| format!("{name} cannot be read: {error}");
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

    /// Takes the changes of registers. They must be durable before any member gets an answer.
    pub fn take_unsaved(&mut self) -> RegisterChanges {
        std::mem::take(&mut self.unsaved)
    }

    /// Whether [`take_unsaved`](Self::take_unsaved) has something to give.
    pub fn has_unsaved(&self) -> bool {
        !self.unsaved.is_empty()
    }

    /// Gives back changes for which the journal had no room. The next [`take_unsaved`](Self::take_unsaved) has them again.
    pub fn retry_later(&mut self, changes: RegisterChanges) {
        self.unsaved = changes;
    }

    /// A new member id: a name for people, and a number that no member of any group has had.
    pub fn new_id(&mut self, name: &str) -> StrBytes {
        self.last_id = self.last_id.wrapping_add(1);
        let name = &name[..name.floor_char_boundary(MAX_ID_NAME_BYTES)];
        StrBytes::from_string(format!("{name}-{}", Uuid::from_u128(self.last_id)))
    }

    /// Handles `JoinGroup`. The answer comes when the generation is complete.
    ///
    /// # Errors
    /// The error code for the client. The group is unchanged.
    pub fn join(
        &mut self,
        request: &JoinGroupRequest,
        version: i16,
        client: ClientInfo,
        topics: &Topics,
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
                    group.join_classic(request, client, new_id, topics, now.elapsed_ms).map(at_once)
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
        topics: &Topics,
        now: Now,
    ) -> Result<Pending<SyncGroupResponse>, ResponseError> {
        let assignments = request.assignments.iter().map(|assigned| assigned.assignment.len());
        self.check_room(&request.group_id, assignments.max().unwrap_or(0))?;
        self.change_known(&request.group_id, now, |group| match group {
            AnyGroup::Classic(group) => group.sync(request, now.elapsed_ms),
            AnyGroup::Consumer(group) => {
                group.sync_classic(request, topics, now.elapsed_ms).map(at_once)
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
        topics: &Topics,
        now: Now,
    ) -> Result<(), ResponseError> {
        self.change_known(&request.group_id, now, |group| match group {
            AnyGroup::Classic(group) => group.heartbeat(request, now.elapsed_ms),
            AnyGroup::Consumer(group) => group.heartbeat_classic(request, topics, now.elapsed_ms),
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
        topics: &Topics,
        now: Now,
    ) -> Result<(), ResponseError> {
        self.change_known(group, now, |group| match group {
            AnyGroup::Classic(group) => group.leave(member_id, instance_id, now.elapsed_ms),
            AnyGroup::Consumer(group) => group.leave_classic(member_id, instance_id, topics),
        })
    }

    /// Handles `ConsumerGroupHeartbeat`, by which a member of a consumer group joins, reports its partitions, gets new ones and
    /// leaves.
    ///
    /// # Errors
    /// [`Refusal`].
    pub fn consumer_heartbeat(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest,
        client: ClientInfo,
        topics: &Topics,
        now: Now,
    ) -> Result<ConsumerGroupHeartbeatResponse, Refusal> {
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
                    group.heartbeat(request, client, topics, now.elapsed_ms)
                }
                AnyGroup::Classic(_) if request.member_epoch != 0 => Err(unknown),
                // The classic group stays if the member is refused.
                AnyGroup::Classic(classic) => {
                    let mut upgraded = ConsumerGroup::upgraded(classic, topics, now.elapsed_ms)?;
                    let response = upgraded.heartbeat(request, client, topics, now.elapsed_ms)?;
                    classic.refuse_waiting();
                    *group = AnyGroup::Consumer(upgraded);
                    Ok(response)
                }
            };
            group.downgrade_if_all_classic(now.elapsed_ms);
            response
        })
    }

    /// Checks whether the sender of a commit may commit an offset of a partition.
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
            self.forget(id); // The request that created the group was refused.
        }
    }

    /// Checks whether a member of a group may add so many bytes.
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

    /// Completes rebalances that are due, and removes members whose sessions have ended.
    pub fn tick(&mut self, topics: &Topics, now: Now) {
        while self.alarm_ms().is_some_and(|alarm_ms| alarm_ms <= now.elapsed_ms) {
            let Some(Reverse((alarm_ms, id))) = self.alarms.pop() else { return };
            // An earlier alarm may have taken the place of this one.
            let tracked = self.by_id.get_mut(&id).filter(|tracked| tracked.alarm_ms == alarm_ms);
            let Some(tracked) = tracked else { continue };
            tracked.alarm_ms = u64::MAX;
            match &mut tracked.group {
                AnyGroup::Classic(group) => group.tick(now.elapsed_ms),
                AnyGroup::Consumer(group) => group.tick(topics, now.elapsed_ms),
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

    /// The time since which a group has no members, in milliseconds since 1970. `None` if it has members, or never had any.
    pub fn empty_since_ms(&self, id: &GroupId) -> Option<u64> {
        self.by_id.get(id)?.empty_since_ms
    }

    /// The names of the topics to which members of a group subscribe; `None` if the broker cannot read all subscriptions.
    pub fn subscribed_topics(&self, group: &GroupId, topics: &Topics) -> Option<BTreeSet<String>> {
        match self.get(group) {
            Some(AnyGroup::Classic(group)) => group.subscribed_topics(),
            Some(AnyGroup::Consumer(group)) => Some(group.subscribed_topics(topics)),
            None => Some(BTreeSet::new()),
        }
    }

    /// Forgets groups that another broker coordinates now. Their registers stay. Whoever waits for an answer gets none.
    pub fn hand_over(&mut self, is_meant: impl Fn(&GroupId) -> bool) {
        for (_, tracked) in self.by_id.extract_if(.., |id, _| is_meant(id)) {
            self.memory_bytes -= tracked.memory_bytes;
        }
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
