//! Reads consumer lag from the broker's thread, in short jobs.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::broker::handle::{BrokerError, BrokerHandle};
use crate::groups::lag::{LagScan, PartitionLag};

impl BrokerHandle {
    /// Reads the next page of a scan. Returns it with the scan.
    ///
    /// # Errors
    /// Fails if the broker has stopped.
    pub async fn read_lag_page(
        &self,
        mut scan: LagScan,
    ) -> Result<(Vec<PartitionLag>, LagScan), BrokerError> {
        scan.prepare_page(&self.image());
        let page = self.read_local(|broker| {
            let lags = scan.read_page(broker.coordinator(), broker.engine(), broker.image());
            (lags, scan)
        });
        page.await
    }

    /// Returns the total lag of each group that this broker coordinates, in records, by group id.
    /// Nothing is authorized.
    ///
    /// # Errors
    /// Fails if the broker has stopped.
    pub async fn group_lags(&self) -> Result<BTreeMap<Arc<str>, u64>, BrokerError> {
        let (mut totals, mut scan) = (BTreeMap::new(), LagScan::default());
        while !scan.is_complete() {
            let (lags, rest) = self.read_lag_page(scan).await?;
            for PartitionLag { group, lag, .. } in lags {
                *totals.entry(group).or_default() += lag;
            }
            scan = rest;
        }
        Ok(totals)
    }
}
