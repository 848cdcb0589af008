//! The groups of all shards, with their memory charges, timers and unsaved changes. Work that
//! touches many groups is done in steps of a few milliseconds.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::iter::Peekable;
use std::mem;
use std::ops::Bound;

use kafka_protocol::messages::GroupId;
use kafka_protocol::protocol::StrBytes;
use straum_engine::Now;
use uuid::Uuid;

use super::classic::ClassicGroup;
use super::lag::Assignments;
use super::memory::{Allowance, GroupMemory, allocated_bytes};
use super::planner::{AssignmentJob, AssignmentOutcome};
use super::rebalance_log::{self, GroupBefore};
use super::stored::{
    ASSIGNMENT_SUFFIX, DecodedGroup, REGISTER_BYTES, RegisterChange, RegisterChanges, StoredGroup,
    StoredMember, group_register, to_str_bytes,
};
use super::work::WORK_PER_MS;
use super::{AnyGroup, copy_str};
use crate::metadata::image::MetadataImage;
use crate::metadata::registers::UnreadableRegister;
use crate::metadata::shards::{SHARD_COUNT, Shard};

/// The work of one tick, including the writes that it causes.
const TICK_WORK: usize = 2 * WORK_PER_MS;

/// The work to read, write or drop a register, without its bytes.
const REGISTER_WORK: usize = 200;

/// The number of bytes of a group that one unit of work restores.
const RESTORED_BYTES_PER_WORK: usize = 16;

/// The number of bytes of a group id that one unit of a tick's work hashes and compares.
const ID_BYTES_PER_WORK: usize = 4;

/// The work to check a member's deadlines.
const MEMBER_TICK_WORK: usize = 10;

/// The memory of a group's entries in two maps, whose nodes may be half empty, in bytes.
const MAP_ENTRIES_BYTES: usize = 200;

/// The memory of a group without its members and strings, in bytes.
const GROUP_BYTES: usize = size_of::<TrackedGroup>() + REGISTER_BYTES + MAP_ENTRIES_BYTES;

/// How long a group's tick is postponed while its shard is being restored, in milliseconds.
const POSTPONEMENT_MS: u64 = 100;

/// How long an empty group keeps its last assignments, in milliseconds. An alert has time to fire.
const LAST_ASSIGNMENTS_RETENTION_MS: u64 = 60 * 60 * 1_000;

/// A group's assignments before its members began to leave. Members that hang leave one by one,
/// without taking over each other's partitions.
#[derive(Debug)]
struct LastAssignments {
    assignments: Assignments,
    member_count: usize,
    memory_bytes: usize,
}

impl LastAssignments {
    fn of(group: &AnyGroup) -> Option<Box<Self>> {
        let assignments = Some(Assignments::of(group)).filter(|current| !current.is_empty())?;
        let memory_bytes = allocated_bytes(size_of::<Self>()) + assignments.memory_bytes();
        Some(Box::new(Self { assignments, member_count: group.member_count(), memory_bytes }))
    }

    /// Returns whether no member is missing, or the remaining members have completed a rebalance.
    fn are_superseded(&self, group: &AnyGroup) -> bool {
        group.member_count() >= self.member_count
            || group.has_members() && group.is_empty_or_stable()
    }
}

/// A group, with the bookkeeping of [`Groups`].
#[derive(Debug)]
struct TrackedGroup {
    id: GroupId,
    /// Distinguishes the group from every other in the process, even one with the same id.
    serial: u64,
    group: AnyGroup,
    /// Who is charged for the group: the tenant of the client that joined it when it was empty.
    tenant: StrBytes,
    memory_bytes: usize,
    /// The part of `memory_bytes` that is in the engine.
    register_bytes: usize,
    /// The group as last written to its register.
    stored: Option<StoredGroup>,
    /// The time of the next tick. It is never later than the group's next deadline.
    deadline_ms: u64,
    /// The group's turn in the queue of the background assignor.
    turn: Option<u64>,
    /// When the group became empty, in milliseconds since the Unix epoch.
    empty_since_ms: Option<u64>,
    /// These assignments are kept only in memory, and are lost when the shard is unloaded.
    last_assignments: Option<Box<LastAssignments>>,
    is_rebalancing: bool,
    /// The generation or epoch after the previous change.
    generation: i32,
}

impl TrackedGroup {
    fn change_and_log<T>(
        &mut self,
        allowance: Allowance,
        change: impl FnOnce(&mut AnyGroup, Allowance) -> T,
    ) -> T {
        let before = GroupBefore::of(&self.group);
        let outcome = change(&mut self.group, allowance);
        rebalance_log::log_update(&self.id, before, &mut self.group);
        outcome
    }

    fn measure_bytes(&self) -> usize {
        let StoredGroup { protocol_type, protocol, leader, .. } = self.group.to_stored();
        // These strings have an allocation of their own, and a copy in the register.
        let owned_bytes: usize = [&*self.id, &protocol_type]
            .iter()
            .map(|text| allocated_bytes(text.len()) + text.len())
            .sum();
        // These strings refer to a member's allocations, so only their copy in the register counts.
        let borrowed_bytes = self.tenant.len() + protocol.len() + leader.len();
        let last_bytes = self.last_assignments.as_ref().map_or(0, |last| last.memory_bytes);
        GROUP_BYTES + owned_bytes + borrowed_bytes + last_bytes + self.group.memory_bytes()
    }

    /// Returns the group's key in [`Groups::deadlines`].
    fn deadline(&self) -> Deadline {
        Deadline { at_ms: self.deadline_ms, serial: self.serial }
    }

    /// Updates `register_bytes`, and a `total` that includes it.
    fn measure_registers(&mut self, total: &mut usize) {
        let own_bytes = self.stored.as_ref().map_or(0, |_| REGISTER_BYTES + self.id.len());
        *total -= self.register_bytes;
        self.register_bytes = own_bytes + self.group.register_bytes();
        *total += self.register_bytes;
    }

    /// Records the changes of the group's registers.
    fn save(&mut self, shard: Shard, unsaved: &mut BTreeMap<Shard, RegisterChanges>) {
        let stored = StoredGroup { empty_since_ms: self.empty_since_ms, ..self.group.to_stored() };
        let mut changes = self.group.take_unsaved();
        let exists = self.stored.is_some() || stored.generation > 0 || self.group.has_members();
        if exists && self.stored.as_ref() != Some(&stored) {
            let value = Some(stored.encode(&self.id, &self.tenant));
            changes.push(RegisterChange { suffix: String::new(), value });
            self.stored = Some(stored);
        }
        record_changes(&self.id, changes, shard, unsaved);
    }
}

/// Adds the changes of a group's registers to `unsaved`, under their full names.
fn record_changes(
    id: &str,
    changes: Vec<RegisterChange>,
    shard: Shard,
    unsaved: &mut BTreeMap<Shard, RegisterChanges>,
) {
    if !changes.is_empty() {
        let register = group_register(id);
        let unsaved = unsaved.entry(shard).or_default();
        for RegisterChange { suffix, value } in changes {
            unsaved.insert(register.clone() + &suffix, value);
        }
    }
}

/// When a group needs a tick. Deadlines sort by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Deadline {
    /// In milliseconds of the monotonic clock.
    at_ms: u64,
    /// The group's [serial](TrackedGroup::serial).
    serial: u64,
}

/// A group's position in the queue of the background assignor. Positions sort by turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition {
    turn: u64,
    /// The group's [serial](TrackedGroup::serial).
    serial: u64,
}

type GroupsById = BTreeMap<GroupId, Box<TrackedGroup>>;

#[derive(Debug, Default)]
struct ShardGroups {
    by_id: GroupsById,
    /// Whether some groups have been restored, but not all. They are neither listed nor changed.
    is_restoring: bool,
    rebalancing_groups: usize,
}

/// All groups that have, or had, members.
#[derive(Debug)]
pub struct Groups {
    shards: [ShardGroups; SHARD_COUNT],
    /// The groups of unloaded shards, until ticks have dropped them.
    unloaded: Vec<GroupsById>,
    memory: GroupMemory,
    register_bytes: usize,
    /// The groups that need a tick.
    deadlines: BTreeMap<Deadline, GroupId>,
    /// The groups that wait for the background assignor.
    queue: BTreeMap<QueuePosition, GroupId>,
    current_turn: u64,
    /// The group whose job the background assignor runs.
    assigning: Option<GroupId>,
    /// The changes that are not in the journal yet.
    unsaved: BTreeMap<Shard, RegisterChanges>,
    last_serial: u64,
    rebalance_count: u64,
    /// The id of the newest member.
    pub(super) last_member_id: u128,
}

impl Groups {
    /// Creates an empty set of groups that may use `memory_bytes`. Member ids start after
    /// `first_id`.
    pub fn new(first_id: Uuid, memory_bytes: usize) -> Self {
        Self {
            shards: std::array::from_fn(|_| ShardGroups::default()),
            unloaded: Vec::new(),
            memory: GroupMemory::new(memory_bytes),
            register_bytes: 0,
            deadlines: BTreeMap::new(),
            queue: BTreeMap::new(),
            current_turn: 0,
            assigning: None,
            unsaved: BTreeMap::new(),
            last_serial: 0,
            rebalance_count: 0,
            last_member_id: first_id.as_u128(),
        }
    }

    /// Loads one group from registers in name order, and returns the work done. Its shard is usable
    /// after [`finish_restore`](Self::finish_restore). Loading writes nothing.
    ///
    /// # Errors
    /// Fails if a register is unreadable.
    pub fn restore_next<'a>(
        &mut self,
        registers: &mut Peekable<impl Iterator<Item = (&'a str, Cow<'a, [u8]>)>>,
        now: Now,
    ) -> Result<usize, UnreadableRegister> {
        let Some((register, value)) = registers.next() else { return Ok(0) };
        let unreadable = || UnreadableRegister::new(register, &"the group is malformed");
        let DecodedGroup { stored, id, tenant } =
            StoredGroup::decode(&value).ok_or_else(unreadable)?;

        // The registers of the members follow, each with its assignment's register if it has one.
        let mut values = Vec::new();
        while let Some((name, value)) = registers.next_if(|(name, _)| name.starts_with(register)) {
            values.push((&name[register.len()..], value));
        }
        let mut members = Vec::new();
        let mut rest = values.iter().peekable();
        while let Some((name, info)) = rest.next() {
            let serial = name.strip_prefix('/').and_then(|serial| serial.parse().ok());
            let assignment =
                rest.next_if(|(next, _)| next.strip_suffix(ASSIGNMENT_SUFFIX) == Some(name));
            let assignment = assignment.map(|(_, value)| &**value);
            members.push(StoredMember { serial: serial.ok_or_else(unreadable)?, info, assignment });
        }
        let group = AnyGroup::restore(&stored, &members, now.elapsed_ms).ok_or_else(unreadable)?;
        rebalance_log::log_restored(&id, &group);

        let shard = Shard::for_id(&id);
        let id = GroupId(id);
        self.shards[shard.index()].is_restoring = true;
        let tracked = self.insert(id.clone(), group, tenant);
        tracked.empty_since_ms = stored.empty_since_ms;
        tracked.stored = Some(stored);
        let bytes = tracked.measure_bytes();
        let mut register_bytes = 0;
        tracked.measure_registers(&mut register_bytes);
        self.register_bytes += register_bytes;
        self.update_bookkeeping(shard, &id, now);
        Ok((1 + values.len()) * REGISTER_WORK + bytes / RESTORED_BYTES_PER_WORK)
    }

    /// Marks a shard's groups as completely restored.
    pub fn finish_restore(&mut self, shard: Shard) {
        self.shards[shard.index()].is_restoring = false;
    }

    /// Takes the register changes. They must be durable before any member gets a response.
    pub fn take_unsaved(&mut self) -> BTreeMap<Shard, RegisterChanges> {
        mem::take(&mut self.unsaved)
    }

    /// Returns the memory that the groups use.
    pub fn memory(&self) -> &GroupMemory {
        &self.memory
    }

    /// Returns the part of that memory that is in the engine's registers, in bytes.
    pub fn register_bytes(&self) -> usize {
        self.register_bytes
    }

    /// Notes the memory of the registers of all groups in the cluster, in bytes. The groups that
    /// are not loaded here leave less memory for the groups that are.
    pub fn set_total_register_bytes(&mut self, bytes: usize) {
        self.memory.foreign_bytes = bytes.saturating_sub(self.register_bytes);
    }

    fn insert(&mut self, id: GroupId, group: AnyGroup, tenant: StrBytes) -> &mut TrackedGroup {
        self.last_serial += 1;
        let tracked = TrackedGroup {
            id: id.clone(),
            serial: self.last_serial,
            generation: group.generation(),
            group,
            tenant,
            memory_bytes: 0,
            register_bytes: 0,
            stored: None,
            deadline_ms: u64::MAX,
            turn: None,
            empty_since_ms: None,
            last_assignments: None,
            is_rebalancing: false,
        };
        self.shards[Shard::for_id(&id).index()].by_id.entry(id).or_insert(Box::new(tracked))
    }

    /// Modifies a group, creating it if it does not exist. `tenant` takes over an empty group if
    /// `change` makes it grow.
    pub(super) fn update_or_create<T>(
        &mut self,
        id: &GroupId,
        tenant: StrBytes,
        now: Now,
        change: impl FnOnce(&mut AnyGroup, Allowance) -> T,
    ) -> T {
        let shard = Shard::for_id(id);
        if self.get(id).is_none() {
            let group = AnyGroup::Classic(ClassicGroup::default());
            self.insert(GroupId(copy_str(id)), group, tenant.clone());
            self.update_bookkeeping(shard, id, now);
        }
        let Some(tracked) = self.shards[shard.index()].by_id.get_mut(id) else {
            unreachable!("the group exists")
        };

        let was_empty = !tracked.group.has_members();
        let payer = if was_empty { &tenant } else { &tracked.tenant };
        let outcome = tracked.change_and_log(self.memory.allowance(payer), change);
        if was_empty && tracked.measure_bytes() > tracked.memory_bytes {
            self.memory.recharge(&tracked.tenant, mem::take(&mut tracked.memory_bytes), 0);
            tracked.tenant = tenant;
        }
        self.finish_update(shard, id, now);
        outcome
    }

    /// Modifies a group. Returns `None` if it does not exist.
    pub(super) fn update<T>(
        &mut self,
        id: &GroupId,
        now: Now,
        change: impl FnOnce(&mut AnyGroup, Allowance) -> T,
    ) -> Option<T> {
        let shard = Shard::for_id(id);
        let groups = Some(&mut self.shards[shard.index()]).filter(|groups| !groups.is_restoring)?;
        let tracked = groups.by_id.get_mut(id)?;
        let allowance = self.memory.allowance(&tracked.tenant);
        let outcome = tracked.change_and_log(allowance, change);
        self.finish_update(shard, id, now);
        Some(outcome)
    }

    fn finish_update(&mut self, shard: Shard, id: &GroupId, now: Now) {
        self.update_bookkeeping(shard, id, now);
        let Some(tracked) = self.shards[shard.index()].by_id.get_mut(id) else { return };
        tracked.save(shard, &mut self.unsaved);
        tracked.measure_registers(&mut self.register_bytes);
        if tracked.stored.is_none() && tracked.group.next_deadline_ms() == u64::MAX {
            self.remove_if_empty(id); // No member has ever joined.
        }
    }

    /// Updates a group's memory charge, deadline and turn after a change.
    fn update_bookkeeping(&mut self, shard: Shard, id: &GroupId, now: Now) {
        let groups = &mut self.shards[shard.index()];
        let Some(tracked) = groups.by_id.get_mut(id) else { return };
        tracked.last_assignments.take_if(|last| last.are_superseded(&tracked.group));
        let memory_bytes = tracked.measure_bytes();
        let old_bytes = mem::replace(&mut tracked.memory_bytes, memory_bytes);
        self.memory.recharge(&tracked.tenant, old_bytes, memory_bytes);

        // A deadline that has become later keeps its early tick, so a heartbeat changes no map.
        let deadline_ms = tracked.group.next_deadline_ms();
        if deadline_ms < tracked.deadline_ms {
            self.deadlines.remove(&tracked.deadline());
            tracked.deadline_ms = deadline_ms;
            self.deadlines.insert(tracked.deadline(), tracked.id.clone());
        }

        if tracked.turn.is_none()
            && matches!(&tracked.group, AnyGroup::Consumer(group) if group.is_queued())
        {
            let turn = self.memory.next_turn(&tracked.tenant, self.current_turn);
            self.queue.insert(QueuePosition { turn, serial: tracked.serial }, tracked.id.clone());
            tracked.turn = Some(turn);
        }

        let empty_since_ms = tracked.empty_since_ms.unwrap_or(now.time_ms);
        tracked.empty_since_ms = (!tracked.group.has_members()).then_some(empty_since_ms);

        groups.rebalancing_groups -= usize::from(tracked.is_rebalancing);
        tracked.is_rebalancing = !tracked.group.is_empty_or_stable();
        groups.rebalancing_groups += usize::from(tracked.is_rebalancing);
        let previous = mem::replace(&mut tracked.generation, tracked.group.generation());
        if tracked.generation > previous && tracked.group.has_members() && !tracked.group.is_share()
        {
            self.rebalance_count += 1;
        }
    }

    /// Releases the memory charge, deadline and turn of a group that is dropped.
    fn release(&mut self, tracked: &TrackedGroup) {
        self.memory.recharge(&tracked.tenant, tracked.memory_bytes, 0);
        self.register_bytes -= tracked.register_bytes;
        self.deadlines.remove(&tracked.deadline());
        if let Some(turn) = tracked.turn {
            self.queue.remove(&QueuePosition { turn, serial: tracked.serial });
        }
    }

    /// Returns the time of the next tick, in milliseconds of the monotonic clock.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        let first = self.deadlines.first_key_value().map(|(deadline, _)| deadline.at_ms);
        if self.unloaded.is_empty() { first } else { Some(0) }
    }

    /// Completes rebalances that are due, and removes members whose sessions have expired. If that
    /// takes more than a few milliseconds, the rest remains due.
    pub fn tick(&mut self, image: &MetadataImage, now: Now) {
        let mut work = self.drop_unloaded_groups();
        while work < TICK_WORK
            && let Some(first) = self.deadlines.first_entry()
            && first.key().at_ms <= now.elapsed_ms
        {
            let (Deadline { serial, .. }, id) = first.remove_entry();
            work += REGISTER_WORK + id.len() / ID_BYTES_PER_WORK;
            work += self.tick_group(&id, serial, image, now);
        }
    }

    /// Drops as many groups of unloaded shards as fit in a tick. Returns the work done.
    fn drop_unloaded_groups(&mut self) -> usize {
        let mut work = 0;
        while work < TICK_WORK
            && let Some(groups) = self.unloaded.last_mut()
        {
            match groups.pop_first() {
                Some((_, tracked)) => {
                    work += REGISTER_WORK * (1 + tracked.group.member_count());
                    self.release(&tracked);
                }
                None => _ = self.unloaded.pop(),
            }
        }
        work
    }

    /// Runs the tick of a group that has been taken from `deadlines`. Returns the work done.
    fn tick_group(&mut self, id: &GroupId, serial: u64, image: &MetadataImage, now: Now) -> usize {
        let shard = Shard::for_id(id);
        let Some(tracked) = self.tracked_mut(id, serial) else { return 0 };
        tracked.deadline_ms = u64::MAX;
        if self.shards[shard.index()].is_restoring {
            self.postpone(id, serial, now);
            return 0;
        }

        let changes = |groups: &Self| groups.unsaved.get(&shard).map_or(0, BTreeMap::len);
        let previous_changes = changes(self);
        let mut work = 0;
        self.prepare_departures(id);
        self.update(id, now, |group, allowance| {
            work += MEMBER_TICK_WORK * group.member_count();
            match group {
                AnyGroup::Classic(group) => group.tick(now.elapsed_ms),
                AnyGroup::Consumer(group) => work += group.tick(image, allowance, now.elapsed_ms),
                AnyGroup::Share(group) => group.tick(now.elapsed_ms),
            }
            group.downgrade_if_all_classic(image, allowance, now.elapsed_ms);
        });
        work + REGISTER_WORK * (changes(self) - previous_changes)
    }

    /// Notes a group's assignments before an update that may remove members, unless earlier
    /// assignments are still noted or memory is scarce.
    pub(super) fn prepare_departures(&mut self, id: &GroupId) {
        let groups = &mut self.shards[Shard::for_id(id).index()];
        if !groups.is_restoring
            && let Some(tracked) = groups.by_id.get_mut(id)
            && tracked.last_assignments.is_none()
            && !self.memory.is_scarce()
        {
            tracked.last_assignments = LastAssignments::of(&tracked.group);
        }
    }

    /// Returns the last assignments of a group, if it is empty.
    pub(super) fn last_assignments(&self, id: &GroupId) -> Option<&Assignments> {
        let tracked = self.tracked(id).filter(|tracked| !tracked.group.has_members())?;
        Some(&tracked.last_assignments.as_ref()?.assignments)
    }

    /// Returns whether an empty group's last assignments have expired, or `None` if it has none.
    /// They expire at once if memory is scarce.
    pub(crate) fn have_last_assignments_expired(&self, id: &GroupId, now: Now) -> Option<bool> {
        self.last_assignments(id)?;
        let expires_at_ms = self.empty_since_ms(id)? + LAST_ASSIGNMENTS_RETENTION_MS;
        Some(now.time_ms >= expires_at_ms || self.memory.is_scarce())
    }

    /// Returns whether a share group has been empty for `retention_ms`, or is empty while memory is
    /// scarce. Until then, a member that was paused for too long can rejoin: to clients,
    /// `GROUP_ID_NOT_FOUND` is fatal.
    pub(crate) fn has_share_group_expired(
        &self,
        id: &GroupId,
        retention_ms: u64,
        now: Now,
    ) -> bool {
        self.empty_since_ms(id).is_some_and(|since_ms| {
            now.time_ms >= since_ms.saturating_add(retention_ms) || self.memory.is_scarce()
        })
    }

    /// Stops counting the lag in the partitions that an empty group was last assigned.
    pub(crate) fn forget_last_assignments(&mut self, id: &GroupId, now: Now) {
        let shard = Shard::for_id(id);
        if let Some(tracked) = self.shards[shard.index()].by_id.get_mut(id) {
            tracked.last_assignments = None;
            self.update_bookkeeping(shard, id, now);
        }
    }

    /// Moves a group's tick to a time when its shard may be completely restored.
    fn postpone(&mut self, id: &GroupId, serial: u64, now: Now) {
        let deadline_ms = now.elapsed_ms + POSTPONEMENT_MS;
        self.deadlines.insert(Deadline { at_ms: deadline_ms, serial }, id.clone());
        if let Some(tracked) = self.tracked_mut(id, serial) {
            tracked.deadline_ms = deadline_ms;
        }
    }

    /// Returns a group, unless it was unloaded or deleted since it had this serial.
    fn tracked_mut(&mut self, id: &GroupId, serial: u64) -> Option<&mut TrackedGroup> {
        let tracked = self.shards[Shard::for_id(id).index()].by_id.get_mut(id)?;
        (tracked.serial == serial).then_some(tracked)
    }

    /// Returns whether [`start_job`](Self::start_job) has anything to do.
    pub(crate) fn has_queued_jobs(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns the next job for the background assignor. Its outcome must be passed to
    /// [`finish_job`](Self::finish_job) before the next call.
    pub fn start_job(&mut self, image: &MetadataImage) -> Option<AssignmentJob> {
        let (QueuePosition { turn, serial }, id) = self.queue.pop_first()?;
        self.current_turn = turn;
        self.assigning = Some(id.clone());
        let tracked = self.tracked_mut(&id, serial)?;
        tracked.turn = None;
        match &mut tracked.group {
            AnyGroup::Consumer(group) if group.is_queued() => Some(group.start_job(image)),
            _ => None,
        }
    }

    /// Applies the outcome of the latest job.
    pub fn finish_job(&mut self, outcome: AssignmentOutcome, now: Now) {
        let Some(id) = self.assigning.take() else { return };
        self.update(&id, now, |group, allowance| {
            if let AnyGroup::Consumer(group) = group {
                group.finish_job(outcome, allowance, now.elapsed_ms);
            }
        });
    }

    fn tracked(&self, id: &GroupId) -> Option<&TrackedGroup> {
        self.shards[Shard::for_id(id).index()].by_id.get(id).map(|tracked| &**tracked)
    }

    /// Returns a group, if it has or had members.
    pub fn get(&self, id: &GroupId) -> Option<&AnyGroup> {
        self.tracked(id).map(|tracked| &tracked.group)
    }

    /// Returns a group for a change that affects neither its registers, its memory, nor its next
    /// tick.
    pub(super) fn get_untracked(&mut self, id: &GroupId) -> Option<&mut AnyGroup> {
        self.shards[Shard::for_id(id).index()].by_id.get_mut(id).map(|tracked| &mut tracked.group)
    }

    /// Iterates over all groups in id order.
    pub fn iter(&self) -> impl Iterator<Item = (&GroupId, &AnyGroup)> {
        self.iter_after(None)
    }

    /// Iterates in id order over the groups whose ids are greater than `after`, or over all.
    pub(crate) fn iter_after(
        &self,
        after: Option<&str>,
    ) -> impl Iterator<Item = (&GroupId, &AnyGroup)> + use<'_> {
        let after = after.map(|id| GroupId(to_str_bytes(id)));
        let range = (after.as_ref().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let shards = self.shards.iter().filter(|groups| !groups.is_restoring);
        let mut shards: Vec<_> =
            shards.map(|groups| groups.by_id.range::<GroupId, _>(range).peekable()).collect();

        // The shards are merged through a heap that has the next id of each, with its index.
        let heads = shards.iter_mut().enumerate().filter_map(|(index, groups)| {
            let (next, _) = groups.peek()?;
            Some(Reverse((*next, index)))
        });
        let mut heads: BinaryHeap<_> = heads.collect();
        std::iter::from_fn(move || {
            let Reverse((_, index)) = heads.pop()?;
            let (id, tracked) = shards[index].next()?;
            heads.extend(shards[index].peek().map(|(next, _)| Reverse((*next, index))));
            Some((id, &tracked.group))
        })
    }

    /// Returns how often a consumer group with members has begun a new generation or epoch.
    pub(crate) fn rebalance_count(&self) -> u64 {
        self.rebalance_count
    }

    /// Returns the number of groups that are rebalancing.
    pub(crate) fn rebalancing_count(&self) -> usize {
        self.shards.iter().map(|groups| groups.rebalancing_groups).sum()
    }

    /// Returns whether any group of a shard is rebalancing.
    pub(crate) fn is_rebalancing(&self, shard: Shard) -> bool {
        self.shards[shard.index()].rebalancing_groups > 0
    }

    /// Returns when a group became empty, in milliseconds since the Unix epoch. Returns `None` if
    /// it has members or never had any.
    pub(crate) fn empty_since_ms(&self, id: &GroupId) -> Option<u64> {
        self.tracked(id)?.empty_since_ms
    }

    /// Removes a shard's groups and their unsaved changes. The next ticks drop them, which cancels
    /// pending `JoinGroup` and `SyncGroup` responses.
    pub(crate) fn unload_shard(&mut self, shard: Shard) {
        let ShardGroups { by_id, .. } = mem::take(&mut self.shards[shard.index()]);
        if !by_id.is_empty() {
            self.unloaded.push(by_id);
        }
        self.unsaved.remove(&shard);
    }

    /// Removes a group, unless it has members.
    pub fn remove_if_empty(&mut self, id: &GroupId) {
        let shard = Shard::for_id(id);
        if self.get(id).is_some_and(|group| !group.has_members())
            && let Some(mut tracked) = self.shards[shard.index()].by_id.remove(id)
        {
            self.shards[shard.index()].rebalancing_groups -= usize::from(tracked.is_rebalancing);
            self.release(&tracked);
            let mut changes = tracked.group.take_unsaved();
            if tracked.stored.is_some() {
                changes.push(RegisterChange { suffix: String::new(), value: None });
            }
            record_changes(id, changes, shard, &mut self.unsaved);
        }
    }
}
