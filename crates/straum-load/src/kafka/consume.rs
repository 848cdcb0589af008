//! Consumers that read a topic from the beginning and check that every offset arrives once and in
//! order.

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::{FetchRequest, TopicName};

use super::batch::{LENGTH_RANGE, RECORD_COUNT_RANGE};
use super::connection::Connection;
use super::{BenchmarkTarget, FinishedClients, broker_metrics};
use crate::metrics::{Metric, to_f64, to_megabytes};

/// The last non-flexible `Fetch` version.
const FETCH_VERSION: i16 = 11;

/// The Java consumer's defaults for `fetch.max.bytes` and `max.partition.fetch.bytes`.
const FETCH_MAX_BYTES: i32 = 50 * 1024 * 1024;
const PARTITION_MAX_BYTES: i32 = 1024 * 1024;

/// The Java consumer's default for `fetch.max.wait.ms`.
const FETCH_MAX_WAIT_MS: i32 = 500;

#[derive(Debug, Args)]
pub(crate) struct ConsumeCommand {
    #[command(flatten)]
    target: BenchmarkTarget,
    /// Number of consumers. Each reads the whole topic.
    #[arg(
        long,
        value_name = "N",
        default_value = "1",
        value_parser = clap::value_parser!(u16).range(1..)
    )]
    consumers: u16,
}

impl ConsumeCommand {
    pub(super) fn run(&self) -> Result<Vec<Metric>> {
        let end_offsets = self.target.end_offsets()?;
        let records = u64::try_from(end_offsets.iter().sum::<i64>())?;
        let consumers =
            (0..self.consumers).map(|_| Consumer::new(&self.target, vec![0; end_offsets.len()]));
        let consumers: Vec<Consumer> = consumers.collect::<Result<_>>()?;

        let read_all = |mut consumer: Consumer| {
            let mut records_read = 0;
            let mut bytes = 0;
            while records_read < records {
                consumer.fetch(|batch| {
                    records_read += record_count(batch);
                    bytes += batch.len() as u64;
                })?;
            }
            Ok(bytes)
        };
        let FinishedClients { results: bytes, elapsed, meter } =
            self.target.run_clients(consumers, read_all)?;

        let elapsed = elapsed.as_secs_f64();
        let count = to_f64(records * u64::from(self.consumers));
        let rates = [
            ("records", count),
            ("records_per_s", count / elapsed),
            ("mb_per_s", to_megabytes(bytes.iter().sum()) / elapsed),
        ];
        Ok(rates.into_iter().chain(broker_metrics(meter, count)?).collect())
    }
}

/// A consumer with its own connection.
pub(super) struct Consumer {
    connection: Connection,
    topic: TopicName,
    /// The next offset to fetch from each partition.
    positions: Vec<i64>,
}

impl Consumer {
    /// Creates a consumer that starts at the given offset in each partition.
    pub(super) fn new(target: &BenchmarkTarget, positions: Vec<i64>) -> Result<Self> {
        Ok(Self { connection: target.connect()?, topic: target.topic_name(), positions })
    }

    /// Sends one fetch request and calls `on_batch` for each record batch in the response.
    pub(super) fn fetch(&mut self, mut on_batch: impl FnMut(&[u8])) -> Result<()> {
        let partition = |(index, offset): (i32, &i64)| {
            let partition = FetchPartition::default().with_partition(index);
            partition.with_fetch_offset(*offset).with_partition_max_bytes(PARTITION_MAX_BYTES)
        };
        let topic = FetchTopic::default().with_topic(self.topic.clone());
        let topic = topic.with_partitions((0..).zip(&self.positions).map(partition).collect());
        let request = FetchRequest::default().with_max_wait_ms(FETCH_MAX_WAIT_MS).with_min_bytes(1);
        let request = request.with_max_bytes(FETCH_MAX_BYTES).with_topics(vec![topic]);

        let response = self.connection.send_and_receive(&request, FETCH_VERSION)?;
        for partition in response.responses.iter().flat_map(|topic| &topic.partitions) {
            let code = partition.error_code;
            ensure!(
                code == 0,
                "failed to fetch partition {}: error code {code}",
                partition.partition_index
            );

            let mut remaining = partition.records.as_deref().unwrap_or_default();
            let index = usize::try_from(partition.partition_index)?;
            let position = self
                .positions
                .get_mut(index)
                .context("response contains an unexpected partition")?;
            while let Some(FetchedBatch { base_offset, bytes }) = split_next_batch(&mut remaining) {
                ensure!(base_offset == *position, "expected offset {position}, got {base_offset}");
                *position += i64::try_from(record_count(bytes))?;
                on_batch(bytes);
            }
        }
        Ok(())
    }
}

struct FetchedBatch<'a> {
    base_offset: i64,
    /// The whole batch, including its header.
    bytes: &'a [u8],
}

/// Splits off the next batch. Returns `None` if no complete batch remains.
fn split_next_batch<'a>(remaining: &mut &'a [u8]) -> Option<FetchedBatch<'a>> {
    let base_offset = i64::from_be_bytes(*remaining.first_chunk()?);
    let length = i32::from_be_bytes(*remaining.get(LENGTH_RANGE)?.first_chunk()?);
    let batch_bytes = LENGTH_RANGE.end + usize::try_from(length).ok()?;
    let (bytes, rest) = remaining.split_at_checked(batch_bytes)?;
    *remaining = rest;
    Some(FetchedBatch { base_offset, bytes })
}

/// Returns the number of records in a batch.
fn record_count(batch: &[u8]) -> u64 {
    let count = batch.get(RECORD_COUNT_RANGE).and_then(|count| count.first_chunk());
    count.map_or(0, |count| u32::from_be_bytes(*count).into())
}
