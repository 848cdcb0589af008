//! The features that clients find. What older programs cannot read is written into a store only when all of its brokers can.

use straum::Command;

use crate::broker::Broker;
use crate::metadata::nodes::TRANSACTIONS;
use crate::metadata::registers::{CommandSink, FEATURES};

impl Broker {
    /// Whether clients may use transactions. Once they may, they always may.
    pub fn offers_transactions(&self) -> bool {
        self.transactions_epoch().is_some()
    }

    /// The number by which clients tell that there are transactions now, and were none before. `None` if not all brokers know them.
    pub fn transactions_epoch(&self) -> Option<i64> {
        if !self.journal.is_shared() {
            return Some(0);
        }
        self.journal.register(FEATURES).map(|(version, _)| version.cast_signed())
    }

    /// Offers transactions if all brokers know them.
    pub(super) fn offer_features(&mut self) {
        let Some(cluster) = &self.cluster else { return };
        let is_due = !self.offers_transactions() && self.does_upkeep();
        if !is_due || !cluster.all_know(TRANSACTIONS, self.now) {
            return;
        }
        let value = TRANSACTIONS.to_string();
        let set =
            Command::Set { name: FEATURES, value: Some(value.as_bytes()), if_version: Some(0) };
        if let Err(refused) = self.journal.change(&[set]) {
            tracing::warn!("there are no transactions yet: {refused}");
        }
    }
}
