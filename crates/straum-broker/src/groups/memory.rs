//! The groups' share of the memory budget, and who may use what is left of it.
//!
//! A request that adds bytes must leave a reserve free. The reserve grows with what its tenant and
//! its group already use, so the heaviest are rejected first, long before the share is full (the
//! dynamic thresholds of Choudhury and Hahne, 1998).

use std::collections::HashMap;

use kafka_protocol::protocol::StrBytes;

/// The memory limit for one group, in bytes. A group is loaded in one step.
const MAX_GROUP_BYTES: usize = 32 * 1024 * 1024;

/// The cost of an allocation beyond its contents, in bytes: the allocator's header and rounding,
/// and a reference count.
const ALLOCATION_BYTES: usize = 48;

/// Returns the memory of an allocation of `bytes` bytes.
pub(super) fn allocated_bytes(bytes: usize) -> usize {
    if bytes == 0 { 0 } else { bytes + ALLOCATION_BYTES }
}

/// What a request adds. When memory is scarce, the later kinds are rejected first.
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

    /// Returns the groups' share of the memory budget, in bytes.
    pub fn limit_bytes(&self) -> usize {
        self.limit_bytes
    }

    /// Returns the memory of all loaded groups and their registers, in bytes. It exceeds the limit
    /// only after groups were loaded that had been admitted under another limit or by other
    /// brokers.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes
    }

    /// Returns whether the heaviest tenant may soon be rejected.
    pub fn is_scarce(&self) -> bool {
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
        let step_bytes = limit_bytes / 64;
        // Other brokers admit their groups without asking, which must not lock out light tenants.
        let reserve_bytes = tenant_bytes / 8
            + foreign_bytes.min(8 * tenant_bytes)
            + step_bytes.min(4 * tenant_bytes) * growth as usize
            + step_bytes.min(64 * group_bytes);
        new_bytes <= old_bytes
            || group_bytes <= MAX_GROUP_BYTES && used_bytes + reserve_bytes <= limit_bytes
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
