//! Identifies the records of aborted transactions as consumers do: from the list of aborted
//! transactions and the control batches.

use std::collections::HashSet;

use straum_engine::{AbortedTransaction, Payload};

use crate::batch::{base_offset, is_control, transactional_producer_id};

/// Detects the batches of aborted transactions while a log is scanned in offset order.
#[derive(Debug)]
pub struct AbortedBatchFilter {
    /// The aborted transactions that start later in the log, in descending offset order.
    upcoming: Vec<AbortedTransaction>,
    /// The producer ids of the aborted transactions that are open at the current offset.
    open: HashSet<u64>,
}

impl AbortedBatchFilter {
    /// Creates a filter positioned before the first record.
    pub fn new(mut transactions: Vec<AbortedTransaction>) -> Self {
        transactions
            .sort_unstable_by_key(|transaction| std::cmp::Reverse(transaction.first_offset));
        Self { upcoming: transactions, open: HashSet::new() }
    }

    /// Advances to the next batch and returns whether it belongs to an aborted transaction.
    pub fn is_aborted(&mut self, payload: &Payload<'_>) -> bool {
        if self.upcoming.is_empty() && self.open.is_empty() {
            return false;
        }
        let offset = base_offset(payload);
        while let Some(started) = self.upcoming.pop_if(|next| next.first_offset <= offset) {
            self.open.insert(started.producer);
        }
        let Some(producer) = transactional_producer_id(payload.bytes) else { return false };
        if is_control(payload.bytes) {
            self.open.remove(&producer)
        } else {
            self.open.contains(&producer)
        }
    }
}
