//! The groups' allotment of the memory budget, and who may use what is left of it.
//!
//! A request that adds bytes must leave a reserve free. The reserve grows with what the request's
//! tenant and group already use, so the heaviest tenants are rejected first, long before the
//! allotment is full (the dynamic thresholds of Choudhury and Hahne, 1998).

use std::collections::HashMap;

use kafka_protocol::protocol::StrBytes;

/// The memory limit for one group, in bytes. A group is loaded in one step.
const MAX_GROUP_BYTES: usize = 32 * 1024 * 1024;

/// The cost of an allocation beyond its contents, in bytes: the allocator's header and rounding,
/// and a reference count.
const ALLOCATION_BYTES: usize = 48;

/// A tenant must leave this fraction of its own memory free.
const TENANT_RESERVE_DIVISOR: usize = 8;

/// One step of the reserve is this fraction of the allotment. A request must leave one to three
/// steps free for its kind of [`Growth`], and one more step for its group.
const STEP_DIVISOR: usize = 64;

/// A step for a kind of [`Growth`] is at most this multiple of the tenant's memory, so that light
/// tenants can use the reserve.
const MAX_STEP_PER_TENANT_BYTE: usize = 4;

/// The step for a group is at most this multiple of the group's memory.
const MAX_STEP_PER_GROUP_BYTE: usize = 64;

/// The registers of other brokers' groups count up to this multiple of the tenant's memory. Other
/// brokers admit their groups without asking, which must not lock out light tenants here.
const MAX_FOREIGN_PER_TENANT_BYTE: usize = 8;

/// Returns the memory of an allocation of `bytes` bytes.
pub(super) fn allocated_bytes(bytes: usize) -> usize {
    if bytes == 0 { 0 } else { bytes + ALLOCATION_BYTES }
}

/// What a request adds. When memory is scarce, the later kinds are rejected first: each value is
/// the number of steps of the reserve that the request must leave free.
#[derive(Clone, Copy, Debug)]
pub(super) enum Growth {
    ExistingMember = 1,
    NewMember = 2,
    NewGroup = 3,
}

/// The memory that groups use, in total and by tenant.
#[derive(Debug)]
pub struct GroupMemory {
    limit_bytes: usize,
    used_bytes: usize,
    /// The memory of the registers of other brokers' groups, which this broker holds too.
    pub(super) foreign_bytes: usize,
    tenants: HashMap<StrBytes, Tenant>,
}

/// The groups that one principal, or one host of anonymous clients, has started.
#[derive(Debug, Default)]
struct Tenant {
    used_bytes: usize,
    /// The turn of its last group in the queue of the background assignor.
    last_turn: u64,
}

impl GroupMemory {
    pub(super) fn new(limit_bytes: usize) -> Self {
        Self { limit_bytes, used_bytes: 0, foreign_bytes: 0, tenants: HashMap::new() }
    }

    /// Returns the groups' allotment of the memory budget, in bytes.
    pub fn limit_bytes(&self) -> usize {
        self.limit_bytes
    }

    /// Returns the memory of all loaded groups and their registers, in bytes. It exceeds the limit
    /// only after groups were loaded that had been admitted under another limit or by other
    /// brokers.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes
    }

    /// Returns whether three quarters of the allotment are in use, so that the heaviest tenant may
    /// soon be rejected.
    pub(crate) fn is_scarce(&self) -> bool {
        self.used_bytes > self.limit_bytes / 4 * 3
    }

    /// Replaces a tenant's charge of `old_bytes` with one of `new_bytes`.
    pub(super) fn recharge(&mut self, tenant: &StrBytes, old_bytes: usize, new_bytes: usize) {
        if old_bytes == new_bytes {
            return;
        }
        self.used_bytes = self.used_bytes - old_bytes + new_bytes;
        let used_bytes = &mut self.tenants.entry(tenant.clone()).or_default().used_bytes;
        *used_bytes = *used_bytes - old_bytes + new_bytes;
        if *used_bytes == 0 {
            self.tenants.remove(tenant);
        }
    }

    /// Returns a tenant's next turn after `current_turn`. Tenants alternate, however many groups
    /// each has waiting.
    pub(super) fn next_turn(&mut self, tenant: &StrBytes, current_turn: u64) -> u64 {
        let Some(tenant) = self.tenants.get_mut(tenant) else { return current_turn };
        tenant.last_turn = tenant.last_turn.max(current_turn) + 1;
        tenant.last_turn
    }

    /// Returns the allowance of a tenant's group that uses `group_bytes`.
    pub(super) fn allowance(&self, tenant: &StrBytes, group_bytes: usize) -> Allowance {
        Allowance {
            limit_bytes: self.limit_bytes,
            used_bytes: self.used_bytes,
            foreign_bytes: self.foreign_bytes,
            tenant_bytes: self.tenants.get(tenant).map_or(0, |tenant| tenant.used_bytes),
            group_bytes,
            max_members: super::MAX_MEMBERS,
        }
    }
}

/// How much one group may grow.
#[derive(Clone, Copy, Debug)]
pub(super) struct Allowance {
    limit_bytes: usize,
    used_bytes: usize,
    foreign_bytes: usize,
    tenant_bytes: usize,
    group_bytes: usize,
    pub(super) max_members: usize,
}

impl Allowance {
    /// Returns whether something that uses `old_bytes` may use `new_bytes` instead.
    pub(super) fn admits(self, old_bytes: usize, new_bytes: usize, growth: Growth) -> bool {
        let Self { limit_bytes, used_bytes, foreign_bytes, tenant_bytes, group_bytes, .. } =
            self.after_adding(new_bytes.saturating_sub(old_bytes));
        let step_bytes = limit_bytes / STEP_DIVISOR;
        let for_tenant = tenant_bytes / TENANT_RESERVE_DIVISOR;
        let for_other_brokers = foreign_bytes.min(MAX_FOREIGN_PER_TENANT_BYTE * tenant_bytes);
        let for_growth = step_bytes.min(MAX_STEP_PER_TENANT_BYTE * tenant_bytes) * growth as usize;
        let for_group = step_bytes.min(MAX_STEP_PER_GROUP_BYTE * group_bytes);
        let reserve_bytes = for_tenant + for_other_brokers + for_growth + for_group;

        let fits = group_bytes <= MAX_GROUP_BYTES && used_bytes + reserve_bytes <= limit_bytes;
        new_bytes <= old_bytes || fits
    }

    /// Limits the number of members.
    pub(super) fn with_max_members(self, max_members: usize) -> Self {
        Self { max_members, ..self }
    }

    /// Returns what is left once the group has freed `bytes`.
    pub(super) fn after_freeing(self, bytes: usize) -> Self {
        Self {
            used_bytes: self.used_bytes.saturating_sub(bytes),
            tenant_bytes: self.tenant_bytes.saturating_sub(bytes),
            group_bytes: self.group_bytes.saturating_sub(bytes),
            ..self
        }
    }

    /// Returns what is left once the group has grown by `bytes`.
    pub(super) fn after_adding(self, bytes: usize) -> Self {
        Self {
            used_bytes: self.used_bytes + bytes,
            tenant_bytes: self.tenant_bytes + bytes,
            group_bytes: self.group_bytes + bytes,
            ..self
        }
    }
}
