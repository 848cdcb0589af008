//! The tasks that run without a request: the log cleaner, and the timeouts of transactions and of
//! share groups. Like handlers, they change the state only by proposing write batches.

pub mod cleaner;
pub mod share_groups;
pub mod transactions;

use std::path::PathBuf;

use tokio::runtime::Handle;

use self::cleaner::{compaction, producers, retention};
use crate::broker::handle::BrokerHandle;
use crate::metrics::Metrics;

/// Starts all background tasks on `runtime`. They run until the broker or the runtime stops.
///
/// Compaction creates its temporary files in `compaction_dir`. With `None`, this broker compacts
/// nothing.
pub fn start(
    runtime: &Handle,
    broker: &BrokerHandle,
    metrics: &Metrics,
    compaction_dir: Option<PathBuf>,
) {
    runtime.spawn(retention::run_retention(broker.clone()));
    runtime.spawn(producers::run_expiration(broker.clone(), metrics.clone()));
    runtime.spawn(transactions::enforce_timeouts(broker.clone()));
    runtime.spawn(share_groups::run_maintenance(broker.clone(), metrics.clone()));
    if let Some(temp_dir) = compaction_dir {
        runtime.spawn(compaction::run_compactor(broker.clone(), metrics.clone(), temp_dir));
    }
}
