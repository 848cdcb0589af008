//! Byte budgets for reads, per request and per log.

/// The number of bytes that a request may still read, across all of its logs.
///
/// Each payload costs its size plus a fixed overhead. Only the very first payload may exceed the
/// budget, and doing so exhausts it.
#[derive(Clone, Debug)]
pub struct ReadBudget {
    remaining_bytes: u64,
    overhead_bytes: u64,
    /// Whether nothing has been read yet.
    is_unused: bool,
}

impl ReadBudget {
    /// Creates a budget of `max_bytes` that charges `overhead_bytes` extra for each payload.
    pub fn new(max_bytes: u64, overhead_bytes: u64) -> Self {
        Self { remaining_bytes: max_bytes, overhead_bytes, is_unused: true }
    }

    /// Returns the remaining budget.
    pub fn remaining_bytes(&self) -> u64 {
        self.remaining_bytes
    }

    /// Returns the portion of the budget that one log may use.
    pub(crate) fn for_log(&self, max_bytes: u64) -> LogBudget {
        LogBudget {
            remaining_bytes: self.remaining_bytes.min(max_bytes),
            spent_bytes: 0,
            overhead_bytes: self.overhead_bytes,
            allows_oversized: self.is_unused,
        }
    }

    /// Deducts bytes that were read.
    pub(crate) fn spend(&mut self, bytes: u64) {
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes);
        self.is_unused = false;
    }
}

/// The number of bytes that may still be read from one log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogBudget {
    /// Drops to 0 as soon as a payload does not fit.
    remaining_bytes: u64,
    /// The total cost of the admitted payloads.
    spent_bytes: u64,
    overhead_bytes: u64,
    /// Whether the next payload is admitted regardless of its cost.
    allows_oversized: bool,
}

impl LogBudget {
    /// Creates a budget that admits every payload.
    pub(crate) fn unlimited() -> Self {
        Self {
            remaining_bytes: u64::MAX,
            spent_bytes: 0,
            overhead_bytes: 0,
            allows_oversized: true,
        }
    }

    #[cfg(test)]
    pub(crate) fn lenient(max_bytes: u64, overhead_bytes: u64) -> Self {
        Self { remaining_bytes: max_bytes, spent_bytes: 0, overhead_bytes, allows_oversized: true }
    }

    #[cfg(test)]
    pub(crate) fn strict(max_bytes: u64, overhead_bytes: u64) -> Self {
        Self { remaining_bytes: max_bytes, spent_bytes: 0, overhead_bytes, allows_oversized: false }
    }

    pub(crate) fn remaining_bytes(&self) -> u64 {
        self.remaining_bytes
    }

    pub(crate) fn spent_bytes(&self) -> u64 {
        self.spent_bytes
    }

    /// Lowers the budget to the cost of `payloads` payloads that total `bytes`, if it is higher.
    pub(crate) fn limit_to(&mut self, payloads: u64, bytes: u64) {
        let cost = bytes.saturating_add(payloads.saturating_mul(self.overhead_bytes));
        self.remaining_bytes = self.remaining_bytes.min(cost);
    }

    /// Returns whether no further payload fits, however small.
    pub(crate) fn is_exhausted(&self) -> bool {
        !self.allows_oversized && self.remaining_bytes < self.overhead_bytes.max(1)
    }

    /// Charges for one payload if it fits. Otherwise, exhausts the budget and returns `false`.
    pub(crate) fn try_charge(&mut self, bytes: u64) -> bool {
        let cost = bytes + self.overhead_bytes;
        let allowed = cost <= self.remaining_bytes || self.allows_oversized;
        self.allows_oversized = false;
        self.remaining_bytes = if allowed { self.remaining_bytes.saturating_sub(cost) } else { 0 };
        self.spent_bytes += if allowed { cost } else { 0 };
        allowed
    }

    /// Charges for several payloads if all of them fit.
    pub(crate) fn try_charge_all(&mut self, payloads: u64, bytes: u64) -> bool {
        let cost = bytes + payloads * self.overhead_bytes;
        if cost > self.remaining_bytes || payloads == 0 {
            return false;
        }
        self.allows_oversized = false;
        self.remaining_bytes -= cost;
        self.spent_bytes += cost;
        true
    }
}
