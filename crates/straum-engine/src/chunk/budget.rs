//! The number of bytes that may still be read, by a request and of one log.

/// The number of bytes that a request may still read, over all its logs.
///
/// A record costs its own bytes and those that its reader adds to it. Only the first record of all may cost more than
/// is left; nothing is left after it.
#[derive(Clone, Debug)]
pub struct Budget {
    left_bytes: u64,
    overhead_bytes: u64,
    /// Whether nothing has been read yet.
    is_untouched: bool,
}

impl Budget {
    /// A budget of `max_bytes`, for a reader that adds `overhead_bytes` to each record.
    pub fn new(max_bytes: u64, overhead_bytes: u64) -> Self {
        Self { left_bytes: max_bytes, overhead_bytes, is_untouched: true }
    }

    /// The bytes that are left.
    pub fn left_bytes(&self) -> u64 {
        self.left_bytes
    }

    /// The part of the budget that one log may use.
    pub(crate) fn for_log(&self, max_bytes: u64) -> LogBudget {
        LogBudget {
            left_bytes: self.left_bytes.min(max_bytes),
            spent_bytes: 0,
            overhead_bytes: self.overhead_bytes,
            first: self.is_untouched,
        }
    }

    /// Takes bytes that were read off the budget.
    pub(crate) fn spend(&mut self, bytes: u64) {
        self.left_bytes = self.left_bytes.saturating_sub(bytes);
        self.is_untouched = false;
    }
}

/// The number of bytes that may still be read of one log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogBudget {
    /// 0 once a record was not allowed.
    left_bytes: u64,
    /// The cost of all records that were allowed.
    spent_bytes: u64,
    overhead_bytes: u64,
    /// Whether the next record is allowed whatever it costs.
    first: bool,
}

impl LogBudget {
    /// A budget that allows all records.
    pub(crate) fn unlimited() -> Self {
        Self { left_bytes: u64::MAX, spent_bytes: 0, overhead_bytes: 0, first: true }
    }

    #[cfg(test)]
    pub(crate) fn with_first(max_bytes: u64, overhead_bytes: u64) -> Self {
        Self { left_bytes: max_bytes, spent_bytes: 0, overhead_bytes, first: true }
    }

    #[cfg(test)]
    pub(crate) fn strict(max_bytes: u64, overhead_bytes: u64) -> Self {
        Self { left_bytes: max_bytes, spent_bytes: 0, overhead_bytes, first: false }
    }

    pub(crate) fn left_bytes(&self) -> u64 {
        self.left_bytes
    }

    pub(crate) fn spent_bytes(&self) -> u64 {
        self.spent_bytes
    }

    /// The largest cost of this many records and bytes, as far as the budget allows it.
    pub(crate) fn at_most(&self, records: u64, bytes: u64) -> u64 {
        self.left_bytes.min(bytes.saturating_add(records.saturating_mul(self.overhead_bytes)))
    }

    /// Whether no record is allowed any more, however small.
    pub(crate) fn is_spent(&self) -> bool {
        !self.first && self.left_bytes < self.overhead_bytes.max(1)
    }

    /// Pays for a record, if the budget allows it. If not, nothing is allowed any more.
    pub(crate) fn take(&mut self, bytes: u64) -> bool {
        let cost = bytes + self.overhead_bytes;
        let allowed = cost <= self.left_bytes || self.first;
        self.first = false;
        self.left_bytes = if allowed { self.left_bytes.saturating_sub(cost) } else { 0 };
        self.spent_bytes += if allowed { cost } else { 0 };
        allowed
    }

    /// Pays for several records, if the budget allows all of them.
    pub(crate) fn takes_all(&mut self, records: u64, bytes: u64) -> bool {
        let cost = bytes + records * self.overhead_bytes;
        if cost > self.left_bytes || records == 0 {
            return false;
        }
        self.first = false;
        self.left_bytes -= cost;
        self.spent_bytes += cost;
        true
    }
}
