//! Measures the time from broker startup to the first fetched records.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;

use super::BenchmarkTarget;
use super::consume::Consumer;
use crate::metrics::Metric;

const RETRY_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Debug, Args)]
pub(crate) struct StartupCommand {
    #[command(flatten)]
    target: BenchmarkTarget,
    /// Maximum time to wait.
    #[arg(long, value_name = "S", default_value = "600")]
    seconds: u32,
}

impl StartupCommand {
    /// Polls until a fetch returns records. The broker should be started at the same time as this
    /// call.
    pub(super) fn run(&self) -> Result<Vec<Metric>> {
        let started = Instant::now();
        loop {
            match self.fetch_first_records() {
                Ok(()) => return Ok(vec![("seconds", started.elapsed().as_secs_f64())]),
                Err(error) if started.elapsed().as_secs() >= self.seconds.into() => {
                    return Err(error);
                }
                Err(_) => thread::sleep(RETRY_INTERVAL),
            }
        }
    }

    fn fetch_first_records(&self) -> Result<()> {
        let positions = vec![0; usize::try_from(self.target.partitions)?];
        let mut batches = 0;
        Consumer::new(&self.target, positions)?.fetch(|_| batches += 1)?;
        ensure!(batches > 0, "topic {} has no records", self.target.topic);
        Ok(())
    }
}
