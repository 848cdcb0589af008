//! What a broker knows about the health of its storage: whether it can write, and which files are
//! corrupt. This module logs changes, and supplies the metrics and the console.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use straum_engine::ReadError;

/// The interval between log lines about the same corrupt file. It is also how long the console's
/// banner shows a log line.
const CORRUPTION_LOG_INTERVAL: Duration = Duration::from_mins(10);

/// The health of a broker's storage. Any thread may read or update it.
#[derive(Debug, Default)]
pub struct StorageHealth(Mutex<HealthState>);

#[derive(Debug, Default)]
struct HealthState {
    write_failure: Option<String>,
    corrupt_reads: u64,
    /// When each corrupt file was last logged.
    logged_at: HashMap<String, Instant>,
}

impl StorageHealth {
    fn lock(&self) -> MutexGuard<'_, HealthState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns why the broker cannot append records, or `None` if it can.
    pub fn write_failure(&self) -> Option<String> {
        self.lock().write_failure.clone()
    }

    /// Returns the number of reads that have met a corrupt, truncated or missing file.
    pub fn corrupt_reads(&self) -> u64 {
        self.lock().corrupt_reads
    }

    /// Records why the broker cannot append records, or that it can. Logs each change.
    pub(super) fn set_write_failure(&self, failure: Option<&str>) {
        let mut state = self.lock();
        if state.write_failure.as_deref() == failure {
            return;
        }
        state.write_failure = failure.map(str::to_owned);
        if let Some(reason) = failure {
            tracing::error!(%reason, "broker cannot write; rejecting produce requests");
        } else {
            tracing::info!("broker can write again");
        }
    }

    /// Counts and logs a read error if it is corruption, and returns whether it is. The caller must
    /// log any other error.
    pub(crate) fn report_corruption(&self, error: &ReadError) -> bool {
        if !error.is_corruption() {
            return false;
        }
        let mut state = self.lock();
        let file = error.file();
        state.corrupt_reads += 1;
        state.logged_at.retain(|_, logged_at| logged_at.elapsed() < CORRUPTION_LOG_INTERVAL);
        if !state.logged_at.contains_key(file) {
            state.logged_at.insert(file.into(), Instant::now());
            tracing::error!(
                %file,
                %error,
                "stored data is corrupt or missing; run `straum storage verify` to list the \
                 affected records"
            );
        }
        true
    }
}
