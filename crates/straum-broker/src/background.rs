//! The tasks that run without a request: the log cleaner, and the timeouts of transactions and of
//! share groups. Like handlers, they change the state only by proposing write batches.

pub mod cleaner;
pub mod share_groups;
pub mod transactions;

use std::path::PathBuf;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::sleep;
use tracing::error;

use self::cleaner::{compaction, producers, retention};
use crate::broker::handle::BrokerHandle;
use crate::metrics::Metrics;

/// The pause before a task that has panicked is restarted.
const RESTART_PAUSE: Duration = Duration::from_secs(10);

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
    let inputs = (broker.clone(), metrics.clone());
    supervise(runtime, "retention", broker.clone(), retention::run_retention);
    supervise(runtime, "transaction timeouts", broker.clone(), transactions::enforce_timeouts);
    supervise(runtime, "producer expiration", inputs.clone(), |(broker, metrics)| {
        producers::run_expiration(broker, metrics)
    });
    supervise(runtime, "share groups", inputs.clone(), |(broker, metrics)| {
        share_groups::run_maintenance(broker, metrics)
    });
    if let Some(temp_dir) = compaction_dir {
        supervise(runtime, "compaction", inputs, move |(broker, metrics)| {
            compaction::run_compactor(broker, metrics, temp_dir.clone())
        });
    }
}

/// Spawns `task` with a clone of `inputs`, and spawns it again whenever it panics.
///
/// The task must keep its progress in the journal, as it must to survive a crash. Stopping the broker
/// instead would let a bug that some stored data triggers take down every broker of the cluster.
pub(crate) fn supervise<I, F>(
    runtime: &Handle,
    name: &'static str,
    inputs: I,
    task: impl Fn(I) -> F + Send + 'static,
) where
    I: Clone + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    runtime.spawn(async move {
        loop {
            let attempt = tokio::spawn(task(inputs.clone()));
            match attempt.await {
                Err(error) if error.is_panic() => {
                    error!(task = name, %error, "a background task has hit a bug; restarting it");
                    sleep(RESTART_PAUSE).await;
                }
                _ => return,
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn task_is_restarted_after_each_panic_but_not_after_it_has_finished() {
        let (sender, mut started) = mpsc::unbounded_channel();
        let attempts = AtomicU32::new(0);

        supervise(&Handle::current(), "test", sender, move |sender| {
            let attempt = attempts.fetch_add(1, Ordering::Relaxed);
            async move {
                sender.send(attempt).unwrap();
                assert!(attempt >= 2, "an injected bug");
            }
        });

        for expected in [Some(0), Some(1), Some(2), None] {
            assert_eq!(started.recv().await, expected);
        }
    }
}
