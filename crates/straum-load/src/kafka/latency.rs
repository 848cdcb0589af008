//! Measures end-to-end latency from a producer to consumers that tail the log.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use clap::Args;

use super::consume::Consumer;
use super::produce::{Producer, ProducerOptions};
use super::{BenchmarkTarget, broker_metrics};
use crate::metrics::{Metric, latency_percentiles, to_f64};

#[derive(Debug, Args)]
pub(crate) struct LatencyCommand {
    #[command(flatten)]
    target: BenchmarkTarget,
    #[command(flatten)]
    options: ProducerOptions,
    /// Number of consumers. Each reads all records.
    #[arg(
        long,
        value_name = "N",
        default_value = "1",
        value_parser = clap::value_parser!(u16).range(1..)
    )]
    consumers: u16,
}

impl LatencyCommand {
    pub(super) fn run(&self) -> Result<Vec<Metric>> {
        self.target.create_topic()?;
        let batch = self.options.batch_template();
        let producer = Producer::new(&self.target, &self.options, 1)?;
        let batches_per_request = producer.batches_per_request();
        let end_offsets = self.target.end_offsets()?;
        let consumers =
            (0..self.consumers).map(|_| Consumer::new(&self.target, end_offsets.clone()));
        let consumers: Vec<Consumer> = consumers.collect::<Result<_>>()?;

        let meter = self.target.start_meter()?;
        let started = Instant::now();
        let elapsed_ns = || u64::try_from(started.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let batches_sent = AtomicUsize::new(usize::MAX); // Unknown until the producer finishes.
        // Each batch carries its send time as a marker, from which a consumer derives the latency.
        let read_all = |mut consumer: Consumer| {
            let mut latencies = Vec::new();
            while latencies.len() < batches_sent.load(Ordering::Relaxed) {
                consumer.fetch(|fetched| {
                    let sent_ns = batch.read_marker(fetched).unwrap_or(0);
                    latencies.push(Duration::from_nanos(elapsed_ns().saturating_sub(sent_ns)));
                })?;
            }
            Ok::<_, anyhow::Error>(latencies)
        };

        let latencies = thread::scope(|scope| {
            let read_all = &read_all;
            let reader = |consumer| scope.spawn(move || read_all(consumer));
            let readers: Vec<_> = consumers.into_iter().map(reader).collect();
            let requests = producer.run(|batch| batch.set_marker(elapsed_ns()));
            // If the producer failed, a count of 0 stops the consumers.
            let request_count = requests.as_ref().map_or(0, Vec::len);
            batches_sent.store(request_count * batches_per_request, Ordering::Relaxed);

            let mut latencies = Vec::new();
            for reader in readers {
                latencies.extend(reader.join().map_err(|_| anyhow!("a consumer panicked"))??);
            }
            requests.map(|_| latencies)
        })?;

        let records = to_f64(latencies.len() as u64 * u64::from(batch.record_count.unsigned_abs()));
        let rates =
            [("records", records), ("records_per_s", records / started.elapsed().as_secs_f64())];
        let broker_metrics = broker_metrics(meter, records)?;
        Ok(rates.into_iter().chain(latency_percentiles(latencies)).chain(broker_metrics).collect())
    }
}
