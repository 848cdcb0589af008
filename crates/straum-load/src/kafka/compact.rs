//! Measures the duration, CPU time and memory of compacting an existing topic.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::{DescribeLogDirsRequest, IncrementalAlterConfigsRequest};
use kafka_protocol::protocol::StrBytes;

use super::BenchmarkTarget;
use crate::metrics::{Metric, peak_memory_metric, to_megabytes};
use crate::usage::UsageMeter;

const INCREMENTAL_ALTER_CONFIGS_VERSION: i16 = 1;
const DESCRIBE_LOG_DIRS_VERSION: i16 = 1;

/// The interval at which the topic's size is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The config resource type of a topic.
const TOPIC_RESOURCE_TYPE: i8 = 2;

#[derive(Debug, Args)]
pub(crate) struct CompactCommand {
    #[command(flatten)]
    target: BenchmarkTarget,
    /// Consider compaction finished once the topic's size has not changed for this many seconds.
    /// This wait is not included in the result.
    #[arg(long, value_name = "S", default_value = "30")]
    idle_seconds: u64,
}

impl CompactCommand {
    pub(super) fn run(&self) -> Result<Vec<Metric>> {
        let initial_bytes = self.topic_size_bytes()?;
        ensure!(initial_bytes > 0, "the topic has no records");
        let meter = self.target.start_meter()?;
        self.enable_compaction()?;

        let started = Instant::now();
        let mut size_bytes = initial_bytes;
        let mut last_change = started;
        let mut usage = None;
        while size_bytes == initial_bytes
            || last_change.elapsed() < Duration::from_secs(self.idle_seconds)
        {
            thread::sleep(POLL_INTERVAL);
            let current_bytes = self.topic_size_bytes()?;
            if current_bytes != size_bytes {
                size_bytes = current_bytes;
                last_change = Instant::now();
                usage = meter.as_ref().map(UsageMeter::current_usage).transpose()?;
            }
        }

        let mut metrics = vec![
            ("seconds", (last_change - started).as_secs_f64()),
            ("mb_before", to_megabytes(initial_bytes)),
            ("mb_after", to_megabytes(size_bytes)),
        ];
        if let Some(usage) = usage {
            metrics.extend([("cpu_s", usage.cpu.as_secs_f64()), peak_memory_metric(&usage)]);
        }
        Ok(metrics)
    }

    /// Configures the topic so that all of it is compacted immediately.
    fn enable_compaction(&self) -> Result<()> {
        let config = |(name, value)| {
            let config = AlterableConfig::default().with_name(StrBytes::from_static_str(name));
            config.with_value(Some(StrBytes::from_static_str(value)))
        };
        let configs = [("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0.01")];
        let topic = AlterConfigsResource::default()
            .with_resource_type(TOPIC_RESOURCE_TYPE)
            .with_resource_name(self.target.topic_name().0)
            .with_configs(configs.map(config).to_vec());
        let request = IncrementalAlterConfigsRequest::default().with_resources(vec![topic]);
        let response =
            self.target.connect()?.send_and_receive(&request, INCREMENTAL_ALTER_CONFIGS_VERSION)?;
        let failure = response.responses.iter().find(|response| response.error_code != 0);
        ensure!(failure.is_none(), "failed to enable compaction: {failure:?}");
        Ok(())
    }

    fn topic_size_bytes(&self) -> Result<u64> {
        let request = DescribeLogDirsRequest::default().with_topics(None);
        let response =
            self.target.connect()?.send_and_receive(&request, DESCRIBE_LOG_DIRS_VERSION)?;
        let topics = response.results.iter().flat_map(|dir| &dir.topics);
        let matching = topics.filter(|topic| topic.name == self.target.topic_name());
        let sizes =
            matching.flat_map(|topic| &topic.partitions).map(|partition| partition.partition_size);
        Ok(u64::try_from(sizes.sum::<i64>())?)
    }
}
