//! Benchmarks a running Kafka-compatible broker, using clients with minimal overhead.

mod baseline;
mod batch;
mod compact;
mod connection;
mod consume;
mod groups;
mod latency;
mod produce;
mod startup;
mod tls;
mod topics;
mod transactions;

use std::io::{self, Read, Write as _};
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::{BufMut as _, BytesMut};
use clap::{Args, Subcommand};
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{
    CreateTopicsRequest, ListOffsetsRequest, ListOffsetsResponse, TopicName,
};
use kafka_protocol::protocol::{Encodable, HeaderVersion, StrBytes};
use serde_json::{Map, Value};

use crate::metrics::{Metric, cpu_metric, peak_memory_metric};
use crate::usage::{ProcessStatsReader, UsageMeter};
use connection::Connection;

const CREATE_TOPICS_VERSION: i16 = 4;
const LIST_OFFSETS_VERSION: i16 = 4;

/// The error code for a topic that an earlier run has created.
const TOPIC_ALREADY_EXISTS: i16 = 36;

/// The Java client's default for `request.timeout.ms`.
const REQUEST_TIMEOUT_MS: i32 = 30_000;

/// The `acks` of a produce request that waits for all in-sync replicas.
const ACKS_ALL: i16 = -1;

/// The replica ID of a client that is not a broker.
const CONSUMER_REPLICA_ID: i32 = -1;

/// The size of the length that precedes each request and response.
const LENGTH_PREFIX_BYTES: usize = 4;

/// The `ListOffsets` timestamp that requests the latest offset.
const LATEST_TIMESTAMP: i64 = -1;

#[derive(Debug, Subcommand)]
pub(crate) enum KafkaCommand {
    /// Produce records at maximum throughput or at a fixed rate.
    Produce(produce::ProduceCommand),
    /// Consume a topic from the beginning.
    Consume(consume::ConsumeCommand),
    /// Produce records at a fixed rate and measure end-to-end latency to tailing consumers.
    Latency(latency::LatencyCommand),
    /// Enable compaction on an existing topic and wait until it stops shrinking.
    Compact(compact::CompactCommand),
    /// Commit transactions back to back at maximum throughput.
    Transact(transactions::TransactCommand),
    /// Run large consumer groups and report lost sessions, rebalances and pauses.
    Groups(groups::GroupsCommand),
    /// Create topics.
    Topics(topics::TopicsCommand),
    /// Measure the time until a starting broker serves a topic's first records.
    Startup(startup::StartupCommand),
    /// Run a minimal baseline broker that appends requests to a file, fsyncs it and responds.
    Baseline(baseline::BaselineCommand),
}

/// The broker and topic to benchmark.
#[derive(Debug, Args)]
struct BenchmarkTarget {
    /// Address of the broker.
    #[arg(long, value_name = "HOST:PORT")]
    bootstrap: String,
    /// Connect with TLS, without verifying the broker's certificate.
    #[arg(long)]
    tls: bool,
    /// Process ID of a local broker. Adds its CPU time and memory to the results.
    #[arg(long, value_name = "PID")]
    pid: Option<u32>,
    /// Topic to use. It is created if it does not exist.
    #[arg(long, value_name = "NAME", default_value = "straum-load")]
    topic: String,
    /// Number of partitions in the topic.
    #[arg(
        long,
        value_name = "N",
        default_value = "1",
        value_parser = clap::value_parser!(i32).range(1..=100_000)
    )]
    partitions: i32,
}

/// The outcome of [`BenchmarkTarget::run_clients`].
struct FinishedClients<T> {
    /// What each client returned.
    results: Vec<T>,
    /// The time from the common start until the last client finished.
    elapsed: Duration,
    /// Measures the broker from the common start, if `--pid` was given.
    meter: Option<UsageMeter>,
}

pub(crate) fn run(command: &KafkaCommand) -> Result<()> {
    let metrics = match command {
        KafkaCommand::Produce(produce) => produce.run()?,
        KafkaCommand::Consume(consume) => consume.run()?,
        KafkaCommand::Latency(latency) => latency.run()?,
        KafkaCommand::Compact(compact) => compact.run()?,
        KafkaCommand::Transact(transact) => transact.run()?,
        KafkaCommand::Topics(topics) => topics.run()?,
        KafkaCommand::Startup(startup) => startup.run()?,
        KafkaCommand::Groups(groups) => return print_json(groups.run()?),
        KafkaCommand::Baseline(baseline) => return baseline.run(),
    };
    print_json(to_json_object(metrics))
}

fn to_json_object(metrics: Vec<Metric>) -> Map<String, Value> {
    metrics.into_iter().map(|(name, value)| (name.to_owned(), value.into())).collect()
}

fn print_json(metrics: Map<String, Value>) -> Result<()> {
    writeln!(io::stdout(), "{}", Value::Object(metrics)).context("cannot write the results")
}

impl BenchmarkTarget {
    fn connect(&self) -> Result<Connection> {
        Connection::open(&self.bootstrap, self.tls)
    }

    fn topic_name(&self) -> TopicName {
        TopicName(StrBytes::from_string(self.topic.clone()))
    }

    fn create_topic(&self) -> Result<()> {
        self.create_topics(vec![self.topic_name()])
    }

    fn create_topics(&self, names: Vec<TopicName>) -> Result<()> {
        let topic = |name| {
            let topic = CreatableTopic::default().with_name(name);
            topic.with_num_partitions(self.partitions).with_replication_factor(1)
        };
        let topics = names.into_iter().map(topic).collect();
        let request = CreateTopicsRequest::default().with_topics(topics);
        let request = request.with_timeout_ms(REQUEST_TIMEOUT_MS);

        let response = self.connect()?.send_and_receive(&request, CREATE_TOPICS_VERSION)?;
        for topic in response.topics {
            let code = topic.error_code;
            ensure!(
                [0, TOPIC_ALREADY_EXISTS].contains(&code),
                "failed to create topic: error code {code}"
            );
        }
        Ok(())
    }

    /// Returns the end offset of each partition. The result is empty for the baseline broker, which
    /// serves no records.
    fn end_offsets(&self) -> Result<Vec<i64>> {
        let partition = |index| {
            ListOffsetsPartition::default()
                .with_partition_index(index)
                .with_timestamp(LATEST_TIMESTAMP)
        };
        let topic = ListOffsetsTopic::default().with_name(self.topic_name());
        let topic = topic.with_partitions((0..self.partitions).map(partition).collect());
        let request = ListOffsetsRequest::default().with_replica_id(CONSUMER_REPLICA_ID.into());
        let request = request.with_topics(vec![topic]);

        let first_error = |response: &ListOffsetsResponse| {
            let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
            partitions
                .find_map(|partition| (partition.error_code != 0).then_some(partition.error_code))
        };
        let response = self.connect()?.retry_until(&request, LIST_OFFSETS_VERSION, |response| {
            first_error(response).is_none()
        })?;
        if let Some(error) = first_error(&response) {
            bail!("failed to list end offsets: error code {error}");
        }

        let mut partitions: Vec<_> =
            response.topics.into_iter().flat_map(|topic| topic.partitions).collect();
        partitions.sort_unstable_by_key(|partition| partition.partition_index);
        Ok(partitions.into_iter().map(|partition| partition.offset).collect())
    }

    /// Starts measuring the broker's resource usage, if `--pid` was given.
    fn start_meter(&self) -> Result<Option<UsageMeter>> {
        self.pid.map(|pid| UsageMeter::start(&ProcessStatsReader::for_pid(pid)?)).transpose()
    }

    /// Runs each client on its own thread, starting them all at once.
    fn run_clients<C: Send, T: Send>(
        &self,
        clients: Vec<C>,
        run: impl Fn(C) -> Result<T> + Sync,
    ) -> Result<FinishedClients<T>> {
        let barrier = &Barrier::new(clients.len() + 1);
        let run = &run;
        thread::scope(|scope| {
            let spawn = |client| {
                scope.spawn(move || {
                    barrier.wait();
                    run(client)
                })
            };
            let threads: Vec<_> = clients.into_iter().map(spawn).collect();

            let meter = self.start_meter();
            barrier.wait();
            let started = Instant::now();
            let results = threads
                .into_iter()
                .map(|thread| thread.join().map_err(|_| anyhow!("a client panicked"))?)
                .collect::<Result<_>>()?;
            Ok(FinishedClients { results, elapsed: started.elapsed(), meter: meter? })
        })
    }
}

/// Encodes a length-prefixed header and message into `frame`, which must be empty.
fn encode_frame<M: Encodable + HeaderVersion>(
    header: &impl Encodable,
    message: &M,
    version: i16,
    frame: &mut BytesMut,
) -> Result<()> {
    debug_assert!(frame.is_empty());
    frame.put_i32(0); // The length, which is filled in below.
    header.encode(frame, M::header_version(version))?;
    message.encode(frame, version)?;
    let length = i32::try_from(frame.len() - LENGTH_PREFIX_BYTES)?;
    frame[..LENGTH_PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
    Ok(())
}

/// Reads a frame and returns it without its length prefix.
fn read_frame(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; LENGTH_PREFIX_BYTES];
    stream.read_exact(&mut length)?;
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut frame)?;
    Ok(frame)
}

/// Returns the broker's CPU and memory metrics, or nothing if its process is not being measured.
fn broker_metrics(meter: Option<UsageMeter>, records: f64) -> Result<Vec<Metric>> {
    let Some(meter) = meter else { return Ok(Vec::new()) };
    let usage = meter.current_usage()?;
    Ok(vec![cpu_metric(&usage, records), peak_memory_metric(&usage)])
}
