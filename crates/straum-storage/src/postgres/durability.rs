//! Reports how durable the database's commits are (rule 7).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::connection::{Database, Lane, PostgresError, only_row};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The settings and the state of the primary that determine what a commit survives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Durability {
    /// The server's version.
    pub version: String,
    /// The setting `fsync`.
    pub(crate) has_fsync: bool,
    /// The setting `synchronous_standby_names`.
    pub standby_names: String,
    /// The number of connected synchronous standbys; `None` if the role lacks `pg_monitor`.
    pub standbys: Option<i64>,
    /// The timeline, which changes with every promotion.
    pub(crate) timeline: i32,
    /// Whether the server has a logical replication slot, in any database.
    pub(crate) has_logical_slot: bool,
}

impl Durability {
    /// Returns what an operator should know, if anything.
    pub fn warning(&self) -> Option<&'static str> {
        if !self.has_fsync {
            Some("fsync is off, so a power loss loses acknowledged records; set fsync = on")
        } else if self.standby_names.is_empty() {
            Some(
                "synchronous_standby_names is empty, so a failover can lose acknowledged records, \
                 unless the storage below PostgreSQL is replicated",
            )
        } else if self.standbys == Some(0) {
            Some("no synchronous standby is connected, so brokers cannot serve clients")
        } else {
            (self.has_logical_slot && self.standby_names.contains('*')).then_some(
                "the * in synchronous_standby_names lets a logical replication client confirm \
                 commits, so a failover can lose acknowledged records; name the standbys instead",
            )
        }
    }
}

impl Database {
    /// Reads the primary's durability. This does not wait for a standby.
    ///
    /// # Errors
    /// Fails if the statement fails.
    pub async fn read_durability(&self) -> Result<Durability, PostgresError> {
        let statement = "
            SELECT current_setting('server_version'), current_setting('fsync')::boolean,
                current_setting('synchronous_standby_names'),
                (SELECT CASE WHEN count(*) = count(sync_state)
                    THEN count(*) FILTER (WHERE sync_state IN ('sync', 'quorum')) END
                 FROM pg_stat_replication),
                ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer,
                EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'logical')";
        let row = only_row(self.query(Lane::Maintenance, statement, &[]).await?)?;
        Ok(Durability {
            version: row.try_get(0)?,
            has_fsync: row.try_get(1)?,
            standby_names: row.try_get(2)?,
            standbys: row.try_get(3)?,
            timeline: row.try_get(4)?,
            has_logical_slot: row.try_get(5)?,
        })
    }

    /// Keeps the durability metrics current, and logs every change. Never returns.
    pub async fn monitor_durability(self: Arc<Self>) {
        let mut previous = None;
        loop {
            // The journal's own statements log an outage.
            if let Ok(current) = self.read_durability().await
                && previous.as_ref() != Some(&current)
            {
                self.report_durability(&current);
                previous = Some(current);
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn report_durability(&self, durability: &Durability) {
        let Durability { version, has_fsync, standby_names, standbys, timeline, .. } = durability;
        tracing::info!(
            version,
            timeline,
            fsync = has_fsync,
            synchronous_standby_names = standby_names,
            synchronous_standbys = %standbys.map_or("unknown".into(), |count| count.to_string()),
            "using a PostgreSQL primary"
        );
        if let Some(reason) = durability.warning() {
            tracing::warn!(reason, "PostgreSQL is not set up for a safe failover");
        }
        let is_synchronous = !standby_names.is_empty();
        self.metrics.set_postgres_durability(*has_fsync, is_synchronous, *standbys, *timeline);
    }
}
