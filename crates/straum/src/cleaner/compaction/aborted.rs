//! Identifies the records of aborted transactions as consumers do: from the list of aborted
//! transactions and the control batches.

use std::collections::HashSet;

use straum_engine::{AbortedTransaction, Record};

use crate::protocol::batch::{base_offset, is_control, transactional_producer};

/// The aborted transactions in a range of a log that is scanned in order.
#[derive(Debug)]
pub struct Aborted {
    /// The ones that have not begun yet, the next one last.
    to_come: Vec<AbortedTransaction>,
    /// The producers of those that have begun and have not ended.
    open: HashSet<u64>,
}

impl Aborted {
    /// Starts before the first record.
    pub fn new(mut all: Vec<AbortedTransaction>) -> Self {
        all.sort_unstable_by_key(|transaction| std::cmp::Reverse(transaction.first_offset));
        Self { to_come: all, open: HashSet::new() }
    }

    /// Whether the next batch belongs to an aborted transaction.
    pub fn has(&mut self, stored: &Record<'_>) -> bool {
        if self.to_come.is_empty() && self.open.is_empty() {
            return false;
        }
        let offset = base_offset(stored);
        while let Some(begun) = self.to_come.pop_if(|next| next.first_offset <= offset) {
            self.open.insert(begun.producer);
        }
        let Some(producer) = transactional_producer(stored.bytes) else { return false };
        if is_control(stored.bytes) {
            self.open.remove(&producer)
        } else {
            self.open.contains(&producer)
        }
    }
}
