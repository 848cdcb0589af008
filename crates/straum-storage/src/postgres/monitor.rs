//! Watches a broker's database in the background, and reports to the log, the metrics and the status.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use straum_protocol::status::DatabaseStatus;
use tokio::time::{Instant, sleep};

use super::connection::Database;
use super::durability::Durability;
use super::error::{Cause, PostgresError};
use super::hosts::{NO_BACKEND, TIMELINE};
use crate::metrics::PostgresGauges;

/// The interval between reads of the durability. Their responses also show that the server is alive.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The interval between reads of the [`Details`], and between tests of a new connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// For how long a password that cannot change may be rejected. A standby that was just promoted, or
/// a pooler, can reject a valid password for a moment.
const MAX_REJECTION_TIME: Duration = Duration::from_secs(20);

const SIZE: &str = "SELECT pg_database_size(current_database())";

/// What is too costly to read at every poll.
#[derive(Default)]
struct Details {
    /// `None` before the first read.
    read_at: Option<Instant>,
    /// The generation of the connections at that time.
    generation: u64,
    /// The timeline, which changes with every promotion.
    timeline: Option<i32>,
    size_bytes: Option<i64>,
    warnings: Vec<String>,
}

/// What the monitor has last reported.
#[derive(Default)]
struct Report {
    durability: Option<Durability>,
    details: Details,
}

impl Database {
    /// Keeps the [diagnosis](Self::diagnosis), the [status](Self::status), the metrics and the
    /// reserve of disk space current, and logs every change. Never returns.
    pub async fn monitor(self: Arc<Self>) {
        tokio::join!(
            self.poll_primary(),
            self.test_logins(),
            self.log_diagnoses(),
            self.keep_reserve()
        );
    }

    /// Resolves once only a restart can help: the server keeps rejecting connections that the broker
    /// needs, and the password is not in a file.
    pub async fn wait_for_stale_password(&self) {
        let mut rejected_for = Duration::ZERO;
        while rejected_for < MAX_REJECTION_TIME {
            sleep(POLL_INTERVAL).await;
            if self.config.has_fixed_password() && self.health.has_failure(Cause::Credentials) {
                rejected_for += POLL_INTERVAL;
            } else {
                rejected_for = Duration::ZERO;
            }
        }
    }

    async fn log_diagnoses(&self) {
        let mut logged_cause = None;
        loop {
            sleep(POLL_INTERVAL).await;
            let diagnosis = self.diagnosis();
            let cause = diagnosis.as_ref().map(|diagnosis| diagnosis.cause.clone());
            match diagnosis {
                _ if cause == logged_cause => {}
                Some(diagnosis) => tracing::warn!(%diagnosis, "the database has a problem"),
                None => tracing::info!("the database has recovered"),
            }
            logged_cause = cause;
        }
    }

    /// Finds outdated credentials while the open connections still work.
    async fn test_logins(&self) {
        let mut interval = CHECK_INTERVAL;
        loop {
            sleep(interval).await;
            let error = self.connect(NO_BACKEND).await.err();
            let error =
                error.filter(|error| [Cause::Credentials, Cause::Tls].contains(&error.cause()));
            interval = if error.is_some() { POLL_INTERVAL } else { CHECK_INTERVAL };
            self.health.set_login_failure(error.map(|error| error.diagnose()));
        }
    }

    async fn poll_primary(&self) {
        let mut report = Report::default();
        loop {
            self.update_report(&mut report).await.ok(); // A failure becomes the diagnosis.
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn update_report(&self, report: &mut Report) -> Result<(), PostgresError> {
        let durability = self.read_durability().await?;
        let has_changed = report.durability.as_ref() != Some(&durability);
        let old = &report.details;
        let is_due = old.read_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL);
        if has_changed || is_due || old.generation != self.generation.load(Ordering::Relaxed) {
            let details = self.read_details(&durability).await?;
            if has_changed || details.timeline != old.timeline {
                self.log_primary(&durability, details.timeline);
            }
            for reason in details.warnings.iter().filter(|new| !old.warnings.contains(new)) {
                tracing::warn!(reason, "a setting of PostgreSQL needs attention");
            }
            self.publish(&durability, &details);
            *report = Report { durability: Some(durability), details };
        }
        Ok(())
    }

    async fn read_details(&self, durability: &Durability) -> Result<Details, PostgresError> {
        Ok(Details {
            read_at: Some(Instant::now()),
            generation: self.generation.load(Ordering::Relaxed),
            timeline: self.read_optional(TIMELINE).await?,
            size_bytes: self.read_optional(SIZE).await?,
            warnings: durability.warning().into_iter().chain(self.read_warnings().await?).collect(),
        })
    }

    fn log_primary(&self, durability: &Durability, timeline: Option<i32>) {
        let Durability { version, has_fsync, standby_names, standbys, .. } = durability;
        tracing::info!(
            host = self.primary_name(),
            version,
            timeline,
            fsync = has_fsync,
            synchronous_standby_names = standby_names,
            synchronous_standbys = %standbys.map_or("unknown".into(), |count| count.to_string()),
            "using a PostgreSQL primary"
        );
    }

    fn publish(&self, durability: &Durability, details: &Details) {
        let Durability { has_durable_storage, has_fsync, standbys, .. } = *durability;
        let has_standby_names = !durability.standby_names.is_empty();
        self.metrics.set_postgres_gauges(PostgresGauges {
            is_flushed: has_fsync || has_durable_storage,
            is_synchronous: has_standby_names || has_durable_storage,
            standbys: standbys.filter(|_| has_standby_names || !has_durable_storage),
            timeline: details.timeline,
            size_bytes: details.size_bytes,
        });
        self.health.set_status(DatabaseStatus {
            primary: self.primary_name(),
            version: durability.version.clone(),
            replication: durability.replication(),
            synchronous_standbys: standbys,
            size_bytes: details.size_bytes,
            warnings: details.warnings.clone(),
            ..DatabaseStatus::default()
        });
    }
}
