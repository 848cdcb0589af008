//! Idempotent producers that send full batches and measure each request's acknowledgment latency.

use std::collections::VecDeque;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{InitProducerIdRequest, ProduceRequest, TopicName};

use super::batch::{BatchTemplate, ProducerIdentity};
use super::connection::Connection;
use super::{ACKS_ALL, BenchmarkTarget, FinishedClients, REQUEST_TIMEOUT_MS, broker_metrics};
use crate::metrics::{Metric, latency_percentiles, to_f64};

/// The last non-flexible `Produce` version. Flexible versions cost more to encode and add nothing
/// that is needed here.
const PRODUCE_VERSION: i16 = 8;

const INIT_PRODUCER_ID_VERSION: i16 = 1;

/// The maximum request size, unless a single batch is larger. Matches the default of
/// `max.request.size`.
const MAX_REQUEST_BYTES: usize = 1_048_576;

/// An allowance for the headers that accompany each batch in a request.
const BATCH_OVERHEAD_BYTES: usize = 100;

/// The error code that Kafka returns for a while after startup.
const COORDINATOR_LOAD_IN_PROGRESS: i16 = 14;

#[derive(Debug, Args)]
pub(crate) struct ProduceCommand {
    #[command(flatten)]
    target: BenchmarkTarget,
    #[command(flatten)]
    options: ProducerOptions,
    /// Number of producers, each with its own connection.
    #[arg(
        long,
        value_name = "N",
        default_value = "1",
        value_parser = clap::value_parser!(u16).range(1..)
    )]
    producers: u16,
}

#[derive(Debug, Args)]
pub(super) struct ProducerOptions {
    /// Size of each record's value.
    #[arg(
        long,
        value_name = "N",
        default_value = "1024",
        value_parser = clap::value_parser!(u32).range(8..=900_000)
    )]
    record_bytes: u32,
    /// Maximum batch size. A batch always holds at least one record. The default matches the Java
    /// producer's.
    #[arg(long, value_name = "N", default_value = "16384")]
    batch_bytes: u32,
    /// Maximum number of in-flight requests per producer.
    #[arg(
        long,
        value_name = "N",
        default_value = "5",
        value_parser = clap::value_parser!(u16).range(1..=5)
    )]
    in_flight: u16,
    /// Target records per second across all producers, instead of maximum throughput. Latency is
    /// measured from each request's scheduled send time.
    #[arg(long, value_name = "N")]
    rate: Option<f64>,
    /// Number of distinct keys. Each record gets a random one.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    keys: Option<u64>,
    /// Duration of the run.
    #[arg(long, value_name = "S", default_value = "5")]
    seconds: u32,
    /// Send this many records, rounded up to whole requests, instead of running for a fixed
    /// duration.
    #[arg(long, value_name = "N", conflicts_with = "seconds")]
    records: Option<u64>,
}

impl ProducerOptions {
    pub(super) fn batch_template(&self) -> BatchTemplate {
        BatchTemplate::new(
            self.record_bytes as usize,
            self.batch_bytes as usize,
            self.keys.is_some(),
        )
    }
}

impl ProduceCommand {
    pub(super) fn run(&self) -> Result<Vec<Metric>> {
        self.target.create_topic()?;
        let initial_offsets = self.target.end_offsets()?;
        let producers = (0..self.producers)
            .map(|_| Producer::new(&self.target, &self.options, self.producers))
            .collect::<Result<Vec<_>>>()?;
        let records_per_request = producers.first().map_or(1, Producer::records_per_request);

        let send = |producer: Producer| producer.run(|_| ());
        let FinishedClients { results, elapsed, meter } =
            self.target.run_clients(producers, send)?;
        let latencies = results.concat();
        let records = latencies.len() as u64 * records_per_request;
        let count = to_f64(records);
        let broker_metrics = broker_metrics(meter, count)?;

        // The baseline broker reports no offsets, so its acknowledgments cannot be verified.
        if !initial_offsets.is_empty() {
            let stored = self.target.end_offsets()?.iter().sum::<i64>()
                - initial_offsets.iter().sum::<i64>();
            ensure!(
                u64::try_from(stored)? == records,
                "{records} records were acknowledged, but {stored} were stored"
            );
        }

        let rates = [("records", count), ("records_per_s", count / elapsed.as_secs_f64())];
        Ok(rates.into_iter().chain(latency_percentiles(latencies)).chain(broker_metrics).collect())
    }
}

/// An idempotent producer with its own connection.
pub(super) struct Producer {
    connection: Connection,
    topic: TopicName,
    identity: ProducerIdentity,
    batch: BatchTemplate,
    key_count: Option<u64>,
    /// The next sequence number of each partition.
    sequences: Vec<i32>,
    /// The first partition of the next request, and the number of partitions per request.
    next_partition: usize,
    partitions_per_request: usize,
    max_in_flight: usize,
    /// The interval between requests, or `None` to send as fast as possible.
    interval: Option<Duration>,
    /// The number of requests left to send, and the time limit for sending them.
    remaining_requests: u64,
    duration: Duration,
}

impl Producer {
    /// Creates one of `producers` producers, which split the rate and the record count evenly.
    pub(super) fn new(
        target: &BenchmarkTarget,
        options: &ProducerOptions,
        producers: u16,
    ) -> Result<Self> {
        let mut connection = target.connect()?;
        let request = InitProducerIdRequest::default().with_transactional_id(None);
        let response = connection.retry_until(&request, INIT_PRODUCER_ID_VERSION, |response| {
            response.error_code != COORDINATOR_LOAD_IN_PROGRESS
        })?;
        ensure!(
            response.error_code == 0,
            "failed to get a producer ID: error code {}",
            response.error_code
        );

        let sequences = vec![0; usize::try_from(target.partitions)?];
        let batch_bytes = options.batch_bytes.max(options.record_bytes) as usize;
        let max_batches = MAX_REQUEST_BYTES / (batch_bytes + BATCH_OVERHEAD_BYTES);
        let mut producer = Self {
            connection,
            topic: target.topic_name(),
            identity: ProducerIdentity {
                id: response.producer_id.0,
                epoch: response.producer_epoch,
            },
            batch: options.batch_template(),
            key_count: options.keys,
            partitions_per_request: sequences.len().min(max_batches.max(1)),
            sequences,
            next_partition: 0,
            max_in_flight: options.in_flight.into(),
            interval: None,
            remaining_requests: u64::MAX,
            duration: Duration::from_secs(options.seconds.into()),
        };

        // In one round, every producer sends one request.
        let records_per_round = producer.records_per_request() * u64::from(producers);
        producer.interval =
            options.rate.map(|rate| Duration::from_secs_f64(to_f64(records_per_round) / rate));
        if let Some(records) = options.records {
            producer.remaining_requests = records.div_ceil(records_per_round);
            producer.duration = Duration::from_secs(u32::MAX.into()); // Effectively unlimited.
        }
        Ok(producer)
    }

    pub(super) fn batches_per_request(&self) -> usize {
        self.partitions_per_request
    }

    fn records_per_request(&self) -> u64 {
        self.partitions_per_request as u64 * u64::from(self.batch.record_count.unsigned_abs())
    }

    /// Sends all requests and returns their latencies. `prepare` may modify the batch before each
    /// request.
    pub(super) fn run(
        mut self,
        mut prepare: impl FnMut(&mut BatchTemplate),
    ) -> Result<Vec<Duration>> {
        let mut latencies = Vec::new();
        let mut in_flight = VecDeque::new();
        let mut scheduled_at = Instant::now();
        let deadline = scheduled_at + self.duration;
        while self.remaining_requests > 0 && Instant::now().max(scheduled_at) < deadline {
            self.remaining_requests -= 1;
            if let Some(interval) = self.interval {
                while !in_flight.is_empty() && Instant::now() < scheduled_at {
                    self.receive_response(&mut in_flight, &mut latencies)?;
                }
                thread::sleep(scheduled_at.saturating_duration_since(Instant::now()));
                in_flight.push_back(scheduled_at);
                scheduled_at += interval;
            } else {
                in_flight.push_back(Instant::now());
            }

            prepare(&mut self.batch);
            let request = self.build_request();
            self.connection.send(&request, PRODUCE_VERSION)?;
            if in_flight.len() >= self.max_in_flight {
                self.receive_response(&mut in_flight, &mut latencies)?;
            }
        }
        while !in_flight.is_empty() {
            self.receive_response(&mut in_flight, &mut latencies)?;
        }
        Ok(latencies)
    }

    /// Builds the next request, with one batch for each of the next partitions in round-robin
    /// order.
    fn build_request(&mut self) -> ProduceRequest {
        let partitions = (0..self.partitions_per_request).map(|_| {
            self.batch.randomize_keys(self.key_count.unwrap_or(1));
            let index = self.next_partition;
            self.next_partition = (index + 1) % self.sequences.len();
            let records = self.batch.encode(self.identity, self.sequences[index]);
            let next = self.sequences[index].wrapping_add(self.batch.record_count);
            self.sequences[index] = next & i32::MAX; // Sequence numbers wrap around to 0.
            let index = i32::try_from(index).unwrap_or(i32::MAX);
            PartitionProduceData::default().with_index(index).with_records(Some(records))
        });
        let data = partitions.collect();
        let topic = TopicProduceData::default().with_name(self.topic.clone());
        let topics = vec![topic.with_partition_data(data)];
        ProduceRequest::default()
            .with_acks(ACKS_ALL)
            .with_timeout_ms(REQUEST_TIMEOUT_MS)
            .with_topic_data(topics)
    }

    fn receive_response(
        &mut self,
        in_flight: &mut VecDeque<Instant>,
        latencies: &mut Vec<Duration>,
    ) -> Result<()> {
        let response = self.connection.receive::<ProduceRequest>(PRODUCE_VERSION)?;
        latencies.extend(in_flight.pop_front().map(|sent_at| sent_at.elapsed()));
        let mut partitions = response.responses.iter().flat_map(|topic| &topic.partition_responses);
        let failure = partitions.find(|partition| partition.error_code != 0);
        ensure!(failure.is_none(), "the broker rejected a batch: {failure:?}");
        Ok(())
    }
}
