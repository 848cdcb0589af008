//! The server settings that matter under heavy load. `docs/benchmarks.md` has the measurements.

use super::connection::{Database, Lane, PostgresError};

const ADVICE: &str = "
    SELECT 'backend_flush_after = 256kB, or commits stall while the kernel writes the tables back'
    WHERE current_setting('backend_flush_after') = '0'
    UNION ALL
    SELECT 'max_wal_size = 8GB, or checkpoints follow each other within seconds'
    WHERE pg_size_bytes(current_setting('max_wal_size')) < pg_size_bytes('4GB')";

impl Database {
    /// Returns the settings that should be changed for heavy load, each with its reason.
    ///
    /// # Errors
    /// Fails if the statement fails.
    pub async fn read_tuning_advice(&self) -> Result<Vec<String>, PostgresError> {
        let rows = self.query(Lane::Maintenance, ADVICE, &[]).await?;
        Ok(rows.iter().map(|row| row.try_get(0)).collect::<Result<_, _>>()?)
    }
}
