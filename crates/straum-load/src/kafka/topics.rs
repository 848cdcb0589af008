//! Measures topic creation, with 100 topics per request.

use std::time::Instant;

use anyhow::Result;
use clap::Args;
use kafka_protocol::messages::TopicName;
use kafka_protocol::protocol::StrBytes;

use super::{BenchmarkTarget, broker_metrics};
use crate::metrics::{Metric, to_f64};

const TOPICS_PER_REQUEST: usize = 100;

#[derive(Debug, Args)]
pub(crate) struct TopicsCommand {
    #[command(flatten)]
    target: BenchmarkTarget,
    /// Number of topics. Topics after the first get the suffixes `-1`, `-2`, and so on.
    #[arg(long, value_name = "N", default_value = "1")]
    topics: u32,
}

impl TopicsCommand {
    pub(super) fn run(&self) -> Result<Vec<Metric>> {
        let name =
            |number| TopicName(StrBytes::from_string(format!("{}-{number}", self.target.topic)));
        let names = [self.target.topic_name()].into_iter().chain((1..self.topics).map(name));
        let names: Vec<TopicName> = names.collect();

        let meter = self.target.start_meter()?;
        let started = Instant::now();
        for names in names.chunks(TOPICS_PER_REQUEST) {
            self.target.create_topics(names.to_vec())?;
        }
        let elapsed = started.elapsed().as_secs_f64();
        // Kafka responds before a new topic is usable, so wait until the first topic has offsets.
        self.target.end_offsets()?;

        let count = to_f64(names.len() as u64);
        let mut metrics = vec![("seconds", elapsed), ("topics_per_s", count / elapsed)];
        metrics.extend(broker_metrics(meter, count)?);
        Ok(metrics)
    }
}
