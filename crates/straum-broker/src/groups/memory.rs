//! The groups' allotment of the memory budget, and who may use what is left of it.
//!
//! One tenant may take seven eighths of the allotment, in one group or in many, so that other
//! tenants can still start groups.

use std::collections::HashMap;

use kafka_protocol::protocol::StrBytes;

/// The cost of an allocation beyond its contents, in bytes: the allocator's header and rounding,
/// and a reference count.
const ALLOCATION_BYTES: usize = 48;

/// A tenant must leave this fraction of the allotment to other tenants.
const RESERVE_DIVISOR: usize = 8;

/// A tenant may take this fraction of the allotment however large the groups of other brokers are.
/// Those brokers admit their groups without asking, which must not lock out every tenant here.
const MIN_TENANT_DIVISOR: usize = 16;

/// Returns the memory of an allocation of `bytes` bytes.
pub(super) fn allocated_bytes(bytes: usize) -> usize {
    if bytes == 0 { 0 } else { bytes + ALLOCATION_BYTES }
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

    /// Returns whether three quarters of the allotment are in use, so that a tenant may soon
    /// be rejected.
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

    /// Returns the allowance of a tenant's groups. The registers of other brokers' groups count as
    /// the tenant's own, since this broker does not know whose they are.
    pub(super) fn allowance(&self, tenant: &StrBytes) -> Allowance {
        let tenant_bytes = self.tenants.get(tenant).map_or(0, |tenant| tenant.used_bytes);
        let others_bytes = self.used_bytes - tenant_bytes;
        let unavailable_bytes = self.limit_bytes / RESERVE_DIVISOR + self.foreign_bytes;
        let available_bytes = self.limit_bytes.saturating_sub(unavailable_bytes);
        let tenant_limit_bytes = available_bytes.max(self.limit_bytes / MIN_TENANT_DIVISOR);
        Allowance {
            limit_bytes: tenant_limit_bytes.min(self.limit_bytes.saturating_sub(others_bytes)),
            used_bytes: tenant_bytes,
            max_members: super::MAX_MEMBERS,
        }
    }
}

/// How much one group may grow.
#[derive(Clone, Copy, Debug)]
pub(super) struct Allowance {
    /// The memory that all groups of the group's tenant may use.
    limit_bytes: usize,
    /// The memory that those groups use.
    used_bytes: usize,
    pub(super) max_members: usize,
}

impl Allowance {
    /// Returns whether something that uses `old_bytes` may use `new_bytes` instead.
    pub(super) fn admits(self, old_bytes: usize, new_bytes: usize) -> bool {
        new_bytes <= old_bytes || self.used_bytes + (new_bytes - old_bytes) <= self.limit_bytes
    }

    /// Limits the number of members.
    pub(super) fn with_max_members(self, max_members: usize) -> Self {
        Self { max_members, ..self }
    }

    /// Returns what is left once the group has freed `bytes`.
    pub(super) fn after_freeing(self, bytes: usize) -> Self {
        Self { used_bytes: self.used_bytes.saturating_sub(bytes), ..self }
    }

    /// Returns what is left once the group has grown by `bytes`.
    pub(super) fn after_adding(self, bytes: usize) -> Self {
        Self { used_bytes: self.used_bytes + bytes, ..self }
    }
}
